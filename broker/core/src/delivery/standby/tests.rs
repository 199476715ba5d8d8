//! The steps before a standby may take over.

use posthorn_cluster::update_batcher::Change;

use super::*;
use crate::delivery::request::{Lost, PeerReply};
use crate::delivery::tests::*;

#[test]
fn a_standby_is_named_only_after_its_copy_and_a_flush() {
    for is_flushed in [true, false] {
        let node = node(&[HERE, OTHER]);
        let handle = open(&node, 1, "room");
        node.standbys.keep_standby(&handle);
        node.host.reply("records", Ok(PeerReply::Records(Vec::new())));
        assert!(!handle.read(Session::is_protected));
        node.host.reply("flush", Ok(PeerReply::Flush(is_flushed)));
        assert_eq!(handle.read(Session::is_protected), is_flushed);
    }
}

#[test]
fn a_connection_does_not_begin_to_move_while_a_run_hangs() {
    let (node, results) = (node(&[HERE, OTHER]), Results::new());
    node.standbys.move_to(&open(&node, 1, "room"), OTHER, results.push());
    node.host.pass_ms(1000);
    assert_eq!(results.take(), [false]);
    node.host.reply("flush", Ok(PeerReply::Flush(true)));
    assert!(!node.host.sent().contains(&"records"));
}

#[test]
fn a_dismissed_standby_is_told_to_drop_its_copy() {
    let node = node(&[HERE, OTHER]);
    let handle = open(&node, 1, "room");
    node.host.change(HERE, Change::Opened(handle.info.connection, handle.info.encode().into()));
    node.standbys.keep_standby(&handle);
    node.host.reply("records", Ok(PeerReply::Records(Vec::new())));
    node.host.reply("flush", Ok(PeerReply::Flush(true)));
    Standbys::dismiss(&handle, OTHER, || ());
    assert_eq!((node.host.sent(), handle.read(Session::standby)), (vec!["records"], None));
}

#[test]
fn a_flush_fails_unless_every_lane_replies() {
    let (node, results) = (node(&[HERE, OTHER]), Results::new());
    for second in [Ok(PeerReply::Records(Vec::new())), Err(Lost::Unknown)] {
        node.flushes.on_flush(OTHER, results.push());
        node.host.reply("records", Ok(PeerReply::Records(Vec::new())));
        node.host.reply("records", second);
    }
    assert_eq!(results.take(), [true, false]);
}

#[test]
fn a_flush_waits_for_the_fan_outs_that_have_arrived() {
    let (node, results) = (node(&[HERE, OTHER]), Results::new());
    open_protected(&node, 250);
    receive(&node, 1, None, "text", &Results::new());
    node.flushes.flush("api".into(), results.push());
    node.host.reply("flush", Ok(PeerReply::Flush(true)));
    assert!(results.take().is_empty());
    node.host.confirm_all();
    assert_eq!(results.take(), [true]);
}

#[test]
fn copies_for_absent_clients_take_turns_and_a_returning_one_goes_first() {
    let node = node(&[HERE, OTHER]);
    let handles: Vec<_> = (0..100).map(|id| open(&node, id, "room")).collect();
    for handle in &handles {
        handle.with(|session, out| session.suspend(node.host.now(), out));
        node.standbys.keep_standby(handle);
    }
    handles[99].with(|session, _| session.resume(node.host.now()));
    node.standbys.keep_standby(&handles[99]);
    node.host.pass_ms(0);
    let begun = (0..100).filter(|index| handles[*index].read(Session::standby).is_some());
    assert_eq!(begun.collect::<Vec<_>>(), (0..15).chain([99]).collect::<Vec<_>>());
    node.host.confirm_all();
    assert!(handles.iter().all(|handle| handle.read(Session::is_protected)));
}

#[test]
fn copies_leave_a_drained_run_a_few_at_a_time() {
    let third = NodeRun { node: posthorn_types::ids::NodeId(2), incarnation: 1 };
    let node = node(&[HERE, OTHER, third]);
    let handles = open_protected(&node, 100);
    // The move is only put off while the third run is avoided.
    node.local.replicator.silent_standbys().insert(third, node.host.now());
    node.repairs.on_leaving(OTHER);
    node.host.pass_ms(10_000);
    assert_eq!((node.repairs.on_leaving(OTHER), node.local.unprotected.len()), (false, 8));
    node.host.confirm_all();
    assert_eq!((node.repairs.on_leaving(OTHER), node.local.unprotected.len()), (true, 0));
    assert!(handles.iter().all(|handle| handle.read(Session::standby) == Some(third)));
    // There is no better place now.
    node.repairs.on_leaving(third);
    node.host.pass_ms(0);
    assert_eq!((node.repairs.on_leaving(third), node.local.unprotected.len()), (true, 0));
}

#[test]
fn a_flush_waits_for_earlier_barriers_but_not_for_later_ones() {
    let (node, results) = (node(&[HERE, OTHER]), Results::new());
    let earlier = node.interest.barriers.begin();
    node.flushes.on_flush(OTHER, results.push());
    node.interest.barriers.begin();
    assert!(node.host.sent().is_empty());
    node.interest.barriers.end(earlier);
    node.host.confirm_all();
    assert_eq!(results.take(), [true]);
}

#[test]
fn a_run_that_is_behind_gets_no_connection_and_loses_its_copies() {
    let third = NodeRun { node: posthorn_types::ids::NodeId(2), incarnation: 1 };
    let (node, results) = (node(&[HERE, OTHER, third]), Results::new());
    let handles = open_protected(&node, 20);
    node.host.fall_behind(OTHER);
    handles.iter().for_each(|handle| node.standbys.move_to(handle, OTHER, results.push()));
    assert_eq!(results.take(), [false; 20]);
    node.repairs.review();
    node.host.confirm_all();
    assert!(handles.iter().all(|handle| handle.read(Session::standby) == Some(third)));
}
