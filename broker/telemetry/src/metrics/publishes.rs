//! Metrics of *publishes* (broadcasts to many connections), *histories* (stored messages that
//! clients can fetch later) and *idempotency keys* (which make a retried call take effect only
//! once). The help texts in the constructor explain the fields.

use std::time::Duration;

use metrics::{Counter, Gauge, Histogram};
use posthorn_types::limits::key_budget::KeyKind;
use posthorn_types::message::history::{Arrival, Gap};
use posthorn_types::message::outcome::{DeliverError, Reached};

use crate::registry::metric_registry::{ByLabel, Registry, label};

/// The handles of the metrics of publishes, histories and idempotency keys.
pub struct PublishMetrics {
    outcomes: ByLabel<Published, Counter>,
    seconds: Histogram,
    reached: Counter,
    arrivals: ByLabel<Awaited, Counter>,
    pub synchronizations: Counter,
    pub changes_repeated: Counter,
    pub key_bytes: Gauge,
    pub keys_dropped: ByLabel<Keyed, Counter>,
    pub histories: Gauge,
    pub history_bytes: Gauge,
    pub histories_unprotected: Gauge,
    pub history_rules_foreign: Gauge,
    pub history_trims: Counter,
    pub history_gaps: ByLabel<Missed, Counter>,
}

label! {
    /// The outcome of a publish.
    Published {
        Ok => "ok",
        NoMembers => "no_members",
        Partial => "partial",
        UnknownStage => "unknown_stage",
        Refused => "refused",
        Busy => "busy",
        Unavailable => "unavailable",
        Unknown => "unknown",
        Outdated => "outdated",
    }
}

label! {
    /// The outcome for a publisher that has waited for the arrival of its message.
    Awaited {
        Arrived => "arrived",
        Unacknowledged => "unacknowledged",
        NoConnection => "no_connection",
    }
}

label! {
    /// Why a client that reads a history has missed messages.
    Missed {
        Expired => "expired",
        Lost => "lost",
    }
}

label! {
    /// The kind of call or data that an idempotency key belongs to.
    Keyed {
        Post => "post",
        Publish => "publish",
        Carried => "carried",
    }
}

impl From<KeyKind> for Keyed {
    fn from(kind: KeyKind) -> Keyed {
        match kind {
            KeyKind::Post => Keyed::Post,
            KeyKind::Publish => Keyed::Publish,
            KeyKind::Carried => Keyed::Carried,
        }
    }
}

impl From<Gap> for Missed {
    fn from(gap: Gap) -> Missed {
        match gap {
            Gap::Expired => Missed::Expired,
            Gap::Lost => Missed::Lost,
        }
    }
}

impl From<&Result<Reached, DeliverError>> for Published {
    fn from(total: &Result<Reached, DeliverError>) -> Published {
        match total {
            Ok(reached) if reached.rejected > 0 || !reached.has_no_hidden_loss() => {
                Published::Partial
            }
            Ok(Reached { is_outdated: true, .. }) => Published::Outdated,
            // No connection has taken the message, and it got no position in a history.
            Ok(Reached { accepted: 0, position: None, .. }) => Published::NoMembers,
            Ok(_) => Published::Ok,
            Err(DeliverError::BUSY | DeliverError::Overloaded) => Published::Busy,
            Err(DeliverError::Unavailable(_)) => Published::Unavailable,
            Err(DeliverError::Unknown) => Published::Unknown,
            Err(_) => Published::Refused,
        }
    }
}

impl PublishMetrics {
    pub(crate) fn new(registry: &mut Registry) -> PublishMetrics {
        PublishMetrics {
            outcomes: registry.counters(
                "posthorn_publishes_total",
                "outcome",
                "Publishes of backends and clients at this node, by outcome. With `partial`, members \
                 rejected the message or a node did not respond. With `outdated`, an update was ignored \
                 because its version was too low.",
            ),
            seconds: registry.seconds(
                "posthorn_publish_seconds",
                "Time from a publish to its outcome, including the time in the queue.",
            ),
            reached: registry.counter(
                "posthorn_publish_recipients_total",
                "Connections at any node that accepted the publishes at this node.",
            ),
            arrivals: registry.counters(
                "posthorn_arrivals_total",
                "result",
                "Publishes with `arrival_wait_ms` at this node, by result. All but `arrived` mean that the message \
                 is not known to have arrived.",
            ),
            synchronizations: registry.counter(
                "posthorn_synchronizations_total",
                "Times that calls at this node have waited for the leader. A busy publisher needs \
                 about five a second.",
            ),
            changes_repeated: registry.counter(
                "posthorn_changes_repeated_total",
                "Calls that this node skipped as duplicates of a successful call with the same \
                 idempotency key. Counts calls that change groups, tags or permissions, close \
                 connections or delete a history. A high rate may mean that a backend reuses one key for \
                 different calls.",
            ),
            key_bytes: registry.gauge(
                "posthorn_idempotency_key_bytes",
                "Memory of idempotency keys that counts for `api.idempotency_keys_bytes_max`.",
            ),
            keys_dropped: registry.counters(
                "posthorn_idempotency_keys_dropped_total",
                "kind",
                "Idempotency keys that were dropped within two minutes for lack of memory, or omitted \
                 from a connection's standby copy. A retry may then deliver a duplicate. `carried` \
                 counts keys of publishes, which matter only if a connection moves to another node.",
            ),
            histories: registry
                .gauge("posthorn_histories", "Histories of which this node has one of the copies."),
            history_bytes: registry.gauge(
                "posthorn_history_bytes",
                "Memory used by the histories at this node. The limit is `history.bytes_max`.",
            ),
            histories_unprotected: registry.gauge(
                "posthorn_histories_unprotected",
                "Histories that only this node has, and that would be lost with it.",
            ),
            history_rules_foreign: registry.gauge(
                "posthorn_history_rules_foreign",
                "Entries of `history` that this node uses although only other nodes define them. It is 0 after a rollout.",
            ),
            history_trims: registry.counter(
                "posthorn_history_trims_total",
                "Times that this node has shortened its largest histories for lack of memory.",
            ),
            history_gaps: registry.counters(
                "posthorn_history_gaps_total",
                "cause",
                "Times that a client was told that it has missed messages of a history, by cause.",
            ),
        }
    }

    /// Records a publish: its result, summed over all nodes, and its duration.
    pub fn on_published(&self, total: &Result<Reached, DeliverError>, took: Duration) {
        self.outcomes.at(total.into()).increment(1);
        self.reached.increment(total.as_ref().map_or(0, |reached| reached.accepted));
        self.seconds.record(took);
    }

    /// Counts the outcome of waiting for the arrival of a message.
    pub fn on_arrival(&self, arrival: Arrival) {
        let result = match arrival {
            Arrival::Arrived => Awaited::Arrived,
            Arrival::Unacknowledged => Awaited::Unacknowledged,
            Arrival::NoConnection => Awaited::NoConnection,
        };
        self.arrivals.at(result).increment(1);
    }

    /// Counts a call that was rejected before it began, because its audience or its options are
    /// invalid.
    pub fn on_invalid(&self) {
        self.outcomes.at(Published::Refused).increment(1);
    }

    /// Counts a publish to a *stage* (an instance of an API) that does not exist.
    pub fn on_unknown_stage(&self) {
        self.outcomes.at(Published::UnknownStage).increment(1);
    }
}
