//! Notifies a publisher that a client has acknowledged its message. That notification is a
//! *receipt*.
//!
//! ```text
//! client's node ── receipt ──> keepers <── asks, once a second ── publisher's node
//!                                 └─────── passes the receipt on ──────^
//! ```
//!
//! Only an *awaited* message gets a receipt: one whose publisher has asked to wait for it. Such a
//! message is stored in a *history*, and its *position* there identifies it.
//!
//! The client's node does not know which node waits for the receipt. So both turn to the message's
//! *keepers*: the two nodes that store its history, as primary and as standby. One keeper may fail.
//! Nodes are addressed by their [`NodeRun`].
//!
//! Invariants:
//!
//! * Only a client's acknowledgement makes a receipt. It stays true for ever, so any node may keep
//!   it or pass it on.
//! * A receipt can be lost. Then the publisher is told that the arrival is not known.
//!
//! Checked by the simulation's `turn_arrivals`, because they span nodes.

mod kept;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_cluster::directory::assignments::partition_of;
use posthorn_types::ids::NodeRun;
use posthorn_types::message::history::{Arrival, Position};
use posthorn_types::message::outcome::Reached;
use posthorn_types::sync::Mutex;

use crate::histories::receipts::kept::KeptReceipts;
use crate::host::{BoxThen, Host, Then};
use crate::peers::Peers;
use crate::peers::rpc::{Positions, Rpc, Verdict, is_done};
use crate::settings::CHANGE_TIMEOUT;
use crate::tally::Tally;

/// How often a publisher's node asks the keepers, which may have changed since the last time.
const ASK_INTERVAL: Duration = Duration::from_secs(1);

/// This node's part in all three roles: as a client's node, as a keeper, and as a publisher's node.
pub struct Receipts<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    kept: Mutex<KeptReceipts>,
    publishers: Mutex<WaitingPublishers>,
}

/// The publishers that wait at this node. The caller of [`Receipts::wait`] limits their number.
#[derive(Default)]
struct WaitingPublishers {
    /// The number of waits so far.
    count: u64,
    waiting: BTreeMap<WaitId, BoxThen<Arrival>>,
}

/// Identifies one wait. Several publishers may wait for the same position.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WaitId {
    position: Position,
    number: u64,
}

/// One publisher's wait for a receipt.
#[derive(Clone, Copy)]
struct ReceiptWait {
    id: WaitId,
    until: Instant,
    /// The outcome if no receipt comes.
    otherwise: Arrival,
}

impl<H: Host> Receipts<H> {
    pub(crate) fn new(host: &Arc<H>, peers: &Arc<Peers<H>>) -> Arc<Self> {
        Arc::new(Receipts {
            host: host.clone(),
            peers: peers.clone(),
            kept: Mutex::default(),
            publishers: Mutex::default(),
        })
    }

    /// Waits until `until` for the receipt of an awaited message, whose publish has the result
    /// `published`.
    ///
    /// It asks the keepers at least once, because an earlier attempt of the same publish may have
    /// reached a client that has left since.
    pub fn wait(self: &Arc<Self>, published: &Reached, until: Instant, then: impl Then<Arrival>) {
        // Without a position, no history has stored the message, so no receipt can name it.
        let Some(position) = published.position else {
            then(Arrival::Unacknowledged);
            return;
        };

        let mut publishers = self.publishers.lock();
        publishers.count += 1;
        let id = WaitId { position, number: publishers.count };
        publishers.waiting.insert(id, Box::new(then));
        drop(publishers);

        let wait = if published.may_have_members() {
            ReceiptWait { id, until, otherwise: Arrival::Unacknowledged }
        } else {
            // No client can acknowledge this attempt, so ask only once.
            ReceiptWait { id, until: self.host.now(), otherwise: Arrival::NoConnection }
        };
        self.clone().ask_keepers(wait);
    }

