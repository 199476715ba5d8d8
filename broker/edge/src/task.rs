//! The task of an open connection, from the handshake's response (HTTP 101) until the socket
//! closes.
//!
//! The task connects three parts:
//!
//! * The *socket* ([`Transport`]) reads and writes frames.
//! * The *state machine* (`guard.machine`) decides about pings, timeouts and the close. The task
//!   reports events to it, and performs its actions.
//! * The *session* (behind `guard.handle`) is the state that the rest of the node shares. It has
//!   [`TaskWork`] for the task, such as messages to send or a request to close.
//!
//! A *turn* is one poll of the task, in which it handles events until it must wait.
//!
//! When the connection closes, the task first writes the messages that were already accepted for
//! the client, and then the Close frame. Output and input end separately, so that the client's last
//! messages are still read.
//!
//! The calls of `tails.show` report frames to operators who follow the connection live.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use posthorn_base::clock::epoch_ms_coarse;
use posthorn_base::probed::probed;
use posthorn_connection::Action;
use posthorn_connection::frames::IncomingFrame;
use posthorn_engine::sessions::tail::{MessagePreview, TailEventKind};
use posthorn_session::{Session, TaskWork};
use posthorn_types::close::{CloseCause, CloseFrame};
use posthorn_types::message::websocket::{Message, Splice};
use posthorn_types::probe::Probe;
use posthorn_types::queues::outbox::OutboxPosition;
use tokio::time::Sleep;
use tokio_util::task::TaskTracker;
use tracing::{Instrument as _, Span, debug_span};

use crate::guard::ConnectionGuard;
use crate::permits::Permits;
use crate::suspension;
use crate::transport::{Input, Output, Transport, tcp};

/// The maximum size of the messages that are written to the socket before other events are handled,
/// so that one busy connection cannot occupy its thread.
const BATCH_BYTES_MAX: usize = 16 * 1024;
/// The maximum number of buffered messages that are handled before the replies are written.
const BUFFERED_READS_MAX: u8 = 16;
/// A task that has handled messages for this long lets other tasks run. The limit is a time,
/// because the size of messages on the wire says little about their cost.
const TURN_MAX: Duration = Duration::from_micros(250);
/// How long a client may continue to send after the connection was closed.
const LINGER_MAX: Duration = Duration::from_secs(1);

/// Serves one open connection on the socket `T`.
pub(super) struct ConnectionTask<T> {
    /// The state machine and the session. Dropping the guard ends the connection.
    guard: ConnectionGuard,
    socket: T,
    control_frames: ControlFrameRate,
    /// Fires at or before the next deadline of the state machine or the socket.
    timer: Option<Pin<Box<Sleep>>>,
    /// The Close frame to send after all accepted messages.
    close_frame: Option<Arc<CloseFrame>>,
    /// Whether the client has violated the protocol or a limit. No more frames are read then.
    is_faulty: bool,
    /// Whether the task has stopped writing. It may still read.
    has_output_ended: bool,
    /// The number of frames in a row that `read_buffered` has returned.
    buffered_reads: u8,
    /// Whether a message was sent or received since the task last waited.
    was_active: bool,
    /// Whether the socket may have unread input. Set when the task pauses reading, and cleared when
    /// a read finds the socket empty.
    is_behind_input: bool,
}

/// The event that the task has just handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HandledEvent {
    /// A message of the client, which may have been expensive.
    Message,
    Other,
}

/// Measures the rate of a client's control frames.
#[derive(Debug, Default)]
struct ControlFrameRate {
    /// The start of the measurement.
    since: Option<Instant>,
    count: u64,
}

impl<T: Transport> ConnectionTask<T> {
    /// Creates the task after the handshake's response was written.
    pub(super) fn new(guard: ConnectionGuard, socket: T) -> ConnectionTask<T> {
        ConnectionTask {
            guard,
            socket,
            control_frames: ControlFrameRate::default(),
            timer: None,
            close_frame: None,
            is_faulty: false,
            has_output_ended: false,
            buffered_reads: 0,
            was_active: false,
            is_behind_input: false,
        }
    }

    /// Runs the connection in a new task, which frees the memory that the handshake needed.
    pub(super) fn spawn(self, permits: Permits, tasks: &TaskTracker) {
        let span = self.span();
        let future = serve_connection(self, permits, tasks.clone());
        // Even a disabled span would make the future of every connection larger.
        if span.is_disabled() {
            tasks.spawn(future);
        } else {
            tasks.spawn(future.instrument(span));
        }
    }

