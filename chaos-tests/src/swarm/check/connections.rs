//! The promises for the life of a connection, and for its events at the backend.

use super::Findings;
use super::facts::{CallFacts, Connection, Facts};
use super::histories::{is_cut_short, may_lose_history};
use super::reach::Reach;
use super::routes::may_outlast_call;
use crate::swarm::config::{SHORT_LIFETIME_S, SMALL_QUEUE};
use crate::swarm::history::{ClientKind, Effect, NEVER, Operation, SECOND, Seen, Target, Time};
use crate::swarm::plan::{Feature, HISTORY_GROUPS};
use crate::swarm::workload::{BLOCK_S, CLOSE_CODE, UNWELCOME};

/// `$connect` is called once, before the handshake ends. `$disconnect` follows unless the backend
/// has rejected the client. It is the last event, and is repeated until the backend accepts it. All
/// events have the same context. A connection ID that is used again shows as a second `$connect`.
pub(super) fn lifecycle(facts: &Facts<'_>, findings: &mut Findings) {
    for connection in facts.connections.values() {
        findings.judge(usize::from(!connection.invocations.is_empty()));
        let name = connection.name;
        let of = |route| connection.invocations.iter().filter(move |(_, one)| one.route == route);
        let connect = of("$connect").next();
        let (connected, status) = connect.map_or((NEVER, 0), |(at, one)| (*at, one.status));
        let disconnected = connection.disconnected();
        if let Some((again, _)) = of("$connect").nth(1) {
            findings.add("$connect was called twice", &[name, connected, *again]);
        }
        if connection.opened != NEVER && (status != 200 || connected > connection.opened) {
            findings.add("$connect has not accepted it", &[name, connected, connection.opened]);
        }
        if let Some((_, connect)) = connect {
            let events = connection.invocations.iter();
            for (at, _) in events.filter(|(_, event)| event.context != connect.context) {
                findings.add("an event has another context than $connect", &[name, connected, *at]);
            }
        }
        if status == UNWELCOME && facts.plan.has(Feature::Authorizers) {
            findings.add("$connect follows the authorizer's rejection", &[name, connected]);
        }
        // A successor does not know the answer that a failed node has got.
        let has_failed = |at| {
            facts.causes.failure_of(connection.login.node, name, at).is_some()
                || facts.causes.has(Effect::BackendDown, name, at)
        };
        if status == UNWELCOME
            && disconnected != NEVER
            && !findings.excuses(has_failed(disconnected))
        {
            findings.add("$disconnect follows a rejection", &[name, connected, disconnected]);
        }
        let is_reported = facts.plan.has(Feature::NoDisconnectRoute)
            || of("$disconnect").any(|(_, one)| one.status == 200);
        if facts.finished != NEVER && connected < facts.finished && status == 200 && !is_reported {
            findings
                .add("$disconnect is missing", &[name, connected, connection.ended, disconnected]);
        }
        for &(at, event) in connection.invocations.iter().filter(|(at, _)| *at > disconnected) {
            if event.origin.is_some_and(|sent| !findings.excuses(may_be_late(facts, sent, at))) {
                findings.add("an event follows $disconnect", &[name, disconnected, at]);
            }
        }
        for call in facts.requests_of(connection) {
            if (call.arrived..call.handled).contains(&disconnected)
                && !findings.excuses(may_outlast_call(facts, connection, call, disconnected))
            {
                findings.add(
                    "$disconnect has overtaken a handler",
                    &[name, call.arrived, disconnected],
                );
            }
        }
    }
}

/// Each end of a connection, and each loss of a socket, has a cause that fits its close code.
pub(super) fn ends(facts: &Facts<'_>, findings: &mut Findings) {
    for connection in facts.connections.values() {
        // Its client may learn of an end long after it has happened.
        let alive = connection.messages.keys().last().map_or(0, |sent| *sent).max(connection.name);
        let close = connection.closes.first().copied().unwrap_or(NEVER);
        for &(at, seen) in &connection.seen {
            findings.judge(matches!(seen, Seen::Lost(_) | Seen::Ended(..) | Seen::Left).into());
            let text = match seen {
                Seen::Lost(_)
                    if !findings.excuses(close < at || may_lose_socket(facts, connection, at)) =>
                {
                    "a reliable client has lost its socket without a cause"
                }
                Seen::Ended(..) if findings.excuses(may_end(facts, connection, alive)) => continue,
                Seen::Ended(..) if close < at => "a closed client has not got its close code",
                Seen::Ended(..) => "a connection has ended without a cause",
                _ => continue,
            };
            let Connection { name, protected, .. } = *connection;
            findings.add(text, &[name, protected, close, connection.disconnected(), at]);
        }
    }
}

