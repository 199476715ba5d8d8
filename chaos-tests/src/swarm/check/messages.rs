//! The promises for posts and publishes.

use std::collections::BTreeMap;

use super::Findings;
use super::facts::{CallFacts, Connection, Facts};
use crate::swarm::config::NEIGHBOUR;
use crate::swarm::history::{
    ClientKind, Event, NEVER, Operation, Outcome, Record, Seen, Target, Time,
};
use crate::swarm::plan::Feature;
use crate::swarm::workload::STREAM_PIECES;

/// Messages of one target that a client has got in a row, each with its time of arrival.
type Sequence<'a> = Vec<(Time, &'a CallFacts<'a>)>;

/// A message reaches only its audience: nobody who has left or is excluded, and nobody at all if it
/// was rejected. A late attempt reaches no newer member.
pub(super) fn recipients(facts: &Facts<'_>, findings: &mut Findings) {
    for connection in facts.connections.values() {
        for &(at, seen) in &connection.seen {
            let (Seen::Message(name, _) | Seen::Value(_, Some(name))) = *seen else { continue };
            findings.judge(1);
            let Some(call) = facts.calls.get(&name) else {
                findings.add("nobody has sent this message", &[at]);
                continue;
            };
            let membership = &connection.membership;
            let is_repeated = !call.failures.is_empty() && call.reply.position.is_empty();
            let is_fenced = is_repeated && matches!(seen, Seen::Message(..));
            let text = if call.reply.outcome == Outcome::Rejected {
                "a rejected message has arrived"
            } else if call.operation == (Operation::Send { except: Some(connection.name) }) {
                "an excluded connection has got the message"
            } else if !call.reaches_cell(facts.plan, connection) {
                "the message has left its cell"
            } else if !membership.is_possible(&call.target, name, at) {
                "the connection was no member"
            } else if is_fenced
                && !membership.is_possible(&call.target, name, call.over())
                && !findings.excuses(may_stray(facts, call, connection, at))
            {
                "a late attempt has reached a newer member"
            } else {
                continue;
            };
            let [join, removal] = membership.evidence(&call.target, at);
            findings.add(text, &[connection.name, join, removal, name, at]);
        }
    }
}

/// The clients of another API with the same names get only that API's messages.
pub(super) fn neighbours(facts: &Facts<'_>, findings: &mut Findings) {
    for record in facts.records {
        let Event::Neighbour(text) = &record.event else { continue };
        findings.judge(1);
        if text != NEIGHBOUR {
            let call = text.trim_start_matches('m').parse().unwrap_or(NEVER);
            findings.add("a message has reached a client of another API", &[call, record.at]);
        }
    }
}

/// No message arrives twice, also if its call was repeated with its key.
pub(super) fn once(facts: &Facts<'_>, findings: &mut Findings) {
    for connection in facts.connections.values() {
        for sequence in sequences(facts, connection) {
            findings.judge(sequence.len());
            let mut arrivals = BTreeMap::new();
            for (at, call) in sequence {
                if let Some(first) = arrivals.insert(call.name, at) {
                    findings.add("a message came twice", &[connection.name, call.name, first, at]);
                }
            }
        }
    }
}

/// Messages for one target keep their order if each waits for the last, or if they share a stream.
/// Those of a steady sender also keep it if its node has reported an unknown outcome.
pub(super) fn order(facts: &Facts<'_>, findings: &mut Findings) {
    for connection in facts.connections.values() {
        for sequence in sequences(facts, connection) {
            findings.judge(sequence.len());
            let mut newest = (0, 0);
            let mut newest_of_cell = BTreeMap::new();
            let mut newest_in_stream = BTreeMap::new();
            let mut newest_of_sender = BTreeMap::new();
            for (at, call) in sequence {
                let own = (call.name, at);
                let evidence = |(other, its)| [connection.name, call.name, other, its, at];
                if is_accepted(facts, call, connection)
                    && call.ended < newest.0
                    && !findings.excuses(may_stray(facts, call, connection, at))
                {
                    findings.add("a later call has overtaken this message", &evidence(newest));
                }
                newest = newest.max(own);
                let of_cell = newest_of_cell.entry(call.cell).or_insert(own);
                if facts.plan.has(Feature::AllCells)
                    && !call.reply.position.is_empty()
                    && call.ended < of_cell.0
                {
                    findings.add("messages of one cell are out of order", &evidence(*of_cell));
                }
                *of_cell = own.max(*of_cell);
                if let Some(stream) = call.stream
                    && let Some(earlier) = newest_in_stream.insert(stream, own)
                    && earlier > own
                {
                    findings.add("messages of one stream are out of order", &evidence(earlier));
                }
                // A call without a response may still be on its way to the node.
                if let Some(sender) = call.sender
                    && call.failures.iter().all(|(_, failure)| failure.is_response())
                    && let Some(earlier) = newest_of_sender.insert(sender, own)
                    && earlier > own
                {
                    findings.add("messages of one sender are out of order", &evidence(earlier));
                }
            }
        }
    }
}

