//! Publishers wait for the *arrival* of their messages to users. Checks that a message is reported
//! as arrived only if a client has acknowledged it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::history::{Arrival, Position};
use posthorn_types::message::outcome::Reached;

use crate::coverage::Happened;
use crate::world::World;

const WAIT: Duration = Duration::from_secs(3);

/// The messages that clients have acknowledged, and those that nodes report as arrived.
#[derive(Default)]
pub(crate) struct Arrivals {
    /// The messages that clients have got since their last acknowledgement.
    unacknowledged: Vec<ReceivedMessage>,
    acknowledged: BTreeSet<Position>,
    /// The messages that nodes have reported as arrived since the last step.
    reported: Arc<Mutex<Vec<Position>>>,
}

struct ReceivedMessage {
    client: ConnectionId,
    position: Position,
}

impl Arrivals {
    pub(crate) fn on_received(&mut self, client: ConnectionId, position: Position) {
        self.unacknowledged.push(ReceivedMessage { client, position });
    }

    /// Records that the client acknowledges all that it has got.
    pub(crate) fn on_acknowledged(&mut self, client: ConnectionId) {
        let of_client = self.unacknowledged.extract_if(.., |received| received.client == client);
        self.acknowledged.extend(of_client.map(|received| received.position));
    }
}

impl World {
    /// Lets the process with this life wait for the arrival of a message that it has published.
    pub(crate) fn await_arrival(&mut self, life: u64, published: &Reached) {
        let mut processes = self.machines.iter().flat_map(|machine| &machine.process);
        let Some(process) = processes.find(|process| process.life == life) else { return };
        let reported = self.arrivals.reported.clone();
        let position = published.position;
        process.delivery.receipts().wait(published, self.start + self.now + WAIT, move |arrival| {
            if arrival == Arrival::Arrived {
                reported.lock().extend(position);
            }
        });
    }

    /// Checks the arrivals that were reported since the last step.
    pub(crate) fn turn_arrivals(&mut self) {
        for position in self.arrivals.reported.lock().drain(..) {
            let is_acknowledged = self.arrivals.acknowledged.contains(&position);
            assert!(
                is_acknowledged,
                "{position:?} is reported as arrived, but no client has acknowledged it"
            );
            self.coverage.count(Happened::Arrived);
        }
    }
}
