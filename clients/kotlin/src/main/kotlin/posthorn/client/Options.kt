// The settings of a client.

package posthorn.client

import okhttp3.OkHttpClient

public class Options {
    /**
     * Returns a current token, for each new connection and each refresh. `null` closes the client. After an exception, the function is
     * called again later. It runs on `Dispatchers.IO`, so it may block.
     */
    @get:JvmSynthetic
    @set:JvmSynthetic
    public var token: (suspend () -> String?)? = null

    /** Keeps the positions for the next process, which then gets exactly the messages that this one has not handled. */
    public var positions: PositionStore? = null

    /** The silence after which the client sends a ping. */
    public var pingAfterMs: Long = 15_000

    /** The time limit for the answer to a ping, for a handshake, and for your functions `token` and `url`. */
    public var patienceMs: Long = 10_000

    /** A larger frame from the node closes the client. */
    public var frameBytesMax: Int = 16 * 1024 * 1024

    /** Supplies settings such as a proxy or trusted certificates. Its time limits, dispatcher and pool are not used. */
    public var http: OkHttpClient? = null

    /** For [CallbackClient]: if a listener throws for a message or a reset, it gets that event again, as with [Client.handle]. */
    public var retryHandlers: Boolean = false
}

/** A validated copy, which the application cannot change. */
internal class Settings(val url: suspend () -> String, options: Options, val token: (suspend () -> String?)? = options.token) {
    val positions = options.positions
    val pingAfterMs = options.pingAfterMs
    val patienceMs = options.patienceMs
    val frameBytesMax = options.frameBytesMax
    val http = options.http

    init {
        require(pingAfterMs > 0 && patienceMs > 0) { "pingAfterMs and patienceMs must be positive, not $pingAfterMs and $patienceMs" }
        require(frameBytesMax > 0) { "frameBytesMax must be positive, not $frameBytesMax" }
    }
}
