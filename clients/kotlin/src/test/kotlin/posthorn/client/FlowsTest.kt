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
import org.junit.Assert.assertEquals
import org.junit.Assert.assertTrue
import org.junit.Test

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
        node.publish(null, 2, ""","wantsAck":true""")
        // So many are otherwise acknowledged at once.
        val last = (1..200).maxOf { node.publish("given", it) }
        repeat(2) { settle() }
        assertEquals(listOf(before.toLong()), node.rest().mapNotNull { it.number("sequenceId") })
        assertEquals(listOf("1", "2"), List(2) { client.events.nextMessage() })
        assertEquals(last.toLong(), node.next("sequenceAck").number("sequenceId"))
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
    fun `the client gets the messages that a cancelled join of a group from the token has not handled`() = test {
        val join = begin { client.join("given").collect { awaitCancellation() } }
        settle()
        for (number in 1..2) node.publish("given", number)
        settle()
        join.cancelAndJoin()
        node.publish("given", 3)
        assertEquals(listOf("1", "2", "3"), List(3) { client.events.nextMessage() })
    }
}
