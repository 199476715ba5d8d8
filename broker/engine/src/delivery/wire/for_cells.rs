//! Encodes and decodes the requests that go to another *cell* (cluster). They have the format of
//! requests between nodes, but do not name the node that owns the connection, because the other
//! cell finds that node itself.

use bytes::Bytes;
use posthorn_proto::cluster::v1 as wire;
use posthorn_types::message::command::{AudienceRequest, ConnectionRequest};
use prost::Message as _;

use super::{PeerRequest, decode_for_owner, encode_audience_request};
use crate::delivery::trace;

/// Encodes a command for an *audience* (a group, a user or a stage). Its trace context is encoded
/// separately and put in front, because two concatenated Protocol Buffers decode as one message.
pub(crate) fn encode_for_audience(request: &AudienceRequest) -> Bytes {
    let context = request.command.post().and_then(|post| post.trace.as_deref().copied());
    let head = wire::OwnerRequest { trace: trace::encode_context(context), ..Default::default() };
    [&head.encode_to_vec()[..], &encode_audience_request(request)].concat().into()
}

/// Decodes a command for an audience, without the fields that have a meaning only within one cell.
pub(crate) fn decode_for_audience(frame: &[u8]) -> Option<AudienceRequest> {
    let PeerRequest::Broadcast(broadcast) = decode(frame)? else { return None };
    let request = broadcast.into_owned().request;
    Some(AudienceRequest { taken_over_after: None, only: None, ..request })
}

pub fn decode_for_connection(frame: &[u8]) -> Option<ConnectionRequest> {
    let PeerRequest::Connection(request) = decode(frame)? else { return None };
    Some(request.into_owned())
}

/// Decodes a request that names no owner. This copies the payload. Otherwise a message that waits
/// for its client would keep its whole batch in memory.
fn decode(frame: &[u8]) -> Option<PeerRequest> {
    let request = wire::OwnerRequest::decode(frame).ok()?;
    // `decode_for_owner` requires an owner, so give it a dummy.
    let mut request = wire::OwnerRequest { owner: Some(wire::NodeRun::default()), ..request };
    decode_for_owner(&mut request).map(|(_, request)| request)
}
