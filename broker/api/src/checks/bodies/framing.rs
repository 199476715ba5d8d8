//! Decompresses the messages of gRPC requests, and drops those that are too large or too costly,
//! before tonic decodes them. A message is too *costly* if its lists and maps have too many entries
//! (see [`request_cost`]).
//!
//! At a message above its own limit, tonic would end the whole call, with a status that has another
//! meaning in this API. With this module, only that message fails.
//!
//! Invariants:
//!
//! * At most `bytes_max` bytes of a message are kept, both before and after decompression.
//! * tonic gets one message at a time. The next message is read only when the service asks for it.
//!
//! Streams of posts and publishes are *numbered*: each request has a sequence number. They read
//! from their [`MessageReader`] directly, because tonic would copy each message, and keep the
//! buffer of the largest for as long as the stream lasts.

use std::io::{self, Read as _};
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Extensions, Uri};
use bytes::{Buf as _, Bytes};
use flate2::bufread::MultiGzDecoder;
use futures_util::stream;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use posthorn_base::batch::take_turns;
use posthorn_types::ids::ConnectionId;
use prost::encoding::decode_varint;
use tonic::Status;

use crate::checks::bodies::call_charge::CallCharge;
use crate::checks::bodies::request_cost::{self, ScanError};
use crate::checks::grpc_status::{ApiError, BadRequest, DECODE_ERROR};
use crate::checks::posts::grpc::{faulty_request, naming};
use crate::checks::posts::named_connection;

/// The length of a message's prefix: a compression flag, and the message's length in four bytes.
pub(crate) const PREFIX_BYTES: usize = 5;
const PLAIN: u8 = 0;
const COMPRESSED: u8 = 1;
pub(crate) const ENCODING: &str = "grpc-encoding";
const INCOMPLETE: &str = "the request ends within a message";
/// The methods in whose streams each request has a sequence number, and gets its own response.
const NUMBERED: [&str; 2] =
    ["/posthorn.v1.ConnectionService/PostToConnections", "/posthorn.v1.GroupService/PublishMany"];
const REFLECTION: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
const FORWARD: &str = "/posthorn.cluster.v1.CellService/Forward";
/// The protobuf key of the sequence number: field 1, as a varint. It comes first, because encoders
/// write the fields of a message in the order of their numbers.
const SEQUENCE_KEY: u8 = 0x08;
/// A message up to this size is not charged: the base charge of every call covers it.
const SMALL_BYTES: usize = 4 * 1024;

/// Splits the body of one gRPC call into its messages.
pub(crate) struct MessageReader {
    uri: Uri,
    body: Body,
    /// Bytes that have arrived, and are not consumed yet.
    received: Bytes,
    /// The maximum size of one message.
    bytes_max: usize,
    is_gzip: bool,
    /// Whether the method takes only one request, and reading that request has begun.
    has_single_request_begun: bool,
    /// Whether the method takes several requests.
    is_stream: bool,
    /// The call's share of the node's memory for calls. `None` if the call is not charged.
    charge: Option<Arc<CallCharge>>,
    /// The connection that the last message with a fault has named.
    pub(crate) faulty_connection: Option<ConnectionId>,
}

/// An uncompressed message with its prefix.
pub(crate) struct FramedMessage {
    pub(crate) message: Bytes,
    /// Set if the message was too large or too costly, or is known to be undecodable. `message`
    /// then contains only its sequence number.
    pub(crate) fault: Option<BadRequest>,
}

/// Carries the reader of a numbered stream past tonic, in the extensions of its request.
#[derive(Clone)]
struct NumberedStream(Arc<Mutex<Option<MessageReader>>>);

/// Whether a call of the method at this path may have several requests.
pub(crate) fn takes_stream(path: &str) -> bool {
    NUMBERED.contains(&path) || path == REFLECTION || path == FORWARD
}

