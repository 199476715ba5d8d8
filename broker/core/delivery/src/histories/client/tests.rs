//! Tests calls to a primary that fail, or whose response is lost.

use posthorn_types::message::outcome::PostError;

use super::*;
use crate::tests::*;

#[test]
fn an_append_is_repeated_before_the_next_one_is_sent() {
    let node = node(&[OTHER]);
    let results = Results::new();
    let append = |text| {
        let then = results.map(|total: BroadcastOutcome| total.unwrap().position.unwrap().offset);
        node.history.append(&publish(KEPT, text), RETENTION, node.host.deadline(), None, then);
    };
    append("first");
    append("second");
    assert_eq!(node.host.sent(), ["rpc"]);
    node.host.reply("rpc", Err(PostError::Unknown));
    node.host.pass_ms(2);
    let done = |offset| Appended { verdict: Verdict::Done.into(), offset, ..Appended::default() };
    node.host.reply(
        "rpc",
        rpc_reply(Reply { appended: vec![done(1), done(2)], ..Verdict::Done.into() }),
    );
    assert_eq!((results.take(), node.history.len()), (vec![1, 2], 0));
}

#[test]
fn a_deletion_is_repeated_only_if_it_has_not_arrived() {
    let node = node(&[OTHER]);
    let results = Results::new();
    node.history.delete(group(KEPT), None, node.host.deadline(), results.push());
    for lost in [PostError::NotSent, PostError::Unknown] {
        node.host.reply("rpc", Err(lost));
        node.host.pass_ms(10);
    }
    assert_eq!((node.host.sent(), results.take()), (vec![], vec![Err(DeliverError::Unknown)]));
}

#[test]
fn a_deletion_reaches_a_history_whose_rule_is_gone() {
    let node = node(&[OTHER]);
    node.host.lacks_history.store(true, Ordering::SeqCst);
    node.history.delete(group(KEPT), None, node.host.deadline(), drop);
    assert_eq!(node.host.sent(), ["rpc"]);
}

#[test]
fn a_node_without_its_lease_gives_no_page_to_a_client() {
    let node = node(&[OTHER]);
    let client = open(&node, 1, KEPT);
    node.readers.begin_reading(&client, |_| true, drop);
    for is_paused in [true, false] {
        node.host.pass_ms(1000);
        node.host.is_paused.store(is_paused, Ordering::SeqCst);
        node.host.reply("rpc", rpc_reply(Reply { epoch: 1, ..Verdict::Done.into() }));
        assert_eq!(node.readers.lacks_position(&client, |_| true), is_paused);
    }
}
