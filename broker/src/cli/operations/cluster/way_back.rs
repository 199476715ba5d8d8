//! The part of `posthorn cluster status` that says to which release the nodes can go back, and what
//! ends that.
//!
//! A release can run in a cluster only while it supports the cluster's protocol version. The leader
//! raises that version when all nodes support a later one, unless a node *holds* it with
//! `cluster.protocol_version_max`.

use std::collections::BTreeSet;

use posthorn_config::deployed::CatalogProblem;
use posthorn_proto::v1::{NodeState, NodeStatus};
use serde_json::{Value, json};

use crate::cli::print;

/// The release to which nodes can go back.
const RELEASE: &str = "0.9.0";
/// The latest protocol version that [`RELEASE`] supports.
const RELEASE_VERSION_MAX: u32 = 7;

const SETTING: &str = "`cluster.protocol_version_max`";

/// The cluster's protocol version, and the nodes that keep it within [`RELEASE_VERSION_MAX`].
struct WayBack {
    version: u32,
    /// [`RELEASE`], if it supports `version`.
    release: Option<&'static str>,
    /// The nodes whose setting holds a version that the release supports.
    holding: Vec<u32>,
    /// The nodes that would accept a later version than the release supports.
    accepting: Vec<u32>,
    /// The nodes that support no later version than the release does.
    at_their_latest: Vec<u32>,
    /// The nodes whose setting is below `version`, and so has not held it.
    overtaken: Vec<u32>,
    unreachable: Vec<u32>,
}

/// Returns the value of the key `way_back`. It is null if no node reports the protocol version.
pub(super) fn json_of(nodes: &[NodeStatus]) -> Value {
    let Some(way_back) = WayBack::of(nodes) else { return Value::Null };
    json!({
        "protocol_version": way_back.version,
        "is_open": way_back.release.is_some(),
        "oldest_release": way_back.release,
        "held_by_nodes": way_back.holding,
        "closes_when": way_back.release.map(|_| way_back.closes_when()),
        "unfinished_restores": unfinished_restores(nodes),
    })
}

/// Returns the lines for people. There are none if no upgrade is in progress, or if no node reports
/// the protocol version.
pub(super) fn remarks(nodes: &[NodeStatus]) -> Vec<String> {
    if !is_upgrading(nodes) {
        return Vec::new();
    }
    let Some(way_back) = WayBack::of(nodes) else { return Vec::new() };
    let version = way_back.version;
    let mut lines = match way_back.release {
        Some(release) => vec![
            format!(
                "protocol version {version}: the way back is open to {release}, and no further"
            ),
            format!("  it closes when {}", way_back.closes_when()),
        ],
        None => vec![format!("protocol version {version}: the way back is closed")],
    };
    if !way_back.overtaken.is_empty() {
        let nodes = print::nodes(&way_back.overtaken);
        lines.push(format!("  {SETTING} is lower at {nodes}, but the version is never lowered"));
    }
    lines
}

/// Whether the nodes run different releases, or one holds the protocol version.
fn is_upgrading(nodes: &[NodeStatus]) -> bool {
    let reachable = nodes.iter().filter(|node| node.state() != NodeState::Unreachable);
    let releases: BTreeSet<_> =
        reachable.map(|node| (&node.software, node.protocol_version_max)).collect();
    releases.len() > 1 || nodes.iter().any(|node| node.protocol_version_held.is_some())
}

/// Returns the stages that are being restored, each as `API/STAGE`.
fn unfinished_restores(nodes: &[NodeStatus]) -> BTreeSet<String> {
    let problems = nodes.iter().flat_map(|node| &node.deployment_problems);
    problems
        .filter(|problem| problem.text == CatalogProblem::RESTORING)
        .map(|problem| format!("{}/{}", problem.api_id, problem.stage))
        .collect()
}

impl WayBack {
    /// Returns `None` if no node reports the version, because none has joined.
    fn of(nodes: &[NodeStatus]) -> Option<WayBack> {
        // A node that is behind reports an earlier version.
        let version = nodes.iter().filter_map(|node| node.protocol_version).max()?;
        let ids_where = |fits: &dyn Fn(&NodeStatus) -> bool| -> Vec<u32> {
            nodes.iter().filter(|node| fits(node)).map(|node| node.node_id).collect()
        };
        let holds = |node: &NodeStatus| {
            node.protocol_version_held.is_some_and(|max| max <= RELEASE_VERSION_MAX)
        };
        let supports_later = |node: &NodeStatus| node.protocol_version_max > RELEASE_VERSION_MAX;
        let is_unreachable = |node: &NodeStatus| node.state() == NodeState::Unreachable;

        Some(WayBack {
            version,
            release: (version <= RELEASE_VERSION_MAX).then_some(RELEASE),
            holding: ids_where(&holds),
            accepting: ids_where(&|node| supports_later(node) && !holds(node)),
            at_their_latest: ids_where(&|node| !supports_later(node) && !is_unreachable(node)),
            overtaken: ids_where(&|node| {
                node.protocol_version_held.is_some_and(|max| max < version)
            }),
            unreachable: ids_where(&is_unreachable),
        })
    }

