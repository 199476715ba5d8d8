//! Reads the bodies of HTTP calls within a limit of memory.
//!
//! A large body is *charged* to (counted towards) the node's memory for calls while it arrives. If
//! that memory is used up, the body is rejected instead of waiting. On HTTP/2, the unread bytes of
//! a waiting body would fill the connection's flow-control window. The bodies that hold the memory
//! could then not arrive, and would never release it.

pub(crate) mod call_charge;
pub(crate) mod framing;
pub(crate) mod request_cost;
pub(crate) mod request_sizes;

use std::sync::Arc;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::http::Extensions;
use http_body_util::BodyExt as _;
use posthorn_engine::entry_points::Engine;
use posthorn_types::limits::call_memory::{CallAccount, CallMemoryCharge};
use posthorn_types::message::websocket::compact;

use crate::checks::bodies::call_charge::{connection_account, on_memory_exhausted};

/// A body up to this size is not charged to the memory for calls. So a health check is never
/// charged.
const SMALL_BYTES: usize = 8 * 1024;
/// How much of a rejected body is read and dropped, so that a client that sends all of it before
/// it reads still gets the response.
const DROPPED_BYTES_MAX: u64 = 1024 * 1024;

/// Marks a request whose body is converted from another protocol when it is read.
#[derive(Clone)]
pub(crate) struct Transcoded;

/// Why a body could not be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("the body has more than {bytes_max} bytes (`api.payload_bytes_max`)")]
    TooLarge { bytes_max: usize },
    /// The caller stopped sending before the end of the body.
    #[error("the body is incomplete")]
    Incomplete,
    #[error("the body did not arrive in time")]
    Timeout,
    /// The node has no memory for the body. The check of the memory has recorded that.
    #[error("too many requests are in progress")]
    Busy,
}

/// Charges a body to the memory for calls while it arrives.
pub(crate) struct BodyCharge {
    engine: Arc<Engine>,
    account: Arc<CallAccount>,
    /// The size of buffer that is allowed without a further charge.
    covered: usize,
    charges: Vec<CallMemoryCharge>,
}

impl BodyCharge {
    pub(crate) fn new(engine: &Arc<Engine>, request: &Extensions) -> BodyCharge {
        let account = connection_account(engine, request);
        BodyCharge { engine: engine.clone(), account, covered: SMALL_BYTES, charges: Vec::new() }
    }

    /// Raises the charge, if needed, to cover a buffer of `bytes`. Returns `false` if there is no
    /// memory for that.
    pub(crate) fn cover(&mut self, bytes: usize) -> bool {
        if bytes > self.covered {
            let Some(charge) = self.account.charge(bytes - self.covered) else {
                on_memory_exhausted(&self.engine);
                return false;
            };
            self.charges.push(charge);
            self.covered = bytes;
        }
        true
    }
}

/// Reads a whole body of at most `bytes_max` bytes. Before the buffer grows, `cover` is called with
/// the new size, and returns whether there is memory for it.
pub(crate) async fn read(
    mut body: Body,
    bytes_max: usize,
    cover: impl FnMut(usize) -> bool,
) -> Result<Bytes, BodyError> {
    let result = collect(&mut body, bytes_max, cover).await;

    // Discard the rest of a rejected body, so that the caller gets the response.
    if result.is_err() && body.size_hint().lower() <= DROPPED_BYTES_MAX {
        let mut dropped = 0;
        while dropped < DROPPED_BYTES_MAX
            && let Some(Ok(frame)) = body.frame().await
        {
            dropped += frame.data_ref().map_or(0, |data| data.len() as u64);
        }
    }
    result
}

/// Like [`read`], but leaves the rest of the body unread after an error.
async fn collect(
    body: &mut Body,
    bytes_max: usize,
    mut cover: impl FnMut(usize) -> bool,
) -> Result<Bytes, BodyError> {
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if announced > bytes_max {
        return Err(BodyError::TooLarge { bytes_max });
    }

    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let data = frame.map_err(|_| BodyError::Incomplete)?.into_data().unwrap_or_default();
        let needed = bytes.len() + data.len();
        if needed > bytes_max {
            return Err(BodyError::TooLarge { bytes_max });
        }
        if needed > bytes.capacity() {
            let capacity = announced.max(2 * bytes.capacity()).clamp(needed, bytes_max);
            if !cover(capacity) {
                return Err(BodyError::Busy);
            }
            bytes.reserve_exact(capacity - bytes.len());
        }
        bytes.extend_from_slice(&data);
    }
    Ok(compact(bytes.into()))
}
