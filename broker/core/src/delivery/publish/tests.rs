//! Which runs get a broadcast, and how their replies add up.

use posthorn_cluster::directory::TopicChange;
use posthorn_cluster::update_batcher;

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
