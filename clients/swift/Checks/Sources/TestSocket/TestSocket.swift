// The socket of the checks: Apple's on its systems, and a small one on Linux, where Foundation's splits messages and changes
// close codes. The small one has no TLS, takes only IPv4 addresses, and does not verify the node's handshake.

import Foundation
import Posthorn

#if canImport(Darwin)
    public let openTestSocket: OpenSocket = URLSessionSocket.opener()
#else
    public let openTestSocket: OpenSocket = { LinuxSocket($0, onEvent: $1) }

    private final class LinuxSocket: WebSocket {
        private enum Opcode: UInt8 {
            case continuation = 0
            case text = 1
            case binary = 2
            case close = 8
            case ping = 9
            case pong = 10
        }

        private struct Failure: Error {
            let reason: String
        }

        private let descriptor = socket(AF_INET, Int32(SOCK_STREAM.rawValue), 0)
        /// Is suspended during the handshake, so that frames wait.
        private let writer = DispatchQueue(label: "socket")

        init(_ handshake: Handshake, onEvent: @escaping @Sendable (SocketEvent) -> Void) {
            writer.suspend()
            Thread.detachNewThread { [self] in
                do {
                    try open(handshake)
                    onEvent(try readMessages(bytesMax: handshake.frameBytesMax, onEvent: onEvent))
                } catch {
                    onEvent(.closed(code: 1006, reason: (error as? Failure)?.reason ?? ""))
                }
            }
        }

        deinit {
            Glibc.close(descriptor)
        }

        func send(_ text: String) {
            writeFrame(.text, Array(text.utf8))
        }

        func close(_ code: CloseCode) {
            writeClose(code.rawValue)
            DispatchQueue.global().asyncAfter(deadline: .now() + 1) { shutdown(self.descriptor, Int32(SHUT_RDWR)) }
        }

        private func open(_ handshake: Handshake) throws {
            defer { writer.resume() }
            let url = handshake.url
            var address = sockaddr_in()
            address.sin_family = sa_family_t(AF_INET)
            address.sin_port = UInt16(url.port ?? 80).bigEndian
            guard url.scheme == "ws", inet_pton(AF_INET, url.host ?? "", &address.sin_addr) == 1 else {
                throw Failure(reason: "the URL needs ws: and an IPv4 address")
            }
            var enabled: Int32 = 1
            setsockopt(descriptor, Int32(IPPROTO_TCP), TCP_NODELAY, &enabled, 4)
            let result = withUnsafeBytes(of: address) {
                connect(descriptor, $0.bindMemory(to: sockaddr.self).baseAddress, socklen_t($0.count))
            }
            guard result == 0 else { throw Failure(reason: "cannot connect") }
            let lines = [
                "GET \(url.path(percentEncoded: true))?\(url.query(percentEncoded: true) ?? "") HTTP/1.1",
                "Host: \(url.host ?? ""):\(url.port ?? 80)",
                "Connection: Upgrade",
                "Upgrade: websocket",
                "Sec-WebSocket-Version: 13",
                "Sec-WebSocket-Key: \(Data((0..<16).map { _ in UInt8.random(in: 0...255) }).base64EncodedString())",
                "Sec-WebSocket-Protocol: \(handshake.protocols.joined(separator: ", "))",
            ]
            write(Array((lines.joined(separator: "\r\n") + "\r\n\r\n").utf8))
            var head: [UInt8] = []
            while !head.suffix(4).elementsEqual("\r\n\r\n".utf8) { head += try read(1) }
            guard head.starts(with: "HTTP/1.1 101".utf8) else {
                shutdown(descriptor, Int32(SHUT_RDWR))
                throw Failure(reason: String(decoding: head.prefix(12), as: UTF8.self))
            }
        }

        /// Returns the last event.
        private func readMessages(bytesMax: Int, onEvent: (SocketEvent) -> Void) throws -> SocketEvent {
            var message: [UInt8] = []
            while true {
                let head = try read(2)
                guard let opcode = Opcode(rawValue: head[0] & 0x7f), head[1] < 128 else { throw Failure(reason: "invalid frame") }
                let length = head[1] < 126 ? UInt64(head[1]) : number(try read(head[1] == 126 ? 2 : 8))
                let isControl = opcode.rawValue >= Opcode.close.rawValue
                guard length <= (isControl ? 125 : bytesMax - message.count) else { return .tooLarge }
                let payload = try read(Int(length))
                switch opcode {
                case .binary: return .notText
                case .ping: writeFrame(.pong, payload)
                case .pong: break
                case .close:
                    let code = payload.count < 2 ? 1005 : Int(number(payload.prefix(2)))
                    writeClose(code == 1005 ? 1000 : code)
                    return .closed(code: code, reason: String(decoding: payload.dropFirst(2), as: UTF8.self))
                case .text, .continuation:
                    message += payload
                    if head[0] < 128 { continue }
                    guard let text = String(validating: message, as: UTF8.self) else { return .notText }
                    onEvent(.text(text))
                    message = []
                }
            }
        }

        private func number(_ bytes: some Sequence<UInt8>) -> UInt64 {
            bytes.reduce(0) { $0 << 8 | UInt64($1) }
        }

        private func read(_ count: Int) throws -> [UInt8] {
            var bytes = [UInt8](repeating: 0, count: count)
            var filled = 0
            while filled < count {
                let got = bytes[filled...].withUnsafeMutableBytes { recv(descriptor, $0.baseAddress, $0.count, 0) }
                guard got > 0 || (got < 0 && errno == EINTR) else { throw Failure(reason: "") }
                filled += max(got, 0)
            }
            return bytes
        }

        /// No frame can follow it.
        private func writeClose(_ code: Int) {
            writeFrame(.close, [UInt8(code >> 8), UInt8(code & 255)])
            writer.async { shutdown(self.descriptor, Int32(SHUT_WR)) }
        }

        private func writeFrame(_ opcode: Opcode, _ payload: [UInt8]) {
            let count = payload.count
            let wide = withUnsafeBytes(of: UInt64(count).bigEndian, Array.init)
            let length: [UInt8] = count < 126 ? [128 | UInt8(count)] : count < 65536 ? [254] + wide.suffix(2) : [255] + wide
            let mask = withUnsafeBytes(of: UInt32.random(in: 0...UInt32.max), Array.init)
            let masked = payload.indices.map { payload[$0] ^ mask[$0 % 4] }
            let head: [UInt8] = [128 | opcode.rawValue] + length + mask
            writer.async { self.write(head + masked) }
        }

        /// The reader reports a failure.
        private func write(_ bytes: [UInt8]) {
            var rest = bytes[...]
            while !rest.isEmpty {
                let sent = rest.withUnsafeBytes { Glibc.send(descriptor, $0.baseAddress, $0.count, Int32(MSG_NOSIGNAL)) }
                if sent < 0 && errno != EINTR { return }
                rest = rest.dropFirst(max(sent, 0))
            }
        }
    }
#endif
