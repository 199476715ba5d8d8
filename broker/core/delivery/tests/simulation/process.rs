//! One process of a node. It drives the same state machines as a real node: those of its run, of
//! delivery, of its connections and of its drain. It returns *effects*, which the `World` performs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use posthorn_cluster::directory::update_batcher::UpdateBatcher;
use posthorn_cluster::directory::{DirectoryCommand, placement};
use posthorn_cluster::drain::{self, Drain, DrainPace, RemainingWork, ShutdownPhase};
use posthorn_cluster::leases::liveness::BootTime;
use posthorn_cluster::leases::replica_lag::ReplicaLag;
use posthorn_cluster::leases::run_lifecycle::{self, LeaseTiming, RunLifecycle};
use posthorn_cluster::membership::candidates::{Candidate, JoinResponse};
use posthorn_delivery::host::{Host as _, LeaseStatus};
use posthorn_delivery::{ClusterSizes, DeliverySettings, REVIEW_INTERVAL};
use posthorn_session::messages::budget::{Budget, BudgetLimits, SlowClientPolicy};
use posthorn_session::messages::resend::ResendLimits;
use posthorn_types::close::{CloseCause, CloseFrame};
use posthorn_types::ids::{ConnectionId, DiskId, NodeId, NodeRun};
use posthorn_types::message::websocket::Message;
use posthorn_types::queues::outbox::{OutboxLimits, OutboxPosition};

use crate::chance::Chance;
use crate::coverage::Happened;
use crate::host::{ByteCounter, Delivery, HostState, SimulatedHost};
use crate::tasks::SimulatedTask;
use crate::watches::WatchReader;

pub(crate) const TIMING: LeaseTiming = LeaseTiming {
    lease_max: Duration::from_millis(2000),
    beat_interval: Duration::from_millis(500),
    join_interval: Duration::from_millis(700),
    pause_max: Duration::from_millis(5000),
};
/// The limits for queues. They are small, so that queues are often full.
const BUDGET: BudgetLimits = BudgetLimits {
    outbox: OutboxLimits { bytes_max: 1000, messages_max: 6 },
    protocol_outbox_bytes_max: 1000,
    slow_clients: SlowClientPolicy::CloseOnGap,
    unacknowledged: ResendLimits { messages_max: 16, bytes_max: 10_000 },
    bytes_max: Some(10_000),
};
/// How long a process waits before it repeats a proposal.
const PROPOSAL_INTERVAL: Duration = Duration::from_millis(400);
/// How often a process asks whether it is a member.
const ASK_INTERVAL: Duration = Duration::from_millis(200);
/// After this time without a lease, a member asks whether it is still a member.
const DOUBT_AFTER: Duration = Duration::from_millis(2000);
/// How long a drained process waits for the eviction of its run.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(1500);
const PACE: DrainPace = DrainPace {
    grace: Duration::from_millis(100),
    window: Duration::from_millis(1000),
    straggling_max: Duration::from_millis(3000),
    finishing_max: Duration::from_millis(1000),
    settling_max: Duration::from_millis(1200),
};

/// A node's process, from its start until it stops or crashes.
pub(crate) struct SimulatedProcess {
    pub(crate) node: NodeId,
    pub(crate) disk: DiskId,
    /// Identifies the process, so that a late response does not reach its successor on the machine.
    pub(crate) life: u64,
    /// Whether the process proposes updates. A test clears it to stand for disks that hang at most
    /// voters.
    pub(crate) proposes: bool,
    pub(crate) run_lifecycle: RunLifecycle,
    /// The process's run, paused or not, and when its lease ends.
    standing: Option<(NodeRun, BootTime)>,
    /// The calls of `$connect` and `$disconnect` that wait for the lease.
    pub(crate) held: Arc<Mutex<Vec<ProcessEffect>>>,
    /// Connections that all publishers know of, until their tasks have noticed.
    pub(crate) registered: Arc<Mutex<Vec<ConnectionId>>>,
    paused_at: Option<BootTime>,
    /// The watches of this process. They are declared before `state`, which a watch needs when it
    /// is dropped.
    pub(crate) readers: Vec<WatchReader>,
    pub(crate) state: Arc<Mutex<HostState>>,
    pub(crate) host: Arc<SimulatedHost>,
    pub(crate) delivery: Arc<Delivery>,
    /// At the last review: the directory's epoch, whether the lease was held, and the time.
    reviewed: ((u64, bool), Instant),
    /// The number of log entries that the replica has applied.
    pub(crate) applied: usize,
    pub(crate) lag: ReplicaLag,
    pub(crate) connections: BTreeMap<ConnectionId, SimulatedTask>,
    /// Other runs' connections whose `$disconnect` was called, until the directory has removed
    /// them.
    settling: BTreeSet<ConnectionId>,
    /// This run's own connections whose `$disconnect` is being called.
    pub(crate) ending: Arc<Mutex<BTreeSet<ConnectionId>>>,
    /// When the update in flight was last proposed.
    proposed_at: Option<BootTime>,
    is_member: bool,
    /// When the process has last asked whether it is a member.
    asked_at: Option<BootTime>,
    /// When the process has last had a lease, or learned that it is a member.
    acted_at: BootTime,
    /// Set once the process is drained.
    shutdown: Option<Shutdown>,
}

