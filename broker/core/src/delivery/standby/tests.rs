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
