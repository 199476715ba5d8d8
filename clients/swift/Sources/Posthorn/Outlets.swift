// The ways from the executor to the application, besides joins and requests. None of them waits for the application.

struct Outlets: Sendable {
    private static let errorsMax = 1000

    let status = Locked(Client.Status())
    let userChanges = Locked(0)
    let events: Mailbox
    let report: @Sendable (any Error) -> Void
    let store: (@Sendable (String) -> Void)?

    init(_ options: Options) {
        events = Mailbox(userChanges: userChanges)
        report = Relay(to: options.onError, waitingMax: Self.errorsMax).function
        store = options.onPositions.map { Relay(to: $0, waitingMax: 1).function }
    }
}

/// Calls a function of the application in a task, for one value after the other. If it is slow, the oldest values are dropped.
private final class Relay<Value: Sendable>: Sendable {
    private let continuation: AsyncStream<Value>.Continuation

    init(to receiver: @escaping @Sendable (Value) async -> Void, waitingMax: Int) {
        let pipe = AsyncStream<Value>.makeStream(bufferingPolicy: .bufferingNewest(waitingMax))
        continuation = pipe.continuation
        Task.detached { [stream = pipe.stream] in
            for await value in stream { await receiver(value) }
        }
    }

    deinit {
        continuation.finish()
    }

    var function: @Sendable (Value) -> Void {
        { self.continuation.yield($0) }
    }
}
