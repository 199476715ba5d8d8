//! The state machine of one client connection: its handshake, pings, timeouts and close.
//!
//! ```text
//!               registered                accepted            close
//!  Registering ------------> Connecting ------------> Open --------------> Closing
//!       |                     |  |                     |                      |
//!       |                     |  | client left         | ended                | ended, or
//!       |                     |  v                     v                      v timed out
//!       | left, fenced        | Abandoned ----------> Closed <----------------+
//!       |                     | rejected                ^
//!       +---------------------+-------------------------+
//! ```
//!
//! To *register* a connection is to add it to the directory, and to *retire* it is to end it for
//! good and remove it. This node's run is *fenced* when the cluster has evicted it, or when it has
//! had no contact with the leader for too long. To *dispatch* a client's message is to pass it to
//! its route, and so to a backend. The message is then *in flight* until it is *handled*: the
//! backend has responded, or never will.
//!
//! Output and input end separately, so that no message of the client is lost:
//!
//! 1. A planned close, such as a drain, leaves the connection `Open` until the client's messages
//!    are handled. So their replies precede the Close frame.
//! 2. `Closing` begins when the output ends. Messages are still dispatched until the input ends,
//!    too, unless the cause [stops the input](CloseCause::stops_input). The phase also lasts while
//!    the client [reads its last messages](Connection::waits_for_reader).
//!
//! The connection is registered in the directory before `$connect` is called, not concurrently.
//! Otherwise a node could crash after the backend accepted and before the entry is committed, and
//! no `$disconnect` would follow. The backend could also send to the connection from its `$connect`
//! handler before the connection can be found.
//!
//! Every `Register` is followed by exactly one `Retire`, unless the run is fenced during the
//! handshake, or another node takes the connection over.
//!
//! Inputs are the `on_*` methods, [`Connection::close`] and [`Connection::handle_timeout`]. Outputs
//! are [`Connection::poll_action`], [`Connection::poll_message`] and [`Connection::poll_timeout`].

mod action;
mod closing;
pub mod compression;
pub mod frames;
mod inbox;
mod open;
mod resuming;

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_types::close::CloseCause;
use posthorn_types::connect_outcome::ConnectOutcome;
use posthorn_types::message::websocket::{Message, MessageVolume};
use smallvec::SmallVec;

pub use crate::action::Action;
use crate::closing::Closing;
use crate::inbox::Inbox;
pub use crate::inbox::Undispatched;
use crate::open::{Open, earlier};

/// The state machine of one client connection. It performs no I/O, but returns [`Action`]s.
#[derive(Debug)]
pub struct Connection {
    state: ConnectionPhase,
    inbox: Inbox,
    limits: Arc<Limits>,
    /// How long the connection may stay open. A `Duration` would make each connection larger.
    lifetime_ms_max: Option<NonZeroU64>,
    /// When the client's credentials expire, if the connection must end with them.
    expires_at: Option<Instant>,
    /// Whether the client may resume on another socket. If not, the connection ends with its
    /// socket.
    is_recoverable: bool,
    /// Whether further messages wait, because another task is still routing or validating the last
    /// one.
    is_deferring: bool,
    actions: SmallVec<Action, 1>,
}

/// Time and volume limits of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Maximum time without a message in either direction. `None`: unlimited.
    pub idle_max: Option<Duration>,
    /// Time between two Pings that we send. `None`: never.
    pub ping_interval: Option<Duration>,
    /// Maximum time from the first unanswered Ping to the next frame from the client.
    pub pong_max: Duration,
    /// How long a planned close waits for the client's calls. After the Close frame, messages are
    /// accepted for at most the same time. A slow client may read for twice that time.
    pub finishing_max: Duration,
    /// Maximum time for which a closing connection waits for its client to read on, or to send its
    /// Close frame.
    pub closing_max: Duration,
    /// How long a client that may resume can be without a socket.
    pub absence_max: Duration,
    /// Limit for messages that are dispatched and not handled yet. Its byte limit also applies to
    /// the messages that wait for dispatch.
    pub in_flight_max: MessageVolume,
}

