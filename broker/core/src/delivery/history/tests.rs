//! Calls whose reply is lost.

use super::*;
use crate::delivery::tests::*;

#[test]
fn an_append_is_repeated_before_the_next_one_is_sent() {
    let (node, results) = (node(&[OTHER]), Results::new());
    let append = |text| {
        let then = results.map(|total: Total| total.unwrap().position.unwrap().offset);
        node.history.append(&publish(KEPT, text), RETENTION, node.host.deadline(), None, then);
    };
    append("first");
    append("second");
    assert_eq!(node.host.sent(), ["rpc"]);
    node.host.reply("rpc", Err(Lost::Unknown));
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
    let (node, results) = (node(&[OTHER]), Results::new());
    node.history.delete(group(KEPT), None, node.host.deadline(), results.push());
    for lost in [Lost::NotSent, Lost::Unknown] {
        node.host.reply("rpc", Err(lost));
        node.host.pass_ms(10);
    }
    assert_eq!((node.host.sent(), results.take()), (vec![], vec![Err(DeliverError::Unknown)]));
}
