//! The parts of a connection that backends and hubs attach to it: tags, roles, a text, and messages to acknowledge.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use parking_lot::Mutex;
use posthorn_core::message::permissions::{Permission, Permissions};
use posthorn_core::message::tags::{TagError, Tags};
use posthorn_core::protocol::web_pubsub::subprotocol::Subprotocol;
use posthorn_core::session::protection::Protection;
use tokio::sync::oneshot;
use tracing::info;

use crate::exchange::details::{Details, GROUPS_MAX};
use crate::exchange::frames::HubSnapshot;
use crate::exchange::outcome::{DeliverError, Outcome};
use crate::exchange::recovery::{RELEASE_MAX, RecoveryRequest, Released};
use crate::exchange::registry::ConnectionHandle;
use crate::exchange::request::TagChanges;
use crate::exchange::tail::TailEventKind;

impl ConnectionHandle {
    pub(super) fn details(&self) -> Details {
        let groups =
            self.groups.lock().names().iter().take(GROUPS_MAX).map(ToString::to_string).collect();
        Details {
            last_active_at_ms: self.last_active_at_ms(),
            user_id: self.user_id().map(str::to_owned),
            groups,
            session: self.state.lock().session(Instant::now()),
        }
    }

    /// The text that a backend has attached to the connection.
    pub(super) fn connection_state(&self) -> Option<Arc<str>> {
        self.hub.as_ref()?.connection_state.lock().clone()
    }

    pub(super) fn set_connection_state(&self, state: &str) {
        let Some(hub) = &self.hub else { return };
        let before = hub.connection_state.lock().replace(state.into());
        if before.as_deref() != Some(state) {
            drop(self.send_state());
        }
    }

    /// `None` if the client cannot use groups by itself.
    pub(super) fn permissions(&self) -> Option<&Mutex<Permissions>> {
        let of_sender = || self.raw_sender.as_ref().map(|sender| &sender.permissions);
        self.hub.as_ref().map(|hub| &hub.permissions).or_else(of_sender)
    }

    /// Whether the client has a permission now. Backends can take it away at any time.
    pub(super) fn may(&self, permission: Permission, group: &str) -> bool {
        self.permissions().is_some_and(|own| own.lock().allows(permission, group))
    }

    pub(super) fn hub_snapshot(&self) -> Option<HubSnapshot> {
        let (user_id, state) = (self.user_id().map(Box::from), self.connection_state());
        let subprotocol = self.protocol().map(Subprotocol::name);
        let is_needed = subprotocol.is_some() || self.user_id() != self.info.user_id();
        is_needed.then_some(HubSnapshot { user_id, subprotocol, state })
    }

    /// Changes some tags. Empty values remove theirs.
    pub(super) fn set_tags<'t>(
        &self,
        changes: impl IntoIterator<Item = (&'t str, &'t str)>,
    ) -> Result<(), TagError> {
        let mut tags = self.tags_mut();
        let mut changed = tags.as_deref().cloned().unwrap_or_default();
        for (name, value) in changes {
            changed.set(name, value)?;
        }
        *tags = (!changed.is_empty()).then(|| Box::new(changed));
        Ok(())
    }

    pub(super) fn change_tags(&self, changes: &TagChanges) -> Outcome {
        let changes = changes.iter().map(|(name, value)| (&**name, &**value));
        // The names and values are valid, so there are too many.
        self.set_tags(changes).map_err(|_| DeliverError::TooManyGroups)?;
        self.on_changed();
        Ok(())
    }

    /// Adds tags in the form of [`Tags::parse`].
    pub(super) fn parse_tags(&self, text: Option<&str>) {
        let Some(text) = text else { return };
        let set = Tags::parse(text).and_then(|tags| self.set_tags(tags.iter()));
        if let Err(error) = set {
            let (api, connection) = (&self.info.endpoint.api_id, self.info.connection);
            info!(%api, %connection, %error, "could not tag a connection");
        }
    }

    /// Applies what a handler of a hub answered to `$connect`.
    pub(super) fn on_connect_answer(&self, roles: Option<&[String]>, state: Option<&str>) {
        state.into_iter().for_each(|state| self.set_connection_state(state));
        let (Some(own), Some(roles)) = (self.permissions(), roles) else { return };
        // A client with an invalid role has no permissions.
        let permissions = Permissions::from_roles(roles.iter().map(|role| &**role));
        *own.lock() = permissions.unwrap_or_else(|error| {
            let (api, connection) = (&self.info.endpoint.api_id, self.info.connection);
            info!(%api, %connection, %error, "the answer to $connect has an invalid role");
            Permissions::default()
        });
    }

    /// The client has received all numbered messages up to this one.
    pub(super) fn on_acknowledged(&self, number: u64) {
        self.state.lock().on_acknowledged(&self.outboxes, number);
    }

    /// Asks the task that has the connection to release it, because the client has returned. `None` if it does not.
    pub async fn recover(&self) -> Option<Released> {
        let (request, released) = oneshot::channel();
        // A client that returns twice gets its connection at the later socket.
        *self.hub.as_ref()?.recovery.lock() = Some(request);
        self.waker.wake();
        tokio::time::timeout(RELEASE_MAX, released).await.ok()?.ok()
    }

    /// Whether the connection should have a standby, but has none.
    pub(super) fn wants_standby(&self) -> bool {
        let wants = self.hub.as_ref().is_some_and(|hub| hub.wants_standby.load(Ordering::Relaxed));
        wants && self.state.lock().protection().is_some_and(Protection::is_alone)
    }

    pub(super) fn has_open_streams(&self) -> bool {
        self.hub.as_ref().is_some_and(|hub| !hub.streams.lock().is_empty())
    }

    pub fn has_recovery_request(&self) -> bool {
        self.hub.as_ref().is_some_and(|hub| hub.recovery.lock().is_some())
    }

    pub fn take_recovery_request(&self) -> Option<RecoveryRequest> {
        self.hub.as_ref()?.recovery.lock().take()
    }

    /// The client has lost its socket or is about to, and may return.
    pub fn on_suspended(&self) {
        let mut state = self.state.lock();
        let was_suspended = state.is_suspended();
        let unfinished = state.suspend(Instant::now(), &self.outboxes);
        drop(state);
        if !was_suspended {
            self.tails.show(|_| TailEventKind::Suspended);
        }
        // The messages are kept, so the client may still get them.
        unfinished.into_iter().for_each(|(responder, _)| responder(Err(DeliverError::Unknown)));
    }

    /// The client has returned. Queues what it has not acknowledged.
    pub(super) fn on_resumed(&self, now: Instant) {
        self.tails.show(|_| TailEventKind::Recovered);
        self.state.lock().resume(now, &self.outboxes);
    }
}
