//! A planned change gives no unknown outcome and no unknown node.
//!
//! The checker `errors` lets a restart explain any temporary failure. This one judges the unknown
//! outcomes during which nothing else has happened. A stall of the machine is something else.

use super::Findings;
use super::errors::{has_ended_during, was_relayed};
use super::facts::{CallFacts, Connection, Facts};
use super::reach::Reach;
use crate::swarm::history::{Event, SECOND, Seen, Time};
use crate::swarm::plan::Feature;

const SERVICE_RESTART: u16 = 1012;

pub(super) fn restarts(facts: &Facts<'_>, findings: &mut Findings) {
    for call in facts.calls.values().filter(|call| !call.is_request()) {
        let failures = call.failures.iter();
        let unknown = failures.filter(|(_, one)| matches!(&*one.status, "OUTCOME_UNKNOWN" | "504"));
        // Only the first counts, because a repetition may get the same response.
        let mut first = unknown.map(|(at, failure)| (*at, failure.node)).next();
        if call.reply.unknown_nodes > 0 {
            first.get_or_insert((call.ended, call.reply.node));
        }

        let until = first.map_or(call.ended, |(at, _)| at);
        if !facts.causes.are_only_planned(call.name, until) {
            continue;
        }
        findings.judge(1);
        let Some((at, node)) = first else { continue };
        let has_cause = needs_old_node(facts, call, node, at) || may_blame_client(facts, call, at);
        if !findings.excuses(has_cause) {
            findings.add("a planned change has left an outcome unknown", &[call.name, at]);
        }
    }
}

/// Whether the call may have needed a node of the last release, which does not keep this promise.
fn needs_old_node(facts: &Facts<'_>, call: &CallFacts<'_>, node: usize, until: Time) -> bool {
    if !facts.plan.has(Feature::LastRelease) {
        return false;
    }
    let reach = Reach::of_call(facts, call, node, call.name, until);
    facts.records.iter().any(
        |record| matches!(&record.event, Event::OldNodes(old) if !old.is_disjoint(&reach.nodes)),
    )
}

/// Whether a client explains the unknown outcome, apart from the drain of its connection's owner.
fn may_blame_client(facts: &Facts<'_>, call: &CallFacts<'_>, at: Time) -> bool {
    let waits = call.has(Feature::WaitFor);
    let Some(connection) = facts.connection_of(call) else { return false };
    let is_closed = connection.closes.first().is_some_and(|close| *close < at);
    let was_drained = connection.close_code == Some(SERVICE_RESTART);
    let has_ended = connection.ended < at + SECOND || has_ended_during(connection, call, at);
    let is_ending = is_closed || has_ended && !was_drained;
    if !connection.is_reliable() {
        return waits && (is_ending || is_disturbed(connection, call.name, at));
    }

    // Balancing closes with the same code as a drain. The drain of a relay cuts the socket.
    let may_lack_socket = facts.plan.has(Feature::Balance)
        || was_relayed(facts, connection, call.name, at)
        || is_disturbed(connection, call.name, at);
    is_ending || waits && may_lack_socket
}

/// Whether the client has not read in this time, or has lost its socket other than by a drain. The
/// client may learn of that a moment after the node.
fn is_disturbed(connection: &Connection<'_>, from: Time, until: Time) -> bool {
    let mut is_disturbed = false;
    for &(at, seen) in connection.seen.iter().take_while(|(at, _)| *at < until + SECOND) {
        match seen {
            Seen::Lost(Some(SERVICE_RESTART)) => (),
            Seen::Dropped | Seen::Lost(_) | Seen::Paused | Seen::Left => is_disturbed = true,
            Seen::Message(..) if at < from => is_disturbed = false,
            _ => (),
        }
    }
    is_disturbed || connection.has_stalled()
}
