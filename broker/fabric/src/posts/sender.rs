//! The task that sends the frames of one lane to another node, the *peer*.
//!
//! A *lane* delivers *frames* (opaque messages) in order, and returns the peer's *answer* to each.
//! A caller *posts* a frame by putting it into this task's queue. [`SenderLane`] decides what to
//! send, and this task does the I/O. The lane is *attached* while it has a QUIC stream. Its
//! *session* (the numbering of its frames) outlives the stream, so that the lane can resume on
//! another connection.
//!
//! Each frame is for one run of the peer, which its *incarnation* identifies. Once this node *gives
//! up* an incarnation, the queued frames for it fail. Frames that were sent fail only if the peer
//! does not respond, because a peer that leaves after a drain still answers them.
//!
//! ```text
//!   Detached --something to send--> Attaching --attached--> Attached
//!      ^                                |                       |
//!      +------------ failed ------------+-------- lost ---------+
//! ```

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use posthorn_base::batch::take_turns;
use posthorn_proto::cluster::v1::{LaneAttach, LaneAttached};
use posthorn_telemetry::Direction;
use posthorn_types::ids::NodeId;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, Sleep, sleep_until, timeout};

use super::super::common::FabricCommon;
use super::super::lane::{LaneBroken, LaneRecord, LaneSession, LaneUsage, PeerLimits, SenderLane};
use super::stream::{LaneStream, StreamEvent, StreamLost};
use super::{PeerBudget, PostResponder, wire_size};
use crate::connections::idle_links::LinkInUse;
use crate::connections::link::{DialError, Link};
use crate::connections::wire::{CloseCode, MessageError, read_message, write_message};

/// The number of posts that are taken from the queue at once.
const POST_BATCH_MAX: usize = 512;

/// The pause between two attempts to attach. The link also pauses between dials. This pause is for
/// peers that are reachable but do not keep the lane.
const ATTACH_PAUSE: Duration = Duration::from_millis(50);

/// How often a lane that keeps sending without hearing anything adds a short record, a *probe*. A
/// network path may drop only large datagrams, and QUIC notices that only when a small one gets
/// through. QUIC's own probe does not help here, because each frame postpones it.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// A posted frame on its way to the lane.
pub(super) struct PostedFrame {
    /// The peer's address, as the caller knows it.
    pub(super) address: Arc<str>,
    pub(super) frame: Bytes,
    pub(super) deadline: std::time::Instant,
    /// The incarnation of the peer that the frame is for.
    pub(super) incarnation: u32,
    pub(super) reply: PostResponder,
}

/// The inputs of a lane's task.
pub(super) struct LaneInputs {
    /// The limit for the frames in all lanes to this peer.
    pub(super) budget: Arc<PeerBudget>,
    /// The posted frames. Bounded by the budget: posts beyond it are rejected with `LaneFull`.
    pub(super) posted: mpsc::Receiver<PostedFrame>,
    /// The first incarnation of the peer that was not given up.
    pub(super) first_live_incarnation: watch::Receiver<u32>,
}

/// The task that owns the sending side of one lane.
pub(super) struct LaneTask {
    common: Arc<FabricCommon>,
    /// The links to the peer that carry posts. Each has one connection, which it dials on demand.
    links: Arc<[Link]>,
    /// The index of the link of the latest attachment.
    link_index: usize,
    /// Keeps the link's connection open while a frame or an answer is outstanding.
    in_use: Option<LinkInUse>,
    inputs: LaneInputs,
    node: NodeId,
    /// The number of this lane among those to the peer.
    number: usize,
    /// The peer's latest known address.
    address: Arc<str>,
    /// The posts that were taken from the queue, but not yet passed to `lane`.
    post_batch: Vec<PostedFrame>,
    /// The incarnation of the peer that the frames in `lane` are for.
    incarnation: u32,
    /// The first incarnation that was not given up. It is above `incarnation` while the lane waits
    /// for its last answers.
    first_live_incarnation: u32,
    /// When the peer was last heard, or the lane was last idle.
    silent_since: Instant,
    lane: SenderLane<PostResponder>,
    /// Frames and bytes charged to the budget and not returned yet.
    charged: LaneUsage,
    /// The number of the latest attempt to attach.
    attempt: u64,
    attachment: Attachment,
    /// When to send a probe, unless the peer is heard first (see [`PROBE_INTERVAL`]).
    probe_at: Option<Instant>,
}

