//! A watch from its beginning to its end.

use posthorn_cluster::directory::Command;
use posthorn_types::ids::DiskId;

use super::*;
use crate::delivery::tests::*;

#[test]
fn a_watch_gets_all_members_and_then_changes_until_it_is_dropped() {
    let (node, results) = (node(&[HERE]), Results::new());
    open(&node, 1, "room");
    node.watches.begin(group("room"), || (), results.push());
    node.host.pass_ms(0);
    let watch = results.take().remove(0).unwrap();
    assert!(matches!(watch.take(), Ok(Some(MemberNews::All(all))) if all.len() == 1));
    open(&node, 2, "room");
    node.host.pass_ms(0);
    assert!(matches!(watch.take(), Ok(Some(MemberNews::Changes(all))) if all.len() == 1));
    drop(watch);
    assert_eq!(node.watches.counters(), [("watches", 0), ("feeds", 0)]);
}

#[test]
fn many_watches_find_a_new_run_in_several_turns() {
    let (node, watches) = (node(&[HERE]), Results::new());
    for _ in 0..=SLICE {
        node.watches.begin(group("room"), || (), watches.push());
        node.host.pass_ms(0);
    }
    node.host.commit(&Command::Join { run: OTHER, disk: DiskId(1), fabric_address: "".into() });
    node.watches.review();
    assert_eq!(node.host.sent().len(), SLICE);
    node.host.pass_ms(1);
    assert_eq!(node.host.sent().len(), SLICE + 1);
}
