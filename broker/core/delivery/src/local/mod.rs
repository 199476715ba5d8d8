//! The connections at this node: each session behind its lock, found by ID or by topic (such as a
//! group).
//!
//! This file builds the parts that the connections share, removes a connection that has ended, and
//! runs *scans*, which visit many connections.
//!
//! A scan must neither block a thread nor flood other nodes. So it is divided into *slices*, each
//! of which is one short turn on a thread ([`slices`]). A *paced* scan also waits before each
//! slice, until a *backlog* of unfinished work is short enough ([`backlog`]).
//!
//! Most of that work is *records*. A connection may have a *standby*: another node that keeps a
//! *copy* of it, and takes over if this node fails. A record is one change of the connection, which
//! this node sends to the standby, and which the standby confirms ([`replicator`]).
//!
//! The *directory* is the cluster's replicated record of each connection's owner and standby. A
//! *move* is work that puts a connection on another node, such as a new copy or a takeover.

mod acknowledgements;
mod activity;
pub(crate) mod backlog;
pub(crate) mod broadcast_log;
pub(crate) mod fan_out;
pub(crate) mod feeds;
pub(crate) mod frame_names;
pub mod handle;
mod id_index;
pub(crate) mod jobs;
mod keys;
mod member_set;
pub(crate) mod moved_members;
pub mod owner_check;
mod recent_publishes;
mod record_queue;
pub mod registry;
pub(crate) mod replicator;
pub(crate) mod rounds;
pub(crate) mod slices;
pub mod topic_members;
mod unprotected;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use posthorn_session::Session;
use posthorn_session::messages::budget::Budget;
use posthorn_session::messages::outgoing::{Encodings, Outgoing};
use posthorn_session::profile::Profile;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::notice::Notice;
use posthorn_types::message::outcome::{CommandOutcome, DeliverError};
use posthorn_types::message::post::{Post, PostBody};
use posthorn_types::message::topic::Topic;

use crate::histories::receipts::Receipts;
use crate::histories::rules::HistoryRules;
use crate::host::{Host, Then};
use crate::local::acknowledgements::DeferredAcks;
use crate::local::backlog::Backlog;
use crate::local::broadcast_log::BroadcastLog;
use crate::local::handle::Handle;
use crate::local::jobs::JobQueue;
use crate::local::keys::IdempotencyKeys;
use crate::local::moved_members::MovedMembers;
use crate::local::registry::ConnectionRegistry;
use crate::local::replicator::Replicator;
use crate::local::rounds::Rounds;
use crate::local::slices::Scanner;
use crate::local::topic_members::TopicMembers;
use crate::local::unprotected::UnprotectedConnections;
use crate::peers::Peers;
use crate::settings::DeliverySettings;

/// How many slices of records may be unconfirmed for each thread. More would delay other
/// connections' messages.
const BACKLOG_SLICES: usize = 8;
/// The backlog of resuming clients is limited to `1 / RESUMES_DIVISOR` of a slice. Beyond that
/// limit, the clients count as waiting for the cluster.
const RESUMES_DIVISOR: usize = 4;
/// Scans may fill only `1 / BACKGROUND_DIVISOR` of the backlog of records. The rest is a *reserve*
/// for broadcasts and new copies, which take turns. Moves get the same fraction of the threads.
const BACKGROUND_DIVISOR: usize = 4;

/// This node's connections, and the state that they share.
pub struct LocalConnections<H: Host> {
    pub(crate) host: Arc<H>,
    /// Limits the memory of the clients' outbound queues.
    pub(crate) budget: Arc<Budget>,
    pub(crate) registry: Arc<ConnectionRegistry<H>>,
    /// Decides which topics store their messages in a history.
    pub(crate) rules: Arc<HistoryRules<H>>,
    /// Notifies publishers that a client has acknowledged their message.
    pub(crate) receipts: Arc<Receipts<H>>,
    pub(crate) members: Arc<TopicMembers<H>>,
    pub(crate) moved_members: Arc<MovedMembers<H>>,
    pub(crate) replicator: Arc<Replicator<H>>,
    /// Passes clients' acknowledgements on to their standbys.
    pub(crate) acknowledgements: Arc<DeferredAcks<H>>,
    /// Applies requests, such as publishes, to the members of large topics.
    pub(crate) rounds: Arc<Rounds<H>>,
    /// The recent messages of large topics, kept once for all copies at this node.
    pub(crate) log: Arc<BroadcastLog>,
    pub(crate) backlogs: Backlogs<H>,
    /// The connections that should have a standby, but have none that could continue them.
    pub(crate) unprotected: Arc<UnprotectedConnections>,
    /// Runs scans that wait for no backlog.
    pub(crate) slices: Arc<Scanner<H>>,
    /// Runs scans that send records. They go only as fast as the standbys confirm the records.
    pub(crate) paced: Arc<Scanner<H>>,
    /// Like `paced`, for scans that also assign standbys in the cluster's directory. They also wait
    /// until these changes are committed.
    pub(crate) repairing: Arc<Scanner<H>>,
    /// Like `repairing`, but for new copies. They may use the reserve of the backlog of records, so
    /// they do not give way to broadcasts.
    pub(crate) copying: Arc<Scanner<H>>,
    /// The number of threads that may work on copies, takeovers and other moves of one kind.
    moving_threads: usize,
    /// How long a connection waits for its client to resume.
    recovery_timeout: Duration,
    /// Remembers idempotency keys, so that a retried call has no second effect.
    pub(crate) keys: IdempotencyKeys,
    /// See [`LocalConnections::last_takeover_passed_on`].
    passed_on: AtomicU64,
}

