//! The engine's own part of each connection's session: the state that the core does not need for
//! its decisions, such as metrics and the waker of the connection's task.

pub mod recovery;
pub mod tail;
mod task_waker;

use std::any::Any;
use std::sync::{Arc, OnceLock};

use posthorn_telemetry::StageMetrics;

use crate::sessions::recovery::{RELEASE_MAX, RecoveryRequest, ReleasedConnection, ResumeState};
use crate::sessions::tail::TailSubscribers;
use crate::sessions::task_waker::TaskWaker;

type AnyState = Box<dyn Any + Send + Sync>;

/// The state that the module of a client's protocol keeps for a connection. It is boxed twice, so
/// that the pointer is thin. That saves memory in the connections that have no such state.
#[derive(Default)]
pub struct ProtocolState(OnceLock<Box<AnyState>>);

/// The state that the engine attaches to each connection's handle.
pub struct Attachment {
    /// Metrics of the connection's stage.
    pub metrics: Arc<StageMetrics>,
    /// Wakes the connection's task.
    pub waker: TaskWaker,
    /// Observers of the connection.
    pub tails: TailSubscribers,
    /// Set if the client is reliable, and so can resume the connection on another socket.
    pub recovery: Option<Box<ResumeState>>,
    /// The state of the client's protocol. It stays at this node if the connection moves to
    /// another.
    pub protocol_state: ProtocolState,
}

impl Attachment {
    pub fn new(metrics: Arc<StageMetrics>, is_reliable: bool) -> Attachment {
        Attachment {
            metrics,
            waker: TaskWaker::default(),
            tails: TailSubscribers::default(),
            recovery: if is_reliable { Some(Box::default()) } else { None },
            protocol_state: ProtocolState::default(),
        }
    }

    /// Whether a reconnected client waits for this connection.
    pub fn has_recovery_request(&self) -> bool {
        self.recovery.as_ref().is_some_and(|recovery| recovery.request.lock().is_some())
    }

    pub fn take_recovery_request(&self) -> Option<RecoveryRequest> {
        self.recovery.as_ref()?.request.lock().take()
    }

    /// Asks the task that has the connection to release it, because the client has reconnected.
    /// Returns `None` if the task does not do so in time.
    pub async fn recover(&self) -> Option<ReleasedConnection> {
        let (request, released) = tokio::sync::oneshot::channel();
        // This replaces any earlier request, so a client that reconnects twice gets its connection
        // on the later socket.
        *self.recovery.as_ref()?.request.lock() = Some(request);
        self.waker.wake();
        tokio::time::timeout(RELEASE_MAX, released).await.ok()?.ok()
    }
}

impl ProtocolState {
    pub fn get(&self) -> Option<&(dyn Any + Send + Sync)> {
        self.0.get().map(|state| &***state)
    }

    pub fn get_or_init(&self, new: impl FnOnce() -> AnyState) -> &(dyn Any + Send + Sync) {
        &***self.0.get_or_init(|| Box::new(new()))
    }
}