/// After a close, a ban, `$disconnect` or `CONNECTION_GONE`, nothing reaches a connection. For a
/// steady client, the same holds after the node's Close frame.
pub(super) fn finality(facts: &Facts<'_>, findings: &mut Findings) {
    for connection in facts.connections.values() {
        let own = facts.addressed_to(connection);
        let failures = own.iter().flat_map(|call| &call.failures);
        let gone = failures.filter(|(_, one)| one.status == "CONNECTION_GONE");
        let mut ends = Vec::from_iter(gone.map(|(at, _)| (*at, *at)));
        let closes = connection.closes.iter().map(|name| &facts.calls[name]);
        let certain = closes.filter(|call| call.has_succeeded() && call.name > connection.opened);
        ends.extend(certain.map(|call| (call.ended, call.name)));
        ends.push((connection.disconnected(), connection.disconnected()));
        if connection.login.is_steady {
            ends.push((connection.close_frame(), connection.close_frame()));
        }
        let Some(&(over, cause)) = ends.iter().min() else { continue };
        findings.judge(usize::from(over != NEVER));
        if let Some((call, at)) = connection.message_sent_after(over) {
            findings
                .add("a message has arrived after the end", &[connection.name, cause, call, at]);
        }
        let posts = own.iter().filter(|call| matches!(call.operation, Operation::Send { .. }));
        for post in posts.filter(|post| post.name > over && post.has_succeeded()) {
            findings.add("a post was accepted after the end", &[connection.name, cause, post.name]);
        }
    }
}

/// No handshake succeeds with a revoked token, or for a blocked user.
pub(super) fn bans(facts: &Facts<'_>, findings: &mut Findings) {
    for ban in facts.calls.values().filter(|call| call.closes() && call.has_succeeded()) {
        let mut until = NEVER;
        if ban.operation == Operation::Block {
            let lifts = facts.calls.values().filter(|call| call.operation == Operation::Lift);
            let lift = lifts.map(|lift| lift.name).find(|lift| *lift > ban.name);
            until = lift.unwrap_or(NEVER).min(ban.name + Time::from(BLOCK_S - 1) * SECOND);
        }
        for (name, connection) in facts.connections.range(ban.ended..) {
            let applies = *name < until && is_banned(facts, ban, connection);
            findings.judge(applies.into());
            if applies && connection.opened < until {
                findings
                    .add("a banned client has connected", &[ban.name, *name, connection.opened]);
            }
        }
    }
}

pub(super) fn is_banned(facts: &Facts<'_>, ban: &CallFacts<'_>, client: &Connection<'_>) -> bool {
    let applies = match (&ban.operation, &client.login.token) {
        (Operation::Revoke { issued_before_s }, Some(token)) => {
            token.issued_at_s < *issued_before_s
        }
        (operation, _) => *operation == Operation::Block,
    };
    applies && ban.names(client) && ban.reaches_cell(facts.plan, client)
}

/// A node that freezes just before it writes an event sends that late.
pub(super) fn may_be_late(facts: &Facts<'_>, sent: Time, arrived: Time) -> bool {
    facts.causes.around(arrived, arrived).any(|fault| {
        matches!(fault.effect, Some(Effect::Silence(_)) | None) && sent < fault.began + SECOND / 10
    })
}

/// A lifetime is shortened at random by up to 10 %.
pub(super) fn may_be_expired(facts: &Facts<'_>, connection: &Connection<'_>, at: Time) -> bool {
    let shortest = SHORT_LIFETIME_S * SECOND * 9 / 10;
    facts.plan.has(Feature::ShortLifetime) && connection.name + shortest <= at
}

fn may_lose_socket(facts: &Facts<'_>, connection: &Connection<'_>, at: Time) -> bool {
    facts.causes.may_disturb(&Reach::of_connection(facts, connection, at, at), at, at)
        || may_overflow(facts, connection, at)
}

