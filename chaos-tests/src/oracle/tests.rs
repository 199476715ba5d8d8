//! A valid history passes, and each planted violation is detected.

mod changes;
mod publishes;

use super::*;
use crate::history::{Context, EVERYONE, Event, Kind, Outcome};

#[test]
fn a_valid_history_has_no_violation() {
    assert_eq!(found(&sound(), End::InPeace), []);
}

#[test]
fn an_accepted_post_may_be_lost_only_with_its_connection() {
    let lost = without(&sound(), |event| matches!(event, Event::Received { sequence: 2, .. }));
    assert_eq!(found(&lost, End::InPeace), [], "the connection has ended");
    let alive = without(&lost, is_end);
    assert_eq!(found(&alive, End::InPeace), [Promise::Prefix]);
    assert_eq!(found(&alive, End::Midway), [], "it may still be received");
    assert_eq!((super::lost(&records(&lost), 0), super::lost(&records(&alive), 0)), (0, 1));
    let gap = without(&sound(), |event| matches!(event, Event::Received { sequence: 0, .. }));
    assert_eq!(found(&gap, End::InPeace), [Promise::Prefix]);
}

#[test]
fn posts_with_an_unknown_outcome_may_arrive_but_rejected_ones_may_not() {
    for (outcome, expected) in [
        (Outcome::Unknown, vec![]),
        (Outcome::Silence, vec![]),
        (Outcome::Unavailable, vec![Promise::Prefix]),
        (Outcome::Busy, vec![Promise::Prefix]),
    ] {
        let reported = changed(&sound(), |event| match event {
            Event::PostEnd { sender, sequence: 1, .. } => {
                Event::PostEnd { sender, sequence: 1, outcome }
            }
            event => event,
        });
        assert_eq!(found(&reported, End::InPeace), expected, "{outcome:?}");
        let missing =
            without(&reported, |event| matches!(event, Event::Received { sequence: 1, .. }));
        assert_eq!(found(&missing, End::InPeace), [], "{outcome:?}");
    }
}

#[test]
fn repeated_and_reordered_messages_are_found() {
    let mut twice = sound();
    twice.insert(11, Event::Received { client: 1, target: "A".into(), sender: 7, sequence: 0 });
    assert_eq!(found(&twice, End::InPeace), [Promise::OnceAndInOrder]);
    let mut swapped = sound();
    let places: Vec<_> = (0..swapped.len())
        .filter(|place| matches!(swapped[*place], Event::Received { .. }))
        .collect();
    swapped.swap(places[0], places[1]);
    assert_eq!(found(&swapped, End::InPeace), [Promise::OnceAndInOrder]);
    let stray = changed(&swapped, |event| match event {
        Event::PostEnd { sender, sequence: 0, .. } => {
            Event::PostEnd { sender, sequence: 0, outcome: Outcome::Silence }
        }
        event => event,
    });
    assert_eq!(found(&stray, End::InPeace), [], "the sender no longer waited for it");
}

#[test]
fn a_published_message_reaches_all_that_are_open() {
    let publish = |received: bool, outcome| {
        let mut events = sound();
        let opened = events.iter().position(|event| matches!(event, Event::Opened { .. }));
        let (sender, sequence, target) = (8, 0, EVERYONE.to_owned());
        let mut news = vec![Event::PublishBegin { sender, sequence }];
        news.extend(received.then_some(Event::Received { client: 1, target, sender, sequence }));
        news.push(Event::PublishEnd { sender, sequence, outcome, reached: None });
        let place = opened.unwrap() + 1;
        events.splice(place..place, news);
        without(&events, is_end)
    };
    assert_eq!(found(&publish(true, Outcome::Ok), End::InPeace), []);
    assert_eq!(found(&publish(false, Outcome::Ok), End::InPeace), [Promise::Prefix]);
    assert_eq!(found(&publish(false, Outcome::Unknown), End::InPeace), []);
}

#[test]
fn a_node_that_closes_in_order_must_write_all_accepted_posts() {
    let drained = without(&sound(), |event| matches!(event, Event::CloseBegin { .. }));
    assert_eq!(found(&drained, End::Midway), []);
    let mut lost = without(&drained, |event| matches!(event, Event::Received { sequence: 2, .. }));
    assert_eq!(found(&lost, End::Midway), [Promise::Prefix]);
    lost.pop();
    lost.push(called(Kind::Disconnect, "1/1"));
    assert_eq!(found(&lost, End::InPeace), [], "the node was fenced");
}

