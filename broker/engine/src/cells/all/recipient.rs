//! One other cell, as the recipient of one API's calls: whether it is absent, and what it has missed.
//!
//! Invariant: when the cell returns, it is sent the first report of its gaps before any publish. Readers of the histories in further
//! reports may get newer messages before their reset.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use posthorn_auth::scope::Scope;
use posthorn_base::ids;
use posthorn_cluster::attendance::{Attendance, STALL_MAX};
use posthorn_cluster::directory::VERSION_5;
use posthorn_cluster::gaps::marks::GapMark;
use posthorn_cluster::gaps::{Gaps, Report};
use posthorn_cluster::update_batcher::{Change, ChangeNumber};
use posthorn_consensus::Consensus;
use posthorn_proto::cluster::v1::CellProbe;
use posthorn_proto::cluster::v1::cell_call::Action;
use posthorn_types::ids::{CellId, NodeRun};
use posthorn_types::message::outcome::{DeliverError, Reached};
use posthorn_types::message::topic::Topic;
use tokio::sync::{Notify, oneshot, watch};
use tracing::{info, warn};

use crate::cells::Cells;
use crate::cells::all::total::{Marked, Missing, Need, Part, is_lasting};
use crate::cells::link::Outgoing;
use crate::cells::report::{Subject, Waiter};
use crate::cells::stage_wire::{self, StageCall};
use crate::cells::wire::Request;

/// Enough for all histories of a large stage.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Recipient {
    pub(super) cell: CellId,
    api: Arc<str>,
    cells: Arc<Cells>,
    consensus: Consensus,
    state: Mutex<State>,
    /// It follows `attendance`, under the lock.
    is_absent: watch::Sender<bool>,
    progressed: Notify,
}

/// One call, for each recipient.
#[derive(Clone)]
pub(super) struct Call {
    pub(super) request: Request,
    /// Calls with the same key arrive in order.
    pub(super) order_key: u64,
    pub(super) need: Need,
    /// Set if it publishes to a history.
    pub(super) history: Option<Topic>,
    pub(super) deadline: Instant,
    /// Its caller waits no longer, although the call may go on.
    pub(super) answer_at: Instant,
}

struct State {
    attendance: Attendance,
    gaps: Gaps,
    /// The last change that has set a mark or cleared one. None if its run had ended.
    last_change: Option<ChangeNumber>,
}

impl Recipient {
    pub(super) fn new(
        cell: CellId,
        api: &Arc<str>,
        cells: &Arc<Cells>,
        consensus: &Consensus,
    ) -> Arc<Recipient> {
        Arc::new(Recipient {
            cell,
            api: api.clone(),
            cells: cells.clone(),
            consensus: consensus.clone(),
            state: Mutex::new(State {
                attendance: Attendance::new(Instant::now()),
                gaps: Gaps::new(cell, api.clone()),
                last_change: None,
            }),
            is_absent: watch::Sender::new(false),
            progressed: Notify::new(),
        })
    }

    /// Sends a call at once, unless the cell is absent.
    pub(super) fn call(self: &Arc<Self>, call: Call) -> impl Future<Output = Part> + Send + use<> {
        let Call { need, answer_at, .. } = call;
        let mut state = self.state.lock();
        // Under this lock, the gap is part of the report at the cell's return. A later one would cost a second reset.
        let skipped =
            state.attendance.is_absent().then(|| self.mark(&mut state, call.history.as_ref()?));
        drop(state);
        let answer = match skipped {
            None => Ok(self.send(call, Subject::Stage)),
            Some(marked) => Err(Missing::Skipped(marked)),
        };
        let this = self.clone();
        async move {
            let mut is_absent = this.is_absent.subscribe();
            let part = match answer {
                Err(skipped) => Err(skipped),
                Ok(answer) => tokio::select! {
                    biased;
                    reached = this.settle(answer, need) => reached.map_err(Missing::Failed),
                    _ = is_absent.wait_for(|is_absent| *is_absent) => Err(Missing::GivenUp),
                    () = tokio::time::sleep_until(answer_at.into()) => {
                        Err(Missing::Failed(DeliverError::Unknown))
                    }
                },
            };
            if matches!(part, Err(Missing::Skipped(_) | Missing::GivenUp)) {
                this.cells.metrics(this.cell).skipped.increment(1);
            }
            part
        }
    }

    /// The cell may lack a message of this history. None if this node cannot promise its readers a reset.
    pub(super) fn on_missed(&self, topic: &Topic) -> Option<Marked> {
        self.mark(&mut self.state.lock(), topic)
    }

    /// Returns the change that clears the mark.
    pub(super) fn inherit(&self, run: NodeRun, mark: GapMark) -> Option<ChangeNumber> {
        let mut state = self.state.lock();
        state.gaps.inherit(run, mark);
        self.propose_changes(&mut state);
        state.last_change
    }

