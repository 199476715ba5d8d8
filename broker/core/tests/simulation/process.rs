//! One process of a node. It drives the state machines like the modules of `posthorn`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_core::cluster::admission::{Admission, Candidate};
use posthorn_core::cluster::directory::{Command, Context, Directory, TopicChange};
use posthorn_core::cluster::drain::{self, Drain, Left, Pace, Phase};
use posthorn_core::cluster::liveness::BootTime;
use posthorn_core::cluster::placement;
use posthorn_core::cluster::run_lifecycle::{self, RunLifecycle, Timing};
use posthorn_core::cluster::update_batcher::{Change, UpdateBatcher};
use posthorn_core::connection::message::Volume;
use posthorn_core::connection::{Action, CloseCause, CloseFrame, Connection, Limits, Verdict};
use posthorn_core::ids::{ConnectionId, DiskId, NodeId, NodeRun};
use posthorn_core::message::topic::TopicId;

pub(crate) const TIMING: Timing = Timing {
    lease_max: Duration::from_millis(2000),
    beat_interval: Duration::from_millis(500),
    join_interval: Duration::from_millis(700),
    pause_max: Duration::from_millis(5000),
};
/// How long a client may be without a socket.
const ABSENCE_MAX: Duration = Duration::from_millis(1000);
const PROPOSAL_INTERVAL: Duration = Duration::from_millis(400);
const ASK_INTERVAL: Duration = Duration::from_millis(200);
/// After this time without a lease, a member asks whether it is still a member.
const DOUBT_AFTER: Duration = Duration::from_millis(2000);
const LEAVE_TIMEOUT: Duration = Duration::from_millis(1500);
const PACE: Pace = Pace {
    grace: Duration::from_millis(100),
    window: Duration::from_millis(1000),
    straggling_max: Duration::from_millis(1500),
    settling_max: Duration::from_millis(1200),
};

pub(crate) struct Process {
    pub(crate) node: NodeId,
    pub(crate) disk: DiskId,
    /// Identifies the process, so that a late answer does not reach its successor.
    pub(crate) life: u64,
    pub(crate) run_lifecycle: RunLifecycle,
    /// The process's run, paused or not, and when its lease ends.
    standing: Option<(NodeRun, BootTime)>,
    /// Calls of backends that wait for the lease.
    held: Vec<Effect>,
    paused_at: Option<BootTime>,
    pub(crate) replica: Directory,
    pub(crate) applied: usize,
    pub(crate) connections: BTreeMap<ConnectionId, Client>,
    /// The number of connections of each topic.
    members: BTreeMap<TopicId, usize>,
    /// Other runs' connections whose `$disconnect` was called, until the directory has removed them.
    settling: BTreeSet<ConnectionId>,
    /// This run's own connections whose `$disconnect` is being called.
    ending: BTreeSet<ConnectionId>,
    update_batcher: UpdateBatcher,
    proposed_at: Option<BootTime>,
    is_member: bool,
    asked_at: Option<BootTime>,
    acted_at: BootTime,
    leave: Option<Leave>,
}

pub(crate) struct Client {
    pub(crate) machine: Connection,
    pub(crate) upgraded: bool,
    /// The client has lost its socket, and may return.
    pub(crate) is_suspended: bool,
}

/// The state of a shutdown.
struct Leave {
    machine: Drain,
    ends_by: Instant,
    /// Since when the process waits only for `$disconnect` calls.
    settling_since: Option<Instant>,
    unasked: VecDeque<ConnectionId>,
    /// Set when it begins to leave the directory.
    run: Option<Leaving>,
}

struct Leaving {
    run: NodeRun,
    left: Left,
    until: BootTime,
    proposed_at: Option<BootTime>,
}

