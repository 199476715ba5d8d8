// Puts the parts of a client together, and passes the events of its connection to them.

import Foundation

final class Engine: ConnectionOwner {
    let connection: Connection
    let calls: Calls
    let topics: Topics
    private let refresh: Refresh
    private let saver: Saver?
    private let outlets: Outlets
    private let executor: Executor
    private var observers: [UUID: AsyncStream<Client.Status>.Continuation] = [:]
    private var hasConnected = false
    private var user: Name?
    /// The positions of an earlier process, until the first connection.
    private var stored: Stored?
    private var isStoredCorrupt = false
    /// The application has ended the last connection itself.
    private var wasPaused = false

    init(url: @escaping @Sendable () async throws -> URL, options: Options, outlets: Outlets, executor: Executor) {
        let tokens = Tokens(options.token, executor: executor)
        self.outlets = outlets
        self.executor = executor
        connection = Connection(url: url, options: options, tokens: tokens, executor: executor)
        refresh = Refresh(connection: connection, tokens: tokens, patience: options.patience, executor: executor, onError: outlets.report)
        calls = Calls(connection: connection, executor: executor, onError: outlets.report)
        topics = Topics(context: Topic.Context(changes: calls.changes, events: outlets.events, executor: executor))
        saver = outlets.store.map { Saver(executor: executor, write: $0) }
        connection.owner = self
        tokens.onLogout = { [weak connection] in connection?.close() }
        saver?.read = { [weak self] in self?.progress }
        if let text = options.positions, !text.isEmpty { restore(text) }
    }

    var positions: [String] { topics.positions }

    var hasSentData: Bool { calls.hasSentData }

    private var progress: Progress? { hasConnected ? topics.progress(of: user) : nil }

    func start() {
        connection.dial()
    }

    func join(_ join: Join) {
        do { try join.validate() } catch { return join.end(error) }
        if connection.state == .closed { join.end() } else { topics.join(join) }
    }

    func observe(_ id: UUID, _ observer: AsyncStream<Client.Status>.Continuation) {
        observer.yield(outlets.status.withLock { $0 })
        if connection.state == .closed { observer.finish() } else { observers[id] = observer }
    }

    func stopObserving(_ id: UUID) {
        observers[id] = nil
    }

    func wake() {
        connection.check()
        refresh.check()
    }

    func onConnected(_ connected: Connected) {
        if let earlier = stored {
            stored = nil
            if earlier.userId != connected.userId {
                // The URL of this connection has named them already.
                for topic in topics.all { topic.stored = nil }
                return connection.renew("the stored positions belong to another user")
            }
        }
        let isOtherUser = hasConnected && connected.userId != user
        let hasGap = hasConnected ? !wasPaused || isOtherUser || topics.all.contains(where: \.hasOwnGap) : isStoredCorrupt
        let reset = Reset(group: nil, reason: hasConnected ? .reconnected : .moved)
        hasConnected = true
        user = connected.userId
        wasPaused = false
        if isOtherUser {
            outlets.userChanges.withLock { $0 += 1 }
            calls.requests.failAll("the user has changed")
        }
        refresh.plan(expiresIn: connected.expiresIn)
        topics.onConnected(isOtherUser: isOtherUser, given: connected.groups)
        if hasGap { outlets.events.put(.reset(reset), mark: nil) }
    }

    func onOpen(isReturn: Bool) {
        refresh.check()
        calls.onOpen(isReturn: isReturn)
    }

    func onFrame(_ body: Frame.Body) {
        switch body {
        case .item(let item): topics.onItem(item)
        case .answer(let answer): calls.onAnswer(answer)
        case .resumed(let resumed): calls.onResumed(resumed)
        case .tokenRefreshed(let expiresIn): refresh.plan(expiresIn: expiresIn)
        case .tokenRejected(let error): refresh.onRejected(error)
        case .connected: break
        case .pong, .other: return
        }
        saver?.onChange()
    }

    func onEnded(_ cause: PosthornError) {
        wasPaused = cause.reason == .name("Paused") && connection.state == .open
        saver?.save()
        refresh.plan(expiresIn: nil)
        for topic in topics.all { topic.onEnded() }
        calls.onEnded(cause)
    }

    func onState(cause: PosthornError?) {
        let status = Client.Status(
            state: connection.state,
            cause: cause,
            connectionId: connection.connected?.connectionId,
            userId: user?.text
        )
        outlets.status.withLock { $0 = status }
        for observer in observers.values { observer.yield(status) }
        if status.state == .closed { finish() }
    }

    func onError(_ error: any Error) {
        outlets.report(error)
    }

    private func restore(_ text: String) {
        do {
            let parsed = try Stored.parse(text)
            stored = parsed
            topics.restore(parsed)
        } catch {
            isStoredCorrupt = true
            onError(InvalidArgument(description: "the option positions is corrupt, and ignored: \(error)"))
        }
    }

    private func finish() {
        // The topics forget their positions now, but the application may still handle their last messages.
        saver?.read = { [progress] in progress }
        executor.cancelTasks()
        calls.requests.failAll("the client is closed")
        for topic in topics.all { topic.end() }
        outlets.events.end()
        for observer in observers.values { observer.finish() }
        observers = [:]
    }
}
