//! Each error has a cause, and everything works again after the faults.

use super::Findings;
use super::connections::{is_banned, may_overflow};
use super::facts::{CallFacts, Connection, Facts};
use super::reach::Reach;
use crate::swarm::config::SMALL_QUEUE;
use crate::swarm::history::{
    Effect, Event, Failure, NEVER, Operation, SECOND, Seen, TIMEOUT, Target, Time,
};
use crate::swarm::plan::Feature;
use crate::swarm::workload::{BLOCK_S, UNWELCOME};

/// A client that pauses reads again after this time.
const PAUSE_MAX: Time = 2 * SECOND;
/// TCP backs off while a cable is unplugged, so an error frame can arrive this long after the
/// recovery. A steady client gives up a socket that is silent for longer.
const RETRANSMISSION_MAX: Time = 10 * SECOND;
/// Some attempts are given up sooner on purpose, to try another node.
const PATIENT_FROM: Time = 5 * SECOND;

/// Each failed attempt of a call has a cause, and so has each member that a call has not reached.
pub(super) fn calls(facts: &Facts<'_>, findings: &mut Findings) {
    for call in facts.calls.values() {
        findings.judge(call.failures.len() + usize::from(call.has_succeeded()));
        for &(at, failure) in &call.failures {
            if !findings.excuses(may_fail(facts, call, failure, at)) {
                findings.add("a call has failed without a cause", &[call.name, at]);
            }
        }
        if call.reply.unknown_nodes > 0
            && !findings.excuses(may_be_unavailable(
                facts,
                call,
                call.reply.node,
                call.name,
                call.ended,
            ))
        {
            findings.add("a node has not answered without a cause", &[call.name]);
        }
        if call.reply.rejected > 0 && !findings.excuses(facts.plan.has(Feature::SmallQueues)) {
            findings.add("a member has rejected a call without a cause", &[call.name]);
        }
    }
}

/// Each failed handshake has a cause that fits its status.
pub(super) fn handshakes(facts: &Facts<'_>, findings: &mut Findings) {
    for connection in facts.connections.values() {
        for &(at, seen) in &connection.seen {
            findings.judge(
                matches!(seen, Seen::Opened(_) | Seen::Resumed(_) | Seen::Refused(_)).into(),
            );
            if let Seen::Refused(failure) = seen
                && !findings.excuses(may_refuse(facts, connection, failure, at))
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
            Event::Recovered => findings.judge(1),
            Event::Broken(_) => findings.add("something does not work", &[record.at]),
            Event::Client(connection, Seen::Garbled(_)) => {
                findings.add("a client has got an invalid frame", &[connection, record.at]);
            }
            _ => (),
        }
    }
    // Handlers may still post for the messages of clients that have left.
    for call in facts.calls.values().filter(|call| !call.has(Feature::MainPath)) {
        let needs_answer = !is_steady_request(facts, call);
        if call.name < facts.at_rest && facts.at_rest < call.ended && needs_answer {
            findings.add("a call was never answered", &[call.client.unwrap_or(NEVER), call.name]);
        }
    }
}

