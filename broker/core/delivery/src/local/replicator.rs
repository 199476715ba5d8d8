//! Sends the records of this node's sessions to their standbys, and passes the responses to the
//! sessions.
//!
//! A *standby* is a node that keeps a *copy* of a connection, and takes over if this node fails. A
//! *record* is one change of the connection, which the standby applies to its copy. The records for
//! one standby are spread over several *lanes*, each of which keeps its order. A *link* is one lane
//! to one standby, with its queue.
//!
//! The *backlog* counts the records in progress, and slows publishers if there are too many. A
//! record *is awaited* if the standby responds only after it has done what the record asks for,
//! which may need a commit in Raft.
//!
//! This file also decides when a standby has failed, and changes a connection's standby in the
//! cluster's directory. A standby fails only if it makes no progress. That time is counted in
//! periodic checks, so a stall of this node does not count against the standby.
//!
//! # Why a broadcast costs a record for each member with a standby
//!
//! A client gets the messages of all its groups and posts in one numbered sequence. The standby
//! must know that order before the client sees it. The records are cheap: those for many members
//! travel as one payload and a packed list (`engine/delivery/wire/packed`), and carry the clients'
//! last acknowledgements.
//!
//! One record for a whole broadcast would save about 25 % of the cost of a delivery, or 10 % if the
//! write to the socket is counted. But it would need a fence at each takeover, one lane for all
//! records, and a way to recover members that fall out of step.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use posthorn_cluster::directory::update_batcher;
use posthorn_session::effects::{Effects, OutgoingRecord, StandbyChange};
use posthorn_session::record::{NumberedRecord, Record, RejectedRecords};
use posthorn_session::{Session, StandbyEvent};
use posthorn_types::ids::NodeRun;
use posthorn_types::message::outcome::{PostError, PostRefused};
use posthorn_types::sync::{LockRank, Mutex, MutexGuard, Ranked};
use tracing::debug;

use crate::host::{DeliveryEvent, Host, Responder};
use crate::local::Backlogs;
use crate::local::frame_names::FrameNames;
use crate::local::handle::Handle;
use crate::local::record_queue::{
    RECORDS_MAX, RecordInFlight, RecordQueue, ResponseCounts, SentRequest, weight,
};
use crate::local::slices::Scanner;
use crate::peers::Peers;
use crate::peers::request::{PeerRequest, PeerResponse};
use crate::settings::{DeliverySettings, RETRY_PAUSE};

/// How long a standby that did not respond is avoided for new copies.
const AVOID_TIME: Duration = Duration::from_secs(10);
/// A standby that is *silent* (it does not even respond to probes) fails after this many checks
/// without progress.
const CHECKS_IF_SILENT: u32 = 4;
/// Any standby fails after this many checks without progress.
const CHECKS_MAX: u32 = 5 * CHECKS_IF_SILENT;
/// How many records a link sends before it yields its thread. With fewer, it would fall behind
/// while other tasks keep the threads busy.
const RECORDS_PER_TURN: usize = 4 * RECORDS_MAX;
/// The timeout of a request. It only lets a lane forget requests that were given up long ago.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Queues and sends the records of all local sessions. It is called while a session is locked,
/// which keeps that session's records in order.
pub(crate) struct Replicator<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    backlogs: Backlogs<H>,
    /// Works through many records in slices, and lets other work run between them.
    slices: Arc<Scanner<H>>,
    check_interval: Duration,
    /// For each lane, the links that were used since the last check. The limits for clients'
    /// unacknowledged messages bound the links' queues.
    lanes: Vec<Ranked<Mutex<RecordLinks<H>>>>,
    /// By standby, the counts of responses that its links share.
    responses: Mutex<BTreeMap<NodeRun, Weak<ResponseCounts>>>,
    /// The standbys that have failed recently.
    failed_standbys: Mutex<FailedStandbys>,
    /// The number of frames that have got a name so far. A *name* is a number that stands for a
    /// frame's payload in later records: see `FrameNames`.
    named_frame_count: AtomicU64,
}

/// When each standby last failed to respond.
#[derive(Default)]
pub(crate) struct FailedStandbys(BTreeMap<NodeRun, Instant>);

/// The path of records from one [`NodeRun`] of this node to one standby, in one lane.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RecordLink {
    owner: NodeRun,
    standby: NodeRun,
    lane: u64,
}

