//! The section `tracing`: the OpenTelemetry collector, and the requests that are recorded.
//!
//! Settings that the file lacks are read from OpenTelemetry's environment variables, which begin
//! with `OTEL_`.
//!
//! The exporter cannot be left to read them. It ignores `CERTIFICATE` and `SDK_DISABLED`, cannot
//! tell `posthorn check` which values are unusable, and does not choose the protocol by the port.
//! With the node's own TLS channel, it also ignores `ENDPOINT`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use hyper::Uri;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;
use posthorn_types::ids::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::http_uri;
use crate::parsing::blanks::Blank;
use crate::parsing::error::Fault;
use crate::parsing::findings::ScopedFindings;
use crate::parsing::secret::Secrets;

const SAMPLE_RATIO_DEFAULT: f64 = 0.01;
/// The usual port of OTLP over gRPC. It implies that protocol if no variable names one.
const GRPC_PORT: u16 = 4317;
const SERVICE_NAME_DEFAULT: &str = "posthorn";

/// Validated settings of a node that records traces.
#[derive(Debug, Clone, PartialEq)]
pub struct TracingSettings {
    /// The collector's URL. With HTTP, it includes the path.
    pub endpoint: Uri,
    pub protocol: TraceProtocol,
    pub ca_file: Option<PathBuf>,
    /// The headers of each request to the collector. Their values are marked as sensitive.
    pub headers: HeaderMap,
    pub sample_ratio: f64,
    pub follow_clients: bool,
    pub service_name: String,
    pub attributes: BTreeMap<String, String>,
}

/// Traces of requests, for an OpenTelemetry collector: see [Tracing](logs.md#tracing). Missing
/// settings are read from OpenTelemetry's environment variables.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct RawTracing {
    /// URL of the collector, such as `http://collector:4317`. Without it, the node records no
    /// traces. With `https`, the connection is encrypted.
    endpoint: Option<String>,
    /// The variant of the OpenTelemetry protocol (OTLP) that the collector expects at this URL.
    protocol: TraceProtocol,
    /// PEM: the CA that signed the collector's certificate, relative to this file. Default: the
    /// public CAs and the system's trust store.
    ca_file: Option<PathBuf>,
    /// Headers of each request to the collector, by name. They may authenticate the node.
    headers: BTreeMap<String, RawHeader>,
    /// Fraction of traces that are sampled, from 0 to 1. It applies to handshakes, to messages of
    /// clients, and to calls of the API without a `traceparent` header. With that header, the
    /// caller decides.
    #[schemars(range(min = 0, max = 1), extend("default" = SAMPLE_RATIO_DEFAULT))]
    sample_ratio: Option<f64>,
    /// Continue the trace in the `traceparent` header of a client's handshake. Then any client can
    /// have its handshakes recorded, and add spans to traces whose ID it knows. By default, the
    /// node ignores the header.
    follow_clients: bool,
    /// Name of the service in traces. `{id}` is replaced by this node's ID.
    #[schemars(extend("default" = SERVICE_NAME_DEFAULT))]
    service_name: Option<String>,
    /// Further attributes of the service, such as `deployment.environment.name: production`.
    #[schemars(extend("x-blank" = Blank::AllowedInValues))]
    attributes: BTreeMap<String, String>,
}

/// The value of a header, in a file or in an environment variable.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RawHeader {
    /// A file that contains only the value, relative to the configuration.
    value_file: Option<PathBuf>,
    /// An environment variable that contains the value.
    value_env: Option<String>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TraceProtocol {
    /// OTLP over gRPC, usually at port 4317.
    #[default]
    Grpc,
    /// OTLP over HTTP, usually at port 4318. The node adds `/v1/traces` to the URL.
    Http,
}

