// For which user an event was meant. The event itself knows that, because operators can stand between an inbox and its handler.

package posthorn.client

/** The time from one change of the user to the next. */
internal class Login {
    @Volatile
    var isOver = false

    /** An event that moves to another inbox keeps its login. States, failures and memberships outlast the user. */
    fun claim(event: Event) {
        if (loginOf(event) != null) return
        when (event) {
            is Message -> event.login = this
            is Reset -> event.login = this
            is Values -> event.login = this
            is Online -> event.login = this
        }
    }
}

/** Whether it was meant for an earlier user. */
internal val Event.isForeign: Boolean get() = loginOf(this)?.isOver == true

private fun loginOf(event: Event): Login? = when (event) {
    is Message -> event.login
    is Reset -> event.login
    is Values -> event.login
    is Online -> event.login
    else -> null
}
