// The events that applications get, and the library's error.

package posthorn.client

/** An element of [Client.events] or of a join. Later releases may add kinds, so give a `when` an `else`. */
public interface Event {
    /** Null if the event is about the user, the connection or everyone. */
    public val group: String? get() = null
}

public class Message internal constructor(
    public val data: Data,
    /** `json`, `text`, `binary` or `protobuf`. */
    public val dataType: String,
    override val group: String?,
    /** The sender, if a client has sent the message. */
    public val fromUserId: String?,
    /** The name that the publisher has given the message. */
    public val event: String?,
    /** The message's place in its history, if it has one. */
    public val position: String?,
    /** The message ends its history. */
    public val isLast: Boolean,
    /** The key whose value the message replaces, or removes. */
    public val key: String?,
    public val isRemoved: Boolean,
    internal val wantsAck: Boolean,
) : Event {
    @Transient
    internal var login: Login? = null

    override fun toString(): String = "Message(group=$group, position=$position, data=$data)"
}

/** Messages may have been missed. Load the current state from your backend. */
public data class Reset(override val group: String?, val reason: Reason) : Event {
    @Transient
    internal var login: Login? = null

    public enum class Reason {
        /** The client has a new connection, and these messages have no history. */
        RECONNECTED,

        /** The history no longer has them. */
        EXPIRED,

        /** The history no longer exists. */
        LOST,

        /** The messages do not begin where the client asked, or the collector was too slow. */
        MOVED,

        /** The backend has closed the client for good before it got them. */
        CLOSED,
    }
}

/** The client has become a member. A join gets this once. Messages can come before it. */
public data class Joined(override val group: String) : Event

/** The backend has removed the client from the group. This is the last event of a join. */
public data class Removed(override val group: String) : Event

/** The latest value of each key of a group with `keep: latest`. [isComplete] is false while the node is still sending all values. */
public data class Values(override val group: String?, val all: Map<String, Data>, val isComplete: Boolean) : Event {
    @Transient
    internal var login: Login? = null
}

/** The first 1,000 users that are online in a group, the number of all, and the stage's `presence_data` by user. */
public data class Online(
    override val group: String?,
    val users: List<String>,
    val count: Long,
    val userData: Map<String, Map<String, String>>,
) : Event {
    @Transient
    internal var login: Login? = null
}

/** An error that has no other receiver, such as an exception of the function `token`. */
public data class Failure(val error: Throwable) : Event

/** The client's state, and why it is waiting or closed. The IDs are null until the client has connected. */
public data class Status(val state: State, val cause: PosthornException?, val connectionId: String?, val userId: String?) : Event

public enum class State {
    CONNECTING,
    OPEN,

    /** The time before the next attempt, or before [Client.resume]. */
    WAITING,

    /** This state is final. */
    CLOSED,
}

public class PosthornException internal constructor(
    public val code: Code,
    message: String,
    /** The node's name for the error, such as `Forbidden`, the backend's status, or the code of a Close frame. */
    public val reason: String? = null,
    /** The reply of a backend that has rejected a request. */
    public val data: Data? = null,
) : Exception() {
    override val message: String = "${code.words}: $message"

    public enum class Code(public val words: String) {
        /** The request has not reached a node. It is safe to repeat it. */
        NOT_SENT("not sent"),

        /** The node has not performed the request, or the backend has answered with a status of 4xx. */
        REJECTED("rejected"),

        /** The request may have been performed. */
        OUTCOME_UNKNOWN("outcome unknown"),

        /** The client has lost its socket, or could not open one. */
        DISCONNECTED("disconnected"),
    }
}

internal fun disconnected(message: String, reason: String? = null) = PosthornException(PosthornException.Code.DISCONNECTED, message, reason)

internal fun rejected(message: String, reason: String) = PosthornException(PosthornException.Code.REJECTED, message, reason)

internal fun notSent(message: String) = PosthornException(PosthornException.Code.NOT_SENT, message)
