//! Each error has a cause, and everything works again after the faults.

use super::Findings;
use super::connections::{is_banned, may_overflow};
use super::facts::{CallFacts, Connection, Facts};
use crate::swarm::config::SMALL_QUEUE;
use crate::swarm::history::{
    Effect, Event, Failure, NEVER, Operation, SECOND, Seen, TIMEOUT, Target, Time, micros,
};
use crate::swarm::plan::Feature;
use crate::swarm::workload::{BLOCK_S, MESSAGE_ATTEMPT_MAX, UNWELCOME};

/// A caller that gives up earlier has only met a slow machine.
pub(super) const ANSWER_MAX: Time = 5 * SECOND;

/// Each failed attempt of a call has a cause, and so has each member that a call has not reached.
pub(super) fn calls(facts: &Facts<'_>, findings: &mut Findings) {
    for call in facts.calls.values() {
        for &(at, failure) in &call.failures {
            if !may_fail(facts, call, failure, at) {
                findings.add("a call has failed without a cause", &[call.name, at]);
            }
        }
        // A node names the missing ones just before the deadline, where others report a timeout.
        let began = call.failures.last().map_or(call.name, |(at, _)| *at);
        let took = call.ended.saturating_sub(began);
        let is_impatient = (micros(MESSAGE_ATTEMPT_MAX) * 9 / 10..ANSWER_MAX).contains(&took);
        if call.reply.unknown_nodes > 0
            && !is_impatient
            && !may_be_unavailable(facts, call.name, call.ended)
        {
            findings.add("a node has not answered without a cause", &[call.name]);
        }
        if call.reply.rejected > 0 && !facts.plan.has(Feature::SmallQueues) {
            findings.add("a member has rejected a call without a cause", &[call.name]);
        }
    }
}

/// Each failed handshake has a cause that fits its status.
pub(super) fn handshakes(facts: &Facts<'_>, findings: &mut Findings) {
    for connection in facts.connections.values() {
        for &(at, seen) in &connection.seen {
            if let Seen::Refused(failure) = seen
                && !may_refuse(facts, connection, failure, at)
            {
                findings.add("a handshake has failed without a cause", &[connection.name, at]);
            }
        }
    }
}

/// Nodes and clients recover, each call is answered, no node panics, and each frame is valid.
pub(super) fn recovery(facts: &Facts<'_>, findings: &mut Findings) {
    for record in facts.records {
        match record.event {
            Event::Broken(_) => findings.add("something does not work", &[record.at]),
            Event::Client(connection, Seen::Garbled(_)) => {
                findings.add("a client has got an invalid frame", &[connection, record.at]);
            }
            _ => (),
        }
    }
    for call in facts.calls.values() {
        if call.name < facts.at_rest && facts.at_rest < call.ended {
            findings.add("a call was never answered", &[call.client.unwrap_or(NEVER), call.name]);
        }
    }
}

fn may_fail(facts: &Facts<'_>, call: &CallFacts<'_>, failure: &Failure, at: Time) -> bool {
    let began = at.saturating_sub(failure.took);
    let connection = match call.target {
        Target::Connection(name) => facts.connections.get(&name),
        _ => call.client.and_then(|name| facts.connections.get(&name)),
    };
    let is_ending = connection
        .is_some_and(|one| one.ended < at || one.closes.first().is_some_and(|close| *close < at));
    // The node was closing it, but that frame comes last.
    let precedes_close =
        connection.is_some_and(|one| one.close_code.is_some() && one.ended < at + SECOND);
    let is_away = connection.is_some_and(|one| was_away(one, call.name, at));
    let has_ended_unseen =
        is_away && call.failures.iter().any(|(_, own)| own.status == "CONNECTION_GONE");
    let is_request = matches!(call.operation, Operation::Request(_));
    match &*failure.status {
        // The checkers `finality` and `ends` judge this.
        "CONNECTION_GONE" => true,
        "Forbidden" => match (&call.operation, connection) {
            (Operation::Remove(group), Some(own)) => {
                // A removal succeeds without an evicted node, which may not know of its end yet.
                let failure = facts.causes.failure_of(own.login.node, began, at);
                let since = failure.map_or(began, |fault| fault.began.min(began));
                own.membership.may_be_assigned(&Target::Group(group.clone()), since, at)
            }
            _ => false,
        },
        "CLIENT_TOO_SLOW" => facts.plan.has(Feature::SmallQueues),
        // They fill the window of a node that is short of processor time.
        "OVERLOADED" | "429" if facts.plan.has(Feature::LargeMessages) => true,
        TIMEOUT if failure.took < ANSWER_MAX => true,
        _ if !failure.is_temporary() => false,
        _ if is_request && facts.causes.has(Effect::BackendFails, began, at) => true,
        _ if call.has(Feature::WaitFor) && (is_away || is_ending) => true,
        // A repetition gets the answer of the first post.
        _ if call.has(Feature::WaitFor) => may_be_unavailable(facts, call.name, at),
        "OUTCOME_UNKNOWN" | "504"
            if (is_ending || has_ended_unseen) && facts.plan.has(Feature::Copies) =>
        {
            true
        }
        _ if call.client.is_some() && (is_ending || precedes_close) => true,
        _ => may_be_unavailable(facts, began, at),
    }
}

