//! Calls other *cells* (clusters that are linked to this one), and notices when one is unreachable.
//!
//! A request for a *stage* (an instance of an API) with the setting `cells: all` goes to every
//! cell. Each API has its own link to each cell, and so its own *view* of that cell.
//!
//! Callers should not keep waiting for a cell that is down. So a cell counts as *absent* once no
//! call has succeeded there for a few seconds, and new calls then skip it. Regular *probes* keep
//! testing each cell. They also fetch its protocol version, and its *rules*, which say for which
//! topics it stores messages in a *history*.
//!
//! A cell whose response to a probe shows that it does not replicate histories is *incompatible*.
//! Its histories could lose messages unnoticed, so it gets no calls, and soon counts as absent.
//!
//! A call may fail before it is known whether its cell is absent. If the error is temporary and the
//! caller does not require all cells, the call stays *undecided* until that is known. If the cell
//! is absent, the request can still succeed without it.
//!
//! Absence only decides how long a caller waits. A call that was already sent still ends only when
//! its link reports the outcome. This ensures that the other cell cannot read a call after it has
//! ended.

pub mod links;
mod liveness;
pub mod outcome;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::mem;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use posthorn_cluster::directory::VERSION_7;
use posthorn_types::ids::CellId;
use posthorn_types::message::outcome::{CellFault, DeliverError, Reached};
use posthorn_types::message::topic::{Audience, Topic};
use posthorn_types::sync::Mutex;
use prost::Message as _;

use crate::cells::calls::links::{CellCall, CellEvent, CellLinks, CellRequest};
use crate::cells::calls::liveness::{CellLiveness, STALL_MAX, TICK};
use crate::cells::calls::outcome::{CellFailure, CellOutcome, RequiredCells, is_lasting};
use crate::histories::rules::{HistoryRules, TopicSelector};
use crate::host::{BoxThen, Host, Then};
use crate::peers::request::BroadcastOutcome;
use crate::peers::rpc::CellRules;

/// How long the state for a cell and an API stays after the settings and the calls have last needed
/// it.
const UNUSED_MAX: Duration = Duration::from_secs(10);

/// This node's view of the other cells.
pub struct Cells<H: Host> {
    host: Arc<H>,
    rules: Arc<HistoryRules<H>>,
    links: OnceLock<Arc<dyn CellLinks>>,
    /// The view of each cell for each API.
    remote_cells: Mutex<BTreeMap<RemoteCellKey, RemoteCell>>,
}

/// The cell and the API.
type RemoteCellKey = (CellId, Arc<str>);

/// One API's view of another cell.
struct RemoteCell {
    liveness: CellLiveness,
    /// Whether the last response to a probe has shown that the cell does not replicate histories.
    is_incompatible: bool,
    /// Whether the cell accepts the history entries of retired cells.
    accepts_retired_entries: bool,
    /// The histories that the cell keeps. Empty until it has responded to a probe.
    kept_histories: Vec<TopicSelector>,
    used_at: Instant,
    /// The calls that have failed with a temporary error. If the cell becomes absent, they end as
    /// `GivenUp`. If another call succeeds there first, or their deadline passes, they end as
    /// `Failed`.
    undecided: Vec<UndecidedCall>,
}

/// A failed call that waits to learn whether its cell is absent.
struct UndecidedCall {
    error: DeliverError,
    deadline: Instant,
    then: BoxThen<CellOutcome>,
}

impl<H: Host> Cells<H> {
    pub(crate) fn new(host: &Arc<H>, rules: &Arc<HistoryRules<H>>) -> Arc<Self> {
        Arc::new(Cells {
            host: host.clone(),
            rules: rules.clone(),
            links: OnceLock::new(),
            remote_cells: Mutex::default(),
        })
    }

    /// Sets the links to the other cells. Until this call, there are no other cells.
    pub fn connect(&self, links: Arc<dyn CellLinks>) {
        self.links.get_or_init(|| links);
    }

