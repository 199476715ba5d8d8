//! Sends clients away from a *crowded* node: one that has too many of the cluster's connections.
//!
//! The core's [`Balance`] decides when to reject new clients, and how many open connections to
//! close. This file gives it the counts, and closes the connections whose sockets are oldest.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use posthorn_base::clock::epoch_ms;
use posthorn_cluster::balance::{Balance, BalanceDecision, BalanceRules, ConnectionCounts};
use posthorn_config::node::balance::BalanceSettings;
use posthorn_telemetry::load::grid;
use posthorn_types::close::{CloseCause, CloseFrame};
use posthorn_types::ids::ConnectionId;
use tracing::{info, warn};

use crate::delivery::ConnectionHandle;
use crate::entry_points::Engine;

/// The time between two regular decisions.
const INTERVAL: Duration = Duration::from_millis(500);
/// Pending `$disconnect` calls count as piling up if there are more than this number, plus one for
/// every hundred connections. The node then counts as *troubled*, and sends no clients away.
const DISCONNECTS_MAX: u64 = 100;
/// How long a list of the oldest connections is reused, because making it reads all connections.
const LIST_AGE_MAX: Duration = Duration::from_secs(10);

/// Evens out the number of clients between this node and the others.
pub struct Balancer {
    engine: Arc<Engine>,
    settings: BalanceSettings,
    balance: Mutex<Balance>,
    /// The node may be crowded once it has this many connections, according to the last decision.
    /// `u64::MAX` means no limit.
    limit: AtomicU64,
    /// The number of clients that were rejected since the last decision.
    rejected: AtomicU64,
    /// The number of closes that are decided, and not begun yet.
    pending_closes: AtomicU64,
}

/// The connections to close next, the oldest last.
#[derive(Default)]
struct OldestConnections {
    /// When each socket was opened, in milliseconds since the Unix epoch, and its connection.
    ids: Vec<(u64, ConnectionId)>,
    listed_at: Option<Instant>,
}

impl Balancer {
    pub fn new(engine: Arc<Engine>, settings: BalanceSettings) -> Arc<Balancer> {
        let rules = BalanceRules {
            excess_percent_max: settings.excess_percent_max.into(),
            closes_percent_per_minute: settings.closes_percent_per_minute.into(),
            calm: settings.calm_s.0,
        };
        Arc::new(Balancer {
            engine,
            settings,
            balance: Mutex::new(Balance::new(Instant::now(), rules)),
            limit: AtomicU64::new(u64::MAX),
            rejected: AtomicU64::new(0),
            pending_closes: AtomicU64::new(0),
        })
    }

    /// Whether a client that arrives now should be rejected.
    pub fn is_crowded(&self) -> bool {
        // The stored limit may be outdated: if many clients arrive at once, all nodes pass their
        // limits together, and none is crowded. So decide again with the current counts.
        self.engine.connections() as u64 >= self.limit.load(Ordering::Relaxed) && self.decide()
    }

    /// Counts a client that was rejected because this node is crowded.
    pub fn on_rejected(&self) {
        self.rejected.fetch_add(1, Ordering::Relaxed);
    }

    /// Decides regularly, and closes clients with `frame` while the node is crowded. Never returns.
    pub async fn run(self: Arc<Balancer>, frame: CloseFrame) {
        let cause = CloseCause::Shed(Arc::new(frame));
        let mut oldest = OldestConnections::default();
        let mut was_crowded = false;
        loop {
            grid::tick(INTERVAL).await;
            let rejects = self.decide();
            let closes = self.pending_closes.swap(0, Ordering::Relaxed);
            let is_crowded = rejects || closes > 0;
            if is_crowded && !was_crowded {
                info!("crowded: sending clients to other nodes");
            }
            was_crowded = is_crowded;
            self.engine.metrics().edge.crowded.set(u8::from(is_crowded));

            // Without closes, `close_oldest` is still called to free an outdated list.
            if closes > 0 || oldest.listed_at.is_some() {
                // Use a blocking thread, because reading all connections would delay the other
                // tasks of this one.
                let balancer = self.clone();
                let cause = cause.clone();
                let close = move || {
                    balancer.close_oldest(&mut oldest, closes, &cause);
                    oldest
                };
                oldest = tokio::task::spawn_blocking(close).await.unwrap_or_default();
            }
        }
    }

