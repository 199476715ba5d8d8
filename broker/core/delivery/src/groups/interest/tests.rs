//! Tests of publisher leases and early joins.

use posthorn_types::message::outcome::PostError;

use crate::peers::rpc::{Joined, Verdict};
use crate::tests::*;

#[test]
fn a_join_waits_until_the_lease_of_an_unreachable_publisher_has_ended() {
    let node = node(&[HERE, OTHER]);
    let results = Results::new();
    node.interest.leases.grant(OTHER);
    open(&node, 1, "room");
    node.interest.leases.announce(HERE, 2, results.push());
    node.host.reply("rpc", Err(PostError::NotSent));
    node.host.pass_ms(679);
    assert_eq!(results.take().len(), 0);
    node.host.pass_ms(1);
    assert_eq!(results.take().len(), 1);
}

#[test]
fn a_run_may_have_any_topic_until_it_has_settled_and_then_those_that_it_names() {
    let interest = node(&[HERE, OTHER]).interest.clone();
    let topic = group("room").id();
    assert_eq!(interest.runs_with(topic), [OTHER].into());
    interest.review();
    interest.host.reply("rpc", rpc_reply(Verdict::Done));
    assert_eq!(interest.runs_with(topic), [].into());
    interest.early_joins.on_joined(OTHER, Joined { topics: vec![topic.0], ..Joined::default() });
    assert_eq!(interest.runs_with(topic), [OTHER].into());
}
