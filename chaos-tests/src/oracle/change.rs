//! Checks what clients and backends may notice of one change of a cluster, such as a rolling
//! restart. [`super::check`] accepts any number of failed calls, but these checks do not.
//!
//! A case belongs to the change during which it was recorded. Later records can complete it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use crate::history::{EVERYONE, Event, Kind, Outcome, Record};
use crate::oracle::scenario::{Connection, Scenario};

/// How many posts, and how many publishes, may fail for each node that is shut down. The senders
/// never retry, so a call can meet a connection that the node's API listener is closing.
const ERRORS_PER_SHUTDOWN_MAX: usize = 2;
/// How long calls and handshakes may fail after a crash, from the first failure on. A load balancer
/// hides which node they have reached, so only the time ties them to the crash.
const OUTAGE_MICROS_MAX: u64 = 30_000_000;
/// How long before the arrival of a Close frame a message that crosses it may have been sent.
const CROSSING_MICROS_MAX: u64 = 1_000_000;
const SERVICE_RESTART: u16 = 1012;
const EXAMPLES_MAX: usize = 3;

pub struct Change {
    pub shutdown: Shutdown,
    /// The number of nodes that were stopped.
    pub nodes: usize,
    pub time: Range<u64>,
}

/// How the nodes were stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Shutdown {
    Planned,
    /// Planned, but the nodes from before the change discard messages that cross their Close frame,
    /// as release 0.7.0 does.
    LossyUpgrade,
    /// Killed or evicted. The last messages of their connections may be lost, in both directions.
    Sudden,
}

/// The results of all checks, by the name of their cases.
pub struct Verdict(pub(super) Vec<(&'static str, Tally)>);

#[derive(Default)]
pub(super) struct Tally {
    pub(super) judged: usize,
    pub(super) excused: Vec<String>,
    pub(super) faults: Vec<String>,
}

struct Checker<'a> {
    change: &'a Change,
    records: &'a [Record],
    scenario: &'a Scenario,
    clients: BTreeMap<u64, &'a Connection>,
}

impl Change {
    pub fn check(&self, records: &[Record]) -> Verdict {
        // Most of a history is the delivery of publishes, which `super::check` covers.
        let needed = records.iter().filter(|record| match &record.event {
            Event::Received { target, .. } => target != EVERYONE,
            event => !matches!(event, Event::PublishBegin { .. }),
        });
        let records = &needed.cloned().collect::<Vec<_>>();
        let scenario = &Scenario::of(records);
        let clients = records.iter().filter_map(|record| match &record.event {
            Event::Opened { client, connection } => {
                Some((*client, &scenario.connections[connection]))
            }
            _ => None,
        });
        let checker = Checker { change: self, records, scenario, clients: clients.collect() };
        let errors_max = self.nodes * ERRORS_PER_SHUTDOWN_MAX;
        Verdict(vec![
            ("posts", checker.attempts(errors_max, post_succeeded)),
            ("publishes", checker.attempts(errors_max, publish_succeeded)),
            ("handshakes", checker.attempts(0, handshake_succeeded)),
            ("accepted posts", checker.deliveries().require_cases()),
            ("clients' messages", checker.messages().require_cases()),
            ("closes", checker.closes()),
            ("$disconnect", checker.disconnects()),
        ])
    }
}

impl Verdict {
    pub fn has_passed(&self) -> bool {
        self.0.iter().all(|(_, tally)| tally.faults.is_empty())
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, Tally { judged, excused, faults }) in &self.0 {
            let wrong = faults.len();
            writeln!(f, "{name}: {judged} judged, {} excused, {wrong} wrong", excused.len())?;
            if let Some(example) = excused.first() {
                writeln!(f, "  excused: {example}")?;
            }
            for fault in faults.iter().take(EXAMPLES_MAX) {
                writeln!(f, "  wrong: {fault}")?;
            }
        }
        Ok(())
    }
}

impl Tally {
    fn on_failure(&mut self, is_excused: bool, what: String) {
        if is_excused {
            self.excused.push(what);
        } else {
            self.faults.push(what);
        }
    }

    fn require_cases(mut self) -> Tally {
        if self.judged == 0 {
            self.faults.push("there were none".to_owned());
        }
        self
    }
}

