//! Handles a publish that has reached the standby of a new member, but not the member's owner.
//!
//! The *owner* is the node that serves a connection. Its *standby* keeps a *copy* of the
//! connection, gets the same publishes, and takes over if the owner fails. Just after a connection
//! has joined a topic, a publisher may know of the standby, but not yet of the owner. Then only the
//! copy has the message, and a takeover would deliver it out of order, after later ones.
//!
//! So before the publish succeeds, the publisher notifies the owner, and the member *passes over*
//! the message: it records that it must never get it. If the owner does not respond before the
//! deadline, the publish is [stranded](crate::resuming::standby::stranded), and counts the owner as
//! unknown.

use std::sync::Arc;
use std::time::Instant;

use posthorn_types::message::outcome::PostError;
use posthorn_types::message::publication::PublicationId;
use posthorn_types::message::topic::Topic;

use crate::groups::publish::Publisher;
use crate::host::{BoxThen, Host, Then};
use crate::local::LocalConnections;
use crate::local::handle::Handle;
use crate::peers::request::BroadcastOutcome;
use crate::peers::rpc::{MissedPublish, Reply, Rpc, Verdict, pack, unpack};
use crate::resuming::standby::gate::PublishGate;
use crate::tally::Tally;

/// Notifies the owners that a publish has missed, and continues with the total once they have
/// responded or ended. An owner that is too slow for the deadline counts as unknown.
///
/// This does not wait for a silent owner whose members have got the publish by a
/// [failover](crate::resuming::standby::fail_over).
pub(super) fn notify_owners<H: Host>(
    Publisher { host, peers, fail_over, .. }: &Publisher<H>,
    deadline: Instant,
    topic: &Topic,
    id: PublicationId,
    total: BroadcastOutcome,
    then: impl Then<BroadcastOutcome>,
) {
    let reached = match &total {
        Ok(reached) if reached.nodes_unknown == 0 => reached,
        // The publish has failed, or an owner that has not responded in time may still get it.
        _ => {
            then(total);
            return;
        }
    };
    // The responses name the owner of each copy that they have reached.
    let owners = reached.copies.iter().map(|(owner, _)| *owner);
    let missed: Vec<_> =
        owners.filter(|run| !reached.responded.contains(run) && peers.is_current(*run)).collect();
    if missed.is_empty() || !host.lease_status().is_held {
        then(total);
        return;
    }

    let tally = Tally::new(total, then);
    let publish =
        MissedPublish { topic: topic.into(), publisher: pack(id.publisher), number: id.number };
    let timeout = deadline.saturating_duration_since(host.now());
    for owner in missed {
        let tally = tally.split();
        let rpc = Rpc::Missed(publish.clone());
        let peers_later = peers.clone();
        let lane = id.topic.0;
        let has_failed_over = fail_over.has_skipped(owner, id.number);
        let on_reply = move |reply: Result<Reply, PostError>| {
            let is_replaced = has_failed_over && peers_later.is_silent(owner);
            let is_late = reply.is_err() && peers_later.is_current(owner) && !is_replaced;
            tally.add(|total| {
                if is_late && let Ok(reached) = total {
                    reached.nodes_unknown += 1;
                }
            });
        };
        if has_failed_over {
            peers.call_unless_silent(owner, lane, rpc, timeout, on_reply);
        } else {
            peers.call(owner, lane, rpc, timeout, on_reply);
        }
    }
    tally.finish();
}

/// Lets the local members pass over a publish that has missed this node.
///
/// The members then also pass over all earlier messages of that publisher. So this first waits
/// until the messages that have already arrived have left the gate and the queues of large topics.
pub(crate) fn on_notified<H: Host>(
    local: &Arc<LocalConnections<H>>,
    gate: &PublishGate<H>,
    publish: &MissedPublish,
    then: BoxThen<Reply>,
) {
    let topic = Topic::from(&publish.topic);
    let publisher = unpack(publish.publisher);
    let id = PublicationId { publisher, topic: topic.id(), number: publish.number, key: None };
    let pass_over = move |(): &mut (), member: Arc<Handle<H>>| {
        let now = member.host().now();
        member.with(|session, out| session.pass_over(now, id, out));
    };

    let local = local.clone();
    gate.when_passed(move |()| {
        local.rounds.clone().when_applied(&topic.api.clone(), move |()| {
            let members = local.members.snapshot(&topic).into_iter();
            local.paced.fold(members, (), pass_over, |()| then(Verdict::Done.into()));
        });
    });
}

#[cfg(test)]
mod tests {
    use posthorn_cluster::directory::DirectoryCommand;
    use posthorn_types::message::outcome::Reached;

    use super::*;
    use crate::Delivery;
    use crate::tests::*;

    /// Ends a publish that has reached only a copy of a connection of [`OTHER`]. The result is the
    /// number of nodes whose outcome is unknown.
    fn notify_missed_owner(node: &Delivery<TestHost>) -> Results<u32> {
        let topic = group("room");
        let id = PublicationId { publisher: HERE, topic: topic.id(), number: 1, key: None };
        let total = Ok(Reached { copies: vec![(OTHER, 1)], ..Reached::default() });
        let results = Results::new();
        let then = results.map(|total: BroadcastOutcome| total.unwrap().nodes_unknown);
        notify_owners(&node.publisher, node.host.deadline(), &topic, id, total, then);
        results
    }

    #[test]
    fn an_owner_that_is_slow_but_not_silent_counts_as_unknown() {
        for (reply, unknown) in [(rpc_reply(Verdict::Done), 0), (Err(PostError::Unknown), 1)] {
            let node = node(&[HERE, OTHER]);
            let results = notify_missed_owner(&node);
            node.host.reply("rpc", reply);
            assert_eq!(results.take(), [unknown]);
        }
    }

    #[test]
    fn without_a_failover_a_publish_waits_for_a_silent_owner_until_its_eviction() {
        let node = node(&[HERE, OTHER]);
        node.publisher.peers.monitor.suspect(OTHER);
        node.host.pass_ms(500);
        node.host.reply("probe", Err(PostError::Unknown));
        assert!(node.publisher.peers.is_silent(OTHER));

        let results = notify_missed_owner(&node);
        node.host.pass_ms(1000);
        assert_eq!(results.take(), [0; 0]);

        node.host.commit(&DirectoryCommand::Evict { run: OTHER });
        node.host.reply("rpc", Err(PostError::Unknown));
        assert_eq!(results.take(), [0]);
    }
}
