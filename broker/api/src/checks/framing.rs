//! Decompresses the messages of gRPC requests, and drops those that are too large or too costly, before tonic decodes them.
//!
//! tonic ends a call at a message above its limit, with a status that has another meaning in this API. Here such a
//! message fails alone.
//!
//! Invariants:
//!
//! * No more than the limit is kept of a message, before and after decompression.
//! * tonic gets one message at a time, and asks for the next only when its caller does. So [`LastRequest`] describes the
//!   request that a stream has just returned.

use std::io::{self, Read as _};
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, Uri};
use axum::response::Response;
use bytes::{Buf as _, Bytes};
use flate2::bufread::MultiGzDecoder;
use futures_util::stream;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use posthorn_base::batch::take_turns;
use prost::encoding::decode_varint;
use tonic::Status;

use crate::checks::call_charge::CallCharge;
use crate::checks::grpc_status::{ApiError, BadRequest};
use crate::checks::request_cost::{self, Fault};

/// The prefix of a message: a flag, and the length in four bytes.
pub(crate) const PREFIX_BYTES: usize = 5;
const PLAIN: u8 = 0;
const COMPRESSED: u8 = 1;
const ENCODING: &str = "grpc-encoding";
/// The methods in whose streams each request has a sequence number, and gets its own answer.
const NUMBERED: [&str; 2] =
    ["/posthorn.v1.ConnectionService/PostToConnections", "/posthorn.v1.GroupService/PublishMany"];
const REFLECTION: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
const FORWARD: &str = "/posthorn.cluster.v1.CellService/Forward";
/// Field 1 as a varint. Encoders write the fields of a message in the order of their numbers.
const SEQUENCE_KEY: u8 = 0x08;
/// The charge of a call covers a message of this size, and so does tonic's first buffer.
const SMALL_BYTES: usize = 4 * 1024;

/// The messages of one call.
struct Messages {
    uri: Uri,
    body: Body,
    received: Bytes,
    bytes_max: usize,
    is_gzip: bool,
    /// The call has had its only request.
    is_complete: bool,
    /// None if a message that is too large ends the call.
    last: Option<LastRequest>,
    charge: Option<Arc<CallCharge>>,
}

/// The last request of a stream, if tonic has got only its sequence number. Either it was too large
/// or too costly, or it would enlarge tonic's buffer for as long as the stream lasts.
#[derive(Clone, Default)]
pub(crate) struct LastRequest(Arc<Mutex<Option<Result<Bytes, BadRequest>>>>);

impl LastRequest {
    pub(crate) fn of<T>(request: &tonic::Request<T>) -> LastRequest {
        request.extensions().get::<LastRequest>().cloned().unwrap_or_default()
    }

    pub(crate) fn check_size(&self) -> Result<(), BadRequest> {
        self.0.lock().clone().transpose().map(drop)
    }

    /// The encoded request, if it is within the limits and tonic has not got it.
    pub(crate) fn take_large(&self) -> Option<Bytes> {
        self.0.lock().take_if(|last| last.is_ok())?.ok()
    }
}

/// Whether a call of the method at this path may have several requests.
pub(crate) fn takes_stream(path: &str) -> bool {
    NUMBERED.contains(&path) || path == REFLECTION || path == FORWARD
}

/// Passes on a call whose messages have at most `bytes_max` bytes.
pub(crate) async fn read<F: Future<Output = Response>>(
    bytes_max: usize,
    request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let (mut head, body) = request.into_parts();
    let encoding = head.headers.get(ENCODING);
    let (has_encoding, is_gzip) = (encoding.is_some(), encoding.is_some_and(|name| name == "gzip"));
    if is_gzip {
        head.headers.remove(ENCODING);
    }
    let last = NUMBERED.contains(&head.uri.path()).then(LastRequest::default);
    if let Some(last) = &last {
        head.extensions.insert(last.clone());
    }
    let messages = Messages {
        uri: head.uri.clone(),
        body,
        received: Bytes::new(),
        bytes_max,
        is_gzip,
        is_complete: false,
        last,
        charge: head.extensions.get().cloned(),
    };
    let messages = stream::try_unfold(messages, |mut messages| async move {
        let message = messages.next().await?;
        Ok::<_, axum::Error>(message.map(|message| (message, messages)))
    });
    let mut response = next(Request::from_parts(head, Body::from_stream(messages))).await;
    if has_encoding {
        let accepted = HeaderValue::from_static("identity,gzip");
        response.headers_mut().insert("grpc-accept-encoding", accepted);
    }
    response
}

