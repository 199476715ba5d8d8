// Keeps a connection to a hub: returns to it after a lost socket, and opens a new one if it has ended.
//
// Invariants:
//
// * Only `dial` opens sockets, and there is at most one.
// * No token is stored. Each new connection asks the application for one.
// * Each numbered message is passed on once, and acknowledged only after that. One that a backend waits for is
//   acknowledged only after the application has handled it.
// * A paused client has no connection and no socket.

import Foundation

protocol ConnectionOwner: AnyObject {
    /// The most important first.
    var positions: [String] { get }
    /// Whether the application's data may be the reason for a close.
    var hasSentData: Bool { get }
    func onConnected(_ connected: Connected)
    /// Follows `onConnected`, and each return.
    func onOpen(isReturn: Bool)
    func onFrame(_ body: Frame.Body)
    /// The connection is over, and the next one is new.
    func onEnded(_ cause: PosthornError)
    func onState(cause: PosthornError?)
    func onError(_ error: any Error)
}

final class Connection: SocketOwner {
    private static let subprotocol = "json.reliable.webpubsub.azure.v1"
    /// A socket that ends sooner counts as a failed attempt.
    private static let stableSeconds = 1.0
    private static let positionsMax = 100
    private static let shortOutageFailures = 7
    /// By default, a backend waits at most this many times the patience.
    private static let handlingPatiences = 3.0

    weak var owner: (any ConnectionOwner)?
    private(set) var state = Client.State.connecting
    /// The first frame of the connection, as long as the client may return to it.
    private(set) var connected: Connected?
    private let url: @Sendable () async throws -> URL
    private let options: Options
    private let tokens: Tokens
    private let executor: Executor
    private let timer: Timer
    private let handlingTimer: Timer
    private var socket: Socket?
    /// Changes when an attempt is given up, so that its late results are ignored.
    private var attempt = 0
    private var failures = 0
    private var openedAt: TimeInterval = 0
    private var sequenceId = 0
    /// The numbers of the messages that a backend waits for, and that the application has not handled. In ascending order.
    private var unhandled: [Int] = []
    private var isPaused = false

    init(url: @escaping @Sendable () async throws -> URL, options: Options, tokens: Tokens, executor: Executor) {
        self.url = url
        self.options = options
        self.tokens = tokens
        self.executor = executor
        timer = Timer(executor)
        handlingTimer = Timer(executor)
    }

    var canSend: Bool { state == .open && socket != nil }

    var acknowledgeableMax: Int { (unhandled.first ?? .max) - 1 }

    func send(_ text: String) {
        socket?.send(text)
    }

    /// Something suggests that the socket is dead, or that the network is back.
    func check() {
        if state == .open {
            socket?.ping()
            return
        }
        // If the connection has ended meanwhile, the return fails. No long pause may follow that.
        failures = min(failures, 1)
        if state == .waiting { dial() }
    }

    /// The socket belongs to a network that is gone, so a ping would only waste time.
    func onNetworkChanged() {
        if state == .closed { return }
        failures = 0
        drop(.goingAway, PosthornError(.disconnected, "the network has changed"))
        dial()
    }

    func pause() {
        if state == .closed || isPaused { return }
        let cause = PosthornError(.disconnected, "the client is paused", reason: .name("Paused"))
        isPaused = true
        drop(.normal, cause)
        // The cause is new, even if the state is not.
        state = .waiting
        owner?.onState(cause: cause)
    }

    func resume() {
        guard isPaused else { return }
        isPaused = false
        onNetworkChanged()
    }

    /// Ends the connection, and opens a new one.
    func renew(_ reason: String) {
        if !isPaused { retry(.normal, PosthornError(.disconnected, reason)) }
    }

    func close(_ cause: PosthornError? = nil) {
        if state == .closed { return }
        drop(.normal, cause ?? PosthornError(.disconnected, "the client was closed"))
        setState(.closed, cause)
    }

    func dial() {
        if isPaused { return }
        attempt += 1
        timer.set(after: options.patience) {
            self.failAttempt(InvalidArgument(description: "the function url or token has not returned in time"))
        }
        setState(.connecting)
        executor.perform({ [url] in try HubURL(await url()) }, then: step { connection, url in try connection.authorize(url) })
    }

    func onFrame(_ frame: Frame) {
        let current = socket
        let isReturn = connected != nil
        if case .connected(let first) = frame.body, !isReturn {
            connected = first
            sequenceId = 0
            unhandled = []
            owner?.onConnected(first)
        }
        // The owner may have renewed the connection.
        guard current === socket else { return }
        if connected != nil && state != .open {
            openedAt = now()
            state = .open
            owner?.onOpen(isReturn: isReturn)
            owner?.onState(cause: nil)
        }
        var body = frame.body
        if let id = frame.sequenceId {
            if id <= sequenceId { return }
            sequenceId = id
            // Backends wait only for messages to the user.
            if frame.wantsAck, case .item(var item) = body, case .message = item.content, item.group == nil {
                item.onHandled = holdAcknowledgement(of: id)
                body = .item(item)
            }
        }
        owner?.onFrame(body)
    }

