//! Metrics by API, stage and route. They include API Gateway's CloudWatch metrics `ConnectCount`,
//! `MessageCount`, `IntegrationError`, `ClientError`, `ExecutionError` and `IntegrationLatency`.
//!
//! A *stage* is one instance of an API, such as `chat/prod`. A *route* passes one kind of message
//! to an *integration* (a backend). In the other direction, a backend sends a *post* to one
//! connection, or a *publish* to many.
//!
//! Label values are names from the configuration, so their number is limited. Series without a
//! route have an empty `route` label, which Prometheus treats as absent.
//!
//! The node cannot read its Prometheus series. So many handles also add to a route's *totals*,
//! which it can read (see `route_totals`).

use std::sync::{Arc, LazyLock};

use metrics::{Counter, Gauge, Histogram, SharedString};
use posthorn_api_gateway::outcome::handshake::HandshakeEnd;
use posthorn_base::clock::epoch_ms;
use posthorn_types::message::outcome::{DeliverError, Reached};

use crate::metrics::callers::{CALLS_REJECTED, RejectionCause};
use crate::metrics::clients::{ClientCounters, ClientOutcome, Newcomer};
use crate::metrics::floods::{BATCH, FloodMeter};
use crate::metrics::interval_counts::SharedCounts;
use crate::metrics::outcomes::{self, OutcomeCounters};
use crate::metrics::publishes::Published;
use crate::metrics::route_totals::{SharedTotals, TotalsField};
use crate::registry::metric_registry::{ByLabel, Label, Registry, Values, label};
use crate::registry::series_owner::SeriesOwner;
use crate::registry::striped_counter::StripedCounter;

const CONNECTS: &str = "posthorn_api_connects_total";
const WARNINGS: &str = "posthorn_api_warnings_total";
const MESSAGES: &str = "posthorn_api_messages_total";
const INTEGRATION_ERRORS: &str = "posthorn_api_integration_errors_total";
const CLIENT_ERRORS: &str = "posthorn_api_client_errors_total";
const EXECUTION_ERRORS: &str = "posthorn_api_execution_errors_total";
const INTEGRATION_LATENCY: &str = "posthorn_api_integration_latency_seconds";
const INTEGRATION_CALLS: &str = "posthorn_api_integration_calls_total";
const CONNECTIONS: &str = "posthorn_api_client_connections";
const SERVED: &str = "posthorn_api_stage_served";
const HANDSHAKES: &str = "posthorn_api_handshakes_total";
const CLIENTS: &str = "posthorn_api_clients_total";
const POSTS: &str = "posthorn_api_posts_total";
const PUBLISHES: &str = "posthorn_api_publishes_total";
const FLOOD_MESSAGES: &str = "posthorn_api_flood_messages_total";
const HOT_GROUP_PUBLISHES: &str = "posthorn_api_hot_group_publishes_total";

/// The series of one stage that belong to none of its routes.
#[derive(Clone)]
pub struct StageMetrics {
    /// The labels `api` and `stage`.
    labels: Labels,
    /// Keeps the series alive if the stage was deployed at runtime, and so can be removed again
    /// (see [`StageMetrics::keeping`]).
    owner: Option<SeriesOwner>,
    pub connects: Counter,
    pub warnings: Counter,
    pub connections: Gauge,
    /// 1 while the node serves the stage, and otherwise 0.
    pub is_served: Gauge,
    handshakes: ByLabel<HandshakeOutcome, Counter>,
    /// Has no series, and only adds to the totals of `$connect`.
    early_rejections: Counter,
    pub outcomes: OutcomeCounters,
    /// A part of `outcomes`, which counts in it.
    pub clients: ClientCounters,
    pub calls_rejected: ByLabel<RejectionCause, Counter>,
    posts: ByLabel<Queued, StripedCounter>,
    publishes: ByLabel<Published, Counter>,
    flood_messages: Counter,
    hot_group_publishes: Counter,
    /// The series for messages without a route, and for messages that backends post.
    pub unrouted: RouteMetrics,
}

/// The series of a route, which are registered when any of them is first used.
pub type LazyRouteMetrics = LazyLock<RouteMetrics, Box<dyn FnOnce() -> RouteMetrics + Send>>;

