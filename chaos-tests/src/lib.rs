//! A test harness for real nodes. It starts the binary, acts as clients, backends and operators,
//! and ends every process that it started.
//!
//! It panics on errors, because it is only used by tests.

pub mod all_metrics;
pub mod audiences;
pub mod aws_signer;
pub mod backend;
pub mod balancer;
pub mod build;
pub mod cells;
pub mod certificates;
pub mod cgroup;
pub mod chance;
pub mod checked_load;
pub mod client;
pub mod clock;
pub mod cluster;
pub mod commands;
pub mod deployments;
pub mod detour;
pub mod disk;
pub mod failures;
pub mod flood;
pub mod generated_pages;
pub mod grpc;
pub mod hosts;
pub mod hub_client;
pub mod hub_key;
pub mod hubs;
pub mod inbox;
pub mod issuer;
pub mod lambda;
pub mod large_group;
pub mod libraries;
pub mod management;
pub mod members;
pub mod mutants;
mod packet;
pub mod placeholders;
pub mod power;
pub mod process;
pub mod raw;
pub mod readers;
pub mod releases;
pub mod reliable;
pub mod reliable_client;
pub mod rows;
pub mod schedule;
pub mod server;
mod shim;
pub mod signers;
pub mod slips;
pub mod stateful_set;
pub mod surface;
pub mod swarm;
pub mod tools;
pub mod upgrade;
pub mod world;

use std::future::Future;
use std::time::{Duration, Instant};

use posthorn_proto::v1::PostToConnectionRequest;
use posthorn_proto::v1::post_to_connection_request::Payload;
use tonic::Request;

/// The timeout of every step of a test. It is long enough for a busy machine, and only ends a test
/// that hangs.
pub const PATIENCE: Duration = Duration::from_secs(60);
const POLL_MIN: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_millis(100);

/// Creates a request that posts a text to a connection.
pub fn post(id: &str, text: &str) -> PostToConnectionRequest {
    PostToConnectionRequest {
        connection_id: id.to_owned(),
        payload: Some(Payload::Text(text.to_owned())),
        ..Default::default()
    }
}

/// Creates a gRPC request with a bearer token.
///
/// # Panics
///
/// If the token contains control characters.
pub fn authorized<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let bearer = format!("Bearer {token}").parse().expect("a token is plain text");
    request.metadata_mut().insert("authorization", bearer);
    request
}

/// Polls until `check` returns a value.
///
/// # Panics
///
/// If `check` returns none within [`PATIENCE`].
pub async fn eventually<T, F>(what: &str, mut check: impl FnMut() -> F) -> T
where
    F: Future<Output = Option<T>>,
{
    let began = Instant::now();
    let found = async {
        loop {
            if let Some(found) = check().await {
                return found;
            }
            // Most checks are work for a node, so a long wait checks less often.
            tokio::time::sleep((began.elapsed() / 10).clamp(POLL_MIN, POLL_MAX)).await;
        }
    };
    match tokio::time::timeout(PATIENCE, found).await {
        Ok(found) => found,
        Err(_) => panic!("timed out after {} s waiting for {what}", PATIENCE.as_secs()),
    }
}

/// Waits for a future that must complete.
///
/// # Panics
///
/// If it does not complete within [`PATIENCE`].
pub async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(PATIENCE, future).await {
        Ok(value) => value,
        Err(_) => panic!("timed out after {} s waiting for {what}", PATIENCE.as_secs()),
    }
}
