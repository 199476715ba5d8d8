//! Connections for which this node is the standby. It takes them over when their owner fails or asks for it.
//!
//! A copy is a member of the connection's topics, so that the directory names this node for them, and messages for the
//! topics arrive here, too. It does nothing else until this node has taken the connection over.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use posthorn_core::connection::CloseCause;
use posthorn_core::gateway::event::connection_info::ConnectionInfo;
use posthorn_core::ids::{ConnectionId, NodeRun};
use posthorn_core::message::topic::Audience;
use tokio::sync::{mpsc, watch};
use tracing::info;

use crate::consensus::Consensus;
use crate::exchange::copying::CopiedState;
use crate::exchange::members::Members;
use crate::exchange::outboxes::Outboxes;
use crate::exchange::records::{CopyRecord, Numbered, Record, Refused};
use crate::exchange::registry::{ConnectionHandle, ConnectionRegistry};
use crate::stages::Stages;
use crate::telemetry::Metrics;

/// How long a copy is kept that the directory does not name.
const UNNAMED_MAX: Duration = Duration::from_secs(30);
/// An owner that fails may have sent more events than its standby knows. Their numbers are skipped.
const UNKNOWN_EVENTS_MAX: u64 = 1 << 32;
/// How often to look for copies to take over or to drop, in addition to each time a run joins or leaves.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Copies {
    registry: Arc<ConnectionRegistry>,
    members: Arc<Members>,
    consensus: Consensus,
    outboxes: Arc<Outboxes>,
    metrics: Arc<Metrics>,
    by_id: Mutex<HashMap<ConnectionId, Copy>>,
    /// Number of connections that this node has taken over so far. Locked while a copy becomes a connection.
    takeovers: Mutex<u64>,
    /// Connections that this node has taken over. Bounded by the number of copies.
    taken_over: mpsc::UnboundedSender<Arc<ConnectionHandle>>,
}

struct Copy {
    handle: Arc<ConnectionHandle>,
    owner: NodeRun,
    since: Instant,
    /// The owner has sent everything, including the number of its last event.
    is_handed_over: bool,
    /// Set once this node takes the connection over. The value is whether it has succeeded.
    outcome: Option<watch::Receiver<Option<bool>>>,
}

/// The result of a record.
enum Applied {
    Done,
    /// The future resolves to whether it is done.
    Later(BoxFuture<'static, bool>),
    Refused,
}

impl Copies {
    pub(super) fn new(
        registry: &Arc<ConnectionRegistry>,
        members: &Arc<Members>,
        consensus: &Consensus,
        outboxes: &Arc<Outboxes>,
        metrics: &Arc<Metrics>,
    ) -> (Arc<Copies>, mpsc::UnboundedReceiver<Arc<ConnectionHandle>>) {
        let (taken_over, receiver) = mpsc::unbounded_channel();
        let copies = Copies {
            registry: registry.clone(),
            members: members.clone(),
            consensus: consensus.clone(),
            outboxes: outboxes.clone(),
            metrics: metrics.clone(),
            by_id: Mutex::default(),
            takeovers: Mutex::default(),
            taken_over,
        };
        (Arc::new(copies), receiver)
    }

    pub(super) fn has(&self, id: ConnectionId) -> bool {
        self.by_id.lock().contains_key(&id)
    }

    pub(super) fn get(&self, id: ConnectionId) -> Option<Arc<ConnectionHandle>> {
        self.by_id.lock().get(&id).map(|copy| copy.handle.clone())
    }

    /// Whether this node has a copy, or has taken the connection over.
    pub(super) fn continues(&self, id: ConnectionId) -> bool {
        // In this order, because the connection is registered before its copy is removed.
        self.has(id) || self.registry.get(id).is_some()
    }

    /// Applies records of another node. `stages` is absent if this node accepts no new copies.
    pub(super) fn on_records(
        self: &Arc<Copies>,
        stages: Option<&Stages>,
        (owner, records): (NodeRun, Vec<Numbered>),
        respond: impl FnOnce(Refused) + Send + 'static,
    ) {
        let (mut refused, mut later) = (Refused::new(), Vec::new());
        for Numbered { connection, number, record } in self.charged(records) {
            if refused.iter().any(|(other, _)| *other == connection) {
                continue;
            }
            match self.apply(stages, owner, (connection, number), record) {
                Applied::Done => (),
                Applied::Later(done) => later.push(async move { (connection, number, done.await) }),
                Applied::Refused => refused.push((connection, number)),
            }
        }
        if later.is_empty() {
            return respond(refused);
        }
        tokio::spawn(async {
            let done = join_all(later).await.into_iter();
            let failed = done.filter(|(.., is_done)| !is_done).map(|(id, number, _)| (id, number));
            refused.extend(failed);
            respond(refused);
        });
    }

