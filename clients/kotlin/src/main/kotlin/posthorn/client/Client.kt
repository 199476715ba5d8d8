// The entry of the library. Each method passes its work to the client's loop, so any thread may call it.

package posthorn.client

import kotlinx.coroutines.CoroutineStart
import kotlinx.coroutines.Job
import kotlinx.coroutines.cancel
import kotlinx.coroutines.coroutineScope
import kotlinx.coroutines.currentCoroutineContext
import kotlinx.coroutines.ensureActive
import kotlinx.coroutines.flow.Flow
import kotlinx.coroutines.flow.StateFlow
import kotlinx.coroutines.flow.asStateFlow
import kotlinx.coroutines.flow.first
import kotlinx.coroutines.flow.flow
import kotlinx.coroutines.launch
import kotlinx.coroutines.suspendCancellableCoroutine
import kotlinx.coroutines.withTimeoutOrNull
import java.io.Closeable

/**
 * Connects to a hub, such as `wss://HOST/client/hubs/orders.prod`, and stays connected until [Client.close]. Throws an
 * [IllegalArgumentException] if the URL or an option is invalid.
 */
public fun connect(url: String, configure: Options.() -> Unit = {}): Client {
    parseUrl(url)
    return connect({ url }, configure)
}

/** Each attempt calls [url], for example to try several nodes. It runs on `Dispatchers.IO`. */
public fun connect(url: suspend () -> String, configure: Options.() -> Unit = {}): Client =
    Client(Engine(Settings(url, Options().apply(configure))))

public class Client internal constructor(private val engine: Engine) : Closeable {
    private val loop = engine.loop

    /** The current state. A slow collector skips changes, but [events] has each of them. */
    public val status: StateFlow<Status> = engine.status.asStateFlow()

    /**
     * Everything that belongs to no join: the messages to the user, to the connection, to everyone and to other groups, and each
     * [Status] and [Failure]. Events wait here until they are collected, by one collector at a time. The flow ends after [close].
     */
    public val events: Flow<Event> = flow { engine.inbox.emitTo(this) }

    init {
        loop.post { engine.start() }
    }

    /**
     * Joins a group for as long as the flow is collected, also on each new connection. The flow throws a [PosthornException] if the join
     * is rejected. It ends after [Removed] or [close].
     *
     * @param last Begin with this many of the newest messages of the group's history.
     * @param after Begin after this position of an earlier message. It takes precedence over [last].
     */
    public fun join(group: String, last: Int? = null, after: String? = null): Flow<Event> {
        require(last == null || last >= 0) { "last must be a non-negative integer, not $last" }
        after?.let(::checkPosition)
        return flowOf(group, Beginning(last, after))
    }

    /** Like [join], for a group with `keep: latest`. The flow also has [Values]. */
    public fun joinValues(group: String): Flow<Event> = flowOf(group, Beginning(wantsValues = true))

    /**
     * Collects [events], or the flow of a [join]. If [handler] throws for a [Message] or a [Reset], it gets that event again after a pause.
     * Until it succeeds, the message is not reported as arrived, the stored position stays before it, and later events wait.
     * After [close], a failure ends this call, and leaves the message to the next process.
     * After a change of the user, it skips the messages that were meant for the earlier one.
     *
     * @param onError Gets each exception of [handler].
     */
    public suspend fun handle(
        events: Flow<Event> = this.events,
        onError: (Throwable) -> Unit = Throwable::printStackTrace,
        handler: suspend (Event) -> Unit,
    ): Unit = coroutineScope {
        launch(start = CoroutineStart.UNDISPATCHED) {
            events.collect { event ->
                if (retry(event, onError, handler)) return@collect
                // The cancellation leaves the event unhandled.
                cancel()
                ensureActive()
            }
        }
    }

    /**
     * Sends an event to the route with this name, and returns the reply if there is one. Throws a [PosthornException]. After a
     * cancellation, the request is no longer sent, but it may have been.
     *
     * @param repeat Repeat it if its node or its connection fails. Your backend gets the same idempotency key, and must check it.
     * @param timeoutMs Includes the wait for a connection.
     */
    public suspend fun request(
        event: String,
        data: Data = Data.EMPTY,
        repeat: Boolean = false,
        timeoutMs: Long = TIMEOUT_MS_DEFAULT,
    ): Data? = perform { Request(Target.Route(event), data, repeat, timeoutMs) }

    /** Like [request], without the reply. */
    public suspend fun send(event: String, data: Data = Data.EMPTY, repeat: Boolean = false, timeoutMs: Long = TIMEOUT_MS_DEFAULT) {
        request(event, data, repeat, timeoutMs)
    }

    /**
     * Like [send], but to the members of a group. The client needs a role for this.
     *
     * @param noEcho Do not send the message to this connection.
     * @param transient Bypass the group's history, as for "is typing".
     */
    public suspend fun sendToGroup(
        group: String,
        data: Data,
        noEcho: Boolean = false,
        transient: Boolean = false,
        repeat: Boolean = false,
        timeoutMs: Long = TIMEOUT_MS_DEFAULT,
    ) {
        perform { Request(Target.Group(group, noEcho, transient), data, repeat, timeoutMs) }
    }

    /** Ends the connection, and opens none until [resume]. Joins and positions stay. Call it when your app goes to the background. */
    public fun pause(): Unit = loop.post { engine.connection.pause() }

    public fun resume(): Unit = loop.post { engine.connection.resume() }

    /** Leaves the socket at once, and returns to the connection with a new one. Call it when the device changes its network. */
    public fun networkChanged(): Unit = loop.post { engine.connection.onNetworkChanged() }

    /** Checks the socket and all deadlines now, or ends the wait for the next attempt. Call it when the device has slept. */
    public fun wake(): Unit = loop.post { engine.wake() }

    /** Ends the connection, its joins and its requests. It does not wait for that. */
    override fun close(): Unit = loop.post { engine.connection.close() }

    /** Returns false if the client has closed before the handler has succeeded. */
    private suspend fun retry(event: Event, onError: (Throwable) -> Unit, handler: suspend (Event) -> Unit): Boolean {
        var failures = 0
        while (!event.isForeign) {
            val error = runCatching { handler(event) }.exceptionOrNull() ?: return true
            // A CancellationException can also be a failure, as from `withTimeout`.
            currentCoroutineContext().ensureActive()
            runCatching { onError(error) }.onFailure(Throwable::printStackTrace)
            if (event !is Message && event !is Reset) return true
            withTimeoutOrNull(pauseMs(failures++)) { status.first { it.state == State.CLOSED || event.isForeign } }
            if (status.value.state == State.CLOSED) return false
        }
        return true
    }

    private fun flowOf(group: String, beginning: Beginning): Flow<Event> {
        checkGroup(group)
        return flow {
            val join = Join(beginning, Inbox(engine), currentCoroutineContext()[Job])
            loop.post { engine.topics.join(group, join) }
            try {
                join.inbox.emitTo(this)
            } finally {
                loop.post { engine.topics.leave(group, join) }
            }
        }
    }

    private suspend fun perform(build: () -> Request): Data? {
        val request = try {
            build()
        } catch (error: IllegalArgumentException) {
            throw notSent(error.message.orEmpty())
        }
        return suspendCancellableCoroutine { caller -> loop.post { engine.calls.requests.add(request, caller) } }
    }
}