    /// Sends a call at once, unless the cell is absent or incompatible.
    pub fn call(self: &Arc<Self>, cell: CellId, call: &CellCall, then: impl Then<CellOutcome>) {
        let (is_absent, is_incompatible) = self.with_view(cell, &call.topic.api, |remote| {
            (remote.liveness.present_since().is_none(), remote.is_incompatible)
        });
        // A call that cannot skip an absent cell fails anyway, so its error names the real cause.
        if is_incompatible && (!is_absent || call.required_cells == RequiredCells::All) {
            let error = DeliverError::cell_unavailable(cell, CellFault::Incompatible);
            then(Err(CellFailure::Failed(error)));
            return;
        }
        if is_absent {
            then(Err(CellFailure::Skipped));
            return;
        }

        let this = self.clone();
        let key = (cell, call.topic.api.clone());
        let CellCall { required_cells: need, deadline, .. } = *call;
        self.send(cell, call, move |outcome| match outcome {
            Ok(reached) => then(Ok(reached)),
            Err(error) => {
                this.on_failed(&key, need, UndecidedCall { error, deadline, then: Box::new(then) });
            }
        });
    }

    /// Returns the response to another cell's probe, which has the rules for the histories of the
    /// wanted stages. Call this only after checking that this cell has a quorum.
    pub fn on_probe(&self, is_wanted: impl Fn(&Topic) -> bool) -> Reached {
        let rules = self.rules.configured(|pattern| is_wanted(pattern) && self.spans(pattern));
        let version = self.host.directory(|directory| directory.version());
        let kept = self.rules.message_history_patterns(is_wanted);
        // Release 0.9.0 needs a `number` above 0 to replicate histories with this cell.
        let response = CellRules { number: 1, all: rules, version, kept };
        Reached::from_replication(response.encode_to_vec().into())
    }

    /// Keeps probing each linked cell for each API that spans cells.
    pub(crate) fn review(self: &Arc<Self>) {
        let Some(links) = self.links.get() else { return };
        for cell in links.linked() {
            for api in &links.spanning_apis() {
                // Using a view creates it, or keeps it from being dropped.
                self.with_view(cell, api, |_| ());
            }
        }
    }

    /// The ID of this node's cell.
    pub(crate) fn local(&self) -> CellId {
        self.links.get().map(|links| links.local()).unwrap_or_default()
    }

    /// The other cells, without those that are *retired*: declared to be gone for good.
    pub(crate) fn linked(&self) -> Vec<CellId> {
        self.links.get().map(|links| links.linked()).unwrap_or_default()
    }

    /// The retired cells. This is empty until this cell's protocol version allows it to pass on the
    /// history entries of retired cells.
    pub(crate) fn retired(&self) -> Vec<CellId> {
        match self.links.get() {
            Some(links) if self.accepts_retired_entries() => links.retired(),
            _ => Vec::new(),
        }
    }

    /// Whether this cell's protocol version allows it to accept the history entries of retired
    /// cells.
    pub(crate) fn accepts_retired_entries(&self) -> bool {
        self.host.directory(|directory| directory.version()) >= VERSION_7
    }

    /// Whether a cell would accept a *catch-up* of the topic, which copies the messages that its
    /// history lacks. False until the cell has responded to a probe.
    pub(crate) fn accepts_catch_up(
        self: &Arc<Self>,
        cell: CellId,
        topic: &Topic,
        has_local_entries: bool,
    ) -> bool {
        self.with_view(cell, &topic.api, |remote| {
            let keeps = remote.kept_histories.iter().any(|kept| kept.matches(topic));
            // A catch-up without entries of this cell has only those of retired cells.
            keeps && (has_local_entries || remote.accepts_retired_entries)
        })
    }

    /// Reports, for each cell, how many of this node's histories have messages that it has not
    /// confirmed. This is for metrics.
    pub(crate) fn report_owed(&self, histories: &BTreeMap<CellId, usize>) {
        if let Some(links) = self.links.get() {
            links.on_unconfirmed_histories(histories);
        }
    }