/// The phase of a connection's life. The crate's comment shows the transitions.
#[derive(Debug)]
enum ConnectionPhase {
    /// Waiting for the directory entry to be committed.
    Registering,
    /// Waiting for the outcome of `$connect`.
    Connecting,
    /// The handshake has ended during `$connect`. That call's outcome decides whether `$disconnect`
    /// follows.
    Abandoned {
        cause: CloseCause,
    },
    Open(Open),
    Closing(Closing),
    /// The client has no socket. `cause` is how it lost the last one.
    Suspended {
        until: Instant,
        cause: CloseCause,
    },
    Closed,
}

impl Connection {
    /// Creates a connection whose first action is [`Action::Register`].
    ///
    /// `lifetime_max` starts with the 101 response; `None` is unlimited. It is not part of the
    /// shared `limits`, because it is randomized per connection.
    pub fn new(limits: Arc<Limits>, lifetime_max: Option<Duration>) -> Connection {
        Connection {
            state: ConnectionPhase::Registering,
            inbox: Inbox::default(),
            limits,
            lifetime_ms_max: lifetime_max.and_then(|max| NonZeroU64::new(max.as_millis() as u64)),
            expires_at: None,
            is_recoverable: false,
            is_deferring: false,
            actions: SmallVec::from([Action::Register]),
        }
    }

    /// Closes the connection at this time at the latest, because the client's credentials expire.
    pub fn expire_at(&mut self, expires_at: Instant) {
        self.expires_at = Some(expires_at);
    }

    pub fn has_lifetime(&self) -> bool {
        self.lifetime_ms_max.is_some()
    }

    /// Reports that the directory entry is committed. From now on, other nodes can find the
    /// connection.
    pub fn on_registered(&mut self) {
        if matches!(self.state, ConnectionPhase::Registering) {
            self.enter(ConnectionPhase::Connecting, [Action::CallConnect]);
        }
    }

    /// Reports the outcome of the `$connect` call. If the connection ends, `$disconnect` follows
    /// whenever the backend may have accepted the client.
    pub fn on_verdict(&mut self, now: Instant, verdict: ConnectOutcome) {
        match (&self.state, verdict) {
            (ConnectionPhase::Connecting, ConnectOutcome::Accepted) => {
                self.enter(self.opened(now), [Action::Upgrade]);
            }
            (ConnectionPhase::Connecting, ConnectOutcome::Rejected { status }) => {
                self.actions.push(Action::Reject { status });
                self.retire(None);
            }
            (ConnectionPhase::Connecting, ConnectOutcome::Unknown { status }) => {
                self.actions.push(Action::Reject { status });
                self.retire(Some(CloseCause::Lost));
            }
            (
                ConnectionPhase::Abandoned { cause },
                ConnectOutcome::Accepted | ConnectOutcome::Unknown { .. },
            ) => {
                let cause = cause.clone();
                self.retire(Some(cause));
            }
            (ConnectionPhase::Abandoned { .. }, ConnectOutcome::Rejected { .. }) => {
                self.retire(None);
            }
            (
                ConnectionPhase::Registering
                | ConnectionPhase::Open(_)
                | ConnectionPhase::Closing(_)
                | ConnectionPhase::Suspended { .. }
                | ConnectionPhase::Closed,
                _,
            ) => (),
        }
    }

    /// Reports the outcome `Unknown` of the `$connect` call, together with a request to close that
    /// has arrived before it. The client is rejected with `status`, and `$disconnect` gets `cause`.
    pub fn on_closed_while_connecting(&mut self, now: Instant, status: u16, cause: CloseCause) {
        if matches!(self.state, ConnectionPhase::Connecting) {
            self.actions.push(Action::Reject { status });
            self.on_ended(now, cause);
        }
        self.on_verdict(now, ConnectOutcome::Unknown { status });
    }

    /// Reports that this run has been fenced. Other nodes call `$disconnect` for its connections.
    pub fn on_fenced(&mut self, now: Instant) {
        match self.state {
            ConnectionPhase::Registering | ConnectionPhase::Connecting => {
                self.enter(ConnectionPhase::Closed, [Action::Reject { status: 503 }, Action::Drop]);
            }
            ConnectionPhase::Open(_)
            | ConnectionPhase::Closing(_)
            | ConnectionPhase::Suspended { .. } => {
                self.close(now, CloseCause::Fenced);
            }
            ConnectionPhase::Abandoned { .. } => {
                self.enter(ConnectionPhase::Closed, [Action::Drop]);
            }
            ConnectionPhase::Closed => (),
        }
    }

