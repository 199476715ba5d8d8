//! Joins a connection to a group at its client's own request.
//!
//! A consent is checked under the lock that adds the member. So a removal either cancels the join, or finds the member.

use std::cell::Cell;
use std::sync::Arc;

use posthorn_session::consents::JoinId;
use posthorn_session::profile::Profile;
use posthorn_types::message::history::Replay;
use posthorn_types::message::outcome::{DeliverError, Outcome};
use posthorn_types::message::presence_role::PresenceRole;
use posthorn_types::message::topic::Audience;

use crate::delivery::commands::Commands;
use crate::delivery::host::{Host, Then};
use crate::delivery::local::handle::Handle;

pub struct ClientJoin {
    pub group: Arc<str>,
    /// Has at most one position.
    pub replay: Replay,
}

/// A backend's yes to a join.
#[derive(Debug, Clone, Copy)]
pub struct Consent {
    pub join: JoinId,
    pub role: Option<PresenceRole>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinError {
    /// The client has left, or a backend has removed it, while it waited for the consent.
    Cancelled,
    Failed(DeliverError),
}

impl ClientJoin {
    /// False if it names a position that is not in the group's history.
    pub fn has_valid_position<H: Host>(&self, handle: &Handle<H>) -> bool {
        self.replay.after.iter().all(|position| {
            let topic = handle.topic(Audience::Group(self.group.clone()));
            position.topic == topic.id() && handle.host().history(&topic).is_some()
        })
    }

    /// Without a consent, the client has a role for the group. Continues as for a backend's call.
    pub fn perform<H: Host>(
        self,
        commands: &Commands<H>,
        handle: &Arc<Handle<H>>,
        consent: Option<Consent>,
        then: impl Then<Result<(), JoinError>>,
    ) {
        if handle.is_over() {
            return then(Err(JoinError::Failed(DeliverError::Gone)));
        }
        let ClientJoin { group, replay } = self;
        let (audience, is_cancelled) = (Audience::Group(group.clone()), Cell::new(false));
        let topic = handle.topic(audience.clone());
        let id = topic.id();
        let join = |profile: &mut Profile| {
            let waits =
                |consent: Consent| profile.consents_mut().is_some_and(|all| all.end(consent.join));
            if !consent.is_none_or(waits) {
                is_cancelled.set(true);
                return Err(DeliverError::Gone);
            }
            profile.join(&audience)?;
            if !replay.is_empty() && profile.follows().is_some() {
                profile.follows_mut().forget_requested(id);
            }
            if let Some(consent) = consent
                && let Some(client) = profile.client_mut()
            {
                client.consents.give(group, consent.role);
            }
            Ok(())
        };
        let joins = commands.local.members.join_with(handle, topic, &replay, join);
        if is_cancelled.get() {
            return then(Err(JoinError::Cancelled));
        }
        let then = move |outcome: Outcome| then(outcome.map_err(JoinError::Failed));
        commands.complete_joins(handle, joins, move |joined| *joined == audience, then);
    }
}
