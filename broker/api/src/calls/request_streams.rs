//! Reads gRPC streams in which each request gets one response.
//!
//! A request is read only when the queue of responses has capacity for its response. So a caller
//! that does not read its responses is slowed down.
//!
//! An error ends the stream only after the responses to all requests that were read. So the caller
//! knows that a request without a response had no effect, and can send it to another node.
//!
//! A request that is too large or cannot be decoded fails alone.
//!
//! Each request holds a *place* in the queue until the caller has read its response. A *charge* is
//! a guard for bytes of the node's memory budget for calls. The stream has one charge, which also
//! covers a few places. Each further place needs its own.

use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _};
use posthorn_base::batch;
use posthorn_base::draining::Draining;
use posthorn_types::ids::ConnectionId;
use posthorn_types::limits::call_memory::CallMemoryCharge;
use posthorn_types::message::outcome::DeliverError;
use tokio::sync::Notify;
use tokio::sync::mpsc::{self, OwnedPermit, Sender};
use tonic::{Request, Status, Streaming};

use crate::calls::responses::{self, Responses};
use crate::checks::bodies::call_charge::CallCharge;
use crate::checks::bodies::framing::{FramedMessage, MessageReader, PREFIX_BYTES, sequence_field};
use crate::checks::grpc_status::{ApiError, BadRequest};
use crate::checks::posts::named_connection;

/// The memory that an unread response takes if it contains an error.
const RESPONSE_BYTES: usize = 256;
/// The number of places that the charge of the stream itself covers.
const COVERED_PLACES_MAX: usize = 64;
/// How long a stream that has found no memory waits before it tries again.
const MEMORY_RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The reading end of a stream with requests of type `Q` and responses of type `A`.
pub(crate) struct RequestStream<Q, A> {
    messages: MessageReader,
    request_type: PhantomData<Q>,
    /// Set if the last request was too large, had too many entries or could not be decoded. Such a
    /// request is returned empty, except for its sequence number.
    fault: Option<BadRequest>,
    /// The charge of the whole stream, which also holds the charge for the last request.
    charge: Option<Arc<CallCharge>>,
    responses: Sender<QueuedResponse<A>>,
    unread: Arc<UnreadResponses>,
    /// Resolves when the node is about to leave the cluster, which ends the stream.
    leaving: BoxFuture<'static, ()>,
}

/// Sends the response to one request, for which it holds capacity in the queue. If it is dropped
/// without a response, the stream fails.
pub(crate) struct StreamResponder<A> {
    /// The place in the queue, and its own charge if it needs one. `None` once the response is
    /// queued.
    place: Option<(OwnedPermit<QueuedResponse<A>>, Option<CallMemoryCharge>)>,
    unread: Arc<UnreadResponses>,
}

/// Counts the responses in the queue of one stream. Requests in progress are not included.
#[derive(Default)]
struct UnreadResponses {
    count: AtomicUsize,
    /// Notified when the caller has read a response.
    read: Notify,
}

/// A response that the caller has not read yet.
struct QueuedResponse<A> {
    /// `None` if the [`StreamResponder`] was dropped without a response.
    response: Option<A>,
    charge: Option<CallMemoryCharge>,
}

/// Runs `task` with the requests of a streaming call, and returns the stream of its responses. At
/// most `unread_max` requests may be in progress or have unread responses.
pub(crate) fn serve<Q, A, F>(
    request: &Request<Streaming<Q>>,
    unread_max: usize,
    draining: Draining,
    task: impl FnOnce(RequestStream<Q, A>) -> F,
) -> Responses<A>
where
    A: Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let (sender, queue) = mpsc::channel(unread_max.max(1));
    let charge = request.extensions().get::<Arc<CallCharge>>().cloned();
    let unread = Arc::new(UnreadResponses::default());
    // Only the methods in `framing::NUMBERED` come here, and their requests have a reader.
    let requests = RequestStream {
        messages: MessageReader::take_from_extensions(request.extensions())
            .expect("the method is in `NUMBERED`"),
        request_type: PhantomData,
        fault: None,
        charge: charge.clone(),
        responses: sender.clone(),
        unread: unread.clone(),
        leaving: async move { draining.leaving().await }.boxed(),
    };

    let unwrap_response = move |queued: Result<QueuedResponse<A>, Status>| {
        // Keep the call's charge in this closure, because the responses can outlast the requests.
        let _ = &charge;
        let QueuedResponse { response, charge: place_charge } = queued?;
        drop(place_charge);
        unread.count.fetch_sub(1, Ordering::Relaxed);
        unread.read.notify_one();
        response.ok_or_else(|| ApiError::from(DeliverError::Unknown).into())
    };

    let task = task(requests);
    // Cancel the task when the caller leaves. A request that still waits must not be sent
    // afterwards, because the caller may have retried it.
    let task = async move {
        tokio::select! {
            biased;
            () = sender.closed() => Ok(()),
            ended = task => ended,
        }
    };
    responses::spawn_producer(queue, task).map(unwrap_response).boxed()
}

