//! Authorizes every request from another node, before it is dispatched.
//!
//! A certificate of the cluster's authority proves which node sends a request. It does not prove
//! that the node belongs to the cluster: it may never have joined, or it may have been removed.
//!
//! Invariants:
//!
//! * [`rule_for`] decides for each method which nodes may call it. Only members may send requests
//!   for connections.
//! * A node acts for itself only: the node that a request names as its sender is that of the
//!   certificate.
//! * A rejected request changes nothing. It is counted and logged if its sender may not call the
//!   method, or names another node.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use openraft::async_runtime::WatchReceiver as _;
use posthorn_fabric::{
    ControlService, PeerIdentity, PeerStream, PostService, Refusal, Reply, UploadReader,
};
use posthorn_proto::cluster::v1 as wire;
use posthorn_proto::cluster::v1::Method;
use posthorn_proto::cluster::v1::command::Command;
use posthorn_proto::cluster::v1::owner_reply::Outcome;
use posthorn_telemetry::{Metrics, RefusalCause};
use posthorn_types::ids::NodeId;
use prost::Message as _;
use tracing::warn;

use crate::Consensus;
use crate::lease::state::LeaseState;
use crate::membership::seeds::Seeds;
use crate::raft::types::RaftMetricsReceiver;
use crate::rejections::{BAD_REQUEST, NOT_A_MEMBER, bad_request, parse_method, rejection};

/// The size of the receiver's raft ID, with which each Raft request begins.
const RECEIVER_BYTES: usize = 8;

/// Authorizes each request that arrives over the *fabric* (the connections between nodes), and
/// passes it on to this node's services.
pub struct PeerAuthorizer {
    /// The raft group according to this node's log.
    group: RaftMetricsReceiver,
    lease_state: Arc<LeaseState>,
    seeds: Seeds,
    control: Arc<dyn ControlService>,
    posts: Arc<dyn PostService>,
    metrics: Arc<Metrics>,
}

/// The nodes that may call a method.
enum AllowedSenders {
    /// Every node that has a certificate.
    Certified,
    /// The members of the Raft group.
    Members,
    /// Members. While this node has no lease to serve, also the nodes that it discovers from its
    /// configuration. Its log may then be outdated, and it must be able to receive the current log,
    /// which names the members, from one of those nodes.
    RaftPeers,
}

/// The part of a request that names its sender.
#[derive(Clone, Copy)]
enum SenderClaim {
    /// The request names no sender. Only the certificate identifies it.
    None,
    /// The vote at the beginning of a raft request.
    Vote,
    /// The run at the beginning of a heartbeat.
    Run,
    /// The run in a command for the directory's log.
    Command,
}

/// Returns which nodes may call a method, and where its request names the sender.
fn rule_for(method: Method) -> (AllowedSenders, SenderClaim) {
    match method {
        // A node needs these to join.
        Method::Discover | Method::Admit => (AllowedSenders::Certified, SenderClaim::None),
        // A removed node learns from the response that its run is over.
        Method::Beat => (AllowedSenders::Certified, SenderClaim::Run),
        Method::Append
        | Method::Vote
        | Method::PreVote
        | Method::TransferLeader
        | Method::Snapshot => (AllowedSenders::RaftPeers, SenderClaim::Vote),
        Method::Propose => (AllowedSenders::Members, SenderClaim::Command),
        Method::Unspecified
        | Method::ReadIndex
        | Method::Remove
        | Method::Status
        | Method::Drain
        | Method::CheckDrain
        | Method::Tail
        | Method::Groups
        | Method::Busiest
        | Method::RouteCounts
        | Method::Diagnostics
        | Method::Rollout
        | Method::Failures => (AllowedSenders::Members, SenderClaim::None),
    }
}

/// The method's name in log lines.
fn method_name(method: Method) -> &'static str {
    method.as_str_name().trim_start_matches("METHOD_")
}

impl PeerAuthorizer {
    pub(crate) fn new(
        consensus: &Consensus,
        seeds: Seeds,
        control: Arc<dyn ControlService>,
        posts: Arc<dyn PostService>,
        metrics: Arc<Metrics>,
    ) -> PeerAuthorizer {
        let group = consensus.raft.metrics();
        let lease_state = consensus.lease_state.clone();
        PeerAuthorizer { group, lease_state, seeds, control, posts, metrics }
    }

