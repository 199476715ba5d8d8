//! Sends a request for a topic to every other *cell*: the clusters that are linked to this one.
//! That applies to the *stages* (instances of an API) with the setting `cells: all`.
//!
//! A request leaves once `admission` has let it begin, over a *link* that only its API uses. The
//! caller gets the total of the results in all cells.
//!
//! If the topic has a *history* (stored messages), a message is stored in this cell first. It is
//! then forwarded with its *stamp*, which gives its order among this cell's messages. The other
//! cell appends a stamped message only if it is the next one. If that cell does not know yet that
//! the topic has a history, it waits briefly to learn so. Forwarding is only the fast path: a
//! *catch-up* (`history/catch_up`) later copies whatever it has failed to deliver.
//!
//! Two reasons for this design:
//!
//! * A request goes to every cell, because cells do not know each other's members. If they did,
//!   each new connection would cause work in every cell.
//! * Each cell numbers its own history. One home cell for each history would keep positions valid
//!   everywhere, but its failure would block handshakes in all cells.

mod stored;

use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_types::ids::CellId;
use posthorn_types::message::command::AudienceRequest;
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::post::{Post, Stamping};
use posthorn_types::trace::TraceContext;

use crate::cells::calls::Cells;
use crate::cells::calls::links::{CellCall, CellEvent, CellRequest};
use crate::cells::calls::outcome::{CellFailure, CellOutcome, ENDED, RequiredCells};
use crate::cells::forwarding::stored::StoredPublishes;
use crate::histories::client::HistoryClient;
use crate::host::{BoxThen, Host, Then};
use crate::peers::request::BroadcastOutcome;
use crate::tally::{TakeOnce, Tally};

/// Sends this cell's requests to the other cells, and combines the results.
pub struct Forwarding<H: Host> {
    host: Arc<H>,
    cells: Arc<Cells<H>>,
    history: Arc<HistoryClient<H>>,
    stored: Arc<StoredPublishes<H>>,
}

/// The results of one call in all cells.
struct CellResults {
    /// The result in this cell.
    local: BroadcastOutcome,
    /// The results in the other cells.
    remote: Vec<(CellId, CellOutcome)>,
}

impl<H: Host> Forwarding<H> {
    pub(crate) fn new(host: &Arc<H>, history: &Arc<HistoryClient<H>>) -> Arc<Self> {
        Arc::new(Forwarding {
            host: host.clone(),
            cells: history.cells.clone(),
            history: history.clone(),
            stored: StoredPublishes::new(host, history),
        })
    }

    /// Forwards a request to the other cells, and returns a callback. The caller must then perform
    /// the request in this cell, and pass its outcome to that callback. `then` gets the total of
    /// all cells.
    pub fn forward(
        &self,
        request: &mut AudienceRequest,
        deadline: Instant,
        trace: Option<TraceContext>,
        then: BoxThen<BroadcastOutcome>,
    ) -> BoxThen<BroadcastOutcome> {
        // The cells in which the request must succeed.
        let mut need = RequiredCells::of(&request.command);
        let mut wait_max = None;
        let mut has_history = false;
        if let Some(post) = request.command.post_mut() {
            has_history =
                !post.body.is_transient() && self.history.rules.rule_for(&request.topic).is_some();
            if has_history {
                self.prepare_for_history(post);
            } else if post.wait_max.is_some() {
                // The sender has limited its wait, so the publish may succeed without any other
                // cell.
                wait_max = post.wait_max;
                need = RequiredCells::None;
            }
        }

        let mut forwarded = request.clone();
        if let Some(post) = forwarded.command.post_mut() {
            post.trace = trace.map(Box::new);
            // Only this cell stamps the message, so the other cells get it without the request for
            // a stamp.
            post.stamping = None;
        }
        let topic = request.topic.clone();
        let call = CellCall {
            topic,
            request: CellRequest::Command(forwarded.into()),
            required_cells: need,
            deadline,
        };

        if has_history {
            return self.send_with_history(call, then);
        }
        self.send(&call, wait_max, move |results| then(need.combine(results.local, results.remote)))
    }

