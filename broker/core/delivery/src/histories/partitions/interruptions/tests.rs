//! Tests the gap that a history gets when its rule is dropped and restored.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use posthorn_cluster::directory::DirectoryCommand;
use posthorn_cluster::directory::assignments::partition_of;
use posthorn_types::ids::DiskId;
use posthorn_types::message::history::HistoryRule;
use posthorn_types::message::post::Post;
use posthorn_types::message::websocket::Message;

use crate::Delivery;
use crate::histories::client::entry;
use crate::histories::partitions::partition::{Partition, PartitionRole};
use crate::peers::rpc::{Call, Entry, Part, Record, Reply, Rules, Verdict};
use crate::tests::*;

type Node = Arc<Delivery<TestHost>>;

#[test]
fn a_gap_precedes_the_first_message_after_the_rule_is_back() {
    for pause_ms in [0, 10_000] {
        let node = primary();
        append(&node, 1);
        set_rules(&node, &[]);
        pass(&node, pause_ms);
        set_rules(&node, &[KEPT]);
        append(&node, 2);
        pass(&node, 10_000);
        assert_eq!(entries(&node), ["1", "gap", "2"]);
    }
}

#[test]
fn the_gap_follows_late_appends_and_disturbs_no_member() {
    let node = primary();
    set_rules(&node, &[]);
    append(&node, 1);
    pass(&node, 1000);
    append(&node, 2);
    node.host.pass_ms(2000);
    node.partitions.add_due_gaps(partition_of(group(KEPT).id()));
    assert_eq!(entries(&node), ["1", "2", "gap"]);
    assert!(!with(&node, |partition| partition.store.get(&group(KEPT)).unwrap().is_in_doubt));
    append(&node, 3);
    pass(&node, 10_000);
    assert_eq!(entries(&node), ["1", "2", "gap", "3", "gap"]);
}

#[test]
fn a_history_that_always_has_some_rule_gets_no_gap() {
    let node = primary();
    append(&node, 1);
    set_rules(&node, &["k*", "other"]);
    set_rules(&node, &["k*"]);
    let of_other = Rules { number: 1, all: node.rules().configured(|_| true) };
    node.rules().on_rules(OTHER, of_other);
    node.host.commit(&DirectoryCommand::Join {
        run: OTHER,
        disk: DiskId(1),
        fabric_address: "".into(),
    });
    set_rules(&node, &[]);
    assert!(with(&node, |partition| partition.interruptions.is_empty()));

    node.rules().on_rules(OTHER, Rules { number: 2, all: Vec::new() });
    node.host.pass_ms(0);
    assert!(!with(&node, |partition| partition.interruptions.is_empty()));
}

#[test]
fn a_stage_that_was_unserved_gets_a_gap_only_if_it_is_served_without_the_rule() {
    for (served_with, expected) in [(&[KEPT][..], &["1"][..]), (&[], &["1", "gap"])] {
        let node = primary();
        append(&node, 1);
        let serve = || node.host.lacks_history.store(true, Ordering::SeqCst);
        node.rules().set_local(std::iter::empty(), |_| true, serve);
        pass(&node, 10_000);
        set_rules(&node, served_with);
        pass(&node, 10_000);
        assert_eq!(entries(&node), expected);
    }
}

#[test]
fn an_empty_history_gets_a_new_epoch_instead_of_an_entry() {
    let node = primary();
    let epoch = call(&node, Vec::new()).epoch;
    set_rules(&node, &[]);
    pass(&node, 10_000);
    set_rules(&node, &[KEPT]);
    let reply = call(&node, Vec::new());
    assert!(reply.epoch != epoch && reply.last == 0, "{reply:?}");
}

#[test]
fn a_standby_that_takes_over_adds_the_gap_unless_its_primary_has() {
    for has_primary_added_it in [false, true] {
        let node = node_with_rule();
        copy(&node, 1, message(1));
        set_rules(&node, &[]);
        pass(&node, 10_000);
        assert_eq!(entries(&node), ["1"]);
        if has_primary_added_it {
            copy(&node, 2, Entry { body: Some(entry::GAP.into()), ..message(9) });
        }
        set_rules(&node, &[KEPT]);
        with(&node, |partition| partition.role = PartitionRole::Primary);
        node.partitions.add_due_gaps(partition_of(group(KEPT).id()));
        assert_eq!(entries(&node), ["1", "gap"]);
    }
}

fn node_with_rule() -> Node {
    let node = node(&[HERE]);
    set_rules(&node, &[KEPT]);
    node
}

fn primary() -> Node {
    let node = node_with_rule();
    // The first call claims the partition.
    assert_eq!(call(&node, Vec::new()).verdict(), Verdict::Refused);
    node
}

fn set_rules(node: &Node, patterns: &[&str]) {
    let rule = HistoryRule { retention: RETENTION, replay: 0 };
    let serve = || node.host.lacks_history.store(patterns.is_empty(), Ordering::SeqCst);
    node.rules().set_local(patterns.iter().map(|pattern| (group(pattern), rule)), |_| false, serve);
    node.host.pass_ms(0);
}

fn pass(node: &Node, ms: u64) {
    for _ in 0..ms / 1000 {
        node.host.pass_ms(1000);
        node.partitions.review();
        node.host.pass_ms(0);
    }
}

fn message(number: u8) -> Entry {
    let body = entry::encode(&Post::new(Message::text("text")), &BTreeSet::new());
    Entry { key: number.into(), body: Some(body), ..Entry::default() }
}

fn call(node: &Node, entries: Vec<Entry>) -> Reply {
    let results = Results::new();
    let topic = (&group(KEPT)).into();
    let call = Call { topic, retention: RETENTION, entries, ..Call::default() };
    node.partitions.on_call(HERE, call, results.push());
    node.host.pass_ms(0);
    results.take().remove(0)
}

fn append(node: &Node, number: u8) {
    assert_eq!(call(node, vec![message(number)]).verdict(), Verdict::Done);
}

/// Lets a record of the primary arrive, with an entry at this offset.
fn copy(node: &Node, offset: u64, added: Entry) {
    let part = Part {
        topic: (&group(KEPT)).into(),
        retention: RETENTION,
        epoch: 1,
        from: offset - 1,
        entries: vec![added],
        ..Part::default()
    };
    let record = Record {
        partition: partition_of(group(KEPT).id()).into(),
        term: 1,
        number: offset,
        previous: (offset > 1).then(|| offset - 1),
        parts: vec![part],
        sequence: None,
    };
    assert_eq!(node.partitions.on_record(HERE, &record), Verdict::Done);
}

fn with<T>(node: &Node, call: impl FnOnce(&mut Partition) -> T) -> T {
    node.partitions.with_partition(partition_of(group(KEPT).id()), call)
}

/// Returns the key of each message, or `gap` for a gap entry.
fn entries(node: &Node) -> Vec<String> {
    with(node, |partition| {
        let history = partition.store.get(&group(KEPT)).unwrap();
        let name = |offset| {
            if history.is_gap(offset) { "gap".to_owned() } else { history.key(offset).to_string() }
        };
        (1..=history.last).map(name).collect()
    })
}