/// An accepted message reaches each member, unless that gets a reset or loses its connection. This
/// includes the last message before a removal, a close or a restart.
pub(super) fn delivery(facts: &Facts<'_>, findings: &mut Findings) {
    for connection in facts.connections.values() {
        for call in facts.sent_to(connection) {
            findings.judge(call.has_succeeded().into());
            if connection.messages.contains_key(&call.name) || !call.has_succeeded() {
                continue;
            }
            let proof = if facts.plan.has_history(&call.target) {
                loss_from_history(facts, call, connection)
            } else {
                loss(facts, call, connection)
            };
            findings.excuses(proof.is_none());
            if let Some((text, at)) = proof {
                let [join, removal] = connection.membership.evidence(&call.target, at);
                let close = connection.closes.first().copied().unwrap_or(NEVER);
                findings.add(text, &[connection.name, join, call.name, removal, close, at]);
            }
        }
    }
}

/// Counts the accepted messages since this time that steady clients lack, whatever the cause. Clients
/// that have left by themselves do not count.
pub fn lost(records: &[Record], since: Time) -> usize {
    let facts = Facts::of(records);
    let mut lost = 0;
    for connection in facts.connections.values() {
        if connection.login.is_steady && !connection.has_left() {
            let calls = facts.sent_to(connection).filter(|call| call.name >= since);
            let missing = calls.filter(|call| !connection.messages.contains_key(&call.name));
            lost += missing.filter(|call| is_owed(call, connection)).count();
        }
    }
    lost
}

/// A client has a message before `arrived` or `ANSWERED` says so.
pub(super) fn receipts(facts: &Facts<'_>, findings: &mut Findings) {
    for call in facts.calls.values() {
        let has_it =
            |one: &Connection<'_>| one.messages.get(&call.name).is_some_and(|at| *at < call.ended);
        let mut recipients = facts.connections.values().filter(|one| call.names(one));
        if call.reply.has_arrived && !recipients.any(|one| one.is_reliable() && has_it(one)) {
            findings.add("no reliable client has the message that has arrived", &[call.name]);
        }
        let is_answered = call.has(Feature::WaitFor) && call.has_succeeded();
        findings.judge((is_answered || call.reply.has_arrived).into());
        let cannot_answer = |one: &Connection<'_>| one.login.kind == ClientKind::EventStream;
        let is_right = |one| has_it(one) || cannot_answer(one) || one.ended < call.ended;
        if is_answered && !recipients.any(is_right) {
            let end = facts.connection_of(call).map_or(NEVER, |one| one.ended);
            let text = "the client has not read the message that it has answered";
            findings.add(text, &[call.name, end]);
        }
    }
}

/// If a client's stream ends without an error, its members have all pieces.
pub(super) fn streams(facts: &Facts<'_>, findings: &mut Findings) {
    for connection in facts.connections.values() {
        for &(at, seen) in &connection.seen {
            let Seen::StreamCompleted(name) = *seen else { continue };
            findings.judge(1);
            let sender = facts.calls.get(&name).and_then(|first| first.client);
            let pieces = facts.calls.range(name..).filter(|(_, call)| call.client == sender);
            for (piece, call) in pieces.take(STREAM_PIECES) {
                if connection.membership.is_certain(&call.target, name, at)
                    && !connection.messages.contains_key(piece)
                    && !findings.excuses(may_lack_room(facts, connection))
                {
                    findings.add("a complete stream lacks a piece", &[connection.name, *piece, at]);
                }
            }
        }
    }
}

/// A join or a reset of a history begins a new sequence, because it may replay messages.
fn sequences<'a>(facts: &'a Facts<'a>, connection: &Connection<'a>) -> Vec<Sequence<'a>> {
    let mut done = Vec::new();
    let mut current = BTreeMap::<&Target, Sequence>::new();
    for &(at, seen) in &connection.seen {
        match seen {
            Seen::Message(name, _) => {
                let Some(call) = facts.calls.get(name) else { continue };
                current.entry(&call.target).or_default().push((at, call));
            }
            Seen::Notice(notice) if notice.name == "joined" || notice.name == "reset" => {
                done.extend(current.remove(&notice.topic));
            }
            _ => (),
        }
    }
    done.extend(current.into_values());
    done
}

/// Whether the answer says that the message has its place at this connection, or in its history.
fn is_accepted(facts: &Facts<'_>, call: &CallFacts<'_>, connection: &Connection<'_>) -> bool {
    let is_known = call.reply.unknown_nodes == 0 || facts.plan.has_history(&call.target);
    call.has_succeeded() && is_known && !call.may_skip(connection, &facts.causes)
}