/// The state of a shutdown.
struct Shutdown {
    machine: Drain,
    /// The deadline that the drain must keep. It moves only while connections leave, or closes wait
    /// for capacity.
    ends_by: Instant,
    /// The number of connections at the last turn.
    connections: usize,
    /// Since when the process waits only for `$disconnect` calls.
    settling_since: Option<Instant>,
    /// The connections that the drain has yet to close.
    unasked: VecDeque<ConnectionId>,
    /// Set when the process begins to leave the directory.
    run: Option<Deregistration>,
}

/// A drained run that proposes its own eviction.
struct Deregistration {
    run: NodeRun,
    /// The work that the drain has left unfinished.
    left: RemainingWork,
    /// When the process gives up waiting for the eviction.
    until: BootTime,
    proposed_at: Option<BootTime>,
}

/// An action that the simulated world performs for the process.
pub(crate) enum ProcessEffect {
    /// Writes the number of the next run to the disk.
    Persist {
        incarnation: u32,
    },
    Propose(DirectoryCommand),
    Beat {
        run: NodeRun,
        sent_at: BootTime,
    },
    /// Asks the leader whether this node is a member, or may become one.
    Ask(Candidate),
    CallConnect(ConnectionId),
    /// Calls `$disconnect` for a connection of this run.
    CallDisconnect(ConnectionId),
    /// Calls `$disconnect` for a connection of an evicted run.
    Settle(ConnectionId),
    /// The client has received status 101.
    Opened(ConnectionId),
    /// Writes to a client's socket.
    Write {
        id: ConnectionId,
        messages: Vec<Message>,
        ping: Option<OutboxPosition>,
    },
    /// A Close frame was sent, to which the client should respond.
    SendClose(ConnectionId),
    /// A Close frame with this code gives the client no reason to think that it has missed
    /// messages.
    AllSent {
        id: ConnectionId,
        code: u16,
    },
    /// The connection has ended at this node, although the node has not failed.
    Ended(ConnectionId),
    /// The process has shut down. `run` is set if that run was evicted from the directory, and
    /// `left` is the unfinished work.
    Drained {
        run: Option<NodeRun>,
        left: RemainingWork,
    },
    Happened(Happened),
    /// A run closes its connections, although it was not paused for too long.
    Fenced(NodeRun),
    /// The process ends because it is no longer a member.
    End,
}

impl SimulatedProcess {
    /// `on_disk` is the incarnation that the disk has recorded, if any.
    pub(crate) fn new(
        (node, disk): (NodeId, DiskId),
        life: u64,
        on_disk: Option<u32>,
        (boot, now): (BootTime, Instant),
        (slice, sizes): (usize, ClusterSizes),
    ) -> SimulatedProcess {
        let state = Arc::new(Mutex::new(HostState::new(now)));
        let host = Arc::new(SimulatedHost(Arc::downgrade(&state)));
        let settings = DeliverySettings {
            node,
            disk,
            standby_timeout: Duration::from_millis(500),
            recovery_timeout: Duration::from_secs(30),
            slice,
            sizes,
            workers: slice.min(4),
            history_bytes_max: 1 << 20,
            // A day would take too many steps.
            history_unused_max: Duration::from_secs(600),
            key_bytes_max: 1 << 20,
            find_protocol: posthorn_session::encodings::named,
        };
        let delivery =
            Delivery::new(host.clone(), &Budget::new(BUDGET, ByteCounter::default()), settings);
        SimulatedProcess {
            node,
            disk,
            life,
            proposes: true,
            run_lifecycle: RunLifecycle::new(node, on_disk, TIMING),
            standing: None,
            held: Arc::default(),
            registered: Arc::default(),
            paused_at: None,
            readers: Vec::new(),
            state,
            host,
            delivery,
            reviewed: ((0, false), now),
            applied: 0,
            lag: ReplicaLag::new(Duration::from_millis(1200)),
            connections: BTreeMap::new(),
            settling: BTreeSet::new(),
            ending: Arc::default(),
            proposed_at: None,
            is_member: false,
            asked_at: None,
            acted_at: boot,
            shutdown: None,
        }
    }

