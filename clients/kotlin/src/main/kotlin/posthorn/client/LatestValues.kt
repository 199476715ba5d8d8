// The latest value of each key of one group. They are kept for as long as the group's position.

package posthorn.client

/** Changes within this time share one event, because each event has a copy of the map. */
private const val BATCH_MS = 30L
private const val KEYS_PER_MS = 250

internal class LatestValues(loop: Loop, private val onChange: () -> Unit) {
    private val all = LinkedHashMap<String, Data>()
    private val batch = loop.Timer()
    private var isComplete = false

    /** While the node sends all values: the keys that it has not named yet. */
    private var unnamed: MutableSet<String>? = null

    fun toEvent(group: String?) = Values(group, LinkedHashMap(all), isComplete)

    fun onSnapshot() {
        unnamed = HashSet(all.keys)
        isComplete = false
    }

    /** Without data, the key is gone. */
    fun onValue(key: String, data: Data?) {
        unnamed?.remove(key)
        if (data == null) all.remove(key) else all[key] = data
        show()
    }

    fun onSynced() {
        for (gone in unnamed ?: return) all.remove(gone)
        unnamed = null
        isComplete = true
        show()
    }

    fun clear() {
        all.clear()
        show()
    }

    fun show() {
        if (!batch.isSet) batch.set(BATCH_MS + all.size / KEYS_PER_MS, onChange)
    }
}
