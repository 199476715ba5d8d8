// The serial queue that owns all state of one client, with its timers.
//
// It is a dispatch queue and not an actor, because calls from synchronous code must keep their order.
//
// Invariants:
//
// * Types that are not `Sendable` are used only on this queue. Other threads reach them through `Confined`.
// * Deadlines count the time in which the device sleeps. Overdue timers fire before any other work.
// * The application's functions run in tasks of their own.

import Foundation

final class Executor {
    fileprivate let queue = DispatchQueue(label: "posthorn.client", autoreleaseFrequency: .workItem)
    private let source: any DispatchSourceTimer
    private var timers: [ObjectIdentifier: Timer] = [:]
    /// No timer is due before this time.
    private var nextDueAt = TimeInterval.infinity
    private var tasks: [UUID: Task<Void, Never>] = [:]

    init() {
        source = DispatchSource.makeTimerSource(queue: queue)
        source.setEventHandler { [weak self] in self?.fireTimers() }
        source.activate()
    }

    deinit {
        source.cancel()
    }

    /// Returns a function that any thread may call, and that runs `body` on the queue.
    func callback<Value: Sendable>(_ body: @escaping (Value) -> Void) -> @Sendable (Value) -> Void {
        let confined = Confined(body, to: self)
        return { value in confined.run { $0(value) } }
    }

    /// Calls a function of the application, and passes its result to the queue.
    func perform<Value: Sendable>(
        _ work: @escaping @Sendable () async throws -> Value,
        then body: @escaping (Result<Value, any Error>) -> Void
    ) {
        let id = UUID()
        let finish = callback { [weak self] (result: Result<Value, any Error>) in
            if self?.tasks.removeValue(forKey: id) != nil { body(result) }
        }
        tasks[id] = Task {
            do { finish(.success(try await work())) } catch { finish(.failure(error)) }
        }
    }

    /// Their results are ignored.
    func cancelTasks() {
        let cancelled = Array(tasks.values)
        tasks = [:]
        // Cancelling runs handlers of the application.
        Task { for task in cancelled { task.cancel() } }
    }

    fileprivate func fireOverdueTimers() {
        if nextDueAt <= now() { fireTimers() }
    }

    fileprivate func add(_ timer: Timer) {
        timers[ObjectIdentifier(timer)] = timer
        if timer.dueAt < nextDueAt { arm(timer.dueAt) }
    }

    fileprivate func remove(_ timer: Timer) {
        timers[ObjectIdentifier(timer)] = nil
    }

    private func fireTimers() {
        let time = now()
        for timer in timers.values.filter({ $0.dueAt <= time }).sorted(by: { $0.dueAt < $1.dueAt }) {
            // An earlier action may have changed this timer.
            guard timer.dueAt <= time, let action = timer.action else { continue }
            timer.clear()
            action()
        }
        arm(timers.values.map(\.dueAt).min() ?? .infinity)
    }

    private func arm(_ dueAt: TimeInterval) {
        nextDueAt = dueAt
        // Dispatch cannot express every delay.
        source.schedule(deadline: .now() + min(max(dueAt - now(), 0), 86_400))
    }
}

/// Has at most one action waiting.
final class Timer {
    fileprivate var dueAt = TimeInterval.infinity
    fileprivate var action: (() -> Void)?
    private let executor: Executor

    init(_ executor: Executor) {
        self.executor = executor
    }

    var isSet: Bool { action != nil }

    var isOverdue: Bool { isSet && dueAt <= now() }

    func set(after delay: TimeInterval, _ action: @escaping () -> Void) {
        dueAt = now() + delay
        self.action = action
        executor.add(self)
    }

    func clear() {
        action = nil
        executor.remove(self)
    }
}

/// A value that is used only on the queue of its executor.
struct Confined<Value>: @unchecked Sendable {
    private let value: Value
    private let executor: Executor

    init(_ value: Value, to executor: Executor) {
        self.value = value
        self.executor = executor
    }

    func run(_ body: @escaping @Sendable (Value) -> Void) {
        executor.queue.async {
            executor.fireOverdueTimers()
            body(value)
        }
    }
}

/// Seconds on a clock that goes on while the device sleeps, and that does not change with the date.
func now() -> TimeInterval {
    var time = timespec()
    #if canImport(Darwin)
        clock_gettime(CLOCK_MONOTONIC, &time)
    #else
        clock_gettime(CLOCK_BOOTTIME, &time)
    #endif
    return TimeInterval(time.tv_sec) + TimeInterval(time.tv_nsec) / 1e9
}

/// The time before the next attempt. It is random, because all clients of a failed node notice it at the same moment.
func backoff(failures: Int) -> TimeInterval {
    min(0.5 * pow(2, Double(failures)), 10) * .random(in: 0.25...1)
}
