// All groups that the client has joined or heard of, and its user.

final class Topics {
    /// A connection is in at most 1,000 groups.
    private static let groupsMax = 1000

    private let context: Topic.Context
    /// Also gets the messages to the connection and to everyone.
    private let user: Topic
    private var groups: [Name: Topic] = [:]
    private var uses = 0
    /// The marks up to this number belong to an earlier user.
    private var outdatedMarks = 0

    init(context: Topic.Context) {
        self.context = context
        user = Topic(group: nil, context: context)
    }

    /// The group that was used last is last.
    var all: [Topic] { [user] + groups.values.sorted { $0.lastUse < $1.lastUse } }

    /// A URL has room for only some. Groups with joins come last, because a join names its position too.
    var positions: [String] {
        let newest = all.dropFirst().reversed()
        return ([user] + newest.filter { !$0.isInUse } + newest.filter(\.isInUse)).compactMap { $0.position ?? $0.stored }
    }

    func progress(of userId: Name?) -> Progress {
        // Groups that a connection begins with come last. The next process then prefers them for its URL.
        let groups = all.dropFirst()
        let topics = [user] + groups.filter { !$0.isGiven } + groups.filter(\.isGiven)
        let places = topics.compactMap { topic in topic.positionToStore.map { Stored.Place(group: topic.group, position: $0) } }
        let mailboxes = [context.events] + topics.flatMap(\.mailboxes)
        return Progress(received: Stored(userId: userId, places: places), mailboxes: mailboxes, outdatedMarks: outdatedMarks)
    }

    func restore(_ stored: Stored) {
        for place in stored.places { use(place.group).stored = place.position }
    }

    func join(_ join: Join) {
        use(join.group).join(join)
    }

    func leave(_ join: Join) {
        groups[join.group]?.leave(join)
    }

    /// `given` are the groups that the connection begins with.
    func onConnected(isOtherUser: Bool, given: [Name]) {
        if isOtherUser { outdatedMarks = context.marks }
        let listed = Set(given.map { use($0).group })
        for topic in all { topic.onConnected(isOtherUser: isOtherUser, isListed: topic === user || listed.contains(topic.group)) }
    }

    func onItem(_ item: Item) {
        use(item.group).onItem(item)
        guard case .reset(.closed) = item.content else { return }
        // The node no longer knows which groups' messages are missing.
        for topic in all where topic.isInUse { topic.onItem(item) }
    }

    private func use(_ group: Name?) -> Topic {
        guard let group else { return user }
        let topic = groups[group] ?? add(group)
        uses += 1
        topic.lastUse = uses
        return topic
    }

    private func add(_ group: Name) -> Topic {
        if groups.count >= Self.groupsMax { forgetOne() }
        let topic = Topic(group: group, context: context)
        groups[group] = topic
        return topic
    }

    /// Prefers a group without a position, such as one that was left.
    private func forgetOne() {
        let unused = groups.values.filter { !$0.isInUse }
        let withoutPosition = unused.filter { $0.start == nil }
        let oldest = (withoutPosition.isEmpty ? unused : withoutPosition).min { $0.lastUse < $1.lastUse }
        if let group = oldest?.group { groups[group] = nil }
    }
}
