//! The records for one standby in one lane: those that wait, and the requests that it has not answered.
//!
//! * Records are sent in order. Those for which the standby needs a commit share no request with other connections' messages.
//! * Only a lack of answers counts against the standby. The length of the queue does not.
//! * An answer in any lane counts for all, for a limited time. A busy node serves its lanes
//!   unevenly, so more lanes would otherwise make it fail sooner.
//!
//! Records wait in short queues without priorities. A fan-out waits instead of filling them. So a post or a permit never has to
//! overtake a record of its own connection.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use posthorn_cluster::directory::VERSION_5;
use posthorn_session::record::RequestState;
use posthorn_session::record::{MessageRecord, Numbered, RECENT_MESSAGES, Record};
use posthorn_types::ids::ConnectionId;

/// Limits for one request.
pub(super) const RECORDS_MAX: usize = 512;
const AWAITED_MAX: usize = 64;
const BYTES_MAX: usize = 128 * 1024;
/// Unanswered requests may have this much: those that need no commit, and the others. It leaves most of the lanes to posts.
const WINDOW_BYTES: [usize; 2] = [2 << 20, 6 << 20];
/// The least that a request takes of the window.
const REQUEST_BYTES_MIN: usize = 1024;
/// The size of a record without its payload.
const RECORD_BYTES: usize = 64;
/// After this many checks without an answer of its own, a lane counts as stuck, whatever the others get.
const STUCK_CHECKS: u32 = 60;

/// `T` identifies the sender of a record.
pub(super) struct RecordQueue<T> {
    waiting: VecDeque<(T, Numbered)>,
    unanswered: BTreeMap<u64, Request<T>>,
    requests: u64,
    /// By requests that need no commit, and by the others.
    window_used: [usize; 2],
    /// The number of checks since the last answer, and since the last one that needed a commit.
    stalled: u32,
    commits_stalled: u32,
    answers: Arc<Answers>,
    /// The counts of `answers` at the last check.
    answers_seen: [u64; 2],
    /// Like `stalled` and `commits_stalled`, but only the answers in this lane count.
    lane_stalled: [u32; 2],
}

/// Counts a standby's answers in all lanes: to requests that need no commit, and to the others.
pub(super) type Answers = [AtomicU64; 2];

pub(super) struct Request<T> {
    pub(super) records: Vec<Sent<T>>,
    /// The standby may need a commit for it.
    pub(super) is_awaited: bool,
    pub(super) weight: usize,
    window_bytes: usize,
}

pub(super) struct Sent<T> {
    pub(super) sender: T,
    pub(super) connection: ConnectionId,
    pub(super) number: u64,
}

/// Finds the payloads that a request contains already.
struct Payloads<'r> {
    /// The newest last.
    recent: VecDeque<&'r MessageRecord>,
    /// How far back a record can refer.
    recent_max: usize,
}

impl<T> RecordQueue<T> {
    pub(super) fn new(answers: Arc<Answers>) -> RecordQueue<T> {
        RecordQueue {
            waiting: VecDeque::new(),
            unanswered: BTreeMap::new(),
            requests: 0,
            window_used: [0; 2],
            stalled: 0,
            commits_stalled: 0,
            answers,
            answers_seen: [0; 2],
            lane_stalled: [0; 2],
        }
    }

    pub(super) fn push(&mut self, sender: T, record: Numbered) {
        self.waiting.push_back((sender, record));
    }

    pub(super) fn can_send(&self) -> bool {
        let kind = self.waiting.front().map(|(_, next)| usize::from(next.record.is_awaited()));
        kind.is_some_and(|kind| self.window_used[kind] < WINDOW_BYTES[kind])
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.unanswered.is_empty()
    }

    /// The number and the records of the next request.
    pub(super) fn next(&mut self, version: u32) -> Option<(u64, Vec<Numbered>)> {
        let is_awaited = self.waiting.front().filter(|_| self.can_send())?.1.record.is_awaited();
        let (count, bytes) = self.measure(is_awaited, version);
        let (sent, records): (_, Vec<_>) = self.waiting.drain(..count).map(Sent::split).unzip();
        let (window_bytes, weight) =
            (bytes.max(REQUEST_BYTES_MIN), records.iter().map(weight).sum());
        self.window_used[usize::from(is_awaited)] += window_bytes;
        self.requests += 1;
        self.unanswered
            .insert(self.requests, Request { records: sent, is_awaited, weight, window_bytes });
        Some((self.requests, records))
    }

