//! Tests a watch from its beginning to its end.

use posthorn_cluster::directory::DirectoryCommand;
use posthorn_types::ids::{ConnectionId, DiskId};
use posthorn_types::message::member_view::{MemberEvent, MemberUpdate};

use super::*;
use crate::tests::*;

#[test]
fn a_watch_gets_all_members_and_then_changes_until_it_is_dropped() {
    let node = node(&[HERE]);
    let results = Results::new();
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
    let node = node(&[HERE]);
    let watches = Results::new();
    for _ in 0..=REVIEW_TURN_STEPS {
        node.watches.begin(group("room"), || (), watches.push());
        node.host.pass_ms(0);
    }
    node.host.commit(&DirectoryCommand::Join {
        run: OTHER,
        disk: DiskId(1),
        fabric_address: "".into(),
    });
    node.watches.review();
    assert_eq!(node.host.sent().len(), REVIEW_TURN_STEPS);
    node.host.pass_ms(1);
    assert_eq!(node.host.sent().len(), REVIEW_TURN_STEPS + 1);
}

#[test]
fn a_member_that_leaves_during_a_long_first_list_is_either_missing_or_reported() {
    let now = Instant::now();
    let facts = DirectoryFacts { now, synchronized_at: now, owner: &|_| Some(HERE) };
    let member = |id: u128| {
        let connection = ConnectionId::from_random(id.to_be_bytes());
        Member {
            connection,
            user: None,
            state: None,
            is_unlisted: false,
            data: None,
            data_since_ms: 0,
        }
    };
    let mut members: Vec<_> = (0..1500).map(member).collect();
    members.sort_by_key(|member| member.connection);
    let mut subscription = Subscription::new([HERE].into());
    subscription.on_runs(facts, Some(HERE), &[HERE].into(), [HERE].into());
    let events = members.iter().cloned().map(MemberEvent::Joined).collect();
    let list = MemberUpdate {
        number: 1,
        begins: true,
        is_complete: true,
        events,
        ..MemberUpdate::default()
    };
    subscription.on_update(facts, HERE, HERE, list).unwrap();
    assert!(matches!(subscription.take(), Ok(None)));
    let left = [0, 1499].map(|index| MemberEvent::Left(members[index].clone()));
    let update = MemberUpdate { number: 2, events: left.to_vec(), ..MemberUpdate::default() };
    subscription.on_update(facts, HERE, HERE, update).unwrap();
    assert!(
        matches!(subscription.take(), Ok(Some(MemberNews::All(all))) if all == members[..1499])
    );
    assert!(matches!(subscription.take(), Ok(Some(MemberNews::Changes(all))) if all == left[..1]));
}
