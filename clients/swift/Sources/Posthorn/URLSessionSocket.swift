// The adapter for Apple's WebSocket. It needs no delegate, so the application may bring its own session.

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
        task.resume()
        let pipe = AsyncStream<String>.makeStream()
        self.task = task
        outbox = pipe.continuation
        // After a failure, `receive` fails too.
        sender = Task { [texts = pipe.stream] in
            for await text in texts { try await task.send(.string(text)) }
        }
        Task { onEvent(await Self.receive(from: task, onEvent)) }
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

    /// Returns the last event.
    private static func receive(from task: URLSessionWebSocketTask, _ onEvent: @Sendable (SocketEvent) -> Void) async -> SocketEvent {
        do {
            while case .string(let text) = try await task.receive() { onEvent(.text(text)) }
            return .notText
        } catch let error as NSError where error.domain == NSPOSIXErrorDomain && error.code == Int(EMSGSIZE) {
            return .tooLarge
        } catch {
            // The task may get its close code just after the failure.
            if task.closeCode == .invalid { try? await Task.sleep(nanoseconds: 100_000_000) }
            // The enumeration has no cases for codes such as 4001, but its raw value has them.
            let code = task.closeCode.rawValue
            // The full description of the error has the URL, and so the reconnection token.
            if code == 0 { return .closed(code: 1006, reason: error.localizedDescription) }
            return .closed(code: code, reason: String(decoding: task.closeReason ?? Data(), as: UTF8.self))
        }
    }
}
