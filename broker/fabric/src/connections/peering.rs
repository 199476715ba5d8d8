//! The parts of a connection that are the same for the dialer and the acceptor: the *introduction*,
//! in which they exchange their identities after the TLS handshake, and the reasons to close the
//! connection.

use std::sync::Arc;

use posthorn_proto::cluster::v1::Hello;
use posthorn_telemetry::RefusalCause;
use posthorn_types::ids::NodeId;
use quinn::{Connection, ConnectionError, ReadExactError, WriteError};
use rustls::pki_types::CertificateDer;
use tokio::sync::{broadcast, watch};

use super::hello::{
    ClusterId, Introduction, Negotiated, PeerIdentity, Rejection, are_different_clusters,
};
use super::wire::{CloseCode, MessageError, read_message, write_message};
use crate::common::FabricCommon;
use crate::tls::{TlsIdentity, peer_chain};

/// A connection whose introduction succeeded.
#[derive(Debug, Clone)]
pub(crate) struct Established {
    pub(crate) connection: Connection,
    pub(crate) peer: PeerIdentity,
    /// The cluster that the peer reported in its introduction.
    cluster: Option<ClusterId>,
}

/// Why an introduction failed.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum IntroductionError {
    /// We rejected the peer, and sent it the reason.
    #[error("rejected: {0}")]
    Rejected(#[from] Rejection),
    /// The introduction could not be sent or received.
    #[error("{0}")]
    Lost(#[from] MessageError),
}

/// Watches for reasons to close a connection from our side.
pub(crate) struct CloseWatcher {
    peer: PeerIdentity,
    /// The peer's cluster ID.
    peer_cluster: Option<ClusterId>,
    /// This node's cluster ID.
    local_cluster: watch::Receiver<Option<ClusterId>>,
    /// The protocol version that the cluster uses. It may rise above the highest that the peer
    /// supports.
    version: watch::Receiver<u32>,
    /// The nodes whose connections must be dropped.
    dropped: broadcast::Receiver<NodeId>,
    /// This node's certificates, with the revocation lists.
    tls_identity: watch::Receiver<Arc<TlsIdentity>>,
    /// The peer's certificate chain.
    chain: Vec<CertificateDer<'static>>,
}

impl Established {
    /// Records that the peer is compatible and where it was seen, and wraps its connection.
    fn new(common: &FabricCommon, connection: Connection, agreed: Negotiated) -> Established {
        let Negotiated { version, peer, cluster, software } = agreed;
        common.incompatible.on_established(peer.node);
        common.contacts.on_met(&peer, connection.remote_address());
        // Track the address, so that datagrams for it can go through a third node if the direct
        // link is broken.
        common.routes.add(connection.remote_address());
        tracing::debug!(node = %peer.node, version, software, "peer introduced itself");
        Established { connection, peer, cluster }
    }
}

/// Exchanges introductions on a connection that we have dialed. The dialer sends its introduction
/// first. `node` is the node that the peer's certificate names.
pub(crate) async fn introduce_as_dialer(
    common: &FabricCommon,
    connection: Connection,
    node: NodeId,
) -> Result<Established, IntroductionError> {
    let introduction = common.introduction();
    let (mut send, mut recv) = connection.open_bi().await.map_err(MessageError::from)?;
    write_message(&mut send, &introduction.to_hello()).await?;
    let hello: Hello = read_message(&mut recv).await?;
    let agreed = negotiate(common, &connection, &introduction, hello, node)?;
    Ok(Established::new(common, connection, agreed))
}

/// Exchanges introductions on a connection that we have accepted. Ours is sent only if we accept
/// the peer's. `node` is the node that the peer's certificate names.
pub(crate) async fn introduce_as_acceptor(
    common: &FabricCommon,
    connection: Connection,
    node: NodeId,
) -> Result<Established, IntroductionError> {
    let (mut send, mut recv) = connection.accept_bi().await.map_err(MessageError::from)?;
    let hello: Hello = match read_message(&mut recv).await {
        Ok(hello) => hello,
        Err(error @ (MessageError::TooLong(_) | MessageError::Malformed(_))) => {
            let cause = RefusalCause::MalformedHello;
            let rejection = Rejection { cause, reason: error.to_string() };
            return Err(reject(common, &connection, node, rejection, CloseCode::Rejected).into());
        }
        Err(error @ (MessageError::Lost(_) | MessageError::Unwritten(_))) => {
            return Err(error.into());
        }
    };

    let introduction = common.introduction();
    let agreed = negotiate(common, &connection, &introduction, hello, node)?;
    write_message(&mut send, &introduction.to_hello()).await?;
    Ok(Established::new(common, connection, agreed))
}

impl CloseWatcher {
    pub(crate) fn new(common: &FabricCommon, established: &Established) -> CloseWatcher {
        CloseWatcher {
            peer: established.peer.clone(),
            peer_cluster: established.cluster,
            local_cluster: common.cluster.subscribe(),
            version: common.version.subscribe(),
            dropped: common.drop_requests.subscribe(),
            tls_identity: common.tls_identity.subscribe(),
            chain: peer_chain(&established.connection).unwrap_or_default(),
        }
    }

    /// Waits until there is a reason for us to close the connection, and returns the code to close
    /// it with. Cancel safe.
    pub(crate) async fn wait_for_reason(&mut self) -> CloseCode {
        loop {
            if are_different_clusters(*self.local_cluster.borrow_and_update(), self.peer_cluster) {
                return CloseCode::RejectedCluster;
            }
            if *self.version.borrow_and_update() > self.peer.versions.max {
                return CloseCode::RejectedVersion;
            }
            if self.tls_identity.borrow_and_update().is_revoked(&self.chain) {
                tracing::warn!(node = %self.peer.node, "disconnecting a peer: its certificate was revoked");
                return CloseCode::Rejected;
            }

            // Check again when a value changes. A closed channel means that the fabric is gone.
            tokio::select! {
                changed = self.tls_identity.changed() => if changed.is_err() { return CloseCode::Done },
                changed = self.local_cluster.changed() => if changed.is_err() { return CloseCode::Done },
                changed = self.version.changed() => if changed.is_err() { return CloseCode::Done },
                dropped = self.dropped.recv() => match dropped {
                    Ok(node) if node != self.peer.node => {}
                    // After a lag, one of the missed requests may have been for this peer.
                    Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => {
                        return CloseCode::Dropped;
                    }
                    Err(broadcast::error::RecvError::Closed) => return CloseCode::Done,
                },
            }
        }
    }
}

/// Checks the introduction of a peer against ours, and closes the connection if it is rejected.
fn negotiate(
    common: &FabricCommon,
    connection: &Connection,
    introduction: &Introduction,
    hello: Hello,
    node: NodeId,
) -> Result<Negotiated, Rejection> {
    // `RejectedVersion` could make an outdated peer exit. But it may be serving its cluster, and it
    // is this node that must give way.
    if let Err(rejection) = introduction.check_outdated(&hello, node) {
        return Err(reject(common, connection, node, rejection, CloseCode::Rejected));
    }
    introduction.negotiate(hello, node).map_err(|rejection| {
        let code = match rejection.cause {
            RefusalCause::Version => CloseCode::RejectedVersion,
            RefusalCause::AnotherCluster => CloseCode::RejectedCluster,
            _ => CloseCode::Rejected,
        };
        reject(common, connection, node, rejection, code)
    })
}

/// Records a rejection, and closes the connection with `code` and the reason. Returns the
/// rejection.
fn reject(
    common: &FabricCommon,
    connection: &Connection,
    node: NodeId,
    rejection: Rejection,
    code: CloseCode,
) -> Rejection {
    common.incompatible.on_rejected(node, &rejection);
    connection.close(code.into(), rejection.reason.as_bytes());
    rejection
}

impl IntroductionError {
    /// The error that ended the connection, if that is why the introduction failed.
    pub(crate) fn connection_error(&self) -> Option<&ConnectionError> {
        match self {
            IntroductionError::Lost(
                MessageError::Lost(ReadExactError::ReadError(quinn::ReadError::ConnectionLost(
                    error,
                )))
                | MessageError::Unwritten(WriteError::ConnectionLost(error)),
            ) => Some(error),
            IntroductionError::Lost(_) | IntroductionError::Rejected(_) => None,
        }
    }
}
