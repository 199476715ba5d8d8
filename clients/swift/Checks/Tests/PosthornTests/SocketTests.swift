// The library's needs of its socket, against a real node. On macOS, these are the tests of Apple's socket.

import Foundation
import Posthorn
import XCTest

final class SocketTests: XCTestCase {
    func testTextJSONAndBytesArriveUnchanged() async throws {
        let client = try Node.connect()
        let group = Node.newGroup()
        let events = await client.follow(group)
        let payloads: [Payload] = ["grüß \0\"\\\n😀", .json(#"{"n":110000000000000000123.10}"#), .bytes(Data(count: 100_000))]
        for payload in payloads { client.sendToGroup(group, payload) }
        try await until { events.all.map(\.data) == payloads }
        let reply = try await client.request("echo", .encoding(["item": 7]))
        XCTAssertEqual(try reply?.decode([String: Int].self), ["item": 7])
        client.close()
    }

    func testAFrameAboveOneMebibyteArrivesUnlessItIsAboveFrameBytesMax() async throws {
        let errors = Log<any Error>()
        let client = try Node.connect()
        let limited = try Node.connect {
            $0.frameBytesMax = 1 << 20
            $0.onError = { errors.add($0) }
        }
        // A history takes no message of this size.
        let group = "large"
        let events = await client.follow(group)
        let other = limited.join(group)
        _ = await other.joined
        // The client's frame is the largest that the node accepts, and the node's own is longer.
        let empty = #"{"type":"sendToGroup","ackId":2,"group":"large","noEcho":false,"dataType":"text","data":""}"#
        let large = Payload.text(String(repeating: "x", count: (1 << 20) - empty.count))
        try await client.sendToGroup(group, large).value
        try await until { events.all.map(\.data) == [large] && errors.all.count == 1 }
        XCTAssertEqual(limited.status.state, .closed)
        XCTAssertEqual(limited.status.cause?.reason, .name("FrameTooLarge"))
        other.leave()
        client.close()
    }

    func testAFinalCloseCodeArrivesAfterTheLastMessage() async throws {
        for code in [1000, 4001] {
            let client = try Node.connect()
            let group = Node.newGroup()
            let events = await client.follow(group)
            try await Node.publish("last", to: group)
            try await Node.call("CloseConnections", group, ["closeCode": code, "closeReason": "bye"])
            try await until { client.status.state == .closed && events.all.map(\.data) == ["last"] }
            XCTAssertEqual(client.status.cause?.description, "disconnected: \(code) bye")
        }
    }

    func testOtherCloseCodesLeadToANewConnection() async throws {
        for code in [1008, 1012, 4410] {
            let errors = Log<any Error>()
            let client = try Node.connect { $0.onError = { errors.add($0) } }
            let group = Node.newGroup()
            let own = record(client.events)
            let events = await client.follow(group)
            try await client.sendToGroup(group, "before").value
            try await Node.call("CloseConnections", group, ["closeCode": code])
            try await Node.publish("after", to: group)
            try await until { events.all.map(\.data) == ["before", "after"] && own.all.map(\.reason) == [.reconnected] }
            XCTAssertEqual(errors.all.count, 0)
            client.close()
        }
    }

    func testLeavingASocketKeepsTheConnection() async throws {
        let client = try Node.connect()
        let group = Node.newGroup()
        let events = await client.follow(group)
        try await client.request("echo")
        let id = client.status.connectionId
        for number in 0..<10 {
            client.networkChanged()
            try await client.sendToGroup(group, .text("\(number)")).value
        }
        try await until { events.all.map(\.data) == (0..<10).map { .text("\($0)") } }
        XCTAssertEqual(client.status.connectionId, id)
        client.close()
    }

    /// After a dropped socket, the node would wait 30 seconds for a return.
    func testAPauseEndsTheConnectionAndResumeContinuesTheHistory() async throws {
        let client = try Node.connect()
        let group = Node.newGroup()
        let events = await client.follow(group)
        try await client.sendToGroup(group, "before").value
        let began = ContinuousClock.now
        client.pause()
        try await until { try await Node.members(of: group) == 0 }
        XCTAssertLessThan(began.duration(to: .now), .seconds(25))
        try await Node.publish("meanwhile", to: group)
        client.resume()
        try await until { events.all.map(\.data) == ["before", "meanwhile"] }
        client.close()
    }

    /// This much of Foundation's socket also works on Linux.
    func testTheDefaultSocketReportsTheStatusOfARejectedHandshake() async throws {
        let client = try Node.connect { options in
            options.token = { "invalid" }
            options.openSocket = URLSessionSocket.opener()
        }
        let statuses = record(client.statuses)
        try await until { statuses.all.contains { $0.cause != nil } }
        let cause = try XCTUnwrap(statuses.all.compactMap(\.cause).first).description
        XCTAssertTrue(cause.hasPrefix("disconnected: 1006 the handshake was answered with 4"), cause)
        client.close()
    }

    func testARejectedHandshakeIsRepeatedAndItsCauseHasNoToken() async throws {
        let calls = Log<Int>()
        let client = try Node.connect { options in
            options.token = { [valid = options.token] in
                calls.add(0)
                return calls.all.count == 1 ? "secret (invalid)" : try await valid?()
            }
        }
        let statuses = record(client.statuses)
        try await until { statuses.all.last?.state == .open }
        XCTAssertEqual(calls.all.count, 2)
        let cause = try XCTUnwrap(statuses.all.compactMap(\.cause).first)
        XCTAssertEqual(cause.reason, .closeCode(1006))
        XCTAssertFalse(cause.description.contains("secret"))
        client.close()
    }
}
