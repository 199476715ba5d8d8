//! Reads request bodies, within limits for memory and time.

use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use posthorn_types::connection::message::compact;
use tokio::sync::Semaphore;

use crate::services::management::answer::Refusal;
use crate::services::management::identity::Identity;

/// Maximum time for a body to arrive.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of authenticated callers' bodies that are read concurrently. Further ones wait.
const READING_MAX: usize = 1024;
/// The same for signed requests. A signature can only be verified after the body was read, so an
/// unauthenticated client that knows an access key's ID can send such requests.
const READING_SIGNED_MAX: usize = 256;
/// How much of a too large body is read and dropped, so that a client that sends all of it before
/// it reads still gets the response.
const DROPPED_BYTES_MAX: u64 = 1024 * 1024;

pub(super) struct Bodies {
    bytes_max: usize,
    reading: Semaphore,
    reading_signed: Semaphore,
}

impl Bodies {
    pub(super) fn new(bytes_max: usize) -> Bodies {
        let reading_signed = Semaphore::new(READING_SIGNED_MAX);
        Bodies { bytes_max, reading: Semaphore::new(READING_MAX), reading_signed }
    }

    pub(super) async fn read(&self, body: Body, from: &Identity) -> Result<Bytes, Refusal> {
        if body.is_end_stream() {
            return Ok(Bytes::new());
        }
        let reading = match from {
            Identity::Known(_) => &self.reading,
            Identity::Signed => &self.reading_signed,
        };
        let read = async {
            let Ok(_turn) = reading.acquire().await else { return Err(Refusal::Busy) };
            self.read_in_turn(body).await
        };
        tokio::time::timeout(TIMEOUT, read).await.unwrap_or(Err(Refusal::Slow))
    }

    async fn read_in_turn(&self, mut body: Body) -> Result<Bytes, Refusal> {
        if body.size_hint().lower() > self.bytes_max as u64 {
            drop_some(&mut body).await;
            return Err(Refusal::TooLarge);
        }
        let mut limited = Limited::new(&mut body, self.bytes_max);
        match (&mut limited).collect().await {
            Ok(collected) => Ok(compact(collected.to_bytes())),
            Err(error) if error.is::<LengthLimitError>() => {
                drop_some(&mut body).await;
                Err(Refusal::TooLarge)
            }
            Err(_) => Err(Refusal::Broken),
        }
    }
}

async fn drop_some(body: &mut Body) {
    if body.size_hint().lower() > DROPPED_BYTES_MAX {
        return;
    }
    let mut dropped = 0;
    while dropped < DROPPED_BYTES_MAX
        && let Some(Ok(frame)) = body.frame().await
    {
        dropped += frame.data_ref().map_or(0, |data| data.len() as u64);
    }
}
