//! The promises for deployments and rollbacks. No fault excuses an outdated edition.

use std::collections::BTreeMap;

use super::Findings;
use super::facts::Facts;
use super::reach::Reach;
use crate::swarm::history::{
    Change, Event, Failure, NEVER, Outcome, Record, SECOND, TIMEOUT, Time,
};

struct ChangeFacts<'a> {
    name: Time,
    change: &'a Change,
    /// The time after which it can no longer take effect.
    over: Time,
    outcome: Outcome,
    failures: Vec<(Time, &'a Failure)>,
}

/// A request is served by the last change that its cell had confirmed when it began, or by a later
/// one. Only one change follows each revision, and each error has a cause.
pub(super) fn deployments(facts: &Facts<'_>, findings: &mut Findings) {
    for cell in 0..facts.plan.cell_count() {
        let changes = changes_of(facts.records, cell);
        let connections = facts.connections.values().filter(|one| one.cell == cell);
        for &(at, event) in connections.flat_map(|one| &one.invocations) {
            if let (Some(began), Some(edition)) = (event.origin, event.edition) {
                findings.judge(1);
                check_edition(&changes, began, at, edition, findings);
            }
        }
        check_revisions(&changes, findings);
        check_errors(facts, &changes, findings);
    }
}

fn changes_of(records: &[Record], cell: usize) -> Vec<ChangeFacts<'_>> {
    let mut changes = Vec::new();
    for &Record { at, ref event } in records {
        let place = |name: &Time| changes.binary_search_by_key(name, |one: &ChangeFacts| one.name);
        match event {
            Event::Change(change) if change.cell == cell => changes.push(ChangeFacts {
                name: at,
                change,
                over: NEVER,
                outcome: Outcome::Unknown,
                failures: Vec::new(),
            }),
            Event::Failed(name, failure) => {
                let Ok(place) = place(name) else { continue };
                changes[place].failures.push((at, failure));
            }
            Event::Done(name, reply) if reply.outcome != Outcome::Unknown => {
                let Ok(place) = place(name) else { continue };
                changes[place].over = at;
                changes[place].outcome = reply.outcome;
            }
            _ => (),
        }
    }
    changes
}

fn check_edition(
    changes: &[ChangeFacts<'_>],
    began: Time,
    served: Time,
    edition: Time,
    findings: &mut Findings,
) {
    let confirmed = changes.iter().rfind(|one| one.has_succeeded() && one.over < began);
    let confirmed = confirmed.map_or(0, |one| one.name);
    let may_be_current = |one: &ChangeFacts<'_>| {
        one.change.rollback_to.unwrap_or(one.name) == edition && one.may_act(confirmed, served)
    };
    let is_initial = edition == 0 && confirmed == 0;
    if !is_initial && !changes.iter().any(may_be_current) {
        let text = "a replaced or rejected deployment has served a request";
        findings.add(text, &[edition, confirmed, began, served]);
    }
}

fn check_revisions(changes: &[ChangeFacts<'_>], findings: &mut Findings) {
    let mut winners = BTreeMap::new();
    for one in changes.iter().filter(|one| one.has_succeeded()) {
        let revision = &one.change.expected_revision;
        if !revision.is_empty()
            && let Some(other) = winners.insert(revision, one.name)
        {
            findings.add("two changes of the same revision have succeeded", &[other, one.name]);
        }
    }
}

fn check_errors(facts: &Facts<'_>, changes: &[ChangeFacts<'_>], findings: &mut Findings) {
    for one in changes {
        let reach = Reach::of_cell(facts, one.change.cell);
        findings.judge(one.failures.len());
        for &(at, failure) in &one.failures {
            let is_rival =
                |other: &ChangeFacts<'_>| other.name != one.name && other.may_act(one.name, at);
            let has_cause = match &*failure.status {
                "REVISION_CHANGED" => changes.iter().any(is_rival),
                // The first attempt is often given up on purpose.
                TIMEOUT if at == one.failures[0].0 && failure.took < 2 * SECOND => true,
                _ => {
                    Change::may_repeat_after(failure)
                        && facts.causes.may_disturb(&reach, at.saturating_sub(failure.took), at)
                }
            };
            if !findings.excuses(has_cause) {
                findings.add("a change has failed without a cause", &[one.name, at]);
            }
        }
    }
}

impl ChangeFacts<'_> {
    fn has_succeeded(&self) -> bool {
        self.outcome == Outcome::Succeeded
    }

    /// Whether it may have taken effect in this time.
    fn may_act(&self, from: Time, until: Time) -> bool {
        self.outcome != Outcome::Rejected && self.name < until && from < self.over
    }
}
