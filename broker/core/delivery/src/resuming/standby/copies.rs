//! Connections of other nodes for which this node is the *standby*: it takes them over when their
//! owner fails or asks for it.
//!
//! This node has a *copy* of each, which the owner keeps up to date with numbered *records*. A copy
//! is a member of the connection's *topics* (its groups, user and stage), so that publishes for
//! them arrive here, too. It does nothing else until this node has taken the connection over.
//!
//! The cluster's *directory* names the owner and the standby of each connection, by their
//! [`NodeRun`]s. Each node reads its own *replica* of it. The cluster *evicts* a run that has
//! failed.
//!
//! A copy is a `Handle`, like a connection. Note that `Handle::owner` is the run of *this* node,
//! which holds the copy. The connection's owner is `Session::copied_from`.
//!
//! # A takeover
//!
//! 1. `take_over` makes the copy reject further records. The owner acts for the client only with a
//!    *permit* from this node, so `take_over` waits until the last permit has expired.
//! 2. Meanwhile, `await_current_replica` waits until this node's replica is up to date, and its
//!    disk has completed a sync. That is not needed if the owner's run is over.
//! 3. `commit_takeover` waits if a swap of the connection is in progress here. Then it changes the
//!    owner in the directory, and waits for the commit.
//! 4. `confirm_takeover` waits until the replica shows whether that change had an effect.
//! 5. `end_takeover` makes the copy a connection of this node, or drops it, and notifies the
//!    callers.
//!
//! The connections of an evicted run are *orphans*. `review` finds them, and `schedule_takeover`
//! makes them wait for their turn before step 1. An orphan that a client or a backend waits for is
//! taken over at once. The eviction has already decided who owns the orphans, so they wait for no
//! commit, and skip step 4.
//!
//! # A swap
//!
//! In a *swap*, this node exchanges roles with the standby of one of its own connections (see
//! `swaps`). It first makes an *empty copy*, which only collects publishes. The swap then fills
//! that copy and registers it here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use posthorn_cluster::directory::update_batcher::DirectoryChange;
use posthorn_session::record::{CopyRecord, NumberedRecord, Record, RejectedRecords};
use posthorn_session::{AppliedRecord, Session};
use posthorn_types::close::CloseCause;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::history::Replay;
use posthorn_types::message::topic::Audience;
use posthorn_types::sync::{LockRank, Mutex, Ranked};
use tracing::debug;

use crate::groups::interest::Interest;
use crate::histories::client::newest::NewestPositions;
use crate::host::{BoxThen, DeliveryEvent, Host, Then};
use crate::local::LocalConnections;
use crate::local::handle::Handle;
use crate::local::jobs::JobQueue;
use crate::local::registry::ConnectionRegistry;
use crate::peers::rpc::{Reply, Verdict};
use crate::resuming::standby::gate::PublishGate;
use crate::resuming::standby::payloads::SharedPayloads;
use crate::resuming::standby::stranded::{StrandedCleanup, StrandedReports};
use crate::settings::{FindProtocol, RETRY_PAUSE};
use crate::tally::Tally;

/// How long a copy is kept after its last record, if the directory does not name this node as the
/// standby.
pub(super) const UNNAMED_MAX: Duration = Duration::from_secs(30);
/// Prolongs [`UNNAMED_MAX`] for each entry of the directory. The owner names a standby only after
/// it has delivered its pending publishes, which takes longer with more connections.
const UNNAMED_PER_ENTRY: Duration = Duration::from_millis(1);
/// How often to look for copies to take over or to drop, and for *stranded* publishes (those that
/// have reached a copy, but not its owner). The check also runs each time a run joins or leaves.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Prolongs [`CHECK_INTERVAL`] for each copy, so that the checks take a small part of one core at
/// any size.
const INTERVAL_PER_COPY: Duration = Duration::from_micros(200);

