//! Validates the targets of integrations of the types `AWS` and `AWS_PROXY`: a Lambda function, or
//! another AWS service.
//!
//! A `place` is the key path of the integration, for error messages.

use std::collections::BTreeMap;

use posthorn_api_gateway::mapping::aws_service::{ServiceUri, is_service_uri};
use posthorn_api_gateway::mapping::parameters::RequestParameters;

use crate::api::integration::{FunctionName, RawIntegration, uri_fault};
use crate::parsing::error::Fault;

/// Headers of Lambda's Invoke API that a definition may set.
const INVOKE_HEADERS: &[&str] = &[
    "x-amz-client-context",
    "x-amz-durable-execution-name",
    "x-amz-invocation-type",
    "x-amz-log-type",
    "x-amz-tenant-id",
];
/// Headers that the signature adds.
const SIGNATURE_HEADERS: &[&str] = &["authorization", "x-amz-date", "x-amz-security-token"];

impl RawIntegration {
    /// Whether the URI, as written, belongs to a service other than Lambda.
    pub(super) fn is_service(&self) -> bool {
        self.integration_uri.as_ref().is_some_and(|raw| is_service_uri(raw))
    }

    /// Parses the URI as the name of a function, after filling in the stage `variables`.
    pub(super) fn function(
        &self,
        place: &str,
        variables: &BTreeMap<String, String>,
    ) -> Result<FunctionName, Fault> {
        let uri = self.uri(place, variables)?;
        FunctionName::parse(&uri)
            .ok_or_else(|| uri_fault(place, "must be a Lambda function's name or ARN"))
    }

    /// Parses the URI of another service, and checks its `{placeholders}` against `parameters`.
    pub(super) fn service(
        &self,
        place: &str,
        variables: &BTreeMap<String, String>,
        parameters: &RequestParameters,
    ) -> Result<ServiceUri, Fault> {
        let text = self.uri(place, variables)?;
        let fault = |message: &dyn ToString| uri_fault(place, &message.to_string());
        let address = ServiceUri::parse(&text).map_err(|error| fault(&error))?;
        address.uri.check(parameters).map_err(|error| fault(&error))?;
        Ok(address)
    }

    /// Checks that `request_parameters` set only [`INVOKE_HEADERS`]. Calls of a function have no
    /// path and no query, and the node sets all other headers itself.
    pub(super) fn check_invoke_headers(&self, place: &str) -> Result<(), Fault> {
        let mut keys = self.request_parameters.keys();
        let Some(key) = keys.find(|key| !sets_header(key, INVOKE_HEADERS)) else { return Ok(()) };
        let message = format!(
            "is not valid for a Lambda function, where you can set only these headers: {}",
            INVOKE_HEADERS.join(", ")
        );
        Err(Fault::new(format!("{place}.request_parameters.{key}"), message))
    }

    /// Checks that `request_parameters` set none of the [`SIGNATURE_HEADERS`].
    pub(super) fn check_signed_headers(&self, place: &str) -> Result<(), Fault> {
        let mut keys = self.request_parameters.keys();
        let Some(key) = keys.find(|key| sets_header(key, SIGNATURE_HEADERS)) else { return Ok(()) };
        let message =
            "remove this header: the node signs the call with the credentials in section aws";
        Err(Fault::new(format!("{place}.request_parameters.{key}"), message))
    }
}

/// Whether a key of `request_parameters` sets one of these headers, which are in lower case.
fn sets_header(key: &str, headers: &[&str]) -> bool {
    let name = key.strip_prefix("integration.request.header.");
    name.is_some_and(|name| headers.contains(&&*name.to_ascii_lowercase()))
}
