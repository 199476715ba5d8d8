// Threads, cancellation and the lifetime of clients and joins.

import Foundation
import Posthorn
import XCTest

final class ConcurrencyTests: XCTestCase {
    func testTheMessagesOfEachThreadKeepTheirOrderWhileOthersJoinAndLeave() async throws {
        let client = try Node.connect()
        let group = Node.newGroup()
        let events = await client.follow(group)
        for thread in 0..<8 {
            Thread.detachNewThread {
                for number in 0..<100 {
                    client.sendToGroup(group, .json("[\(thread),\(number)]"))
                    client.join(group).leave()
                    client.wake()
                    _ = client.status
                }
            }
        }
        try await until { events.all.count == 800 }
        let pairs = try events.all.map { try XCTUnwrap($0.data).decode([Int].self) }
        for thread in 0..<8 { XCTAssertEqual(pairs.filter { $0[0] == thread }.map { $0[1] }, Array(0..<100)) }
        client.close()
    }

    func testTheRequestsOfOneActorKeepTheirOrder() async throws {
        let socket = ScriptedSocket()
        let client = try await socket.connect()
        await MainActor.run {
            for number in 0..<6 {
                Task { @MainActor in try await client.request("r\(number)") }
                Task { @MainActor in _ = client.send("s\(number)") }
            }
        }
        let events = { socket.sent.all.compactMap { try? Payload.json($0).decode([String: String].self)["event"] } }
        try await until { events().count == 12 }
        XCTAssertEqual(events(), (0..<6).flatMap { ["r\($0)", "s\($0)"] })
        client.close()
    }

    func testACancelledRequestSaysWhetherItWasSent() async throws {
        let socket = ScriptedSocket()
        let client = try await socket.connect()
        let sent = Task { await failure { try await client.request("sent") } }
        try await until { socket.sent.all.contains { $0.contains("sent") } }
        sent.cancel()
        let early = Task {
            withUnsafeCurrentTask { $0?.cancel() }
            return await failure { try await client.request("never") }
        }
        var codes = await [sent.value?.code, early.value?.code]
        client.pause()
        let waiting = client.send("never")
        waiting.cancel()
        codes.append(await failure { try await waiting.value }?.code)
        XCTAssertEqual(codes, [.outcomeUnknown, .notSent, .notSent])
        client.resume()
        client.send("later")
        try await until { socket.sent.all.contains { $0.contains("later") } }
        XCTAssertFalse(socket.sent.all.contains { $0.contains("never") })
        client.close()
    }

    func testCancellingBreakingAndDroppingEachLeave() async throws {
        let client = try Node.connect()
        let group = Node.newGroup()
        let reader = Task { for try await _ in client.join(group) {} }
        try await until { try await Node.members(of: group) == 1 }
        reader.cancel()
        try await reader.value
        try await until { try await Node.members(of: group) == 0 }

        let kept = client.join(group)
        _ = await kept.joined
        client.sendToGroup(group, "first")
        for try await _ in kept { break }
        try await until { try await Node.members(of: group) == 0 }
        withExtendedLifetime(kept) {}

        let isJoined = await client.join(group).joined
        XCTAssertTrue(isJoined)
        try await until { try await Node.members(of: group) == 0 }
        client.close()
    }

    func testCancellingTheWaitForAJoinEndsIt() async throws {
        let client = try await ScriptedSocket().connect()
        let membership = client.join("unanswered")
        let waiting = Task { await membership.joined }
        waiting.cancel()
        let isJoined = await waiting.value
        XCTAssertFalse(isJoined)
        for try await event in membership { XCTFail("\(event)") }
    }

    func testReadersThatAreCancelledAtAnyMomentLoseNoEvent() async throws {
        let socket = ScriptedSocket()
        let client = try await socket.connect()
        let seen = Log<Payload?>()
        for number in 0..<2000 {
            let reader = Task { for await event in client.events { seen.add(event.data) } }
            socket.receive(#"{"type":"message","dataType":"json","data":\#(number)}"#)
            if number % 2 == 0 { await Task.yield() }
            reader.cancel()
            await reader.value
        }
        client.close()
        for await event in client.events { seen.add(event.data) }
        XCTAssertEqual(seen.all, (0..<2000).map { .json("\($0)") })
    }

    func testAClientThatIsNoLongerUsedClosesAndReleasesItsOptions() async throws {
        final class Witness: Sendable {}
        let group = Node.newGroup()
        weak var weakWitness: Witness?
        var membership: Membership?
        var statuses = Log<Client.Status>()
        do {
            let witness = Witness()
            weakWitness = witness
            let client = try Node.connect { options in
                options.onError = { _ in withExtendedLifetime(witness) {} }
                options.onPositions = { _ in withExtendedLifetime(witness) {} }
            }
            statuses = record(client.statuses)
            membership = client.join(group)
        }
        let isJoined = await membership?.joined
        XCTAssertEqual(isJoined, true)
        membership = nil
        try await until { statuses.all.map(\.state) == [.connecting, .open, .closed] && weakWitness == nil }
    }

    func testClosingCancelsTheFunctionForTheToken() async throws {
        let steps = Log<String>()
        let client = try Node.connect {
            $0.token = {
                steps.add("called")
                defer { steps.add("ended") }
                try await Task.sleep(for: .seconds(600))
                return nil
            }
        }
        try await until { !steps.all.isEmpty }
        client.close()
        try await until { steps.all == ["called", "ended"] }
    }
}
