// The queue of a mailbox, with its limits.

struct Backlog: Sendable {
    struct Entry: Sendable {
        let event: Event
        let mark: Mark?
        /// How often the user had changed when the event came.
        let userChanges: Int
    }

    private static let eventsMax = 20_000
    private static let bytesMax = 32 * 1024 * 1024

    /// The older entries, with the oldest last.
    private var front: [Entry] = []
    private var back: [Entry] = []
    private var bytes = 0

    var isEmpty: Bool { front.isEmpty && back.isEmpty }

    var entries: [Entry] { front.reversed() + back }

    mutating func append(_ entry: Entry) {
        // Each of these events has a whole map, so only the newest stays.
        if case .values = entry.event {
            front.removeAll { entry.replaces($0) }
            back.removeAll { entry.replaces($0) }
        }
        if front.count + back.count >= Self.eventsMax || bytes >= Self.bytesMax { shed(userChanges: entry.userChanges) }
        back.append(entry)
        bytes += entry.bytes
    }

    mutating func putBack(_ entry: Entry) {
        front.append(entry)
        bytes += entry.bytes
    }

    mutating func removeFirst() -> Entry? {
        if front.isEmpty {
            swap(&front, &back)
            front.reverse()
        }
        let entry = front.popLast()
        bytes -= entry?.bytes ?? 0
        return entry
    }

    /// Leaves one reset for each group that loses messages, and the newest of its other events of each kind.
    /// The messages that a backend waits for stay.
    private mutating func shed(userChanges: Int) {
        var resets: [Name?: Entry] = [:]
        var others: [Name?: [Entry]] = [:]
        var awaited: [Entry] = []
        for entry in entries {
            let group = entry.group.map(Name.init)
            switch entry.event {
            case .message where entry.mark?.onHandled != nil: awaited.append(entry)
            case .message, .reset:
                let reset = Reset(group: entry.group, reason: .moved)
                resets[group] = Entry(event: .reset(reset), mark: resets[group]?.mark ?? entry.mark, userChanges: entry.userChanges)
            case .values, .online, .removed:
                others[group] = (others[group] ?? []).filter { !entry.replaces($0) } + [entry]
            }
        }
        front = []
        back = Array(resets.values) + awaited
        back += others.values.joined()
        bytes = back.reduce(0) { $0 + $1.bytes }
        guard back.count > Self.eventsMax / 2 || bytes > Self.bytesMax / 2 else { return }
        back = [Entry(event: .reset(Reset(group: nil, reason: .moved)), mark: nil, userChanges: userChanges)]
        bytes = 0
    }
}

extension Backlog.Entry {
    fileprivate var group: String? {
        switch event {
        case .message(let message): message.group
        case .reset(let reset): reset.group
        case .values(let values): values.group
        case .online(let online): online.group
        case .removed(let group): group
        }
    }

    fileprivate var bytes: Int {
        switch event {
        case .message(let message): message.data.byteCount
        case .online(let online): online.users.count * 100
        case .reset, .values, .removed: 0
        }
    }

    fileprivate func replaces(_ older: Backlog.Entry) -> Bool {
        switch (event, older.event) {
        case (.values, .values), (.online, .online), (.removed, .removed): group.map(Name.init) == older.group.map(Name.init)
        default: false
        }
    }
}