    /// The process's run, if it may accept messages for clients and call integrations.
    pub(crate) fn may_act(&self, now: BootTime) -> Option<NodeRun> {
        self.standing.filter(|(_, lease_ends_at)| now < *lease_ends_at).map(|(run, _)| run)
    }

    pub(crate) fn run(&self) -> Option<NodeRun> {
        self.standing.map(|(run, _)| run)
    }

    /// Whether the process must give up leadership.
    pub(crate) fn is_closing(&self) -> bool {
        self.shutdown.as_ref().is_some_and(|leave| leave.machine.phase() >= ShutdownPhase::Closing)
    }

    /// Whether the process considers itself a member.
    pub(crate) fn is_member(&self) -> bool {
        self.is_member
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.shutdown.is_some()
    }

    /// Handles the backend's response to `$disconnect`, after which the entry can be removed.
    pub(crate) fn on_disconnected(&mut self, id: ConnectionId) {
        if self.settling.contains(&id) || self.ending.lock().remove(&id) {
            self.state.lock().batcher.on_close(id);
        }
    }

    /// Handles the leader's response that the update with this number is committed.
    pub(crate) fn on_committed(&mut self, run: NodeRun, number: u64) {
        let mut state = self.state.lock();
        if state.batcher.in_flight().map(|update| update.number) != Some(number) {
            return;
        }

        self.proposed_at = None;
        let update = state.batcher.on_committed().expect("an update is in flight");
        state.release_commits();
        let committed = state.batcher.committed();
        let registered = self.registered.clone();
        drop(state);

        let ids = update.opened.into_iter().map(|(id, _)| id);
        self.delivery
            .interest()
            .leases
            .announce(run, committed, move |()| registered.lock().extend(ids));
    }

    pub(crate) fn on_admission(
        &mut self,
        now: BootTime,
        admission: JoinResponse,
    ) -> Option<ProcessEffect> {
        match admission {
            JoinResponse::Member => {
                self.is_member = true;
                self.acted_at = now;
                None
            }
            JoinResponse::Outside => Some(ProcessEffect::End),
            JoinResponse::Occupied | JoinResponse::Leaving => None,
        }
    }

    /// Handles the eviction of a run. If the process was waiting for that, its shutdown is
    /// complete.
    pub(crate) fn on_evicted(&mut self, run: NodeRun) -> Option<ProcessEffect> {
        let leaving = self.shutdown.as_ref()?.run.as_ref()?;
        if leaving.run != run {
            return None;
        }
        Some(ProcessEffect::Drained { run: Some(run), left: leaving.left })
    }

    /// Starts a graceful shutdown, as SIGTERM does.
    pub(crate) fn drain(&mut self, now: Instant) {
        let machine = Drain::begin(now, PACE);
        let ends_by = machine.ends_by();
        self.shutdown.get_or_insert(Shutdown {
            machine,
            ends_by,
            connections: usize::MAX,
            settling_since: None,
            unasked: VecDeque::new(),
            run: None,
        });
    }

    /// Runs one iteration of each of the process's loops.
    pub(crate) fn turn(
        &mut self,
        boot: BootTime,
        now: Instant,
        chance: &mut Chance,
    ) -> Vec<ProcessEffect> {
        let mut effects = Vec::new();
        if let Some(run) = self.run().filter(|run| self.state.lock().replica.is_over(*run)) {
            self.run_lifecycle.on_evicted(run);
        }
        self.run_lifecycle.handle_timeout(boot);
        while let Some(action) = self.run_lifecycle.poll_action() {
            self.perform(action, boot, now, &mut effects);
        }

        self.update_host(boot, now);
        self.turn_drain(boot, now, chance.below(u64::MAX), &mut effects);
        self.update_host(boot, now);
        self.turn_delivery(now, chance);
        self.turn_tasks(now, &mut effects);

        if let Some(run) = self.run() {
            self.propose(run, boot, &mut effects);
        }
        if let Some(run) = self.may_act(boot) {
            self.acted_at = boot;
            effects.append(&mut self.held.lock());
            self.settle(run, &mut effects);
        }
        self.ask(boot, &mut effects);
        effects
    }

