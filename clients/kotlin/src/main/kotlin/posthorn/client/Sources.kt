// Calls the application's functions `url` and `token`, outside the loop.

package posthorn.client

import kotlinx.coroutines.CompletableDeferred
import kotlinx.coroutines.Dispatchers
import kotlinx.coroutines.Job
import kotlinx.coroutines.isActive
import kotlinx.coroutines.launch
import kotlinx.coroutines.withContext
import okhttp3.HttpUrl
import okhttp3.HttpUrl.Companion.toHttpUrlOrNull

/** With more calls of `token` that have not returned, the oldest is cancelled. */
private const val TOKEN_CALLS_MAX = 8

/** The error does not show the URL, which may have a secret. */
internal fun parseUrl(text: String): HttpUrl =
    requireNotNull(text.replaceFirst(Regex("^ws", RegexOption.IGNORE_CASE), "http").toHttpUrlOrNull()) {
        "the URL must begin with ws: or wss:, and have a valid host"
    }

internal class Sources(private val loop: Loop, private val settings: Settings, private val onLogout: () -> Unit) {
    /** The first attempt waits for it, because its URL names the stored positions. */
    var restoring: Job? = null
    private val running = ArrayDeque<Job>()
    private var newest = CompletableDeferred<String>()
    private var calls = 0
    private var lastWithToken = 0

    suspend fun url(): HttpUrl {
        restoring?.join()
        return withContext(Dispatchers.IO) { parseUrl(settings.url()) }
    }

    /**
     * Null if the client needs no token. A token that comes too late for its own call answers the newest one. Otherwise, a slow function
     * could never succeed.
     */
    suspend fun token(): String? {
        val source = settings.token ?: return null
        val answer = CompletableDeferred<String>()
        val call = ++calls
        newest = answer
        running.removeAll { it.isCompleted }
        if (running.size == TOKEN_CALLS_MAX) running.removeFirst().cancel()
        running += loop.scope.launch {
            val result = runCatching {
                withContext(Dispatchers.IO) { source() }.also { require(it != "") { "token must return a token or null, not \"\"" } }
            }
            if (isActive) result.fold({ onToken(call, it) }, { answer.completeExceptionally(it) })
        }
        return answer.await()
    }

    fun cancel() = running.forEach { it.cancel() }

    private fun onToken(call: Int, token: String?) {
        if (token != null) {
            lastWithToken = maxOf(lastWithToken, call)
            newest.complete(token)
        } else if (call > lastWithToken) {
            // A logout counts however late it is, unless a later call has had a token.
            onLogout()
        }
    }
}
