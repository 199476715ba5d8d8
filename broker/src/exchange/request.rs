//! Requests from backends to connections: to one, or to all of a topic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use posthorn_core::connection::CloseFrame;
use posthorn_core::connection::outbox::Progress;
use posthorn_core::ids::{ConnectionId, NodeRun};
use posthorn_core::message::content::Content;
use posthorn_core::message::filter::Filter;
use posthorn_core::message::member_page::MemberPage;
use posthorn_core::message::member_view::MemberUpdate;
use posthorn_core::message::permissions::{Permission, PermissionAction};
use posthorn_core::message::publication::PublicationId;
use posthorn_core::message::topic::Topic;
use posthorn_core::trace::TraceContext;

use crate::exchange::feeds::Watcher;
use crate::exchange::outcome::DeliverError;
use crate::exchange::post::Post;
use crate::exchange::records::Numbered;

#[derive(Debug, Clone)]
pub struct ConnectionRequest {
    pub connection: ConnectionId,
    pub command: ConnectionCommand,
}

#[derive(Debug, Clone)]
pub enum ConnectionCommand {
    Post(Post),
    Get,
    Change(ConnectionChange),
    /// For clients whose subprotocol has groups.
    Permission(PermissionCommand),
}

/// A change of one connection, or of each of an audience. Making it twice has the same effect as making it once.
#[derive(Debug, Clone)]
pub enum ConnectionChange {
    AddToGroups(Vec<Arc<str>>),
    /// If empty, from all groups.
    RemoveFromGroups(Vec<Arc<str>>),
    /// Empty values remove their tags.
    SetTags(TagChanges),
    Close(CloseFrame),
}

/// Values by the names of tags.
pub type TagChanges = BTreeMap<Box<str>, Box<str>>;

/// Checks or changes what a client may do with a group.
#[derive(Debug, Clone)]
pub struct PermissionCommand {
    pub action: PermissionAction,
    pub permission: Permission,
    pub group: Arc<str>,
}

/// A request from another node.
pub(super) enum PeerRequest {
    Connection(ConnectionRequest),
    Audience(AudienceRequest, Option<PublicationId>),
    Presence(PresenceRequest),
    /// Changes of connections of a run, for which this node is the standby.
    Records(NodeRun, Vec<Numbered>),
    /// A run asks for everything that this node has published to it.
    Flush(NodeRun),
}

/// A request to all connections of a topic.
#[derive(Debug, Clone)]
pub struct AudienceRequest {
    pub topic: Topic,
    /// Connections to leave out.
    pub except: BTreeSet<ConnectionId>,
    /// Connections must fulfil it.
    pub filter: Option<Filter>,
    pub command: AudienceCommand,
    /// If set, only for the connections that the node has taken over since it reported this number in [`Reached::standbys`].
    pub taken_over_after: Option<u64>,
}

#[derive(Debug, Clone)]
pub enum AudienceCommand {
    Publish {
        content: Content,
        /// The client that sends the message, if it has a user.
        from_user: Option<Box<str>>,
        progress: Progress,
        /// The span of the sender.
        trace: Option<TraceContext>,
    },
    Change(ConnectionChange),
    Count,
    /// Lists the connections with the lowest IDs.
    List {
        /// Only connections with higher IDs.
        after: Option<ConnectionId>,
        members_max: usize,
    },
}

/// A request between nodes about a watch.
#[derive(Debug, Clone)]
pub enum PresenceRequest {
    /// Feed this watcher with the members of a topic, or no longer if it `ends`.
    Watch { topic: Topic, watcher: Watcher, ends: bool },
    /// Members of `run`, for the watch with this number.
    Update { watch: u64, run: NodeRun, update: MemberUpdate },
}

/// How many connections a request reached.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reached {
    pub accepted: u64,
    /// For example because their outbound queue is full.
    pub rejected: u64,
    /// Those of `rejected` that are closed for it. So their clients know that they may have missed something.
    pub closed: u64,
    /// Nodes that did not answer. The request may have reached their connections.
    pub nodes_unknown: u32,
    /// For [`AudienceCommand::List`] only.
    pub members: MemberPage,
    /// For publishes only: the members that were looked at, including copies and those that a filter left out.
    pub members_seen: u64,
    /// For publishes only: how far the slowest node is behind.
    pub busy: Duration,
    /// Not for publishes: the runs that have copies of members, and how many connections each had taken over by then.
    pub standbys: Vec<(NodeRun, u64)>,
    /// Not for publishes: a member may have left its node without the effect, so the request must be repeated.
    pub is_incomplete: bool,
}

impl AudienceRequest {
    pub(super) fn is_publish(&self) -> bool {
        matches!(self.command, AudienceCommand::Publish { .. })
    }
}

impl PresenceRequest {
    /// Requests with the same number arrive in order.
    pub(super) fn order(&self) -> u64 {
        match self {
            PresenceRequest::Watch { watcher, .. } => watcher.watch,
            PresenceRequest::Update { watch, .. } => *watch,
        }
    }
}

impl AudienceCommand {
    /// The span of the sender. Only messages have one.
    pub(super) fn trace(&self) -> Option<TraceContext> {
        match self {
            AudienceCommand::Publish { trace, .. } => *trace,
            AudienceCommand::Change(_) | AudienceCommand::Count | AudienceCommand::List { .. } => {
                None
            }
        }
    }
}

impl From<AudienceCommand> for ConnectionCommand {
    fn from(command: AudienceCommand) -> ConnectionCommand {
        match command {
            AudienceCommand::Publish { content, progress, trace, .. } => {
                let trace = trace.map(Box::new);
                ConnectionCommand::Post(Post { trace, ..Post::of(&content, progress, None) })
            }
            AudienceCommand::Change(change) => ConnectionCommand::Change(change),
            AudienceCommand::Count | AudienceCommand::List { .. } => ConnectionCommand::Get,
        }
    }
}

impl Reached {
    pub(super) fn unknown_node() -> Reached {
        Reached { nodes_unknown: 1, ..Reached::default() }
    }

    pub(super) fn add(&mut self, other: Reached) {
        self.accepted += other.accepted;
        self.rejected += other.rejected;
        self.closed += other.closed;
        self.is_incomplete |= other.is_incomplete;
        self.standbys.extend(other.standbys);
        self.nodes_unknown += other.nodes_unknown;
        self.members_seen += other.members_seen;
        self.busy = self.busy.max(other.busy);
        self.members.merge(other.members);
    }

    pub(super) fn count(&mut self, outcome: Result<(), DeliverError>) {
        match outcome {
            Ok(()) => self.accepted += 1,
            // It left in the meantime.
            Err(DeliverError::Gone) => (),
            Err(_) => self.rejected += 1,
        }
    }
}