    /// A span with the connection's ID, for the task's log lines. Enabled at the level DEBUG.
    pub(super) fn span(&self) -> Span {
        let info = &self.guard.handle.info;
        debug_span!("connection", api = %info.endpoint.api_id, connection = %info.connection)
    }

    /// Handles events until the connection has lost its socket. Returns whether the connection
    /// outlives it. If not, the caller must call [`ConnectionTask::finish`].
    pub(super) fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        self.guard.handle.attachment.waker.register(cx);
        let mut now = Instant::now();
        let turn_began_at = now;
        let mut handled_messages = 0_u32;
        loop {
            while let Some(action) = self.guard.machine.poll_action() {
                match action {
                    Action::Drop => return Poll::Ready(false),
                    Action::Suspend => return Poll::Ready(true),
                    action => self.perform(action),
                }
            }

            // End a turn that has taken too long. Most turns have one message, and need not read
            // the clock again.
            let event = if handled_messages > 1 && turn_began_at.elapsed() > TURN_MAX {
                // If a client never pauses, its task does not get to poll the timer. So check the
                // deadlines here.
                self.handle_timeout(now);
                // Unlike a plain wake-up, this lets the runtime look at sockets and timers first.
                std::pin::pin!(tokio::task::yield_now()).poll(cx).map(|()| HandledEvent::Other)
            } else {
                self.poll_event(cx, &mut now)
            };
            let Poll::Ready(event) = event else {
                self.was_active = false;
                return Poll::Pending;
            };
            if event == HandledEvent::Message {
                handled_messages += 1;
            }
        }
    }

    /// Counts a client's message, and passes it to the engine, which routes it.
    fn dispatch(&mut self, now: Instant, message: Message) {
        self.on_active();
        self.guard.count_message();
        self.guard.handle.meter.on_received(message.payload.len());

        // The dispatch may add work for this task. It needs no wake-up, because the task looks for
        // work next.
        self.guard.handle.attachment.waker.set_busy(true);
        self.guard.engine.clients.dispatch(&self.guard.handle, message);
        // If the message is expensive to route or validate, that work is *deferred* to another
        // task. The client's later messages then wait for it.
        let is_deferring = self.guard.handle.read(|session| session.calls.is_deferring());
        self.guard.machine.set_deferring(now, is_deferring);
    }

    /// Records the time of the connection's last activity, at most once in a turn. Call this before
    /// the client or a backend can see the message.
    fn on_active(&mut self) {
        if self.was_active {
            return;
        }
        self.was_active = true;
        self.guard.handle.on_active(epoch_ms_coarse());
    }

    /// Waits for the next event and handles it. In the order of priority, it dispatches a message
    /// that has waited, writes to the socket, takes work from the session, and reads the socket.
    fn poll_event(&mut self, cx: &mut Context<'_>, now: &mut Instant) -> Poll<HandledEvent> {
        // Messages wait while too many are in flight, or while the node is paused because it has
        // lost contact with the cluster's leader.
        let ConnectionGuard { machine, engine, .. } = &mut self.guard;
        if let Some(message) = machine.poll_message(*now, || engine.lease().is_paused()) {
            self.dispatch(*now, message);
            return Poll::Ready(HandledEvent::Message);
        }

        // Write the queued output. If there is none, handle input that is already buffered.
        let mut has_written = false;
        if self.has_output_ended {
            // Nothing is written any more, until `finish` tries to write the rest.
        } else if self.socket.is_flushed() {
            if let Some(result) = self.read_buffered() {
                return Poll::Ready(self.on_read(*now, result));
            }
        } else if let Poll::Ready(result) = self.socket.poll_flush(cx) {
            if result.is_err() {
                self.guard.machine.on_output_failed(*now);
                return Poll::Ready(HandledEvent::Other);
            }
            has_written = true;
            self.guard.unwritten_messages = 0;
            self.guard.machine.on_written(*now);
        } else {
            // The client does not read, so its unwritten bytes count towards the node's memory.
            self.socket.on_blocked(self.guard.handle.budget());
        }

        // Take work from the session even while the socket is blocked, because it may be a request
        // to close, or a backend's reply that lets the task read again. But take messages only if
        // they can be written.
        let can_write = self.socket.is_flushed() && !self.has_output_ended;
        let bytes_max = if can_write { BATCH_BYTES_MAX } else { 0 };
        let handle = &self.guard.handle;
        handle.attachment.waker.set_busy(false);
        let mut has_deferral_ended = false;
        let work = handle.with(|session, effects| {
            // The client's later messages wait while another task routes or validates an expensive
            // one. Check whether that deferral has ended.
            has_deferral_ended =
                self.guard.machine.set_deferring(*now, session.calls.is_deferring());
            // Tell the session whether the task would read the client's Pongs at once.
            session.set_listening(*now, !self.is_behind_input && self.guard.machine.has_capacity());
            session.take_work(*now, has_written, bytes_max, effects)
        });

        if let Some(work) = work {
            self.on_work(*now, work);
        } else if has_deferral_ended {
            // The next event is a message that has waited, if there is one.
        } else if handle.attachment.has_recovery_request() {
            // The client has reconnected with another socket, so this one must be lost.
            self.guard.machine.on_ended(*now, CloseCause::Lost);
        } else if can_write && let Some(frame) = self.due_close_frame() {
            self.send_close_frame(&frame);
        } else if can_write && self.is_faulty {
            // The Close frame for the client's violation is written. RFC 6455 section 7.1.7 does
            // not require waiting for the client's Close frame.
            self.end_input(*now, CloseCause::Lost);
        } else {
            return self.poll_client(cx, now);
        }
        Poll::Ready(HandledEvent::Other)
    }

    /// Waits until the client sends something, or a timer fires.
    fn poll_client(&mut self, cx: &mut Context<'_>, now: &mut Instant) -> Poll<HandledEvent> {
        if !self.guard.machine.wants_input() || self.is_faulty {
            self.socket.pause_input();
            self.control_frames.on_pause();
            self.is_behind_input = true;
        } else if let Poll::Ready(result) = self.socket.poll_input(cx) {
            return Poll::Ready(self.on_read(*now, result));
        } else {
            // The socket has nothing more to read.
            self.control_frames.on_all_read();
            self.is_behind_input = false;
            // A part of a frame counts as a sign of life, because a client cannot send its Pong in
            // the middle of a frame.
            if self.socket.take_progress() {
                self.guard.machine.on_pong(*now);
            }
            // A planned close waits until all input is read. That is not certain in the middle of a
            // message, or once tokio's budget for the task is used up: then even a socket with more
            // input is pending. The close also waits for the responses that the session owes,
            // because the client may otherwise repeat its requests.
            if self.guard.machine.has_planned_close()
                && self.socket.input_due().is_none()
                && tokio::task::coop::has_budget_remaining()
                && !self.guard.handle.read(Session::owes_responses)
            {
                self.guard.machine.on_all_read(*now);
            }
            if self.guard.machine.has_actions() {
                return Poll::Ready(HandledEvent::Other);
            }
        }

        ready!(self.poll_timer(cx));
        *now = Instant::now();
        self.on_timeout(*now);
        Poll::Ready(HandledEvent::Other)
    }

    /// Returns input that has arrived together with the last message, and is already buffered.
    /// Handling it before the next write lets the replies be written together.
    fn read_buffered(&mut self) -> Option<Input> {
        let may_read = self.buffered_reads < BUFFERED_READS_MAX
            && self.guard.machine.has_capacity()
            && self.close_frame.is_none()
            && !self.is_faulty;
        let received = if may_read { self.socket.buffered_input() } else { None };
        self.buffered_reads = if received.is_some() { self.buffered_reads + 1 } else { 0 };
        received
    }

    /// Waits for the next deadline of the state machine or the socket.
    ///
    /// The timer is not reset each time that a message extends the deadline. If it fires too early,
    /// the state machine returns the next deadline.
    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let due = [self.guard.machine.poll_timeout(), self.socket.input_due()]
            .into_iter()
            .flatten()
            .min();
        let Some(due) = due else { return Poll::Pending };

        // Once tokio's budget for the task is used up, polling the timer would not register the
        // task with it.
        drop(ready!(tokio::task::coop::poll_proceed(cx)));
        let due = due.into();
        let timer = match &mut self.timer {
            // The timer was polled before, so it will wake the task.
            Some(timer) if timer.deadline() <= due && !timer.is_elapsed() => return Poll::Pending,
            Some(timer) => {
                timer.as_mut().reset(due);
                timer
            }
            none => none.insert(Box::pin(tokio::time::sleep_until(due))),
        };
        timer.as_mut().poll(cx)
    }

    /// Handles a frame of the client, or the end of its input.
    fn on_read(&mut self, now: Instant, read: Input) -> HandledEvent {
        match read {
            Ok(IncomingFrame::Message(message)) => {
                if let Some(message) = self.guard.machine.on_message(now, message) {
                    self.dispatch(now, message);
                }
                return HandledEvent::Message;
            }
            Ok(IncomingFrame::Ping(_)) => {
                self.guard.handle.attachment.tails.show(|_| TailEventKind::PingReceived);
                self.guard.machine.on_ping(now);
                self.on_control_frame(now);
            }
            Ok(IncomingFrame::Pong(payload)) => {
                self.guard.handle.attachment.tails.show(|_| TailEventKind::PongReceived);
                self.guard.machine.on_pong(now);
                // The session sends numbered Pings to learn how far the client has read. Their
                // Pongs do not count towards the limit of control frames.
                let is_expected = match payload.try_into().map(OutboxPosition::from_be_bytes) {
                    Ok(number) => {
                        self.guard.handle.with(|session, out| session.on_pong(now, number, out))
                    }
                    Err(_) => false,
                };
                if !is_expected {
                    self.on_control_frame(now);
                }
            }
            Ok(IncomingFrame::Close(frame)) => {
                self.guard
                    .handle
                    .attachment
                    .tails
                    .show(|_| TailEventKind::CloseReceived(frame.clone()));
                self.end_input(now, CloseCause::ByClient(frame.map(Arc::new)));
            }
            Err(cause) => self.end_input(now, cause),
        }
        HandledEvent::Other
    }

    /// Handles the timer: ends a connection whose client has not finished a message in time, or
    /// else passes the timeout to the state machine.
    fn on_timeout(&mut self, now: Instant) {
        if self.socket.input_due().is_some_and(|due| due <= now) {
            self.end_input(now, CloseCause::Unfinished);
        } else {
            self.handle_timeout(now);
        }

        // The state machine has left its closing phase, but the Close frame is still unsent: the
        // close has timed out. If the client has not got all accepted messages, a different Close
        // frame says so.
        let has_close_timed_out =
            self.close_frame.is_some() && self.guard.machine.close_cause().is_none();
        if has_close_timed_out && self.guard.handle.read(Session::is_catching_up) {
            self.send_close_frame(&CloseFrame::missed_messages());
        }
    }

    /// Passes a timeout to the state machine. If a close is about to give its client up, this first
    /// reports the reasons to go on: output that the client may still be reading from the kernel,
    /// and callers that wait for the client.
    fn handle_timeout(&mut self, now: Instant) {
        let ConnectionGuard { machine, handle, .. } = &mut self.guard;
        if machine.waits_for_reader(now) && machine.poll_timeout().is_some_and(|due| due <= now) {
            if let Some(socket) = self.socket.tcp() {
                machine.on_kernel_backlog(now, tcp::unsent_bytes_max(socket));
            }
            if handle.read(Session::has_waiting_callers) {
                machine.on_waiting_callers(now);
            }
        }
        self.guard.handle_timeout(now);
        if !self.guard.machine.has_socket() {
            self.discard_kernel_backlog();
        }
    }

    /// Discards the output that the kernel has for a client that was given up. The kernel would
    /// keep megabytes for minutes, outside of all the node's limits.
    fn discard_kernel_backlog(&mut self) {
        if let Some(socket) = self.socket.tcp()
            && tcp::unsent_bytes_max(socket) > 0
        {
            tcp::reset_on_close(socket);
            // The kernel cannot tell how many messages these bytes are.
            self.guard.unwritten_messages = self.guard.unwritten_messages.max(1);
        }
    }

    /// Counts a Ping or an unexpected Pong, and ends the connection if their rate exceeds the
    /// limit.
    fn on_control_frame(&mut self, now: Instant) {
        let per_s = self.control_frames.on_frame(now);
        if self.socket.control_frames_per_s_max().is_some_and(|max| per_s > max) {
            self.end_input(now, CloseCause::TooManyControlFrames);
        }
    }

    /// Ends the input. A client that has violated the protocol or a limit first gets a Close frame.
    fn end_input(&mut self, now: Instant, cause: CloseCause) {
        if cause.is_framing_error() && !self.has_output_ended {
            self.is_faulty = true;
            self.guard.machine.close(now, cause);
        } else {
            self.guard.machine.on_input_ended(now, cause);
        }
    }

    /// Performs the work that the session has for the task.
    fn on_work(&mut self, now: Instant, work: TaskWork) {
        let TaskWork { handled: handled_by_backends, messages, splice, ping, limits_unsent, close } =
            work;
        // Keep the kernel's buffer small if the session must see how fast the client reads, or if
        // the node's socket buffers take too much memory.
        let limits_unsent = limits_unsent || self.guard.engine.load().has_full_sockets();
        if limits_unsent && let Some(socket) = self.socket.tcp() {
            tcp::limit_unsent(socket);
        }

        if let Some(handled_by_backends) = handled_by_backends {
            self.guard.machine.on_handled(now, handled_by_backends);
        }
        if let Some((last, others)) = messages.split_last() {
            self.guard.machine.on_sent(now);
            self.guard.unwritten_messages = u16::try_from(messages.len()).unwrap_or(u16::MAX);
            self.on_active();
            self.guard.engine.metrics().edge.messages_sent.increment(messages.len() as u64);
            // The splice applies only to the last message.
            for message in others {
                self.send(message, None);
            }
            self.send(last, splice.as_deref());
        }
        if ping.is_some() {
            self.ping(ping);
        }
        if let Some(cause) = close {
            self.close(now, cause);
        }
    }

    /// Passes a request to close to the state machine. `Fenced` means that the cluster has evicted
    /// this node, so other nodes call `$disconnect`.
    fn close(&mut self, now: Instant, cause: CloseCause) {
        match cause {
            CloseCause::Fenced => self.guard.machine.on_fenced(now),
            cause => self.guard.machine.close(now, cause),
        }
    }

    /// Performs an action of the state machine.
    fn perform(&mut self, action: Action) {
        match action {
            Action::Ping => self.ping(self.guard.handle.read(Session::pending_ping)),
            Action::SendClose(frame) => {
                self.guard.begin_close();
                self.close_frame = Some(frame);
            }
            Action::EndOutput => self.end_output(),
            Action::Discard(discarded) => {
                self.guard.engine.clients.discard(&self.guard.handle, &discarded);
            }
            Action::Retire { disconnect } => self.guard.retire(disconnect),
            Action::Forget => self.guard.forget(),
            // These actions occur only during the handshake.
            Action::Register | Action::CallConnect | Action::Upgrade | Action::Reject { .. } => (),
            // `poll_end` performs these.
            Action::Drop | Action::Suspend => (),
        }
    }

    /// Stops writing to the socket.
    fn end_output(&mut self) {
        if self.has_output_ended {
            return;
        }

        let now = Instant::now();
        self.has_output_ended = true;
        self.socket.end_output();
        self.close_frame = None;
        self.guard.end_output(now);
        // A faulty client's input is no longer read, and now it cannot get a Close frame either.
        if self.is_faulty {
            self.end_input(now, CloseCause::Lost);
        }
    }

    /// Queues a message on the socket. `splice` replaces a part of a shared payload with bytes for
    /// this client.
    fn send(&mut self, message: &Message, splice: Option<&Splice>) {
        self.guard.handle.attachment.tails.show(|with_payload| {
            let spliced = splice.map(|splice| splice.apply(message));
            TailEventKind::Sent(MessagePreview::of(
                spliced.as_ref().unwrap_or(message),
                with_payload,
            ))
        });
        self.guard.handle.meter.on_sent(message.payload.len());
        self.socket.queue(Output::Message(message, splice));
    }

    /// Queues a Ping. Its `number` returns in the client's Pong.
    fn ping(&mut self, number: Option<u64>) {
        self.guard.handle.attachment.tails.show(|_| TailEventKind::PingSent);
        self.socket.queue(Output::Ping(number));
    }

    /// Returns the Close frame that is to be sent now. `None` if no close has begun, or if accepted
    /// messages must be sent first.
    fn due_close_frame(&self) -> Option<Arc<CloseFrame>> {
        self.guard.due_close_frame(self.close_frame.as_ref()?)
    }

    fn send_close_frame(&mut self, frame: &CloseFrame) {
        self.close_frame = None;
        self.guard.handle.attachment.tails.show(|_| TailEventKind::CloseSent(frame.clone()));
        self.socket.queue(Output::Close(frame));
    }

    /// Sends what is still queued, such as the reply to the client's Close frame, and closes the
    /// socket.
    pub(super) async fn finish(&mut self) {
        self.guard.end_locally();
        // A client that does not read in time misses the Close frame.
        let _ = tokio::time::timeout(LINGER_MAX, self.socket.finish()).await;
    }
}

