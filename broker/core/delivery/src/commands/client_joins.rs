//! Joins and leaves a group at the client's own request.
//!
//! A consent is checked under the lock that adds the member. So a removal either cancels the join, or finds the member.

use std::sync::Arc;

use posthorn_session::profile::Profile;
use posthorn_session::requests::consents::JoinId;
use posthorn_types::message::history::Replay;
use posthorn_types::message::outcome::{Answered, DeliverError, Outcome};
use posthorn_types::message::permissions::Permission;
use posthorn_types::message::presence_role::PresenceRole;
use posthorn_types::message::topic::Audience;

use crate::commands::{Commands, cancel_joins};
use crate::host::{Host, Then};
use crate::local::handle::Handle;
use crate::local::topic_members::Joins;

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
    /// The client may send to the group until it leaves.
    pub may_send: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinError {
    /// The client has left, or a backend has removed it, while it waited for the consent.
    Cancelled,
    Failed(DeliverError),
}

impl From<DeliverError> for JoinError {
    fn from(error: DeliverError) -> JoinError {
        JoinError::Failed(error)
    }
}

impl ClientJoin {
    /// False if it names a position that is not in the group's history.
    pub fn has_valid_position<H: Host>(&self, handle: &Handle<H>) -> bool {
        self.replay.after.iter().all(|position| {
            let topic = handle.topic(Audience::Group(self.group.clone()));
            position.topic == topic.id() && handle.has_history(&topic)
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
        if handle.read(|session| session.is_over() || session.calls.is_closing()) {
            return then(Err(JoinError::Failed(DeliverError::Gone)));
        }
        let ClientJoin { group, replay } = self;
        let audience = Audience::Group(group.clone());
        let topic = handle.topic(audience.clone());
        let id = topic.id();
        let join = |profile: &mut Profile| {
            let waits =
                |consent: Consent| profile.consents_mut().is_some_and(|all| all.end(consent.join));
            if !consent.is_none_or(waits) {
                return Err(JoinError::Cancelled);
            }
            let kept_role = profile.presence_role(&group);
            match consent.is_some() || profile.is_extended() {
                true => {
                    profile.join_itself(
                        group.clone(),
                        consent.map_or(kept_role, |consent| consent.role),
                    )?;
                }
                false => profile.join(&audience)?,
            }
            if let Some((consent, all)) = consent.zip(profile.consents_mut()) {
                all.set_may_send(&group, consent.may_send);
            }
            // A client with extensions names its position in each join that has one.
            if (!replay.is_empty() || profile.is_extended()) && profile.follows().is_some() {
                profile.follows_mut().forget_requested(id);
            }
            Ok(())
        };
        let joins = match commands.local.members.join_with(handle, topic, &replay, join) {
            Ok(change) => Joins { last: Some(change), outcome: Ok(()) },
            Err(JoinError::Failed(error)) => Joins { last: None, outcome: Err(error) },
            Err(JoinError::Cancelled) => return then(Err(JoinError::Cancelled)),
        };
        let then = move |outcome: Outcome| then(outcome.map_err(JoinError::Failed));
        commands.complete_joins(handle, joins, move |joined| *joined == audience, then);
    }
}

/// Undoes the client's own join. Continues with false if its credentials or a backend keep it in the group. With a role and
/// without extensions, it leaves even then.
pub fn leave<H: Host>(
    commands: &Commands<H>,
    handle: &Arc<Handle<H>>,
    group: &Arc<str>,
    then: impl Then<Result<bool, DeliverError>>,
) {
    if handle.is_over() {
        return then(Err(DeliverError::Gone));
    }
    handle.with(|session, _| cancel_joins(&mut session.profile, |asked| *asked == **group));
    let (members, audience, mut stays) =
        (&commands.local.members, Audience::Group(group.clone()), false);
    members.leave_unless(handle, audience.clone(), |profile| {
        stays = profile.is_assigned(group)
            && (profile.is_extended() || !profile.may(Permission::JoinLeaveGroup, group));
        stays
    });
    if stays {
        // The role from the consent ends, which watchers must see.
        let _ = members.join_with(handle, handle.topic(audience), &Replay::default(), |profile| {
            let is_assigned = profile.is_assigned(group);
            let client = profile.client_mut().filter(|_| is_assigned);
            client.map(|client| client.consents.withdraw(group)).ok_or(JoinError::Cancelled)
        });
    }
    let then = Box::new(move |confirmed: Answered| then(confirmed.map(|_| !stays)));
    handle.with(|session, out| session.confirm(then, out));
}