/// An action that the simulated world performs for the process.
pub(crate) enum Effect {
    Persist {
        incarnation: u32,
    },
    Propose(Command),
    Beat {
        run: NodeRun,
        sent_at: BootTime,
    },
    Ask(Candidate),
    CallConnect(ConnectionId),
    /// For a connection of this run.
    CallDisconnect(ConnectionId),
    /// For a connection of an evicted run.
    Settle(ConnectionId),
    /// The client has received status 101.
    Opened(ConnectionId),
    /// A client has lost its socket, and may return.
    Suspended,
    /// A Close frame was sent, which the client should answer.
    SendClose(ConnectionId),
    /// The handshake was rejected, or the socket was closed.
    Closed(ConnectionId),
    /// The process has shut down. `run` is set if that run was evicted from the directory, and `left` is the
    /// unfinished work.
    Drained {
        run: Option<NodeRun>,
        left: Left,
    },
    /// A paused run continues.
    Resumed,
    /// A run was paused for too long.
    PausedTooLong,
    /// A run closes its connections for another reason.
    Fenced(NodeRun),
    /// The process ends because it is no longer a member.
    End,
}

impl Process {
    pub(crate) fn new(
        (node, disk): (NodeId, DiskId),
        life: u64,
        on_disk: Option<u32>,
        boot: BootTime,
    ) -> Process {
        Process {
            node,
            disk,
            life,
            run_lifecycle: RunLifecycle::new(node, on_disk, TIMING),
            standing: None,
            held: Vec::new(),
            paused_at: None,
            replica: Directory::default(),
            applied: 0,
            connections: BTreeMap::new(),
            members: BTreeMap::new(),
            settling: BTreeSet::new(),
            ending: BTreeSet::new(),
            update_batcher: UpdateBatcher::default(),
            proposed_at: None,
            is_member: false,
            asked_at: None,
            acted_at: boot,
            leave: None,
        }
    }

    /// The process's run, if it may accept messages for clients and call integrations.
    pub(crate) fn may_act(&self, now: BootTime) -> Option<NodeRun> {
        self.standing.filter(|(_, lease_ends_at)| now < *lease_ends_at).map(|(run, _)| run)
    }

    pub(crate) fn run(&self) -> Option<NodeRun> {
        self.standing.map(|(run, _)| run)
    }

    pub(crate) fn lets_in(&self, now: BootTime) -> bool {
        let is_open =
            self.leave.as_ref().is_none_or(|leave| leave.machine.phase() == Phase::Announced);
        is_open && self.may_act(now).is_some()
    }

    /// Whether the process must give up leadership.
    pub(crate) fn is_closing(&self) -> bool {
        self.leave.as_ref().is_some_and(|leave| leave.machine.phase() >= Phase::Closing)
    }

    /// Whether the process considers itself a member.
    pub(crate) fn is_member(&self) -> bool {
        self.is_member
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.leave.is_some()
    }

    pub(crate) fn open(&mut self, id: ConnectionId) -> Vec<Effect> {
        let limits = Limits {
            idle_max: None,
            ping_interval: None,
            pong_max: Duration::from_secs(1),
            closing_max: Duration::from_secs(1),
            absence_max: ABSENCE_MAX,
            in_flight_max: Volume { messages: 1, bytes: usize::MAX },
        };
        let mut machine = Connection::new(Arc::new(limits), None);
        if id.spread().is_multiple_of(2) {
            machine.allow_recovery();
        }
        let client = Client { machine, upgraded: false, is_suspended: false };
        self.connections.insert(id, client);
        self.join(topic_of(id));
        self.drain_connection(id)
    }

    pub(crate) fn on_verdict(
        &mut self,
        id: ConnectionId,
        now: Instant,
        verdict: Verdict,
    ) -> Vec<Effect> {
        self.with(id, |machine| machine.on_verdict(now, verdict))
    }

    pub(crate) fn on_left(&mut self, id: ConnectionId, now: Instant) -> Vec<Effect> {
        self.with(id, |machine| machine.on_ended(now, CloseCause::Lost))
    }

