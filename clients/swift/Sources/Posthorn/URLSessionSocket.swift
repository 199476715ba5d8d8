// The adapter for Apple's WebSocket. Each task has its own delegate, so the application may bring its own session.

import Foundation

#if canImport(FoundationNetworking)
    import FoundationNetworking
#endif

public final class URLSessionSocket: WebSocket {
    private static let defaultSession = URLSession(configuration: .ephemeral)

    private let task: URLSessionWebSocketTask
    private let outbox: AsyncStream<String>.Continuation
    private let sender: Task<Void, any Error>

    /// For the option `openSocket`. Pass your own session for cookies, proxies or pinned certificates.
    public static func opener(session: URLSession? = nil) -> OpenSocket {
        { handshake, onEvent in URLSessionSocket(handshake, session ?? defaultSession, onEvent) }
    }

    private init(_ handshake: Handshake, _ session: URLSession, _ onEvent: @escaping @Sendable (SocketEvent) -> Void) {
        let task = session.webSocketTask(with: handshake.url, protocols: handshake.protocols)
        // The default is 1 MiB, and a message fails when it reaches the limit.
        task.maximumMessageSize = min(handshake.frameBytesMax, 1 << 30) + 1
        let receiver = URLSessionReceiver(onEvent)
        task.delegate = receiver
        task.resume()
        let pipe = AsyncStream<String>.makeStream()
        self.task = task
        outbox = pipe.continuation
        // The receiver learns of a failure, too.
        sender = Task { [texts = pipe.stream] in
            for await text in texts { try await task.send(.string(text)) }
        }
        receiver.receive(from: task)
    }

    public func send(_ text: String) {
        outbox.yield(text)
    }

    /// A plain `cancel()` may send a Close frame without a code, which would end the connection.
    public func close(_ code: CloseCode) {
        let cancel: @Sendable () -> Void = { [task] in
            if task.state == .running { task.cancel(with: code == .normal ? .normalClosure : .goingAway, reason: nil) }
        }
        outbox.finish()
        // Cancelling drops the frames that wait, such as the last acknowledgement. On a dead socket, they would wait for minutes.
        DispatchQueue.global().asyncAfter(deadline: .now() + 1) { cancel() }
        Task { [sender] in
            _ = await sender.result
            cancel()
        }
    }
}
