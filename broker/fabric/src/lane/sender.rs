//! The sender's side of a *lane*: an ordered channel between two nodes, which survives the loss of
//! a connection.
//!
//! The sender numbers its *frames* (opaque messages), and gets an *answer* to each. The *window*
//! limits how many frames and bytes may be outstanding. A lane is *attached* while it has a stream.
//! The numbering continues across streams for one *session*, that is, until either side restarts or
//! forgets the lane. The parent module describes the protocol.
//!
//! ```text
//!   posted -> Queued --poll_transmit--> Sent --received--> body freed --answered--> reported
//!               |                         |
//!            deadline: NotSent         deadline: Unknown, and the frame stays
//! ```
//!
//! Invariants:
//!
//! * `received <= written <= sent` while attached. `received` counts the frames that the receiver
//!   has, `written` those written to the current stream, and `sent` those written to any stream.
//! * Every posted frame gets exactly one outcome: its answer, `NotSent` or `Unknown`.
//! * A frame reported as `NotSent` was never written to a stream.
//! * A frame once written to a stream is written to each later stream until the receiver has it,
//!   even if its caller no longer waits. Otherwise the sequence would have a gap.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::{
    FrameAnswer, InFlightLimits, LaneBroken, LaneRecord, LaneSession, PeerLimits, PostError,
};

/// Minimum time between two searches for passed deadlines, since each search visits all frames.
const DEADLINE_RESOLUTION: Duration = Duration::from_millis(5);

/// The state machine that sends frames in order, repeats them on a new stream, and reports their
/// outcomes. `T` identifies the caller that gets an outcome.
#[derive(Debug)]
pub(crate) struct SenderLane<T> {
    /// This node's limits for the window.
    window_limits: InFlightLimits,
    /// The current session. `None` before the first attachment, and after a session was lost.
    session: Option<LaneSession>,
    /// The receiver's limits, known once attached.
    peer_limits: PeerLimits,
    is_attached: bool,
    /// Frames never written to a stream. Bounded by the callers.
    queue: VecDeque<QueuedFrame<T>>,
    queue_bytes: usize,
    /// The frames after `received` up to `sent`. Bounded by the window.
    unreceived: VecDeque<Bytes>,
    unreceived_bytes: usize,
    /// The callers that wait for an answer to a sent frame, by its sequence number. Bounded by the
    /// window.
    unanswered: BTreeMap<u64, InFlightFrame<T>>,
    /// The last frame that was written to any stream.
    sent: u64,
    /// The last frame that was written to the current stream, or that the receiver had before.
    written: u64,
    /// The last frame that the receiver has acknowledged.
    received: u64,
    /// How many answers we have received.
    answers_received: u64,
    /// How many answers we have acknowledged.
    answers_acknowledged: u64,
    /// Whether to acknowledge the answers again, even if there are no new ones.
    must_acknowledge: bool,
    /// A lower bound of all deadlines.
    earliest_deadline: Option<Instant>,
    /// When the frames were last searched for passed deadlines.
    deadlines_checked_at: Option<Instant>,
    /// The outcomes that [`SenderLane::poll_outcome`] has not returned yet.
    outcomes: VecDeque<(T, Result<Bytes, PostError>)>,
}

/// A frame that has not been sent yet.
#[derive(Debug)]
struct QueuedFrame<T> {
    frame: Bytes,
    deadline: Instant,
    responder: T,
}

/// The caller of a frame that was sent, and has no answer yet.
#[derive(Debug)]
struct InFlightFrame<T> {
    deadline: Instant,
    responder: T,
}

/// The number of frames that a lane holds, and their bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct LaneUsage {
    pub(crate) frames: usize,
    pub(crate) bytes: usize,
}

