//! The calls of backends at any node, and what their outcomes promise to clients.
//!
//! When a call begins, this notes the clients that it is certain to be for, and those that must
//! never get it. When it succeeds, its message is *owed* to the former, or its change must hold for
//! them. `clients` and `promises` check that.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use posthorn_auth::scope::Scope;
use posthorn_session::Session;
use posthorn_types::close::CloseFrame;
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::command::{
    AudienceRequest, Command, ConnectionChange, ConnectionRequest, PermissionCommand,
};
use posthorn_types::message::history::Replay;
use posthorn_types::message::idempotency::IdempotencyKey;
use posthorn_types::message::outcome::{CommandOutcome, DeliverError, Reached};
use posthorn_types::message::permissions::{Permission, PermissionAction};
use posthorn_types::message::post::Post;
use posthorn_types::message::topic::{Audience, Topic};
use posthorn_types::message::websocket::Message;
use posthorn_types::queues::outbox::Progress;

use crate::clients::{ClientKind, user_of};
use crate::coverage::Happened;
use crate::handshakes::is_visitor;
use crate::memberships;
use crate::world::World;

const TIMEOUT: Duration = Duration::from_secs(4);
const TIME_TO_LIVE: Duration = Duration::from_millis(300);

/// A plain post or publish.
pub(crate) const SEND: CallAction =
    CallAction::Send { progress: Progress::Accepted, expires: false, has_key: false };

/// The index of a call in `World::calls`. It is also the text of its message, and the name of a
/// group that it creates.
pub(crate) type CallId = usize;

/// A backend's call, with all its attempts.
#[derive(Debug)]
pub(crate) struct Call {
    /// Identifies the call in the message of a failed check.
    id: CallId,
    target: CallTarget,
    what: CallAction,
    /// The life of the process that has got the last attempt.
    pub(crate) life: u64,
    /// That process's run at the time.
    pub(crate) run: Option<NodeRun>,
    /// The clients that the call is certain to be for, as long as they live.
    pub(crate) clients: Vec<ConnectionId>,
    /// Where those clients' connections were when the call began.
    places: BTreeSet<ConnectionPlace>,
    pub(crate) attempts: u32,
    /// Whether an attempt is in flight.
    pub(crate) is_open: bool,
    pub(crate) succeeded_at: Option<Duration>,
    /// The first call that began after this one had succeeded.
    followed_by: Option<CallId>,
}

/// A connection, its owner, and its number among that node's takeovers.
type ConnectionPlace = (ConnectionId, NodeRun, u64);

/// The connections that a call is for.
#[derive(Debug, Clone)]
pub(crate) enum CallTarget {
    One(ConnectionId),
    Many(Audience),
}

/// The command of a call.
#[derive(Debug, Clone)]
pub(crate) enum CallAction {
    /// Posts or publishes a message, which may have a time to live and an idempotency key.
    Send {
        progress: Progress,
        expires: bool,
        has_key: bool,
    },
    /// Publishes to the members whose tag has this value.
    SendIf(Arc<str>),
    /// Sets the tag to this value.
    Tag(Arc<str>),
    Join(Arc<str>),
    Remove(Arc<str>),
    /// Revokes the permission to send to this group.
    Revoke(Arc<str>),
    Close,
    Count,
}

impl Call {
    pub(crate) fn audience(&self) -> Option<&Audience> {
        let CallTarget::Many(audience) = &self.target else { return None };
        Some(audience)
    }

    /// Whether this call had succeeded when another call began. A repeated call has no place in the
    /// order.
    pub(crate) fn precedes(&self, other: CallId) -> bool {
        self.attempts == 1 && self.followed_by.is_some_and(|next| next <= other)
    }

    /// Checks that a message was not written to a client after its time to live.
    ///
    /// This applies only to the clients that the call was certain to be for. A node that a publish
    /// has not waited for may get it late, and then have other members.
    pub(crate) fn assert_in_time(&self, id: ConnectionId, written: Duration) {
        if let (CallAction::Send { expires: true, .. }, Some(at)) = (&self.what, self.succeeded_at)
        {
            let is_late = written > at + TIME_TO_LIVE && self.clients.contains(&id);
            assert!(!is_late, "written to {id} after its time to live: {self:?}");
        }
    }

