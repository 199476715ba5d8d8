//! The simulated machines, and the steps of a scenario.
//!
//! A scenario first has random faults and calls. Then it becomes *calm*: both end, the cluster
//! settles, and the final checks run. Time advances in *steps*. In each step, every part of the
//! world gets a *turn*.
//!
//! A machine is identified by its index, which is also its node's ID. Each process that starts gets
//! a new number, its *life*. The other modules add their own methods to [`World`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use posthorn_cluster::directory::{Applied, Directory, DirectoryCommand, VERSION_7, VERSION_MIN};
use posthorn_cluster::leases::liveness::BootTime;
use posthorn_delivery::{ClusterSizes, SLICE};
use posthorn_types::close::CloseCause;
use posthorn_types::connect_outcome::ConnectOutcome;
use posthorn_types::ids::{ConnectionId, DiskId, NodeId, NodeRun};
use posthorn_types::message::outcome::{DeliverError, Reached};

use crate::arrivals::Arrivals;
use crate::backends::{Call, CallId};
use crate::chance::Chance;
use crate::chase::Chase;
use crate::clients::Client;
use crate::coverage::{Coverage, Happened};
use crate::endings::ShopOrder;
use crate::events::ClientEvents;
use crate::fabric::SimulatedFabric;
use crate::govern::Leader;
use crate::handshakes::Visitor;
use crate::histories::HistoryChecks;
use crate::late_publishes::LatePublishes;
use crate::memberships::Memberships;
use crate::network::Packet;
use crate::process::{ProcessEffect, SimulatedProcess};
use crate::raft::RaftModel;
use crate::relays::RelayedClient;
use crate::slowness::SlowPart;
use crate::values::ValueChecks;

/// How long a leader that is cut off may still consider itself the leader. No other leader is
/// elected before that.
const ELECTION: Duration = Duration::from_millis(500);
/// The virtual time that one step takes.
pub(crate) const STEP: Duration = Duration::from_millis(20);
/// The longest usual delay of a packet.
pub(crate) const DELAY_MAX: Duration = Duration::from_millis(150);
/// The number of steps with faults, unless the scenario is gentle.
const STEPS: u64 = 1200;
/// The number of calm steps before the final checks. That is several times the sum of the leader's
/// node timeout, the longest delay and a few calls, because one change of the membership may have
/// to wait for another.
const SETTLING_STEPS: u64 = 1500;
/// The most steps until all counters must be back at zero. That is longer than a copy is kept that
/// nobody needs.
const RESTING_STEPS: u64 = 2000;
/// Maximum number of log entries that a disk receives per step.
const CAUGHT_UP_MAX: usize = 40;

