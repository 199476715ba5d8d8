//! Calls every node that a DNS name resolves to. This is how a node that knows no other node finds
//! the cluster.
//!
//! A name may resolve to many nodes: in Kubernetes, a headless Service resolves to every pod. Each
//! node is called on a separate connection, which is closed after the response.

use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use posthorn_telemetry::Label as _;
use quinn::Endpoint;
use tokio::time::{Instant, timeout_at};

use super::locate;
use crate::common::FabricCommon;
use crate::connections::accept::certified_node;
use crate::connections::hello::{PeerIdentity, Rejection};
use crate::connections::link::{DialError, connect, introduce, resolve};
use crate::connections::round_trips::allowance;
use crate::connections::wire::CloseCode;
use crate::control::{self, CallError};
use crate::datagrams::endpoint::DialOptions;

/// Addresses called per name. Further ones are ignored.
const ADDRESSES_MAX: usize = 64;
/// The number of addresses that are called concurrently.
const CONCURRENT_CALLS_MAX: usize = 8;

/// A response, and the node that sent it.
pub type PeerAnswer = (PeerIdentity, Bytes);

/// Sends `request`, a method and its body, to every address of `name`, and returns the responses.
/// Leaves out addresses that do not respond, and this node itself.
pub(crate) async fn call_all(
    common: &FabricCommon,
    endpoint: &Endpoint,
    name: &str,
    request: (u8, Bytes),
    deadline: Instant,
) -> Result<Vec<PeerAnswer>, DialError> {
    let resolving = timeout_at(deadline, resolve(common, name, ADDRESSES_MAX));
    let addresses = resolving.await.map_err(|_| DialError::Deadline)??;
    // A DNS name may lead to an address that is translated on the way (NAT). Such an address is
    // unsuitable for a lasting connection, so the node's real address is requested first.
    let is_name = name.parse::<SocketAddr>().is_err();
    let may_be_translated = is_name && common.settings.names_may_be_translated;

    let call = |address| {
        let request = request.clone();
        async move {
            let outcome = if may_be_translated {
                locate_and_call(common, endpoint, address, request, deadline).await
            } else {
                call_one(common, endpoint, address, request, deadline).await
            };
            match outcome {
                // The address is this node's own.
                Ok((peer, _)) if peer.process == common.process_id => None,
                Ok(response) => Some(response),
                Err(error) => {
                    tracing::debug!(%address, %error, "no node answers at this address");
                    None
                }
            }
        }
    };
    let outcomes = stream::iter(addresses).map(call).buffer_unordered(CONCURRENT_CALLS_MAX);
    Ok(outcomes.filter_map(std::future::ready).collect().await)
}

/// Asks the node behind a translated address for its real address, and calls it there. The time
/// that this takes does not shorten the time for the response.
async fn locate_and_call(
    common: &FabricCommon,
    endpoint: &Endpoint,
    address: SocketAddr,
    request: (u8, Bytes),
    deadline: Instant,
) -> Result<PeerAnswer, CallError> {
    let began = Instant::now();
    let located = locate::request_address(common, address, deadline).await?;
    call_one(common, endpoint, located, request, deadline + began.elapsed()).await
}

/// Connects to whichever node of the cluster has this address, calls it, and closes the connection.
async fn call_one(
    common: &FabricCommon,
    endpoint: &Endpoint,
    address: SocketAddr,
    request: (u8, Bytes),
    deadline: Instant,
) -> Result<PeerAnswer, CallError> {
    // With the cluster's name, our TLS verifier accepts any node of the cluster.
    let name = common.settings.cluster.to_string();
    let connecting = connect(common, endpoint, DialOptions::CONTROL, address, &name);
    let connection = timeout_at(deadline, connecting).await.map_err(|_| DialError::Deadline)??;
    // Allow for the round trips on a slow link.
    let deadline = deadline + allowance(&connection);

    let node = certified_node(&connection, &common.tls_identity()).map_err(|cause| {
        let reason = cause.name().replace('_', " ");
        DialError::Refused(Rejection { cause, reason })
    })?;
    let established = timeout_at(deadline, introduce(common, connection, node)).await;
    let established = established.map_err(|_| DialError::Deadline)??;

    let response = control::call_on(common, &established.connection, request, deadline).await;
    established.connection.close(CloseCode::Done.into(), b"");
    Ok((established.peer, response?))
}