    /// Performs an action of the state machine for the process's run.
    fn perform(
        &mut self,
        action: run_lifecycle::RunAction,
        boot: BootTime,
        now: Instant,
        out: &mut Vec<ProcessEffect>,
    ) {
        match action {
            run_lifecycle::RunAction::Persist { incarnation } => {
                out.push(ProcessEffect::Persist { incarnation });
            }
            run_lifecycle::RunAction::Join { run } => {
                let fabric_address = "node".into();
                out.push(ProcessEffect::Propose(DirectoryCommand::Join {
                    run,
                    disk: self.disk,
                    fabric_address,
                }));
            }
            run_lifecycle::RunAction::Beat { run } => {
                out.push(ProcessEffect::Beat { run, sent_at: boot });
            }
            run_lifecycle::RunAction::Serve { run, ends_at }
            | run_lifecycle::RunAction::Extend { run, ends_at } => {
                self.standing = Some((run, ends_at));
                if self.paused_at.take().is_some() {
                    out.push(ProcessEffect::Happened(Happened::Resumed));
                }
            }
            run_lifecycle::RunAction::Pause { .. } => self.paused_at = Some(boot),
            run_lifecycle::RunAction::Fence { run } => {
                let is_late = self.paused_at.take().is_some_and(|at| at + TIMING.pause_max <= boot);
                let late = ProcessEffect::Happened(Happened::PausedTooLong);
                out.push(if is_late { late } else { ProcessEffect::Fenced(run) });
                self.end_all(boot, now);
                self.run_lifecycle.on_ended();
            }
        }
    }

    /// Passes the time and the state of the run to the host, where delivery reads them.
    pub(crate) fn update_host(&self, boot: BootTime, now: Instant) {
        let left =
            self.shutdown.as_ref().and_then(|leave| leave.run.as_ref()).map(|leaving| leaving.run);
        let run = self.run();
        let is_held = self.may_act(boot).is_some();

        let mut state = self.state.lock();
        state.standing = LeaseStatus { run, is_held, left, serves_without_quorum: false };
        state.now = now;
        state.boot = boot;
        state.accepts_copies = self.shutdown.is_none();
        if run.is_none() {
            state.release_commits();
        }
    }

    /// Reviews delivery if that is due, and runs its due timers. Like the threads of a node, this
    /// may leave any of them for later.
    fn turn_delivery(&mut self, now: Instant, chance: &mut Chance) {
        let state = self.state.lock();
        let seen = (state.replica.epoch(), state.standing.is_held);
        drop(state);
        if self.reviewed.0 != seen || self.reviewed.1 + REVIEW_INTERVAL <= now {
            self.reviewed = (seen, now);
            self.delivery.review();
        }

        for _ in 0..3 {
            let is_chosen = |_: &_, _: &mut _| !chance.one_in(3);
            let due: Vec<_> =
                self.state.lock().timers.extract_if(..(now, u64::MAX), is_chosen).collect();
            for (_, job) in due {
                job();
            }
        }
    }

    /// Ends the run and all its connections.
    fn end_all(&mut self, boot: BootTime, now: Instant) {
        self.standing = None;
        self.update_host(boot, now);
        for task in mem::take(&mut self.connections).into_values() {
            self.delivery.local().end(&task.handle);
        }
        for handle in self.delivery.registry().iter() {
            _ = handle.close(CloseCause::Fenced);
        }
        self.held.lock().clear();
        self.settling.clear();
        self.ending.lock().clear();
        self.state.lock().batcher = UpdateBatcher::default();
        self.proposed_at = None;
    }

