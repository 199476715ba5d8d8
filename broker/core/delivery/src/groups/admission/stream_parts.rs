//! Makes sure that the members of a group never mistake a client's incomplete stream for a whole
//! one.
//!
//! A client can send a message to a group as a *stream*: several *pieces* and an *end*, which are
//! its *parts*. Each part is a publish of its own, so the end may reach the members although a
//! piece has not. The parts share a `StreamProgress`, which records two kinds of failure:
//!
//! * The stream is *cut short* if a part is dropped. It then ends as *cancelled*.
//! * The stream has a *hole* if a piece was sent, but may have missed some members. It then ends as
//!   *incomplete*.
//!
//! In both cases, the end is replaced by one that reports the error.
//!
//! In particular, a piece may miss another *cell* (a linked cluster) that the end reaches. So an
//! end for other cells waits in [`WaitingEnds`] for the outcomes of its pieces. The client's later
//! messages to the group wait behind it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::host::{BoxThen, Then};
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::outcome::{DeliverError, Reached};
use posthorn_types::message::topic::TopicId;
use posthorn_types::sync::Mutex;

/// The role of a client's message in one of its streams.
#[derive(Clone)]
pub enum StreamPart {
    Piece(Arc<StreamProgress>),
    /// The end of the stream. Members that have got a piece must get the end too, whatever has
    /// happened to the client's connection.
    End {
        progress: Arc<StreamProgress>,
        /// The end that replaces this one if the stream is cut short, as JSON for
        /// `Content::stream`.
        cancelled: Arc<str>,
        /// The end that replaces this one if the stream has a hole. `None` if this end reports an
        /// error anyway.
        incomplete: Option<Arc<str>>,
    },
}

/// The state of one stream, which all its parts share.
#[derive(Default)]
pub struct StreamProgress {
    /// Whether a piece has been admitted.
    has_begun: AtomicBool,
    /// Whether a part was dropped.
    is_cut_short: AtomicBool,
    /// Whether a piece may have missed some members.
    has_hole: AtomicBool,
    /// The number of pieces that are sent, and have no outcome yet.
    in_flight: AtomicUsize,
}

/// The ends that wait for the outcomes of their pieces, and the messages behind them. The queues
/// need no limit of their own, because a client has a limit for messages in flight.
#[derive(Default)]
pub struct WaitingEnds(Mutex<BTreeMap<StreamLane, VecDeque<WaitingMessage>>>);

/// A sender and its group. Messages with the same pair keep their order.
pub type StreamLane = (ConnectionId, TopicId);

/// A message that waits for the pieces of its stream, or behind such a message.
struct WaitingMessage {
    /// `None` for a message that is not part of a stream.
    part: Option<StreamPart>,
    /// Sends the message. It is `None` while a thread is doing so.
    send: Option<BoxThen<()>>,
}

impl WaitingEnds {
    /// Calls `send` at once and returns true, unless the message must wait. Then `send` is kept for
    /// [`WaitingEnds::release`].
    pub fn send_or_queue(
        &self,
        lane: StreamLane,
        part: Option<StreamPart>,
        send: impl Then<()>,
    ) -> bool {
        let mut lanes = self.0.lock();
        if lanes.contains_key(&lane) || part.as_ref().is_some_and(StreamPart::awaits_pieces) {
            lanes
                .entry(lane)
                .or_default()
                .push_back(WaitingMessage { part, send: Some(Box::new(send)) });
            return false;
        }
        drop(lanes);
        send(());
        true
    }

    /// Sends the messages of a lane that need not wait any longer. Call this after
    /// [`StreamPart::on_result`].
    pub fn release(&self, lane: StreamLane) {
        let mut lanes = self.0.lock();
        while let Some(first) = lanes.get_mut(&lane).and_then(VecDeque::front_mut)
            && !first.part.as_ref().is_some_and(StreamPart::awaits_pieces)
            && let Some(send) = first.send.take()
        {
            // The message stays in the queue while it is sent without the lock, so that a new
            // message cannot overtake it.
            drop(lanes);
            send(());
            lanes = self.0.lock();
            let waiting = lanes.entry(lane).or_default();
            waiting.pop_front();
            if waiting.is_empty() {
                lanes.remove(&lane);
            }
        }
    }
}

impl StreamProgress {
    /// Whether a piece may have missed some members.
    pub fn has_hole(&self) -> bool {
        self.has_hole.load(Ordering::Relaxed)
    }
}

impl StreamPart {
    /// Reports that this part is admitted to be published (see `admission`).
    pub fn on_admitted(&self) {
        if let StreamPart::Piece(progress) = self {
            progress.has_begun.store(true, Ordering::Relaxed);
        }
    }

    /// Reports that this part is sent. [`StreamPart::on_result`] must follow.
    pub fn on_sent(&self) {
        if let StreamPart::Piece(progress) = self {
            progress.in_flight.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the end that replaces this one, if the stream is cancelled or incomplete. Call this
    /// at the last moment, when no earlier piece can be dropped any more.
    pub fn replacement(&self) -> Option<Arc<str>> {
        let StreamPart::End { progress, cancelled, incomplete } = self else { return None };
        if progress.is_cut_short.load(Ordering::Relaxed) {
            Some(cancelled.clone())
        } else if progress.has_hole() {
            incomplete.clone()
        } else {
            None
        }
    }

    /// Records the outcome of this part's publish.
    pub fn on_result(&self, outcome: &Result<Reached, DeliverError>) {
        let StreamPart::Piece(progress) = self else { return };
        // A piece with a position is stored in the group's history. A member that has missed it
        // reads it from there, or is notified of the loss.
        let is_whole = outcome.as_ref().is_ok_and(|reached| {
            reached.position.is_some()
                || (reached.absent_cells().is_none() && reached.nodes_unknown == 0)
        });
        progress.has_hole.fetch_or(!is_whole, Ordering::Relaxed);
        progress.in_flight.fetch_sub(1, Ordering::Release);
    }

    /// Records that this part is dropped, so that the stream ends as cancelled.
    pub fn cut_short(&self) {
        let (StreamPart::Piece(progress) | StreamPart::End { progress, .. }) = self;
        progress.is_cut_short.store(true, Ordering::Relaxed);
    }

    /// Whether the members must get this part, because it is the end of a stream that has begun.
    pub fn is_owed(&self) -> bool {
        matches!(self, StreamPart::End { progress, .. } if progress.has_begun.load(Ordering::Relaxed))
    }

    /// Whether this is an end that must wait for the outcomes of pieces.
    fn awaits_pieces(&self) -> bool {
        // An end that reports an error anyway need not wait, because a hole would not change it.
        let StreamPart::End { progress, incomplete: Some(_), .. } = self else { return false };
        progress.in_flight.load(Ordering::Acquire) > 0
    }
}