/// Whether a publish from before a join may reach the new member late. With two copies, its node
/// must ask the publishing node about that, which needs both to work.
fn may_stray(
    facts: &Facts<'_>,
    call: &CallFacts<'_>,
    connection: &Connection<'_>,
    at: Time,
) -> bool {
    facts.causes.may_lose_copies(connection.cell, call.name, at)
        && facts.plan.has(Feature::Copies)
        && !facts.plan.has_history(&call.target)
        && !connection.membership.is_certain(&call.target, call.name, call.ended)
}

/// A reliable client is closed instead.
fn may_lack_room(facts: &Facts<'_>, connection: &Connection<'_>) -> bool {
    facts.plan.has(Feature::SmallQueues) && !connection.is_reliable()
}

/// Whether a steady client's node has certainly queued this message for it.
///
/// A publish succeeds without a connection that its node has begun to close. So for a client that
/// got a Close frame, a publish counts only if a later post was still accepted. The checker `counts`
/// finds the loss of the others.
fn is_owed(call: &CallFacts<'_>, connection: &Connection<'_>) -> bool {
    let overlaps_close = connection.close_frame() != NEVER && connection.accepting <= call.ended;
    call.has_reached_all()
        && (call.is_post() || call.ended < connection.ending() && !overlaps_close)
}

/// Finds the record that shows that a missing message will not come any more.
fn loss(
    facts: &Facts<'_>,
    call: &CallFacts<'_>,
    connection: &Connection<'_>,
) -> Option<(&'static str, Time)> {
    let is_uncounted = call.client.is_some() || !call.failures.is_empty();
    let is_rejected = may_lack_room(facts, connection) && (call.reply.rejected > 0 || is_uncounted);
    if is_rejected || !is_accepted(facts, call, connection) {
        return None;
    }
    // A publish succeeds without a connection that is closing, but a post does not.
    let is_post = matches!(call.target, Target::Connection(_));
    let node = connection.login.node;
    let is_drained = connection.is_closed_by_node()
        && !facts.causes.may_cut(node, connection.name, call.name, connection.ended);
    if !connection.is_reliable() && (is_post && is_drained || is_closed_after(call, connection)) {
        return Some(("an accepted message was not written before the close", connection.ended));
    }
    if connection.login.is_steady && connection.is_closed_in_order() && is_owed(call, connection) {
        return Some(("a node that closed in order has not written a message", connection.ended));
    }
    let recovered = facts.causes.recovery_after(call.ended);
    let is_proof = |later: &CallFacts<'_>| later.target == call.target || later.name > recovered;
    let at = arrival_after(facts, call, connection, is_proof).or(rest(facts, call, connection))?;
    Some(("an accepted message is missing", at))
}

fn loss_from_history(
    facts: &Facts<'_>,
    call: &CallFacts<'_>,
    connection: &Connection<'_>,
) -> Option<(&'static str, Time)> {
    let removals = connection.membership.removals(&call.target);
    let removals = Vec::from_iter(removals.iter().filter(|removal| removal.began > call.ended));
    let removed = removals.iter().find(|one| one.is_certain).map_or(NEVER, |one| one.over);
    // While a cell is absent, only the messages of one cell keep their order there.
    let is_stored = is_accepted(facts, call, connection);
    let follows = |later: &CallFacts<'_>| {
        is_stored || later.cell == call.cell && facts.plan.has(Feature::AllCells)
    };
    let is_proof = |later: &CallFacts<'_>| {
        later.name > removed || follows(later) && later.target == call.target
    };
    let (text, at) = match arrival_after(facts, call, connection, is_proof) {
        Some(at) if at > removed => ("a removal has lost the last message", at),
        Some(at) => ("a history has skipped a message", at),
        None if is_closed_after(call, connection) => {
            ("a close has lost the last message", connection.ended)
        }
        None => ("a history's message is missing", rest(facts, call, connection)?),
    };
    // A client that leaves gets only what is in its queue.
    let has_left = removals.iter().any(|one| one.is_by_client && one.began < at.min(removed));
    (!has_left && !connection.is_reset(&call.target, call.name, at)).then_some((text, at))
}

/// Whether the client has got the close code of a backend that had waited for this call.
fn is_closed_after(call: &CallFacts<'_>, connection: &Connection<'_>) -> bool {
    matches!(connection.close_code, Some(4000..4410))
        && connection.closes.first().is_some_and(|close| *close > call.ended)
}

/// The arrival of the first fitting message whose call began after this one had ended.
fn arrival_after(
    facts: &Facts<'_>,
    call: &CallFacts<'_>,
    connection: &Connection<'_>,
    fits: impl Fn(&CallFacts<'_>) -> bool,
) -> Option<Time> {
    let mut later = connection.messages.range(call.ended..);
    later.find(|(name, _)| facts.calls.get(name).is_some_and(&fits)).map(|(_, at)| *at)
}

/// Handlers may still post afterwards, while the client leaves.
fn rest(facts: &Facts<'_>, call: &CallFacts<'_>, connection: &Connection<'_>) -> Option<Time> {
    (facts.is_at_rest(connection) && call.ended < facts.at_rest).then_some(facts.at_rest)
}
