// The URL of a hub, and the parameters that the client adds to it.

import Foundation

struct HubURL: Sendable {
    private let path: String
    private let pairs: [String]

    init(_ url: URL) throws {
        let scheme = url.scheme?.lowercased() ?? ""
        // URLSession crashes on other schemes.
        try check(["ws", "wss", "http", "https"].contains(scheme), "the URL must begin with ws: or wss:", "\(scheme):")
        try check(url.host?.isEmpty == false, "the URL must have a host", "")
        let rest = url.absoluteString.dropFirst(scheme.count).prefix { $0 != "#" }
        let parts = rest.split(separator: "?", maxSplits: 1)
        path = scheme.replacingOccurrences(of: "http", with: "ws") + (parts.first ?? "")
        pairs = parts.dropFirst().flatMap { $0.split(separator: "&") }.map(String.init)
    }

    /// The positions that the application has put into the URL.
    var positions: [String] {
        let prefix = "history_after="
        let list = pairs.first { $0.hasPrefix(prefix) }?.dropFirst(prefix.count).removingPercentEncoding
        return list?.split(separator: ",").map(String.init) ?? []
    }

    /// Replaces parameters with the same names.
    func with(_ parameters: KeyValuePairs<String, String>) throws -> URL {
        let kept = pairs.filter { pair in !parameters.contains { $0.key == pair.prefix { $0 != "=" } } }
        let added = parameters.filter { !$0.value.isEmpty }.map { "\($0.key)=\(percentEncoded($0.value))" }
        guard let url = URL(string: "\(path)?\((kept + added).joined(separator: "&"))") else {
            throw InvalidArgument(description: "the URL is invalid")
        }
        return url
    }
}
