//! Tests of fan-outs, of replication to standbys, and of the end of connections.

use posthorn_session::messages::outgoing::Outgoing;
use posthorn_session::record::Record;
use posthorn_types::message::outcome::{DeliverError, PostError};
use posthorn_types::message::post::Post;
use posthorn_types::message::topic::Audience;
use posthorn_types::message::websocket::Message;

use super::*;
use crate::request::PeerResponse;
use crate::tests::*;

#[test]
fn a_publish_with_a_key_is_queued_once_and_only_for_members() {
    let (node, results) = (node(&[HERE]), Results::new());
    let handles = [open(&node, 1, "room"), open(&node, 2, "hall")];
    for (number, text) in (1..).zip(["same", "same", "different"]) {
        receive(&node, number, Some(7), text, &results);
    }
    assert_eq!(results.take(), [Ok(1), Ok(1), Err(DeliverError::KeyReused)]);
    assert_eq!(handles.map(|handle| handle.details().session.unwrap().unacknowledged), [1, 0]);
}

#[test]
fn the_directory_names_this_run_until_the_last_member_has_ended() {
    let node = node(&[HERE]);
    for (handle, left) in [(open(&node, 1, "room"), 1), (open(&node, 2, "room"), 0)] {
        node.local.end(&handle);
        node.host.pass_ms(0);
        let runs =
            node.host.directory(|directory| directory.runs_with_topic(group("room").id()).count());
        assert_eq!((runs, node.registry().len()), (left, left));
    }
}

#[test]
fn a_large_fan_out_takes_short_turns_and_keeps_its_order() {
    let (node, results) = (node(&[HERE]), Results::new());
    let handles: Vec<_> = (0..250).map(|id| open(&node, id, "room")).collect();
    (1..=20).for_each(|number| receive(&node, number, None, "text", &results));
    node.host.pass_ms(0);
    assert_eq!(results.take(), [Ok(250); 20]);
    assert!(node.host.most_queued_in_a_turn() <= 32);
    // A message that was overtaken would be dropped. The last finds few members, but must wait.
    receive(&node, 21, None, "text", &results);
    handles[1..].iter().for_each(|handle| node.local.end(handle));
    receive(&node, 22, None, "text", &results);
    node.host.pass_ms(0);
    assert_eq!((results.take(), unacknowledged(&handles[0])), (vec![Ok(1); 2], 22));
}

#[test]
fn a_fan_out_waits_for_its_standby_and_skips_members_that_leave_meanwhile() {
    let (node, results) = (node(&[HERE, OTHER]), Results::new());
    let handles = open_protected(&node, 250);
    receive(&node, 1, None, "text", &results);
    node.host.pass_ms(2000);
    let unreached = handles.iter().find(|handle| unacknowledged(handle) == 0).unwrap();
    node.members().leave(unreached, Audience::Group("room".into()));
    assert_eq!(results.take(), []);
    node.host.confirm_all();
    assert_eq!((results.take(), unacknowledged(unreached)), (vec![Ok(249)], 0));
}

#[test]
fn small_publishes_are_answered_as_fast_as_the_standby_confirms() {
    let (node, results) = (node(&[HERE, OTHER]), Results::new());
    open_protected(&node, 1);
    (1..=200).for_each(|number| receive(&node, number, None, "text", &results));
    assert_eq!(results.take().len(), 128);
    node.host.confirm_all();
    assert_eq!(results.take().len(), 72);
}

#[test]
fn a_standby_fails_only_without_progress() {
    for (is_silent, failed_after_ms) in [(true, 1000), (false, 5000)] {
        let node = node(&[HERE, OTHER]);
        let handle = open_protected(&node, 1).remove(0);
        for number in 1..=10 {
            receive(&node, number, None, "text", &Results::new());
            node.host.pass_ms(0);
        }
        for _ in 1..10 {
            node.host.pass_ms(4000);
            node.host.reply("records", Ok(PeerResponse::Records(Vec::new())));
        }
        node.host.reply(
            "probe",
            if is_silent { Err(PostError::Unknown) } else { Ok(PeerResponse::Probe) },
        );
        node.host.pass_ms(failed_after_ms - 1);
        assert!(handle.read(Session::is_protected));
        node.host.pass_ms(1);
        assert!(handle.read(Session::should_begin_copy));
    }
}

#[test]
fn a_snapshot_keeps_its_members_while_others_join_and_leave() {
    let node = node(&[HERE]);
    let handles: Vec<_> = (0..=255_u8).map(|id| open(&node, id.wrapping_mul(37), "room")).collect();
    let before = node.members().snapshot(&group("room"));
    for (left, handle) in (0..256).rev().zip(&handles) {
        assert!(node.members().snapshot(&group("room")).contains(handle));
        node.local.end(handle);
        let after = node.members().snapshot(&group("room"));
        assert_eq!(
            (after.contains(handle), after.len(), after.into_iter().count()),
            (false, left, left)
        );
    }
    assert!(handles.iter().all(|handle| before.contains(handle)));
}