impl<T> SenderLane<T> {
    pub(crate) fn new(in_flight: InFlightLimits) -> SenderLane<T> {
        SenderLane {
            window_limits: in_flight,
            session: None,
            peer_limits: PeerLimits { unanswered_max: 0, frame_bytes_max: 0 },
            is_attached: false,
            queue: VecDeque::new(),
            queue_bytes: 0,
            unreceived: VecDeque::new(),
            unreceived_bytes: 0,
            unanswered: BTreeMap::new(),
            sent: 0,
            written: 0,
            received: 0,
            answers_received: 0,
            answers_acknowledged: 0,
            must_acknowledge: false,
            earliest_deadline: None,
            deadlines_checked_at: None,
            outcomes: VecDeque::new(),
        }
    }

    pub(crate) fn session(&self) -> Option<LaneSession> {
        self.session
    }

    /// Returns how many answers of the session we have received, to report when attaching.
    pub(crate) fn answers_received(&self) -> u64 {
        self.answers_received
    }

    /// Whether no frame or answer is outstanding, so that the lane needs no stream.
    pub(crate) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.outstanding() == 0
    }

    /// Returns the frames that are queued or lack an answer, and the bytes that are still stored
    /// for them.
    pub(crate) fn held(&self) -> LaneUsage {
        // The outstanding frames are bounded by the window, which is far below 2^32.
        let outstanding = usize::try_from(self.outstanding()).unwrap_or(usize::MAX);
        LaneUsage {
            frames: self.queue.len() + outstanding,
            bytes: self.queue_bytes + self.unreceived_bytes,
        }
    }

    /// Queues a frame. `responder` later comes back with the outcome.
    pub(crate) fn post(&mut self, frame: Bytes, deadline: Instant, responder: T) {
        self.queue_bytes += frame.len();
        self.earliest_deadline =
            Some(self.earliest_deadline.map_or(deadline, |earliest| earliest.min(deadline)));
        self.queue.push_back(QueuedFrame { frame, deadline, responder });
    }

    /// Attaches a new stream, after the receiver has reported its session and how many frames it
    /// has.
    pub(crate) fn on_attached(
        &mut self,
        session: LaneSession,
        received: u64,
        peer_limits: PeerLimits,
    ) -> Result<(), LaneBroken> {
        // If the receiver reports another session, it has lost the frames of ours.
        if self.session != Some(session) {
            if self.session.is_some() {
                self.lose_session();
            }
            self.session = Some(session);
        }

        if received < self.received || received > self.sent {
            return Err(LaneBroken("invalid number of received frames"));
        }

        self.peer_limits = PeerLimits {
            unanswered_max: peer_limits.unanswered_max.min(self.window_limits.unanswered_max),
            ..peer_limits
        };
        self.release(received);
        self.written = received;
        self.answers_acknowledged = self.answers_received;
        self.is_attached = true;
        Ok(())
    }

    /// Makes the lane repeat its last acknowledgment. This short record changes nothing at the
    /// receiver, but helps QUIC to notice a path that drops large datagrams.
    pub(crate) fn probe(&mut self) {
        self.must_acknowledge = true;
    }

    pub(crate) fn on_detached(&mut self) {
        self.is_attached = false;
    }

    /// Handles a record of the receiver.
    pub(crate) fn on_record(&mut self, record: LaneRecord) -> Result<(), LaneBroken> {
        match record {
            LaneRecord::Answer { sequence, answer } => self.on_answer(sequence, answer),
            LaneRecord::Received(sequence) => {
                if sequence > self.written {
                    return Err(LaneBroken("acknowledged a frame that was not sent"));
                }
                self.release(sequence);
                Ok(())
            }
            LaneRecord::Frame { .. } | LaneRecord::Seen(_) => {
                Err(LaneBroken("record in wrong direction"))
            }
        }
    }

    /// Ends the session: the receiver is another process, has forgotten the session, violated the
    /// protocol or was away for too long.
    ///
    /// Queued frames are not sent in the next session. The caller decides whether to post them
    /// again.
    pub(crate) fn lose_session(&mut self) {
        for InFlightFrame { responder, deadline: _ } in
            std::mem::take(&mut self.unanswered).into_values()
        {
            self.outcomes.push_back((responder, Err(PostError::Unknown)));
        }
        self.fail_queued();

        self.unreceived = VecDeque::new();
        self.unreceived_bytes = 0;
        self.sent = 0;
        self.written = 0;
        self.received = 0;
        self.answers_received = 0;
        self.answers_acknowledged = 0;
        self.earliest_deadline = None;
        self.session = None;
        self.is_attached = false;
    }

    /// Fails the frames that were never written to a stream, with `NotSent`.
    pub(crate) fn fail_queued(&mut self) {
        for QueuedFrame { responder, frame: _, deadline: _ } in std::mem::take(&mut self.queue) {
            self.outcomes.push_back((responder, Err(PostError::NotSent)));
        }
        self.queue_bytes = 0;
    }

    /// Fails the posts whose deadlines have passed: with `Unknown` if the frame was sent, and
    /// otherwise with `NotSent`.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        if self.poll_timeout().is_none_or(|timeout| now < timeout) {
            return;
        }

        self.deadlines_checked_at = Some(now);
        for (_, InFlightFrame { responder, deadline: _ }) in
            self.unanswered.extract_if(.., |_, unanswered| unanswered.deadline <= now)
        {
            self.outcomes.push_back((responder, Err(PostError::Unknown)));
        }
        if self.queue.iter().any(|queued| queued.deadline <= now) {
            self.drop_late(now);
        }

        let sent_deadlines = self.unanswered.values().map(|unanswered| unanswered.deadline);
        self.earliest_deadline =
            sent_deadlines.chain(self.queue.iter().map(|queued| queued.deadline)).min();
    }

    /// Returns when [`SenderLane::handle_timeout`] must be called next.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let earliest = self.earliest_deadline?;
        Some(
            self.deadlines_checked_at.map_or(earliest, |at| earliest.max(at + DEADLINE_RESOLUTION)),
        )
    }

    /// Returns the next record for the stream. A returned frame counts as sent, even if the stream
    /// ends before it is written.
    pub(crate) fn poll_transmit(&mut self) -> Option<LaneRecord> {
        if !self.is_attached {
            return None;
        }
        self.drop_large();
        // Either a frame must be repeated on this stream, or a new one fits into the window.
        let has_frame = self.written < self.sent || self.may_send();

        // The receiver enforces the window by the answers that we have acknowledged, so acknowledge
        // before the next frame. Without a frame, wait for a quarter of the window.
        let unacknowledged = self.answers_received - self.answers_acknowledged;
        let must_acknowledge = std::mem::take(&mut self.must_acknowledge);
        if must_acknowledge
            || (has_frame && unacknowledged > 0)
            || unacknowledged >= (self.peer_limits.unanswered_max / 4).max(1)
        {
            self.answers_acknowledged = self.answers_received;
            return Some(LaneRecord::Seen(self.answers_received));
        }

        if !has_frame {
            return None;
        }
        // No frame is left to repeat, so send a new one.
        if self.written == self.sent {
            self.take_from_queue();
        }
        self.written += 1;
        // `unreceived` begins with the frame after `received`.
        let index = usize::try_from(self.written - self.received - 1).ok()?;
        let body = self.unreceived.get(index)?.clone();
        Some(LaneRecord::Frame { sequence: self.written, body })
    }

    /// Returns the next caller and its outcome.
    pub(crate) fn poll_outcome(&mut self) -> Option<(T, Result<Bytes, PostError>)> {
        self.outcomes.pop_front()
    }

    /// Returns the number of sent frames whose answers have not arrived.
    fn outstanding(&self) -> u64 {
        self.sent - self.answers_received
    }

    /// Whether there is a queued frame, and the window allows sending it. A single frame may exceed
    /// the limit of bytes.
    fn may_send(&self) -> bool {
        let Some(next) = self.queue.front() else { return false };
        let bytes = self.unreceived_bytes + next.frame.len();
        self.outstanding() < self.peer_limits.unanswered_max
            && (self.unreceived.is_empty() || bytes <= self.window_limits.unreceived_bytes_max)
    }

    /// Drops the frames at the front of the queue that exceed the receiver's size limit. The
    /// receiver would end the session if it got such a frame.
    fn drop_large(&mut self) {
        let bytes_max = self.peer_limits.frame_bytes_max;
        while let Some(large) = self.queue.pop_front_if(|next| next.frame.len() > bytes_max) {
            self.queue_bytes -= large.frame.len();
            self.outcomes.push_back((large.responder, Err(PostError::NotSent)));
        }
    }

    /// Moves the first queued frame into the window, and gives it the next sequence number.
    fn take_from_queue(&mut self) {
        let Some(QueuedFrame { frame, deadline, responder }) = self.queue.pop_front() else {
            return;
        };
        self.queue_bytes -= frame.len();
        self.sent += 1;
        self.unreceived_bytes += frame.len();
        self.unreceived.push_back(frame);
        self.unanswered.insert(self.sent, InFlightFrame { deadline, responder });
    }

    /// Handles the answer to a frame, and reports it to the caller if that still waits.
    fn on_answer(&mut self, sequence: u64, answer: FrameAnswer) -> Result<(), LaneBroken> {
        if sequence > self.written || self.answers_received >= self.written {
            return Err(LaneBroken("answered a frame that was not sent"));
        }
        self.answers_received += 1;
        // Frames arrive in order: an answer implies that the receiver has all earlier frames.
        self.release(sequence);
        // If the deadline has passed, the caller got its outcome then.
        if let Some(InFlightFrame { responder, deadline: _ }) = self.unanswered.remove(&sequence) {
            let outcome = match answer {
                FrameAnswer::Given(body) => Ok(body),
                FrameAnswer::Abandoned => Err(PostError::Unknown),
            };
            self.outcomes.push_back((responder, outcome));
        }
        Ok(())
    }

    /// Frees the frames up to `received`, which the receiver has acknowledged.
    fn release(&mut self, received: u64) {
        while self.received < received {
            self.received += 1;
            if let Some(frame) = self.unreceived.pop_front() {
                self.unreceived_bytes -= frame.len();
            }
        }
    }

    /// Fails the queued frames whose deadlines have passed.
    fn drop_late(&mut self, now: Instant) {
        for queued in std::mem::take(&mut self.queue) {
            if now < queued.deadline {
                self.queue.push_back(queued);
                continue;
            }
            self.queue_bytes -= queued.frame.len();
            self.outcomes.push_back((queued.responder, Err(PostError::NotSent)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IN_FLIGHT: InFlightLimits =
        InFlightLimits { unanswered_max: 3, unreceived_bytes_max: 20 };
    const SESSION: LaneSession = LaneSession { process: 7, number: 1 };
    const PEER_LIMITS: PeerLimits = PeerLimits { unanswered_max: 9, frame_bytes_max: 100 };

    type Outcome = (u32, Result<Bytes, PostError>);

    #[test]
    fn frames_wait_for_a_stream_and_are_sent_in_order() {
        let mut scenario = Scenario::new();
        scenario.post(1, 9);
        scenario.post(2, 9);
        assert_eq!(scenario.sent(), []);
        scenario.lane.on_attached(SESSION, 0, PEER_LIMITS).unwrap();
        assert_eq!(scenario.sent(), [frame(1, 1), frame(2, 2)]);
        scenario.lane.on_record(given(2)).unwrap();
        scenario.lane.on_record(given(1)).unwrap();
        assert_eq!(scenario.outcomes(), [(2, Ok(body(2))), (1, Ok(body(1)))]);
        assert!(scenario.lane.is_idle());
        assert_eq!(scenario.lane.held(), LaneUsage::default());
    }

    #[test]
    fn frames_beyond_the_window_wait_until_answers_are_acknowledged() {
        let mut scenario = Scenario::attached();
        for post in 1..=5 {
            scenario.post(post, 9);
        }
        assert_eq!(scenario.sent(), [frame(1, 1), frame(2, 2), frame(3, 3)]);
        scenario.lane.on_record(given(2)).unwrap();
        assert_eq!(scenario.sent(), [LaneRecord::Seen(1), frame(4, 4)]);
        assert_eq!(scenario.lane.held(), LaneUsage { frames: 4, bytes: 18 });
    }

    #[test]
    fn a_large_frame_waits_until_the_previous_one_was_received() {
        let mut scenario = Scenario::attached();
        let large = Bytes::from(vec![0; 100]);
        for post in 1..=2 {
            scenario.lane.post(large.clone(), scenario.at(9), post);
        }
        let sent = |sequence| LaneRecord::Frame { sequence, body: large.clone() };
        assert_eq!(scenario.sent(), [sent(1)]);
        scenario.lane.on_record(LaneRecord::Received(1)).unwrap();
        assert_eq!(scenario.sent(), [sent(2)]);
    }

    #[test]
    fn a_resumed_session_repeats_only_frames_that_were_not_received() {
        let mut scenario = Scenario::attached();
        for post in 1..=4 {
            scenario.post(post, 9);
        }
        assert_eq!(scenario.sent(), [frame(1, 1), frame(2, 2), frame(3, 3)]);
        scenario.lane.on_detached();
        assert_eq!(scenario.sent(), []);
        scenario.lane.on_attached(SESSION, 1, PEER_LIMITS).unwrap();
        assert_eq!(scenario.sent(), [frame(2, 2), frame(3, 3)]);
        scenario.lane.on_record(given(1)).unwrap();
        assert_eq!(scenario.sent(), [LaneRecord::Seen(1), frame(4, 4)]);
        assert_eq!(scenario.outcomes(), [(1, Ok(body(1)))]);
    }

    #[test]
    fn a_restart_of_the_receiver_makes_the_outcome_of_sent_frames_unknown() {
        let mut scenario = Scenario::attached();
        for post in 1..=4 {
            scenario.post(post, 9);
        }
        assert_eq!(scenario.sent().len(), 3);
        scenario.lane.on_detached();
        scenario.lane.on_attached(LaneSession { process: 8, number: 1 }, 0, PEER_LIMITS).unwrap();
        let unknown = |post| (post, Err(PostError::Unknown));
        assert_eq!(
            scenario.outcomes(),
            [unknown(1), unknown(2), unknown(3), (4, Err(PostError::NotSent))]
        );
        scenario.post(5, 9);
        assert_eq!(scenario.sent(), [frame(1, 5)]);
    }

    #[test]
    fn the_outcome_at_the_deadline_depends_on_whether_the_frame_was_sent() {
        let mut scenario = Scenario::attached();
        for post in 1..=3 {
            scenario.post(post, 2);
        }
        assert_eq!(scenario.sent().len(), 3);
        scenario.post(4, 2);
        scenario.post(5, 3);
        assert_eq!(scenario.lane.poll_timeout(), Some(scenario.at(2)));

        scenario.lane.handle_timeout(scenario.at(1));
        assert_eq!(scenario.outcomes(), []);
        scenario.lane.handle_timeout(scenario.at(2));
        let unknown = |post| (post, Err(PostError::Unknown));
        assert_eq!(
            scenario.outcomes(),
            [unknown(1), unknown(2), unknown(3), (4, Err(PostError::NotSent))]
        );
        assert_eq!(scenario.lane.poll_timeout(), Some(scenario.at(3)));

        // The frames are still sent before the next one, although their callers no longer wait.
        scenario.lane.on_detached();
        scenario.lane.on_attached(SESSION, 2, PEER_LIMITS).unwrap();
        assert_eq!(scenario.sent(), [frame(3, 3)]);
        scenario.lane.on_record(given(1)).unwrap();
        assert_eq!(scenario.sent(), [LaneRecord::Seen(1), frame(4, 5)]);
        assert_eq!(scenario.outcomes(), []);
    }

    #[test]
    fn an_abandoned_frame_has_an_unknown_outcome() {
        let mut scenario = Scenario::attached();
        scenario.post(1, 9);
        assert_eq!(scenario.sent().len(), 1);
        let abandoned = LaneRecord::Answer { sequence: 1, answer: FrameAnswer::Abandoned };
        scenario.lane.on_record(abandoned).unwrap();
        assert_eq!(scenario.outcomes(), [(1, Err(PostError::Unknown))]);
    }

    #[test]
    fn the_receivers_limits_apply_if_they_are_lower() {
        let mut scenario = Scenario::new();
        for post in 1..=2 {
            scenario.post(post, 9);
        }
        scenario.lane.post(Bytes::from(vec![0; 9]), scenario.at(9), 3);
        scenario.post(4, 9);
        let narrow = PeerLimits { unanswered_max: 1, frame_bytes_max: 8 };
        scenario.lane.on_attached(SESSION, 0, narrow).unwrap();
        assert_eq!(scenario.sent(), [frame(1, 1)]);
        scenario.lane.on_record(given(1)).unwrap();
        assert_eq!(scenario.sent(), [LaneRecord::Seen(1), frame(2, 2)]);
        scenario.lane.on_record(given(2)).unwrap();
        assert_eq!(scenario.sent(), [LaneRecord::Seen(2), frame(3, 4)]);
        let outcomes = [(1, Ok(body(1))), (3, Err(PostError::NotSent)), (2, Ok(body(2)))];
        assert_eq!(scenario.outcomes(), outcomes);
    }

    #[test]
    fn invalid_records_from_the_receiver_are_rejected() {
        for invalid in [LaneRecord::Received(2), given(2), LaneRecord::Seen(1), frame(1, 1)] {
            let mut scenario = Scenario::attached();
            scenario.post(1, 9);
            assert_eq!(scenario.sent().len(), 1);
            assert!(scenario.lane.on_record(invalid.clone()).is_err(), "{invalid:?}");
        }
        let mut scenario = Scenario::attached();
        assert!(scenario.lane.on_attached(SESSION, 1, PEER_LIMITS).is_err());
    }

    struct Scenario {
        lane: SenderLane<u32>,
        start: Instant,
    }

    impl Scenario {
        fn new() -> Scenario {
            Scenario { lane: SenderLane::new(IN_FLIGHT), start: Instant::now() }
        }

        fn attached() -> Scenario {
            let mut scenario = Scenario::new();
            scenario.lane.on_attached(SESSION, 0, PEER_LIMITS).unwrap();
            scenario
        }

        fn post(&mut self, post: u32, deadline_s: u64) {
            self.lane.post(body(u64::from(post)), self.at(deadline_s), post);
        }

        fn at(&self, second: u64) -> Instant {
            self.start + Duration::from_secs(second)
        }

        fn sent(&mut self) -> Vec<LaneRecord> {
            std::iter::from_fn(|| self.lane.poll_transmit()).collect()
        }

        fn outcomes(&mut self) -> Vec<Outcome> {
            std::iter::from_fn(|| self.lane.poll_outcome()).collect()
        }
    }

    fn frame(sequence: u64, post: u64) -> LaneRecord {
        LaneRecord::Frame { sequence, body: body(post) }
    }

    fn given(sequence: u64) -> LaneRecord {
        LaneRecord::Answer { sequence, answer: FrameAnswer::Given(body(sequence)) }
    }

    fn body(post: u64) -> Bytes {
        Bytes::from(format!("body {post}"))
    }
}