    /// Makes a new decision, and stores its limit and its closes. Returns whether the node rejects
    /// clients now.
    fn decide(&self) -> bool {
        let mut balance = self.balance.lock();
        let counts = self.take_counts();
        let BalanceDecision { limit, closes, rest } = balance.decide(Instant::now(), &counts);
        self.limit.store(limit.unwrap_or(u64::MAX), Ordering::Relaxed);
        self.pending_closes.fetch_add(closes, Ordering::Relaxed);
        // `rest` is the length of a pause in sending clients away, which begins now.
        if let Some(rest) = rest {
            warn!(
                ?rest,
                "stopped sending clients away, because the emptier nodes do not get them: check the load balancer and their limits"
            );
        }
        limit.is_some_and(|limit| counts.local >= limit)
    }

    /// Counts the connections of all nodes, and resets the count of rejected clients.
    fn take_counts(&self) -> ConnectionCounts {
        let Engine { consensus, .. } = &*self.engine;
        let local = self.engine.connections() as u64;
        let is_troubled = !self.engine.is_ready()
            || self.engine.load().is_behind()
            || self.engine.disconnects_under_way() as u64 > DISCONNECTS_MAX + local / 100;
        let rejected = self.rejected.swap(0, Ordering::Relaxed);
        let mut counts =
            ConnectionCounts { local, rejected, is_troubled, ..ConnectionCounts::default() };

        consensus.replica().read(|directory| {
            // Count a local connection only once the *directory* (the cluster's table of
            // connections) has it, because that is how the other nodes are counted. The directory
            // counts by run.
            let run = directory.current_run(consensus.node());
            counts.local = local.min(run.map_or(0, |run| directory.connections_of(run)));
            // Displaced connections are those of nodes that have failed, are leaving, or lag
            // behind. Their clients will need another node.
            counts.displaced = directory.runs_with_orphans().map(|(_, count)| count).sum();
            for (run, _) in directory.current_runs().filter(|(run, _)| run.node != consensus.node())
            {
                let count = directory.connections_of(run);
                if consensus.is_leaving(run.node) || consensus.is_behind(run.node) {
                    counts.displaced += count;
                } else {
                    counts.others.insert(run, count);
                }
            }
        });
        counts
    }

    /// Closes up to `count` connections with the oldest sockets. Renews the list `oldest` if it is
    /// outdated.
    fn close_oldest(&self, oldest: &mut OldestConnections, mut count: u64, cause: &CloseCause) {
        let registry = self.engine.delivery.registry();
        if oldest.listed_at.is_none_or(|at| at.elapsed() >= LIST_AGE_MAX) {
            *oldest = OldestConnections::default();
            if count > 0 {
                let opened_at_max_ms =
                    epoch_ms().saturating_sub(self.settings.age_min_s.0.as_millis() as u64);
                let sockets = registry
                    .iter()
                    .map(|handle| (socket_opened_at_ms(&handle), handle.info.connection));
                oldest.ids.extend(sockets.filter(|(opened_at, _)| *opened_at <= opened_at_max_ms));
                oldest.ids.sort_unstable_by(|left, right| right.cmp(left));
                oldest.listed_at = Some(Instant::now());
            }
        }

        while count > 0
            && let Some((_, id)) = oldest.ids.pop()
        {
            let Some(handle) = registry.get(id) else { continue };
            let has_socket =
                handle.read(|session| session.profile.is_visible && !session.is_suspended());
            let is_movable = has_socket && self.engine.clients.is_movable(&handle);
            if is_movable && handle.close(cause.clone()) {
                count -= 1;
            }
        }
    }
}

/// Returns when the client last connected or resumed. The age of the connection would not do: a
/// connection keeps its age when it moves to another node, so the same clients would be closed
/// again and again.
fn socket_opened_at_ms(handle: &ConnectionHandle) -> u64 {
    let recovery = handle.attachment.recovery.as_ref();
    let returned_at_ms =
        recovery.map_or(0, |recovery| recovery.returned_at_ms.load(Ordering::Relaxed));
    returned_at_ms.max(handle.info.connected_at_ms)
}
