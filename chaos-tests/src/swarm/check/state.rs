//! The promises for state that nodes show: latest values, and the members of groups.

use std::collections::{BTreeMap, BTreeSet};

use super::Findings;
use super::facts::{Connection, Facts};
use crate::swarm::history::{ClientKind, Event, NEVER, Operation, Seen, Target, Time};
use crate::swarm::plan::{Feature, PRESENCE_GROUPS, VALUES_GROUP};

/// A reader never goes back to an older value, and reaches the newest of each key.
pub(super) fn values(facts: &Facts<'_>, findings: &mut Findings) {
    let group = Target::Group(VALUES_GROUP.to_owned());
    let mut last_calls = BTreeMap::new();
    for call in facts.calls.values() {
        if let Operation::SetValue(key) | Operation::RemoveValue(key) = &call.operation {
            last_calls.insert((call.cell, key), call);
        }
    }
    for connection in facts.connections.values() {
        let shown = replay_values(facts, connection, findings);
        if !is_member_at_rest(facts, connection, &group) {
            continue;
        }
        for ((cell, key), call) in &last_calls {
            let expected = matches!(call.operation, Operation::SetValue(_)).then_some(&call.name);
            if *cell == connection.cell
                && call.has_succeeded()
                && shown.get(key) != expected
                && !findings.excuses(facts.causes.may_lose_copies(*cell, call.name, facts.at_rest))
            {
                findings
                    .add("a reader lacks the last change of a key", &[connection.name, call.name]);
            }
        }
    }
}

/// Returns the map that the client shows in the end.
fn replay_values<'a>(
    facts: &Facts<'_>,
    connection: &Connection<'a>,
    findings: &mut Findings,
) -> BTreeMap<&'a String, Time> {
    let mut shown = BTreeMap::new();
    let mut newest = BTreeMap::new();
    for &(at, seen) in &connection.seen {
        match seen {
            Seen::Value(key, None) => _ = shown.remove(key),
            Seen::Value(key, Some(call)) => {
                findings.judge(1);
                shown.insert(key, *call);
                if let Some((newer, its)) = newest.insert(key, (*call, at))
                    && newer > *call
                    && !findings.excuses(facts.causes.may_lose_copies(connection.cell, newer, at))
                {
                    findings
                        .add("a value has gone back", &[connection.name, *call, newer, its, at]);
                }
            }
            Seen::Notice(notice) if notice.reason == "snapshot" => shown.clear(),
            _ => (),
        }
    }
    shown
}

/// `ListMembers` shows each member once, and nobody else.
pub(super) fn lists(facts: &Facts<'_>, findings: &mut Findings) {
    let lists = facts.calls.values().filter(|call| call.operation == Operation::List);
    for call in lists.filter(|call| call.has_succeeded()) {
        let is_whole = call.reply.unknown_nodes == 0 && call.reply.absent_cells == 0;
        findings.judge(1);
        findings.excuses(!is_whole);
        for connection in facts.connections.values() {
            let membership = &connection.membership;
            let is_reached = call.reaches_cell(facts.plan, connection);
            let is_right = match call.reply.members.iter().filter(|id| *id == connection.id).count()
            {
                0 => {
                    !(is_whole && is_reached)
                        || connection.message_sent_after(call.ended).is_none()
                        || connection.closes.first().is_some_and(|close| *close < call.ended)
                        || !membership.is_certain(&call.target, call.name, call.ended)
                }
                1 => is_reached && may_be_member(connection, &call.target, call.name, call.ended),
                _ => false,
            };
            if !is_right {
                let [join, removal] = membership.evidence(&call.target, call.ended);
                let Connection { name, opened, ended, .. } = *connection;
                let close = connection.closes.first().copied().unwrap_or(NEVER);
                let disconnected = connection.disconnected();
                let evidence = [name, opened, join, removal, close, ended, disconnected, call.name];
                findings.add("a list is wrong about a connection", &evidence);
            }
        }
    }
}

/// In the end, each watch and each notice `online` shows exactly the members.
pub(super) fn presence(facts: &Facts<'_>, findings: &mut Findings) {
    let rest = facts.at_rest;
    let is_right = |cell, group: &Target, shown: &[String], name: fn(&Connection<'_>) -> String| {
        let all = || facts.connections.values().filter(|one| one.cell == cell);
        let mut certain = all().filter(|one| is_member_at_rest(facts, one, group)).map(name);
        let possible = all().filter(|one| may_be_member(one, group, rest, rest));
        let possible: BTreeSet<_> = possible.map(name).collect();
        certain.all(|one| shown.contains(&one)) && shown.iter().all(|one| possible.contains(one))
    };
    let Some(end) = facts.records.iter().position(|record| record.at == rest) else { return };
    let watched =
        facts.records[..end].iter().rfind(|one| matches!(one.event, Event::Watched { .. }));
    findings.judge(watched.iter().len());
    if let Some(record) = watched
        && let Event::Watched { group, members } = &record.event
        && !is_right(0, &Target::Group(group.clone()), members, |one| one.id.to_owned())
    {
        findings.add("a watch does not show the members", &[record.at]);
    }
    if !facts.plan.has(Feature::Presence) {
        return;
    }
    for group in PRESENCE_GROUPS.map(|group| Target::Group(group.to_owned())) {
        let members =
            facts.connections.values().filter(|one| is_member_at_rest(facts, one, &group));
        for member in members.filter(|one| one.login.kind != ClientKind::Plain) {
            let lists =
                member.notices("online").filter(|(at, one)| one.topic == group && *at < rest);
            let (at, users) = lists.last().map_or((rest, &[][..]), |(at, one)| (at, &one.users));
            findings.judge(1);
            if !is_right(member.cell, &group, users, |one| one.login.user.clone()) {
                findings.add("a member does not see who is online", &[member.name, at]);
            }
        }
    }
}

fn is_member_at_rest(facts: &Facts<'_>, connection: &Connection<'_>, group: &Target) -> bool {
    facts.is_at_rest(connection)
        && connection.membership.is_certain(group, facts.at_rest, facts.at_rest)
}

/// A connection can outlive its client, and a backend can still add it then.
fn may_be_member(connection: &Connection<'_>, group: &Target, from: Time, until: Time) -> bool {
    let is_admitted = connection.invocations.first().is_some_and(|(_, one)| one.status == 200);
    (is_admitted || connection.ended > from)
        && connection.disconnected() > from
        && (connection.ended < until || connection.membership.is_possible(group, from, until))
}