    /// Checks that `from` may call this method, and that the request names no other node as its
    /// sender.
    fn authorize(&self, from: NodeId, method: u8, request: &Bytes) -> Result<(), Refusal> {
        let method = parse_method(method)?;
        let (senders, claim) = rule_for(method);
        let may_send = match senders {
            AllowedSenders::Certified => true,
            AllowedSenders::Members => self.is_member(from),
            AllowedSenders::RaftPeers => self.is_member(from) || self.may_be_unknown_leader(from),
        };
        if !may_send {
            self.on_rejected(from, method_name(method), "it is not a member of the cluster");
            let message = format!("node {from} is not a member of the cluster");
            return Err(rejection(NOT_A_MEMBER, message));
        }

        match self.claimed_sender(claim, request)? {
            Some(claimed) if claimed != from => {
                self.on_rejected(from, method_name(method), "it names another node as its sender");
                Err(rejection(BAD_REQUEST, format!("node {from} cannot act for node {claimed}")))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn is_member(&self, node: NodeId) -> bool {
        let group = self.group.borrow_watched();
        group.membership_config.membership().nodes().any(|(_, member)| member.node == node)
    }

    /// Whether a node that is no known member may send Raft requests: it was discovered from the
    /// configuration, and this node does not serve. While this node serves, its log is up to date
    /// and names every member.
    fn may_be_unknown_leader(&self, node: NodeId) -> bool {
        self.lease_state.held().is_none() && self.seeds.has_found(node)
    }

    /// Returns the node that a request names as its sender. `None` if it names no node that this
    /// one knows.
    fn claimed_sender(
        &self,
        claim: SenderClaim,
        request: &Bytes,
    ) -> Result<Option<NodeId>, Refusal> {
        match claim {
            SenderClaim::None => Ok(None),
            SenderClaim::Vote => {
                let request = request.slice(RECEIVER_BYTES.min(request.len())..);
                let sender = wire::RaftSender::decode(request).map_err(bad_request)?;
                let group = self.group.borrow_watched();
                let members = group.membership_config.membership();
                let member = sender.vote.and_then(|vote| members.get_node(&vote.raft_id));
                Ok(member.map(|member| member.node))
            }
            SenderClaim::Run => {
                let run = wire::NodeRun::decode(request.clone()).map_err(bad_request)?;
                Ok(Some(NodeId(run.node)))
            }
            SenderClaim::Command => {
                let command = wire::Command::decode(request.clone()).map_err(bad_request)?;
                let run = match command.command {
                    Some(Command::Join(join)) => join.run,
                    Some(Command::Evict(evict)) => evict.run,
                    Some(Command::Update(update)) => update.run,
                    Some(Command::ChangeBans(change)) => change.run,
                    Some(Command::ChangeDeployments(change)) => change.run,
                    Some(Command::Raise(_)) => {
                        return Err(rejection(
                            BAD_REQUEST,
                            "only the leader may raise the protocol version",
                        ));
                    }
                    Some(Command::Dismiss(_)) => {
                        return Err(rejection(BAD_REQUEST, "only the leader may dismiss a node"));
                    }
                    None => None,
                };
                Ok(run.map(|run| NodeId(run.node)))
            }
        }
    }

    fn on_rejected(&self, from: NodeId, request: &str, why: &str) {
        self.metrics.fabric.refused.at(RefusalCause::NotAuthorized).increment(1);
        warn!(node = %from, request, why, "refused a request from another node");
    }
}

impl ControlService for PeerAuthorizer {
    fn call(
        &self,
        from: PeerIdentity,
        method: u8,
        request: Bytes,
        body: Option<UploadReader>,
    ) -> BoxFuture<'_, Result<Bytes, Refusal>> {
        match self.authorize(from.node, method, &request) {
            Ok(()) => self.control.call(from, method, request, body),
            Err(refusal) => Box::pin(async { Err(refusal) }),
        }
    }
}

impl PostService for PeerAuthorizer {
    /// Passes on a request for a connection, if a member has sent it.
    fn on_frame(&self, from: &PeerIdentity, frame: Bytes, reply: Reply) {
        if self.is_member(from.node) {
            self.posts.on_frame(from, frame, reply);
            return;
        }

        self.on_rejected(from.node, "MAIL", "it is not a member of the cluster");
        let outcome = Outcome::NotAMember.into();
        reply.send(wire::OwnerReply { outcome, ..Default::default() }.encode_to_vec().into());
    }

    fn connections(&self) -> usize {
        self.posts.connections()
    }

    /// Passes on the stream of a client that another node relays, if that node is a member.
    fn on_client(&self, from: &PeerIdentity, stream: PeerStream) {
        if self.is_member(from.node) {
            self.posts.on_client(from, stream);
        } else {
            self.on_rejected(from.node, "CLIENT", "it is not a member of the cluster");
        }
    }
}
