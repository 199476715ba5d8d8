//! The *fabric*: QUIC connections between nodes, all on one UDP port per node.
//!
//! The fabric transports opaque bytes, and knows neither the connection directory nor Raft. It is
//! the only crate that uses quinn. It offers a node three kinds of traffic to another node, its
//! *peer*:
//!
//! * A *control call* is a request with a response, such as a heartbeat. An *upload* also has a
//!   long body.
//! * A *post* sends a *frame* (a message of opaque bytes) through a *lane*, which is a channel that
//!   keeps the order of its frames. The peer's response to a frame is called its *answer*.
//! * A stream relays the bytes of a client that has reconnected to this node, to the peer that
//!   still has the client's state.
//!
//! On the calling side, a *link* dials and owns one connection to a peer. On the called side, the
//! acceptor passes the streams of that connection to the node's services.
//!
//! ```text
//!            call, open_upload                             ControlService
//!   Fabric ---------------------> Link (control) =====> acceptor ----------->
//!      |      post                                                PostService
//!      +--------------> lanes --> Links (posts)  =====> InboundLanes ------->
//! ```
//!
//! Invariants:
//!
//! * The certificate identifies the peer. Both sides check it on each connection.
//! * Each peer has one connection for control calls and others for posts (see `width`), so that
//!   bulk traffic never delays a heartbeat. They also have separate sockets and threads (see
//!   `planes`).
//! * A call fails with `Unreachable` only if nothing was sent. A post fails with `NotSent` only if
//!   it will never be delivered.
//! * A lost connection alone never loses, duplicates or reorders posts (see `lane`).
//! * If the network path between two nodes breaks, their connections continue through a third node
//!   (see `socket`).
//! * The fabric reconnects by itself, but never repeats a call or a post without the caller's
//!   knowledge.

mod common;
mod connections;
mod control;
mod datagrams;
mod discovery;
#[doc(hidden)]
pub mod fuzz;
mod lane;
mod posts;
mod settings;
#[cfg(test)]
mod tests;
mod tls;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use posthorn_telemetry::{FabricMetrics, Purpose};
use posthorn_types::ids::{CellId, DiskId, NodeId};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::connections::accept::Acceptor;
use crate::connections::hello::are_different_clusters;
pub use crate::connections::hello::{
    ClusterId, NotVersions, PROTOCOL_VERSIONS, PeerIdentity, ProtocolVersions, Rejection,
};
pub use crate::connections::link::DialError;
use crate::connections::link::Link;
use crate::connections::round_trips;
use crate::connections::wire::CloseCode;
use crate::datagrams::endpoint::Endpoints;
use crate::discovery::anyone;
pub use crate::discovery::anyone::PeerAnswer;
pub use crate::tls::authority::Authority;
pub use crate::tls::dev_ca::{DevAuthority, DevAuthorityError, NodeCertificate};
use common::FabricCommon;
pub use control::{CallError, ControlService, Refusal, Upload, UploadCut, UploadReader};
pub use lane::{LANES, PostError, PostRefused};
use posts::{InboundLanes, Lanes};
pub use posts::{PeerStream, PostService, Reply};
pub use settings::{FabricLimits, FabricLimitsError, FabricSettings};
use tls::{RejectionSlot, TlsIdentity, TlsSetupError};
pub use tls::{TlsError, TlsFiles};

/// How long `close` waits until peers have been notified.
const CLOSING_MAX: Duration = Duration::from_secs(3);

/// Upper bound for the timeouts that callers set.
const DEADLINE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Identifies a peer and says where to reach it. A node that is replaced keeps its ID, but gets a
/// new data directory, and so counts as another peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub node: NodeId,
    /// The random ID of the peer's data directory.
    pub disk: DiskId,
    /// The peer's `host:port`. It is resolved at each dial. The address where the peer was last
    /// seen is dialed as well.
    pub address: Arc<str>,
}

