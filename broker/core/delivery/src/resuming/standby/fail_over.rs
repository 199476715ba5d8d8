//! Lets a publish succeed without a *silent* node, one that has stopped responding. This is a
//! *failover*.
//!
//! A publish goes to every [`NodeRun`] that has members of its *topic*, such as a group. Normally
//! it waits for a silent run until that run is evicted. But a connection may have a *standby*:
//! another node that keeps a *copy* of it, and gets the same publishes. So the other runs can make
//! the members independent of the silent run. They take over the members that it owns, and stop
//! using it as the standby of their own members. That is safe even if the silent run is still
//! alive.
//!
//! Only some publishes may fail over (see `may_fail_over`). Even for these, there is no failover in
//! two cases:
//!
//! * The silent run has a connection without a standby in the topic's stage (one instance of an
//!   API). That connection may be a member.
//! * A node has more than 16,384 members. The eviction would come first, and a wrong suspicion
//!   would cost all these members their copies.
//!
//! The steps at the publisher's node:
//!
//! 1. `begin` waits until this node's replica of the cluster's directory is up to date, and checks
//!    that the run is still silent, and that its connections have standbys.
//! 2. `ask_other_runs` waits for the responses of all other runs with members of the topic.
//! 3. `check_again` repeats the wait and the check of step 1.
//! 4. `skip` records that the publish *skips* the silent run. If the publish still arrives there,
//!    that run drops it (see `gate`). This node may have *promised* the run not to skip it for a
//!    moment (see `skips`). Then this step first waits until the promise has ended.
//!
//! If a step fails, the failover ends without a result, and the publish goes on waiting for the
//! silent run.
//!
//! The steps at each run that is asked:
//!
//! 1. `on_request` scans the local members, and responds once all are independent of the silent
//!    run.
//! 2. `make_independent` handles one member. If this node has a copy of it, it waits for the
//!    takeover (see `copies`). If this node owns it, it waits until the session has given up the
//!    silent standby.

use std::sync::Arc;
use std::time::Instant;

use posthorn_session::{Session, StandbyEvent};
use posthorn_types::ids::NodeRun;
use posthorn_types::message::command::AudienceRequest;
use posthorn_types::message::topic::Topic;
use posthorn_types::queues::outbox::Progress;
use posthorn_types::sync::Mutex;
use tracing::debug;

use crate::groups::interest::Interest;
use crate::host::{BoxThen, Host, Synchronized, Then};
use crate::local::LocalConnections;
use crate::local::handle::Handle;
use crate::local::replicator::apply_standby_event;
use crate::peers::Peers;
use crate::peers::rpc::{
    FailOverRequest, PromiseRequest, Reply, Rpc, Verdict, is_done, pack, unpack,
};
use crate::resuming::standby::copies::Copies;
use crate::resuming::standby::skips::Skips;
use crate::settings::{CHANGE_TIMEOUT, RETRY_PAUSE};
use crate::tally::Tally;

/// The most members that a topic may have at one node for a failover, in *slices*. A slice is the
/// number of connections that a scan visits before it yields its thread: 256 at a real node.
const SLICES_MAX: usize = 64;

/// Both sides of a failover: the publisher that asks for it, and the nodes with members.
pub(crate) struct FailOver<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    local: Arc<LocalConnections<H>>,
    /// Knows which runs have members of a topic.
    interest: Arc<Interest<H>>,
    copies: Arc<Copies<H>>,
    /// The publishes that have skipped a run, and the promises not to skip one.
    skips: Mutex<Skips>,
}

/// A publish to which a run has not responded.
#[derive(Clone, Copy)]
pub(crate) struct PendingPublish {
    pub(crate) run: NodeRun,
    /// The number of the publish at this node.
    pub(crate) number: u64,
    pub(crate) deadline: Instant,
}

/// Whether a request may succeed by a failover. It must be a message that is not stored in a
/// history, and its sender must wait only until it is accepted. A standby could not report more
/// than that, such as the write to the client's socket.
pub(crate) fn may_fail_over(request: &AudienceRequest) -> bool {
    let post = request.command.post();
    post.is_some_and(|post| {
        let is_in_history = post.body.mark().is_some();
        post.progress == Progress::Accepted && !is_in_history
    })
}