    /// Like [`Forwarding::forward`], but for a call other than a command. If its stage does not
    /// span cells, this just returns `then`.
    pub fn forward_call(
        &self,
        call: &CellCall,
        then: BoxThen<BroadcastOutcome>,
    ) -> BoxThen<BroadcastOutcome> {
        if !self.cells.spans(&call.topic) {
            return then;
        }
        let need = call.required_cells;
        let wait_max = None;
        self.send(call, wait_max, move |results| then(need.combine(results.local, results.remote)))
    }

    /// Gives a message an idempotency key if it has none, and asks the history for a stamp.
    ///
    /// The message may reach another cell more than once, by forwarding and by a catch-up. The key
    /// lets that cell store it only once.
    fn prepare_for_history(&self, post: &mut Post) {
        if post.idempotency_key.is_none()
            && let Some(run) = self.host.lease_status().run
        {
            let key = u128::from(self.history.unique_number(run)).to_le_bytes();
            post.idempotency_key = key.as_slice().try_into().ok();
        }
        post.stamping = Some(Box::new(Stamping::Wanted));
    }

    /// Sends a call to all other cells at once, and waits at most `wait_max` for each. Returns the
    /// callback for this cell's outcome. `then` is called once all outcomes are known.
    fn send(
        &self,
        call: &CellCall,
        wait_max: Option<Duration>,
        then: impl Then<CellResults>,
    ) -> BoxThen<BroadcastOutcome> {
        let results = self.new_tally(call, then);
        for cell in self.cells.linked() {
            // Either the response or the timeout gives the outcome, whichever comes first.
            let on_outcome = TakeOnce::new(expect_outcome(cell, &results));
            if let Some(wait_max) = wait_max {
                let on_timeout = on_outcome.share();
                self.host.after(wait_max, move || {
                    if let Some(on_outcome) = on_timeout.take() {
                        on_outcome(Err(CellFailure::Failed(DeliverError::Unknown)));
                    }
                });
            }
            self.cells.call(cell, call, move |outcome| {
                if let Some(on_outcome) = on_outcome.take() {
                    on_outcome(outcome);
                }
            });
        }
        Box::new(|local| results.add(|results| results.local = local))
    }

    /// Forwards a message with a history, once this cell has stored it. Returns the callback for
    /// this cell's outcome.
    fn send_with_history(
        &self,
        call: CellCall,
        then: BoxThen<BroadcastOutcome>,
    ) -> BoxThen<BroadcastOutcome> {
        let need = call.required_cells;
        let results = self.new_tally(&call, move |CellResults { local, remote }| {
            then(need.combine(local, remote));
        });
        let others = self.cells.linked();
        let stored = self.stored.clone();
        Box::new(move |mut local: BroadcastOutcome| {
            // The history has returned the message's stamp in `other_cells`.
            let stamp = local.as_mut().ok().and_then(|reached| reached.other_cells.take());
            // Only a message that ends the history needs all cells, and the end is final only once
            // all have it. So it is forwarded even if this cell's history had already ended.
            let is_repeated_end = need == RequiredCells::All && local == Err(ENDED);
            if local.is_ok() || is_repeated_end {
                for cell in others {
                    let stamp = stamp.as_ref().map(|stamp| stamp.replication.clone());
                    stored.send(
                        cell,
                        call.clone(),
                        stamp,
                        Box::new(expect_outcome(cell, &results)),
                    );
                }
            }
            results.add(|results| results.local = local);
        })
    }

    /// Returns a tally that gathers the results of a call. Once it has all, it reports the cells
    /// that were skipped, and calls `then`.
    fn new_tally(&self, call: &CellCall, then: impl Then<CellResults>) -> Tally<CellResults> {
        let cells = self.cells.clone();
        let api = call.topic.api.clone();
        let initial = CellResults { local: Err(DeliverError::Unknown), remote: Vec::new() };
        Tally::new(initial, move |mut results: CellResults| {
            results.remote.sort_by_key(|(cell, _)| *cell);
            for (cell, outcome) in &results.remote {
                if matches!(outcome, Err(CellFailure::Skipped | CellFailure::GivenUp)) {
                    cells.report(*cell, &api, CellEvent::Skipped);
                }
            }
            then(results);
        })
    }
}

/// Makes the tally wait for the outcome in a cell, and returns the callback for that.
fn expect_outcome(cell: CellId, results: &Tally<CellResults>) -> impl Then<CellOutcome> + use<> {
    let results = results.split();
    move |outcome| results.add(|results| results.remote.push((cell, outcome)))
}
