//! The state that all tasks of a *fabric* share. The fabric is a node's set of QUIC connections to
//! the other nodes, its *peers*.
//!
//! It carries *control calls*, such as those of Raft, and *posts*, the requests that deliver
//! messages. A value in a `watch` channel here is only ever replaced as a whole.

use std::sync::{Arc, OnceLock};

use posthorn_base::batch::Batches;
use posthorn_telemetry::FabricMetrics;
use posthorn_types::ids::{DiskId, NodeId};
use tokio::runtime::Handle;
use tokio::sync::{broadcast, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::settings::FabricSettings;
use super::tls::TlsIdentity;
use crate::connections::hello::{ClusterId, Introduction, PeerIdentity};
use crate::connections::idle_links::OpenLinks;
use crate::connections::incompatible::IncompatibleNodes;
use crate::connections::round_trips::RoundTrips;
use crate::datagrams::planes::Plane;
use crate::datagrams::socket::DatagramRoutes;
use crate::datagrams::width::Width;
use crate::discovery::contacts::Contacts;

/// The capacity of the queue of requests to drop connections. If a connection's task falls further
/// behind, it may have missed a request for its own peer, so it closes the connection.
const DROP_REQUESTS_MAX: usize = 64;

/// The settings and the state that all tasks of a fabric share.
pub(super) struct FabricCommon {
    pub(super) settings: FabricSettings,
    /// The number of sockets and *lanes* (ordered channels to a peer) that this node uses for
    /// posts.
    pub(super) width: Width,
    /// A random ID of this process, by which peers notice a restart.
    pub(super) process_id: u64,
    /// The ID of the data directory that this process holds. Set once the directory is open.
    pub(super) disk: OnceLock<DiskId>,
    /// The addresses at which peers were last seen.
    pub(super) contacts: Contacts,
    /// The state that the sockets share for sending datagrams through a third node.
    pub(super) routes: Arc<DatagramRoutes>,
    /// Measures the round-trip time to each peer.
    pub(super) round_trips: RoundTrips,
    /// The connections that this node has dialed, to decide which unused ones to close.
    pub(super) open_links: OpenLinks,
    /// The node's certificates, which a reload replaces.
    pub(super) tls_identity: watch::Sender<Arc<TlsIdentity>>,
    /// The ID of the cluster, once the node belongs to one.
    pub(super) cluster: watch::Sender<Option<ClusterId>>,
    /// The protocol version that the cluster uses, or 0 until it is known.
    pub(super) version: watch::Sender<u32>,
    /// The peers that are incompatible with this node.
    pub(super) incompatible: IncompatibleNodes,
    pub(super) metrics: FabricMetrics,
    /// Broadcasts the nodes whose connections must be dropped.
    pub(super) drop_requests: broadcast::Sender<NodeId>,
    /// Cancelled when the fabric closes.
    pub(super) closing: CancellationToken,
    pub(super) tasks: TaskSpawner,
    /// Holds a token for each lane on which a peer currently has a stream to this node.
    /// `Fabric::given_up` waits until there are none.
    pub(super) lanes_served: TaskTracker,
}

/// Spawns the tasks of a fabric.
#[derive(Clone)]
pub(super) struct TaskSpawner {
    /// Tracks all tasks, so that closing the fabric can wait for them.
    pub(super) running: TaskTracker,
    /// The runtime for control calls and their connections.
    pub(super) control_plane: Handle,
    /// The runtime for posts and relayed clients.
    workers: Batches,
}

impl TaskSpawner {
    /// Spawns a task on the runtime of its *plane*: the control plane for control calls, or the
    /// workers for data.
    #[track_caller]
    pub(super) fn spawn(&self, plane: Plane, task: impl Future<Output = ()> + Send + 'static) {
        match plane {
            Plane::Control => drop(self.running.spawn_on(task, &self.control_plane)),
            Plane::Data => self.workers.spawn(self.running.track_future(task)),
        }
    }
}

impl FabricCommon {
    /// Creates the shared state. Must be called inside the Tokio runtime that will handle posts.
    /// `process` is the random ID of this process.
    pub(super) fn new(
        settings: FabricSettings,
        metrics: FabricMetrics,
        process: u64,
        tls_identity: TlsIdentity,
    ) -> FabricCommon {
        let control_plane = settings.control_plane.clone().unwrap_or_else(Handle::current);
        FabricCommon {
            width: Width::for_workers(settings.workers),
            settings,
            process_id: process,
            disk: OnceLock::new(),
            contacts: Contacts::default(),
            routes: Arc::default(),
            round_trips: RoundTrips::default(),
            open_links: OpenLinks::default(),
            tls_identity: watch::Sender::new(Arc::new(tls_identity)),
            cluster: watch::Sender::new(None),
            version: watch::Sender::new(0),
            incompatible: IncompatibleNodes::default(),
            metrics,
            drop_requests: broadcast::Sender::new(DROP_REQUESTS_MAX),
            closing: CancellationToken::new(),
            tasks: TaskSpawner {
                running: TaskTracker::new(),
                control_plane,
                workers: Batches::current(),
            },
            lanes_served: TaskTracker::new(),
        }
    }

    /// Returns the node's current certificates.
    pub(super) fn tls_identity(&self) -> Arc<TlsIdentity> {
        self.tls_identity.borrow().clone()
    }

    /// Returns the identity of this process. Its disk is 0 until the data directory is open.
    pub(super) fn identity(&self) -> PeerIdentity {
        PeerIdentity {
            node: self.settings.node,
            disk: self.disk.get().copied().unwrap_or(DiskId(0)),
            process: self.process_id,
            versions: self.settings.versions,
            version_held: self.settings.version_held,
        }
    }

    /// Returns the data that this node sends on a new connection.
    pub(super) fn introduction(&self) -> Introduction {
        Introduction {
            identity: self.identity(),
            version_used: *self.version.borrow(),
            cluster: *self.cluster.borrow(),
            generation: self.settings.generation,
            cell: self.settings.cell,
            software: self.settings.software.clone(),
        }
    }
}
