// The socket that the client needs. `URLSessionSocket` is the usual one.

import Foundation

/// Begins a handshake. The socket passes its events to the function, one at a time and in order, from any thread.
public typealias OpenSocket = @Sendable (Handshake, @escaping @Sendable (SocketEvent) -> Void) -> any WebSocket

/// No method may block.
public protocol WebSocket: Sendable {
    /// Sends text frames in the order of the calls. The first call comes before the handshake is complete.
    func send(_ text: String)
    /// Sends the frames that still wait, and a Close frame. It releases the socket soon, even if the node does not answer.
    /// The client calls it once for each socket, also after the event `closed`.
    func close(_ code: CloseCode)
}

public struct Handshake: Sendable {
    public let url: URL
    /// The values of the header `Sec-WebSocket-Protocol`. One of them has the token.
    public let protocols: [String]
    public let frameBytesMax: Int
}

public enum SocketEvent: Sendable {
    case text(String)
    /// A message that is binary, or not UTF-8.
    case notText
    /// A message above `frameBytesMax`.
    case tooLarge
    /// The code is 1006 if the socket has failed without a Close frame.
    case closed(code: Int, reason: String)
}

public enum CloseCode: Int, Sendable {
    /// Ends the connection.
    case normal = 1000
    /// The connection waits for the client's return.
    case goingAway = 1001
}
