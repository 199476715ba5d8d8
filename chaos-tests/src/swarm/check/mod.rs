//! One pure checker for each promise of the manual.
//!
//! No checker models the broker. A call with an unknown outcome may or may not take effect, and
//! calls that overlap may take effect in any order.

mod causes;
mod connections;
mod counters;
mod counts;
mod deployments;
mod disruption;
mod errors;
mod facts;
mod histories;
mod independence;
mod ledger;
mod membership;
mod messages;
mod outcomes;
mod owners;
mod reach;
mod restarts;
mod routes;
mod state;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

pub use self::counts::{ExactCounts, exact_counts};
pub use self::disruption::{Disruption, Shutdown, Verdict};
use self::facts::Facts;
pub use self::ledger::ledger;
pub use self::messages::lost;
use super::history::{Event, Record, SECOND, Seen, Time};

type Checker = fn(&Facts<'_>, &mut Findings);

/// All checkers, with the names that they have in the table of `chaos-tests/README.md`.
pub const CHECKERS: &[(&str, Checker)] = &[
    ("recipients", messages::recipients),
    ("neighbours", messages::neighbours),
    ("once", messages::once),
    ("order", messages::order),
    ("delivery", messages::delivery),
    ("counts", counts::counts),
    ("receipts", messages::receipts),
    ("streams", messages::streams),
    ("independence", independence::independence),
    ("positions", histories::positions),
    ("resets", histories::resets),
    ("cells", histories::cells),
    ("values", state::values),
    ("lists", state::lists),
    ("presence", state::presence),
    ("lifecycle", connections::lifecycle),
    ("owners", owners::owners),
    ("directory", owners::directory),
    ("requests", routes::requests),
    ("replies", routes::replies),
    ("ends", connections::ends),
    ("finality", connections::finality),
    ("bans", connections::bans),
    ("deployments", deployments::deployments),
    ("errors", errors::calls),
    ("restarts", restarts::restarts),
    ("handshakes", errors::handshakes),
    ("counters", counters::counters),
    ("outcomes", outcomes::outcomes),
    ("recovery", errors::recovery),
];

/// A broken promise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub checker: &'static str,
    pub text: &'static str,
    /// The numbers that the checker has computed, if any.
    pub details: String,
    /// The records that contradict each other.
    pub evidence: Vec<Time>,
}

/// The checker that is running.
#[derive(Default)]
pub struct Findings {
    checker: &'static str,
    violations: Vec<Violation>,
    tallies: Tallies,
}

/// How much each checker had to check.
#[derive(Default)]
pub struct Tallies(BTreeMap<&'static str, Tally>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    /// The cases that the promise is about.
    pub judged: usize,
    /// The cases that would be violations without their cause in the history.
    pub excused: usize,
}

impl Tallies {
    /// Adds the cases of one more history.
    pub fn add(&mut self, records: &[Record]) {
        *self = examine(records, std::mem::take(self)).tallies;
    }

    pub fn of(&self, checker: &str) -> Tally {
        self.0.get(checker).copied().unwrap_or_default()
    }
}

impl fmt::Display for Tallies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:12}{:>10}{:>10}", "checker", "judged", "excused")?;
        for (checker, _) in CHECKERS {
            let Tally { judged, excused } = self.of(checker);
            write!(f, "\n{checker:12}{judged:10}{excused:10}")?;
        }
        Ok(())
    }
}

impl Findings {
    /// Counts cases that the running checker has examined.
    fn judge(&mut self, cases: usize) {
        self.tallies.0.entry(self.checker).or_default().judged += cases;
    }

    /// Counts a case as excused if the history has a cause for it. Returns `has_cause`.
    fn excuses(&mut self, has_cause: bool) -> bool {
        if has_cause {
            self.tallies.0.entry(self.checker).or_default().excused += 1;
        }
        has_cause
    }

    fn add(&mut self, text: &'static str, evidence: &[Time]) {
        self.add_detailed(text, String::new(), evidence);
    }

    fn add_detailed(&mut self, text: &'static str, details: String, evidence: &[Time]) {
        let evidence = evidence.to_vec();
        self.violations.push(Violation { checker: self.checker, text, details, evidence });
    }
}

/// Checks a history, which may be unfinished.
pub fn check(records: &[Record]) -> Vec<Violation> {
    examine(records, Tallies::default()).violations
}

/// Checks a history, and also returns how much each checker had to check.
pub fn check_with_tallies(records: &[Record]) -> (Vec<Violation>, Tallies) {
    let findings = examine(records, Tallies::default());
    (findings.violations, findings.tallies)
}

fn examine(records: &[Record], tallies: Tallies) -> Findings {
    let facts = Facts::of(records);
    let mut findings = Findings { tallies, ..Findings::default() };
    for (name, checker) in CHECKERS {
        findings.checker = name;
        checker(&facts, &mut findings);
    }
    findings
}

/// Shows the first violation of each kind: its records, their outcomes, and the faults around them.
pub fn explain(records: &[Record], violations: &[Violation]) -> String {
    let facts = Facts::of(records);
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    for violation in violations {
        kinds.entry((violation.checker, violation.text)).or_default().push(violation);
    }

    let mut output = format!("{:?}\n", facts.plan);
    for ((checker, text), cases) in kinds {
        let _ = writeln!(output, "* {checker}: {text} ({} times)", cases.len());
        let Violation { details, evidence, .. } = cases[0];
        if !details.is_empty() {
            let _ = writeln!(output, "  {details}");
        }
        let mut shown = evidence.clone();
        for at in evidence.iter().filter(|at| !facts.connections.contains_key(at)) {
            shown.extend(facts.causes.around(*at, *at).map(|fault| fault.name));
            if let Some(call) = facts.calls.get(at) {
                shown.extend(call.failures.iter().take(3).map(|(at, _)| *at));
            }
        }
        for Record { at, event } in records {
            let is_end = matches!(event, Event::Done(name, _) | Event::FaultEnded(name) if shown.contains(name));
            if is_end || shown.contains(at) {
                let _ = writeln!(output, "  {at:>10} {event:?}");
            }
        }
    }
    output
}

/// One line that says how much has happened.
pub fn summarize(records: &[Record]) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    for record in records {
        let name = match &record.event {
            Event::Call(_) => "calls",
            Event::Change(_) => "deployments",
            Event::Failed(..) => "errors",
            Event::Fault { .. } => "faults",
            Event::Stalled(_) => "stalls",
            Event::Client(_, Seen::Opened(_)) => "connections",
            Event::Client(_, Seen::Ended(..)) => "ends",
            Event::Client(_, Seen::Message(..) | Seen::Value(..)) => "messages",
            _ => continue,
        };
        *counts.entry(name).or_default() += 1;
    }
    let counts = Vec::from_iter(counts.iter().map(|(name, count)| format!("{count} {name}")));
    format!("{} in {} s", counts.join(", "), records.last().map_or(0, |last| last.at / SECOND))
}

/// Whether the machine has stalled shortly before this time. A check of speed is then inconclusive.
pub fn follows_stall(records: &[Record], time: Time) -> bool {
    records.iter().any(|Record { at, event }| {
        matches!(event, Event::Stalled(began) if (*began..at + causes::AFTER_STALL).contains(&time))
    })
}
