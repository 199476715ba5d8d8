//! Metrics, logs and traces.

mod access_log;
mod api_limits;
mod apis;
mod arithmetic;
mod callers;
mod cells;
mod clients;
mod deployments;
mod fabric;
mod floods;
mod load;
mod loaded_files;
mod log;
mod log_limit;
mod log_targets;
mod metric_registry;
mod metrics;
mod output;
mod publishes;
mod route_totals;
mod scrapers;
mod series_owner;
mod span_export;
mod spans;
mod storage;
mod streams;
mod striped_counter;

pub use access_log::{AccessLog, AccessLogs, Destination};
pub use api_limits::{RateLimit, ThrottleMetrics, api_history_bytes};
pub use apis::{CallResult, HandshakeOutcome, LazyRouteMetrics, RouteMetrics, StageMetrics};
pub use arithmetic::{ARITHMETIC, Equation};
pub use callers::{ConnectionRefused, ListenerMetrics, RejectionCause, RevocationCause};
pub use cells::{CellMetrics, CellOutcome};
pub use clients::{ClientCounters, ClientOutcome, Newcomer};
pub use deployments::{show_deployed_stages, show_deployment_memory, show_deployment_problems};
pub use fabric::{Direction, FabricMetrics, Purpose, RefusalCause};
pub use floods::{FloodMeter, HotGroups};
pub use load::LoadMetrics;
pub use loaded_files::{show_certificate_state, show_digests};
pub use log::{LogError, LogGuard, check_log, reload_log, start_log};
pub use log_limit::AUDIT;
pub use metric_registry::{ByLabel, Exporter, GaugeGuard, Label, Registry, Series, Values};
pub use metrics::*;
pub use route_totals::{ClientTotals, RouteId, RouteTotals, final_route_totals, route_totals};
pub use series_owner::SeriesOwner;
pub use span_export::{SpanExportError, SpanMetrics, SpanSender};
pub use spans::{
    Recording, SpanKind, TRACEPARENT, TRACESTATE, TraceSpan, parse_client_traceparent,
    parse_traceparent,
};
pub use storage::StorageMetrics;
pub use streams::{REJECTED_CALL, Streams, StreamsGuard};
pub use striped_counter::StripedCounter;