/// The copies of other nodes' connections.
pub struct Copies<H: Host> {
    host: Arc<H>,
    /// The connections that this node owns.
    local: Arc<LocalConnections<H>>,
    /// Notifies the other nodes of the topics that have members here.
    interest: Arc<Interest<H>>,
    /// Checks whether a connection that was taken over has missed stored messages of its topics.
    newest: Arc<NewestPositions<H>>,
    /// Drops publishes that arrive late after a failover. It must be active while there are copies.
    gate: Arc<PublishGate<H>>,
    /// Handles the publishes that have reached a copy, but not its owner.
    pub(crate) stranded: Arc<StrandedCleanup<H>>,
    find_protocol: FindProtocol,
    /// The copies. It is changed only while `state` is locked.
    pub(crate) by_id: Arc<ConnectionRegistry<H>>,
    /// The number of empty copies that wait for a swap. They are members of topics, but cannot be
    /// taken over.
    empty_copies: AtomicUsize,
    /// Stores a payload only once, however many copies have it.
    payloads: SharedPayloads,
    /// The takeovers of evicted runs' connections.
    orphans: Arc<JobQueue<H>>,
    state: Ranked<Mutex<CopiesState>>,
}

#[derive(Default)]
struct CopiesState {
    /// By connection, the callers that wait while this node takes it over.
    takeover_waiters: BTreeMap<ConnectionId, Vec<BoxThen<bool>>>,
    /// The copies of swaps in progress. This node may still own their connections.
    swapping: BTreeSet<ConnectionId>,
    /// Number of connections that this node has taken over so far.
    takeovers: u64,
    /// Number of takeovers in progress.
    takeovers_in_progress: usize,
    /// The directory's epoch (its count of joins and evictions) at the last review, and when that
    /// review began.
    last_review: Option<(u64, Instant)>,
    is_reviewing: bool,
}

impl<H: Host> Copies<H> {
    pub(crate) fn new(
        local: &Arc<LocalConnections<H>>,
        interest: &Arc<Interest<H>>,
        newest: &Arc<NewestPositions<H>>,
        gate: &Arc<PublishGate<H>>,
        stranded: Arc<StrandedCleanup<H>>,
        find_protocol: FindProtocol,
    ) -> Arc<Self> {
        Arc::new(Copies {
            host: local.host.clone(),
            local: local.clone(),
            interest: interest.clone(),
            newest: newest.clone(),
            gate: gate.clone(),
            stranded,
            find_protocol,
            by_id: Arc::default(),
            empty_copies: AtomicUsize::new(0),
            payloads: SharedPayloads::default(),
            orphans: local.parallel_jobs(&local.slices.paced_by(&local.backlogs.changes)),
            state: Ranked::new(LockRank::Copies, Mutex::default()),
        })
    }

    pub(crate) fn has(&self, id: ConnectionId) -> bool {
        self.get(id).is_some()
    }

    /// Whether this node continues a connection of an evicted run, or is about to: it has the
    /// connection, or a copy of it.
    pub fn continues(&self, id: ConnectionId) -> bool {
        self.has(id) || self.local.registry.get(id).is_some()
    }

    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    /// Whether there is any copy, empty or not. Copies read broadcasts from a shared log
    /// (`local/broadcast_log`).
    pub(crate) fn need_log(&self) -> bool {
        self.empty_copies.load(Ordering::SeqCst) > 0 || self.count() > 0
    }

    /// The number of connections that this node has taken over so far.
    pub(crate) fn takeovers(&self) -> u64 {
        self.state.lock().takeovers
    }

    /// The number of takeovers that wait for their turn, or are in progress.
    pub(crate) fn arriving(&self) -> usize {
        self.orphans.waiting() + self.state.lock().takeovers_in_progress
    }

    /// Whether connections of evicted runs wait for their takeover.
    pub(crate) fn has_orphans(&self) -> bool {
        self.orphans.len() > 0
    }

    /// Whether the owner of some copies may have been evicted since their last review.
    pub(super) fn may_have_orphans(&self) -> bool {
        let epoch = self.host.directory(|directory| directory.epoch());
        let state = self.state.lock();
        self.count() > 0
            && (state.is_reviewing
                || state.last_review.is_none_or(|(reviewed_epoch, _)| reviewed_epoch != epoch))
    }

    /// The copy of a connection of another node.
    pub fn get(&self, id: ConnectionId) -> Option<Arc<Handle<H>>> {
        self.by_id.get(id)
    }

    /// Responds with the publishes that the copy with this ID has, but to which its owner has not
    /// given a sequence number. The owner asks for them before it moves the connection.
    pub(crate) fn list_stranded(&self, id: &[u8]) -> Reply {
        let copy = ConnectionId::try_from(id).ok().and_then(|id| self.get(id));
        let stranded = copy.map(|copy| self.stranded.list_unnumbered(&copy, Duration::ZERO));
        Reply { stranded: stranded.unwrap_or_default(), ..Verdict::Done.into() }
    }

