//! Passes the requests of other nodes to delivery, and encodes its responses.
//!
//! Another node (a *peer*) sends its requests through *lanes*, which are ordered channels with a
//! limited capacity. A request takes capacity until it has a response, even after its caller has
//! given up.
//!
//! Some posts get their response only when the client has read or answered them. If the client has
//! stalled, that takes until it is closed. Such *awaited* posts could fill the lanes, and block the
//! posts to other clients. So their number is limited.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use posthorn_delivery::request::{PeerRequest, PeerResponse};
use posthorn_fabric::{PeerIdentity, PeerStream, PostService, Reply};
use posthorn_types::ids::NodeId;
use posthorn_types::message::outcome::{CommandResult, DeliverError, Outcome};
use prost::Message as _;
use tokio::sync::mpsc;
use tracing::debug;

use crate::delivery::Delivery;
use crate::delivery::wire::answers::{encode_reached, encode_response, malformed_response};
use crate::delivery::wire::decode_request;
use crate::delivery::wire::records::encode_rejected;
use crate::entry_points::calls::waits_for_client;

/// The maximum number of awaited posts of each peer. A peer's lanes hold 65,536 requests, and its
/// ordinary posts may need half of that.
const AWAITED_MAX: usize = 24 * 1024;

/// The entry point for other nodes.
pub struct PeerService {
    delivery: Arc<Delivery>,
    /// The queue of clients that other nodes relay to this one.
    relayed: mpsc::Sender<PeerStream>,
    awaited: Arc<Mutex<AwaitedPosts>>,
}

/// The pending responses to the posts that wait for their clients.
#[derive(Default)]
struct AwaitedPosts {
    /// The handles for responding to each peer, numbered in order of arrival.
    by_peer: BTreeMap<NodeId, BTreeMap<u64, Reply>>,
    last_number: u64,
}

impl PeerService {
    pub(super) fn new(delivery: &Arc<Delivery>, relayed: mpsc::Sender<PeerStream>) -> PeerService {
        PeerService { delivery: delivery.clone(), relayed, awaited: Arc::default() }
    }
}

impl AwaitedPosts {
    /// Stores the handle for a response, and returns its number. At the limit, this drops the
    /// peer's oldest handle, so the outcome of that post becomes unknown.
    fn keep(&mut self, peer: NodeId, reply: Reply) -> u64 {
        let replies = self.by_peer.entry(peer).or_default();
        if replies.len() >= AWAITED_MAX {
            debug!(%peer, reason = "too many posts wait for clients", "giving up the oldest post");
            replies.pop_first();
        }
        self.last_number += 1;
        replies.insert(self.last_number, reply);
        self.last_number
    }

    fn take(&mut self, peer: NodeId, number: u64) -> Option<Reply> {
        self.by_peer.get_mut(&peer)?.remove(&number)
    }
}

impl PostService for PeerService {
    fn on_frame(&self, from: &PeerIdentity, frame: Bytes, reply: Reply) {
        let Some((run, request)) = decode_request(frame) else {
            reply.send(malformed_response());
            return;
        };
        let is_awaited =
            matches!(&request, PeerRequest::Connection(request) if waits_for_client(request));
        if !is_awaited {
            self.delivery.on_request(run, request, |response| reply.send(encode(response)));
            return;
        }

        let peer = from.node;
        let awaited = self.awaited.clone();
        let number = awaited.lock().keep(peer, reply);
        self.delivery.on_request(run, request, move |response| {
            // The handle is gone if `keep` has dropped it.
            let Some(reply) = awaited.lock().take(peer, number) else { return };
            reply.send(encode(response));
        });
    }

    fn connections(&self) -> usize {
        self.delivery.connections()
    }

    fn on_client(&self, _from: &PeerIdentity, stream: PeerStream) {
        // If the queue is full, the client tries again.
        let _ = self.relayed.try_send(stream);
    }
}

fn encode(response: PeerResponse) -> Bytes {
    match response {
        PeerResponse::Connection(outcome) => encode_response(&outcome),
        PeerResponse::Broadcast(Ok(reached)) => encode_reached(&reached),
        PeerResponse::Broadcast(Err(error)) => encode_outcome(Err(error)),
        PeerResponse::Watch(outcome) => encode_outcome(outcome),
        PeerResponse::Records(rejected) => encode_rejected(&rejected),
        PeerResponse::Flush(true) | PeerResponse::Probe => encode_outcome(Ok(())),
        PeerResponse::Flush(false) => encode_outcome(Err(DeliverError::Unknown)),
        PeerResponse::Rpc(response) => response.encode_to_vec().into(),
    }
}

fn encode_outcome(outcome: Outcome) -> Bytes {
    encode_response(&outcome.map(|()| CommandResult::Done))
}
