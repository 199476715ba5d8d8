//! Messages waiting to be sent to one client, in order, and the callers that wait for their
//! progress.
//!
//! Every accepted message has a *position*, counted from 1. The connection's task *takes* a message
//! from the queue, and *writes* it to the socket. If a caller wants to know that the client has
//! read it, the task then sends a Ping with the position, which the client *answers* with a Pong.
//! All this happens in order, so the progress of a message is a comparison of two positions:
//!
//! ```text
//! written <= taken <= accepted
//! answered <= pinged <= taken
//! ```
//!
//! `pinged` can be ahead of `written`. A Ping counts as sent once it has its position, which may be
//! before the messages in front of it are written.

use std::collections::VecDeque;
use std::time::Instant;

use smallvec::SmallVec;

use crate::message::websocket::Message;

/// The queue of messages for one client. `T` is a token for notifying a waiting caller of the
/// outcome.
#[derive(Debug)]
pub struct Outbox<T> {
    queue: VecDeque<QueuedMessage>,
    bytes: QueuedBytes,
    /// The position of the last message that was accepted.
    accepted: OutboxPosition,
    /// The position of the last message that was passed to the kernel.
    written: OutboxPosition,
    /// The position in the last Pong.
    answered: OutboxPosition,
    /// The callers that wait for progress. Boxed, because there are none while the client is idle.
    waiting: Option<Box<ProgressWaiters<T>>>,
}

/// The total payload sizes of the queued messages. They have only 32 bits, because every idle
/// connection stores them.
#[derive(Debug, Default)]
struct QueuedBytes {
    total: u32,
    /// The part of `total` that is not already charged to the node's memory budget.
    uncharged: u32,
}

/// An upper bound for any configured limit of bytes, so that [`QueuedBytes`] cannot overflow.
const BYTES_MAX: usize = 3 << 30;

/// The maximum number of waiting callers. It protects against a client that keeps sending, but
/// never reads or never answers a Ping.
pub const WAITERS_MAX: usize = 64 * 1024;

/// The position of a message among all that its connection has accepted.
pub type OutboxPosition = u64;

/// How far a message got. The numbers are those of the field `progress` in `cluster.proto`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub enum Progress {
    /// The message is in the outbox.
    Accepted = 0,
    /// The message was passed to the kernel.
    Written = 1,
    /// The client answered a Ping that was sent right after the message. So its WebSocket stack has
    /// read the message (RFC 6455 section 5.5.3: a Pong answers at least the newest Ping).
    Answered = 2,
}

/// Limits of an outbox. Messages beyond them are rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutboxLimits {
    pub bytes_max: usize,
    pub messages_max: usize,
}

/// The message was rejected because the client reads too slowly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutboxFull;

/// The result for a caller that is still waiting when the connection ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unfinished {
    /// The message never left the outbox.
    NotSent,
    /// The message may have reached the client.
    PerhapsSent,
}

/// A message in the outbox.
#[derive(Debug)]
struct QueuedMessage {
    message: Message,
    /// The client does not get the message after this time.
    expires_at: Option<Instant>,
}

/// The callers that wait for the progress of their messages. While there are none, this does not
/// exist: Pings are not recorded, and Pongs are ignored. With the next caller, `pinged` starts
/// again at `answered`.
#[derive(Debug)]
struct ProgressWaiters<T> {
    /// The position in the last Ping.
    pinged: OutboxPosition,
    /// The waiting callers. A caller that has given up is not removed, so [`WAITERS_MAX`] is their
    /// only limit.
    waiters: SmallVec<ProgressWaiter<T>, 1>,
}

/// A caller that waits until the message at `position` has reached `progress`.
#[derive(Debug)]
struct ProgressWaiter<T> {
    position: OutboxPosition,
    progress: Progress,
    token: T,
}

impl<T> Default for Outbox<T> {
    fn default() -> Outbox<T> {
        Outbox {
            queue: VecDeque::new(),
            bytes: QueuedBytes::default(),
            accepted: 0,
            written: 0,
            answered: 0,
            waiting: None,
        }
    }
}

