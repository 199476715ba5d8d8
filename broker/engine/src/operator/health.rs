//! Decides whether a *stage* (one instance of an API, such as `chat/prod`) is failing its clients.
//! The alert `PosthornStageFails` has the same conditions.
//!
//! Each node counts the clients that it has served, rejected and failed
//! (`telemetry/metrics/clients`). A client counts at most once a minute for each outcome.
//! `traffic` keeps these counts for an hour, and this module decides from them. The counts
//! `served`, `rejected` and `failed` cover the last two minutes. For posts and for the ends of
//! connections, they count each event, and the clients are counted beside them.
//!
//! A stage is failing if it is *dead* (it serves no client, and fails some), or if its failures are
//! *widespread*. The link in the alert comes from `node/runbook`.

use posthorn_proto::cluster::v1::{ClientCounts, OutcomeCounts, StageCount};
use posthorn_proto::v1::ClientHealth;

/// A count of failed clients in five minutes that takes several different clients to reach. In that
/// time, a single client counts at most five or six times.
const SEVERAL_FAILED: u64 = 8;
/// A count of rejected or failed clients in five minutes that takes many clients to reach. A few
/// forgotten browser tabs with expired tokens stay below it.
const MANY_UNSERVED: u64 = 51;
/// A count of rejected or failed clients in five minutes that takes more than three clients.
const SEVERAL_UNSERVED: u64 = 16;

/// Returns the health of a stage's handshakes.
///
/// One client's handshakes can reach every node, and then count at each. So for a widespread
/// failure, a single node must have seen several clients.
pub(super) fn check_handshakes(nodes: &[StageCount]) -> ClientHealth {
    let counts = || nodes.iter().filter_map(|node| node.handshakes);
    let total = sum(counts());
    // A backend that rejects everyone probably has a wrong secret.
    let does_backend_reject_all = total.served == 0
        && nodes.iter().any(|node| node.has_backend_rejections)
        && are_many_in_cluster(&counts().collect::<Vec<_>>());
    let is_failing = is_dead(total)
        || does_backend_reject_all
        || counts()
            .any(|at_node| do_several_fail(total, at_node) || are_most_unserved(total, at_node));
    health(total, is_failing)
}

/// Returns the health of a stage's messages.
///
/// A stage that delivers posts does not count as dead, because its clients may have no reason to
/// send anything. The shares count connections, of which one client can open many. So for a
/// widespread failure, a single node must also have seen several senders.
pub(super) fn check_messages(nodes: &[StageCount]) -> ClientHealth {
    let counts = || nodes.iter().filter_map(|node| node.messages);
    let total = sum(counts());
    let may_work = nodes.iter().any(|node| node.has_deliveries);
    let senders = || nodes.iter().filter_map(|node| node.unserved_senders);
    let are_several_unserved = senders().any(|at_node| unserved(at_node) >= SEVERAL_FAILED);
    let is_failing = (is_dead(total) && !may_work)
        || (are_most_unserved(total, total) && are_several_unserved)
        || senders().any(|at_node| do_several_fail(total, at_node));
    health(total, is_failing)
}

/// Returns the health of a stage's posts. Those for connections that have ended do not matter,
/// because many backends keep old IDs.
///
/// A stage that has served no post in the last hour does not count as dead, because it may not use
/// posts.
pub(super) fn check_posts(nodes: &[StageCount]) -> ClientHealth {
    let total = sum_of_outcomes(nodes.iter().filter_map(|node| node.posts));
    let clients: Vec<_> = nodes.iter().filter_map(|node| node.posts?.clients).collect();

    let has_failures = total.failed * 10 > total.served + total.failed;
    let is_dead = total.served == 0
        && total.served_in_hour > 0
        && sum(clients.iter().copied()).failed_in_five_minutes > 1;
    let are_several =
        clients.iter().any(|at_node| at_node.failed_in_five_minutes >= SEVERAL_FAILED);
    outcome_health(total, has_failures && (is_dead || are_several))
}

