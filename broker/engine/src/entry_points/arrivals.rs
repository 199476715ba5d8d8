//! Lets a backend that publishes to a user wait for the message's *arrival*: one of the user's
//! clients has acknowledged it. The client may be in this *cell* (cluster) or in a linked one.
//!
//! A publish with `arrival_wait_ms` calls `Arrivals::reserve`, publishes the message, and then
//! waits in `ArrivalWait::finish`. This file limits the number of these waits, and ends them in
//! time. `Receipts`, in the delivery core, decides whether a message has arrived.
//!
//! For example, a backend asks to wait for 10 s (`until`), but its call times out after 3 s
//! (`deadline`). Without an acknowledgement, the wait ends after 2.75 s (`respond_at`). So the
//! backend still learns that the publish has succeeded, instead of getting a timeout.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{Either, select};
use posthorn_base::count_limit::{CountPermit, KeyedCountLimit};
use posthorn_base::draining::Draining;
use posthorn_telemetry::Metrics;
use posthorn_types::message::history::Arrival;
use posthorn_types::message::outcome::{DeliverError, Reached};
use posthorn_types::message::topic::Topic;

use crate::cells::AllCells;
use crate::delivery::{Delivery, await_callback};
use crate::services::Services;

/// The maximum number of publishes of one API that wait at this node.
const WAITING_MAX: u64 = 16 * 1024;
/// The response is sent up to this long before the caller's deadline. The margin is at most a fifth
/// of the remaining time.
const MARGIN_MAX: Duration = Duration::from_millis(250);

/// Admits the publishes that wait for an arrival.
pub struct Arrivals {
    delivery: Arc<Delivery>,
    all_cells: Arc<AllCells>,
    draining: Arc<Draining>,
    metrics: Arc<Metrics>,
    /// The number of waiting publishes of each API.
    waiting_by_api: KeyedCountLimit<Arc<str>>,
}

/// The permit for one publish to wait for its arrival.
pub struct ArrivalWait {
    arrivals: Arc<Arrivals>,
    topic: Topic,
    /// The end of the wait that the caller has asked for.
    until: Instant,
    permit: CountPermit,
}

impl Arrivals {
    pub(super) fn new(
        services: &Services,
        delivery: &Arc<Delivery>,
        all_cells: &Arc<AllCells>,
    ) -> Arc<Arrivals> {
        Arc::new(Arrivals {
            delivery: delivery.clone(),
            all_cells: all_cells.clone(),
            draining: services.draining.clone(),
            metrics: services.metrics.clone(),
            waiting_by_api: KeyedCountLimit::default(),
        })
    }

    /// Acquires a permit to wait for the duration `wait`, which begins now. Call this before the
    /// publish, so that a publish that is rejected here has no effect.
    pub fn reserve(
        self: &Arc<Self>,
        topic: &Topic,
        wait: Duration,
    ) -> Result<ArrivalWait, DeliverError> {
        let Some(permit) = self.waiting_by_api.enter(topic.api.clone(), Some(WAITING_MAX)) else {
            self.metrics.publishes.on_published(&Err(DeliverError::BUSY), Duration::ZERO);
            return Err(DeliverError::BUSY);
        };
        let until = Instant::now() + wait;
        Ok(ArrivalWait { arrivals: self.clone(), topic: topic.clone(), until, permit })
    }
}

impl ArrivalWait {
    /// Waits for the arrival in any cell, and returns `published`, the result of the publish, with
    /// `has_arrived` filled in.
    pub async fn finish(self, published: Reached, deadline: Instant) -> Reached {
        let arrivals = self.arrivals.clone();
        let arrival = self.wait_everywhere(&published, deadline).await;
        arrivals.metrics.publishes.on_arrival(arrival);
        Reached { has_arrived: arrival == Arrival::Arrived, ..published }
    }

    /// Waits only for the clients of this cell, and updates no metrics. This is also called when
    /// another cell asks about a publish that a backend has made there.
    pub async fn wait(self, published: &Reached, deadline: Instant) -> Arrival {
        let ArrivalWait { arrivals, until, permit, .. } = self;
        let respond_at = with_margin(deadline);
        let awaited = await_callback(|then| {
            // The core keeps waiting even if this future is dropped, so its callback holds the
            // permit.
            let then = move |arrival| {
                drop(permit);
                then(arrival);
            };
            arrivals.delivery.receipts().wait(published, until.min(respond_at), then);
        });

        let arrival = tokio::select! {
            biased;
            arrival = awaited => arrival,
            () = tokio::time::sleep_until(respond_at.into()) => None,
            // This node has stopped serving.
            () = arrivals.draining.leaving() => None,
        };
        arrival.unwrap_or(Arrival::Unacknowledged)
    }

    /// Waits for an arrival in this cell and in the other cells, and returns at the first.
    async fn wait_everywhere(self, published: &Reached, deadline: Instant) -> Arrival {
        let arrivals = self.arrivals.clone();
        let topic = self.topic.clone();
        // The other cells that have stored the message.
        let kept = published.other_cells.as_ref().map_or(&[][..], |cells| &cells.kept);
        let respond_at = with_margin(deadline);
        // Other cells must stop waiting earlier, because their responses take time to get here.
        let until = self.until.min(with_margin(respond_at));

        let elsewhere = pin!(async {
            tokio::select! {
                has_arrived = arrivals.all_cells.await_arrival(&topic, kept, until, respond_at) => has_arrived,
                () = arrivals.draining.leaving() => false,
            }
        });

        let (local, has_arrived_elsewhere) =
            match select(pin!(self.wait(published, deadline)), elsewhere).await {
                Either::Left((Arrival::Arrived, _)) | Either::Right((true, _)) => {
                    return Arrival::Arrived;
                }
                Either::Left((local, elsewhere)) => (local, elsewhere.await),
                Either::Right((false, local)) => (local.await, false),
            };

        if has_arrived_elsewhere {
            return Arrival::Arrived;
        }
        // This cell has no connection to wait for, but another cell may have one.
        if local == Arrival::NoConnection && kept.iter().any(|cell| cell.has_members) {
            return Arrival::Unacknowledged;
        }
        local
    }
}

/// Returns when a response must be sent to reach its caller by `deadline`.
fn with_margin(deadline: Instant) -> Instant {
    deadline - MARGIN_MAX.min(deadline.saturating_duration_since(Instant::now()) / 5)
}