/// Replaces a request's body with one whose messages are decompressed and have at most `bytes_max`
/// bytes. A numbered stream gets an empty body, and its reader goes into the extensions.
pub(crate) fn limit_messages(request: &mut Request, bytes_max: usize) {
    let is_gzip = request.headers().get(ENCODING).is_some_and(|name| name == "gzip");
    // tonic gets the messages decompressed.
    if is_gzip {
        request.headers_mut().remove(ENCODING);
    }

    let messages = MessageReader {
        uri: request.uri().clone(),
        body: std::mem::take(request.body_mut()),
        received: Bytes::new(),
        bytes_max,
        is_gzip,
        has_single_request_begun: false,
        is_stream: takes_stream(request.uri().path()),
        charge: request.extensions().get().cloned(),
        faulty_connection: None,
    };

    if NUMBERED.contains(&request.uri().path()) {
        request.extensions_mut().insert(NumberedStream(Arc::new(Mutex::new(Some(messages)))));
        return;
    }

    let messages = stream::try_unfold(Box::new(messages), |mut messages| async move {
        match messages.next().await? {
            Some(FramedMessage { fault: Some(fault), .. }) => {
                Err(axum::Error::new(faulty_request(fault, messages.faulty_connection)))
            }
            Some(FramedMessage { message, fault: None }) => Ok(Some((message, messages))),
            None => Ok(None),
        }
    });
    *request.body_mut() = Body::from_stream(messages);
}

impl MessageReader {
    /// Takes the reader of a numbered stream out of the request's extensions.
    pub(crate) fn take_from_extensions(request: &Extensions) -> Option<MessageReader> {
        request.get::<NumberedStream>()?.0.lock().take()
    }

    /// Returns the body of a stream of which nothing has been read.
    pub(crate) fn into_body(self) -> Body {
        self.body
    }

    /// Reads the next message. Returns `None` if the caller has sent all its messages.
    pub(crate) async fn next(&mut self) -> Result<Option<FramedMessage>, axum::Error> {
        if !self.receive().await? {
            return Ok(None);
        }

        // Copy the prefix only if it arrives in pieces. Otherwise `copied_prefix` is empty and the
        // prefix stays in `received`, so that the message need not be copied.
        let copied_prefix = if self.received.len() >= PREFIX_BYTES {
            Bytes::new()
        } else {
            self.take(&[], PREFIX_BYTES).await?.ok_or_else(|| malformed(INCOMPLETE))?
        };
        // Reject a second request, which tonic would decode and then ignore.
        if self.has_single_request_begun {
            let fault = BadRequest::Invalid("request: this method takes one message");
            return Err(axum::Error::new(faulty_request(fault, None)));
        }
        self.has_single_request_begun = !self.is_stream;

        let mut prefix_reader = bytes::Buf::chain(&copied_prefix[..], &self.received[..]);
        let compression_flag = prefix_reader.get_u8();
        let stated_bytes = prefix_reader.get_u32() as usize;
        // Of a message that is too large, only the beginning is kept, for its sequence number.
        let kept_bytes = stated_bytes.min(self.bytes_max);

        // If the node has no memory for the message, skip it and end the call.
        if let Err(busy) = self.charge(kept_bytes).await {
            self.discard(PREFIX_BYTES + stated_bytes - copied_prefix.len()).await?;
            return Err(busy);
        }

        let is_cut = kept_bytes < stated_bytes;
        let mut message = match self.take(&copied_prefix, PREFIX_BYTES + kept_bytes).await? {
            Some(message) => message,
            // tonic uses this status for a length above the limit.
            None if is_cut => {
                return Err(axum::Error::new(naming(Status::out_of_range(INCOMPLETE), None)));
            }
            None => return Err(malformed(INCOMPLETE)),
        };
        // Skip the part that was cut off, even if no request follows. A proxy that is still sending
        // might otherwise lose the status.
        self.discard(stated_bytes - kept_bytes).await?;

        let mut gzip_error = None;
        if self.is_gzip && compression_flag == COMPRESSED {
            // Decompression is expensive, so let other tasks run first.
            take_turns().await;
            let mut plain = Vec::new();
            // One byte beyond the limit shows that the message is too large.
            gzip_error = decompress(&message[PREFIX_BYTES..], self.bytes_max + 1, &mut plain).err();
            message = prefixed(&plain);
            drop(plain);
            self.charge(message.len()).await?;
        }

        // The size comes first, because a message that was cut cannot be valid gzip.
        let fault = if is_cut || message.len() - PREFIX_BYTES > self.bytes_max {
            Some(BadRequest::TooLarge { bytes_max: self.bytes_max })
        } else if let Some(error) = gzip_error {
            Some(BadRequest::Gzip(error.to_string()))
        } else {
            self.check_cost(&message)?
        };
        if fault.is_some() {
            self.faulty_connection = named_connection::in_request(&message);
            message = prefixed(sequence_field(&message[PREFIX_BYTES..]));
        }
        Ok(Some(FramedMessage { message, fault }))
    }