/// One simulated cluster with its clients and backends, and the state of all checks.
pub(crate) struct World {
    pub(crate) chance: Chance,
    /// The instant that stands for the beginning of the scenario.
    pub(crate) start: Instant,
    /// The virtual time since `start`.
    pub(crate) now: Duration,
    pub(crate) machines: Vec<Machine>,
    /// The number of processes that have started so far.
    pub(crate) lives: u64,
    pub(crate) voters_max: usize,
    pub(crate) raft: RaftModel,
    pub(crate) leader: Option<Leader>,
    /// The number of elections so far.
    terms: u64,
    /// The member to elect next, if possible.
    pub(crate) successor: Option<DiskId>,
    /// The directory after all committed commands.
    pub(crate) truth: Directory,
    /// The runs whose beats a leader has rejected, or that have given up because their replica was
    /// behind.
    pub(crate) rejected: BTreeSet<NodeRun>,
    /// Whether an operator has asked for the last dismissal of each node, if the directory could
    /// record that.
    pub(crate) dismissals: BTreeMap<NodeId, bool>,
    /// The clients whose socket is at another node than their connection.
    pub(crate) relays: BTreeMap<ConnectionId, RelayedClient>,
    pub(crate) chase: Option<Chase>,
    /// Packets in flight, by arrival time.
    pub(crate) network: BTreeMap<(Duration, u64), Packet>,
    /// The number of packets so far, which orders those with the same arrival time.
    pub(crate) packets: u64,
    /// The calls of `$connect` and `$disconnect` that the backend has got.
    pub(crate) backend: BTreeMap<ConnectionId, BackendCalls>,
    pub(crate) events: ClientEvents,
    pub(crate) fabric: SimulatedFabric,
    /// The clients, from their status 101 until the directory has no entry for them.
    pub(crate) clients: BTreeMap<ConnectionId, Client>,
    /// All calls of backends so far. A call's ID is its index.
    pub(crate) calls: Vec<Call>,
    /// Outcomes of calls that the backends have not looked at yet.
    pub(crate) outcomes: Arc<Mutex<Vec<(CallId, Result<Reached, DeliverError>)>>>,
    /// The groups that connections were certain to be in at some time.
    pub(crate) joined: BTreeSet<(ConnectionId, Arc<str>)>,
    pub(crate) histories: HistoryChecks,
    pub(crate) arrivals: Arrivals,
    pub(crate) values: ValueChecks,
    pub(crate) late_publishes: LatePublishes,
    pub(crate) memberships: Memberships,
    pub(crate) visitors: BTreeMap<ConnectionId, Visitor>,
    pub(crate) orders: Vec<ShopOrder>,
    /// Whether `trace` prints.
    is_shown: bool,
    /// A number from 1 to 6 that divides the frequency of faults.
    pub(crate) fault_divisor: u64,
    /// Whether only one node fails at a time, and the members stay. Then connections live longer,
    /// and move often.
    pub(crate) is_gentle: bool,
    /// The number of connections that one turn of a node visits. With small slices, a few
    /// connections are treated like those of a large node.
    pub(crate) slice: usize,
    /// The sizes beyond which a cluster works differently. With low ones, a few nodes work like a
    /// large cluster.
    pub(crate) sizes: ClusterSizes,
    /// The machine that is slow, its slow part, and until when.
    pub(crate) slow: Option<(usize, SlowPart, Duration)>,
    /// The machine whose process stands still, and until when.
    pub(crate) stall: Option<(usize, Duration)>,
    /// Whether one machine lacks the histories of orders in its settings (see `endings`).
    pub(crate) has_differing_settings: bool,
    /// Whether random faults and new calls are turned off.
    pub(crate) is_calm: bool,
    pub(crate) coverage: Coverage,
}

/// A machine, which outlasts its processes.
pub(crate) struct Machine {
    /// The rate of its clock, in thousandths.
    rate: u64,
    /// The value of its clock at the start.
    offset: Duration,
    /// `None` before the machine first starts, and after its disk was lost.
    pub(crate) disk: Option<Disk>,
    pub(crate) process: Option<SimulatedProcess>,
    /// Since when the machine is cut off from all others.
    pub(crate) cut_at: Option<Duration>,
    /// Whether the operator wants this machine to be a member.
    pub(crate) is_wanted: bool,
}

/// A node's data directory.
#[derive(Clone, Copy)]
pub(crate) struct Disk {
    pub(crate) id: DiskId,
    /// The number of the last run that was recorded there.
    pub(crate) incarnation: Option<u32>,
}

/// The calls that the backend has got for one connection.
#[derive(Default)]
pub(crate) struct BackendCalls {
    /// Its response to `$connect`.
    pub(crate) verdict: Option<ConnectOutcome>,
    pub(crate) disconnects: u32,
    /// The run that called `$connect`.
    pub(crate) by: Option<NodeRun>,
}

