// All groups that the client has joined or heard of, and its user.

package posthorn.client

/** A connection is in at most 1,000 groups. */
private const val GROUPS_MAX = 1000

internal class Topics(private val context: Context) {
    /** Also gets the messages to the connection and to everyone. */
    private val user = Topic(null, context)

    /** The one that was used last is last. */
    private val groups = LinkedHashMap<String, Topic>()

    /** Marks up to this one are those of another user. */
    private var foreignSerial = 0L

    /** A closed client has forgotten its joins, but their collectors may still handle messages. */
    private var progressAtClose: Progress? = null
    val all get() = listOf(user) + groups.values

    fun join(group: String, join: Join) = if (context.isClosed) join.inbox.finish() else use(group).join(join)

    fun leave(group: String, join: Join) {
        groups[group]?.leave(join)
    }

    /** The connection begins in [firstGroups]. */
    fun onConnected(isOtherUser: Boolean, firstGroups: List<String>) {
        if (isOtherUser) foreignSerial = context.lastSerial
        val listed = firstGroups.map(::use).toSet() + user
        for (topic in all) topic.onConnected(isOtherUser, isListed = topic in listed)
    }

    fun onDelivery(delivery: Delivery) {
        use(delivery.group).onDelivery(delivery)
        // The node no longer knows which groups' messages are missing.
        if (delivery.reason == "closed") all.filter { it.isInUse }.forEach { it.onDelivery(delivery) }
    }

    fun onClosed() {
        progressAtClose = progress()
        context.isClosed = true
        for (topic in all) topic.end()
    }

    /** A URL has room for only some. Groups with joins come last, because a join names its position too. */
    fun positions(): List<String> {
        val newestFirst = groups.values.toList().asReversed()
        return (listOf(user) + newestFirst.sortedBy { it.isInUse }).mapNotNull { it.position ?: it.stored }
    }

    fun restore(positions: Map<String?, String>) = positions.forEach { use(it.key).stored = it.value }

    /** For each history, the position before the oldest message that some collector has not handled. */
    fun handledPositions(): Map<String?, String> {
        val progress = progressAtClose ?: progress()
        val oldest = HashMap<String?, Mark>()
        for (entry in progress.inboxes.flatMap { it.unhandled() }) {
            val mark = entry.mark?.takeIf { it.serial > foreignSerial } ?: continue
            if (mark.serial < (oldest[entry.event.group]?.serial ?: Long.MAX_VALUE)) oldest[entry.event.group] = mark
        }
        return buildMap {
            for (received in progress.received) {
                val mark = oldest[received.key]
                put(received.key, (if (mark == null) received.value else mark.before) ?: continue)
            }
        }
    }

    /** Groups that a connection begins with come last. The next process then prefers them for its URL. */
    private fun progress(): Progress {
        val topics = mapOf<String?, Topic>(null to user) + groups.toList().sortedBy { it.second.isGiven }
        val received = topics.mapValues { it.value.positionToStore }.filterValues { it != null }
        return Progress(received, all.flatMap { it.inboxes } + context.inbox)
    }

    private fun use(group: String?): Topic {
        if (group == null) return user
        val known = groups.remove(group)
        if (known == null && groups.size >= GROUPS_MAX) forgetOne()
        return (known ?: Topic(group, context)).also { groups[group] = it }
    }

    /** Prefers a group without a position, such as one that was left. */
    private fun forgetOne() {
        val unused = groups.entries.filter { !it.value.isInUse }
        val oldest = unused.firstOrNull { it.value.start == null } ?: unused.firstOrNull() ?: return
        groups.remove(oldest.key)
    }

    private class Progress(val received: Map<String?, String?>, val inboxes: List<Inbox>)
}