impl<Q: prost::Message + Default, A> RequestStream<Q, A> {
    /// Takes over the charge for the last request. If it is not taken, it is released when the next
    /// request is read.
    pub(crate) fn take_charge(&self) -> Option<CallMemoryCharge> {
        self.charge.as_ref()?.take_message()
    }

    /// Fails if the last request was too large, had too many entries or could not be decoded.
    pub(crate) fn check_decoded(&self) -> Result<(), BadRequest> {
        self.fault.clone().map_or(Ok(()), Err)
    }

    /// Returns the connection that the last request has named, if [`Self::check_decoded`] fails.
    pub(crate) fn faulty_connection(&self) -> Option<ConnectionId> {
        self.fault.as_ref().and(self.messages.faulty_connection)
    }

    /// Lets other tasks run if this one has used up its turn. First releases the charge for the
    /// last request.
    ///
    /// Takes `&mut self` because the body is not `Sync`.
    pub(crate) async fn take_turns(&mut self) {
        drop(self.take_charge());
        batch::take_turns().await;
    }

    /// Waits for capacity for a response, and then reads the next request.
    ///
    /// Returns `None` if the caller has sent all its requests. Must not be called again after an
    /// error. May not yield while requests are ready, so the task must call [`Self::take_turns`].
    pub(crate) async fn next(&mut self) -> Result<Option<(Q, StreamResponder<A>)>, Status> {
        // Release the charge for the previous request.
        drop(self.take_charge());
        let place_charge = self.charge_place().await;
        let permit = self.responses.clone().reserve_owned().await;
        let permit = permit.map_err(|_| Status::cancelled("the caller has left"))?;

        let framed = {
            let next = std::pin::pin!(self.messages.next());
            tokio::select! {
                () = &mut self.leaving => return Err(ApiError::draining().into()),
                framed = next => framed.map_err(|error| Status::from_error(error.into_inner()))?,
            }
        };
        let Some(framed) = framed else { return Ok(None) };
        let request = self.decode(framed);
        let place = Some((permit, place_charge));
        Ok(Some((request, StreamResponder { place, unread: self.unread.clone() })))
    }

    /// Charges the memory for the next place, and waits while there is none. Returns `None` if the
    /// place needs no charge of its own.
    ///
    /// Takes `&mut self` because the body is not `Sync`.
    async fn charge_place(&mut self) -> Option<CallMemoryCharge> {
        let account = &self.charge.as_ref()?.account;
        loop {
            let places_taken = self.responses.max_capacity() - self.responses.capacity();
            if places_taken < COVERED_PLACES_MAX {
                return None;
            }
            // A busy node slows down a caller that is behind with reading. Requests in progress do
            // not count for that: they may wait for slow clients, which the caller cannot hurry.
            let charge = if self.unread.count.load(Ordering::Relaxed) >= COVERED_PLACES_MAX {
                account.charge_optional(RESPONSE_BYTES)
            } else {
                account.charge(RESPONSE_BYTES)
            };
            if charge.is_some() {
                return charge;
            }
            // Other calls also release memory, and do not announce that.
            let _ = tokio::time::timeout(MEMORY_RETRY_PAUSE, self.unread.read.notified()).await;
        }
    }

    /// Decodes a request, and records its fault if it has one.
    fn decode(&mut self, FramedMessage { message, fault }: FramedMessage) -> Q {
        self.fault = fault;
        match Q::decode(message.slice(PREFIX_BYTES..)) {
            Ok(request) => request,
            Err(error) => {
                self.fault = Some(BadRequest::Protobuf(error.to_string()));
                self.messages.faulty_connection = named_connection::in_request(&message);
                Q::decode(sequence_field(&message[PREFIX_BYTES..])).unwrap_or_default()
            }
        }
    }
}

impl<A> StreamResponder<A> {
    pub(crate) fn send(mut self, response: A) {
        self.enqueue(Some(response));
    }

    /// Puts the response into the queue, unless that has already happened. `None` fails the stream.
    fn enqueue(&mut self, response: Option<A>) {
        if let Some((permit, charge)) = self.place.take() {
            self.unread.count.fetch_add(1, Ordering::Relaxed);
            permit.send(QueuedResponse { response, charge });
        }
    }
}

impl<A> Drop for StreamResponder<A> {
    fn drop(&mut self) {
        self.enqueue(None);
    }
}
