//! The connections of one process. Like the edge, this passes events to their state machines and
//! sessions.

use std::mem;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use posthorn_api_gateway::event::connection_info::{Authorized, ConnectionInfo, StageEndpoint};
use posthorn_cluster::bans::TokenAge;
use posthorn_cluster::directory::update_batcher::DirectoryChange;
use posthorn_connection::{Action, Connection, Limits};
use posthorn_delivery::host::Host as _;
use posthorn_delivery::joining::{ConnectGrant, IncompleteJoin, JoiningConnection, NewConnection};
use posthorn_session::encodings::envelope::EnvelopeFormat;
use posthorn_session::profile::{ConnectOptions, GroupClientState};
use posthorn_session::{Session, TaskWork};
use posthorn_types::close::{CloseCause, CloseFrame};
use posthorn_types::connect_outcome::ConnectOutcome;
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::outcome::CommandOutcome;
use posthorn_types::message::permissions::Permissions;
use posthorn_types::message::websocket::MessageVolume;

use crate::clients::{ClientKind, has_envelope};
use crate::coverage::Happened;
use crate::endings::token_of;
use crate::events::IN_FLIGHT_MAX;
use crate::handshakes::HandshakeInputs;
use crate::host::{Handle, SimulatedHost};
use crate::memberships::{is_extended, login};
use crate::process::{ProcessEffect, SimulatedProcess};

const RELIABLE: &str = "json.reliable.webpubsub.azure.v1";
/// How long a planned close waits for the client's calls.
const FINISHING_MAX: Duration = Duration::from_secs(1);
/// How long a close waits for a client without any progress.
const CLOSING_MAX: Duration = Duration::from_secs(1);
/// The bytes that the kernel has buffered for a client that has stopped reading.
const KERNEL_BACKLOG: usize = 256 * 1024;

/// Stands for the task that serves one connection at a real node.
pub(crate) struct SimulatedTask {
    pub(crate) machine: Connection,
    pub(crate) handle: Arc<Handle>,
    /// Whether the handshake has succeeded.
    pub(crate) upgraded: bool,
    /// Whether the client has lost its socket, and may resume.
    pub(crate) is_suspended: bool,
    /// Whether the client has stopped reading.
    pub(crate) is_stalled: bool,
    /// Whether the task waits for the outcome of a swap.
    pub(crate) is_swapping: bool,
    /// Set while the connection is handed over to its standby. It gets whether that has succeeded.
    handed_over: Option<Arc<Mutex<Option<bool>>>>,
    /// The unfinished handshake, and the user and groups that the backend grants if it accepts the
    /// client.
    joining: Option<(JoiningConnection<SimulatedHost>, ConnectGrant)>,
    /// The outcome of the handshake, once the connection has joined what the backend has granted.
    verdict: Arc<Mutex<Option<ConnectOutcome>>>,
    /// The Close frame that is to be sent after all accepted messages.
    close_frame: Option<Arc<CloseFrame>>,
    /// When a planned close was first requested for the current socket.
    planned_at: Option<Instant>,
    /// Whether the client has been told that it has all accepted messages.
    has_claimed_all: bool,
}

impl SimulatedTask {
    fn new(machine: Connection, handle: Arc<Handle>, was_taken_over: bool) -> SimulatedTask {
        SimulatedTask {
            machine,
            handle,
            upgraded: was_taken_over,
            is_suspended: was_taken_over,
            is_stalled: false,
            is_swapping: false,
            handed_over: None,
            joining: None,
            verdict: Arc::default(),
            close_frame: None,
            planned_at: None,
            has_claimed_all: false,
        }
    }

    /// Checks that a planned close, which now sends its Close frame, has waited for the client's
    /// calls.
    fn assert_calls_awaited(&mut self, now: Instant, out: &mut Vec<ProcessEffect>) {
        let Some(planned_at) = self.planned_at.take() else { return };
        if !self.machine.close_cause().is_some_and(CloseCause::is_planned) {
            return;
        }
        let id = self.handle.info.connection;
        let in_flight = self.handle.read(|session| session.calls.in_flight());
        assert!(in_flight == 0 || planned_at + FINISHING_MAX <= now, "{id}: closed during a call");
        if planned_at < now && self.machine.may_resume() {
            out.push(ProcessEffect::Happened(Happened::CloseWaitedForCalls));
        }
    }

    /// Checks that the end of the connection discards nothing if the client was told that it has
    /// all messages.
    fn assert_nothing_discarded_unnoticed(&self, cause: &CloseCause, out: &mut Vec<ProcessEffect>) {
        let id = self.handle.info.connection;
        let unwritten = 0;
        if self.handle.read(|session| session.count_discarded(Some(cause), unwritten)) > 0 {
            assert!(!self.has_claimed_all, "{id}: messages remain after the Close frame");
            out.push(ProcessEffect::Happened(Happened::Discarded));
        }
    }