    /// A client that has lost its socket returns. False if it has a socket.
    pub(crate) fn on_returned(&mut self, id: ConnectionId, now: Instant) -> bool {
        let client = self.connections.get_mut(&id).filter(|client| client.is_suspended);
        let Some(client) = client else { return false };
        client.machine.on_resumed(now);
        client.is_suspended = false;
        true
    }

    /// The backend answered `$disconnect`, so the entry can be removed.
    pub(crate) fn on_disconnected(&mut self, id: ConnectionId) {
        if self.settling.contains(&id) || self.ending.remove(&id) {
            self.update_batcher.on_close(id);
        }
    }

    pub(crate) fn on_committed(&mut self, number: u64) -> Vec<Effect> {
        if self.update_batcher.in_flight().map(|update| update.number) != Some(number) {
            return Vec::new();
        }
        self.proposed_at = None;
        let update = self.update_batcher.on_committed().expect("an update is in flight");
        let ids = update.opened.into_iter().map(|(id, _)| id);
        ids.flat_map(|id| self.with(id, |machine| machine.on_registered())).collect()
    }

    pub(crate) fn on_admission(&mut self, now: BootTime, admission: Admission) -> Option<Effect> {
        match admission {
            Admission::Member => {
                self.is_member = true;
                self.acted_at = now;
                None
            }
            Admission::Outside => Some(Effect::End),
            Admission::Occupied | Admission::Leaving => None,
        }
    }

    /// The run was evicted, by its own proposal or by the leader.
    pub(crate) fn on_evicted(&mut self, run: NodeRun) -> Option<Effect> {
        let leaving = self.leave.as_ref()?.run.as_ref()?;
        (leaving.run == run).then_some(Effect::Drained { run: Some(run), left: leaving.left })
    }

    /// Starts a graceful shutdown, as SIGTERM does.
    pub(crate) fn drain(&mut self, now: Instant) {
        let machine = Drain::begin(now, PACE);
        let ends_by = machine.ends_by();
        self.leave.get_or_insert(Leave {
            machine,
            ends_by,
            settling_since: None,
            unasked: VecDeque::new(),
            run: None,
        });
    }

    /// Runs one iteration of each of the process's loops.
    pub(crate) fn turn(&mut self, boot: BootTime, now: Instant, chance: u64) -> Vec<Effect> {
        let mut effects = Vec::new();
        if let Some(run) = self.run().filter(|run| self.replica.is_over(*run)) {
            self.run_lifecycle.on_fenced(run);
        }
        self.run_lifecycle.handle_timeout(boot);
        while let Some(action) = self.run_lifecycle.poll_action() {
            self.perform(action, boot, now, &mut effects);
        }
        self.take_leave(boot, now, chance, &mut effects);
        let late: Vec<_> =
            self.connections.iter().filter(|(_, client)| client.is_late(now)).collect();
        for id in late.into_iter().map(|(id, _)| *id).collect::<Vec<_>>() {
            effects.extend(self.with(id, |machine| machine.handle_timeout(now)));
        }
        if let Some(run) = self.run() {
            self.propose(run, boot, &mut effects);
        }
        if let Some(run) = self.may_act(boot) {
            self.acted_at = boot;
            effects.append(&mut self.held);
            self.settle(run, &mut effects);
        }
        self.ask(boot, &mut effects);
        effects
    }

