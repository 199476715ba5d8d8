// Turns the callbacks of Apple's WebSocket into events.
//
// The task reports its end to `receive`, to its delegate, or to both in any order. Only a failed `receive` shows that no message is left,
// and only the delegate is sure to see the close code. So each report waits a moment for the other.

import Foundation

#if canImport(FoundationNetworking)
    import FoundationNetworking
#endif

/// Its state is used only on its queue.
final class URLSessionReceiver: NSObject, URLSessionWebSocketDelegate, @unchecked Sendable {
    private static let graceSeconds = 0.5

    private let queue = DispatchQueue(label: "posthorn.socket")
    /// Absent after the last event.
    private var onEvent: (@Sendable (SocketEvent) -> Void)?
    private var receiveError: (any Error)?
    private var delegateEvent: SocketEvent?
    private var reports = 0

    init(_ onEvent: @escaping @Sendable (SocketEvent) -> Void) {
        self.onEvent = onEvent
    }

    /// The `async` form can hang after a cancellation, and would leak its task.
    func receive(from task: URLSessionWebSocketTask) {
        let onResult: @Sendable (Result<URLSessionWebSocketTask.Message, any Error>) -> Void = { [weak task] result in
            guard let task else { return }
            self.queue.async { self.onReceived(result, from: task) }
        }
        #if canImport(FoundationNetworking)
            // Linux has no other form.
            Task { do { onResult(.success(try await task.receive())) } catch { onResult(.failure(error)) } }
        #else
            task.receive(completionHandler: onResult)
        #endif
    }

    /// Foundation for Linux requires it.
    func urlSession(_ session: URLSession, webSocketTask: URLSessionWebSocketTask, didOpenWithProtocol name: String?) {}

    func urlSession(
        _ session: URLSession,
        webSocketTask: URLSessionWebSocketTask,
        didCloseWith closeCode: URLSessionWebSocketTask.CloseCode,
        reason: Data?
    ) {
        onDelegateEvent(Self.closed(closeCode, reason) ?? .closed(code: 1006, reason: ""), of: webSocketTask)
    }

    func urlSession(_ session: URLSession, task: URLSessionTask, didCompleteWithError error: (any Error)?) {
        guard let task = task as? URLSessionWebSocketTask else { return }
        onDelegateEvent(Self.lastEvent(of: task, error), of: task)
    }

    /// A redirect would take the token to another host.
    func urlSession(
        _ session: URLSession,
        task: URLSessionTask,
        willPerformHTTPRedirection response: HTTPURLResponse,
        newRequest request: URLRequest,
        completionHandler: @escaping @Sendable (URLRequest?) -> Void
    ) {
        completionHandler(nil)
    }

    private func onReceived(_ result: Result<URLSessionWebSocketTask.Message, any Error>, from task: URLSessionWebSocketTask) {
        switch result {
        case .success(.string(let text)):
            onEvent?(.text(text))
            receive(from: task)
        case .success: finish(.notText)
        case .failure(let error) where Self.isTooLarge(error): finish(.tooLarge)
        case .failure(let error): receiveError = error
        }
        finishIfEnded(task)
    }

    private func onDelegateEvent(_ event: SocketEvent, of task: URLSessionWebSocketTask) {
        queue.async { [self] in
            delegateEvent = delegateEvent ?? event
            finishIfEnded(task)
        }
    }

    private func finishIfEnded(_ task: URLSessionWebSocketTask) {
        if receiveError == nil && delegateEvent == nil { return }
        if receiveError != nil, let delegateEvent { return finish(delegateEvent) }
        reports += 1
        queue.asyncAfter(deadline: .now() + Self.graceSeconds) { [self, last = reports] in
            if last == reports { finish(delegateEvent ?? Self.lastEvent(of: task, receiveError)) }
        }
    }

    private func finish(_ event: SocketEvent) {
        onEvent?(event)
        onEvent = nil
    }

    private static func lastEvent(of task: URLSessionWebSocketTask, _ error: (any Error)?) -> SocketEvent {
        if let error, isTooLarge(error) { return .tooLarge }
        if let status = (task.response as? HTTPURLResponse)?.statusCode, status >= 300 {
            return .closed(code: 1006, reason: "the handshake was answered with \(status)")
        }
        // The full description of the error has the URL, and so the reconnection token.
        return closed(task.closeCode, task.closeReason) ?? .closed(code: 1006, reason: error?.localizedDescription ?? "")
    }

    /// The enumeration has no cases for codes such as 4001, but its raw value has them.
    private static func closed(_ code: URLSessionWebSocketTask.CloseCode, _ reason: Data?) -> SocketEvent? {
        code.rawValue == 0 ? nil : .closed(code: code.rawValue, reason: String(decoding: reason ?? Data(), as: UTF8.self))
    }

    private static func isTooLarge(_ error: any Error) -> Bool {
        let error = error as NSError
        return error.domain == NSPOSIXErrorDomain && error.code == Int(EMSGSIZE)
    }
}
