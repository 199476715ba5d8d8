//! Forwards a message to another *cell* (a linked cluster), after this cell has stored it in the
//! topic's *history*. Also notifies the local history when the other cell has the message.
//!
//! The message travels with its *stamp*, which gives its order among this cell's messages. If the
//! other cell lacks earlier messages, it responds that this one is *early*. A *catch-up*
//! (`history/catch_up`) then copies the missing ones, and this message too.
//!
//! A stamp with the number 0 is a *lookup stamp*. It makes the other cell look for the message by
//! its idempotency key, and never append it.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use posthorn_types::ids::CellId;
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::post::Stamping;
use posthorn_types::message::topic::Topic;
use posthorn_types::sync::Mutex;
use prost::Message as _;

use crate::cells::calls::links::{CellCall, CellRequest};
use crate::cells::calls::outcome::{CellFailure, CellOutcome, NOT_KEPT, RequiredCells};
use crate::histories::client::HistoryClient;
use crate::host::{BoxThen, Host, Then};
use crate::peers::rpc::{EntryId, Shipment};

/// Confirmations are collected for this long. So a busy history is notified only once for each cell
/// in this time.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(100);

/// Sends stored messages to other cells, and collects their confirmations.
pub(super) struct StoredPublishes<H: Host> {
    host: Arc<H>,
    history: Arc<HistoryClient<H>>,
    /// The newest entries that other cells have confirmed within the delay.
    confirmed: Mutex<BTreeMap<(CellId, Topic), EntryId>>,
}

impl<H: Host> StoredPublishes<H> {
    pub(super) fn new(host: &Arc<H>, history: &Arc<HistoryClient<H>>) -> Arc<Self> {
        Arc::new(StoredPublishes {
            host: host.clone(),
            history: history.clone(),
            confirmed: Mutex::default(),
        })
    }

    /// Sends a stored message to a cell. `stamp` is the encoded `Shipment` that the history has
    /// returned for it.
    ///
    /// If the publish repeats one that the history already has, a catch-up comes first. There are
    /// two cases:
    ///
    /// * This cell has accepted the original. `stamp` is then a lookup stamp. Without it, a cell
    ///   that has lost its history would append the message again, behind newer ones.
    /// * For any other repetition, `stamp` is `None`.
    pub(super) fn send(
        self: &Arc<Self>,
        cell: CellId,
        call: CellCall,
        stamp: Option<Bytes>,
        then: BoxThen<CellOutcome>,
    ) {
        let Some(stamp) = stamp else {
            let stamp_for_lookup = None;
            self.send_after_catch_up(cell, call, stamp_for_lookup, then);
            return;
        };

        let id = Shipment::decode(&*stamp).unwrap_or_default().newest.id;
        let is_lookup_stamp = id.number == 0;
        if is_lookup_stamp {
            // Only a message that ends the history needs all cells. It goes without the lookup
            // stamp, so that a cell that lacks it appends it. Every cell must have the end, and no
            // newer message can follow an end.
            let ends_history = call.required_cells == RequiredCells::All;
            let stamp_for_lookup = if ends_history { None } else { Some(stamp) };
            self.send_after_catch_up(cell, call, stamp_for_lookup, then);
            return;
        }

        let call = with_stamp(call, stamp);
        let this = self.clone();
        self.history.cells.call(cell, &call.clone(), move |outcome: CellOutcome| match outcome {
            Ok(reached) if reached.is_early() => {
                // The call already carries its stamp.
                let stamp_for_lookup = None;
                this.send_after_catch_up(cell, call, stamp_for_lookup, then);
            }
            Ok(reached) if reached.position.is_some() => {
                // The other cell has stored the message.
                this.confirm(cell, call.topic, id);
                then(Ok(reached));
            }
            // The cell has not stored the message, because its settings lack this history, or the
            // whole stage. The cell catches up once it has them.
            Ok(reached) if reached.accepted == 0 && call.required_cells != RequiredCells::All => {
                then(Err(CellFailure::Skipped));
            }
            outcome => then(outcome),
        });
    }

    /// Runs a catch-up, and then sends the message. By then the other cell normally has it, so the
    /// call only fetches the message's position and delivery counts there.
    fn send_after_catch_up(
        &self,
        cell: CellId,
        call: CellCall,
        stamp_for_lookup: Option<Bytes>,
        then: impl Then<CellOutcome>,
    ) {
        let cells = self.history.cells.clone();
        let rules = self.history.rules.clone();
        self.history.catch_up.push(cell, call.topic.clone(), call.deadline, move |caught_up| {
            let call = match caught_up {
                Ok(()) => match stamp_for_lookup {
                    Some(stamp) => with_stamp(call, stamp),
                    None => call,
                },
                // This cell no longer keeps the history, so no catch-up will follow. Send the
                // message anyway.
                Err(NOT_KEPT) if !rules.keeps_messages(&call.topic) => call,
                // The other cell does not keep the history.
                Err(NOT_KEPT) if call.required_cells != RequiredCells::All => {
                    then(Err(CellFailure::Skipped));
                    return;
                }
                Err(failure) => {
                    then(Err(failure));
                    return;
                }
            };
            cells.call(cell, &call, |outcome: CellOutcome| match outcome {
                // The cell lacks earlier messages even after the catch-up. Do not try again.
                Ok(reached) if reached.is_early() => {
                    then(Err(CellFailure::Failed(DeliverError::Unknown)));
                }
                outcome => then(outcome),
            });
        });
    }

    /// Notes that a cell has an entry. After a short delay, the history is notified of the newest
    /// such entry.
    fn confirm(self: &Arc<Self>, cell: CellId, topic: Topic, id: EntryId) {
        let mut confirmed = self.confirmed.lock();
        // The first confirmation starts the timer for all.
        if confirmed.is_empty() {
            let this = self.clone();
            self.host.after(CONFIRMATION_DELAY, move || {
                let confirmed = mem::take(&mut *this.confirmed.lock());
                for ((cell, topic), id) in confirmed {
                    this.history.catch_up.confirm(cell, topic, id);
                }
            });
        }

        let newest = confirmed.entry((cell, topic)).or_insert(id);
        if id.number > newest.number {
            *newest = id;
        }
    }
}

fn with_stamp(mut call: CellCall, stamp: Bytes) -> CellCall {
    if let CellRequest::Command(request) = &mut call.request
        && let Some(post) = Arc::make_mut(request).command.post_mut()
    {
        post.stamping = Some(Box::new(Stamping::Given(stamp)));
    }
    call
}
