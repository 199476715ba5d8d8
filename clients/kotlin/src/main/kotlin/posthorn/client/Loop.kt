// The serial executor that owns all state of one client, and its timers.

package posthorn.client

import android.os.SystemClock
import kotlinx.coroutines.CoroutineExceptionHandler
import kotlinx.coroutines.CoroutineScope
import kotlinx.coroutines.Dispatchers
import kotlinx.coroutines.Job
import kotlinx.coroutines.SupervisorJob
import kotlinx.coroutines.delay
import kotlinx.coroutines.launch
import kotlin.random.Random

private const val PAUSE_MS_FIRST = 500L
private const val PAUSE_MS_MAX = 10_000L

/** With this limit, a deadline cannot overflow. */
private const val DELAY_MS_MAX = Long.MAX_VALUE / 4
private val isAndroid = System.getProperty("java.vm.name") == "Dalvik"

/** On Android, it goes on while the device sleeps. */
internal fun deviceClockMs(): Long = if (isAndroid) SystemClock.elapsedRealtime() else System.nanoTime() / 1_000_000

/** Random, because all clients of a failed node notice it at the same moment. */
internal fun pauseMs(failures: Int): Long {
    val longestMs = minOf(PAUSE_MS_FIRST shl failures.coerceIn(0, 10), PAUSE_MS_MAX)
    return Random.nextLong(longestMs / 4, longestMs + 1)
}

internal class Loop(private val clockMs: () -> Long, onError: (Throwable) -> Unit) {
    private val handler = CoroutineExceptionHandler { _, error -> onError(error) }
    private val timers = LinkedHashSet<Timer>()
    val scope = CoroutineScope(SupervisorJob() + Dispatchers.IO.limitedParallelism(1) + handler)
    val nowMs get() = clockMs()

    /** Any thread may call it. The tasks run in the order of the calls. */
    fun post(task: () -> Unit) {
        scope.launch { task() }
    }

    /** `delay` does not count the time for which the device has slept. */
    fun catchUp() = timers.forEach { it.start() }

    /** Has at most one action waiting. */
    inner class Timer {
        private var job: Job? = null
        private var dueAtMs = 0L
        private var action: (() -> Unit)? = null
        val isSet get() = action != null
        val isOverdue get() = isSet && nowMs > dueAtMs

        fun set(delayMs: Long, action: () -> Unit) {
            this.action = action
            dueAtMs = nowMs + minOf(delayMs, DELAY_MS_MAX)
            timers.add(this)
            start()
        }

        fun clear() {
            job?.cancel()
            action = null
            timers.remove(this)
        }

        fun start() {
            job?.cancel()
            job = scope.launch {
                delay(dueAtMs - nowMs)
                val due = action
                job = null
                clear()
                due?.invoke()
            }
        }
    }
}