    /// Applies the records of `owner` to their copies. Once the work that they cause is done, such
    /// as joins or a takeover, calls `then` with the rejected records.
    ///
    /// After a record is rejected here, the further records of its connection are skipped.
    pub(crate) fn on_records(
        self: &Arc<Self>,
        owner: NodeRun,
        mut records: Vec<NumberedRecord>,
        then: impl Then<RejectedRecords>,
    ) {
        // The tally calls `then` once all its parts are finished: this one, and one per `defer`.
        let tally = Tally::new(RejectedRecords::new(), then);
        let mut rejected = RejectedRecords::new();
        self.payloads.share(owner, &mut records, &self.local.budget);

        for NumberedRecord { connection, number, record } in records {
            if rejected.iter().any(|(other, _)| *other == connection) {
                continue;
            }

            let defer = || defer_response(&tally, connection, number);
            let applied = match record {
                Record::Copy(copy) => self.begin_copy(connection, owner, number, &copy, defer),
                // The record refers to an earlier payload by a number, and `share` has not found
                // that payload.
                Record::Message(message) if message.frame_name > 0 => None,
                record => self.apply_record(connection, owner, number, record, defer),
            };
            if applied.is_none() {
                rejected.push((connection, number));
            }
        }
        tally.add(|all_rejected| all_rejected.append(&mut rejected));
    }

    /// Applies one record to an existing copy. Returns `None` if it is rejected.
    ///
    /// If the record starts work whose result is not known yet, `defer` supplies the callback for
    /// that result.
    fn apply_record(
        self: &Arc<Self>,
        id: ConnectionId,
        owner: NodeRun,
        number: u64,
        record: Record,
        defer: impl FnOnce() -> BoxThen<bool>,
    ) -> Option<()> {
        let handle = self.get(id)?;
        let now = self.host.now();
        let applied = handle.with(|session, _| {
            // The record may change the groups and tags. First take the pending broadcasts from the
            // shared log, because the former groups and tags must filter them.
            if matches!(record, Record::State(_)) {
                self.local.log.catch_up(&handle, session);
            }
            session.on_record(now, owner, number, record)
        });

        match applied? {
            AppliedRecord::Done => (),
            AppliedRecord::Groups(groups) => {
                let before = handle.read(|session| session.profile.groups().clone());
                for group in before.difference(&groups) {
                    self.local.members.leave(&handle, Audience::Group(group.clone()));
                }
                let joined = groups.difference(&before).cloned().map(Audience::Group);
                self.join_copy(&handle, joined, defer());

                // The owner has changed the groups first. So this copy may have kept messages of
                // the groups that were left, which the owner has skipped.
                let left_groups = before.difference(&groups).cloned().map(Audience::Group);
                let left_topics = left_groups.map(|group| handle.topic(group).id()).collect();
                handle.with(|session, _| session.drop_passed_over(&handle.info, &left_topics));
            }
            AppliedRecord::TakeOver => {
                debug!(connection = %id, %owner, "the owner asks for a takeover");
                self.take_over(id, defer());
            }
            AppliedRecord::Ended => {
                // A copy that accepts records is not being taken over, so no caller waits.
                drop(self.drop_copy(&handle));
            }
        }
        Some(())
    }

    /// Creates a copy from its first record, replaces any former one, and joins its topics. Returns
    /// `None` if this node cannot hold the copy. `defer` supplies the callback for the result of
    /// the joins.
    fn begin_copy(
        self: &Arc<Self>,
        id: ConnectionId,
        owner: NodeRun,
        number: u64,
        copy: &CopyRecord,
        defer: impl FnOnce() -> BoxThen<bool>,
    ) -> Option<()> {
        let (handle, audiences) = self.create_copy(id, (owner, number, copy))?;

        let state = self.state.lock();
        // Reject the copy while this node takes the connection over, or still has it. In the second
        // case, this node has not noticed yet that it has lost the connection.
        if state.takeover_waiters.contains_key(&id) || self.local.registry.get(id).is_some() {
            return None;
        }
        let former = self.get(id);
        self.by_id.insert(handle.clone());
        self.host.on_event(DeliveryEvent::Copies(self.count()));
        drop(state);

        self.join_copy(&handle, audiences.into_iter(), defer());
        if let Some(former) = former {
            self.local.end(&former);
        }
        Some(())
    }