    /// Whether this cluster is a cell, and the topic's stage has `cells: all`.
    pub(crate) fn spans(&self, topic: &Topic) -> bool {
        self.links.get().is_some_and(|links| links.spans(topic))
    }

    /// Whether publishes of the API must wait for capacity on a link.
    pub(crate) fn is_full(&self, api: &str) -> bool {
        self.links.get().is_some_and(|links| links.is_full(api))
    }

    /// Returns for how long a cell has been present, or `None` while it is absent.
    pub(crate) fn present_for(self: &Arc<Self>, cell: CellId, api: &Arc<str>) -> Option<Duration> {
        // `with_view` has just set `used_at` to the current time.
        self.with_view(cell, api, |remote| Some(remote.used_at - remote.liveness.present_since()?))
    }

    /// Reports an event for the metrics or the log.
    pub(crate) fn report(&self, cell: CellId, api: &Arc<str>, event: CellEvent) {
        if let Some(links) = self.links.get() {
            links.on_event(cell, api, event);
        }
    }

    /// Reads an API's view of a cell, and marks it as used now. A new view begins to probe its
    /// cell.
    fn with_view<T>(
        self: &Arc<Self>,
        cell: CellId,
        api: &Arc<str>,
        read: impl FnOnce(&RemoteCell) -> T,
    ) -> T {
        let now = self.host.now();
        let mut remote_cells = self.remote_cells.lock();
        let remote = remote_cells.entry((cell, api.clone())).or_insert_with_key(|key| {
            self.tick_after(Duration::ZERO, key.clone());
            RemoteCell {
                liveness: CellLiveness::new(now),
                is_incompatible: false,
                accepts_retired_entries: false,
                kept_histories: Vec::new(),
                used_at: now,
                undecided: Vec::new(),
            }
        });
        remote.used_at = now;
        read(remote)
    }

    fn tick_after(self: &Arc<Self>, delay: Duration, key: RemoteCellKey) {
        let this = self.clone();
        self.host.after(delay, move || this.tick(key));
    }

    /// Does the periodic work for one view: drops it if it is unused, notices an absence, ends
    /// undecided calls, and sends a due probe.
    fn tick(self: &Arc<Self>, key: RemoteCellKey) {
        let (cell, api) = key.clone();
        let now = self.host.now();
        let is_linked = self.linked().contains(&cell);
        let mut remote_cells = self.remote_cells.lock();
        let Some(remote) = remote_cells.get_mut(&key) else { return };
        if remote.undecided.is_empty() && (!is_linked || now > remote.used_at + UNUSED_MAX) {
            remote_cells.remove(&key);
            drop(remote_cells);
            // Forget the rules that were learned from this cell.
            self.rules.set_cell_rules(key, Vec::new());
            self.report(cell, &api, CellEvent::Unused);
            return;
        }

        let has_become_absent = remote.liveness.on_tick(now);
        let is_probe_due = remote.liveness.take_probe(now);
        let decided =
            remote.undecided.extract_if(.., |call| has_become_absent || call.deadline <= now);
        let decided = Vec::from_iter(decided);
        if has_become_absent {
            self.report(cell, &api, CellEvent::Absent);
        }
        drop(remote_cells);

        // End the calls that are still open on the link, once the cell can no longer read them.
        if has_become_absent && let Some(links) = self.links.get() {
            links.withdraw(cell, &api);
        }
        for UndecidedCall { error, then, .. } in decided {
            then(Err(if has_become_absent {
                CellFailure::GivenUp
            } else {
                CellFailure::Failed(error)
            }));
        }
        if is_probe_due {
            self.probe(key.clone(), now + STALL_MAX);
        }
        self.tick_after(TICK, key);
    }

