// The lines that the driver writes.

package posthorn.driver

import kotlinx.serialization.json.JsonArray
import kotlinx.serialization.json.JsonElement
import kotlinx.serialization.json.JsonNull
import kotlinx.serialization.json.JsonObject
import kotlinx.serialization.json.JsonObjectBuilder
import kotlinx.serialization.json.JsonPrimitive
import kotlinx.serialization.json.buildJsonObject
import kotlinx.serialization.json.put
import kotlinx.serialization.json.putJsonObject
import posthorn.client.Data
import posthorn.client.Event
import posthorn.client.Failure
import posthorn.client.Joined
import posthorn.client.Message
import posthorn.client.Online
import posthorn.client.PosthornException
import posthorn.client.Removed
import posthorn.client.Reset
import posthorn.client.Status
import java.io.FileDescriptor
import java.io.FileOutputStream

private val output = FileOutputStream(FileDescriptor.out)

fun report(on: String, id: Long, fill: JsonObjectBuilder.() -> Unit) {
    val event = buildJsonObject {
        put("on", on)
        put("id", id)
        fill()
    }
    val line = "$event\n".toByteArray()
    synchronized(output) { output.write(line) }
}

fun reportEvent(id: Long, event: Event) {
    when (event) {
        is Message -> report("message", id) { putMessage(event) }

        is Joined -> report("joined", id) {}

        is Removed -> report("removed", id) { put("group", event.group) }

        is Failure -> report("error", id) { put("error", toJson(event.error)) }

        is Online -> report("online", id) { putOnline(event) }

        is Reset -> report("reset", id) {
            put("group", event.group)
            put("reason", event.reason.name.lowercase())
        }

        is Status -> report("state", id) {
            put("state", event.state.name.lowercase())
            put("cause", event.cause?.let(::toJson) ?: JsonNull)
            put("connectionId", event.connectionId)
            put("userId", event.userId)
        }
    }
}

/** In this library, the removal of a join is an event and not an error. */
fun reportRemoval(id: Long) = report("ended", id) {
    putJsonObject("error") {
        put("code", "rejected")
        put("reason", "Removed")
    }
}

fun toJson(data: Data?): JsonElement = when (data) {
    null -> JsonNull
    is Data.Text -> buildJsonObject { put("text", data.value) }
    is Data.Json -> buildJsonObject { put("json", data.value) }
    is Data.Binary -> buildJsonObject { put("bytes", data.value.base64()) }
}

fun toJson(error: Throwable): JsonElement = buildJsonObject {
    put("message", error.message)
    if (error !is PosthornException) return@buildJsonObject
    put("code", error.code.words)
    put("reason", error.reason?.toIntOrNull()?.let { JsonPrimitive(it) } ?: JsonPrimitive(error.reason))
    put("data", toJson(error.data))
}

private fun JsonObjectBuilder.putMessage(message: Message) {
    put("data", toJson(message.data))
    put("dataType", message.dataType)
    message.group?.let { put("group", it) }
    message.fromUserId?.let { put("fromUserId", it) }
    message.event?.let { put("event", it) }
    message.position?.let { put("position", it) }
    message.key?.let { put("key", it) }
    if (message.isLast) put("isLast", message.isLast)
    if (message.isRemoved) put("removed", message.isRemoved)
}

private fun JsonObjectBuilder.putOnline(online: Online) {
    put("group", online.group)
    put("users", JsonArray(online.users.map { JsonPrimitive(it) }))
    put("count", online.count)
    if (online.userData.isEmpty()) return
    put("userData", JsonObject(online.userData.mapValues { user -> JsonObject(user.value.mapValues { JsonPrimitive(it.value) }) }))
}