    /// Returns the command that a node gets for this call.
    fn command(&self) -> Command {
        Command::Change(match &self.what {
            CallAction::Send { progress, expires, has_key } => {
                let text = self.id.to_string();
                let post = Post {
                    progress: *progress,
                    time_to_live: expires.then_some(TIME_TO_LIVE),
                    idempotency_key: has_key.then(|| IdempotencyKey::new("backend", &text)),
                    ..Post::new(Message::text(text))
                };
                return Command::Post(post.into());
            }
            CallAction::SendIf(_) => {
                return Command::Post(Post::new(Message::text(self.id.to_string())).into());
            }
            CallAction::Tag(value) => {
                ConnectionChange::SetTags([("plan".into(), (**value).into())].into())
            }
            CallAction::Count => return Command::Get,
            CallAction::Join(group) => {
                ConnectionChange::AddToGroups(vec![group.clone()], Replay::default())
            }
            CallAction::Remove(group) => ConnectionChange::RemoveFromGroups(vec![group.clone()]),
            CallAction::Revoke(group) => ConnectionChange::Permission(PermissionCommand {
                action: PermissionAction::Revoke,
                permission: Permission::SendToGroup,
                group: group.clone(),
            }),
            CallAction::Close => {
                ConnectionChange::Close(CloseFrame { code: 1000, reason: "".into() })
            }
        })
    }
}

impl World {
    /// Handles the outcomes of calls, and begins new calls at random.
    pub(crate) fn turn_backends(&mut self) {
        let outcomes = std::mem::take(&mut *self.outcomes.lock());
        for (id, outcome) in outcomes {
            self.on_outcome(id, outcome);
        }

        while !self.is_calm && self.chance.one_in(2) {
            let ids: Vec<_> = self.clients.keys().copied().filter(|id| !is_visitor(*id)).collect();
            let Some(id) = self.chance.pick(&ids) else { return };
            let (target, what) = self.choose(id);
            if let CallAction::Tag(value) = &what {
                self.begin(
                    CallTarget::Many(Audience::User(user_of(id))),
                    CallAction::SendIf(value.clone()),
                );
            }
            self.begin(target, what);
        }
    }

    /// Chooses a call for this client, and perhaps others. Each group is joined once and left once,
    /// so late requests change nothing.
    fn choose(&mut self, id: ConnectionId) -> (CallTarget, CallAction) {
        let client = &self.clients[&id];
        let name = Arc::from(self.calls.len().to_string());
        let group = self.chance.pick(&client.groups.keys().cloned().collect::<Vec<_>>());

        let connection = CallTarget::One(id);
        let user = CallTarget::Many(Audience::User(user_of(id)));
        let connection_or_user =
            if self.chance.one_in(2) { connection.clone() } else { user.clone() };
        let any_target = match &group {
            Some(group) if !self.chance.one_in(3) => {
                CallTarget::Many(Audience::Group(group.clone()))
            }
            _ => connection_or_user.clone(),
        };
        let progress = [Progress::Written, Progress::Answered].get(self.chance.below(12) as usize);
        let progress = progress.copied().unwrap_or_default();
        let expires = progress == Progress::Accepted && self.chance.one_in(6);
        match (self.chance.below(100), group) {
            (0..25, _) => {
                (connection, CallAction::Send { progress, expires, has_key: self.chance.one_in(2) })
            }
            (25..37, _) if client.groups.len() < 12 => (connection_or_user, CallAction::Join(name)),
            (37..45, Some(group)) => (any_target, CallAction::Remove(group)),
            (45..52, _) if ClientKind::from_id(id) != ClientKind::Plain => {
                (connection, CallAction::Revoke(name))
            }
            (52, _) => (if self.chance.one_in(4) { user } else { connection }, CallAction::Close),
            (53..58, _) => (connection_or_user, CallAction::Count),
            // Members join and leave this group all the time.
            (58..72, _) => (
                CallTarget::Many(Audience::Group(memberships::GROUP.into())),
                CallAction::Send { progress, expires, has_key: self.chance.one_in(2) },
            ),
            (72..78, _) => (connection_or_user, CallAction::Tag(name)),
            _ => {
                (any_target, CallAction::Send { progress, expires, has_key: self.chance.one_in(2) })
            }
        }
    }

    pub(crate) fn count_members(&mut self, audience: Audience) {
        self.begin(CallTarget::Many(audience), CallAction::Count);
    }

    /// Begins a call at a random machine.
    pub(crate) fn begin(&mut self, target: CallTarget, what: CallAction) {
        let index = self.chance.below(self.machines.len() as u64) as usize;
        self.begin_at(index, target, what);
    }