/// `alive` is a time at which the connection had not ended yet.
fn may_end(facts: &Facts<'_>, connection: &Connection<'_>, alive: Time) -> bool {
    let at = connection.ended;
    let is_closed_by = |fits: fn(&Operation) -> bool| {
        connection.closes.iter().any(|name| fits(&facts.calls[name].operation))
    };
    let node = connection.login.node;
    let is_closed_in_fault = !connection.closes.is_empty()
        && facts.causes.may_disturb(&Reach::of_topic(facts, connection.cell), alive, at);
    match connection.close_code {
        Some(CLOSE_CODE) => is_closed_by(|call| *call == Operation::Close),
        Some(4401) => is_closed_by(|call| matches!(call, Operation::Revoke { .. })),
        Some(4403) => is_closed_by(|call| *call == Operation::Block),
        Some(4410) => {
            let groups = HISTORY_GROUPS.map(|group| Target::Group(group.to_owned()));
            is_closed_in_fault
                || facts.plan.has(Feature::ShortHistories)
                || may_fail(facts, connection, alive)
                || may_lose_history(facts, connection.cell, connection.name, at)
                || groups.iter().any(|group| is_cut_short(facts, connection, group, at))
        }
        Some(1008) if connection.is_reliable() => {
            may_overflow(facts, connection, at)
                || may_fail(facts, connection, alive)
                || is_close_interrupted(facts, connection)
        }
        Some(1012) => may_fail(facts, connection, alive),
        Some(1001) => may_be_expired(facts, connection, at),
        None if is_complete_stream(connection) && may_fail(facts, connection, alive) => true,
        None => {
            // The time for the close can pass while the node is frozen, or waits for a history.
            let may_wait = facts.plan.has(Feature::Histories)
                || connection.is_reliable()
                || facts.causes.has(Effect::Silence(node), alive, at);
            is_closed_in_fault && may_wait || facts.causes.may_cut(node, connection.name, alive, at)
        }
        Some(_) => false,
    }
}

/// A drain ends server-sent events without a code, so that browsers reconnect. But it cuts nothing.
fn is_complete_stream(connection: &Connection<'_>) -> bool {
    connection.login.kind == ClientKind::EventStream
        && matches!(connection.seen.last(), Some((_, Seen::Ended(_, error))) if error.is_empty())
}

/// Whether a node of the connection has failed during a close, which has not succeeded before the
/// end. It may have ended the second copy, and not yet have told the others of the close code.
fn is_close_interrupted(facts: &Facts<'_>, connection: &Connection<'_>) -> bool {
    connection.closes.iter().map(|name| &facts.calls[name]).any(|close| {
        let nodes = Reach::of_connection(facts, connection, close.name, close.ended).nodes;
        let mut failures =
            nodes.iter().filter_map(|node| facts.causes.failure_of(*node, close.name, close.ended));
        close.over() > connection.ended && failures.any(|fault| fault.began > close.name)
    })
}

/// The table of the events that each kind of client survives.
fn may_fail(facts: &Facts<'_>, connection: &Connection<'_>, alive: Time) -> bool {
    let Facts { causes, plan, .. } = facts;
    let at = connection.ended;
    let node = connection.login.node;
    // A reliable client ends without 1008 only if it has not got its token yet.
    if connection.close_code != Some(1008) {
        return causes.failure_of(node, alive, at).is_some()
            || causes.has(Effect::Restart(node), alive, at);
    }
    let nodes = plan.nodes_of(connection.cell);
    nodes.iter().any(|node| {
        let Some(failure) = causes.failure_of(*node, alive, at) else { return false };
        !plan.has(Feature::Copies)
            || connection.protected > failure.began
            || causes.may_lose_copies(connection.cell, alive, at)
    })
}

/// Whether a small queue may have been full. `$disconnect` must name that reason, once it comes.
pub(super) fn may_overflow(facts: &Facts<'_>, connection: &Connection<'_>, at: Time) -> bool {
    let mut events = connection.invocations.iter().map(|(_, event)| event);
    let disconnect = events.find(|event| event.route == "$disconnect");
    // The node that calls it for a failed one does not know the reason. A client that had a socket
    // was told the reason. For a client without a socket, the missing messages are the evidence.
    let is_told = |(_, seen): &(Time, &Seen)| matches!(seen, Seen::Ended(_, reason) if reason.contains("unacknowledged"));
    let has_failed = |node| facts.causes.failure_of(node, at, connection.disconnected()).is_some();
    let is_inherited = facts.plan.nodes_of(connection.cell).into_iter().any(has_failed)
        && (connection.seen.iter().any(is_told) || has_missed_full_queue(facts, connection, at));
    facts.plan.has(Feature::SmallQueues)
        && connection.message_sent_after(at).is_none()
        && (is_inherited || disconnect.is_none_or(|event| event.reason.contains("unacknowledged")))
}

/// Whether the messages that succeeded before this time, but never arrived, fill a small queue.
fn has_missed_full_queue(facts: &Facts<'_>, connection: &Connection<'_>, at: Time) -> bool {
    let accepted = facts.sent_to(connection).filter(|call| call.name < at && call.has_succeeded());
    let missed = accepted.filter(|call| !connection.messages.contains_key(&call.name));
    missed.count() >= SMALL_QUEUE
}
