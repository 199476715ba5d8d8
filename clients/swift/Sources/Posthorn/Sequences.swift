// The sequences from which the application reads its events.
//
// An event counts as handled when the reader asks for the next one. So each sequence is meant for one reader at a time.

/// The client's own events. They wait until you read them, and a later loop continues where an earlier one has stopped.
/// The sequence ends after the client has closed.
public struct Events: AsyncSequence, AsyncIteratorProtocol, Sendable {
    /// Keeps the client open.
    let client: Client
    let mailbox: Mailbox

    public func makeAsyncIterator() -> Events { self }

    public func next() async -> Event? {
        await mailbox.next()
    }
}

/// The events of one join. The client leaves when your loop ends, when its task is cancelled, and when you drop the membership.
///
/// The sequence throws `PosthornError` if the join is rejected, perhaps on a later connection, or if your backend removes the
/// client. It ends without an error after `leave()`, and after the client has closed.
public final class Membership: AsyncSequence, Sendable {
    public final class Iterator: AsyncIteratorProtocol {
        private let membership: Membership

        fileprivate init(_ membership: Membership) {
            self.membership = membership
        }

        deinit {
            membership.leave()
        }

        public func next() async throws -> Event? {
            let mailbox = membership.join.mailbox
            if let event = await mailbox.next() { return event }
            membership.leave()
            if !Task.isCancelled, let error = mailbox.failure { throw error }
            return nil
        }
    }

    let join: Join
    private let onLeave: @Sendable () -> Void

    init(_ join: Join, onLeave: @escaping @Sendable () -> Void) {
        self.join = join
        self.onLeave = onLeave
    }

    deinit {
        leave()
    }

    /// True once the client is a member. False if the join has ended before that. Cancelling the wait leaves.
    public var joined: Bool {
        get async {
            await withTaskCancellationHandler {
                await join.isJoined.value
            } onCancel: {
                leave()
            }
        }
    }

    /// The sequence ends after the events that have already arrived.
    public func leave() {
        onLeave()
    }

    public func makeAsyncIterator() -> Iterator { Iterator(self) }
}
