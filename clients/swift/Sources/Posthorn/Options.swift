// The options of a client and of its requests.

import Foundation

public struct Options: Sendable {
    /// Returns a current token, for each new connection and each refresh. `nil` closes the client. After an error, the function is
    /// called again later.
    public var token: (@Sendable () async throws -> String?)?
    /// The last text that `onPositions` got in an earlier process. The client continues its histories there.
    public var positions: String?
    /// Gets the positions of the messages that you have handled, at most every 100 ms. Store the text. It has no secret.
    public var onPositions: (@Sendable (String) async -> Void)?
    /// Gets the errors that have no other receiver.
    public var onError: @Sendable (any Error) async -> Void = { print("posthorn: \($0)") }
    /// The silence in seconds after which the client sends a ping.
    public var pingAfter: TimeInterval = 15
    /// The time limit in seconds for the answer to a ping, for a handshake, and for your functions `token` and `url`.
    public var patience: TimeInterval = 10
    /// A larger frame from the node closes the client.
    public var frameBytesMax = 16 * 1024 * 1024
    public var openSocket: OpenSocket = URLSessionSocket.opener()

    public init(token: (@Sendable () async throws -> String?)? = nil) {
        self.token = token
    }

    func validate() throws {
        try check(pingAfter > 0 && patience > 0, "pingAfter and patience must be positive", [pingAfter, patience])
        try check(frameBytesMax > 0, "frameBytesMax must be positive", frameBytesMax)
    }
}

public struct RequestOptions: Sendable {
    /// In seconds. Includes the wait for a connection.
    public var timeout: TimeInterval
    /// Repeat the request if its node or its connection fails. Your backend gets the same idempotency key each time, and must
    /// check it.
    public var repeats: Bool

    public init(timeout: TimeInterval = 30, repeats: Bool = false) {
        self.timeout = timeout
        self.repeats = repeats
    }
}

/// The way of a message to the members of a group.
public struct Delivery: OptionSet, Sendable {
    /// Do not send the message to this connection.
    public static let noEcho = Delivery(rawValue: 1)
    /// Bypass the group's history, as for "is typing".
    public static let transient = Delivery(rawValue: 2)

    public let rawValue: Int

    public init(rawValue: Int) {
        self.rawValue = rawValue
    }
}
