// The base of the tests: a fake node, and a client of it.

package posthorn.client

import kotlinx.coroutines.CoroutineScope
import kotlinx.coroutines.CoroutineStart
import kotlinx.coroutines.Dispatchers
import kotlinx.coroutines.cancelChildren
import kotlinx.coroutines.channels.Channel
import kotlinx.coroutines.flow.Flow
import kotlinx.coroutines.flow.filterIsInstance
import kotlinx.coroutines.flow.first
import kotlinx.coroutines.launch
import kotlinx.coroutines.runBlocking
import kotlinx.coroutines.withTimeout
import org.junit.After

abstract class ClientCase {
    protected val node = FakeNode()
    private val texts = Channel<String>(Channel.UNLIMITED)
    protected val client by lazy {
        connect(node.url) {
            positions = object : PositionStore {
                override fun load() = null

                override fun save(text: String) = texts.trySend(text).getOrThrow()
            }
        }
    }

    @After
    fun stop() {
        client.close()
        node.close()
    }

    protected fun test(body: suspend CoroutineScope.() -> Unit) = runBlocking(Dispatchers.IO) {
        withTimeout(60_000) {
            body()
            coroutineContext.cancelChildren()
        }
    }

    /** The work has reached the client when this returns. */
    protected fun CoroutineScope.begin(work: suspend () -> Unit) = launch(start = CoroutineStart.UNDISPATCHED) { work() }

    /** Waits until all that the node has sent so far has arrived. */
    protected suspend fun settle() = client.send("settle")

    protected suspend fun Flow<Event>.nextMessage() = filterIsInstance<Message>().first().data.asText()

    /** Waits for a stored text with a position of this group, and returns all its positions. */
    protected suspend fun storedWith(group: String?, number: Int): Map<String?, String> {
        while (true) {
            val positions = parseStored(texts.receive()).positions
            if (positions[group] == positionOf(number)) return positions
        }
    }
}
