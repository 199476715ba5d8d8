//! Calls the backends of routes. An [`Integration`] is one backend with its protocol: HTTP, gRPC,
//! Lambda, another AWS service, or a mock.
//!
//! * Every call of a backend counts towards its integration's concurrency limit, and has a deadline
//!   if the integration has a timeout.
//! * Every attempt passes the call's [`Gate`] directly before it is written. The gate says whether
//!   this node may still act for the client's connection. By default, it may not while it is cut
//!   off from the cluster.
//! * This crate retries the calls of webhooks, and some requests that have certainly not reached a
//!   handler. Callers retry others, where necessary.

mod authorizer;
mod aws;
mod call;
mod custom;
mod grpc;
pub mod http;
pub mod key_sets;
mod mapper;
mod mock;
pub mod network;
pub mod redaction;

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use posthorn_api_gateway::acceptance;
pub use posthorn_api_gateway::call::CallError;
use posthorn_api_gateway::call::{CallEnd, Reach};
use posthorn_api_gateway::event::proxy::Event;
use posthorn_api_gateway::mapping::service_failure;
use posthorn_api_gateway::media_type::{DATA_TYPE_HEADER, MediaType};
use posthorn_base::workload::Workload;
use posthorn_config::api::{CustomBackend, HttpAddress, IntegrationKind, IntegrationSettings};
use posthorn_config::node::aws::AwsSettings;
use posthorn_telemetry::{Called, GaugeGuard, Metrics};
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::limits::budget::Allowance;
use posthorn_types::message::content::{Content, ContentError, DataType, Metadata};
use posthorn_types::message::websocket::{Message, MessageKind};

pub use crate::authorizer::{Authorizer, AuthorizerError};
use crate::aws::AwsClient;
use crate::call::call_context::{Attempts, CallContext};
use crate::call::concurrency::ConcurrencyLimiter;
pub use crate::call::gate::Gate;
use crate::custom::CustomTarget;
use crate::grpc::GrpcBackend;
use crate::http::http_client::HttpClient;
use crate::http::{HttpTarget, cloud_event, http_client};
use crate::key_sets::KeySets;
use crate::mapper::Mapper;
use crate::network::egress::EgressPolicy;
use crate::network::socket_share::SocketShare;

/// A gRPC call that fails within this time before its deadline counts as timed out.
const GRPC_DEADLINE_MARGIN: Duration = Duration::from_millis(2);

/// The clients that all integrations of a node share.
#[derive(Clone)]
pub struct BackendClients {
    /// The rules for connections to backends.
    egress: EgressPolicy,
    http: HttpClient,
    aws: AwsClient,
    key_sets: KeySets,
}

/// One integration of one API.
pub struct Integration {
    /// Its ID in the API definition.
    pub id: Arc<str>,
    kind: IntegrationKind,
    clients: BackendClients,
    /// The connections of a gRPC integration, from its first call on. Other kinds share those of
    /// `clients`.
    grpc: OnceLock<GrpcBackend>,
    timeout: Option<Duration>,
    /// The configured limit of calls in progress.
    concurrency_max: usize,
    limiter: ConcurrencyLimiter,
    /// This integration's share of the node's sockets to backends.
    share: SocketShare,
    /// Runs the templates and the parameter mappings.
    mapper: Mapper,
    metrics: Arc<Metrics>,
}

/// The response of an integration.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct IntegrationResponse {
    pub status: u16,
    pub headers: Vec<(String, String)>,
    /// The body. Without one, the client receives nothing.
    pub body: Option<Message>,
    /// Whether a template in the API's definition has produced the body. Such a body is meant for
    /// the client even if the backend has failed.
    pub is_templated: bool,
    /// The type of the body, for clients whose subprotocol has types. If absent, text that is JSON
    /// is sent as JSON.
    pub data_type: Option<DataType>,
    /// The metadata of the reply, for clients whose subprotocol supports it.
    pub metadata: Option<Metadata>,
    /// The `statusCode` that a Lambda function has returned. Set only if it has no effect for this
    /// event.
    pub ignored_status: Option<u16>,
    /// The encoding of the backend's body, such as `gzip`. Such a body must not reach a client,
    /// because a message has no header for it.
    pub body_encoding: Option<Box<str>>,
    /// The failure that an AWS service has reported despite a status of success. It counts for
    /// operators, whereas the client gets this response as usual.
    pub reported_failure: Option<String>,
}

