//! Lets a client's handshake end before its user and groups are committed to the cluster's
//! replicated *directory*.
//!
//! A handshake first commits the connection's ID. The backend's `$connect` handler may then give
//! the connection a user and groups. Every later publish to these *topics* must reach the
//! connection, so all nodes must know of them. But waiting for a second commit would slow the
//! handshake.
//!
//! So the connection's *owner* (the node that serves it) notifies all other [`NodeRun`]s directly
//! of these *early joins*. That takes a round trip, but no disk. A run remembers the joins until it
//! has *settled* with the owner: the owner confirms that its early joins are committed, and the
//! run's *replica* of the directory catches up.
//!
//! * A handshake ends early only if every run that the owner knows has acknowledged its joins.
//!   Otherwise it waits for the commit.
//! * The owner may not know a new run yet, and then does not notify it. So a new run assumes that
//!   each earlier run has members of every topic, until it has settled with that run. A run that
//!   has ended gets no notifications either, and assumes the same of all runs.
//! * If the owner dies before the commit, another run calls `$disconnect`. That run knows the
//!   connection's user from the notification.
//!
//! The joins go to every node. If publishers asked the nodes with open handshakes instead, one dead
//! node would delay all publishes. With more than eight nodes, a second commit is cheaper than the
//! notifications.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use posthorn_cluster::directory::update_batcher::ChangeNumber;
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::topic::TopicId;
use posthorn_types::sync::Mutex;

use crate::groups::interest::publisher_leases::PublisherLeases;
use crate::host::{BoxThen, Host, Synchronized, Then};
use crate::local::topic_members::TopicMembers;
use crate::peers::rpc::{Joined, Reply, Rpc, Verdict, is_done};
use crate::peers::{DEFAULT_LANE, Peers};
use crate::settings::CHANGE_TIMEOUT;
use crate::tally::{TakeOnce, Tally};

/// How long a handshake waits only for the acknowledgements (*acks*) of the other runs. After this
/// time it also waits for the commit, which may be faster.
const ACK_WAIT_MAX: Duration = Duration::from_millis(20);
/// The timeout of a notification.
const NOTIFICATION_TIMEOUT: Duration = Duration::from_secs(1);
/// The most memory for the unsettled early joins of one owner. Beyond it, that owner's handshakes
/// wait for their commit.
const BYTES_MAX: usize = 8 * 1024 * 1024;
/// The memory of a topic or a connection in [`ReportedJoins`].
const ENTRY_BYTES: usize = 64;

/// The early joins of this node, and those that other runs have reported to it.
pub struct EarlyJoins<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    members: Arc<TopicMembers<H>>,
    leases: Arc<PublisherLeases<H>>,
    /// The last change of the directory that this node has reported to other runs, with its run.
    last_reported: Mutex<Option<(NodeRun, ChangeNumber)>>,
    /// The queued notifications: at most one for each open handshake and other run.
    unsent: Mutex<Vec<UnsentJoin>>,
    remote: Mutex<RemoteJoins>,
}

/// A notification of one handshake's joins for one run.
struct UnsentJoin {
    to: NodeRun,
    joined: Joined,
    /// Stays true as long as all runs acknowledge the joins.
    acks: Tally<bool>,
}

/// The early joins of other runs that this node's replica may still lack.
#[derive(Default)]
struct RemoteJoins {
    /// This node's run at the last call of `track_local_run`. A different run shows that a new one
    /// has begun.
    local_run: Option<NodeRun>,
    owners: BTreeMap<NodeRun, OwnerJoins>,
}

/// The early joins of one other run.
#[derive(Default)]
struct OwnerJoins {
    /// The joins that the owner has reported since it was last asked to settle.
    new: ReportedJoins,
    /// The joins from before that request. They are forgotten once the owner has settled.
    old: ReportedJoins,
    /// Whether a request to settle is pending.
    is_settling: bool,
}

/// The topics and users that an owner has reported.
#[derive(Default)]
struct ReportedJoins {
    /// Whether the owner may have early joins of any topic, because it may not have known this run.
    is_incomplete: bool,
    topics: BTreeSet<u64>,
    users: BTreeMap<ConnectionId, String>,
    /// An estimate of their memory.
    bytes: usize,
}

