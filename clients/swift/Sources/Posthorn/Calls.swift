// The frames that expect an answer: sends a few at a time, matches the answers, and finds out what a lost socket has taken.
//
// After a return, nothing is sent until the node has named the frames that it still works on. All answers that it has given
// precede that list. So any other frame has not arrived, unless a node has failed meanwhile.

/// A frame that expects an answer.
struct Outgoing {
    let id: Int
    let text: String
}

/// Lets the queues of joins and of requests reach `Calls`.
final class Sender {
    var flush: () -> Void = {}
    private var lastId = 0

    func nextId() -> Int {
        lastId += 1
        return lastId
    }
}

final class Calls {
    /// By default, a node stops reading at 16 unanswered frames. It would then miss pings and acknowledgements.
    private static let inFlightMax = 12
    /// Joins and leaves let requests have the other places.
    private static let changesMax = 8
    /// With one more request of the largest size, the node still reads.
    private static let bytesMax = 256 * 1024

    let changes: Changes
    let requests: Requests
    /// Whether a request was sent on this connection.
    private(set) var hasSentData = false
    private let connection: Connection
    private let sender = Sender()
    /// The unanswered IDs of this connection, also those for which nothing waits any more. With the size of a request, or 0.
    private var inFlight: [Int: Int] = [:]
    /// Set while the client waits for the node's list.
    private var resumeId: Int?
    private var failovers = 0

    init(connection: Connection, executor: Executor, onError: @escaping (any Error) -> Void) {
        self.connection = connection
        changes = Changes(sender: sender, executor: executor, onError: onError)
        requests = Requests(sender: sender, connection: connection, executor: executor)
        sender.flush = { [weak self] in self?.flush() }
    }

    func onOpen(isReturn: Bool) {
        resumeId = isReturn ? sender.nextId() : nil
        if let resumeId { return connection.send(#"{"type":"resume","ackId":\#(resumeId)}"#) }
        inFlight = [:]
        failovers = 0
        flush()
    }

    func onResumed(_ resumed: Resumed) {
        guard resumed.id == resumeId else { return }
        for id in inFlight.keys.sorted() where !resumed.open.contains("\(id)") {
            inFlight[id] = nil
            requests.onLost(id, mayHaveRun: resumed.failovers != failovers)
        }
        resumeId = nil
        failovers = resumed.failovers
        flush()
    }

    func onAnswer(_ answer: Answer) {
        guard let id = answer.id else { return }
        if id == resumeId { return connection.renew("the node has no room for its answer") }
        // The answer to a change may cause further frames. They must not include this one again.
        requests.onAnswer(id, answer)
        changes.onAnswer(id, answer.error)
        inFlight[id] = nil
        flush()
    }

    func onEnded(_ cause: PosthornError) {
        requests.onEnded(cause)
        changes.clear()
        hasSentData = false
    }

    /// Joins go first, so that the client gets the messages that its requests cause.
    private func flush() {
        while connection.canSend && resumeId == nil && inFlight.count < Self.inFlightMax {
            let hasRoomForChange = inFlight.values.filter { $0 == 0 }.count < Self.changesMax
            if hasRoomForChange, let change = changes.take(except: inFlight.keys) {
                inFlight[change.id] = 0
                connection.send(change.text)
            } else if inFlight.values.reduce(0, +) < Self.bytesMax, let request = requests.take() {
                hasSentData = true
                inFlight[request.id] = request.text.utf8.count
                connection.send(request.text)
            } else {
                return
            }
        }
    }
}
