//! The facts about a connection that events for backends carry, and that can change: its user, tags
//! and state, and the number of its events.
//!
//! They are read from the connection's session. The directory has the unchanging `ConnectionInfo`.
//! Of these facts, it may have only the user that `$connect` has set.

use std::sync::Arc;

use posthorn_api_gateway::event::context::EventOrigin;
use posthorn_api_gateway::event::proxy::HubFacts;
use posthorn_session::profile::Profile;
use posthorn_session::protocol::Protocol;
use posthorn_types::connection_info::{ConnectionInfo, TAGS};
use posthorn_types::message::tags::Tags;

use crate::backends::in_flight::InFlight;
use crate::delivery::ConnectionHandle;

/// A snapshot of a client's changeable facts, for one event.
pub struct ClientFacts {
    user_id: Option<Box<str>>,
    /// The connection's tags. `None` if they were lost with the connection's node.
    tags: Option<Tags>,
    subprotocol: Option<&'static str>,
    /// The string that a backend has attached to the connection.
    state: Option<Arc<str>>,
}

impl ClientFacts {
    pub(super) fn new(profile: &Profile, info: &ConnectionInfo) -> ClientFacts {
        ClientFacts {
            user_id: profile.user(info).map(Box::from),
            tags: Some(profile.tags().clone()),
            subprotocol: profile.protocol().map(Protocol::name),
            state: profile.client().and_then(|client| client.connection_state.clone()),
        }
    }

    /// Returns the facts of a connection of which only the user is known. `user` is empty if it has
    /// none.
    pub(super) fn from_user(user: &str) -> ClientFacts {
        let user_id = if user.is_empty() { None } else { Some(user.into()) };
        ClientFacts { user_id, tags: None, subprotocol: None, state: None }
    }

    /// Whether an event needs these facts, because `info` alone would describe the client wrongly
    /// or incompletely.
    pub(super) fn differ_from(&self, info: &ConnectionInfo) -> bool {
        let has_tags =
            self.tags.as_ref().is_some_and(|tags| !tags.is_empty()) || info.context(TAGS).is_some();
        has_tags || self.subprotocol.is_some() || self.user_id.as_deref() != info.user_id()
    }

    /// Returns the facts in the form that an event has.
    pub(super) fn for_event(&self) -> HubFacts<'_> {
        HubFacts {
            user_id: self.user_id.as_deref(),
            tags: self.tags.as_ref(),
            subprotocol: self.subprotocol,
            state: self.state.as_deref(),
            event: None,
            idempotency_key: None,
        }
    }

    /// Like [`ClientFacts::for_event`], with what a hub's client has sent beside its message.
    pub(super) fn for_message<'a>(&'a self, in_flight: &'a InFlight) -> HubFacts<'a> {
        HubFacts {
            event: in_flight.event.as_deref().map(|(name, content)| (&**name, content)),
            idempotency_key: in_flight.idempotency_key.as_deref(),
            ..self.for_event()
        }
    }
}

/// Counts a new event of the connection, and returns its origin: the run that owns the connection,
/// and the event's sequence number.
pub(super) fn next_origin(handle: &Arc<ConnectionHandle>) -> EventOrigin {
    handle.with(|session, _| {
        session.profile.events += 1;
        EventOrigin { run: handle.owner, sequence: session.profile.events }
    })
}

/// Stores the state that a backend has attached to a connection. This does nothing unless the
/// client speaks one of Web PubSub's subprotocols.
pub(super) fn set_connection_state(handle: &Arc<ConnectionHandle>, state: &str) {
    handle.with(|session, out| {
        let client = session.profile.client().filter(|client| client.protocol.is_some());
        if client.is_some_and(|client| client.connection_state.as_deref() != Some(state))
            && let Some(client) = session.profile.client_mut()
        {
            client.connection_state = Some(state.into());
            // If another node keeps a standby copy of the connection, this sends it the new state.
            // Nothing waits for the confirmation.
            session.confirm(Box::new(drop), out);
        }
    });
}
