//! Decides which cluster a node with an empty log joins, or whether it forms a new one.
//!
//! The node asks all nodes that it knows for their cluster, in *rounds*. The *initial voters* are
//! the nodes that the configuration names for forming the cluster.
//!
//! * A node that has heard of a cluster never forms one.
//! * Nodes may report different clusters, because one has the disk of an earlier cluster. The
//!   initial voters then count most. So a cluster that only other nodes report is joined after a
//!   delay, in which the initial voters can respond.

use std::collections::BTreeMap;
use std::time::Duration;

use posthorn_types::ids::NodeId;

/// How long to wait for an initial voter, once another node has reported a cluster.
const VOTERS_WAIT: Duration = Duration::from_secs(2);

/// The random ID of a cluster.
type ClusterId = [u8; 16];

/// The state of one node's search. Its times count from the search's beginning.
#[derive(Debug)]
pub struct ClusterSearch {
    initial_voters: Vec<NodeId>,
    /// From when on this node may form a cluster. `None` if it may not.
    may_form_at: Option<Duration>,
    /// The best cluster that only other nodes than initial voters have reported, and since when.
    candidate: Option<(ClusterId, Duration)>,
}

/// The node's next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SearchStep {
    Join(ClusterId),
    Form,
    AskAgain,
    /// Ask again, because two clusters have equal support.
    Undecided,
}

impl ClusterSearch {
    pub fn new(initial_voters: Vec<NodeId>, may_form_at: Option<Duration>) -> ClusterSearch {
        ClusterSearch { initial_voters, may_form_at, candidate: None }
    }

    /// Returns the step after a round. `reports` has the cluster of each node that has responded,
    /// and of this one.
    pub fn on_round(
        &mut self,
        began_at: Duration,
        reports: &BTreeMap<NodeId, Option<ClusterId>>,
    ) -> SearchStep {
        let mut ranked = self.rank(reports);
        if let Some((support, cluster)) = ranked.pop() {
            self.may_form_at = None;
            if ranked.last().is_some_and(|(second, _)| *second == support) {
                self.candidate = None;
                return SearchStep::Undecided;
            }
            if support.initial_voters > 0 {
                return SearchStep::Join(cluster);
            }
            let since = self.candidate.map_or(began_at, |(_, since)| since);
            self.candidate = Some((cluster, since));
        }

        if let Some((cluster, since)) = self.candidate
            && began_at >= since + VOTERS_WAIT
        {
            return SearchStep::Join(cluster);
        }
        let have_all_responded = self.initial_voters.iter().all(|id| reports.contains_key(id));
        if have_all_responded && self.may_form_at.is_some_and(|at| began_at >= at) {
            return SearchStep::Form;
        }
        SearchStep::AskAgain
    }

    /// Returns the reported clusters, the one with most support last.
    fn rank(&self, reports: &BTreeMap<NodeId, Option<ClusterId>>) -> Vec<(Support, ClusterId)> {
        let mut clusters = BTreeMap::<ClusterId, Support>::new();
        for (node, cluster) in reports {
            let Some(cluster) = cluster else { continue };
            let support = clusters.entry(*cluster).or_default();
            support.initial_voters += usize::from(self.initial_voters.contains(node));
            support.nodes += 1;
        }
        let mut ranked: Vec<_> = clusters.into_iter().map(|(id, support)| (support, id)).collect();
        ranked.sort_unstable();
        ranked
    }
}

/// The number of nodes that report a cluster. The first field decides a comparison.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Support {
    initial_voters: usize,
    nodes: usize,
}

#[cfg(test)]
mod tests {
    use super::SearchStep::{AskAgain, Form, Join, Undecided};
    use super::*;

    const OLD: ClusterId = [1; 16];
    const NEW: ClusterId = [2; 16];
    const EMPTY_VOTERS: [(u32, Option<ClusterId>); 3] = [(0, None), (1, None), (2, None)];

    #[test]
    fn the_founder_forms_a_cluster_after_its_wait_once_all_initial_voters_respond() {
        let mut search = founder();
        assert_eq!(round(&mut search, 4, &EMPTY_VOTERS), AskAgain);
        assert_eq!(round(&mut search, 5, &[(0, None), (1, None), (3, None)]), AskAgain);
        assert_eq!(round(&mut search, 5, &EMPTY_VOTERS), Form);
    }

    #[test]
    fn a_founder_that_has_heard_of_a_cluster_forms_none() {
        let mut search = founder();
        assert_eq!(round(&mut search, 5, &[(0, None), (3, Some(OLD))]), AskAgain);
        assert_eq!(round(&mut search, 6, &EMPTY_VOTERS), AskAgain);
        assert_eq!(round(&mut search, 7, &EMPTY_VOTERS), Join(OLD));
    }

    #[test]
    fn an_initial_voter_counts_more_than_other_nodes_even_if_it_responds_later() {
        let mut search = founder();
        assert_eq!(round(&mut search, 0, &[(3, Some(OLD))]), AskAgain);
        let reports = [(1, Some(NEW)), (3, Some(OLD)), (4, Some(OLD))];
        assert_eq!(round(&mut search, 1, &reports), Join(NEW));
    }

    #[test]
    fn a_node_waits_while_two_clusters_have_equal_support() {
        let mut search = founder();
        assert_eq!(round(&mut search, 9, &[(1, Some(NEW)), (2, Some(OLD))]), Undecided);
        assert_eq!(round(&mut search, 20, &EMPTY_VOTERS), AskAgain);
        let reports = [(1, Some(NEW)), (2, Some(OLD)), (3, Some(NEW))];
        assert_eq!(round(&mut search, 21, &reports), Join(NEW));
    }

    fn founder() -> ClusterSearch {
        ClusterSearch::new([0, 1, 2].map(NodeId).into(), Some(Duration::from_secs(5)))
    }

    fn round(
        search: &mut ClusterSearch,
        second: u64,
        reports: &[(u32, Option<ClusterId>)],
    ) -> SearchStep {
        let reports = reports.iter().map(|(node, cluster)| (NodeId(*node), *cluster)).collect();
        search.on_round(Duration::from_secs(second), &reports)
    }
}
