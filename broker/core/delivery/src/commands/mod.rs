//! Opens connections at this node, and applies backends' commands to them: posting a message,
//! reading a connection's details, and changing it.
//!
//! A *change* affects a connection's groups, tags or permissions, or closes it. A connection may
//! have a *standby*: another node that keeps a copy of it, and continues it if this node fails. A
//! change that has succeeded must also hold there. So its response waits until the standby has it.
//!
//! A connection is a member of *topics*: its groups, its user and its stage (one instance of an
//! API). A topic may store its messages in a *history*, in which each member has a *position*.
//!
//! A *session* holds the state and the queues of one connection. The *directory* is the cluster's
//! replicated table of connections.

pub mod client_joins;
mod ending;
pub mod joining;

use std::sync::Arc;

use posthorn_session::Session;
use posthorn_session::messages::outgoing::Outgoing;
use posthorn_session::profile::Profile;
use posthorn_types::close::{CloseCause, CloseFrame};
use posthorn_types::message::command::{Command, ConnectionChange, PermissionCommand};
use posthorn_types::message::history::{Position, Replay};
use posthorn_types::message::member_view::MemberEvent;
use posthorn_types::message::outcome::{CommandOutcome, CommandResult, DeliverError, Outcome};
use posthorn_types::message::permissions::{Permission, PermissionAction, TooManyExceptions};
use posthorn_types::message::topic::{Audience, Topic};

use crate::commands::ending::DeferredChange;
use crate::commands::joining::{JoiningConnection, NewConnection};
use crate::finished::calls::FinishedCalls;
use crate::finished::closes::{FinalClose, FinalCloses};
use crate::groups::interest::Interest;
use crate::histories::client::newest::NewestPositions;
use crate::histories::client::readers::Readers;
use crate::host::{BoxThen, Host, Responder, Then};
use crate::local::LocalConnections;
use crate::local::handle::Handle;
use crate::local::topic_members::Joins;
use crate::tally::Tally;

/// A backend cannot add a connection to groups while this many of the connection's calls to
/// backends are pending, such as those for the event `$joined`. That also limits the calls for
/// `$left`.
const CALLS_MAX: u32 = 2000;

/// Changes this node's connections. Their state is in their sessions.
pub struct Commands<H: Host> {
    host: Arc<H>,
    local: Arc<LocalConnections<H>>,
    /// Knows which nodes have members of which topics.
    interest: Arc<Interest<H>>,
    readers: Arc<Readers<H>>,
    /// Fetches the newest positions of histories.
    newest: Arc<NewestPositions<H>>,
    /// The idempotency keys of calls that have succeeded.
    finished_calls: Arc<FinishedCalls<H>>,
    /// The cluster's recent closes after which the client should not reconnect.
    closes: Arc<FinalCloses<H>>,
}