    pub(super) fn handle_timeout(self: &Arc<Self>, now: Instant) {
        let mut state = self.state.lock();
        if state.attendance.handle_timeout(now) {
            self.is_absent.send_replace(true);
            self.cells.withdraw(self.cell, &self.api);
            warn!(cell = %self.cell, api = &*self.api, "a cell is absent, so publishes skip it");
            let error = format!("it is absent, so publishes of the API `{}` skip it", self.api);
            self.cells.reporter(self.cell).record(None, &error);
        }
        if state.attendance.take_probe(now) {
            self.probe(now);
        }
        self.send_reports(now, &mut state);
    }

    pub(super) fn is_absent(&self) -> bool {
        self.state.lock().attendance.is_absent()
    }

    pub(super) fn has_gaps(&self) -> bool {
        !self.state.lock().gaps.is_empty()
    }

    /// After an error that may pass, this waits for the next progress. If the cell becomes absent instead, the call can still succeed.
    async fn settle(
        &self,
        answer: impl Future<Output = Result<Reached, DeliverError>>,
        need: Need,
    ) -> Result<Reached, DeliverError> {
        let reached = answer.await;
        if need != Need::All && reached.as_ref().is_err_and(|error| !is_lasting(*error)) {
            self.progressed.notified().await;
        }
        reached
    }

    fn send(
        self: &Arc<Self>,
        Call { request, order_key, deadline, .. }: Call,
        subject: Subject,
    ) -> impl Future<Output = Result<Reached, DeliverError>> + Send + use<> {
        let (sender, answer) = oneshot::channel();
        let waiter = Waiter { subject, respond: Box::new(|answer| drop(sender.send(answer))) };
        self.cells.submit(
            self.cell,
            Some(&self.api),
            Outgoing { order_key, request, deadline, is_repeatable: false, waiter },
        );
        let this = self.clone();
        async move {
            let reached = match answer.await.unwrap_or(Err(DeliverError::Unknown)) {
                // It is retired, and has no clients.
                Err(DeliverError::Gone) => Reached::default(),
                answer => {
                    let answer = answer.and_then(stage_wire::without_error)?;
                    stage_wire::decode_reached(&answer).ok_or(DeliverError::Unknown)?
                }
            };
            this.on_progress();
            Ok(reached)
        }
    }

    fn on_progress(self: &Arc<Self>) {
        let now = Instant::now();
        let mut state = self.state.lock();
        if state.attendance.on_progress(now) {
            self.send_reports(now, &mut state);
            self.is_absent.send_replace(false);
            info!(cell = %self.cell, api = &*self.api, "an absent cell has returned");
        }
        drop(state);
        self.progressed.notify_waiters();
    }

    fn probe(self: &Arc<Self>, now: Instant) {
        let request = Request { action: Action::Probe(CellProbe {}), scope: Scope::everyone() };
        tokio::spawn(self.send(Call::unordered(request, now + STALL_MAX), Subject::Probe));
    }

    fn send_reports(self: &Arc<Self>, now: Instant, state: &mut State) {
        if state.attendance.is_absent() {
            return;
        }
        for report in state.gaps.take_reports(now) {
            let request = Request {
                action: StageCall::Missed(report.missed.clone()).encode(),
                scope: Scope::everyone().within_stage(self.api.clone(), report.stage.clone()),
            };
            let answer = self.send(Call::unordered(request, now + REPORT_TIMEOUT), Subject::Stage);
            let this = self.clone();
            tokio::spawn(async move { this.on_reported(report, &answer.await) });
        }
    }

    fn on_reported(self: &Arc<Self>, report: Report, answer: &Result<Reached, DeliverError>) {
        let now = Instant::now();
        let mut state = self.state.lock();
        match answer {
            Ok(_) => state.gaps.on_confirmed(report),
            Err(_) => state.gaps.on_failed(now, report),
        }
        self.propose_changes(&mut state);
        self.send_reports(now, &mut state);
    }

    fn mark(&self, state: &mut State, topic: &Topic) -> Option<Marked> {
        let is_upgraded = *self.consensus.replica().watch_version().borrow() >= VERSION_5;
        let run = self.consensus.lease().run().filter(|_| is_upgraded)?;
        state.gaps.on_missed(run, &topic.stage, &topic.audience);
        self.propose_changes(state);
        Some(Marked { run, change: state.last_change? })
    }

    fn propose_changes(&self, state: &mut State) {
        while let Some((run, change)) = state.gaps.poll_change() {
            let is_set = change.is_set;
            let number = self.consensus.registrar().change(run, Change::GapMark(Box::new(change)));
            // An ended run cannot clear its mark. That does not concern the publishes of the current one.
            if is_set || number.is_some() {
                state.last_change = number;
            }
        }
    }
}

impl Call {
    /// For a call that may take long, and must hold up no other when the link changes its stream.
    pub(super) fn unordered(request: Request, deadline: Instant) -> Call {
        let order_key = u64::from_le_bytes(ids::random());
        Call { request, order_key, need: Need::None, history: None, deadline, answer_at: deadline }
    }
}
