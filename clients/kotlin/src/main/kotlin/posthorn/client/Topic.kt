// One group, or the user: its position, its joins, and the way of its messages to the application.
//
// Invariants:
//
// * The joins of a group share one membership. Without joins, the client's own inbox gets the messages.
// * Messages wait between a leave and its answer. They are passed on if the client stays a member, for example by its token.
//   So are those that the last join has not handled.

package posthorn.client

import kotlinx.coroutines.Job
import kotlinx.serialization.json.JsonObjectBuilder
import kotlinx.serialization.json.put

/** Beyond this many waiting messages, the application gets a reset instead. */
private const val HELD_MAX = 10_000

/** Where a join begins, or that it wants all latest values. */
internal class Beginning(val last: Int? = null, val after: String? = null, val wantsValues: Boolean = false)

internal class Join(val beginning: Beginning, val inbox: Inbox, val collector: Job?) {
    private var hasJoined = false

    fun onJoined(group: String) {
        if (!hasJoined) inbox.put(Joined(group))
        hasJoined = true
    }
}

/** The parts of a client that all topics use. */
internal class Context(val loop: Loop, val changes: Changes, val inbox: Inbox) {
    var lastSerial = 0L
    var isClosed = false
}

internal class Topic(private val group: String?, private val context: Context) {
    /** The membership on this connection. With `ASKED`, the node may have got a join. */
    private enum class Phase { NONE, ASKED, JOINED, LEAVING }

    var position: String? = null
        private set

    /** The position of an earlier process. It counts until there is another. */
    var stored: String? = null
    private val name = group.orEmpty()
    private val joins = LinkedHashSet<Join>()
    private var phase = Phase.NONE
    private var change: Change? = null
    private var held = ArrayList<Delivery>()

    /** The inbox of the last join, until its leave is answered. */
    private var abandoned: Inbox? = null
    private var last: Int? = null
    private var online: Online? = null
    private var values: LatestValues? = null

    /** The node has reported the end of the membership since the last change was sent. */
    private var hasLeft = false

    /** The client has been a member, on any connection. */
    private var hasBegun = false
    private var hasMessages = false

    /** The node has shown that this connection is a member. */
    private var isHeard = false
    private var wasHeard = false

    /** The client is a member without a join, for example by its token. So the position outlasts the joins. */
    var isGiven = false
        private set

    /** The joins are owed a reset, once the client is a member again. */
    private var hasGap = false

    val isInUse get() = joins.isNotEmpty() || phase == Phase.LEAVING

    /** Where the messages continue. A join with `last` has chosen its own beginning. */
    val start get() = position ?: stored.takeIf { last == null }

    /** A new process has no values, so it needs all of them again. */
    val positionToStore get() = if (values == null) position ?: stored else null

    /** Whether the client's own inbox got messages on the last connection that no history keeps. */
    val hasOwnGap get() = wasHeard && isGiven && position == null && joins.isEmpty()
    val inboxes get() = joins.map { it.inbox } + listOfNotNull(abandoned)

    fun join(join: Join) {
        // A cancelled collector leaves a moment later. The new join must not depend on that moment.
        joins.filter { it.collector?.isCancelled == true }.forEach(::leave)
        if (phase == Phase.LEAVING) joins.add(join) else admit(join)
    }

    fun leave(join: Join) {
        if (!joins.remove(join) || joins.isNotEmpty() || phase == Phase.LEAVING) return
        abandoned = join.inbox
        if (phase == Phase.NONE) {
            change?.let(context.changes::cancel)
            return onLeft()
        }
        phase = Phase.LEAVING
        hasGap = false
        replaceChange({ put("type", "leaveGroup") }) { error ->
            val passed = if (error != null || hasLeft) held else emptyList()
            held = ArrayList()
            // A client that may not leave stays a member.
            isHeard = isHeard && error != null
            isGiven = isHeard
            onLeft()
            passed.forEach(::onDelivery)
        }
    }

    fun onDelivery(delivery: Delivery) {
        val notice = delivery.notice
        if (notice == "left") return onRemoved()
        isHeard = true
        if (phase == Phase.LEAVING) return hold(delivery)
        // Messages can overtake the answer to the join.
        tellGap()
        val isMoved = notice == "joined" && start != null && start != delivery.position
        val mark = mark()
        position = delivery.position ?: position
        hasBegun = true
        if (phase == Phase.NONE) isGiven = true
        if (notice == null) hasMessages = true
        if (notice == "online" || notice == "online_unknown") online = delivery.online
        keepValue(delivery)
        when {
            delivery.message != null -> tell(Entry(delivery.message, delivery.chars, mark))
            delivery.online != null -> tell(Entry(delivery.online, delivery.chars))
            isMoved -> reset(Reset.Reason.MOVED, mark)
            notice == "reset" && delivery.reason != "snapshot" -> reset(reasonOf(delivery.reason), mark)
        }
    }

    /** The connection is over, and its memberships with it. */
    fun onEnded() {
        change?.let(context.changes::cancel)
        online = null
        held.clear()
        if (phase == Phase.LEAVING) onLeft()
        phase = Phase.NONE
        wasHeard = isHeard
        isHeard = false
    }

