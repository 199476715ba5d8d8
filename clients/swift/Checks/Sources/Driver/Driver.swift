// The driver of the conformance suite. See clients/conformance/README.md. It uses the library from the main actor, as an app does.

import Foundation
import Posthorn
import TestSocket

@main
@MainActor
final class Driver {
    private struct Refusal: Error, CustomStringConvertible {
        let description: String
    }

    private var clients: [Int: Client] = [:]
    private var retrying: Set<Int> = []
    private var joins: [Int: Membership] = [:]
    private var values: [Int: Values] = [:]
    private var questions: [Int: CheckedContinuation<String?, any Error>] = [:]
    private var lastQuestion = 0

    static func main() async throws {
        let driver = Driver()
        let lines = AsyncStream<String> { lines in
            Thread.detachNewThread {
                while let line = readLine() { lines.yield(line) }
                lines.finish()
            }
        }
        for await line in lines {
            let command = try JSONDecoder().decode(Command.self, from: Data(line.utf8))
            // The main actor begins these tasks in their order.
            Task { try! await driver.perform(command) }
        }
    }

    private func perform(_ command: Command) async throws {
        let id = command.id ?? 0
        let client: Client! = clients[command.client ?? 0]
        switch command.do {
        case "connect": try connect(id, command.options)
        case "answer":
            let answer: Result<String?, any Error> = command.error.map { .failure(Refusal(description: $0)) } ?? .success(command.value)
            questions.removeValue(forKey: command.question ?? 0)?.resume(with: answer)
        case "join": await join(id, client, command)
        case "leave": joins[command.join ?? 0]?.leave()
        case "values":
            let newest = values[command.join ?? 0]
            report("result", id, ["isComplete": newest?.isComplete, "values": newest?.map { Value(["key": $0.key, "data": $0.value]) }])
        case "request", "send", "sendToGroup":
            do { report("result", id, ["data": try await call(client, command)]) } catch {
                report("result", id, ["error": describe(error)])
            }
        case "pause": client.pause()
        case "resume": client.resume()
        case "networkChanged": client.networkChanged()
        case "wake": client.wake()
        case "close": client.close()
        default: throw Refusal(description: "unknown command \(command.do)")
        }
    }

    private func connect(_ id: Int, _ given: Command.Options?) throws {
        var options = Options(token: { try await self.ask(id, "token") })
        options.openSocket = openTestSocket
        options.pingAfter = given?.pingAfterMs.map { $0 / 1000 } ?? options.pingAfter
        options.patience = given?.patienceMs.map { $0 / 1000 } ?? options.patience
        options.frameBytesMax = given?.frameBytesMax ?? options.frameBytesMax
        options.positions = given?.positions
        options.onPositions = { @MainActor in report("positions", id, ["positions": $0]) }
        options.onError = { @MainActor in report("error", id, ["error": describe($0)]) }
        let client = try Client(url: { try await self.askForURL(id) }, options: options)
        clients[id] = client
        Task { [statuses = client.statuses] in
            for await status in statuses {
                let cause = status.cause.map(describe)
                report(
                    "state", id,
                    ["state": status.state.rawValue, "cause": cause, "connectionId": status.connectionId, "userId": status.userId])
            }
        }
        if given?.retryHandlers == true {
            retrying.insert(id)
            Task { await client.handle { try await store($0, for: id, client: id) } }
        } else {
            Task { for await event in client.events { pass(event, to: id) } }
        }
    }

    private func store(_ event: Event, for id: Int, client: Int) async throws {
        pass(event, to: id)
        if case .message = event { _ = try await ask(client, "store") }
    }

    private func askForURL(_ id: Int) async throws -> URL {
        guard let url = URL(string: try await ask(id, "url") ?? "") else { throw Refusal(description: "Invalid URL") }
        return url
    }

    private func ask(_ id: Int, _ what: String) async throws -> String? {
        try await withCheckedThrowingContinuation { answer in
            lastQuestion += 1
            questions[lastQuestion] = answer
            report("question", id, ["what": what, "question": lastQuestion])
        }
    }

    private func join(_ id: Int, _ client: Client, _ command: Command) async {
        // A reader of values needs all of them.
        let after = command.options?.values == true ? nil : command.options?.after
        let membership = client.join(command.group ?? "", last: command.options?.last, after: after)
        joins[id] = membership
        let joined = Task { if await membership.joined { report("joined", id) } }
        var failure: Value?
        do {
            if let clientId = command.client, retrying.contains(clientId) {
                try await client.handle(membership) { try await store($0, for: id, client: clientId) }
            } else {
                for try await event in membership { pass(event, to: id) }
            }
        } catch { failure = describe(error) }
        await joined.value
        report("ended", id, ["error": failure])
    }

    private func call(_ client: Client, _ command: Command) async throws -> Payload? {
        let name = command.name ?? ""
        var options = RequestOptions(repeats: command.options?.repeat ?? false)
        options.timeout = command.options?.timeoutMs.map { $0 / 1000 } ?? options.timeout
        var delivery: Delivery = []
        if command.options?.noEcho == true { delivery.insert(.noEcho) }
        if command.options?.transient == true { delivery.insert(.transient) }
        switch command.do {
        case "send": try await client.send(name, command.payload, options: options).value
        case "sendToGroup": try await client.sendToGroup(name, command.payload, delivery: delivery, options: options).value
        default: return try await client.request(name, command.payload, options: options)
        }
        return nil
    }

    private func pass(_ event: Event, to id: Int) {
        switch event {
        case .message(let message):
            let members: KeyValuePairs<String, (any Printable)?> = [
                "data": message.data, "dataType": message.dataType, "group": message.group, "fromUserId": message.fromUserId,
                "event": message.event, "position": message.position, "key": message.key,
                "isLast": message.isLast ? true : nil, "removed": message.isRemoved ? true : nil,
            ]
            report("message", id, members)
        case .reset(let reset): report("reset", id, ["group": reset.group, "reason": reset.reason.rawValue])
        case .online(let online):
            report("online", id, ["group": online.group, "users": online.users, "count": online.count, "userData": online.userData])
        case .values(let newest): values[id] = newest
        case .removed(let group): report("removed", id, ["group": group])
        }
    }
}
