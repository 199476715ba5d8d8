//! The section `aws`: access to Lambda and other AWS services, and the account and region in this
//! cluster's ARNs.
//!
//! Settings that the file lacks are read from the same environment variables as AWS's own tools
//! use.
//!
//! Calls are signed with a configured access key, or else with the credentials of the node's IAM
//! *role*.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hyper::Uri;
use posthorn_api_gateway::mapping::aws_service::SERVICES;
use posthorn_auth::sigv4;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api;
use crate::api::{
    Api, Authorization, AuthorizerTarget, CustomBackend, FunctionName, IntegrationKind,
};
use crate::output::schema::Secret;
use crate::parsing::blanks::Blank;
use crate::parsing::error::Fault;
use crate::parsing::source;

/// Settings for AWS. Missing ones are read from the environment variables that AWS's own tools use:
/// `AWS_REGION` or `AWS_DEFAULT_REGION`, `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`,
/// `AWS_SESSION_TOKEN`. `AWS_ENDPOINT_URL` sets another endpoint for all services. These variables
/// set it for one service: `AWS_ENDPOINT_URL_SQS`, `_SNS`, `_DYNAMODB`, `_SFN` (Step Functions),
/// `_EVENTBRIDGE`, `_KINESIS`, `_FIREHOSE`, `_LAMBDA`. Without an access key, the node uses [its
/// role](moving-from-aws.md#roles).
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct RawAws {
    /// Region of the functions that have no ARN. It is also used in the APIs' ARNs and host names.
    #[schemars(extend("default" = "us-east-1"))]
    region: Option<String>,
    /// Account ID of the APIs, twelve digits. It is used in the ARNs that authorizers receive and
    /// policies contain.
    #[schemars(extend("default" = "000000000000"))]
    account_id: Option<String>,
    /// Endpoint of an emulator for all services: an `http` or `https` URL. It replaces
    /// `AWS_ENDPOINT_URL` and the variables for single services, but not `lambda_endpoint`.
    #[schemars(extend("x-secret" = Secret::Address))]
    #[schemars(extend("x-blank" = Blank::Unsafe("calls would go to AWS")))]
    endpoint: Option<String>,
    /// Endpoint of Lambda's Invoke API, if it is not AWS: an `http` or `https` URL.
    #[schemars(extend("x-secret" = Secret::Address))]
    lambda_endpoint: Option<String>,
    /// Call functions by name only, without region, account, version and alias. Local emulators of
    /// Lambda, such as serverless-offline, require this.
    lambda_names_only: bool,
    /// Access key for signing calls of functions and services. Calls are signed only if its secret
    /// is set, too.
    access_key_id: Option<String>,
    /// A file that contains only the secret access key, relative to the configuration.
    secret_access_key_file: Option<PathBuf>,
}

/// The validated section `aws`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AwsSettings {
    pub region: Arc<str>,
    /// Whether a setting or a variable has chosen `region`. Otherwise it is the default.
    is_region_set: bool,
    pub account_id: Arc<str>,
    /// Where to call functions. `None` means AWS's endpoint in the region of each function.
    pub lambda_endpoint: Option<Uri>,
    /// Whether functions are called by their bare name, as emulators need.
    pub lambda_names_only: bool,
    /// Endpoints of services that are not called at AWS, by the service's name.
    pub endpoints: BTreeMap<&'static str, Uri>,
    /// The configured access key. Without one, calls are signed with the credentials of the node's
    /// role, if it has one.
    pub credentials: Option<Credentials>,
    /// Whether one of the `ROLE_VARIABLES` is set. A node without an access key then uses its role
    /// even for calls to an emulator.
    pub names_role: bool,
}

/// The environment variables that say where the credentials of a role are.
const ROLE_VARIABLES: &[&str] = &[
    "AWS_CONFIG_FILE",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_EC2_METADATA_SERVICE_ENDPOINT",
    "AWS_PROFILE",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
];

/// An access key for signing calls. Its `Debug` output omits the secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    access_key_id: String,
    secret_access_key: String,
    session_token: Option<String>,
}

impl Credentials {
    pub fn as_signer(&self) -> sigv4::Credentials<'_> {
        sigv4::Credentials {
            access_key_id: &self.access_key_id,
            secret_access_key: &self.secret_access_key,
            session_token: self.session_token.as_deref(),
        }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("access_key_id", &self.access_key_id)
            .finish_non_exhaustive()
    }
}

