// Opens WebSockets with OkHttp, and limits the memory that a node's frame can take.

package posthorn.client

import okhttp3.ConnectionPool
import okhttp3.Dispatcher
import okhttp3.HttpUrl
import okhttp3.Interceptor
import okhttp3.OkHttpClient
import okhttp3.Request
import okhttp3.Response
import okhttp3.WebSocket
import okhttp3.WebSocketListener
import okio.Buffer
import okio.ByteString
import okio.ForwardingSink
import okio.ForwardingSource
import okio.Sink
import okio.Source
import okio.utf8Size
import java.io.IOException
import java.net.InetAddress
import java.net.ProtocolException
import java.net.URLEncoder
import java.util.concurrent.Semaphore
import java.util.concurrent.SynchronousQueue
import java.util.concurrent.ThreadPoolExecutor
import java.util.concurrent.TimeUnit
import javax.net.SocketFactory

internal const val FRAME_TOO_LARGE = "FrameTooLarge"
internal const val ABNORMAL_CLOSE = 1006
private const val SUBPROTOCOL = "json.reliable.webpubsub.azure.v1"
private const val EXTENSIONS = "Sec-WebSocket-Extensions"

/** Headers, control frames and the beginning of the next frame are counted with a frame. */
private const val SLACK_BYTES = 64 * 1024

/** The reader waits while the loop has this much to do. A small frame counts as 1 KiB. */
private const val BACKLOG_KIB_MAX = 1024

private val defaultHttp by lazy { OkHttpClient.Builder().socketFactory(PromptSockets).build() }

/** A failed handshake must leave no connection behind, because the next attempt may be in another network. */
private val noPool by lazy { ConnectionPool(0, 1, TimeUnit.SECONDS) }

/** Each socket occupies a thread. Idle ones end soon, so that they do not keep a program from exiting. */
private val readers by lazy {
    Dispatcher(ThreadPoolExecutor(0, Int.MAX_VALUE, 1, TimeUnit.SECONDS, SynchronousQueue())).apply {
        maxRequests = Int.MAX_VALUE
        maxRequestsPerHost = Int.MAX_VALUE
    }
}

/** Parses frames on OkHttp's thread, and calls [owner] on the loop. */
internal class Transport(private val loop: Loop, private val settings: Settings, private val owner: Owner) : WebSocketListener() {
    interface Owner {
        fun onOpen()
        fun onFrame(frame: Frame)
        fun onCloseFrame(code: Int, reason: String)
        fun onBroken(reason: String)

        /** The node has sent a frame that is invalid or too large. */
        fun onUnusable(cause: PosthornException)
    }

    private val backlog = Semaphore(BACKLOG_KIB_MAX)
    private var bytesSinceMessage = 0L
    private var isOpen = false

    /** Whether the request may have been sent. OkHttp reports no steps of a WebSocket, but it verifies the host just before. */
    @Volatile
    var mayHaveAsked = false
        private set

    fun open(url: HttpUrl, token: String?): WebSocket {
        mayHaveAsked = !url.isHttps
        val bearer = token?.let { "bearer." + URLEncoder.encode(it, "UTF-8").replace("+", "%20") }
        val request = Request.Builder().url(url).header("Sec-WebSocket-Protocol", listOfNotNull(SUBPROTOCOL, bearer).joinToString())
        val base = settings.http ?: defaultHttp
        val http = base.newBuilder()
            .hostnameVerifier { host, session -> base.hostnameVerifier.verify(host, session).also { mayHaveAsked = it } }
            .dispatcher(readers)
            .connectionPool(noPool)
            .addInterceptor(Interceptor { guard(it) })
            // A redirect would take the token to another host.
            .followRedirects(false)
            .retryOnConnectionFailure(false)
            .callTimeout(0, TimeUnit.SECONDS)
            .connectTimeout(0, TimeUnit.SECONDS)
            .readTimeout(0, TimeUnit.SECONDS)
            .writeTimeout(0, TimeUnit.SECONDS)
            .pingInterval(0, TimeUnit.SECONDS)
        return http.build().newWebSocket(request.build(), this)
    }

    override fun onOpen(webSocket: WebSocket, response: Response) {
        isOpen = true
        loop.post { owner.onOpen() }
    }