/// Returns the health of the ends of a stage's connections.
///
/// Many clients vanish without a Close frame, so that alone is no failure. But if new connections
/// keep being lost within seconds, a proxy or the application is cutting them.
pub(super) fn check_ends(nodes: &[StageCount]) -> ClientHealth {
    let total = sum_of_outcomes(nodes.iter().filter_map(|node| node.ends));
    let clients: Vec<_> = nodes.iter().filter_map(|node| node.ends?.clients).collect();
    // Each normal end counts as one served client.
    let all_clients = ClientCounts { served: total.served, ..sum(clients.iter().copied()) };
    let are_several_closed = clients.iter().any(|at_node| do_several_fail(all_clients, *at_node));

    let open_connections: u64 = nodes.iter().map(|node| node.connections).sum();
    let has_new_clients = sum(nodes.iter().filter_map(|node| node.handshakes)).served > 0;
    let are_most_cut = has_new_clients
        && total.clients_choice + total.failed > 3 * (total.served + open_connections)
        // One client can cause any number of ends.
        && all_clients.rejected + all_clients.failed > open_connections
        && are_many_in_cluster(&clients);
    outcome_health(total, are_several_closed || are_most_cut)
}

/// Whether many clients are not served in the whole cluster. One client can count at every node, so
/// a single node must also have seen several.
fn are_many_in_cluster(nodes: &[ClientCounts]) -> bool {
    unserved(sum(nodes.iter().copied())) >= MANY_UNSERVED
        && nodes.iter().any(|at_node| unserved(*at_node) >= SEVERAL_UNSERVED)
}

/// Adds the events at all nodes, without their clients.
fn sum_of_outcomes(counts: impl Iterator<Item = OutcomeCounts>) -> OutcomeCounts {
    let mut total = OutcomeCounts::default();
    for at_node in counts {
        total.served += at_node.served;
        total.clients_choice += at_node.clients_choice;
        total.failed += at_node.failed;
        total.served_in_hour += at_node.served_in_hour;
    }
    total
}

fn sum(counts: impl Iterator<Item = ClientCounts>) -> ClientCounts {
    let mut total = ClientCounts::default();
    for at_node in counts {
        total.served += at_node.served;
        total.rejected += at_node.rejected;
        total.failed += at_node.failed;
        total.rejected_in_five_minutes += at_node.rejected_in_five_minutes;
        total.failed_in_five_minutes += at_node.failed_in_five_minutes;
    }
    total
}

/// Whether a stage serves no client, and fails some. If nothing succeeds, a single failing client
/// is enough, but it must have been counted more than once. The alert has its own delay for that.
fn is_dead(total: ClientCounts) -> bool {
    total.served == 0 && has_failures(total) && total.failed_in_five_minutes > 1
}

/// Whether more than 10 % of the clients have failed.
fn has_failures(ClientCounts { served, rejected, failed, .. }: ClientCounts) -> bool {
    failed * 10 > served + rejected + failed
}

/// Whether the failures are widespread. Their share is computed from `total`. The number of clients
/// is taken from `distinct`, in which no client counts at several nodes.
fn do_several_fail(total: ClientCounts, distinct: ClientCounts) -> bool {
    has_failures(total) && distinct.failed_in_five_minutes >= SEVERAL_FAILED
}

/// Whether less than 25 % of the clients are served, and the others are many. The parameters are
/// those of [`do_several_fail`].
fn are_most_unserved(total: ClientCounts, distinct: ClientCounts) -> bool {
    total.rejected + total.failed > 3 * total.served && unserved(distinct) >= MANY_UNSERVED
}

/// The clients that were rejected or have failed in the last five minutes.
fn unserved(counts: ClientCounts) -> u64 {
    counts.rejected_in_five_minutes + counts.failed_in_five_minutes
}

fn outcome_health(total: OutcomeCounts, is_failing: bool) -> ClientHealth {
    let OutcomeCounts { served, clients_choice, failed, .. } = total;
    ClientHealth { served, rejected: clients_choice, failed, is_failing }
}

