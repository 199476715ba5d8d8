//! The messages of histories that wait for room in a client's window. Each history has a *lane*, and the lanes take turns, so that each gets
//! an equal share of the bytes.
//!
//! These messages have no numbers yet, and a standby does not know them. So they can be dropped, and read again later.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use posthorn_types::message::history::{Mark, Position, Start};
use posthorn_types::message::topic::TopicId;

use crate::budget::cost;
use crate::outgoing::Encoded;
use crate::resend::ResendLimits;

#[derive(Default)]
pub(super) struct Lanes {
    /// None is empty.
    by_topic: BTreeMap<TopicId, Lane>,
    turns: BTreeSet<(u64, TopicId)>,
    /// The turn of the last message that was sent.
    clock: u64,
    size: Size,
}

struct Lane {
    /// Where the client is without these messages.
    start: Start,
    waiting: VecDeque<Waiting>,
    /// The clock when its first message became that, plus the size of this message.
    turn: u64,
}

pub(super) struct Waiting {
    pub(super) encoded: Encoded,
    /// Has the client's position after this message, if that moves it.
    pub(super) mark: Option<Mark>,
    /// From then on, messages behind this one may be dropped. `None` if a read could not continue here.
    pub(super) stale_at: Option<Instant>,
}

#[derive(Default)]
struct Size {
    messages: usize,
    bytes: usize,
    uncharged_bytes: usize,
}

/// A burst must outlast the growth of the window, because a short history may have dropped it already.
pub(super) const MESSAGE_WAIT_MAX: Duration = Duration::from_secs(3);
/// Dropping values loses nothing, and only costs a read.
pub(super) const VALUE_WAIT_MAX: Duration = Duration::from_millis(300);

/// A few small messages always have room in their lane.
const SMALL_BYTES_MAX: usize = 1024;
const SMALL_MESSAGES_MAX: usize = 16;
/// A reserve for the first messages of all lanes.
const FIRST_MESSAGES_BYTES_MAX: usize = 8 * 1024 * 1024;

impl Lanes {
    pub(super) fn len(&self) -> usize {
        self.size.messages
    }

    pub(super) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    /// Includes payloads that other clients share.
    pub(super) fn bytes(&self) -> u64 {
        cost(self.size.messages, self.size.bytes)
    }

    /// Their part of the node's budget.
    pub(super) fn cost(&self) -> u64 {
        cost(2 * self.size.messages, self.size.uncharged_bytes)
    }

    /// `None` if no message of the topic waits.
    pub(super) fn start(&self, topic: TopicId) -> Option<Start> {
        self.by_topic.get(&topic).map(|lane| lane.start)
    }

    /// Busy topics leave room for the others.
    pub(super) fn has_room(&self, topic: TopicId, limits: ResendLimits, bytes: usize) -> bool {
        match self.by_topic.get(&topic).map_or(0, |lane| lane.waiting.len()) {
            ..SMALL_MESSAGES_MAX if bytes <= SMALL_BYTES_MAX => true,
            0 => self.size.bytes < limits.bytes_max.saturating_add(FIRST_MESSAGES_BYTES_MAX),
            _ => {
                self.size.messages < limits.messages_max
                    && self.size.bytes + bytes <= limits.bytes_max
            }
        }
    }

    pub(super) fn push(&mut self, topic: TopicId, start: Start, message: Waiting) {
        self.size.add(&message);
        let lane = self.by_topic.entry(topic).or_insert_with(|| {
            let turn = self.clock + message.bytes() as u64;
            self.turns.insert((turn, topic));
            Lane { start, turn, waiting: VecDeque::new() }
        });
        lane.waiting.push_back(message);
    }

    pub(super) fn next_turn(&self) -> Option<TopicId> {
        self.turns.first().map(|(_, topic)| *topic)
    }

    pub(super) fn first(&self, topic: TopicId) -> Option<&Waiting> {
        self.by_topic.get(&topic)?.waiting.front()
    }

    /// The client has the lane's first message, and the next lane has its turn.
    pub(super) fn on_sent(&mut self, topic: TopicId) {
        let Some(lane) = self.by_topic.get_mut(&topic) else { return };
        if let Some(sent) = lane.waiting.pop_front() {
            self.size.remove(&sent);
            lane.start = sent.mark.map_or(lane.start, |mark| Start::After(mark.position));
        }
        self.clock = self.clock.max(lane.turn);
        let Some(next) = lane.waiting.front() else { return self.remove(topic) };
        self.turns.remove(&(lane.turn, topic));
        lane.turn = self.clock + next.bytes() as u64;
        self.turns.insert((lane.turn, topic));
    }

    /// Cuts a lane that has waited for too long to about `bytes`, and returns its new end. One message stays, and keeps the turn.
    pub(super) fn drop_stale(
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

    pub(super) fn remove(&mut self, topic: TopicId) {
        let Some(lane) = self.by_topic.remove(&topic) else { return };
        lane.waiting.iter().for_each(|message| self.size.remove(message));
        self.turns.remove(&(lane.turn, topic));
        if self.is_empty() {
            // Keeps idle connections small.
            *self = Lanes::default();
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