fn unacknowledged(handle: &Handle<TestHost>) -> usize {
    handle.details().session.unwrap().unacknowledged
}

#[test]
fn a_publish_does_not_wait_for_commits() {
    let (node, results) = (node(&[HERE, OTHER]), Results::new());
    open_protected(&node, 20);
    node.local.backlogs.changes.on_begun(1_000_000);
    receive(&node, 1, None, "text", &results);
    node.host.confirm_all();
    assert_eq!(results.take(), [Ok(20)]);
}

#[test]
fn urgent_jobs_come_first_and_in_their_order() {
    let (node, results) = (node(&[HERE]), Results::new());
    let jobs = jobs::JobQueue::new(&node.host, &node.local.repairing, 1);
    let job = |number: u8| {
        let push = results.push();
        move |_: backlog::BacklogGuard<TestHost>| push(number)
    };
    jobs.push(job(1));
    jobs.push_urgent(job(2));
    jobs.push_urgent(job(3));
    node.host.pass_ms(0);
    assert_eq!(results.take(), [2, 3, 1]);
}

#[test]
fn an_acknowledgement_gets_a_record_only_if_no_message_takes_it_along() {
    let node = node(&[HERE, OTHER]);
    let handle = open_protected(&node, 1).remove(0);
    for number in 1..=10 {
        receive(&node, number, None, "text", &Results::new());
        node.host.pass_ms(0);
        node.host.confirm_all();
        handle.with(|session, out| session.on_acknowledged(node.host.now(), number, out));
        assert!(!is_replicated_within(&node, 2000));
    }
    assert!((0..3).any(|_| is_replicated_within(&node, 2000)));
    assert_eq!(node.local.acknowledgements.len(), 0);
}

#[test]
fn an_acknowledgement_is_told_at_once_if_it_frees_much() {
    let node = node(&[HERE, OTHER]);
    let handle = open_protected(&node, 1).remove(0);
    (1..=65).for_each(|number| receive(&node, number, None, "text", &Results::new()));
    node.host.pass_ms(0);
    node.host.confirm_all();
    handle.with(|session, out| session.on_acknowledged(node.host.now(), 65, out));
    assert!(is_replicated_within(&node, 0));
}

#[test]
fn a_message_that_an_acknowledgement_releases_takes_it_to_the_standby() {
    let node = node(&[HERE, OTHER]);
    let handle = open_protected(&node, 1).remove(0);
    receive(&node, 1, None, "text", &Results::new());
    node.host.confirm_all();
    let post = Post::new(Message::text("next"));
    handle.with(|session, out| {
        session.on_acknowledged(node.host.now(), 1, out);
        session.queue(node.host.now(), &Outgoing::for_one(&post), out).unwrap();
        assert!(
            matches!(&out.records[0].record, Record::Message(message) if message.acknowledged == 1)
        );
    });
}

#[test]
fn a_broadcast_overtakes_new_copies_that_wait_for_the_standbys() {
    let node = node(&[HERE]);
    let backlogs = &node.local.backlogs;
    let order = Arc::new(posthorn_types::sync::Mutex::new(Vec::new()));
    let note = |name| {
        let order = order.clone();
        move |()| order.lock().push(name)
    };
    let mut records: Vec<_> = (0..=backlogs.limit).map(|_| backlogs.records.begin()).collect();
    backlogs.records.when_capacity(note("copy"));
    backlogs.when_broadcast_may_continue(note("broadcast"));
    records.pop();
    node.host.pass_ms(0);
    assert_eq!(*order.lock(), ["broadcast"]);
    records.clear();
    node.host.pass_ms(0);
    assert_eq!(*order.lock(), ["broadcast", "copy"]);
}

/// Lets time pass, runs a review, and returns whether records are then in flight to the standby.
fn is_replicated_within(node: &crate::Delivery<TestHost>, ms: u64) -> bool {
    node.host.pass_ms(ms);
    node.local.review(&node.copies.by_id);
    node.host.pass_ms(0);
    node.host.sent().contains(&"records")
}

#[test]
fn after_a_long_round_the_next_waits_for_its_senders_or_for_returning_clients() {
    for (returns, senders, pause_ms) in [(0, 2, 0), (0, 1, 100), (3, 2, 1600)] {
        let (node, results) = (node(&[HERE, OTHER]), Results::new());
        let handles = open_protected(&node, 250);
        let _returns: Vec<_> = (0..returns).map(|_| node.absences.begin_resume()).collect();
        (1..=2).for_each(|number| receive(&node, number, None, "text", &results));
        node.host.pass_ms(800);
        node.host.confirm_all();
        assert_eq!(results.take(), [Ok(250); 2]);
        (0..senders).for_each(|sender| receive(&node, 3 + sender, None, "text", &results));
        let mut waited_ms = 0;
        node.host.pass_ms(0);
        while handles.iter().all(|handle| unacknowledged(handle) == 2) {
            node.host.pass_ms(50);
            waited_ms += 50;
        }
        assert_eq!(waited_ms, pause_ms);
    }
}
