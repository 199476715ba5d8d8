// The events that the application gets, and their data.

import Foundation

public enum Event: Sendable {
    case message(Message)
    /// Messages may have been missed. Load the current state from your backend.
    case reset(Reset)
    /// Follows the messages that have changed the values of a group with `keep: latest`, at most every 30 ms.
    case values(Values)
    case online(Online)
    /// The client is no longer a member of a group that has no `join`. A join throws instead.
    case removed(group: String)
}

public struct Message: Sendable {
    /// It is `.json("null")` if the message has no data.
    public let data: Payload
    /// `json`, `text`, `binary` or `protobuf`.
    public let dataType: String?
    /// Absent in a message to the user, to the connection or to everyone.
    public let group: String?
    /// The sender, if a client has sent the message.
    public let fromUserId: String?
    /// The name that the publisher has given the message, if any.
    public let event: String?
    /// The message's place in its history, if it has one.
    public let position: String?
    /// The message ends its history.
    public let isLast: Bool
    /// The key whose value the message replaces, or removes.
    public let key: String?
    public let isRemoved: Bool
}

public enum Payload: Equatable, Sendable, ExpressibleByStringLiteral {
    case text(String)
    /// The text of a JSON value. It travels unchanged, so long numbers keep all their digits.
    case json(String)
    case bytes(Data)

    public init(stringLiteral text: String) {
        self = .text(text)
    }

    /// The value as JSON.
    public static func encoding(_ value: some Encodable, with encoder: JSONEncoder = JSONEncoder()) throws -> Payload {
        .json(String(decoding: try encoder.encode(value), as: UTF8.self))
    }

    /// Reads the payload as JSON. A text counts as a JSON string.
    public func decode<Value: Decodable>(_ type: Value.Type, with decoder: JSONDecoder = JSONDecoder()) throws -> Value {
        switch self {
        case .text(let text): try decoder.decode(type, from: Data(JSON.quote(text).utf8))
        case .json(let text): try decoder.decode(type, from: Data(text.utf8))
        case .bytes(let bytes): try decoder.decode(type, from: bytes)
        }
    }

    var byteCount: Int {
        switch self {
        case .text(let text), .json(let text): text.utf8.count
        case .bytes(let bytes): bytes.count
        }
    }
}

public struct Reset: Equatable, Sendable {
    public struct Reason: RawRepresentable, Equatable, Sendable {
        /// The client has a new connection, and these messages have no history.
        public static let reconnected = Reason(rawValue: "reconnected")
        /// The history no longer has them.
        public static let expired = Reason(rawValue: "expired")
        /// The history no longer exists.
        public static let lost = Reason(rawValue: "lost")
        /// The messages do not continue where you asked, for example because you have read too slowly.
        public static let moved = Reason(rawValue: "moved")
        /// The backend has closed the client for good before it got them.
        public static let closed = Reason(rawValue: "closed")

        public let rawValue: String

        public init(rawValue: String) {
            self.rawValue = rawValue
        }
    }

    public let group: String?
    public let reason: Reason
}

/// The latest value of each key of a group, in no order.
public struct Values: Sequence, Sendable {
    public let group: String?
    /// False while the node is still sending all values, or if a join has skipped some with `after`.
    public let isComplete: Bool
    let all: [Name: Payload]

    public var count: Int { all.count }

    public subscript(key: String) -> Payload? { all[Name(key)] }

    public func makeIterator() -> some IteratorProtocol<(key: String, value: Payload)> {
        all.lazy.map { (key: $0.key.text, value: $0.value) }.makeIterator()
    }
}

public struct Online: Sendable {
    public let group: String?
    /// The first 1,000 users that are online in the group.
    public let users: [String]
    /// The number of all of them.
    public let count: Int
    /// The stage's `presence_data` by user, if any user has some.
    public let userData: [String: [String: String]]?
}
