// The joins and leaves that have no final answer yet.
//
// Those that have failed share one pause, and only one is tried after each. So hundreds cannot flood a backend that is in trouble.

package posthorn.client

import kotlinx.serialization.json.JsonObjectBuilder
import kotlinx.serialization.json.buildJsonObject
import kotlinx.serialization.json.put

/** The application is told after this many pauses in a row. */
private const val SILENT_PAUSES_MAX = 5

/** [fill] is called each time the frame is sent. */
internal class Change(val fill: JsonObjectBuilder.() -> Unit, val onAnswer: (NodeError?) -> Unit) {
    var id = 0L
    var failures = 0
}

internal class Changes(loop: Loop, private val sender: Sender, private val onError: (Throwable) -> Unit) {
    private val waiting = LinkedHashMap<Long, Change>()
    private val pause = loop.Timer()
    private var pauses = 0

    fun add(change: Change) {
        enqueue(change)
        sender.flush()
    }

    fun cancel(change: Change) {
        waiting.remove(change.id)
    }

    /** After the untried ones, it prefers the newest of those with the fewest failures, so that hopeless ones do not hold it up. */
    fun take(inFlight: Set<Long>): Outgoing? {
        val unsent = waiting.values.asSequence().filter { it.id !in inFlight }
        val next = unsent.firstOrNull { it.failures == 0 } ?: unsent.toList().asReversed().minByOrNull { it.failures } ?: return null
        if (next.failures > 0 && pause.isSet) return null
        if (next.failures > 0 && pauses > 0) beginPause()
        val frame = buildJsonObject {
            next.fill(this)
            put("ackId", next.id)
        }
        return Outgoing(next.id, frame.toString())
    }

    fun onAnswer(answer: Answer) {
        val change = waiting.remove(answer.id) ?: return
        val error = answer.error
        if (error == null || !error.isTemporary) {
            if (change.failures > 0) endPauses()
            return change.onAnswer(error)
        }
        val isReported = change.failures > 0 && pauses == SILENT_PAUSES_MAX
        change.failures++
        enqueue(change)
        if (pauses == 0) beginPause()
        if (isReported) onError(rejected("joins keep failing, and are repeated: ${error.message}", error.name))
    }

    fun clear() {
        waiting.clear()
        endPauses()
    }

    private fun enqueue(change: Change) {
        change.id = sender.nextId()
        waiting[change.id] = change
    }

    private fun beginPause() = pause.set(pauseMs(pauses++)) {
        if (waiting.isEmpty()) pauses = 0
        sender.flush()
    }

    private fun endPauses() {
        pause.clear()
        pauses = 0
    }
}