/// The series of one route of one stage.
#[derive(Clone)]
pub struct RouteMetrics {
    pub messages_received: StripedCounter,
    /// Counts replies, error frames and posts.
    pub messages_sent: StripedCounter,
    pub integration_errors: Counter,
    pub client_errors: Counter,
    pub execution_errors: Counter,
    /// Counts the responses of a Lambda function that have a status of 500 or above, which the
    /// route ignores. It only adds to the route's totals, and has no series.
    pub ignored_errors: Counter,
    pub integration_latency: Histogram,
    pub integration_calls: ByLabel<CallResult, Counter>,
}

label! {
    /// How the handshake of a new client has ended.
    HandshakeOutcome {
        Accepted => "accepted",
        NoCredentials => "no_credentials",
        InvalidCredentials => "invalid_credentials",
        Expired => "expired",
        Revoked => "revoked",
        Blocked => "blocked",
        Origin => "origin",
        Parameters => "parameters",
        Throttled => "throttled",
        StageFull => "stage_full",
        AuthorizerFailed => "authorizer_failed",
        BackendRejected => "backend_rejected",
        BackendFailed => "backend_failed",
        Unavailable => "unavailable",
    }
}

label! {
    /// How a backend has responded to a call.
    CallResult {
        Ok => "ok",
        ClientError => "status_4xx",
        ServerError => "status_5xx",
        Failed => "failed",
    }
}

label! {
    /// Whether a connection has taken a post.
    Queued {
        Ok => "ok",
        Rejected => "rejected",
    }
}

