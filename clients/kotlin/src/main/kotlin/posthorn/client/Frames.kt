// The frames that a node sends. All their members are validated here, so no later step can fail.

package posthorn.client

import kotlinx.serialization.json.JsonObject
import okio.ByteString.Companion.decodeBase64

internal class Frame(
    /** Null for a type that this release does not know. */
    val body: Body?,
    val sequenceId: Long,
    /** A backend waits for the acknowledgement. */
    val wantsAck: Boolean,
    /** The size of the next frame, if that is large. */
    val nextBytes: Long,
    val chars: Int,
)

internal sealed interface Body

internal object Pong : Body

internal class Connected(
    val connectionId: String,
    val reconnectionToken: String,
    val userId: String?,
    val expiresInS: Long?,
    val groups: List<String>,
) : Body

internal class TokenRefreshed(val expiresInS: Long?) : Body

internal class TokenRejected(val error: NodeError) : Body

internal class Resumed(val ackId: Long?, val open: List<String>, val failovers: Long) : Body

/** [status] is set only if a backend has answered with 4xx. */
internal class Answer(val id: Long, val error: NodeError?, val status: Long?, val data: Data?) : Body

/** A message, or a notice about its group. */
internal class Delivery(
    val group: String?,
    val position: String?,
    val chars: Int = 0,
    val message: Message? = null,
    val notice: String? = null,
    val reason: String? = null,
    val online: Online? = null,
) : Body

internal class NodeError(val name: String, val message: String, val isInterrupted: Boolean) {
    /** The request may succeed later. */
    val isTemporary get() = name == "TooManyRequests" || name == "InternalServerError"
}

/** Throws an [IllegalArgumentException] if the frame is invalid. */
internal fun parseFrame(text: String): Frame {
    val members = parseJson(text).toMembers("a frame")
    val body = when (requireNotNull(members.text("type")) { "a frame must have a type" }) {
        "pong" -> Pong
        "system" -> systemOf(members)
        "message" -> if (members.member("notice") == null) messageOf(members, text.length) else noticeOf(members, text.length)
        "ack", "invokeResponse" -> answerOf(members)
        "resumed" -> Resumed(members.number("ackId"), members.texts("open").orEmpty(), members.number("failovers") ?: 0)
        else -> null
    }
    return Frame(body, members.number("sequenceId") ?: 0, members.flag("wantsAck"), members.number("bytes") ?: 0, text.length)
}

private fun systemOf(members: JsonObject): Body? = when (members.text("event")) {
    "connected" -> Connected(
        connectionId = members["connectionId"].toText("connectionId"),
        reconnectionToken = members["reconnectionToken"].toText("reconnectionToken"),
        userId = members.text("userId"),
        expiresInS = members.number("expiresIn"),
        groups = members.texts("groups").orEmpty(),
    )

    "tokenRefreshed" -> TokenRefreshed(members.number("expiresIn"))

    "tokenRejected" -> errorOf(members)?.let(::TokenRejected)

    else -> null
}

private fun messageOf(members: JsonObject, chars: Int): Delivery {
    val message = Message(
        data = dataOf(members) ?: Data.EMPTY,
        dataType = members.text("dataType") ?: "text",
        group = members.text("group"),
        fromUserId = members.text("fromUserId"),
        event = members.text("event"),
        position = members.text("position")?.also(::checkPosition),
        isLast = members.flag("isLast"),
        key = members.text("key"),
        isRemoved = members.flag("removed"),
        wantsAck = members.flag("wantsAck"),
    )
    return Delivery(message.group, message.position, chars, message)
}

private fun noticeOf(members: JsonObject, chars: Int): Delivery {
    val notice = members.text("notice")
    val data = members["data"].toMembers("the data of a notice")
    val group = data.text("group")
    val position = members.text("position")?.also(::checkPosition)
    val reason = if (notice == "reset") data.text("reason") else null
    val online = if (notice == "online") onlineOf(group, data) else null
    return Delivery(group, position, chars, notice = notice, reason = reason, online = online)
}

private fun onlineOf(group: String?, data: JsonObject): Online {
    val users = data.texts("users").orEmpty()
    val userData = data.member("userData")?.toMembers("userData").orEmpty().mapValues { user ->
        user.value.toMembers("a user's data").mapValues { it.value.toText(it.key) }
    }
    return Online(group, users, data.number("count") ?: users.size.toLong(), userData)
}

private fun answerOf(members: JsonObject): Answer? {
    val id = members.number("ackId") ?: members.text("invocationId")?.toLongOrNull() ?: return null
    // The node has performed this frame before.
    val error = errorOf(members)?.takeIf { it.name != "Duplicate" }
    return Answer(id, error, members.number("status"), dataOf(members))
}

private fun errorOf(members: JsonObject): NodeError? {
    val error = members.member("error")?.toMembers("error") ?: return null
    return NodeError(error.text("name").orEmpty(), error.text("message").orEmpty(), error.flag("interrupted"))
}

private fun dataOf(members: JsonObject): Data? {
    val data = members["data"] ?: return null
    return when (members.text("dataType")) {
        "text" -> Data.Text(data.toText("data"))
        "binary", "protobuf" -> Data.Binary(requireNotNull(data.toText("data").decodeBase64()) { "data must be base64" })
        else -> Data.Json(data)
    }
}