#[test]
fn a_failed_message_needs_a_cause() {
    let failed = &[Event::MessageFailed { client: 1 }][..];
    let unplugged = &[Event::FaultBegin { fault: "Unplug(0)".to_owned() }][..];
    let frozen = &[Event::Frozen { node: 0 }][..];
    let recovered = &[Event::Recovered][..];
    let ten_seconds = &vec![Event::Sent { client: 1 }; 10];
    let takeover = &[called(Kind::Disconnect, "1/1")][..];
    for (events, is_allowed) in [
        (&[failed][..], false),
        (&[failed, takeover], true),
        (&[failed, &[called(Kind::Disconnect, "0/1")]], false),
        (&[failed, &post(3, Outcome::Ok), takeover], false),
        (&[unplugged, failed], true),
        (&[failed, unplugged], false),
        (&[&[Event::FaultBegin { fault: "Unplug(1)".to_owned() }], failed], false),
        (&[unplugged, recovered, failed], true),
        (&[unplugged, recovered, ten_seconds, recovered, failed], false),
        (&[frozen, ten_seconds, failed], true),
        (&[&[Event::Frozen { node: 1 }], failed], false),
        (&[frozen, recovered, failed], false),
    ] {
        let history = [without(&sound(), is_end), events.concat()].concat();
        let is_found = found(&history, End::InPeace).contains(&Promise::Routed);
        assert_eq!(is_found, !is_allowed, "{events:?}");
    }
}

#[test]
fn misdirected_and_invented_messages_and_reused_ids_are_found() {
    let receive = |target: &str, sequence| {
        let target = target.to_owned();
        Event::Received { client: 1, target, sender: 9, sequence }
    };
    let mut stranger = sound();
    stranger.insert(8, receive("B", 0));
    assert_eq!(found(&stranger, End::InPeace), [Promise::NeverToAStranger; 2]);
    let mut invented = sound();
    invented.insert(8, receive("A", 0));
    assert_eq!(found(&invented, End::InPeace), [Promise::NeverToAStranger]);
    let mut again = sound();
    again.insert(8, Event::Opened { client: 2, connection: "A".into() });
    assert_eq!(found(&again, End::Midway), [Promise::NeverToAStranger]);
}

#[test]
fn events_and_posts_after_the_end_of_a_connection_are_found() {
    let mut late = sound();
    late.push(called(Kind::Message, "0/1"));
    assert_eq!(found(&late, End::InPeace), [Promise::OneOwner]);
    let mut interleaved = sound();
    interleaved.push(called(Kind::Disconnect, "1/1"));
    assert_eq!(found(&interleaved, End::InPeace), [], "another run may repeat it");
    interleaved.push(called(Kind::Disconnect, "0/1"));
    assert_eq!(found(&interleaved, End::InPeace), [Promise::OneOwner]);
    let mut accepted = sound();
    accepted.extend(post(3, Outcome::Ok));
    assert_eq!(found(&accepted, End::InPeace), [Promise::Prefix]);
}

#[test]
fn only_the_call_that_a_frozen_node_had_begun_may_arrive_late() {
    let sent = |kind, at| {
        let mut event = called(kind, "0/1");
        if let Event::Called { sent_at, .. } = &mut event {
            *sent_at = Some(at);
        }
        event
    };
    let (early, late) = (&sent(Kind::Message, 0), &sent(Kind::Message, u64::MAX));
    let (frozen, takeover) = (&Event::Frozen { node: 0 }, &called(Kind::Disconnect, "1/1"));
    let (connect, disconnect) = (&sent(Kind::Connect, 0), &called(Kind::Disconnect, "0/1"));
    let (opened, left) = (&without(&sound(), is_end)[..], &Event::CloseBegin { client: 1 });
    for (before, events, is_allowed) in [
        (opened, &[frozen, takeover, early][..], true),
        (opened, &[frozen, takeover, late], false),
        (opened, &[frozen, takeover, early, early], false),
        (opened, &[&Event::Frozen { node: 2 }, takeover, early], false),
        (opened, &[takeover, frozen, early], false),
        (opened, &[disconnect, frozen, takeover, early], false),
        (opened, &[left, frozen, takeover, disconnect], true),
        (opened, &[frozen, takeover, disconnect], false),
        (opened, &[takeover, frozen, disconnect], false),
        (&[], &[frozen, takeover, connect], true),
        (&[], &[frozen, takeover, &sent(Kind::Connect, u64::MAX)], false),
    ] {
        let history: Vec<_> = before.iter().chain(events.iter().copied()).cloned().collect();
        let mut found = found(&history, End::InPeace);
        found.dedup();
        assert_eq!(found, Vec::from_iter((!is_allowed).then_some(Promise::OneOwner)), "{events:?}");
    }
}

