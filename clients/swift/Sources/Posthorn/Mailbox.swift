// The events that wait for the application.
//
// Invariants:
//
// * The executor never waits for a reader. A full mailbox replaces its messages with resets.
// * An event keeps its mark until the reader asks for the next one.
// * While an event is lent to a handler, no reader gets another.

/// The place at which a new process must continue, as long as an event is not handled.
struct Mark: Sendable {
    let group: Name?
    let positionBefore: String?
    /// Grows with each mark of the client.
    let number: Int
    /// Set if a backend waits until the event is handled.
    let onHandled: (@Sendable () -> Void)?
}

final class Mailbox: Sendable {
    private struct Contents {
        var backlog = Backlog()
        /// The mark of the event that the reader is handling. Several readers have several.
        var taken: [Mark] = []
        var lent: Backlog.Entry?
        var waiters: [CheckedContinuation<Void, Never>] = []
        var hasEnded = false
        var failure: (any Error)?
        var onProgress: (@Sendable () -> Void)?
    }

    private enum Step {
        case event(Event)
        case wait
        case end
    }

    private let contents = Locked(Contents())
    private let userChanges: Locked<Int>

    init(userChanges: Locked<Int>) {
        self.userChanges = userChanges
    }

    var failure: (any Error)? { contents.withLock { $0.failure } }

    /// Whether the borrowed event was meant for an earlier user. The end of a membership still counts.
    var isLentForeign: Bool {
        guard let entry = contents.withLock({ $0.lent }) else { return false }
        if case .removed = entry.event { return false }
        return userChanges.withLock { $0 != entry.userChanges }
    }

    func put(_ event: Event, mark: Mark?) {
        let entry = Backlog.Entry(event: event, mark: mark, userChanges: userChanges.withLock { $0 })
        changeAndWake { if !$0.hasEnded { $0.backlog.append(entry) } }
    }

    /// The reader still gets the events that wait.
    func end(_ failure: (any Error)? = nil) {
        changeAndWake { contents in
            if contents.hasEnded { return }
            contents.hasEnded = true
            contents.failure = failure
        }
    }

    /// The marks of all unhandled events. If there are some, `onProgress` is called once when the reader has handled the next.
    func marks(onProgress: @escaping @Sendable () -> Void) -> [Mark] {
        contents.withLock { contents in
            let marks = contents.taken + [contents.lent?.mark].compactMap { $0 } + contents.backlog.entries.compactMap(\.mark)
            contents.onProgress = marks.isEmpty ? nil : onProgress
            return marks
        }
    }

    /// Returns nothing after the end, or if the task is cancelled.
    func next() async -> Event? {
        await next { contents, entry in if let mark = entry.mark { contents.taken.append(mark) } }
    }

    /// Like `next`, but the event stays unhandled until `settle`.
    func borrow() async -> Event? {
        await next { contents, entry in contents.lent = entry }
    }

    /// If the borrowed event is not handled, the next reader gets it.
    func settle(isHandled: Bool) {
        var callbacks: [(@Sendable () -> Void)?] = []
        changeAndWake { contents in
            guard let entry = contents.lent else { return }
            contents.lent = nil
            guard isHandled else { return contents.backlog.putBack(entry) }
            callbacks = [entry.mark?.onHandled, contents.onProgress]
            contents.onProgress = nil
        }
        for callback in callbacks { callback?() }
    }

    private func next(keep: (inout Contents, Backlog.Entry) -> Void) async -> Event? {
        finishHandling()
        while !Task.isCancelled {
            switch take(keep) {
            case .event(let event): return event
            case .wait: await waitForChange()
            case .end: return nil
            }
        }
        return nil
    }

    private func finishHandling() {
        let callbacks = contents.withLock { contents -> [(@Sendable () -> Void)?] in
            if contents.taken.isEmpty { return [] }
            let callbacks = contents.taken.map(\.onHandled) + [contents.onProgress]
            contents.taken = []
            contents.onProgress = nil
            return callbacks
        }
        for callback in callbacks { callback?() }
    }

    private func take(_ keep: (inout Contents, Backlog.Entry) -> Void) -> Step {
        contents.withLock { contents in
            if contents.lent != nil { return .wait }
            guard let entry = contents.backlog.removeFirst() else { return contents.hasEnded ? .end : .wait }
            keep(&contents, entry)
            return .event(entry.event)
        }
    }

    private func waitForChange() async {
        await withTaskCancellationHandler {
            await withCheckedContinuation { waiter in
                let waits = contents.withLock { contents in
                    let isIdle = contents.backlog.isEmpty && !contents.hasEnded
                    guard isIdle || contents.lent != nil, !Task.isCancelled else { return false }
                    contents.waiters.append(waiter)
                    return true
                }
                if !waits { waiter.resume() }
            }
        } onCancel: {
            changeAndWake { _ in }
        }
    }

    private func changeAndWake(_ change: (inout Contents) -> Void) {
        let waiters = contents.withLock { contents in
            change(&contents)
            defer { contents.waiters = [] }
            return contents.waiters
        }
        for waiter in waiters { waiter.resume() }
    }
}
