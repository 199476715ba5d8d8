//! Serves the clients of hubs: translates their requests into commands, and answers in their subprotocol.

mod client;
mod group_states;
mod requests;
mod streams;

use std::sync::Arc;

use posthorn_core::connection::message::Message;
use posthorn_core::protocol::web_pubsub::downstream::ServerFrame;
use posthorn_core::protocol::web_pubsub::subprotocol::Subprotocol;
use posthorn_core::session::profile::Client;

use crate::auth::hubs::HubClient;
use crate::backends::in_flight::InFlight;
use crate::backends::inbound::Inbound;
use crate::delivery::presence::Presence;
use crate::delivery::publishers::Publishers;
use crate::delivery::{ConnectionHandle, Delivery};
use crate::stages::Stages;
pub(crate) use crate::web_pubsub::client::Mode;
use crate::web_pubsub::client::{Hub, hub_of};
use crate::web_pubsub::group_states::GroupStates;
use crate::web_pubsub::requests::Requests;
use crate::web_pubsub::streams::GroupStreams;

pub(crate) struct WebPubSub(Requests);

impl WebPubSub {
    pub(crate) fn new(
        delivery: &Arc<Delivery>,
        (publishers, presence): (&Arc<Publishers>, &Arc<Presence>),
        inbound: &Arc<Inbound>,
    ) -> WebPubSub {
        WebPubSub(Requests {
            delivery: delivery.clone(),
            publishers: publishers.clone(),
            inbound: inbound.clone(),
            states: Arc::new(GroupStates::new(presence.clone())),
            streams: GroupStreams { publishers: publishers.clone() },
        })
    }

    /// The parts of a new session. `None` if the client cannot use groups by itself.
    pub(crate) fn client(client: HubClient) -> Option<(Client, Mode)> {
        let HubClient { permissions, reconnection_token, principal, .. } = client;
        let own = Client { permissions, reconnection_token, ..Client::default() };
        if let Some((protocol, subprotocol)) = client.protocol {
            let (mode, protocol) = (Mode::Hub(Hub::new(protocol)), Some(protocol.as_protocol()));
            return Some((
                Client { protocol, subprotocol, principal: Some(principal), ..own },
                mode,
            ));
        }
        let (group, no_echo) = client.sends_to_group?;
        Some((own, Mode::Sender { group: group.into(), no_echo }))
    }

    /// The first message after the handshake, if the client's subprotocol has one.
    pub(crate) fn greeting(handle: &ConnectionHandle) -> Option<Message> {
        let (hub, id) = (hub_of(handle)?, handle.info.connection.to_string());
        handle.read(|session| {
            let frame = ServerFrame::Connected {
                connection_id: &id,
                user_id: session.profile.user(&handle.info),
                reconnection_token: session.profile.client()?.reconnection_token.as_deref(),
            };
            Some(frame.encode(hub.subprotocol.encoding()))
        })
    }

    /// Returns the message if it is for a route.
    pub(crate) fn on_message(&self, stages: &Stages, in_flight: InFlight) -> Option<InFlight> {
        if Mode::of(&in_flight.handle).is_none() {
            return Some(in_flight);
        }
        let handle = in_flight.handle.clone();
        match Mode::of(&handle)? {
            Mode::Hub(hub) => self.0.on_message(stages, hub, in_flight),
            Mode::Sender { group, no_echo } => {
                self.0.on_raw_message(stages, (group, *no_echo), in_flight);
            }
        }
        None
    }

    /// The client has returned.
    pub(crate) fn on_recovered(&self, handle: &Arc<ConnectionHandle>) {
        if hub_of(handle).is_some_and(|hub| !hub.streams.lock().is_empty())
            && let Some(message) = WebPubSub::greeting(handle)
        {
            // The libraries continue their streams when they get it. If it is lost, the client returns again.
            let _ = handle.tell(message);
        }
        self.0.states.on_recovered(handle);
    }

    pub(crate) fn on_taken_over(&self, handle: &Arc<ConnectionHandle>) {
        let name = handle.read(|session| session.profile.protocol().map(|own| own.name()));
        if let Some(subprotocol) = name.and_then(Subprotocol::named) {
            Mode::Hub(Hub::new(subprotocol)).attach(&handle.attachment);
            self.0.states.on_taken_over(handle);
        }
    }

    /// The connection has ended or moved.
    pub(crate) fn on_ended(&self, handle: &Arc<ConnectionHandle>) {
        if hub_of(handle).is_some() {
            self.0.streams.end_all(handle);
            self.0.states.unsubscribe_all(handle);
        }
    }
}
