//! Decides whether a node may serve its cluster, given the cluster's protocol version and the
//! releases of the other nodes.
//!
//! A directory begins at version 1, and a stored one may have any version. Both can be below the
//! lowest version that this release supports.
//!
//! Invariants:
//!
//! * No run joins below the lowest supported version. So no code checks for its features.
//! * No run joins while a node serves that this one cannot connect to because of its release.
//! * The leader raises a low version without the members that are down. But a raise cannot be
//!   undone, so the leader refuses while a member is known to run with the low version.
//!
//! Checked by `a_run_joins_only_from_the_lowest_supported_version_on`,
//! `a_run_does_not_join_beside_a_node_that_it_cannot_connect_to` and
//! `a_stored_version_is_not_raised_while_a_member_runs_an_older_release`.

use posthorn_types::ids::NodeId;

use crate::directory::Directory;

/// The release of another node, as far as this node knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerRelease {
    /// The nodes have not connected. The other node is probably down.
    Unknown,
    /// The nodes have connected, and the other one has offered no version below `version_min`.
    Connected { version_min: u32 },
    /// The nodes cannot connect because of their protocol versions.
    Incompatible,
}

/// Why a node must stop instead of serving its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VersionRefusal {
    /// The cluster uses this version, which is too low, and nodes of an older release run it.
    LowVersion(u32),
    /// This running node is [`PeerRelease::Incompatible`].
    IncompatibleNode(NodeId),
}

/// The next step of a node that wants to begin a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinStep {
    Join,
    /// Try again later: the cluster is new, and its leader has yet to raise the version.
    AwaitRaise,
}

/// Decides whether a run may join. `directory` must have everything that was committed when the
/// leader last responded to this node, and `peers` are the other nodes that have a current run.
pub fn check_join(
    directory: &Directory,
    version_min: u32,
    peers: &[(NodeId, PeerRelease)],
) -> Result<JoinStep, VersionRefusal> {
    check_compatible(peers)?;
    if directory.version() >= version_min {
        return Ok(JoinStep::Join);
    }
    // A leader of this release has raised the version before it responded. An older leader raises
    // it only in a new cluster, or after this node has joined.
    if directory.has_had_runs() {
        return Err(VersionRefusal::LowVersion(directory.version()));
    }
    Ok(JoinStep::AwaitRaise)
}

/// Decides whether the leader may raise a lower version to `version_min`. `members` are the other
/// members of the cluster.
pub fn check_raise_to_min(
    directory: &Directory,
    version_min: u32,
    members: &[(NodeId, PeerRelease)],
) -> Result<(), VersionRefusal> {
    check_compatible(members)?;
    let has_older_member = members.iter().any(|(_, release)| {
        matches!(release, PeerRelease::Connected { version_min: offered } if *offered < version_min)
    });
    // In a new cluster, no node has served at the low version, and no data depends on it.
    if has_older_member && directory.has_had_runs() {
        return Err(VersionRefusal::LowVersion(directory.version()));
    }
    Ok(())
}

fn check_compatible(peers: &[(NodeId, PeerRelease)]) -> Result<(), VersionRefusal> {
    match peers.iter().find(|(_, release)| *release == PeerRelease::Incompatible) {
        Some((node, _)) => Err(VersionRefusal::IncompatibleNode(*node)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use PeerRelease::{Connected, Incompatible, Unknown};
    use VersionRefusal::{IncompatibleNode, LowVersion};
    use posthorn_types::ids::{DiskId, NodeRun};

    use super::*;
    use crate::directory::DirectoryCommand;

    const CURRENT: PeerRelease = Connected { version_min: 6 };
    const OLDER: PeerRelease = Connected { version_min: 5 };

    #[test]
    fn a_run_joins_only_from_the_lowest_supported_version_on() {
        assert_eq!(check_join(&Directory::default(), 6, &[]), Ok(JoinStep::AwaitRaise));
        assert_eq!(check_join(&used_at(5), 6, &peers([OLDER, Unknown])), Err(LowVersion(5)));
        for version in [6, 7] {
            assert_eq!(
                check_join(&used_at(version), 6, &peers([OLDER, Unknown])),
                Ok(JoinStep::Join)
            );
        }
    }

    #[test]
    fn a_run_does_not_join_beside_a_node_that_it_cannot_connect_to() {
        let step = check_join(&used_at(6), 6, &peers([CURRENT, Incompatible]));
        assert_eq!(step, Err(IncompatibleNode(NodeId(2))));
    }

    #[test]
    fn a_stored_version_is_raised_without_the_members_that_are_down() {
        for version in 1..6 {
            assert_eq!(
                check_raise_to_min(&used_at(version), 6, &peers([CURRENT, Unknown])),
                Ok(())
            );
        }
    }

    #[test]
    fn a_stored_version_is_not_raised_while_a_member_runs_an_older_release() {
        let check = |releases| check_raise_to_min(&used_at(5), 6, &peers(releases));
        assert_eq!(check([OLDER, Unknown]), Err(LowVersion(5)));
        assert_eq!(check([CURRENT, Incompatible]), Err(IncompatibleNode(NodeId(2))));
    }

    #[test]
    fn a_new_cluster_is_raised_beside_an_older_release_if_that_is_compatible() {
        let check = |releases| check_raise_to_min(&Directory::default(), 6, &peers(releases));
        assert_eq!(check([OLDER, Unknown]), Ok(()));
        assert_eq!(check([Incompatible, OLDER]), Err(IncompatibleNode(NodeId(1))));
    }

    /// Returns a directory that a run has joined at this version.
    fn used_at(version: u32) -> Directory {
        let mut directory = Directory::default();
        directory.apply(&DirectoryCommand::Raise { version });
        directory.apply(&DirectoryCommand::Join {
            run: NodeRun { node: NodeId(1), incarnation: 1 },
            disk: DiskId(1),
            fabric_address: "node".into(),
        });
        directory
    }

    fn peers([first, second]: [PeerRelease; 2]) -> [(NodeId, PeerRelease); 2] {
        [(NodeId(1), first), (NodeId(2), second)]
    }
}