#[test]
fn missing_repeated_and_inconsistent_lifecycle_events_are_found() {
    let silent = without(&sound(), |event| is_call(event, Kind::Disconnect));
    assert_eq!(found(&silent, End::InPeace), [Promise::Lifecycle]);
    assert_eq!(found(&silent, End::Midway), [], "it may still be called");
    let unasked = without(&sound(), |event| is_call(event, Kind::Connect));
    assert_eq!(found(&unasked, End::InPeace), [Promise::Lifecycle; 2]);
    let untold = without(&unasked, |event| !is_call(event, Kind::Disconnect));
    assert_eq!(found(&untold, End::InPeace), [], "the node died before it could call the backend");
    let mut again = sound();
    again.insert(2, called(Kind::Connect, "0/1"));
    assert_eq!(found(&again, End::InPeace), [Promise::Lifecycle]);
    let other = changed(&sound(), |mut event| {
        if let Event::Called { kind: Kind::Disconnect, context, .. } = &mut event {
            context.connected_at = 5;
        }
        event
    });
    assert_eq!(found(&other, End::InPeace), [Promise::Lifecycle]);
    let unanswered = changed(&sound(), |mut event| {
        if let Event::Called { kind: Kind::Disconnect, status, .. } = &mut event {
            *status = 500;
        }
        event
    });
    assert_eq!(found(&unanswered, End::InPeace), [Promise::Lifecycle]);
}

#[test]
fn false_reports_that_a_connection_is_gone_or_open_are_found() {
    let alive = without(&sound(), is_end);
    let mut gone = alive.clone();
    gone.extend(post(3, Outcome::Gone));
    assert_eq!(found(&gone, End::InPeace), [Promise::Reachable]);
    let mut back = sound();
    back.extend(post(3, Outcome::Gone));
    assert_eq!(found(&back, End::InPeace), []);
    back.extend(post(4, Outcome::Ok));
    assert_eq!(found(&back, End::InPeace), [Promise::Prefix, Promise::Reachable]);
}

#[test]
fn a_history_can_be_saved_and_loaded() {
    let folder = tempfile::tempdir().expect("a folder");
    let (path, records) = (folder.path().join("history"), records(&sound()));
    crate::history::save(&records, &path).expect("the history can be saved");
    assert_eq!(crate::history::load::<Record>(&path).expect("the history can be loaded"), records);
}

/// One connection, three posts, and the end of the connection.
fn sound() -> Vec<Event> {
    let mut events = vec![
        Event::OpenBegin { client: 1, node: 0 },
        called(Kind::Connect, "0/1"),
        Event::Opened { client: 1, connection: "A".into() },
    ];
    events.extend((0..3).flat_map(|sequence| post(sequence, Outcome::Ok)));
    events.push(called(Kind::Message, "0/1"));
    let received = |sequence| {
        let target = "A".to_owned();
        Event::Received { client: 1, target, sender: 7, sequence }
    };
    events.extend((0..3).map(received));
    events.push(Event::CloseBegin { client: 1 });
    events.push(Event::Closed { client: 1, code: Some(1000) });
    events.push(called(Kind::Disconnect, "0/1"));
    events
}

fn post(sequence: u64, outcome: Outcome) -> [Event; 2] {
    let connection = "A".to_owned();
    [
        Event::PostBegin { sender: 7, sequence, connection, node: 1 },
        Event::PostEnd { sender: 7, sequence, outcome },
    ]
}

