//! Turns the events of the core's delivery into metrics and logs.

use posthorn_delivery::host::DeliveryEvent;
use posthorn_telemetry::Metrics;
use tracing::{info, warn};

pub(super) fn record(metrics: &Metrics, event: DeliveryEvent) {
    match event {
        DeliveryEvent::Protected(true) => metrics.edge.protected.increment(1),
        DeliveryEvent::Protected(false) => metrics.edge.protected.decrement(1),
        DeliveryEvent::Unprotected(count) => metrics.edge.unprotected.set(count as f64),
        DeliveryEvent::Copies(count) => metrics.edge.copies.set(count as f64),
        DeliveryEvent::Histories { count, bytes, unprotected } => {
            metrics.publishes.histories.set(count as f64);
            metrics.publishes.history_bytes.set(bytes as f64);
            metrics.publishes.histories_unprotected.set(unprotected as f64);
        }
        DeliveryEvent::KeyBytes(bytes) => metrics.publishes.key_bytes.set(bytes as f64),
        DeliveryEvent::KeysDropped(kind, keys) => {
            metrics.publishes.keys_dropped.at(kind.into()).increment(keys);
        }
        DeliveryEvent::ForeignRules(rules) => {
            metrics.publishes.history_rules_foreign.set(rules as f64);
            if rules > 0 {
                warn!(rules, "using rules for histories that only other nodes define");
            }
        }
        DeliveryEvent::Trimmed => metrics.publishes.history_trims.increment(1),
        DeliveryEvent::Missed(gap) => {
            metrics.publishes.history_gaps.at(gap.into()).increment(1);
        }
        DeliveryEvent::CopiesLost { standby, connections, reason } => {
            warn!(connections, %standby, reason, "connections have lost their standby");
        }
        DeliveryEvent::Orphans(run, connections) => {
            info!(connections, %run, "taking over connections of dead runs");
        }
    }
}