impl<T> Outbox<T> {
    /// Creates an empty outbox that continues the positions of another one for the same socket.
    /// This is needed when the connection moves to another node, and the client keeps its socket.
    pub fn after(last: OutboxPosition) -> Outbox<T> {
        Outbox { accepted: last, written: last, ..Outbox::default() }
    }

    /// Whether a message of this size would be accepted.
    pub fn has_capacity(&self, limits: OutboxLimits, payload_bytes: usize) -> bool {
        // A message larger than `bytes_max` is accepted if nothing else is waiting: the maximum
        // message size is enforced elsewhere.
        let fits = self.bytes() + payload_bytes <= limits.bytes_max.min(BYTES_MAX)
            || self.queue.is_empty();
        fits && self.queue.len() < limits.messages_max
    }

    /// Adds a message if it fits into the limits, and returns its position.
    pub fn push(
        &mut self,
        limits: OutboxLimits,
        message: Message,
        expires_at: Option<Instant>,
    ) -> Result<OutboxPosition, OutboxFull> {
        if !self.has_capacity(limits, message.payload.len()) {
            return Err(OutboxFull);
        }
        Ok(self.push_always(message, expires_at))
    }

    /// Adds a message without checking the limits, and returns its position. The caller must limit
    /// such messages in another way.
    pub fn push_always(&mut self, message: Message, expires_at: Option<Instant>) -> OutboxPosition {
        self.bytes.add(&message);
        self.queue.push_back(QueuedMessage { message, expires_at });
        self.accepted += 1;
        self.accepted
    }

    /// Returns the position of the last accepted message.
    pub fn last(&self) -> OutboxPosition {
        self.accepted
    }

    /// Whether [`Outbox::wait`] may be called: either the message has already reached `progress`,
    /// or fewer than [`WAITERS_MAX`] callers wait.
    pub fn may_wait(&self, position: OutboxPosition, progress: Progress) -> bool {
        self.reached(progress) >= position
            || self.waiting.as_ref().is_none_or(|waiting| waiting.waiters.len() < WAITERS_MAX)
    }

    /// Keeps `token` until the message at `position` has reached `progress`. If it already has,
    /// returns the token at once.
    pub fn wait(&mut self, position: OutboxPosition, progress: Progress, token: T) -> Option<T> {
        if self.reached(progress) >= position {
            return Some(token);
        }
        let waiting = self.waiting.get_or_insert_with(|| {
            Box::new(ProgressWaiters { pinged: self.answered, waiters: SmallVec::new() })
        });
        waiting.waiters.push(ProgressWaiter { position, progress, token });
        None
    }

    /// Returns the next message to write, and drops expired ones. It counts as written only after
    /// [`Outbox::on_written`].
    pub fn take(&mut self, now: Instant) -> Option<Message> {
        loop {
            let QueuedMessage { message, expires_at } = self.queue.pop_front()?;
            self.bytes.remove(&message);
            if self.queue.is_empty() {
                // An idle connection should use no more memory than one that never received a
                // message.
                self.queue = VecDeque::new();
            }
            if expires_at.is_none_or(|expires_at| now < expires_at) {
                return Some(message);
            }
        }
    }

    /// Drops the first messages if they have expired.
    pub fn drop_expired(&mut self, now: Instant) {
        let has_expired = |first: &mut QueuedMessage| first.expires_at.is_some_and(|at| at <= now);
        while let Some(expired) = self.queue.pop_front_if(has_expired) {
            self.bytes.remove(&expired.message);
        }
    }

    /// Records that all messages taken so far were passed to the kernel. Returns the tokens of the
    /// callers that waited for this.
    pub fn on_written(&mut self) -> Vec<T> {
        self.written = self.taken();
        self.release()
    }

