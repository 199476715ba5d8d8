// The courier's app without its screen. Only this file uses Posthorn's library.

package courier

import kotlinx.serialization.json.buildJsonObject
import kotlinx.serialization.json.jsonObject
import kotlinx.serialization.json.jsonPrimitive
import kotlinx.serialization.json.put
import posthorn.client.Client
import posthorn.client.Data
import posthorn.client.Failure
import posthorn.client.Message
import posthorn.client.PositionFile
import posthorn.client.PosthornException
import posthorn.client.Reset
import posthorn.client.Status
import posthorn.client.connect
import java.io.File

class Courier(url: String, folder: File, logIn: suspend () -> String?, private val show: (String) -> Unit) {
    private val offers = Offers(File(folder, "offers"))

    private val client: Client = connect(url) {
        token = logIn
        positions = PositionFile(File(folder, "positions"))
    }

    init {
        // The system can start an app in the background.
        client.pause()
    }

    suspend fun run(): Unit = client.handle(onError = { show("not stored: $it") }) { event ->
        when (event) {
            is Message -> onOffer(event.data.asJson().jsonObject.getValue("job").jsonPrimitive.content)
            is Reset -> show("reset ${event.reason}: load the open offers from your backend")
            is Status -> show("state ${event.state} ${event.cause?.reason.orEmpty()}")
            is Failure -> show("error ${event.error}")
        }
    }

    fun onBackground(): Unit = client.pause()

    fun onForeground(): Unit = client.resume()

    fun onNetworkChanged(): Unit = client.networkChanged()

    suspend fun accept(job: String): Unit = showingErrors {
        val reply = client.request("accept", Data.text(job), repeat = true)
        show("$job is ${reply?.asText()}")
    }

    suspend fun reportLocation(latitude: Double, longitude: Double): Unit = showingErrors {
        val location = buildJsonObject {
            put("latitude", latitude)
            put("longitude", longitude)
        }
        client.send("location", Data.json(location))
        show("location sent")
    }

    /** The last offers come again if the process was killed before it had stored its positions. */
    private fun onOffer(job: String): Unit = show(if (offers.add(job)) "offer $job" else "offer $job again")

    private suspend fun showingErrors(action: suspend () -> Unit) {
        try {
            action()
        } catch (error: PosthornException) {
            show("failed: ${error.data?.asText() ?: error.message}")
        }
    }
}