/// The queue of one link, and the state of its sending.
struct RecordLinkState<H: Host> {
    queue: RecordQueue<RecordSender<H>>,
    frame_names: FrameNames,
    /// Only one thread at a time sends, which keeps the order.
    is_sending: bool,
    /// The number of requests whose outcome the host has not reported. The link stays until then,
    /// so that no request number is used twice.
    unreported: usize,
    /// The number of the request that the host has just refused to send, because it holds too much
    /// unsent data for the standby (`LaneFull`).
    refused_request: Option<u64>,
}

/// The connection that has sent a record.
type RecordSender<H> = Arc<Handle<H>>;

type RecordLinks<H> = BTreeMap<RecordLink, RecordLinkState<H>>;

impl<H: Host> Replicator<H> {
    pub(super) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        backlogs: &Backlogs<H>,
        slices: &Arc<Scanner<H>>,
        settings: DeliverySettings,
    ) -> Arc<Self> {
        Arc::new(Replicator {
            host: host.clone(),
            peers: peers.clone(),
            backlogs: backlogs.clone(),
            slices: slices.clone(),
            check_interval: settings.standby_timeout / CHECKS_IF_SILENT,
            // More lanes make smaller requests, which pays only if threads are free for them.
            lanes: (0..(settings.workers as u64 / 2).clamp(1, host.lanes()))
                .map(|_| Ranked::new(LockRank::Records, Mutex::default()))
                .collect(),
            responses: Mutex::default(),
            failed_standbys: Mutex::default(),
            named_frame_count: AtomicU64::new(0),
        })
    }

    /// Queues a session's records for their standbys. Call this while the session is locked.
    pub(super) fn queue(
        self: &Arc<Self>,
        handle: &Arc<Handle<H>>,
        records: impl IntoIterator<Item = OutgoingRecord>,
    ) {
        let mut records = records.into_iter().peekable();
        // Only the messages that follow a new copy have their payloads replaced by names (see
        // `FrameNames`).
        let should_name_frames =
            matches!(records.peek(), Some(OutgoingRecord { record: Record::Copy(_), .. }));
        // Connections that were opened within the same 32 ms share a lane. A broadcast visits
        // members in that order, so its requests are large, and its threads rarely compete for one
        // lane's lock.
        let connection = handle.info.connection;
        let lane = handle.info.connected_at_ms / 32 % self.lanes.len() as u64;
        let mut links = self.lanes[lane as usize].lock();
        for OutgoingRecord { standby, number, mut record } in records {
            let link = RecordLink { owner: handle.owner, standby, lane };
            let state = links.entry(link).or_insert_with(|| {
                self.clone().schedule_check(link);
                RecordLinkState {
                    queue: RecordQueue::new(self.response_counts_for(standby)),
                    frame_names: FrameNames::default(),
                    is_sending: false,
                    unreported: 0,
                    refused_request: None,
                }
            });
            match &mut record {
                Record::Copy(_) => state.frame_names.expire(self.host.now()),
                Record::Message(message) if should_name_frames => {
                    state.frame_names.apply(message, &self.named_frame_count);
                }
                _ => (),
            }
            let record = NumberedRecord { connection, number, record };
            self.backlogs.records.on_begun(weight(&record));
            state.queue.push(handle.clone(), record);
            self.begin_sending(link, state);
        }
    }

    /// Names, replaces or removes a connection's standby in the directory, and later reports the
    /// result to its session. Call this while the session is locked.
    pub(super) fn change_standby(&self, handle: &Arc<Handle<H>>, change: StandbyChange) {
        let standby = match change {
            StandbyChange::Name(standby) | StandbyChange::Replace { standby, .. } => Some(standby),
            StandbyChange::Remove => None,
        };
        let connection = handle.info.connection;
        match standby {
            Some(standby) => debug!(%connection, %standby, "naming a standby in the directory"),
            None => debug!(%connection, "removing a standby from the directory"),
        }
        let update = update_batcher::DirectoryChange::Standby(connection, standby);
        let number = self.host.change(handle.owner, update);

        let uncommitted = self.backlogs.changes.begin();
        let handle = handle.clone();
        self.host.when_committed(handle.owner, number, move |is_committed| {
            drop(uncommitted);
            report_standby_change(handle, change, is_committed);
        });
    }

    pub(crate) fn failed_standbys(&self) -> MutexGuard<'_, FailedStandbys> {
        self.failed_standbys.lock()
    }

    /// Reports that this many connections have lost their copy at `standby`, if any have.
    pub(crate) fn report_lost(&self, standby: NodeRun, connections: usize, reason: &'static str) {
        if connections > 0 {
            self.host.on_event(DeliveryEvent::CopiesLost { standby, connections, reason });
        }
    }

    /// The number of links.
    pub(crate) fn len(&self) -> usize {
        self.lanes.iter().map(|links| links.lock().len()).sum()
    }

    /// Returns the counts of responses that all links to `standby` share.
    fn response_counts_for(&self, standby: NodeRun) -> Arc<ResponseCounts> {
        let mut by_standby = self.responses.lock();
        by_standby.retain(|_, counts| counts.strong_count() > 0);
        let counts = by_standby.get(&standby).and_then(Weak::upgrade).unwrap_or_default();
        by_standby.insert(standby, Arc::downgrade(&counts));
        counts
    }

    /// Calls `call` with the locked state of a link. Returns `None` if the link no longer exists.
    fn with_link<T>(
        &self,
        link: RecordLink,
        call: impl FnOnce(&mut RecordLinkState<H>) -> Option<T>,
    ) -> Option<T> {
        call(self.lanes[link.lane as usize].lock().get_mut(&link)?)
    }

    /// Schedules a turn of sending, if the link can send and no turn is scheduled or running.
    fn begin_sending(self: &Arc<Self>, link: RecordLink, state: &mut RecordLinkState<H>) {
        if state.queue.can_send() && !state.is_sending {
            state.is_sending = true;
            self.send_after(Duration::ZERO, link, None);
        }
    }

    /// Schedules `send_turn`. `refused` is a request to repeat first: its number and its records.
    fn send_after(
        self: &Arc<Self>,
        delay: Duration,
        link: RecordLink,
        refused: Option<(u64, Vec<NumberedRecord>)>,
    ) {
        let this = self.clone();
        self.host.after(delay, move || this.send_turn(link, refused));
    }

    /// Sends a link's requests for one turn, and schedules the next turn unless nothing more can be
    /// sent. It begins with the request that the host has `refused` with `LaneFull`, if there is
    /// one.
    fn send_turn(
        self: &Arc<Self>,
        link: RecordLink,
        mut refused: Option<(u64, Vec<NumberedRecord>)>,
    ) {
        let mut sent = 0;
        while sent < RECORDS_PER_TURN {
            let Some((number, records)) = self.take_request(link, refused.take()) else { return };
            self.send(link, number, &records);
            // If the host has refused the request, `send` has already called `on_outcome`, which
            // has noted the request's number.
            let refused_number = self.with_link(link, |state| state.refused_request.take());
            if refused_number == Some(number) {
                self.send_after(RETRY_PAUSE, link, Some((number, records)));
                return;
            }
            sent += records.len();
        }
        self.send_after(Duration::ZERO, link, None);
    }

    /// Returns the number and the records of the next request: the `refused` one unless it was
    /// given up, or a new one. After `None`, the link is no longer sending.
    fn take_request(
        &self,
        link: RecordLink,
        refused: Option<(u64, Vec<NumberedRecord>)>,
    ) -> Option<(u64, Vec<NumberedRecord>)> {
        self.with_link(link, |state| {
            let refused = refused.filter(|(number, _)| state.queue.is_in_flight(*number));
            let next = refused.or_else(|| {
                let (number, records) = state.queue.take_request()?;
                // Awaited records leave the backlog now, because a standby's disk must not slow
                // publishers.
                if records[0].record.has_deferred_response() {
                    self.backlogs.records.on_finished(records.iter().map(weight).sum());
                }
                Some((number, records))
            });
            state.is_sending = next.is_some();
            if next.is_some() {
                state.unreported += 1;
            }
            next
        })
    }

    fn send(self: &Arc<Self>, link: RecordLink, number: u64, records: &[NumberedRecord]) {
        let lease = self.host.lease_status();
        let this = self.clone();
        let then = move |response| this.on_outcome(link, number, response);

        // Send nothing if either run is over. If it is this node's run, its connections continue at
        // their standbys. A run that has left the cluster by itself may still send.
        let local_run = lease.run.or(lease.left);
        if local_run != Some(link.owner) || !self.peers.is_current(link.standby) {
            then(Err(PostError::NotSent));
            return;
        }
        let request = PeerRequest::Records(link.owner, Cow::Borrowed(records));
        self.host.send(link.standby, link.lane, request, REQUEST_TIMEOUT, then);
    }

    /// Handles the end of a request, with or without a response.
    fn on_outcome(
        self: &Arc<Self>,
        link: RecordLink,
        number: u64,
        response: Result<PeerResponse, PostError>,
    ) {
        let request = self.with_link(link, |state| {
            state.unreported -= 1;
            if matches!(response, Err(PostError::Refused(PostRefused::LaneFull))) {
                // `send_turn` repeats the request after a pause.
                state.refused_request = Some(number);
                return None;
            }
            if response.is_err() {
                // The standby may have missed names that this request has introduced.
                state.frame_names = FrameNames::default();
            }
            let request = state.queue.on_outcome(number, response.is_ok());
            self.begin_sending(link, state);
            request
        });
        // The request will be repeated, or was given up before.
        let Some(request) = request else { return };
        match response {
            // A small response is handled at once.
            Ok(PeerResponse::Records(rejected))
                if request.records.len() <= self.slices.size / 8 =>
            {
                self.on_response(link.standby, request, &rejected);
            }
            // A large response gets its own turn, because a lane may report many responses in one
            // turn.
            Ok(PeerResponse::Records(rejected)) => {
                let this = self.clone();
                self.host.after(Duration::ZERO, move || {
                    this.on_response(link.standby, request, &rejected);
                });
            }
            _ => self.give_up(link.standby, vec![request], "it cannot be reached"),
        }
    }

    /// Notifies the sessions of a request that the standby has confirmed or rejected their records.
    fn on_response(
        &self,
        standby: NodeRun,
        request: SentRequest<RecordSender<H>>,
        rejected: &RejectedRecords,
    ) {
        let SentRequest { records, is_awaited, weight, .. } = request;
        let mut lost_copies = 0;
        // Consecutive records of one connection are reported together, by the last of them. Awaited
        // records are reported one by one, because a caller may wait for each.
        let is_reported_together =
            |earlier: &RecordInFlight<RecordSender<H>>, next: &RecordInFlight<RecordSender<H>>| {
                !is_awaited && Arc::ptr_eq(&earlier.sender, &next.sender)
            };
        for RecordInFlight { sender, connection, number } in
            records.chunk_by(is_reported_together).flat_map(<[_]>::last)
        {
            // A rejection also covers all later records of its connection.
            let first_rejected = rejected
                .iter()
                .filter(|(id, first)| id == connection && first <= number)
                .map(|(_, first)| *first)
                .min();
            let result = match first_rejected {
                Some(first) => Err(Some(first)),
                None => Ok(()),
            };
            let event = StandbyEvent::Responded { standby, last: *number, result };
            if sender.with(|session, out| apply_standby_event(session, event, out)) {
                let reason = "it has rejected a record";
                debug!(%connection, %standby, reason, "lost a standby");
                lost_copies += 1;
            }
        }

        // Awaited records have left the backlog when they were sent.
        self.backlogs.records.on_finished(if is_awaited { 0 } else { weight });
        self.report_lost(
            standby,
            lost_copies,
            "it has taken them over, or has dropped their copies",
        );
    }

    /// Schedules the next check of a link. Each check schedules another, for as long as the link
    /// exists.
    fn schedule_check(self: Arc<Self>, link: RecordLink) {
        self.host.clone().after(self.check_interval, move || self.check_link(link));
    }

    /// Removes an idle link, or gives up its requests that make no progress.
    fn check_link(self: Arc<Self>, link: RecordLink) {
        let checks_max =
            if self.peers.is_silent(link.standby) { CHECKS_IF_SILENT } else { CHECKS_MAX };
        let mut links = self.lanes[link.lane as usize].lock();
        let Some(state) = links.get_mut(&link) else { return };
        if state.queue.is_empty() && !state.is_sending && state.unreported == 0 {
            links.remove(&link);
            return;
        }

        state.frame_names.expire(self.host.now());
        let checks_without_progress = state.queue.check();
        let is_waiting = checks_without_progress > 0;
        let stalled = state.queue.take_stalled(checks_max);
        self.begin_sending(link, state);
        drop(links);

        if !stalled.is_empty() {
            self.give_up(link.standby, stalled, "it has stopped confirming records");
        } else if is_waiting {
            self.peers.monitor.suspect(link.standby);
        }
        self.schedule_check(link);
    }

    /// Notifies the sessions of these requests that their standby has failed, and avoids that
    /// standby for a while.
    fn give_up(
        self: &Arc<Self>,
        standby: NodeRun,
        requests: Vec<SentRequest<RecordSender<H>>>,
        reason: &'static str,
    ) {
        self.failed_standbys.lock().insert(standby, self.host.now());

        // Awaited records have left the backlog when they were sent.
        let in_backlog = requests.iter().filter(|request| !request.is_awaited);
        let backlog_weight = in_backlog.map(|request| request.weight).sum();
        let notify = move |lost: &mut usize, record: RecordInFlight<RecordSender<H>>| {
            let RecordInFlight { sender, connection, number: last } = record;
            // `Err(None)` means that there was no response.
            let event = StandbyEvent::Responded { standby, last, result: Err(None) };
            if sender.with(|session, out| apply_standby_event(session, event, out)) {
                debug!(%connection, %standby, reason, "lost a standby");
                *lost += 1;
            }
        };
        let records = requests.into_iter().flat_map(|request| request.records);
        let this = self.clone();
        self.slices.fold(records, 0, notify, move |lost| {
            this.backlogs.records.on_finished(backlog_weight);
            this.report_lost(standby, lost, reason);
        });
    }
}

