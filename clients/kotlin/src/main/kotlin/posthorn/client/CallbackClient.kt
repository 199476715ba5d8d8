// The client for Java: callbacks instead of flows and suspending functions.

package posthorn.client

import kotlinx.coroutines.CoroutineScope
import kotlinx.coroutines.CoroutineStart
import kotlinx.coroutines.SupervisorJob
import kotlinx.coroutines.asCoroutineDispatcher
import kotlinx.coroutines.flow.Flow
import kotlinx.coroutines.flow.catch
import kotlinx.coroutines.flow.onEach
import kotlinx.coroutines.launch
import kotlinx.coroutines.runInterruptible
import kotlinx.coroutines.yield
import java.io.Closeable
import java.util.concurrent.Callable
import java.util.concurrent.Executor

/**
 * A [Client] whose listeners and callbacks run on `executor`. `listener` gets [Client.events], and the exceptions of your callbacks as a
 * [Failure]. The functions `url` and `token` run on other threads, and may block.
 */
public class CallbackClient(url: Callable<String>, token: Callable<String?>?, options: Options, executor: Executor, listener: Listener) :
    Closeable {
    public fun interface Listener {
        public fun onEvent(event: Event)
    }

    public fun interface Callback {
        /** [error] is null after a success. [reply] is null after a failure, and also if the reply has no data. */
        public fun onResult(reply: Data?, error: PosthornException?)
    }

    public fun interface Membership {
        /** On the thread of a serial executor, no call of the join's listener follows. */
        public fun leave()
    }

    public open class RequestOptions {
        public var repeat: Boolean = false
        public var timeoutMs: Long = TIMEOUT_MS_DEFAULT
    }

    public class GroupRequestOptions : RequestOptions() {
        public var noEcho: Boolean = false
        public var isTransient: Boolean = false
    }

    private val engine = Engine(Settings(suspending(url), options, token?.let { suspending(it) }))
    private val client = Client(engine)
    private val retriesHandlers = options.retryHandlers
    private val scope = CoroutineScope(SupervisorJob() + executor.asCoroutineDispatcher())
    public val status: Status get() = client.status.value

    init {
        follow(client.events, listener)
    }

    /** If the join is rejected, its last event is a [Failure]. */
    public fun join(group: String, last: Int?, after: String?, listener: Listener): Membership =
        follow(client.join(group, last, after), listener)

    public fun join(group: String, listener: Listener): Membership = follow(client.join(group), listener)

    public fun joinValues(group: String, listener: Listener): Membership = follow(client.joinValues(group), listener)

    @JvmOverloads
    public fun request(event: String, data: Data, options: RequestOptions = RequestOptions(), callback: Callback): Unit =
        call(callback) { client.request(event, data, options.repeat, options.timeoutMs) }

    @JvmOverloads
    public fun sendToGroup(group: String, data: Data, options: GroupRequestOptions = GroupRequestOptions(), callback: Callback): Unit =
        call(callback) {
            client.sendToGroup(group, data, options.noEcho, options.isTransient, options.repeat, options.timeoutMs)
            null
        }

    public fun pause(): Unit = client.pause()

    public fun resume(): Unit = client.resume()

    public fun networkChanged(): Unit = client.networkChanged()

    public fun wake(): Unit = client.wake()

    override fun close(): Unit = client.close()

    // Both coroutines begin on the calling thread, which keeps the order of the calls. `yield` moves them to the executor.

    private fun follow(events: Flow<Event>, listener: Listener): Membership {
        // A failure cannot wait in the flow that its message holds up.
        val onError = { error: Throwable -> if (events === client.events) tell(listener, Failure(error)) else engine.onError(error) }
        val job = scope.launch(start = CoroutineStart.UNDISPATCHED) {
            var isOnExecutor = false
            val onExecutor = events.catch { emit(Failure(it)) }.onEach {
                if (!isOnExecutor) yield()
                isOnExecutor = true
            }
            if (retriesHandlers) client.handle(onExecutor, onError, listener::onEvent) else onExecutor.collect { tell(listener, it) }
        }
        return Membership { job.cancel() }
    }

    private fun tell(listener: Listener, event: Event) {
        // A listener that also fails for a failure would never stop.
        runCatching { listener.onEvent(event) }.onFailure { if (event is Failure) it.printStackTrace() else engine.onError(it) }
    }

    private fun call(callback: Callback, request: suspend () -> Data?) {
        scope.launch(start = CoroutineStart.UNDISPATCHED) {
            val result = runCatching { request() }
            yield()
            runCatching { callback.onResult(result.getOrNull(), result.exceptionOrNull() as PosthornException?) }.onFailure(engine::onError)
        }
    }
}

private fun <T> suspending(source: Callable<T>): suspend () -> T = { runInterruptible { source.call() } }