    func onLost(code: Int, reason: String) {
        let cause = PosthornError(.disconnected, reason.isEmpty ? "\(code)" : "\(code) \(reason)", reason: .closeCode(code))
        // 4410 is a node's own code, for a close that could not wait for all messages.
        let isByBackend = code == 1000 || (code >= 3000 && code != 4410)
        // A node has answered, so the outage is over.
        if code == 1008 && failures >= Self.shortOutageFailures { failures = 3 }
        // Data is not sent again after a bad frame. Any other frame would be, and would end the next connection too.
        if isByBackend || (cause.isBadFrame && owner?.hasSentData != true) {
            close(cause)
        } else {
            retry(cause.isBadFrame || code == 1008 ? .normal : .goingAway, cause)
        }
        if cause.isBadFrame { owner?.onError(cause) }
    }

    /// After a return, the node would send the frame again. A large message would also come again from its history.
    func onUnusable(_ cause: PosthornError) {
        if cause.reason == .name("FrameTooLarge") { close(cause) } else { retry(.normal, cause) }
        owner?.onError(cause)
    }

    /// Returns a function that releases it.
    private func holdAcknowledgement(of id: Int) -> @Sendable () -> Void {
        unhandled.append(id)
        watchUnhandled()
        let release = executor.callback { [weak self] (connectionId: String?) in
            guard let self, connectionId == connected?.connectionId else { return }
            unhandled.removeAll { $0 == id }
            handlingTimer.clear()
            watchUnhandled()
            socket?.acknowledge()
        }
        return { [connectionId = connected?.connectionId] in release(connectionId) }
    }

    /// A node stops sending histories to a client that acknowledges nothing.
    private func watchUnhandled() {
        guard connected != nil, !unhandled.isEmpty, !handlingTimer.isSet else { return }
        handlingTimer.set(after: Self.handlingPatiences * options.patience) {
            self.onUnusable(PosthornError(.disconnected, "the application does not handle its messages"))
        }
    }

    /// Returns the receiver of a result that the current attempt waits for.
    private func step<Value>(_ body: @escaping (Connection, Value) throws -> Void) -> (Result<Value, any Error>) -> Void {
        { [weak self, attempt] result in
            guard let self, attempt == self.attempt else { return }
            do { try body(self, result.get()) } catch { failAttempt(error) }
        }
    }

    private func authorize(_ url: HubURL) throws {
        guard connected == nil else { return try open(url, token: nil) }
        tokens.fetch(then: step { connection, token in try connection.open(url, token: token) })
    }

    private func open(_ url: HubURL, token: String?) throws {
        let protocols = [Self.subprotocol] + (token.map { ["bearer.\(percentEncoded($0))"] } ?? [])
        let handshake = Handshake(url: try withParameters(url), protocols: protocols, frameBytesMax: options.frameBytesMax)
        timer.clear()
        socket = Socket(handshake, options: options, executor: executor, owner: self)
    }

    private func withParameters(_ url: HubURL) throws -> URL {
        if let connected {
            return try url.with(["awps_connection_id": connected.connectionId, "awps_reconnection_token": connected.reconnectionToken])
        }
        // Of two positions in one history, the first counts.
        let positions = ((owner?.positions ?? []) + url.positions).prefix(Self.positionsMax)
        return try url.with(["notices": "joined", "posthorn_extensions": "1", "history_after": positions.joined(separator: ",")])
    }

    private func failAttempt(_ error: any Error) {
        retry(.goingAway, PosthornError(.disconnected, "\(error)"))
        owner?.onError(error)
    }

    private func retry(_ code: CloseCode, _ cause: PosthornError) {
        if state == .open && now() - openedAt > Self.stableSeconds { failures = 0 }
        drop(code, cause)
        failures += 1
        if connected != nil && failures == 1 { return dial() }
        timer.set(after: backoff(failures: max(failures - 2, 0))) { self.dial() }
        setState(.waiting, cause)
    }

    private func drop(_ code: CloseCode, _ cause: PosthornError) {
        attempt += 1
        timer.clear()
        // Without the first frame, the client cannot return.
        socket?.end(connected == nil ? .normal : code)
        socket = nil
        guard code == .normal, connected != nil else { return }
        connected = nil
        handlingTimer.clear()
        owner?.onEnded(cause)
    }

    private func setState(_ next: Client.State, _ cause: PosthornError? = nil) {
        if next == state { return }
        state = next
        owner?.onState(cause: cause)
    }
}

extension PosthornError {
    /// Whether the node has closed the socket for a frame that is invalid or too large.
    var isBadFrame: Bool { [1002, 1003, 1007, 1009].contains { reason == .closeCode($0) } }
}
