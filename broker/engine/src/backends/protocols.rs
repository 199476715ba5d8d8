//! The seam between a node and the protocols in which clients send requests, such as those of hubs.
//!
//! The messages of a client without a protocol go straight to their routes. Messages to a client are encoded by the core's
//! [`Protocol`](posthorn_session::protocol::Protocol).

use std::sync::Arc;

use posthorn_routing::auth::hubs::HubClient;
use posthorn_routing::stages::Stages;
use posthorn_session::profile::Client;
use posthorn_types::connection::message::Message;

use crate::backends::in_flight::InFlight;
use crate::delivery::ConnectionHandle;
use crate::sessions::{Attachment, ProtocolState};

pub trait ClientProtocol: Send + Sync {
    /// The parts of a new session, if its client speaks this protocol.
    fn open(&self, client: &HubClient) -> Option<(Client, ProtocolState)>;

    /// The state for a connection that this node has taken over, if its client speaks this protocol.
    fn adopt(&self, handle: &ConnectionHandle) -> Option<ProtocolState>;

    /// Whether this protocol has made the state.
    fn has_made(&self, state: &ProtocolState) -> bool;

    /// The first message after the handshake.
    fn greeting(&self, handle: &ConnectionHandle) -> Option<Message>;

    fn on_message(&self, stages: &Stages, in_flight: InFlight);

    /// False while the client would lose something if its connection moved to another node.
    fn is_movable(&self, handle: &ConnectionHandle) -> bool;

    /// The client has returned.
    fn on_recovered(&self, handle: &Arc<ConnectionHandle>);

    fn on_taken_over(&self, handle: &Arc<ConnectionHandle>);

    /// The connection has ended or moved. It may be called again.
    fn on_ended(&self, handle: &Arc<ConnectionHandle>);
}

/// All protocols of a node.
pub struct Protocols(pub Vec<Box<dyn ClientProtocol>>);

impl Protocols {
    /// Gives a new connection to the first protocol that its client speaks.
    pub fn open(&self, client: &HubClient, attachment: &Attachment) -> Option<Client> {
        let (client, state) = self.0.iter().find_map(|protocol| protocol.open(client))?;
        attachment.protocol_state.get_or_init(|| state);
        Some(client)
    }

    /// The same for a connection that this node has taken over.
    pub fn on_taken_over(&self, handle: &Arc<ConnectionHandle>) {
        if let Some((protocol, state)) =
            self.0.iter().find_map(|protocol| Some((protocol, protocol.adopt(handle)?)))
        {
            handle.attachment.protocol_state.get_or_init(|| state);
            protocol.on_taken_over(handle);
        }
    }

    pub fn of(&self, handle: &ConnectionHandle) -> Option<&dyn ClientProtocol> {
        let state = handle.attachment.protocol_state.get()?;
        self.0.iter().find(|protocol| protocol.has_made(state)).map(|protocol| &**protocol)
    }
}
