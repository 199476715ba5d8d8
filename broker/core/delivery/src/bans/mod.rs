//! Closes this node's banned connections, in the same way as a backend would.
//!
//! A *ban* blocks a user, a user's tokens or a network. It is stored with its Close frame in the
//! *directory*, the cluster's replicated state. Each node applies the bans in its own *replica* of
//! the directory, so no other node has to ask for that.
//!
//! A node holds its own connections in its *registry*. It also keeps *copies* of other nodes'
//! connections, so that it can take them over.
//!
//! A connection is checked when the replica gets a new ban, at the end of its handshake, and when
//! it moves here from another node. A new ban and a new connection cannot miss each other. The
//! connection is registered before the last two checks. So a ban that comes too late for these
//! checks finds the connection in the registry.
//!
//! The API call that adds a ban only *confirms* it (see `confirmation`): it waits until each node
//! has closed the matching connections, and counts them. A node handles that call's request in
//! these steps:
//!
//! 1. `on_request` waits until the replica has all committed bans.
//! 2. `apply_and_report` starts steps 3 to 6, and waits for them.
//! 3. `apply` selects the connections that the ban may match. `close_among` scans them for those
//!    that are banned, a few at a time.
//! 4. `close_all` goes through the banned ones, a few at a time. In between, it waits while too
//!    many updates for other nodes or for the directory are pending.
//! 5. `close_once_here` waits for the takeover, if the connection is moving to this node.
//! 6. `close` waits until no node can continue the connection, or another node has it. `on_closed`
//!    counts the outcome.
//! 7. `report` responds with the counts.
//!
//! A *review* (`review`) runs steps 3 to 6 for each new ban, without a request.
//!
//! A close may wait for the client to get its last messages. Meanwhile,
//! `engine/entry_points/clients` drops the client's requests, and the connection does not follow
//! its client to another node.

pub(crate) mod confirmation;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_cluster::bans::{BanKey, BanSubject, Banned, ClientIdentity, TokenAge};
use posthorn_session::Session;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::NodeRun;
use posthorn_types::message::command::{Command, ConnectionChange};
use posthorn_types::message::outcome::{CommandOutcome, DeliverError};
use posthorn_types::message::topic::{Audience, Topic};
use posthorn_types::network::Network;
use posthorn_types::sync::Mutex;

use crate::commands::Commands;
use crate::host::{BoxThen, Host, Synchronized, Then};
use crate::local::LocalConnections;
use crate::local::handle::Handle;
use crate::peers::rpc::{BanName, BanReport, Reply, Verdict};
use crate::resuming::standby::copies::Copies;
use crate::tally::Tally;

/// How long the number of a ban's closed connections is kept for the call that asks for it.
const COUNT_AGE_MAX: Duration = Duration::from_secs(60);
/// If more networks than this are newly banned, a review checks all connections once, instead of
/// scanning for each network. One full check costs about as much as this many scans.
const NETWORKS_MAX: usize = 8;

/// Closes the connections of this node that a ban matches, and checks handshakes against the bans.
pub struct BanEnforcer<H: Host> {
    host: Arc<H>,
    local: Arc<LocalConnections<H>>,
    copies: Arc<Copies<H>>,
    commands: Arc<Commands<H>>,
    state: Mutex<EnforcerState>,
}

#[derive(Default)]
struct EnforcerState {
    /// How far the last review has read the directory's journal of bans. `None` if all connections
    /// must be checked.
    reviewed_up_to: Option<u64>,
    /// Whether a review is checking all connections, and has not finished.
    is_scanning: bool,
    /// How often a banned connection has arrived from another node, or has escaped its close (see
    /// `on_closed`). A ban is confirmed only once this number has stopped changing at all nodes.
    moves: u64,
    /// By ban, the number of closed connections that no call has counted yet, and when the first
    /// was closed.
    closed: BTreeMap<BanKey, (u64, Instant)>,
}

