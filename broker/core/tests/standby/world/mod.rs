//! The cluster: its log, its faults, and what each node does when something happens.

mod faults;
mod messages;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use posthorn_core::cluster::directory::{Applied, Command, Directory, TopicChange};
use posthorn_core::cluster::update_batcher::ChangeNumber;
use posthorn_core::ids::{ConnectionId, DiskId, NodeId, NodeRun};
use posthorn_core::message::publication::{PublicationId, Received};
use posthorn_core::message::topic::TopicId;
use posthorn_core::session::copied_messages::CopiedMessages;
use posthorn_core::session::protection::{Change, Next, Protection};
use posthorn_core::session::resend::{Pushed, ResendBuffer, ResendLimits};

use crate::chance::Chance;
use crate::client::{Client, frame_of};
use crate::network::{Envelope, Message, Network, Record};
use crate::node::{Copy, Node, Owned, Then};

const NODES: usize = 4;
const CONNECTION: ConnectionId = ConnectionId::from_random([7; 16]);
const TOPICS: [TopicId; 2] = [TopicId(1), TopicId(2)];
const LIMITS: ResendLimits = ResendLimits { messages_max: 100_000, bytes_max: usize::MAX };
const FAULTS_END: Duration = Duration::from_secs(20);
const END: Duration = Duration::from_secs(45);
const LEASE: Duration = Duration::from_secs(3);
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
const STANDBY_TIMEOUT: Duration = Duration::from_secs(1);

/// Deliberate mistakes, which the simulation must find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bug {
    /// The owner writes messages that the standby does not have.
    WritesAtOnce,
    /// The standby may take over although messages are on their way only to the owner.
    SkipsFlush,
    /// The standby forgets which published messages the owner has numbered.
    ForgetsReceived,
    /// The owner continues without its standby before the directory says so.
    ContinuesAlone,
    /// The standby confirms records while it takes over.
    ConfirmsWhileTakingOver,
}

impl Bug {
    pub(crate) const ALL: [Bug; 5] = [
        Bug::WritesAtOnce,
        Bug::SkipsFlush,
        Bug::ForgetsReceived,
        Bug::ContinuesAlone,
        Bug::ConfirmsWhileTakingOver,
    ];
}

#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) received: usize,
    pub(crate) handed_over: usize,
    pub(crate) taken_over: usize,
    /// Connections that ended, because too many nodes had failed.
    pub(crate) ended: usize,
    /// Standbys that were removed.
    pub(crate) removed: usize,
}

impl Outcome {
    pub(crate) fn add(&mut self, other: &Outcome) {
        self.received += other.received;
        self.handed_over += other.handed_over;
        self.taken_over += other.taken_over;
        self.ended += other.ended;
        self.removed += other.removed;
    }
}

#[derive(Debug)]
enum Event {
    Arrive(Envelope),
    /// A proposal reaches the leader.
    Propose(NodeRun, Command),
    /// A run learns that its update was committed.
    Committed(NodeRun),
    Apply(NodeRun, usize),
    Publish(usize),
    Fault,
    Evict(NodeRun),
    Restart(usize),
    /// A message for the client's socket with this number.
    Deliver(u64, posthorn_core::connection::message::Message),
    ClientActs,
    /// The standby has not confirmed the record in time.
    Late(NodeRun, NodeRun, u64),
}

pub(crate) struct World {
    chance: Chance,
    start: Instant,
    now: Duration,
    events: BTreeMap<(Duration, u64), Event>,
    scheduled: u64,
    log: Vec<Command>,
    /// The directory with the whole log.
    truth: Directory,
    nodes: Vec<Node>,
    network: Network,
    client: Client,
    /// When the last message for the client arrives.
    client_lane: Duration,
    /// Messages that all nodes have, according to their publishers.
    promised: Vec<PublicationId>,
    /// Whether the owner has failed while it had no standby.
    may_end: bool,
    bug: Option<Bug>,
    is_verbose: bool,
    outcome: Outcome,
}

impl World {
    pub(crate) fn new(seed: u64, bug: Option<Bug>, is_verbose: bool) -> World {
        let run = |index| NodeRun { node: NodeId(index as u32), incarnation: 1 };
        let mut world = World {
            chance: Chance::new(seed),
            start: Instant::now(),
            now: Duration::ZERO,
            events: BTreeMap::new(),
            scheduled: 0,
            log: Vec::new(),
            truth: Directory::default(),
            nodes: (0..NODES).map(|index| Node::new(run(index))).collect(),
            network: Network::default(),
            client: Client::default(),
            client_lane: Duration::ZERO,
            promised: Vec::new(),
            may_end: false,
            bug,
            is_verbose,
            outcome: Outcome::default(),
        };
        (0..NODES).for_each(|index| world.append(join(run(index))));
        world.nodes[0].batcher.on_open(CONNECTION, [].into());
        for topic in TOPICS {
            world.nodes[0].batcher.on_topic(TopicChange { topic, is_added: true });
        }
        let update = world.nodes[0].batcher.poll_update().expect("there are changes").clone();
        world.append(Command::Update { run: run(0), update });
        world.nodes[0].batcher.on_committed();
        for node in &mut world.nodes {
            (node.replica, node.applied) = (world.truth.clone(), world.log.len());
        }
        world.nodes[0].owned = Some(Owned::new(ResendBuffer::default(), Received::default()));
        for index in 0..NODES {
            world.schedule(Duration::from_millis(20), Event::Publish(index));
        }
        world.schedule(Duration::from_millis(1), Event::ClientActs);
        world.schedule(Duration::from_secs(1), Event::Fault);
        world
    }