    pub(super) fn is_unanswered(&self, number: u64) -> bool {
        self.unanswered.contains_key(&number)
    }

    /// `None` if the request was given up.
    pub(super) fn on_outcome(&mut self, number: u64, is_answer: bool) -> Option<Request<T>> {
        let request = self.unanswered.remove(&number)?;
        self.window_used[usize::from(request.is_awaited)] -= request.window_bytes;
        if is_answer {
            self.lane_stalled[0] = 0;
            self.lane_stalled[usize::from(request.is_awaited)] = 0;
            self.answers[usize::from(request.is_awaited)].fetch_add(1, Ordering::Relaxed);
        }
        Some(request)
    }

    /// Call this at regular times. Returns how many calls in a row have found no progress.
    pub(super) fn check(&mut self) -> u32 {
        let answers = self.answers.each_ref().map(|count| count.load(Ordering::Relaxed));
        let seen = mem::replace(&mut self.answers_seen, answers);
        if answers != seen && self.lane_stalled[0] < STUCK_CHECKS {
            self.stalled = 0;
        }
        if answers[1] != seen[1] && self.lane_stalled[1] < STUCK_CHECKS {
            self.commits_stalled = 0;
        }
        let has_messages = self.unanswered.values().any(|sent| !sent.is_awaited);
        // A request behind unanswered ones may not have arrived yet, so it says nothing of the disk.
        let awaits_commit = self.unanswered.values().next().is_some_and(|sent| sent.is_awaited);
        self.stalled = if has_messages { self.stalled + 1 } else { 0 };
        self.commits_stalled = if awaits_commit { self.commits_stalled + 1 } else { 0 };
        for (checks, stalled) in
            self.lane_stalled.iter_mut().zip([self.stalled, self.commits_stalled])
        {
            *checks = if stalled > 0 { *checks + 1 } else { 0 };
        }
        self.stalled.max(self.commits_stalled)
    }

    /// Gives up what has made no progress in this many checks. A standby whose disk hangs may still confirm messages.
    pub(super) fn take_stalled(&mut self, checks: u32) -> Vec<Request<T>> {
        let (has_failed, have_commits_failed) =
            (self.stalled >= checks, self.commits_stalled >= checks);
        let is_stalled =
            |_: &u64, sent: &mut Request<T>| has_failed || have_commits_failed && sent.is_awaited;
        let mut stalled: Vec<_> =
            self.unanswered.extract_if(.., is_stalled).map(|(_, sent)| sent).collect();
        if has_failed || have_commits_failed {
            (self.window_used[1], self.commits_stalled) = (0, 0);
        }
        if has_failed {
            (self.window_used[0], self.stalled) = (0, 0);
            let weight = self.waiting.iter().map(|(_, next)| weight(next)).sum();
            let records = mem::take(&mut self.waiting).into_iter().map(|next| Sent::split(next).0);
            stalled.push(Request {
                records: records.collect(),
                is_awaited: false,
                weight,
                window_bytes: 0,
            });
        }
        stalled
    }

    /// The number and size of the records that fit into the next request.
    fn measure(&self, is_awaited: bool, version: u32) -> (usize, usize) {
        let mut payloads = Payloads::at(version);
        let mut count = 0;
        let mut awaited = 0;
        let mut bytes = 0;
        let mut copied = None;
        for (_, Numbered { connection, record, .. }) in self.waiting.iter().take(RECORDS_MAX) {
            let own = payload_bytes(record, &mut payloads);
            let is_of_copy = copied == Some(*connection) && matches!(record, Record::Message(_));
            awaited += usize::from(record.is_awaited());
            let is_full = count > 0 && own > 0 && bytes + own > BYTES_MAX || awaited > AWAITED_MAX;
            if is_full || record.is_awaited() != is_awaited && !is_of_copy {
                break;
            }
            copied = (is_of_copy || matches!(record, Record::Copy(_))).then_some(*connection);
            count += 1;
            bytes += own + RECORD_BYTES;
        }
        (count, bytes)
    }
}

impl<T> Sent<T> {
    fn split((sender, record): (T, Numbered)) -> (Sent<T>, Numbered) {
        (Sent { sender, connection: record.connection, number: record.number }, record)
    }
}

