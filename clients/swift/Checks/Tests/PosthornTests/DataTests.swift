// The library's own JSON, Swift's strings, and invalid arguments.

import Foundation
import Posthorn
import XCTest

final class DataTests: XCTestCase {
    private let valid = [
        "0", "-0.5e+10", "1E3", "true", "[]", "{}", #"[ 1 , { "a" : [ null ] , "" : { } } ]"#, #""\"\\\/\b\f\n\r\t\u00fc\ud83d\ude00""#,
    ]
    private let invalid = [
        "", "01", "-", "1.", "1e", "+1", "nul", "[1,]", "[1 2]", "[}", "{1:1}", #"{"a"}"#, #"{"a":1,}"#, #""\x""#, #""\u12""#,
        #""\u+123""#, "\"\n\"", "\"", #"1,"group":"other""#, "[]]",
    ]

    func testOnlyValidJSONIsSent() async throws {
        let client = try Node.connect { $0.onError = { _ in } }
        let group = Node.newGroup()
        let events = await client.follow(group)
        for text in invalid {
            let error = await failure { try await client.sendToGroup(group, .json(text)).value }
            XCTAssertEqual(error?.code, .notSent, text)
        }
        for text in valid { try await client.sendToGroup(group, .json(text)).value }
        try await until { events.all.map(\.data) == valid.map(Payload.json) }
        client.close()
    }

    func testEscapesAreRead() async throws {
        let socket = ScriptedSocket()
        let client = try await socket.connect()
        socket.receive(#"{"type":"message","dataType":"text","data":"ü\"\\\/\b\f\n\r\t\u0000\ud83d\ude00\ud83d."}"#)
        let event = await client.events.next()
        XCTAssertEqual(event?.data, "ü\"\\/\u{8}\u{c}\n\r\t\0😀\u{fffd}.")
    }

    func testNoChangeOfOneByteInAFrameCrashesTheClient() async throws {
        let frames = [
            #"{"type":"message","sequenceId":1,"bytes":1e99,"key":"\u00fc","dataType":"binary","data":"AP8="}"#,
            #"{"type":"message","notice":"online","data":{"group":"g","users":["a"],"count":1,"userData":{"a":{"b":"c"}}}}"#,
            #"{"type":"system","event":"tokenRefreshed","expiresIn":9e999,"sequenceId":9223372036854775807}"#,
        ]
        for frame in frames.map({ Array($0.utf8) }) {
            for index in frame.indices {
                for replacement in ["", "\"", "\\", "[", "}", "-", "9"] {
                    let socket = ScriptedSocket()
                    let client = try await socket.connect()
                    var changed = frame
                    changed.replaceSubrange(index...index, with: replacement.utf8)
                    socket.receive(String(decoding: changed, as: UTF8.self))
                    client.close()
                    for await _ in client.events {}
                    XCTAssertNil(client.status.cause)
                }
            }
        }
    }

    func testDecodingDeeplyNestedDataThrows() async throws {
        let socket = ScriptedSocket()
        let client = try await socket.connect()
        let deep = String(repeating: "[", count: 100_000) + String(repeating: "]", count: 100_000)
        socket.receive(#"{"type":"message","dataType":"json","data":\#(deep)}"#)
        let event = await client.events.next()
        XCTAssertEqual(event?.data, .json(deep))
        XCTAssertThrowsError(try event?.data?.decode([Int].self))
    }

    func testNamesThatSwiftCountsAsEqualStayApart() async throws {
        let client = try Node.connect()
        let prefix = Node.newGroup()
        let names = ["\u{e9}", "e\u{301}"]
        let joins = await [client.follow(prefix + names[0]), client.follow(prefix + names[1])]
        let values = "latest-values-\(UUID())"
        let fleet = await client.follow(values)
        for (number, name) in names.enumerated() {
            try await client.sendToGroup(prefix + name, .json("\(number)")).value
            try await Node.call("Publish", values, ["key": name, "text": "\(number)"])
        }
        try await until { joins.map { $0.all.map(\.data) } == [[.json("0")], [.json("1")]] }
        try await until { if case .values(let all) = fleet.all.last { names.map { all[$0] } == ["0", "1"] } else { false } }
        client.close()
    }

    func testInvalidArgumentsAreRejected() async throws {
        for text in ["ftp://127.0.0.1/", "nowhere", "ws:"] {
            XCTAssertThrowsError(try Client(url: XCTUnwrap(URL(string: text)))) { XCTAssert($0 is InvalidArgument, text) }
        }
        XCTAssertThrowsError(try Node.connect { $0.patience = .nan })
        XCTAssertThrowsError(try Node.connect { $0.frameBytesMax = 0 })
        let client = try Node.connect {
            $0.pingAfter = .infinity
            $0.frameBytesMax = .max
        }
        for timeout in [-1, Double.nan] {
            let error = await failure { try await client.request("echo", options: RequestOptions(timeout: timeout)) }
            XCTAssertEqual(error?.code, .notSent)
        }
        let reply = try await client.request("echo", "in time", options: RequestOptions(timeout: .infinity))
        XCTAssertEqual(reply, "in time")
    }
}
