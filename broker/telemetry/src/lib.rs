//! Metrics, logs, traces, and the measurement of load.

pub mod load;
mod logging;
mod metrics;
mod registry;
mod traces;

pub use crate::logging::access_log::{AccessLog, AccessLogs, Destination};
pub use crate::logging::log::{LogError, LogGuard, check_log, reload_log, start_log};
pub use crate::logging::log_limit::AUDIT;
pub use crate::logging::streams::{REJECTED_CALL, Streams, StreamsGuard};
pub use crate::metrics::api_limits::{RateLimit, ThrottleMetrics, api_history_bytes};
pub use crate::metrics::apis::{
    CallResult, HandshakeOutcome, LazyRouteMetrics, RouteMetrics, StageMetrics,
};
pub use crate::metrics::arithmetic::{ARITHMETIC, Equation};
pub use crate::metrics::callers::{
    ConnectionRefused, ListenerMetrics, RejectionCause, RevocationCause,
};
pub use crate::metrics::cells::{CellMetrics, CellOutcome};
pub use crate::metrics::clients::{ClientCounters, ClientOutcome, Newcomer};
pub use crate::metrics::deployments::{
    show_deployed_stages, show_deployment_memory, show_deployment_problems,
};
pub use crate::metrics::fabric::{Direction, FabricMetrics, Purpose, RefusalCause};
pub use crate::metrics::floods::{FloodMeter, HotGroups};
pub use crate::metrics::interval_counts::{
    ByOutcome, DURATION_BOUNDS_S, IntervalCounts, StageId, end_interval, open_interval,
};
pub use crate::metrics::load::LoadMetrics;
pub use crate::metrics::loaded_files::{show_certificate_state, show_digests};
pub use crate::metrics::outcomes::{OutcomeCounters, PostRecipient};
pub use crate::metrics::route_totals::{
    ClientTotals, RouteId, RouteTotals, final_route_totals, route_totals,
};
pub use crate::metrics::storage::StorageMetrics;
pub use crate::metrics::tls::TlsListener;
pub use crate::metrics::*;
pub use crate::registry::exporter::Exporter;
pub use crate::registry::metric_registry::{ByLabel, GaugeGuard, Label, Registry, Series, Values};
pub use crate::registry::series_owner::SeriesOwner;
pub use crate::registry::striped_counter::StripedCounter;
pub use crate::traces::span_export::{SpanExportError, SpanMetrics, SpanSender};
pub use crate::traces::spans::{
    Recording, SpanKind, TRACEPARENT, TRACESTATE, TraceSpan, parse_client_traceparent,
    parse_traceparent,
};
