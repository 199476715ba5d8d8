//! Waits until a committed change of a ban is in effect at all nodes, so that none has a banned
//! connection left.
//!
//! This node asks each [`NodeRun`] to close its banned connections, and to report. One *round* of
//! such requests is not enough: a connection could move from a run that has not been asked yet to
//! one that has already responded. So each run also counts how often a banned connection has moved.
//! The call ends after two rounds in a row with the same runs and counts.
//!
//! The steps of a round:
//!
//! 1. `begin_round` waits until this node's replica of the cluster's directory is up to date, so
//!    that it knows all current runs.
//! 2. `send_requests` waits for a report from each of these runs.
//! 3. `request_report` waits for one run, which responds once it has closed its banned connections
//!    (see the parent module). `on_response` repeats a failed request after a pause, until the run
//!    is evicted or the deadline has passed.
//! 4. `finish_round` ends the call, or begins another round. It first pauses if a count is missing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use posthorn_cluster::bans::BanKey;
use posthorn_types::ids::NodeRun;
use posthorn_types::message::outcome::{DeliverError, PostError};

use crate::host::{BoxThen, Host, Synchronized};
use crate::peers::rpc::{BanName, BanReport, Reply, Rpc};
use crate::peers::{DEFAULT_LANE, Peers};
use crate::settings::RETRY_PAUSE;
use crate::tally::Tally;

/// Receives the number of connections that the ban has closed at all runs.
type OnConfirmed = BoxThen<Result<u64, DeliverError>>;

/// One call that waits until a ban is in effect at all runs.
pub(crate) struct BanConfirmation<H: Host> {
    pub(crate) host: Arc<H>,
    pub(crate) peers: Arc<Peers<H>>,
    pub(crate) key: BanKey,
    pub(crate) deadline: Instant,
}

/// The reports of all runs in one round.
#[derive(Default)]
pub(crate) struct BanRound {
    /// The number of closed connections, including those of earlier rounds.
    closed: u64,
    /// Each run's count of moves. `None` for a run that has not responded, or whose count has just
    /// changed.
    moves: BTreeMap<NodeRun, Option<u64>>,
}

impl<H: Host> BanConfirmation<H> {
    /// Begins the round that follows `last`, unless the deadline has passed.
    pub(crate) fn begin_round(self: Arc<Self>, last: BanRound, then: OnConfirmed) {
        if self.host.now() >= self.deadline {
            then(Err(DeliverError::Unknown));
            return;
        }

        self.host.clone().synchronize(None, move |known| {
            if known == Synchronized::Everything {
                self.send_requests(last, then);
            } else {
                then(Err(DeliverError::NO_QUORUM));
            }
        });
    }

    /// Requests a report from each current run, and finishes the round once all have come.
    fn send_requests(self: Arc<Self>, last: BanRound, then: OnConfirmed) {
        let this = self.clone();
        let round = BanRound { closed: last.closed, ..BanRound::default() };
        let reports = Tally::new(round, move |round| this.finish_round(round, &last, then));
        for run in self.peers.current_runs() {
            self.clone().request_report(run, reports.split());
        }
        reports.finish();
    }

    /// Requests the report of one run.
    fn request_report(self: Arc<Self>, run: NodeRun, reports: Tally<BanRound>) {
        let BanKey { api, stage, subject } = &self.key;
        let name = BanName {
            api: api.to_string(),
            stage: stage.to_string(),
            subject: subject.to_string(),
        };
        let timeout = self.deadline.saturating_duration_since(self.host.now());
        self.peers.clone().call(run, DEFAULT_LANE, Rpc::Ban(name), timeout, move |response| {
            self.on_response(run, response, reports);
        });
    }

    /// Adds a run's report to the round. Without a report, tries again while the run is current and
    /// there is time.
    fn on_response(
        self: Arc<Self>,
        run: NodeRun,
        response: Result<Reply, PostError>,
        reports: Tally<BanRound>,
    ) {
        let report = response.ok().and_then(|response| response.ban);
        if report.is_none() && self.peers.is_current(run) && self.host.now() < self.deadline {
            self.host.clone().after(RETRY_PAUSE, move || self.request_report(run, reports));
            return;
        }

        let BanReport { closed, moves } = report.unwrap_or_default();
        reports.add(|round| {
            round.closed += closed;
            round.moves.insert(run, moves);
        });
    }

    /// Ends the call if this round has the same runs and counts as the last. Otherwise begins
    /// another.
    fn finish_round(self: Arc<Self>, round: BanRound, last: &BanRound, then: OnConfirmed) {
        if round.moves.values().any(Option::is_none) {
            self.host.clone().after(RETRY_PAUSE, move || self.begin_round(round, then));
        } else if round.moves == last.moves {
            then(Ok(round.closed));
        } else {
            self.begin_round(round, then);
        }
    }
}