impl<H: Host> EarlyJoins<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        members: &Arc<TopicMembers<H>>,
        leases: &Arc<PublisherLeases<H>>,
    ) -> Arc<Self> {
        Arc::new(EarlyJoins {
            host: host.clone(),
            peers: peers.clone(),
            members: members.clone(),
            leases: leases.clone(),
            last_reported: Mutex::default(),
            unsent: Mutex::default(),
            remote: Mutex::default(),
        })
    }

    // ---- at the owner ----

    /// Notifies all other runs of the joins of a handshake. `run` is this node's run, and `last`
    /// the handshake's last change of the directory. Calls `then` with true if the handshake need
    /// not wait for the commit.
    pub(crate) fn notify_all(
        self: &Arc<Self>,
        run: NodeRun,
        last: ChangeNumber,
        joined: &Joined,
        then: impl Then<bool>,
    ) {
        let host = &self.host;
        // Notifications are of no use if the joins are already committed. They also need a run that
        // is certain to be alive (it holds its lease). And a replica that lacks this run may lack
        // earlier ones, which would not be notified.
        if self.leases.is_committed(run, last)
            || host.lease_status().held() != Some(run)
            || !self.peers.is_current(run)
        {
            then(false);
            return;
        }

        // Record the change before the runs are listed. A run that is missing from the list settles
        // later, and then waits for this change.
        let mut last_reported = self.last_reported.lock();
        *last_reported = (*last_reported).max(Some((run, last)));
        drop(last_reported);
        let others = self.peers.other_runs();
        // In a large cluster, a commit is cheaper than the notifications.
        if others.len() >= self.peers.sizes.notified_runs_max {
            then(false);
            return;
        }

        let then = TakeOnce::new(then);
        self.fall_back_to_commit(run, last, then.share());

        let members = self.members.clone();
        let topics = joined.topics.clone();
        let acks = Tally::new(true, move |is_acknowledged| {
            if is_acknowledged {
                members.on_announced(run, last, &topics);
            }
            if let Some(then) = then.take() {
                then(is_acknowledged);
            }
        });
        for to in others {
            self.queue(UnsentJoin { to, joined: joined.clone(), acks: acks.split() });
        }
        acks.finish();
    }

    /// Waits for `ACK_WAIT_MAX`, and then for the commit of the change `last`. Calls `then` with
    /// false after that, unless the acks have arrived and taken `then` first.
    fn fall_back_to_commit(
        &self,
        run: NodeRun,
        last: ChangeNumber,
        then: TakeOnce<impl Then<bool>>,
    ) {
        let host = self.host.clone();
        self.host.after(ACK_WAIT_MAX, move || {
            // If `then` is taken, the acks have arrived. Do not wait for the change then: that
            // would force a commit now, although the change can share a later one.
            if !then.is_open() {
                return;
            }
            host.when_committed(run, Some(last), move |_| {
                if let Some(then) = then.take() {
                    then(false);
                }
            });
        });
    }

    /// Queues a notification. It is sent after a yield, so that other handshakes can add theirs,
    /// and all share packets.
    fn queue(self: &Arc<Self>, join: UnsentJoin) {
        let mut unsent = self.unsent.lock();
        let is_first = unsent.is_empty();
        unsent.push(join);
        drop(unsent);
        if is_first {
            let this = self.clone();
            self.host.after_yield(move || this.send_queued());
        }
    }

    /// Sends all queued notifications, and adds each response to the acks of its handshake.
    fn send_queued(&self) {
        let unsent = mem::take(&mut *self.unsent.lock());
        for UnsentJoin { to, joined, acks } in unsent {
            self.peers.call(
                to,
                DEFAULT_LANE,
                Rpc::Joined(joined),
                NOTIFICATION_TIMEOUT,
                move |reply| {
                    acks.add(|is_acknowledged| *is_acknowledged &= is_done(&reply));
                },
            );
        }
    }

    /// Handles the request of the run `from` to settle with `run`, which is this node's. Responds
    /// once the early joins that `run` has reported so far are committed. This node knows `from` by
    /// then, and so notifies it of all later joins.
    pub(crate) fn on_settle_request(
        self: &Arc<Self>,
        from: NodeRun,
        run: NodeRun,
        then: BoxThen<Reply>,
    ) {
        if self.peers.is_current(from) {
            self.respond_when_committed(from, run, then);
        } else {
            // The replica may not know the sender yet.
            let this = self.clone();
            self.host.synchronize(Some(Duration::ZERO), move |_| {
                this.respond_when_committed(from, run, then);
            });
        }
    }

    /// Rejects a sender that is not a current run. Otherwise responds once the last reported change
    /// of `run` is committed.
    fn respond_when_committed(&self, from: NodeRun, run: NodeRun, then: BoxThen<Reply>) {
        if !self.peers.is_current(from) {
            then(Verdict::Refused.into());
            return;
        }

        let last = match *self.last_reported.lock() {
            Some((reporter, last)) if reporter == run => last,
            // This run has reported nothing, so there is no change to wait for.
            _ => 0,
        };
        self.host.when_committed(run, Some(last), |is_committed| {
            let verdict = if is_committed { Verdict::Done } else { Verdict::Refused };
            then(verdict.into());
        });
    }

    // ---- at the other nodes ----

    /// Remembers the early joins that another run reports. If this rejects them, the handshake at
    /// that run waits for the commit.
    pub(crate) fn on_joined(&self, from: NodeRun, joined: Joined) -> Verdict {
        // This node cannot publish to a run that its replica does not know.
        if !self.peers.is_current(from) {
            return Verdict::Refused;
        }

        let mut remote = self.remote.lock();
        let OwnerJoins { new, old, .. } = remote.owners.entry(from).or_default();
        if new.bytes + old.bytes >= BYTES_MAX {
            return Verdict::Refused;
        }

        // One entry for each topic, and one for the connection.
        new.bytes += (joined.topics.len() + 1) * ENTRY_BYTES + joined.user.len();
        new.topics.extend(joined.topics);
        // The connection's ID is empty unless the notification has a new user.
        if let Ok(id) = ConnectionId::try_from(&joined.connection[..]) {
            new.users.insert(id, joined.user);
        }
        Verdict::Done
    }

    /// The runs that may have members of a topic, although the replica does not say so. The caller
    /// must read the replica after this call, because joins are forgotten here once the replica has
    /// them.
    pub(super) fn runs_with(&self, topic: TopicId) -> BTreeSet<NodeRun> {
        let mut remote = self.remote.lock();
        let knows_all_early_joins = remote.track_local_run(&*self.host);
        if !knows_all_early_joins {
            return self.peers.current_runs();
        }
        let may_have =
            |joins: &ReportedJoins| joins.is_incomplete || joins.topics.contains(&topic.0);
        let owners =
            remote.owners.iter().filter(|(_, owner)| may_have(&owner.new) || may_have(&owner.old));
        owners.map(|(run, _)| *run).collect()
    }

    /// The user that `$connect` has given to a connection, if the replica may lack it.
    pub fn user(&self, id: ConnectionId) -> Option<String> {
        let remote = self.remote.lock();
        let mut reports = remote.owners.values().flat_map(|owner| [&owner.new, &owner.old]);
        reports.find_map(|joins| joins.users.get(&id)).cloned()
    }

    /// Settles with each run that may have early joins which this node's replica lacks.
    pub(super) fn review(self: &Arc<Self>) {
        let host = &*self.host;
        let mut remote = self.remote.lock();
        remote.track_local_run(host);
        // The directory keeps an evicted run for as long as the run has connections. Their users
        // are needed that long.
        remote.owners.retain(|run, _| host.directory(|directory| directory.run(*run).is_some()));

        let mut due = Vec::new();
        for (run, owner) in &mut remote.owners {
            if self.peers.is_current(*run) && !owner.is_settling {
                owner.is_settling = true;
                owner.old.add(mem::take(&mut owner.new));
                due.push(*run);
            }
        }
        drop(remote);

        // Settling has two steps: the owner confirms its commit, and then the replica catches up.
        for run in due {
            let this = self.clone();
            self.peers.call(run, DEFAULT_LANE, Rpc::Settle(()), CHANGE_TIMEOUT, move |reply| {
                if !is_done(&reply) {
                    this.finish_settling(run, false);
                    return;
                }
                this.host.clone().synchronize(None, move |synchronized| {
                    this.finish_settling(run, synchronized == Synchronized::Everything);
                });
            });
        }
    }

    /// Ends an attempt to settle with a run. If it has succeeded, the replica has that run's `old`
    /// joins, which are then forgotten here.
    fn finish_settling(&self, run: NodeRun, is_settled: bool) {
        let owners = &mut self.remote.lock().owners;
        let Some(owner) = owners.get_mut(&run) else { return };
        owner.is_settling = false;
        if is_settled {
            owner.old = ReportedJoins::default();
            if owner.new.bytes == 0 && !owner.new.is_incomplete {
                owners.remove(&run);
            }
        }
    }

    /// The number of runs with which this node has yet to settle.
    pub(crate) fn unsettled_run_count(&self) -> usize {
        self.remote.lock().owners.len()
    }
}

impl RemoteJoins {
    /// Checks whether this node has begun a new run. If so, other runs may have had early joins
    /// without notifying it, so each of them is assumed to have members of every topic.
    ///
    /// Returns whether `owners` covers all early joins. It does not while this node has no current
    /// run, because nobody notifies it then.
    fn track_local_run(&mut self, host: &impl Host) -> bool {
        let local_run = host.lease_status().run;
        host.directory(|directory| {
            let Some(local_run) = local_run.filter(|run| directory.is_current(*run)) else {
                return false;
            };
            let is_new_run = self.local_run != Some(local_run);
            self.local_run = Some(local_run);
            if is_new_run {
                for (run, _) in directory.current_runs().filter(|(run, _)| *run != local_run) {
                    self.owners.entry(run).or_default().new.is_incomplete = true;
                }
            }
            true
        })
    }
}

impl ReportedJoins {
    fn add(&mut self, mut other: ReportedJoins) {
        self.is_incomplete |= other.is_incomplete;
        self.topics.append(&mut other.topics);
        self.users.append(&mut other.users);
        self.bytes += other.bytes;
    }
}