    /// Advances the drain, if there is one, and checks that it keeps its deadlines. `random` is a
    /// random number.
    fn turn_drain(
        &mut self,
        boot: BootTime,
        now: Instant,
        random: u64,
        out: &mut Vec<ProcessEffect>,
    ) {
        let mut left = self.left();
        if self.shutdown.is_some() {
            left.unsettled += self.delivery.partitions().hand_over();
            left.unsettled += self.delivery.local().awaited_elsewhere();
            left.moving = self.delivery.leaving().hand_over_copies();
            left.capacity = self.delivery.successors().poll_capacity();
        }
        let Some(leave) = &mut self.shutdown else { return };

        let phase = leave.machine.phase();
        let due = leave.machine.poll_timeout().unwrap_or(now);
        leave.machine.handle_timeout(now, left, random);
        if leave.machine.phase() != phase {
            // A phase begins when the drain is polled, which can be after it was due.
            leave.ends_by += now.saturating_duration_since(due);
        }
        // A connection that this node takes over meanwhile also gets its time to move on.
        let has_progress =
            left.connections != mem::replace(&mut leave.connections, left.connections);
        if has_progress || left.capacity == 0 {
            leave.ends_by = leave.ends_by.max(leave.machine.ends_by());
        }
        assert!(
            now <= leave.ends_by || leave.machine.phase() == ShutdownPhase::Leaving,
            "the drain missed its own deadline by {:?}: {:?}",
            now - leave.ends_by,
            leave.machine
        );
        if leave.machine.phase() >= ShutdownPhase::Settling {
            leave.settling_since.get_or_insert(now);
        }

        let mut to_close = Vec::new();
        while let Some(action) = leave.machine.poll_action() {
            match action {
                drain::DrainAction::RejectClients => leave.unasked.extend(self.connections.keys()),
                drain::DrainAction::Close { count } => {
                    let count = leave.unasked.len().min(count as usize);
                    to_close.extend(leave.unasked.drain(..count));
                }
                drain::DrainAction::CloseRest => to_close.extend(self.connections.keys().copied()),
                drain::DrainAction::StopCalls => (),
                drain::DrainAction::Leave => {
                    let since = leave.settling_since.unwrap_or(now);
                    let is_late = since + PACE.settling_max <= now;
                    assert!(
                        left.unsettled == 0 || is_late,
                        "the drain left before its deadline with calls unfinished"
                    );
                    self.run_lifecycle.leave();
                    // Stop acting before the directory evicts the run.
                    let Some((run, _)) = self.standing.take() else {
                        out.push(ProcessEffect::Drained { run: None, left });
                        return;
                    };
                    let until = boot + LEAVE_TIMEOUT;
                    leave.run = Some(Deregistration { run, left, until, proposed_at: None });
                }
            }
        }

        if let Some(leaving) = &mut leave.run {
            if leaving.until <= boot {
                out.push(ProcessEffect::Drained { run: None, left: leaving.left });
                return;
            }
            if leaving.proposed_at.is_none_or(|at| at + PROPOSAL_INTERVAL <= boot) {
                leaving.proposed_at = Some(boot);
                out.push(ProcessEffect::Propose(DirectoryCommand::Evict { run: leaving.run }));
            }
        }

        let close_frame = Arc::new(CloseFrame { code: 1012, reason: "drained".into() });
        for id in to_close {
            if let Some(task) = self.connections.get(&id) {
                self.delivery
                    .standbys()
                    .drain(task.handle.clone(), CloseCause::Drained(close_frame.clone()));
            }
        }
    }

    /// Returns the work that a drain has yet to finish.
    fn left(&self) -> RemainingWork {
        let may_call = self.host.lease_status().may_act().is_some();
        let connections = self.delivery.connections();
        let batcher = &self.state.lock().batcher;
        let in_flight = batcher.in_flight().map_or(0, |update| update.len());
        RemainingWork {
            connections,
            unsettled: self.ending.lock().len() + batcher.waiting() + in_flight,
            finishing: 0,
            may_call,
            moving: 0,
            capacity: usize::MAX,
        }
    }

    /// Asks whether the process is a member, if it is not one yet or may no longer be one.
    fn ask(&mut self, boot: BootTime, out: &mut Vec<ProcessEffect>) {
        let is_in_doubt = !self.is_member || self.acted_at + DOUBT_AFTER <= boot;
        if is_in_doubt && self.asked_at.is_none_or(|at| at + ASK_INTERVAL <= boot) {
            self.asked_at = Some(boot);
            out.push(ProcessEffect::Ask(Candidate {
                node: self.node,
                disk: self.disk,
                was_member: self.is_member,
            }));
        }
    }

    /// Proposes the next update, or repeats the one in flight if its response is late.
    fn propose(&mut self, run: NodeRun, boot: BootTime, out: &mut Vec<ProcessEffect>) {
        if !self.proposes {
            return;
        }
        let is_overdue = self.proposed_at.is_some_and(|at| at + PROPOSAL_INTERVAL <= boot);
        let batcher = &mut self.state.lock().batcher;
        let update = match batcher.in_flight() {
            Some(update) if is_overdue => Some(update),
            Some(_) => None,
            None => batcher.poll_update(),
        };
        if let Some(update) = update.cloned() {
            self.proposed_at = Some(boot);
            out.push(ProcessEffect::Propose(DirectoryCommand::Update { run, update }));
        }
    }

    /// Calls `$disconnect` for the connections of evicted runs whose successor is `run`.
    fn settle(&mut self, run: NodeRun, out: &mut Vec<ProcessEffect>) {
        let replica = &self.state.lock().replica;
        self.settling.retain(|id| replica.entry(*id).is_some());
        for (id, entry) in replica.orphans() {
            if placement::successor(replica, id, entry.owner) == Some(run)
                // As the standby, this run may continue the connection instead.
                && !(replica.holder(entry) == Some(run) && self.delivery.copies().continues(id))
                && self.settling.insert(id)
            {
                out.push(ProcessEffect::Settle(id));
            }
        }
    }
}
