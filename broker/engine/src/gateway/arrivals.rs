//! Admits the publishes that wait for the arrival of their message, and answers them in time. The core's `Receipts` decide everything else.

use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_base::count_limit::{CountPermit, Shares};
use posthorn_base::draining::Draining;
use posthorn_runtime::telemetry::Metrics;
use posthorn_types::message::history::Arrival;
use posthorn_types::message::outcome::{DeliverError, Reached};

use crate::delivery::{Delivery, later};
use crate::services::Services;

/// Publishes of one API that wait at this node.
const WAITING_MAX: u64 = 16 * 1024;
/// The answer leaves this long before the caller's deadline, or after four fifths of a short time.
const MARGIN_MAX: Duration = Duration::from_millis(250);

pub struct Arrivals {
    delivery: Arc<Delivery>,
    draining: Arc<Draining>,
    metrics: Arc<Metrics>,
    /// By API.
    shares: Shares<Arc<str>>,
}

/// The right of one publish to wait.
pub struct ArrivalWait {
    arrivals: Arc<Arrivals>,
    until: Instant,
    permit: CountPermit,
}

impl Arrivals {
    pub(super) fn new(services: &Services, delivery: &Arc<Delivery>) -> Arc<Arrivals> {
        Arc::new(Arrivals {
            delivery: delivery.clone(),
            draining: services.draining.clone(),
            metrics: services.metrics.clone(),
            shares: Shares::default(),
        })
    }

    /// Call this before the publish, so that a rejected one has no effect. The wait begins now.
    pub fn reserve(
        self: &Arc<Self>,
        api: &Arc<str>,
        wait: Duration,
    ) -> Result<ArrivalWait, DeliverError> {
        let Some(permit) = self.shares.enter(api.clone(), Some(WAITING_MAX)) else {
            self.metrics.publishes.on_published(&Err(DeliverError::BUSY), Duration::ZERO);
            return Err(DeliverError::BUSY);
        };
        Ok(ArrivalWait { arrivals: self.clone(), until: Instant::now() + wait, permit })
    }
}

impl ArrivalWait {
    /// Adds to the result of the publish whether its message has arrived. The caller gives up at `deadline`.
    pub async fn finish(self, published: Reached, deadline: Instant) -> Reached {
        let ArrivalWait { arrivals, until, permit } = self;
        let left = deadline.saturating_duration_since(Instant::now());
        let answer_at = deadline - MARGIN_MAX.min(left / 5);
        let answer = later(|then| {
            // The core goes on if the caller leaves, so it holds the permit.
            let then = move |arrival| {
                drop(permit);
                then(arrival);
            };
            arrivals.delivery.receipts.wait(&published, until.min(answer_at), then);
        });
        let arrival = tokio::select! {
            biased;
            arrival = answer => arrival,
            () = tokio::time::sleep_until(answer_at.into()) => None,
            () = arrivals.draining.leaving() => None,
        };
        let arrival = arrival.unwrap_or(Arrival::Unacknowledged);
        arrivals.metrics.publishes.on_arrival(arrival);
        Reached { has_arrived: arrival == Arrival::Arrived, ..published }
    }
}