    /// Accepts a message from the client. Returns it if it must be dispatched now. Otherwise it
    /// waits for [`Connection::poll_message`], or is discarded.
    pub fn on_message(&mut self, now: Instant, message: Message) -> Option<Message> {
        match &mut self.state {
            ConnectionPhase::Open(open) => {
                open.on_active(now);
                open.on_sign_of_life(now);
            }
            ConnectionPhase::Closing(closing) if closing.accepts_messages() => {
                closing.on_message(now, &self.limits);
            }
            _ => {
                self.actions.push(Action::Discard(Undispatched::from_message(message)));
                return None;
            }
        }

        let to_dispatch = self.inbox.push(message, self.in_flight_max());
        self.discard_backlog_if_moving(now);
        to_dispatch
    }

    /// Returns the next waiting message, if it can be dispatched now. The caller must dispatch it
    /// before the next action.
    ///
    /// `is_paused` returns whether the node calls no backends at the moment, because its *lease*
    /// (its time-limited permission to act in the cluster) has expired.
    pub fn poll_message(
        &mut self,
        now: Instant,
        is_paused: impl FnOnce() -> bool,
    ) -> Option<Message> {
        if self.is_deferring {
            return None;
        }
        let message = self.inbox.pop(self.in_flight_max(), is_paused)?;
        self.end_if_input_is_done(now);
        Some(message)
    }

    /// Sets whether another task is still routing or validating the last dispatched message.
    /// Further messages wait for that, so that their order is the same as if this task had done the
    /// work.
    ///
    /// Returns true if this ends the wait.
    pub fn set_deferring(&mut self, now: Instant, is_deferring: bool) -> bool {
        let has_ended = self.is_deferring && !is_deferring;
        if has_ended {
            self.restart_timeouts_if_backpressured(now);
        }
        self.is_deferring = is_deferring;
        has_ended
    }

    /// Reports that the backend has responded to these dispatched messages, or never will.
    pub fn on_handled(&mut self, now: Instant, messages: MessageVolume) {
        self.restart_timeouts_if_backpressured(now);
        self.inbox.on_handled(messages);
    }

    /// Reports that the socket has nothing to read, and no message is incomplete. This lets a
    /// planned close go ahead.
    pub fn on_all_read(&mut self, now: Instant) {
        // Wait for the backend's replies to the dispatched messages. This includes a client that
        // can resume: in a drain, it could not do so while its calls delay the connection's move.
        if let ConnectionPhase::Open(open) = &self.state
            && let Some(cause) = open.planned_close()
            && !self.inbox.has_waiting()
            && !self.inbox.has_in_flight()
        {
            self.send_close(now, cause.clone());
        }
    }

    /// Reports that a message was written to the client, which resets the idle timeout.
    pub fn on_sent(&mut self, now: Instant) {
        if let ConnectionPhase::Open(open) = &mut self.state {
            open.on_active(now);
        }
    }

    /// Reports that the socket has taken all output so far, which shows that the client reads.
    pub fn on_written(&mut self, now: Instant) {
        if self.waits_for_reader(now)
            && let ConnectionPhase::Closing(closing) = &mut self.state
        {
            closing.on_written(now, &self.limits);
        }
    }

    /// Reports that the kernel has up to `bytes` of output that it has not sent yet. Call this
    /// before [`Connection::handle_timeout`], if the connection waits for its client to read.
    pub fn on_kernel_backlog(&mut self, now: Instant, bytes: usize) {
        if self.waits_for_reader(now)
            && let ConnectionPhase::Closing(closing) = &mut self.state
        {
            closing.on_kernel_backlog(now, bytes, &self.limits);
        }
    }

    /// Reports that callers wait until the client has got their messages. A planned close then goes
    /// on waiting, or it would leave them without an outcome. Call this before
    /// [`Connection::handle_timeout`], if the connection waits for its client to read.
    pub fn on_waiting_callers(&mut self, now: Instant) {
        if self.waits_for_reader(now)
            && let ConnectionPhase::Closing(closing) = &mut self.state
            && closing.cause.is_planned()
        {
            closing.restart_timeout(now, &self.limits);
        }
    }

