// The frames that a node sends. A frame is read completely before it changes anything.

import Foundation

struct Frame {
    enum Body {
        case connected(Connected)
        case item(Item)
        case answer(Answer)
        case resumed(Resumed)
        case tokenRefreshed(expiresIn: TimeInterval?)
        case tokenRejected(NodeError)
        case pong
        /// A later release may have further types.
        case other
    }

    let body: Body
    let sequenceId: Int?
    /// A backend waits for the acknowledgement.
    let wantsAck: Bool
    /// The size of the next frame.
    let nextBytes: Double?

    init(_ text: String) throws {
        let members = try JSON.parse(text).members()
        sequenceId = try members["sequenceId"]?.integer()
        wantsAck = members["wantsAck"]?.isTrue ?? false
        nextBytes = try members["bytes"]?.number()
        body =
            switch try members.required("type").string() {
            case "message": .item(try Item(members))
            case "ack", "invokeResponse": .answer(try Answer(members))
            case "resumed": .resumed(try Resumed(members))
            case "system": try Self.system(members)
            case "pong": .pong
            default: .other
            }
    }

    private static func system(_ members: [String: JSON]) throws -> Body {
        switch try members["event"]?.string() {
        case "connected": .connected(try Connected(members))
        case "tokenRefreshed": .tokenRefreshed(expiresIn: try members["expiresIn"]?.number())
        case "tokenRejected": .tokenRejected(try NodeError(members.required("error")))
        default: .other
        }
    }
}

/// A message, or a notice about a group or about the user's history.
struct Item {
    enum Content {
        case message(Message)
        case joined
        case left
        case reset(Reset.Reason)
        /// The node begins to send all values.
        case snapshot
        /// The node has sent all values.
        case synced
        /// Without a list if the node does not know it.
        case online(Online?)
        case other
    }

    let group: Name?
    let position: String?
    var content: Content
    /// Set if the acknowledgement waits for the application.
    var onHandled: (@Sendable () -> Void)?

    fileprivate init(_ members: [String: JSON]) throws {
        position = try members["position"]?.string()
        if let position { try checkPosition(position, named: "position") }
        guard let notice = try members["notice"]?.string() else {
            let message = try Self.message(members, position: position)
            group = message.group.map(Name.init)
            content = .message(message)
            return
        }
        let data = try members.required("data").members()
        group = try (data["group"]?.string()).map(Name.init)
        content = try Self.notice(notice, data, group: group?.text)
    }

    private static func message(_ members: [String: JSON], position: String?) throws -> Message {
        try Message(
            data: members.payload() ?? .json("null"),
            dataType: members["dataType"]?.string(),
            group: members["group"]?.string(),
            fromUserId: members["fromUserId"]?.string(),
            event: members["event"]?.string(),
            position: position,
            isLast: members["isLast"]?.isTrue ?? false,
            key: members["key"]?.string(),
            isRemoved: members["removed"]?.isTrue ?? false
        )
    }

    private static func notice(_ notice: String, _ data: [String: JSON], group: String?) throws -> Content {
        switch notice {
        case "joined": return .joined
        case "left": return .left
        case "synced": return .synced
        case "online_unknown": return .online(nil)
        case "reset":
            let reason = try data.required("reason").string()
            return reason == "snapshot" ? .snapshot : .reset(Reset.Reason(rawValue: reason))
        case "online":
            let users = try data.required("users").strings()
            let userData = try data["userData"]?.members().mapValues { try $0.members().mapValues { try $0.string() } }
            return .online(Online(group: group, users: users, count: try data.required("count").integer(), userData: userData))
        default: return .other
        }
    }
}

/// The first frame of a connection.
struct Connected {
    let connectionId: String
    let reconnectionToken: String
    let userId: Name?
    let expiresIn: TimeInterval?
    /// The groups that the connection begins with.
    let groups: [Name]

    fileprivate init(_ members: [String: JSON]) throws {
        connectionId = try members.required("connectionId").string()
        reconnectionToken = try members.required("reconnectionToken").string()
        userId = try (members["userId"]?.string()).map(Name.init)
        expiresIn = try members["expiresIn"]?.number()
        groups = try members["groups"]?.strings().map(Name.init) ?? []
    }
}

struct Answer {
    let id: Int?
    let error: NodeError?
    /// Only if a backend has answered a request with 4xx.
    let status: Int?
    let data: Payload?

    fileprivate init(_ members: [String: JSON]) throws {
        id = try members["ackId"]?.integer() ?? (members["invocationId"]?.string()).flatMap { Int($0) }
        let error = try members["error"].map(NodeError.init)
        // An earlier attempt has succeeded.
        self.error = error?.name == "Duplicate" ? nil : error
        status = try members["status"]?.integer()
        data = try members.payload()
    }
}

/// The node's list of the frames that it still works on.
struct Resumed {
    let id: Int
    let open: [String]
    let failovers: Int

    fileprivate init(_ members: [String: JSON]) throws {
        id = try members.required("ackId").integer()
        open = try members.required("open").strings()
        failovers = try members.required("failovers").integer()
    }
}

struct NodeError {
    let name: String
    let message: String
    let isInterrupted: Bool

    /// Whether a request that has failed with this error may succeed later.
    var isTemporary: Bool { name == "TooManyRequests" || name == "InternalServerError" }

    fileprivate init(_ json: JSON) throws {
        let members = try json.members()
        name = try members.required("name").string()
        message = try members["message"]?.string() ?? ""
        isInterrupted = members["interrupted"]?.isTrue ?? false
    }
}

extension [String: JSON] {
    func required(_ name: String) throws -> JSON {
        guard let member = self[name] else { throw Malformed(description: "\(name) is missing") }
        return member
    }

    fileprivate func payload() throws -> Payload? {
        guard let data = self["data"] else { return nil }
        switch try self["dataType"]?.string() {
        case "text": return .text(try data.string())
        case "binary", "protobuf":
            guard let bytes = Data(base64Encoded: try data.string()) else { throw Malformed(description: "data must be Base64") }
            return .bytes(bytes)
        default: return .json(data.text)
        }
    }
}