impl<H: Host> Commands<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        local: &Arc<LocalConnections<H>>,
        interest: &Arc<Interest<H>>,
        newest: &Arc<NewestPositions<H>>,
        finished: &Arc<FinishedCalls<H>>,
        closes: &Arc<FinalCloses<H>>,
    ) -> Arc<Self> {
        Arc::new(Commands {
            host: host.clone(),
            local: local.clone(),
            interest: interest.clone(),
            readers: newest.readers.clone(),
            newest: newest.clone(),
            finished_calls: finished.clone(),
            closes: closes.clone(),
        })
    }

    /// Registers a new connection, which accepts messages from now on, and joins its topics. These
    /// joins are committed before any later change of the cluster's directory.
    ///
    /// After that, call `PublisherLeases::announce`, so that publishers at all nodes know of the
    /// topics. Call `JoiningConnection::finish` once the client is accepted.
    pub fn open(
        self: &Arc<Self>,
        connection: NewConnection<H>,
        groups: impl IntoIterator<Item = Arc<str>>,
    ) -> JoiningConnection<H> {
        let NewConnection { info, owner, group_client: client, options, attachment } = connection;
        let mut session = Session::new(&self.local.budget, client);
        session.profile.set_options(options);
        let handle = Handle::new(&self.local, info, owner, session, attachment);
        self.local.registry.insert(handle.clone());

        let audiences = handle.read(|session| session.profile.audiences(&handle.info));
        let groups = handle.info.groups().map(Arc::from).chain(groups).map(Audience::Group);
        JoiningConnection::begin(self, handle.clone(), audiences.into_iter().chain(groups))
    }

    /// Closes this node's members of a topic as a backend would, and calls `then` with the number
    /// of closed connections.
    pub fn close_members(self: &Arc<Self>, topic: &Topic, frame: CloseFrame, then: BoxThen<u64>) {
        let this = self.clone();
        let command = Command::Change(ConnectionChange::Close(frame));
        let close = move |tally: &mut Tally<u64>, handle: Arc<Handle<H>>| {
            let is_owned_here = !handle.read(|session| session.is_copy() || session.has_moved());
            if is_owned_here {
                let tally = tally.split();
                let count = move |closed: CommandOutcome| {
                    tally.add(|sum| {
                        if closed.is_ok() {
                            *sum += 1;
                        }
                    });
                };
                this.apply(&handle, &command, Box::new(count));
            }
        };
        let members = self.local.members.snapshot(topic).into_iter();
        // The scanner `repairing` calls `close` for a few members at a time. The tally calls `then`
        // once all closes have responded.
        self.local.repairing.fold(members, Tally::new(0, then), close, Tally::finish);
    }

    /// Applies a backend's command. It takes effect before this returns, unless it is a
    /// [`DeferredChange`].
    pub(crate) fn apply(
        self: &Arc<Self>,
        handle: &Arc<Handle<H>>,
        command: &Command,
        responder: Responder,
    ) {
        match command {
            Command::Post(post) => {
                let now = self.host.now();
                let outgoing = &Outgoing::for_one(post);
                handle.with(|session, out| match session.admit_post(post.progress) {
                    // The responder gets the outcome.
                    Ok(()) => _ = handle.queue(session, out, now, outgoing, Some(responder)),
                    Err(error) => out.respond(responder, Err(error)),
                });
            }
            Command::Get | Command::List { .. } if handle.is_over() => {
                respond_gone(handle, responder);
            }
            Command::Get | Command::List { .. } => {
                let info = Arc::new(handle.info.clone());
                let details = Box::new(handle.details());
                responder(Ok(CommandResult::Found { info, details }));
            }
            // A retry of a change that has succeeded must have no second effect.
            _ if self.has_succeeded(handle, command) => responder(Ok(CommandResult::Repeated)),
            Command::Change(ConnectionChange::AddToGroups(..))
            | Command::Keyed(_, ConnectionChange::AddToGroups(..))
                if handle.read(|session| session.calls.in_flight()) >= CALLS_MAX =>
            {
                responder(Err(DeliverError::BUSY));
            }
            Command::Change(change) | Command::Keyed(_, change) => {
                // A removal or a close may have to wait until the client has got its last messages.
                let Some(deferred) = DeferredChange::for_change(handle, change, &self.local.rules)
                else {
                    self.change(handle, change, responder);
                    return;
                };
                let this = self.clone();
                let handle = handle.clone();
                let command = command.clone();
                let on_prepared = move |newest: Vec<_>| {
                    this.finish_deferred(&handle, &command, &newest, responder);
                };
                deferred.prepare(&self.newest, Box::new(on_prepared));
            }
        }
    }

    /// Whether another attempt of the same call has already succeeded.
    fn has_succeeded(&self, handle: &Handle<H>, command: &Command) -> bool {
        let api = &handle.info.endpoint.api_id;
        matches!(command, Command::Keyed(key, _) if self.finished_calls.has_succeeded(api, Some(*key)))
    }

    /// Makes a deferred change, if it is still allowed. `newest` has the newest position of each
    /// history that the connection leaves.
    fn finish_deferred(
        self: &Arc<Self>,
        handle: &Arc<Handle<H>>,
        command: &Command,
        newest: &[Position],
        responder: Responder,
    ) {
        // The *lease* is the cluster's permission for this node to act.
        let may_act = self.host.lease_status().may_act() == Some(handle.owner);
        let is_allowed = may_act && !self.has_succeeded(handle, command);
        let change = match command.change() {
            Some(change) if is_allowed => change,
            // During the wait, this node has lost its lease, or another attempt has succeeded.
            skipped => {
                if let Some(ConnectionChange::Close(_)) = skipped {
                    ending::cancel_close(handle.clone());
                }
                responder(if may_act {
                    Ok(CommandResult::Repeated)
                } else {
                    Err(DeliverError::FENCED)
                });
                return;
            }
        };

        handle.with(|session, _| {
            for position in newest {
                session.settle_at(*position);
            }
        });
        self.change(handle, change, responder);
    }

    /// Makes a change at once, and responds when it is certain to last.
    pub fn change(
        self: &Arc<Self>,
        handle: &Arc<Handle<H>>,
        change: &ConnectionChange,
        responder: Responder,
    ) {
        if handle.is_over() {
            if let ConnectionChange::Close(frame) = change {
                // The connection is already closing, but the client's last messages may still wait
                // for their backend. A ban discards them, as the expiry of a token does.
                let cause = if handle.is_banned() {
                    CloseCause::Expired
                } else {
                    CloseCause::ByBackend(Arc::new(frame.clone()))
                };
                handle.with(|session, out| session.stop_input(cause, out));
            }
            respond_gone(handle, responder);
            return;
        }

        match change {
            ConnectionChange::AddToGroups(groups, replay) => {
                self.add_to_groups(handle, groups, replay, responder);
            }
            ConnectionChange::RemoveFromGroups(groups) => {
                self.remove_from_groups(handle, groups);
                respond_when_confirmed(handle, Ok(CommandResult::Done), responder);
            }
            ConnectionChange::SetTags(tags) => {
                let tags = tags.iter().map(|(name, value)| (&**name, &**value));
                let (set_result, has_user_data_changed) =
                    handle.with(|Session { profile, .. }, _| {
                        let before = profile.user_data(&handle.info);
                        let set_result = profile.set_tags(tags);
                        let has_changed = before != profile.user_data(&handle.info);
                        if has_changed && let Some(times) = profile.presence_times_mut() {
                            times.on_data_changed(handle.host().epoch_ms());
                        }
                        (set_result, has_changed)
                    });
                if has_user_data_changed {
                    self.local.members.notify_watchers(handle, MemberEvent::Changed);
                }
                // The names and values are valid, so an error means that there are too many tags.
                // Tags share the error for too many groups.
                let outcome = set_result
                    .map(|()| CommandResult::Done)
                    .map_err(|_| DeliverError::TooManyGroups);
                respond_when_confirmed(handle, outcome, responder);
            }
            ConnectionChange::Permission(command) => {
                let outcome =
                    handle.with(|session, _| apply_permission(&mut session.profile, command));
                respond_when_confirmed(handle, outcome, responder);
            }
            ConnectionChange::Close(frame) => self.close(handle, frame, responder),
        }
    }

    /// Removes a connection from these groups, or from all if none is named. Also cancels its
    /// pending joins of them.
    fn remove_from_groups(&self, handle: &Arc<Handle<H>>, groups: &[Arc<str>]) {
        let is_removed =
            |name: &str| groups.is_empty() || groups.iter().any(|group| **group == *name);
        handle.with(|session, _| cancel_joins(&mut session.profile, is_removed));

        let removed = if groups.is_empty() {
            handle.read(|session| session.profile.groups().iter().cloned().collect())
        } else {
            groups.to_vec()
        };
        for group in removed {
            self.local.members.leave(handle, Audience::Group(group));
        }
    }

    /// Closes a connection for a backend, and responds once no other node can continue it.
    fn close(&self, handle: &Arc<Handle<H>>, frame: &CloseFrame, responder: Responder) {
        let now = self.host.now();
        let cause = CloseCause::ByBackend(Arc::new(frame.clone()));
        // `last_owed` is the number of the last message that the client should get. With it, a
        // client that returns later can learn whether it has missed messages.
        let (last_owed, is_closed) =
            handle.with(|session, out| (session.last_owed(now), session.close(now, cause, out)));
        let outcome = if is_closed { Ok(()) } else { Err(DeliverError::Gone) };

        let close = FinalClose { frame: frame.clone(), last_owed };
        let responder = self.remember_close(handle, close, responder);
        // The client may take seconds to send its Close frame. If this node fails meanwhile, no
        // other may continue.
        handle.with(|session, out| session.when_ended(responder, outcome, out));
    }

    /// Wraps `responder`, so that all nodes remember a *final* close (after which the client should
    /// not reconnect) once it has succeeded. The client may be away or have a dead socket, and so
    /// miss the Close frame. Only clients that use Posthorn's extensions of their protocol can
    /// learn of it later.
    fn remember_close(
        &self,
        handle: &Handle<H>,
        close: FinalClose,
        responder: Responder,
    ) -> Responder {
        let token = handle.read(|session| {
            session.profile.client().filter(|client| client.is_extended)?.reconnection_token.clone()
        });
        let Some(token) = token else { return responder };
        if !close.frame.is_final() {
            return responder;
        }
        let closes = self.closes.clone();
        Box::new(move |closed: CommandOutcome| {
            if closed.is_ok() {
                closes.add(&token, close);
            }
            responder(closed);
        })
    }

    fn add_to_groups(
        self: &Arc<Self>,
        handle: &Arc<Handle<H>>,
        groups: &[Arc<str>],
        replay: &Replay,
        responder: Responder,
    ) {
        let audiences: Vec<_> = groups.iter().cloned().map(Audience::Group).collect();
        let connection = handle.clone();
        let joined_audiences = audiences.clone();
        let then = move |outcome: Outcome| match outcome {
            Err(DeliverError::Gone) => respond_gone(&connection, responder),
            outcome => responder(outcome.map(|()| CommandResult::Done)),
        };
        let joins = self.local.members.join(handle, audiences, replay);
        self.complete_joins(
            handle,
            joins,
            move |audience| joined_audiences.contains(audience),
            then,
        );
    }

    /// Waits until publishers know of the joins, and takes a position in the histories of the
    /// topics (*audiences*) that `should_read` selects. Calls `then` when the joins also hold at
    /// any node that may continue the connection.
    fn complete_joins(
        &self,
        handle: &Arc<Handle<H>>,
        joins: Joins,
        should_read: impl Fn(&Audience) -> bool + Send + 'static,
        then: impl Then<Outcome>,
    ) {
        // The result is an error if the standby's confirmation, a join or the read of a history
        // fails.
        let joined = Tally::new(Ok(()), then);

        // The standby needs the new groups even if some joins have failed.
        let replicated = joined.split();
        let on_confirmed = Box::new(|confirmed: CommandOutcome| {
            replicated.add(|total| *total = confirmed.and(*total));
        });
        handle.with(|session, out| session.confirm_change(on_confirmed, out));

        let readers = self.readers.clone();
        let member = handle.clone();
        let needs_position = readers.lacks_position(handle, &should_read);
        self.interest.when_joined(handle, joins, move |outcome| {
            let on_read =
                move |read: Outcome| joined.add(|total| *total = total.and(outcome).and(read));
            // A connection that is over has forgotten its histories here. If it has moved, its new
            // owner may have no position yet.
            if needs_position && member.is_over() {
                on_read(Err(DeliverError::Gone));
            } else {
                readers.begin_reading(&member, should_read, on_read);
            }
        });
    }
}