    /// Begins a call at the machine with this index.
    pub(crate) fn begin_at(&mut self, index: usize, target: CallTarget, what: CallAction) {
        let id = self.calls.len();
        let mut clients = Vec::new();
        for (connection, client) in &mut self.clients {
            // `None` if it is uncertain whether the client is a member.
            let is_for = match &target {
                CallTarget::One(target) => Some(target == connection),
                CallTarget::Many(Audience::Group(group)) => client.groups.get(group).copied(),
                CallTarget::Many(audience) => {
                    Some(*audience == Audience::User(user_of(*connection)))
                }
            };
            match is_for {
                Some(true) => clients.push(*connection),
                Some(false) => _ = client.forbidden.insert(id),
                None => (),
            }
            // A membership is uncertain from the beginning of its removal.
            if let CallAction::Remove(group) = &what
                && is_for != Some(false)
                && client.groups.get(group) == Some(&true)
            {
                client.groups.remove(group);
            }
        }

        let places = self.places().filter(|(id, ..)| clients.contains(id)).collect();
        self.calls.push(Call {
            id,
            target,
            what,
            life: 0,
            run: None,
            clients,
            places,
            attempts: 0,
            is_open: false,
            succeeded_at: None,
            followed_by: None,
        });
        self.attempt(index, id);
    }

    /// Sends a call to the machine with this index, if its process runs.
    fn attempt(&mut self, index: usize, id: CallId) {
        self.trace(format_args!("machine {index} gets call {id}"));
        let Some(process) = &self.machines[index].process else { return };
        let call = &mut self.calls[id];
        call.life = process.life;
        call.attempts += 1;
        call.is_open = true;
        call.run = process.run();

        let command = call.command();
        let deadline = self.start + self.now + TIMEOUT;
        let outcomes = self.outcomes.clone();
        let report = move |outcome| outcomes.lock().push((id, outcome));
        match call.target.clone() {
            CallTarget::One(connection) => {
                let responder = Box::new(move |outcome: CommandOutcome| {
                    report(outcome.map(|_| Reached { accepted: 1, ..Reached::default() }));
                });
                let request = ConnectionRequest { connection, command };
                process.delivery.posts().send(request, Scope::everyone(), deadline, responder);
            }
            CallTarget::Many(audience) => {
                let topic = Topic { api: "api".into(), stage: "stage".into(), audience };
                // Some publishes are made by clients of this node. It checks its lease for them,
                // and may pause just afterwards.
                let is_from_client = command.post().is_some() && id.is_multiple_of(4);
                let client_run =
                    process.run().filter(|run| is_from_client && self.truth.is_current(*run));
                let mut request = AudienceRequest::new(topic, command);
                if let CallAction::SendIf(value) = &call.what {
                    request.filter =
                        Some(format!("tags/plan eq '{value}'").parse().expect("a filter"));
                }
                process.delivery.publisher().send(request, deadline, client_run, Box::new(report));
            }
        }
    }

    /// Handles the outcome of an attempt. A message for one connection that has certainly failed
    /// must never be delivered.
    fn on_outcome(&mut self, id: CallId, outcome: Result<Reached, DeliverError>) {
        self.trace(format_args!("{outcome:?} for {:?}", self.calls[id]));
        let call = &mut self.calls[id];
        call.is_open = false;
        let error = match (outcome, &call.target) {
            (Ok(reached), _) if reached.nodes_unknown == 0 => {
                self.on_success(id, &reached);
                return;
            }
            (Err(error), CallTarget::One(_)) => error,
            _ => {
                self.repeat(id);
                return;
            }
        };
        let Some(client) = self.clients.get_mut(&call.clients[0]) else { return };
        match error {
            DeliverError::Gone => {
                client.death_cause = Some(format!("was called gone: {call:?}"));
                self.coverage.count(Happened::CalledGone);
            }
            DeliverError::TooSlow | DeliverError::BUSY => self.coverage.count(Happened::QueueFull),
            _ => (),
        }
        if error != DeliverError::Unknown && call.attempts == 1 {
            assert!(!client.received.contains_key(&id), "{error:?}, but delivered: {call:?}");
            client.forbidden.insert(id);
        } else {
            self.repeat(id);
        }
    }

    /// Repeats a call whose outcome is unknown at a random machine, if it has an idempotency key
    /// and attempts left.
    pub(crate) fn repeat(&mut self, id: CallId) {
        let Call { what, attempts, .. } = &self.calls[id];
        if matches!(what, CallAction::Send { has_key: true, expires: false, .. }) && *attempts < 4 {
            let index = self.chance.below(self.machines.len() as u64) as usize;
            self.attempt(index, id);
        }
    }

