//! Lets a busy node publish without asking the cluster's leader each time.
//!
//! A publish must reach all nodes with members of its *topic* (a group, a user or a whole stage).
//! The cluster's directory lists them, but this node's *replica* of it may be behind. So each
//! publish normally waits for a *synchronization*, in which the leader confirms that the replica is
//! up to date.
//!
//! A *publisher lease* avoids that wait. It is a promise of all other [`NodeRun`]s to notify the
//! lease's *holder* directly of their new topics:
//!
//! * A busy publisher asks all runs for a lease, and then synchronizes its replica once. It repeats
//!   this while it stays busy.
//! * When a run gets its first member of a topic, it *announces* the topic to each holder. It
//!   acknowledges the member's join only when each holder has responded, or that holder's lease has
//!   ended.
//! * A new run does not know the holders. So it assumes that all runs are holders, for as long as a
//!   lease lasts.
//!
//! A run records its new topics in the directory as numbered *changes*, which are committed in
//! order.
//!
//! A lease lasts 400 ms. A cluster with more than 16 nodes has no such leases. There, the requests
//! for leases would grow with the square of the nodes, and each join would wait for the slowest
//! node.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use posthorn_cluster::directory::update_batcher::ChangeNumber;
use posthorn_cluster::leases::liveness::BootTime;
use posthorn_types::ids::NodeRun;
use posthorn_types::message::topic::TopicId;
use posthorn_types::sync::Mutex;

use crate::host::{BoxThen, Host, Synchronized, Then};
use crate::local::topic_members::TopicMembers;
use crate::peers::rpc::{Rpc, Topics, is_done};
use crate::peers::{DEFAULT_LANE, Peers};
use crate::tally::Tally;

/// How long a lease lasts by its holder's clock, counted from the request.
const HOLD_DURATION: Duration = Duration::from_millis(400);
/// How long a lease lasts by the other runs' clocks, which may be faster. Joins wait at most this
/// long for a holder that has died.
const GRANT_DURATION: Duration = Duration::from_millis(680);
/// The fewest publishes within the duration of a lease that make it worth asking for one. Larger
/// clusters need as many publishes as they have nodes.
const PUBLISHES_MIN: usize = 3;

/// The lease that this node holds, and those that it has granted.
pub struct PublisherLeases<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    members: Arc<TopicMembers<H>>,
    held: Mutex<HeldLease>,
    granted: Mutex<GrantedLeases>,
}

/// This node's lease as a publisher.
#[derive(Default)]
struct HeldLease {
    ends_at: Option<BootTime>,
    /// When this node last asked for a lease.
    asked_at: Option<BootTime>,
    /// Set while a request for a lease, or the synchronization after it, is in progress.
    renewal: Option<PendingRenewal>,
    /// Since when publishes have been counted, and their number.
    demand: Option<(BootTime, usize)>,
    /// The topics that were announced to this node, and that its replica may still lack.
    announced: BTreeMap<TopicId, AnnouncedTopic>,
    /// The number of synchronizations that renewals have begun.
    synchronizations: u64,
}

/// Whether a renewal that is in progress may still result in a lease.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PendingRenewal {
    Usable,
    /// A run that the replica does not know has announced topics meanwhile.
    Abandoned,
}

/// The announcements of one topic.
#[derive(Default)]
struct AnnouncedTopic {
    /// The runs that have announced the topic.
    runs: BTreeSet<NodeRun>,
    /// The value of `HeldLease::synchronizations` at the last announcement. After any later
    /// synchronization, the replica has the topic.
    synchronizations_before: u64,
}

/// The leases that this node has granted to other runs.
#[derive(Default)]
struct GrantedLeases {
    /// The run of this node that `committed` is for.
    run: Option<NodeRun>,
    /// The holders, with the ends of their leases.
    holders: BTreeMap<NodeRun, BootTime>,
    /// All changes of `run` up to this one are committed.
    committed: ChangeNumber,
    /// `Some` while an announcement is in flight. It has the callers that wait for the next one.
    next_callers: Option<Vec<BoxThen<()>>>,
}

