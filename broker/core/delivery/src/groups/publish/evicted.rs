//! Marks the outcome of a request as uncertain if its sender is evicted while the request is in
//! flight.
//!
//! The sender is a [`NodeRun`]. The leader *evicts* a run that seems to have failed, but its
//! requests may still be on their way.
//!
//! That matters for a member that moves to another node. Before it may move, its owner waits for
//! all publishes in flight, which is called a [flush](crate::resuming::standby::flush). A flush
//! does not wait for an evicted run. So the member may have moved to a node that never gets that
//! run's publish, and the publish must not count as complete.
//!
//! One of two nodes notices this. The member's former owner knows of the eviction, and marks its
//! response. If the publisher stops waiting for that response, the publisher knows of the eviction
//! itself, and marks the total.

use posthorn_types::ids::NodeRun;
use posthorn_types::message::command::AudienceRequest;
use posthorn_types::message::outcome::{DeliverError, Reached};
use posthorn_types::message::publication::PublicationId;

use crate::host::Host;
use crate::peers::request::BroadcastOutcome;

/// Whether the request is a publish that a moving member may miss. A message with a *mark* is
/// stored in a history, from which the member can read it after the move.
pub(super) fn may_be_missed(request: &AudienceRequest) -> bool {
    request.command.post().is_some_and(|post| post.body.mark().is_none())
}

/// Whether the run that sent this publish has ended. False if `publish` is `None`.
pub(super) fn has_outlived_its_run(host: &impl Host, publish: Option<PublicationId>) -> bool {
    publish.is_some_and(|id| host.directory(|directory| directory.is_over(id.publisher)))
}

/// Marks the outcome at one node or at all nodes as uncertain, by counting at least one node as
/// unknown. `FENCED`, the response for a run that may no longer act, also becomes an unknown node.
/// Other errors stay as they are.
pub(super) fn mark_uncertain(total: BroadcastOutcome) -> BroadcastOutcome {
    match total {
        Ok(sum) => Ok(Reached { nodes_unknown: sum.nodes_unknown.max(1), ..sum }),
        Err(DeliverError::FENCED) => Ok(Reached::unknown_node()),
        Err(error) => Err(error),
    }
}

/// Returns the total of a publish, marked as uncertain if the run that sent it has ended.
pub(super) fn check_publisher(
    host: &impl Host,
    publish: Option<PublicationId>,
    total: BroadcastOutcome,
) -> BroadcastOutcome {
    if has_outlived_its_run(host, publish) { mark_uncertain(total) } else { total }
}

/// Returns the total of a request other than a publish, marked as uncertain if the sender may no
/// longer act. That is so once it has lost its *lease*, or its run if the node serves without a
/// quorum. A run cannot be evicted while it holds its lease, and such a request has no other proof
/// that there was no eviction.
///
/// `sender` is the run under which this node could act when it sent the request.
pub(super) fn check_lease(
    host: &impl Host,
    sender: Option<NodeRun>,
    total: BroadcastOutcome,
) -> BroadcastOutcome {
    let has_lost_lease = sender.is_some() && host.lease_status().may_act() != sender;
    if has_lost_lease && total.is_ok() { mark_uncertain(total) } else { total }
}

#[cfg(test)]
mod tests {
    use posthorn_cluster::directory::update_batcher::DirectoryChange;
    use posthorn_cluster::directory::{DirectoryCommand, TopicChange};
    use posthorn_types::message::command::Command::Get;
    use posthorn_types::message::outcome::PostError;

    use super::*;
    use crate::peers::request::{Broadcast, PeerResponse};
    use crate::peers::rpc::Verdict;
    use crate::tests::*;

    fn unknown_nodes(total: BroadcastOutcome) -> Option<u32> {
        total.ok().map(|sum| sum.nodes_unknown)
    }

    #[test]
    fn a_count_is_uncertain_if_its_sender_has_lost_its_lease_meanwhile() {
        for is_paused in [false, true] {
            let node = node(&[HERE, OTHER]);
            let added = TopicChange { topic: group("room").id(), is_added: true };
            node.host.commit_other(DirectoryChange::Topic(added));
            let results = Results::new();
            let request = AudienceRequest::new(group("room"), Get);
            node.publisher.send(request, node.host.deadline(), None, results.map(unknown_nodes));
            node.host.pass_ms(1);
            node.host.is_paused.store(is_paused, std::sync::atomic::Ordering::SeqCst);
            node.host.reply("broadcast", Ok(PeerResponse::Broadcast(Ok(Reached::default()))));
            assert_eq!(results.take(), [Some(u32::from(is_paused))]);
        }
    }

    #[test]
    fn a_node_with_copies_does_not_vouch_for_the_publish_of_an_evicted_run() {
        let node = node(&[HERE, OTHER]);
        open_protected(&node, 1);
        let request = publish("room", "");
        let topic = request.topic.id();
        let publication = Some(PublicationId { publisher: OTHER, topic, number: 1, key: None });
        let broadcast = Broadcast { request, publication, encoded: Default::default() };
        let results = Results::new();
        node.receiver.on_request(HERE, &broadcast, results.map(unknown_nodes));
        node.host.commit(&DirectoryCommand::Evict { run: OTHER });
        node.receiver.on_request(HERE, &broadcast, results.map(unknown_nodes));
        // It has handed its members over, and uses no copies yet.
        let restarted = crate::tests::node(&[HERE, OTHER]);
        restarted.host.commit(&DirectoryCommand::Evict { run: OTHER });
        let former = NodeRun { incarnation: 0, ..HERE };
        restarted.receiver.on_request(former, &broadcast, results.map(unknown_nodes));
        node.host.confirm_all();
        assert_eq!(results.take(), [Some(0), Some(1), Some(1)]);
    }

    #[test]
    fn an_evicted_publisher_does_not_rely_on_the_standbys_of_an_evicted_owner() {
        for (evicted, unknown) in [(&[OTHER][..], 0), (&[HERE, OTHER], 1)] {
            let node = node(&[HERE, OTHER]);
            node.interest.review();
            node.host.reply("rpc", rpc_reply(Verdict::Done));
            let added = TopicChange { topic: group("room").id(), is_added: true };
            node.host.commit_other(DirectoryChange::Topic(added));
            let results = Results::new();
            let then = results.map(unknown_nodes);
            node.publisher.send(publish("room", ""), node.host.deadline(), None, then);
            node.host.pass_ms(1);
            evicted.iter().for_each(|run| node.host.commit(&DirectoryCommand::Evict { run: *run }));
            node.host.reply("broadcast", Err(PostError::Unknown));
            assert_eq!(results.take(), [Some(unknown)]);
        }
    }
}
