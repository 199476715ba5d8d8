//! Tests the agreement between a primary and its standby, and scans of many histories.

use std::ops::Range;

use posthorn_cluster::directory::assignments::partition_of;

use super::*;
use crate::Delivery;
use crate::histories::partitions::budgets::HistoryBudget;
use crate::histories::partitions::partition::StandbyLink;
use crate::peers::rpc::{Call, Entry, Record, Reply, StageDeletion, Verdict};
use crate::tests::*;

const HOUR_S: u64 = 3600;

#[test]
fn a_primary_replies_only_after_its_standby() {
    let node = node(&[HERE, OTHER]);
    let results = Results::new();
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
fn a_stage_deletion_pages_through_one_stage_and_keeps_only_keys() {
    let node = node(&[HERE]);
    let results = Results::new();
    let call = Call { topic: (&group(KEPT)).into(), retention: RETENTION, ..Call::default() };
    // This claims the partition.
    node.partitions.on_call(HERE, call, Box::new(drop));
    node.host.pass_ms(0);
    let id = partition_of(group(KEPT).id());
    let in_stage = |stage: &str, name: u32| Topic { stage: stage.into(), ..of_api("api", name) };
    node.partitions.with_partition(id, |partition| {
        for topic in (0..70).map(|name| in_stage("x", name)).chain([in_stage("y", 0)]) {
            partition.store.with(&topic, |history| {
                history.epoch = 1;
                history.retention = RETENTION;
                history.push(0, &Entry { key: 7, body: Some("a".into()), ..Entry::default() });
                history.has_ended = true;
            });
        }
    });
    let mut after = Some((&Topic { stage: "x".into(), ..group("") }).into());
    // A request that asks for no deletion is refused.
    for (deletes, verdict, count) in
        [(false, Verdict::Refused, 0), (true, Verdict::Done, 64), (true, Verdict::Done, 6)]
    {
        let request = StageDeletion { partition: id.into(), after: after.clone(), deletes };
        node.partitions.on_stage_deletion(HERE, &request, results.map(|reply: Reply| reply));
        let mut reply = results.take().remove(0);
        assert_eq!((reply.verdict(), reply.deleted.len()), (verdict, count));
        after = reply.deleted.pop().or(after);
    }
    let partition = node.partitions.partitions[usize::from(id)].lock();
    let state = |topic| {
        let history = partition.store.get(&topic).unwrap();
        (history.epoch == 1, history.body(1).is_some(), history.offset_of_key(7), history.has_ended)
    };
    assert!((0..70).all(|name| state(in_stage("x", name)) == (true, false, Some(1), false)));
    assert_eq!(state(in_stage("y", 0)), (true, true, Some(1), true));
}

#[test]
fn a_standby_refuses_a_record_after_a_gap() {
    let node = node(&[HERE, OTHER]);
    let verdicts = [(1, None), (2, Some(1)), (4, Some(3))].map(|(number, previous)| {
        node.partitions.on_record(HERE, &Record { term: 1, number, previous, ..Record::default() })
    });
    assert_eq!(verdicts, [Verdict::Done, Verdict::Done, Verdict::Refused]);
}

#[test]
fn many_histories_expire_in_several_turns() {
    let node = node(&[HERE]);
    fill(&node.partitions, 1);
    node.host.pass_ms(61_000);
    node.partitions.review();
    assert_eq!(with_messages(&node.partitions), VISITS_PER_TURN);
    node.host.pass_ms(0);
    assert_eq!(with_messages(&node.partitions), 0);
}

#[test]
fn many_histories_are_trimmed_in_several_turns() {
    let node = node(&[HERE]);
    fill(&node.partitions, 500);
    let dropped =
        node.partitions.budgets.with_budget("api", HistoryBudget::bytes_to_trim).div_ceil(500);
    assert_eq!(with_messages(&node.partitions), 2 * VISITS_PER_TURN);
    node.host.pass_ms(0);
    assert!(dropped > 0);
    assert_eq!(with_messages(&node.partitions), 2 * VISITS_PER_TURN - dropped);
}

#[test]
fn the_api_with_the_most_messages_is_trimmed_although_its_histories_are_smaller() {
    let node = node(&[HERE]);
    add(&node.partitions, &of_api("calm", 0), 100_000);
    for name in 0..200 {
        add(&node.partitions, &of_api("busy", name), 10_000);
        node.host.pass_ms(0);
    }
    assert_eq!(message_bytes(&node.partitions, "calm"), 100_000);
    assert!((500_000..850_000).contains(&message_bytes(&node.partitions, "busy")));
}

#[test]
fn a_share_limits_its_api_and_protects_it() {
    let node = node(&[HERE]);
    node.partitions.budgets.set_shares(&[("kept".into(), 800_000), ("low".into(), 100_000)].into());
    add(&node.partitions, &of_api("kept", 0), 700_000);
    for name in 0..30 {
        add(&node.partitions, &of_api("low", name), 10_000);
        add(&node.partitions, &of_api("other", name), 10_000);
        node.host.pass_ms(0);
    }
    assert_eq!(message_bytes(&node.partitions, "kept"), 700_000);
    assert!((50_000..90_000).contains(&message_bytes(&node.partitions, "low")));
    assert!((90_000..135_000).contains(&message_bytes(&node.partitions, "other")));
    node.partitions.with_partition(0, Partition::clear);
    assert!(node.partitions.budgets.report().values().all(|bytes| *bytes == 0));
}

#[test]
fn an_empty_history_stays_for_a_day_unless_it_has_ended() {
    let node = node(&[HERE]);
    add_empty(&node.partitions, 0..1);
    add(&node.partitions, &of_api("api", 1), 10);
    add(&node.partitions, &of_api("api", 2), 10);
    node.partitions.with_partition(0, |partition| {
        for name in 1..3 {
            partition.store.with(&of_api("api", name), |history| {
                history.used_at = node.partitions.now_s();
                history.has_ended = name == 2;
            });
        }
    });
    assert_eq!(kept_after(&node, 600, 0..3), [0, 1, 2]);
    assert_eq!(kept_after(&node, 20, 0..3), [0, 1]);
    assert_eq!(kept_after(&node, 24 * HOUR_S - 620, 0..3), [0, 1]);
    assert_eq!(with_messages(&node.partitions), 0);
    assert_eq!(kept_after(&node, 20, 0..3), [0; 0]);
}

#[test]
fn the_empty_histories_that_are_unused_for_the_longest_make_room() {
    // The budget has room for 425 unused ones.
    let node = node(&[HERE]);
    for first in [0, 150, 300] {
        add_empty(&node.partitions, first..first + 150);
        node.host.pass_ms(1000 * HOUR_S);
    }
    assert_eq!(kept_after(&node, 1, 0..450), Vec::from_iter(150..450));
    // Messages take the budget a little beyond three quarters.
    add(&node.partitions, &of_api("other", 0), 680_000);
    assert_eq!(kept_after(&node, 1, 0..450), Vec::from_iter(300..450));
    assert_eq!(message_bytes(&node.partitions, "other"), 680_000);
}

#[test]
fn a_new_standby_learns_for_how_long_a_history_has_been_unused() {
    let node = node(&[HERE]);
    add_empty(&node.partitions, 0..1);
    node.host.pass_ms(1000 * HOUR_S);
    let records = node.partitions.with_partition(0, |partition| {
        partition.links.push(StandbyLink::new(OTHER, 0));
        partition.continue_copies(node.partitions.now_s())
    });
    let mut standby = Partition::default();
    assert_eq!(standby.on_record(5000, &records[0].1), Verdict::Done);
    assert_eq!(standby.store.get(&of_api("api", 0)).map(|history| history.used_at), Some(1400));
}

fn add_empty(partitions: &Arc<Partitions<TestHost>>, names: Range<u32>) {
    partitions.with_partition(0, |partition| {
        partition.role = PartitionRole::Primary;
        for name in names {
            partition.store.with(&of_api("api", name), |history| {
                history.epoch = 1;
                history.used_at = partitions.now_s();
            });
        }
    });
}

/// Lets time pass, and returns those of the named histories that are still kept. The first review
/// counts the histories, and the second drops some.
fn kept_after(node: &Delivery<TestHost>, seconds: u64, names: Range<u32>) -> Vec<u32> {
    node.host.pass_ms(1000 * seconds);
    for _ in 0..2 {
        node.partitions.review();
        node.host.pass_ms(0);
    }
    let partition = node.partitions.partitions[0].lock();
    names.filter(|name| partition.store.has(&of_api("api", *name))).collect()
}

fn of_api(api: &str, name: u32) -> Topic {
    Topic { api: api.into(), ..group(&name.to_string()) }
}

/// Adds a history with one message.
fn add(partitions: &Arc<Partitions<TestHost>>, topic: &Topic, bytes: usize) {
    partitions.with_partition(0, |partition| {
        partition.role = PartitionRole::Primary;
        partition.store.with(topic, |history| {
            history.retention = RETENTION;
            let body = Some(vec![0; bytes].into());
            history.push(partitions.now_s(), &Entry { key: 1, body, ..Entry::default() });
        });
    });
}

fn message_bytes(partitions: &Partitions<TestHost>, api: &str) -> u64 {
    let mut bytes = 0;
    partitions
        .for_each_size(|topic, size| bytes += if *topic.api == *api { size.bytes } else { 0 });
    bytes
}

/// Adds two slices of histories, each with one message.
fn fill(partitions: &Arc<Partitions<TestHost>>, bytes: usize) {
    partitions.with_partition(0, |partition| {
        partition.role = PartitionRole::Primary;
        for name in 0..2 * VISITS_PER_TURN {
            partition.store.with(&group(&name.to_string()), |history| {
                history.retention = RETENTION;
                let body = Some(vec![0; bytes].into());
                history.push(partitions.now_s(), &Entry { key: 1, body, ..Entry::default() });
            });
        }
    });
}

/// The number of histories that have messages.
fn with_messages(partitions: &Partitions<TestHost>) -> u64 {
    let mut count = 0;
    partitions.for_each_size(|_, _| count += 1);
    count
}
