// One group, or the user: its position, its joins, and the way of its messages to the application.
//
// Invariants:
//
// * The joins of a group share one membership. Without joins, the client's own sequence gets the messages.
// * Messages wait between a leave and its answer. They are passed on if the client stays a member, for example by its token.

final class Topic {
    /// The parts that all topics of a client share.
    final class Context {
        let changes: Changes
        let events: Mailbox
        let executor: Executor
        /// The number of marks so far.
        var marks = 0

        init(changes: Changes, events: Mailbox, executor: Executor) {
            self.changes = changes
            self.events = events
            self.executor = executor
        }
    }

    /// The membership on this connection.
    private enum Phase {
        case outside
        /// The node may have got a join.
        case asked
        case joined
        case leaving
    }

    /// Beyond this many waiting messages, the application gets a reset instead.
    private static let heldMax = 10_000

    let group: Name?
    /// The position of an earlier process. It counts until there is another.
    var stored: String?
    /// Greater for a topic that was used later.
    var lastUse = 0
    private(set) var position: String?
    private let context: Context
    private var joins: [Join] = []
    /// The mailbox of the join whose leave is on its way.
    private var abandoned: Mailbox?
    private var held: [Item] = []
    /// The node has reported the end of the membership since the last change was sent.
    private var hasLeft = false
    private var phase = Phase.outside
    private weak var change: Change?
    private var last: Int?
    private var online: Online?
    private var values: LatestValues?
    /// The client has been a member, on any connection.
    private var hasBegun = false
    private var hasMessages = false
    /// The node has shown that this connection is a member.
    private var isHeard = false
    private var wasHeard = false
    /// The client is a member without a join, for example by its token. So the position outlasts the joins.
    private(set) var isGiven = false
    /// The joins are owed a reset, once the client is a member again.
    private var hasGap = false

    init(group: Name?, context: Context) {
        self.group = group
        self.context = context
    }

    var isInUse: Bool { !joins.isEmpty || phase == .leaving }

    /// The place at which the messages continue. A join with `last` has chosen its own beginning.
    var start: String? { position ?? (last == nil ? stored : nil) }

    /// A new process has no values, so it needs all of them again.
    var positionToStore: String? { values == nil ? position ?? stored : nil }

    /// Whether the client's own sequence got messages on the last connection that no history keeps.
    var hasOwnGap: Bool { wasHeard && isGiven && position == nil && joins.isEmpty }

    var mailboxes: [Mailbox] { joins.map(\.mailbox) + [abandoned].compactMap { $0 } }

    func join(_ join: Join) {
        if phase == .leaving { joins.append(join) } else { admit(join) }
    }

