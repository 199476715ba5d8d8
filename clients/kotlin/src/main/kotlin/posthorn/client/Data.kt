// The content of a message, a request or a reply.

package posthorn.client

import kotlinx.serialization.json.JsonElement
import okio.ByteString
import okio.ByteString.Companion.toByteString

public sealed class Data {
    public data class Text(val value: String) : Data()

    public data class Json(val value: JsonElement) : Data()

    public data class Binary(val value: ByteString) : Data()

    /** JSON gives its source, and bytes are read as UTF-8. */
    public fun asText(): String = when (this) {
        is Text -> value
        is Json -> value.toString()
        is Binary -> value.utf8()
    }

    /** Text and bytes are parsed. Throws an [IllegalArgumentException] if they are not JSON. */
    public fun asJson(): JsonElement = if (this is Json) value else parseJson(asText())

    public companion object {
        @JvmField
        public val EMPTY: Data = Text("")

        @JvmStatic
        public fun text(text: String): Data = Text(text)

        /** Throws an [IllegalArgumentException] if the text is not JSON. */
        @JvmStatic
        public fun json(source: String): Data = Json(parseJson(source))

        @JvmStatic
        public fun json(value: JsonElement): Data = Json(value)

        @JvmStatic
        public fun bytes(bytes: ByteArray): Data = Binary(bytes.toByteString())
    }
}