    /// Counts the payloads of messages. Those that follow each other may share one.
    fn charged(&self, mut records: Vec<Numbered>) -> Vec<Numbered> {
        let mut last = None;
        for Numbered { record, .. } in &mut records {
            let Record::Message(message) = record else { continue };
            let payload = message.frame.message().payload.as_ptr_range();
            last.take_if(|(other, _)| *other != payload);
            let charged = || (payload, self.outboxes.charge(&message.frame));
            message.frame = last.get_or_insert_with(charged).1.clone();
        }
        records
    }

    fn apply(
        self: &Arc<Copies>,
        stages: Option<&Stages>,
        owner: NodeRun,
        (id, number): (ConnectionId, u64),
        record: Record,
    ) -> Applied {
        if let Record::Copy(copy) = record {
            return self.begin(stages, owner, id, (number, &copy)).unwrap_or(Applied::Refused);
        }
        let handle = match self.by_id.lock().get(&id) {
            Some(copy) if copy.owner == owner && copy.outcome.is_none() => copy.handle.clone(),
            Some(_) | None => return Applied::Refused,
        };
        let mut state = handle.state.lock();
        if !state.accept_record(number) {
            return Applied::Refused;
        }
        match record {
            Record::Copy(_) => (),
            Record::Message(message) => {
                state.on_numbered(Instant::now(), &self.outboxes, *message);
            }
            Record::Acknowledged(number) => state.on_acknowledged_at_owner(&self.outboxes, number),
            Record::Succeeded(ack_id) => {
                drop(state);
                handle.hub.iter().for_each(|hub| hub.acks.lock().on_succeeded(ack_id));
            }
            Record::State(changed) => {
                drop(state);
                let Ok(changed) = serde_json::from_slice(&changed) else { return Applied::Refused };
                return Applied::Later(self.change(&handle, &changed));
            }
            Record::HandOver => {
                drop(state);
                self.by_id.lock().entry(id).and_modify(|copy| copy.is_handed_over = true);
                let copies = self.clone();
                return Applied::Later(Box::pin(async move { copies.take_over(id).await }));
            }
            Record::End => {
                drop(state);
                self.remove(id);
                self.discard(&handle);
            }
        }
        Applied::Done
    }

    /// `None` if this node cannot hold the copy.
    fn begin(
        &self,
        stages: Option<&Stages>,
        owner: NodeRun,
        id: ConnectionId,
        (record, copy): (u64, &CopyRecord),
    ) -> Option<Applied> {
        let run = self.consensus.may_act()?;
        let info = ConnectionInfo::decode(id, &copy.context).ok()?;
        let metrics = stages?.of(&info)?.metrics.clone();
        // If it has the connection, this node has not noticed yet that it lost it.
        if self.registry.get(id).is_some() || self.outboxes.are_full() {
            return None;
        }
        let outboxes = self.outboxes.clone();
        let (handle, state) =
            ConnectionHandle::of_copy((info, run), (record, copy), metrics, outboxes)?;
        let handle = Arc::new(handle);
        let (since, outcome) = (Instant::now(), None);
        let copy = Copy { handle: handle.clone(), owner, since, is_handed_over: false, outcome };
        let mut by_id = self.by_id.lock();
        if by_id.get(&id).is_some_and(|other| other.outcome.is_some()) {
            return None;
        }
        if let Some(former) = by_id.insert(id, copy) {
            self.members.leave_all(&former.handle);
        }
        self.metrics.edge.copies.set(by_id.len() as f64);
        drop(by_id);
        let user = handle.user_id().map(|user| Audience::User(user.into()));
        let groups = state.groups.into_iter().map(Audience::Group);
        let joins = [Audience::Everyone].into_iter().chain(user).chain(groups);
        let joins: Vec<_> =
            joins.map(|audience| self.members.join(&handle, handle.topic(audience))).collect();
        Some(Applied::Later(Box::pin(async {
            join_all(joins).await.into_iter().all(|joined| joined.is_ok())
        })))
    }

    fn change(
        &self,
        handle: &Arc<ConnectionHandle>,
        changed: &CopiedState,
    ) -> BoxFuture<'static, bool> {
        let before: BTreeSet<_> = handle.groups.lock().names().clone();
        let topic = |group: &Arc<str>| handle.topic(Audience::Group(group.clone()));
        for group in before.difference(&changed.groups) {
            self.members.leave(handle, &topic(group));
        }
        let joined = changed.groups.difference(&before);
        let joins: Vec<_> = joined.map(|group| self.members.join(handle, topic(group))).collect();
        handle.apply_state(changed);
        Box::pin(async { join_all(joins).await.into_iter().all(|joined| joined.is_ok()) })
    }

