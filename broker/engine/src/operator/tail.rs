//! Streams the events of one connection to an operator. Such an observation is called a *tail*.
//!
//! The operator may call any node. The connection's *owner*, the node that holds it, queues the
//! events. If the operator has called another node, that node begins a tail at the owner, gets a
//! number for it, and then polls the events by that number.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use posthorn_auth::scope::Scope;
use posthorn_fabric::{CallError, Peer, Refusal};
use posthorn_proto::cluster::v1::tail_answer::Outcome;
use posthorn_proto::cluster::v1::{Method, TailAnswer, TailCall};
use posthorn_proto::v1::{TailEvent, TailResponse};
use posthorn_telemetry::{Closed, Label as _};
use posthorn_types::close::CloseFrame;
use posthorn_types::ids::{ConnectionId, NodeId};
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::websocket::MessageKind;
use prost::Message as _;
use tokio::sync::OwnedSemaphorePermit;
use tracing::info;

use crate::operator::{Operator, OperatorError};
use crate::sessions::tail::{MessagePreview, Tail, TailEventKind, TailRecord, TailRejection};

/// How long finding the connection may take.
const FIND_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the owner waits for events before it returns an empty response.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// How long this node waits for the owner's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The approximate maximum size of the events in one response.
const BATCH_BYTES: usize = 64 * 1024;
/// A tail that was not polled for this long is dropped. Polling pauses while the operator does not
/// read its stream, so this must exceed the time for which the API allows that.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(90);

/// Why a connection cannot be observed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum TailError {
    #[error(transparent)]
    NotFound(DeliverError),
    #[error("the node already serves the maximum number of tails")]
    TooMany,
    #[error(transparent)]
    Owner(OperatorError),
}

/// The operator's end of a tail. Dropping it ends the tail.
pub struct TailSubscriber {
    source: TailSource,
    /// Counts the tail at the node that the operator has called.
    _permit: OwnedSemaphorePermit,
}

/// Where the events of a tail come from.
enum TailSource {
    Local(Arc<Tail>),
    Remote(RemoteTail),
}

/// A tail at another node, identified by the number that the owner assigned.
struct RemoteTail {
    operator: Arc<Operator>,
    peer: Peer,
    number: u64,
    is_over: bool,
}

/// A tail that another node has begun at this one.
pub(super) struct ServedTail {
    tail: Arc<Tail>,
    /// When that node last polled it.
    polled_at: Instant,
}

/// The tails that other nodes have begun at this one, by their numbers.
pub(super) type ServedTails = Arc<Mutex<BTreeMap<u64, ServedTail>>>;

impl Operator {
    /// Begins a tail of an open connection.
    pub async fn tail(
        self: &Arc<Operator>,
        id: ConnectionId,
        with_payloads: bool,
    ) -> Result<TailSubscriber, TailError> {
        let permit = self.tail_permits.clone().try_acquire_owned();
        let permit = permit.map_err(|_| TailError::TooMany)?;
        let deadline = Instant::now() + FIND_TIMEOUT;
        let found = self.engine.calls.get(id, Scope::everyone(), deadline).await;
        let owner = found.map_err(TailError::NotFound)?.owner;

        let source = if owner.node == self.consensus.node() {
            TailSource::Local(self.engine.calls.tail(id, with_payloads)?)
        } else {
            let peer = self.peer(owner.node).map_err(TailError::Owner)?;
            let id = Bytes::copy_from_slice(id.as_bytes());
            let call = TailCall { connection_id: id, with_payloads, ..TailCall::default() };
            let begun = self.call_owner(&peer, &call).await?;
            let operator = self.clone();
            TailSource::Remote(RemoteTail { operator, peer, number: begun.number, is_over: false })
        };
        Ok(TailSubscriber { source, _permit: permit })
    }

