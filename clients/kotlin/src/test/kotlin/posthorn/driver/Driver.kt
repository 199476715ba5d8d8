// The driver of the conformance suite. It uses only the public API. See clients/conformance/README.md.

package posthorn.driver

import kotlinx.coroutines.CompletableDeferred
import kotlinx.coroutines.CoroutineScope
import kotlinx.coroutines.CoroutineStart
import kotlinx.coroutines.Dispatchers
import kotlinx.coroutines.Job
import kotlinx.coroutines.SupervisorJob
import kotlinx.coroutines.cancelAndJoin
import kotlinx.coroutines.flow.Flow
import kotlinx.coroutines.isActive
import kotlinx.coroutines.launch
import kotlinx.coroutines.runBlocking
import kotlinx.serialization.json.Json
import kotlinx.serialization.json.JsonObject
import kotlinx.serialization.json.JsonPrimitive
import kotlinx.serialization.json.addJsonObject
import kotlinx.serialization.json.contentOrNull
import kotlinx.serialization.json.jsonObject
import kotlinx.serialization.json.put
import kotlinx.serialization.json.putJsonArray
import okio.ByteString.Companion.decodeBase64
import posthorn.client.Client
import posthorn.client.Data
import posthorn.client.Event
import posthorn.client.Message
import posthorn.client.PositionStore
import posthorn.client.Removed
import posthorn.client.Values
import posthorn.client.connect
import java.util.concurrent.ConcurrentHashMap
import java.util.concurrent.atomic.AtomicInteger
import kotlin.system.exitProcess

fun main() {
    val driver = Driver()
    System.`in`.bufferedReader().forEachLine { driver.perform(Command(Json.parseToJsonElement(it).jsonObject)) }
    exitProcess(0)
}

private class Command(private val members: JsonObject) {
    val id get() = number("id")!!
    val options get() = Command(members["options"] as? JsonObject ?: JsonObject(emptyMap()))

    fun text(name: String) = (members[name] as? JsonPrimitive)?.contentOrNull

    fun number(name: String) = text(name)?.toDouble()?.toLong()

    fun flag(name: String) = text(name) == "true"

    fun data(): Data {
        val data = members["data"] as? JsonObject ?: return Data.EMPTY
        val bytes = Command(data).text("bytes")?.decodeBase64()
        return data["json"]?.let(Data::Json) ?: bytes?.let(Data::Binary) ?: Data.Text(Command(data).text("text").orEmpty())
    }
}

private class Driver {
    private val scope = CoroutineScope(SupervisorJob() + Dispatchers.IO)
    private val clients = HashMap<Long?, Client>()
    private val retrying = ConcurrentHashMap<Client, Long>()
    private val joins = HashMap<Long, Job>()
    private val values = ConcurrentHashMap<Long, Values>()
    private val questions = ConcurrentHashMap<Int, CompletableDeferred<Command>>()
    private val lastQuestion = AtomicInteger()

    fun perform(command: Command) {
        val client by lazy { clients.getValue(command.number("client")) }
        when (val action = command.text("do")) {
            "connect" -> start(command.id, command.options)
            "answer" -> questions.remove(command.number("question")!!.toInt())?.complete(command)
            "join" -> joins[command.id] = begin(command.id, "ended") { join(client, command) }
            "leave" -> leave(command.number("join")!!)
            "values" -> reportValues(command.id, values[command.number("join")!!])
            "request", "send", "sendToGroup" -> begin(command.id, "result") { call(client, command) }
            "pause" -> client.pause()
            "resume" -> client.resume()
            "networkChanged" -> client.networkChanged()
            "wake" -> client.wake()
            "close" -> client.close()
            else -> error("unknown command $action")
        }
    }

    private fun start(id: Long, options: Command) {
        val client = connect({ ask(id, "url").orEmpty() }) {
            token = { ask(id, "token") }
            pingAfterMs = options.number("pingAfterMs") ?: pingAfterMs
            patienceMs = options.number("patienceMs") ?: patienceMs
            frameBytesMax = options.number("frameBytesMax")?.toInt() ?: frameBytesMax
            positions = object : PositionStore {
                override fun load() = options.text("positions")

                override fun save(text: String) = report("positions", id) { put("positions", text) }
            }
        }
        clients[id] = client
        if (options.flag("retryHandlers")) retrying[client] = id
        scope.launch { read(client, client.events) { reportEvent(id, it) } }
    }

    private suspend fun read(client: Client, events: Flow<Event>, onEvent: (Event) -> Unit) {
        val id = retrying[client] ?: return events.collect { onEvent(it) }
        client.handle(events, onError = { report("error", id) { put("error", toJson(it)) } }) { event ->
            onEvent(event)
            if (event is Message) ask(id, "store")
        }
    }

    private suspend fun ask(id: Long, what: String): String? {
        val question = lastQuestion.incrementAndGet()
        val answer = CompletableDeferred<Command>()
        questions[question] = answer
        report("question", id) {
            put("what", what)
            put("question", question)
        }
        answer.await().text("error")?.let(::error)
        return answer.await().text("value")
    }

    /** The work reaches the library before the next command begins. Its failure is reported with the event [on]. */
    private fun begin(id: Long, on: String, work: suspend () -> Unit) = scope.launch(start = CoroutineStart.UNDISPATCHED) {
        try {
            work()
        } catch (error: Exception) {
            if (isActive) report(on, id) { put("error", toJson(error)) }
        }
    }

    private suspend fun join(client: Client, command: Command) {
        val id = command.id
        val group = command.text("group").orEmpty()
        val options = command.options
        val last = options.number("last")?.toInt()
        val events = if (options.flag("values")) client.joinValues(group) else client.join(group, last, options.text("after"))
        read(client, events) { event ->
            when (event) {
                is Values -> values[id] = event
                is Removed -> reportRemoval(id)
                else -> reportEvent(id, event)
            }
        }
    }

    private fun leave(id: Long) {
        runBlocking { joins.getValue(id).cancelAndJoin() }
        report("ended", id) {}
    }

    private fun reportValues(id: Long, newest: Values?) = report("result", id) {
        put("isComplete", (newest ?: return@report).isComplete)
        putJsonArray("values") {
            for (entry in newest.all) {
                addJsonObject {
                    put("key", entry.key)
                    put("data", toJson(entry.value))
                }
            }
        }
    }

    private suspend fun call(client: Client, command: Command) {
        val name = command.text("name").orEmpty()
        val options = command.options
        val repeat = options.flag("repeat")
        val timeoutMs = options.number("timeoutMs") ?: 30_000
        var reply: Data? = null
        when (command.text("do")) {
            "request" -> reply = client.request(name, command.data(), repeat, timeoutMs)
            "send" -> client.send(name, command.data(), repeat, timeoutMs)
            else -> client.sendToGroup(name, command.data(), options.flag("noEcho"), options.flag("transient"), repeat, timeoutMs)
        }
        report("result", command.id) { put("data", toJson(reply)) }
    }
}