impl RawAws {
    /// Validates the section, and completes it from `environment`. Paths are relative to `folder`.
    pub(crate) fn validate(
        self,
        folder: &Path,
        environment: &[(String, String)],
    ) -> Result<AwsSettings, Fault> {
        let variable = |name: &str| variable(environment, name);
        let region = self.region.clone().or_else(|| variable("AWS_REGION"));
        let region = region.or_else(|| variable("AWS_DEFAULT_REGION"));
        let is_region_set = region.is_some();
        let region = region.unwrap_or_else(|| "us-east-1".to_owned());
        if region.is_empty()
            || !region.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        {
            let message = format!("invalid region `{region}`: use a name such as eu-west-1");
            return Err(Fault::new("aws.region", message));
        }

        let account_id = self.account_id.clone().unwrap_or_else(|| "0".repeat(12));
        if account_id.len() != 12 || !account_id.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(Fault::new("aws.account_id", "must be twelve digits, in quotation marks"));
        }

        let emulator = self.endpoint.as_deref().map(api::http_uri).transpose();
        let emulator = emulator.map_err(|message| Fault::new("aws.endpoint", message))?;
        // The setting `endpoint` takes precedence over the environment's variables.
        let endpoint_for = |sdk_id| match &emulator {
            Some(emulator) => Ok(Some(emulator.clone())),
            None => endpoint_from_environment(sdk_id, environment),
        };
        let default_lambda_endpoint = endpoint_for("LAMBDA")?;
        let lambda_endpoint = match &self.lambda_endpoint {
            Some(url) => {
                Some(api::http_uri(url).map_err(|rule| Fault::new("aws.lambda_endpoint", rule))?)
            }
            None => default_lambda_endpoint,
        };

        let mut endpoints = BTreeMap::new();
        for service in SERVICES {
            if let Some(endpoint) = endpoint_for(service.sdk_id)? {
                endpoints.insert(service.name, endpoint);
            }
        }

        let credentials = self.credentials(folder, environment)?;
        Ok(AwsSettings {
            region: region.into(),
            is_region_set,
            account_id: account_id.into(),
            lambda_endpoint,
            lambda_names_only: self.lambda_names_only,
            endpoints,
            credentials,
            names_role: ROLE_VARIABLES.iter().any(|name| variable(name).is_some()),
        })
    }

    /// Reads the access key from the settings or the environment. Returns `None` if there is none.
    fn credentials(
        &self,
        folder: &Path,
        environment: &[(String, String)],
    ) -> Result<Option<Credentials>, Fault> {
        let variable = |name: &str| variable(environment, name);
        let secret = match &self.secret_access_key_file {
            Some(file) => {
                let file = folder.join(file);
                let secret = source::text_of(&file).map_err(|error| {
                    Fault::new("aws.secret_access_key_file", format!("{}: {error}", file.display()))
                })?;
                Some(secret.trim().to_owned())
            }
            None => variable("AWS_SECRET_ACCESS_KEY"),
        };
        let access_key_id = self.access_key_id.clone().or_else(|| variable("AWS_ACCESS_KEY_ID"));

        match (access_key_id, secret) {
            (Some(access_key_id), Some(secret_access_key)) => Ok(Some(Credentials {
                access_key_id,
                secret_access_key,
                session_token: variable("AWS_SESSION_TOKEN"),
            })),
            (None, None) => Ok(None),
            (Some(_), None) => {
                let message = "needs a secret access key: set aws.secret_access_key_file or AWS_SECRET_ACCESS_KEY";
                Err(Fault::new("aws.access_key_id", message))
            }
            (None, Some(_)) => {
                let message = "needs an access key ID: set aws.access_key_id or AWS_ACCESS_KEY_ID";
                Err(Fault::new("aws.secret_access_key_file", message))
            }
        }
    }
}

impl AwsSettings {
    /// Whether the API calls a function or a service at AWS itself, and not at an emulator.
    pub fn reaches_aws(&self, api: &Api) -> bool {
        let mut integrations = api.stages.values().flat_map(|stage| stage.integrations.values());
        let calls_service = integrations.any(|integration| match &integration.kind {
            IntegrationKind::Custom { backend: CustomBackend::Service { address, .. }, .. } => {
                !self.endpoints.contains_key(address.service.name)
            }
            _ => false,
        });
        calls_service || (self.lambda_endpoint.is_none() && !functions_of(api).is_empty())
    }

