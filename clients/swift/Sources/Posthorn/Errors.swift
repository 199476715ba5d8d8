// The library's errors.

import Foundation

public struct PosthornError: LocalizedError, CustomStringConvertible, Equatable, Sendable {
    public enum Code: String, Sendable {
        /// The request has not reached a node. It is safe to repeat it.
        case notSent = "not sent"
        /// The node has not performed the request, or the backend has answered with a status of 4xx.
        case rejected
        /// The request may have been performed.
        case outcomeUnknown = "outcome unknown"
        /// The client has lost its socket, or could not open one.
        case disconnected
    }

    public enum Reason: Equatable, Sendable {
        /// The node's or the library's name for the error, such as `Forbidden`.
        case name(String)
        /// The status of your backend's reply.
        case status(Int)
        case closeCode(Int)
    }

    public let code: Code
    public let reason: Reason?
    /// The reply of a backend that has rejected a request.
    public let data: Payload?
    public let description: String

    public var errorDescription: String? { description }

    init(_ code: Code, _ message: String, reason: Reason? = nil, data: Payload? = nil) {
        self.code = code
        self.reason = reason
        self.data = data
        description = "\(code.rawValue): \(message)"
    }
}

/// A mistake in the application's use of the library.
public struct InvalidArgument: LocalizedError, CustomStringConvertible, Sendable {
    public let description: String

    public var errorDescription: String? { description }
}

func check(_ isValid: Bool, _ rule: String, _ value: @autoclosure () -> Any) throws {
    if !isValid { throw InvalidArgument(description: "\(rule), not \(String(reflecting: value()).prefix(100))") }
}