impl RawTracing {
    /// Validates the section, and completes it from the environment. Returns `None` if the node
    /// records no traces.
    pub(crate) fn validate(
        &self,
        node: NodeId,
        secrets: &Secrets<'_>,
    ) -> Result<Option<TracingSettings>, Fault> {
        let variables = OtelVariables(secrets.environment);
        let sample_ratio = self.sample_ratio.or_else(|| variables.sample_ratio());
        let sample_ratio = sample_ratio.unwrap_or(SAMPLE_RATIO_DEFAULT);
        if !(0.0..=1.0).contains(&sample_ratio) {
            return Err(Fault::new("tracing.sample_ratio", "must be from 0 to 1"));
        }

        let mut headers = HeaderMap::new();
        for (name, value) in variables.headers().flatten() {
            headers.insert(name, value);
        }
        for (name, header) in &self.headers {
            let (name, value) = header.validate(name, secrets)?;
            headers.insert(name, value);
        }
        let collector = match &self.endpoint {
            Some(endpoint) => {
                let has_path = false;
                Some((collector_uri(endpoint, self.protocol, has_path)?, self.protocol))
            }
            None => variables.collector(),
        };
        let Some((endpoint, protocol)) = collector else { return Ok(None) };
        if variables.is_disabled() {
            return Ok(None);
        }

        let mut attributes = variables.attributes();
        let name_in_attributes = attributes.remove("service.name");
        let service_name = self.service_name.as_deref().or(variables.get("SERVICE_NAME"));
        let service_name =
            service_name.or(name_in_attributes.as_deref()).unwrap_or(SERVICE_NAME_DEFAULT);
        attributes.extend(self.attributes.clone());
        let ca_file = self.ca_file.as_ref().map(|file| secrets.folder.join(file));
        Ok(Some(TracingSettings {
            endpoint,
            protocol,
            ca_file: ca_file.or_else(|| variables.exporter_value("CERTIFICATE").map(PathBuf::from)),
            headers,
            sample_ratio,
            follow_clients: self.follow_clients,
            service_name: service_name.replace("{id}", &node.to_string()),
            attributes,
        }))
    }

    /// Warns of `OTEL_` variables whose values the node cannot use.
    pub(crate) fn warn(&self, environment: &[(String, String)], findings: &ScopedFindings<'_>) {
        let variables = OtelVariables(environment);
        let is_collector_from_variables = self.endpoint.is_none();
        // Without tracing, the variables do not matter.
        if variables.is_disabled()
            || (is_collector_from_variables && variables.exporter_value("ENDPOINT").is_none())
        {
            return;
        }

        let is_none_of =
            |name: &str, known: &[&str]| !known.iter().any(|value| variables.is(name, value));
        let [endpoint, protocol, compression, headers] =
            ["ENDPOINT", "PROTOCOL", "COMPRESSION", "HEADERS"]
                .map(|name| variables.exporter_name(name));
        for (name, is_unusable, rule) in [
            (
                &*endpoint,
                is_collector_from_variables && variables.collector().is_none(),
                "the node records no traces: use an http or https URL without user name, password and query",
            ),
            (
                &*protocol,
                is_collector_from_variables && is_none_of(&protocol, &["grpc", "http/protobuf"]),
                "the node uses http/protobuf: set that, or grpc",
            ),
            (
                &*compression,
                is_none_of(&compression, &["none"]),
                "the node does not compress traces",
            ),
            (
                &*headers,
                variables.headers().any(|header| header.is_none()),
                "the node skips an invalid header: write NAME=VALUE, with commas between headers",
            ),
            (
                "TRACES_EXPORTER",
                is_none_of("TRACES_EXPORTER", &["otlp"]),
                "the node exports only with otlp",
            ),
            (
                "TRACES_SAMPLER",
                self.sample_ratio.or_else(|| variables.sample_ratio()).is_none(),
                "use always_on, always_off, or traceidratio with an OTEL_TRACES_SAMPLER_ARG from 0 to 1",
            ),
        ] {
            if is_unusable && variables.get(name).is_some() {
                findings
                    .warn(Fault::new(format!("OTEL_{name}"), format!("cannot be used: {rule}")));
            }
        }
    }
}