/// The names and values of the labels `api` and `stage`.
type Labels = [(SharedString, SharedString); 2];
/// The name of a label, and its possible values.
type LabelValues = (&'static str, Values);

/// Describes the series. Call this once, before any handle is created.
pub(crate) fn describe(registry: &mut Registry) {
    let stage_labels = vec![
        ("api", Values::Configured("IDs of APIs")),
        ("stage", Values::Configured("names of stages")),
    ];
    let mut route_labels = stage_labels.clone();
    route_labels.push(("route", Values::Configured("route keys; empty if there is no route")));
    let mut direction_labels = route_labels.clone();
    direction_labels.push(("direction", Values::Closed(vec!["received", "sent"])));

    describe_outcomes(registry, &stage_labels, &route_labels);
    for (name, labels, help) in [
        (
            FLOOD_MESSAGES,
            stage_labels.clone(),
            "Messages from connections that send more than 100 a second, counted in increments of 500. \
             `posthorn top connections` names them.",
        ),
        (
            HOT_GROUP_PUBLISHES,
            stage_labels.clone(),
            "Publishes to groups that get more than 100 a second through this node, counted in \
             increments of 500. `posthorn top groups` names them.",
        ),
        (CONNECTS, stage_labels.clone(), "Handshakes that reached $connect, by API and stage."),
        (
            WARNINGS,
            stage_labels,
            "Warnings about client requests and backend responses that succeeded despite a mistake, by \
             API and stage. `posthorn failures` shows them.",
        ),
        (
            MESSAGES,
            direction_labels,
            "Messages from and to clients, by API, stage, route and direction. Posts have no \
             route.",
        ),
        (
            INTEGRATION_ERRORS,
            route_labels.clone(),
            "Integration responses with a status of 400 or above, by route.",
        ),
        (
            CLIENT_ERRORS,
            route_labels.clone(),
            "Handshakes and messages rejected with a 4xx status before an integration was \
             called.",
        ),
        (
            EXECUTION_ERRORS,
            route_labels.clone(),
            "Integration calls that failed or got no response, by route.",
        ),
    ] {
        registry.describe_counters(name, labels, help);
    }
    registry.describe_seconds(
        INTEGRATION_LATENCY,
        route_labels,
        "Time from calling an integration to its response, by route. Excludes mock integrations.",
    );
}

/// Describes the series of connections and outcomes. `stage` and `route` are the labels that
/// identify a stage and a route.
fn describe_outcomes(registry: &mut Registry, stage: &[LabelValues], route: &[LabelValues]) {
    let with_label = |labels: &[LabelValues], last: LabelValues| [labels, &[last]].concat();
    registry.describe_gauges(
        CONNECTIONS,
        stage.to_vec(),
        "Connections of clients that are open at this node, by API and stage.",
    );
    registry.describe_gauges(
        SERVED,
        stage.to_vec(),
        "1 if this node serves the stage. 0 or absent if the stage was removed, or is being removed.",
    );
    registry.describe_counters(
        HANDSHAKES,
        with_label(stage, ("outcome", Values::from_label::<HandshakeOutcome>())),
        "Handshakes of new clients, by outcome. `backend_rejected`: `$connect` responded with a status \
         below 500. Excludes those that the node rejects before it looks at their stage.",
    );
    outcomes::describe(registry, stage);
    let requests = with_label(stage, ("request", Values::Closed(vec!["handshake", "message"])));
    registry.describe_counters(
        CLIENTS,
        with_label(&requests, ("outcome", Values::from_label::<ClientOutcome>())),
        "Clients by the outcome of their requests. A node counts a client at most once a minute for \
         each outcome. `rejected`: a refusal that is normal in small numbers, such as for an expired or \
         missing token, an authorizer's denial, or most 4xx statuses of a backend. `failed`: any other error, or a \
         function's `statusCode` of 500 or above. For unsuccessful handshakes, a client is an address \
         and a `User-Agent`.",
    );
    registry.describe_counters(
        INTEGRATION_CALLS,
        with_label(route, ("outcome", Values::from_label::<CallResult>())),
        "Integration calls, by route and outcome. `failed`: there was no usable response.",
    );
    registry.describe_counters(
        POSTS,
        with_label(stage, ("outcome", Values::from_label::<Queued>())),
        "Posts that reached a connection of this node, from any node. `rejected`: the connection \
         did not take the message, usually because its client reads too slowly.",
    );
    registry.describe_counters(
        PUBLISHES,
        with_label(stage, ("outcome", Values::from_label::<Published>())),
        "Like `posthorn_publishes_total`, for the stages that exist.",
    );
    registry.describe_counters(
        CALLS_REJECTED,
        with_label(stage, ("cause", Values::from_label::<RejectionCause>())),
        "Calls of backends that were rejected for their credentials, permissions or address, or \
         for a body that the node cannot read. Posts and publishes with such a body count among \
         their own outcomes instead. `api` and `stage` are empty unless the node knows the stage.",
    );
}

impl StageMetrics {
    /// Creates the series of a stage. Some of them also add to the totals that the node itself can
    /// read (see `route_totals`).
    pub fn new(api: &str, stage: &str) -> StageMetrics {
        let labels: Labels = [
            ("api".into(), SharedString::from(api.to_owned())),
            ("stage".into(), SharedString::from(stage.to_owned())),
        ];

        // Handshakes count in the totals of the route `$connect`.
        let connect_totals = SharedTotals::for_route([api, stage, "$connect"]);
        let handshakes = ByLabel::new(|outcome| {
            let series =
                metrics::counter!(HANDSHAKES, &extend_labels(&labels, &[("outcome", outcome)])[..]);
            if outcome == "accepted" {
                connect_totals.counter(series, |totals| &totals.accepted_handshakes)
            } else {
                connect_totals.counter(series, |totals| &totals.rejected_handshakes)
            }
        });
        let connects = metrics::counter!(CONNECTS, &labels[..]);

        // The empty route key stands for the stage itself.
        let stage_totals = SharedTotals::for_route([api, stage, ""]);
        let delivery_counter = |name: &'static str, outcome: &str| {
            let series =
                metrics::counter!(name, &extend_labels(&labels, &[("outcome", outcome)])[..]);
            if outcome == "ok" {
                stage_totals.counter(series, |totals| &totals.deliveries)
            } else {
                series
            }
        };

        let clients = ClientCounters::new(
            [api, stage],
            client_counters(&labels, "handshake", &stage_totals),
            client_counters(&labels, "message", &stage_totals),
        );

        StageMetrics {
            connects: connect_totals.counter(connects, |totals| &totals.received),
            warnings: metrics::counter!(WARNINGS, &labels[..]),
            connections: stage_totals.gauge(metrics::gauge!(CONNECTIONS, &labels[..])),
            is_served: metrics::gauge!(SERVED, &labels[..]),
            handshakes,
            early_rejections: connect_totals
                .counter(Counter::noop(), |totals| &totals.rejected_handshakes),
            outcomes: OutcomeCounters::new([api, stage], clients.clone()),
            clients,
            calls_rejected: counters_by_label(CALLS_REJECTED, &labels, "cause"),
            posts: ByLabel::new(|outcome| StripedCounter::new(delivery_counter(POSTS, outcome))),
            publishes: ByLabel::new(|outcome| delivery_counter(PUBLISHES, outcome)),
            flood_messages: metrics::counter!(FLOOD_MESSAGES, &labels[..]),
            hot_group_publishes: metrics::counter!(HOT_GROUP_PUBLISHES, &labels[..]),
            unrouted: RouteMetrics::new(&labels, ""),
            labels,
            owner: None,
        }
    }

    /// Makes these metrics hold `owner`. The series then stay for as long as a connection counts in
    /// them, even after their stage was removed.
    #[must_use]
    pub fn keeping(mut self, owner: &SeriesOwner) -> StageMetrics {
        self.owner.replace(owner.clone());
        self
    }

    /// Returns the series of the route with this key. They are registered on first use, and then
    /// last as long as `owner`.
    pub fn route(&self, key: &str, owner: SeriesOwner) -> LazyRouteMetrics {
        let labels = self.labels.clone();
        let key = key.to_owned();
        let [(_, api), (_, stage)] = &labels;
        // Hold the route's totals until the series are registered. Otherwise the counts from before
        // a reload would be forgotten if no request came soon.
        let totals = SharedTotals::for_route([api, stage, &key]);
        LazyLock::new(Box::new(move || {
            let metrics = owner.register(|| RouteMetrics::new(&labels, &key));
            drop(totals);
            metrics
        }))
    }

    /// Counts the outcome of a new client's handshake.
    pub fn on_handshake(&self, client: Newcomer<'_>, outcome: HandshakeOutcome) {
        self.handshakes.at(outcome).increment(1);
        self.outcomes.on_handshake(client, outcome.into());
    }

    /// Counts a handshake that was rejected before the stage could check its client. It has no
    /// [`HandshakeOutcome`], but operators see it among the failed requests of `$connect`.
    pub fn on_early_rejection(&self, client: Newcomer<'_>, end: HandshakeEnd) {
        self.early_rejections.increment(1);
        self.outcomes.on_handshake(client, end);
    }

    /// Counts a handshake whose `$connect` has responded with a status below 500, and so rejected
    /// the client.
    pub fn on_backend_rejected(&self, client: Newcomer<'_>, status: u16) {
        self.handshakes.at(HandshakeOutcome::BackendRejected).increment(1);
        self.outcomes.on_handshake(client, HandshakeEnd::BackendRejected(status));
    }

    /// Counts a handshake that an authorizer's function has denied. Its reason is unknown, and may
    /// be an expired token.
    pub fn on_denied(&self, client: Newcomer<'_>) {
        self.handshakes.at(HandshakeOutcome::InvalidCredentials).increment(1);
        self.outcomes.on_handshake(client, HandshakeEnd::Denied);
    }

    /// Checks whether a client sends more than 100 messages a second (a *flood*). The messages of a
    /// flood are counted in batches of `BATCH`. `meter` belongs to the client's connection.
    pub fn on_message(&self, meter: &mut FloodMeter) {
        if meter.on_message(epoch_ms) {
            self.flood_messages.increment(BATCH.into());
        }
    }

    /// Counts a post that has reached a connection of this node.
    pub fn on_posted<T>(&self, outcome: &Result<T, DeliverError>) {
        let outcome = if outcome.is_ok() { Queued::Ok } else { Queued::Rejected };
        self.posts.at(outcome).increment(1);
    }

    /// Counts a publish by its result, summed over all nodes.
    pub fn on_published(&self, total: &Result<Reached, DeliverError>) {
        self.publishes.at(total.into()).increment(1);
    }

    /// Counts one batch of publishes to a group that gets more than 100 a second.
    pub fn on_hot_group(&self) {
        self.hot_group_publishes.increment(BATCH.into());
    }
}