/// The backlogs for which large work waits.
pub(crate) struct Backlogs<H: Host> {
    /// Records that standbys have not confirmed.
    pub(crate) records: Arc<Backlog<H>>,
    /// Changes of a connection's standby that the directory has not committed. They are counted
    /// apart from the records, because no publish may wait for a disk.
    pub(crate) changes: Arc<Backlog<H>>,
    /// Clients that are resuming, and have not got their connection yet.
    pub(crate) resumes: Arc<Backlog<H>>,
    /// New copies that wait for their turn.
    pub(crate) repairs: Arc<Backlog<H>>,
    /// The limit for `changes`, and for `records` including its reserve.
    limit: usize,
}

/// The outcome of [`LocalConnections::notify`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Notified {
    /// The number of members that need no further attempt.
    pub members: u32,
    /// The members that have missed the notice, because their queue or the node's memory was full.
    pub missed: BTreeSet<ConnectionId>,
}

impl<H: Host> LocalConnections<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        budget: &Arc<Budget>,
        peers: &Arc<Peers<H>>,
        settings: DeliverySettings,
    ) -> Arc<Self> {
        let backlogs = Backlogs::new(host, settings);
        let slices = Scanner::new(host, settings.slice);
        let paced = slices.paced_by(&backlogs.records);
        let repairing = paced.paced_by(&backlogs.changes);
        let copying = slices
            .paced_with_reserve(&backlogs.records, backlogs.reserve())
            .paced_by(&backlogs.changes);

        let rules = HistoryRules::new(host, peers);
        let members = Arc::new(TopicMembers::new(host, &rules));
        Arc::new(LocalConnections {
            host: host.clone(),
            budget: budget.clone(),
            registry: Arc::default(),
            receipts: Receipts::new(host, peers),
            moved_members: Arc::new(MovedMembers {
                host: host.clone(),
                peers: peers.clone(),
                pending: 0.into(),
            }),
            replicator: Replicator::new(host, peers, &backlogs, &slices, settings),
            acknowledgements: DeferredAcks::new(host, &paced),
            rounds: Rounds::new(host, &members, &backlogs, settings),
            log: Arc::default(),
            backlogs,
            unprotected: Arc::default(),
            rules,
            members,
            slices,
            paced,
            repairing,
            copying,
            moving_threads: (settings.workers / BACKGROUND_DIVISOR).max(2),
            recovery_timeout: settings.recovery_timeout,
            keys: IdempotencyKeys::new(host.now(), settings.key_bytes_max),
            passed_on: AtomicU64::new(0),
        })
    }

    /// The number of members that have moved away while a publisher waits for them.
    pub fn awaited_elsewhere(&self) -> usize {
        self.moved_members.pending.load(Ordering::SeqCst)
    }

    /// The number of copies, takeovers or other moves of one kind that may wait for other nodes at
    /// the same time.
    pub(crate) fn moves_in_flight_max(&self) -> usize {
        self.slices.size * self.moving_threads
    }

    /// Creates a queue for copies, takeovers or other moves, on which a quarter of the threads can
    /// work. The other threads serve the clients that the moves bring.
    pub(crate) fn parallel_jobs(&self, slices: &Scanner<H>) -> Arc<JobQueue<H>> {
        JobQueue::on_threads(&self.host, slices, self.moves_in_flight_max(), self.moving_threads)
    }

    /// Removes a connection that has ended at this node, or has moved. It is safe to call this more
    /// than once.
    pub fn end(self: &Arc<Self>, handle: &Arc<Handle<H>>) {
        // Broadcasts skip a copy that is *at rest* (no takeover of it has begun). If the handle is
        // such a copy, they must now visit it, to see that it has ended.
        handle.end_rest();
        let had_standby = handle.with(|session, out| {
            session.end(out);
            session.had_standby()
        });
        if !had_standby {
            self.members.leave_all(handle);
            self.registry.remove(handle);
            return;
        }

        // The connection stays registered until its standby knows of the end, so that requests
        // learn whether it has ended or moved.
        let this = self.clone();
        let removed = handle.clone();
        let remove = Box::new(move |ended: CommandOutcome| {
            // An error means that another node has the connection.
            if ended.is_err() {
                this.members.on_moved(&removed);
                this.passed_on.fetch_max(removed.read(Session::takeover_number), Ordering::SeqCst);
            }
            this.members.leave_all(&removed);
            this.registry.remove(&removed);
        });
        let outcome_unless_moved = Ok(());
        handle.with(|session, out| session.when_ended(remove, outcome_unless_moved, out));
    }

    /// The highest takeover number of any connection that this node has taken over, and that has
    /// since moved on to another node. A node numbers its takeovers from 1.
    pub(crate) fn last_takeover_passed_on(&self) -> u64 {
        self.passed_on.load(Ordering::SeqCst)
    }

    /// Queues a notice (a message from Posthorn itself) for those local members of a topic that
    /// `is_for` selects. Members whose protocol has no encoding for notices are skipped. Calls
    /// `then` once it has visited all members.
    pub fn notify(
        &self,
        topic: &Topic,
        notice: Notice<'_>,
        is_for: impl Fn(ConnectionId, &Profile) -> bool + Send + 'static,
        then: impl Then<Notified>,
    ) {
        let post = Post::from(PostBody::Typed(notice.content(&topic.audience)));
        let encodings = Encodings::default();
        let members = self.members.snapshot(topic);
        let topic = topic.clone();
        let now = self.host.now();
        let member_count = members.len();
        let notify = move |notified: &mut Notified, handle: Arc<Handle<H>>| {
            handle.with(|session, out| {
                let profile = &session.profile;
                let info = &handle.info;
                if profile.encoding().is_none()
                    || profile.has_left(info, &topic.audience)
                    || !is_for(info.connection, profile)
                {
                    return;
                }
                let outgoing = Outgoing::reply(&post).shared_by(member_count, Some(&encodings));
                match session.queue(now, &outgoing, out) {
                    // `Gone` means that the connection is closing, or is a copy.
                    Ok(_) | Err(DeliverError::Gone) => notified.members += 1,
                    Err(_) => _ = notified.missed.insert(info.connection),
                }
            });
        };
        self.paced.fold(members.into_iter(), Notified::default(), notify, then);
    }

    /// Visits all connections in slices. The first slice is visited before this returns.
    pub fn for_each(&self, visit: impl FnMut(Arc<Handle<H>>) + Send + 'static) {
        self.slices.for_each(self.registry.iter(), visit);
    }

    /// Visits arbitrary items in slices, and calls `then` with the `sum` that `visit` has built.
    pub fn fold<T, S: Send + 'static>(
        &self,
        items: impl Iterator<Item = T> + Send + 'static,
        sum: S,
        visit: impl FnMut(&mut S, T) + Send + 'static,
        then: impl Then<S>,
    ) {
        self.slices.fold(items, sum, visit, then);
    }

    /// Does the periodic work for the local connections. It also drops the old idempotency keys of
    /// the `copies` that this node holds as a standby.
    pub(crate) fn review(&self, copies: &Arc<ConnectionRegistry<H>>) {
        self.backlogs.review(&self.host);
        self.acknowledgements.review();
        self.members.recent.expire(self.host.now());
        // A trim drops old messages from the log of broadcasts. It must queue behind the topic's
        // pending messages.
        for trim in self.log.trim_old_topics(self.host.now()) {
            self.rounds.push(&trim.topic.clone(), Box::new(trim));
        }
        let is_key_sweep_due = self.keys.review(&*self.host);
        if is_key_sweep_due {
            let handles = self.registry.iter().chain(copies.iter());
            let now = self.host.now();
            self.slices.for_each(handles, move |handle| {
                handle.with(|session, _| session.expire_keys(now));
            });
        }
    }
}

