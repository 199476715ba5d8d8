// One call of `request`, `send` or `sendToGroup`, and its frame.

import Foundation

struct Call: Sendable {
    enum Target {
        case event(String)
        case group(String, Delivery)
    }

    let target: Target
    let data: Payload
    let options: RequestOptions
    /// Set if the application may ignore the result.
    let onFailure: (@Sendable (any Error) -> Void)?
    let result = Promise<Result<Payload?, PosthornError>>()

    /// Absent unless the call is a message to a group.
    var delivery: Delivery? {
        if case .group(_, let delivery) = target { delivery } else { nil }
    }

    /// Throws if an argument is invalid.
    func frame(id: Int) throws -> String {
        try check(options.timeout >= 0, "timeout must be a number of seconds", options.timeout)
        let key = options.repeats ? #","idempotencyKey":"\#(UUID().uuidString)""# : ""
        return try "{\(targetMembers(id: id)),\(dataMembers())\(key)}"
    }

    func settle(_ outcome: Result<Payload?, PosthornError>) {
        if case .failure(let error) = outcome { onFailure?(error) }
        result.settle(outcome)
    }

    private func targetMembers(id: Int) throws -> String {
        switch target {
        case .event(let event):
            try checkEvent(event)
            return #""type":"invoke","target":"event","invocationId":"\#(id)","event":"\#(event)""#
        case .group(let group, let delivery):
            try checkGroup(group)
            let flags = #""noEcho":\#(delivery.contains(.noEcho))"# + (delivery.contains(.transient) ? #","transient":true"# : "")
            return #""type":"sendToGroup","ackId":\#(id),"group":\#(JSON.quote(group)),\#(flags)"#
        }
    }

    private func dataMembers() throws -> String {
        switch data {
        case .text(let text): return #""dataType":"text","data":\#(JSON.quote(text))"#
        case .bytes(let bytes): return #""dataType":"binary","data":"\#(bytes.base64EncodedString())""#
        case .json(let text):
            // The subprotocol has no null.
            return try JSON.parse(text).isNull ? #""dataType":"text","data":"""# : #""dataType":"json","data":\#(text)"#
        }
    }
}