impl From<HandshakeOutcome> for HandshakeEnd {
    fn from(label: HandshakeOutcome) -> HandshakeEnd {
        match label {
            HandshakeOutcome::Accepted => HandshakeEnd::Accepted,
            HandshakeOutcome::NoCredentials => HandshakeEnd::NoCredentials,
            HandshakeOutcome::InvalidCredentials => HandshakeEnd::InvalidCredentials,
            HandshakeOutcome::Expired => HandshakeEnd::ExpiredCredentials,
            HandshakeOutcome::Revoked | HandshakeOutcome::Blocked => HandshakeEnd::Banned,
            HandshakeOutcome::Origin => HandshakeEnd::WrongOrigin,
            HandshakeOutcome::Parameters => HandshakeEnd::InvalidParameter,
            HandshakeOutcome::Throttled => HandshakeEnd::Throttled,
            HandshakeOutcome::StageFull => HandshakeEnd::StageFull,
            HandshakeOutcome::AuthorizerFailed => HandshakeEnd::AuthorizerFailed,
            // The label lacks the backend's status, so assume the usual one.
            HandshakeOutcome::BackendRejected => HandshakeEnd::BackendRejected(403),
            HandshakeOutcome::BackendFailed => HandshakeEnd::BackendFailed,
            HandshakeOutcome::Unavailable => HandshakeEnd::NodeUnavailable,
        }
    }
}