/// Serves a connection until its socket ends. If the client may resume, the connection then waits
/// for it in another task.
///
/// Every idle connection stores this future. So its rare parts are boxed, and it is not an
/// `async fn`, because those store their arguments twice.
fn serve_connection<T: Transport>(
    mut task: ConnectionTask<T>,
    permits: Permits,
    tasks: TaskTracker,
) -> impl Future<Output = ()> + Send {
    let Permits { socket, stage, handshake: _, exceeded: _ } = permits;
    async move {
        let may_resume = std::future::poll_fn(|cx| {
            // Unlike `probed`, this measures a poll without making the future larger.
            let _probe = Probe::poll();
            task.poll_end(cx)
        })
        .await;
        if may_resume {
            tasks.spawn(probed(suspension::wait(task.into_guard(), stage)));
        } else {
            Box::pin(task.finish()).await;
            drop((task, stage));
        }
        drop(socket);
    }
}

/// The methods for a connection that outlives its task: it is suspended, or it moves.
impl<T: Transport> ConnectionTask<T> {
    /// Closes the socket, and returns the connection's guard.
    pub(super) fn into_guard(self) -> ConnectionGuard {
        self.guard
    }

    pub(super) fn guard(&self) -> &ConnectionGuard {
        &self.guard
    }

    /// Returns the socket if the connection could move to another node now. `None` while the
    /// connection is closing, or while the task has paused reading.
    pub(super) fn movable_socket(&self) -> Option<&T> {
        if self.guard.machine.is_movable() && !self.is_behind_input {
            Some(&self.socket)
        } else {
            None
        }
    }