    /// Describes the event that would raise the version beyond the release.
    fn closes_when(&self) -> String {
        if !self.holding.is_empty() {
            let holding = print::nodes(&self.holding);
            let mut text = format!("you raise or remove {SETTING} at {holding}");
            // A hold ends with its node's membership, so every node should have it.
            if !self.accepting.is_empty() {
                let accepting = print::nodes(&self.accepting);
                text += &format!(", or when only {accepting} would remain in the cluster");
            }
            return text;
        }

        if !self.at_their_latest.is_empty() {
            let nodes = print::nodes(&self.at_their_latest);
            return format!(
                "you upgrade {nodes} to a newer protocol, unless {SETTING} is \
                 {RELEASE_VERSION_MAX}"
            );
        }
        if self.unreachable.is_empty() {
            return "the leader raises the version, which it is about to do".to_owned();
        }
        let nodes = print::nodes(&self.unreachable);
        format!("the version is not held by {nodes}, whose settings are unknown")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that supports versions up to `max`, in a cluster that uses `version`.
    fn node(node_id: u32, version: u32, max: u32, held: Option<u32>) -> NodeStatus {
        NodeStatus {
            node_id,
            protocol_version_max: max,
            protocol_version: Some(version),
            protocol_version_held: held,
            ..NodeStatus::default()
        }
    }

    #[test]
    fn the_status_names_what_would_close_the_way_back() {
        let state = NodeState::Unreachable.into();
        let unreachable = NodeStatus { node_id: 1, state, ..NodeStatus::default() };
        for (other, held, expected) in [
            (node(1, 7, 8, Some(7)), Some(7), "protocol_version_max` at nodes 0, 1"),
            (node(1, 7, 8, None), Some(7), "or when only node 1 would remain in the cluster"),
            (node(1, 7, 7, None), Some(7), "protocol_version_max` at node 0"),
            (node(1, 7, 7, None), None, "protocol_version_max` is 7"),
            (unreachable, None, "node 1, whose settings are unknown"),
            (node(1, 7, 8, None), None, "which it is about to do"),
        ] {
            let way_back = json_of(&[node(0, 7, 8, held), other]);
            assert_eq!(way_back["oldest_release"], "0.9.0");
            assert!(way_back["closes_when"].as_str().unwrap().ends_with(expected), "{way_back}");
        }
    }

    #[test]
    fn a_raise_that_the_release_supports_does_not_close_the_way_back() {
        assert_eq!(
            remarks(&[node(0, 6, 7, None), node(1, 6, 8, None)]),
            [
                "protocol version 6: the way back is open to 0.9.0, and no further",
                "  it closes when you upgrade node 0 to a newer protocol, unless \
                 `cluster.protocol_version_max` is 7"
            ]
        );
    }

    #[test]
    fn a_node_that_is_behind_does_not_reopen_the_way_back() {
        let nodes = [node(0, 7, 8, None), node(1, 8, 9, None)];
        assert_eq!(remarks(&nodes), ["protocol version 8: the way back is closed"]);
        assert_eq!(json_of(&nodes)["is_open"], false);
    }

    #[test]
    fn releases_are_mentioned_only_during_an_upgrade() {
        let running =
            |software: &str| NodeStatus { software: software.into(), ..node(0, 7, 7, None) };
        let unreachable =
            NodeStatus { state: NodeState::Unreachable.into(), ..NodeStatus::default() };
        assert_eq!(remarks(&[running("new"), running("new"), unreachable]), [""; 0]);
        assert_eq!(remarks(&[running("new"), running("old")]).len(), 2);
        assert_eq!(remarks(&[node(0, 7, 7, Some(7))]).len(), 2);
    }

    #[test]
    fn nothing_is_claimed_if_no_node_reports_the_version() {
        assert!(remarks(&[NodeStatus::default()]).is_empty());
        assert_eq!(json_of(&[NodeStatus::default()]), Value::Null);
    }
}
