// The entry of the library. Each call is passed to the client's executor, in the order of the calls, and none of them blocks.

import Foundation

/// Connects to a hub, and stays connected until `close()`, or until neither the client nor one of its sequences is in use.
/// Any thread may call it.
public final class Client: Sendable {
    public enum State: String, Sendable {
        case connecting
        case open
        /// The time before the next attempt, or before `resume()`.
        case waiting
        /// This state is final.
        case closed
    }

    public struct Status: Sendable {
        public internal(set) var state = State.connecting
        /// The reason for the states `waiting` and `closed`.
        public internal(set) var cause: PosthornError?
        public internal(set) var connectionId: String?
        public internal(set) var userId: String?
    }

    private let engine: Confined<Engine>
    private let outlets: Outlets

    /// `url` is that of a hub, such as `wss://HOST/client/hubs/orders.prod`. Throws `InvalidArgument`.
    public convenience init(url: URL, options: Options = Options()) throws {
        _ = try HubURL(url)
        try self.init(url: { url }, options: options)
    }

    /// Each attempt calls `url`, for example to try several nodes. Throws `InvalidArgument`.
    public init(url: @escaping @Sendable () async throws -> URL, options: Options = Options()) throws {
        try options.validate()
        let executor = Executor()
        outlets = Outlets(options)
        engine = Confined(Engine(url: url, options: options, outlets: outlets, executor: executor), to: executor)
        engine.run { $0.start() }
    }

    deinit {
        close()
    }

    public var status: Status { outlets.status.withLock { $0 } }

    /// The current status and each change, until the client is closed. Each use of this property gives a new stream.
    public var statuses: AsyncStream<Status> {
        AsyncStream(bufferingPolicy: .bufferingNewest(100)) { continuation in
            let id = UUID()
            engine.run { $0.observe(id, continuation) }
            continuation.onTermination = { [engine] _ in engine.run { $0.stopObserving(id) } }
        }
    }

    /// The events of the user, of the connection, of everyone, and of the groups that have no `join`.
    public var events: Events { Events(client: self, mailbox: outlets.events) }

    /// Joins a group, and joins it again on each new connection. If an argument is invalid, the sequence throws.
    ///
    /// - Parameters:
    ///   - group: The name of the group.
    ///   - last: Begin with this many of the newest messages of the group's history.
    ///   - after: Begin after this `position` of an earlier message. It takes precedence over `last`.
    public func join(_ group: String, last: Int? = nil, after: String? = nil) -> Membership {
        let join = Join(group: Name(group), last: last, after: after, mailbox: Mailbox(userChanges: outlets.userChanges))
        engine.run { $0.join(join) }
        return Membership(join) { self.engine.run { $0.topics.leave(join) } }
    }

    /// Passes `events` to the handler, one at a time, until the client is closed or the task is cancelled.
    ///
    /// An error of the handler goes to `onError`. The handler then gets a message or a reset again after a pause. Until it
    /// succeeds, the message is not reported as arrived, the stored position stays before it, and later events wait.
    /// After a change of the user, it skips the messages that were meant for the earlier one.
    public func handle(isolation: isolated (any Actor)? = #isolation, _ handler: (Event) async throws -> Void) async {
        await drain(outlets.events, isolation, handler)
    }

    /// The same for the events of a join. It throws like the join's sequence, and leaves when it ends.
    public func handle(
        _ membership: Membership,
        isolation: isolated (any Actor)? = #isolation,
        _ handler: (Event) async throws -> Void
    ) async throws {
        await drain(membership.join.mailbox, isolation, handler)
        membership.leave()
        if !Task.isCancelled, let error = membership.join.mailbox.failure { throw error }
    }

