//! Remembers the address at which each other node (a *peer*) was last seen.
//!
//! A peer advertises an address, which may be a DNS name. DNS records may be cached and out of
//! date. A peer that has connected has proved its identity by its certificate, so the address of
//! that connection is more reliable. Still, it is only a candidate: this node dials it first, dials
//! the advertised address a moment later, and checks the certificate again.
//!
//! A peer is identified by its node ID and its [`DiskId`], the random ID of its data directory. A
//! node that is replaced keeps its node ID, but gets a new data directory. So the old and the new
//! node share neither connections nor addresses.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;

use parking_lot::Mutex;
use posthorn_types::ids::{DiskId, NodeId};
use tokio::sync::watch;

use crate::connections::hello::{PeerIdentity, ProtocolVersions};

/// At this number of contacts, those without a watcher (a task that dials the peer) are dropped.
const CONTACTS_MAX: usize = 4096;

/// The process of a peer that has most recently connected, and its address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Contact {
    /// The random ID of the peer's process.
    pub(crate) process: u64,
    pub(crate) address: SocketAddr,
    /// The protocol versions that the process accepts for the cluster.
    versions: ProtocolVersions,
}

/// The last contact with each peer. It is `None` if the peer is watched, but has not been seen yet.
#[derive(Default)]
pub(crate) struct Contacts(Mutex<BTreeMap<(NodeId, DiskId), watch::Sender<Option<Contact>>>>);

impl Contacts {
    /// Records the address of a peer that has introduced itself on a new connection. Notifies the
    /// watchers if the contact has changed.
    pub(crate) fn on_met(&self, peer: &PeerIdentity, address: SocketAddr) {
        let versions = peer.accepted_versions();
        let contact = Some(Contact { process: peer.process, address, versions });
        let mut contacts = self.0.lock();
        if contacts.len() >= CONTACTS_MAX {
            contacts.retain(|_, contact| contact.receiver_count() > 0);
        }
        let entry = contacts.entry((peer.node, peer.disk)).or_default();
        entry.send_if_modified(|stored| {
            let has_changed = *stored != contact;
            *stored = contact;
            has_changed
        });
    }

    /// Watches the contact with a peer. The receiver is notified when another process of the peer
    /// is seen, or the same process at another address.
    pub(crate) fn watch(&self, node: NodeId, disk: DiskId) -> watch::Receiver<Option<Contact>> {
        self.0.lock().entry((node, disk)).or_default().subscribe()
    }

    /// Returns the protocol versions that a peer has accepted in its last introduction.
    pub(crate) fn versions(&self, node: NodeId, disk: DiskId) -> Option<ProtocolVersions> {
        self.0.lock().get(&(node, disk))?.borrow().map(|contact| contact.versions)
    }

    /// Returns all addresses at which these nodes were seen, for any data directory.
    pub(crate) fn addresses(&self, nodes: RangeInclusive<NodeId>) -> Vec<SocketAddr> {
        let contacts = self.0.lock();
        let seen = contacts.range((*nodes.start(), DiskId(0))..=(*nodes.end(), DiskId(u64::MAX)));
        seen.filter_map(|(_, entry)| entry.borrow().map(|contact| contact.address)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PROTOCOL_VERSIONS;

    #[test]
    fn unwatched_contacts_are_dropped_at_the_limit() {
        let contacts = Contacts::default();
        let watched = contacts.watch(NodeId(1), DiskId(0));
        for disk in 0..2 * CONTACTS_MAX as u64 {
            let (node, disk) = (NodeId(1), DiskId(disk));
            let versions = PROTOCOL_VERSIONS;
            let peer = PeerIdentity { node, disk, process: 7, versions, version_held: None };
            contacts.on_met(&peer, ([127, 0, 0, 1], 7946).into());
        }
        assert!(contacts.0.lock().len() <= CONTACTS_MAX);
        assert!(watched.borrow().is_some_and(|contact| contact.process == 7));
    }
}
