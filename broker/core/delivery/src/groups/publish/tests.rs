//! Tests which runs get a broadcast, and how their responses add up.

use posthorn_cluster::directory::{TopicChange, update_batcher};
use posthorn_types::close::CloseCause;
use posthorn_types::message::command::Command;
use posthorn_types::message::movable::MovableMembers;

use super::*;
use crate::peers::rpc::{Rules, Verdict};
use crate::tests::*;

#[test]
fn a_run_that_the_replica_learns_of_gets_all_waiting_publishes() {
    let node = node(&[HERE, OTHER]);
    let results = Results::new();
    node.interest.review();
    node.host.reply("rpc", rpc_reply(Verdict::Done));
    open(&node, 1, "room");
    for text in ["first", "second"] {
        let then = results
            .map(|total: BroadcastOutcome| total.map(|sum| (sum.accepted, sum.nodes_unknown)));
        node.publisher.send(publish("room", text), node.host.deadline(), None, then);
    }
    let added = TopicChange { topic: group("room").id(), is_added: true };
    node.host.commit_other(update_batcher::DirectoryChange::Topic(added));
    let reached = Reached { accepted: 2, ..Reached::default() };
    node.host.reply("broadcast", Ok(PeerResponse::Broadcast(Ok(reached))));
    node.host.reply("broadcast", Err(PostError::Unknown));
    assert_eq!((results.take(), node.publisher.len()), (vec![Ok((3, 0)), Ok((1, 1))], 0));
}

#[test]
fn a_new_process_publishes_only_once_the_others_have_named_their_histories() {
    let node = node(&[HERE, OTHER]);
    let results = Results::new();
    node.rules().set_local(std::iter::empty(), |_| false, || ());
    node.publisher.send(
        publish("room", ""),
        node.host.deadline(),
        None,
        results.map(BroadcastOutcome::err),
    );
    assert_eq!(node.host.sent(), ["rpc"]);
    node.host.reply("rpc", rpc_reply(Verdict::Done));
    assert_eq!(node.host.sent(), ["broadcast"]);
    node.host.reply("broadcast", Ok(PeerResponse::Broadcast(Ok(Reached::default()))));
    assert_eq!(results.take(), [None]);
}

#[test]
fn a_history_that_another_node_keeps_is_in_force_during_the_reload_that_drops_it() {
    let node = node(&[HERE, OTHER]);
    let rule = node.rules().rule_for(&group(KEPT)).expect("a history");
    node.rules().set_local([(group(KEPT), rule)].into_iter(), |_| false, || ());
    node.rules().on_rules(OTHER, Rules { number: 1, all: node.rules().configured(|_| true) });
    let (sender, receiver) = std::sync::mpsc::channel();
    let rules = node.rules().clone();
    let mut early = None;
    node.rules().set_local(
        std::iter::empty(),
        |_| false,
        || {
            node.host.lacks_history.store(true, std::sync::atomic::Ordering::SeqCst);
            std::thread::spawn(move || sender.send(rules.rule_for(&group(KEPT))));
            early = receiver.recv_timeout(std::time::Duration::from_millis(50)).ok();
        },
    );
    assert_eq!(early.or_else(|| receiver.recv().ok()), Some(Some(rule)));
}

#[test]
fn a_broadcast_for_another_run_of_this_node_is_rejected() {
    let node = node(&[HERE]);
    let results = Results::new();
    let broadcast =
        Broadcast { request: publish("room", ""), publication: None, encoded: OnceLock::new() };
    for run in [HERE, NodeRun { incarnation: 2, ..HERE }] {
        node.receiver.on_request(run, &broadcast, results.map(BroadcastOutcome::err));
    }
    assert_eq!(results.take(), [None, Some(DeliverError::FENCED)]);
}

#[test]
fn a_count_is_repeated_if_a_member_that_is_over_here_continues_at_its_standby() {
    for is_taken_over in [false, true] {
        let node = node(&[HERE, OTHER]);
        let results = Results::new();
        let handle = open(&node, 1, "room");
        let id = handle.info.connection;
        node.host
            .change(HERE, update_batcher::DirectoryChange::Opened(id, handle.info.encode().into()));
        node.standbys.keep_standby(&handle);
        node.host.reply("records", Ok(PeerResponse::Records(Vec::new())));
        node.host.reply("flush", Ok(PeerResponse::Flush(true)));
        if is_taken_over {
            node.host.commit_other(update_batcher::DirectoryChange::TakenOver(id));
        }
        handle.close(CloseCause::TooSlow);
        let request = AudienceRequest::new(group("room"), Command::Get);
        let broadcast = Broadcast { request, publication: None, encoded: OnceLock::new() };
        let then = results
            .map(|total: BroadcastOutcome| total.map(|sum| (sum.accepted, sum.movable.missed)));
        node.receiver.on_request(HERE, &broadcast, then);
        node.host.pass_ms(2000);
        let missed = is_taken_over.then_some(id.hash64()).into_iter().collect();
        assert_eq!(results.take(), [Ok((0, missed))]);
    }
}

#[test]
fn a_copy_does_not_confirm_that_a_message_is_written() {
    let reached = Reached { accepted: 1, copies: vec![(OTHER, 2)], ..Reached::default() };
    let counts = [Progress::Accepted, Progress::Written].map(|progress| {
        let reached = count_standbys(reached.clone(), progress);
        (reached.accepted, reached.nodes_unknown)
    });
    assert_eq!(counts, [(3, 0), (1, 1)]);
}