    /// Whether the connection is open or closing.
    pub fn has_socket(&self) -> bool {
        matches!(self.state, ConnectionPhase::Open(_) | ConnectionPhase::Closing(_))
    }

    /// Whether the connection is closing, and goes on waiting if its client makes progress in
    /// reading. A client that may resume needs no such wait: it gets the rest on its next socket.
    pub fn waits_for_reader(&self, now: Instant) -> bool {
        let ConnectionPhase::Closing(closing) = &self.state else { return false };
        closing.waits_for_reader(now, &self.limits) && !self.may_resume()
    }

    /// Reports a Ping from the client. It resets the idle timeout, because clients send Pings to
    /// stay connected. API Gateway's documentation does not specify this.
    pub fn on_ping(&mut self, now: Instant) {
        if let ConnectionPhase::Open(open) = &mut self.state {
            open.on_active(now);
            open.on_sign_of_life(now);
        }
    }

    /// Reports a Pong from the client. It shows that the client is alive, but does not reset the
    /// idle timeout.
    pub fn on_pong(&mut self, now: Instant) {
        if let ConnectionPhase::Open(open) = &mut self.state {
            open.on_sign_of_life(now);
        }
    }

    /// Starts the closing handshake: at once, unless the close [is
    /// planned](CloseCause::is_planned).
    pub fn close(&mut self, now: Instant, cause: CloseCause) {
        let stops_input = cause.stops_input();
        let may_resume = self.may_resume();
        self.restart_timeouts_if_backpressured(now);
        // A later cause, such as this node's eviction, may leave no time for a slow client.
        if let ConnectionPhase::Closing(closing) = &mut self.state
            && !cause.is_orderly()
        {
            closing.stop_waiting_for_reader();
        }

        match &mut self.state {
            ConnectionPhase::Open(open) if cause.is_planned() => {
                open.plan_close(cause, now + self.limits.finishing_max);
            }
            ConnectionPhase::Open(_) => self.send_close(now, cause),
            ConnectionPhase::Registering | ConnectionPhase::Connecting => {
                self.actions.push(Action::Reject { status: 503 });
                self.on_ended(now, cause);
            }
            // These causes only end the socket, which is gone already. The client may still resume.
            ConnectionPhase::Suspended { .. }
                if matches!(cause, CloseCause::CutOff | CloseCause::Shed(_)) => {}
            ConnectionPhase::Suspended { .. } => self.retire(Some(cause)),
            // Replace the cause, or the client could resume a connection that was closed for good.
            ConnectionPhase::Closing(closing) if may_resume && !cause.is_resumable() => {
                closing.cause = cause;
            }
            // The backend was already notified that the connection is gone, so its close may only
            // be a cleanup. Keep the messages that have arrived, and discard only new ones.
            ConnectionPhase::Closing(closing)
                if stops_input && matches!(cause, CloseCause::ByBackend(_)) =>
            {
                closing.discard_new_input();
                return;
            }
            ConnectionPhase::Abandoned { .. }
            | ConnectionPhase::Closing(_)
            | ConnectionPhase::Closed => (),
        }

        if stops_input {
            self.stop_input(now);
        }
    }

    /// Reports that nothing can be written any more. The messages that have arrived can still be
    /// read.
    pub fn on_output_failed(&mut self, now: Instant) {
        if let ConnectionPhase::Open(_) = self.state {
            self.state =
                ConnectionPhase::Closing(Closing::new(now, CloseCause::Lost, &self.limits));
        }
        if let ConnectionPhase::Closing(closing) = &mut self.state {
            closing.on_output_failed();
            self.actions.push(Action::EndOutput);
        }
    }

    /// Reports that nothing can be read any more. The connection ends once no message waits for
    /// dispatch.
    pub fn on_input_ended(&mut self, now: Instant, cause: CloseCause) {
        if let ConnectionPhase::Open(open) = &self.state {
            let cause = open.likely_cause(cause.clone());
            self.state = ConnectionPhase::Closing(Closing::new(now, cause, &self.limits));
        }
        if let ConnectionPhase::Closing(closing) = &mut self.state {
            closing.on_input_ended(cause);
            if self.inbox.has_waiting() {
                self.actions.push(Action::EndOutput);
            }
            self.end_if_input_is_done(now);
        }
    }

