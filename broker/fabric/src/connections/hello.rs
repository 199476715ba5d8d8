//! The *introduction* on each new connection between two nodes: each side sends a `Hello` with its
//! identity, protocol versions and cluster ID, and checks the `Hello` of the other side, its
//! *peer*.
//!
//! Both sides apply the same rules, so both know the reason when they are incompatible. The
//! exception is an *outdated* peer, which only this side rejects: see
//! [`Introduction::check_outdated`].
//!
//! Once a node knows that the cluster uses a protocol version, it no longer offers earlier ones. A
//! peer that does not support that version is rejected before it receives a message that it cannot
//! decode.

use std::fmt;
use std::str::FromStr;

use posthorn_cluster::directory::{VERSION_7, VERSION_MIN};
use posthorn_proto::cluster::v1::Hello;
use posthorn_telemetry::RefusalCause;
use posthorn_types::ids::{CellId, DiskId, NodeId};

/// The ID of a cluster: random, fixed when the cluster was created.
pub type ClusterId = [u8; 16];

/// Maximum length of a release's name. Longer names are truncated.
const SOFTWARE_CHARS_MAX: usize = 64;

/// The protocol versions that this release supports.
pub const PROTOCOL_VERSIONS: ProtocolVersions =
    ProtocolVersions { min: VERSION_MIN, max: VERSION_7 };

/// A range of protocol versions, both ends included.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProtocolVersions {
    pub min: u32,
    pub max: u32,
}

/// The identity of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerIdentity {
    pub node: NodeId,
    /// The random ID of the peer's data directory. A node that was replaced has another one.
    pub disk: DiskId,
    /// A random ID of the peer's process, which changes with each restart.
    pub process: u64,
    /// The protocol versions that it supports.
    pub versions: ProtocolVersions,
    /// Its setting `cluster.protocol_version_max`. It only keeps the leader from raising the
    /// version, so the peer can still join a cluster that already uses a later one.
    pub version_held: Option<u32>,
}

/// The data that this node sends in its introduction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Introduction {
    pub(crate) identity: PeerIdentity,
    /// The protocol version that the cluster uses, as far as this node knows.
    pub(crate) version_used: u32,
    /// The ID of the node's cluster, or `None` while it belongs to none.
    pub(crate) cluster: Option<ClusterId>,
    /// The setting `cluster.generation`, which must be equal at both nodes.
    pub(crate) generation: u32,
    /// The node's *cell* (one of several linked clusters), which must be equal at both nodes.
    pub(crate) cell: CellId,
    /// The name of the node's release.
    pub(crate) software: String,
}

/// The result of a successful introduction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Negotiated {
    /// The highest protocol version that both nodes support.
    pub(crate) version: u32,
    pub(crate) peer: PeerIdentity,
    /// The ID of the peer's cluster, or `None` if it belongs to none.
    pub(crate) cluster: Option<ClusterId>,
    /// The name of the peer's release.
    pub(crate) software: String,
}

impl PeerIdentity {
    /// Returns the versions to which this node lets the leader raise the cluster.
    pub fn accepted_versions(&self) -> ProtocolVersions {
        let ProtocolVersions { min, max } = self.versions;
        let max = self.version_held.map_or(max, |held| held.max(min).min(max));
        ProtocolVersions { min, max }
    }
}

impl ProtocolVersions {
    /// Returns the highest version that both ranges contain.
    fn in_common(self, other: ProtocolVersions) -> Option<u32> {
        let highest = self.max.min(other.max);
        let lowest = self.min.max(other.min);
        if lowest <= highest { Some(highest) } else { None }
    }
}

impl fmt::Display for ProtocolVersions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", self.min, self.max)
    }
}

impl FromStr for ProtocolVersions {
    type Err = NotVersions;

    fn from_str(text: &str) -> Result<ProtocolVersions, NotVersions> {
        let (min, max) = text.split_once("..").ok_or(NotVersions)?;
        let (Ok(min), Ok(max)) = (min.parse(), max.parse()) else { return Err(NotVersions) };
        if min == 0 || min > max {
            return Err(NotVersions);
        }
        Ok(ProtocolVersions { min, max })
    }
}

/// The text is not a range of versions such as `6..7`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected a range of protocol versions, for example 6..7")]
pub struct NotVersions;

/// Why a peer was rejected. The `cause` is a label for metrics, and the `reason` is a text for
/// people.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Rejection {
    pub cause: RefusalCause,
    pub reason: String,
}

impl Introduction {
    /// Returns the message that is sent to the peer.
    pub(crate) fn to_hello(&self) -> Hello {
        let offered = self.offered_versions();
        Hello {
            version_min: offered.min,
            version_max: offered.max,
            version_held: self.identity.version_held,
            node: self.identity.node.0,
            process: self.identity.process,
            cluster_id: self.cluster.map(|id| id.to_vec()).unwrap_or_default().into(),
            software: self.software.chars().take(SOFTWARE_CHARS_MAX).collect(),
            disk: self.identity.disk.0,
            generation: self.generation,
            cell: self.cell.number(),
        }
    }

