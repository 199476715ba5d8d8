//! Checks that each error frame has a cause. The backend itself never fails a message.

use std::collections::BTreeMap;

use crate::history::{Event, Record};
use crate::oracle::scenario::{Connection, Scenario};
use crate::oracle::{End, Promise, Violation};

pub(super) fn check(records: &[Record], scenario: &Scenario, end: End) -> Vec<Violation> {
    let mut violations = Vec::new();
    // The clients whose nodes have always been able to reach the backend.
    let mut undisturbed = BTreeMap::new();
    for Record { at, event } in records {
        match event {
            Event::Opened { client, connection } => {
                undisturbed.insert(client, &scenario.connections[connection]);
            }
            Event::Frozen { .. } => undisturbed.clear(),
            Event::FaultBegin { fault } if fault.starts_with("Unplug") => undisturbed.clear(),
            Event::MessageFailed { client } => {
                if let Some(connection) = undisturbed.get(client)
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
