// One request of the application. The calling thread validates and encodes it, so that large data does not hold up the loop.

package posthorn.client

import kotlinx.serialization.json.JsonNull
import kotlinx.serialization.json.JsonObjectBuilder
import kotlinx.serialization.json.buildJsonObject
import kotlinx.serialization.json.put
import okio.ByteString.Companion.toByteString
import okio.utf8Size
import java.security.SecureRandom

internal const val TIMEOUT_MS_DEFAULT = 30_000L

/** OkHttp closes a socket with 16 MiB to send. */
private const val REQUEST_BYTES_MAX = 15 * 1024 * 1024
private val random = SecureRandom()

internal sealed interface Target {
    class Route(val event: String) : Target

    class Group(val group: String, val noEcho: Boolean, val isTransient: Boolean) : Target
}

/** Throws an [IllegalArgumentException] if an argument is invalid. */
internal class Request(target: Target, data: Data, val mayRepeat: Boolean, val timeoutMs: Long) {
    val isPublish = target is Target.Group
    val noEcho = target is Target.Group && target.noEcho

    /** It lacks the ID, which only the loop can give. */
    private val json = buildJsonObject {
        putTarget(target)
        putData(data)
        if (mayRepeat) put("idempotencyKey", ByteArray(16).also(random::nextBytes).toByteString().hex())
    }.toString()
    val chars = json.length

    init {
        require(timeoutMs >= 0) { "timeoutMs must not be negative, not $timeoutMs" }
        require(json.utf8Size() <= REQUEST_BYTES_MAX) { "a request must have at most $REQUEST_BYTES_MAX bytes" }
    }

    fun withId(id: Long) = Outgoing(id, json.dropLast(1) + if (isPublish) ""","ackId":$id}""" else ""","invocationId":"$id"}""")
}

private fun JsonObjectBuilder.putTarget(target: Target) {
    when (target) {
        is Target.Route -> {
            checkEvent(target.event)
            put("type", "invoke")
            put("target", "event")
            put("event", target.event)
        }

        is Target.Group -> {
            checkGroup(target.group)
            put("type", "sendToGroup")
            put("group", target.group)
            put("noEcho", target.noEcho)
            if (target.isTransient) put("transient", target.isTransient)
        }
    }
}

private fun JsonObjectBuilder.putData(data: Data) {
    when (data) {
        is Data.Text -> {
            put("dataType", "text")
            put("data", data.value)
        }

        is Data.Binary -> {
            put("dataType", "binary")
            put("data", data.value.base64())
        }

        is Data.Json -> {
            // The subprotocol has no null.
            if (data.value is JsonNull) return putData(Data.EMPTY)
            checkJson(data.value)
            put("dataType", "json")
            put("data", data.value)
        }
    }
}