/// Parses a collector's URL. For HTTP, appends `/v1/traces`, unless `has_path` says that the URL is
/// already the one for traces.
fn collector_uri(url: &str, protocol: TraceProtocol, has_path: bool) -> Result<Uri, Fault> {
    let invalid = || {
        let rule = "must be an http or https URL without user name, password and query: credentials belong in \
        tracing.headers";
        Fault::new("tracing.endpoint", rule)
    };
    let uri = http_uri(url).map_err(|_| invalid())?;
    if uri.query().is_some() {
        return Err(invalid());
    }

    if protocol == TraceProtocol::Http && !has_path {
        return format!("{}/v1/traces", url.trim_end_matches('/')).parse().map_err(|_| invalid());
    }
    Ok(uri)
}

/// The environment variables that begin with `OTEL_`. Invalid values are ignored, as OpenTelemetry
/// specifies.
struct OtelVariables<'e>(&'e [(String, String)]);

impl<'e> OtelVariables<'e> {
    /// Returns the value of `OTEL_{name}`, unless it is missing or empty.
    fn get(&self, name: &str) -> Option<&'e str> {
        let found = self.0.iter().find(|(other, _)| other.strip_prefix("OTEL_") == Some(name));
        found.map(|(_, value)| value.trim()).filter(|value| !value.is_empty())
    }

    fn is(&self, name: &str, wanted: &str) -> bool {
        self.get(name).is_some_and(|value| value.eq_ignore_ascii_case(wanted))
    }

    fn is_disabled(&self) -> bool {
        self.is("SDK_DISABLED", "true") || self.is("TRACES_EXPORTER", "none")
    }

    /// Returns the value of an exporter's variable, such as `ENDPOINT`.
    fn exporter_value(&self, name: &str) -> Option<&'e str> {
        self.get(&self.exporter_name(name))
    }

    /// Returns the name of an exporter's variable that applies. The variable for traces takes
    /// precedence over the general one.
    fn exporter_name(&self, name: &str) -> String {
        let name_for_traces = format!("EXPORTER_OTLP_TRACES_{name}");
        if self.get(&name_for_traces).is_some() {
            name_for_traces
        } else {
            format!("EXPORTER_OTLP_{name}")
        }
    }

    /// Returns the collector that the variables name, or `None` if its URL is missing or invalid.
    fn collector(&self) -> Option<(Uri, TraceProtocol)> {
        let url = self.exporter_value("ENDPOINT")?;
        let is_grpc = match self.exporter_value("PROTOCOL") {
            Some(protocol) => protocol.eq_ignore_ascii_case("grpc"),
            None => url.parse().is_ok_and(|uri: Uri| uri.port_u16() == Some(GRPC_PORT)),
        };

        // For gRPC, the endpoint may be only a host and a port.
        let scheme = if !is_grpc || url.contains('/') {
            ""
        } else if self.is(&self.exporter_name("INSECURE"), "true") {
            "http://"
        } else {
            "https://"
        };
        let protocol = if is_grpc { TraceProtocol::Grpc } else { TraceProtocol::Http };
        let has_path = self.get("EXPORTER_OTLP_TRACES_ENDPOINT").is_some();
        Some((collector_uri(&format!("{scheme}{url}"), protocol, has_path).ok()?, protocol))
    }

    fn sample_ratio(&self) -> Option<f64> {
        match self.get("TRACES_SAMPLER")?.trim_start_matches("parentbased_") {
            "always_on" => Some(1.0),
            "always_off" => Some(0.0),
            "traceidratio" => {
                let ratio = self.get("TRACES_SAMPLER_ARG").map_or(Ok(1.0), str::parse);
                ratio.ok().filter(|ratio| (0.0..=1.0).contains(ratio))
            }
            _ => None,
        }
    }

    /// Returns the headers for the collector, with `None` for each that is invalid.
    fn headers(&self) -> impl Iterator<Item = Option<(HeaderName, HeaderValue)>> {
        self.exporter_value("HEADERS").unwrap_or_default().split_terminator(',').map(|pair| {
            let (name, value) = pair.split_once('=')?;
            let value: Vec<u8> = percent_decode_str(value.trim()).collect();
            let mut value = HeaderValue::from_bytes(&value).ok()?;
            value.set_sensitive(true);
            Some((name.trim().parse().ok()?, value))
        })
    }

    fn attributes(&self) -> BTreeMap<String, String> {
        let decode = |part: &str| percent_decode_str(part.trim()).decode_utf8_lossy().into_owned();
        self.get("RESOURCE_ATTRIBUTES")
            .unwrap_or_default()
            .split(',')
            .filter_map(|pair| pair.split_once('='))
            .map(|(key, value)| (decode(key), decode(value)))
            .collect()
    }
}

