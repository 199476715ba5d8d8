// The joins and leaves that have no final answer yet.
//
// Those that have failed share one pause, and only one is tried after each. So hundreds cannot flood a backend that is in trouble.

final class Change {
    /// Returns the members of the frame besides its ID. Is called each time the frame is sent.
    fileprivate let members: () -> String
    fileprivate let onAnswer: (NodeError?) -> Void
    fileprivate var id = 0
    fileprivate var failures = 0

    init(members: @escaping () -> String, onAnswer: @escaping (NodeError?) -> Void) {
        self.members = members
        self.onAnswer = onAnswer
    }
}

final class Changes {
    /// The application is told after this many pauses in a row.
    private static let silentPausesMax = 5

    private let sender: Sender
    private let pause: Timer
    private let onError: (any Error) -> Void
    private var waiting: [Change] = []
    private var pauses = 0

    init(sender: Sender, executor: Executor, onError: @escaping (any Error) -> Void) {
        self.sender = sender
        self.onError = onError
        pause = Timer(executor)
    }

    func add(_ change: Change) {
        enqueue(change)
        sender.flush()
    }

    func cancel(_ change: Change?) {
        if let change { waiting.removeAll { $0 === change } }
    }

    /// Prefers the newest of those with the fewest failures, so that hopeless ones do not hold it up.
    func take(except inFlight: Dictionary<Int, Int>.Keys) -> Outgoing? {
        var next: Change?
        for change in waiting where !inFlight.contains(change.id) && change.failures <= next?.failures ?? .max {
            next = change
            if change.failures == 0 { break }
        }
        guard let next, next.failures == 0 || !pause.isSet else { return nil }
        if next.failures > 0 && pauses > 0 { beginPause() }
        return Outgoing(id: next.id, text: #"{\#(next.members()),"ackId":\#(next.id)}"#)
    }

    func onAnswer(_ id: Int, _ error: NodeError?) {
        guard let index = waiting.firstIndex(where: { $0.id == id }) else { return }
        let change = waiting.remove(at: index)
        guard let error, error.isTemporary else {
            if change.failures > 0 { endPauses() }
            return change.onAnswer(error)
        }
        if change.failures > 0 && pauses == Self.silentPausesMax {
            onError(PosthornError(.rejected, "joins keep failing, and are repeated: \(error.message)", reason: .name(error.name)))
        }
        change.failures += 1
        enqueue(change)
        if pauses == 0 { beginPause() }
    }

    func clear() {
        waiting = []
        endPauses()
    }

    private func enqueue(_ change: Change) {
        change.id = sender.nextId()
        waiting.append(change)
    }

    private func beginPause() {
        pause.set(after: backoff(failures: pauses)) { [self] in
            if waiting.isEmpty { pauses = 0 }
            sender.flush()
        }
        pauses += 1
    }

    private func endPauses() {
        pause.clear()
        pauses = 0
    }
}
