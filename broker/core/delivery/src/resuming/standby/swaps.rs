//! Moves a connection to the node that relays its client, while the client keeps its socket.
//!
//! A client may reconnect to another node than the *owner* of its connection. That node first
//! *relays* the socket to the owner (`edge/relay`), so that the client need not wait for a move. A
//! move can take as long as a large broadcast. A *swap* later removes the extra hop. The relaying
//! node becomes the *standby*, which keeps a *copy* of the connection. Then owner and standby
//! exchange their roles.
//!
//! The *directory* is the cluster's replicated table of connections, with their owners and
//! standbys.
//!
//! `Swaps::prepare` performs steps 1 to 4, and `Swap::begin` the others. Both run at the old owner.
//!
//! 1. The relaying node becomes the standby, unless it is already. `prepare` waits for a permit,
//!    and `copy_to_relay` waits until the directory names that standby. If the current standby is
//!    in another availability zone than the owner, and the relaying node is not, the client stays
//!    relayed instead.
//! 2. `make_empty_copy` makes an *empty copy* at this node, which collects new publishes for this
//!    node's future role as the standby. `flush_and_commit` waits for a
//!    [flush](super::flush), until the earlier publishes have arrived. From then on, each
//!    publish has either reached the connection, or will reach the empty copy.
//! 3. `await_commit` commits a change without an effect to the directory, which shows that the
//!    disks work.
//! 4. `queue_swap` waits while too many other swaps are in progress, and gives the [`Swap`] to the
//!    caller.
//! 5. When nothing is in progress for the client, `Swap::begin` fills the copy, and asks the
//!    standby to take over.
//! 6. The standby [takes over](super::copies), with one update of the directory that exchanges
//!    owner and standby. `Standbys::on_hand_over_response` waits until this node's replica of the
//!    directory shows the outcome.
//! 7. `Swap::finish` ends the local connection if it has moved, and keeps or drops the copy.
//!
//! At each step, a connection that is kept at two nodes survives the failure of either. Only steps
//! 5 to 7 delay the client.

use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_cluster::directory::update_batcher::{ChangeNumber, DirectoryChange};
use posthorn_session::Session;
use posthorn_session::swap::{self, SwapContents, SwapTerms};
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::sync::Mutex;
use tracing::debug;

use crate::host::{BoxThen, Host, Responder, Then};
use crate::local::LocalConnections;
use crate::local::backlog::BacklogGuard;
use crate::local::handle::Handle;
use crate::local::jobs::JobQueue;
use crate::resuming::standby::Standbys;
use crate::resuming::standby::candidates::StandbyFitness;
use crate::resuming::standby::copies::Copies;
use crate::resuming::standby::copy_moves::MOVING_SHARE;
use crate::settings::REVIEW_INTERVAL;
use crate::tally::Tally;

/// The pause after a node has rejected a copy, or was in the wrong zone.
const REJECTED_PAUSE: Duration = Duration::from_secs(30);
/// How long further swaps may share one [`CommitProof`].
const PROOF_AGE_MAX: Duration = Duration::from_millis(50);

/// Prepares the swaps of this node's connections.
pub struct Swaps<H: Host> {
    host: Arc<H>,
    local: Arc<LocalConnections<H>>,
    standbys: Arc<Standbys<H>>,
    copies: Arc<Copies<H>>,
    /// Limits the swaps in step 1.
    copy_jobs: Arc<JobQueue<H>>,
    /// Limits the swaps in steps 5 to 7.
    swap_jobs: Arc<JobQueue<H>>,
    proof: Mutex<Option<CommitProof>>,
}

/// A change of the directory without an effect. Its commit shows that the disks work, for many
/// swaps at once.
struct CommitProof {
    run: NodeRun,
    at: Instant,
    change: Option<ChangeNumber>,
}

/// A swap that is ready, or the time after which to try again.
pub type PreparedSwap<H> = Result<Swap<H>, Duration>;

/// A swap that is ready to begin, after step 4. Dropping it before it has begun changes nothing.
pub struct Swap<H: Host> {
    swaps: Arc<Swaps<H>>,
    handle: Arc<Handle<H>>,
    terms: SwapTerms,
    /// This node's future copy. `None` if the connection is to have no standby after the swap.
    copy: Option<Arc<Handle<H>>>,
    /// The swap's permit from `Swaps::swap_jobs`.
    job: Option<BacklogGuard<H>>,
}

impl<H: Host> Swaps<H> {
    pub(crate) fn new(
        local: &Arc<LocalConnections<H>>,
        standbys: &Arc<Standbys<H>>,
        copies: &Arc<Copies<H>>,
    ) -> Arc<Self> {
        Arc::new(Swaps {
            host: standbys.host.clone(),
            local: local.clone(),
            standbys: standbys.clone(),
            copies: copies.clone(),
            copy_jobs: JobQueue::new(&standbys.host, &local.repairing, local.moves_in_flight_max()),
            swap_jobs: local.parallel_jobs(&local.copying),
            proof: Mutex::default(),
        })
    }