    /// Returns the position for a new Ping, if a caller waits for the Pong of a message that was
    /// taken after the last Ping. The Ping then counts as sent.
    pub fn poll_ping(&mut self) -> Option<OutboxPosition> {
        let taken = self.taken();
        let waiting = self.waiting.as_mut()?;
        let needs_ping = |waiter: &ProgressWaiter<T>| {
            waiter.progress == Progress::Answered
                && waiter.position > waiting.pinged
                && waiter.position <= taken
        };
        if !waiting.waiters.iter().any(needs_ping) {
            return None;
        }
        waiting.pinged = taken;
        Some(taken)
    }

    /// Returns the position for a Ping after the last taken message. The Ping then counts as sent.
    /// Unlike `poll_ping`, this gives a position even if no caller waits for a Pong.
    pub fn ping(&mut self) -> OutboxPosition {
        let taken = self.taken();
        if let Some(waiting) = &mut self.waiting {
            waiting.pinged = taken;
        }
        taken
    }

    /// Records a Pong with this position, and returns the tokens of the callers that waited for it.
    /// Returns `None` if no caller waits, if the position is beyond the last Ping, or if it was
    /// answered before.
    pub fn on_pong(&mut self, position: OutboxPosition) -> Option<Vec<T>> {
        if position > self.waiting.as_ref()?.pinged || position <= self.answered {
            return None;
        }
        self.answered = position;
        Some(self.release())
    }

    /// Empties the outbox, because the connection has ended. Returns the tokens of all waiting
    /// callers, and whether their messages may have been sent.
    pub fn close(&mut self) -> impl Iterator<Item = (T, Unfinished)> {
        let taken = self.taken();
        self.queue = VecDeque::new();
        self.bytes = QueuedBytes::default();
        let waiters = self.waiting.take().into_iter().flat_map(|waiting| waiting.waiters);
        waiters.map(move |waiter| {
            let sent = waiter.position <= taken;
            (waiter.token, if sent { Unfinished::PerhapsSent } else { Unfinished::NotSent })
        })
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Whether a caller waits for the progress of a message.
    pub fn has_waiters(&self) -> bool {
        self.waiting.is_some()
    }

    /// Whether neither a message nor a caller waits.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.waiting.is_none()
    }

    /// Returns the number of queued messages.
    pub fn len(&self) -> usize {
        self.queue.len()
    }

    /// Returns the total payload size of the queued messages.
    pub fn bytes(&self) -> usize {
        self.bytes.total as usize
    }

    /// Like [`Outbox::bytes`], but without the payloads that are already charged to the node's
    /// memory budget.
    pub fn uncharged_bytes(&self) -> usize {
        self.bytes.uncharged as usize
    }

    /// Returns the position of the last message that was taken.
    pub fn taken(&self) -> OutboxPosition {
        self.accepted - self.queue.len() as u64
    }

    /// Returns the position of the last message that has reached `progress`.
    fn reached(&self, progress: Progress) -> OutboxPosition {
        match progress {
            Progress::Accepted => self.accepted,
            Progress::Written => self.written,
            Progress::Answered => self.answered,
        }
    }

    /// Removes the callers whose messages have got far enough, and returns their tokens.
    fn release(&mut self) -> Vec<T> {
        let Some(mut waiting) = self.waiting.take() else { return Vec::new() };
        let mut done = Vec::new();
        for waiter in std::mem::take(&mut waiting.waiters) {
            if self.reached(waiter.progress) >= waiter.position {
                done.push(waiter.token);
            } else {
                waiting.waiters.push(waiter);
            }
        }
        if !waiting.waiters.is_empty() {
            self.waiting = Some(waiting);
        }
        done
    }
}

impl QueuedBytes {
    fn add(&mut self, message: &Message) {
        self.total += message.payload.len() as u32;
        self.uncharged += message.uncharged_bytes() as u32;
    }

