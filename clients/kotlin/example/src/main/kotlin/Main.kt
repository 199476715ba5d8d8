import kotlinx.coroutines.launch
import kotlinx.coroutines.runBlocking
import posthorn.client.Data
import posthorn.client.Joined
import posthorn.client.Message
import posthorn.client.PositionFile
import posthorn.client.Reset
import posthorn.client.connect
import java.io.File

fun main(arguments: Array<String>) = runBlocking {
    val client = connect(arguments[0]) {
        token = { System.getenv("TOKEN") }
        positions = PositionFile(File("positions.json"))
    }
    launch { client.handle { println(it) } }
    client.handle(client.join("chat")) { event ->
        when (event) {
            is Joined -> client.sendToGroup("chat", Data.text("hello"))

            is Reset -> println("Load the chat from your backend")

            is Message -> {
                println("Got ${event.data.asText()}")
                client.close()
            }
        }
    }
}
