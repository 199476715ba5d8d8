// Validates names and positions. A node closes the connection for an invalid one, so the client checks them first.

package posthorn.client

private const val GROUP_CHARS_MAX = 1024
private val EVENT = Regex("[a-zA-Z][a-zA-Z0-9_.-]{0,127}")
private val POSITION = Regex("[0-9]{1,18}[.][a-zA-Z0-9_-]{21}[AQgw]")

internal fun checkGroup(group: String) {
    // A lone surrogate has no form in UTF-8.
    val isText = String(group.toByteArray()) == group
    val isValid = isText && !group.all(::isWhiteSpace) && group.codePointCount(0, group.length) <= GROUP_CHARS_MAX
    require(isValid) { "a group must have 1 to $GROUP_CHARS_MAX characters, not ${shown(group)}" }
}

internal fun checkEvent(event: String) {
    require(EVENT.matches(event)) { "an event must be a letter and up to 127 of a-z, A-Z, 0-9 and _.-, not ${shown(event)}" }
}

internal fun checkPosition(position: String) {
    require(POSITION.matches(position)) { "after must be the position of a message, not ${shown(position)}" }
}

/** Unicode's definition, which nodes use. Kotlin's differs in five control characters. */
private fun isWhiteSpace(char: Char) = char == '\u0085' || (char.isWhitespace() && char !in '\u001c'..'\u001f')