impl World {
    /// Creates the scenario of a seed. Odd seeds are gentle. If `is_shown`, it prints its trace.
    pub(crate) fn new(seed: u64, is_shown: bool) -> World {
        let mut chance = Chance::new(seed);
        let is_gentle = seed % 2 == 1;
        let size = if is_gentle {
            3 + chance.below(2) as usize
        } else {
            [1, 3, 3, 5][chance.below(4) as usize]
        };
        // The spare machines may join later.
        let spares = if is_gentle { 0 } else { 2 };
        let machines = (0..size + spares).map(|index| Machine {
            // The fastest clock is 1.4 times as fast as the slowest. The limit is node_timeout /
            // lease.
            rate: 850 + chance.below(341),
            offset: Duration::from_secs(chance.below(1000)),
            disk: None,
            process: None,
            cut_at: None,
            is_wanted: index < size,
        });

        let mut world = World {
            machines: machines.collect(),
            voters_max: if is_gentle { 3 } else { [1, 3, 5][chance.below(3) as usize] },
            is_gentle,
            fault_divisor: 1 + chance.below(6),
            chance,
            start: Instant::now(),
            now: Duration::ZERO,
            lives: 0,
            raft: RaftModel::default(),
            leader: None,
            terms: 0,
            successor: None,
            truth: Directory::default(),
            rejected: BTreeSet::new(),
            dismissals: BTreeMap::new(),
            relays: BTreeMap::new(),
            chase: None,
            network: BTreeMap::new(),
            packets: 0,
            backend: BTreeMap::new(),
            events: ClientEvents::default(),
            fabric: SimulatedFabric::default(),
            clients: BTreeMap::new(),
            calls: Vec::new(),
            outcomes: Arc::default(),
            joined: BTreeSet::new(),
            histories: HistoryChecks::default(),
            arrivals: Arrivals::default(),
            values: ValueChecks::default(),
            late_publishes: LatePublishes::default(),
            memberships: Memberships::new(),
            visitors: BTreeMap::new(),
            orders: Vec::new(),
            is_shown,
            slice: [SLICE, 2, 5][(seed % 3) as usize],
            sizes: match (seed % 5) as usize {
                runs @ 2.. => ClusterSizes { notified_runs_max: runs - 1, asked_runs_max: runs },
                _ => ClusterSizes::default(),
            },
            slow: None,
            stall: None,
            has_differing_settings: seed % 7 < 3,
            is_calm: false,
            coverage: Coverage::default(),
        };

        let mut initial = BTreeMap::new();
        for index in 0..size {
            let disk = world.new_disk();
            world.machines[index].disk = Some(disk);
            initial.insert(disk.id, NodeId(index as u32));
        }
        world.raft.form(initial);
        world
    }

    /// Runs the whole scenario, and returns which events it has contained.
    pub(crate) fn run(mut self) -> Coverage {
        // Without changes of the members, the cluster settles sooner.
        let (steps, settling_steps) =
            if self.is_gentle { (SETTLING_STEPS * 2, STEPS / 2) } else { (STEPS, SETTLING_STEPS) };
        for _ in 0..steps {
            self.step();
        }

        self.calm_down();
        for _ in 0..settling_steps {
            self.step();
        }
        // A removal may have waited for a long drain, so that its node has only just stopped.
        let has_stopped = |run: NodeRun| self.machines[run.node.0 as usize].process.is_none();
        if self.truth.current_runs().any(|(run, _)| has_stopped(run)) {
            for _ in 0..settling_steps {
                self.step();
            }
        }

        self.assert_linked();
        self.assert_slow_standbys_stay();
        self.crash_at_last_message();
        // After the commit of a swap, no node has the connection for a moment.
        for _ in 0..STEPS {
            if self.relays.values().any(RelayedClient::is_swapping) {
                self.step();
            }
        }

        self.assert_settled();
        self.assert_events_acknowledged();
        self.assert_removals_notified();
        self.assert_orders_settled();
        self.assert_histories_read();
        self.assert_values_current();
        self.assert_watches_agree();
        self.assert_visitors_connect();
        self.chase_without_faults();

        for _ in 0..RESTING_STEPS {
            // Close in each step, because a connection may be moving.
            self.close_all();
            self.step();
            if self.leftovers().is_empty() {
                break;
            }
        }
        assert_eq!(self.leftovers(), [""; 0], "counters are not back at zero");
        self.coverage
    }

