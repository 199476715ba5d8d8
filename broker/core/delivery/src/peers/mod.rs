//! Sends requests to the other nodes, and knows which runs there are.
//!
//! A [`NodeRun`] is *current* until it leaves or is evicted, and *silent* while it does not respond
//! (see [`monitor`]).

pub(crate) mod monitor;
pub mod request;
pub(crate) mod rpc;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use posthorn_types::ids::{NodeId, NodeRun};
use posthorn_types::message::outcome::PostError;

use crate::host::{BoxThen, Host, Then};
use crate::peers::monitor::PeerMonitor;
use crate::peers::request::{PeerRequest, PeerResponse};
use crate::peers::rpc::{Envelope, Reply, Rpc, pack};
use crate::settings::ClusterSizes;
use crate::tally::TakeOnce;

/// The lane for requests that have no reason to choose another. A *lane* is one of several channels
/// to a run, each of which keeps its requests in order.
pub(crate) const DEFAULT_LANE: u64 = 0;

/// An event for the components above [`Peers`]. It is reported to a listener, because it arises in
/// a timer and so has no caller to be returned to. No lock is held during the report.
#[expect(clippy::large_enum_variant, reason = "nearly all events are of the large kind")]
pub(crate) enum PeerEvent {
    /// A run has stopped responding.
    Silent,
    /// This node has sent a request to itself. The request is handled like one from another node,
    /// but is never encoded.
    Loopback { from: NodeRun, to: NodeRun, rpc: Rpc, then: BoxThen<Reply> },
}

/// The callback that receives each [`PeerEvent`].
pub(crate) type PeerEventListener = Arc<dyn Fn(PeerEvent) + Send + Sync>;

/// This node's view of the runs in the cluster.
pub(crate) struct Peers<H: Host> {
    host: Arc<H>,
    node: NodeId,
    pub(crate) sizes: ClusterSizes,
    pub(crate) monitor: Arc<PeerMonitor<H>>,
    listener: PeerEventListener,
}

impl<H: Host> Peers<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        node: NodeId,
        sizes: ClusterSizes,
        listener: PeerEventListener,
    ) -> Arc<Self> {
        Arc::new(Peers {
            host: host.clone(),
            node,
            sizes,
            monitor: PeerMonitor::new(host, listener.clone()),
            listener,
        })
    }

    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) fn current_runs(&self) -> BTreeSet<NodeRun> {
        self.host.directory(|directory| directory.current_runs().map(|(run, _)| run).collect())
    }

    /// The current runs of other nodes.
    pub(crate) fn other_runs(&self) -> BTreeSet<NodeRun> {
        let is_other = |run: &NodeRun| run.node != self.node;
        self.host.directory(|directory| {
            directory.current_runs().map(|(run, _)| run).filter(is_other).collect()
        })
    }

    pub(crate) fn is_current(&self, run: NodeRun) -> bool {
        self.host.directory(|directory| directory.is_current(run))
    }

    pub(crate) fn is_silent(&self, run: NodeRun) -> bool {
        self.monitor.is_silent(run)
    }

    /// Whether a run is silent, or its replica of the cluster's directory is behind. Either way,
    /// the run cannot finish a change of the directory.
    pub(crate) fn is_unfit(&self, run: NodeRun) -> bool {
        self.is_silent(run) || self.host.is_behind(run.node)
    }

    /// Sends a request to a run, which may be this node's, and calls `then` with the response.
    ///
    /// Requests with the same `lane` arrive in order (see [`DEFAULT_LANE`]). `then` is never called
    /// before this returns, so the caller may hold a lock.
    pub(crate) fn call(
        &self,
        to: NodeRun,
        lane: u64,
        rpc: Rpc,
        timeout: Duration,
        then: impl Then<Result<Reply, PostError>>,
    ) {
        let lease = self.host.lease_status();
        let host = self.host.clone();
        // The sender is this node's current run. If the node has left the cluster, it is the run
        // that left. Without either, nothing can be sent.
        let Some(from) = lease.run.or(lease.left) else {
            host.after(Duration::ZERO, || then(Err(PostError::NotSent)));
            return;
        };

        if to.node == self.node {
            let listener = self.listener.clone();
            let then = Box::new(|reply| then(Ok(reply)));
            let event = PeerEvent::Loopback { from, to, rpc, then };
            host.after(Duration::ZERO, move || listener(event));
            return;
        }
        let request = PeerRequest::Rpc(Envelope { from: pack(from), rpc: Some(rpc) });
        let on_response = move |response: Result<PeerResponse, PostError>| match response {
            Ok(PeerResponse::Rpc(reply)) => then(Ok(reply)),
            // The request has failed, or the response is of the wrong kind. `send` may fail before
            // it returns, so `then` is deferred.
            other => {
                let error = other.err().unwrap_or(PostError::Unknown);
                host.after(Duration::ZERO, move || then(Err(error)));
            }
        };
        self.host.send(to, lane, request, timeout, on_response);
    }

    /// Like [`Peers::call`], but fails as soon as the run is silent, instead of waiting for
    /// `timeout`. The error is `NotSent` if the run was silent before the call. Otherwise it is
    /// `Unknown`, because the request may have arrived.
    pub(crate) fn call_unless_silent(
        &self,
        run: NodeRun,
        lane: u64,
        rpc: Rpc,
        timeout: Duration,
        then: impl Then<Result<Reply, PostError>>,
    ) {
        if run.node == self.node {
            self.call(run, lane, rpc, timeout, then);
            return;
        }
        if self.is_silent(run) {
            self.host.after(Duration::ZERO, || then(Err(PostError::NotSent)));
            return;
        }

        // The response or the silence ends the call, whichever comes first.
        let monitor = self.monitor.clone();
        let then = TakeOnce::new(then);
        let then_if_silent = then.share();
        let expected_response = monitor.expect_response(run, move |()| {
            if let Some(then) = then_if_silent.take() {
                then(Err(PostError::Unknown));
            }
        });
        self.call(run, lane, rpc, timeout, move |reply| {
            monitor.on_outcome(expected_response, reply.is_ok());
            if let Some(then) = then.take() {
                then(reply);
            }
        });
    }
}

#[cfg(test)]
mod tests;
