// Collectors that are slow or cancelled.

package posthorn.client

import kotlinx.coroutines.CompletableDeferred
import kotlinx.coroutines.NonCancellable
import kotlinx.coroutines.awaitCancellation
import kotlinx.coroutines.cancelAndJoin
import kotlinx.coroutines.channels.Channel
import kotlinx.coroutines.flow.filter
import kotlinx.coroutines.flow.filterIsInstance
import kotlinx.coroutines.flow.first
import kotlinx.coroutines.flow.toList
import kotlinx.coroutines.withContext
import kotlinx.coroutines.withTimeout
import org.junit.Assert.assertEquals
import org.junit.Assert.assertFalse
import org.junit.Assert.assertTrue
import org.junit.Test
import java.util.concurrent.TimeUnit

private const val WANTS_ACK = ""","wantsAck":true"""

class FlowsTest : ClientCase() {
    @Test
    fun `cancelling the collector leaves the group`() = test {
        assertEquals(Joined("room"), client.join("room").first())
        assertEquals("room", node.next("leaveGroup").text("group"))
    }

    @Test
    fun `a join begins anew although a cancelled one is still running`() = test {
        val isRunning = CompletableDeferred<Unit>()
        val mayEnd = CompletableDeferred<Unit>()
        val old = begin {
            client.join("room").collect {
                isRunning.complete(Unit)
                withContext(NonCancellable) { mayEnd.await() }
            }
        }
        try {
            isRunning.await()
            old.cancel()
            assertEquals(Joined("room"), client.join("room", last = 5).first())
            assertEquals(listOf(null, 5L), List(2) { node.next("joinGroup").number("last") })
        } finally {
            mayEnd.complete(Unit)
        }
    }

    @Test
    fun `a full flow gives a reset, and does not hold up the client`() = test {
        settle()
        val count = EVENTS_MAX + 10
        for (number in 1..count) node.publish("given", number)
        settle()
        client.close()
        val events = client.events.filter { it !is Status }.toList()
        val numbers = events.drop(1).map { (it as Message).data.asText().toInt() }
        assertEquals(Reset("given", Reset.Reason.MOVED), events.first())
        assertEquals((numbers.first()..count).toList(), numbers)
    }

    @Test
    fun `the stored positions cover only the messages that were handled, also after close`() = test {
        val mayReturn = Channel<Unit>(Channel.UNLIMITED)
        begin { client.join("room").filterIsInstance<Message>().collect { mayReturn.receive() } }
        begin { client.events.collect {} }
        settle()
        for (number in 1..3) node.publish("room", number)
        mayReturn.send(Unit)
        storedWith("room", 1)
        node.publish(null, 7)
        assertEquals(mapOf(null to positionOf(7), "room" to positionOf(1)), storedWith(null, 7))
        client.close()
        client.status.first { it.state == State.CLOSED }
        repeat(2) { mayReturn.send(Unit) }
        assertEquals(mapOf(null to positionOf(7), "room" to positionOf(3)), storedWith("room", 3))
    }

    @Test
    fun `a message that a backend waits for is acknowledged only after it was handled, and so are later ones`() = test {
        settle()
        val before = node.publish(null, 1)
        node.publish(null, 2, WANTS_ACK)
        // So many are otherwise acknowledged at once.
        val last = (1..200).maxOf { node.publish("given", it) }
        repeat(2) { settle() }
        assertEquals(listOf(before.toLong()), node.rest().mapNotNull { it.number("sequenceId") })
        assertEquals(listOf("1", "2"), List(2) { client.events.nextMessage() })
        assertEquals(last.toLong(), node.next("sequenceAck").number("sequenceId"))
    }

    @Test
    fun `a message that a backend waits for is not acknowledged while its collector runs, not even by a pause`() = test {
        val isHandling = CompletableDeferred<Unit>()
        begin {
            client.events.filterIsInstance<Message>().collect {
                isHandling.complete(Unit)
                awaitCancellation()
            }
        }
        settle()
        node.publish(null, 1, WANTS_ACK)
        isHandling.await()
        client.pause()
        client.resume()
        assertNewConnectionWithoutAcknowledgement()
    }