    /// Sends the keepers the receipts for these awaited messages, which a client of this node has
    /// acknowledged.
    pub(crate) fn report(&self, positions: &[Position]) {
        for same_topic in positions.chunk_by(|first, second| first.topic == second.topic) {
            for keeper in self.keepers(same_topic[0]) {
                self.send(keeper, same_topic);
            }
        }
    }

    /// Handles receipts from a client's node or from a keeper: keeps them, and passes them on to
    /// the runs and local publishers that wait.
    pub(crate) fn on_receipts(&self, receipts: Positions) {
        let now = self.host.now();
        for position in receipts.all.into_iter().map(Position::from) {
            let waiting_runs = self.kept.lock().on_receipt(now, position);
            for run in waiting_runs {
                self.send(run, &[position]);
            }
            self.on_arrived(position);
        }
    }

    /// Handles a run's request for a receipt. Returns `Done` if the receipt is here. Otherwise this
    /// node sends the receipt to the run if it arrives soon.
    pub(crate) fn on_request(&self, from: NodeRun, position: Position) -> Verdict {
        let has_receipt = self.kept.lock().on_request(self.host.now(), from, position);
        if has_receipt { Verdict::Done } else { Verdict::Unknown }
    }

    pub(crate) fn review(&self) {
        self.kept.lock().expire(self.host.now());
    }

    /// The number of publishers that wait.
    pub(crate) fn len(&self) -> usize {
        self.publishers.lock().waiting.len()
    }

    /// Asks all keepers for a receipt, unless the wait has ended.
    fn ask_keepers(self: Arc<Self>, wait: ReceiptWait) {
        if !self.publishers.lock().waiting.contains_key(&wait.id) {
            return;
        }

        let position = wait.id.position;
        let this = self.clone();
        // The tally calls its callback once all of its parts have finished.
        let tally = Tally::new((), move |()| this.on_keepers_responded(wait));
        for keeper in self.keepers(position) {
            let this = self.clone();
            let tally = tally.split();
            let rpc = Rpc::WantsReceipt(position.into());
            let on_response = move |response| {
                if is_done(&response) {
                    this.on_arrived(position);
                }
                tally.finish();
            };
            let lane = position.topic.0;
            self.peers.call_unless_silent(keeper, lane, rpc, ASK_INTERVAL, on_response);
        }
        tally.finish();
    }

    /// Asks again after a pause, or ends the wait if its time is over. All keepers have responded,
    /// or have failed to.
    fn on_keepers_responded(self: Arc<Self>, wait: ReceiptWait) {
        let left = wait.until.saturating_duration_since(self.host.now());
        if !left.is_zero() {
            self.host.clone().after(left.min(ASK_INTERVAL), move || self.ask_keepers(wait));
            return;
        }

        let then = self.publishers.lock().waiting.remove(&wait.id);
        if let Some(then) = then {
            then(wait.otherwise);
        }
    }

    /// Notifies the local publishers that wait for the message at `position`.
    fn on_arrived(&self, position: Position) {
        let ids = WaitId { position, number: 0 }..=WaitId { position, number: u64::MAX };
        let due: Vec<_> = self.publishers.lock().waiting.extract_if(ids, |_, _| true).collect();
        for (_, then) in due {
            then(Arrival::Arrived);
        }
    }

    /// The primary and the standby of the history that has `position`.
    fn keepers(&self, position: Position) -> impl Iterator<Item = NodeRun> + use<H> {
        let runs =
            self.host.directory(|directory| directory.assignment(partition_of(position.topic)));
        runs.primary.into_iter().chain(runs.standby)
    }

    /// Sends receipts to a run. All positions must be of one history.
    fn send(&self, to: NodeRun, positions: &[Position]) {
        debug_assert!(
            positions.iter().all(|position| position.topic == positions[0].topic),
            "a receipt goes to the keeper of another history"
        );
        let all = positions.iter().map(|position| (*position).into()).collect();
        let rpc = Rpc::Receipts(Positions { all });
        let lane = positions[0].topic.0;
        self.peers.call(to, lane, rpc, CHANGE_TIMEOUT, drop);
    }
}
