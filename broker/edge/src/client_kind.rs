//! Decides what kind a client is. Its handshake then continues in that kind's module.

use std::sync::Arc;

use posthorn_authorization::hubs::parse_hub_name;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::handshake::{self, HandshakeRequest};
use crate::permits::Permits;
use crate::request::HandshakeKind;
use crate::transport::tcp::ByteStream;
use crate::{Edge, Peer, event_stream, hub_handshake};

impl Edge {
    /// Performs the HTTP handshake. If it opens a connection, this starts the task that serves it.
    pub(super) async fn open_connection<S: ByteStream>(
        self: Arc<Edge>,
        stream: S,
        peer: Peer,
        deadline: Instant,
        tasks: TaskTracker,
        permits: Permits,
    ) {
        // Each step is boxed, so that it takes memory only while it runs.
        let read = Box::pin(HandshakeRequest::read(&self, stream, peer, deadline, permits));
        let Some(request) = read.await else { return };

        let head = &request.head;
        let hub = parse_hub_name(&head.path, head.query.as_deref().unwrap_or_default());
        if head.kind != HandshakeKind::WebSocket {
            Box::pin(event_stream::open(&self, request, hub, &tasks)).await;
        } else if let Some(hub) = hub {
            Box::pin(hub_handshake::open(&self, request, hub, &tasks)).await;
        } else {
            Box::pin(handshake::open(&self, request, &tasks)).await;
        }
    }
}
