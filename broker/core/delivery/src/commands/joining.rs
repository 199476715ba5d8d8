//! Joins a new connection to its user and its groups, during its handshake.
//!
//! For example, a client's token names the user `alice`, and the backend's reply to `$connect` adds
//! the group `room-1`. `begin` joins `alice` before `$connect` is called, and `finish` joins
//! `room-1` afterwards. The reply may also replace the user.
//!
//! A user, a group or a whole stage (such as `chat/prod`) is an *audience*. Together with its stage
//! it is a *topic*, to which backends publish. A topic may store its messages in a *history*. A
//! member's *position* says where it reads on in that history.
//!
//! A publish at another node reaches the connection only if that node knows of the join. So joins
//! are written to the *directory*, the cluster's replicated list of connections. That commit is
//! slow, so `finish` may notify the other nodes directly instead of waiting (see `early_joins`).
//!
//! Guarantees:
//!
//! * A join succeeds once every later message reaches the connection, and the connection has a
//!   position in each history.
//! * A join never waits for the client. Stored messages and notices follow when the client's queue
//!   has capacity for them.

use std::sync::Arc;

use posthorn_cluster::directory::update_batcher::{ChangeNumber, DirectoryChange};
use posthorn_session::profile::{ConnectOptions, GroupClientState};
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::NodeRun;
use posthorn_types::message::history::Replay;
use posthorn_types::message::outcome::{DeliverError, Outcome};
use posthorn_types::message::topic::Audience;

use crate::commands::Commands;
use crate::host::{Host, Then};
use crate::local::handle::Handle;
use crate::peers::rpc::Joined;

/// The longest user from `$connect` that is written to the cluster's directory of connections.
/// Every node stores it, so a longer one is left out.
const STORED_USER_BYTES_MAX: usize = 8 * 1024;

/// A client that this node has authenticated.
pub struct NewConnection<H: Host> {
    pub info: ConnectionInfo,
    /// The current [`NodeRun`] of this node.
    pub owner: NodeRun,
    /// The state of a client of a *hub*, the endpoint for libraries that speak Web PubSub's
    /// protocols. `None` for other clients.
    pub group_client: Option<GroupClientState>,
    pub options: ConnectOptions,
    pub attachment: H::Attachment,
}

/// A connection during its handshake. It is a member of the audiences that its credentials name,
/// but has no position in a history yet.
#[must_use]
pub struct JoiningConnection<H: Host> {
    pub handle: Arc<Handle<H>>,
    commands: Arc<Commands<H>>,
    /// The audiences that the credentials name, but whose join has failed. They are tried again
    /// with those of `$connect`.
    failed_audiences: Vec<Audience>,
}

/// The parts of the reply to `$connect` that change a connection.
#[derive(Debug, Clone, Default)]
pub struct ConnectGrant {
    /// Replaces the user of the credentials. An empty string means that the connection has no user.
    pub user: Option<String>,
    pub groups: Vec<Arc<str>>,
    /// Which stored messages the connection gets from histories.
    pub replay: Replay,
}

/// The error of a handshake that has not joined all its topics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IncompleteJoin {
    pub error: DeliverError,
    /// Whether the client must be rejected, because it could miss messages without noticing. That
    /// is so if it reads a history, or if it has too many groups to join them all.
    pub is_fatal: bool,
}

impl<H: Host> JoiningConnection<H> {
    /// Joins a new connection to the audiences from its credentials.
    pub(super) fn begin(
        commands: &Arc<Commands<H>>,
        handle: Arc<Handle<H>>,
        audiences: impl Iterator<Item = Audience>,
    ) -> JoiningConnection<H> {
        let mut rejected = Vec::new();
        for audience in audiences {
            let joins =
                commands.local.members.join(&handle, [audience.clone()], &Replay::default());
            if joins.has_failed() {
                rejected.push(audience);
            }
        }
        JoiningConnection { handle, commands: commands.clone(), failed_audiences: rejected }
    }

    /// Applies the response to `$connect`, with which the backend has accepted the client. Calls
    /// `then` once all joins have succeeded, or one has failed.
    pub fn finish(self, grant: ConnectGrant, then: impl Then<Result<(), IncompleteJoin>>) {
        let ConnectGrant { user, groups, replay } = grant;
        let (user_change, mut notification) = self.store_user(user.as_deref());
        let user_audience = user.and_then(|user| self.set_user(&user));
        let JoiningConnection { handle, commands, failed_audiences: rejected } = self;
        let granted_groups = groups.into_iter().map(Audience::Group);
        let audiences: Vec<_> =
            user_audience.into_iter().chain(rejected).chain(granted_groups).collect();

        let reads_histories = handle.with(|session, _| session.profile.apply_replay(&replay));
        let needs_histories = reads_histories
            || audiences.iter().any(|audience| {
                commands.local.rules.rule_for(&handle.topic(audience.clone())).is_some()
            });

        notification.topics =
            audiences.iter().map(|audience| handle.topic(audience.clone()).id().0).collect();
        let mut joins = commands.local.members.join(&handle, audiences, &replay);
        let is_fatal = needs_histories || joins.outcome == Err(DeliverError::TooManyGroups);
        let then = move |outcome: Outcome| {
            then(outcome.map_err(|error| IncompleteJoin { error, is_fatal }));
        };

        // Changes of the directory are committed in order, so the handshake waits only for the
        // last.
        joins.last = joins.last.max(user_change);
        let all_histories = |_: &Audience| true;
        let Some(last_change) = joins.last else {
            commands.complete_joins(&handle, joins, all_histories, then);
            return;
        };

        // If all other nodes acknowledge the notification, the handshake need not wait for the
        // commit.
        let early_joins = commands.interest.early_joins.clone();
        early_joins.notify_all(handle.owner, last_change, &notification, move |are_notified| {
            if are_notified {
                // Leave no change for `complete_joins` to wait for.
                joins.last = None;
            }
            commands.complete_joins(&handle, joins, all_histories, then);
        });
    }

    /// Writes the user from `$connect` to the directory. If this node fails, another node calls
    /// `$disconnect` for the connection, and needs the user for that.
    ///
    /// Returns the number of that change, and the notification of it for the other nodes. Both are
    /// empty if nothing is written: there is no new user, or it is too long.
    fn store_user(&self, user: Option<&str>) -> (Option<ChangeNumber>, Joined) {
        let host = &self.commands.host;
        let info = &self.handle.info;
        let Some(user) = user else { return (None, Joined::default()) };
        let should_store =
            user != info.user_id().unwrap_or_default() && user.len() <= STORED_USER_BYTES_MAX;
        if !should_store {
            return (None, Joined::default());
        }

        let amended =
            DirectoryChange::Amended(info.connection, info.encode_with_user(Some(user)).into());
        let notification = Joined {
            topics: Vec::new(),
            connection: info.connection.as_bytes().to_vec(),
            user: user.to_owned(),
        };
        (host.change(self.handle.owner, amended), notification)
    }

    /// Replaces the user of the credentials. Returns the audience that the connection must join
    /// instead, if there is a new one.
    fn set_user(&self, user: &str) -> Option<Audience> {
        let handle = &self.handle;
        let before = handle.user_id();
        if before.as_deref() == Some(user) {
            return None;
        }

        handle.with(|session, _| session.profile.set_user(user));
        self.commands.local.registry.on_renamed(handle);
        if let Some(before) = before {
            self.commands.local.members.leave(handle, Audience::User(before.into()));
        }
        if user.is_empty() { None } else { Some(Audience::User(user.into())) }
    }
}
