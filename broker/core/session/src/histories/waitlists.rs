//! The messages of histories that wait for room in a client's window. Each history has a *waitlist*, and each waitlist
//! gets an equal share of the bytes.
//!
//! These messages have no numbers yet, and a standby does not know them. So they can be dropped, and read again later.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use posthorn_types::message::history::{Mark, Position, Start};
use posthorn_types::message::topic::TopicId;

use crate::messages::budget::cost;
use crate::messages::outgoing::Encoded;
use crate::messages::resend::ResendLimits;

#[derive(Default)]
pub(crate) struct Waitlists {
    /// None is empty.
    by_topic: BTreeMap<TopicId, Waitlist>,
    /// By their ranks. The first is served next.
    order: BTreeSet<(u64, TopicId)>,
    /// The rank of the last message that was sent.
    clock: u64,
    size: Size,
}

struct Waitlist {
    /// Where the client is without these messages.
    start: Start,
    waiting: VecDeque<Waiting>,
    /// The clock when its first message became that, plus the size of this message.
    rank: u64,
}

pub(crate) struct Waiting {
    pub(crate) encoded: Encoded,
    /// Has the client's position after this message, if that moves it.
    pub(crate) mark: Option<Mark>,
    /// From then on, messages behind this one may be dropped. `None` if a read could not continue here.
    pub(crate) stale_at: Option<Instant>,
}

#[derive(Default)]
struct Size {
    messages: usize,
    bytes: usize,
    uncharged_bytes: usize,
}

/// A burst must outlast the growth of the window, because a short history may have dropped it already.
pub(crate) const MESSAGE_WAIT_MAX: Duration = Duration::from_secs(3);
/// Dropping values loses nothing, and only costs a read.
pub(crate) const VALUE_WAIT_MAX: Duration = Duration::from_millis(300);

/// A few small messages always have room in their waitlist.
const SMALL_BYTES_MAX: usize = 1024;
const SMALL_MESSAGES_MAX: usize = 16;
/// A reserve for the first messages of all waitlists.
const FIRST_MESSAGES_BYTES_MAX: usize = 8 * 1024 * 1024;

impl Waitlists {
    pub(crate) fn len(&self) -> usize {
        self.size.messages
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// Includes payloads that other clients share.
    pub(crate) fn bytes(&self) -> u64 {
        cost(self.size.messages, self.size.bytes)
    }

    /// Their part of the node's budget.
    pub(crate) fn cost(&self) -> u64 {
        cost(2 * self.size.messages, self.size.uncharged_bytes)
    }

    /// `None` if no message of the topic waits.
    pub(crate) fn start(&self, topic: TopicId) -> Option<Start> {
        self.by_topic.get(&topic).map(|waitlist| waitlist.start)
    }

    /// Busy topics leave room for the others.
    pub(crate) fn has_room(&self, topic: TopicId, limits: ResendLimits, bytes: usize) -> bool {
        match self.by_topic.get(&topic).map_or(0, |waitlist| waitlist.waiting.len()) {
            ..SMALL_MESSAGES_MAX if bytes <= SMALL_BYTES_MAX => true,
            0 => self.size.bytes < limits.bytes_max.saturating_add(FIRST_MESSAGES_BYTES_MAX),
            _ => {
                self.size.messages < limits.messages_max
                    && self.size.bytes + bytes <= limits.bytes_max
            }
        }
    }

    pub(crate) fn push(&mut self, topic: TopicId, start: Start, message: Waiting) {
        self.size.add(&message);
        let waitlist = self.by_topic.entry(topic).or_insert_with(|| {
            let rank = self.clock + message.bytes() as u64;
            self.order.insert((rank, topic));
            Waitlist { start, rank, waiting: VecDeque::new() }
        });
        waitlist.waiting.push_back(message);
    }

    pub(crate) fn next_topic(&self) -> Option<TopicId> {
        self.order.first().map(|(_, topic)| *topic)
    }

    pub(crate) fn first(&self, topic: TopicId) -> Option<&Waiting> {
        self.by_topic.get(&topic)?.waiting.front()
    }

    /// The client has the waitlist's first message, and the next waitlist is served.
    pub(crate) fn on_sent(&mut self, topic: TopicId) {
        let Some(waitlist) = self.by_topic.get_mut(&topic) else { return };
        if let Some(sent) = waitlist.waiting.pop_front() {
            self.size.remove(&sent);
            waitlist.start = sent.mark.map_or(waitlist.start, |mark| Start::After(mark.position));
        }
        self.clock = self.clock.max(waitlist.rank);
        let Some(next) = waitlist.waiting.front() else { return self.remove(topic) };
        self.order.remove(&(waitlist.rank, topic));
        waitlist.rank = self.clock + next.bytes() as u64;
        self.order.insert((waitlist.rank, topic));
    }

    /// Cuts a waitlist that has waited for too long to about `bytes`, and returns its new end. One message stays, and keeps the rank.
    pub(crate) fn drop_stale(
        &mut self,
        now: Instant,
        topic: TopicId,
        mut bytes: usize,
    ) -> Option<Position> {
        let waiting =
            &mut self.by_topic.get_mut(&topic).filter(|_| self.size.bytes > bytes)?.waiting;
        waiting.iter().find_map(|message| message.stale_at).filter(|at| *at <= now)?;
        let kept = waiting.iter().position(|message| {
            bytes = bytes.saturating_sub(message.bytes());
            bytes == 0 && message.stale_at.is_some()
        });
        let kept = kept.filter(|kept| kept + 1 < waiting.len())?;
        waiting.drain(kept + 1..).for_each(|message| self.size.remove(&message));
        waiting.shrink_to_fit();
        waiting[kept].mark.map(|mark| mark.position)
    }

    pub(crate) fn remove(&mut self, topic: TopicId) {
        let Some(waitlist) = self.by_topic.remove(&topic) else { return };
        waitlist.waiting.iter().for_each(|message| self.size.remove(message));
        self.order.remove(&(waitlist.rank, topic));
        if self.is_empty() {
            // Keeps idle connections small.
            *self = Waitlists::default();
        }
    }
}

impl Waiting {
    fn bytes(&self) -> usize {
        self.encoded.message().payload.len().max(1)
    }
}

impl Size {
    fn add(&mut self, Waiting { encoded, .. }: &Waiting) {
        self.messages += 1;
        self.bytes += encoded.message().payload.len();
        self.uncharged_bytes += encoded.message().uncharged_bytes();
    }

    fn remove(&mut self, Waiting { encoded, .. }: &Waiting) {
        self.messages -= 1;
        self.bytes -= encoded.message().payload.len();
        self.uncharged_bytes -= encoded.message().uncharged_bytes();
    }
}
