//! Copies a connection to its standby, and its later changes.
//!
//! Invariants:
//!
//! * Once a change of groups, tags or permissions is acknowledged, the standby knows it.
//! * The standby gets the changes in order.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use posthorn_core::gateway::event::connection_info::ConnectionInfo;
use posthorn_core::ids::NodeRun;
use posthorn_core::message::group_state::GroupStates;
use posthorn_core::message::permissions::Permissions;
use posthorn_core::message::tags::Tags;
use posthorn_core::protocol::web_pubsub::subprotocol::Subprotocol;
use posthorn_core::session::acks::AckIds;
use posthorn_core::session::protection::{Change, Next, Protection};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::exchange::connection_state::{Due, Held, State};
use crate::exchange::frames::HubState;
use crate::exchange::outboxes::Outboxes;
use crate::exchange::outcome::{DeliverError, Outcome};
use crate::exchange::records::{CopyRecord, Record};
use crate::exchange::registry::ConnectionHandle;
use crate::exchange::standby_link::StandbyLink;
use crate::telemetry::{GaugeGuard, StageMetrics};

/// The parts of a connection that can change, without its messages. Nodes of different releases exchange its JSON.
#[derive(Serialize, Deserialize)]
pub(super) struct CopiedState {
    user: Option<Box<str>>,
    pub(super) groups: BTreeSet<Arc<str>>,
    tags: Option<Box<Tags>>,
    subprotocol: Box<str>,
    reconnection_token: Option<Box<str>>,
    permissions: Permissions,
    acks: AckIds,
    connection_state: Option<Arc<str>>,
    group_states: GroupStates,
    subscriptions: BTreeSet<Arc<str>>,
    /// Number of events sent to backends.
    events: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    principal: Option<Arc<str>>,
}

impl ConnectionHandle {
    // ---- at the owner ----

    /// Sends a copy to a standby. Returns the number of its first record, and a receiver that is notified once the standby has
    /// joined the connection's topics. `None` if the connection has another standby, is closing, or cannot have one.
    pub(super) fn copy_to(&self, link: &Arc<StandbyLink>) -> Option<(u64, oneshot::Receiver<()>)> {
        let hub = self.hub.as_ref()?;
        hub.had_standby.store(true, Ordering::SeqCst);
        let _in_order = hub.copying.lock();
        let parts = [self.info.encode().into(), self.copied_state(hub)];
        self.state.lock().copy_to(link, self.info.connection, parts)
    }

    /// Tells the standby, if there is one, that groups, tags or permissions have changed.
    pub(super) fn send_state(&self) -> Option<oneshot::Receiver<()>> {
        let hub = self.hub.as_ref()?;
        let _in_order = hub.copying.lock();
        self.state.lock().protection()?.standby()?;
        let state = self.copied_state(hub);
        self.state.lock().ask(Record::State(state))
    }