/// A handle to the fabric. Clones share the same fabric, which runs until it is closed.
#[derive(Clone)]
pub struct Fabric {
    common: Arc<FabricCommon>,
    /// The address that the socket is bound to.
    local_address: SocketAddr,
    /// The QUIC endpoints. `None` once the fabric is closed. Then only running tasks still hold
    /// clones of them.
    endpoints: Arc<Mutex<Option<Endpoints>>>,
    /// The links and lanes to each peer, for at most `peers_max` peers. When the map is full, the
    /// peers that have neither a connection nor pending posts are removed.
    peers: Arc<RwLock<BTreeMap<(NodeId, DiskId), Arc<PeerTasks>>>>,
}

/// Handles to the tasks that carry this node's traffic to one peer.
struct PeerTasks {
    /// The link for control calls.
    control: Link,
    /// The link for relayed clients.
    clients: Link,
    /// The lanes for posts, which have links of their own.
    lanes: Lanes,
}

/// Why the fabric cannot start.
#[derive(Debug, thiserror::Error)]
pub enum FabricError {
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("limits: {0}")]
    Limits(#[from] FabricLimitsError),
    #[error("cannot listen on {listen}: {error}")]
    Listen { listen: SocketAddr, error: io::Error },
    #[error("cannot read random numbers from the system: {0}")]
    Random(getrandom::Error),
    #[error("cannot set up TLS: {0}")]
    Setup(String),
}

/// Selects the run and the lane that a post goes to.
#[derive(Debug, Clone, Copy)]
pub struct Destination {
    /// The number of the peer's run. Each later run has a higher number.
    pub incarnation: u32,
    /// Posts with the same key arrive in order.
    pub order_key: u64,
}

impl Fabric {
    /// Binds the socket and reads the certificate files. Incoming connections are accepted once
    /// `serve` is called. Must be called inside a Tokio runtime.
    pub fn bind(settings: FabricSettings, metrics: FabricMetrics) -> Result<Fabric, FabricError> {
        settings.check()?;
        let tls_identity = TlsIdentity::load(&settings.files, &settings.cluster, settings.node)?;
        let crypto = tls_identity.server_config(RejectionSlot::default())?;
        let reset_seed = tls_identity.reset_seed;
        let common =
            Arc::new(FabricCommon::new(settings, metrics, getrandom::u64()?, tls_identity));
        let listen = common.settings.listen;

        let listen_error = |error| FabricError::Listen { listen, error };
        let endpoints = Endpoints::bind(&common, crypto, &reset_seed).map_err(listen_error)?;
        let local = endpoints.control.local_addr().map_err(listen_error)?;
        let endpoints = Arc::new(Mutex::new(Some(endpoints)));
        Ok(Fabric { common, local_address: local, endpoints, peers: Arc::default() })
    }

    /// Starts accepting connections. Call it once. Does nothing if the fabric is closed.
    pub fn serve(
        &self,
        control: Arc<dyn ControlService>,
        posts: Arc<dyn PostService>,
    ) -> Result<(), FabricError> {
        let Some(endpoints) = self.endpoints.lock().clone() else { return Ok(()) };
        let inbound_lanes = InboundLanes::new(&self.common, posts.clone(), getrandom::u64()?);
        let acceptor = Arc::new(Acceptor::new(&self.common, control, posts, inbound_lanes));
        for (plane, endpoint) in endpoints.into_all() {
            self.common.tasks.spawn(plane, acceptor.clone().run(plane, endpoint));
        }
        Ok(())
    }

    pub fn local_address(&self) -> SocketAddr {
        self.local_address
    }

    /// Returns the number of lanes to each peer. To reach every lane, use each order key from 0 up
    /// to, but excluding, this number.
    pub fn lanes(&self) -> usize {
        self.common.width.lanes
    }

    /// Returns the identity that this node presents to peers.
    pub fn identity(&self) -> PeerIdentity {
        self.common.identity()
    }

