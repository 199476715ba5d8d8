//! Gives connections of this node a standby, and hands them over.
//!
//! A standby is named in the directory only when it could continue at once: it has a copy, has joined the connection's topics,
//! and everything that was published before has arrived at this node. See [`Protection`].

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use posthorn_core::cluster::placement;
use posthorn_core::ids::{ConnectionId, NodeRun};
use posthorn_core::session::protection::{Change, Protection};
use tokio::sync::{Semaphore, oneshot};

use crate::consensus::Consensus;
use crate::exchange::answers::decode_outcome;
use crate::exchange::records::{Record, Refused, decode_refused, encode_records};
use crate::exchange::registry::{ConnectionHandle, ConnectionRegistry};
use crate::exchange::standby_link::{Queued, StandbyLink};
use crate::exchange::wire::encode_flush;
use crate::fabric::{Fabric, LANES, PostError};
use crate::telemetry::{GaugeGuard, Metrics};

/// Maximum time for a standby to do what takes a change of the directory.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to look for connections without a standby.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node that did not answer is avoided.
const SILENCE: Duration = Duration::from_secs(10);
/// Connections that get a standby at the same time.
const CONCURRENT_MAX: usize = 256;
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How often this node tries to hand a connection over.
const ATTEMPTS_MAX: u32 = 4;

pub(super) struct Protector {
    registry: Arc<ConnectionRegistry>,
    consensus: Consensus,
    fabric: Fabric,
    metrics: Arc<Metrics>,
    links: Mutex<HashMap<NodeRun, Arc<StandbyLink>>>,
    /// Whether any connection is to have a standby at all times.
    is_used: AtomicBool,
    /// When a node last did not answer.
    silent: Mutex<HashMap<NodeRun, Instant>>,
    /// Maximum time for a standby to confirm a message.
    timeout: Duration,
    /// Number of requests to flush so far.
    flushes: AtomicU64,
    /// Requests up to this number are done.
    flushed: tokio::sync::Mutex<u64>,
}

/// The records of one frame, by connection: the number of the last one.
type Sent = BTreeMap<ConnectionId, u64>;

impl Protector {
    pub(super) fn new(
        registry: &Arc<ConnectionRegistry>,
        consensus: &Consensus,
        (fabric, metrics): (&Fabric, &Arc<Metrics>),
        timeout: Duration,
    ) -> Arc<Protector> {
        Arc::new(Protector {
            registry: registry.clone(),
            consensus: consensus.clone(),
            fabric: fabric.clone(),
            metrics: metrics.clone(),
            links: Mutex::default(),
            is_used: AtomicBool::new(false),
            silent: Mutex::default(),
            timeout,
            flushes: AtomicU64::new(0),
            flushed: tokio::sync::Mutex::default(),
        })
    }

    /// Gives a connection a standby, unless it has one. Returns whether it has one then.
    pub(super) async fn protect(self: &Arc<Protector>, handle: &Arc<ConnectionHandle>) -> bool {
        for standby in self.candidates(handle) {
            if let Some((first, copied)) = handle.copy_to(&self.link_to(standby)) {
                let is_copied = copied.await.is_ok() && self.flush().await;
                let change = handle.on_standby(|protection| match is_copied {
                    true => protection.on_synchronized(first),
                    false => protection.on_failed(standby, None),
                });
                self.change(handle, change);
            }
            if handle.standby_settled().await {
                return true;
            }
            if !handle.is_open() {
                return false;
            }
        }
        false
    }

    /// The nodes that can be the standby. Those that do not answer at the moment come last.
    fn candidates(&self, handle: &ConnectionHandle) -> Vec<NodeRun> {
        let (id, owner) = (handle.info.connection, handle.owner);
        let replica = self.consensus.replica();
        let mut candidates = replica.read(|one| placement::standbys(one, id, owner));
        let silent = self.silent.lock();
        candidates.sort_by_key(|run| silent.get(run).is_some_and(|at| at.elapsed() < SILENCE));
        candidates
    }

    /// Gives a connection to its standby. Its client must have no socket. Returns false if this node still has it.
    pub(super) async fn hand_over(self: &Arc<Protector>, handle: &Arc<ConnectionHandle>) -> bool {
        for attempt in 1..=ATTEMPTS_MAX {
            if self.try_hand_over(handle).await {
                return true;
            }
            // The client may have returned to the standby, which then began to take over just when this node replaced it.
            if attempt < ATTEMPTS_MAX && !self.candidates(handle).is_empty() {
                tokio::time::sleep(RETRY_PAUSE * attempt * attempt).await;
            }
        }
        false
    }

