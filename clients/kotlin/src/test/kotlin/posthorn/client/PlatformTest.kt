// The parts that depend on OkHttp and on files.

package posthorn.client

import kotlinx.coroutines.flow.filterIsInstance
import kotlinx.coroutines.flow.first
import okhttp3.OkHttpClient
import okhttp3.tls.HandshakeCertificates
import okhttp3.tls.HeldCertificate
import org.junit.Assert.assertEquals
import org.junit.Assert.assertFalse
import org.junit.Assert.assertNull
import org.junit.Rule
import org.junit.Test
import org.junit.rules.TemporaryFolder
import java.io.File
import kotlin.concurrent.thread

class PlatformTest : ClientCase() {
    @get:Rule
    val folder = TemporaryFolder()

    @Test
    fun `a frame that never ends closes the client, and does not fill the memory`() = test {
        settle()
        assertFalse("the client accepts compression", "deflate" in node.handshakes.take())
        thread(isDaemon = true) { node.sendEndlessFrame() }
        val error = client.events.filterIsInstance<Failure>().first().error
        assertEquals("disconnected: the node has sent a frame above frameBytesMax", error.message)
        assertEquals(error, client.status.first { it.state == State.CLOSED }.cause)
    }

    @Test
    fun `TLS works with a trusted certificate, and with no other`() = test {
        val certificate = HeldCertificate.Builder().addSubjectAlternativeName("127.0.0.1").build()
        val ofNode = HandshakeCertificates.Builder().heldCertificate(certificate).build()
        val trust = HandshakeCertificates.Builder().addTrustedCertificate(certificate.certificate).build()
        FakeNode(ofNode.sslContext().serverSocketFactory).use { secure ->
            val url = secure.url.replace("ws:", "wss:")
            connect(url).use { stranger ->
                assertEquals(State.WAITING, stranger.status.first { it.state != State.CONNECTING }.state)
            }
            val trusting = OkHttpClient.Builder().sslSocketFactory(trust.sslSocketFactory(), trust.trustManager).build()
            connect(url) { http = trusting }.use { assertEquals(Data.text("hello"), it.request("echo", Data.text("hello"))) }
        }
    }

    @Test
    fun `a file keeps the last text`() {
        val file = File(folder.root, "positions")
        assertNull(PositionFile(file).load())
        for (text in listOf("a longer text", "ü")) PositionFile(file).save(text)
        assertEquals("ü", PositionFile(file).load())
        assertEquals(listOf(file), folder.root.listFiles()?.toList())
    }
}
