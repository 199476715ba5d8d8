//! Sends Raft's requests to other nodes, over the *fabric* (the QUIC connections between nodes).
//!
//! Every request begins with the raft ID of its receiver. A node that lost its disk responds at the
//! same address under another raft ID, and must not be mistaken for the previous member.
//!
//! A leader adds the digests of its replica to its requests, and the index that the receiver has
//! acknowledged. The receiver's `LogGuard` needs them to notice an older copy of a disk.
//!
//! Reasons:
//!
//! * Proposals have a long timeout of 30 s, and votes, heartbeats and log entries one of 10 s. QUIC
//!   already repeats lost packets. With short timeouts, a busy cluster would repeat the same work
//!   and never finish it.
//! * Each heartbeat waits for the response to the last one. Otherwise a leader that can send but
//!   not receive would keep its followers from electing another.

use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::Stream;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use openraft::RaftNetworkFactory;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkV2, stream_append_sequential};
use openraft::raft::AppendError;
use posthorn_cluster::directory::digests::DigestHistory;
use posthorn_fabric::{CallError, Fabric, Peer};
use posthorn_proto::cluster::v1::{Method, RaftAppendRequest};
use posthorn_types::ids::DiskId;
use prost::Message as _;
use tracing::warn;

use crate::raft::commit_notices::merge_commit_notices;
use crate::raft::snapshot::SnapshotFile;
use crate::raft::state_machine::Replica;
use crate::raft::types::{
    AppendRequest, AppendResponse, RaftId, RaftMember, RaftMetricsReceiver, RaftVote, Snapshot,
    SnapshotRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, TypeConfig,
    VoteRequest, VoteResponse,
};
use crate::wire::Wire;

type RaftRpcError = RPCError<TypeConfig>;

/// The timeout for a request. It replaces openraft's suggestion, which can be as short as a
/// heartbeat's interval. With that, a slow link or disk would get the same request forever,
/// although a late response is still useful.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a pre-vote. It is shorter, because a candidate asks several times a second.
const PRE_VOTE_TIMEOUT: Duration = Duration::from_secs(3);
const SNAPSHOT_CHUNK_BYTES: usize = 64 * 1024;
/// Timeout for each step of a snapshot upload. Installing takes a while.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// Creates openraft's client for each member.
pub(crate) struct FabricNetwork {
    pub(crate) fabric: Fabric,
    pub(crate) addresses: MemberAddresses,
    pub(crate) replica: Replica,
}

/// The members' current addresses, available once raft has started.
pub(crate) type MemberAddresses = Arc<OnceLock<RaftMetricsReceiver>>;

/// openraft's client for one member.
pub(crate) struct PeerNetwork {
    fabric: Fabric,
    raft_id: RaftId,
    /// The member's data when raft created this client.
    member: RaftMember,
    addresses: MemberAddresses,
    replica: Replica,
    /// Whether the member has accepted the last request to append. Until it does, each request has
    /// the whole history of digests, because the member's replica may be at any index.
    has_accepted: bool,
    /// Whether this client has logged that the member's log has gone backwards.
    has_warned: bool,
}

impl RaftNetworkFactory<TypeConfig> for FabricNetwork {
    type Network = PeerNetwork;

    async fn new_client(&mut self, raft_id: RaftId, member: &RaftMember) -> PeerNetwork {
        PeerNetwork {
            fabric: self.fabric.clone(),
            raft_id,
            member: member.clone(),
            addresses: self.addresses.clone(),
            replica: self.replica.clone(),
            has_accepted: false,
            has_warned: false,
        }
    }
}

impl PeerNetwork {
    /// Sends a request, and decodes its response.
    async fn call<Q: Wire, A: Wire>(
        &self,
        method: Method,
        request: &Q,
        timeout: Duration,
    ) -> Result<A, RaftRpcError> {
        let response = self.send(method, request.to_bytes(), timeout).await?;
        A::from_bytes(response).map_err(|error| RPCError::Network(NetworkError::new(&error)))
    }