    /// Performs steps 1 to 4. Calls `then` with the swap, or with the time after which to try
    /// again.
    pub fn prepare(self: &Arc<Self>, handle: Arc<Handle<H>>, then: BoxThen<PreparedSwap<H>>) {
        let Some(to) = self.swap_target(&handle) else {
            then(Err(REVIEW_INTERVAL));
            return;
        };

        let this = self.clone();
        if handle.read(Session::standby) == Some(to) {
            // That standby may not be named in the directory yet.
            let connection = handle.clone();
            let on_named: Responder = Box::new(move |_| this.make_empty_copy(connection, then));
            handle.with(|session, out| session.when_settled(on_named, out));
        } else if handle.read(Session::lacks_wanted_standby) {
            // The connection first needs any standby, which the periodic repairs give it.
            then(Err(REVIEW_INTERVAL));
        } else {
            let share_of_connections = self.local.registry.len() / MOVING_SHARE;
            self.copy_jobs.set_limit(self.local.moves_in_flight_max().max(share_of_connections));
            self.copy_jobs.push(move |job| this.copy_to_relay(handle, job, then));
        }
    }

    /// Counts the swaps that wait for or hold a permit. It is zero if there are none.
    pub(crate) fn len(&self) -> usize {
        self.copy_jobs.len() + self.swap_jobs.len()
    }

    /// Returns the run that has the client's socket, or `None` if that run or the cluster is not
    /// fit for a swap now.
    fn swap_target(&self, handle: &Handle<H>) -> Option<NodeRun> {
        let Standbys { peers, candidates, .. } = &*self.standbys;
        let node = handle.read(Session::relay)?;
        let others = peers.other_runs();
        let to = *others.iter().find(|run| run.node == node)?;
        // The connection's owner must still be this node's current run. This node's replica of the
        // directory must not be behind, and no other run may have stopped responding.
        let is_cluster_fit = self.host.lease_status().held() == Some(handle.owner)
            && candidates.can_name_standbys()
            && !others.iter().any(|run| peers.is_silent(*run));
        // Lower fitness is better. This excludes runs that have recently failed, or are shutting
        // down.
        if is_cluster_fit && candidates.fitness(to) <= StandbyFitness::Near {
            Some(to)
        } else {
            None
        }
    }

    /// Step 1: makes the relaying run the standby.
    fn copy_to_relay(
        self: Arc<Self>,
        handle: Arc<Handle<H>>,
        job: BacklogGuard<H>,
        then: BoxThen<PreparedSwap<H>>,
    ) {
        let Some(to) = self.swap_target(&handle) else {
            then(Err(REVIEW_INTERVAL));
            return;
        };

        // Do not trade a standby in another zone for one in the owner's zone.
        let zones = self.host.zones();
        let is_apart = |run: NodeRun| zones.are_apart(handle.owner.node, run.node);
        let standby =
            handle.read(|session| if session.wants_standby() { session.standby() } else { None });
        if standby.is_some_and(is_apart) && !is_apart(to) {
            let reason = "only the present standby is in another zone";
            debug!(connection = %handle.info.connection, relay = %to, reason, "postponing a swap");
            then(Err(REJECTED_PAUSE));
            return;
        }

        let standbys = self.standbys.clone();
        let connection = handle.clone();
        let on_settled = move |_| {
            drop(job);
            if handle.read(Session::standby) == Some(to) {
                self.make_empty_copy(handle, then);
            } else {
                let connection = handle.info.connection;
                let reason = "the relay has not become the standby";
                debug!(%connection, relay = %to, reason, "postponing a swap");
                then(Err(REJECTED_PAUSE));
            }
        };
        let no_job = None;
        standbys.replace_standby(&connection, vec![to], no_job, Box::new(on_settled));
    }

    /// Step 2: creates the [`Swap`], with an empty copy at this node if the connection is to keep a
    /// standby.
    fn make_empty_copy(self: Arc<Self>, handle: Arc<Handle<H>>, then: BoxThen<PreparedSwap<H>>) {
        let prepared = handle.with(|session, _| {
            let terms = SwapTerms::from_session(session)?;
            let record = if session.wants_standby() {
                Some(swap::empty_copy(session, &handle.info))
            } else {
                None
            };
            Some((terms, record))
        });
        let Some((terms, record)) = prepared else {
            then(Err(REVIEW_INTERVAL));
            return;
        };

        let id = handle.info.connection;
        let copy = record.as_ref().and_then(|record| self.copies.begin_empty(id, terms.to, record));
        if copy.is_none() && record.is_some() {
            // The connection needs a copy here, but this node cannot hold it now.
            then(Err(REVIEW_INTERVAL));
            return;
        }

        let connection = handle.clone();
        let to = terms.to;
        let swap = Swap { swaps: self.clone(), handle, terms, copy, job: None };
        self.flush_and_commit(connection, to, move |is_ready| {
            if is_ready {
                Self::queue_swap(swap, then);
            } else {
                then(Err(REVIEW_INTERVAL));
            }
        });
    }