impl<'r> Payloads<'r> {
    /// For a cluster with this protocol version.
    fn at(version: u32) -> Payloads<'r> {
        let recent_max = if version >= VERSION_5 { RECENT_MESSAGES } else { 1 };
        Payloads { recent: VecDeque::new(), recent_max }
    }

    /// Decides as the encoding does.
    fn is_new(&mut self, message: &'r MessageRecord) -> bool {
        if self.recent.iter().rev().any(|known| known.is_like(message)) {
            return false;
        }
        let payload_of = |record: &MessageRecord| record.frame.message().payload.as_ptr_range();
        let is_repeated =
            self.recent.back().is_some_and(|last| payload_of(last) == payload_of(message));
        if self.recent.len() == self.recent_max {
            self.recent.pop_front();
        }
        self.recent.push_back(message);
        !is_repeated
    }
}

/// How much a record counts in the backlog. The payload of a publish is sent once for many.
pub(super) fn weight(Numbered { record, .. }: &Numbered) -> usize {
    match record {
        Record::Message(own) if own.publication.is_none() && own.position.is_none() => {
            1 + own.frame.bytes() / 4096
        }
        _ => 1,
    }
}

fn payload_bytes<'r>(record: &'r Record, payloads: &mut Payloads<'r>) -> usize {
    match record {
        Record::Message(message) => match payloads.is_new(message) {
            true => message.frame.bytes(),
            false => 0,
        },
        Record::Request(request, RequestState::Kept(answer)) => {
            request.bytes() + answer.payload.len()
        }
        Record::Request(request, _) => request.bytes(),
        Record::Copy(copy) => {
            let entries = copy.received.len() + copy.published_keys.len() + copy.keys.len();
            copy.context.len() + copy.state.len() + entries * RECORD_BYTES
        }
        Record::State(state) => state.len(),
        Record::Awaited(_)
        | Record::PassedOver(_)
        | Record::Acknowledged(_)
        | Record::Succeeded(_)
        | Record::Permit(_)
        | Record::HandOver
        | Record::Swap(_)
        | Record::End => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn send(queue: &mut RecordQueue<()>, record: Record) -> u64 {
        let connection = ConnectionId::from_random([1; 16]);
        queue.push((), Numbered { connection, number: 1, record });
        queue.next(VERSION_5).unwrap().0
    }

    #[test]
    fn a_stuck_lane_is_given_up_although_others_get_answers() {
        for record in [Record::Acknowledged(1), Record::End] {
            let answers = Arc::<Answers>::default();
            let mut stuck = RecordQueue::new(answers.clone());
            let mut fast = RecordQueue::new(answers);
            send(&mut stuck, record.clone());
            for _ in 0..STUCK_CHECKS + 4 {
                let number = send(&mut fast, record.clone());
                fast.on_outcome(number, true);
                stuck.check();
            }
            assert!(!stuck.take_stalled(4).is_empty());
        }
    }

    #[test]
    fn a_hand_over_behind_messages_that_make_progress_is_not_given_up() {
        let mut queue = RecordQueue::new(Arc::default());
        let earlier = [(); 8].map(|()| send(&mut queue, Record::Acknowledged(1)));
        send(&mut queue, Record::HandOver);
        for number in earlier {
            queue.on_outcome(number, true);
            queue.check();
            assert!(queue.take_stalled(4).is_empty());
        }
    }

    #[test]
    fn a_slow_lane_is_given_up_only_if_no_other_lane_gets_such_answers() {
        for (waiting, other, is_answer, is_given_up) in [
            (Record::Acknowledged(1), Record::Acknowledged(1), true, false),
            (Record::HandOver, Record::HandOver, true, false),
            (Record::Acknowledged(1), Record::Acknowledged(1), false, true),
            // The standby's disk may hang.
            (Record::HandOver, Record::Acknowledged(1), true, true),
        ] {
            let answers = Arc::<Answers>::default();
            let mut slow = RecordQueue::new(answers.clone());
            let mut fast = RecordQueue::new(answers);
            send(&mut slow, waiting);
            for _ in 0..4 {
                let number = send(&mut fast, other.clone());
                fast.on_outcome(number, is_answer);
                slow.check();
            }
            assert_eq!(!slow.take_stalled(4).is_empty(), is_given_up);
        }
    }
}
