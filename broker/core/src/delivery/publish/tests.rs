//! Which runs get a broadcast, and how their replies add up.

use posthorn_cluster::directory::TopicChange;
use posthorn_cluster::update_batcher;
use posthorn_types::connection::CloseCause;
use posthorn_types::message::command::Command;

use super::*;
use crate::delivery::peers::rpc::Verdict;
use crate::delivery::tests::*;

#[test]
fn a_run_that_the_replica_learns_of_gets_all_waiting_publishes() {
    let (node, results) = (node(&[HERE, OTHER]), Results::new());
    node.interest.review();
    node.host.reply("rpc", rpc_reply(Verdict::Done));
    open(&node, 1, "room");
    for text in ["first", "second"] {
        let then = results.map(|total: Total| total.map(|sum| (sum.accepted, sum.nodes_unknown)));
        node.publisher.send(publish("room", text), node.host.deadline(), None, then);
    }
    let added = TopicChange { topic: group("room").id(), is_added: true };
    node.host.commit_other(update_batcher::Change::Topic(added));
    let reached = Reached { accepted: 2, ..Reached::default() };
    node.host.reply("broadcast", Ok(PeerReply::Broadcast(Ok(reached))));
    node.host.reply("broadcast", Err(Lost::Unknown));
    assert_eq!((results.take(), node.publisher.len()), (vec![Ok((3, 0)), Ok((1, 1))], 0));
}

#[test]
fn a_broadcast_for_another_run_of_this_node_is_rejected() {
    let (node, results) = (node(&[HERE]), Results::new());
    let broadcast =
        Broadcast { request: publish("room", ""), publication: None, encoded: OnceLock::new() };
    for run in [HERE, NodeRun { incarnation: 2, ..HERE }] {
        node.receiver.on_request(run, &broadcast, results.map(Total::err));
    }
    assert_eq!(results.take(), [None, Some(DeliverError::FENCED)]);
}

#[test]
fn a_count_is_repeated_if_a_member_that_is_over_here_continues_at_its_standby() {
    for is_taken_over in [false, true] {
        let (node, results) = (node(&[HERE, OTHER]), Results::new());
        let handle = open(&node, 1, "room");
        let id = handle.info.connection;
        node.host.change(HERE, update_batcher::Change::Opened(id, handle.info.encode().into()));
        node.standbys.keep_standby(&handle);
        node.host.reply("records", Ok(PeerReply::Records(Vec::new())));
        node.host.reply("flush", Ok(PeerReply::Flush(true)));
        if is_taken_over {
            node.host.commit_other(update_batcher::Change::TakenOver(id));
        }
        handle.close(CloseCause::TooSlow);
        let request = AudienceRequest::new(group("room"), Command::Get);
        let broadcast = Broadcast { request, publication: None, encoded: OnceLock::new() };
        let then = results.map(|total: Total| total.map(|sum| (sum.accepted, sum.is_incomplete)));
        node.receiver.on_request(HERE, &broadcast, then);
        node.host.pass_ms(2000);
        assert_eq!(results.take(), [Ok((0, is_taken_over))]);
    }
}
