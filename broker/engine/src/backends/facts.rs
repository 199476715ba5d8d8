//! The facts about a connection that events carry and that can change, so that the directory does not have them.

use std::sync::Arc;

use posthorn_api_gateway::event::context::Origin;
use posthorn_api_gateway::event::proxy::HubFacts;
use posthorn_session::profile::Profile;
use posthorn_session::protocol::Protocol;
use posthorn_types::connection_info::{ConnectionInfo, TAGS};
use posthorn_types::message::tags::Tags;

use crate::delivery::ConnectionHandle;

pub struct ClientFacts {
    user_id: Option<Box<str>>,
    /// `None` if they were lost with the connection's node.
    tags: Option<Tags>,
    subprotocol: Option<&'static str>,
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

    /// `user` is empty for none.
    pub(super) fn of_user(user: &str) -> ClientFacts {
        let user_id = (!user.is_empty()).then(|| user.into());
        ClientFacts { user_id, tags: None, subprotocol: None, state: None }
    }

    /// Whether the directory lacks any of them.
    pub(super) fn add_to(&self, info: &ConnectionInfo) -> bool {
        let has_tags =
            self.tags.as_ref().is_some_and(|tags| !tags.is_empty()) || info.context(TAGS).is_some();
        has_tags || self.subprotocol.is_some() || self.user_id.as_deref() != info.user_id()
    }

    pub(super) fn for_event(&self) -> HubFacts<'_> {
        let (user_id, state) = (self.user_id.as_deref(), self.state.as_deref());
        HubFacts {
            user_id,
            tags: self.tags.as_ref(),
            subprotocol: self.subprotocol,
            state,
            event: None,
            idempotency_key: None,
        }
    }
}

/// Numbers the next event that is sent to a backend.
pub(super) fn next_origin(handle: &Arc<ConnectionHandle>) -> Origin {
    handle.with(|session, _| {
        session.profile.events += 1;
        Origin { run: handle.owner, sequence: session.profile.events }
    })
}

/// Attaches a backend's text to a connection whose client has a protocol.
pub(super) fn set_connection_state(handle: &Arc<ConnectionHandle>, state: &str) {
    handle.with(|session, out| {
        let client = session.profile.client().filter(|client| client.protocol.is_some());
        if client.is_some_and(|client| client.connection_state.as_deref() != Some(state))
            && let Some(client) = session.profile.client_mut()
        {
            client.connection_state = Some(state.into());
            session.confirm(Box::new(drop), out);
        }
    });
}