    /// Ends all faults.
    pub(crate) fn calm_down(&mut self) {
        self.is_calm = true;
        for machine in &mut self.machines {
            machine.cut_at = None;
            let Some(process) = &mut machine.process else { continue };
            for task in process.connections.values_mut() {
                task.is_stalled = false;
            }
        }
        if !self.machines.iter().any(|machine| machine.is_wanted) {
            self.machines[0].is_wanted = true;
        }
    }

    fn close_all(&mut self) {
        for handle in self.processes().flat_map(|process| process.delivery.registry().iter()) {
            _ = handle.close(CloseCause::Expired);
        }
    }

    /// Prints a line with the virtual time, if the scenario is shown.
    pub(crate) fn trace(&self, what: fmt::Arguments<'_>) {
        if self.is_shown {
            println!("{:7.2} {what}", self.now.as_secs_f64());
        }
    }

    /// Advances the time by one step for the nodes, the network and the clients, without the calls
    /// of backends.
    pub(crate) fn step_nodes(&mut self) {
        self.now += STEP;
        for index in 0..self.machines.len() {
            if let Some(process) = &self.machines[index].process {
                process.update_host(self.boot(index), self.start + self.now);
            }
            self.disturb(index);
        }
        self.cut_link();
        self.slow_standby();
        self.turn_slowness();
        self.turn_links();

        self.disturb_leader();
        self.elect();
        self.deliver();
        self.govern();
        // The protocol version rises early in the scenario, as when an operator ends a hold.
        if self.truth.version() < VERSION_7 && self.is_governed() && self.chance.one_in(50) {
            self.commit(DirectoryCommand::Raise { version: VERSION_7 });
        }
        self.operate();

        for index in 0..self.machines.len() {
            if self.waits_for(index, SlowPart::Processor) || self.is_stalled(index) {
                continue;
            }
            if !self.waits_for(index, SlowPart::Disk) && !self.waits_for(index, SlowPart::HungDisk)
            {
                self.replicate(index);
            }
            self.pass_barriers(index);
            self.turn(index);
        }

        self.carry_requests();
        self.turn_relays();
        self.turn_clients();
    }

    /// Advances the whole world by one step, and checks the invariants.
    pub(crate) fn step(&mut self) {
        self.step_nodes();
        self.turn_events();
        self.turn_backends();
        self.turn_memberships();
        self.turn_histories();
        self.turn_arrivals();
        self.turn_values();
        self.turn_late_publishes();
        self.turn_visitors();
        self.turn_orders();
        self.turn_watches();
        self.turn_chase();
        self.assert_promises();
    }

    /// Ends the leader's term if it is drained or has lost its quorum. Without a leader, a member
    /// that a quorum votes for may be elected.
    fn elect(&mut self) {
        let reached = self.reachable_disks();
        let has_quorum = self.raft.has_quorum(&reached);
        if let Some(leader) = &self.leader {
            let machine = &self.machines[leader.machine];
            let process = machine.process.as_ref().filter(|process| process.life == leader.life);
            let cut_for = machine.cut_at.map(|at| self.now - at);
            let is_followed = cut_for.is_none_or(|cut_for| cut_for < ELECTION) && has_quorum;
            let others = self.raft.voters.iter().flatten().filter(|voter| **voter != leader.disk);
            let successor = others.copied().find(|voter| reached.contains(voter));
            match process {
                Some(process) if is_followed && process.is_closing() && successor.is_some() => {
                    self.hand_over(successor);
                }
                Some(_) if is_followed => return,
                Some(_) | None => self.leader = None,
            }
        }

        let is_time = self.is_calm || self.successor.is_some() || self.chance.one_in(15);
        if !has_quorum || !is_time {
            return;
        }
        let successor = self.successor.take();
        let Some(disk) = self.raft.elect(&reached, successor, &mut self.chance) else { return };
        let holds = |machine: &Machine| machine.disk.is_some_and(|held| held.id == disk);
        let Some(machine) = self.machines.iter().position(holds) else { return };
        let life = self.machines[machine].process.as_ref().map_or(0, |process| process.life);
        self.terms += 1;
        self.leader = Some(self.new_leader(self.terms, machine, life, disk));
        self.coverage.count(Happened::Elected);
        // The first leader sets the lowest supported protocol version, before any run joins.
        if self.raft.log.is_empty() {
            self.commit(DirectoryCommand::Raise { version: VERSION_MIN });
        }
    }