    async fn send(
        &self,
        method: Method,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, RaftRpcError> {
        let response = self
            .fabric
            .call(&self.peer(), method as u8, self.with_raft_id(&request), timeout)
            .await;
        response.map_err(|error| rpc_error(&error))
    }

    /// Returns the member with its current address, which may change while Raft talks to it.
    fn peer(&self) -> Peer {
        let metrics = self.addresses.get().map(|metrics| metrics.borrow_watched());
        let members = metrics.as_ref().map(|metrics| metrics.membership_config.membership());
        let member = members.and_then(|members| members.get_node(&self.raft_id));
        let RaftMember { node, fabric_address } = member.unwrap_or(&self.member).clone();
        Peer { node, disk: DiskId(self.raft_id), address: fabric_address }
    }

    /// Returns the highest index that the member has acknowledged to the leader with this vote.
    ///
    /// Returns `None` if the member needs a snapshot, because openraft may remove acknowledged
    /// entries before it installs one.
    fn acknowledged_index(&self, vote: RaftVote) -> Option<u64> {
        let metrics = self.addresses.get()?.borrow_watched();
        let matched = (*metrics.replication.as_ref()?.get(&self.raft_id)?)?;
        let needs_snapshot = metrics.purged.is_some_and(|purged| purged.index > matched.index);
        if metrics.vote == vote && !needs_snapshot { Some(matched.index) } else { None }
    }

    /// Returns the error for a member that lacks an entry which it has acknowledged. Given the
    /// conflict instead, openraft would repeat its request without a pause.
    fn on_reverted(&mut self, index: u64) -> RaftRpcError {
        let problem = "a node's log has gone backwards: start it with an empty data directory";
        if !std::mem::replace(&mut self.has_warned, true) {
            warn!(node = %self.member.node, index, "{problem}");
        }
        RPCError::Unreachable(Unreachable::new(&std::io::Error::other(problem)))
    }

    /// Puts the receiver's raft ID in front of a request.
    fn with_raft_id(&self, request: &[u8]) -> Bytes {
        let mut addressed = BytesMut::with_capacity(8 + request.len());
        addressed.put_u64(self.raft_id);
        addressed.put_slice(request);
        addressed.freeze()
    }

    /// Sends a snapshot in chunks, and returns the response after it was installed.
    async fn upload(
        &self,
        vote: RaftVote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse, StreamingError<TypeConfig>> {
        let call_error = |error: &CallError| StreamingError::Unreachable(Unreachable::new(error));
        let read_error = |error: &std::io::Error| StreamingError::Network(NetworkError::new(error));

        let Snapshot { meta, snapshot: file } = snapshot;
        let mut request = SnapshotRequest { vote, meta, bytes: file.bytes() }.to_message();
        request.history = Some(self.replica.read_history(DigestHistory::to_message));
        let header = self.with_raft_id(&request.encode_to_vec());
        let mut upload = self
            .fabric
            .open_upload(&self.peer(), Method::Snapshot as u8, header, SNAPSHOT_TIMEOUT)
            .await
            .map_err(|error| call_error(&error))?;

        let mut sent = 0;
        while sent < file.bytes() {
            let chunk = file.read_at(sent, SNAPSHOT_CHUNK_BYTES).await;
            let chunk = chunk.map_err(|error| read_error(&error))?;
            sent += chunk.len() as u64;
            upload.write(chunk).await.map_err(|error| call_error(&error))?;
        }

        let response = upload.finish().await.map_err(|error| call_error(&error))?;
        SnapshotResponse::from_bytes(response)
            .map_err(|error| StreamingError::Network(NetworkError::new(&error)))
    }
}

impl RaftNetworkV2<TypeConfig> for PeerNetwork {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendRequest,
        _option: RPCOption,
    ) -> Result<AppendResponse, RaftRpcError> {
        let has_accepted = std::mem::take(&mut self.has_accepted);
        let history = self.replica.read_history(|history| {
            if has_accepted { history.latest().to_message() } else { history.to_message() }
        });
        let acknowledged_index = self.acknowledged_index(request.vote);
        let message = RaftAppendRequest {
            history: Some(history),
            acknowledged_index,
            ..request.to_message()
        };

        let encoded = message.encode_to_vec().into();
        let response = self.send(Method::Append, encoded, RESPONSE_TIMEOUT).await?;
        let response =
            AppendResponse::from_bytes(response).map_err(|error| NetworkError::new(&error))?;

        if let Err(AppendError::Conflict { log_id, .. }) = &response
            && Some(log_id.index) <= acknowledged_index
        {
            return Err(self.on_reverted(log_id.index));
        }
        self.has_accepted = response.is_ok();
        Ok(response)
    }

    /// Sends the requests one after the other, without the commit notices that are needless.
    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResponse, RaftRpcError>>, RaftRpcError>>
    where
        S: Stream<Item = AppendRequest> + Send + Unpin + 'static,
    {
        stream_append_sequential(self, Box::pin(merge_commit_notices(requests)), option)
    }

    async fn vote(
        &mut self,
        request: VoteRequest,
        _option: RPCOption,
    ) -> Result<VoteResponse, RaftRpcError> {
        self.call(Method::Vote, &request, RESPONSE_TIMEOUT).await
    }

    /// Sends a pre-vote. Without this method, openraft would treat every pre-vote as granted.
    async fn pre_vote(
        &mut self,
        request: VoteRequest,
        _option: RPCOption,
    ) -> Result<VoteResponse, RaftRpcError> {
        self.call(Method::PreVote, &request, PRE_VOTE_TIMEOUT).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse, RaftRpcError> {
        self.call(Method::TransferLeader, &request, RESPONSE_TIMEOUT).await
    }

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse, StreamingError<TypeConfig>> {
        tokio::select! {
            response = self.upload(vote, snapshot) => response,
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }
}

/// Translates a failed call for openraft, which waits before it retries after `Unreachable`.
fn rpc_error(error: &CallError) -> RaftRpcError {
    match error {
        CallError::Unreachable(_) | CallError::Refused(_) => {
            RPCError::Unreachable(Unreachable::new(error))
        }
        CallError::Unknown(_) | CallError::TooLarge(_) => {
            RPCError::Network(NetworkError::new(error))
        }
    }
}
