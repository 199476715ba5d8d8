// The lines that the driver reads and writes.

import Foundation
import Posthorn

struct Command: Decodable {
    struct Options: Decodable {
        let pingAfterMs: Double?
        let patienceMs: Double?
        let frameBytesMax: Int?
        let positions: String?
        let retryHandlers: Bool?
        let last: Int?
        let after: String?
        let values: Bool?
        let `repeat`: Bool?
        let timeoutMs: Double?
        let noEcho: Bool?
        let transient: Bool?
    }

    struct Content: Decodable {
        let text: String?
        let json: Value?
        let bytes: Data?
    }

    let `do`: String
    let id: Int?
    let client: Int?
    let join: Int?
    let question: Int?
    let value: String?
    let error: String?
    let group: String?
    let name: String?
    let data: Content?
    let options: Options?

    var payload: Payload {
        data?.json.map { .json($0.json) } ?? data?.bytes.map(Payload.bytes) ?? .text(data?.text ?? "")
    }
}

/// Any JSON value.
struct Value: Decodable, Printable {
    let json: String

    init(_ members: KeyValuePairs<String, (any Printable)?>) {
        json = "{\(members.compactMap { key, value in value.map { "\"\(key)\":\($0.json)" } }.joined(separator: ","))}"
    }

    /// A line feed in JSON is only white space.
    init(json: String) {
        self.json = String(decoding: json.utf8.map { $0 == 10 ? 32 : $0 }, as: UTF8.self)
    }

    init(from decoder: any Decoder) throws {
        let container = try decoder.singleValueContainer()
        if container.decodeNil() {
            json = "null"
        } else if let text = try? container.decode(String.self) {
            json = text.json
        } else if let flag = try? container.decode(Bool.self) {
            json = flag.json
        } else if let number = try? container.decode(Double.self) {
            json = Int(exactly: number)?.json ?? "\(number)"
        } else if let list = try? container.decode([Value].self) {
            json = list.json
        } else {
            json = try container.decode([String: Value].self).json
        }
    }
}

@MainActor
func report(_ event: String, _ id: Int, _ members: KeyValuePairs<String, (any Printable)?> = [:]) {
    let rest = Value(members).json.dropFirst()
    FileHandle.standardOutput.write(Data("{\"on\":\"\(event)\",\"id\":\(id)\(rest == "}" ? "" : ",")\(rest)\n".utf8))
}

func describe(_ error: any Error) -> Value {
    guard let error = error as? PosthornError else { return Value(["message": "\(error)"]) }
    return Value(["code": error.code.rawValue, "message": "\(error)", "reason": error.reason, "data": error.data])
}

protocol Printable {
    var json: String { get }
}

extension String: Printable {
    var json: String { String(decoding: try! JSONEncoder().encode(self), as: UTF8.self) }
}

extension Int: Printable {
    var json: String { "\(self)" }
}

extension Bool: Printable {
    var json: String { "\(self)" }
}

extension Array: Printable where Element: Printable {
    var json: String { "[\(map(\.json).joined(separator: ","))]" }
}

extension Dictionary: Printable where Key == String, Value: Printable {
    var json: String { "{\(map { "\($0.key.json):\($0.value.json)" }.joined(separator: ","))}" }
}

extension Payload: Printable {
    var json: String {
        switch self {
        case .text(let text): Value(["text": text]).json
        case .json(let json): Value(["json": Value(json: json)]).json
        case .bytes(let bytes): Value(["bytes": bytes.base64EncodedString()]).json
        }
    }
}

extension PosthornError.Reason: Printable {
    var json: String {
        switch self {
        case .name(let name): name.json
        case .status(let number), .closeCode(let number): number.json
        }
    }
}
