// Keeps a connection to a hub: returns to it after a lost socket, and opens a new one if it has ended.
//
// Invariants:
//
// * Only `dial` opens sockets, and there is at most one.
// * No token is stored. Each new connection asks the application for one.
// * Each numbered message is passed on once, and acknowledged only after that. If a backend waits for that, the application
//   has also handled the message.
// * A paused client has no connection, no socket and no timer.

package posthorn.client

import kotlinx.coroutines.Job
import kotlinx.coroutines.isActive
import kotlinx.coroutines.launch
import okhttp3.HttpUrl

internal const val PAUSED = "Paused"

/** A socket that ends sooner counts as a failed attempt. */
private const val STABLE_MS = 1000
private const val POSITIONS_MAX = 100
private const val SHORT_OUTAGE_FAILURES = 7
private const val CONNECTION_ENDED = 1008

/** By default, a node ends the connection long before. */
private const val AWAITED_MAX = 10_000

/** By default, a backend waits at most this many times the patience. */
private const val HANDLING_PATIENCES = 3

/** Whether the node has closed the connection for a frame that is invalid or too large. */
internal val PosthornException.isForBadFrame get() = reason in setOf("1002", "1003", "1007", "1009")

/** 4410 is a node's own code, for a close that could not wait for all messages. */
private fun isByBackend(code: Int) = code == 1000 || (code >= 3000 && code != 4410)

private fun notHandled() = disconnected("the application does not handle its messages")