    /// Rejects a peer that this node cannot work with, although their versions may overlap. That
    /// is a peer whose release is too old, or one that keeps the cluster below [`VERSION_MIN`].
    pub(crate) fn check_outdated(&self, hello: &Hello, certified: NodeId) -> Result<(), Rejection> {
        // Once the cluster uses version 7, an outdated peer has no version in common with it. A
        // node with other versions stands for another release, in a test.
        if self.version_used >= VERSION_7 || self.identity.versions != PROTOCOL_VERSIONS {
            return Ok(());
        }
        let rejected = |reason| Err(Rejection { cause: RefusalCause::Version, reason });

        if hello.version_max < VERSION_7 {
            return rejected(format!(
                "node {certified} supports protocol versions only up to {}, but node {} needs \
                 nodes that support version {VERSION_7}",
                hello.version_max, self.identity.node
            ));
        }
        // A hold never lowers the version, so it is harmless once the cluster has moved on.
        let is_cluster_raised = self.version_used.max(hello.version_min) >= VERSION_MIN;
        match hello.version_held {
            Some(held) if held < VERSION_MIN && !is_cluster_raised => rejected(format!(
                "node {certified} holds protocol version {held} with \
                 `cluster.protocol_version_max`, but node {} needs version {VERSION_MIN} or later",
                self.identity.node
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// Checks the introduction of a peer against ours. `certified` is the node that its certificate
    /// names.
    pub(crate) fn negotiate(
        &self,
        hello: Hello,
        certified: NodeId,
    ) -> Result<Negotiated, Rejection> {
        let Hello {
            version_min,
            version_max,
            version_held,
            node,
            process,
            cluster_id,
            software,
            disk,
            generation,
            cell,
        } = hello;

        let ours = self.offered_versions();
        let theirs = ProtocolVersions { min: version_min, max: version_max };
        let Some(version) = ours.in_common(theirs) else {
            let reason = format!(
                "no common protocol version: node {} supports {ours}, node {certified} supports \
                 {theirs}",
                self.identity.node
            );
            return Err(Rejection { cause: RefusalCause::Version, reason });
        };

        if NodeId(node) != certified {
            let reason = format!(
                "the introduction says node {node}, but the certificate says node {certified}"
            );
            return Err(Rejection { cause: RefusalCause::AnotherNode, reason });
        }
        if generation != self.generation {
            let reason = format!(
                "`cluster.generation` is {} at node {}, but {generation} at node {certified}",
                self.generation, self.identity.node
            );
            return Err(Rejection { cause: RefusalCause::AnotherGeneration, reason });
        }
        if cell != self.cell.number() {
            let reason = format!(
                "`cell.id` is {} at node {}, but {cell} at node {certified}",
                self.cell, self.identity.node
            );
            return Err(Rejection { cause: RefusalCause::AnotherCell, reason });
        }

        let Some(cluster) = parse_cluster(&cluster_id) else {
            let reason = format!("invalid cluster ID: expected 16 bytes, got {}", cluster_id.len());
            return Err(Rejection { cause: RefusalCause::MalformedHello, reason });
        };
        if are_different_clusters(self.cluster, cluster) {
            let reason = format!("node {certified} belongs to another cluster");
            return Err(Rejection { cause: RefusalCause::AnotherCluster, reason });
        }

        let software = software.chars().take(SOFTWARE_CHARS_MAX).collect();
        let disk = DiskId(disk);
        let peer = PeerIdentity { node: certified, disk, process, versions: theirs, version_held };
        Ok(Negotiated { version, peer, cluster, software })
    }

    /// Returns the supported versions, without those below the one that the cluster uses.
    fn offered_versions(&self) -> ProtocolVersions {
        let ProtocolVersions { min, max } = self.identity.versions;
        ProtocolVersions { min: min.max(self.version_used), max }
    }
}

/// Whether both belong to a cluster, and not to the same one.
pub(crate) fn are_different_clusters(left: Option<ClusterId>, right: Option<ClusterId>) -> bool {
    matches!((left, right), (Some(left), Some(right)) if left != right)
}

/// Parses the cluster ID of an introduction. Returns `Some(None)` if the peer belongs to no
/// cluster, and `None` if the ID is malformed.
fn parse_cluster(bytes: &[u8]) -> Option<Option<ClusterId>> {
    if bytes.is_empty() {
        return Some(None);
    }
    bytes.try_into().ok().map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_common_version_is_used() {
        let local = introduction(2, 4);
        for (min, max, agreed) in [(1, 2, 2), (1, 3, 3), (3, 9, 4), (4, 4, 4)] {
            let negotiated =
                local.negotiate(Hello { version_min: min, version_max: max, ..hello() }, NODE);
            assert_eq!(negotiated.map(|agreed| agreed.version), Ok(agreed), "{min} to {max}");
        }
        for (min, max) in [(1, 1), (5, 9), (4, 3), (0, 0)] {
            let negotiated =
                local.negotiate(Hello { version_min: min, version_max: max, ..hello() }, NODE);
            assert_eq!(cause(negotiated), Some(RefusalCause::Version), "{min} to {max}");
        }
    }

    #[test]
    fn both_sides_report_the_same_version_ranges() {
        let old = introduction(1, 1);
        let new = introduction(2, 3);
        let reason = |negotiated: Result<Negotiated, Rejection>| negotiated.unwrap_err().reason;
        let by_old =
            reason(old.negotiate(Hello { version_min: 2, version_max: 3, ..hello() }, NODE));
        let by_new =
            reason(new.negotiate(Hello { version_min: 1, version_max: 1, ..hello() }, NODE));
        assert_eq!(
            by_old,
            "no common protocol version: node 1 supports 1 to 1, node 2 supports 2 to 3"
        );
        assert_eq!(
            by_new,
            "no common protocol version: node 1 supports 2 to 3, node 2 supports 1 to 1"
        );
    }

    #[test]
    fn a_peer_must_support_the_latest_version() {
        let check = |version_max| {
            let hello = Hello { version_min: 1, version_max, ..hello() };
            introduction(6, 7).check_outdated(&hello, NODE).map_err(|rejection| rejection.reason)
        };
        assert_eq!([check(7), check(8)], [Ok(()), Ok(())]);
        assert!(check(1).is_err());
        assert_eq!(
            check(6).unwrap_err(),
            "node 2 supports protocol versions only up to 6, but node 1 needs nodes that support \
             version 7"
        );
    }

    #[test]
    fn a_peer_that_holds_a_lower_version_is_rejected_unless_the_cluster_has_moved_on() {
        let check = |version_used, version_min, held| {
            let hello = Hello { version_min, version_max: 7, version_held: Some(held), ..hello() };
            let local = Introduction { version_used, ..introduction(6, 7) };
            local.check_outdated(&hello, NODE).map_err(|rejection| rejection.reason)
        };
        assert_eq!(
            check(5, 5, 5).unwrap_err(),
            "node 2 holds protocol version 5 with `cluster.protocol_version_max`, but node 1 needs \
             version 6 or later"
        );
        assert_eq!([check(1, 1, 6), check(6, 1, 5), check(1, 6, 5)], [Ok(()), Ok(()), Ok(())]);
    }

    #[test]
    fn an_introduction_must_match_the_certificate() {
        let negotiated = introduction(1, 1).negotiate(Hello { node: 3, ..hello() }, NODE);
        assert_eq!(cause(negotiated), Some(RefusalCause::AnotherNode));
    }

    #[test]
    fn a_node_is_rejected_only_if_it_belongs_to_another_cluster() {
        let in_cluster = |cluster| Introduction { cluster, ..introduction(1, 1) };
        let hello_from = |id: &[u8]| Hello { cluster_id: id.to_vec().into(), ..hello() };
        assert_eq!(cause(in_cluster(None).negotiate(hello_from(&[7; 16]), NODE)), None);
        assert_eq!(cause(in_cluster(Some([7; 16])).negotiate(hello_from(&[]), NODE)), None);
        assert_eq!(cause(in_cluster(Some([7; 16])).negotiate(hello_from(&[7; 16]), NODE)), None);
        assert_eq!(
            cause(in_cluster(Some([8; 16])).negotiate(hello_from(&[7; 16]), NODE)),
            Some(RefusalCause::AnotherCluster)
        );
        assert_eq!(
            cause(in_cluster(None).negotiate(hello_from(&[7; 15]), NODE)),
            Some(RefusalCause::MalformedHello)
        );
    }

    #[test]
    fn nodes_of_different_cells_reject_each_other() {
        let in_cell =
            |cell| Introduction { cell: CellId::new(cell).unwrap(), ..introduction(1, 1) };
        assert_eq!(cause(in_cell(0).negotiate(hello(), NODE)), None);
        assert_eq!(cause(in_cell(3).negotiate(Hello { cell: 3, ..hello() }, NODE)), None);
        let rejection = in_cell(3).negotiate(hello(), NODE).unwrap_err();
        assert_eq!(rejection.cause, RefusalCause::AnotherCell);
        assert_eq!(rejection.reason, "`cell.id` is 3 at node 1, but 0 at node 2");
    }

    const NODE: NodeId = NodeId(2);

    fn introduction(min: u32, max: u32) -> Introduction {
        Introduction {
            identity: PeerIdentity {
                node: NodeId(1),
                disk: DiskId(1),
                process: 11,
                versions: ProtocolVersions { min, max },
                version_held: None,
            },
            version_used: 1,
            cluster: None,
            generation: 0,
            cell: CellId::default(),
            software: "posthorn".into(),
        }
    }

    fn hello() -> Hello {
        Hello { version_min: 1, version_max: 1, node: 2, process: 22, disk: 2, ..Hello::default() }
    }

    fn cause(negotiated: Result<Negotiated, Rejection>) -> Option<RefusalCause> {
        negotiated.err().map(|rejection| rejection.cause)
    }
}