impl Messages {
    /// The next message with its prefix. tonic reports one that is incomplete, or has an invalid flag.
    async fn next(&mut self) -> Result<Option<Bytes>, axum::Error> {
        if !self.receive(PREFIX_BYTES).await? {
            return Ok(self.rest());
        }
        // tonic would decode further requests, and then ignore them.
        if self.is_complete {
            return Err(failure(BadRequest::Invalid("request: this method takes one message")));
        }
        self.is_complete = !takes_stream(self.uri.path());
        let is_compressed = self.is_gzip && self.received[0] == COMPRESSED;
        let bytes = (&self.received[1..]).get_u32() as usize;
        let kept = bytes.min(self.bytes_max);
        if let Err(busy) = self.charge(kept).await {
            self.discard(PREFIX_BYTES + bytes).await?;
            return Err(busy);
        }
        if !self.receive(PREFIX_BYTES + kept).await? {
            return Ok(self.rest());
        }
        let mut message = self.received.split_to(PREFIX_BYTES + kept);
        // Also for a single request: a proxy that is still sending might lose the status.
        self.discard(bytes - kept).await?;
        let is_cut = kept < bytes;
        if is_compressed {
            take_turns().await;
            let mut plain = Vec::new();
            match decompress(&message[PREFIX_BYTES..], self.bytes_max + 1, &mut plain) {
                Err(error) if !is_cut => return Err(failure(BadRequest::Gzip(error.to_string()))),
                Ok(_) | Err(_) => message = prefixed(&plain),
            }
            drop(plain);
            self.charge(message.len()).await?;
        }
        let fault = match is_cut || message.len() - PREFIX_BYTES > self.bytes_max {
            true => Some(BadRequest::TooLarge { bytes_max: self.bytes_max }),
            false => self.fault_of_cost(&message)?,
        };
        let Some(LastRequest(last)) = &self.last else {
            return fault.map_or(Ok(Some(message)), |fault| Err(failure(fault)));
        };
        let is_large = message.len() > SMALL_BYTES && message[0] == PLAIN;
        let kept = fault.map(Err).or_else(|| is_large.then(|| Ok(message.slice(PREFIX_BYTES..))));
        if kept.is_some() {
            message = prefixed(sequence_of(&message[PREFIX_BYTES..]));
            // The rest must not keep the buffer of this message.
            self.received = Bytes::copy_from_slice(&self.received);
        }
        *last.lock() = kept;
        Ok(Some(message))
    }

    /// The receiver is mutable because the body is not `Sync`.
    async fn charge(&mut self, bytes: usize) -> Result<(), axum::Error> {
        let Some(charge) = self.charge.as_ref().filter(|_| bytes > SMALL_BYTES) else {
            return Ok(());
        };
        let charged = charge.on_message(bytes, !self.is_complete).await;
        charged.map_err(failure)
    }

    fn fault_of_cost(&self, message: &[u8]) -> Result<Option<BadRequest>, axum::Error> {
        // tonic rejects a message with another flag.
        if message[0] != PLAIN {
            return Ok(None);
        }
        match request_cost::check(self.uri.path(), &message[PREFIX_BYTES..], self.bytes_max) {
            Ok(()) => Ok(None),
            Err(Fault::TooCostly(fault)) => Ok(Some(fault)),
            // gRPC prescribes this status, which tonic gives to smaller messages.
            Err(Fault::Undecodable) => {
                Err(axum::Error::new(Status::internal("failed to decode Protobuf message")))
            }
        }
    }

    /// Waits until this many bytes are there. False if the request ends before.
    async fn receive(&mut self, bytes: usize) -> Result<bool, axum::Error> {
        while self.received.len() < bytes {
            let Some(frame) = self.body.frame().await else {
                self.body = Body::empty();
                return Ok(false);
            };
            let data = frame?.into_data().unwrap_or_default();
            self.received = match std::mem::take(&mut self.received) {
                earlier if earlier.is_empty() => data,
                earlier => {
                    let mut both = Vec::from(earlier);
                    both.reserve_exact(data.len().max(bytes - both.len()));
                    both.extend_from_slice(&data);
                    both.into()
                }
            };
        }
        Ok(true)
    }

    async fn discard(&mut self, mut bytes: usize) -> Result<(), axum::Error> {
        while bytes > 0 && self.receive(1).await? {
            let part = bytes.min(self.received.len());
            self.received.advance(part);
            bytes -= part;
        }
        Ok(())
    }

    fn rest(&mut self) -> Option<Bytes> {
        Some(std::mem::take(&mut self.received)).filter(|rest| !rest.is_empty())
    }
}

/// Stops after `bytes_max` bytes. After an error, `plain` has what was decompressed before.
pub(crate) fn decompress(
    compressed: &[u8],
    bytes_max: usize,
    plain: &mut Vec<u8>,
) -> io::Result<usize> {
    MultiGzDecoder::new(compressed).take(bytes_max as u64).read_to_end(plain)
}

pub(crate) fn prefixed(message: &[u8]) -> Bytes {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat().into()
}

/// The field with the sequence number. It is absent if the number is 0.
fn sequence_of(message: &[u8]) -> &[u8] {
    let Some(mut rest) = message.strip_prefix(&[SEQUENCE_KEY]) else { return &[] };
    match decode_varint(&mut rest) {
        Ok(_) => &message[..message.len() - rest.len()],
        Err(_) => &[],
    }
}

/// tonic ends the call with the status that it finds in an error of the body.
pub(crate) fn failure(fault: impl Into<ApiError>) -> axum::Error {
    axum::Error::new(Status::from(fault.into()))
}
