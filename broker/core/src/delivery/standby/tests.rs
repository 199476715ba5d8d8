//! The steps before a standby may take over.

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
fn a_flush_fails_unless_every_lane_replies() {
    let (node, results) = (node(&[HERE, OTHER]), Results::new());
    for second in [Ok(PeerReply::Records(Vec::new())), Err(Lost::Unknown)] {
        node.flushes.on_flush(OTHER, results.push());
        node.host.reply("records", Ok(PeerReply::Records(Vec::new())));
        node.host.reply("records", second);
    }
    assert_eq!(results.take(), [true, false]);
}