    /** The positions of another user say nothing about this one. [isListed]: the connection begins in this group. */
    fun onConnected(isOtherUser: Boolean, isListed: Boolean) {
        if (isListed) {
            isGiven = true
            isHeard = true
        }
        if (hasBegun && (isOtherUser || position == null) && joins.isNotEmpty()) hasGap = true
        if (isOtherUser) {
            position = null
            stored = null
            values?.clear()
        }
        when {
            joins.isNotEmpty() -> ask()
            wasHeard && isGiven && !isListed -> tell(Entry(Removed(name)))
        }
    }

    /** Ends all joins. With an error, their flows throw it. */
    fun end(error: PosthornException? = null) {
        change?.let(context.changes::cancel)
        for (join in joins) join.inbox.finish(error)
        joins.clear()
        forget()
    }

    /** Only the first join chooses where the messages begin. The others are told if they have asked for more. */
    private fun admit(join: Join) {
        val wish = join.beginning
        val isFirst = joins.isEmpty()
        if (isFirst && position == null) {
            position = wish.after
            last = wish.last
        }
        val available = if (hasMessages) 0 else last ?: 0
        val isMoved = if (wish.after != null) wish.after != position else (wish.last ?: 0) > available
        joins.add(join)
        if (isFirst) ask()
        if (phase == Phase.JOINED) join.onJoined(name)
        if (isMoved) join.inbox.put(Reset(group, Reset.Reason.MOVED))
        online?.let(join.inbox::put)
        values?.show()
    }

    private fun ask() {
        var after: String? = null
        val fill: JsonObjectBuilder.() -> Unit = {
            phase = Phase.ASKED
            after = start
            put("type", "joinGroup")
            if (after != null) put("after", after) else last?.let { put("last", it) }
        }
        replaceChange(fill) { error -> onJoinAnswered(after, error) }
    }

    private fun onJoinAnswered(after: String?, error: NodeError?) {
        when {
            error == null && !hasLeft -> onJoined()

            error == null -> {
                // The removal may have come after the join.
                if (hasMessages && position == null) hasGap = true
                ask()
            }

            error.name == "BadRequest" && after != null && (hasBegun || after == stored) -> {
                // The group no longer has a history.
                position = null
                stored = null
                last = null
                hasGap = true
                ask()
            }

            else -> {
                isGiven = isHeard
                end(rejected("join $group: ${error.message}", error.name))
            }
        }
    }

    private fun onJoined() {
        phase = Phase.JOINED
        hasBegun = true
        for (join in joins) join.onJoined(name)
        tellGap()
    }

    private fun onLeft() {
        val later = joins.toList()
        val unhandled = abandoned?.takeIf { isGiven }?.unhandled().orEmpty()
        abandoned = null
        joins.clear()
        forget()
        later.forEach(::admit)
        unhandled.forEach(::tell)
        values?.show()
    }

    /** While a change is on its way, its answer decides. */
    private fun onRemoved() {
        hasLeft = true
        isGiven = false
        isHeard = false
        held.clear()
        if (isInUse && phase != Phase.JOINED) return
        tell(Entry(Removed(name)))
        end()
    }

    private fun hold(delivery: Delivery) {
        held.add(delivery)
        if (held.size <= HELD_MAX) return
        held.forEach(::keepValue)
        held = arrayListOf(Delivery(group, delivery.position, notice = "reset", reason = "moved"))
    }

    private fun keepValue(delivery: Delivery) {
        val message = delivery.message
        when {
            message?.key != null -> latestValues().onValue(message.key, message.data.takeIf { !message.isRemoved })
            delivery.notice == "synced" -> latestValues().onSynced()
            delivery.reason == "snapshot" -> latestValues().onSnapshot()
        }
    }

    private fun latestValues() = values ?: LatestValues(context.loop, ::tellValues).also { values = it }

    private fun replaceChange(fill: JsonObjectBuilder.() -> Unit, onAnswer: (NodeError?) -> Unit) {
        val withGroup: JsonObjectBuilder.() -> Unit = {
            fill()
            put("group", group)
        }
        change?.let(context.changes::cancel)
        hasLeft = false
        change = Change(withGroup, onAnswer).also(context.changes::add)
    }

    private fun forget() {
        phase = Phase.NONE
        hasGap = false
        if (isGiven) return
        // A view may join and leave before it gets anything.
        if (hasBegun) stored = null
        position = null
        last = null
        online = null
        values = null
        hasBegun = false
        hasMessages = false
    }

    private fun mark() = Mark(++context.lastSerial, positionToStore)

    private fun tellGap() {
        if (hasGap) reset(Reset.Reason.RECONNECTED, mark())
        hasGap = false
    }

    private fun tellValues() {
        if (phase == Phase.LEAVING || context.isClosed) return
        val inboxes = if (joins.isEmpty()) listOf(context.inbox) else joins.filter { it.beginning.wantsValues }.map { it.inbox }
        if (inboxes.isEmpty()) return
        val event = values?.toEvent(group) ?: return
        for (inbox in inboxes) inbox.put(event)
    }

    private fun reset(reason: Reset.Reason, mark: Mark) = tell(Entry(Reset(group, reason), mark = mark))

    private fun tell(entry: Entry) {
        if (joins.isEmpty()) context.inbox.put(entry)
        for (join in joins) join.inbox.put(entry)
    }
}

private fun reasonOf(word: String?) = when (word) {
    "expired" -> Reset.Reason.EXPIRED
    "lost" -> Reset.Reason.LOST
    "closed" -> Reset.Reason.CLOSED
    else -> Reset.Reason.MOVED
}