    fn perform(
        &mut self,
        action: run_lifecycle::Action,
        boot: BootTime,
        now: Instant,
        out: &mut Vec<Effect>,
    ) {
        match action {
            run_lifecycle::Action::Persist { incarnation } => {
                out.push(Effect::Persist { incarnation });
            }
            run_lifecycle::Action::Join { run } => {
                let fabric_address = "node".into();
                out.push(Effect::Propose(Command::Join { run, disk: self.disk, fabric_address }));
            }
            run_lifecycle::Action::Beat { run } => out.push(Effect::Beat { run, sent_at: boot }),
            run_lifecycle::Action::Serve { run, ends_at }
            | run_lifecycle::Action::Extend { run, ends_at } => {
                self.standing = Some((run, ends_at));
                out.extend(self.paused_at.take().map(|_| Effect::Resumed));
            }
            run_lifecycle::Action::Pause { .. } => self.paused_at = Some(boot),
            run_lifecycle::Action::Fence { run } => {
                let is_late = self.paused_at.take().is_some_and(|at| at + TIMING.pause_max <= boot);
                out.push(if is_late { Effect::PausedTooLong } else { Effect::Fenced(run) });
                self.end_all(now, out);
                self.run_lifecycle.on_ended();
            }
        }
    }

    fn end_all(&mut self, now: Instant, out: &mut Vec<Effect>) {
        for (id, mut client) in std::mem::take(&mut self.connections) {
            client.machine.on_fenced(now);
            out.push(Effect::Closed(id));
        }
        self.members.clear();
        self.held.clear();
        self.standing = None;
        self.settling.clear();
        self.ending.clear();
        self.update_batcher = UpdateBatcher::default();
        self.proposed_at = None;
    }

    fn take_leave(&mut self, boot: BootTime, now: Instant, chance: u64, out: &mut Vec<Effect>) {
        let left = self.left();
        let Some(leave) = &mut self.leave else { return };
        leave.machine.handle_timeout(now, left, chance);
        assert!(
            now <= leave.ends_by || leave.machine.phase() == Phase::Leaving,
            "the drain missed its own deadline"
        );
        if leave.machine.phase() >= Phase::Settling {
            leave.settling_since.get_or_insert(now);
        }
        let mut to_close = Vec::new();
        while let Some(action) = leave.machine.poll_action() {
            match action {
                drain::Action::Refuse => leave.unasked.extend(self.connections.keys()),
                drain::Action::Close { count } => {
                    let count = leave.unasked.len().min(count as usize);
                    to_close.extend(leave.unasked.drain(..count));
                }
                drain::Action::CloseRest => to_close.extend(self.connections.keys().copied()),
                drain::Action::Leave => {
                    let since = leave.settling_since.unwrap_or(now);
                    let is_late = since + PACE.settling_max <= now;
                    assert!(
                        left.unsettled == 0 || is_late,
                        "the drain left before its deadline with calls unfinished"
                    );
                    self.run_lifecycle.leave();
                    // Stop acting before the directory evicts the run.
                    let Some((run, _)) = self.standing.take() else {
                        return out.push(Effect::Drained { run: None, left });
                    };
                    let until = boot + LEAVE_TIMEOUT;
                    leave.run = Some(Leaving { run, left, until, proposed_at: None });
                }
            }
        }
        if let Some(leaving) = &mut leave.run {
            if leaving.until <= boot {
                return out.push(Effect::Drained { run: None, left: leaving.left });
            }
            if leaving.proposed_at.is_none_or(|at| at + PROPOSAL_INTERVAL <= boot) {
                leaving.proposed_at = Some(boot);
                out.push(Effect::Propose(Command::Evict { run: leaving.run }));
            }
        }
        let close_frame = Arc::new(CloseFrame { code: 1012, reason: "drained".into() });
        for id in to_close {
            let cause = CloseCause::Drained(close_frame.clone());
            out.extend(self.with(id, |machine| machine.close(now, cause)));
        }
    }

    fn left(&self) -> Left {
        let in_flight = self.update_batcher.in_flight();
        let in_flight = in_flight.map_or(0, |update| update.opened.len() + update.closed.len());
        let unsettled = self.ending.len() + self.update_batcher.waiting() + in_flight;
        Left { connections: self.connections.len(), unsettled }
    }

