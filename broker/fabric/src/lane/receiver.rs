//! The receiver's side of a *lane*: an ordered channel between two nodes, which survives the loss
//! of a connection. This state lasts for one *session*, that is, until either side restarts or
//! forgets the lane.
//!
//! The receiver gets numbered *frames* (opaque messages), and sends back an *answer* to each. The
//! *window* limits how many frames may be outstanding. A lane is *attached* while it has a stream.
//! The parent module describes the protocol.
//!
//! Acknowledgments go both ways. The receiver *reports* the frames that it has received, and the
//! sender says how many answers it has *seen*.
//!
//! Invariants:
//!
//! * Frames are delivered in the order of their sequence numbers, without gaps, and exactly once.
//! * An answer is kept until the sender has acknowledged it. Each newly attached stream carries all
//!   kept answers, in the order in which they were given.
//! * The number of frames received minus answers acknowledged never exceeds the window. This also
//!   bounds the kept answers.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{FrameAnswer, LaneBroken, LaneRecord};

/// The number of unreported frames at which the receiver sends a separate report, so that the
/// sender can free them. An answer also reports frames, so this is needed only if answers are
/// slow. The value is part of the protocol: the sender's window must be larger.
const UNREPORTED_FRAMES_MAX: u64 = 256;
/// Like [`UNREPORTED_FRAMES_MAX`], but for the bytes of the frames.
pub(crate) const UNREPORTED_BYTES_MAX: usize = 256 * 1024;

/// The state machine that receives a session's frames, and keeps their answers until the sender has
/// them.
#[derive(Debug, Default)]
pub(crate) struct ReceiverLane {
    /// The window: how many frames may have arrived beyond the answers that the sender has
    /// acknowledged.
    window: u64,
    is_attached: bool,
    /// The sequence number of the last frame that has arrived.
    received: u64,
    /// The sequence number of the last frame that was reported to the sender.
    received_reported: u64,
    /// The bytes of the frames that have arrived since no frame was unreported.
    unreported_bytes: usize,
    /// How many answers the sender has acknowledged.
    seen: u64,
    /// The answers after `seen`, each with the sequence number of its frame. Bounded by the window.
    kept: VecDeque<(u64, FrameAnswer)>,
    /// How many of the kept answers were written to the current stream.
    written: usize,
}

impl ReceiverLane {
    pub(crate) fn new(unanswered_max: u64) -> ReceiverLane {
        ReceiverLane { window: unanswered_max, ..ReceiverLane::default() }
    }

    /// Attaches a new stream, on which the sender has acknowledged `seen` answers. Returns the last
    /// frame received, which must be reported to the sender first.
    pub(crate) fn on_attached(&mut self, seen: u64) -> Result<u64, LaneBroken> {
        self.on_seen(seen)?;
        self.written = 0;
        self.is_attached = true;
        self.mark_reported();
        Ok(self.received)
    }

    pub(crate) fn on_detached(&mut self) {
        self.is_attached = false;
    }

    /// Handles a record of the sender. If it is a frame, returns its sequence number and its body,
    /// to be delivered.
    pub(crate) fn on_record(
        &mut self,
        record: LaneRecord,
    ) -> Result<Option<(u64, Bytes)>, LaneBroken> {
        match record {
            LaneRecord::Frame { sequence, body } => {
                if sequence != self.received + 1 {
                    return Err(LaneBroken("frame out of sequence"));
                }
                if self.received - self.seen >= self.window {
                    return Err(LaneBroken("frame exceeds the window"));
                }
                self.received = sequence;
                self.unreported_bytes += body.len();
                Ok(Some((sequence, body)))
            }
            LaneRecord::Seen(seen) => self.on_seen(seen).map(|()| None),
            LaneRecord::Answer { .. } | LaneRecord::Received(_) => {
                Err(LaneBroken("record in wrong direction"))
            }
        }
    }

    /// Queues the answer to a delivered frame. Call it once for each frame.
    pub(crate) fn on_answer(&mut self, sequence: u64, answer: FrameAnswer) {
        debug_assert!(sequence <= self.received);
        self.kept.push_back((sequence, answer));
    }

    /// Returns the next record to write to the stream: an answer, or a report that is due.
    pub(crate) fn poll_transmit(&mut self) -> Option<LaneRecord> {
        if !self.is_attached {
            return None;
        }

        if let Some((sequence, answer)) = self.kept.get(self.written) {
            let record = LaneRecord::Answer { sequence: *sequence, answer: answer.clone() };
            // An answer also reports all frames up to its own.
            self.received_reported = self.received_reported.max(*sequence);
            if self.received_reported == self.received {
                self.unreported_bytes = 0;
            }
            self.written += 1;
            return Some(record);
        }

        let unreported = self.received - self.received_reported;
        if unreported >= UNREPORTED_FRAMES_MAX || self.unreported_bytes >= UNREPORTED_BYTES_MAX {
            self.mark_reported();
            return Some(LaneRecord::Received(self.received));
        }
        None
    }

