//! Reads the request bodies of the `@connections` API, within limits for memory and time.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::http::request::Parts;
use axum::http::{Method, Version};
use posthorn_engine::entry_points::Engine;
use tokio::sync::Semaphore;

use crate::checks::bodies::{self, BodyCharge, BodyError};
use crate::checks::callers::hosts::request_host;
use crate::checks::invalid_calls::RejectedBody;
use crate::services::management::address::BackendAddress;
use crate::services::management::identity::ClaimedIdentity;
use crate::services::management::path::{ManagementPath, PathResource};
use crate::services::management::response::ManagementRejection;

/// Maximum time for a body to arrive.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Signed requests share memory for this many bodies of the maximum size. They have their own
/// limit, because a signature can only be verified after the body was read. So anyone who knows an
/// access key's ID can send them.
const READING_SIGNED_MAX: usize = 256;

/// Reads the bodies of one listener's requests.
pub(super) struct ManagementBodies {
    engine: Arc<Engine>,
    pub(super) bytes_max: usize,
    /// One permit for each byte that signed requests may hold before they are verified.
    signed_bytes: Semaphore,
}

impl ManagementBodies {
    pub(super) fn new(engine: Arc<Engine>, bytes_max: usize) -> ManagementBodies {
        ManagementBodies {
            engine,
            bytes_max,
            signed_bytes: Semaphore::new(READING_SIGNED_MAX * bytes_max),
        }
    }

    /// Reads a whole body. If the caller is already authenticated, the body counts towards the
    /// node's memory for calls. If the request is signed, and so not verified yet, it counts
    /// towards `signed_bytes`.
    pub(super) async fn read(
        &self,
        head: &Parts,
        body: Body,
        identity: &ClaimedIdentity<'_>,
    ) -> Result<Bytes, ManagementRejection> {
        if body.is_end_stream() {
            return Ok(Bytes::new());
        }
        let read = async {
            let ClaimedIdentity::Known(_) = identity else {
                return self.read_signed(head, body).await;
            };
            let mut charge = BodyCharge::new(&self.engine, &head.extensions);
            bodies::read(body, self.bytes_max, move |bytes| charge.cover(bytes)).await
        };
        let body = tokio::time::timeout(TIMEOUT, read).await.unwrap_or(Err(BodyError::Timeout));
        body.map_err(|error| {
            self.record(head, identity, error);
            match error {
                BodyError::TooLarge { .. } => ManagementRejection::TooLarge,
                BodyError::Incomplete => ManagementRejection::IncompleteBody,
                BodyError::Timeout => ManagementRejection::BodyTimeout,
                BodyError::Busy => ManagementRejection::Busy,
            }
        })
    }

    /// Records a call whose body is rejected, unless it is a post, which has its own record.
    fn record(&self, head: &Parts, identity: &ClaimedIdentity<'_>, error: BodyError) {
        let Some(resource) = PathResource::in_path(head.uri.path()) else { return };
        let is_message = head.method == Method::POST;
        if is_message && resource == PathResource::Connection {
            return;
        }

        let path = ManagementPath::parse(head.uri.path());
        let prefix = path.as_ref().map_or("", |path| &path.prefix);
        let address = BackendAddress::resolve(&self.engine, request_host(head), prefix);
        let body = RejectedBody {
            caller: identity.caller(),
            stage: address.unique_stage(),
            is_publish: is_message,
            call: resource.route(),
        };
        body.record_http(&self.engine, error);
    }

    async fn read_signed(&self, head: &Parts, body: Body) -> Result<Bytes, BodyError> {
        // An HTTP/1.1 body can wait in its own socket, so wait for all its memory first. An HTTP/2
        // body must not wait, because its unread bytes would block the other requests of its
        // connection.
        let reserved_bytes = if head.version < Version::HTTP_2 {
            body.size_hint().upper().unwrap_or(u64::MAX).min(self.bytes_max as u64)
        } else {
            0
        };
        let permit = self.signed_bytes.acquire_many(reserved_bytes as u32).await;
        let mut permit = permit.map_err(|_| BodyError::Busy)?;
        let cover = move |bytes: usize| {
            let more = bytes.saturating_sub(permit.num_permits());
            let Ok(more) = self.signed_bytes.try_acquire_many(more as u32) else {
                self.engine.calls.on_busy("too many bodies of signed calls are arriving at once");
                return false;
            };
            permit.merge(more);
            true
        };
        bodies::read(body, self.bytes_max, cover).await
    }
}