/// Responds with the outcome of a change, once the change holds at any node that continues the
/// connection.
fn respond_when_confirmed<H: Host>(
    handle: &Arc<Handle<H>>,
    outcome: CommandOutcome,
    responder: Responder,
) {
    let on_confirmed = Box::new(|confirmed: CommandOutcome| responder(confirmed.and(outcome)));
    handle.with(|session, out| session.confirm_change(on_confirmed, out));
}

/// Responds for a connection that has ended here. The response is `Gone` once no other node can
/// continue the connection, or `MOVED` if another node has it.
fn respond_gone<H: Host>(handle: &Arc<Handle<H>>, responder: Responder) {
    handle.with(|session, out| session.when_ended(responder, Err(DeliverError::Gone), out));
}

/// Cancels those joins of the client that still wait for a backend to allow them (its *consent*).
/// They must not succeed after the client was removed from the group.
fn cancel_joins(profile: &mut Profile, is_cancelled: impl Fn(&str) -> bool) {
    if let Some(consents) = profile.consents_mut() {
        consents.cancel(is_cancelled);
    }
}

/// Grants, revokes or checks a client's permission for a group. Revoking the permission to join
/// also cancels pending joins. Revoking the permission to send also ends that right from a
/// backend's consent.
fn apply_permission(profile: &mut Profile, command: &PermissionCommand) -> CommandOutcome {
    let PermissionCommand { action, permission, group } = command;
    if (*action, *permission) == (PermissionAction::Revoke, Permission::JoinLeaveGroup) {
        cancel_joins(profile, |name| *name == **group);
    }
    if (*action, *permission) == (PermissionAction::Revoke, Permission::SendToGroup)
        && let Some(consents) = profile.consents_mut()
    {
        consents.set_may_send(group, false);
    }

    // Only clients that can use groups by themselves have permissions. For other clients, `applied`
    // is `None`.
    let applied = match action {
        PermissionAction::Check => profile.client().map(|_| Ok(profile.may(*permission, group))),
        PermissionAction::Grant | PermissionAction::Revoke => {
            profile.client_mut().map(|client| client.permissions.apply(*action, *permission, group))
        }
    };
    match applied {
        Some(Ok(true)) => Ok(CommandResult::Done),
        Some(Ok(false)) => Ok(CommandResult::LacksPermission),
        Some(Err(TooManyExceptions)) => Err(DeliverError::TooManyGroups),
        None => Err(DeliverError::Gone),
    }
}

#[cfg(test)]
mod tests;