    /// Returns a warning if a function would be called in the default region, because no region is
    /// set. The region does not matter to an emulator.
    pub(crate) fn default_region_warning(&self, apis: &[Arc<Api>]) -> Option<Fault> {
        // An endpoint that is called with a role's credentials does not count as an emulator.
        let is_emulated = self.lambda_endpoint.is_some() && !self.names_role;
        if self.is_region_set || is_emulated {
            return None;
        }
        let function = apis
            .iter()
            .flat_map(|api| functions_of(api))
            .find(|function| function.region().is_none())?;
        let message = format!(
            "is not set, so the function `{}` is called in us-east-1: set it, or AWS_REGION. Nodes do not use the region of a \
             profile or of their machine",
            function.as_str()
        );
        Some(Fault::new("aws.region", message))
    }
}

/// Returns the Lambda functions that an API's integrations and authorizers call.
fn functions_of(api: &Api) -> Vec<&FunctionName> {
    let mut functions = Vec::new();
    for stage in api.stages.values() {
        functions.extend(
            stage.integrations.values().filter_map(|integration| integration.kind.function()),
        );
        let alternatives = match &stage.authorization {
            Authorization::Any(alternatives) => alternatives.as_slice(),
            authorization => std::slice::from_ref(authorization),
        };
        for authorization in alternatives {
            if let Authorization::Custom(authorizer) = authorization
                && let AuthorizerTarget::Lambda(function) = &authorizer.target
            {
                functions.push(function);
            }
        }
    }
    functions
}

/// Returns the endpoint of a service, if the environment sets one. `sdk_id` is the service's name
/// in the variable.
fn endpoint_from_environment(
    sdk_id: &str,
    environment: &[(String, String)],
) -> Result<Option<Uri>, Fault> {
    let names = [format!("AWS_ENDPOINT_URL_{sdk_id}"), "AWS_ENDPOINT_URL".to_owned()];
    let found = names.into_iter().find_map(|name| Some((variable(environment, &name)?, name)));
    let Some((url, name)) = found else { return Ok(None) };
    let fault = |rule| Fault::new("aws", format!("environment variable {name} {rule}"));
    api::http_uri(&url).map(Some).map_err(fault)
}

/// Returns the value of an environment variable, or `None` if it is missing or empty.
fn variable(environment: &[(String, String)], name: &str) -> Option<String> {
    let found = environment.iter().find(|(other, _)| other == name);
    found.map(|(_, value)| value.clone()).filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_endpoint_overrides_the_common_endpoint() {
        let validate = |written: RawAws, variables: &[(&str, &str)]| {
            let to_owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
            let environment: Vec<_> = variables.iter().map(to_owned).collect();
            written.validate(Path::new(""), &environment)
        };
        let common = ("AWS_ENDPOINT_URL", "http://all:1");
        let aws = validate(RawAws::default(), &[common, ("AWS_ENDPOINT_URL_SFN", "http://sfn:1")]);
        let aws = aws.expect("it is valid");
        assert_eq!(aws.endpoints["states"], "http://sfn:1");
        assert_eq!(aws.endpoints["sqs"], "http://all:1");
        assert_eq!(aws.lambda_endpoint.unwrap(), "http://all:1");
        let lambda_endpoint = Some("http://lambda:1".to_owned());
        let written = RawAws { lambda_endpoint, ..RawAws::default() };
        assert_eq!(
            validate(written, &[common]).expect("it is valid").lambda_endpoint.unwrap(),
            "http://lambda:1"
        );
        let written = RawAws { endpoint: Some("http://file:1".to_owned()), ..RawAws::default() };
        let aws = validate(written, &[common, ("AWS_ENDPOINT_URL_SFN", "http://sfn:1")]).unwrap();
        let endpoints = aws.endpoints.values().chain(&aws.lambda_endpoint);
        assert_eq!(endpoints.filter(|uri| *uri == "http://file:1").count(), SERVICES.len() + 1);
        let error = validate(RawAws::default(), &[("AWS_ENDPOINT_URL_SQS", "sqs:1")]);
        let rule = "environment variable AWS_ENDPOINT_URL_SQS must be an http or https URL";
        assert_eq!(error, Err(Fault::new("aws", rule)));
    }
}