    async fn try_hand_over(self: &Arc<Protector>, handle: &Arc<ConnectionHandle>) -> bool {
        if !self.protect(handle).await {
            return handle.has_moved();
        }
        // Then the standby knows which requests of the client were handled.
        handle.quiet().await;
        drop(handle.send_state());
        let asked = handle.state.lock().ask(Record::HandOver);
        if let Some(asked) = asked
            && asked.await.is_ok()
            // Then this replica knows the new owner, too.
            && !self.consensus.owns(handle.owner, handle.info.connection).await
        {
            handle.on_moved();
            return true;
        }
        handle.standby_settled().await;
        handle.has_moved()
    }

    /// Replaces standbys that were evicted. Never returns.
    pub(super) async fn follow_evictions(self: Arc<Protector>) {
        let mut epoch = self.consensus.replica().watch_epoch();
        let removing = async {
            while epoch.changed().await.is_ok() {
                self.remove_links();
            }
        };
        tokio::join!(removing, self.protect_all());
    }

    /// Keeps a standby for the connection from now on.
    pub(super) fn keep_protected(self: &Arc<Protector>, handle: Arc<ConnectionHandle>) {
        if let Some(hub) = &handle.hub {
            hub.wants_standby.store(true, Ordering::Relaxed);
            self.is_used.store(true, Ordering::Relaxed);
            let protector = self.clone();
            tokio::spawn(async move { protector.protect(&handle).await });
        }
    }

    /// The connection has ended, and its `$disconnect` call is due. Returns false if the standby has taken it over before.
    pub(super) async fn end(&self, handle: &ConnectionHandle) -> bool {
        let (id, run) = (handle.info.connection, handle.owner);
        let registrar = self.consensus.registrar();
        let committed = registrar.committed(run, registrar.set_standby(run, id, None)).await;
        committed && self.consensus.owns(run, id).await
    }

