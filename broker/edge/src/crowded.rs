//! Sends clients away from a *crowded* node: one that has too many of the cluster's clients,
//! according to `edge.balance`. They get a 503, and try another node.
//!
//! A client that resumes its connection is sent away (*deferred*) only if it has time for another
//! attempt. Only the node that owns the connection knows how long the client has been away. If that
//! owner is not the crowded node, it sends the byte [`DEFERRED`] to the crowded node, instead of a
//! response for the client.

use std::time::Instant;

use posthorn_engine::delivery::ConnectionHandle;

use crate::Edge;
use crate::response::HttpResponse;
use crate::resuming_client::ResumingClient;

/// The byte with which an owner makes a crowded node defer the client. No HTTP response begins with
/// it.
pub(super) const DEFERRED: u8 = 1;
/// A client may be deferred during the first sixth of its *reconnect timeout*: the time for which
/// its connection waits for it.
const DEFERRED_SHARE: u32 = 6;
/// A client is deferred only with fewer unacknowledged messages than this. Otherwise a longer
/// absence might close its connection.
const DEFERRED_MESSAGES_MAX: usize = 100;

/// Whether a resuming client has reached a crowded node, and can safely try another.
pub(super) fn should_defer(
    edge: &Edge,
    client: &ResumingClient,
    handle: &ConnectionHandle,
) -> bool {
    let away_max = edge.limits.hub.connection.absence_max / DEFERRED_SHARE;
    client.is_crowded
        && edge.engine.returning.may_return(handle, &client.token)
        && handle.read(|session| session.details(Instant::now())).is_some_and(|details| {
            details.disconnected_for.is_some_and(|away| away < away_max)
                && details.unacknowledged < DEFERRED_MESSAGES_MAX
        })
}

/// Counts a rejection by this crowded node, and returns the response for the client.
pub(super) fn crowded_response(edge: &Edge) -> HttpResponse {
    if let Some(balancer) = &edge.balancer {
        balancer.on_rejected();
    }
    HttpResponse::retry(503)
}
