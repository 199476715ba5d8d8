// Requests from many threads, cancelled ones, and those whose device sleeps.

package posthorn.client

import kotlinx.coroutines.CoroutineStart
import kotlinx.coroutines.async
import kotlinx.coroutines.awaitAll
import kotlinx.coroutines.cancelAndJoin
import kotlinx.serialization.json.JsonArray
import kotlinx.serialization.json.JsonElement
import kotlinx.serialization.json.JsonPrimitive
import org.junit.Assert.assertEquals
import org.junit.Test
import java.util.concurrent.atomic.AtomicLong

private const val HOUR_MS = 3_600_000L

class RequestsTest : ClientCase() {
    @Test
    fun `the requests of each thread keep their order, and get their own replies`() = test {
        val texts = List(8) { caller -> List(100) { "$caller $it" } }
        val replies = texts.map { own ->
            async { own.map { async(start = CoroutineStart.UNDISPATCHED) { client.request("echo", Data.text(it))?.asText() } }.awaitAll() }
        }
        assertEquals(texts, replies.awaitAll())
        val sent = node.rest().mapNotNull { it.text("data") }
        assertEquals(texts, sent.groupBy { it.substringBefore(' ') }.toSortedMap().values.toList())
    }

    @Test
    fun `cancelled requests are not sent, and free their places`() = test {
        client.pause()
        repeat(1001) { begin { client.request("cancelled") }.cancelAndJoin() }
        client.resume()
        client.request("wanted")
        assertEquals("wanted", node.next("invoke").text("event"))
    }

    @Test
    fun `deadlines count the time for which the device has slept`() = test {
        val sleptMs = AtomicLong()
        Client(Engine(Settings({ node.url }, Options())) { deviceClockMs() + sleptMs.get() }).use { sleeper ->
            val result = async { runCatching { sleeper.request("silent", timeoutMs = HOUR_MS) } }
            node.next("invoke")
            sleptMs.set(2 * HOUR_MS)
            sleeper.wake()
            assertEquals("outcome unknown: no answer within $HOUR_MS ms", result.await().exceptionOrNull()?.message)
        }
    }

    @Test
    fun `data that would end the connection is not sent`() = test {
        val deep = (1..100_000).fold<Int, JsonElement>(JsonPrimitive(1)) { inner, _ -> JsonArray(listOf(inner)) }
        val all = listOf(Data.json(JsonPrimitive(Double.NaN)), Data.json(deep), Data.text("x".repeat(16 * 1024 * 1024)))
        val expected = listOf(
            "not sent: JSON has no value \"NaN\"",
            "not sent: the JSON is nested more than 128 levels deep",
            "not sent: a request must have at most 15728640 bytes",
        )
        assertEquals(expected, all.map { runCatching { client.request("echo", it) }.exceptionOrNull()?.message })
    }
}