    /// Sends a call that begins, polls or ends a tail to the connection's owner.
    async fn call_owner(&self, peer: &Peer, call: &TailCall) -> Result<TailAnswer, TailError> {
        let node = peer.node;
        let request = call.encode_to_vec().into();
        let result = self.fabric.call(peer, Method::Tail as u8, request, RESPONSE_TIMEOUT).await;
        let decoded = match result {
            Ok(bytes) => TailAnswer::decode(bytes)
                .map_err(|error| OperatorError::Unreachable(node, format!("{error}"))),
            Err(CallError::Refused(rejection)) => {
                Err(OperatorError::from_rejection(node, &rejection))
            }
            Err(
                error
                @ (CallError::Unreachable(_) | CallError::Unknown(_) | CallError::TooLarge(_)),
            ) => Err(OperatorError::Unreachable(node, error.to_string())),
        };

        let response = decoded.map_err(TailError::Owner)?;
        match response.outcome() {
            // The owner sets an outcome only for a failure, so the default value means success.
            Outcome::Unspecified => Ok(response),
            Outcome::Gone => Err(TailError::NotFound(DeliverError::Gone)),
            Outcome::TooMany => Err(TailError::TooMany),
        }
    }

    /// Responds to another node that observes a local connection for an operator. A call with the
    /// number 0 begins a tail. A call with a tail's number polls that tail, or ends it if `is_last`
    /// is set.
    pub(super) async fn respond_to_tail(
        &self,
        from: NodeId,
        request: Bytes,
    ) -> Result<Bytes, Refusal> {
        let call = TailCall::decode(request)
            .map_err(|_| Refusal { code: 0, message: "malformed request".to_owned() })?;
        let response = if call.number == 0 {
            self.begin_tail(from, &call)
        } else if call.is_last {
            self.served_tails.lock().remove(&call.number);
            TailAnswer::default()
        } else {
            self.poll_tail(call.number).await
        };
        Ok(response.encode_to_vec().into())
    }

    /// Begins a tail for another node. The response has its number.
    fn begin_tail(&self, from: NodeId, call: &TailCall) -> TailAnswer {
        let rejected =
            |outcome: Outcome| TailAnswer { outcome: outcome.into(), ..Default::default() };
        let Ok(id) = ConnectionId::try_from(&*call.connection_id) else {
            return rejected(Outcome::Gone);
        };
        let tail = match self.engine.calls.tail(id, call.with_payloads) {
            Ok(tail) => tail,
            Err(TailRejection::Gone) => return rejected(Outcome::Gone),
            Err(TailRejection::TooMany) => return rejected(Outcome::TooMany),
        };

        let payloads = call.with_payloads;
        info!(asked_by = %from, connection = %id, payloads, "an operator started to tail a connection");
        // The number is random, so that it matches no other tail, even after a restart of this
        // node. It must not be 0, which begins a tail.
        let Ok(number) = getrandom::u64().map(|number| number.max(1)) else {
            return rejected(Outcome::TooMany);
        };
        self.served_tails.lock().insert(number, ServedTail { tail, polled_at: Instant::now() });
        tokio::spawn(drop_when_idle(self.served_tails.clone(), number));
        TailAnswer { number, ..TailAnswer::default() }
    }

    /// Waits a moment for the next events of a tail that another node has begun.
    async fn poll_tail(&self, number: u64) -> TailAnswer {
        let tail = self.served_tails.lock().get_mut(&number).map(|served| {
            served.polled_at = Instant::now();
            served.tail.clone()
        });
        // The tail was dropped, or this node has restarted since it began.
        let Some(tail) = tail else {
            return TailAnswer { outcome: Outcome::Gone.into(), ..TailAnswer::default() };
        };

        let waited = tokio::time::timeout(WAIT_MAX, tail.next(BATCH_BYTES)).await;
        let events = waited.unwrap_or_default().into_iter().map(encode_event).collect();
        let is_over = tail.is_over();
        if is_over {
            self.served_tails.lock().remove(&number);
        }
        TailAnswer { number, events, is_over, ..TailAnswer::default() }
    }
}

/// Drops a tail once it is no longer polled.
async fn drop_when_idle(tails: ServedTails, number: u64) {
    loop {
        tokio::time::sleep(FORGOTTEN_AFTER).await;
        let mut tails = tails.lock();
        let Some(tail) = tails.get(&number) else { return };
        if tail.polled_at.elapsed() >= FORGOTTEN_AFTER {
            tails.remove(&number);
            return;
        }
    }
}