    /// The data directories of all machines that can reach each other.
    pub(crate) fn reachable_disks(&self) -> BTreeSet<DiskId> {
        let is_reached = |machine: &&Machine| machine.process.is_some() && machine.cut_at.is_none();
        let machines = self.machines.iter().filter(is_reached);
        machines.filter_map(|machine| machine.disk.map(|disk| disk.id)).collect()
    }

    /// Whether the node is a member, with any data directory.
    pub(crate) fn is_member(&self, index: usize) -> bool {
        self.raft.members.values().any(|node| *node == NodeId(index as u32))
    }

    /// Appends a command to the log, and applies it to `truth`. Checks that the command of an
    /// evicted run has no effect.
    pub(crate) fn commit(&mut self, command: DirectoryCommand) -> Applied {
        let is_fenced = match &command {
            DirectoryCommand::Update { run, .. }
            | DirectoryCommand::Evict { run }
            | DirectoryCommand::ChangeDeployments { run, .. }
            | DirectoryCommand::ChangeBans { run, .. } => !self.truth.is_current(*run),
            DirectoryCommand::Join { .. }
            | DirectoryCommand::Raise { .. }
            | DirectoryCommand::Dismiss { .. } => false,
        };
        let before = if is_fenced { Some(self.truth.clone()) } else { None };
        self.histories.before_commit(&self.truth, &command);

        let is_large =
            |directory: &Directory| directory.current_runs().count() > self.sizes.asked_runs_max;
        let was_large = is_large(&self.truth);
        let applied = self.truth.apply(&command);
        if was_large != is_large(&self.truth) {
            self.coverage.count(if was_large {
                Happened::BecameSmall
            } else {
                Happened::GrewLarge
            });
        }
        if let Some(before) = before {
            assert_eq!(applied, Applied::Fenced, "{command:?}");
            assert_eq!(
                self.truth, before,
                "a command of an evicted run changed the directory: {command:?}"
            );
        }

        self.trace(format_args!("{applied:?}: {command:?}"));
        self.raft.log.push(command);
        self.raft.acknowledge(&self.reachable_disks(), &mut self.chance);
        match applied {
            Applied::Repeated => self.coverage.count(Happened::Repeated),
            Applied::Fenced => self.coverage.count(Happened::Fenced),
            _ => (),
        }
        applied
    }

    /// Lets a machine's disk and replica catch up with the log, up to a random distance.
    fn replicate(&mut self, index: usize) {
        let behind = if self.is_calm { 0 } else { self.chance.below(6) as usize };
        let machine = &mut self.machines[index];
        let (Some(process), None) = (&mut machine.process, machine.cut_at) else { return };
        if !self.raft.members.contains_key(&process.disk) {
            return;
        }

        let log = self.raft.disks.entry(process.disk).or_default();
        let committed = self.raft.log.len();
        *log = (*log).max(committed.saturating_sub(behind).min(*log + CAUGHT_UP_MAX));
        let known = committed.saturating_sub(behind).min(*log);
        while process.applied < known {
            process.state.lock().replica.apply(&self.raft.log[process.applied]);
            process.applied += 1;
        }
    }

    /// Gives the process of a machine its turn.
    fn turn(&mut self, index: usize) {
        let boot = self.boot(index);
        let now = self.start + self.now;
        if let Some(process) = &mut self.machines[index].process {
            let effects = process.turn(boot, now, &mut self.chance);
            self.perform_effects(index, effects);
        }
    }