fn may_fail(facts: &Facts<'_>, call: &CallFacts<'_>, failure: &Failure, at: Time) -> bool {
    let began = at.saturating_sub(failure.took);
    let connection = facts.connection_of(call);
    if is_steady_request(facts, call) {
        return failure.status == "Internal server error"
            && connection.is_some_and(|one| may_miss_backend(facts, one, at));
    }
    let is_ending = connection
        .is_some_and(|one| one.ended < at || one.closes.first().is_some_and(|close| *close < at));
    let precedes_close = connection.is_some_and(|one| was_closing(one, at));
    let is_away = connection.is_some_and(|one| was_away(one, call.name, at));
    let has_ended_unseen = is_away && connection.is_some_and(|one| has_ended_during(one, call, at));
    let is_hub_client = connection.is_some_and(|one| one.login.kind.uses_hub());
    let may_await_standby = facts.plan.has(Feature::Copies)
        || connection.is_some_and(|one| was_relayed(facts, one, began, at));
    let has_stalled = connection.is_some_and(Connection::has_stalled);
    let is_first = call.failures.first().is_some_and(|(first, _)| *first == at);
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
        "CLIENT_TOO_SLOW" => has_stalled || facts.plan.has(Feature::SmallQueues),
        "INVALID_REQUEST" => call.has(Feature::InvalidRequests),
        "OUTCOME_UNKNOWN" if has_stalled && call.has(Feature::WaitFor) => true,
        "OVERLOADED" if may_find_window_full(facts, call, began, at) => true,
        TIMEOUT if is_impatient(facts, failure) => true,
        TIMEOUT if is_first && call.has(Feature::LateAttempts) => true,
        _ if !failure.is_temporary() => false,
        _ if call.status >= 500 => true,
        _ if call.is_request() && facts.causes.has(Effect::BackendDown, began, at) => true,
        _ if call.is_request() && may_await_close(facts, call, at) => true,
        TIMEOUT if call.has(Feature::WaitFor) && may_delay_pong(facts, call, at) => true,
        _ if call.has(Feature::WaitFor) && (is_away || is_ending || precedes_close) => true,
        // A repetition gets the answer of the first post.
        _ if call.has(Feature::WaitFor) => {
            let mut nodes = call.failures.iter().map(|(_, attempt)| attempt.node);
            nodes.any(|node| may_be_unavailable(facts, call, node, call.name, at))
        }
        "OUTCOME_UNKNOWN" | "504" if (is_ending || has_ended_unseen) && may_await_standby => true,
        _ if call.client.is_some() && is_hub_client && (is_ending || precedes_close) => true,
        _ => may_be_unavailable(facts, call, failure.node, began, at),
    }
}

/// Whether the call is a message of a steady client, which gets an answer only if it fails.
fn is_steady_request(facts: &Facts<'_>, call: &CallFacts<'_>) -> bool {
    call.is_request() && facts.connection_of(call).is_some_and(|one| one.login.is_steady)
}

/// Whether the node of a steady client was frozen, unplugged or fenced. No other fault excuses an
/// error frame, because the backend itself never fails these messages.
fn may_miss_backend(facts: &Facts<'_>, connection: &Connection<'_>, at: Time) -> bool {
    let node = connection.login.node;
    let was_frozen = facts.freezes.iter().any(|&(since, frozen)| {
        frozen == node && (since..facts.causes.recovery_after(since)).contains(&at)
    });
    let since = at.saturating_sub(RETRANSMISSION_MAX);
    let was_unplugged = facts.causes.is_announced(Effect::Unplugged(node), since, at);
    // A fenced node withdraws the calls that it has not written yet, and tells their clients. It
    // accepts no further post, and another run calls `$disconnect`.
    let may_be_inherited = match connection.disconnects().next() {
        Some((_, event)) => Some(&*event.run) != connection.owner(),
        None => facts.finished == NEVER,
    };
    was_frozen || was_unplugged || may_be_inherited && connection.accepting <= at
}

/// Whether another node than the owner may have had the client's socket in this time.
///
/// If a client resumes at another node, that node becomes its standby, and then its owner. The move
/// is over once a node reports the connection there, without a standby.
pub(super) fn was_relayed(
    facts: &Facts<'_>,
    connection: &Connection<'_>,
    from: Time,
    until: Time,
) -> bool {
    let mut socket = connection.login.node;
    let mut moved = NEVER;
    for &(at, seen) in connection.seen.iter().take_while(|(at, _)| *at < until) {
        if let Seen::Resumed(node) = *seen
            && node != socket
        {
            socket = node;
            moved = at;
        }
    }
    let peers = facts.plan.nodes_of(connection.cell);
    let has_settled = connection.places.iter().any(|(at, copies)| {
        (moved..from).contains(at)
            && copies.iter().all(|id| peers.get(*id as usize) == Some(&socket))
    });
    moved != NEVER && !has_settled
}

/// Whether a repetition of the call, or the backend, has learned of the connection's end. Not every
/// call is repeated.
pub(super) fn has_ended_during(
    connection: &Connection<'_>,
    call: &CallFacts<'_>,
    at: Time,
) -> bool {
    call.failures.iter().any(|(_, own)| own.status == "CONNECTION_GONE")
        || (call.name..at + SECOND).contains(&connection.disconnected())
}