    /// Gives up the socket at once, and discards the messages that wait for dispatch.
    pub fn on_ended(&mut self, now: Instant, cause: CloseCause) {
        match &self.state {
            ConnectionPhase::Registering => self.retire(None),
            ConnectionPhase::Connecting => self.enter(ConnectionPhase::Abandoned { cause }, []),
            ConnectionPhase::Open(_) | ConnectionPhase::Closing(_) => {
                self.actions.extend(self.inbox.take_waiting().map(Action::Discard));
                self.on_input_ended(now, cause);
            }
            ConnectionPhase::Abandoned { .. }
            | ConnectionPhase::Suspended { .. }
            | ConnectionPhase::Closed => (),
        }
    }

    /// Acts on the timeout of [`Connection::poll_timeout`]. Does nothing if it is not due.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.poll_timeout().is_none_or(|due| now < due) {
            return;
        }
        if self.expiry().is_some_and(|at| at <= now) {
            self.on_expired(now);
            return;
        }

        self.restart_timeouts_if_backpressured(now);
        let has_capacity = self.has_capacity();
        let has_backlog = self.has_backlog();
        match &mut self.state {
            ConnectionPhase::Open(open) => match open.overdue(&self.limits, has_capacity, now) {
                // The client is not responding, so a Close frame would be pointless.
                Some(cause @ CloseCause::Unresponsive) => self.on_input_ended(now, cause),
                // A planned close has waited long enough.
                Some(cause) if open.planned_close().is_some() => self.send_close(now, cause),
                Some(cause) => self.close(now, cause),
                // No timeout is overdue, so it is the Ping that is due.
                None => {
                    open.on_pinged(now);
                    self.actions.push(Action::Ping);
                }
            },
            ConnectionPhase::Closing(closing)
                if closing.input_ends_at(&self.limits).is_some_and(|at| at <= now) =>
            {
                closing.discard_input();
            }
            // The backend has not taken the waiting messages in time.
            ConnectionPhase::Closing(_) if has_backlog => self.stop_input(now),
            // The client has not ended its input in time.
            ConnectionPhase::Closing(_) => self.on_input_ended(now, CloseCause::Lost),
            ConnectionPhase::Suspended { .. } => self.end_absence(),
            ConnectionPhase::Registering
            | ConnectionPhase::Connecting
            | ConnectionPhase::Abandoned { .. }
            | ConnectionPhase::Closed => (),
        }
    }

    /// Returns when [`Connection::handle_timeout`] must be called next.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let due = match &self.state {
            ConnectionPhase::Open(open) => open.next_timeout(&self.limits, self.has_capacity()),
            ConnectionPhase::Closing(closing) => {
                closing.next_timeout(&self.limits, self.has_backlog())
            }
            ConnectionPhase::Suspended { until, .. } => Some(*until),
            ConnectionPhase::Registering
            | ConnectionPhase::Connecting
            | ConnectionPhase::Abandoned { .. }
            | ConnectionPhase::Closed => {
                return None;
            }
        };
        earlier(due, self.expiry())
    }

    /// Whether the connection is open, and a planned close waits.
    pub fn has_planned_close(&self) -> bool {
        matches!(&self.state, ConnectionPhase::Open(open) if open.planned_close().is_some())
    }

    /// Returns why the connection is closing, or `None` in any other phase.
    pub fn close_cause(&self) -> Option<&CloseCause> {
        let ConnectionPhase::Closing(Closing { cause, .. }) = &self.state else { return None };
        Some(cause)
    }

    /// Removes and returns the next action that the caller must perform.
    pub fn poll_action(&mut self) -> Option<Action> {
        if self.actions.is_empty() {
            return None;
        }
        Some(self.actions.remove(0))
    }

    pub fn has_actions(&self) -> bool {
        !self.actions.is_empty()
    }

    /// Whether to read the next frame from the socket.
    pub fn wants_input(&self) -> bool {
        match &self.state {
            ConnectionPhase::Closing(closing) if !closing.accepts_messages() => {
                !closing.has_input_ended()
            }
            ConnectionPhase::Open(_) | ConnectionPhase::Closing(_) => {
                !self.inbox.is_full(self.in_flight_max())
            }
            _ => false,
        }
    }

    /// Whether the client's next message would be dispatched at once.
    pub fn has_capacity(&self) -> bool {
        self.inbox.has_capacity(self.in_flight_max())
    }

    /// Returns the current limit for messages in flight. It allows no further message while
    /// deferring.
    fn in_flight_max(&self) -> MessageVolume {
        let max = self.limits.in_flight_max;
        if self.is_deferring { MessageVolume { messages: 0, ..max } } else { max }
    }

    /// Returns the phase of a connection that opens now.
    fn opened(&self, now: Instant) -> ConnectionPhase {
        let ends_at = self.lifetime_ms_max.map(|max| now + Duration::from_millis(max.get()));
        ConnectionPhase::Open(Open::new(now, ends_at))
    }

    /// Returns when the credentials expire, unless the client can do nothing with them any more.
    fn expiry(&self) -> Option<Instant> {
        match &self.state {
            ConnectionPhase::Closing(closing) if !closing.accepts_messages() => None,
            _ => self.expires_at,
        }
    }

    /// Takes the client's rights at once. If the connection was open, its waiting messages are
    /// still dispatched, because the client has sent them with valid credentials.
    fn on_expired(&mut self, now: Instant) {
        if let ConnectionPhase::Open(_) = self.state {
            self.send_close(now, CloseCause::Expired);
        }
        match &mut self.state {
            ConnectionPhase::Closing(closing) if closing.cause == CloseCause::Expired => {
                closing.discard_input();
            }
            _ => self.close(now, CloseCause::Expired),
        }
    }

    /// Restarts the client's timeouts if its messages are held up by a slow backend. That time does
    /// not count against the client.
    fn restart_timeouts_if_backpressured(&mut self, now: Instant) {
        let max = self.in_flight_max();
        match &mut self.state {
            ConnectionPhase::Open(open) if !self.inbox.has_capacity(max) => {
                open.on_backpressure(now);
            }
            ConnectionPhase::Closing(closing)
                if closing.accepts_messages() && self.inbox.is_full(max) =>
            {
                closing.restart_timeout(now, &self.limits);
            }
            _ => (),
        }
    }

    fn send_close(&mut self, now: Instant, cause: CloseCause) {
        let close_frame = Action::SendClose(cause.frame());
        self.enter(ConnectionPhase::Closing(Closing::new(now, cause, &self.limits)), [close_frame]);
        self.discard_backlog_if_moving(now);
    }

    /// Whether messages wait for dispatch, or the node has stopped reading the socket.
    fn has_backlog(&self) -> bool {
        self.inbox.has_waiting() || !self.wants_input()
    }

    /// Discards the waiting messages of a closing connection, and all that its client still sends.
    fn stop_input(&mut self, now: Instant) {
        if let ConnectionPhase::Closing(closing) = &mut self.state {
            closing.discard_input();
            self.actions.extend(self.inbox.take_waiting().map(Action::Discard));
            self.end_if_input_is_done(now);
        }
    }

    /// Suspends or retires a closing connection, if its input has ended and no message waits.
    fn end_if_input_is_done(&mut self, now: Instant) {
        let ConnectionPhase::Closing(closing) = &self.state else { return };
        if !closing.has_input_ended() || self.inbox.has_waiting() {
            return;
        }

        let cause = closing.cause.clone();
        if self.may_resume() {
            let until = now + self.limits.absence_max;
            self.enter(ConnectionPhase::Suspended { until, cause }, [Action::Suspend]);
        } else {
            self.retire(Some(cause));
        }
    }

    /// Ends the connection for good. `disconnect` is the cause for `$disconnect`, or `None` to skip
    /// that call.
    fn retire(&mut self, disconnect: Option<CloseCause>) {
        debug_assert!(!self.inbox.has_waiting(), "a message is neither dispatched nor discarded");
        let action = match disconnect {
            // Another node has the connection now, so it stays in the directory.
            Some(CloseCause::Moved) => Action::Forget,
            disconnect => Action::Retire { disconnect },
        };
        self.enter(ConnectionPhase::Closed, [action, Action::Drop]);
    }

    fn enter<const N: usize>(&mut self, state: ConnectionPhase, actions: [Action; N]) {
        self.state = state;
        self.actions.extend(actions);
    }
}

#[cfg(test)]
mod tests;