    /// Records what the success of a call promises to its clients.
    fn on_success(&mut self, id: CallId, reached: &Reached) {
        self.assert_owners_responded(&self.calls[id], reached);
        let living: BTreeSet<_> = self.living().map(|handle| handle.info.connection).collect();
        let next = self.calls.len();

        let call = &mut self.calls[id];
        call.succeeded_at = Some(self.now);
        call.followed_by = Some(next);
        if call.audience().is_some() && call.attempts > 1 {
            self.coverage.count(Happened::RepeatedPublish);
        }
        let was_skipped = |(owner, _): &(NodeRun, u64)| {
            self.truth.is_current(*owner) && !reached.responded.contains(owner)
        };
        if reached.copies.iter().any(was_skipped) {
            self.coverage.count(Happened::LeftToStandby);
        }

        let mut members = 0;
        for connection in &call.clients {
            let Some(client) = self.clients.get_mut(connection) else { continue };
            let has_stayed = match call.audience() {
                Some(Audience::Group(group)) => client.groups.get(group) == Some(&true),
                _ => true,
            };
            match &call.what {
                CallAction::Send { expires: false, .. } => {
                    // `reached.rejected` is no excuse: a client that rejects a publish is closed.
                    if has_stayed && !client.received.contains_key(&id) {
                        client.owed.insert(id, next);
                    }
                }
                CallAction::Send { .. } => {
                    if let Some(written) = client.received.get(&id) {
                        call.assert_in_time(*connection, *written);
                    }
                }
                CallAction::Count => {
                    members += u64::from(has_stayed && living.contains(connection));
                }
                _ if reached.rejected > 0 => (),
                CallAction::Join(group) => _ = client.groups.insert(group.clone(), true),
                CallAction::Remove(group)
                    if self.joined.contains(&(*connection, group.clone())) =>
                {
                    client.groups.insert(group.clone(), false);
                    self.coverage.count(Happened::LeftGroup);
                }
                CallAction::Remove(_) | CallAction::SendIf(_) | CallAction::Tag(_) => (),
                CallAction::Revoke(group) => client.revoked.push(group.clone()),
                CallAction::Close => client.death_cause = Some(format!("was closed: {call:?}")),
            }
            if let CallAction::Join(group) = &call.what
                && reached.rejected == 0
            {
                self.joined.insert((*connection, group.clone()));
            }
        }

        assert!(reached.accepted >= members, "{reached:?} misses members of {call:?}");
        self.follow_up(id);
    }

    /// Checks that a publish has succeeded without a run's response only if that run has lost its
    /// members.
    fn assert_owners_responded(&self, call: &Call, reached: &Reached) {
        let (CallAction::Send { .. }, Some(audience)) = (&call.what, call.audience()) else {
            return;
        };
        for (id, owner, _) in self.places().filter(|place| call.places.contains(place)) {
            let is_member = self.clients.get(&id).is_some_and(|client| match audience {
                Audience::Group(group) => client.groups.get(group) == Some(&true),
                _ => true,
            });
            let has_responded = reached.responded.contains(&owner);
            // A run that deregisters has given its connections up.
            let process = self.machines[owner.node.0 as usize].process.as_ref();
            let is_served =
                is_member && process.is_some_and(|process| process.run() == Some(owner));
            assert!(!is_served || has_responded, "{id} stays at {owner}, which may miss {call:?}");
        }
    }

    fn places(&self) -> impl Iterator<Item = ConnectionPlace> {
        self.living().map(|handle| {
            (handle.info.connection, handle.owner, handle.read(Session::takeover_number))
        })
    }

    /// Makes the calls that are most likely to fail directly after a success.
    fn follow_up(&mut self, id: CallId) {
        match &self.calls[id].what {
            _ if self.is_calm => (),
            // The publisher's replica may not have the group yet.
            CallAction::Join(group) => {
                self.begin(CallTarget::Many(Audience::Group(group.clone())), SEND);
            }
            CallAction::SendIf(_) => self.begin(self.calls[id].target.clone(), SEND),
            // The response was lost. Members may have moved since the first attempt.
            CallAction::Send { .. }
                if self.calls[id].audience().is_some() && self.chance.one_in(4) =>
            {
                self.repeat(id);
            }
            // The backend has waited with its next message, which must not overtake this one.
            CallAction::Send { .. }
                if self.calls[id].audience().is_some() && self.chance.below(4) < 2 =>
            {
                let Call { target, what, .. } = &self.calls[id];
                self.begin(target.clone(), what.clone());
            }
            _ => (),
        }
    }
}