    /// Takes a connection over. From now on, its owner can accept nothing for it. Returns whether this node has it then.
    pub(super) async fn take_over(self: &Arc<Copies>, id: ConnectionId) -> bool {
        let mut outcome = {
            let mut by_id = self.by_id.lock();
            let Some(copy) = by_id.get_mut(&id) else { return self.registry.get(id).is_some() };
            match &copy.outcome {
                Some(outcome) => outcome.clone(),
                None => {
                    let (sender, outcome) = watch::channel(None);
                    copy.outcome = Some(outcome.clone());
                    let (copies, handle) = (self.clone(), copy.handle.clone());
                    let task = async move {
                        let is_owner = copies.become_owner(&handle).await;
                        copies.finish(&handle, is_owner);
                        sender.send_replace(Some(is_owner));
                    };
                    tokio::spawn(task);
                    outcome
                }
            }
        };
        let ended = outcome.wait_for(Option::is_some).await;
        ended.is_ok_and(|outcome| *outcome == Some(true))
    }

    pub(super) fn takeovers(&self) -> u64 {
        *self.takeovers.lock()
    }

    /// Waits until this node has those of these connections that it is taking over, or whose owner was evicted.
    pub(super) async fn finish_takeovers(self: &Arc<Copies>, mut ids: Vec<ConnectionId>) {
        let current: BTreeSet<_> = self
            .consensus
            .replica()
            .read(|directory| directory.current_runs().map(|(run, _)| run).collect());
        let is_moving = |copy: &Copy| copy.outcome.is_some() || !current.contains(&copy.owner);
        ids.retain(|id| self.by_id.lock().get(id).is_some_and(is_moving));
        join_all(ids.into_iter().map(|id| self.take_over(id))).await;
    }

    /// Returns false if the owner has named another standby before, or if this run is over.
    async fn become_owner(&self, handle: &ConnectionHandle) -> bool {
        let (id, run) = (handle.info.connection, handle.owner);
        let registrar = self.consensus.registrar();
        if !registrar.committed(run, registrar.take_over(run, id)).await {
            return false;
        }
        self.consensus.owns(run, id).await
    }

    fn finish(&self, handle: &Arc<ConnectionHandle>, is_owner: bool) {
        let id = handle.info.connection;
        if is_owner {
            if !self.by_id.lock().get(&id).is_some_and(|copy| copy.is_handed_over) {
                handle.events.fetch_add(UNKNOWN_EVENTS_MAX, Ordering::Relaxed);
            }
            let mut takeovers = self.takeovers.lock();
            *takeovers += 1;
            handle.take_over(*takeovers);
            drop(takeovers);
            self.registry.insert(handle.clone());
            if self.consensus.lease().run() != Some(handle.owner) {
                // The run has ended meanwhile, and its other connections may have been closed already. An error
                // means that this one is closing, too.
                let _ = handle.close(CloseCause::Fenced);
            }
            self.members.on_opened(handle);
            // The receiver lives as long as the node.
            let _ = self.taken_over.send(handle.clone());
        }
        // After the insertion, so that every request finds the connection.
        self.remove(id);
        if !is_owner {
            self.discard(handle);
        }
    }

    fn remove(&self, id: ConnectionId) {
        let mut by_id = self.by_id.lock();
        by_id.remove(&id);
        self.metrics.edge.copies.set(by_id.len() as f64);
    }

    fn discard(&self, handle: &ConnectionHandle) {
        self.members.leave_all(handle);
        handle.end();
    }

    /// Takes over the connections of evicted runs, and drops copies that are not needed any more. Never returns.
    pub(super) async fn follow_evictions(self: Arc<Copies>) {
        let mut epoch = self.consensus.replica().watch_epoch();
        let mut ready = self.consensus.watch_ready();
        loop {
            if let Some(run) = self.consensus.lease().held() {
                self.review(run);
            }
            tokio::select! {
                _ = epoch.changed() => (),
                _ = ready.changed() => (),
                () = tokio::time::sleep(CHECK_INTERVAL) => (),
            }
        }
    }

    fn review(self: &Arc<Copies>, run: NodeRun) {
        // A clone is cheap. Without it, updates of the directory would wait for this scan.
        let directory = self.consensus.replica().read(Clone::clone);
        let (mut orphans, mut unneeded) = (Vec::new(), Vec::new());
        let mut by_id = self.by_id.lock();
        by_id.retain(|id, copy| {
            let entry = directory.entry(*id);
            let is_named = entry.is_some_and(|entry| entry.standby == Some(run));
            let is_needed = copy.outcome.is_some()
                || (copy.handle.owner == run && (is_named || copy.since.elapsed() < UNNAMED_MAX));
            if entry.is_some_and(|entry| is_named && directory.holder(entry) == Some(run)) {
                orphans.push(*id);
            }
            if !is_needed {
                unneeded.push(copy.handle.clone());
            }
            is_needed
        });
        self.metrics.edge.copies.set(by_id.len() as f64);
        drop(by_id);
        unneeded.iter().for_each(|handle| self.discard(handle));
        if !orphans.is_empty() {
            info!(connections = orphans.len(), %run, "taking over connections of dead runs");
        }
        for id in orphans {
            let copies = self.clone();
            tokio::spawn(async move { copies.take_over(id).await });
        }
    }
}
