//! Serves the clients of *hubs*. A hub is an endpoint for client libraries that speak the protocols
//! of Azure Web PubSub. This module translates their requests into commands, and replies in their
//! subprotocol.
//!
//! A client without a subprotocol is handled here only if all its messages go to one group
//! (`ClientMode::Sender`).
//!
//! A *stream* is a long message that a client sends to a group in parts. A *subscription* is a
//! client's request to be notified of the states of a group's members (see `group_states`).
//!
//! Related code:
//!
//! * Frames: `core/session/encodings/web_pubsub`. The REST API: `api/services/hubs`.
//! * A client's own joins, `$mayJoin`: `engine/web_pubsub/joins`, `engine/backends/may_join`,
//!   `core/delivery/commands/client_joins`, `core/session/requests/consents`.
//! * Tokens that expire, and their refresh: `core/session/requests/login`,
//!   `engine/web_pubsub/refresh`, `edge/guard`.
//! * Whether a message has arrived: `engine/entry_points/arrivals`,
//!   `core/delivery/histories/receipts`, `core/session/messages/awaited`.

mod client;
mod group_states;
mod joins;
mod refresh;
mod requests;
mod streams;

use std::sync::Arc;

use posthorn_authorization::hubs::HubClient;
use posthorn_base::clock::epoch_ms;
use posthorn_session::encodings::web_pubsub::downstream::ServerFrame;
use posthorn_session::encodings::web_pubsub::subprotocol::Subprotocol;
use posthorn_session::encodings::web_pubsub::upstream::{ClientFrame, ParsedFrame};
use posthorn_session::profile::GroupClientState;
use posthorn_stages::Stages;
use posthorn_types::message::websocket::Message;

use crate::backends::in_flight::InFlight;
use crate::backends::inbound::Inbound;
use crate::delivery::online::OnlineLists;
use crate::delivery::presence::Presence;
use crate::delivery::publishers::Publishers;
use crate::delivery::{ConnectionHandle, Delivery};
use crate::services::Services;
use crate::sessions::Attachment;
use crate::web_pubsub::client::{ClientMode, HubState, hub_state};
use crate::web_pubsub::group_states::GroupStates;
use crate::web_pubsub::joins::Joins;
use crate::web_pubsub::requests::HubRequests;
use crate::web_pubsub::streams::GroupStreams;

/// The entry point for the messages and the life cycle of hubs' clients.
pub(crate) struct WebPubSub(HubRequests);

impl WebPubSub {
    pub(crate) fn new(
        services: &Services,
        delivery: &Arc<Delivery>,
        publishers: &Arc<Publishers>,
        presence: &Arc<Presence>,
        online: &Arc<OnlineLists>,
        inbound: &Arc<Inbound>,
    ) -> WebPubSub {
        WebPubSub(HubRequests {
            delivery: delivery.clone(),
            publishers: publishers.clone(),
            inbound: inbound.clone(),
            joins: Joins { delivery: delivery.clone(), online: online.clone() },
            states: Arc::new(GroupStates::new(services, presence.clone())),
            streams: GroupStreams { publishers: publishers.clone() },
        })
    }

    /// Sets up the protocol's state for a new connection, and returns the client's part of its
    /// session. `None` if the client cannot use groups by itself.
    pub(crate) fn open(client: &HubClient, attachment: &Attachment) -> Option<GroupClientState> {
        let common = GroupClientState {
            permissions: client.permissions.clone(),
            reconnection_token: client.reconnection_token.clone(),
            principal: client.principal.clone(),
            login: client.login.clone(),
            shows_joins: client.shows_joins,
            is_extended: client.is_extended,
            ..GroupClientState::default()
        };

        if let Some((protocol, subprotocol)) = client.protocol.clone() {
            let mode = ClientMode::Hub(HubState::new(protocol));
            attachment.protocol_state.get_or_init(|| Box::new(mode));
            return Some(GroupClientState {
                protocol: Some(protocol.as_protocol()),
                subprotocol,
                ..common
            });
        }

        let (group, no_echo) = client.sends_to_group.clone()?;
        attachment
            .protocol_state
            .get_or_init(|| Box::new(ClientMode::Sender { group: group.into(), no_echo }));
        Some(common)
    }