    /// Ends the connection at this node because it has moved, and returns the socket, with which
    /// the new owner continues.
    pub(super) fn into_socket(mut self) -> T {
        self.guard.machine.on_ended(Instant::now(), CloseCause::Moved);
        self.socket
    }
}

impl ControlFrameRate {
    /// Counts a frame, and returns the rate per second.
    fn on_frame(&mut self, now: Instant) -> u64 {
        let since = *self.since.get_or_insert(now);
        self.count += 1;
        self.count / now.duration_since(since).as_secs().max(1)
    }

    /// Starts the measurement when the node stops reading the socket, because the frames that
    /// arrive meanwhile will be read all at once.
    fn on_pause(&mut self) {
        self.since.get_or_insert_with(Instant::now);
    }

    /// Resets the measurement after a second, once the client has no unread frames.
    fn on_all_read(&mut self) {
        if self.since.is_some_and(|since| since.elapsed() >= Duration::from_secs(1)) {
            *self = ControlFrameRate::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use posthorn_engine::delivery::ConnectionHandle;
    use tokio::net::TcpStream;

    use super::*;
    use crate::transport::websocket::WebSocket;

    /// Each value is the most that fits into a size class of the allocator, together with what
    /// tokio and `Arc` add. A value that fills its class exactly gets the next one, unless the size
    /// is a power of two.
    #[test]
    fn an_idle_connection_needs_little_memory() {
        fn bytes_of<F>(
            _: fn(ConnectionTask<WebSocket<TcpStream>>, Permits, TaskTracker) -> F,
        ) -> usize {
            size_of::<F>()
        }
        let future = bytes_of(serve_connection);
        assert!(future <= 400, "{future}");
        let handle = size_of::<ConnectionHandle>();
        // Only a debug build stores the rank of the session's lock.
        let rank = if cfg!(debug_assertions) { size_of::<usize>() } else { 0 };
        assert!(handle - rank <= 424, "{handle}");
    }

    #[test]
    fn control_frames_that_arrive_while_reading_is_paused_are_not_a_flood() {
        let read_at = Instant::now() + Duration::from_secs(100);
        let highest =
            |mut frames: ControlFrameRate| (0..1000).map(|_| frames.on_frame(read_at)).max();
        assert_eq!(highest(ControlFrameRate::default()), Some(1000));
        let mut paused = ControlFrameRate::default();
        paused.on_pause();
        assert!(highest(paused) <= Some(11));
    }
}