    pub(crate) fn run(mut self) -> Outcome {
        while let Some(((at, _), event)) = self.events.pop_first()
            && at < END
        {
            self.now = at;
            if self.is_verbose && !matches!(event, Event::Apply(..) | Event::ClientActs) {
                println!("{at:?} {event:?}");
            }
            self.on_event(event);
            let entry = self.truth.entry(CONNECTION).expect("no node removes it");
            if self.truth.holder(entry).is_none() {
                let have_both_failed = entry.standby.is_some();
                assert!(have_both_failed || self.may_end, "the connection ended at {:?}", self.now);
                self.outcome.ended += 1;
                return self.outcome;
            }
        }
        let received: BTreeSet<_> = self.client.received.iter().copied().collect();
        let missing = self.promised.iter().find(|id| !received.contains(id));
        assert_eq!(missing, None, "a message is missing");
        self.outcome.received += received.len();
        self.outcome
    }

    fn instant(&self) -> Instant {
        self.start + self.now
    }

    fn schedule(&mut self, after: Duration, event: Event) {
        self.scheduled += 1;
        self.events.insert((self.now + after, self.scheduled), event);
    }

    fn after(&mut self, longest_ms: u64, event: Event) {
        let after = self.chance.up_to(Duration::from_millis(longest_ms));
        self.schedule(after, event);
    }

    fn index_of(&self, run: NodeRun) -> Option<usize> {
        self.nodes.iter().position(|node| node.run == run && node.is_alive)
    }