    fn probe(self: &Arc<Self>, key: RemoteCellKey, deadline: Instant) {
        let Some(links) = self.links.get() else { return };
        let (cell, api) = key.clone();
        // The topic of a probe names only the API.
        let topic = Topic { api, stage: Arc::default(), audience: Audience::Everyone };
        let probe = CellCall {
            topic,
            request: CellRequest::Probe,
            required_cells: RequiredCells::None,
            deadline,
        };
        let this = self.clone();
        let on_response = move |response: BroadcastOutcome| match response {
            Ok(reached) => this.on_probe_response(key, &reached),
            // `Gone` means that the cell is retired, so no call must wait for it.
            Err(DeliverError::Gone) => this.on_progress(&key),
            Err(_) => (),
        };
        links.send(cell, &probe, Box::new(on_response));
    }

    /// Stores what a cell has reported about itself. The response counts as progress, unless the
    /// cell is incompatible.
    fn on_probe_response(&self, key: RemoteCellKey, response: &Reached) {
        let CellRules { all: mut rules, version, kept, .. } =
            CellRules::decode(response.replication()).unwrap_or_default();
        let kept = kept.iter().map(Topic::from).filter_map(TopicSelector::parse).collect();
        // A cell whose protocol version is too low to replicate histories reports none.
        let is_incompatible = version == 0;

        let mut remote_cells = self.remote_cells.lock();
        let Some(remote) = remote_cells.get_mut(&key) else { return };
        let was_incompatible = mem::replace(&mut remote.is_incompatible, is_incompatible);
        remote.accepts_retired_entries = version >= VERSION_7;
        remote.kept_histories = kept;
        drop(remote_cells);

        if !is_incompatible {
            self.on_progress(&key);
        } else if !was_incompatible {
            self.report(key.0, &key.1, CellEvent::Incompatible);
        }

        let (_, api) = &key;
        // Learn only the rules of this API, and only for stages that span cells here, too.
        rules.retain(|rule| *rule.topics.api == **api && self.spans(&(&rule.topics).into()));
        self.rules.set_cell_rules(key, rules);
    }

    /// Sends a call on its link. A success counts as progress of that cell.
    fn send(self: &Arc<Self>, cell: CellId, call: &CellCall, then: impl Then<BroadcastOutcome>) {
        let Some(links) = self.links.get() else {
            then(Err(DeliverError::Unknown));
            return;
        };
        let this = self.clone();
        let key = (cell, call.topic.api.clone());
        let on_response = move |mut outcome: BroadcastOutcome| {
            // `Gone` means that the cell is retired. It has no clients, so the call has reached
            // nobody.
            if outcome == Err(DeliverError::Gone) {
                outcome = Ok(Reached::default());
            }
            if outcome.is_ok() {
                this.on_progress(&key);
            }
            then(outcome);
        };
        links.send(cell, call, Box::new(on_response));
    }

    /// Notes that a call has succeeded in a cell. So the cell is not absent, and its undecided
    /// calls fail with their errors.
    fn on_progress(&self, key: &RemoteCellKey) {
        let now = self.host.now();
        let mut remote_cells = self.remote_cells.lock();
        let Some(remote) = remote_cells.get_mut(key) else { return };
        let was_absent = remote.liveness.on_progress(now);
        if was_absent {
            debug_assert!(remote.undecided.is_empty(), "calls have waited for an absent cell");
            self.report(key.0, &key.1, CellEvent::Returned);
        }
        let failed = mem::take(&mut remote.undecided);
        drop(remote_cells);

        for call in failed {
            (call.then)(Err(CellFailure::Failed(call.error)));
        }
    }

    /// Ends a failed call, or keeps it as undecided if its error is temporary and it does not
    /// `need` all cells.
    fn on_failed(&self, key: &RemoteCellKey, need: RequiredCells, call: UndecidedCall) {
        let mut remote_cells = self.remote_cells.lock();
        let failure = match remote_cells.get_mut(key) {
            // The cell works, and would respond with the same error again.
            _ if is_lasting(call.error) => CellFailure::Failed(call.error),
            Some(remote) if remote.liveness.present_since().is_none() => CellFailure::GivenUp,
            Some(remote) if need != RequiredCells::All => {
                remote.undecided.push(call);
                return;
            }
            Some(_) | None => CellFailure::Failed(call.error),
        };
        drop(remote_cells);
        (call.then)(Err(failure));
    }
}
