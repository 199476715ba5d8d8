//! Calls AWS APIs or compatible servers. Requests are signed with SigV4 if there are credentials,
//! which come from the node's settings or from its IAM role.

pub(crate) mod aws_role;
pub(crate) mod lambda;

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Method, Request, Uri};
use posthorn_api_gateway::mapping::aws_service::{ServiceUri, is_host_of_aws};
use posthorn_api_gateway::mapping::parameters::MappedParameters;
use posthorn_auth::sigv4::{self, DayKeys, Scope};
use posthorn_base::clock::epoch_ms;
use posthorn_config::node::aws::{AwsSettings, Credentials};

use crate::aws::aws_role::RoleCredentials;
use crate::call::call_context::CallContext;
use crate::call::call_trace::{X_RAY, end_http};
use crate::http::http_client::{BufferedResponse, HttpClient, USER_AGENT, with_defaults};
use crate::network::egress::EgressPolicy;
use crate::{CallError, not_mapped};

/// An HTTP client that signs requests for AWS.
#[derive(Clone)]
pub struct AwsClient {
    http: HttpClient,
    role: Arc<RoleCredentials>,
    /// A cache of the signing keys, which SigV4 derives for each day.
    day_keys: Arc<DayKeys>,
    pub(super) settings: Arc<AwsSettings>,
}

/// A request to an AWS API.
pub(super) struct AwsRequest<'a> {
    /// The region and the service that the signature names.
    pub scope: Scope<'a>,
    pub method: &'a Method,
    pub uri: Uri,
    /// The headers, without `host`. All are signed except [`X_RAY`], which the call's own trace
    /// replaces.
    pub headers: Vec<(&'a str, &'a str)>,
    pub body: Bytes,
    /// The context of the integration call that makes this request, such as its trace.
    pub caller: CallContext<'a>,
}

impl AwsClient {
    pub(super) fn new(
        http: HttpClient,
        settings: Arc<AwsSettings>,
        egress: &EgressPolicy,
    ) -> AwsClient {
        let role = Arc::new(RoleCredentials::new(settings.region.clone(), egress));
        AwsClient { http, role, day_keys: Arc::default(), settings }
    }

    /// Signs a request if there are credentials, and sends it.
    pub(super) async fn send(
        &self,
        request: AwsRequest<'_>,
    ) -> Result<BufferedResponse, CallError> {
        let caller = request.caller;
        let configured = self.settings.credentials.as_ref().map(Credentials::as_signer);
        // Look for the role's credentials only if the environment names a role, or the request goes
        // to AWS. Local emulators need no credentials, and looking for some takes seconds.
        let needs_role = configured.is_none()
            && (self.settings.names_role || request.uri.host().is_some_and(is_host_of_aws));
        let from_role = if needs_role { self.role.credentials().await } else { None };
        let from_role = from_role.as_ref().map(|credentials| sigv4::Credentials {
            access_key_id: credentials.access_key_id(),
            secret_access_key: credentials.secret_access_key(),
            session_token: credentials.session_token(),
        });
        let signed = self.build_request(request, configured.or(from_role).as_ref());
        let mut request = signed.map_err(|error| CallError::Unreachable(error.to_string()))?;

        let is_for_aws = true;
        let span = caller.trace.begin_http(&mut request, is_for_aws);
        let result = self.http.call(request, caller).await;
        end_http(span, result.as_ref().map(|response| response.status));
        result
    }

    /// Builds the HTTP request, with a signature if there are credentials.
    fn build_request(
        &self,
        request: AwsRequest<'_>,
        credentials: Option<&sigv4::Credentials<'_>>,
    ) -> hyper::http::Result<Request<Full<Bytes>>> {
        let AwsRequest { scope, method, uri, headers, body, caller: _ } = request;
        let host = uri.authority().map_or("", |authority| authority.as_str());
        let headers = headers.iter().map(|(name, value)| (*name, value.as_bytes()));
        let (unsigned, mut headers): (Vec<_>, Vec<_>) =
            headers.partition(|(name, _)| name.eq_ignore_ascii_case(X_RAY));
        headers.push(("host", host.as_bytes()));

        let mut signature = Vec::new();
        if let Some(credentials) = credentials {
            let to_sign = sigv4::Request {
                method: method.as_str(),
                path: uri.path(),
                query: uri.query().unwrap_or_default(),
                headers: &headers,
                body: &body,
            };
            signature = sigv4::sign(&self.day_keys, &to_sign, credentials, &scope, epoch_ms());
        }

        let mut request = Request::builder().method(method).uri(&uri);
        if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("user-agent")) {
            request = request.header("user-agent", USER_AGENT);
        }
        for (name, value) in headers.into_iter().chain(unsigned) {
            request = request.header(name, value);
        }
        for (name, value) in signature {
            request = request.header(name, value);
        }
        request.body(Full::new(body))
    }

    /// Calls a service other than Lambda, such as SQS or DynamoDB, with the output of a template.
    pub(super) async fn call_service(
        &self,
        method: &Method,
        address: &ServiceUri,
        payload: Bytes,
        mapped: &MappedParameters,
        caller: CallContext<'_>,
    ) -> Result<BufferedResponse, CallError> {
        let ServiceUri { service, region, uri, headers } = address;
        // No part of the client's own query is passed on to the service.
        let passed_on_query = "";
        let uri = uri.fill(&mapped.path, passed_on_query, &mapped.query).map_err(not_mapped)?;
        let headers = headers.iter().map(|(name, value)| (*name, &**value));
        let request = AwsRequest {
            scope: Scope { region, service: service.name },
            method,
            uri: uri.parse::<Uri>().map_err(not_mapped)?,
            headers: with_defaults(headers, &mapped.headers),
            body: payload,
            caller,
        };
        self.send(request).await
    }
}