impl<H: Host> Backlogs<H> {
    fn new(host: &Arc<H>, settings: DeliverySettings) -> Backlogs<H> {
        let limit = BACKLOG_SLICES * settings.slice * settings.workers;
        Backlogs {
            records: Backlog::new(host, limit / BACKGROUND_DIVISOR),
            changes: Backlog::new(host, limit),
            resumes: Backlog::new(host, settings.slice / RESUMES_DIVISOR),
            repairs: Backlog::new(host, BACKLOG_SLICES * settings.slice),
            limit,
        }
    }

    /// Calls `then` once a broadcast may send further records.
    fn when_broadcast_may_continue(&self, then: impl Then<()>) {
        self.records.when_capacity_with_reserve(self.reserve(), then);
    }

    /// By how many records broadcasts and new copies may exceed the limit that applies to scans.
    fn reserve(&self) -> usize {
        self.limit - self.limit / BACKGROUND_DIVISOR
    }

    /// Lifts the limits while this node is paused because its lease has expired. The node then
    /// commits nothing, so the backlogs might not shrink. But it must still deliver what other
    /// nodes publish.
    fn review(&self, host: &H) {
        let limit = if host.lease_status().is_paused() { usize::MAX } else { self.limit };
        self.records.set_limit(limit / BACKGROUND_DIVISOR);
        self.changes.set_limit(limit);
    }

    pub(crate) fn len(&self) -> usize {
        self.records.len() + self.changes.len() + self.resumes.len() + self.repairs.len()
    }
}

impl<H: Host> Clone for Backlogs<H> {
    fn clone(&self) -> Backlogs<H> {
        Backlogs {
            records: self.records.clone(),
            changes: self.changes.clone(),
            resumes: self.resumes.clone(),
            repairs: self.repairs.clone(),
            limit: self.limit,
        }
    }
}

#[cfg(test)]
mod tests;
