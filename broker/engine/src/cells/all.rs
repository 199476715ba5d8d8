//! Makes the calls of a *stage* (one instance of an API, such as `chat/prod`) in all *cells*
//! (linked clusters).
//!
//! A stage with the setting `cells: all` *spans* the cells: a call for one of its *topics* (a
//! group, a user or the whole stage) is also made in the other cells. Each API has its own *link*
//! (a gRPC stream) to each cell for these calls. The *core* (the crate `posthorn_delivery`, which
//! does no I/O) makes the decisions, and this file connects it to the node:
//!
//! * `AllCells` passes this node's calls to the core.
//! * `ApiLinks` sends the core's calls on the links, and shows its events to operators.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use posthorn_auth::scope::Scope;
use posthorn_base::ids;
use posthorn_cluster::cell_link::LinkCapacity;
use posthorn_delivery::cells::calls::links::{
    CellCall, CellEvent, CellLinks, CellRequest, StageCall,
};
pub use posthorn_delivery::cells::calls::outcome::RequiredCells;
use posthorn_delivery::host::BoxThen;
use posthorn_delivery::request::BroadcastOutcome;
use posthorn_proto::cluster::v1::cell_call::Action;
use posthorn_proto::cluster::v1::{CellAnswer, CellProbe};
use posthorn_telemetry::{SpanKind, TraceSpan};
use posthorn_types::ids::CellId;
use posthorn_types::message::command::AudienceRequest;
use posthorn_types::message::outcome::{CellFault, DeliverError, KeptInCell, Reached};
use posthorn_types::message::topic::Topic;
use tracing::{info, warn};

use crate::cells::link::OutgoingCall;
use crate::cells::report::{CallSubject, CallWaiter};
use crate::cells::wire::{CallContent, stage_scope};
use crate::cells::{Cells, stage_wire};
use crate::delivery::publishers::{AudienceResponder, Forwarder};
use crate::delivery::{Delivery, await_callback, trace};

/// Makes the calls of a stage in all cells.
pub struct AllCells {
    cells: Arc<Cells>,
    delivery: Arc<Delivery>,
}

/// Gives the core access to the links of the APIs.
struct ApiLinks {
    cells: Arc<Cells>,
    /// The pairs of a cell and an API for which the cell is *absent*: no call of the API has
    /// succeeded there for a few seconds. Most of the API's publishes then skip it.
    absent: Mutex<BTreeSet<(CellId, Arc<str>)>>,
}

impl AllCells {
    pub(crate) fn new(delivery: &Arc<Delivery>, cells: &Arc<Cells>) -> Arc<AllCells> {
        let links = ApiLinks { cells: cells.clone(), absent: Mutex::default() };
        delivery.cells().connect(Arc::new(links));
        Arc::new(AllCells { cells: cells.clone(), delivery: delivery.clone() })
    }

    /// Makes a call in this cell and, if the topic's stage spans cells, in the others. Returns the
    /// sum of all outcomes. `local` makes the call in this cell. `need` says which cells must
    /// respond.
    pub async fn call_everywhere(
        &self,
        topic: &Topic,
        call: StageCall,
        need: RequiredCells,
        deadline: Instant,
        local: impl Future<Output = BroadcastOutcome>,
    ) -> BroadcastOutcome {
        let call = CellCall {
            topic: topic.clone(),
            request: CellRequest::Stage(call),
            required_cells: need,
            deadline,
        };
        let (sender, total) = tokio::sync::oneshot::channel();
        // This starts the calls in the other cells, and returns a callback for this cell's outcome.
        let on_local_outcome =
            self.delivery.forwarding().forward_call(&call, Box::new(|sum| drop(sender.send(sum))));
        on_local_outcome(local.await);
        total.await.unwrap_or(Err(DeliverError::Unknown))
    }

    /// Waits until `until` for a client of another cell to acknowledge a published message, and
    /// returns whether one has. `kept` has the position at which each cell has stored the message.
    /// `deadline` limits the calls to those cells.
    pub async fn await_arrival(
        &self,
        topic: &Topic,
        kept: &[KeptInCell],
        until: Instant,
        deadline: Instant,
    ) -> bool {
        let wait = until.saturating_duration_since(Instant::now());
        let mut responses = FuturesUnordered::new();
        for &KeptInCell { cell, position, has_members } in kept {
            let request = CellRequest::Stage(StageCall::Awaited { position, has_members, wait });
            let call = CellCall {
                topic: topic.clone(),
                request,
                required_cells: RequiredCells::All,
                deadline,
            };
            responses
                .push(await_callback(move |then| self.delivery.cells().call(cell, &call, then)));
        }
        while let Some(response) = responses.next().await {
            if response.and_then(Result::ok).is_some_and(|reached| reached.has_arrived) {
                return true;
            }
        }
        false
    }

    /// Returns the response to a *probe*, with which another cell checks that this one is
    /// reachable. The response covers only the stages in `scope`.
    pub fn on_probe(&self, scope: &Scope) -> Reached {
        self.delivery.cells().on_probe(|topics| scope.covers_stage(&topics.api, &topics.stage))
    }

    /// Performs one step of the exchange with which another cell's copy of a *history* (the stored
    /// messages of a topic) catches up with this cell's.
    pub async fn on_exchange(
        &self,
        topic: Topic,
        step: bytes::Bytes,
        deadline: Instant,
    ) -> BroadcastOutcome {
        let catch_up = &self.delivery.history().catch_up;
        let response = await_callback(|then| catch_up.on_exchange(topic, step, deadline, then));
        response.await.unwrap_or(Err(DeliverError::Unknown))
    }
}

