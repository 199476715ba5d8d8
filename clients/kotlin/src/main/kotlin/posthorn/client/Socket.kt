// One WebSocket: it notices silence, and acknowledges messages. After it has ended, it calls nothing.

package posthorn.client

import okhttp3.HttpUrl

// By default, a node closes a connection with 1,000 unacknowledged messages or 16 MiB.
private const val UNACKNOWLEDGED_MAX = 100
private const val UNACKNOWLEDGED_CHARS_MAX = 256 * 1024
private const val UNACKNOWLEDGED_MS_MAX = 500L

/** A larger frame gets the time that it takes on the slowest link. */
private const val SMALL_CHARS_MAX = 32 * 1024
private const val BYTES_PER_MS_MIN = 4
private const val CLOSING_MS_MAX = 5000L
private const val NO_CLOSE_CODE = 1005

internal class Socket(private val loop: Loop, private val settings: Settings, private val owner: Owner, url: HttpUrl, token: String?) :
    Transport.Owner {
    interface Owner {
        /** No frame after this one may be acknowledged yet. */
        val acknowledgeableId: Long

        fun onFrame(frame: Frame)
        fun onLost(code: Int, reason: String)
        fun onUnusable(cause: PosthornException)
    }

    private enum class Phase { OPENING, OPEN, CLOSING, ENDED }

    private var phase = Phase.OPENING
    private val transport = Transport(loop, settings, this)
    private val webSocket = transport.open(url, token)
    private val silence = loop.Timer()
    private val acknowledgement = loop.Timer()
    private var heardAtMs = 0L

    /** Until these times, a large frame may be on its way, to the client and to the node. */
    private var receivesUntilMs = Long.MIN_VALUE
    private var sendsUntilMs = Long.MIN_VALUE
    private var unansweredPings = 0
    private var isWaiting = true
    private var receivedId = 0L
    private var acknowledgedId = 0L
    private var unacknowledged = 0
    private var unacknowledgedChars = 0L

    init {
        awaitAnswer()
    }

    fun send(text: String) {
        webSocket.send(text)
        if (text.length <= SMALL_CHARS_MAX) return
        sendsUntilMs = maxOf(sendsUntilMs, loop.nowMs) + text.length / BYTES_PER_MS_MIN
        // Its answer shows that the frame has arrived.
        sendPing()
    }

    /** Finds out whether the socket still works. The time limit begins now, however late a timer has fired. */
    fun ping() {
        if (isWaiting) return
        sendPing()
        awaitAnswer()
    }

    fun acknowledge() {
        acknowledgement.clear()
        unacknowledged = 0
        unacknowledgedChars = 0
        val id = minOf(receivedId, owner.acknowledgeableId)
        if (id <= acknowledgedId) return
        acknowledgedId = id
        send("""{"type":"sequenceAck","sequenceId":$id}""")
    }

    /** Ends the connection too. It does not wait for the node, because that can take minutes on a dead socket. */
    fun close() {
        // The node may have accepted a handshake whose answer is still on its way. OkHttp sends the frame after that answer.
        if (phase == Phase.OPEN || (phase == Phase.OPENING && transport.mayHaveAsked)) sendClose(1000)
        leave()
    }

    /** The node keeps the connection, unless it gets a Close frame that says otherwise. */
    fun leave() {
        silence.clear()
        acknowledgement.clear()
        if (phase == Phase.CLOSING) silence.set(CLOSING_MS_MAX) { webSocket.cancel() } else webSocket.cancel()
        phase = Phase.ENDED
    }

    override fun onOpen() {
        if (phase != Phase.OPENING) return
        phase = Phase.OPEN
        // A node also rejects a return with 101, and accepts one without a frame. So only the answer proves success.
        sendPing()
    }

    override fun onFrame(frame: Frame) {
        if (phase == Phase.ENDED) return
        heardAtMs = loop.nowMs
        receivesUntilMs = heardAtMs + frame.nextBytes.coerceIn(0, settings.frameBytesMax.toLong()) / BYTES_PER_MS_MIN
        if (frame.body === Pong && --unansweredPings == 0) sendsUntilMs = Long.MIN_VALUE
        if (isWaiting) watchSilence()
        owner.onFrame(frame)
        if (frame.sequenceId > 0 && phase != Phase.ENDED) count(frame)
    }

    override fun onCloseFrame(code: Int, reason: String) {
        if (phase == Phase.ENDED) return
        sendClose(if (code == NO_CLOSE_CODE) 4000 else code)
        owner.onLost(code, reason)
    }

    override fun onBroken(reason: String) {
        if (phase != Phase.ENDED) owner.onLost(ABNORMAL_CLOSE, reason)
    }

    override fun onUnusable(cause: PosthornException) {
        if (phase != Phase.ENDED) owner.onUnusable(cause)
    }

    /** It looks at the time of the last frame, because a new timer for each frame would cost too much. */
    private fun watchSilence() {
        isWaiting = false
        val remainingMs = settings.pingAfterMs - (loop.nowMs - heardAtMs)
        if (remainingMs > 0) silence.set(remainingMs, ::watchSilence) else ping()
    }

    private fun awaitAnswer() {
        isWaiting = true
        silence.set(settings.patienceMs) {
            if (loop.nowMs > maxOf(receivesUntilMs, sendsUntilMs)) return@set owner.onLost(ABNORMAL_CLOSE, "no answer in time")
            // Shows the node that the client is alive.
            sendPing()
            awaitAnswer()
        }
    }

    private fun sendPing() {
        unansweredPings++
        send("""{"type":"ping"}""")
    }

    private fun sendClose(code: Int) {
        // A backend may wait for it.
        acknowledge()
        webSocket.close(code, null)
        phase = Phase.CLOSING
    }

    private fun count(frame: Frame) {
        receivedId = frame.sequenceId
        // A node asks again with a repetition.
        if (frame.wantsAck) acknowledgedId = minOf(acknowledgedId, receivedId - 1)
        unacknowledged++
        unacknowledgedChars += frame.chars
        when {
            frame.wantsAck || unacknowledged >= UNACKNOWLEDGED_MAX || unacknowledgedChars >= UNACKNOWLEDGED_CHARS_MAX -> acknowledge()
            unacknowledged == 1 -> acknowledgement.set(UNACKNOWLEDGED_MS_MAX, ::acknowledge)
        }
    }
}
