//! The agreement between a primary and its standby.

use crate::delivery::peers::rpc::{Call, Record, Reply, Verdict};
use crate::delivery::tests::*;

#[test]
fn a_primary_replies_only_after_its_standby() {
    let (node, results) = (node(&[HERE, OTHER]), Results::new());
    let read = || {
        let call = Call { topic: (&group(KEPT)).into(), retention: RETENTION, ..Call::default() };
        node.partitions.on_call(HERE, call, results.map(|reply: Reply| reply.verdict()));
    };
    // The first call makes this run claim the partition, and copy it.
    read();
    node.host.reply("rpc", rpc_reply(Verdict::Done));
    read();
    assert_eq!((node.host.sent(), results.take()), (vec!["rpc"], vec![Verdict::Refused]));
    node.host.reply("rpc", rpc_reply(Verdict::Done));
    assert_eq!(results.take(), [Verdict::Done]);
}

#[test]
fn a_standby_refuses_a_record_after_a_gap() {
    let node = node(&[HERE, OTHER]);
    let verdicts = [(1, None), (2, Some(1)), (4, Some(3))].map(|(number, previous)| {
        node.partitions.on_record(HERE, Record { term: 1, number, previous, ..Record::default() })
    });
    assert_eq!(verdicts, [Verdict::Done, Verdict::Done, Verdict::Refused]);
}
