//! Limits the connections that one user has to a *stage* (one instance of an API), at all nodes.
//!
//! A new connection is never rejected. Once it is open, its node runs a *check*: it lists the
//! user's connections, and closes those beyond the limit. Connections without a socket are closed
//! first, and then the oldest. The checks of different nodes need no agreement, because they all
//! use this order, and the check for the last connection to open sees all the others.
//!
//! Invariants:
//!
//! * A check closes a connection only if it has seen as many open connections that rank higher as
//!   the limit allows. So an incomplete check closes too few, and never too many. It is repeated.
//! * A connection neither counts nor is closed during its handshake, which may still fail.
//! * This node runs at most one check for a user at a time.
//!
//! Checked by `exactly_the_newest_connections_stay_in_whatever_order_they_open`.
//!
//! Reasons:
//!
//! * The newest connections stay, because a node needs many seconds to notice a dead socket. If the
//!   oldest stayed, such sockets would lock their user out.
//! * The close is *final*: clients do not reconnect after it. Otherwise they would take turns in
//!   closing each other.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_auth::scope::Scope;
use posthorn_types::close::CloseFrame;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::command::{
    AudienceRequest, Command, ConnectionChange, ConnectionRequest,
};
use posthorn_types::message::member_page::MemberPage;
use posthorn_types::message::outcome::{
    CommandOutcome, CommandResult, ConnectionDetails, DeliverError,
};
use posthorn_types::message::topic::{Audience, Topic};
use posthorn_types::sync::Mutex;

use crate::groups::publish::Publisher;
use crate::host::{Host, Then};
use crate::local::handle::Handle;
use crate::local::topic_members::TopicMembers;
use crate::peers::request::BroadcastOutcome;
use crate::posts::Posts;
use crate::tally::Tally;

/// How long each step of a check waits for other nodes.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before an incomplete check is repeated.
const REPEAT_PAUSE: Duration = Duration::from_secs(1);

/// Closes the connections of users who have too many.
pub struct UserLimits<H: Host> {
    host: Arc<H>,
    members: Arc<TopicMembers<H>>,
    posts: Arc<Posts<H>>,
    publisher: Arc<Publisher<H>>,
    /// The users whose check is in progress. If another connection of the user has opened
    /// meanwhile, the value is the limit for the check that must follow.
    checks: Mutex<BTreeMap<Topic, Option<usize>>>,
}

/// One pass over the connections of a user, a page of the list at a time.
struct Check {
    user: Topic,
    connections_max: usize,
    /// The open connections that the check has found, and has not closed.
    open: Vec<Rank>,
    /// The ID after which the next page begins, if there is one.
    next_page: Option<ConnectionId>,
    /// Whether all nodes have responded so far.
    is_complete: bool,
}

/// Orders the open connections of a user by these fields. The highest stay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    has_socket: bool,
    connected_at_ms: u64,
    connection: ConnectionId,
}

