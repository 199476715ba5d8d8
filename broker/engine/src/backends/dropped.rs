//! Reports the clients' messages that reach no backend, for example because their connection has
//! ended.
//!
//! This is also the gate that stops calls of backends at shutdown. The call for a message first
//! passes `wait_to_call`. After `stop_calls`, that fails, and the message is dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use posthorn_api_gateway::failures::FailureReason;
use posthorn_api_gateway::outcome::message::MessageEnd;
use posthorn_integration::Gate;
use posthorn_stages::{Stage, Stages};
use posthorn_telemetry::Metrics;
use posthorn_types::connection_info::ConnectionInfo;
use tokio::sync::Notify;
use tracing::{info, warn};

/// Reports dropped messages, and stops further calls of backends when the node is about to exit.
pub struct DroppedMessages {
    metrics: Arc<Metrics>,
    /// Whether the node is about to exit, so that a call that began now could not finish.
    is_stopped: AtomicBool,
    stopped: Notify,
    /// The number of messages that were reported.
    total: AtomicU64,
}

/// Why a client's message reaches no backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DropCause {
    /// The stage does not accept binary messages.
    Binary,
    /// The connection was closed.
    Closed,
    /// This node no longer owns the connection.
    NotOwner,
    /// The node is about to exit.
    Stopping,
}

impl DroppedMessages {
    pub fn new(metrics: Arc<Metrics>) -> DroppedMessages {
        DroppedMessages {
            metrics,
            is_stopped: AtomicBool::new(false),
            stopped: Notify::new(),
            total: AtomicU64::new(0),
        }
    }

    /// The number of messages that were dropped since the node started.
    pub fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    /// Drops all messages whose calls have not begun.
    pub fn stop_calls(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        self.stopped.notify_waiters();
    }

    /// Waits until the call for a message may begin, which is when `gate` confirms that this node
    /// owns the connection. Fails if the call can never begin.
    pub(super) async fn wait_to_call(&self, gate: &dyn Gate) -> Result<(), DropCause> {
        if self.is_stopped.load(Ordering::SeqCst) {
            return Err(DropCause::Stopping);
        }
        tokio::select! {
            biased;
            is_owner = gate.wait() => if is_owner { Ok(()) } else { Err(DropCause::NotOwner) },
            () = self.stopped() => Err(DropCause::Stopping),
        }
    }

    /// Returns once no call may begin any more.
    pub(super) async fn stopped(&self) {
        // Register before reading the flag, so that a stop in between is not missed.
        let stopped = self.stopped.notified();
        if !self.is_stopped.load(Ordering::SeqCst) {
            stopped.await;
        }
    }

    /// Reports a message that is dropped because its connection was closed.
    pub fn report_closed(&self, stages: &Stages, info: &ConnectionInfo) {
        let no_route = "";
        self.report(stages.of(info), info, no_route, DropCause::Closed);
    }

    /// Counts and logs a dropped message. `route` is empty if none was selected yet.
    pub fn report(
        &self,
        stage: Option<&Arc<Stage>>,
        info: &ConnectionInfo,
        route: &str,
        cause: DropCause,
    ) {
        let error = match cause {
            DropCause::Binary => "the stage refuses binary messages",
            DropCause::Closed => "the connection was closed",
            DropCause::NotOwner => "this node no longer owns the connection",
            DropCause::Stopping => "the node is stopping, and cannot wait for the backend",
        };

        self.metrics.integrations.messages_dropped.increment(1);
        self.total.fetch_add(1, Ordering::Relaxed);
        if let Some(stage) = stage {
            stage.metrics.outcomes.on_message(info, MessageEnd::Dropped);
            stage.on_rejected(info, route, FailureReason::Dropped, error);
        }

        let api = &info.endpoint.api_id;
        let connection = info.connection;
        // When the node stops, its metrics and its list of failures are lost. Only the log remains,
        // so use a warning.
        if cause == DropCause::Stopping {
            warn!(%api, route, %connection, error, "dropped a client's message");
        } else {
            info!(%api, route, %connection, error, "dropped a client's message");
        }
    }
}
