// Stands in for the phone: you type its events, and the terminal is its screen.

package courier

import kotlinx.coroutines.CoroutineScope
import kotlinx.coroutines.Dispatchers
import kotlinx.coroutines.launch
import kotlinx.coroutines.runBlocking
import java.io.File
import java.net.HttpURLConnection
import java.net.URI
import kotlin.system.exitProcess

private const val COMMANDS = "type one of: accept JOB, at LATITUDE LONGITUDE, background, foreground, network"

fun main(arguments: Array<String>): Unit = runBlocking(Dispatchers.IO) {
    val name = arguments.singleOrNull()
    if (name == null) {
        System.err.println("usage: java -jar app.jar COURIER")
        exitProcess(2)
    }
    val url = System.getenv("HUB_URL") ?: "ws://127.0.0.1:8084/client/hubs/courier.prod"
    val folder = File("phones", name).apply { mkdirs() }
    val courier = Courier(url, folder, logIn = { logIn(name) }, show = ::println)
    launch { courier.run() }
    courier.onForeground()
    generateSequence(::readlnOrNull).forEach { perform(courier, it.trim().split(" ")) }
    exitProcess(0)
}

private fun CoroutineScope.perform(courier: Courier, words: List<String>) {
    val degrees = words.drop(1).mapNotNull(String::toDoubleOrNull)
    when (words[0]) {
        "accept" if words.size == 2 -> launch { courier.accept(words[1]) }
        "at" if degrees.size == 2 -> launch { courier.reportLocation(degrees[0], degrees[1]) }
        "background" -> courier.onBackground()
        "foreground" -> courier.onForeground()
        "network" -> courier.onNetworkChanged()
        else -> println(COMMANDS)
    }
}

private fun logIn(name: String): String {
    val backend = System.getenv("BACKEND_URL") ?: "http://127.0.0.1:8000"
    val connection = URI("$backend/login/$name").toURL().openConnection() as HttpURLConnection
    connection.requestMethod = "POST"
    return connection.inputStream.reader().use { it.readText().trim() }
}