impl Forwarder for AllCells {
    fn room(&self, api: &str) -> LinkCapacity {
        self.cells.capacity(api)
    }

    fn forward(
        &self,
        request: &mut AudienceRequest,
        deadline: Instant,
        respond: AudienceResponder,
    ) -> AudienceResponder {
        if self.cells.configured().is_none() {
            return respond;
        }

        let parent = request.command.post().and_then(|post| post.trace.as_deref().copied());
        // Trace the forwarding only if there is another cell to forward to. Without a parent, there
        // is no span.
        let parent = if self.cells.others().is_some() { parent } else { None };
        let mut span = TraceSpan::child(SpanKind::Client, "forward", parent);
        let context = span.context();
        let respond = move |total| {
            trace::end(&mut span, &total);
            drop(span);
            respond(total);
        };
        self.delivery.forwarding().forward(request, deadline, context, Box::new(respond))
    }
}

impl CellLinks for ApiLinks {
    fn local(&self) -> CellId {
        self.cells.local()
    }

    fn linked(&self) -> Vec<CellId> {
        self.cells.linked()
    }

    fn retired(&self) -> Vec<CellId> {
        self.cells
            .others
            .load()
            .keys()
            .copied()
            .filter(|cell| self.cells.is_retired(*cell))
            .collect()
    }

    fn spanning_apis(&self) -> BTreeSet<Arc<str>> {
        let stages = self.cells.stages.load();
        let spanning = stages.all().filter(|stage| stage.topics.spans_cells);
        spanning.map(|stage| stage.identity.api_id.clone()).collect()
    }

    fn spans(&self, topic: &Topic) -> bool {
        self.cells.configured().is_some() && self.cells.is_spanned_by(&topic.api, &topic.stage)
    }

    fn send(&self, cell: CellId, call: &CellCall, then: BoxThen<BroadcastOutcome>) {
        let topic = &call.topic;
        let for_stage =
            |action| (CallContent { action, scope: stage_scope(topic) }, CallSubject::Stage);
        let (request, subject) = match &call.request {
            CellRequest::Command(request) => for_stage(stage_wire::encode_command(request)),
            CellRequest::Stage(call) => for_stage(stage_wire::encode_call(call.clone())),
            CellRequest::Probe => {
                let scope = Scope::everyone().within_api(topic.api.clone());
                (CallContent { action: Action::Probe(CellProbe {}), scope }, CallSubject::Probe)
            }
        };

        let respond = |response: Result<CellAnswer, DeliverError>| {
            let total = response.and_then(stage_wire::without_error).and_then(|response| {
                stage_wire::decode_reached(&response).ok_or(DeliverError::Unknown)
            });
            then(total);
        };
        // Calls with the same key arrive in order. A call that needs no order gets a random key.
        let order_key =
            if call.is_ordered() { topic.id().0 } else { u64::from_le_bytes(ids::random()) };
        let outgoing = OutgoingCall {
            order_key,
            request,
            deadline: call.deadline,
            waiter: CallWaiter { subject, respond: Box::new(respond) },
            is_repeatable: call.is_repeatable(),
        };
        self.cells.submit(cell, Some(&topic.api), outgoing);
    }

    fn is_full(&self, api: &str) -> bool {
        // This includes `Stalled`, which is ordered before `Full`.
        self.cells.capacity(api) <= LinkCapacity::Full
    }

    fn withdraw(&self, cell: CellId, api: &Arc<str>) {
        self.cells.withdraw_calls_of_api(cell, api);
    }

    /// Updates each cell's gauge of *owed* histories: those with stored messages that the cell has
    /// not confirmed.
    fn on_unconfirmed_histories(&self, histories: &BTreeMap<CellId, usize>) {
        for reporter in self.cells.reporters.iter().filter_map(OnceLock::get) {
            let count = histories.get(&reporter.cell).copied().unwrap_or(0);
            reporter.metrics.histories_owed.set(count as f64);
        }
    }

    fn on_event(&self, cell: CellId, api: &Arc<str>, event: CellEvent) {
        let reporter = self.cells.reporter(cell);

        match event {
            CellEvent::Skipped => {
                reporter.metrics.skipped.increment(1);
                return;
            }
            // A history of this cell may lack messages of that cell for good.
            CellEvent::Gap => {
                let error = format!("a history of the API `{api}` may have lost messages of it");
                reporter.record(None, &error);
                reporter.metrics.histories_reset.increment(1);
                return;
            }
            CellEvent::Incompatible => {
                let error = DeliverError::cell_unavailable(cell, CellFault::Incompatible);
                warn!(%cell, api = &**api, %error, "a cell does not replicate histories, so it gets no calls");
                reporter.record(None, &error.to_string());
                return;
            }
            CellEvent::Absent => {
                warn!(%cell, api = &**api, "a cell is absent, so publishes skip it");
                let error =
                    format!("the cell is unreachable, so publishes of the API `{api}` skip it");
                reporter.record(None, &error);
            }
            CellEvent::Returned => info!(%cell, api = &**api, "an absent cell has returned"),
            // The API no longer needs its link to that cell.
            CellEvent::Unused => self.cells.close_link_of_api(cell, api),
        }

        // The remaining events, `Absent`, `Returned` and `Unused`, change the set of absent cells.
        let mut absent = self.absent.lock();
        if event == CellEvent::Absent {
            absent.insert((cell, api.clone()));
        } else {
            absent.remove(&(cell, api.clone()));
        }
        self.cells.set_absent(absent.iter().map(|(cell, _)| *cell));
    }
}
