// Clients of the node that `check` has started, and ways to wait for what they get.

import Foundation
import Posthorn
import TestSocket
import XCTest

#if canImport(FoundationNetworking)
    import FoundationNetworking
#endif

/// Remembers values from any thread.
final class Log<Value: Sendable>: @unchecked Sendable {
    private let lock = NSLock()
    private var values: [Value] = []

    var all: [Value] { lock.withLock { values } }

    func add(_ value: Value) {
        lock.withLock { values.append(value) }
    }
}

struct TimedOut: Error {}

func until(file: StaticString = #filePath, line: UInt = #line, _ isReached: () async throws -> Bool) async throws {
    let deadline = ContinuousClock.now + .seconds(30)
    while try await !isReached() {
        guard ContinuousClock.now < deadline else {
            XCTFail("timed out", file: file, line: line)
            throw TimedOut()
        }
        try await Task.sleep(for: .milliseconds(5))
    }
}

/// Returns the library's error.
func failure(of work: () async throws -> Void) async -> PosthornError? {
    do { try await work() } catch { return error as? PosthornError }
    return nil
}

/// Reads the sequence in a task.
func record<Events: AsyncSequence & Sendable>(_ events: Events) -> Log<Events.Element> where Events.Element: Sendable {
    let log = Log<Events.Element>()
    Task { for try await event in events { log.add(event) } }
    return log
}

extension Client {
    /// Returns once the client is a member.
    func follow(_ group: String) async -> Log<Event> {
        let membership = join(group)
        let isJoined = await membership.joined
        XCTAssertTrue(isJoined)
        return record(membership)
    }
}

extension Event {
    var data: Payload? {
        if case .message(let message) = self { message.data } else { nil }
    }

    var reason: Reset.Reason? {
        if case .reset(let reset) = self { reset.reason } else { nil }
    }
}

enum Node {
    static func newGroup() -> String { "history-\(UUID())" }

    /// The token travels as a subprotocol.
    static func connect(_ change: (inout Options) -> Void = { _ in }) throws -> Client {
        let parts = try variable("POSTHORN_HUB").components(separatedBy: "?access_token=")
        var options = Options(token: { parts[1] })
        options.openSocket = openTestSocket
        change(&options)
        return try Client(url: XCTUnwrap(URL(string: parts[0])), options: options)
    }

    /// Returns the position.
    @discardableResult
    static func publish(_ text: String, to group: String) async throws -> String {
        let answer = try await call("Publish", group, ["text": text])
        return try XCTUnwrap(answer["position"] as? String)
    }

    static func members(of group: String) async throws -> Int {
        Int("\(try await call("CountConnections", group)["connections"] ?? 0)") ?? -1
    }

    /// Calls a method of `GroupService`.
    @discardableResult
    static func call(_ method: String, _ group: String, _ members: [String: any Sendable] = [:]) async throws -> [String: Any] {
        var request = URLRequest(url: try XCTUnwrap(URL(string: "http://\(variable("POSTHORN_API"))/posthorn.v1.GroupService/\(method)")))
        var body: [String: Any] = members
        body["audience"] = ["apiId": "dev", "stage": "dev", "group": group]
        request.httpMethod = "POST"
        request.setValue("application/json", forHTTPHeaderField: "Content-Type")
        request.httpBody = try JSONSerialization.data(withJSONObject: body)
        let (data, response) = try await URLSession.shared.data(for: request)
        XCTAssertEqual((response as? HTTPURLResponse)?.statusCode, 200, String(decoding: data, as: UTF8.self))
        return try XCTUnwrap(JSONSerialization.jsonObject(with: data) as? [String: Any])
    }

    private static func variable(_ name: String) throws -> String {
        try XCTUnwrap(ProcessInfo.processInfo.environment[name], "\(name) is not set: run clients/swift/check test")
    }
}

/// A socket that plays a node, for the frames that depend on exact timing or that a node never sends.
final class ScriptedSocket: WebSocket {
    let sent = Log<String>()
    let errors = Log<any Error>()
    private let receivers = Log<@Sendable (SocketEvent) -> Void>()

    /// Returns an open client.
    func connect(_ change: (inout Options) -> Void = { _ in }) async throws -> Client {
        var options = Options()
        change(&options)
        options.onError = { self.errors.add($0) }
        options.openSocket = { _, onEvent in
            self.receivers.add(onEvent)
            onEvent(.text(#"{"type":"system","event":"connected","connectionId":"id","reconnectionToken":"token","groups":[]}"#))
            return self
        }
        let client = try Client(url: XCTUnwrap(URL(string: "ws://127.0.0.1/client/hubs/unused")), options: options)
        for await status in client.statuses where status.state == .open { break }
        return client
    }

    var acknowledged: [Int] {
        struct Frame: Decodable {
            let sequenceId: Int
        }
        return sent.all.compactMap { try? Payload.json($0).decode(Frame.self).sequenceId }
    }

    func receive(_ text: String) {
        receivers.all.last?(.text(text))
    }

    /// Returns once the client has got all earlier frames.
    func settle(as sequenceId: Int) async throws {
        receive(#"{"type":"later","sequenceId":\#(sequenceId),"wantsAck":true}"#)
        try await until { acknowledged.contains(sequenceId) }
    }

    func send(_ text: String) {
        sent.add(text)
    }

    func close(_ code: CloseCode) {}
}