/// Whether the lane has a stream.
enum Attachment {
    Detached {
        /// No attempt before this time.
        until: Instant,
        /// When the session lost its stream.
        since: Instant,
    },
    Attaching {
        attempt: BoxFuture<'static, Result<AttachedStream, AttachError>>,
        /// When the session lost its stream.
        since: Instant,
    },
    Attached {
        stream: Box<LaneStream>,
        /// When the lane was attached.
        since: Instant,
    },
}

/// The result of attaching: the new stream, and the receiver's response.
struct AttachedStream {
    stream: Box<LaneStream>,
    session: LaneSession,
    /// The last frame of the session that the receiver has.
    received: u64,
    peer_limits: PeerLimits,
}

/// Why an attempt to attach has failed.
#[derive(Debug, thiserror::Error)]
enum AttachError {
    #[error("{0}")]
    Unreachable(#[from] DialError),
    #[error("{0}")]
    Lost(#[from] MessageError),
    #[error("{0}")]
    Connection(#[from] quinn::ConnectionError),
    #[error("the peer did not answer")]
    TimedOut,
}

/// Everything that can happen to the sending side of a lane.
enum SenderEvent {
    /// New frames are in `post_batch`.
    Posted,
    /// An attempt to attach has ended.
    Attached(Result<AttachedStream, AttachError>),
    Stream(StreamEvent),
    TimedOut,
    /// An incarnation of the peer was given up.
    IncarnationGivenUp,
    /// The fabric is closing: no further posts can arrive.
    Closed,
}

impl LaneTask {
    pub(super) fn new(
        common: &Arc<FabricCommon>,
        links: &Arc<[Link]>,
        inbox: LaneInputs,
        node: NodeId,
        number: usize,
        address: Arc<str>,
    ) -> LaneTask {
        let now = Instant::now();
        LaneTask {
            common: common.clone(),
            links: links.clone(),
            link_index: 0,
            in_use: None,
            inputs: inbox,
            node,
            number,
            address,
            post_batch: Vec::new(),
            incarnation: 0,
            first_live_incarnation: 0,
            silent_since: now,
            lane: SenderLane::new(common.settings.in_flight_limits()),
            charged: LaneUsage::default(),
            attempt: 0,
            attachment: Attachment::Detached { until: now, since: now },
            probe_at: None,
        }
    }

    /// Runs the lane until its queue is closed. Then all remaining posts fail.
    pub(super) async fn run(mut self) {
        let mut timer = pin!(sleep_until(Instant::now()));
        loop {
            // Let other tasks run, even if the streams are always ready.
            take_turns().await;
            let event = self.next_event(timer.as_mut()).await;
            if matches!(event, SenderEvent::Closed) {
                break;
            }
            self.apply(event);
            if self.is_given_up() && !self.expects_last_answers() {
                self.begin_incarnation(self.first_live_incarnation);
            }
            self.settle();
        }

        self.lane.lose_session();
        self.settle();
    }

    /// Waits for the next event. `timer` is reused between calls.
    async fn next_event(&mut self, mut timer: Pin<&mut Sleep>) -> SenderEvent {
        let wake_at = self.next_wake_at();
        // Setting a timer takes a lock of the runtime, and each answer postpones `wake_at`. So move
        // the timer only if it has fired, or would fire too late. A timer that fires early does no
        // harm.
        if let Some(at) = wake_at
            && (timer.is_elapsed() || at < timer.deadline())
        {
            timer.as_mut().reset(at);
        }

        tokio::select! {
            count = self.inputs.posted.recv_many(&mut self.post_batch, POST_BATCH_MAX) => match count {
                0 => SenderEvent::Closed,
                _ => SenderEvent::Posted,
            },
            Ok(()) = self.inputs.first_live_incarnation.changed() => SenderEvent::IncarnationGivenUp,
            event = self.attachment.event() => event,
            () = timer, if wake_at.is_some() => SenderEvent::TimedOut,
        }
    }

    fn apply(&mut self, event: SenderEvent) {
        match event {
            SenderEvent::Posted => self.on_posted(),
            SenderEvent::Attached(Ok(attached)) => self.on_attached(attached),
            SenderEvent::Attached(Err(error)) => {
                tracing::debug!(node = %self.node, lane = self.number, %error, "cannot attach a lane");
                self.detach(Instant::now() + ATTACH_PAUSE);
            }
            SenderEvent::Stream(StreamEvent::Read) => {
                self.probe_at = None;
                self.silent_since = Instant::now();
                if let Err(broken) = self.on_read() {
                    self.on_lost(&StreamLost::Broken(broken));
                }
            }
            SenderEvent::Stream(StreamEvent::Written(bytes)) => {
                self.common.metrics.lane_bytes.at(Direction::Sent).increment(bytes as u64);
            }
            SenderEvent::Stream(StreamEvent::Lost(error)) => self.on_lost(&error),
            SenderEvent::TimedOut => self.on_timeout(),
            SenderEvent::IncarnationGivenUp => self.on_incarnation_given_up(),
            // Handled by `run`.
            SenderEvent::Closed => {}
        }
    }

    /// Performs what the lane needs after an event: writes records, reports outcomes, releases the
    /// budget, and attaches if there is something to send.
    fn settle(&mut self) {
        if let Attachment::Attached { stream, .. } = &mut self.attachment {
            let lane = &mut self.lane;
            let mut frames = 0;
            stream.fill(|| {
                let record = lane.poll_transmit()?;
                if matches!(record, LaneRecord::Frame { .. }) {
                    frames += 1;
                }
                Some(record)
            });
            self.common.metrics.frames.at(Direction::Sent).increment(frames);
            // Schedule a probe if the lane keeps sending while frames from before this batch still
            // lack an answer, or are queued.
            if frames > 0 && lane.held().frames as u64 > frames {
                self.probe_at.get_or_insert_with(|| Instant::now() + PROBE_INTERVAL);
            }
        }

        while let Some((reply, outcome)) = self.lane.poll_outcome() {
            reply(outcome);
        }

        // Return the budget of the frames that the lane no longer holds.
        let held = self.lane.held();
        self.inputs.budget.release(LaneUsage {
            frames: self.charged.frames - held.frames,
            bytes: self.charged.bytes - held.bytes,
        });
        self.charged = held;

        if self.lane.is_idle() {
            self.in_use = None;
        } else if self.in_use.is_none() {
            self.in_use = Some(self.links[self.link_index].keep_open());
        }

        if let Attachment::Detached { until, since } = self.attachment
            && !self.lane.is_idle()
            && until <= Instant::now()
        {
            self.attachment = Attachment::Attaching { attempt: self.begin_attach(), since };
        }
    }

    /// Passes the frames in `post_batch` to the lane.
    fn on_posted(&mut self) {
        let mut batch = std::mem::take(&mut self.post_batch);
        for PostedFrame { address, frame, deadline, incarnation, reply } in batch.drain(..) {
            self.begin_incarnation(incarnation);
            if self.lane.is_idle() {
                self.silent_since = Instant::now();
            }
            self.charged.frames += 1;
            self.charged.bytes += frame.len();
            self.address = address;
            self.lane.post(frame, deadline, reply);
        }
        // Reuse its capacity.
        self.post_batch = batch;
    }

    fn on_attached(
        &mut self,
        AttachedStream { stream, session, received, peer_limits }: AttachedStream,
    ) {
        let previous_session = self.lane.session();
        let was_busy = !self.lane.is_idle();
        if let Err(broken) = self.lane.on_attached(session, received, peer_limits) {
            self.on_lost(&StreamLost::Broken(broken));
            return;
        }

        match previous_session {
            Some(previous_session) if previous_session == session => {
                self.common.metrics.lanes_resumed.increment(1);
            }
            // The peer has begun another session, so the pending frames have failed.
            Some(_) if was_busy => self.common.metrics.lanes_lost.increment(1),
            // No frames were pending, or this is the first session.
            Some(_) | None => {}
        }
        self.attachment = Attachment::Attached { stream, since: Instant::now() };
    }

    /// Decodes the received bytes, and passes the records to the lane.
    fn on_read(&mut self) -> Result<(), LaneBroken> {
        let Attachment::Attached { stream, .. } = &mut self.attachment else { return Ok(()) };
        self.common
            .metrics
            .lane_bytes
            .at(Direction::Received)
            .increment(stream.pass_to_decoder() as u64);
        let mut answers = 0;
        while let Some(record) = stream.next_record()? {
            if matches!(record, LaneRecord::Answer { .. }) {
                answers += 1;
            }
            self.lane.on_record(record)?;
        }
        self.common.metrics.answers.at(Direction::Received).increment(answers);
        Ok(())
    }

    /// Detaches after the stream has ended. The session ends too if the peer has violated the
    /// protocol, or if the lane is idle.
    fn on_lost(&mut self, error: &StreamLost) {
        tracing::debug!(node = %self.node, lane = self.number, %error, "lost the stream of a lane");
        if let StreamLost::Broken(_) = error {
            self.common.metrics.lanes_broken.increment(1);
            self.lane.lose_session();
        } else if self.lane.is_idle() {
            // There is nothing to resume. Later frames must not fail because one side has forgotten
            // the session by then.
            self.lane.lose_session();
        }

        // The pause counts from the attachment, so a stream that has lasted is replaced at once.
        let until = match &self.attachment {
            Attachment::Attached { since, .. } => *since + ATTACH_PAUSE,
            Attachment::Detached { .. } | Attachment::Attaching { .. } => {
                Instant::now() + ATTACH_PAUSE
            }
        };
        self.detach(until);
    }

    /// Closes the stream or aborts the attempt to attach. No new attempt is made before `until`.
    fn detach(&mut self, until: Instant) {
        self.lane.on_detached();
        let since = match &self.attachment {
            Attachment::Detached { since, .. } | Attachment::Attaching { since, .. } => *since,
            Attachment::Attached { .. } => Instant::now(),
        };
        let detached = Attachment::Detached { until, since };
        let before = std::mem::replace(&mut self.attachment, detached);
        if let Attachment::Attached { stream, .. } = before {
            stream.close(CloseCode::Done);
        }
    }

    /// Handles passed deadlines of posts, a due probe, and a session that has had no stream for too
    /// long.
    fn on_timeout(&mut self) {
        let now = Instant::now();
        self.lane.handle_timeout(now.into_std());
        if self.probe_at.is_some_and(|at| at <= now) {
            self.probe_at = None;
            self.lane.probe();
        }
        if self.forget_at().is_some_and(|at| at <= now) {
            self.common.metrics.lanes_lost.increment(1);
            self.lane.lose_session();
            // Abort an attempt in progress: it would resume the session that was just forgotten.
            self.detach(now);
        }
    }

    /// Fails the frames for the incarnations that were given up, unless they were already sent.
    fn on_incarnation_given_up(&mut self) {
        self.first_live_incarnation = *self.inputs.first_live_incarnation.borrow_and_update();
        while let Ok(posted) = self.inputs.posted.try_recv() {
            self.post_batch.push(posted);
        }
        self.on_posted();
        if self.is_given_up() {
            self.lane.fail_queued();
        }
    }

    /// Whether the frames in the lane are for an incarnation that was given up.
    fn is_given_up(&self) -> bool {
        self.incarnation < self.first_live_incarnation
    }

    /// Whether frames lack an answer, and the peer still responds on the lane's stream.
    fn expects_last_answers(&self) -> bool {
        matches!(self.attachment, Attachment::Attached { .. })
            && !self.lane.is_idle()
            && self.silent_since.elapsed() < self.common.settings.last_answers_silence_max
    }

    /// Moves on to a later incarnation of the peer, and fails all frames for earlier ones. This
    /// also happens when a frame for the new incarnation arrives before the earlier one was given
    /// up.
    fn begin_incarnation(&mut self, incarnation: u32) {
        if incarnation <= self.incarnation {
            return;
        }
        self.incarnation = incarnation;
        if self.lane.session().is_some() || !self.lane.is_idle() {
            self.lane.lose_session();
            self.detach(Instant::now());
        }
    }

    /// Returns the next time at which the task must wake up without another event.
    fn next_wake_at(&self) -> Option<Instant> {
        let deadline = self.lane.poll_timeout().map(Instant::from_std);
        let attach_at = match &self.attachment {
            Attachment::Detached { until, .. } if !self.lane.is_idle() => Some(*until),
            Attachment::Detached { .. } | Attachment::Attaching { .. } => None,
            Attachment::Attached { .. } => None,
        };
        let silence_max = self.common.settings.last_answers_silence_max;
        let last_answers_until = self.is_given_up().then(|| self.silent_since + silence_max);
        let times = [deadline, attach_at, self.forget_at(), self.probe_at, last_answers_until];
        times.into_iter().flatten().min()
    }

    /// Returns when the session is forgotten, if there is one and it has no stream.
    fn forget_at(&self) -> Option<Instant> {
        self.lane.session()?;
        match &self.attachment {
            Attachment::Detached { since, .. } | Attachment::Attaching { since, .. } => {
                Some(*since + self.common.settings.lane_forgotten_after)
            }
            Attachment::Attached { .. } => None,
        }
    }

    /// Returns the future of a new attempt to attach.
    fn begin_attach(&mut self) -> BoxFuture<'static, Result<AttachedStream, AttachError>> {
        self.attempt += 1;
        // Spread the lanes over the connections to the peer. Their number may have changed since
        // the last attempt, but a session can continue on any connection.
        self.link_index =
            self.number % self.common.width.connections(self.common.open_links.posted_peers());
        self.in_use = Some(self.links[self.link_index].keep_open());

        let attach_stream = attach(
            self.common.clone(),
            self.links[self.link_index].clone(),
            self.address.clone(),
            LaneAttach {
                lane: u32::try_from(self.number).unwrap_or(u32::MAX),
                attempt: self.attempt,
                // 0 asks for a new session. `attach` fills in both fields if it can resume one.
                session: 0,
                seen: 0,
                answer_bytes_max: wire_size(self.common.settings.limits.answer_bytes_max),
            },
            self.lane.session().map(|session| (session, self.lane.answers_received())),
        );

        let time_max = self.common.settings.dial_timeout * 2;
        Box::pin(async move {
            timeout(time_max, attach_stream).await.unwrap_or(Err(AttachError::TimedOut))
        })
    }
}

/// Opens a stream for the lane, sends `request`, and reads the receiver's response.
///
/// `previous` is the session to resume, with the number of its answers that we have received. The
/// request asks to resume it only if the peer is still the same process.
async fn attach(
    common: Arc<FabricCommon>,
    link: Link,
    address: Arc<str>,
    mut request: LaneAttach,
    previous: Option<(LaneSession, u64)>,
) -> Result<AttachedStream, AttachError> {
    // The caller's timeout is as long, but began earlier, so it is the one that counts.
    let deadline = Instant::now() + common.settings.dial_timeout * 2;
    let established = link.connection(&address, deadline).await?;
    let process = established.peer.process;
    if let Some((session, seen)) = previous
        && session.process == process
    {
        request.session = session.number;
        request.seen = seen;
    }

    let (mut send, mut recv) = established.connection.open_bi().await?;
    write_message(&mut send, &request).await?;
    let LaneAttached { session, received, unanswered_max, frame_bytes_max } =
        read_message(&mut recv).await?;
    let stream = LaneStream::new(send, recv, common.settings.limits.answer_bytes_max);
    let session = LaneSession { process, number: session };
    let peer_limits = PeerLimits { unanswered_max, frame_bytes_max: frame_bytes_max as usize };
    Ok(AttachedStream { stream: Box::new(stream), session, received, peer_limits })
}

impl Attachment {
    /// Waits until the attempt to attach ends, or the stream has an event. While detached, it waits
    /// forever.
    async fn event(&mut self) -> SenderEvent {
        match self {
            Attachment::Detached { .. } => std::future::pending().await,
            Attachment::Attaching { attempt, .. } => SenderEvent::Attached(attempt.await),
            Attachment::Attached { stream, .. } => SenderEvent::Stream(stream.event().await),
        }
    }
}
