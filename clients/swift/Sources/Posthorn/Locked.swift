// The few values that the executor shares with the application's threads.
//
// A continuation is resumed only after the lock is released, because a cancellation takes the same locks in the opposite order.

import Foundation

final class Locked<Value: Sendable>: @unchecked Sendable {
    private let lock = NSLock()
    private var value: Value

    init(_ value: Value) {
        self.value = value
    }

    func withLock<Output>(_ body: (inout Value) -> Output) -> Output {
        lock.lock()
        defer { lock.unlock() }
        return body(&value)
    }
}

/// A value that comes later. The first one counts.
final class Promise<Value: Sendable>: Sendable {
    private struct Contents {
        var value: Value?
        var waiters: [CheckedContinuation<Value, Never>] = []
    }

    private let contents = Locked(Contents())

    var value: Value {
        get async {
            await withCheckedContinuation { waiter in
                let known = contents.withLock { contents in
                    if contents.value == nil { contents.waiters.append(waiter) }
                    return contents.value
                }
                if let known { waiter.resume(returning: known) }
            }
        }
    }

    func settle(_ value: Value) {
        let waiters = contents.withLock { contents in
            contents.value = contents.value ?? value
            defer { contents.waiters = [] }
            return contents.waiters
        }
        for waiter in waiters { waiter.resume(returning: value) }
    }
}
