// Asks the application for tokens, and sends a new one before that of the connection expires.

import Foundation

/// A token that comes too late for its own call answers the newest one. Otherwise, a slow function could never succeed.
final class Tokens {
    typealias Receiver = (Result<String?, any Error>) -> Void

    var onLogout: () -> Void = {}
    private let function: (@Sendable () async throws -> String?)?
    private let executor: Executor
    private var newest: Receiver?
    private var calls = 0
    private var lastWithToken = 0

    init(_ function: (@Sendable () async throws -> String?)?, executor: Executor) {
        self.function = function
        self.executor = executor
    }

    /// The receiver gets `nil` if the client needs no token.
    func fetch(then receiver: @escaping Receiver) {
        guard let function else { return receiver(.success(nil)) }
        newest = receiver
        calls += 1
        executor.perform(function) { [weak self, calls] in self?.onResult($0, of: calls) }
    }

    private func onResult(_ result: Result<String?, any Error>, of call: Int) {
        switch result {
        case .success(nil):
            // A logout counts however late it is, unless a later call has had a token.
            if call > lastWithToken { onLogout() }
        case .success(""):
            onResult(.failure(InvalidArgument(description: #"token must return a token or nil, not """#)), of: call)
        case .success:
            lastWithToken = max(lastWithToken, call)
            answer(result)
        case .failure:
            if call == calls { answer(result) }
        }
    }

    private func answer(_ result: Result<String?, any Error>) {
        let receiver = newest
        newest = nil
        receiver?(result)
    }
}

final class Refresh {
    /// A login library may return its old token until that has expired.
    private static let intervalMin = 1.0

    private let connection: Connection
    private let tokens: Tokens
    private let patience: TimeInterval
    private let timer: Timer
    private let onError: (any Error) -> Void
    private var isDue = false
    /// Changes with each attempt, so that a late token is ignored.
    private var attempt = 0
    private var failures = 0

    init(connection: Connection, tokens: Tokens, patience: TimeInterval, executor: Executor, onError: @escaping (any Error) -> Void) {
        self.connection = connection
        self.tokens = tokens
        self.patience = patience
        self.onError = onError
        timer = Timer(executor)
    }

    /// Without a number of seconds, no refresh is needed.
    func plan(expiresIn: TimeInterval?) {
        attempt += 1
        failures = 0
        isDue = false
        timer.clear()
        guard let expiresIn else { return }
        timer.set(after: max(expiresIn * .random(in: 0.7...0.9), Self.intervalMin)) { self.refresh() }
    }

    /// Repeats a refresh that had no socket, or whose answer was lost with it.
    func check() {
        if isDue { refresh() }
    }

    func onRejected(_ error: NodeError) {
        if error.name == "Changed" { return connection.renew(error.message) }
        onFailed(PosthornError(.rejected, "the new token: \(error.message)", reason: .name(error.name)))
    }

    private func refresh() {
        attempt += 1
        isDue = true
        guard connection.canSend else { return }
        timer.set(after: patience) { self.refresh() }
        tokens.fetch { [weak self, attempt] result in
            guard let self, attempt == self.attempt, connection.canSend else { return }
            switch result {
            case .success(let token?): connection.send(#"{"type":"refreshToken","token":\#(JSON.quote(token))}"#)
            case .success(nil): plan(expiresIn: nil)
            case .failure(let error): onFailed(error)
            }
        }
    }

    private func onFailed(_ error: any Error) {
        timer.set(after: backoff(failures: failures)) { self.refresh() }
        failures += 1
        onError(error)
    }
}
