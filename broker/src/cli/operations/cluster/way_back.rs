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

use crate::cli::print::plain;

/// The oldest release that can share a cluster at each protocol version, beginning with version 1.
/// Add a version only after its release, because the way back leads to an earlier one.
const OLDEST_RELEASES: [&str; 7] = ["0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0"];

const SETTING: &str = "`cluster.protocol_version_max`";

/// The cluster's protocol version, and the nodes that keep it from rising.
struct WayBack {
    version: u32,
    /// The oldest release that supports `version`. `None` if no earlier release does.
    release: Option<&'static str>,
    /// The nodes whose setting holds this version.
    holding: Vec<u32>,
    /// The nodes that would accept a later version.
    accepting: Vec<u32>,
    /// The nodes whose release supports no later version.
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

/// Returns the lines for people. There are none if no node reports the protocol version.
pub(super) fn remarks(nodes: &[NodeStatus]) -> Vec<String> {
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
        let nodes = named(&way_back.overtaken);
        lines.push(format!("  {SETTING} is lower at {nodes}, but the version is never lowered"));
    }
    if way_back.release.is_some() {
        for stage in unfinished_restores(nodes) {
            lines.push(format!(
                "  first finish the restore of {}: 0.8.0 and earlier would serve an outdated \
                 deployment there",
                plain(&stage)
            ));
        }
    }
    lines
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
    /// Returns `None` if no node reports the version, as those of release 0.8.0 do not.
    fn of(nodes: &[NodeStatus]) -> Option<WayBack> {
        // A node that is behind reports an earlier version.
        let version = nodes.iter().filter_map(|node| node.protocol_version).max()?;
        let ids_where = |fits: &dyn Fn(&NodeStatus) -> bool| -> Vec<u32> {
            nodes.iter().filter(|node| fits(node)).map(|node| node.node_id).collect()
        };
        let holds =
            |node: &NodeStatus| node.protocol_version_held.is_some_and(|max| max <= version);
        let supports_later = |node: &NodeStatus| node.protocol_version_max > version;
        let is_unreachable = |node: &NodeStatus| node.state() == NodeState::Unreachable;

        let index = (version as usize).checked_sub(1)?;
        Some(WayBack {
            version,
            release: OLDEST_RELEASES.get(index).copied(),
            holding: ids_where(&holds),
            accepting: ids_where(&|node| supports_later(node) && !holds(node)),
            at_their_latest: ids_where(&|node| !supports_later(node) && !is_unreachable(node)),
            overtaken: ids_where(&|node| {
                node.protocol_version_held.is_some_and(|max| max < version)
            }),
            unreachable: ids_where(&is_unreachable),
        })
    }

    /// Describes the event that would raise the version.
    fn closes_when(&self) -> String {
        if !self.holding.is_empty() {
            let holding = named(&self.holding);
            let mut text = format!("you raise or remove {SETTING} at {holding}");
            // A hold ends with its node's membership, so every node should have it.
            if !self.accepting.is_empty() {
                let accepting = named(&self.accepting);
                text += &format!(", or when only {accepting} would remain in the cluster");
            }
            return text;
        }

        if !self.at_their_latest.is_empty() {
            let nodes = named(&self.at_their_latest);
            let version = self.version;
            return format!(
                "you upgrade {nodes} to a newer protocol, unless {SETTING} is {version}"
            );
        }
        if self.unreachable.is_empty() {
            return "the leader raises the version, which it is about to do".to_owned();
        }
        let nodes = named(&self.unreachable);
        format!("the version is not held by {nodes}, whose settings are unknown")
    }
}

/// Formats node IDs as `node 1` or `nodes 1, 2`.
fn named(ids: &[u32]) -> String {
    let noun = if ids.len() == 1 { "node" } else { "nodes" };
    let ids: Vec<_> = ids.iter().map(u32::to_string).collect();
    format!("{noun} {}", ids.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node of this release, in a cluster that uses `version`.
    fn node(node_id: u32, version: u32, held: Option<u32>) -> NodeStatus {
        NodeStatus {
            node_id,
            protocol_version_max: 7,
            protocol_version: Some(version),
            protocol_version_held: held,
            ..NodeStatus::default()
        }
    }

    fn node_of_0_7(node_id: u32) -> NodeStatus {
        NodeStatus { node_id, protocol_version_max: 6, ..NodeStatus::default() }
    }

    #[test]
    fn the_status_names_what_would_raise_the_version() {
        let state = NodeState::Unreachable.into();
        let unreachable = NodeStatus { node_id: 1, state, ..NodeStatus::default() };
        for (other, held, expected) in [
            (node(1, 6, Some(6)), Some(6), "protocol_version_max` at nodes 0, 1"),
            (node(1, 6, Some(7)), Some(6), "or when only node 1 would remain in the cluster"),
            (node_of_0_7(1), Some(6), "protocol_version_max` at node 0"),
            (node_of_0_7(1), None, "protocol_version_max` is 6"),
            (unreachable, None, "node 1, whose settings are unknown"),
            (node(1, 6, None), None, "which it is about to do"),
        ] {
            let lines = remarks(&[node(0, 6, held), other]);
            assert_eq!(
                lines[0],
                "protocol version 6: the way back is open to 0.7.0, and no further"
            );
            assert!(lines[1].ends_with(expected), "{lines:?}");
        }
    }

    #[test]
    fn a_node_that_is_behind_does_not_reopen_the_way_back() {
        let way_back = json_of(&[node(0, 6, None), node(1, 7, None)]);
        assert_eq!(way_back["oldest_release"], "0.8.0");
    }

    #[test]
    fn no_earlier_release_supports_a_new_version() {
        assert_eq!(remarks(&[node(0, 8, None)]), ["protocol version 8: the way back is closed"]);
        assert_eq!(json_of(&[node(0, 8, None)])["is_open"], false);
    }

    #[test]
    fn nothing_is_claimed_if_no_node_reports_the_version() {
        assert!(remarks(&[node_of_0_7(0)]).is_empty());
        assert_eq!(json_of(&[node_of_0_7(0)]), Value::Null);
    }
}