impl TailSubscriber {
    /// Waits for the next events. Returns an empty list once the connection has ended and all
    /// events were returned.
    pub async fn next(&mut self) -> Result<Vec<TailResponse>, TailError> {
        match &mut self.source {
            TailSource::Local(tail) => {
                Ok(tail.next(BATCH_BYTES).await.into_iter().map(encode_event).collect())
            }
            TailSource::Remote(remote) => remote.next().await,
        }
    }
}

impl RemoteTail {
    async fn next(&mut self) -> Result<Vec<TailResponse>, TailError> {
        while !self.is_over {
            let call = TailCall { number: self.number, ..TailCall::default() };
            let TailAnswer { events, is_over, .. } =
                self.operator.call_owner(&self.peer, &call).await?;
            self.is_over = is_over;
            if !events.is_empty() {
                return Ok(events);
            }
        }
        Ok(Vec::new())
    }
}

impl Drop for RemoteTail {
    /// Ends the tail at the owner, which would otherwise notice only after a timeout.
    fn drop(&mut self) {
        if self.is_over {
            return;
        }
        let operator = self.operator.clone();
        let peer = self.peer.clone();
        let call = TailCall { number: self.number, is_last: true, ..TailCall::default() };
        tokio::spawn(async move { operator.call_owner(&peer, &call).await });
    }
}

impl From<TailRejection> for TailError {
    fn from(error: TailRejection) -> TailError {
        match error {
            TailRejection::Gone => TailError::NotFound(DeliverError::Gone),
            TailRejection::TooMany => TailError::TooMany,
        }
    }
}

/// Converts an event for callers. `lost` is the number of events that were dropped before it.
fn encode_event((lost, TailRecord { at_ms, what }): (u64, TailRecord)) -> TailResponse {
    let plain = |event: TailEvent| TailResponse {
        at_ms: at_ms.cast_signed(),
        lost,
        event: event.into(),
        ..TailResponse::default()
    };
    let with_message =
        |event, MessagePreview { kind, bytes, payload }: MessagePreview| TailResponse {
            bytes: bytes as u64,
            is_binary: kind == MessageKind::Binary,
            payload: payload.unwrap_or_default(),
            ..plain(event)
        };
    let with_frame = |event, frame: Option<CloseFrame>| {
        let (code, reason) = match frame {
            Some(frame) => (frame.code, frame.reason.to_string()),
            // 1005 is WebSocket's code for a Close frame without a status.
            None => (1005, String::new()),
        };
        TailResponse { close_code: code.into(), close_reason: reason, ..plain(event) }
    };
    match what {
        TailEventKind::Began => plain(TailEvent::Began),
        TailEventKind::Received { message, route } => TailResponse {
            route: route.map(String::from),
            ..with_message(TailEvent::Received, message)
        },
        TailEventKind::Handled { route, status, error, latency } => TailResponse {
            route: route.map(String::from),
            status: status.into(),
            error: error.map(String::from).unwrap_or_default(),
            latency_us: u64::try_from(latency.as_micros()).unwrap_or(u64::MAX),
            ..plain(TailEvent::Handled)
        },
        TailEventKind::Sent(message) => with_message(TailEvent::Sent, message),
        TailEventKind::Refused { message, why } => {
            TailResponse { error: why.to_string(), ..with_message(TailEvent::Refused, message) }
        }
        TailEventKind::PingReceived => plain(TailEvent::PingReceived),
        TailEventKind::PongReceived => plain(TailEvent::PongReceived),
        TailEventKind::PingSent => plain(TailEvent::PingSent),
        TailEventKind::CloseReceived(frame) => with_frame(TailEvent::CloseReceived, frame),
        TailEventKind::CloseSent(frame) => with_frame(TailEvent::CloseSent, Some(frame)),
        TailEventKind::Suspended => plain(TailEvent::Suspended),
        TailEventKind::Recovered => plain(TailEvent::Recovered),
        TailEventKind::Ended(None) => plain(TailEvent::Ended),
        TailEventKind::Ended(Some(cause)) => TailResponse {
            cause: Closed::from(&cause).name().to_owned(),
            close_code: cause.code().into(),
            close_reason: cause.reason().to_owned(),
            ..plain(TailEvent::Ended)
        },
    }
}
