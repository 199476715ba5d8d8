// Sends a new token before that of the connection expires.

package posthorn.client

import kotlinx.coroutines.Job
import kotlinx.coroutines.isActive
import kotlinx.coroutines.launch
import kotlinx.serialization.json.JsonPrimitive
import kotlin.random.Random

/** A login library may return its old token until that has expired. */
private const val INTERVAL_MS_MIN = 1000L

internal class Refresh(
    private val loop: Loop,
    private val connection: Connection,
    private val sources: Sources,
    private val patienceMs: Long,
    private val onError: (Throwable) -> Unit,
) {
    private val timer = loop.Timer()
    private var attempt: Job? = null
    private var isDue = false
    private var failures = 0

    /** Without a number of seconds, no refresh is needed. */
    fun plan(expiresInS: Long?) {
        attempt?.cancel()
        failures = 0
        isDue = false
        timer.clear()
        if (expiresInS == null) return
        timer.set(maxOf((expiresInS * Random.nextDouble(700.0, 900.0)).toLong(), INTERVAL_MS_MIN), ::refresh)
    }

    /** Catches up after a sleep, and repeats a refresh whose answer was lost with its socket. */
    fun check() {
        if (isDue || timer.isOverdue) refresh()
    }

    fun onRejected(error: NodeError) {
        if (error.name == "Changed") return connection.renew(disconnected(error.message))
        onFailed(rejected("the new token: ${error.message}", error.name))
    }

    private fun refresh() {
        attempt?.cancel()
        isDue = true
        if (!connection.canSend) return
        timer.set(patienceMs, ::refresh)
        attempt = loop.scope.launch {
            try {
                val token = sources.token() ?: return@launch plan(null)
                if (connection.canSend) connection.send("""{"type":"refreshToken","token":${JsonPrimitive(token)}}""")
            } catch (error: Throwable) {
                if (isActive && connection.canSend) onFailed(error)
            }
        }
    }

    private fun onFailed(error: Throwable) {
        timer.set(pauseMs(failures++), ::refresh)
        onError(error)
    }
}
