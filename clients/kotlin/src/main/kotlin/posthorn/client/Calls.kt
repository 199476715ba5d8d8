// The frames that expect an answer: sends a few at a time, matches the answers, and finds out what a lost socket has taken.
//
// After a return, nothing is sent until the node has named the frames that it still works on. All answers that it has given
// precede that list. So any other frame has not arrived, unless a node has failed meanwhile.

package posthorn.client

/** By default, a node stops reading at 16 unanswered frames. It would then miss pings and acknowledgements. */
private const val IN_FLIGHT_MAX = 12

/** Joins and leaves let requests have the other places. */
private const val CHANGES_MAX = 8

/** With one more request of the largest size, the node still reads. */
private const val IN_FLIGHT_CHARS_MAX = 256 * 1024

/** A frame that expects an answer. */
internal class Outgoing(val id: Long, val text: String)

/** Takes such frames from their queues. */
internal interface Sender {
    fun nextId(): Long
    fun flush()
}

internal class Calls(loop: Loop, private val connection: Connection, onError: (Throwable) -> Unit) : Sender {
    val changes = Changes(loop, this, onError)
    val requests = Requests(loop, this, connection)

    /** Whether a request was sent on this connection. */
    var hasSentData = false
        private set

    /** The unanswered IDs of this connection, also those for which nothing waits any more. With the size of a request, or 0. */
    private val inFlight = LinkedHashMap<Long, Int>()
    private var lastId = 0L

    /** Set while the client waits for the node's list. */
    private var resumeId: Long? = null
    private var failovers = 0L

    fun onOpen(isReturn: Boolean) {
        resumeId = if (isReturn) nextId() else null
        if (isReturn) return connection.send("""{"type":"resume","ackId":$resumeId}""")
        inFlight.clear()
        failovers = 0
        flush()
    }

    fun onResumed(resumed: Resumed) {
        if (resumeId == null || resumed.ackId != resumeId) return
        for (id in inFlight.keys.filter { "$it" !in resumed.open }) {
            inFlight.remove(id)
            requests.onLost(id, mayHaveRun = resumed.failovers != failovers)
        }
        resumeId = null
        failovers = resumed.failovers
        flush()
    }

    fun onAnswer(answer: Answer) {
        if (answer.id == resumeId) return connection.renew(disconnected("the node has no room for its answer"))
        requests.onAnswer(answer)
        changes.onAnswer(answer)
        inFlight.remove(answer.id)
        flush()
    }

    fun onEnded(cause: PosthornException) {
        requests.onEnded(cause)
        changes.clear()
        hasSentData = false
    }

    override fun nextId() = ++lastId

    /** Joins go first, so that the client gets the messages that its requests cause. */
    override fun flush() {
        while (connection.canSend && resumeId == null && inFlight.size < IN_FLIGHT_MAX) {
            val next = takeChange() ?: takeRequest() ?: return
            connection.send(next.text)
        }
    }

    private fun takeChange(): Outgoing? {
        if (inFlight.values.count { it == 0 } >= CHANGES_MAX) return null
        return changes.take(inFlight.keys)?.also { inFlight[it.id] = 0 }
    }

    private fun takeRequest(): Outgoing? {
        if (inFlight.values.sum() >= IN_FLIGHT_CHARS_MAX) return null
        val request = requests.take() ?: return null
        inFlight[request.id] = request.text.length
        hasSentData = true
        return request
    }
}
