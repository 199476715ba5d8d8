//! Checks that each error frame has a cause. The backend itself never fails a message.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Event, Record};
use crate::oracle::scenario::{Connection, Scenario};
use crate::oracle::{End, Promise, Violation};

/// TCP backs off while a cable is unplugged, so an error frame can arrive this long after the
/// recovery. A client gives up a socket that is silent for longer.
const RETRANSMISSION_MICROS_MAX: u64 = 10_000_000;

/// The nodes that may have failed to reach the backend, by the number in the names of their runs.
#[derive(Default)]
struct Disturbed {
    frozen: BTreeSet<String>,
    /// When the excuse of each unplugged node ends.
    unplugged: BTreeMap<String, u64>,
}

impl Disturbed {
    fn on_event(&mut self, at: u64, event: &Event) {
        match event {
            Event::Frozen { node } => _ = self.frozen.insert(node.to_string()),
            Event::FaultBegin { fault } => {
                if let Some(node) = fault.strip_prefix("Unplug(") {
                    self.unplugged.insert(node.trim_end_matches(')').to_owned(), u64::MAX);
                }
            }
            Event::Recovered => {
                self.frozen.clear();
                for until in self.unplugged.values_mut() {
                    *until = (at + RETRANSMISSION_MICROS_MAX).min(*until);
                }
            }
            _ => (),
        }
    }

    fn excuses(&self, connection: &Connection, at: u64) -> bool {
        connection.owner().and_then(|run| run.split_once('/')).is_some_and(|(node, _)| {
            self.frozen.contains(node) || self.unplugged.get(node).is_some_and(|until| at <= *until)
        })
    }
}

pub(super) fn check(records: &[Record], scenario: &Scenario, end: End) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut clients = BTreeMap::new();
    let mut disturbed = Disturbed::default();
    for Record { at, event } in records {
        disturbed.on_event(*at, event);
        match event {
            Event::Opened { client, connection } => {
                clients.insert(client, &scenario.connections[connection]);
            }
            Event::MessageFailed { client } => {
                if let Some(connection) = clients.get(client)
                    && !disturbed.excuses(connection, *at)
                    && !may_be_fenced(connection, *at, end)
                {
                    let what = "a message failed although its node was working";
                    violations.push(connection.violation(Promise::Routed, what));
                }
            }
            _ => (),
        }
    }
    violations
}

/// A fenced node withdraws the calls that it has not written yet, and tells their clients. It accepts no further post, and
/// another run calls `$disconnect`.
fn may_be_fenced(connection: &Connection, at: u64, end: End) -> bool {
    let may_be_inherited = match connection.disconnects().next() {
        Some(call) => Some(&*call.run) != connection.owner(),
        None => end == End::Midway,
    };
    may_be_inherited && connection.accepting_at <= at
}