    /// Creates a copy from its owner, the number of its first record, and that record. Returns it
    /// with the topics that it must join, or `None` if this node cannot hold it.
    fn create_copy(
        &self,
        id: ConnectionId,
        record: (NodeRun, u64, &CopyRecord),
    ) -> Option<(Arc<Handle<H>>, Vec<Audience>)> {
        // `may_act` needs this node's lease from the cluster, unless the node serves without a
        // quorum.
        let run = self.host.lease_status().may_act()?;
        let now = self.host.now();
        let (_, _, copy) = record;
        let info = ConnectionInfo::decode(id, &copy.context).ok()?;
        let attachment = self.host.attach_copy(&info)?;
        if self.local.budget.is_full() {
            debug!(connection = %id, reason = "the memory budget is full", "rejecting a copy");
            return None;
        }

        let (mut session, groups) =
            Session::from_copy((now, &self.local.budget), record, self.find_protocol)?;
        self.gate.on_copy();
        self.local.log.begin_copy(&mut session);
        let mut audiences = session.profile.audiences(&info);
        audiences.extend(groups.into_iter().map(Audience::Group));
        Some((Handle::new(&self.local, info, run, session, attachment), audiences))
    }

    /// Creates the empty copy for a swap of one of this node's connections with `to`.
    /// [`Copies::end_empty`] must follow.
    ///
    /// The copy's joins need no commit, because the connection itself is still here, and keeps this
    /// node registered for the same topics.
    pub(super) fn begin_empty(
        &self,
        id: ConnectionId,
        to: NodeRun,
        copy: &CopyRecord,
    ) -> Option<Arc<Handle<H>>> {
        // The record number 0 marks a copy as empty.
        let record_number = 0;
        let (handle, audiences) = self.create_copy(id, (to, record_number, copy))?;
        self.empty_copies.fetch_add(1, Ordering::SeqCst);
        if self.local.members.join(&handle, audiences, &Replay::default()).has_failed() {
            self.end_empty(&handle);
            return None;
        }
        Some(handle)
    }

    /// Registers the copy of a swap, which has now been filled. From now on, it accepts the records
    /// of the next owner.
    pub(super) fn on_swapping(&self, copy: &Arc<Handle<H>>) {
        let mut state = self.state.lock();
        state.swapping.insert(copy.info.connection);
        self.by_id.insert(copy.clone());
        self.host.on_event(DeliveryEvent::Copies(self.count()));
    }

    /// Ends a swap, and keeps its copy only if the swap has made this node the standby. The replica
    /// must know the outcome.
    pub(super) fn on_swapped(self: &Arc<Self>, copy: &Arc<Handle<H>>) {
        let id = copy.info.connection;
        let run = copy.owner;
        if self.host.directory(|directory| directory.entry(id)?.standby) != Some(run) {
            let is_owner = false;
            self.promote_or_drop(copy, is_owner);
        }
        self.state.lock().swapping.remove(&id);
    }

    /// Ends what [`Copies::begin_empty`] has begun. Drops the copy, unless it has become a real
    /// copy or a connection.
    pub(super) fn end_empty(&self, copy: &Arc<Handle<H>>) {
        if !self.by_id.has(copy) && !self.local.registry.has(copy) {
            self.local.end(copy);
        }
        self.empty_copies.fetch_sub(1, Ordering::SeqCst);
    }

    /// Adds a copy to topics. Calls `then` with whether that has succeeded, once publishers know of
    /// it.
    fn join_copy(
        self: &Arc<Self>,
        handle: &Arc<Handle<H>>,
        audiences: impl Iterator<Item = Audience>,
        then: BoxThen<bool>,
    ) {
        let joins = self.local.members.join(handle, audiences, &Replay::default());
        self.interest.when_joined(handle, joins, |joined| then(joined.is_ok()));
    }