impl<H: Host> BanEnforcer<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        local: &Arc<LocalConnections<H>>,
        copies: &Arc<Copies<H>>,
        commands: &Arc<Commands<H>>,
    ) -> Arc<Self> {
        Arc::new(BanEnforcer {
            host: host.clone(),
            local: local.clone(),
            copies: copies.clone(),
            commands: commands.clone(),
            state: Mutex::default(),
        })
    }

    /// Checks a client against the bans in this node's replica.
    pub fn authorize(&self, client: &ClientIdentity<'_>) -> Result<(), Banned> {
        let now_s = self.host.epoch_s();
        self.host.directory(|directory| directory.bans().authorize(client, now_s))
    }

    /// Returns the *stamps* of the bans for a client's address and user. A stamp identifies one
    /// version of a ban.
    ///
    /// Call this when the backend's `$connect` route has responded, with the user that it has
    /// named. Pass the result to [`Self::admit`].
    pub fn stamps(&self, info: &ConnectionInfo, user: Option<&str>) -> Vec<u64> {
        let anonymous = ClientIdentity::from_address(
            &info.endpoint.api_id,
            &info.endpoint.stage,
            info.source_ip,
        );
        let client = ClientIdentity { users: [user, None], ..anonymous };
        self.host.directory(|directory| directory.bans().stamps_for(&client)).into()
    }

    /// Makes the last check of a handshake. Call this once the connection is registered under the
    /// user that `$connect` has named.
    ///
    /// `earlier_stamps` is the result of `stamps` from before that registration. A stamp that is
    /// not among them means that the user's tokens were revoked meanwhile. A client without a token
    /// is then rejected, because nothing shows that its login is newer than the revocation.
    pub fn admit(
        &self,
        handle: &Arc<Handle<H>>,
        token: TokenAge,
        earlier_stamps: &[u64],
    ) -> Result<(), Banned> {
        let now_s = self.host.epoch_s();
        handle.with(|Session { profile, .. }, _| {
            let client = ClientIdentity { token, ..profile.identity(&handle.info) };
            let stamps = self.host.directory(|directory| {
                directory
                    .bans()
                    .authorize(&client, now_s)
                    .map(|()| directory.bans().stamps_for(&client))
            })?;
            if token == TokenAge::Absent
                && stamps.iter().any(|stamp| !earlier_stamps.contains(stamp))
            {
                return Err(Banned::Token);
            }
            profile.admit(token, stamps);
            Ok(())
        })
    }

    /// Closes a connection that has arrived at this node, if it is banned. Call this when a client
    /// resumes, and after a takeover, before the connection is copied to another node.
    pub fn on_arrived(self: &Arc<Self>, handle: &Arc<Handle<H>>) {
        if handle.is_banned() {
            self.state.lock().moves += 1;
            // Nothing waits for this close.
            self.close(handle, Tally::new((), drop));
        }
    }

    /// Applies the bans that the replica has got since the last review.
    pub(crate) fn review(self: &Arc<Self>) {
        // Without a lease from the cluster's leader, a node may not act for its connections.
        if self.host.lease_status().may_act().is_none() {
            return;
        }

        let now = self.host.now();
        let journal = self.host.directory(|directory| directory.bans().journal().clone());
        let mut state = self.state.lock();
        state.closed.retain(|_, (_, since)| now < *since + COUNT_AGE_MAX);
        if state.is_scanning {
            return;
        }

        // The keys of the new bans. `None` means that all connections must be checked.
        let previous_mark = state.reviewed_up_to.replace(journal.mark());
        let keys = previous_mark.and_then(|mark| journal.since(mark));
        // Each network needs its own scan. If there are many, one check of all connections is
        // cheaper.
        let is_network = |key: &&BanKey| matches!(key.subject, BanSubject::Network(_));
        let keys = keys.filter(|keys| keys.iter().filter(is_network).count() <= NETWORKS_MAX);
        state.is_scanning = keys.is_none();
        drop(state);

        match keys {
            Some(keys) => {
                for key in keys {
                    self.apply(key, drop);
                }
            }
            None => {
                let this = self.clone();
                let on_scanned = move |()| this.state.lock().is_scanning = false;
                let any_network = None;
                self.close_among(self.local.registry.iter(), any_network, on_scanned);
            }
        }
    }

    /// Handles the request that confirms a ban, sent to `run`. Responds once the replica has all
    /// bans, and this ban's local connections have ended or moved.
    pub(crate) fn on_request(self: &Arc<Self>, run: NodeRun, name: BanName, then: BoxThen<Reply>) {
        let Ok(subject) = name.subject.parse() else {
            then(Verdict::Refused.into());
            return;
        };
        let key = BanKey { api: name.api.into(), stage: name.stage.into(), subject };

        let this = self.clone();
        self.host.synchronize(None, move |synchronized| {
            let has_all_bans = synchronized == Synchronized::Everything;
            if has_all_bans && this.host.lease_status().may_act() == Some(run) {
                this.apply_and_report(key, then);
            } else {
                then(Verdict::Refused.into());
            }
        });
    }

    /// Closes the connections of a ban, and then responds to its request.
    fn apply_and_report(self: Arc<Self>, key: BanKey, then: BoxThen<Reply>) {
        let moves_before = self.state.lock().moves;
        self.clone().apply(key.clone(), move |()| self.report(&key, moves_before, then));
    }

    /// Responds with the number of connections that a ban has closed since the last report. The
    /// number of moves is left out if it has changed during the request.
    fn report(&self, key: &BanKey, moves_before: u64, then: BoxThen<Reply>) {
        let mut state = self.state.lock();
        let closed = state.closed.remove(key).map_or(0, |(count, _)| count);
        let moves = if state.moves == moves_before { Some(moves_before) } else { None };
        drop(state);

        then(Reply { ban: Some(BanReport { closed, moves }), ..Verdict::Done.into() });
    }

    /// Closes the local connections that a ban matches, and calls `then` once they have ended or
    /// moved.
    ///
    /// It looks at this node's copies of other nodes' connections before its own connections. So it
    /// also finds a connection that this node takes over during the scan.
    fn apply(self: &Arc<Self>, BanKey { api, stage, subject }: BanKey, then: impl Then<()>) {
        let copies = &self.copies.by_id;
        let LocalConnections { registry, members, .. } = &*self.local;
        match subject {
            BanSubject::Network(network) => {
                // The iterator is lazy, so that the registry is read only after the copies.
                let owned = [registry.clone()].into_iter().flat_map(|registry| registry.iter());
                self.close_among(copies.iter().chain(owned), Some(network), then);
            }
            BanSubject::Tokens(user) | BanSubject::User(user) => {
                let topic = Topic { api, stage, audience: Audience::User(user) };
                // A connection is *renamed* if `$connect` has given it another user than its
                // credentials name. The members of the banned user's topic then do not include it.
                let renamed = [copies, registry].map(|handles| handles.renamed_from(topic.id()));
                let handles = renamed.into_iter().flatten().chain(members.snapshot(&topic));
                let any_network = None;
                self.close_among(handles, any_network, then);
            }
        }
    }

    /// Finds the banned connections among `handles`, and closes them. It skips those outside
    /// `network` without taking their locks.
    fn close_among(
        self: &Arc<Self>,
        handles: impl Iterator<Item = Arc<Handle<H>>> + Send + 'static,
        network: Option<Network>,
        then: impl Then<()>,
    ) {
        let collect_banned = move |banned: &mut Vec<_>, handle: Arc<Handle<H>>| {
            if network.is_none_or(|network| network.contains(handle.info.source_ip))
                && handle.is_banned()
            {
                banned.push(handle);
            }
        };
        let this = self.clone();
        self.local
            .slices
            .fold(handles, Vec::new(), collect_banned, move |banned| this.close_all(banned, then));
    }

    /// Closes banned connections a few at a time, and calls `then` once all have ended or moved.
    fn close_all(self: Arc<Self>, banned: Vec<Arc<Handle<H>>>, then: impl Then<()>) {
        // This scanner waits while too many updates for other nodes or for the directory are
        // pending.
        let scanner = self.local.repairing.clone();
        // The tally calls `then` once each part that was split off has finished.
        let close = move |done: &mut Tally<()>, handle| self.close_once_here(handle, done.split());
        scanner.fold(banned.into_iter(), Tally::new((), then), close, Tally::finish);
    }

    /// Closes a banned connection. If it is moving to this node, takes it over first.
    fn close_once_here(self: &Arc<Self>, handle: Arc<Handle<H>>, done: Tally<()>) {
        let id = handle.info.connection;
        if self.copies.is_arriving(id) {
            let this = self.clone();
            self.copies.take_over(id, Box::new(move |_| this.close(&handle, done)));
        } else {
            self.close(&handle, done);
        }
    }

    /// Closes a connection with its ban's Close frame, if it is banned and this node owns it.
    /// Finishes `done` once the outcome is known.
    fn close(self: &Arc<Self>, handle: &Arc<Handle<H>>, done: Tally<()>) {
        let is_elsewhere = handle.read(|session| session.is_copy() || session.has_moved());
        // A connection that is not admitted yet is left to the last check of its handshake, which
        // rejects it with the ban's own status.
        let is_admitted =
            handle.read(|session| session.profile.identity(&handle.info).stamps.is_some());
        let (key, frame) = match handle.ban() {
            Some(ban) if is_admitted && !is_elsewhere => ban,
            Some(_) | None => {
                done.finish();
                return;
            }
        };

        let this = self.clone();
        let on_closed = move |closed: CommandOutcome| {
            this.on_closed(key, closed.err());
            done.finish();
        };
        self.commands.apply(
            handle,
            &Command::Change(ConnectionChange::Close(frame)),
            Box::new(on_closed),
        );
    }

    /// Counts a connection that a ban has closed, or that has escaped its close.
    fn on_closed(&self, key: BanKey, error: Option<DeliverError>) {
        let now = self.host.now();
        let mut state = self.state.lock();
        match error {
            None => {
                let (count, _) = state.closed.entry(key).or_insert((0, now));
                *count += 1;
            }
            // The connection had ended before.
            Some(DeliverError::Gone) => (),
            Some(error) => {
                state.moves += 1;
                // Any error but `MOVED` means that the connection is still here, for example
                // because this node's lease had expired. The next review must check all
                // connections, to find it again.
                if error != DeliverError::MOVED {
                    state.reviewed_up_to = None;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use posthorn_cluster::bans::{Ban, BanClose, NEVER};
    use posthorn_cluster::directory::{BanChange, DirectoryCommand};

    use super::*;
    use crate::tests::*;

    #[test]
    fn a_revocation_rejects_a_handshake_without_a_token_that_its_backend_had_accepted() {
        let node = node(&[HERE]);
        let handle = open(&node, 1, "room");
        let before = node.bans.stamps(&handle.info, Some("ann"));
        handle.with(|session, _| session.profile.set_user("ann"));
        let subject = BanSubject::Tokens("ann".into());
        let close = Some(BanClose::new(1, subject.default_frame()));
        let key = BanKey { api: "api".into(), stage: "stage".into(), subject };
        let ban = Ban {
            until_s: NEVER,
            issued_before_s: 1,
            made_at_s: 0,
            made_by: "".into(),
            note: "".into(),
            close,
        };
        node.host.commit(&DirectoryCommand::ChangeBans {
            run: HERE,
            change: BanChange::Put(key, ban).into(),
        });
        assert_eq!(node.bans.admit(&handle, TokenAge::Absent, &before), Err(Banned::Token));
        let after = node.bans.stamps(&handle.info, Some("ann"));
        assert_eq!(node.bans.admit(&handle, TokenAge::Absent, &after), Ok(()));
    }
}