    /// Performs the effects of a machine's process, until that stops.
    pub(crate) fn perform_effects(&mut self, index: usize, effects: Vec<ProcessEffect>) {
        for effect in effects {
            let Some(life) = self.machines[index].process.as_ref().map(|process| process.life)
            else {
                return;
            };
            match effect {
                ProcessEffect::Persist { incarnation } => {
                    if let Some(disk) = &mut self.machines[index].disk {
                        disk.incarnation = Some(incarnation);
                    }
                    let boot = self.boot(index);
                    if let Some(process) = &mut self.machines[index].process {
                        process.run_lifecycle.on_persisted(boot);
                    }
                }
                ProcessEffect::Propose(command) => {
                    self.send(index, Packet::Proposal { from: index, life, command });
                }
                ProcessEffect::Beat { run, sent_at } => {
                    self.send(index, Packet::Beat { from: index, life, run, sent_at });
                }
                ProcessEffect::Ask(candidate) => {
                    self.send(index, Packet::MembershipRequest { from: index, life, candidate });
                }
                ProcessEffect::CallConnect(id) => {
                    let boot = self.boot(index);
                    let by = self.process(index, life).and_then(|process| process.may_act(boot));
                    let called = self.backend.entry(id).or_default();
                    assert_eq!(
                        called.disconnects, 0,
                        "{id}: $connect was called after $disconnect"
                    );
                    called.by = by;
                    self.deliver_after_delay(Packet::ConnectResponse { to: index, life, id });
                }
                ProcessEffect::CallDisconnect(id) => self.call_disconnect(index, life, id),
                ProcessEffect::Settle(id) => {
                    self.assert_not_served(id);
                    self.assert_not_lost(id);
                    self.coverage.count(Happened::SuccessorCalled);
                    self.call_disconnect(index, life, id);
                }
                ProcessEffect::Opened(id) => {
                    self.coverage.count(Happened::Opened);
                    self.clients.entry(id).or_default().at = Some((index, life));
                    self.on_visitor_opened(id);
                }
                ProcessEffect::Write { id, messages, ping } => {
                    self.events.on_written(id, &messages);
                    self.write(id, (index, life), messages, ping);
                }
                ProcessEffect::Happened(happened) => self.coverage.count(happened),
                ProcessEffect::Fenced(run) => self.assert_given_up(run),
                ProcessEffect::Ended(id) => {
                    self.clients.entry(id).and_modify(|client| client.has_ended = true);
                }
                ProcessEffect::AllSent { id, code } => {
                    self.assert_all_sent(id, (index, life), code);
                }
                // Some clients never respond to a Close frame.
                ProcessEffect::SendClose(_) if self.chance.one_in(8) => (),
                ProcessEffect::SendClose(id) => {
                    self.deliver_after_delay(Packet::Left { to: index, life, id });
                }
                ProcessEffect::Drained { run, left } => {
                    self.assert_drained(run, left);
                    self.crash(index);
                }
                ProcessEffect::End => {
                    self.coverage.count(Happened::Outside);
                    self.crash(index);
                }
            }
        }
    }

    fn call_disconnect(&mut self, index: usize, life: u64, id: ConnectionId) {
        self.backend.entry(id).or_default().disconnects += 1;
        self.clients
            .entry(id)
            .and_modify(|client| client.death_cause = Some("had its $disconnect".into()));
        self.deliver_after_delay(Packet::Disconnected { to: index, life, id });
    }

    /// Whether a machine can reach a leader that can commit.
    pub(crate) fn reaches_leader(&self, from: usize) -> bool {
        let is_up = |leader: &Leader| self.machines[leader.machine].cut_at.is_none();
        let reaches = self.machines[from].cut_at.is_none();
        let has_quorum = self.raft.has_quorum(&self.reachable_disks());
        has_quorum && self.leader.as_ref().is_some_and(|leader| is_up(leader) && reaches)
    }

    pub(crate) fn is_leader(&self, node: usize) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.machine == node)
    }

    /// Returns the process of a machine, if it still is the one with this life.
    pub(crate) fn process(&mut self, index: usize, life: u64) -> Option<&mut SimulatedProcess> {
        self.machines[index].process.as_mut().filter(|process| process.life == life)
    }

    /// The time on a machine's own clock.
    pub(crate) fn boot(&self, index: usize) -> BootTime {
        let machine = &self.machines[index];
        BootTime(machine.offset + self.now * machine.rate as u32 / 1000)
    }
}