    /// Charges the call for a message of `bytes`, unless the message is small.
    ///
    /// Takes `&mut self` because the body is not `Sync`.
    async fn charge(&mut self, bytes: usize) -> Result<(), axum::Error> {
        let Some(charge) = &self.charge else { return Ok(()) };
        if bytes <= SMALL_BYTES {
            return Ok(());
        }
        charge.on_message(bytes, self.is_stream).await.map_err(to_body_error)
    }

    /// Returns the message's fault if it is too costly to decode, or if counting its entries shows
    /// that it is undecodable. Fails if its compression flag is wrong, which ends the call.
    fn check_cost(&self, message: &[u8]) -> Result<Option<BadRequest>, axum::Error> {
        if message[0] != PLAIN {
            return Err(malformed("a message's compression flag does not match `grpc-encoding`"));
        }
        match request_cost::check(self.uri.path(), &message[PREFIX_BYTES..], self.bytes_max) {
            Ok(()) => Ok(None),
            Err(ScanError::TooCostly(fault)) => Ok(Some(fault)),
            Err(ScanError::Undecodable) => Ok(Some(BadRequest::Protobuf(DECODE_ERROR.to_owned()))),
        }
    }

    /// Waits until `received` has some bytes. Returns `false` if the request ends first.
    async fn receive(&mut self) -> Result<bool, axum::Error> {
        while self.received.is_empty() {
            // An idle stream keeps no buffer.
            self.received = Bytes::new();
            let Some(frame) = self.body.frame().await else {
                self.body = Body::empty();
                return Ok(false);
            };
            self.received = frame?.into_data().unwrap_or_default();
        }
        Ok(true)
    }

    /// Returns `start`, followed by as many bytes of the body as make `length` in total. Returns
    /// `None` if the request ends first.
    ///
    /// Bytes that arrive in one piece are not copied.
    async fn take(&mut self, start: &[u8], length: usize) -> Result<Option<Bytes>, axum::Error> {
        if start.is_empty() && length <= self.received.len() {
            return Ok(Some(self.received.split_to(length)));
        }

        let mut whole = Vec::with_capacity(length);
        whole.extend_from_slice(start);
        while whole.len() < length {
            if !self.receive().await? {
                return Ok(None);
            }
            let part = self.received.len().min(length - whole.len());
            whole.extend_from_slice(&self.received[..part]);
            self.received.advance(part);
        }
        Ok(Some(whole.into()))
    }

    /// Skips `bytes` bytes of the body, or all that are left.
    async fn discard(&mut self, mut bytes: usize) -> Result<(), axum::Error> {
        while bytes > 0 && self.receive().await? {
            let part = bytes.min(self.received.len());
            self.received.advance(part);
            bytes -= part;
        }
        Ok(())
    }
}

/// Decompresses gzip into `plain`, and stops after `bytes_max` bytes. After an error, `plain`
/// contains what was decompressed until then.
pub(crate) fn decompress(
    compressed: &[u8],
    bytes_max: usize,
    plain: &mut Vec<u8>,
) -> io::Result<usize> {
    MultiGzDecoder::new(compressed).take(bytes_max as u64).read_to_end(plain)
}

/// Returns an uncompressed message with its gRPC prefix.
pub(crate) fn prefixed(message: &[u8]) -> Bytes {
    [&[PLAIN][..], &(message.len() as u32).to_be_bytes(), message].concat().into()
}

/// Returns the encoded field with the message's sequence number. It is empty if the number is 0,
/// which protobuf omits.
pub(crate) fn sequence_field(message: &[u8]) -> &[u8] {
    let Some(mut rest) = message.strip_prefix(&[SEQUENCE_KEY]) else { return &[] };
    match decode_varint(&mut rest) {
        Ok(_) => &message[..message.len() - rest.len()],
        Err(_) => &[],
    }
}

/// Wraps a fault in an error of the body. tonic ends the call with the status that it finds there.
pub(crate) fn to_body_error(fault: impl Into<ApiError>) -> axum::Error {
    axum::Error::new(Status::from(fault.into()))
}

/// Returns the error for broken framing, with the status `INTERNAL`, as gRPC prescribes.
fn malformed(message: &'static str) -> axum::Error {
    axum::Error::new(naming(Status::internal(message), None))
}
