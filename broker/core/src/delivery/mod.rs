//! Decides where messages and commands go, and moves connections between nodes.
//!
//! A [`Delivery`] is one node's part. It learns of the world and acts on it only through its [`Host`], so the simulation runs
//! the same code as a node. Each file has one machine, with its own locks: none is for the whole node.
//!
//! Locks are taken in this order: a topic's requests, a partition of histories, the copies, the members, a session,
//! the queue of records.

pub mod census;
pub mod client_joins;
mod commands;
mod copies;
pub mod early_joins;
mod fan_out;
mod flush;
pub mod handle;
mod history;
pub mod host;
pub mod joining;
mod keys;
mod leases;
pub mod members;
pub mod moves;
pub mod owner_check;
mod posts;
mod question;
mod records;
pub mod registry;
mod rescue;
mod silence;
mod spread;
mod standby_audit;
mod standbys;
mod tally;
pub mod watches;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::auth::scope::Scope;
use crate::delivery::copies::Copies;
use crate::delivery::early_joins::EarlyJoins;
use crate::delivery::flush::Flushes;
use crate::delivery::handle::Handle;
use crate::delivery::history::Histories;
use crate::delivery::host::{BoxThen, Host, Known};
use crate::delivery::joining::Joining;
use crate::delivery::keys::Keys;
use crate::delivery::leases::Leases;
use crate::delivery::members::Members;
use crate::delivery::posts::Posts;
use crate::delivery::records::Records;
use crate::delivery::registry::Registry;
use crate::delivery::silence::{Hooks, Silence};
use crate::delivery::spread::Spreads;
use crate::delivery::standbys::Standbys;
use crate::gateway::event::connection_info::ConnectionInfo;
use crate::ids::{ConnectionId, DiskId, NodeId, NodeRun};
use crate::message::outcome::Answered;
use crate::message::topic::Audience;
use crate::session::Session;
use crate::session::budget::Budget;
use crate::session::profile::{Client, Wishes};

/// How often to call [`Delivery::review`].
pub const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

pub struct Delivery<H: Host> {
    pub host: Arc<H>,
    pub budget: Arc<Budget>,
    pub registry: Registry<H>,
    pub members: Members<H>,
    pub early_joins: EarlyJoins,
    settings: Settings,
    posts: Posts,
    spreads: Spreads,
    records: Records<H>,
    standbys: Standbys<H>,
    flushes: Flushes,
    copies: Copies<H>,
    leases: Leases,
    keys: Keys,
    silence: Silence,
    hooks: Hooks,
    histories: Histories<H>,
}

#[derive(Debug, Clone, Copy)]
pub struct Settings {
    pub node: NodeId,
    /// A node that was replaced has a new data directory, and does not have its predecessor's connections.
    pub disk: DiskId,
    /// Maximum time for a standby to confirm a message.
    pub standby_timeout: Duration,
    /// The memory for all histories at this node.
    pub history_bytes_max: u64,
    /// The memory for idempotency keys.
    pub key_bytes_max: u64,
}

/// Where a connection is, as far as this node knows.
pub enum Place<H: Host> {
    Here(Arc<Handle<H>>),
    At {
        owner: NodeRun,
        standby: Option<NodeRun>,
    },
    /// This node is taking it over, or had it in an earlier run.
    Moving {
        owner: NodeRun,
        standby: Option<NodeRun>,
    },
    /// Outside the scope.
    Foreign,
    /// It has ended, unless the replica is behind.
    Nowhere,
}

impl<H: Host> Delivery<H> {
    pub fn new(host: Arc<H>, budget: Arc<Budget>, settings: Settings) -> Arc<Delivery<H>> {
        Arc::new(Delivery {
            members: Members::new(&host),
            histories: Histories::new(host.now()),
            keys: Keys::new(host.now(), settings.key_bytes_max),
            host,
            budget,
            registry: Registry::default(),
            early_joins: EarlyJoins::default(),
            settings,
            posts: Posts::default(),
            spreads: Spreads::default(),
            records: Records::default(),
            standbys: Standbys::default(),
            flushes: Flushes::default(),
            copies: Copies::default(),
            leases: Leases::default(),
            silence: Silence::default(),
            hooks: Hooks::default(),
        })
    }

    /// Accepts messages for a new connection. Its topics are committed before any later change of the directory.
    /// Call [`Delivery::announce`] after that, and [`Joining::finish`] once the client is accepted.
    pub fn open(
        self: &Arc<Self>,
        (info, owner): (ConnectionInfo, NodeRun),
        (client, wishes): (Option<Client>, Wishes),
        groups: impl IntoIterator<Item = Arc<str>>,
        attachment: H::Attachment,
    ) -> Joining<H> {
        let mut session = Session::new(&self.budget, client);
        session.profile.set_wishes(wishes);
        let handle = Handle::new(self, (info, owner), session, attachment);
        self.registry.insert(handle.clone());
        let own = handle.read(|session| session.profile.audiences(&handle.info));
        let groups = handle.info.groups().map(Arc::from).chain(groups).map(Audience::Group);
        Joining::begin(self, handle.clone(), own.into_iter().chain(groups))
    }