    func leave(_ join: Join) {
        guard let index = joins.firstIndex(where: { $0 === join }) else { return }
        joins.remove(at: index).end()
        if !joins.isEmpty || phase == .leaving { return }
        if phase == .outside { return end() }
        phase = .leaving
        hasGap = false
        abandoned = join.mailbox
        submit(members: { #""type":"leaveGroup""# }, onAnswer: onLeaveAnswered)
    }

    func onItem(_ item: Item) {
        if case .left = item.content { return onRemoved() }
        isHeard = true
        if phase == .leaving { return hold(item) }
        // Messages can overtake the answer to the join.
        tellGap()
        let isElsewhere = start != nil && start != item.position
        context.marks += 1
        let mark = Mark(group: group, positionBefore: positionToStore, number: context.marks, onHandled: item.onHandled)
        position = item.position ?? position
        hasBegun = true
        isGiven = isGiven || phase == .outside
        keepValue(of: item)
        switch item.content {
        case .message(let message):
            hasMessages = true
            tell(.message(message), mark: mark)
        case .online(let list):
            online = list
            if let list { tell(.online(list)) }
        case .reset(let reason): tell(reset(reason), mark: mark)
        case .joined where isElsewhere: tell(reset(.moved), mark: mark)
        case .joined, .left, .snapshot, .synced, .other: break
        }
    }

    /// The connection is over, and its memberships with it.
    func onEnded() {
        context.changes.cancel(change)
        online = nil
        held = []
        if phase == .leaving { onLeft() }
        phase = .outside
        wasHeard = isHeard
        isHeard = false
    }

    /// The positions of another user say nothing about this one. `isListed`: the connection begins as a member.
    func onConnected(isOtherUser: Bool, isListed: Bool) {
        isGiven = isGiven || isListed
        isHeard = isHeard || isListed
        hasGap = hasGap || (hasBegun && (isOtherUser || position == nil) && !joins.isEmpty)
        if isOtherUser {
            position = nil
            stored = nil
            values?.all = [:]
            values?.show()
        }
        if !joins.isEmpty { return ask() }
        if wasHeard && isGiven && !isListed { tellRemoved() }
    }

    /// Ends all joins. With an error, it tells them why.
    func end(_ error: PosthornError? = nil) {
        context.changes.cancel(change)
        for join in joins { join.end(error) }
        joins = []
        forget()
    }

    private func hold(_ item: Item) {
        held.append(item)
        if held.count <= Self.heldMax { return }
        for dropped in held { keepValue(of: dropped) }
        var reset = item
        reset.content = .reset(.moved)
        held = [reset]
    }

    private func keepValue(of item: Item) {
        switch item.content {
        case .message(let message):
            if let key = message.key { useValues().set(Name(key), to: message.isRemoved ? nil : message.data) }
        case .snapshot: useValues().beginSnapshot()
        case .synced: useValues().endSnapshot()
        case .joined, .left, .reset, .online, .other: break
        }
    }

    private func useValues() -> LatestValues {
        let used = values ?? LatestValues(executor: context.executor) { [weak self] in self?.tellValues() }
        values = used
        return used
    }

    private func tellValues() {
        guard let values, phase != .leaving else { return }
        tell(.values(Values(group: group?.text, isComplete: values.isComplete, all: values.all)))
    }

    /// While a change is on its way, its answer decides.
    private func onRemoved() {
        hasLeft = true
        isGiven = false
        isHeard = false
        held = []
        let hadJoins = isInUse
        if hadJoins && phase != .joined { return }
        end(PosthornError(.rejected, "the backend has removed the client from \(group?.text ?? "")", reason: .name("Removed")))
        if !hadJoins { tellRemoved() }
    }

    private func tellRemoved() {
        if let group { tell(.removed(group: group.text)) }
    }

    /// Only the first join chooses where the messages begin. The others are told if they have asked for more.
    private func admit(_ join: Join) {
        let isFirst = joins.isEmpty
        if isFirst && position == nil {
            position = join.after
            last = join.last
        }
        let replayed = hasMessages ? 0 : last ?? 0
        let isMoved = join.after.map { $0 != position } ?? ((join.last ?? 0) > replayed)
        joins.append(join)
        if isFirst { ask() }
        if phase == .joined { join.isJoined.settle(true) }
        if isMoved { join.mailbox.put(reset(.moved), mark: nil) }
        if let online { join.mailbox.put(.online(online), mark: nil) }
        values?.show()
    }

    private func onLeaveAnswered(_ error: NodeError?) {
        let items = error != nil || hasLeft ? held : []
        held = []
        // A client that may not leave stays a member.
        isHeard = isHeard && error != nil
        isGiven = isHeard
        onLeft()
        for item in items { onItem(item) }
    }

    private func onLeft() {
        let waiting = joins
        joins = []
        forget()
        for join in waiting { admit(join) }
        values?.show()
    }

    private func ask() {
        var after: String?
        submit { [self] in
            phase = .asked
            after = start
            let beginning = after.map { #","after":"\#($0)""# } ?? last.map { #","last":\#($0)"# }
            return #""type":"joinGroup""# + (beginning ?? "")
        } onAnswer: { [self] error in
            if let error { onJoinRejected(error, after: after) } else { onJoinAccepted() }
        }
    }

    private func onJoinAccepted() {
        if hasLeft {
            // The removal may have come after the join.
            hasGap = hasGap || (hasMessages && position == nil)
            return ask()
        }
        phase = .joined
        hasBegun = true
        for join in joins { join.isJoined.settle(true) }
        tellGap()
    }

    private func onJoinRejected(_ error: NodeError, after: String?) {
        guard error.name == "BadRequest", after != nil, hasBegun || after == stored else {
            isGiven = isHeard
            return end(PosthornError(.rejected, "join \(group?.text ?? ""): \(error.message)", reason: .name(error.name)))
        }
        // The group no longer has a history.
        position = nil
        stored = nil
        last = nil
        hasGap = true
        ask()
    }

    private func tellGap() {
        guard hasGap else { return }
        hasGap = false
        tell(reset(.reconnected))
    }

    /// Replaces the change in progress.
    private func submit(members: @escaping () -> String, onAnswer: @escaping (NodeError?) -> Void) {
        let name = JSON.quote(group?.text ?? "")
        let next = Change(members: { #"\#(members()),"group":\#(name)"# }, onAnswer: onAnswer)
        context.changes.cancel(change)
        hasLeft = false
        change = next
        context.changes.add(next)
    }

    private func forget() {
        phase = .outside
        hasGap = false
        abandoned = nil
        if isGiven { return }
        // A view may join and leave before it gets anything.
        if hasBegun { stored = nil }
        position = nil
        last = nil
        online = nil
        values = nil
        hasBegun = false
        hasMessages = false
    }

    private func reset(_ reason: Reset.Reason) -> Event {
        .reset(Reset(group: group?.text, reason: reason))
    }

    private func tell(_ event: Event, mark: Mark? = nil) {
        if joins.isEmpty { context.events.put(event, mark: mark) }
        for join in joins { join.mailbox.put(event, mark: mark) }
    }
}
