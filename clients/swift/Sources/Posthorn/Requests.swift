// The application's requests, in the order of its calls.
//
// Invariants:
//
// * A request that may have arrived is sent again only with `repeats`, and then with the same key. Silence is no reason to.
// * It gets its result within its time limit, and it is not sent after that.

import Foundation

final class Requests {
    private static let requestsMax = 1000
    private static let bytesMax = 16 * 1024 * 1024
    /// Nodes remember the key of a publish for two minutes.
    private static let publishSecondsMax = 100.0

    private let sender: Sender
    private let connection: Connection
    private let executor: Executor
    private var all: [Request] = []
    private var bytes = 0

    init(sender: Sender, connection: Connection, executor: Executor) {
        self.sender = sender
        self.connection = connection
        self.executor = executor
    }

    func add(_ call: Call) {
        let id = sender.nextId()
        let refuse = { (cause: String) in call.settle(.failure(PosthornError(.notSent, cause))) }
        let text: String
        do { text = try call.frame(id: id) } catch { return refuse("\(error)") }
        if connection.state == .closed { return refuse("the client is closed") }
        if all.count >= Self.requestsMax || bytes >= Self.bytesMax { return refuse("too many requests are waiting") }
        let request = Request(call, Outgoing(id: id, text: text), executor)
        request.deadline.set(after: call.options.timeout) { self.onTimeout(request) }
        all.append(request)
        bytes += text.utf8.count
        sender.flush()
    }

    func cancel(_ call: Call) {
        guard let request = all.first(where: { $0.call.result === call.result }) else { return }
        fail(request, "the task was cancelled")
        sender.flush()
    }

    func take() -> Outgoing? {
        while let request = all.first(where: { !$0.isSent }), !request.pause.isSet {
            let firstSentAt = request.firstSentAt ?? now()
            request.firstSentAt = firstSentAt
            if request.call.delivery != nil && request.repetitions > 0 && now() - firstSentAt > Self.publishSecondsMax {
                fail(request, "it is too late to repeat the message")
            } else if request.deadline.isOverdue {
                // Its timer is about to fire, after those of earlier requests.
                return nil
            } else {
                request.isSent = true
                return request.frame
            }
        }
        return nil
    }

    func onAnswer(_ id: Int, _ answer: Answer) {
        guard let request = all.first(where: { $0.frame.id == id }) else { return }
        let outcome = request.outcome(of: answer)
        guard answer.error?.isInterrupted == true, request.prepareRepetition() else { return settle(request, outcome) }
        if request.repetitions >= 3 { request.pause.set(after: backoff(failures: request.repetitions - 3), sender.flush) }
    }

    /// The node does not have the request.
    func onLost(_ id: Int, mayHaveRun: Bool) {
        guard let request = all.first(where: { $0.frame.id == id }) else { return }
        request.isSent = false
        if mayHaveRun && !request.prepareRepetition() { fail(request, "the node has failed") }
    }

    /// The other requests wait for the next connection.
    func onEnded(_ cause: PosthornError) {
        for request in all {
            // With another connection to leave out, it would be another message.
            let isOver =
                request.call.delivery?.contains(.noEcho) == true
                ? request.mayHaveRun : request.isSent && (cause.isBadFrame || !request.prepareRepetition())
            if isOver { fail(request, cause.description) }
        }
    }

    func failAll(_ cause: String) {
        for request in all { fail(request, cause) }
    }

    private func onTimeout(_ request: Request) {
        fail(request, "no answer within \(String(format: "%.0f", request.call.options.timeout * 1000)) ms")
        sender.flush()
        if request.isSent && connection.canSend { connection.check() }
    }

    private func fail(_ request: Request, _ cause: String) {
        settle(request, .failure(PosthornError(request.mayHaveRun ? .outcomeUnknown : .notSent, cause)))
    }

    private func settle(_ request: Request, _ outcome: Result<Payload?, PosthornError>) {
        request.deadline.clear()
        request.pause.clear()
        all.removeAll { $0 === request }
        bytes -= request.frame.text.utf8.count
        request.call.settle(outcome)
    }
}

private final class Request {
    /// A request may itself be the reason why its connections end.
    private static let repetitionsMax = 20

    let call: Call
    let frame: Outgoing
    let deadline: Timer
    /// Set while the request waits, because the node keeps interrupting it.
    let pause: Timer
    var firstSentAt: TimeInterval?
    var isSent = false
    /// The earlier attempts that may have been performed.
    private(set) var repetitions = 0

    init(_ call: Call, _ frame: Outgoing, _ executor: Executor) {
        self.call = call
        self.frame = frame
        deadline = Timer(executor)
        pause = Timer(executor)
    }

    var mayHaveRun: Bool { isSent || repetitions > 0 }

    /// False if the request must fail instead.
    func prepareRepetition() -> Bool {
        isSent = false
        repetitions += 1
        return repetitions <= Self.repetitionsMax && call.options.repeats
    }

    /// A backend that fails or answers too late may have done its work. So may an earlier attempt, whatever becomes of this one.
    func outcome(of answer: Answer) -> Result<Payload?, PosthornError> {
        let code: PosthornError.Code = repetitions > 0 || answer.error?.name == "InternalServerError" ? .outcomeUnknown : .rejected
        if let status = answer.status {
            return .failure(PosthornError(code, "the backend has answered with \(status)", reason: .status(status), data: answer.data))
        }
        guard let error = answer.error else { return .success(answer.data) }
        return .failure(PosthornError(code, error.message, reason: .name(error.name)))
    }
}
