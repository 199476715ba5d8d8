//! The server's side of *control calls* between nodes (such as Raft's messages) and of *uploads*
//! (calls with a long body). It reads a request, passes it to the [`ControlService`], and writes
//! the response. The parent module describes the wire format.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use posthorn_telemetry::Direction;
use quinn::{RecvStream, SendStream};
use tokio::sync::Semaphore;

use super::super::common::FabricCommon;
use super::{
    CALL, CallReader, CallWriter, ControlService, REJECTION, REJECTION_BYTES_MAX, RESPONSE,
    Refusal, StreamError, UPLOAD, put_length,
};
use crate::connections::hello::PeerIdentity;
use crate::connections::wire::CloseCode;

/// Maximum size of a piece returned by `UploadReader::read`.
const PIECE_BYTES_MAX: usize = 256 * 1024;

/// The body of an upload, while it is being received.
pub struct UploadReader(CallReader);

/// The upload was cut off: the pieces received so far are incomplete.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the upload was cut off: {0}")]
pub struct UploadCut(String);

impl UploadReader {
    /// Returns the next piece, or `None` at the end of a complete body. Cancel safe.
    pub async fn read(&mut self) -> Result<Option<Bytes>, UploadCut> {
        let is_ordered = true;
        match self.0.0.read_chunk(PIECE_BYTES_MAX, is_ordered).await {
            Ok(chunk) => Ok(chunk.map(|chunk| chunk.bytes)),
            Err(error) => Err(UploadCut(error.to_string())),
        }
    }
}

/// Handles one stream of a peer's control connection. `request_bytes` limits the bytes of the
/// requests that the connection has in memory.
pub(crate) async fn serve(
    common: Arc<FabricCommon>,
    service: Arc<dyn ControlService>,
    request_bytes: Arc<Semaphore>,
    from: PeerIdentity,
    (send, recv): (SendStream, RecvStream),
) {
    let node = from.node;
    match handle_request(&common, &*service, &request_bytes, from, recv).await {
        Ok(outcome) => write(send, outcome, common.settings.limits.call_bytes_max).await,
        Err(error) => {
            tracing::debug!(%node, %error, "a control stream failed");
            let mut send = send;
            // The stream may have ended already, so ignore errors.
            let _ = send.reset(CloseCode::Broken.into());
        }
    }
}

/// Reads a request, and passes it to the service. The outer error is a failure of the stream, and
/// the inner result is the service's.
async fn handle_request(
    common: &FabricCommon,
    service: &dyn ControlService,
    request_bytes: &Semaphore,
    from: PeerIdentity,
    recv: RecvStream,
) -> Result<Result<Bytes, Refusal>, StreamError> {
    let mut recv = CallReader(recv);
    let [kind, method] = recv.read_array().await?;
    let length = recv.read_length(common.settings.limits.call_bytes_max).await?;
    // Held until the service has responded, since it may keep the request until then.
    // The limits keep a call far below 2^32 bytes. The semaphore is never closed.
    let _permit = request_bytes.acquire_many(u32::try_from(length).unwrap_or(u32::MAX)).await;
    let body = recv.read_bytes(length).await?;

    let upload = match kind {
        CALL => None,
        UPLOAD => Some(UploadReader(recv)),
        _ => return Err(StreamError::UnknownKind),
    };
    common.metrics.calls.at(Direction::Received).increment(1);
    Ok(service.call(from, method, body, upload).await)
}

/// Writes the service's response or rejection, and finishes the stream. If the response is too
/// large, the stream ends without one.
async fn write(send: SendStream, outcome: Result<Bytes, Refusal>, response_bytes_max: usize) {
    let mut header = BytesMut::with_capacity(9);
    let body = match outcome {
        Ok(body) if body.len() > response_bytes_max => {
            tracing::error!(bytes = body.len(), "dropped a response that exceeds `call_bytes_max`");
            return;
        }
        Ok(body) => {
            header.put_u8(RESPONSE);
            body
        }
        Err(Refusal { code, mut message }) => {
            header.put_u8(REJECTION);
            header.put_u32(code);
            message.truncate(message.floor_char_boundary(REJECTION_BYTES_MAX));
            Bytes::from(message)
        }
    };
    put_length(&mut header, body.len());

    let mut send = CallWriter::new(send);
    // Fails if the caller no longer waits and has stopped the stream.
    if send.write(&mut [header.freeze(), body]).await.is_ok() {
        send.finish();
    }
}
