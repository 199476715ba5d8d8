//! The receiving side of lanes: one task for each lane of each process that posts to us.
//!
//! A *lane* delivers the *frames* (opaque messages) that another node *posts*, in order. This
//! node's *service* handles each frame, and the lane returns its *answer* (see `lane`). On the
//! stream, frames, answers and acknowledgements are encoded as *records*.
//!
//! The sender *attaches* the lane by opening a stream. The task survives a lost connection, so that
//! the lane's *session* (the numbering of its frames, and the unacknowledged answers) can resume on
//! the next one.
//!
//! Invariants:
//!
//! * All frames of one lane of one process pass through the same task, over all connections and
//!   sessions, so that none overtakes another.
//! * Only the latest attachment of a lane is served.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use posthorn_base::batch::take_turns;
use posthorn_proto::cluster::v1::{LaneAttach, LaneAttached};
use posthorn_telemetry::Direction;
use posthorn_types::ids::NodeId;
use quinn::{RecvStream, SendStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::super::common::FabricCommon;
use super::super::lane::{FrameAnswer, LANES_MAX, LaneBroken, LaneRecord, ReceiverLane};
use super::service::{PostService, Reply};
use super::stream::{LaneStream, StreamEvent};
use super::wire_size;
use crate::connections::hello::PeerIdentity;
use crate::connections::wire::{CloseCode, read_message, write_message};
use crate::datagrams::planes::Plane;

/// The number of attachments that may be queued for a lane's task. Further ones are rejected, and
/// the sender tries again.
const ATTACHES_MAX: usize = 4;

/// The number of answers that are taken from the queue at once.
const ANSWERS_MAX: usize = 512;

/// The number of processes of one node whose lanes can be remembered. If a node restarts faster
/// than its old lanes are forgotten, the lanes of further processes are rejected for a while.
const PROCESSES_MAX: usize = 64;

/// The session number that stands for no session.
const NO_SESSION: u64 = 0;

/// Identifies a lane: the sender's node, the ID of its process, and the lane's number.
type LaneKey = (NodeId, u64, u32);

/// The lanes through which peers post to this node, including those that have lost their stream.
pub(crate) struct InboundLanes {
    common: Arc<FabricCommon>,
    service: Arc<dyn PostService>,
    /// The next session number. Starts at random, so that it is not repeated after a restart.
    next_session: AtomicU64,
    /// The queue of each lane's task. Locked only while attaching.
    lanes: Mutex<BTreeMap<LaneKey, mpsc::Sender<AttachRequest>>>,
}

/// A sender's request to attach a lane, with the stream on which it has arrived.
struct AttachRequest {
    message: LaneAttach,
    streams: (SendStream, RecvStream),
}

/// The task that receives the frames of one lane, passes them to the service, and sends its answers
/// back.
struct ReceiverTask {
    /// The set of all lanes, which has the service and the state of the fabric.
    inbound_lanes: Arc<InboundLanes>,
    from: PeerIdentity,
    attaches: mpsc::Receiver<AttachRequest>,
    /// The sender's number for its latest attempt to attach. Each attempt has a higher one.
    attempt: u64,
    /// The number of the current session, or `NO_SESSION`.
    session: u64,
    /// The protocol's state for the current session.
    lane: ReceiverLane,
    /// The size limit for answers: the smaller of the sender's limit and ours.
    answer_bytes_max: usize,
    /// The queue into which the service puts the answers of the current session, each with the
    /// sequence number of its frame. It never overflows: if the peer has too many unanswered
    /// frames, further ones are rejected before they reach the service.
    answer_sender: mpsc::Sender<(u64, FrameAnswer)>,
    answer_receiver: mpsc::Receiver<(u64, FrameAnswer)>,
    /// The answers that were taken from the queue, but not yet passed to `lane`.
    taken_answers: Vec<(u64, FrameAnswer)>,
    stream: Option<Box<LaneStream>>,
    /// Counts the lane in `FabricCommon::lanes_served` while it has a stream. A node waits for
    /// these lanes before it shuts down.
    shutdown_guard: Option<TaskTrackerToken>,
    /// When the lane last lost its stream, or was created.
    detached_at: Instant,
}

/// Everything that can happen to the receiving side of a lane.
enum ReceiverEvent {
    /// The sender has opened a new stream. `None` if the queue of attachments is closed.
    Attach(Option<AttachRequest>),
    /// Answers of the service are in `taken_answers`.
    Answered,
    Stream(StreamEvent),
    /// The lane has had no stream for so long that it is forgotten.
    TimedOut,
}

impl InboundLanes {
    /// Creates an empty set of lanes. Its sessions are numbered from `first_session`.
    pub(crate) fn new(
        common: &Arc<FabricCommon>,
        service: Arc<dyn PostService>,
        first_session: u64,
    ) -> Arc<InboundLanes> {
        Arc::new(InboundLanes {
            common: common.clone(),
            service,
            next_session: AtomicU64::new(first_session),
            lanes: Mutex::default(),
        })
    }

    /// Reads the request to attach a lane from a stream that a peer has opened, and passes both to
    /// the lane's task.
    pub(crate) async fn attach(
        self: Arc<Self>,
        from: PeerIdentity,
        (send, mut recv): (SendStream, RecvStream),
    ) {
        let time_max = self.common.settings.dial_timeout;
        let Ok(Ok(message)) = timeout(time_max, read_message::<LaneAttach>(&mut recv)).await else {
            reject_stream((send, recv));
            return;
        };
        let attach = AttachRequest { message, streams: (send, recv) };
        if attach.message.lane as usize >= LANES_MAX {
            reject_stream(attach.streams);
            return;
        }

        let key = (from.node, from.process, attach.message.lane);
        let Some(queue) = self.queue_of_task(key, from) else {
            reject_stream(attach.streams);
            return;
        };
        if let Err(error) = queue.try_send(attach) {
            reject_stream(error.into_inner().streams);
        }
    }

    /// Returns the queue of the lane's task, and starts the task if there is none. Returns `None`
    /// if the sender's node has too many lanes.
    fn queue_of_task(
        self: &Arc<Self>,
        key: LaneKey,
        from: PeerIdentity,
    ) -> Option<mpsc::Sender<AttachRequest>> {
        let mut lanes = self.lanes.lock();
        if let Some(queue) = lanes.get(&key).filter(|queue| !queue.is_closed()) {
            return Some(queue.clone());
        }

        lanes.retain(|_, queue| !queue.is_closed());
        let (node, _, _) = key;
        let node_lanes = lanes.range((node, 0, 0)..=(node, u64::MAX, u32::MAX)).count();
        if node_lanes >= PROCESSES_MAX * LANES_MAX {
            return None;
        }

        let (queue, attaches) = mpsc::channel(ATTACHES_MAX);
        lanes.insert(key, queue.clone());
        let receiver = ReceiverTask::new(self.clone(), from, attaches);
        let closing = self.common.closing.clone();
        self.common.tasks.spawn(Plane::Data, async move {
            closing.run_until_cancelled(receiver.run()).await;
        });
        Some(queue)
    }

    /// Returns the number for a new session. It is never `NO_SESSION`.
    fn new_session_number(&self) -> u64 {
        self.next_session.fetch_add(1, Ordering::Relaxed).max(1)
    }
}

impl ReceiverTask {
    fn new(
        inbound_lanes: Arc<InboundLanes>,
        from: PeerIdentity,
        attaches: mpsc::Receiver<AttachRequest>,
    ) -> ReceiverTask {
        // The channel and the lane are placeholders, which `start_session` replaces.
        let (answer_sender, answer_receiver) = mpsc::channel(1);
        ReceiverTask {
            inbound_lanes,
            from,
            attaches,
            attempt: 0,
            session: NO_SESSION,
            lane: ReceiverLane::new(0),
            answer_bytes_max: 0,
            answer_sender,
            answer_receiver,
            taken_answers: Vec::new(),
            stream: None,
            shutdown_guard: None,
            detached_at: Instant::now(),
        }
    }

    async fn run(mut self) {
        loop {
            // Let other tasks run, even if the streams are always ready.
            take_turns().await;
            match self.next_event().await {
                ReceiverEvent::Attach(Some(attach)) => self.on_attach(attach).await,
                ReceiverEvent::Answered => self.on_answered(),
                ReceiverEvent::Stream(StreamEvent::Read) => self.on_read().await,
                ReceiverEvent::Stream(StreamEvent::Written(bytes)) => {
                    let metrics = &self.inbound_lanes.common.metrics;
                    metrics.lane_bytes.at(Direction::Sent).increment(bytes as u64);
                }
                ReceiverEvent::Stream(StreamEvent::Lost(error)) => {
                    tracing::debug!(node = %self.from.node, %error, "a lane lost its stream");
                    self.detach(CloseCode::Done);
                }
                ReceiverEvent::Attach(None) | ReceiverEvent::TimedOut => return,
            }
            self.fill_stream();
        }
    }

    async fn next_event(&mut self) -> ReceiverEvent {
        let forget_at = self.detached_at + self.inbound_lanes.common.settings.lane_forgotten_after;
        tokio::select! {
            attach = self.attaches.recv() => ReceiverEvent::Attach(attach),
            // This queue never closes, because `answer_sender` keeps it open.
            _ = self.answer_receiver.recv_many(&mut self.taken_answers, ANSWERS_MAX) => ReceiverEvent::Answered,
            event = next_stream_event(&mut self.stream) => ReceiverEvent::Stream(event),
            () = sleep_until(forget_at), if self.stream.is_none() => ReceiverEvent::TimedOut,
        }
    }

    /// Moves the records that the lane wants to send into the stream's next batch.
    fn fill_stream(&mut self) {
        let Some(stream) = &mut self.stream else { return };
        let lane = &mut self.lane;
        let mut answers = 0;
        stream.fill(|| {
            let record = lane.poll_transmit()?;
            if matches!(record, LaneRecord::Answer { .. }) {
                answers += 1;
            }
            Some(record)
        });
        self.inbound_lanes.common.metrics.answers.at(Direction::Sent).increment(answers);
    }

    /// Switches the lane to a new stream. Resumes the session if the sender names the current one,
    /// and otherwise starts a new one.
    async fn on_attach(&mut self, AttachRequest { message: request, streams }: AttachRequest) {
        // Reject an attempt that a later one has overtaken. The sender uses the later one.
        if request.attempt <= self.attempt {
            reject_stream(streams);
            return;
        }

        // A node that has left the cluster waits only for the lanes that it has, so it could close
        // a new one before its answers. The guard comes first, so that the wait cannot miss it.
        let lanes_served = &self.inbound_lanes.common.lanes_served;
        let shutdown_guard = lanes_served.token();
        let is_current_session = self.session != NO_SESSION && request.session == self.session;
        if lanes_served.is_closed() && !is_current_session {
            reject_stream(streams);
            return;
        }

        self.detach(CloseCode::Superseded);
        self.attempt = request.attempt;
        let limits = self.inbound_lanes.common.settings.limits.clone();
        self.answer_bytes_max = limits.answer_bytes_max.min(request.answer_bytes_max as usize);

        // The session cannot be resumed if the sender's acknowledgement (`seen`) is invalid.
        let received =
            if is_current_session && let Ok(received) = self.lane.on_attached(request.seen) {
                received
            } else {
                self.start_session()
            };

        let (mut send, recv) = streams;
        let response = LaneAttached {
            session: self.session,
            received,
            unanswered_max: limits.lane_unanswered_max,
            frame_bytes_max: wire_size(limits.frame_bytes_max),
        };
        let common = &self.inbound_lanes.common;
        let written = timeout(common.settings.dial_timeout, write_message(&mut send, &response));
        if !matches!(written.await, Ok(Ok(()))) {
            self.lane.on_detached();
            return;
        }

        let stream = LaneStream::new(send, recv, limits.frame_bytes_max);
        self.stream = Some(Box::new(stream));
        self.shutdown_guard = Some(shutdown_guard);
    }

    /// Starts a new session. Returns the number of frames received in it, which is 0.
    fn start_session(&mut self) -> u64 {
        let unanswered_max = self.inbound_lanes.common.settings.limits.lane_unanswered_max;
        self.session = self.inbound_lanes.new_session_number();
        self.lane = ReceiverLane::new(unanswered_max);
        // Answers that are still outstanding belong to the previous session and are dropped.
        let capacity = usize::try_from(unanswered_max).unwrap_or(usize::MAX);
        (self.answer_sender, self.answer_receiver) = mpsc::channel(capacity);
        self.taken_answers.clear();
        // In a new session, the sender has seen no answers.
        self.lane.on_attached(0).unwrap_or(0)
    }

    fn on_answered(&mut self) {
        for (sequence, answer) in self.taken_answers.drain(..) {
            self.lane.on_answer(sequence, answer);
        }
    }

    /// Handles received bytes, and ends the session if they violate the protocol.
    async fn on_read(&mut self) {
        if let Err(LaneBroken(reason)) = self.deliver_frames().await {
            tracing::warn!(node = %self.from.node, reason, "a peer violated the protocol of a lane");
            self.inbound_lanes.common.metrics.lanes_broken.increment(1);
            self.detach(CloseCode::Broken);
            // The session cannot be resumed: the next attachment starts a new one.
            self.session = NO_SESSION;
        }
    }

    /// Decodes the received records, and delivers their frames to the service.
    async fn deliver_frames(&mut self) -> Result<(), LaneBroken> {
        let Some(stream) = &mut self.stream else { return Ok(()) };
        let metrics = &self.inbound_lanes.common.metrics;
        metrics.lane_bytes.at(Direction::Received).increment(stream.pass_to_decoder() as u64);

        let mut frames = 0;
        while let Some(record) = stream.next_record()? {
            let Some((sequence, frame)) = self.lane.on_record(record)? else { continue };
            frames += 1;
            let reply = Reply::new(sequence, self.answer_bytes_max, self.answer_sender.clone());
            if frame.is_empty() {
                // A node of 0.9.0 may post an empty frame, only to learn that all earlier ones were
                // delivered.
                reply.send(frame);
            } else {
                self.inbound_lanes.service.on_frame(&self.from, frame, reply);
            }
            // One read may bring many frames with work for hundreds of connections each.
            take_turns().await;
        }
        metrics.frames.at(Direction::Received).increment(frames);
        Ok(())
    }

    /// Closes the lane's stream with `code`, if it has one. The session stays.
    fn detach(&mut self, code: CloseCode) {
        self.lane.on_detached();
        if let Some(stream) = self.stream.take() {
            stream.close(code);
            self.shutdown_guard = None;
            self.detached_at = Instant::now();
        }
    }
}

/// Waits for the next event of the stream. Without a stream, it waits forever.
async fn next_stream_event(stream: &mut Option<Box<LaneStream>>) -> StreamEvent {
    match stream {
        Some(stream) => stream.event().await,
        None => std::future::pending().await,
    }
}

/// Rejects an attachment by ending its stream in both directions.
fn reject_stream((mut send, mut recv): (SendStream, RecvStream)) {
    // The streams may have ended already, so ignore errors.
    let _ = send.reset(CloseCode::Rejected.into());
    let _ = recv.stop(CloseCode::Rejected.into());
}