/// Whether there was a fault, or `edge.balance` may have moved a connection.
fn may_be_unavailable(facts: &Facts<'_>, from: Time, until: Time) -> bool {
    let is_moving = |one: &Connection<'_>| was_away(one, from.saturating_sub(SECOND), until);
    facts.causes.may_disturb(from, until)
        || facts.plan.has(Feature::Balance) && facts.connections.values().any(is_moving)
}

/// Whether a reliable client lacked a working socket at some moment of this time.
fn was_away(connection: &Connection<'_>, from: Time, until: Time) -> bool {
    let mut is_away = false;
    for &(at, seen) in connection.seen.iter().take_while(|(at, _)| *at < until) {
        match seen {
            Seen::Dropped | Seen::Lost(_) => is_away = true,
            Seen::Message(..) | Seen::Ended(..) | Seen::Left if at < from => is_away = false,
            _ => (),
        }
    }
    is_away
}

fn may_refuse(facts: &Facts<'_>, connection: &Connection<'_>, failure: &Failure, at: Time) -> bool {
    let began = at.saturating_sub(failure.took);
    let calls = facts.calls.range(..at).map(|(_, call)| call);
    let mut bans = calls.filter(|call| is_banned(facts, call, connection));
    match &*failure.status {
        status if status == UNWELCOME.to_string() => connection.login.is_unwelcome,
        "401" => bans.any(|ban| ban.operation != Operation::Block),
        "403" => bans.any(|ban| ban.operation == Operation::Block && began < lifted(facts, ban)),
        TIMEOUT if failure.took < ANSWER_MAX => true,
        // A backend has closed the user's connections during the handshake.
        "503" if connection.opened > at && !connection.closes.is_empty() => true,
        "503"
            if connection.opened > at
                && may_overflow(facts, connection, at)
                && is_flooded(facts, connection, at) =>
        {
            true
        }
        "500" | "502" | "503" if facts.causes.has(Effect::BackendFails, began, at) => true,
        _ => failure.is_temporary() && may_be_unavailable(facts, began, at),
    }
}

/// Whether more messages than a small queue holds may have reached a client during its handshake.
fn is_flooded(facts: &Facts<'_>, connection: &Connection<'_>, at: Time) -> bool {
    let calls = facts.calls.range(..at).map(|(_, call)| call);
    let messages = calls.filter(|call| {
        matches!(call.operation, Operation::Send { .. })
            && call.ended > connection.name
            && connection.membership.is_possible(&call.target, connection.name, at)
    });
    connection.disconnected() != NEVER || messages.count() >= SMALL_QUEUE
}

/// The time by which a block has ended.
fn lifted(facts: &Facts<'_>, block: &CallFacts<'_>) -> Time {
    let mut later = facts.calls.range(block.name..).map(|(_, call)| call);
    let lift = later.find(|call| call.operation == Operation::Lift).map_or(NEVER, CallFacts::over);
    lift.min(block.over() + Time::from(BLOCK_S + 1) * SECOND)
}