    /// Whether this module handles the connection's messages. Those of other clients go straight to
    /// their routes.
    pub(crate) fn handles_messages_of(handle: &ConnectionHandle) -> bool {
        ClientMode::for_connection(handle).is_some()
    }

    /// Returns the *greeting*, the first message after the handshake, if the client has a
    /// subprotocol.
    pub(crate) fn greeting(handle: &ConnectionHandle) -> Option<Message> {
        let hub = hub_state(handle)?;
        let id = handle.info.connection.to_string();
        handle.read(|session| {
            let frame = ServerFrame::Connected {
                connection_id: &id,
                user_id: session.profile.user(&handle.info),
                reconnection_token: session.profile.client()?.reconnection_token.as_deref(),
                expires_in_ms: session.profile.login().map(|login| login.left_ms(epoch_ms())),
                groups: if session.profile.is_extended() {
                    Some(session.profile.groups())
                } else {
                    None
                },
            };
            Some(frame.encode(hub.subprotocol.encoding()))
        })
    }

    /// Handles a message of a connection for which `handles_messages_of` is true.
    pub(crate) fn on_message(&self, stages: &Stages, in_flight: InFlight) {
        let handle = in_flight.handle.clone();
        // A closing connection passes on only the messages that keep its protocol going.
        if in_flight.is_after_close && !WebPubSub::is_upkeep(&handle, &in_flight.message) {
            self.0.inbound.dropped.report_closed(stages, &handle.info);
            self.0.reject(in_flight);
            return;
        }

        match ClientMode::for_connection(&handle) {
            Some(ClientMode::Hub(hub)) => self.0.on_message(stages, hub, in_flight),
            Some(ClientMode::Sender { group, no_echo }) => {
                self.0.on_raw_message(stages, group, *no_echo, in_flight);
            }
            None => (),
        }
    }

    /// Whether a message only keeps the connection going, like a ping. Such a message is not missed
    /// if it is dropped after the connection's end.
    pub(crate) fn is_upkeep(handle: &ConnectionHandle, message: &Message) -> bool {
        let Some(hub) = hub_state(handle) else { return false };
        matches!(
            ParsedFrame::parse(hub.subprotocol.encoding(), message).map(|parsed| parsed.frame),
            Ok(ClientFrame::Ping | ClientFrame::SequenceAck { .. } | ClientFrame::Resume { .. })
        )
    }

    /// Whether the connection may move to another node. It may not while the client is *streaming*
    /// a long message to a group, because a move would end the stream.
    pub(crate) fn is_movable(handle: &ConnectionHandle) -> bool {
        hub_state(handle).is_none_or(|hub| hub.streams.lock().is_empty())
    }

    /// Continues the streams and subscriptions of a client that has resumed.
    pub(crate) fn on_resumed(&self, handle: &Arc<ConnectionHandle>) {
        if hub_state(handle).is_some_and(|hub| !hub.streams.lock().is_empty())
            && let Some(message) = WebPubSub::greeting(handle)
        {
            // The libraries continue their streams when they get the greeting. If it is lost, the
            // client reconnects again.
            let _ = handle.send_protocol_message(message);
        }
        self.0.states.on_resumed(handle);
    }

    /// Sets up the protocol's state for a connection that this node has taken over from another
    /// node.
    pub(crate) fn on_taken_over(&self, handle: &Arc<ConnectionHandle>) {
        let name =
            handle.read(|session| session.profile.protocol().map(|protocol| protocol.name()));
        if let Some(subprotocol) = name.and_then(Subprotocol::named) {
            handle
                .attachment
                .protocol_state
                .get_or_init(|| Box::new(ClientMode::Hub(HubState::new(subprotocol))));
            self.0.states.on_taken_over(handle);
        }
    }

    /// Ends the streams and subscriptions of a connection that has ended or moved. This may be
    /// called more than once.
    pub(crate) fn on_ended(&self, handle: &Arc<ConnectionHandle>) {
        if hub_state(handle).is_some() {
            self.0.streams.end_all(handle);
            self.0.states.unsubscribe_all(handle);
        }
        // A client may be waiting to resume the connection here. Drop its request, so that the
        // search for the connection begins again.
        drop(handle.attachment.take_recovery_request());
    }
}