/// Notifies a session of the result of changing its standby in the directory. `is_committed` is
/// false if the run has ended first. After a replacement or a removal, this first waits until this
/// node's replica of the directory shows which node owns the connection.
fn report_standby_change<H: Host>(
    handle: Arc<Handle<H>>,
    change: StandbyChange,
    is_committed: bool,
) {
    let reported = handle.clone();
    let report = move |event| {
        reported.with(|session, out| {
            session.on_standby(event, out);
            // The standby has dropped its copy if it tried to take over before it was named.
            if matches!(event, StandbyEvent::Named(_) | StandbyEvent::Replaced(_))
                && !session.is_over()
            {
                session.check_copy(out);
            }
        });
    };
    let event_if_owner = match (change, is_committed) {
        (StandbyChange::Name(standby), true) => {
            report(StandbyEvent::Named(standby));
            return;
        }
        // The run is over, so the connection is about to be closed.
        (StandbyChange::Name(_) | StandbyChange::Replace { .. }, false) => return,
        // The run is over. The directory may still name the standby, which then continues the
        // connection.
        (StandbyChange::Remove, false) => {
            report(StandbyEvent::Moved);
            return;
        }
        (StandbyChange::Replace { first, .. }, true) => StandbyEvent::Replaced(first),
        (StandbyChange::Remove, true) => StandbyEvent::Removed,
    };

    // The directory has ignored the change if the former standby has taken over before.
    handle.check_ownership(Box::new(move |is_owner| {
        report(if is_owner { event_if_owner } else { StandbyEvent::Moved });
    }));
}

/// Notifies a session of an event of its standby. Returns whether the connection has thereby lost
/// its copy.
pub(crate) fn apply_standby_event(
    session: &mut Session<Responder>,
    event: StandbyEvent,
    out: &mut Effects<Responder>,
) -> bool {
    let was_protected = session.is_protected();
    session.on_standby(event, out);
    was_protected && session.lacks_wanted_standby()
}

impl FailedStandbys {
    pub(crate) fn insert(&mut self, standby: NodeRun, now: Instant) {
        self.0.insert(standby, now);
    }

    /// Whether `run` has failed so recently that other runs should get new copies first.
    pub(crate) fn avoids(&self, run: NodeRun, now: Instant) -> bool {
        self.0.get(&run).is_some_and(|at| now < *at + AVOID_TIME)
    }

    /// Forgets the runs that are not among the `current` ones.
    pub(crate) fn retain(&mut self, current: &BTreeSet<NodeRun>) {
        self.0.retain(|run, _| current.contains(run));
    }
}