/// The header of a response to `$connect` that sets the connection's user.
pub const USER_HEADER: &str = "posthorn-user-id";
/// The header of a response to `$connect` that adds the connection to groups.
pub const GROUP_HEADER: &str = "posthorn-group";
/// The header of a response to `$connect` that gives the connection roles.
pub const ROLE_HEADER: &str = "posthorn-role";

impl IntegrationResponse {
    fn new(
        status: u16,
        headers: Vec<(String, String)>,
        body: Option<Message>,
    ) -> IntegrationResponse {
        IntegrationResponse { status, headers, body, ..IntegrationResponse::default() }
    }

    /// Fails if the body has an encoding. Call it before the body is used.
    pub fn require_plain_body(&self) -> Result<(), CallError> {
        http_client::require_plain_body(self.body_encoding.as_deref())
    }

    /// Fails if the status accepts a client or a join, but the body refuses it or cannot be read.
    pub fn check_acceptance(&self) -> Result<(), CallError> {
        if !(200..300).contains(&self.status) {
            return Ok(());
        }
        self.require_plain_body()?;
        match &self.body {
            Some(body) => acceptance::check_body(self.status, &body.payload),
            None => Ok(()),
        }
    }

    /// Gives the body the data type that the headers state. Fails if `Posthorn-Data-Type` is
    /// invalid, or does not fit the body.
    pub fn typed(mut self) -> Result<IntegrationResponse, CallError> {
        let header = |wanted: &str| {
            self.headers
                .iter()
                .find(|(name, _)| name.eq_ignore_ascii_case(wanted))
                .map(|(_, value)| value)
        };
        let Some(Message { payload, kind, .. }) = &self.body else { return Ok(self) };

        let stated = header(DATA_TYPE_HEADER)
            .map(|name| Content::parse_named(name.as_bytes(), payload.clone()));
        match stated {
            Some(Ok(content)) => {
                self.data_type = Some(content.data_type);
                self.body = Some(content.plain());
            }
            // The body is the JSON value `null`. It stays as it is.
            Some(Err(ContentError::Null)) => self.data_type = Some(DataType::Json),
            Some(Err(error)) => {
                return Err(CallError::BadAnswer(format!("Posthorn-Data-Type: {error}")));
            }
            // Without that header, a text body gets its type from `Content-Type`.
            None if self.data_type.is_none() && *kind == MessageKind::Text => {
                self.data_type =
                    MediaType::from_header(header("content-type")).reply_data_type(payload);
            }
            None => (),
        }
        Ok(self)
    }
}

/// The result of a call, and how far its attempts got.
pub struct CallReport {
    pub result: Result<IntegrationResponse, CallError>,
    pub reach: Reach,
}

impl BackendClients {
    pub fn new(aws: Arc<AwsSettings>, egress: EgressPolicy) -> BackendClients {
        let http = HttpClient::new(&egress);
        let aws = AwsClient::new(http.clone(), aws, &egress);
        let key_sets = KeySets::new(http.clone(), egress.clone());
        BackendClients { egress, http, aws, key_sets }
    }

    /// Returns clients that share the connections and keys of these, but use other AWS settings.
    pub fn with_aws(&self, aws: Arc<AwsSettings>) -> BackendClients {
        let BackendClients { egress, http, key_sets, .. } = self.clone();
        BackendClients { aws: AwsClient::new(http.clone(), aws, &egress), egress, http, key_sets }
    }

    /// The public keys of token issuers.
    pub fn key_sets(&self) -> &KeySets {
        &self.key_sets
    }

    pub fn aws(&self) -> &AwsSettings {
        &self.aws.settings
    }

    fn http_target<'a>(&'a self, address: &'a HttpAddress) -> HttpTarget<'a> {
        HttpTarget { client: &self.http, address }
    }
}

