// The events of one flow, between the loop and their collector.
//
// Invariants:
//
// * The loop never waits for the collector. If the inbox is full, resets replace its messages.
// * An event stays until the collector has handled it.
// * The collector never runs under the lock.

package posthorn.client

import kotlinx.coroutines.CancellationException
import kotlinx.coroutines.Job
import kotlinx.coroutines.TimeoutCancellationException
import kotlinx.coroutines.channels.Channel
import kotlinx.coroutines.currentCoroutineContext
import kotlinx.coroutines.flow.FlowCollector
import kotlinx.coroutines.isActive
import kotlinx.coroutines.sync.Mutex
import kotlinx.coroutines.sync.withLock

internal const val EVENTS_MAX = 20_000
private const val EVENT_CHARS_MAX = 32 * 1024 * 1024

/** A connection is in at most 1,000 groups, and each has a few kinds of events. */
private const val KEPT_MAX = 5000

/** Until the event is handled, the next process must continue at [before]. [serial] orders the marks of a client. */
internal class Mark(val serial: Long, val before: String?)

internal class Entry(val event: Event, val chars: Int = 0, val mark: Mark? = null)

internal class Inbox(private val owner: Owner) {
    interface Owner {
        val login: Login

        fun onHandled(event: Event)

        /** A reset has replaced the message. This runs under the lock. */
        fun onDropped(message: Message)
    }

    private val lock = Any()
    private val entries = ArrayDeque<Entry>()
    private var chars = 0L

    /** The collector has taken it, and has not finished with it. */
    private var current: Entry? = null
    private var isFinished = false
    private var failure: Throwable? = null
    private var reader: Job? = null
    private val turn = Mutex()
    private val arrivals = Channel<Unit>(Channel.CONFLATED)

    fun put(event: Event) = put(Entry(event))

    fun put(entry: Entry) {
        synchronized(lock) {
            val event = entry.event
            owner.login.claim(event)
            if (event is Values) entries.removeAll { it.event is Values && it.event.group == event.group }
            if (entries.size >= EVENTS_MAX || chars >= EVENT_CHARS_MAX) makeRoom()
            entries.addLast(entry)
            chars += entry.chars
        }
        arrivals.trySend(Unit)
    }

    /** The flow ends after the waiting events, with this error if there is one. */
    fun finish(error: Throwable? = null) {
        synchronized(lock) {
            isFinished = true
            failure = error
        }
        arrivals.trySend(Unit)
    }

    /** The messages and resets that the collector has not handled, oldest first. */
    fun unhandled(): List<Entry> = synchronized(lock) { (listOfNotNull(current) + entries).filter { it.mark != null } }

    /** A collector that was cancelled may still be running, so the next one waits for its turn. */
    suspend fun emitTo(collector: FlowCollector<Event>) {
        val job = currentCoroutineContext()[Job]
        synchronized(lock) {
            check(reader?.isActive != true) { "events can have only one collector at a time" }
            reader = job
        }
        try {
            turn.withLock { while (true) emit(collector, next() ?: break) }
        } finally {
            synchronized(lock) { if (reader === job) reader = null }
        }
    }

    private suspend fun next(): Entry? {
        while (true) {
            synchronized(lock) {
                if (current == null) current = entries.removeFirstOrNull()?.also { chars -= it.chars }
                if (current != null) return current
                failure?.let { throw it }
                if (isFinished) return null
            }
            arrivals.receive()
        }
    }

    private suspend fun emit(collector: FlowCollector<Event>, entry: Entry) {
        try {
            collector.emit(entry.event)
        } catch (error: Throwable) {
            // Operators such as `first` throw a CancellationException after they have got the event, without a cancellation.
            val hasFailed = error !is CancellationException || error is TimeoutCancellationException
            val needsRetry = hasFailed && (entry.event is Message || entry.event is Reset)
            if (currentCoroutineContext().isActive && !needsRetry) release(entry)
            throw error
        }
        release(entry)
    }

    private fun release(entry: Entry) {
        synchronized(lock) { current = null }
        if (entry.mark != null) owner.onHandled(entry.event)
    }

    /** Each group that loses messages gets one reset. Of the other events, the newest of each kind and group stays. */
    private fun makeRoom() {
        val lost = entries.filter { it.event is Message || it.event is Reset }.distinctBy { it.event.group }
        val others = entries.filter { it.event !is Message && it.event !is Reset }.asReversed()
        val kept = others.distinctBy { listOf(it.event.javaClass, it.event.group) }.take(KEPT_MAX).asReversed()
        entries.mapNotNull { it.event as? Message }.forEach(owner::onDropped)
        entries.clear()
        chars = 0
        lost.takeLast(KEPT_MAX).mapTo(entries) { Entry(Reset(it.event.group, Reset.Reason.MOVED).also(owner.login::claim), mark = it.mark) }
        kept.mapTo(entries) { Entry(it.event) }
    }
}
