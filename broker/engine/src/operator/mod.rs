//! Operators' requests to the cluster, through any node. Each kind of request has its own file.
//!
//! The node that receives a request calls the other nodes over the fabric, which is the network
//! between nodes. This module also responds to such *control calls*. It passes the control calls
//! that are not for operators on to `consensus`.

mod activity;
mod apis;
mod busiest;
mod census;
mod departures;
mod diagnostics;
mod drain;
mod failures;
mod groups;
mod health;
mod loaded_files;
mod packed;
mod remove;
mod reserve;
mod route_counts;
mod status;
mod survey;
mod tail;
mod traffic;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use posthorn_consensus::{Consensus, NOT_A_MEMBER, NotReady, StartedConsensus};
use posthorn_fabric::{ControlService, Fabric, PeerIdentity, Refusal, UploadReader};
use posthorn_proto::cluster::v1::Method;
use posthorn_proto::v1::MessageCounts;
use posthorn_stages::ReloadState;
use posthorn_telemetry::Exporter;
use posthorn_types::ids::{ClusterName, NodeId};
use prost::Message as _;
use tokio::sync::Semaphore;
use tracing::info;

use crate::deployments::{Deployer, StageKeeper};
use crate::entry_points::Engine;
use crate::operator::busiest::Scans;
use crate::operator::census::Census;
use crate::operator::departures::Departures;
use crate::operator::drain::AllowedDrains;
pub use crate::operator::loaded_files::LoadedFiles;
use crate::operator::route_counts::RecentRoutes;
use crate::operator::tail::ServedTails;
pub use crate::operator::tail::{TailError, TailSubscriber};
use crate::operator::traffic::TrafficHistory;
use crate::sessions::tail::TAILS_MAX;

/// Handles operators' requests, and the control calls that other nodes send on behalf of operators.
pub struct Operator {
    pub deployer: Deployer,
    cluster: ClusterName,
    consensus: Consensus,
    engine: Arc<Engine>,
    fabric: Fabric,
    /// The configuration files that this node has loaded.
    loaded_files: Arc<LoadedFiles>,
    exporter: Exporter,
    recent_routes: RecentRoutes,
    recent_traffic: TrafficHistory,
    census: Mutex<Census>,
    departures: Mutex<Departures>,
    started_at: Instant,
    /// The numbers of messages in each of the last intervals, with the latest last.
    recent_messages: Mutex<VecDeque<MessageCounts>>,
    /// Limits the *tails* (live views of one connection's events) that operators have started
    /// through this node, including those of connections on other nodes.
    tail_permits: Arc<Semaphore>,
    /// The tails of this node's connections that operators have started through other nodes.
    served_tails: ServedTails,
    /// The searches for the busiest connections, users and groups.
    scans: Scans,
    allowed_drains: Mutex<AllowedDrains>,
    /// Handles the control calls that belong to `consensus`.
    consensus_service: Arc<dyn ControlService>,
}

/// Why an operator's request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OperatorError {
    #[error("the node's release does not support this request")]
    NotOffered,
    #[error("there is no node {0}")]
    UnknownNode(NodeId),
    /// The request has certainly had no effect.
    #[error("node {0} cannot be reached: {1}")]
    Unreachable(NodeId, String),
    /// The request may have had its effect.
    #[error("node {0} did not answer: {1}")]
    Unknown(NodeId, String),
    #[error("removing node {0} would lose the quorum")]
    Indispensable(NodeId),
    #[error(
        "draining node {0} would lose the quorum: start the other voters first, or force the drain"
    )]
    NeededForQuorum(NodeId),
    #[error("the request had no effect: {0}")]
    NoLeader(String),
}

impl Operator {
    pub fn new(
        loaded_files: Arc<LoadedFiles>,
        exporter: Exporter,
        started: &StartedConsensus,
        engine: Arc<Engine>,
        fabric: Fabric,
        reload_state: ReloadState,
    ) -> Arc<Operator> {
        let consensus = started.consensus.clone();
        let control = started.service.clone();
        let stage_keeper = StageKeeper::new(
            engine.clone(),
            consensus.clone(),
            loaded_files.config(),
            reload_state,
        );
        let started_at = Instant::now();
        Arc::new(Operator {
            deployer: Deployer::new(
                engine.clone(),
                consensus.clone(),
                fabric.clone(),
                stage_keeper,
            ),
            cluster: loaded_files.config().cluster.name.clone(),
            loaded_files,
            recent_routes: RecentRoutes::new(),
            recent_traffic: TrafficHistory::default(),
            census: Mutex::default(),
            departures: Mutex::default(),
            exporter,
            consensus,
            engine,
            fabric,
            started_at,
            recent_messages: Mutex::default(),
            tail_permits: Arc::new(Semaphore::new(TAILS_MAX)),
            served_tails: ServedTails::default(),
            scans: Scans::new(),
            allowed_drains: Mutex::default(),
            consensus_service: control,
        })
    }

    /// Returns once this node has stopped serving.
    pub fn leaving(&self) -> impl Future<Output = ()> + use<> {
        let draining = self.engine.draining().clone();
        async move { draining.leaving().await }
    }

    /// Updates the metrics that are computed only when they are read.
    pub fn measure(&self) {
        self.engine.measure_outboxes();
    }

    /// Returns why this node is not ready. `None` while it can register connections and is not
    /// draining.
    pub fn not_ready(&self) -> Option<NotReady> {
        if self.engine.draining().has_begun() {
            return Some(NotReady::Draining);
        }
        self.consensus.not_ready()
    }
}

impl ControlService for Operator {
    fn call(
        &self,
        from: PeerIdentity,
        method: u8,
        request: Bytes,
        body: Option<UploadReader>,
    ) -> BoxFuture<'_, Result<Bytes, Refusal>> {
        match Method::try_from(i32::from(method)) {
            Ok(Method::Status) => {
                self.on_status_request(from.node, request);
                Box::pin(async { Ok(self.local_status().encode_to_vec().into()) })
            }
            Ok(Method::Drain) => {
                info!(asked_by = %from.node, "draining this node for an operator");
                self.engine.draining().begin();
                Box::pin(async { Ok(Bytes::new()) })
            }
            Ok(Method::CheckDrain) => {
                Box::pin(async { Ok(self.respond_to_drain_check(request).await) })
            }
            Ok(Method::Diagnostics) => {
                Box::pin(async { Ok(self.respond_with_diagnostics().await) })
            }
            Ok(Method::RouteCounts) => {
                Box::pin(async move { Ok(self.respond_with_route_counts(&request)) })
            }
            Ok(Method::Busiest) => Box::pin(self.respond_with_busiest(request)),
            Ok(Method::Tail) => Box::pin(self.respond_to_tail(from.node, request)),
            Ok(Method::Failures) => {
                Box::pin(async { Ok(self.local_failures().encode_to_vec().into()) })
            }
            Ok(Method::Rollout) => Box::pin(async { Ok(self.deployer.respond(request).await) }),
            Ok(Method::Groups) => {
                Box::pin(async { Ok(self.local_groups(request).await.encode_to_vec().into()) })
            }
            // All other methods belong to `consensus`.
            Ok(_) | Err(_) => self.consensus_service.call(from, method, request, body),
        }
    }
}

impl OperatorError {
    /// Converts another node's rejection of a control call.
    fn from_rejection(node: NodeId, rejection: &Refusal) -> OperatorError {
        match rejection.code {
            NOT_A_MEMBER => OperatorError::Unreachable(node, rejection.message.clone()),
            // The node's release does not know the request.
            _ => OperatorError::NotOffered,
        }
    }
}