#[test]
fn a_member_that_two_nodes_report_is_counted_once() {
    let node = node(&[HERE, OTHER]);
    let results = Results::new();
    let moving = open(&node, 1, "room").info.connection;
    let added = TopicChange { topic: group("room").id(), is_added: true };
    node.host.commit_other(update_batcher::DirectoryChange::Topic(added));
    let request = AudienceRequest::new(group("room"), Command::Get);
    let then = results.map(|total: BroadcastOutcome| total.map(|sum| sum.accepted));
    node.publisher.send(request, node.host.deadline(), None, then);
    let response = round(&[moving.hash64(), 7], &[]);
    node.host.reply("broadcast", Ok(PeerResponse::Broadcast(Ok(response))));
    assert_eq!(results.take(), [Ok(2)]);
}

#[test]
fn a_request_is_repeated_only_for_the_members_that_no_node_has_reached() {
    let mut completion = Completion::new(AudienceRequest::new(group("room"), Command::Get));
    let first = Reached { nodes_unknown: 1, ..round(&[1, 2], &[2, 3, 4]) };
    assert_eq!(completion.on_round(first), None);
    assert_eq!(completion.request().only, Some([3, 4].into()));
    let incomplete = Reached { is_incomplete: true, ..round(&[3], &[]) };
    assert_eq!(completion.on_round(incomplete), None);
    assert_eq!(completion.request().only, Some([3, 4].into()));
    let total = completion.on_round(round(&[3, 4], &[]));
    assert_eq!(total, Some(Reached { accepted: 4, nodes_unknown: 1, ..Reached::default() }));
}

#[test]
fn a_request_is_repeated_for_all_members_if_too_many_were_missed() {
    let mut completion = Completion::new(AudienceRequest::new(group("room"), Command::Get));
    let missed = Vec::from_iter(2..=MovableMembers::NAMED_MAX as u64 + 2);
    assert_eq!(completion.on_round(round(&[1], &missed)), None);
    assert_eq!(completion.request().only, None);
    let total = completion.on_round(Reached { accepted: 2, ..Reached::default() });
    assert_eq!(total.map(|sum| sum.accepted), Some(2));
}

#[test]
fn a_repetition_leaves_the_other_members_alone() {
    let node = node(&[HERE]);
    let results = Results::new();
    let ids = [1, 2].map(|id| open(&node, id, "room").info.connection.hash64());
    let only = Some([ids[1]].into());
    let request = AudienceRequest { only, ..AudienceRequest::new(group("room"), Command::Get) };
    let broadcast = Broadcast { request, publication: None, encoded: OnceLock::new() };
    node.receiver.on_request(HERE, &broadcast, results.push());
    assert_eq!(results.take(), [Ok(round(&ids[1..], &[]))]);
}

/// Returns the result of a round that has reached and missed the members with these hashes.
fn round(reached: &[u64], missed: &[u64]) -> Reached {
    let movable = MovableMembers {
        reached: reached.iter().copied().collect(),
        missed: missed.iter().copied().collect(),
    };
    Reached { accepted: reached.len() as u64, movable, ..Reached::default() }
}

#[test]
fn a_busy_topic_sends_nothing_to_a_run_that_has_just_been_evicted() {
    let node = node(&[HERE, OTHER]);
    let (unsettled, _) = node.publisher.pending_for(group("room").id());
    unsettled.lock().runs.insert(OTHER);
    node.host.commit(&posthorn_cluster::directory::DirectoryCommand::Evict { run: OTHER });
    node.publisher.broadcast(publish("room", "late"), node.host.deadline(), None, drop);
    assert_eq!(node.host.sent(), [""; 0]);
}

#[test]
fn a_count_is_complete_although_a_run_that_has_left_rejects_it() {
    let node = node(&[HERE, OTHER]);
    let added = TopicChange { topic: group("room").id(), is_added: true };
    node.host.commit_other(update_batcher::DirectoryChange::Topic(added));
    let results = Results::new();
    let then = results.map(|total: BroadcastOutcome| total.map(|sum| sum.nodes_unknown));
    let count = AudienceRequest::new(group("room"), Command::Get);
    node.publisher.send(count, node.host.deadline(), None, then);
    assert_eq!(node.host.sent(), ["broadcast"]);

    node.host.commit(&posthorn_cluster::directory::DirectoryCommand::Evict { run: OTHER });
    node.host.reply("broadcast", Ok(PeerResponse::Broadcast(Err(DeliverError::FENCED))));
    node.host.pass_ms(100);
    assert_eq!(results.take(), [Ok(0)]);
}

#[test]
fn a_count_for_a_run_that_has_ended_must_be_repeated() {
    let node = node(&[HERE]);
    let results = Results::new();
    let request = AudienceRequest::new(group("room"), Command::Get);
    let broadcast = Broadcast { request, publication: None, encoded: OnceLock::new() };
    let earlier = NodeRun { incarnation: 0, ..HERE };
    node.receiver.on_request(earlier, &broadcast, results.push());
    node.host.is_paused.store(true, Ordering::SeqCst);
    node.receiver.on_request(HERE, &broadcast, results.push());
    let incomplete = Reached { is_incomplete: true, ..Reached::default() };
    assert_eq!(results.take(), [Ok(incomplete), Err(DeliverError::FENCED)]);
}
