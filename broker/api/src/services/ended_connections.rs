//! Finds the connections in a list that have already ended.
//!
//! The cluster's directory keeps a connection until its `$disconnect` has been handled, which takes
//! minutes if the backend hangs. Only the connection's *owner*, the node that holds it, knows of
//! the end before that. So each connection is looked up at its owner, as for `GetConnection`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use posthorn_auth::scope::Scope;
use posthorn_engine::entry_points::Engine;
use posthorn_proto::v1::Connection;
use posthorn_types::message::outcome::DeliverError;

/// The most lookups that one page has in flight to one owner.
const LOOKUPS_PER_OWNER_MAX: usize = 32;
/// The longest time for which the lookups delay a page.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Sets `has_ended` for each connection whose owner responds in time.
pub(super) async fn mark(
    engine: &Engine,
    connections: &mut [Connection],
    scope: &Scope,
    deadline: Instant,
) {
    // Use at most half of the remaining time, so that the caller still gets the page.
    let now = Instant::now();
    let deadline = now + WAIT_MAX.min(deadline.saturating_duration_since(now) / 2);

    // Each owner has its own limit, so that an unreachable one does not hold up the others.
    let mut by_owner: BTreeMap<u32, Vec<&mut Connection>> = BTreeMap::new();
    for connection in connections {
        by_owner.entry(connection.node_id).or_default().push(connection);
    }
    let mark = |connections| mark_at_owner(engine, connections, scope, deadline);
    join_all(by_owner.into_values().map(mark)).await;
}

/// Looks up the connections of one owner in batches, until the deadline.
async fn mark_at_owner(
    engine: &Engine,
    mut connections: Vec<&mut Connection>,
    scope: &Scope,
    deadline: Instant,
) {
    for batch in connections.chunks_mut(LOOKUPS_PER_OWNER_MAX) {
        if Instant::now() >= deadline {
            return;
        }
        join_all(batch.iter_mut().map(|connection| mark_one(engine, connection, scope, deadline)))
            .await;
    }
}

async fn mark_one(engine: &Engine, connection: &mut Connection, scope: &Scope, deadline: Instant) {
    let Ok(id) = connection.connection_id.parse() else { return };
    connection.has_ended = match engine.calls.get(id, scope.clone(), deadline).await {
        // The owner also finds a connection whose `$connect` call is in progress.
        Ok(_) => Some(false),
        Err(DeliverError::Gone) => Some(true),
        Err(_) => None,
    };
}
