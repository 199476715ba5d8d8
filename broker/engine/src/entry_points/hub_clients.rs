//! The calls of the edge that only the clients of hubs need.
//!
//! A *reliable* client may resume its connection on a new socket (*recover*, in metrics). If that
//! socket is at another node, that node *relays* the socket's bytes to this one, until the
//! connection moves there in a swap.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use posthorn_base::clock::epoch_ms;
use posthorn_base::count_limit::CountPermit;
use posthorn_config::node::EdgeSettings;
use posthorn_session::Session;
use posthorn_types::ids::NodeId;
use posthorn_types::message::websocket::Message;
use tracing::info;

use crate::delivery::driver::Driver;
use crate::delivery::{ConnectionHandle, await_callback};
use crate::entry_points::clients::{Clients, hold_until_quiet};
use crate::sessions::tail::TailEventKind;
use crate::web_pubsub::WebPubSub;

/// A prepared move of a connection to the node that relays its client.
pub type Swap = posthorn_delivery::Swap<Driver>;

impl Clients {
    /// Returns the first message for a client with a subprotocol.
    pub fn greeting(handle: &ConnectionHandle) -> Option<Message> {
        WebPubSub::greeting(handle)
    }

    /// Continues a connection that its client has resumed on another socket, and queues what the
    /// client has missed. `relay` is the other node that has the socket, if any. A later swap would
    /// move the connection to that node.
    pub fn on_recovered(
        &self,
        handle: &Arc<ConnectionHandle>,
        relay: Option<NodeId>,
        now: Instant,
    ) {
        // Notify the operators who tail this connection.
        handle.attachment.tails.show(|_| TailEventKind::Recovered);
        self.delivery.absences().on_reconnected(now, handle);
        handle.with(|session, _| {
            session.resume(now);
            session.set_relay(relay);
        });

        if handle.read(Session::should_begin_copy) {
            self.delivery.standbys().keep_standby(handle);
        }
        record_new_socket(handle);
        self.hubs.on_resumed(handle);
        // Close the connection if it is banned.
        self.delivery.bans().on_arrived(handle);
        if handle.read(Session::is_departing) {
            handle.close(self.drain_cause.clone());
        }
        self.metrics.edge.recovered.increment(1);
    }

    /// Continues a connection that has moved to this node in a swap. This node has relayed the
    /// client's socket so far, and now serves it.
    pub fn on_followed(&self, handle: &Arc<ConnectionHandle>, now: Instant) {
        if handle.with(|session, _| session.take_socket()) {
            record_new_socket(handle);
        } else {
            // The session does not expect the socket, so treat this as an ordinary resume.
            let relay = None;
            self.on_recovered(handle, relay, now);
        }
    }

    /// Waits until the connection can move to the node that relays its client.
    pub async fn prepare_swap(&self, handle: &Arc<ConnectionHandle>) -> Swap {
        loop {
            match await_callback(|then| self.delivery.swaps().prepare(handle.clone(), then)).await {
                Some(Ok(swap)) => return swap,
                Some(Err(pause)) => tokio::time::sleep(pause).await,
                // The node is stopping.
                None => std::future::pending().await,
            }
        }
    }

    /// Whether the connection may move to another node now. A move would end a message that the
    /// client is streaming, and would restart a close that is in progress.
    pub fn is_movable(&self, handle: &ConnectionHandle) -> bool {
        WebPubSub::is_movable(handle) && !handle.read(|session| session.calls.is_closing())
    }

    /// Moves a connection to another node while its client is disconnected. Returns false if no
    /// other node can take it.
    pub async fn hand_over(&self, handle: &Arc<ConnectionHandle>) -> bool {
        let has_moved = await_callback(|then| self.delivery.standbys().hand_over(handle, then))
            .await
            == Some(true);
        if !has_moved {
            let api = &handle.info.endpoint.api_id;
            let connection = handle.info.connection;
            info!(%api, %connection, "no other node could continue a connection");
        }
        has_moved
    }

    /// Waits for the next connection that this node has taken over. Returns it with the permit that
    /// counts it among the connections of its stage. Only one task may call this.
    pub async fn taken_over(&self) -> Option<(Arc<ConnectionHandle>, Option<CountPermit>)> {
        let handle = self.taken_over.lock().await.recv().await?;
        self.metrics.edge.taken_over.increment(1);
        self.metrics.edge.connections.increment(1);
        handle.attachment.metrics.connections.increment(1);
        handle.attachment.metrics.outcomes.on_opened(&handle.info);
        self.hubs.on_taken_over(&handle);
        self.online.on_shown(&handle);
        self.delivery.bans().on_arrived(&handle);
        self.keep_standby_if_configured(&handle);

        // The client is not new, so the stage's limit of connections does not apply.
        let no_limit = None;
        let stages = self.stages.load_full();
        let stage_permit =
            stages.of(&handle.info).and_then(|stage| stage.connections.enter(no_limit));
        Some((handle, stage_permit))
    }

    /// Finishes a connection that has moved to another node. Its calls that still run may end.
    pub fn forget(&self, handle: &Arc<ConnectionHandle>) {
        let finishing = self.finishing.add();
        // Operators can no longer follow the connection at this node.
        handle.attachment.tails.end(None);
        self.let_go(handle);
        hold_until_quiet(handle, finishing);
    }

    /// Begins to give the connection a standby, if its stage is configured to keep a second copy.
    pub(super) fn keep_standby_if_configured(&self, handle: &Arc<ConnectionHandle>) {
        if self.stages.load_full().of(&handle.info).is_some_and(|stage| stage.connection_copies > 1)
        {
            self.delivery.standbys().keep_standby(handle);
        }
    }
}

/// Records when the client got its new socket, because balancing the load between nodes closes the
/// oldest sockets first.
fn record_new_socket(handle: &ConnectionHandle) {
    if let Some(recovery) = &handle.attachment.recovery {
        recovery.returned_at_ms.store(epoch_ms(), Ordering::Relaxed);
    }
}

/// Describes the limits for the size of messages and frames. Clients of hubs have their own.
pub(super) fn describe_size_limits(settings: &EdgeSettings) -> String {
    let bytes = |limit: Option<u64>| match limit {
        Some(bytes) => format!("{bytes} bytes"),
        None => "no limit".to_owned(),
    };
    let describe = |settings: &EdgeSettings| {
        let message = bytes(settings.message_bytes_max.0);
        let frame = bytes(settings.frame_bytes_max.0);
        format!("message: {message}, frame: {frame}")
    };
    format!("{}; at hubs, {}", describe(settings), describe(&settings.for_hubs()))
}
