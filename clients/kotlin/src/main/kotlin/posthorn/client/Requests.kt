// The application's requests, in the order of its calls.
//
// Invariants:
//
// * A request that may have arrived is sent again only with `repeat`, and then with the same key. Silence is no reason to.
// * It gets its result within its time limit. It is not sent after that, nor after its caller was cancelled.

package posthorn.client

import kotlinx.coroutines.CancellableContinuation
import posthorn.client.PosthornException.Code

private const val REQUESTS_MAX = 1000
private const val WAITING_CHARS_MAX = 16 * 1024 * 1024

/** A request may itself be the reason why its connections end. */
private const val REPETITIONS_MAX = 20

/** Nodes remember the key of a publish for two minutes. */
private const val PUBLISH_MS_MAX = 100_000

internal class Requests(private val loop: Loop, private val sender: Sender, private val connection: Connection) {
    private val all = LinkedHashMap<Long, Waiting>()
    private var chars = 0

    fun add(request: Request, caller: CancellableContinuation<Data?>) {
        if (connection.state == State.CLOSED) return caller.resumeWith(Result.failure(notSent("the client is closed")))
        val isFull = all.size >= REQUESTS_MAX || chars >= WAITING_CHARS_MAX
        if (isFull) return caller.resumeWith(Result.failure(notSent("too many requests are waiting")))
        val waiting = Waiting(sender.nextId(), request, caller)
        all[waiting.id] = waiting
        chars += request.chars
        waiting.deadline.set(request.timeoutMs) {
            waiting.timeOut()
            sender.flush()
            if (waiting.isSent && connection.canSend) connection.check()
        }
        caller.invokeOnCancellation {
            loop.post {
                waiting.forget()
                sender.flush()
            }
        }
        sender.flush()
    }

    fun take(): Outgoing? {
        while (true) {
            val next = all.values.firstOrNull { !it.isSent }?.takeIf { !it.pause.isSet } ?: return null
            val firstSentAtMs = next.firstSentAtMs ?: loop.nowMs
            val isKeyForgotten = next.request.isPublish && next.repetitions > 0 && loop.nowMs - firstSentAtMs > PUBLISH_MS_MAX
            when {
                next.caller.isCancelled -> next.forget()

                next.deadline.isOverdue -> next.timeOut()

                isKeyForgotten -> next.fail("it is too late to repeat the message")

                else -> {
                    next.firstSentAtMs = firstSentAtMs
                    next.isSent = true
                    return next.request.withId(next.id)
                }
            }
        }
    }

    fun onAnswer(answer: Answer) {
        val waiting = all[answer.id] ?: return
        val failure = failureOf(answer, isRepeated = waiting.repetitions > 0)
        if (answer.error?.isInterrupted != true || !waiting.repeat()) {
            return waiting.settle(if (failure == null) Result.success(answer.data) else Result.failure(failure))
        }
        if (waiting.repetitions >= 3) waiting.pause.set(pauseMs(waiting.repetitions - 3), sender::flush)
    }

    /** The node does not have the request. */
    fun onLost(id: Long, mayHaveRun: Boolean) {
        val waiting = all[id] ?: return
        waiting.isSent = false
        if (mayHaveRun && !waiting.repeat()) waiting.fail("the node has failed")
    }

    /** The other requests wait for the next connection. */
    fun onEnded(cause: PosthornException) {
        for (waiting in all.values.toList()) {
            // With another connection to leave out, it would be another message.
            val isOver = if (waiting.request.noEcho) waiting.mayHaveRun else waiting.isSent && (cause.isForBadFrame || !waiting.repeat())
            if (isOver) waiting.fail(cause.message)
        }
    }

    fun failAll(cause: String) = all.values.toList().forEach { it.fail(cause) }

    private inner class Waiting(val id: Long, val request: Request, val caller: CancellableContinuation<Data?>) {
        val deadline = loop.Timer()

        /** Set while it waits, because the node keeps interrupting it. */
        val pause = loop.Timer()
        var firstSentAtMs: Long? = null
        var isSent = false

        /** The earlier attempts that may have been performed. */
        var repetitions = 0
        val mayHaveRun get() = isSent || repetitions > 0

        /** False if the request must fail instead. */
        fun repeat(): Boolean {
            isSent = false
            return ++repetitions <= REPETITIONS_MAX && request.mayRepeat
        }

        fun timeOut() = fail("no answer within ${request.timeoutMs} ms")

        fun fail(cause: String) = settle(Result.failure(PosthornException(if (mayHaveRun) Code.OUTCOME_UNKNOWN else Code.NOT_SENT, cause)))

        fun settle(result: Result<Data?>) {
            forget()
            caller.resumeWith(result)
        }

        fun forget() {
            deadline.clear()
            pause.clear()
            if (all.remove(id) != null) chars -= request.chars
        }
    }
}

/** A backend that fails or answers too late may have done its work. So may an earlier attempt, whatever becomes of this one. */
private fun failureOf(answer: Answer, isRepeated: Boolean): PosthornException? {
    val code = if (isRepeated || answer.error?.name == "InternalServerError") Code.OUTCOME_UNKNOWN else Code.REJECTED
    return when {
        answer.status != null -> PosthornException(code, "the backend has answered with ${answer.status}", "${answer.status}", answer.data)
        answer.error != null -> PosthornException(code, answer.error.message, answer.error.name)
        else -> null
    }
}