    /// Passes a timeout to the state machine. The node cannot tell a stalled client from one that
    /// reads slowly from the kernel's buffer.
    fn handle_timeout(&mut self, now: Instant, out: &mut Vec<ProcessEffect>) {
        let is_due = |machine: &Connection| machine.poll_timeout().is_some_and(|due| due <= now);
        if self.is_stalled && is_due(&self.machine) {
            self.machine.on_kernel_backlog(now, KERNEL_BACKLOG);
            if !is_due(&self.machine) {
                out.push(ProcessEffect::Happened(Happened::CloseWaitedForReader));
            }
        }
        self.machine.handle_timeout(now);
    }

    /// Sends the Close frame, if there is one and the session says that it is due.
    fn send_close_frame(&mut self, out: &mut Vec<ProcessEffect>) {
        let id = self.handle.info.connection;
        let cause = self.machine.close_cause();
        let Some(planned) = &self.close_frame else { return };
        let Some(frame) = self.handle.read(|session| session.close_frame(planned)) else { return };
        self.close_frame = None;
        let claims_all = matches!(
            cause,
            Some(CloseCause::ByBackend(_) | CloseCause::Drained(_) | CloseCause::Expired)
        );
        let may_go_on = self.handle.read(|session| session.is_suspended() || session.has_moved());
        if claims_all && !may_go_on && frame != CloseFrame::missed_messages() {
            self.has_claimed_all = true;
            out.push(ProcessEffect::AllSent { id, code: frame.code });
        }
        out.push(ProcessEffect::SendClose(id));
    }
}

impl SimulatedProcess {
    /// Begins the handshake of a new client.
    pub(crate) fn open(
        &mut self,
        id: ConnectionId,
        run: NodeRun,
        handshake: HandshakeInputs,
    ) -> Vec<ProcessEffect> {
        let HandshakeInputs { user, groups, replay, grant } = handshake;
        let mut machine = Connection::new(limits(), None);
        let mut client = None;
        if ClientKind::from_id(id) != ClientKind::Plain {
            machine.allow_recovery();
            client = Some(GroupClientState {
                protocol: posthorn_session::encodings::named(RELIABLE),
                subprotocol: RELIABLE.into(),
                permissions: Permissions::from_roles(["webpubsub.sendToGroup"]).expect("a role"),
                reconnection_token: Some(token_of(id)),
                is_extended: is_extended(id),
                login: is_extended(id).then(|| login(0)),
                ..GroupClientState::default()
            });
        }

        let options =
            ConnectOptions { encoding: has_envelope(id).then_some(&EnvelopeFormat::Json), replay };
        let authorize = |user: Arc<str>| Authorized {
            claim_types: None,
            principal_id: (*user).into(),
            context: Vec::new(),
        };
        let info = ConnectionInfo { authorized: user.map(authorize).map(Box::new), ..info(id) };
        let connection =
            NewConnection { info, owner: run, group_client: client, options, attachment: () };

        let joining = self.delivery.commands().open(connection, groups);
        let task = SimulatedTask::new(machine, joining.handle.clone(), false);
        self.connections.insert(id, SimulatedTask { joining: Some((joining, grant)), ..task });
        self.perform_actions(id)
    }

    /// Handles the backend's response to `$connect`.
    pub(crate) fn on_verdict(
        &mut self,
        id: ConnectionId,
        verdict: ConnectOutcome,
    ) -> Vec<ProcessEffect> {
        let Some(task) = self.connections.get_mut(&id) else { return Vec::new() };
        if verdict != ConnectOutcome::Accepted {
            return self.with(id, |machine, now| machine.on_verdict(now, verdict));
        }
        if let Some((joining, grant)) = task.joining.take() {
            let outcome = task.verdict.clone();
            let bans = self.delivery.bans().clone();
            let handle = task.handle.clone();
            let known = bans.stamps(&handle.info, grant.user.as_deref().or(handle.info.user_id()));
            joining.finish(grant, move |joined| {
                *outcome.lock() = Some(match joined {
                    Err(IncompleteJoin { is_fatal: true, .. }) => {
                        ConnectOutcome::Unknown { status: 503 }
                    }
                    _ if bans.admit(&handle, TokenAge::Absent, &known).is_err() => {
                        ConnectOutcome::Unknown { status: 403 }
                    }
                    _ => ConnectOutcome::Accepted,
                });
            });
        }
        Vec::new()
    }

