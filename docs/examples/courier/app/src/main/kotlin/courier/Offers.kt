// Stands in for the app's database, in which a job is unique.

package courier

import java.io.File

class Offers(private val file: File) {
    private val jobs: MutableSet<String> = if (file.exists()) file.readLines().toMutableSet() else mutableSetOf()

    /** Returns whether the job is new. */
    fun add(job: String): Boolean {
        if (job in jobs) return false
        file.appendText("$job\n")
        return jobs.add(job)
    }
}
