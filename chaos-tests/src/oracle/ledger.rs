//! Events that must occur in every history that is long enough. If one is missing, the test covered
//! less than it seems.

use crate::history::{Event, Outcome, Record};
use crate::oracle::publishes;
use crate::oracle::scenario::{Connection, Post, Scenario};

/// The prefixes of the faults' names.
const FAULTS: [&str; 15] = [
    "Kill(",
    "Drain(",
    "Pause(",
    "Cut(",
    "Unplug(",
    "Loss(",
    "Play(Delay",
    "Play(Double",
    "Play(Spoil",
    "Play(Replay",
    "Play(Rebind",
    "Play(Refuse",
    "Move(",
    "Nameless",
    "Flood",
];

/// Counts how often each event occurred.
pub fn ledger(records: &[Record]) -> Vec<(String, usize)> {
    let scenario = Scenario::of(records);
    let connections: Vec<_> = scenario.connections.values().collect();
    let posts: Vec<_> = connections
        .iter()
        .flat_map(|connection| connection.posts.iter().map(|post| (*connection, post)))
        .collect();
    let events = |is_meant: &dyn Fn(&Event) -> bool| {
        records.iter().filter(|record| is_meant(&record.event)).count()
    };
    let ends = |is_meant: &dyn Fn(&Connection) -> bool| {
        connections.iter().filter(|connection| is_meant(connection)).count()
    };
    let reported = |outcome: Outcome, arrived: bool| {
        let is_meant = |(connection, post): &&(&Connection, &Post)| {
            let received = connection.received.contains(&(post.sender, post.sequence));
            post.ended.is_some_and(|(_, reported)| reported == outcome) && received == arrived
        };
        posts.iter().filter(is_meant).count()
    };
    let mut ledger = vec![
        ("post accepted and received".to_owned(), reported(Outcome::Ok, true)),
        ("post accepted and lost with its connection".to_owned(), reported(Outcome::Ok, false)),
        ("post answered with gone".to_owned(), reported(Outcome::Gone, false)),
        ("post answered with unavailable".to_owned(), reported(Outcome::Unavailable, false)),
        ("post with unknown outcome, received".to_owned(), reported(Outcome::Unknown, true)),
        ("post with unknown outcome, not received".to_owned(), reported(Outcome::Unknown, false)),
        (
            "post without a response".to_owned(),
            reported(Outcome::Silence, true) + reported(Outcome::Silence, false),
        ),
        ("message published to all".to_owned(), events(&reached_all)),
        ("publish counted exactly in a drain".to_owned(), publishes::exact(&scenario, 0).in_drains),
        ("handshake answered with 503".to_owned(), events(&refused_with_503)),
        ("client closed with 1012".to_owned(), ends(&|one| closed_with(one, Some(1012)))),
        ("client without a Close frame".to_owned(), ends(&|one| closed_with(one, None))),
        ("$disconnect called by another run".to_owned(), ends(&was_inherited)),
        ("$disconnect repeated".to_owned(), ends(&|one| one.disconnects().count() > 1)),
    ];
    ledger.extend(FAULTS.map(|name| {
        let is_meant =
            |event: &Event| matches!(event, Event::FaultBegin { fault } if fault.starts_with(name));
        (format!("fault: {}", name.trim_end_matches('(').replace('(', " ")), events(&is_meant))
    }));
    ledger
}

fn reached_all(event: &Event) -> bool {
    matches!(event, Event::PublishEnd { outcome: Outcome::Ok, .. })
}

fn refused_with_503(event: &Event) -> bool {
    matches!(event, Event::OpenFailed { status: Some(503), .. })
}

fn closed_with(connection: &Connection, code: Option<u16>) -> bool {
    connection.closed.is_some_and(|(_, seen)| seen == code)
}

fn was_inherited(connection: &Connection) -> bool {
    connection.owner().is_some_and(|owner| connection.disconnects().any(|call| call.run != owner))
}