    fn send(&mut self, from: NodeRun, to: NodeRun, message: Message) {
        let arrival = self.network.arrival(&mut self.chance, self.now, (from, to));
        self.schedule(arrival - self.now, Event::Arrive(Envelope { from, to, message }));
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Arrive(envelope) => {
                if let Some(index) = self.index_of(envelope.to) {
                    self.on_message(index, envelope.from, envelope.message);
                }
            }
            Event::Propose(run, command) => {
                self.append(command);
                self.after(5, Event::Committed(run));
            }
            Event::Committed(run) => {
                let Some(index) = self.index_of(run) else { return };
                self.nodes[index].batcher.on_committed();
                let committed = self.nodes[index].batcher.committed();
                let is_due = |(change, _): &mut (ChangeNumber, Then)| *change <= committed;
                let due: Vec<_> = self.nodes[index].on_commit.extract_if(.., is_due).collect();
                due.into_iter().for_each(|(_, then)| self.go_on(index, then));
                self.propose(index);
            }
            Event::Apply(run, length) => self.apply(run, length),
            Event::Publish(index) => {
                if self.nodes[index].may_act(self.now) && self.now < FAULTS_END + NODE_TIMEOUT {
                    self.publish(index);
                }
                self.after(100, Event::Publish(index));
            }
            Event::Fault => {
                if self.now < FAULTS_END {
                    self.fail();
                    self.after(4000, Event::Fault);
                }
            }
            Event::Evict(run) => {
                if self.truth.is_current(run) {
                    self.append(Command::Evict { run });
                }
            }
            Event::Restart(index) => self.restart(index),
            Event::Deliver(socket, message) => {
                if self.client.at.is_some() && self.client.socket == socket {
                    self.client.on_message(&message);
                }
            }
            Event::ClientActs => {
                self.client_acts();
                self.after(300, Event::ClientActs);
            }
            Event::Late(owner, standby, record) => {
                let Some(index) = self.index_of(owner) else { return };
                let Some(owned) = &self.nodes[index].owned else { return };
                if owned.protection.standby() == Some(standby)
                    && !owned.protection.is_confirmed(record)
                {
                    self.on_standby_failed(index, standby, None);
                }
            }
        }
    }

    // ---- the log ----

    fn append(&mut self, command: Command) {
        let fenced = match (self.truth.apply(&command), &command) {
            (Applied::Fenced, Command::Update { run, .. }) => self.index_of(*run),
            _ => None,
        };
        self.log.push(command);
        // Its lease has ended before.
        fenced.into_iter().for_each(|index| self.stop(index));
        for index in 0..self.nodes.len() {
            let (run, length) = (self.nodes[index].run, self.log.len());
            self.after(10, Event::Apply(run, length));
        }
    }

    fn apply(&mut self, run: NodeRun, length: usize) {
        let Some(index) = self.index_of(run) else { return };
        if self.now < self.nodes[index].isolated_until {
            let wait = self.nodes[index].isolated_until - self.now;
            return self.schedule(wait, Event::Apply(run, length));
        }
        let node = &mut self.nodes[index];
        while node.applied < length {
            node.replica.apply(&self.log[node.applied]);
            node.applied += 1;
        }
        let applied = node.applied;
        let due: Vec<_> = node.on_apply.extract_if(.., |(length, _)| *length <= applied).collect();
        due.into_iter().for_each(|(_, then)| self.go_on(index, then));
        self.settle(index);
        self.see_evictions(index);
    }

    /// Proposes the changes of a node, one update at a time.
    fn propose(&mut self, index: usize) {
        let (run, wait) = (self.nodes[index].run, self.nodes[index].isolated_until);
        if let Some(update) = self.nodes[index].batcher.poll_update() {
            let command = Command::Update { run, update: update.clone() };
            let delay = self.chance.up_to(Duration::from_millis(5));
            let wait = wait.saturating_sub(self.now) + delay;
            self.schedule(wait, Event::Propose(run, command));
        }
    }

    /// Continues after the replica has everything that is committed now.
    fn synchronize(&mut self, index: usize, then: Then) {
        let length = self.log.len();
        match self.nodes[index].applied >= length {
            true => self.go_on(index, then),
            false => self.nodes[index].on_apply.push((length, then)),
        }
    }

    fn go_on(&mut self, index: usize, then: Then) {
        let run = self.nodes[index].run;
        match then {
            Then::Copied(owner) => self.send(run, owner, Message::Copied),
            Then::Flush(owner, number) => self.send(run, owner, Message::Flushed(number)),
            Then::Named(standby) => {
                if let Some(owned) = &mut self.nodes[index].owned {
                    owned.protection.on_named(standby);
                }
            }
            Then::Removed => self.synchronize(index, Then::SeeRemoved),
            Then::SeeRemoved => {
                let is_owner = self.is_owner(index);
                let Some(owned) = &mut self.nodes[index].owned else { return };
                if is_owner {
                    owned.is_leaving = false;
                    let next = owned.protection.on_removed();
                    return self.perform(index, next);
                }
                owned.protection.on_moved();
                self.nodes[index].owned = None;
                if self.client.at == Some(index) {
                    self.client.at = None;
                }
            }
            Then::TakenOver => self.synchronize(index, Then::SeeTakenOver),
            Then::SeeTakenOver => {
                let is_owner = self.is_owner(index);
                let Some(copy) = self.nodes[index].copy.take() else { return };
                if is_owner {
                    let (messages, received) = copy.messages.take_over(self.instant(), LIMITS);
                    self.nodes[index].owned = Some(Owned::new(messages, received));
                    self.outcome.taken_over += 1;
                    self.may_end = false;
                }
                let answer = match copy.asked {
                    Some(record) if is_owner => Message::TakenOver(record),
                    Some(record) => Message::Refused(record),
                    // The former owner may not know.
                    None => Message::Refused(u64::MAX),
                };
                self.send(run, copy.owner, answer);
            }
        }
    }

    fn client_acts(&mut self) {
        // The owner looks for a standby, unless it has one.
        for index in 0..NODES {
            let owned = self.nodes[index].owned.as_ref();
            if owned.is_some_and(|owned| owned.protection.is_alone()) {
                self.protect(index);
            }
        }
        if let Some(index) = self.client.at {
            let last = self.client.last;
            if let Some(owned) = &mut self.nodes[index].owned {
                owned.messages.on_acknowledged(last);
                self.send_record(index, Record::Acknowledged(last));
            }
            if self.now < FAULTS_END && self.chance.one_in(10) {
                self.client.at = None;
            }
            return;
        }
        let index = self.chance.below(NODES as u64) as usize;
        if !self.nodes[index].may_act(self.now) {
            return;
        }
        let node = &self.nodes[index];
        let Some(entry) = node.replica.entry(CONNECTION) else { return };
        let (run, standby) = (node.run, entry.standby);
        let holder = node.replica.holder(entry).and_then(|holder| self.index_of(holder));
        let is_slow = self.now < FAULTS_END && self.chance.one_in(10);
        let at = holder.filter(|at| self.nodes[*at].may_act(self.now) && !is_slow);
        let at = at.filter(|at| self.nodes[*at].owned.as_ref().is_some_and(|one| !one.is_leaving));
        let Some(at) = at else {
            return standby.into_iter().for_each(|to| self.send(run, to, Message::TakeOver));
        };
        self.client.at = Some(at);
        self.client.socket += 1;
        let (now, owned) = (self.instant(), self.nodes[at].owned.as_mut());
        let missed = owned.map(|owned| {
            owned
                .messages
                .resend(now, owned.written)
                .map(|(number, frame)| frame.numbered(number))
                .collect()
        });
        let missed: Vec<_> = missed.unwrap_or_default();
        missed.into_iter().for_each(|message| self.deliver(message));
    }

    // ---- faults ----
}

fn join(run: NodeRun) -> Command {
    let disk = DiskId(run.node.0.into());
    Command::Join { run, disk, fabric_address: "a:1".into() }
}