fn called(kind: Kind, run: &str) -> Event {
    let (connection, run, context) = ("A".to_owned(), run.to_owned(), Context::default());
    Event::Called { kind, connection, run, sequence: 1, context, status: 200, sent_at: None }
}

fn is_call(event: &Event, asked: Kind) -> bool {
    matches!(event, Event::Called { kind, .. } if *kind == asked)
}

fn is_end(event: &Event) -> bool {
    matches!(event, Event::CloseBegin { .. } | Event::Closed { .. })
        || is_call(event, Kind::Disconnect)
}

fn without(events: &[Event], is_left_out: impl Fn(&Event) -> bool) -> Vec<Event> {
    events.iter().filter(|event| !is_left_out(event)).cloned().collect()
}

fn changed(events: &[Event], change: impl Fn(Event) -> Event) -> Vec<Event> {
    events.iter().cloned().map(change).collect()
}

fn found(events: &[Event], end: End) -> Vec<Promise> {
    let mut found: Vec<_> =
        check(&records(events), end).into_iter().map(|violation| violation.promise).collect();
    found.sort();
    found
}

#[test]
fn counters_that_differ_from_the_history_are_found() {
    // A post without a response may have any outcome.
    let mut events = sound();
    events.extend(post(3, Outcome::Silence));
    let records = records(&events);
    let counted = |node, since, metrics: String| {
        check_counters(&records, &Counted { node, since, metrics }).len()
    };
    let owner = |opened: u64, closed: u64, open: u64| {
        format!(
            "# HELP posthorn_connections Open.\nposthorn_connections {open}\n\
             posthorn_connections_opened_total {opened}\n\
             posthorn_connections_closed_total{{cause=\"by_client\"}} {closed}\n"
        )
    };
    assert_eq!(counted(0, 0, owner(1, 1, 0)), 0);
    assert_eq!(counted(0, 0, owner(2, 2, 0)), 1, "one too many opened");
    assert_eq!(counted(0, 0, owner(1, 0, 0)), 1, "one too few closed");
    assert_eq!(counted(0, 0, owner(1, 1, 1)), 1, "one is still open");
    assert_eq!(
        counted(0, 500_000, owner(1, 1, 0)),
        0,
        "requested before the start, accepted after it"
    );
    assert_eq!(counted(0, 3_000_000, owner(1, 1, 0)), 1, "accepted by the previous process");
    let called = |ok: u64, gone: u64| {
        let series = "posthorn_posts_total{outcome=";
        format!("{series}\"ok\"}} {ok}\n{series}\"gone\"}} {gone}\n")
    };
    assert_eq!(counted(1, 0, called(3, 0)), 0);
    assert_eq!(counted(1, 0, called(4, 0)), 0);
    assert_eq!(counted(1, 0, called(3, 1)), 0);
    assert_eq!(counted(1, 0, called(2, 0)), 1);
    assert_eq!(counted(1, 0, called(5, 0)), 1);
    assert_eq!(counted(1, 0, called(3, 2)), 1);
}

#[test]
fn the_ledger_counts_each_event() {
    let mut events = sound();
    events.extend(post(3, Outcome::Unavailable));
    events.extend(post(4, Outcome::Unknown));
    events.push(called(Kind::Disconnect, "1/1"));
    events.push(Event::FaultBegin { fault: "Play(Delay { mean: 1ms, spread: 1ms })".to_owned() });
    let mut ledger = ledger(&records(&events));
    ledger.retain(|(_, times)| *times > 0);
    let ledger: Vec<_> = ledger.iter().map(|(what, times)| (&**what, *times)).collect();
    assert_eq!(
        ledger,
        [
            ("post accepted and received", 3),
            ("post answered with unavailable", 1),
            ("post with unknown outcome, not received", 1),
            ("$disconnect called by another run", 1),
            ("$disconnect repeated", 1),
            ("fault: Play Delay", 1),
        ]
    );
}

/// Sets the events one second apart.
fn records(events: &[Event]) -> Vec<Record> {
    let times = (0..).map(|second| second * 1_000_000);
    times.zip(events).map(|(at, event)| Record { at, event: event.clone() }).collect()
}