    /// Sends an event to the route with this name, and returns the reply, which has data if the route is two-way.
    /// Throws `PosthornError`, also if the task is cancelled.
    ///
    /// The request is queued before the caller is suspended. So the requests of one actor keep their order.
    @discardableResult
    public func request(
        _ event: String,
        _ data: Payload = "",
        options: RequestOptions = RequestOptions(),
        isolation: isolated (any Actor)? = #isolation
    ) async throws -> Payload? {
        if Task.isCancelled { throw PosthornError(.notSent, "the task was cancelled") }
        let call = Call(target: .event(event), data: data, options: options, onFailure: nil)
        engine.run { $0.calls.requests.add(call) }
        return try await reply(to: call)
    }

    /// Like `request`, but without the reply. You may ignore the task: a failure also goes to `onError`.
    @discardableResult
    public func send(_ event: String, _ data: Payload = "", options: RequestOptions = RequestOptions()) -> Task<Void, any Error> {
        send(to: .event(event), data, options)
    }

    /// Like `send`, but to the members of a group. The client needs a role for this.
    @discardableResult
    public func sendToGroup(
        _ group: String,
        _ data: Payload,
        delivery: Delivery = [],
        options: RequestOptions = RequestOptions()
    ) -> Task<Void, any Error> {
        send(to: .group(group, delivery), data, options)
    }

    /// Checks the socket now, or ends the wait for the next attempt. Call it when the device has slept.
    public func wake() {
        engine.run { $0.wake() }
    }

    /// Ends the connection, and opens none until `resume()`. Joins and positions stay. Call it when the app goes to the background.
    public func pause() {
        engine.run { $0.connection.pause() }
    }

    public func resume() {
        engine.run { $0.connection.resume() }
    }

    /// Leaves the socket at once, and returns to the connection with a new one. Call it when the device changes its network.
    public func networkChanged() {
        engine.run { $0.connection.onNetworkChanged() }
    }

    /// Ends the connection, its joins and its requests.
    public func close() {
        engine.run { $0.connection.close() }
    }

    private func drain(_ mailbox: Mailbox, _ isolation: isolated (any Actor)?, _ handler: (Event) async throws -> Void) async {
        while let event = await mailbox.borrow() {
            let isHandled = await retry(event, of: mailbox, isolation, handler)
            mailbox.settle(isHandled: isHandled)
            if !isHandled { return }
        }
    }

    /// Returns false if the task is cancelled, or the client has closed, before the handler has succeeded.
    private func retry(
        _ event: Event,
        of mailbox: Mailbox,
        _ isolation: isolated (any Actor)?,
        _ handler: (Event) async throws -> Void
    ) async -> Bool {
        var failures = 0
        repeat {
            if mailbox.isLentForeign { return true }
            do {
                try await handler(event)
                return true
            } catch {
                if Task.isCancelled { return false }
                outlets.report(error)
            }
            switch event {
            case .message, .reset: await waitForRetry(of: mailbox, failures: failures)
            case .values, .online, .removed: return true
            }
            failures += 1
        } while !Task.isCancelled && status.state != .closed
        return false
    }

    /// A close or a change of the user ends the pause.
    private func waitForRetry(of mailbox: Mailbox, failures: Int) async {
        await withTaskGroup(of: Void.self) { group in
            group.addTask { _ = try? await Task.sleep(nanoseconds: UInt64(backoff(failures: failures) * 1e9)) }
            group.addTask { for await _ in self.statuses where mailbox.isLentForeign { return } }
            _ = await group.next()
            group.cancelAll()
        }
    }

    private func send(to target: Call.Target, _ data: Payload, _ options: RequestOptions) -> Task<Void, any Error> {
        let call = Call(target: target, data: data, options: options, onFailure: outlets.report)
        engine.run { $0.calls.requests.add(call) }
        return Task { _ = try await reply(to: call) }
    }

    private func reply(to call: Call) async throws -> Payload? {
        try await withTaskCancellationHandler {
            try await call.result.value.get()
        } onCancel: {
            engine.run { $0.calls.requests.cancel(call) }
        }
    }
}