/// Whether a client's message was dropped while a close or a ban waited for its histories.
fn may_await_close(facts: &Facts<'_>, request: &CallFacts<'_>, at: Time) -> bool {
    let mut closes = facts.connection_of(request).into_iter().flat_map(|one| &one.closes);
    (facts.plan.has(Feature::Histories) || facts.plan.has(Feature::Values))
        && request.arrived == NEVER
        && closes.any(|close| *close < at && request.name < facts.calls[close].over())
}

/// Whether the harness has given up early, on a machine that is busy.
fn is_impatient(facts: &Facts<'_>, failure: &Failure) -> bool {
    facts.plan.shares_cpu && failure.took < PATIENT_FROM
}

/// Whether the node was closing the connection. That frame comes last, and a client that has paused
/// reads it late.
fn was_closing(connection: &Connection<'_>, at: Time) -> bool {
    let pauses = connection.seen.iter().filter(|(_, seen)| matches!(seen, Seen::Paused));
    let pause = pauses.map(|(began, _)| *began).rfind(|began| *began < at + SECOND);
    let reads_from = pause.map_or(at, |began| at.max(began + PAUSE_MAX));
    connection.close_code.is_some() && connection.ended < reads_from + SECOND
}

/// Large publishes fill the window of a node that is short of CPU time. Posts do not use it.
fn may_find_window_full(facts: &Facts<'_>, call: &CallFacts<'_>, from: Time, until: Time) -> bool {
    let mut others = facts.calls.range(..until).map(|(_, other)| other);
    !call.is_post()
        && others.any(|other| {
            other.has(Feature::LargeMessages) && !other.is_post() && other.ended > from
        })
}

/// Whether the client has paused, or its Pong is behind more messages than the node reads ahead.
fn may_delay_pong(facts: &Facts<'_>, post: &CallFacts<'_>, at: Time) -> bool {
    let Some(connection) = facts.connection_of(post) else { return false };
    let is_pause = |(began, seen): &(Time, &Seen)| {
        matches!(seen, Seen::Paused) && *began < at && post.name < began + PAUSE_MAX
    };
    let mut waiting = facts.requests_of(connection);
    waiting.retain(|message| message.name < at && message.handled > post.name);
    connection.seen.iter().any(is_pause)
        || waiting.iter().any(|message| message.has(Feature::LargeBursts))
}

/// Whether a fault has touched an attempt at this node.
fn may_be_unavailable(
    facts: &Facts<'_>,
    call: &CallFacts<'_>,
    node: usize,
    from: Time,
    until: Time,
) -> bool {
    facts.causes.may_disturb(&Reach::of_call(facts, call, node, from, until), from, until)
}

/// Whether a reliable client lacked a working socket at some moment of this time.
pub(super) fn was_away(connection: &Connection<'_>, from: Time, until: Time) -> bool {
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
    let has_backend_failed = connection.opened > at
        && (connection.invocations.first().is_some_and(|(_, connect)| connect.status >= 500)
            || facts.causes.has(Effect::BackendDown, began, at));
    match &*failure.status {
        status if status == UNWELCOME.to_string() => connection.login.is_unwelcome,
        // A backend has closed the user's connections during the handshake.
        "503" if connection.opened > at && !connection.closes.is_empty() => true,
        "401" => bans.any(|ban| ban.operation != Operation::Block),
        "403" if facts.plan.has(Feature::Authorizers) => connection.login.is_unwelcome,
        "403" => bans.any(|ban| ban.operation == Operation::Block && began < lifted(facts, ban)),
        "503"
            if connection.opened > at
                && may_overflow(facts, connection, at)
                && is_flooded(facts, connection, at) =>
        {
            true
        }
        TIMEOUT if is_impatient(facts, failure) => true,
        "500" | "502" | "503" if has_backend_failed => true,
        _ if !failure.is_temporary() => false,
        _ => {
            let reach = Reach::of_handshake(facts, connection, failure.node, began, at);
            facts.causes.may_disturb(&reach, began, at)
        }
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