    /// Groups, tags, permissions or states have changed. [`ConnectionHandle::replicate`] tells the standby.
    pub(super) fn on_changed(&self) {
        if let Some(hub) = &self.hub {
            hub.changes.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// The future resolves once a node that takes over knows all changes so far, or fails if one may have without them.
    /// Only one state of a connection is on its way at a time, and later changes share the next.
    pub(super) fn replicate(self: &Arc<Self>) -> impl Future<Output = Outcome> + Send + use<> {
        let handle = self.had_standby().then(|| self.clone());
        let own = self.hub.as_ref().map_or(0, |hub| hub.changes.load(Ordering::SeqCst));
        async move {
            let Some(handle) = handle else { return Ok(()) };
            let Some(hub) = &handle.hub else { return Ok(()) };
            let mut replicated = hub.replicated.lock().await;
            if *replicated < own {
                let all = hub.changes.load(Ordering::SeqCst);
                handle.confirm_state().await?;
                *replicated = all;
            }
            Ok(())
        }
    }

    async fn confirm_state(&self) -> Outcome {
        if is_done(self.send_state()).await {
            return Ok(());
        }
        // The standby must not take over with the previous state.
        self.standby_settled().await;
        let is_owner = self.state.lock().protection().is_some_and(|own| !own.has_moved());
        is_owner.then_some(()).ok_or(DeliverError::MOVED)
    }

    /// Asks the standby to drop its copy of a connection that is closing for good. The future tells whether there is none.
    pub(super) fn drop_copy(&self) -> impl Future<Output = bool> + Send + use<> {
        let asked = self.had_standby().then(|| self.state.lock().ask(Record::End));
        async {
            let Some(asked) = asked else { return true };
            is_done(asked).await
        }
    }

    /// A connection that has ended here is not gone if another node has it.
    pub(super) fn unless_moved(&self, error: DeliverError) -> DeliverError {
        if error == DeliverError::Gone && self.has_moved() { DeliverError::MOVED } else { error }
    }

    /// Waits while the connection gets or loses a standby. Returns whether it has one.
    pub(super) async fn standby_settled(&self) -> bool {
        let Some(hub) = &self.hub else { return false };
        loop {
            let mut changed = pin!(hub.standby_changed.notified());
            changed.as_mut().enable();
            match self.state.lock().protection() {
                None => return false,
                Some(protection) if protection.is_protected() => return true,
                Some(protection) if protection.is_alone() || protection.has_moved() => {
                    return false;
                }
                Some(_) => (),
            }
            changed.await;
        }
    }

    /// Something has happened to the standby. Returns the change of the directory to make.
    pub(super) fn on_standby(
        &self,
        event: impl FnOnce(&mut Protection<Held>) -> Next<Held>,
    ) -> Option<Change> {
        let (due, change) = self.state.lock().on_standby(&self.outboxes, event);
        if change == Some(Change::Remove) {
            self.on_unprotected();
        }
        self.on_standby_changed(due);
        change
    }

    /// Another node owns the connection.
    pub(super) fn on_moved(&self) {
        self.hub.iter().for_each(|hub| hub.has_moved.store(true, Ordering::SeqCst));
        let due = self.state.lock().on_moved();
        self.on_unprotected();
        self.on_standby_changed(due);
    }

    /// The directory names the standby. `counted` counts the connection as protected.
    pub(super) fn on_named(&self, standby: NodeRun, counted: GaugeGuard) {
        self.on_standby(|protection| {
            protection.on_named(standby);
            Next::nothing()
        });
        let Some(hub) = &self.hub else { return };
        // Locked first, so that a standby that fails meanwhile is not counted.
        let mut protected = hub.protected.lock();
        if self.state.lock().protection().is_some_and(Protection::is_protected) {
            *protected = Some(counted);
        }
    }

    /// No other node continues the connection any more.
    pub(super) fn on_unprotected(&self) {
        self.hub.iter().for_each(|hub| drop(hub.protected.lock().take()));
    }

    /// Whether another node may have a copy, and so may have taken the connection over.
    pub(super) fn had_standby(&self) -> bool {
        self.hub.as_ref().is_some_and(|hub| hub.had_standby.load(Ordering::SeqCst))
    }

    /// Whether another node has the connection.
    pub fn has_moved(&self) -> bool {
        self.hub.as_ref().is_some_and(|hub| hub.has_moved.load(Ordering::SeqCst))
    }

    fn on_standby_changed(&self, due: Vec<Due>) {
        self.waker.wake();
        due.into_iter().for_each(|(responder, result)| responder(result));
        self.hub.iter().for_each(|hub| hub.standby_changed.notify_waiters());
    }

    fn copied_state(&self, hub: &HubState) -> Bytes {
        // One lock at a time: others take these in any order.
        let groups = self.groups.lock().names().clone();
        let tags = self.read_tags(|tags| (!tags.is_empty()).then(|| Box::new(tags.clone())));
        let permissions = hub.permissions.lock().clone();
        let acks = hub.acks.lock().clone();
        let connection_state = hub.connection_state.lock().clone();
        let group_states = hub.group_states.lock().clone();
        let subscriptions = hub.subscriptions.lock().clone();
        let state = CopiedState {
            user: self.user_id().map(Box::from),
            groups,
            tags,
            subprotocol: hub.subprotocol.clone(),
            reconnection_token: hub.reconnection_token.clone(),
            permissions,
            acks,
            connection_state,
            group_states,
            subscriptions,
            events: self.events.load(Ordering::Relaxed),
            principal: hub.principal.clone(),
        };
        // Texts, numbers and sets of them can always be serialized.
        serde_json::to_vec(&state).unwrap_or_default().into()
    }

    // ---- at the standby ----

    /// The copy of a connection of another node. `None` if it is malformed.
    pub(super) fn of_copy(
        (info, run): (ConnectionInfo, NodeRun),
        (record, copy): (u64, &CopyRecord),
        metrics: Arc<StageMetrics>,
        outboxes: Arc<Outboxes>,
    ) -> Option<(ConnectionHandle, CopiedState)> {
        let copied: CopiedState = serde_json::from_slice(&copy.state).ok()?;
        let hub = HubState::restored(
            Subprotocol::named(&copied.subprotocol)?,
            copied.subprotocol.clone(),
            copied.reconnection_token.clone(),
        );
        let hub = HubState { principal: copied.principal.clone(), ..hub };
        let parts = (Some(Box::new(hub)), None);
        let mut handle = ConnectionHandle::new(info, run, metrics, outboxes, parts);
        handle.state = Mutex::new(State::of_copy(Instant::now(), record, copy));
        handle.set_user_id(copied.user.as_deref().unwrap_or_default());
        handle.apply_state(&copied);
        Some((handle, copied))
    }

    /// Applies everything but the groups.
    pub(super) fn apply_state(&self, copied: &CopiedState) {
        self.tags_mut().clone_from(&copied.tags);
        self.events.store(copied.events, Ordering::Relaxed);
        let Some(hub) = &self.hub else { return };
        hub.permissions.lock().clone_from(&copied.permissions);
        hub.acks.lock().clone_from(&copied.acks);
        hub.connection_state.lock().clone_from(&copied.connection_state);
        hub.group_states.lock().clone_from(&copied.group_states);
        hub.subscriptions.lock().clone_from(&copied.subscriptions);
    }

    /// This node owns the connection now, as the `takeover`th that it has taken over. Its client has no socket yet.
    pub(super) fn take_over(&self, takeover: u64) {
        self.hub.iter().for_each(|hub| hub.takeover.store(takeover, Ordering::SeqCst));
        self.state.lock().take_over(Instant::now(), &self.outboxes);
    }

    /// Whether this node is the connection's standby.
    pub(super) fn is_copy(&self) -> bool {
        self.hub.is_some() && self.state.lock().is_copy()
    }

    /// Whether this node has taken the connection over after this many others.
    pub(super) fn was_taken_over_after(&self, takeovers: u64) -> bool {
        self.hub.as_ref().is_some_and(|hub| hub.takeover.load(Ordering::SeqCst) > takeovers)
    }
}

/// Whether a standby was asked, and has done it.
async fn is_done(asked: Option<oneshot::Receiver<()>>) -> bool {
    let Some(asked) = asked else { return false };
    asked.await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The encoding of release 0.2. It must stay readable, so a new field needs a default.
    const FULL: &str = concat!(
        r#"{"user":"ada","groups":["lobby"],"tags":{"plan":"pro"},"#,
        r#""subprotocol":"json.reliable.webpubsub.azure.v1","reconnection_token":"token","#,
        r#""permissions":{"join_leave":{"all":true,"patterns":[],"exceptions":["staff"]},"#,
        r#""send":{"all":false,"patterns":[{"parts":["AnyWithoutDot",{"Exactly":"."},"One","Any"],"#,
        r#""ignores_case":false}],"exceptions":[]}},"#,
        r#""acks":{"ranges":[{"start":3,"end":4}],"count":2},"connection_state":"state","#,
        r#""group_states":{"by_group":{"hall":{"texts":null,"updated_at_ms":5},"#,
        r#""lobby":{"texts":{"mood":"fine"},"updated_at_ms":6}},"updated_at_ms":6},"#,
        r#""subscriptions":["hall"],"events":7}"#,
    );
    const EMPTY: &str = concat!(
        r#"{"user":null,"groups":[],"tags":null,"subprotocol":"","reconnection_token":null,"#,
        r#""permissions":{"join_leave":{"all":false,"patterns":[],"exceptions":[]},"#,
        r#""send":{"all":false,"patterns":[],"exceptions":[]}},"acks":{"ranges":[],"count":0},"#,
        r#""connection_state":null,"group_states":{"by_group":{},"updated_at_ms":0},"#,
        r#""subscriptions":[],"events":0}"#,
    );

    #[test]
    fn copies_are_written_in_the_released_encoding() {
        for text in [FULL, EMPTY] {
            let state: CopiedState = serde_json::from_str(text).unwrap();
            assert_eq!(serde_json::to_string(&state).unwrap(), text);
        }
    }

    #[test]
    fn copies_in_the_released_encoding_keep_their_meaning() {
        use posthorn_core::message::permissions::Permission::{JoinLeaveGroup, SendToGroup};

        let state: CopiedState = serde_json::from_str(FULL).unwrap();
        let may_join = |group| state.permissions.allows(JoinLeaveGroup, group);
        assert_eq!(["lobby", "staff"].map(may_join), [true, false]);
        let may_send = |group| state.permissions.allows(SendToGroup, group);
        assert_eq!(["a.b.c", "a."].map(may_send), [true, false]);
        assert_eq!([2, 3, 4, 5].map(|id| state.acks.contains(id)), [false, true, true, false]);
        assert_eq!(state.group_states.get("lobby").unwrap().updated_at_ms, 6);
        assert_eq!(state.tags.unwrap().get("plan"), Some("pro"));
    }
}
