// One WebSocket: it notices silence, and acknowledges messages. After it has ended, it calls nothing.

import Foundation

protocol SocketOwner: AnyObject {
    /// The greatest number that may be acknowledged.
    var acknowledgeableMax: Int { get }
    func onFrame(_ frame: Frame)
    func onLost(code: Int, reason: String)
    /// The node has sent a frame that is invalid or too large.
    func onUnusable(_ cause: PosthornError)
}

final class Socket {
    private static let unacknowledgedMax = 100
    private static let unacknowledgedBytesMax = 256 * 1024
    private static let unacknowledgedSecondsMax = 0.5
    /// A larger frame gets the time that it takes on the slowest link.
    private static let smallBytesMax = 32 * 1024
    private static let bytesPerSecondMin = 4000.0

    private let options: Options
    private let silence: Timer
    private let acknowledgement: Timer
    private weak var owner: (any SocketOwner)?
    private var socket: (any WebSocket)?
    /// Until these times, a large frame may be on its way, to the client and to the node.
    private var receivesUntil: TimeInterval = 0
    private var sendsUntil: TimeInterval = 0
    private var unansweredPings = 0
    private var isWaiting = true
    /// The number of the last frame that was passed on.
    private var sequenceId = 0
    private var acknowledgedId = 0
    private var unacknowledged = 0
    private var unacknowledgedBytes = 0

    init(_ handshake: Handshake, options: Options, executor: Executor, owner: any SocketOwner) {
        self.options = options
        self.owner = owner
        silence = Timer(executor)
        acknowledgement = Timer(executor)
        socket = options.openSocket(handshake, executor.callback { [weak self] in self?.onEvent($0) })
        // A node also rejects a return with 101, and accepts one without a frame. So only the answer proves success.
        sendPing()
        awaitAnswer()
    }

    func send(_ text: String) {
        socket?.send(text)
        guard text.utf8.count > Self.smallBytesMax else { return }
        sendsUntil = max(sendsUntil, now()) + Double(text.utf8.count) / Self.bytesPerSecondMin
        // Its answer shows that the frame has arrived.
        sendPing()
    }

    /// Finds out whether the socket still works. The time limit begins now, however late a timer has fired.
    func ping() {
        if isWaiting { return }
        sendPing()
        awaitAnswer()
    }

    func acknowledge() {
        acknowledgement.clear()
        unacknowledged = 0
        unacknowledgedBytes = 0
        let id = min(sequenceId, owner?.acknowledgeableMax ?? 0)
        // A repeated frame is acknowledged again.
        guard id > acknowledgedId || (id == sequenceId && id > 0) else { return }
        acknowledgedId = id
        send(#"{"type":"sequenceAck","sequenceId":\#(id)}"#)
    }

    /// Does not wait for the node, because that can take minutes on a dead socket.
    func end(_ code: CloseCode) {
        // A backend may wait for it.
        if code == .normal && sequenceId > acknowledgedId { acknowledge() }
        silence.clear()
        acknowledgement.clear()
        socket?.close(code)
        socket = nil
    }

    private func onEvent(_ event: SocketEvent) {
        guard socket != nil else { return }
        switch event {
        case .text(let text) where text.utf8.count <= options.frameBytesMax:
            do { onFrame(try Frame(text), bytes: text.utf8.count) } catch { reject("an invalid frame: \(error)", "InvalidFrame") }
        case .text, .tooLarge: reject("a frame above frameBytesMax", "FrameTooLarge")
        case .notText: reject("an invalid frame: it is not text", "InvalidFrame")
        case .closed(let code, let reason): owner?.onLost(code: code, reason: reason)
        }
    }

    private func reject(_ frame: String, _ name: String) {
        owner?.onUnusable(PosthornError(.disconnected, "the node has sent \(frame)", reason: .name(name)))
    }

    private func onFrame(_ frame: Frame, bytes: Int) {
        receivesUntil = frame.nextBytes.map { now() + $0 / Self.bytesPerSecondMin } ?? 0
        if case .pong = frame.body {
            unansweredPings -= 1
            if unansweredPings == 0 { sendsUntil = 0 }
        }
        isWaiting = false
        silence.set(after: options.pingAfter) { self.ping() }
        owner?.onFrame(frame)
        guard let id = frame.sequenceId, socket != nil else { return }
        sequenceId = id
        unacknowledged += 1
        unacknowledgedBytes += bytes
        if frame.wantsAck || unacknowledged >= Self.unacknowledgedMax || unacknowledgedBytes >= Self.unacknowledgedBytesMax {
            acknowledge()
        } else if unacknowledged == 1 {
            acknowledgement.set(after: Self.unacknowledgedSecondsMax) { self.acknowledge() }
        }
    }

    private func awaitAnswer() {
        isWaiting = true
        silence.set(after: options.patience) { [self] in
            if now() > max(receivesUntil, sendsUntil) {
                owner?.onLost(code: 1006, reason: "no answer in time")
                return
            }
            // Shows the node that the client is alive.
            sendPing()
            awaitAnswer()
        }
    }

    private func sendPing() {
        unansweredPings += 1
        send(#"{"type":"ping"}"#)
    }
}
