//! The caller's side of *control calls* between nodes (such as Raft's messages) and of *uploads*
//! (calls with a long body). The parent module describes their wire format.

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use posthorn_telemetry::Direction;
use quinn::Connection;
use tokio::time::{Instant, timeout, timeout_at};

use super::super::common::FabricCommon;
use super::super::deadline_after;
use super::{
    CALL, CallError, CallReader, CallWriter, REJECTION, REJECTION_BYTES_MAX, RESPONSE, Refusal,
    StreamError, UPLOAD, put_length,
};
use crate::connections::idle_links::LinkInUse;
use crate::connections::link::{DialError, Link};

/// Uploads have a lower priority than calls on the same connection, which include heartbeats.
const UPLOAD_PRIORITY: i32 = -1;

/// An upload in progress. If it is dropped before `finish`, the service sees it as cut off, never
/// as complete.
pub struct Upload {
    send: CallWriter,
    recv: CallReader,
    /// The time limit for each write, and for the response.
    time_max: Duration,
    response_bytes_max: usize,
    /// Keeps the connection open during the upload.
    _in_use: LinkInUse,
}

/// Calls the peer of `link`, and waits for the response. Dials first if necessary.
pub(crate) async fn call(
    common: &FabricCommon,
    link: &Link,
    address: &Arc<str>,
    (method, request): (u8, Bytes),
    deadline: Instant,
) -> Result<Bytes, CallError> {
    let _in_use = link.keep_open();
    let established = link.connection(address, deadline).await?;
    call_on(common, &established.connection, (method, request), deadline).await
}

/// Sends a call on an open connection, and waits for the response.
pub(crate) async fn call_on(
    common: &FabricCommon,
    connection: &Connection,
    (method, request): (u8, Bytes),
    deadline: Instant,
) -> Result<Bytes, CallError> {
    let (send, mut recv) = open(common, connection, (CALL, method, request), deadline).await?;
    send.finish();
    let response = recv.read_response(common.settings.limits.call_bytes_max);
    timeout_at(deadline, response).await.map_err(|_| no_response())?
}

/// Begins an upload to the peer of `link`, by sending its header. Dials first if necessary.
pub(crate) async fn open_upload(
    common: &FabricCommon,
    link: &Link,
    address: &Arc<str>,
    (method, header): (u8, Bytes),
    time_max: Duration,
) -> Result<Upload, CallError> {
    let deadline = deadline_after(time_max);
    let _in_use = link.keep_open();
    let connection = link.connection(address, deadline).await?.connection;
    let (send, recv) = open(common, &connection, (UPLOAD, method, header), deadline).await?;
    let response_bytes_max = common.settings.limits.call_bytes_max;
    Ok(Upload { send, recv, time_max, response_bytes_max, _in_use })
}

/// Opens a stream, and writes the request of a call or the header of an upload. `kind` is [`CALL`]
/// or [`UPLOAD`].
async fn open(
    common: &FabricCommon,
    connection: &Connection,
    (kind, method, body): (u8, u8, Bytes),
    deadline: Instant,
) -> Result<(CallWriter, CallReader), CallError> {
    if body.len() > common.settings.limits.call_bytes_max {
        return Err(CallError::TooLarge(body.len()));
    }

    let (send, recv) = match timeout_at(deadline, connection.open_bi()).await {
        Ok(Ok(streams)) => streams,
        Ok(Err(error)) => return Err(DialError::Lost(error.to_string()).into()),
        Err(_) => return Err(DialError::Deadline.into()),
    };
    if kind == UPLOAD {
        // Fails only on a closed stream, and this one was just opened.
        let _ = send.set_priority(UPLOAD_PRIORITY);
    }
    common.metrics.calls.at(Direction::Sent).increment(1);

    // The header has the kind, the method, and the body's length in four bytes.
    let mut header = BytesMut::with_capacity(6);
    header.put_u8(kind);
    header.put_u8(method);
    put_length(&mut header, body.len());
    let mut send = CallWriter::new(send);
    match timeout_at(deadline, send.write(&mut [header.freeze(), body])).await {
        Ok(Ok(())) => Ok((send, CallReader(recv))),
        Ok(Err(error)) => Err(CallError::Unknown(error.to_string())),
        Err(_) => Err(CallError::Unknown(
            "the request was not sent completely before the deadline".to_owned(),
        )),
    }
}

impl Upload {
    /// Sends a piece of the body. Waits for space in the send buffer, at most for the `time_max` of
    /// the upload.
    ///
    /// A service may reject an upload before its end. The error is then its rejection.
    pub async fn write(&mut self, piece: Bytes) -> Result<(), CallError> {
        match timeout(self.time_max, self.send.write(&mut [piece])).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(self.rejection_or(error.to_string()).await),
            Err(_) => Err(CallError::Unknown("send buffer full until the deadline".to_owned())),
        }
    }

    /// Ends the body and waits for the response, at most for the `time_max` of the upload.
    pub async fn finish(self) -> Result<Bytes, CallError> {
        let Upload { send, mut recv, time_max, response_bytes_max, _in_use } = self;
        send.finish();
        timeout(time_max, recv.read_response(response_bytes_max))
            .await
            .map_err(|_| no_response())?
    }

    /// Returns the service's rejection if it has sent one, which explains why a write has failed.
    /// Otherwise returns `error` as an unknown outcome.
    async fn rejection_or(&mut self, error: String) -> CallError {
        match timeout(self.time_max, self.recv.read_response(self.response_bytes_max)).await {
            Ok(Err(CallError::Refused(rejection))) => CallError::Refused(rejection),
            // Any other response, a failed read or a timeout does not explain the failure.
            Ok(Ok(_) | Err(_)) | Err(_) => CallError::Unknown(error),
        }
    }
}

impl CallReader {
    /// Reads the service's response or rejection. If reading fails, the outcome of the call is
    /// unknown.
    async fn read_response(&mut self, response_bytes_max: usize) -> Result<Bytes, CallError> {
        let unknown = |error: StreamError| CallError::Unknown(error.to_string());
        let [status] = self.read_array().await.map_err(unknown)?;
        match status {
            RESPONSE => {
                let length = self.read_length(response_bytes_max).await.map_err(unknown)?;
                self.read_bytes(length).await.map_err(unknown)
            }
            REJECTION => {
                let code = u32::from_be_bytes(self.read_array().await.map_err(unknown)?);
                let length = self.read_length(REJECTION_BYTES_MAX).await.map_err(unknown)?;
                let message = self.read_bytes(length).await.map_err(unknown)?;
                let message = String::from_utf8_lossy(&message).into_owned();
                Err(CallError::Refused(Refusal { code, message }))
            }
            _ => Err(unknown(StreamError::UnknownKind)),
        }
    }
}

fn no_response() -> CallError {
    CallError::Unknown("no response before the deadline".to_owned())
}