impl CallReport {
    /// Classifies how the call has ended.
    pub fn end(&self) -> CallEnd<'_> {
        CallEnd::new(self.reach, self.result.as_ref().map(|response| response.status))
    }

    /// Returns the label under which the metrics count this call.
    fn metrics_label(&self) -> Called {
        match self.end().status() {
            Ok(_) => Called::Answered,
            Err(CallError::Overloaded) => Called::Overloaded,
            Err(CallError::QueuedTooLong(_)) => Called::QueuedTooLong,
            Err(CallError::TimedOut(_) | CallError::NotSentInTime(_)) => Called::TimedOut,
            Err(_) => Called::Failed,
        }
    }
}

impl Integration {
    pub fn new(
        id: Arc<str>,
        settings: &IntegrationSettings,
        clients: &BackendClients,
        metrics: Arc<Metrics>,
    ) -> Integration {
        let mut kind = settings.kind.clone();
        // The node's settings may replace the endpoint of an AWS service.
        if let IntegrationKind::Custom { backend: CustomBackend::Service { address, .. }, .. } =
            &mut kind
            && let Some(endpoint) = clients.aws().endpoints.get(address.service.name)
        {
            address.uri = address.uri.clone().with_base(&endpoint.to_string());
        }
        Integration {
            id,
            kind,
            clients: clients.clone(),
            grpc: OnceLock::new(),
            timeout: settings.timeout,
            concurrency_max: settings.limits.concurrency_max,
            share: clients.egress.share(),
            mapper: Mapper { allowance: Allowance::DEFAULT, workload: Workload::default() },
            limiter: ConcurrencyLimiter::new(settings.limits, metrics.integrations.waiting.clone()),
            metrics,
        }
    }

    /// Sets the limits with which the stage's templates and mappings run.
    #[must_use]
    pub fn with_allowance(mut self, allowance: Allowance) -> Integration {
        self.mapper.allowance = allowance;
        self
    }

    /// The queue for this integration's expensive templates, and for expensive validations of its
    /// routes.
    pub fn workload(&self) -> &Workload {
        &self.mapper.workload
    }

    /// Whether the integration replies without calling a backend.
    pub fn is_mock(&self) -> bool {
        matches!(
            self.kind,
            IntegrationKind::Mock { .. }
                | IntegrationKind::Custom { backend: CustomBackend::Mock, .. }
        )
    }

    /// Whether the integration calls a *webhook*: a handler for the events of Azure Web PubSub.
    pub fn is_webhook(&self) -> bool {
        matches!(self.kind, IntegrationKind::CloudEvent { .. })
    }

    /// Whether the integration calls a Lambda function.
    pub fn is_function(&self) -> bool {
        self.kind.function().is_some()
    }

    /// Whether the integration runs a state machine of Step Functions, and waits for its end.
    pub fn runs_state_machine(&self) -> bool {
        match &self.kind {
            IntegrationKind::Custom { backend: CustomBackend::Service { address, .. }, .. } => {
                service_failure::runs_state_machine(address)
            }
            _ => false,
        }
    }

    /// How many calls can be in progress at once. With HTTP/1.1, each needs a connection.
    pub fn concurrency(&self) -> usize {
        if matches!(self.kind, IntegrationKind::Grpc { .. }) {
            return self.concurrency_max;
        }
        self.concurrency_max.min(self.share.calls_max())
    }

    /// Returns the response of a mock without templates, which needs no call. Returns `None` for
    /// all other integrations.
    pub fn answer_now(
        &self,
        info: &ConnectionInfo,
        message: Option<&Message>,
    ) -> Option<IntegrationResponse> {
        let IntegrationKind::Mock { response } = &self.kind else { return None };
        Some(mock::respond(response, info, message))
    }