    @Test
    fun `a message that nobody handles ends the connection with an error, and stays in its flow`() = test {
        val impatient = connect(node.url) { patienceMs = 1000 }
        try {
            impatient.send("settle")
            node.publish(null, 1, WANTS_ACK)
            repeat(2) { checkNotNull(node.handshakes.poll(30, TimeUnit.SECONDS)) }
            assertEquals("1", impatient.events.nextMessage())
            val failure = impatient.events.filterIsInstance<Failure>().first()
            assertTrue("does not handle its messages" in "${failure.error}")
        } finally {
            impatient.close()
        }
    }

    @Test
    fun `the connection ends if a full flow drops a message that a backend waits for`() = test {
        client.events.first { it is Status && it.state == State.OPEN }
        node.publish(null, 1, WANTS_ACK)
        for (number in 1..EVENTS_MAX) node.publish("given", number)
        assertNewConnectionWithoutAcknowledgement()
        assertEquals(Reset(null, Reset.Reason.MOVED), client.events.first())
    }

    @Test
    fun `a message whose handling is cancelled goes to the next collector, and only one may collect`() = test {
        val isHandling = CompletableDeferred<Unit>()
        val collector = begin {
            client.events.filterIsInstance<Message>().collect {
                isHandling.complete(Unit)
                awaitCancellation()
            }
        }
        settle()
        for (number in 1..2) node.publish(null, number)
        isHandling.await()
        assertTrue(runCatching { client.events.first() }.exceptionOrNull() is IllegalStateException)
        collector.cancel()
        assertEquals(listOf("1", "2"), List(2) { client.events.nextMessage() })
    }

    @Test
    fun `a message whose collector fails goes to the next collector`() = test {
        val messages = client.events.filterIsInstance<Message>()
        settle()
        for (number in 1..3) node.publish(null, number)
        assertTrue(runCatching { messages.collect { error("the disk is full") } }.isFailure)
        assertTrue(runCatching { messages.collect { withTimeout(1) { awaitCancellation() } } }.isFailure)
        assertEquals("1", client.events.nextMessage())
        assertEquals("2", client.events.nextMessage())
    }

    @Test
    fun `the client gets the messages that a cancelled join of a group from the token has not handled`() = test {
        val join = begin { client.join("given").collect { awaitCancellation() } }
        settle()
        for (number in 1..2) node.publish("given", number)
        settle()
        join.cancelAndJoin()
        node.publish("given", 3)
        assertEquals(listOf("1", "2", "3"), List(3) { client.events.nextMessage() })
    }

    @Test
    fun `handle retries after a timeout of its handler, and keeps the message when it is cancelled or closed`() = test {
        val errors = Channel<Throwable>(Channel.UNLIMITED)
        val handle = suspend { client.handle(onError = { errors.trySend(it) }) { withTimeout(1) { awaitCancellation() } } }
        client.events.first { it is Status && it.state == State.OPEN }
        node.publish(null, 1)
        val first = begin(handle)
        repeat(2) { errors.receive() }
        first.cancelAndJoin()
        client.close()
        handle()
        assertEquals("1", client.events.nextMessage())
    }

    @Test
    fun `handle throws if its join is rejected`() = test {
        assertTrue(runCatching { client.handle(client.join("secret")) {} }.exceptionOrNull() is PosthornException)
    }

    /** The node serves one socket at a time, so it has read all frames of the first before the second handshake. */
    private fun assertNewConnectionWithoutAcknowledgement() {
        node.handshakes.take()
        val second = checkNotNull(node.handshakes.poll(30, TimeUnit.SECONDS)) { "the client has opened no second socket" }
        assertFalse(second, "awps_connection_id" in second)
        assertEquals(emptyList<Long>(), node.rest().mapNotNull { it.number("sequenceId") })
    }
}