impl<H: Host> UserLimits<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        members: &Arc<TopicMembers<H>>,
        posts: &Arc<Posts<H>>,
        publisher: &Arc<Publisher<H>>,
    ) -> Arc<Self> {
        Arc::new(UserLimits {
            host: host.clone(),
            members: members.clone(),
            posts: posts.clone(),
            publisher: publisher.clone(),
            checks: Mutex::default(),
        })
    }

    /// Applies a stage's limit to the user of a connection that has just become visible. Does
    /// nothing if the connection has no user.
    pub fn on_opened(self: &Arc<Self>, handle: &Handle<H>, connections_max: NonZeroU64) {
        let Some(user) = handle.user_id() else { return };
        let user = handle.topic(Audience::User(user.into()));
        let connections_max = usize::try_from(connections_max.get()).unwrap_or(usize::MAX);

        let mut checks = self.checks.lock();
        if let Some(next) = checks.get_mut(&user) {
            *next = Some(connections_max);
            return;
        }
        checks.insert(user.clone(), None);
        drop(checks);
        self.clone().list(Check::new(user, connections_max));
    }

    /// Requests the next page of the user's connections from all nodes.
    fn list(self: Arc<Self>, check: Check) {
        let page = Command::List { after: check.next_page, members_max: MemberPage::MEMBERS_MAX };
        let request = AudienceRequest::new(check.user.clone(), page);
        let this = self.clone();
        let on_listed = Box::new(move |listed| this.on_listed(check, listed));
        let client_run = None;
        self.publisher.send(request, self.step_deadline(), client_run, on_listed);
    }

    /// Requests the details of the listed connections, unless they are within the limit anyway.
    fn on_listed(self: Arc<Self>, mut check: Check, listed: BroadcastOutcome) {
        let Ok(reached) = listed else {
            check.is_complete = false;
            self.finish(check);
            return;
        };
        let (members, next_page) = reached.members.finish(MemberPage::MEMBERS_MAX);
        check.next_page = next_page;
        check.is_complete &= reached.nodes_unknown == 0;
        if next_page.is_none() && check.open.len() + members.len() <= check.connections_max {
            self.finish(check);
            return;
        }

        let this = self.clone();
        let connections = members.into_iter().map(|(connection, _)| connection);
        self.send_to_each(check, connections, &Command::Get, |check| this.close_excess(check));
    }

    /// Closes the connections beyond the limit, and then goes on to the next page.
    fn close_excess(self: Arc<Self>, mut check: Check) {
        let excess = check.take_excess();
        let close = Command::Change(ConnectionChange::Close(CloseFrame::too_many_connections()));
        let this = self.clone();
        self.send_to_each(check, excess, &close, |check: Check| match check.next_page {
            Some(_) => this.list(check),
            None => this.finish(check),
        });
    }

    /// Sends a command to connections, and calls `then` once the check has all outcomes.
    fn send_to_each(
        &self,
        check: Check,
        connections: impl IntoIterator<Item = ConnectionId>,
        command: &Command,
        then: impl Then<Check>,
    ) {
        let deadline = self.step_deadline();
        let tally = Tally::new(check, then);
        for connection in connections {
            let tally = tally.split();
            let responder = Box::new(|outcome| tally.add(|check| check.on_outcome(outcome)));
            let request = ConnectionRequest { connection, command: command.clone() };
            self.posts.send(request, Scope::everyone(), deadline, responder);
        }
        tally.finish();
    }

    /// Ends a check. Another one follows if a connection has opened meanwhile, or if this one was
    /// incomplete and the user is still connected to this node.
    fn finish(self: Arc<Self>, Check { user, connections_max, is_complete, .. }: Check) {
        let must_repeat = !is_complete && self.members.snapshot(&user).len() > 0;
        let mut checks = self.checks.lock();
        let (connections_max, pause) = match checks.get_mut(&user).and_then(Option::take) {
            Some(newer_max) => (newer_max, Duration::ZERO),
            None if must_repeat => (connections_max, REPEAT_PAUSE),
            None => {
                checks.remove(&user);
                return;
            }
        };
        drop(checks);
        self.host.clone().after(pause, move || self.list(Check::new(user, connections_max)));
    }

    fn step_deadline(&self) -> Instant {
        self.host.now() + STEP_TIMEOUT
    }
}

impl Check {
    fn new(user: Topic, connections_max: usize) -> Check {
        Check { user, connections_max, open: Vec::new(), next_page: None, is_complete: true }
    }

    /// Records the outcome of a request for a connection's details, or of its close.
    fn on_outcome(&mut self, outcome: CommandOutcome) {
        match outcome {
            Ok(CommandResult::Found { info, details }) => self.on_found(&info, &details),
            Ok(_) | Err(DeliverError::Gone) => (),
            Err(_) => self.is_complete = false,
        }
    }

    fn on_found(&mut self, info: &ConnectionInfo, details: &ConnectionDetails) {
        // The backend's `$connect` route may have named another user since the list was made.
        let user = details.user_id.as_deref().map(|user| Audience::User(user.into()));
        if details.is_opening_or_closing || user.as_ref() != Some(&self.user.audience) {
            return;
        }
        self.open.push(Rank {
            has_socket: details.session.is_none_or(|session| session.disconnected_for.is_none()),
            connected_at_ms: info.connected_at_ms,
            connection: info.connection,
        });
    }

    /// Removes the open connections that are beyond the limit, and returns them.
    fn take_excess(&mut self) -> Vec<ConnectionId> {
        self.open.sort_unstable_by_key(|rank| Reverse(*rank));
        let excess = self.open.split_off(self.connections_max.min(self.open.len()));
        excess.into_iter().map(|rank| rank.connection).collect()
    }
}

#[cfg(test)]
mod tests;
