// A reader that is slower than its messages.

import Foundation
import Posthorn
import XCTest

final class ReaderTests: XCTestCase {
    func testStoredPositionsCoverOnlyTheMessagesThatWereHandled() async throws {
        let stored = Log<String>()
        let client = try Node.connect { $0.onPositions = { stored.add($0) } }
        let group = Node.newGroup()
        let membership = client.join(group)
        let slow = membership.makeAsyncIterator()
        let fast = await client.follow(group)
        _ = await membership.joined
        var positions: [String] = []
        for text in ["handled", "taken", "waiting"] { positions.append(try await Node.publish(text, to: group)) }
        try await until { fast.all.count == 3 }
        _ = try await slow.next()
        _ = try await slow.next()
        try await until { stored.all.last?.contains(positions[0]) == true }
        XCTAssertFalse(stored.all.contains { $0.contains(positions[1]) || $0.contains(positions[2]) })

        let next = try Node.connect { $0.positions = stored.all.last }
        let events = await next.follow(group)
        try await until { events.all.map(\.data) == ["taken", "waiting"] }
        next.close()

        // The last messages of a closed client count, too.
        client.close()
        while try await slow.next() != nil {}
        try await until { stored.all.last?.contains(positions[2]) == true }
    }

    func testAMessageThatABackendWaitsForIsAcknowledgedOnlyOnceItIsHandled() async throws {
        let socket = ScriptedSocket()
        let client = try await socket.connect()
        for id in 1...4 { socket.receive(#"{"type":"message","sequenceId":\#(id),"wantsAck":\#(id % 2 == 0),"data":\#(id)}"#) }
        _ = await client.events.next()
        _ = await client.events.next()
        // The request follows all that the client does for these frames.
        client.send("mark")
        try await until { socket.sent.all.contains { $0.contains("mark") } }
        XCTAssertEqual(socket.acknowledged, [1])
        _ = await client.events.next()
        try await until { socket.acknowledged == [1, 3] }
        _ = await client.events.next()
        client.pause()
        try await until { client.status.state == .waiting }
        XCTAssertEqual(socket.acknowledged, [1, 3])
    }

    func testAMessageThatABackendWaitsForEndsTheConnectionIfNobodyHandlesIt() async throws {
        let socket = ScriptedSocket()
        let client = try await socket.connect { $0.patience = 1 }
        socket.receive(#"{"type":"message","sequenceId":1,"wantsAck":true,"dataType":"text","data":"offer"}"#)
        try await until { socket.errors.all.contains { "\($0)".contains("does not handle its messages") } }
        client.close()
        var all: [Payload] = []
        for await event in client.events { if let data = event.data { all.append(data) } }
        XCTAssertEqual(all, ["offer"])
        XCTAssertEqual(socket.acknowledged, [])
    }

    func testAHandlerThatIsCancelledLeavesItsMessageToTheNext() async throws {
        let socket = ScriptedSocket()
        let client = try await socket.connect()
        let begun = Log<Payload?>()
        for id in 1...2 { socket.receive(#"{"type":"message","sequenceId":\#(id),"wantsAck":true,"dataType":"text","data":"\#(id)"}"#) }
        let first = Task {
            await client.handle { event in
                begun.add(event.data)
                try await Task.sleep(for: .seconds(600))
            }
        }
        try await until { begun.all == ["1"] }
        let second = Task { await client.handle { begun.add($0.data) } }
        XCTAssertEqual(socket.acknowledged, [])
        first.cancel()
        try await until { socket.acknowledged.last == 2 }
        client.close()
        await second.value
        XCTAssertEqual(begun.all, ["1", "1", "2"])
        XCTAssertEqual(socket.errors.all.count, 0)
    }

    func testAFullSequenceKeepsAMessageThatABackendWaitsFor() async throws {
        let socket = ScriptedSocket()
        let client = try await socket.connect()
        socket.receive(#"{"type":"message","sequenceId":1,"wantsAck":true,"dataType":"text","data":"offer"}"#)
        for _ in 0..<20_000 { socket.receive(#"{"type":"message","dataType":"text","data":"other"}"#) }
        client.close()
        try await until { client.status.state == .closed }
        var all: [Payload?] = []
        for await event in client.events { all.append(event.data) }
        XCTAssertEqual(all, [nil, "offer", "other"])
    }

    func testAFullSequenceGivesAResetForEachGroupAndGoesOn() async throws {
        let socket = ScriptedSocket()
        let client = try await socket.connect()
        for number in 0..<20_002 {
            socket.receive(#"{"type":"message","group":"\#(number % 2)","dataType":"json","data":\#(number)}"#)
        }
        try await socket.settle(as: 1)
        client.close()
        var events: [Event] = []
        for await event in client.events { events.append(event) }
        XCTAssertEqual(events.map(\.reason), [.moved, .moved, nil, nil])
        XCTAssertEqual(events.compactMap { if case .reset(let reset) = $0 { reset.group } else { nil } }.sorted(), ["0", "1"])
        XCTAssertEqual(events.compactMap(\.data), [.json("20000"), .json("20001")])
    }

    func testLargeMessagesFillASequenceSooner() async throws {
        let socket = ScriptedSocket()
        let client = try await socket.connect()
        let frame = #"{"type":"message","dataType":"text","data":"\#(String(repeating: "x", count: 1 << 20))"}"#
        for _ in 0..<33 { socket.receive(frame) }
        try await socket.settle(as: 1)
        client.close()
        var reasons: [Reset.Reason?] = []
        for await event in client.events { reasons.append(event.reason) }
        XCTAssertEqual(reasons, [.moved, nil])
    }

    func testAClientFollowsAFastStreamAndItsSpeedIsPrinted() async throws {
        let socket = ScriptedSocket()
        let client = try await socket.connect()
        let events = client.events
        let began = Date()
        for burst in stride(from: 0, to: 50_000, by: 5000) {
            for number in burst..<burst + 5000 {
                let place = #""sequenceId":\#(number + 1),"position":"\#(number).r0VsQ3qkDYeFgRz0iYhT1w""#
                socket.receive(#"{"type":"message","group":"fast",\#(place),"dataType":"json","data":\#(number)}"#)
            }
            for number in burst..<burst + 5000 {
                let event = await events.next()
                guard event?.data == .json("\(number)") else { return XCTFail("message \(number) is missing") }
            }
        }
        print("\(Int(50_000 / Date().timeIntervalSince(began))) messages a second, without a socket")
    }
}
