// The latest value of each key of one group. They are kept for as long as the group's position.

final class LatestValues {
    /// Changes within this time share one event, because the next change copies the map.
    private static let batchSeconds = 0.03
    private static let keysPerSecond = 250_000.0

    var all: [Name: Payload] = [:]
    private(set) var isComplete = false
    /// While the node sends all values: the keys that it has not named yet.
    private var unnamed: Set<Name>?
    private let timer: Timer
    private let onChange: () -> Void

    init(executor: Executor, onChange: @escaping () -> Void) {
        self.onChange = onChange
        timer = Timer(executor)
    }

    func beginSnapshot() {
        unnamed = Set(all.keys)
        isComplete = false
    }

    func endSnapshot() {
        guard let gone = unnamed else { return }
        for key in gone { all[key] = nil }
        unnamed = nil
        isComplete = true
        show()
    }

    func set(_ key: Name, to value: Payload?) {
        unnamed?.remove(key)
        all[key] = value
        show()
    }

    func show() {
        if !timer.isSet { timer.set(after: Self.batchSeconds + Double(all.count) / Self.keysPerSecond, onChange) }
    }
}
