//! Sends spans to a collector with the OpenTelemetry protocol.
//!
//! Requests never wait for the collector: spans that do not fit into the queue are dropped and
//! counted.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::{HeaderMap, Request, Response, Uri};
use hyper_rustls::HttpsConnectorBuilder;
use metrics::Counter;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry::{Context, KeyValue};
use opentelemetry_http::hyper::HyperClient;
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{
    Protocol, SpanExporter, WithExportConfig as _, WithHttpConfig as _, WithTonicConfig as _,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{
    Sampler, SdkTracerProvider, Span, SpanData, SpanExporter as _, SpanProcessor,
};
use parking_lot::Mutex;
use posthorn_api_gateway::failures::excerpt;
use posthorn_config::node::traces::{TraceProtocol, TracingSettings};
use posthorn_tls::BackendTls;
use posthorn_types::ids::{ClusterName, NodeId};
use rustls::RootCertStore;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio_util::sync::CancellationToken;
use tonic::transport::{ClientTlsConfig, Endpoint};
use tracing::field::{Field, Visit};
use tracing::instrument::WithSubscriber as _;
use tracing::{Dispatch, Event, Level, Subscriber, info, warn};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{self, Layer, SubscriberExt as _};

use crate::registry::metric_registry::{ByLabel, Registry, label};
use crate::traces::spans;

/// The maximum number of spans that wait to be sent. Each has about 1 KiB.
const SPANS_MAX: usize = 8192;
/// The maximum number of spans in one request to the collector.
const BATCH_SPANS_MAX: usize = 512;
/// How long the first span of a batch waits for others.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for one request to the collector, including its retries.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time to send the last spans during shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Counts the spans that were exported or dropped.
#[derive(Clone)]
pub struct SpanMetrics {
    exported: Counter,
    dropped: ByLabel<SpanDropped, Counter>,
}

label! {
    /// Why a span did not reach the collector.
    SpanDropped {
        QueueFull => "queue_full",
        NotExported => "not_exported",
    }
}

/// The task that sends the spans of this process to the collector, in batches.
pub struct SpanSender {
    spans: Receiver<SpanData>,
    exporter: SpanExporter,
    endpoint: Uri,
    metrics: SpanMetrics,
    /// Receives the exporter's log, and writes to `rejected`.
    exporter_log: Dispatch,
    rejected: Arc<Mutex<RejectedSpans>>,
    /// True after an error was logged, until the collector accepts a whole batch.
    is_failing: bool,
}

/// The spans of a batch that the collector has not accepted.
#[derive(Default)]
struct RejectedSpans {
    count: u64,
    error: String,
}

/// Reads OTLP's *partial success*: a successful response that rejects some spans. The exporter
/// returns `Ok` for it, and reports it only in its log.
struct PartialSuccessLayer(Arc<Mutex<RejectedSpans>>);

/// Adds headers to the requests of an HTTP client. The exporter itself would drop those whose
/// values are not ASCII.
#[derive(Debug)]
struct WithHeaders<C>(C, HeaderMap);

/// Why the export of spans cannot be set up.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct SpanExportError(String);

/// The span processor, which receives each span when it ends, and queues it for the [`SpanSender`].
struct SpanQueue {
    spans: Sender<SpanData>,
    metrics: SpanMetrics,
}

impl SpanMetrics {
    pub(crate) fn new(registry: &mut Registry) -> SpanMetrics {
        SpanMetrics {
            exported: registry
                .counter("posthorn_spans_exported_total", "Spans that the collector accepted."),
            dropped: registry.counters(
                "posthorn_spans_dropped_total",
                "cause",
                "Spans that did not reach the collector: `queue_full` because it is too slow, \
                 `not_exported` because it could not be reached or rejected them.",
            ),
        }
    }
}

impl SpanSender {
    /// Starts recording the traces of this process, and returns the sender to run. One of `roots`
    /// must sign the collector's certificate.
    pub fn start(
        settings: &TracingSettings,
        (cluster, node): (&ClusterName, NodeId),
        roots: RootCertStore,
        metrics: SpanMetrics,
    ) -> Result<SpanSender, SpanExportError> {
        let resource = build_resource(settings, cluster, node);
        let mut exporter = build_exporter(settings, roots)?;
        exporter.set_resource(&resource);

        let (sender, spans) = mpsc::channel(SPANS_MAX);
        let sampler = Sampler::TraceIdRatioBased(settings.sample_ratio);
        let provider = SdkTracerProvider::builder()
            .with_sampler(Sampler::ParentBased(Box::new(sampler)))
            .with_resource(resource)
            .with_span_processor(SpanQueue { spans: sender, metrics: metrics.clone() })
            .build();
        spans::install(provider.tracer("posthorn"), settings.follow_clients);

        let rejected = Arc::default();
        let exporter_log = tracing_subscriber::registry()
            .with(PartialSuccessLayer(Arc::clone(&rejected)))
            .with(Targets::new().with_target("opentelemetry", Level::WARN));
        Ok(SpanSender {
            spans,
            exporter,
            endpoint: settings.endpoint.clone(),
            metrics,
            exporter_log: Dispatch::new(exporter_log),
            rejected,
            is_failing: false,
        })
    }

    /// Sends spans until `stop` is cancelled, and then those that are left. That takes at most
    /// `FLUSH_TIMEOUT`, so that an unreachable collector does not delay the shutdown.
    pub async fn run(mut self, stop: CancellationToken) {
        let flush_timeout = async {
            stop.cancelled().await;
            tokio::time::sleep(FLUSH_TIMEOUT).await;
        };
        tokio::select! {
            () = self.send_all(&stop) => (),
            () = flush_timeout => (),
        }
    }

    /// Collects and exports batches, until `stop` is cancelled and the queue is empty.
    async fn send_all(&mut self, stop: &CancellationToken) {
        loop {
            let mut batch = Vec::new();
            // Wait for a first span, and then until the batch is full or due.
            let fill_batch = async {
                self.spans.recv_many(&mut batch, BATCH_SPANS_MAX).await;
                let due = tokio::time::Instant::now() + BATCH_INTERVAL;
                while batch.len() < BATCH_SPANS_MAX {
                    let missing = BATCH_SPANS_MAX - batch.len();
                    let more = self.spans.recv_many(&mut batch, missing);
                    if tokio::time::timeout_at(due, more).await.is_err() {
                        return;
                    }
                }
            };
            if stop.run_until_cancelled(fill_batch).await.is_none() {
                // The node is stopping, so take only the spans that are already queued.
                while batch.len() < BATCH_SPANS_MAX
                    && let Ok(span) = self.spans.try_recv()
                {
                    batch.push(span);
                }
                if batch.is_empty() {
                    return;
                }
            }
            self.export(batch).await;
        }
    }

    /// Sends one batch, and counts its spans. Logs only the first of consecutive failures.
    async fn export(&mut self, batch: Vec<SpanData>) {
        let count = batch.len() as u64;
        let sent = self.exporter.export(batch).with_subscriber(self.exporter_log.clone()).await;
        let RejectedSpans { count: dropped, error } = match sent {
            Ok(()) => std::mem::take(&mut *self.rejected.lock()),
            Err(error) => RejectedSpans { count, error: error.to_string() },
        };
        let dropped = dropped.min(count);
        self.metrics.exported.increment(count - dropped);
        self.metrics.dropped.at(SpanDropped::NotExported).increment(dropped);

        let endpoint = &self.endpoint;
        if dropped > 0 && !self.is_failing {
            warn!(%endpoint, error, "cannot send spans to the collector; dropping them");
        } else if dropped == 0 && self.is_failing {
            info!(%endpoint, "the collector accepts spans again");
        }
        self.is_failing = dropped > 0;
    }
}

/// Returns the OpenTelemetry resource that describes this node in all its spans.
fn build_resource(settings: &TracingSettings, cluster: &ClusterName, node: NodeId) -> Resource {
    let attributes =
        settings.attributes.iter().map(|(key, value)| KeyValue::new(key.clone(), value.clone()));
    Resource::builder_empty()
        .with_service_name(settings.service_name.clone())
        .with_attributes([
            KeyValue::new("service.namespace", cluster.to_string()),
            KeyValue::new("service.instance.id", format!("node-{node}")),
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
        ])
        .with_attributes(attributes)
        .build()
}

/// Creates the client for the collector, with the configured protocol.
fn build_exporter(
    settings: &TracingSettings,
    roots: RootCertStore,
) -> Result<SpanExporter, SpanExportError> {
    let failed = |error: &dyn std::fmt::Display| SpanExportError(error.to_string());
    let tls = BackendTls::trusting(roots);
    let exporter = match settings.protocol {
        TraceProtocol::Grpc => {
            let endpoint = Endpoint::from(settings.endpoint.clone())
                .timeout(EXPORT_TIMEOUT)
                .tls_config_with_verifier(ClientTlsConfig::new(), tls)
                .map_err(|error| failed(&error))?;
            let headers = settings.headers.clone();
            SpanExporter::builder()
                .with_tonic()
                .with_protocol(Protocol::Grpc)
                .with_channel(endpoint.connect_lazy())
                .with_interceptor(move |mut request: tonic::Request<()>| {
                    request.metadata_mut().as_mut().extend(headers.clone());
                    Ok(request)
                })
                .with_timeout(EXPORT_TIMEOUT)
                .build()
        }
        TraceProtocol::Http => {
            let https =
                HttpsConnectorBuilder::new().with_tls_config(tls.client_config()).https_or_http();
            let authorization = None;
            let client =
                HyperClient::new(https.enable_http1().build(), EXPORT_TIMEOUT, authorization);
            SpanExporter::builder()
                .with_http()
                .with_http_client(WithHeaders(client, settings.headers.clone()))
                .with_endpoint(settings.endpoint.to_string())
                .with_protocol(Protocol::HttpBinary)
                .with_timeout(EXPORT_TIMEOUT)
                .build()
        }
    };
    exporter.map_err(|error| failed(&error))
}

#[tonic::async_trait]
impl<C: HttpClient> HttpClient for WithHeaders<C> {
    async fn send_bytes(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let WithHeaders(client, headers) = self;
        request.headers_mut().extend(headers.clone());
        client.send_bytes(request).await
    }
}

impl<S: Subscriber> Layer<S> for PartialSuccessLayer {
    fn on_event(&self, event: &Event<'_>, _: layer::Context<'_, S>) {
        if event.metadata().name().ends_with(".PartialSuccess") {
            event.record(&mut *self.0.lock());
        }
    }
}

impl Visit for RejectedSpans {
    fn record_i64(&mut self, field: &Field, value: i64) {
        if field.name() == "rejected_spans" {
            self.count = value.try_into().unwrap_or(0);
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "error_message" {
            self.error = excerpt(&format!("the collector rejects spans: {value}")).into();
        }
    }

    fn record_debug(&mut self, _: &Field, _: &dyn std::fmt::Debug) {}
}

impl std::fmt::Debug for SpanQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Queue")
    }
}

impl SpanProcessor for SpanQueue {
    fn on_start(&self, _: &mut Span, _: &Context) {}

    fn on_end(&self, span: SpanData) {
        if self.spans.try_send(span).is_err() {
            self.metrics.dropped.at(SpanDropped::QueueFull).increment(1);
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        Ok(())
    }
}
