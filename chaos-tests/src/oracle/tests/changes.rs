//! Each check of a change fails when it should, and each excuse has its limits.

use super::*;
use crate::oracle::Shutdown::{LossyUpgrade, Planned, Sudden};

const NONE: [&str; 0] = [];

#[test]
fn a_verdict_counts_the_cases_that_were_judged_and_excused() {
    let verdict = verdict(Planned, "error post gone close disconnect open");
    assert!(verdict.has_passed());
    assert_eq!(
        verdict.to_string(),
        "posts: 4 judged, 1 excused, 0 wrong\n  \
         excused: Record { at: 1000006, \
         event: PostEnd { sender: 0, sequence: 1000006, outcome: Silence } }\n\
         publishes: 0 judged, 0 excused, 0 wrong\n\
         handshakes: 1 judged, 0 excused, 0 wrong\n\
         accepted posts: 2 judged, 0 excused, 0 wrong\n\
         clients' messages: 1 judged, 0 excused, 0 wrong\n\
         closes: 1 judged, 0 excused, 0 wrong\n\
         $disconnect: 1 judged, 0 excused, 0 wrong\n"
    );
}

#[test]
fn a_change_without_accepted_posts_or_messages_fails() {
    let change = Change { shutdown: Sudden, nodes: 1, time: 0..u64::MAX };
    let verdict = change.check(&play("open gone"));
    assert!(!verdict.has_passed());
    assert_eq!(names_of_failed(&verdict), ["accepted posts", "clients' messages"]);
}

#[test]
fn a_planned_change_allows_two_errors_for_each_node() {
    assert_eq!(failed(Planned, "error error post"), NONE);
    assert_eq!(failed(Planned, "error error error post"), ["posts"]);
    assert_eq!(failed(Planned, "partial partial publish"), NONE);
    assert_eq!(failed(Planned, "partial partial partial publish"), ["publishes"]);
}

#[test]
fn errors_must_end_after_a_crash() {
    assert_eq!(failed(Sudden, "error error error post"), NONE);
    assert_eq!(failed(Sudden, "error"), ["posts"]);
    assert_eq!(failed(Sudden, "error minute error post"), ["posts"]);
}

#[test]
fn only_a_crash_excuses_a_failed_handshake() {
    for steps in ["rejected open", "refused open"] {
        assert_eq!(failed(Planned, steps), ["handshakes"]);
        assert_eq!(failed(LossyUpgrade, steps), ["handshakes"]);
        assert_eq!(failed(Sudden, steps), NONE);
    }
}

#[test]
fn an_accepted_post_is_lost_only_with_a_crashed_connection() {
    assert_eq!(failed(LossyUpgrade, "accept close disconnect"), ["accepted posts"]);
    assert_eq!(failed(Sudden, "accept"), ["accepted posts"]);
    assert_eq!(failed(Sudden, "accept cut disconnect"), NONE);
}

#[test]
fn a_message_of_a_client_arrives_once_or_has_an_excuse() {
    assert_eq!(failed(Planned, "send close call disconnect"), NONE);
    assert_eq!(failed(Sudden, "send send cut disconnect"), NONE);
    assert_eq!(failed(LossyUpgrade, "send close disconnect"), NONE);
    for (shutdown, steps) in [
        (Planned, "send close disconnect"),
        (Sudden, "send"),
        (Sudden, "send call call cut disconnect"),
        (Sudden, "send send call cut disconnect"),
        (LossyUpgrade, "send second close disconnect"),
        (LossyUpgrade, "send send call close disconnect"),
        (LossyUpgrade, "open send close disconnect"),
    ] {
        assert_eq!(failed(shutdown, steps), ["clients' messages"], "{shutdown:?}: {steps}");
    }
}

#[test]
fn only_stopped_nodes_close_clients_and_a_drain_cuts_no_socket() {
    assert_eq!(failed(Planned, "cut disconnect"), ["closes"]);
    assert_eq!(failed(Sudden, "cut disconnect open cut disconnect"), ["closes"]);
}

#[test]
fn nothing_excuses_a_missing_disconnect() {
    for shutdown in [Planned, LossyUpgrade, Sudden] {
        assert_eq!(failed(shutdown, "close"), ["$disconnect"]);
    }
    assert_eq!(failed(Sudden, "connect refused open"), ["$disconnect"]);
}

fn failed(shutdown: Shutdown, steps: &str) -> Vec<&'static str> {
    names_of_failed(&verdict(shutdown, steps))
}

fn names_of_failed(verdict: &Verdict) -> Vec<&'static str> {
    let failed = verdict.0.iter().filter(|(_, tally)| !tally.faults.is_empty());
    failed.map(|(name, _)| *name).collect()
}

/// A client connects before the change, in which it first exchanges messages without a fault.
fn verdict(shutdown: Shutdown, steps: &str) -> Verdict {
    let change = Change { shutdown, nodes: 1, time: 1_000_000..u64::MAX };
    change.check(&play(&format!("open second post send call {steps}")))
}

/// Each step is about the newest client. Each client has its own node.
fn play(steps: &str) -> Vec<Record> {
    let mut records = Vec::new();
    let mut at = 0;
    let mut client = 0;
    let mut sent_at = None;
    for step in steps.split(' ') {
        at += 1;
        match step {
            "second" => at += 1_000_000,
            "minute" => at += 60_000_000,
            "open" | "connect" => client += 1,
            "send" => sent_at = Some(at),
            _ => (),
        }
        let events = events_of(step, client, at, sent_at);
        records.extend(events.into_iter().map(|event| Record { at, event }));
    }
    records
}

fn events_of(step: &str, client: u64, sequence: u64, sent_at: Option<u64>) -> Vec<Event> {
    let sender = 0;
    let id = || client.to_string();
    let call = |kind| {
        let run = format!("{client}/1");
        let context = Context::default();
        Event::Called { kind, connection: id(), run, sequence, context, status: 200, sent_at }
    };
    let begin = Event::PostBegin { sender, sequence, connection: id(), node: 0 };
    let end = |outcome| Event::PostEnd { sender, sequence, outcome };
    let received = Event::Received { client, target: id(), sender, sequence };
    let published = |outcome| Event::PublishEnd { sender, sequence, outcome, reached: None };
    match step {
        "connect" => vec![call(Kind::Connect)],
        "open" => vec![call(Kind::Connect), Event::Opened { client, connection: id() }],
        "rejected" => vec![Event::OpenFailed { client: 0, status: Some(502) }],
        "refused" => vec![Event::OpenFailed { client: 0, status: None }],
        "post" => vec![begin, end(Outcome::Ok), received],
        "accept" => vec![begin, end(Outcome::Ok)],
        "gone" => vec![begin, end(Outcome::Gone)],
        "error" => vec![begin, end(Outcome::Silence)],
        "publish" => vec![published(Outcome::Ok)],
        "partial" => vec![published(Outcome::Unknown)],
        "send" => vec![Event::Sent { client }],
        "call" => vec![call(Kind::Message)],
        "close" => vec![Event::Closed { client, code: Some(1012) }],
        "cut" => vec![Event::Closed { client, code: None }],
        "disconnect" => vec![call(Kind::Disconnect)],
        "second" | "minute" => vec![],
        _ => panic!("unknown step {step}"),
    }
}
