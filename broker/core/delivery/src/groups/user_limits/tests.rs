//! Tests of which connections a user's limit closes, and of when a check is repeated.

use posthorn_cluster::directory::TopicChange;
use posthorn_cluster::directory::update_batcher::DirectoryChange;
use posthorn_session::profile::{ConnectOptions, GroupClientState};
use posthorn_types::connection_info::Authorized;
use posthorn_types::message::outcome::{PostError, Reached};
use proptest::prelude::*;

use super::*;
use crate::Delivery;
use crate::joining::NewConnection;
use crate::peers::request::PeerResponse;
use crate::tests::*;

type Tab = Arc<Handle<TestHost>>;

proptest! {
    #[test]
    fn exactly_the_newest_connections_stay_in_whatever_order_they_open(
        order in Just(Vec::from_iter(0..10_u8)).prop_shuffle(),
        waits in any::<[bool; 10]>(),
        limit in 1..12_u64,
    ) {
        let node = node(&[HERE]);
        let tabs: Vec<_> = (0..10).map(|number| begin(&node, number, "ann")).collect();
        for (number, waits) in order.into_iter().zip(waits) {
            accept(&node, &tabs[usize::from(number)], limit);
            if waits {
                node.host.pass_ms(0);
            }
        }
        let oldest = Vec::from_iter(0..10_u64.saturating_sub(limit));
        prop_assert_eq!(closed(&node, &tabs), oldest);
        prop_assert!(node.user_limits.checks.lock().is_empty());
    }
}

#[test]
fn a_handshake_neither_counts_nor_is_closed() {
    let node = node(&[HERE]);
    let tabs = [0, 1, 2].map(|number| begin(&node, number, "ann"));
    accept(&node, &tabs[1], 1);
    assert!(closed(&node, &tabs).is_empty());
    accept(&node, &tabs[0], 1);
    assert_eq!(closed(&node, &tabs), [0]);
}

#[test]
fn a_connection_without_a_socket_is_closed_before_older_ones() {
    let node = node(&[HERE]);
    let tabs = [0, 1, 2].map(|number| begin(&node, number, "ann"));
    accept(&node, &tabs[0], 2);
    accept(&node, &tabs[1], 2);
    let now = node.host.now();
    tabs[1].with(|session, out| session.suspend(now, out));
    accept(&node, &tabs[2], 2);
    assert_eq!(closed(&node, &tabs), [1]);
}

#[test]
fn a_connection_that_a_backend_is_closing_does_not_count() {
    let node = node(&[HERE]);
    let tabs = [0, 1, 2].map(|number| begin(&node, number, "ann"));
    accept(&node, &tabs[0], 2);
    accept(&node, &tabs[1], 2);
    tabs[1].with(|session, _| session.calls.begin_close(Box::new(drop)));
    accept(&node, &tabs[2], 2);
    assert!(closed(&node, &tabs).is_empty());
}

#[test]
fn other_users_and_clients_without_a_user_do_not_count() {
    let node = node(&[HERE]);
    let tabs = [(0, "ann"), (1, "bob"), (2, ""), (3, "")].map(|(id, user)| begin(&node, id, user));
    for tab in &tabs {
        accept(&node, tab, 1);
    }
    assert!(closed(&node, &tabs).is_empty());
}

#[test]
fn a_connection_that_gets_another_user_during_the_check_does_not_count() {
    let node = node_with_ann_elsewhere();
    let tabs = [0, 1].map(|number| begin(&node, number, "ann"));
    accept(&node, &tabs[0], 1);
    node.host.pass_ms(0);
    tabs[1].with(|session, _| session.profile.set_user("bob"));
    node.members().show(&tabs[1]);
    node.host.reply("broadcast", Ok(PeerResponse::Broadcast(Ok(Reached::default()))));
    assert!(closed(&node, &tabs).is_empty());
}

#[test]
fn a_lowered_limit_closes_the_excess_of_all_pages() {
    let node = node(&[HERE]);
    let tabs: Vec<_> = (0..=250).map(|number| begin(&node, number, "ann")).collect();
    for tab in &tabs[..250] {
        node.members().show(tab);
    }
    accept(&node, &tabs[250], 3);
    assert_eq!(closed(&node, &tabs), Vec::from_iter(0..248));
}

#[test]
fn a_check_acts_without_an_unreachable_node_and_is_repeated_until_that_responds() {
    let node = node_with_ann_elsewhere();
    let tabs = [0, 1].map(|number| begin(&node, number, "ann"));
    node.members().show(&tabs[0]);
    accept(&node, &tabs[1], 1);
    for _ in 0..3 {
        node.host.reply("broadcast", Err(PostError::Unknown));
        assert_eq!(closed(&node, &tabs), [0]);
        assert!(!node.host.sent().contains(&"broadcast"));
        node.host.pass_ms(1000);
    }
    node.host.reply("broadcast", Ok(PeerResponse::Broadcast(Ok(Reached::default()))));
    assert!(node.user_limits.checks.lock().is_empty());
}

#[test]
fn a_check_is_not_repeated_once_its_user_has_left_the_node() {
    let node = node_with_ann_elsewhere();
    let tab = begin(&node, 0, "ann");
    accept(&node, &tab, 1);
    node.local.end(&tab);
    node.host.reply("broadcast", Err(PostError::Unknown));
    assert!(node.user_limits.checks.lock().is_empty());
}

/// Creates a node whose replica says that [`OTHER`] has connections of the user `ann`.
fn node_with_ann_elsewhere() -> Arc<Delivery<TestHost>> {
    let node = node(&[HERE, OTHER]);
    let topic = Topic { audience: Audience::User("ann".into()), ..group("") }.id();
    node.host.commit_other(DirectoryChange::Topic(TopicChange { topic, is_added: true }));
    node
}

/// Begins the handshake of a reliable client at the time `number`. Later clients have lower IDs.
fn begin(node: &Delivery<TestHost>, number: u8, user: &str) -> Tab {
    let login = Authorized { principal_id: user.into(), context: Vec::new(), claim_types: None };
    let protocol = posthorn_session::encodings::named("json.reliable.webpubsub.azure.v1");
    let connection = NewConnection {
        info: ConnectionInfo {
            connected_at_ms: number.into(),
            authorized: Some(Box::new(login)),
            ..info(u8::MAX - number)
        },
        owner: HERE,
        group_client: Some(GroupClientState { protocol, ..GroupClientState::default() }),
        options: ConnectOptions::default(),
        attachment: (),
    };
    node.commands.open(connection, []).handle
}

/// Completes a handshake at a stage with this limit.
fn accept(node: &Delivery<TestHost>, tab: &Tab, limit: u64) {
    node.members().show(tab);
    node.user_limits.on_opened(tab, NonZeroU64::new(limit).unwrap());
}

/// Lets the checks go on, and returns the numbers of the tabs that are closed.
fn closed(node: &Delivery<TestHost>, tabs: &[Tab]) -> Vec<u64> {
    node.host.pass_ms(0);
    tabs.iter().filter(|tab| tab.is_over()).map(|tab| tab.info.connected_at_ms).collect()
}
