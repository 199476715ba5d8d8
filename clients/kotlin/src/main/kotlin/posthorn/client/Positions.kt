// The positions that outlive the process, as one text.
//
// The text never has the reconnection token. A new process numbers its requests from 1, so it must not return to an old connection.

package posthorn.client

import kotlinx.coroutines.Dispatchers
import kotlinx.coroutines.channels.Channel
import kotlinx.coroutines.withContext
import kotlinx.coroutines.withTimeoutOrNull
import kotlinx.serialization.json.addJsonObject
import kotlinx.serialization.json.buildJsonObject
import kotlinx.serialization.json.put
import kotlinx.serialization.json.putJsonArray
import java.io.File
import java.io.IOException

/** Changes within this time after a call of `save` share the next one. */
private const val SAVE_INTERVAL_MS = 100L

/** Keeps one text, which has no secret. The methods run on `Dispatchers.IO`, one at a time, so they may block. */
public interface PositionStore {
    /** Returns the last text that [save] got, or null. */
    @Throws(IOException::class)
    public fun load(): String?

    @Throws(IOException::class)
    public fun save(text: String)
}

/** Keeps the positions in a file, which it replaces as a whole. Give each client a file of its own. */
public class PositionFile(private val file: File) : PositionStore {
    override fun load(): String? = if (file.exists()) file.readText() else null

    override fun save(text: String) {
        val next = File("${file.path}.new")
        next.outputStream().use {
            it.write(text.toByteArray())
            it.fd.sync()
        }
        // On Windows, renaming does not replace a file.
        val isReplaced = next.renameTo(file) || (file.delete() && next.renameTo(file))
        if (!isReplaced) throw IOException("cannot rename $next to $file")
    }
}

/** The group of the user's own history is null. */
internal class Stored(val userId: String?, val positions: Map<String?, String>) {
    fun toText(): String = buildJsonObject {
        put("userId", userId)
        putJsonArray("positions") {
            for (entry in positions) {
                addJsonObject {
                    put("group", entry.key)
                    put("position", entry.value)
                }
            }
        }
    }.toString()
}

/** Throws an [IllegalArgumentException] if the text is corrupt. */
internal fun parseStored(text: String): Stored {
    val members = parseJson(text).toMembers("the text")
    require("userId" in members) { "userId must be a string" }
    val entries = requireNotNull(members.list("positions")) { "positions must be a list" }.map { it.toMembers("a position") }
    val positions = entries.associateBy({
        it.text("group")?.also(::checkGroup)
    }, { it["position"].toText("position").also(::checkPosition) })
    return Stored(members.text("userId"), positions)
}

/** Gives the store the text when it has changed. Any thread may report a change. */
internal class Saver {
    private val changes = Channel<Unit>(Channel.CONFLATED)
    private val ends = Channel<Unit>(Channel.CONFLATED)

    fun onChange() {
        changes.trySend(Unit)
    }

    /** The process may end soon, so the next call does not wait. */
    fun onEnded() {
        ends.trySend(Unit)
        onChange()
    }

    /** Runs on the loop. [read] returns null while there is nothing to store. */
    suspend fun run(store: PositionStore, read: () -> Stored?, onError: (Throwable) -> Unit) {
        var saved: String? = null
        while (true) {
            changes.receive()
            val text = read()?.toText() ?: continue
            if (text != saved) runCatching { withContext(Dispatchers.IO) { store.save(text) } }.fold({ saved = text }, onError)
            withTimeoutOrNull(SAVE_INTERVAL_MS) { ends.receive() }
        }
    }
}