impl Checker<'_> {
    /// Checks the events for which `succeeded` has a result.
    fn attempts(&self, errors_max: usize, succeeded: fn(&Event) -> Option<bool>) -> Tally {
        let last_success =
            self.records.iter().rfind(|record| succeeded(&record.event) == Some(true));
        let mut outage_began_at = None;
        let mut tally = Tally::default();
        for record in self.during_change() {
            let Some(has_succeeded) = succeeded(&record.event) else { continue };
            tally.judged += 1;
            if has_succeeded {
                continue;
            }
            let is_allowed = if self.is_sudden() {
                record.at - *outage_began_at.get_or_insert(record.at) <= OUTAGE_MICROS_MAX
            } else {
                tally.excused.len() < errors_max
            };
            let has_recovered = last_success.is_some_and(|success| success.at > record.at);
            tally.on_failure(is_allowed && has_recovered, format!("{record:?}"));
        }
        tally
    }

    fn deliveries(&self) -> Tally {
        let mut missing = BTreeMap::new();
        for connection in self.scenario.connections.values() {
            let posts = connection.missing();
            missing.extend(posts.map(|post| ((post.sender, post.sequence), connection)));
        }
        let mut tally = Tally::default();
        for record in self.during_change() {
            let Event::PostEnd { sender, sequence, outcome: Outcome::Ok } = record.event else {
                continue;
            };
            tally.judged += 1;
            if let Some(connection) = missing.get(&(sender, sequence)) {
                let what = format!("{} did not receive {record:?}", connection.id);
                tally.on_failure(self.has_crashed(connection), what);
            }
        }
        tally
    }

    fn messages(&self) -> Tally {
        let mut tally = Tally::default();
        for Record { at, event } in self.during_change() {
            let Event::Sent { client } = event else { continue };
            tally.judged += 1;
            let connection = self.clients[client];
            let messages = || connection.calls.iter().filter(|call| call.kind == Kind::Message);
            let calls = messages().filter(|call| call.sent_at == Some(*at)).count();
            if calls == 1 {
                continue;
            }
            let is_lost_at_end = messages().all(|call| call.sent_at < Some(*at));
            let has_cause = self.has_crashed(connection) || self.crossed_old_close(connection, *at);
            let Connection { id, closed, .. } = connection;
            let what = format!("{id}: sent at {at}, arrived {calls} times; closed: {closed:?}");
            tally.on_failure(is_lost_at_end && has_cause, what);
        }
        tally
    }

    /// Only the stopped nodes end connections, and a drain sends its Close frame.
    fn closes(&self) -> Tally {
        let mut tally = Tally::default();
        let mut runs = BTreeSet::new();
        for Record { event, .. } in self.during_change() {
            let Event::Closed { client, code } = event else { continue };
            tally.judged += 1;
            let connection = self.clients[client];
            runs.insert(connection.owner().unwrap_or("unknown"));
            if *code != Some(SERVICE_RESTART) {
                let what = format!("{} ended with the code {code:?}", connection.id);
                tally.on_failure(self.is_sudden(), what);
            }
        }
        let nodes = self.change.nodes;
        if runs.len() > nodes {
            tally.faults.push(format!("{nodes} nodes stopped, but these closed clients: {runs:?}"));
        }
        tally
    }

    fn disconnects(&self) -> Tally {
        let mut tally = Tally::default();
        for connection in self.scenario.connections.values() {
            let ended_at = match connection.opened_at {
                Some(_) => connection.closed.map(|(at, _)| at),
                // The backend has accepted it, but its handshake has failed.
                None => connection.connect().map(|call| call.at),
            };
            if ended_at.is_some_and(|at| self.change.time.contains(&at)) {
                tally.judged += 1;
                if connection.disconnects().next().is_none() {
                    tally.faults.push(format!("not called for {}", connection.id));
                }
            }
        }
        tally
    }

    fn during_change(&self) -> impl Iterator<Item = &Record> {
        self.records.iter().filter(|record| self.change.time.contains(&record.at))
    }

    fn is_sudden(&self) -> bool {
        self.change.shutdown == Shutdown::Sudden
    }

    /// [`Self::closes`] checks that all such connections belong to the stopped nodes.
    fn has_crashed(&self, connection: &Connection) -> bool {
        self.is_sudden() && connection.closed.is_some()
    }

    fn crossed_old_close(&self, connection: &Connection, sent_at: u64) -> bool {
        let Some((closed_at, Some(SERVICE_RESTART))) = connection.closed else { return false };
        let mut connects = self.scenario.connections.values().filter_map(Connection::connect);
        let is_old = connects
            .any(|call| call.at < self.change.time.start && Some(&*call.run) == connection.owner());
        self.change.shutdown == Shutdown::LossyUpgrade
            && is_old
            && closed_at <= sent_at + CROSSING_MICROS_MAX
    }
}

/// [`super::check`] finds a connection that is reported as gone while it is open.
fn post_succeeded(event: &Event) -> Option<bool> {
    let Event::PostEnd { outcome, .. } = event else { return None };
    Some(matches!(outcome, Outcome::Ok | Outcome::Gone))
}

fn publish_succeeded(event: &Event) -> Option<bool> {
    let Event::PublishEnd { outcome, .. } = event else { return None };
    Some(*outcome == Outcome::Ok)
}

fn handshake_succeeded(event: &Event) -> Option<bool> {
    match event {
        Event::Opened { .. } => Some(true),
        Event::OpenFailed { .. } => Some(false),
        _ => None,
    }
}