    fn remove(&mut self, message: &Message) {
        self.total -= message.payload.len() as u32;
        self.uncharged -= message.uncharged_bytes() as u32;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: OutboxLimits = OutboxLimits { bytes_max: 10, messages_max: 3 };

    #[test]
    fn waiting_callers_are_notified_of_progress() {
        let mut outbox = Outbox::default();
        assert_eq!(outbox.push(LIMITS, Message::text("one"), None), Ok(1));
        assert_eq!(outbox.wait(1, Progress::Accepted, "accepted"), Some("accepted"));
        assert_eq!(outbox.wait(1, Progress::Written, "written"), None);
        assert_eq!(outbox.wait(1, Progress::Answered, "answered"), None);
        assert_eq!(outbox.poll_ping(), None, "nothing was taken yet");

        assert_eq!(outbox.take(Instant::now()), Some(Message::text("one")));
        assert_eq!(outbox.poll_ping(), Some(1));
        assert_eq!(outbox.poll_ping(), None, "the Ping was already sent");
        assert_eq!(outbox.on_written(), ["written"]);

        assert_eq!(outbox.on_pong(7), None, "no Ping had this number");
        assert_eq!(outbox.on_pong(1), Some(vec!["answered"]));
        assert_eq!(outbox.on_pong(1), None, "it was answered before");
        assert_eq!(outbox.wait(1, Progress::Answered, "again"), Some("again"));
    }

    #[test]
    fn a_pong_acknowledges_all_messages_before_its_ping() {
        let mut outbox = Outbox::default();
        for position in 1..=2 {
            assert_eq!(outbox.push(LIMITS, Message::text("x"), None), Ok(position));
            assert_eq!(outbox.wait(position, Progress::Answered, position), None);
            outbox.take(Instant::now());
        }
        assert_eq!(outbox.poll_ping(), Some(2));
        assert!(outbox.on_written().is_empty());
        assert_eq!(outbox.on_pong(2), Some(vec![1, 2]));
    }

    #[test]
    fn a_full_outbox_rejects_messages_until_some_are_taken() {
        let mut outbox = Outbox::<()>::default();
        assert_eq!(outbox.push(LIMITS, Message::text("123456789"), None), Ok(1));
        assert_eq!(
            outbox.push(LIMITS, Message::text("12"), None),
            Err(OutboxFull),
            "too many bytes"
        );
        assert_eq!(outbox.push(LIMITS, Message::text("1"), None), Ok(2));
        assert_eq!(outbox.push(LIMITS, Message::text(""), None), Ok(3));
        assert_eq!(
            outbox.push(LIMITS, Message::text(""), None),
            Err(OutboxFull),
            "too many messages"
        );

        while outbox.take(Instant::now()).is_some() {}
        let large = "larger than the budget";
        assert_eq!(
            outbox.push(LIMITS, Message::text(large), None),
            Ok(4),
            "accepted because nothing else is waiting"
        );
        assert_eq!(outbox.push(LIMITS, Message::text("1"), None), Err(OutboxFull));
    }

    #[test]
    fn expired_messages_are_dropped() {
        let now = Instant::now();
        let mut outbox = Outbox::<()>::default();
        let later = now + std::time::Duration::from_secs(1);
        for (text, expires_at) in
            [("a", Some(now)), ("b", Some(later)), ("c", None), ("d", Some(now))]
        {
            outbox.push_always(Message::text(text), expires_at);
        }
        assert_eq!(outbox.take(now), Some(Message::text("b")));
        assert_eq!(outbox.take(now), Some(Message::text("c")));
        assert_eq!(outbox.take(now), None);
        assert_eq!((outbox.len(), outbox.bytes()), (0, 0));
    }

    #[test]
    fn closing_reports_which_messages_were_not_sent() {
        let mut outbox = Outbox::default();
        for position in 1..=2 {
            assert_eq!(outbox.push(LIMITS, Message::text("x"), None), Ok(position));
            assert_eq!(outbox.wait(position, Progress::Written, position), None);
        }
        outbox.take(Instant::now());
        let ended: Vec<_> = outbox.close().collect();
        assert_eq!(ended, [(1, Unfinished::PerhapsSent), (2, Unfinished::NotSent)]);
        assert!(outbox.is_empty());
    }
}