impl<H: Host> PublisherLeases<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        members: &Arc<TopicMembers<H>>,
    ) -> Arc<Self> {
        Arc::new(PublisherLeases {
            host: host.clone(),
            peers: peers.clone(),
            members: members.clone(),
            held: Mutex::default(),
            granted: Mutex::default(),
        })
    }

    // ---- at a publisher ----

    /// Whether this node holds a lease now.
    ///
    /// Also counts the `publishes` that would benefit from a lease. If they are frequent, this asks
    /// for a lease or renews it.
    pub(crate) fn count_publishes_and_check(self: &Arc<Self>, publishes: usize) -> bool {
        let now = self.host.boot_time();
        let mut held = self.held.lock();
        let is_held = held.ends_at.is_some_and(|end| now < end);

        // The count begins again after the duration of a lease.
        let (since, count) =
            held.demand.filter(|(since, _)| now < *since + HOLD_DURATION).unwrap_or((now, 0));
        held.demand = Some((since, count + publishes));

        // A lease is wanted if publishes are frequent, and the cluster is small.
        let is_wanted = || {
            self.host.directory(|directory| {
                let runs = directory.current_runs().count().max(PUBLISHES_MIN);
                let is_frequent = count + publishes >= runs;
                is_frequent && runs <= self.peers.sizes.asked_runs_max
            })
        };
        // Ask at most twice within the duration of a lease.
        let is_due =
            held.renewal.is_none() && held.asked_at.is_none_or(|at| now >= at + HOLD_DURATION / 2);
        if is_due && is_wanted() {
            held.renewal = Some(PendingRenewal::Usable);
            held.asked_at = Some(now);
            held.demand = None;
            drop(held);
            self.renew(now);
        }
        is_held
    }

    /// The runs that have announced their first member of a topic to this node.
    pub(super) fn announced(&self, topic: TopicId) -> Option<BTreeSet<NodeRun>> {
        self.held.lock().announced.get(&topic).map(|announced| announced.runs.clone())
    }

    /// Asks all other runs for a lease.
    fn renew(self: &Arc<Self>, asked_at: BootTime) {
        let this = self.clone();
        let runs = self.peers.other_runs();
        let asked = runs.clone();
        let grants = Tally::new(true, move |have_all_granted| {
            if have_all_granted {
                this.on_granted(asked, asked_at);
            } else {
                this.held.lock().renewal = None;
            }
        });
        for run in runs {
            let grants = grants.split();
            self.peers.call(run, DEFAULT_LANE, Rpc::Lease(()), HOLD_DURATION, move |reply| {
                grants.add(|have_all_granted| *have_all_granted &= is_done(&reply));
            });
        }
        grants.finish();
    }

    /// Synchronizes the replica after all `asked` runs have granted the lease. The lease then
    /// holds, unless the replica shows a run that was not asked.
    fn on_granted(self: Arc<Self>, asked: BTreeSet<NodeRun>, asked_at: BootTime) {
        let mut held = self.held.lock();
        held.synchronizations += 1;
        let synchronization = held.synchronizations;
        drop(held);

        self.host.clone().synchronize(None, move |synchronized| {
            let is_complete = synchronized == Synchronized::Everything
                && self.peers.other_runs().is_subset(&asked);
            let mut held = self.held.lock();
            let may_be_used = held.renewal.take() == Some(PendingRenewal::Usable);
            if may_be_used && is_complete {
                held.ends_at = Some(asked_at + HOLD_DURATION);
                // The replica now has the topics that were announced before this synchronization.
                held.announced.retain(|_, topic| topic.synchronizations_before >= synchronization);
            }
        });
    }

    /// Handles the announcement that the run `from` has its first members of these topics.
    pub(crate) fn on_announced(&self, from: NodeRun, topics: &[u64]) {
        let is_known = self.peers.is_current(from);
        let held = &mut *self.held.lock();
        if !is_known {
            // The replica does not know the sender, so publishes would miss its members. Give up
            // the lease.
            held.ends_at = None;
            if held.renewal.is_some() {
                held.renewal = Some(PendingRenewal::Abandoned);
            }
        } else if held.ends_at.is_some() || held.renewal.is_some() {
            for topic in topics {
                let announced = held.announced.entry(TopicId(*topic)).or_default();
                announced.runs.insert(from);
                announced.synchronizations_before = held.synchronizations;
            }
        }
    }

    // ---- at a node with members ----

    /// Grants or renews a lease: this node announces its new topics to `holder` until the lease
    /// ends.
    pub(crate) fn grant(&self, holder: NodeRun) {
        self.granted.lock().holders.insert(holder, self.host.boot_time() + GRANT_DURATION);
    }

    /// Announces the topics that `run`, a run of this node, has added up to `change`. That change
    /// must be committed. Calls `then` once every later publish at any node knows of these topics.
    pub fn announce(self: &Arc<Self>, run: NodeRun, change: ChangeNumber, then: impl Then<()>) {
        self.note_run();
        let mut granted = self.granted.lock();
        if granted.run == Some(run) {
            granted.committed = granted.committed.max(change);
        }
        let is_idle = granted.next_callers.is_none();
        granted.next_callers.get_or_insert_default().push(Box::new(then));
        drop(granted);
        if is_idle {
            self.announce_next();
        }
    }

    /// Sends one announcement for all waiting callers. Repeats this until no caller waits.
    fn announce_next(self: &Arc<Self>) {
        loop {
            let now = self.host.boot_time();
            let mut granted = self.granted.lock();
            if granted.next_callers.as_ref().is_some_and(Vec::is_empty) {
                // No caller waits, so the announcements end.
                granted.next_callers = None;
            }
            let Some(callers) = granted.next_callers.as_mut().map(mem::take) else { return };
            granted.holders.retain(|_, end| now < *end);
            let holders = granted.holders.clone();
            let ids = self.members.take_unannounced(granted.run, granted.committed);
            drop(granted);

            if holders.is_empty() || ids.is_empty() {
                for then in callers {
                    then(());
                }
                continue;
            }

            let this = self.clone();
            let acks = Tally::new((), move |()| {
                for then in callers {
                    then(());
                }
                this.announce_next();
            });
            for (holder, end) in holders {
                let this = self.clone();
                let ack = acks.split();
                let rpc = Rpc::Announce(Topics { ids: ids.clone() });
                let lease_left = end.0 - now.0;
                self.peers.call(holder, DEFAULT_LANE, rpc, lease_left, move |reply| {
                    if is_done(&reply) {
                        ack.finish();
                    } else {
                        this.wait_for_expiry(end, ack);
                    }
                });
            }
            acks.finish();
            return;
        }
    }

    /// Waits for the `end` of a lease whose holder has not acknowledged an announcement.
    fn wait_for_expiry(self: Arc<Self>, end: BootTime, ack: Tally<()>) {
        match end.0.saturating_sub(self.host.boot_time().0) {
            Duration::ZERO => ack.finish(),
            left => self.host.clone().after(left, move || self.wait_for_expiry(end, ack)),
        }
    }

    /// If this node has begun a new run, assumes that all other runs hold a lease.
    fn note_run(&self) {
        let run = self.host.lease_status().run;
        let mut granted = self.granted.lock();
        if run.is_some() && granted.run != run {
            granted.run = run;
            granted.committed = 0;
            let end = self.host.boot_time() + GRANT_DURATION;
            granted.holders.extend(self.peers.other_runs().into_iter().map(|run| (run, end)));
        }
    }

    /// Checks for a new run of this node, and forgets the received announcements once this node's
    /// lease has ended.
    pub(super) fn review(&self) {
        self.note_run();
        let now = self.host.boot_time();
        let mut held = self.held.lock();
        if held.renewal.is_none() && held.ends_at.is_none_or(|end| now >= end) {
            held.ends_at = None;
            held.announced = BTreeMap::new();
        }
    }

    /// Whether a change is known to be committed, from the calls of [`PublisherLeases::announce`].
    pub(super) fn is_committed(&self, run: NodeRun, change: ChangeNumber) -> bool {
        let granted = self.granted.lock();
        granted.run == Some(run) && change <= granted.committed
    }

    /// The number of announced topics, plus one during an announcement. It is zero at rest.
    pub(crate) fn len(&self) -> usize {
        self.held.lock().announced.len() + usize::from(self.granted.lock().next_callers.is_some())
    }
}