    /// Sets the ID of the data directory that this process holds. Call it once, before `serve` and
    /// before the first call to a peer.
    pub fn set_disk(&self, disk: DiskId) {
        let is_first = self.common.disk.set(disk).is_ok();
        debug_assert!(is_first, "a process holds one data directory");
    }

    /// Returns the addresses at which this process has seen a node.
    pub fn met_at(&self, node: NodeId) -> Vec<SocketAddr> {
        self.common.contacts.addresses(node..=node)
    }

    /// Returns the addresses at which this process has seen any node.
    pub fn all_met_at(&self) -> Vec<SocketAddr> {
        self.common.contacts.addresses(NodeId(0)..=NodeId(u32::MAX))
    }

    /// Returns the protocol versions that a peer accepts for the cluster, according to its latest
    /// connection with this process, whichever side has dialed.
    pub fn versions_of(&self, node: NodeId, disk: DiskId) -> Option<ProtocolVersions> {
        self.common.contacts.versions(node, disk)
    }

    /// From now on, accepts only peers that belong to this cluster or to none yet. Closes
    /// connections to nodes that are known to belong to another cluster.
    pub fn set_cluster_id(&self, id: ClusterId) {
        self.common.routes.set_cluster(&id);
        let before = self.common.cluster.send_replace(Some(id));
        debug_assert!(
            !are_different_clusters(before, Some(id)),
            "a node does not change its cluster"
        );
    }