impl<H: Host> FailOver<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        local: &Arc<LocalConnections<H>>,
        interest: &Arc<Interest<H>>,
        copies: &Arc<Copies<H>>,
    ) -> Arc<Self> {
        Arc::new(FailOver {
            host: host.clone(),
            peers: peers.clone(),
            local: local.clone(),
            interest: interest.clone(),
            copies: copies.clone(),
            skips: Mutex::default(),
        })
    }

    /// Begins a failover. Calls `then` only if it succeeds, so that no member of the topic depends
    /// on the silent run any more.
    pub(crate) fn begin(
        self: Arc<Self>,
        publish: PendingPublish,
        topic: Topic,
        then: impl Then<()>,
    ) {
        self.clone().when_fully_replicated(publish.run, topic, move |topic| {
            let monitor = self.peers.monitor.clone();
            monitor.when_still_silent(publish.run, move |()| {
                self.ask_other_runs(publish, topic, then);
            });
        });
    }

    /// Asks all other runs of the topic to make their members independent of the silent run.
    fn ask_other_runs(self: Arc<Self>, publish: PendingPublish, topic: Topic, then: impl Then<()>) {
        let silent = publish.run;
        let id = topic.id();
        let rpc = Rpc::FailOver(FailOverRequest { topic: (&topic).into(), silent: pack(silent) });
        let this = self.clone();
        let responses = Tally::new(true, move |is_done_everywhere| {
            if is_done_everywhere {
                this.check_again(publish, topic, then);
            }
        });

        for run in self.interest.runs_with(id).into_iter().filter(|run| *run != silent) {
            let responses = responses.split();
            // Requests on one lane arrive in order. Use the lane of the topic.
            let lane = id.0;
            self.peers.call(run, lane, rpc.clone(), CHANGE_TIMEOUT, move |response| {
                responses.add(|is_done_everywhere| *is_done_everywhere &= is_done(&response));
            });
        }
        responses.finish();
    }

    /// Checks once more that the silent run's connections have standbys. The silent run may have
    /// taken a member over meanwhile, which then has no standby yet.
    fn check_again(self: Arc<Self>, publish: PendingPublish, topic: Topic, then: impl Then<()>) {
        self.clone().when_fully_replicated(publish.run, topic, move |_| {
            self.skip(publish, Box::new(then));
        });
    }

    /// Records that the publish skips the silent run, so that the run would drop it, and calls
    /// `then`. While that is not allowed, tries again until the deadline or the run's end.
    fn skip(self: Arc<Self>, publish: PendingPublish, then: BoxThen<()>) {
        let now = self.host.boot_time();
        let has_skipped = self.skips.lock().try_skip(now, publish.run, publish.number);
        if has_skipped {
            then(());
        } else if self.host.now() < publish.deadline && self.peers.is_current(publish.run) {
            self.host.clone().after(RETRY_PAUSE, move || self.skip(publish, then));
        }
    }

    /// Whether the publish with this number has skipped `run`, which has not confirmed that yet.
    pub(crate) fn has_skipped(&self, run: NodeRun, publish: u64) -> bool {
        self.skips.lock().contains(run, publish)
    }

    /// Promises the run `to` that no publish of this node skips it for a while.
    pub(crate) fn promise(&self, to: NodeRun, request: PromiseRequest) -> Reply {
        let now = self.host.boot_time();
        self.skips.lock().promise(now, to, request)
    }

    /// Forgets old skips.
    pub(crate) fn review(&self) {
        let now = self.host.boot_time();
        self.skips.lock().expire(now);
    }

    /// Synchronizes the replica, and calls `then` with the topic only if
    /// [`FailOver::is_fully_replicated`] holds.
    fn when_fully_replicated(
        self: Arc<Self>,
        silent: NodeRun,
        topic: Topic,
        then: impl Then<Topic>,
    ) {
        self.host.clone().synchronize(None, move |synchronized| {
            if synchronized == Synchronized::Everything && self.is_fully_replicated(silent, &topic)
            {
                then(topic);
            }
        });
    }

    /// Whether all of the run's connections of the stage have a standby, as far as this replica
    /// knows.
    pub(crate) fn is_fully_replicated(
        &self,
        silent: NodeRun,
        Topic { api, stage, .. }: &Topic,
    ) -> bool {
        self.host.directory(|directory| !directory.has_unprotected_connection(silent, api, stage))
    }

    /// Handles the `FailOverRequest` of a publisher's node. Takes over the silent run's members of
    /// the topic, and stops using that run as the standby of the local members. Responds with
    /// `Refused` if there are too many members, or if this node does not own one of them
    /// afterwards.
    pub(crate) fn on_request(self: &Arc<Self>, request: &FailOverRequest, then: BoxThen<Reply>) {
        let silent = unpack(request.silent);
        let LocalConnections { members, slices, replicator, .. } = &*self.local;
        let Some(members) =
            members.snapshot_if_at_most(&(&request.topic).into(), SLICES_MAX * slices.size)
        else {
            then(Verdict::Refused.into());
            return;
        };

        let all_independent = Tally::new(true, move |is_done| {
            let verdict = if is_done { Verdict::Done } else { Verdict::Refused };
            then(verdict.into());
        });
        // Avoid the silent run for new copies.
        replicator.failed_standbys().insert(silent, self.host.now());

        let this = self.clone();
        let replicator = replicator.clone();
        let visit = move |(all_independent, lost_copies): &mut (Tally<bool>, usize),
                          handle: Arc<Handle<H>>| {
            if handle.read(|session| session.may_depend_on(silent)) {
                let has_lost_copy = this.make_independent(&handle, silent, all_independent.split());
                if has_lost_copy {
                    *lost_copies += 1;
                }
            }
        };
        let initial_state = (all_independent, 0);
        slices.fold(
            members.into_iter(),
            initial_state,
            visit,
            move |(all_independent, lost_copies)| {
                replicator.report_lost(silent, lost_copies, "it is silent");
                all_independent.finish();
            },
        );
    }

    /// Makes one member independent of the silent run. The result in `all_independent` becomes
    /// `false` unless this node owns the member afterwards.
    ///
    /// Returns whether the member has lost its copy.
    fn make_independent(
        &self,
        handle: &Arc<Handle<H>>,
        silent: NodeRun,
        all_independent: Tally<bool>,
    ) -> bool {
        let connection = handle.info.connection;
        let reason = "it is silent, and a publish waits for it";
        if handle.read(Session::is_copy) {
            debug!(%connection, owner = %silent, reason, "giving up an owner");
            let on_taken_over = |is_owner| all_independent.add(|is_done| *is_done &= is_owner);
            self.copies.take_over(connection, Box::new(on_taken_over));
            return false;
        }

        debug!(%connection, standby = %silent, reason, "giving up a standby");
        let member = handle.clone();
        let on_settled = move |_| {
            let has_moved = member.has_moved();
            all_independent.add(|is_done| *is_done &= !has_moved);
        };
        handle.with(|session, out| {
            let has_lost_copy = apply_standby_event(session, StandbyEvent::Failed(silent), out);
            session.when_settled(Box::new(on_settled), out);
            has_lost_copy
        })
    }
}
