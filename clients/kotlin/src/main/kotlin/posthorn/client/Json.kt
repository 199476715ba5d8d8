// Reads JSON strictly, and without overflowing the stack. Each function throws an IllegalArgumentException for bad input.

package posthorn.client

import kotlinx.serialization.json.Json
import kotlinx.serialization.json.JsonArray
import kotlinx.serialization.json.JsonElement
import kotlinx.serialization.json.JsonNull
import kotlinx.serialization.json.JsonObject
import kotlinx.serialization.json.JsonPrimitive

/** The parser recurses, and so do `toString` and `equals` of its result. Nodes send at most 64 levels. */
private const val DEPTH_MAX = 128
private const val TOO_DEEP = "the JSON is nested more than $DEPTH_MAX levels deep"

private val LITERAL = Regex("true|false|null|-?(0|[1-9][0-9]*)([.][0-9]+)?([eE][+-]?[0-9]+)?")

internal fun parseJson(text: String): JsonElement {
    checkDepth(text)
    return Json.parseToJsonElement(text).also { checkJson(it) }
}

private fun checkDepth(text: String) {
    var depth = 0
    var isInString = false
    var index = 0
    while (index < text.length) {
        val char = text[index++]
        when {
            char == '"' -> isInString = !isInString
            isInString -> if (char == '\\') index++
            char == '[' || char == '{' -> require(++depth <= DEPTH_MAX) { TOO_DEEP }
            char == ']' || char == '}' -> require(--depth >= 0) { "the JSON closes a bracket that is not open" }
        }
    }
}

/** `JsonElement` can hold any word without quotes, such as `NaN`. */
internal fun checkJson(value: JsonElement, depth: Int = 0) {
    if (value is JsonPrimitive) {
        return require(value.isString || LITERAL.matches(value.content)) {
            "JSON has no value ${shown(value.content)}"
        }
    }
    require(depth < DEPTH_MAX) { TOO_DEEP }
    for (child in if (value is JsonObject) value.values else value as JsonArray) checkJson(child, depth + 1)
}

/** The beginning of a text, for an error. */
internal fun shown(text: String): String = JsonPrimitive(text.take(100)).toString()

internal fun JsonElement?.toMembers(name: String): JsonObject = requireNotNull(this as? JsonObject) { "$name must be an object" }

internal fun JsonElement?.toText(name: String): String {
    require(this is JsonPrimitive && isString) { "$name must be a string" }
    return content
}

/** Here and below, `null` counts as absent. */
internal fun JsonObject.member(name: String): JsonElement? = get(name).takeIf { it !is JsonNull }

internal fun JsonObject.text(name: String): String? = member(name)?.toText(name)

internal fun JsonObject.number(name: String): Long? = member(name)?.let { value ->
    requireNotNull((value as? JsonPrimitive)?.takeIf { !it.isString }?.content?.toDouble()) { "$name must be a number" }.toLong()
}

internal fun JsonObject.flag(name: String): Boolean = (get(name) as? JsonPrimitive)?.content == "true"

internal fun JsonObject.list(name: String): JsonArray? = member(name)?.let { requireNotNull(it as? JsonArray) { "$name must be a list" } }

internal fun JsonObject.texts(name: String): List<String>? = list(name)?.map { it.toText("an element of $name") }