internal class Connection(private val loop: Loop, private val settings: Settings, private val sources: Sources, private val owner: Owner) :
    Socket.Owner {
    interface Owner {
        /** Whether the application's data may be the reason for a close. */
        val hasSentData: Boolean

        /** The most important first. */
        fun positions(): List<String>
        fun onConnected(connected: Connected)

        /** Follows `onConnected`, and each return. */
        fun onOpen(isReturn: Boolean)
        fun onBody(body: Body)

        /** The connection is over, and the next one is new. */
        fun onEnded(cause: PosthornException)
        fun onState(cause: PosthornException?)
        fun onError(error: Throwable)
    }

    var state = State.CONNECTING
        private set

    /** The first frame of the connection, as long as the client may return to it. */
    var connected: Connected? = null
        private set
    val canSend get() = state == State.OPEN && socket != null
    private val timer = loop.Timer()
    private val handlingTimer = loop.Timer()
    private var socket: Socket? = null
    private var attempt: Job? = null
    private var failures = 0
    private var openedAtMs = 0L
    private var sequenceId = 0L
    private var isPaused = false

    /** The messages that a backend waits for and the application has not handled, with their numbers. */
    private val awaited = LinkedHashMap<Message, Long>()
    override val acknowledgeableId get() = awaited.values.firstOrNull()?.minus(1) ?: Long.MAX_VALUE

    fun dial() {
        if (isPaused) return
        timer.set(settings.patienceMs) { onAttemptFailed(IllegalStateException("the function url or token has not returned in time")) }
        setState(State.CONNECTING)
        attempt = loop.scope.launch {
            try {
                val url = sources.url()
                val token = if (connected == null) sources.token() else null
                socket = Socket(loop, settings, this@Connection, withParameters(url), token)
                timer.clear()
            } catch (error: Throwable) {
                // The application's function may also throw a CancellationException, for example by `withTimeout`.
                if (isActive) onAttemptFailed(error)
            }
        }
    }

    fun send(text: String) {
        socket?.send(text)
    }

    fun onHandled(message: Message) {
        if (awaited.remove(message) == null) return
        handlingTimer.clear()
        watchAwaited()
        socket?.acknowledge()
    }

    /** Any later acknowledgement would cover this message too, so the connection must end. */
    fun onDropped(message: Message) {
        if (message in awaited) renew(notHandled())
    }

    /** Something suggests that the socket is dead, or that the network is back. */
    fun check() {
        if (state == State.OPEN) {
            socket?.ping()
            return
        }
        // If the connection has ended meanwhile, the return fails. No long pause may follow that.
        failures = minOf(failures, 1)
        if (state == State.WAITING) dial()
    }

    /** The socket belongs to a network that is gone, so a ping would only waste time. */
    fun onNetworkChanged() {
        if (state == State.CLOSED) return
        failures = 0
        leaveSocket()
        dial()
    }

    fun pause() {
        if (state == State.CLOSED || isPaused) return
        val cause = disconnected("the client is paused", PAUSED)
        isPaused = true
        end(cause)
        // The cause is new, even if the state is not.
        state = State.WAITING
        owner.onState(cause)
    }

    fun resume() {
        if (!isPaused) return
        isPaused = false
        onNetworkChanged()
    }

    /** Ends the connection, and opens a new one. */
    fun renew(cause: PosthornException) {
        end(cause)
        retry(cause)
    }

    fun close(cause: PosthornException? = null) {
        if (state == State.CLOSED) return
        end(cause ?: disconnected("the client was closed"))
        setState(State.CLOSED, cause)
    }

    override fun onFrame(frame: Frame) {
        val isReturn = connected != null
        if (!isReturn) {
            val first = frame.body as? Connected ?: return
            connected = first
            sequenceId = 0
            owner.onConnected(first)
        }
        // The owner may have given the new connection up.
        if (connected == null) return
        if (state != State.OPEN) {
            openedAtMs = loop.nowMs
            state = State.OPEN
            owner.onOpen(isReturn)
            owner.onState(null)
        }
        if (frame.sequenceId > 0) {
            if (frame.sequenceId <= sequenceId) return
            if (awaited.size == AWAITED_MAX) return renew(notHandled())
            sequenceId = frame.sequenceId
            (frame.body as? Delivery)?.message?.takeIf { it.wantsAck }?.let { awaited[it] = sequenceId }
            watchAwaited()
        }
        frame.body?.let(owner::onBody)
    }

    override fun onLost(code: Int, reason: String) {
        val cause = disconnected("$code $reason".trim(), "$code")
        // A node has answered, so the outage is over.
        if (code == CONNECTION_ENDED && failures >= SHORT_OUTAGE_FAILURES) failures = 3
        if (cause.isForBadFrame) owner.onError(cause)
        when {
            // Data is not sent again after a bad frame. Any other frame would be, and would end the next connection too.
            isByBackend(code) || (cause.isForBadFrame && !owner.hasSentData) -> close(cause)

            cause.isForBadFrame || code == CONNECTION_ENDED -> renew(cause)

            else -> retry(cause)
        }
    }

    /** After a return, the node would send the frame again. A large message would also come again from its history. */
    override fun onUnusable(cause: PosthornException) {
        owner.onError(cause)
        if (cause.reason == FRAME_TOO_LARGE) close(cause) else renew(cause)
    }

    /** A node stops sending histories to a client that acknowledges nothing. */
    private fun watchAwaited() {
        if (awaited.isEmpty() || handlingTimer.isSet) return
        handlingTimer.set(minOf(settings.patienceMs, Long.MAX_VALUE / HANDLING_PATIENCES) * HANDLING_PATIENCES) { onUnusable(notHandled()) }
    }

    private fun withParameters(url: HttpUrl): HttpUrl {
        val builder = url.newBuilder()
        val old = connected
        if (old != null) {
            builder.setQueryParameter("awps_connection_id", old.connectionId)
            return builder.setQueryParameter("awps_reconnection_token", old.reconnectionToken).build()
        }
        // Of two positions in one history, the first counts.
        val positions = owner.positions() + url.queryParameter("history_after")?.split(',').orEmpty()
        if (positions.isNotEmpty()) builder.setQueryParameter("history_after", positions.take(POSITIONS_MAX).joinToString(","))
        return builder.setQueryParameter("notices", "joined").setQueryParameter("posthorn_extensions", "1").build()
    }

    private fun onAttemptFailed(error: Throwable) {
        retry(disconnected("$error"))
        owner.onError(error)
    }

    private fun retry(cause: PosthornException) {
        if (state == State.OPEN && loop.nowMs - openedAtMs > STABLE_MS) failures = 0
        leaveSocket()
        if (failures++ == 0 && connected != null) return dial()
        timer.set(pauseMs(failures - 2), ::dial)
        setState(State.WAITING, cause)
    }

    private fun end(cause: PosthornException) {
        socket?.close()
        socket = null
        leaveSocket()
        if (connected == null) return
        connected = null
        awaited.clear()
        handlingTimer.clear()
        owner.onEnded(cause)
    }

    private fun leaveSocket() {
        attempt?.cancel()
        timer.clear()
        // Without its first frame, the client cannot return to a connection.
        if (connected == null) socket?.close() else socket?.leave()
        socket = null
    }

    private fun setState(next: State, cause: PosthornException? = null) {
        if (next == state) return
        state = next
        owner.onState(cause)
    }
}