    /// Returns the ID of this node's cluster, or `None` while it belongs to none.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        *self.common.cluster.borrow()
    }

    /// Returns the release of this process, as sent to peers.
    pub fn software(&self) -> &str {
        &self.common.settings.software
    }

    /// Returns the ID of this node's *cell* (one of several linked clusters). All peers belong to
    /// the same cell.
    pub fn cell(&self) -> CellId {
        self.common.settings.cell
    }

    /// Records that the cluster uses this protocol version, unless a later one is already recorded.
    /// Peers that do not support the version are rejected from now on.
    pub fn use_version(&self, version: u32) {
        self.common.version.send_if_modified(|used| {
            let is_later = version > *used;
            *used = version.max(*used);
            is_later
        });
    }

    /// Watches the nodes that were rejected, or rejected us, because of an incompatible protocol
    /// version or another cluster ID.
    pub fn watch_refusals(&self) -> watch::Receiver<BTreeMap<NodeId, Rejection>> {
        self.common.incompatible.subscribe()
    }

    /// Returns all files that the node's certificate, key, authorities and revocation lists are
    /// read from.
    pub fn certificate_files(&self) -> Vec<PathBuf> {
        let TlsFiles { ca_file, cert_file, key_file, crl_file } = &self.common.settings.files;
        [ca_file, cert_file, key_file].into_iter().chain(crl_file).cloned().collect()
    }

    /// Returns when the first certificate expires, authorities included, in seconds since 1970.
    /// Returns `None` if no certificate ever expires.
    pub fn certificates_expire_at_s(&self) -> Option<u64> {
        self.common.tls_identity().expires_at_s
    }

    /// Reads the certificate files again, for new connections. Existing connections stay open
    /// unless the peer's certificate has been revoked. If a file is invalid, the previous
    /// certificates stay in use. Reads files, so it may block for a moment.
    pub fn reload(&self) -> Result<(), TlsError> {
        let FabricSettings { files, cluster, node, .. } = &self.common.settings;
        let tls_identity = TlsIdentity::load(files, cluster, *node)?;
        self.common.tls_identity.send_replace(Arc::new(tls_identity));
        Ok(())
    }

    /// Returns the time to add to a short timeout, to allow for the round trips to a node.
    pub fn allowance(&self, node: NodeId) -> Duration {
        self.common.round_trips.allowance(node)
    }

    /// Calls a peer, and waits for the response for at most `time_max`. A short timeout is extended
    /// by [`Fabric::allowance`]. `method` tells the peer's [`ControlService`] which operation to
    /// perform.
    pub async fn call(
        &self,
        peer: &Peer,
        method: u8,
        request: Bytes,
        time_max: Duration,
    ) -> Result<Bytes, CallError> {
        let time_max = if time_max < round_trips::ALLOWANCE_MAX {
            time_max + self.allowance(peer.node)
        } else {
            time_max
        };
        let deadline = deadline_after(time_max);
        let tasks = self.get_or_start_tasks(peer)?;
        let request = (method, request);
        control::call(&self.common, &tasks.control, &peer.address, request, deadline).await
    }

    /// Calls every node of this cluster that a name (`host:port`) resolves to, except this node.
    /// Returns the responses that arrived within `time_max`.
    pub async fn ask_all_at(
        &self,
        name: &str,
        method: u8,
        request: Bytes,
        time_max: Duration,
    ) -> Result<Vec<PeerAnswer>, DialError> {
        let Some(endpoints) = self.endpoints.lock().clone() else { return Err(DialError::Closed) };
        anyone::call_all(
            &self.common,
            &endpoints.control,
            name,
            (method, request),
            deadline_after(time_max),
        )
        .await
    }

    /// Begins a call whose body is sent in pieces. `time_max` limits each step, including this one.
    pub async fn open_upload(
        &self,
        peer: &Peer,
        method: u8,
        header: Bytes,
        time_max: Duration,
    ) -> Result<Upload, CallError> {
        let tasks = self.get_or_start_tasks(peer)?;
        let request = (method, header);
        control::open_upload(&self.common, &tasks.control, &peer.address, request, time_max).await
    }

    /// Posts a frame. Frames with the same order key reach the peer's service in the order of these
    /// calls. The peer's fabric responds to an empty frame itself.
    ///
    /// Never waits. The frame's deadline is `time_max` from now. `reply` gets exactly one result,
    /// at most a few milliseconds after the deadline. While the peer is unreachable, frames wait in
    /// its lanes until their deadlines. The first frame for a later run of the peer makes the lane
    /// fail its pending frames for earlier runs.
    pub fn post(
        &self,
        peer: &Peer,
        destination: Destination,
        frame: Bytes,
        reply: impl FnOnce(Result<Bytes, PostError>) + Send + 'static,
        time_max: Duration,
    ) {
        let bytes = frame.len();
        if bytes > self.common.settings.limits.frame_bytes_max {
            reply(Err(PostRefused::TooLarge(bytes).into()));
            return;
        }
        let tasks = match self.get_or_start_tasks(peer) {
            Ok(tasks) => tasks,
            Err(error) => {
                let rejection = match error {
                    DialError::TooManyPeers => PostRefused::TooManyPeers,
                    _ => PostRefused::Closed,
                };
                reply(Err(rejection.into()));
                return;
            }
        };

        let posted = tasks.lanes.post(
            &peer.address,
            destination,
            frame,
            Box::new(reply),
            deadline_after(time_max),
        );
        if let Err((rejection, reply)) = posted {
            if rejection == PostRefused::LaneFull {
                self.common.metrics.lanes_full.increment(1);
            }
            reply(Err(rejection.into()));
        }
    }

    /// Opens a stream to a peer, for the bytes of a client whose connection the peer owns.
    pub async fn open_client(
        &self,
        peer: &Peer,
        time_max: Duration,
    ) -> Result<PeerStream, DialError> {
        let tasks = self.get_or_start_tasks(peer)?;
        let deadline = deadline_after(time_max);
        let established = tasks.clients.connection(&peer.address, deadline).await?;
        match timeout_at(deadline, established.connection.open_bi()).await {
            Ok(Ok((send, recv))) => Ok(tokio::io::join(recv, send)),
            Ok(Err(error)) => Err(DialError::Lost(error.to_string())),
            Err(_) => Err(DialError::Deadline),
        }
    }

    /// Gives up the run `incarnation` of a node. The queued posts to that run fail at once. Those
    /// that were sent fail unless the node still responds. Later posts are sent as usual.
    pub fn give_up(&self, node: NodeId, disk: DiskId, incarnation: u32) {
        if let Some(tasks) = self.peers.read().get(&(node, disk)) {
            tasks.lanes.give_up(incarnation);
        }
    }

    /// Drops all connections with a node, in both directions. They are dialed again when needed,
    /// and lanes resume.
    pub fn drop_connections(&self, node: NodeId) {
        // Sending fails only if there is no connection to drop.
        let _ = self.common.drop_requests.send(node);
    }

    /// Returns once no peer has a lane to this node any more: each peer has either given up this
    /// node ([`Fabric::give_up`]) or is gone. Until then, the existing lanes are still served.
    pub async fn given_up(&self) {
        self.common.lanes_served.close();
        self.common.lanes_served.wait().await;
    }

    /// Closes all connections and the socket, and ends all tasks. Pending posts get their result
    /// before this returns.
    pub async fn close(&self) {
        let endpoints = self.endpoints.lock().take();
        // Cancel before removing the peers, so that no task for a peer starts afterwards.
        self.common.closing.cancel();
        // The tasks of the lanes end once no sender is left.
        self.peers.write().clear();
        for (_, endpoint) in endpoints.into_iter().flat_map(Endpoints::into_all) {
            endpoint.close(CloseCode::Done.into(), b"closed");
        }

        self.common.tasks.running.close();
        if timeout(CLOSING_MAX, self.common.tasks.running.wait()).await.is_err() {
            tracing::warn!(
                tasks = self.common.tasks.running.len(),
                "some tasks of the fabric did not end in time"
            );
        }
    }

    /// Returns the tasks for a peer, and starts them on first use.
    fn get_or_start_tasks(&self, peer: &Peer) -> Result<Arc<PeerTasks>, DialError> {
        let key = (peer.node, peer.disk);
        if let Some(tasks) = self.peers.read().get(&key) {
            return Ok(tasks.clone());
        }

        let Some(endpoints) = self.endpoints.lock().clone() else { return Err(DialError::Closed) };
        let mut peers = self.peers.write();
        // Another thread may have started the tasks since the read lock was released.
        if let Some(tasks) = peers.get(&key) {
            return Ok(tasks.clone());
        }
        if self.common.closing.is_cancelled() {
            return Err(DialError::Closed);
        }

        // Make space by dropping the peers that are not in use.
        if peers.len() >= self.common.settings.limits.peers_max {
            peers.retain(|_, tasks| !tasks.is_idle());
        }
        if peers.len() >= self.common.settings.limits.peers_max {
            return Err(DialError::TooManyPeers);
        }

        // `number` distinguishes the links that have the same purpose. Only posts have several.
        let link = |purpose, number| Link::start(&self.common, &endpoints, peer, purpose, number);
        let control = link(Purpose::Control, 0);
        let clients = link(Purpose::Clients, 0);
        let posts = (0..self.common.width.shards).map(|number| link(Purpose::Posts, number));
        let lanes = Lanes::new(&self.common, posts.collect(), peer);
        let tasks = Arc::new(PeerTasks { control, clients, lanes });
        peers.insert(key, tasks.clone());
        Ok(tasks)
    }
}

impl PeerTasks {
    /// Whether the peer has neither a connection nor pending posts.
    fn is_idle(&self) -> bool {
        !self.control.is_up() && !self.clients.is_up() && self.lanes.are_empty()
    }
}

/// Converts a timeout into a point in time, at most [`DEADLINE_MAX`] from now.
fn deadline_after(time_max: Duration) -> Instant {
    Instant::now() + time_max.min(DEADLINE_MAX)
}

impl From<getrandom::Error> for FabricError {
    fn from(error: getrandom::Error) -> FabricError {
        FabricError::Random(error)
    }
}

impl From<TlsSetupError> for FabricError {
    fn from(error: TlsSetupError) -> FabricError {
        FabricError::Setup(error.to_string())
    }
}