    /// Drops the answers that the sender has acknowledged. `seen` is their total in this session.
    /// Fails if the total has decreased, or includes answers that were never given.
    fn on_seen(&mut self, seen: u64) -> Result<(), LaneBroken> {
        let newly_seen = seen
            .checked_sub(self.seen)
            .and_then(|count| usize::try_from(count).ok())
            .filter(|count| *count <= self.kept.len());
        let Some(newly_seen) = newly_seen else {
            return Err(LaneBroken("invalid number of acknowledged answers"));
        };
        self.kept.drain(..newly_seen);
        self.written = self.written.saturating_sub(newly_seen);
        self.seen = seen;
        Ok(())
    }

    /// Records that all received frames are now reported to the sender.
    fn mark_reported(&mut self) {
        self.received_reported = self.received;
        self.unreported_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNANSWERED_MAX: u64 = 3;

    #[test]
    fn frames_are_delivered_only_in_sequence() {
        let mut lane = attached();
        assert_eq!(lane.on_record(frame(1)), Ok(Some((1, body(1)))));
        assert_eq!(lane.on_record(frame(1)), Err(LaneBroken("frame out of sequence")));
        assert_eq!(lane.on_record(frame(3)), Err(LaneBroken("frame out of sequence")));
        assert_eq!(lane.on_record(frame(2)), Ok(Some((2, body(2)))));
    }

    #[test]
    fn unacknowledged_answers_are_repeated_on_the_next_stream() {
        let mut lane = attached();
        for sequence in 1..=3 {
            lane.on_record(frame(sequence)).unwrap();
        }
        lane.on_answer(2, FrameAnswer::Given(body(2)));
        lane.on_answer(1, FrameAnswer::Abandoned);
        assert_eq!(drain(&mut lane), [given(2), abandoned(1)]);

        lane.on_detached();
        lane.on_answer(3, FrameAnswer::Given(body(3)));
        assert_eq!(drain(&mut lane), []);

        assert_eq!(lane.on_attached(1), Ok(3));
        assert_eq!(drain(&mut lane), [abandoned(1), given(3)]);
        assert_eq!(lane.on_record(LaneRecord::Seen(3)), Ok(None));
        assert_eq!(lane.on_attached(3), Ok(3));
        assert_eq!(drain(&mut lane), []);
    }

    #[test]
    fn a_frame_beyond_the_window_is_rejected() {
        let mut lane = attached();
        for sequence in 1..=UNANSWERED_MAX {
            lane.on_record(frame(sequence)).unwrap();
        }
        lane.on_answer(1, FrameAnswer::Abandoned);
        assert_eq!(lane.on_record(frame(4)), Err(LaneBroken("frame exceeds the window")));
        assert_eq!(lane.on_record(LaneRecord::Seen(1)), Ok(None));
        assert_eq!(lane.on_record(frame(4)), Ok(Some((4, body(4)))));
    }

    #[test]
    fn an_invalid_number_of_acknowledged_answers_is_rejected() {
        let mut lane = attached();
        lane.on_record(frame(1)).unwrap();
        let broken = LaneBroken("invalid number of acknowledged answers");
        assert_eq!(lane.on_record(LaneRecord::Seen(1)), Err(broken));
        lane.on_answer(1, FrameAnswer::Abandoned);
        assert_eq!(lane.on_attached(1), Ok(1));
        assert_eq!(lane.on_attached(0), Err(broken));
    }

    #[test]
    fn a_record_in_the_wrong_direction_is_rejected() {
        let broken = Err(LaneBroken("record in wrong direction"));
        assert_eq!(attached().on_record(LaneRecord::Received(1)), broken);
        assert_eq!(attached().on_record(abandoned(1)), broken);
    }

    #[test]
    fn frames_are_acknowledged_separately_if_answers_are_slow() {
        let mut lane = ReceiverLane::new(1 << 20);
        assert_eq!(lane.on_attached(0), Ok(0));
        for sequence in 1..UNREPORTED_FRAMES_MAX {
            lane.on_record(frame(sequence)).unwrap();
        }
        assert_eq!(drain(&mut lane), []);
        lane.on_record(frame(UNREPORTED_FRAMES_MAX)).unwrap();
        assert_eq!(drain(&mut lane), [LaneRecord::Received(UNREPORTED_FRAMES_MAX)]);

        let sequence = UNREPORTED_FRAMES_MAX + 1;
        let large = Bytes::from(vec![0; UNREPORTED_BYTES_MAX]);
        lane.on_record(LaneRecord::Frame { sequence, body: large }).unwrap();
        assert_eq!(drain(&mut lane), [LaneRecord::Received(sequence)]);
    }

    fn attached() -> ReceiverLane {
        let mut lane = ReceiverLane::new(UNANSWERED_MAX);
        assert_eq!(lane.on_attached(0), Ok(0));
        lane
    }

    fn drain(lane: &mut ReceiverLane) -> Vec<LaneRecord> {
        std::iter::from_fn(|| lane.poll_transmit()).collect()
    }

    fn frame(sequence: u64) -> LaneRecord {
        LaneRecord::Frame { sequence, body: body(sequence) }
    }

    fn given(sequence: u64) -> LaneRecord {
        LaneRecord::Answer { sequence, answer: FrameAnswer::Given(body(sequence)) }
    }

    fn abandoned(sequence: u64) -> LaneRecord {
        LaneRecord::Answer { sequence, answer: FrameAnswer::Abandoned }
    }

    fn body(sequence: u64) -> Bytes {
        Bytes::from(format!("body {sequence}"))
    }
}