fn health(total: ClientCounts, is_failing: bool) -> ClientHealth {
    let ClientCounts { served, rejected, failed, .. } = total;
    ClientHealth { served, rejected, failed, is_failing }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node at which these clients have been active in each minute.
    fn node([served, rejected, failed]: [u64; 3]) -> StageCount {
        let counts = Some(ClientCounts {
            served: 2 * served,
            rejected: 2 * rejected,
            failed: 2 * failed,
            rejected_in_five_minutes: 5 * rejected,
            failed_in_five_minutes: 5 * failed,
        });
        StageCount {
            handshakes: counts,
            messages: counts,
            unserved_senders: counts,
            ..StageCount::default()
        }
    }

    #[test]
    fn a_single_failure_does_not_fail_a_stage() {
        let once = ClientCounts { failed: 1, failed_in_five_minutes: 1, ..ClientCounts::default() };
        let nodes = [StageCount { handshakes: Some(once), ..StageCount::default() }];
        assert!(!check_handshakes(&nodes).is_failing);
    }

    #[test]
    fn a_stage_fails_if_several_clients_suffer_or_nothing_works() {
        for (clients, is_failing) in [
            ([0, 0, 0], false),
            ([3, 0, 1], false),
            ([3, 0, 2], true),
            ([100, 0, 11], false),
            ([100, 0, 12], true),
            ([0, 0, 1], true),
            ([0, 10, 0], false),
            ([0, 11, 0], true),
            ([100, 300, 0], false),
            ([100, 301, 0], true),
        ] {
            let nodes = [node(clients)];
            assert_eq!(check_handshakes(&nodes).is_failing, is_failing, "{clients:?}");
            assert_eq!(check_messages(&nodes).is_failing, is_failing, "{clients:?}");
        }
    }

    #[test]
    fn one_client_that_fails_at_all_nodes_does_not_fail_a_stage() {
        let nodes = [node([1, 0, 1]), node([1, 0, 1]), node([1, 0, 1])];
        assert!(!check_handshakes(&nodes).is_failing);
        assert!(!check_messages(&nodes).is_failing);
    }

    #[test]
    fn many_connections_with_failed_messages_fail_a_stage_only_if_they_have_several_senders() {
        for (senders, is_failing) in [(1, false), (2, true)] {
            let unserved_senders = node([0, 0, senders]).messages;
            let nodes = [StageCount { unserved_senders, ..node([10, 0, 100]) }];
            assert_eq!(check_messages(&nodes).is_failing, is_failing);
        }
    }

    #[test]
    fn twelve_clients_at_three_nodes_fail_a_stage_only_if_its_backend_rejects_them() {
        for has_backend_rejections in [false, true] {
            let nodes = vec![StageCount { has_backend_rejections, ..node([0, 4, 0]) }; 3];
            assert_eq!(check_handshakes(&nodes).is_failing, has_backend_rejections);
        }
    }

    #[test]
    fn posts_fail_a_stage_if_several_clients_miss_them_or_none_works_any_more() {
        for ([served, gone, failed], failed_clients, served_in_hour, is_failing) in [
            ([0, 1000, 0], 0, 10, false),
            ([10, 0, 1000], 5, 10, false),
            ([100, 0, 11], 8, 100, false),
            ([100, 1000, 12], 8, 100, true),
            ([0, 0, 10], 2, 10, true),
            ([0, 0, 10], 5, 0, false),
        ] {
            let clients =
                ClientCounts { failed_in_five_minutes: failed_clients, ..Default::default() };
            let posts = OutcomeCounts {
                served,
                clients_choice: gone,
                failed,
                served_in_hour,
                clients: Some(clients),
            };
            let nodes = [StageCount { posts: Some(posts), ..StageCount::default() }];
            assert_eq!(check_posts(&nodes).is_failing, is_failing, "{posts:?}");
        }
    }

    #[test]
    fn lost_connections_fail_a_stage_only_if_they_are_many_and_short() {
        for (lost, lost_clients, connections, is_failing) in
            [(300, 100, 100, false), (301, 100, 100, true), (10_000, 20, 100, false)]
        {
            let clients = node([0, lost_clients, 0]).handshakes;
            let ends = OutcomeCounts { clients_choice: lost, clients, ..OutcomeCounts::default() };
            let nodes = [StageCount { ends: Some(ends), connections, ..node([1, 0, 0]) }];
            assert_eq!(check_ends(&nodes).is_failing, is_failing, "{ends:?}");
        }
    }

    #[test]
    fn one_clients_nonsense_does_not_fail_a_stage_that_only_delivers_posts() {
        let nodes = [node([0, 0, 1]), StageCount { has_deliveries: true, ..node([0, 0, 0]) }];
        assert!(!check_messages(&nodes).is_failing);
    }
}
