// The names in frames. A node closes the connection for an invalid name or position, so the client checks them first.

/// A group, user or key. Two are equal if their bytes are, as for a node. Equal strings may be composed in different ways.
struct Name: Hashable, Sendable {
    let text: String

    init(_ text: String) {
        self.text = text
    }

    static func == (one: Name, other: Name) -> Bool {
        one.text.utf8.elementsEqual(other.text.utf8)
    }
}

func checkGroup(_ group: String) throws {
    let scalars = group.unicodeScalars
    let isValid = scalars.count <= 1024 && !scalars.allSatisfy(\.properties.isWhitespace)
    try check(isValid, "a group must have 1 to 1024 characters", group)
}

func checkEvent(_ event: String) throws {
    let bytes = event.utf8
    let isValid = bytes.count <= 128 && bytes.first?.isLetter == true && bytes.allSatisfy { $0.isWord || $0 == UInt8(ascii: ".") }
    try check(isValid, "an event must be a letter and up to 127 of a-z, A-Z, 0-9 and _.-", event)
}

/// A position is a number, a dot, and 16 bytes in Base64 for URLs.
func checkPosition(_ position: String, named name: String) throws {
    let number = position.utf8.prefix(while: \.isDigit)
    let rest = position.utf8.dropFirst(number.count)
    let hasShape = (1...18).contains(number.count) && rest.count == 23 && rest.first == UInt8(ascii: ".")
    let isValid = hasShape && rest.dropFirst().allSatisfy(\.isWord) && "AQgw".utf8.contains(rest.last ?? 0)
    try check(isValid, "\(name) must be the position of a message", position)
}

/// Leaves only characters that are valid both in a query and in a subprotocol.
func percentEncoded(_ text: String) -> String {
    var bytes: [UInt8] = []
    for byte in text.utf8 {
        if byte.isWord || byte == UInt8(ascii: ".") {
            bytes.append(byte)
        } else {
            bytes += "%\(String(byte >> 4, radix: 16))\(String(byte & 15, radix: 16))".uppercased().utf8
        }
    }
    return String(decoding: bytes, as: UTF8.self)
}

extension UInt8 {
    var isDigit: Bool { (UInt8(ascii: "0")...UInt8(ascii: "9")).contains(self) }

    fileprivate var isLetter: Bool { (UInt8(ascii: "a")...UInt8(ascii: "z")).contains(self | 0x20) }

    fileprivate var isWord: Bool { isLetter || isDigit || self == UInt8(ascii: "_") || self == UInt8(ascii: "-") }
}