    /// Takes a connection over, and calls `then` with whether this node has it afterwards. From now
    /// on, the copy rejects records, so the former owner can accept nothing more for the
    /// connection.
    pub fn take_over(self: &Arc<Self>, id: ConnectionId, then: BoxThen<bool>) {
        let now = self.host.now();
        let mut state = self.state.lock();
        let Some(handle) = self.get(id).filter(|copy| copy.begin_takeover(now)) else {
            // There is no copy, or it was dropped. An earlier takeover may have succeeded.
            drop(state);
            then(self.local.registry.get(id).is_some());
            return;
        };
        let waiters = state.takeover_waiters.entry(id).or_default();
        waiters.push(then);
        if waiters.len() > 1 {
            // The takeover is already in progress.
            return;
        }
        state.takeovers_in_progress += 1;
        drop(state);

        // Wait for both steps 1 and 2: the end of the owner's permit, and a current replica.
        let (permit_left, owner) =
            handle.read(|session| (session.promised_for(now), session.copied_from()));
        if let Some(owner) = owner {
            debug!(
                connection = %id,
                %owner,
                is_owner_evicted = self.host.directory(|directory| directory.is_over(owner)),
                "taking a connection over"
            );
        }
        let this = self.clone();
        let run = handle.owner;
        let ready = Tally::new((), |()| this.commit_takeover(handle));
        if !permit_left.is_zero() {
            let permit_expired = ready.split();
            self.host.after(permit_left, || permit_expired.finish());
        }
        self.clone().await_current_replica(owner, run, ready);
    }

    /// Finishes `ready` once this node's replica is up to date and its disk has completed a sync,
    /// or once `owner` or this node's `run` is over.
    ///
    /// If this node's disk hangs, the connection is better left with an owner that may be alive.
    fn await_current_replica(
        self: Arc<Self>,
        owner: Option<NodeRun>,
        run: NodeRun,
        ready: Tally<()>,
    ) {
        let host = self.host.clone();
        if host.lease_status().run != Some(run)
            || owner.is_none_or(|owner| host.directory(|directory| directory.is_over(owner)))
        {
            ready.finish();
            return;
        }

        self.host.clone().prove_replica(move |keeps_up| {
            if keeps_up {
                ready.finish();
            } else {
                host.after(RETRY_PAUSE, move || self.await_current_replica(owner, run, ready));
            }
        });
    }

    /// Makes this node the connection's owner in the directory.
    fn commit_takeover(self: Arc<Self>, handle: Arc<Handle<H>>) {
        let id = handle.info.connection;
        let run = handle.owner;
        let host = self.host.clone();
        if self.state.lock().swapping.contains(&id) {
            // Wait until the swap has ended.
            host.after(RETRY_PAUSE, || self.commit_takeover(handle));
            return;
        }
        if !self.by_id.has(&handle) {
            // The copy was dropped meanwhile.
            let is_owner = false;
            self.end_takeover(&handle, is_owner);
            return;
        }

        // If the owner was evicted, the directory already counts its standby as the connection's
        // holder.
        let is_successor = host.directory(|directory| {
            directory
                .entry(id)
                .is_some_and(|entry| entry.owner != run && directory.holder(entry) == Some(run))
        });
        let update = match handle.read(Session::swaps_with) {
            Some(former_owner) => DirectoryChange::Swapped(id, former_owner),
            None => DirectoryChange::TakenOver(id),
        };
        // The directory ignores this if the owner has named another standby before.
        let change = host.change(run, update);

        if is_successor && change.is_some() {
            // The commit cannot change the outcome, so do not wait for it. Only count it, which
            // paces further takeovers.
            let uncommitted = self.local.backlogs.changes.begin();
            host.when_committed(run, change, |_| drop(uncommitted));
            let is_owner = true;
            self.end_takeover(&handle, is_owner);
        } else {
            host.when_committed(run, change, move |is_committed| {
                self.confirm_takeover(handle, is_committed);
            });
        }
    }

    /// After the commit, waits until the replica shows whether this node owns the connection.
    fn confirm_takeover(self: Arc<Self>, handle: Arc<Handle<H>>, is_committed: bool) {
        if is_committed {
            handle
                .clone()
                .check_ownership(Box::new(move |is_owner| self.end_takeover(&handle, is_owner)));
        } else {
            // This node's run has ended.
            let is_owner = false;
            self.end_takeover(&handle, is_owner);
        }
    }

