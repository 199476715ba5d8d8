// Puts a client together from its parts, and passes events between them.
//
// Its methods run on the loop, but any thread may call `onError`, `onHandled` and `onDropped`.

package posthorn.client

import kotlinx.coroutines.Dispatchers
import kotlinx.coroutines.flow.MutableStateFlow
import kotlinx.coroutines.launch
import kotlinx.coroutines.withContext

internal class Engine(private val settings: Settings, clockMs: () -> Long = ::deviceClockMs) :
    Connection.Owner,
    Inbox.Owner {
    val loop = Loop(clockMs, ::onError)
    private val saver = Saver()
    val inbox = Inbox(this)
    val status = MutableStateFlow(Status(State.CONNECTING, null, null, null))
    private val sources: Sources = Sources(loop, settings) { connection.close() }
    val connection: Connection = Connection(loop, settings, sources, this)
    val calls = Calls(loop, connection, ::onError)
    val topics = Topics(Context(loop, calls.changes, inbox))
    private val refresh = Refresh(loop, connection, sources, settings.patienceMs, ::onError)

    /** The first frame of the last connection. */
    private var previous: Connected? = null
    private var restored: Stored? = null
    private var isStoreCorrupt = false

    /** The application has ended the last connection itself. */
    private var wasPaused = false
    override val hasSentData get() = calls.hasSentData

    @Volatile
    override var login = Login()
        private set

    fun start() {
        inbox.put(status.value)
        settings.positions?.let { store ->
            sources.restoring = loop.scope.launch { restore(store) }
            loop.scope.launch { saver.run(store, ::toStore, ::onError) }
        }
        connection.dial()
    }

    fun wake() {
        loop.catchUp()
        connection.check()
        refresh.check()
    }

    override fun onHandled(event: Event) {
        saver.onChange()
        if (event is Message && event.wantsAck) loop.post { connection.onHandled(event) }
    }

    override fun onDropped(message: Message) {
        if (message.wantsAck) loop.post { connection.onDropped(message) }
    }

    override fun positions() = topics.positions()

    override fun onConnected(connected: Connected) {
        val isFirst = previous == null
        if (isFirst && restored?.let { it.userId != connected.userId } == true) {
            // The URL of this connection has named them already.
            restored = null
            for (topic in topics.all) topic.stored = null
            return connection.renew(disconnected("the stored positions belong to another user"))
        }
        val isOtherUser = !isFirst && connected.userId != previous?.userId
        val hasGap = !isFirst && (!wasPaused || isOtherUser || topics.all.any { it.hasOwnGap })
        previous = connected
        wasPaused = false
        if (isOtherUser) onOtherUser()
        refresh.plan(connected.expiresInS)
        topics.onConnected(isOtherUser, connected.groups)
        if (isFirst && isStoreCorrupt) inbox.put(Reset(null, Reset.Reason.MOVED))
        if (hasGap) inbox.put(Reset(null, Reset.Reason.RECONNECTED))
    }

    override fun onOpen(isReturn: Boolean) {
        refresh.check()
        calls.onOpen(isReturn)
    }

    override fun onBody(body: Body) {
        when (body) {
            is Delivery -> topics.onDelivery(body)
            is Answer -> calls.onAnswer(body)
            is Resumed -> calls.onResumed(body)
            is TokenRefreshed -> refresh.plan(body.expiresInS)
            is TokenRejected -> refresh.onRejected(body.error)
            is Connected -> Unit
            is Pong -> return
        }
        saver.onChange()
    }

    override fun onEnded(cause: PosthornException) {
        wasPaused = cause.reason == PAUSED && connection.state == State.OPEN
        saver.onEnded()
        refresh.plan(null)
        for (topic in topics.all) topic.onEnded()
        calls.onEnded(cause)
    }

    override fun onState(cause: PosthornException?) {
        val next = Status(connection.state, cause, connection.connected?.connectionId, previous?.userId)
        status.value = next
        inbox.put(next)
        if (next.state != State.CLOSED) return
        sources.cancel()
        calls.requests.failAll("the client is closed")
        topics.onClosed()
        inbox.finish()
    }

    override fun onError(error: Throwable): Unit = inbox.put(Failure(error))

    private fun onOtherUser() {
        login.isOver = true
        login = Login()
        calls.requests.failAll("the user has changed")
    }

    private suspend fun restore(store: PositionStore) {
        try {
            restored = withContext(Dispatchers.IO) { store.load()?.ifEmpty { null }?.let(::parseStored) }
            topics.restore(restored?.positions.orEmpty())
        } catch (error: Exception) {
            isStoreCorrupt = true
            onError(IllegalArgumentException("the option positions is corrupt, and ignored: ${error.message}", error))
        }
    }

    private fun toStore() = previous?.let { Stored(it.userId, topics.handledPositions()) }
}