    /// The connection has ended at this node, or has moved. It may be called again.
    pub fn end(self: &Arc<Self>, handle: &Arc<Handle<H>>) {
        let had_standby = handle.with(|session, out| {
            session.end(out);
            session.had_standby()
        });
        if !had_standby {
            self.members.leave_all(handle);
            return self.registry.remove(handle);
        }
        // Until then, requests find it and learn whether it has ended or moved.
        let (delivery, own) = (self.clone(), handle.clone());
        let remove = Box::new(move |ended: Answered| {
            if ended.is_err() {
                delivery.members.on_moved(&own);
                delivery.copies.on_passed_on(own.read(Session::takeover));
            }
            delivery.members.leave_all(&own);
            delivery.registry.remove(&own);
        });
        handle.with(|session, out| session.when_ended(remove, Ok(()), out));
    }

    pub fn find(&self, id: ConnectionId, scope: &Scope) -> Place<H> {
        let here = |handle: Arc<Handle<H>>| match scope.covers(&handle.info) {
            true => Place::Here(handle),
            false => Place::Foreign,
        };
        if let Some(handle) = self.registry.get(id) {
            return here(handle);
        }
        let found = self.host.directory(|directory| {
            let entry = directory.entry(id).ok_or(Place::Nowhere)?;
            if !scope.covers_encoded(entry.common) {
                return Err(Place::Foreign);
            }
            let (holder, standby) = (directory.holder(entry).ok_or(Place::Nowhere)?, entry.standby);
            match directory.run(holder).is_some_and(|run| run.disk == self.settings.disk) {
                true => Ok((holder, entry.owner, standby)),
                false => Err(Place::At { owner: holder, standby }),
            }
        });
        let (holder, owner, standby) = match found {
            Ok(own) => own,
            Err(place) => return place,
        };
        // A run that has left may not have told the standby of the end.
        let standing = self.host.standing();
        let own = if standby.is_some() { standing.run } else { standing.known() };
        if self.copies.has(id) || own != Some(holder) {
            return Place::Moving { owner, standby };
        }
        // A connection that was taken over is registered before its copy is removed.
        self.registry.get(id).map_or(Place::Nowhere, here)
    }

    /// Call this when a run joins or is evicted, when a pause ends, and every [`REVIEW_INTERVAL`].
    pub fn review(self: &Arc<Self>) {
        self.review_standbys();
        self.review_copies();
        self.review_leases();
        EarlyJoins::review(self);
        self.review_histories();
        self.keys.review(&*self.host, || self.registry.iter().chain(self.copies.handles()));
    }

    /// Number of connections of this node, including those that are opening, closing or moving here.
    pub fn connections(&self) -> usize {
        self.copies.arriving() + self.registry.len()
    }

    /// Everything that this node holds or waits for, by name. All of it is zero at rest, without connections.
    pub fn counters(&self) -> [(&'static str, usize); 11] {
        [
            ("connections", self.connections()),
            ("topics", self.members.topics()),
            ("copies", self.copies.len()),
            ("bytes", self.budget.bytes() as usize),
            ("posts", self.posts.len()),
            ("publishes", self.spreads.len()),
            ("records", self.records.len()),
            ("standbys", self.standbys.len() + self.flushes.len()),
            ("leases", self.leases.len() + self.silence.len()),
            ("early joins", self.early_joins.len()),
            ("calls for histories", self.histories.waiting()),
        ]
    }

    /// Whether the run of a handle owns its connection, once the replica has all that was committed before the call. False if
    /// the run is over.
    fn when_owned(self: &Arc<Self>, handle: Arc<Handle<H>>, then: BoxThen<bool>) {
        let delivery = self.clone();
        self.host.synchronize(None, move |known| {
            let (id, run, host) = (handle.info.connection, handle.owner, delivery.host.clone());
            if known == Known::Everything {
                then(host.directory(|all| all.entry(id).is_some_and(|entry| entry.owner == run)));
            } else if host.standing().run == Some(run) {
                host.after(RETRY_PAUSE, move || delivery.when_owned(handle, then));
            } else {
                then(false);
            }
        });
    }

    /// The current runs of other nodes.
    fn other_runs(&self) -> BTreeSet<NodeRun> {
        let is_other = |run: &NodeRun| run.node != self.settings.node;
        self.host.directory(|all| all.current_runs().map(|(run, _)| run).filter(is_other).collect())
    }

    fn is_current(&self, run: NodeRun) -> bool {
        self.host.directory(|directory| directory.is_current(run))
    }
}