    /// Ends a takeover that [`Copies::take_over`] has begun.
    fn end_takeover(self: &Arc<Self>, handle: &Arc<Handle<H>>, is_owner: bool) {
        debug!(connection = %handle.info.connection, is_owner, "a takeover has ended");
        self.promote_or_drop(handle, is_owner);
        self.state.lock().takeovers_in_progress -= 1;
    }

    /// Makes a copy a connection of this node if `is_owner` is set, and otherwise drops it.
    /// Notifies the callers that wait for its takeover.
    fn promote_or_drop(self: &Arc<Self>, handle: &Arc<Handle<H>>, is_owner: bool) {
        if !is_owner {
            for then in self.drop_copy(handle) {
                then(false);
            }
            return;
        }

        let now = self.host.now();
        let mut state = self.state.lock();
        state.takeovers += 1;
        handle.with(|session, out| session.take_over(now, state.takeovers, out));
        // Register the connection before the copy is removed, so that every request finds it.
        self.local.registry.insert(handle.clone());
        let waiters = self.remove(&mut state, handle);
        drop(state);

        if self.host.lease_status().run != Some(handle.owner) {
            // The run has ended meanwhile, and its other connections may have been closed already.
            handle.close(CloseCause::Fenced);
        }
        // List the connection among the members of its topics.
        self.local.members.show(handle);
        self.newest.on_taken_over(handle);
        self.host.on_taken_over(handle.clone());
        for then in waiters {
            then(true);
        }
    }

    /// Removes and ends a copy. Returns the callers that waited for its takeover.
    fn drop_copy(self: &Arc<Self>, handle: &Arc<Handle<H>>) -> Vec<BoxThen<bool>> {
        let waiters = self.remove(&mut self.state.lock(), handle);
        self.local.end(handle);
        waiters
    }

    /// Removes this very copy, if it is still registered. Returns the callers that waited for its
    /// takeover.
    fn remove(&self, state: &mut CopiesState, handle: &Arc<Handle<H>>) -> Vec<BoxThen<bool>> {
        if !self.by_id.has(handle) {
            return Vec::new();
        }
        self.by_id.remove(handle);
        self.host.on_event(DeliveryEvent::Copies(self.count()));
        state.takeover_waiters.remove(&handle.info.connection).unwrap_or_default()
    }

    /// Whether this node has a copy that it must take over, or has begun to.
    pub fn is_arriving(&self, id: ConnectionId) -> bool {
        self.get(id).is_some_and(|copy| self.is_moving_here(&copy))
    }

    /// Whether a handle is a copy whose takeover has begun, or whose owner's run is over.
    fn is_moving_here(&self, handle: &Handle<H>) -> bool {
        let (owner, copied_at) =
            handle.read(|session| (session.copied_from(), session.copied_at()));
        owner.is_some_and(|owner| {
            let has_takeover_begun = copied_at.is_none();
            has_takeover_begun || self.host.directory(|directory| directory.is_over(owner))
        })
    }

    /// Takes over those of these members that are moving to this node, because their takeover has
    /// begun or their owner was evicted. Calls `then` once all these takeovers have ended.
    pub(crate) fn finish_takeovers(
        self: &Arc<Self>,
        members: impl Iterator<Item = Arc<Handle<H>>> + Send + 'static,
        then: impl Then<()>,
    ) {
        let this = self.clone();
        let jobs = JobQueue::new(&self.host, &self.local.slices, self.local.slices.size);
        let take_over = move |done: &mut Tally<()>, member: Arc<Handle<H>>| {
            if this.is_moving_here(&member) {
                let done = done.split();
                this.schedule_takeover(&jobs, member, |()| done.finish());
            }
        };
        self.local.slices.fold(members, Tally::new((), then), take_over, Tally::finish);
    }

    /// Queues a takeover in `jobs`, and calls `then` once it has ended. It is skipped if the copy
    /// is gone by then.
    fn schedule_takeover(
        self: &Arc<Self>,
        jobs: &Arc<JobQueue<H>>,
        copy: Arc<Handle<H>>,
        then: impl Then<()>,
    ) {
        let this = self.clone();
        jobs.push(move |job| {
            let on_ended = move |_| {
                drop(job);
                then(());
            };
            if this.by_id.has(&copy) {
                this.take_over(copy.info.connection, Box::new(on_ended));
            } else {
                on_ended(false);
            }
        });
    }