    /// Handles the end of a client's socket.
    pub(crate) fn on_left(&mut self, id: ConnectionId, cause: CloseCause) -> Vec<ProcessEffect> {
        self.with(id, |machine, now| machine.on_ended(now, cause))
    }

    /// Lets a client resume its connection on another socket. Returns false if it cannot.
    pub(crate) fn on_reconnected(
        &mut self,
        id: ConnectionId,
        out: &mut Vec<ProcessEffect>,
    ) -> bool {
        if self.is_closing()
            || self
                .connections
                .get(&id)
                .is_none_or(|task| task.is_swapping || task.handle.is_over())
        {
            return false;
        }

        out.extend(self.on_left(id, CloseCause::Lost));
        let now = self.host.now();
        let task = self.connections.get_mut(&id).filter(|task| task.is_suspended);
        let Some(task) = task else { return false };
        task.machine.on_resumed(now);
        task.handle.with(|session, out| {
            session.suspend(now, out);
            session.resume(now);
        });
        self.delivery.bans().on_arrived(&task.handle);
        task.is_suspended = false;
        task.is_stalled = false;
        task.planned_at = None;
        true
    }

    /// Lets the task of each connection look for work.
    pub(crate) fn turn_tasks(&mut self, now: Instant, out: &mut Vec<ProcessEffect>) {
        for id in mem::take(&mut *self.registered.clone().lock()) {
            out.extend(self.with(id, |machine, _| machine.on_registered()));
        }

        let taken_over = mem::take(&mut self.state.lock().taken_over);
        for handle in taken_over {
            let id = handle.info.connection;
            let machine = Connection::taken_over(now, limits(), None);
            self.delivery.bans().on_arrived(&handle);
            self.protect_if_wanted(&handle);
            self.connections.insert(id, SimulatedTask::new(machine, handle, true));
            out.push(ProcessEffect::Happened(Happened::TakenOver));
        }

        for id in self.connections.keys().copied().collect::<Vec<_>>() {
            self.turn_task(id, now, out);
            out.extend(self.perform_actions(id));
        }
    }

    /// Does the next piece of work for one connection: ends its handshake, hands it over, or writes
    /// its messages.
    fn turn_task(&mut self, id: ConnectionId, now: Instant, out: &mut Vec<ProcessEffect>) {
        let is_closing = self.is_closing();
        let Some(task) = self.connections.get_mut(&id) else { return };
        if task.handle.is_over() && !task.handle.has_moved() {
            out.push(ProcessEffect::Ended(id));
        }
        if task.is_swapping || task.handle.read(Session::awaits_socket) {
            return;
        }
        if let Some(verdict) = task.verdict.lock().take() {
            task.machine.on_verdict(now, verdict);
            return;
        }

        if task.is_suspended && is_closing {
            let result = task.handed_over.get_or_insert_with(|| {
                let result = Arc::<Mutex<_>>::default();
                let slot = result.clone();
                self.delivery
                    .standbys()
                    .hand_over(&task.handle, Box::new(move |moved| *slot.lock() = Some(moved)));
                result
            });
            match *result.lock() {
                Some(true) => {
                    task.machine.close(now, CloseCause::Moved);
                    out.push(ProcessEffect::Happened(Happened::GivenAway));
                }
                Some(false) => task.machine.end_absence(),
                None => (),
            }
            return;
        }

        let writes = task.upgraded && !task.is_suspended && !task.is_stalled;
        let bytes_max = if writes { 1000 } else { 0 };
        let work = task.handle.with(|session, out| session.take_work(now, writes, bytes_max, out));
        let TaskWork { handled, messages, ping, close, .. } = work.unwrap_or_default();
        if let Some(handled) = handled {
            task.machine.on_handled(now, handled);
        }
        if !messages.is_empty() || ping.is_some() {
            task.machine.on_written(now);
            out.push(ProcessEffect::Write { id, messages: messages.into_vec(), ping });
        }
        if writes {
            task.send_close_frame(out);
        }
        match close {
            Some(CloseCause::Fenced) => task.machine.on_fenced(now),
            Some(cause) => {
                if cause == CloseCause::Unacknowledged {
                    out.push(ProcessEffect::Happened(Happened::Overflowed));
                }
                if cause.is_planned() {
                    task.planned_at.get_or_insert(now);
                }
                task.machine.close(now, cause);
            }
            None => (),
        }
        if !task.handle.read(Session::owes_responses) {
            task.machine.on_all_read(now);
        }
        task.handle_timeout(now, out);
    }

    fn protect_if_wanted(&self, handle: &Arc<Handle>) {
        if ClientKind::from_id(handle.info.connection) == ClientKind::TwoCopies {
            self.delivery.standbys().keep_standby(handle);
        }
    }

