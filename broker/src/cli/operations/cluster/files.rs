//! The part of `posthorn cluster status` about the nodes' files: their definitions and
//! certificates.
//!
//! *Definitions* are the reloadable sections that all nodes should share, such as `apis`. Each node
//! reports a digest of them.

use std::cmp::Reverse;

use posthorn_config::output::definitions::Changes;
use posthorn_proto::v1::{CertificateStatus, NodeState, NodeStatus};
use serde_json::{Value, json};

use crate::cli::print::{non_empty, plain};
use crate::reload::expiry_warning;

/// Returns the digest of a node's definitions, or `None` if the node does not respond.
pub(super) fn digest_of(node: &NodeStatus) -> Option<&str> {
    non_empty(&node.definitions_digest)
}

/// Returns the fields that a node's JSON gets for its definitions and certificates.
pub(super) fn json_of(node: &NodeStatus) -> Value {
    let certificates = node.certificates.iter().map(|certificate| {
        json!({
            "section": certificate.section,
            "expires_at_s": expiry_of(certificate),
            "error": non_empty(&certificate.error),
        })
    });
    let apis = node.api_digests.iter().map(|(api, digest)| json!({ "api": api, "digest": digest }));
    json!({
        "definitions_digest": digest_of(node),
        "definitions_loaded_at_ms": digest_of(node).map(|_| node.definitions_loaded_at_ms),
        "definitions_error": non_empty(&node.definitions_error),
        "apis": apis.collect::<Value>(),
        "certificates": certificates.collect::<Value>(),
    })
}

/// Returns the first node with the most common definitions. The others are compared with it.
pub(super) fn reference_node(nodes: &[NodeStatus]) -> Option<&NodeStatus> {
    let popularity = |node: &&NodeStatus| {
        let equal = nodes.iter().filter(|other| digest_of(other) == digest_of(node));
        (equal.count(), Reverse(node.node_id))
    };
    nodes.iter().filter(|node| digest_of(node).is_some()).max_by_key(popularity)
}

/// Returns a line for each thing that needs attention.
pub(super) fn remarks(nodes: &[NodeStatus]) -> Vec<String> {
    let usual = reference_node(nodes);
    let mut remarks = Vec::new();
    for node in nodes.iter().filter(|node| node.state() != NodeState::Unreachable) {
        for remark in node_remarks(node, usual) {
            remarks.push(format!("node {} {}", node.node_id, plain(&remark)));
        }
    }
    if nodes.iter().filter_map(digest_of).any(|digest| Some(digest) != usual.and_then(digest_of)) {
        remarks.push("`posthorn cluster diff` shows the settings that differ".to_owned());
    }
    remarks
}

/// Describes the problems of one node. `usual` is the node with the most common definitions.
fn node_remarks(node: &NodeStatus, usual: Option<&NodeStatus>) -> Vec<String> {
    let mut remarks = Vec::new();
    if let Some(usual) = usual {
        remarks.extend(difference(node, usual));
    }
    if let Some(error) = non_empty(&node.definitions_error) {
        remarks.push(format!("rejects its files: {error}"));
    }
    if !node.outdated_api_ids.is_empty() {
        remarks
            .push(format!("keeps the previous version of: {}", node.outdated_api_ids.join(", ")));
    }

    for certificate in &node.certificates {
        let CertificateStatus { section, error, .. } = certificate;
        if let Some(error) = non_empty(error) {
            remarks.push(format!("rejects the certificate files of {section}: {error}"));
        }
        if let Some(warning) = expiry_warning(expiry_of(certificate)) {
            remarks.push(format!("({section}): {warning}"));
        }
    }
    remarks
}

/// Describes how a node's definitions differ from the `usual` ones. Returns `None` if they are the
/// same.
fn difference(node: &NodeStatus, usual: &NodeStatus) -> Option<String> {
    if digest_of(node) == digest_of(usual) {
        return None;
    }

    let Changes { added, removed, changed } =
        Changes::between(&usual.api_digests, &node.api_digests);
    let kinds = [("changed", changed), ("added", added), ("missing", removed)];
    let named: Vec<_> = kinds
        .iter()
        .filter(|(_, apis)| !apis.is_empty())
        .map(|(kind, apis)| format!("{kind}: {}", apis.join(", ")))
        .collect();
    let how = if named.is_empty() {
        "in a section such as `principals` or `domain_names`".to_owned()
    } else {
        named.join("; ")
    };
    Some(format!("has different definitions than node {}: {how}", usual.node_id))
}

fn expiry_of(certificate: &CertificateStatus) -> Option<u64> {
    u64::try_from(certificate.expires_at_s).ok().filter(|at_s| *at_s > 0)
}
