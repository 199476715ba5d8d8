// The positions that outlive the process. The application stores them as one text, and gives that to its next client.
//
// The text never has the reconnection token. A new process numbers its requests from 1, so it must not return to an old connection.

struct Stored {
    struct Place {
        /// Absent for the user's own history.
        let group: Name?
        let position: String
    }

    let userId: Name?
    let places: [Place]

    var text: String {
        let quote = { (name: Name?) in name.map { JSON.quote($0.text) } ?? "null" }
        let list = places.map { #"{"group":\#(quote($0.group)),"position":"\#($0.position)"}"# }
        return #"{"userId":\#(quote(userId)),"positions":[\#(list.joined(separator: ","))]}"#
    }

    /// Throws if the text is corrupt.
    static func parse(_ text: String) throws -> Stored {
        let members = try JSON.parse(text).members()
        let places = try members.required("positions").elements().map { element in
            let place = try element.members()
            let group = try place["group"]?.string()
            let position = try place.required("position").string()
            if let group { try checkGroup(group) }
            try checkPosition(position, named: "position")
            return Place(group: group.map(Name.init), position: position)
        }
        return Stored(userId: try (members["userId"]?.string()).map(Name.init), places: places)
    }
}

/// The positions that the client has received, and the mailboxes in which some of these messages may still wait.
struct Progress {
    let received: Stored
    let mailboxes: [Mailbox]
    let outdatedMarks: Int

    /// Goes back to the oldest unhandled event of each group.
    func handled(onProgress: @escaping @Sendable () -> Void) -> Stored {
        var oldest: [Name?: Mark] = [:]
        for mark in mailboxes.flatMap({ $0.marks(onProgress: onProgress) }) where mark.number > outdatedMarks {
            if mark.number < oldest[mark.group]?.number ?? .max { oldest[mark.group] = mark }
        }
        let places = received.places.compactMap { place in
            guard let mark = oldest[place.group] else { return Optional(place) }
            return mark.positionBefore.map { Stored.Place(group: place.group, position: $0) }
        }
        return Stored(userId: received.userId, places: places)
    }
}

/// Passes the text to the application when it has changed.
final class Saver {
    /// Changes within this time after a call share the next one.
    private static let interval = 0.1

    /// Returns nothing while there is nothing to store.
    var read: () -> Progress? = { nil }
    private let write: (String) -> Void
    private let executor: Executor
    private let timer: Timer
    private var text: Name?
    private var isDue = false

    init(executor: Executor, write: @escaping (String) -> Void) {
        self.executor = executor
        self.write = write
        timer = Timer(executor)
    }

    /// The client has got a frame, or the application has handled one. So the positions may have changed.
    func onChange() {
        isDue = true
        if timer.isSet { return }
        save()
        timer.set(after: Self.interval) { if self.isDue { self.onChange() } }
    }

    func save() {
        isDue = false
        let onProgress = executor.callback { [weak self] (_: Void) in self?.onChange() }
        guard let next = read()?.handled(onProgress: { onProgress(()) }).text, Name(next) != text else { return }
        text = Name(next)
        write(next)
    }
}