impl RawHeader {
    /// Parses the header's name, and reads its value from the file or the variable.
    fn validate(
        &self,
        name: &str,
        secrets: &Secrets<'_>,
    ) -> Result<(HeaderName, HeaderValue), Fault> {
        let place = format!("tracing.headers.{name}");
        let header_name = HeaderName::from_bytes(name.as_bytes())
            .map_err(|_| Fault::new(&*place, "is not the name of a header"))?;
        let value = match (&self.value_file, &self.value_env) {
            (Some(file), None) => secrets.in_file(&format!("{place}.value_file"), file)?,
            (None, Some(variable)) => {
                secrets.in_environment(&format!("{place}.value_env"), variable)?
            }
            (None, None) | (Some(_), Some(_)) => {
                return Err(Fault::new(&*place, "needs either value_file or value_env"));
            }
        };

        let mut header_value = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| {
            Fault::new(&*place, "the value has characters that are not allowed in a header")
        })?;
        header_value.set_sensitive(true);
        Ok((header_name, header_value))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn validate(written: &RawTracing, variables: &[(&str, &str)]) -> Option<TracingSettings> {
        let with_prefix =
            |(name, value): &(&str, &str)| (format!("OTEL_{name}"), (*value).to_owned());
        let environment: Vec<_> = variables.iter().map(with_prefix).collect();
        let secrets = Secrets { folder: Path::new(""), environment: &environment };
        written.validate(NodeId(1), &secrets).unwrap()
    }

    #[test]
    fn the_variables_of_opentelemetry_fill_in_missing_settings() {
        let variables = [
            ("EXPORTER_OTLP_ENDPOINT", "http://collector:4318/"),
            ("RESOURCE_ATTRIBUTES", "service.name=chat,team=a%2Cb"),
            ("TRACES_SAMPLER", "parentbased_traceidratio"),
            ("TRACES_SAMPLER_ARG", "0.5"),
        ];
        let found = validate(&RawTracing::default(), &variables).unwrap();
        assert_eq!(found.endpoint, "http://collector:4318/v1/traces");
        assert_eq!((&*found.service_name, found.sample_ratio), ("chat", 0.5));
        assert_eq!(found.attributes, [("team".to_owned(), "a,b".to_owned())].into());

        let endpoint = Some("http://own:1".to_owned());
        let written = RawTracing { endpoint, sample_ratio: Some(1.0), ..RawTracing::default() };
        let found = validate(&written, &variables).unwrap();
        assert_eq!((found.protocol, found.sample_ratio), (TraceProtocol::Grpc, 1.0));
        assert_eq!(found.endpoint, "http://own:1");
        assert_eq!(validate(&written, &[("SDK_DISABLED", "TRUE")]), None);
    }

    #[test]
    fn an_endpoint_for_grpc_needs_no_scheme() {
        for (other, expected) in [
            (("EXPORTER_OTLP_PROTOCOL", "grpc"), "https://collector:4317"),
            (("EXPORTER_OTLP_INSECURE", "true"), "http://collector:4317"),
        ] {
            let variables = [("EXPORTER_OTLP_ENDPOINT", "collector:4317"), other];
            let found = validate(&RawTracing::default(), &variables).unwrap();
            assert_eq!(found.endpoint, expected);
            assert_eq!(found.protocol, TraceProtocol::Grpc);
        }
    }

    #[test]
    fn the_url_for_traces_is_used_as_it_is() {
        for (url, protocol) in
            [("http://a:4317/", TraceProtocol::Grpc), ("https://a/spans", TraceProtocol::Http)]
        {
            let found = validate(&RawTracing::default(), &[("EXPORTER_OTLP_TRACES_ENDPOINT", url)]);
            let found = found.unwrap();
            assert_eq!((&*found.endpoint.to_string(), found.protocol), (url, protocol));
        }
    }
}