    /// Waits for the flush of step 2, and for the commit of step 3. Calls `then` with whether both
    /// have succeeded.
    fn flush_and_commit(
        self: &Arc<Self>,
        handle: Arc<Handle<H>>,
        to: NodeRun,
        then: impl Then<bool>,
    ) {
        let this = self.clone();
        let run = handle.owner;
        self.copies.stranded.clone().prepare_move(handle, to, move |is_flushed| {
            this.await_commit(run, move |is_committed| then(is_flushed && is_committed));
        });
    }

    /// Step 3: calls `then` with whether a recent change without an effect is committed.
    ///
    /// Step 5 holds the client's messages until a commit. So while the disks commit nothing, the
    /// swap waits here, where it does not delay the client.
    fn await_commit(&self, run: NodeRun, then: impl Then<bool>) {
        let now = self.host.now();
        let mut last = self.proof.lock();
        let is_stale =
            last.as_ref().is_some_and(|proof| proof.run != run || proof.at + PROOF_AGE_MAX <= now);
        if is_stale {
            *last = None;
        }
        let proof = last.get_or_insert_with(|| {
            // Closing a connection that does not exist changes nothing.
            let nothing =
                DirectoryChange::Closed(ConnectionId::from_random([0; ConnectionId::BYTES]));
            CommitProof { run, at: now, change: self.host.change(run, nothing) }
        });
        let change = proof.change;
        drop(last);

        self.host.when_committed(run, change, then);
    }

    /// Step 4: gives the swap to `then` once it has a permit.
    fn queue_swap(mut swap: Swap<H>, then: BoxThen<PreparedSwap<H>>) {
        let swapping = swap.swaps.swap_jobs.clone();
        swapping.push(|job| {
            swap.job = Some(job);
            then(Ok(swap));
        });
    }
}

impl<H: Host> Swap<H> {
    /// Performs steps 5 to 7, and calls `then` with whether the connection has moved. Until then,
    /// the socket must be neither read nor written.
    ///
    /// Returns the swap instead if it cannot begin now, for example because something is in
    /// progress for the client. `then` is then never called.
    #[must_use]
    pub fn begin(self, then: BoxThen<bool>) -> Option<Swap<H>> {
        let handle = self.handle.clone();
        if self.swaps.swap_target(&handle) != Some(self.terms.to) {
            return Some(self);
        }

        // A `Tally` runs its callback when all its parts have finished. So step 7 runs when two
        // things have happened: the standby has responded (`settled`), and this function has put
        // the swap into `decided`. If the swap cannot begin, `decided` is dropped, and `then` is
        // never called.
        let now = self.swaps.host.now();
        let decided =
            Tally::new(None, |swap: Option<Swap<H>>| then(swap.is_some_and(Swap::finish)));
        let begun = handle.with(|session, out| {
            let record = self.terms.takeover_request(session, self.copy.is_some())?;
            let settled = decided.split();
            let on_response =
                Standbys::hand_over_responder(&handle, Box::new(|_| settled.finish()));
            swap::begin(session, record, on_response, out);
            let contents = if record.keeps_copy {
                Some(SwapContents::capture(now, session, &handle.info))
            } else {
                None
            };
            Some(contents)
        });
        let Some(contents) = begun else { return Some(self) };
        let connection = handle.info.connection;
        let reason = "the standby relays its client";
        debug!(%connection, standby = %self.terms.to, reason, "swapping a connection");

        if let Some((copy, contents)) = self.copy.as_ref().zip(contents) {
            let filled = copy.with(|session, _| contents.fill(now, session));
            debug_assert!(filled.is_some(), "the empty copy has ended");
            self.swaps.copies.on_swapping(copy);
        }
        decided.add(|swap| *swap = Some(self));
        None
    }

    /// Step 7. Returns whether the connection has moved.
    fn finish(self) -> bool {
        let has_moved = self.handle.has_moved();
        debug!(connection = %self.handle.info.connection, has_moved, "a swap has ended");
        if has_moved {
            // End the connection first, because `on_swapped` may promote the copy to a connection
            // with the same ID.
            self.swaps.local.end(&self.handle);
        }
        if let Some(copy) = &self.copy {
            self.swaps.copies.on_swapped(copy);
        }
        has_moved
    }
}

/// Discards the copy, unless the swap has made it a real copy or a connection.
impl<H: Host> Drop for Swap<H> {
    fn drop(&mut self) {
        if let Some(copy) = self.copy.take() {
            let copies = self.swaps.copies.clone();
            self.swaps.host.after(Duration::ZERO, move || copies.end_empty(&copy));
        }
    }
}