    /// Replaces lost standbys. Never returns.
    async fn protect_all(self: &Arc<Protector>) {
        let places = Arc::new(Semaphore::new(CONCURRENT_MAX));
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if !self.is_used.load(Ordering::Relaxed) || self.consensus.lease().is_paused() {
                continue;
            }
            let mut unprotected = Vec::new();
            self.registry.for_each(|handle| {
                if handle.wants_standby() {
                    unprotected.push(handle.clone());
                }
            });
            for handle in unprotected {
                // It is never closed.
                let Ok(place) = places.clone().acquire_owned().await else { return };
                let protector = self.clone();
                tokio::spawn(async move {
                    protector.protect(&handle).await;
                    drop(place);
                });
            }
        }
    }

    /// A standby that was evicted does not answer any more.
    fn remove_links(self: &Arc<Protector>) {
        let current = |run| self.consensus.replica().read(|directory| directory.is_current(run));
        let mut removed = Vec::new();
        self.links.lock().retain(|run, link| {
            let is_current = current(*run);
            if !is_current {
                link.close();
                removed.push(*run);
            }
            is_current
        });
        for standby in removed {
            self.silent.lock().remove(&standby);
            self.registry.for_each(|handle| {
                let change = handle.on_standby(|protection| protection.on_failed(standby, None));
                self.change(handle, change);
            });
        }
    }

    fn link_to(self: &Arc<Protector>, standby: NodeRun) -> Arc<StandbyLink> {
        let mut links = self.links.lock();
        let new = || {
            let link = Arc::new(StandbyLink::new(standby));
            tokio::spawn(self.clone().serve(link.clone()));
            link
        };
        links.entry(standby).or_insert_with(new).clone()
    }

    /// Sends the records of a link, until the standby is evicted.
    async fn serve(self: Arc<Protector>, link: Arc<StandbyLink>) {
        let standby = link.standby;
        while let Some(frame) = link.next().await {
            let lease = self.consensus.lease();
            let (peer, run) = (self.consensus.peer(standby), lease.run().or(lease.left()));
            let (Some(peer), Some(run)) = (peer, run) else {
                self.on_answer(standby, &sent_of(&frame), Err(PostError::NotSent));
                continue;
            };
            let encoded = encode_records(standby, run, frame.iter().map(|queued| &queued.record));
            let (protector, sent) = (self.clone(), sent_of(&frame));
            // Such a record is alone in its frame.
            let done = frame.into_iter().find_map(|queued| queued.done);
            let timeout = if done.is_some() { CHANGE_TIMEOUT } else { self.timeout };
            let answer = move |outcome: Result<Bytes, PostError>| {
                if protector.on_answer(standby, &sent, outcome)
                    && let Some(done) = done
                {
                    // The receiver may have stopped waiting.
                    let _ = done.send(());
                }
            };
            self.fabric.post(&peer, (standby.incarnation, 0), encoded, answer, timeout);
        }
    }

    /// The standby has confirmed or refused records, or did not answer. Returns whether it has accepted all.
    fn on_answer(
        self: &Arc<Protector>,
        standby: NodeRun,
        sent: &Sent,
        outcome: Result<Bytes, PostError>,
    ) -> bool {
        let refused: Option<Refused> = outcome.ok().and_then(|answer| decode_refused(&answer));
        if refused.is_none() {
            self.silent.lock().insert(standby, Instant::now());
        }
        for (connection, last) in sent {
            let Some(handle) = self.registry.get(*connection) else { continue };
            let number = |refused: &Refused| {
                refused.iter().find(|(other, _)| other == connection).map(|(_, number)| *number)
            };
            let change = handle.on_standby(|protection| match refused.as_ref().map(number) {
                Some(None) => protection.on_confirmed(standby, *last),
                Some(Some(refused)) => protection.on_failed(standby, Some(refused)),
                None => protection.on_failed(standby, None),
            });
            self.change(&handle, change);
        }
        refused.is_some_and(|refused| refused.is_empty())
    }

    /// Changes the directory as the connection asks.
    fn change(self: &Arc<Protector>, handle: &Arc<ConnectionHandle>, change: Option<Change>) {
        let Some(change) = change else { return };
        let (id, run) = (handle.info.connection, handle.owner);
        let standby = match change {
            Change::Name(standby) => Some(standby),
            Change::Remove => None,
        };
        let registrar = self.consensus.registrar();
        let committed = registrar.committed(run, registrar.set_standby(run, id, standby));
        let (protector, handle) = (self.clone(), handle.clone());
        tokio::spawn(async move {
            // If this run is over, the connection has ended or moved.
            if !committed.await {
                return;
            }
            if let Some(standby) = standby {
                handle.on_named(standby, GaugeGuard::new(&protector.metrics.edge.protected));
            } else if protector.consensus.owns(run, id).await {
                handle.on_standby(Protection::on_removed);
            } else {
                handle.on_moved();
            }
        });
    }

    /// Returns true once everything that other nodes have published before has arrived here. Calls share the requests.
    async fn flush(&self) -> bool {
        let own = self.flushes.fetch_add(1, Ordering::AcqRel) + 1;
        let mut flushed = self.flushed.lock().await;
        if *flushed >= own {
            return true;
        }
        let all = self.flushes.load(Ordering::Acquire);
        let Some(run) = self.consensus.may_act() else { return false };
        // Then this replica knows every run that may have published.
        if self.consensus.barrier().await.is_err() {
            return false;
        }
        let current: Vec<_> = self
            .consensus
            .replica()
            .read(|directory| directory.current_runs().map(|(run, _)| run).collect());
        let others = current.into_iter().filter(|other| *other != run);
        let is_done = join_all(others.map(|other| self.flush_from(run, other))).await;
        if is_done.iter().any(|is_done| !is_done) {
            return false;
        }
        *flushed = all;
        true
    }

    async fn flush_from(&self, run: NodeRun, other: NodeRun) -> bool {
        let Some(peer) = self.consensus.peer(other) else { return true };
        let (answered, answer) = oneshot::channel();
        let reply = move |outcome| drop(answered.send(outcome));
        let request = encode_flush(other, run);
        self.fabric.post(&peer, (other.incarnation, 0), request, reply, CHANGE_TIMEOUT);
        match answer.await {
            Ok(Ok(answer)) => decode_outcome(&answer).is_ok(),
            // An evicted run publishes nothing.
            Ok(Err(_)) | Err(_) => {
                !self.consensus.replica().read(|directory| directory.is_current(other))
            }
        }
    }

    /// Another node asks for what this node has published. Returns true once that has arrived there.
    pub(super) async fn on_flush(&self, to: NodeRun) -> bool {
        let (Ok(()), Some(run)) = (self.consensus.barrier().await, self.consensus.known_run())
        else {
            return false;
        };
        let Some(peer) = self.consensus.peer(to) else { return false };
        let arrivals = (0..LANES as u64).map(|lane| {
            let (arrived, arrival) = oneshot::channel();
            let reply = move |outcome: Result<Bytes, _>| {
                // The receiver may have stopped waiting.
                let _ = arrived.send(outcome.is_ok());
            };
            let nothing = encode_records(to, run, std::iter::empty());
            self.fabric.post(&peer, (to.incarnation, lane), nothing, reply, CHANGE_TIMEOUT);
            arrival
        });
        let arrivals: Vec<_> = arrivals.collect();
        join_all(arrivals).await.into_iter().all(|arrived| arrived == Ok(true))
    }
}

fn sent_of(frame: &[Queued]) -> Sent {
    frame.iter().map(|queued| (queued.record.connection, queued.record.number)).collect()
}