    override fun onMessage(webSocket: WebSocket, text: String) {
        bytesSinceMessage = 0
        if (text.utf8Size() > settings.frameBytesMax) return reject(tooLarge())
        try {
            val frame = parseFrame(text)
            pass(text.length) { owner.onFrame(frame) }
        } catch (error: IllegalArgumentException) {
            // Further lines quote the frame, which may have a secret.
            reject(invalid(error.message.orEmpty().substringBefore('\n')))
        } catch (_: OutOfMemoryError) {
            reject(tooLarge())
        }
    }

    override fun onMessage(webSocket: WebSocket, bytes: ByteString) = reject(invalid("a frame must be text"))

    override fun onClosing(webSocket: WebSocket, code: Int, reason: String) = loop.post { owner.onCloseFrame(code, reason) }

    override fun onFailure(webSocket: WebSocket, t: Throwable, response: Response?) {
        if (t is ProtocolException && isOpen) reject(invalid(t.message.orEmpty())) else loop.post { owner.onBroken(t.message.orEmpty()) }
    }

    private fun reject(cause: PosthornException) = pass(0) { owner.onUnusable(cause) }

    private fun pass(chars: Int, task: () -> Unit) {
        val kib = minOf(1 + chars / 1024, BACKLOG_KIB_MAX)
        backlog.acquireUninterruptibly(kib)
        loop.post {
            backlog.release(kib)
            task()
        }
    }

    /** OkHttp reads and inflates a frame of any size. So the client declines compression, and counts the bytes. */
    private fun guard(chain: Interceptor.Chain): Response {
        val response = chain.proceed(chain.request().newBuilder().removeHeader(EXTENSIONS).build())
        val socket = response.socket ?: return response
        val guarded = object : okio.Socket by socket {
            override val source: Source = CountedSource(socket.source)
            override val sink: Sink = QuietSink(socket.sink)
        }
        return response.newBuilder().removeHeader(EXTENSIONS).socket(guarded).build()
    }

    private inner class CountedSource(source: Source) : ForwardingSource(source) {
        override fun read(sink: Buffer, byteCount: Long): Long {
            val isWithinLimit = bytesSinceMessage - SLACK_BYTES <= settings.frameBytesMax
            if (isWithinLimit) return super.read(sink, byteCount).also { bytesSinceMessage += it }
            reject(tooLarge())
            // The client's Close frame needs the socket. So the rest is discarded until the socket ends.
            val rest = Buffer()
            while (super.read(rest, byteCount) >= 0) rest.clear()
            return -1
        }
    }
}

private fun tooLarge() = disconnected("the node has sent a frame above frameBytesMax", FRAME_TOO_LARGE)

private fun invalid(cause: String) = disconnected("the node has sent an invalid frame: $cause", "InvalidFrame")

/** After a failed write, OkHttp would drop the socket with the node's Close frame unread. The reader notices the failure, too. */
private class QuietSink(sink: Sink) : ForwardingSink(sink) {
    private var hasFailed = false

    override fun write(source: Buffer, byteCount: Long) {
        val bytes = Buffer().apply { write(source, byteCount) }
        attempt { delegate.write(bytes, byteCount) }
    }

    override fun flush() = attempt { delegate.flush() }

    private fun attempt(write: () -> Unit) {
        try {
            if (!hasFailed) write()
        } catch (_: IOException) {
            hasFailed = true
        }
    }
}

/** Without `tcpNoDelay`, a request that follows an acknowledgement waits for a round trip. OkHttp calls only the first method. */
private object PromptSockets : SocketFactory() {
    private val plain = getDefault()

    override fun createSocket(): java.net.Socket = plain.createSocket().apply { tcpNoDelay = true }

    override fun createSocket(host: String, port: Int): java.net.Socket = plain.createSocket(host, port)

    override fun createSocket(host: InetAddress, port: Int): java.net.Socket = plain.createSocket(host, port)

    override fun createSocket(host: String, port: Int, from: InetAddress, fromPort: Int): java.net.Socket =
        plain.createSocket(host, port, from, fromPort)

    override fun createSocket(host: InetAddress, port: Int, from: InetAddress, fromPort: Int): java.net.Socket =
        plain.createSocket(host, port, from, fromPort)
}