    /// Sends an event to the backend within the integration's timeout, and records the call in the
    /// metrics. `is_two_way` says whether the event's route sends replies to its client.
    ///
    /// If the gate stops an attempt because the node is *paused* (it has lost contact with the
    /// cluster's leader), the call waits for the end of the pause, and then begins again.
    pub async fn call(
        &self,
        event: &Event<'_>,
        is_two_way: bool,
        gate: &Arc<dyn Gate>,
    ) -> CallReport {
        if let Some(response) = self.answer_now(event.info(), event.message()) {
            return CallReport { result: Ok(response), reach: Reach::Responded };
        }

        let started = Instant::now();
        let in_flight = GaugeGuard::new(&self.metrics.integrations.in_flight);
        let attempts = Attempts::default();
        // The loop ends with `Ok` and the call's result, or with `Err` and the timeout that has
        // passed.
        let result_or_timeout = loop {
            // Pinned, because `within` would store the future twice.
            let attempt = pin!(self.call_with_permit(event, is_two_way, gate, &attempts));
            match within(self.timeout, attempt).await {
                // The gate has stopped the attempt. Wait at the gate, and try again if it opens.
                Ok(Err(CallError::Withdrawn)) if gate.wait().await => (),
                Ok(Err(CallError::TimedOut(timeout))) | Err(timeout) => break Err(timeout),
                Ok(result) => break Ok(result),
            }
        };

        // The loop has dropped the last attempt, so nothing more can be sent. So `attempts` now
        // knows for certain whether a request may have reached the backend.
        let result = result_or_timeout.unwrap_or_else(|timeout| Err(attempts.timed_out(timeout)));
        let report = CallReport { result, reach: attempts.reach() };

        drop(in_flight);
        self.metrics.integrations.call_seconds.record(started.elapsed());
        self.metrics.integrations.calls.at(report.metrics_label()).increment(1);
        report
    }

    /// Waits for a permit of the concurrency limit, and calls the backend.
    ///
    /// The future for each kind of integration is boxed. Otherwise every call's future would be as
    /// large as the largest of them, and would be allocated and copied at that size.
    async fn call_with_permit(
        &self,
        event: &Event<'_>,
        is_two_way: bool,
        gate: &Arc<dyn Gate>,
        attempts: &Attempts,
    ) -> Result<IntegrationResponse, CallError> {
        let deadline = self.timeout.map(|timeout| (Instant::now() + timeout, timeout));
        let _permit = self.limiter.acquire().await?;
        let context = CallContext {
            trace: event.into(),
            gate: Some(&**gate),
            idempotency_key: event.hub_facts().idempotency_key,
            share: &self.share,
            attempts,
        };

        let clients = &self.clients;
        match &self.kind {
            IntegrationKind::AwsProxy { function, parameters, is_status_optional } => {
                let aws = &clients.aws;
                Box::pin(async {
                    let mapped = self.mapper.parameters(parameters, event).await?;
                    aws.call_proxy(function, &mapped, *is_status_optional, event, context).await
                })
                .await
            }
            IntegrationKind::CloudEvent { address, keys } => {
                Box::pin(cloud_event::call(clients.http_target(address), keys, event, context))
                    .await
            }
            IntegrationKind::Custom { backend, mapping } => {
                let target = CustomTarget { clients, backend, mapping, mapper: &self.mapper };
                Box::pin(custom::call(target, event, is_two_way, context)).await
            }
            IntegrationKind::Grpc { uri } => {
                let grpc = self.grpc.get_or_init(|| GrpcBackend::new(uri, &clients.egress));
                let ends_at = deadline.map(|(at, _)| at);
                let result = Box::pin(grpc.call(event, gate.clone(), ends_at, attempts)).await;

                // The server also knows the deadline, and its timer rounds it. So it may fail the
                // call just before this node's timer ends. Report that as a timeout.
                if let Some((at, timeout)) = deadline
                    && at <= Instant::now() + GRPC_DEADLINE_MARGIN
                    && matches!(
                        result,
                        Err(CallError::Interrupted(_) | CallError::FunctionError(_))
                    )
                {
                    return Err(CallError::TimedOut(timeout));
                }
                result
            }
            IntegrationKind::Http { address, parameters, format } => {
                let target = clients.http_target(address);
                Box::pin(target.call(format, parameters, &self.mapper, event, context)).await
            }
            IntegrationKind::Mock { response } => {
                Ok(mock::respond(response, event.info(), event.message()))
            }
        }
    }
}

fn not_mapped(error: impl std::fmt::Display) -> CallError {
    CallError::NotMapped(error.to_string())
}

/// Waits for at most `timeout`, or without a limit. The error is the timeout that has passed.
async fn within<T>(
    timeout: Option<Duration>,
    future: impl Future<Output = T>,
) -> Result<T, Duration> {
    match timeout {
        Some(timeout) => tokio::time::timeout(timeout, future).await.map_err(|_| timeout),
        None => Ok(future.await),
    }
}