    /// Calls a function with the state machine of a connection, and then performs its actions.
    pub(crate) fn with(
        &mut self,
        id: ConnectionId,
        change: impl FnOnce(&mut Connection, Instant),
    ) -> Vec<ProcessEffect> {
        let Some(task) = self.connections.get_mut(&id) else { return Vec::new() };
        change(&mut task.machine, self.host.now());
        self.perform_actions(id)
    }

    /// Performs the actions of a connection's state machine, and returns those that are for the
    /// world.
    fn perform_actions(&mut self, id: ConnectionId) -> Vec<ProcessEffect> {
        let mut effects = Vec::new();
        let host = self.host.clone();
        while let Some(task) = self.connections.get_mut(&id)
            && let Some(action) = task.machine.poll_action()
        {
            let handle = task.handle.clone();
            let now = host.now();
            match action {
                Action::Register => {
                    host.change(
                        handle.owner,
                        DirectoryChange::Opened(id, handle.info.encode().into()),
                    );
                }
                Action::CallConnect => self.held.lock().push(ProcessEffect::CallConnect(id)),
                Action::Upgrade => {
                    task.upgraded = true;
                    self.delivery.members().show(&handle);
                    self.protect_if_wanted(&handle);
                    effects.push(ProcessEffect::Opened(id));
                }
                Action::Retire { disconnect: Some(cause) } => {
                    task.assert_nothing_discarded_unnoticed(&cause, &mut effects);
                    self.retire(&handle);
                    effects.push(ProcessEffect::Ended(id));
                }
                Action::Retire { disconnect: None } => {
                    _ = host.change(handle.owner, DirectoryChange::Closed(id));
                }
                Action::SendClose(frame) => {
                    task.assert_calls_awaited(now, &mut effects);
                    if task.machine.may_resume() {
                        handle.with(|session, out| session.suspend(now, out));
                    } else {
                        handle.with(|session, _| session.shut(task.machine.close_cause()));
                    }
                    task.close_frame = Some(frame);
                    if handle.read(Session::is_catching_up) {
                        effects.push(ProcessEffect::Happened(Happened::ClosedBehind));
                    }
                }
                Action::Suspend => {
                    task.is_suspended = true;
                    task.close_frame = None;
                    handle.with(|session, out| session.suspend(now, out));
                    effects.push(ProcessEffect::Happened(Happened::Suspended));
                }
                Action::Drop => {
                    self.connections.remove(&id);
                    self.delivery.local().end(&handle);
                }
                Action::EndOutput => handle.with(|session, out| session.end_output(now, out)),
                Action::Reject { .. } | Action::Discard(_) | Action::Ping | Action::Forget => (),
            }
        }
        effects
    }

    /// Ends a connection. Calls `$disconnect` once its other calls are over, unless another node
    /// has the connection.
    fn retire(&self, handle: &Arc<Handle>) {
        let id = handle.info.connection;
        let run = handle.owner;
        let host = self.host.clone();
        let held = self.held.clone();
        let ending = self.ending.clone();
        self.delivery.local().end(handle);

        let retired = handle.clone();
        let on_ended = move |ended: CommandOutcome| {
            if ended.is_err() || host.lease_status().run != Some(run) {
                return;
            }
            ending.lock().insert(id);
            let on_quiet = move |_| {
                if host.lease_status().run == Some(run) {
                    held.lock().push(ProcessEffect::CallDisconnect(id));
                }
            };
            retired.with(|session, out| session.calls.when_quiet(Box::new(on_quiet), out));
        };
        handle.with(|session, out| session.when_ended(Box::new(on_ended), Ok(()), out));
    }
}

fn limits() -> Arc<Limits> {
    Arc::new(Limits {
        idle_max: None,
        ping_interval: None,
        pong_max: Duration::from_secs(1),
        finishing_max: FINISHING_MAX,
        closing_max: CLOSING_MAX,
        absence_max: Duration::from_secs(3),
        in_flight_max: MessageVolume { messages: IN_FLIGHT_MAX, bytes: usize::MAX },
    })
}

pub(crate) fn info(connection: ConnectionId) -> ConnectionInfo {
    let [api_id, stage, domain_name, host] = ["api", "stage", "host", "host"].map(Arc::from);
    ConnectionInfo {
        connection,
        endpoint: Arc::new(StageEndpoint { api_id, stage, domain_name, host }),
        source_ip: Ipv4Addr::new(192, 0, 2, connection.as_bytes()[1] % 8).into(),
        user_agent: None,
        connected_at_ms: 0,
        api_key: None,
        authorized: None,
        signer: None,
    }
}