    /// Asks whether the process is a member, if it is not one yet or may no longer be one.
    fn ask(&mut self, boot: BootTime, out: &mut Vec<Effect>) {
        let is_in_doubt = !self.is_member || self.acted_at + DOUBT_AFTER <= boot;
        if is_in_doubt && self.asked_at.is_none_or(|at| at + ASK_INTERVAL <= boot) {
            self.asked_at = Some(boot);
            let (node, disk, was_member) = (self.node, self.disk, self.is_member);
            out.push(Effect::Ask(Candidate { node, disk, was_member }));
        }
    }

    /// Proposes the next update, or repeats the one in flight if its answer is late.
    fn propose(&mut self, run: NodeRun, boot: BootTime, out: &mut Vec<Effect>) {
        let is_overdue = self.proposed_at.is_some_and(|at| at + PROPOSAL_INTERVAL <= boot);
        let update = match self.update_batcher.in_flight() {
            Some(update) if is_overdue => Some(update),
            Some(_) => None,
            None => self.update_batcher.poll_update(),
        };
        if let Some(update) = update.cloned() {
            self.proposed_at = Some(boot);
            out.push(Effect::Propose(Command::Update { run, update }));
        }
    }

    fn settle(&mut self, run: NodeRun, out: &mut Vec<Effect>) {
        let replica = &self.replica;
        self.settling.retain(|id| replica.entry(*id).is_some());
        for (id, entry) in replica.orphans() {
            if placement::successor(replica, id, entry.owner) == Some(run)
                && self.settling.insert(id)
            {
                out.push(Effect::Settle(id));
            }
        }
    }

    fn join(&mut self, topic: TopicId) {
        let count = self.members.entry(topic).or_default();
        *count += 1;
        if *count == 1 {
            self.update_batcher.push(Change::Topic(TopicChange { topic, is_added: true }));
        }
    }

    fn leave(&mut self, topic: TopicId) {
        let Some(count) = self.members.get_mut(&topic) else { return };
        *count -= 1;
        if *count == 0 {
            self.members.remove(&topic);
            self.update_batcher.push(Change::Topic(TopicChange { topic, is_added: false }));
        }
    }

    fn with(&mut self, id: ConnectionId, change: impl FnOnce(&mut Connection)) -> Vec<Effect> {
        let Some(client) = self.connections.get_mut(&id) else { return Vec::new() };
        change(&mut client.machine);
        self.drain_connection(id)
    }

    fn drain_connection(&mut self, id: ConnectionId) -> Vec<Effect> {
        let mut effects = Vec::new();
        while let Some(client) = self.connections.get_mut(&id)
            && let Some(action) = client.machine.poll_action()
        {
            match action {
                Action::Register => {
                    self.update_batcher.on_open(id, Context::from(*b"context"));
                }
                Action::CallConnect => self.held.push(Effect::CallConnect(id)),
                Action::Upgrade => {
                    client.upgraded = true;
                    effects.push(Effect::Opened(id));
                }
                Action::Retire { disconnect: Some(_) } => {
                    self.ending.insert(id);
                    self.held.push(Effect::CallDisconnect(id));
                }
                Action::Retire { disconnect: None } => {
                    self.update_batcher.on_close(id);
                }
                Action::SendClose(_) => effects.push(Effect::SendClose(id)),
                Action::Suspend => {
                    client.is_suspended = true;
                    effects.push(Effect::Suspended);
                }
                Action::Drop => {
                    self.connections.remove(&id);
                    self.leave(topic_of(id));
                    effects.push(Effect::Closed(id));
                }
                // Connections of this simulation have no standby.
                Action::Refuse { .. } | Action::Dispatch | Action::Ping | Action::Forget => (),
            }
        }
        effects
    }
}

/// The topic of a connection. Several connections share one.
pub(crate) fn topic_of(id: ConnectionId) -> TopicId {
    TopicId(id.spread() % 5)
}

impl Client {
    fn is_late(&self, now: Instant) -> bool {
        self.machine.poll_timeout().is_some_and(|due| due <= now)
    }
}
