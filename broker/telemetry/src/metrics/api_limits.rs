//! Metrics of the limits that keep one client or API from harming the others: rate limits, and the
//! memory of *histories* (stored messages that clients can fetch later).

use metrics::{Counter, Gauge};

use crate::registry::metric_registry::{Label as _, Registry, Values, label};

const THROTTLED: &str = "posthorn_api_messages_throttled_total";
const HISTORY_BYTES: &str = "posthorn_api_history_bytes";

label! {
    /// The rate limit that has rejected a message.
    RateLimit {
        Connection => "connection",
        User => "user",
        Route => "route",
        Account => "account",
    }
}

/// Counts the messages of one *stage* (an instance of an API, such as `chat/prod`) that rate limits
/// have rejected. It has one counter for each [`RateLimit`], in the order of their declaration.
pub struct ThrottleMetrics(Vec<Counter>);

/// Describes the series. Call this once, before any handle is created.
pub(crate) fn describe(registry: &mut Registry) {
    let api = ("api", Values::Configured("IDs of APIs"));
    let limits = RateLimit::ALL.iter().map(|limit| limit.name());
    registry.describe_counters(
        THROTTLED,
        vec![
            api.clone(),
            ("stage", Values::Configured("names of stages")),
            ("limit", Values::Closed(limits.collect())),
        ],
        "Messages of clients that a rate limit has rejected. `posthorn failures` shows their \
         connections and users.",
    );
    registry.describe_gauges(
        HISTORY_BYTES,
        vec![api],
        "Memory of an API's histories at this node. The limit is the API's `history_bytes_max`, \
         if it has one.",
    );
}

impl ThrottleMetrics {
    pub fn new(api: &str, stage: &str) -> ThrottleMetrics {
        let counter = |limit: &RateLimit| {
            let labels = [("api", api), ("stage", stage), ("limit", limit.name())];
            let labels = labels.map(|(name, value)| (name, value.to_owned()));
            metrics::counter!(THROTTLED, &labels[..])
        };
        ThrottleMetrics(RateLimit::ALL.iter().map(counter).collect())
    }

    /// Counts a message that `limit` has rejected.
    pub fn on_rejected(&self, limit: RateLimit) {
        self.0[limit as usize].increment(1);
    }
}

/// Returns the gauge for the memory of an API's histories.
pub fn api_history_bytes(api: &str) -> Gauge {
    metrics::gauge!(HISTORY_BYTES, "api" => api.to_owned())
}