impl RouteMetrics {
    /// Creates the series of a route. `route` is empty for messages without one.
    fn new(labels: &Labels, route: &str) -> RouteMetrics {
        let with_route = extend_labels(labels, &[("route", route)]);
        let received_labels = extend_labels(labels, &[("route", route), ("direction", "received")]);
        let sent_labels = extend_labels(labels, &[("route", route), ("direction", "sent")]);

        let [(_, api), (_, stage)] = labels;
        let totals = SharedTotals::for_route([api, stage, route]);
        let received = totals
            .counter(metrics::counter!(MESSAGES, &received_labels[..]), |totals| &totals.received);
        let sent =
            totals.counter(metrics::counter!(MESSAGES, &sent_labels[..]), |totals| &totals.sent);
        let errors = |name: &'static str| {
            totals.counter(metrics::counter!(name, &with_route[..]), |totals| &totals.failures)
        };
        let latency = metrics::histogram!(INTEGRATION_LATENCY, &with_route[..]);
        let latency = SharedCounts::for_stage([api, stage]).call_durations(latency);
        RouteMetrics {
            messages_received: StripedCounter::new(received),
            messages_sent: StripedCounter::new(sent),
            integration_errors: errors(INTEGRATION_ERRORS),
            client_errors: errors(CLIENT_ERRORS),
            execution_errors: errors(EXECUTION_ERRORS),
            ignored_errors: totals.counter(Counter::noop(), |totals| &totals.failures),
            integration_latency: totals.latency(latency),
            integration_calls: counters_by_label(INTEGRATION_CALLS, &with_route, "outcome"),
        }
    }
}

/// Creates the counters of clients by outcome, for one kind of `request`: `handshake` or `message`.
fn client_counters(
    labels: &Labels,
    request: &str,
    totals: &Arc<SharedTotals>,
) -> ByLabel<ClientOutcome, Counter> {
    ByLabel::new(|outcome| {
        let field: TotalsField = match (request, outcome) {
            ("handshake", "served") => |totals| &totals.handshake_clients.served,
            ("handshake", "rejected") => |totals| &totals.handshake_clients.rejected,
            ("handshake", _) => |totals| &totals.handshake_clients.failed,
            (_, "served") => |totals| &totals.message_clients.served,
            (_, "rejected") => |totals| &totals.message_clients.rejected,
            (_, _) => |totals| &totals.message_clients.failed,
        };
        let labels = extend_labels(labels, &[("request", request), ("outcome", outcome)]);
        totals.counter(metrics::counter!(CLIENTS, &labels[..]), field)
    })
}

/// Creates one counter for each value of a further label.
fn counters_by_label<L: Label>(
    name: &'static str,
    labels: &[(SharedString, SharedString)],
    label: &'static str,
) -> ByLabel<L, Counter> {
    ByLabel::new(|value| metrics::counter!(name, &extend_labels(labels, &[(label, value)])[..]))
}

/// Returns `labels`, followed by `more`.
fn extend_labels(
    labels: &[(SharedString, SharedString)],
    more: &[(&'static str, &str)],
) -> Vec<(SharedString, SharedString)> {
    let more = more
        .iter()
        .map(|(name, value)| (SharedString::from(*name), SharedString::from((*value).to_owned())));
    labels.iter().cloned().chain(more).collect()
}