    /// Takes over the connections of evicted runs, and drops copies that are not needed any more.
    pub(crate) fn review(self: &Arc<Self>) {
        self.payloads.review(self.host.now());
        if self.count() > 0 {
            // Keep the gate for late publishes active while there are copies.
            self.gate.on_copy();
        }

        let Some(run) = self.host.lease_status().held() else { return };
        let epoch = self.host.directory(|directory| directory.epoch());
        let now = self.host.now();
        let interval = CHECK_INTERVAL + INTERVAL_PER_COPY * self.count() as u32;
        let mut state = self.state.lock();
        let is_recent = |(reviewed_epoch, began_at): (u64, Instant)| {
            reviewed_epoch == epoch && now < began_at + interval
        };
        if state.is_reviewing || state.last_review.is_some_and(is_recent) {
            return;
        }
        state.last_review = Some((epoch, now));
        state.is_reviewing = true;
        drop(state);

        // Scan the copies in slices, between which other tasks run.
        let this = self.clone();
        let check = move |(orphans, reports): &mut (usize, StrandedReports), copy| {
            let is_orphan = this.review_copy(now, copy, reports);
            if is_orphan {
                *orphans += 1;
            }
        };
        let this = self.clone();
        let on_scanned = move |(orphans, reports)| this.finish_review(run, orphans, &reports);
        self.local.slices.fold(self.by_id.iter(), Default::default(), check, on_scanned);
    }

    /// Reports what a review has found, and begins the next one if that is already due.
    fn finish_review(self: &Arc<Self>, run: NodeRun, orphans: usize, reports: &StrandedReports) {
        self.stranded.report(reports);
        if orphans > 0 {
            self.host.on_event(DeliveryEvent::Orphans(run, orphans));
        }
        self.state.lock().is_reviewing = false;
        self.review();
    }

    /// Reviews one copy: drops it, queues its takeover, or adds its stranded publishes to
    /// `reports`. Returns whether it has queued a takeover.
    fn review_copy(
        self: &Arc<Self>,
        now: Instant,
        copy: Arc<Handle<H>>,
        reports: &mut StrandedReports,
    ) -> bool {
        let Some((owner, copied_at)) =
            copy.read(|session| session.copied_from().zip(session.copied_at()))
        else {
            // The takeover has begun, or is complete.
            return false;
        };
        let run = copy.owner;
        // A copy is wanted if the directory names this node as the standby, or if the owner may
        // still do so.
        let (is_wanted, is_orphan) = self.host.directory(|directory| {
            let standby_entry =
                directory.entry(copy.info.connection).filter(|entry| entry.standby == Some(run));
            let may_be_named = || {
                let unnamed_max = UNNAMED_MAX + UNNAMED_PER_ENTRY * directory.len() as u32;
                now < copied_at + unnamed_max && !directory.is_over(owner)
            };
            let is_wanted = !directory.is_over(run) && (standby_entry.is_some() || may_be_named());
            (is_wanted, standby_entry.is_some_and(|entry| directory.holder(entry) == Some(run)))
        });

        if !is_wanted && !self.state.lock().swapping.contains(&copy.info.connection) {
            // End the copy, unless a record or a takeover has come meanwhile. From then on, it
            // rejects both.
            let has_ended = copy.with(|session, out| {
                let is_unchanged = session.copied_at() == Some(copied_at);
                if is_unchanged {
                    session.end(out);
                }
                is_unchanged
            });
            if has_ended {
                let reason = "this node is not the standby";
                debug!(connection = %copy.info.connection, %owner, reason, "dropping a copy");
                self.drop_copy(&copy);
            }
        } else if is_orphan && copy.begin_takeover(now) {
            self.schedule_takeover(&self.orphans, copy, drop);
            return true;
        } else {
            self.stranded.add_to_reports(&copy, owner, reports);
        }
        false
    }
}

/// Makes the response to a request of records wait for one record. Returns the callback for that
/// record's result, which rejects the record on `false`.
fn defer_response(
    tally: &Tally<RejectedRecords>,
    connection: ConnectionId,
    number: u64,
) -> BoxThen<bool> {
    let tally = tally.split();
    Box::new(move |is_done| {
        tally.add(|rejected| {
            if !is_done {
                rejected.push((connection, number));
            }
        });
    })
}
