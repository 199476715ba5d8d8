//! Builds the requests of the integrations that call an HTTP server. Each request also gets the
//! *mapped parameters*: the headers, query and path values that the API's definition derives from
//! the event.
//!
//! An integration without templates has one of two formats:
//!
//! * `HttpFormat::Event` sends the whole event as JSON, which may be signed.
//! * `HttpFormat::Proxy` forwards only the client's handshake or message.

pub mod cloud_event;
pub(crate) mod http_client;
pub(crate) mod webhook_id;

use bytes::Bytes;
use http_body_util::Full;
use hyper::Request;
use hyper::header::{HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use posthorn_api_gateway::event::context::EventOrigin;
use posthorn_api_gateway::event::handshake::imitates_forwarded;
use posthorn_api_gateway::event::proxy::Event;
use posthorn_api_gateway::mapping::content_handling::ContentHandling;
use posthorn_api_gateway::mapping::parameters::{MappedParameters, RequestParameters};
use posthorn_api_gateway::media_type::DATA_TYPE_HEADER;
use posthorn_auth::webhook::{self, SigningSecret};
use posthorn_base::clock::epoch_ms;
use posthorn_config::api::{HttpAddress, HttpFormat};
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::http_fields::is_alias;
use posthorn_types::message::websocket::{Message, MessageKind};
use serde_json::json;

use crate::call::call_context::CallContext;
use crate::call::call_trace::end_http;
use crate::http::http_client::{BufferedResponse, HttpClient, USER_AGENT, with_defaults};
use crate::mapper::Mapper;
use crate::{CallError, GROUP_HEADER, IntegrationResponse, USER_HEADER, not_mapped};

/// Headers of the handshake that are not forwarded. They are hop-by-hop headers, describe a body
/// that a handshake does not have, are set by the node, or ask for a response whose body the node
/// could not check.
const NOT_PASSED_ON: &[&str] = &[
    "accept-encoding",
    "connection",
    "content-length",
    "host",
    "keep-alive",
    "proxy-authorization",
    "range",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    API_ID_HEADER,
];

const API_ID_HEADER: &str = "x-amzn-apigateway-api-id";
/// The characters that are percent-encoded in the headers for a user's ID and tags, besides those
/// beyond ASCII.
const ENCODED: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'+').add(b',').add(b'=');

/// An HTTP server's address, with placeholders for parameters.
pub(super) struct HttpTarget<'a> {
    pub client: &'a HttpClient,
    pub address: &'a HttpAddress,
}

impl HttpTarget<'_> {
    /// Calls an integration without templates.
    ///
    /// For `$connect`, the response's status decides whether the client is accepted. For other
    /// events, the response's body, if any, is the reply to the client.
    pub(super) async fn call(
        &self,
        format: &HttpFormat,
        parameters: &RequestParameters,
        mapper: &Mapper,
        event: &Event<'_>,
        caller: CallContext<'_>,
    ) -> Result<IntegrationResponse, CallError> {
        let mapped = mapper.parameters(parameters, event).await?;
        let response = match format {
            HttpFormat::Event(secrets) => self.send_event(event, secrets, &mapped, caller).await?,
            HttpFormat::Proxy(handling) => {
                self.forward(event, *handling, parameters, &mapped, caller).await?
            }
        };

        let is_connect = matches!(event, Event::Connect(_));
        if is_connect && !(200..300).contains(&response.status) {
            // The body of a rejection may be passed to the client. It may have a content encoding,
            // because the client also receives the header `content-encoding`. The client does not
            // receive `transfer-encoding`, so a body with a transfer encoding is dropped.
            let is_readable = response.transfer_encoding().is_none();
            let (status, headers, body) = response.into_parts();
            let body = if is_readable { Some(body) } else { None };
            return Ok(IntegrationResponse::new(status, headers, body));
        }

        let body_encoding = response.body_encoding();
        let (status, mut headers, body) = response.into_utf8_parts();
        if is_connect && matches!(format, HttpFormat::Event(_)) {
            restore_echoes(event, &mut headers);
        }
        // An empty body is no reply, unless the backend has stated its data type.
        let is_typed = headers.iter().any(|(name, _)| name == DATA_TYPE_HEADER);
        let body = if is_typed || !body.payload.is_empty() { Some(body) } else { None };
        Ok(IntegrationResponse { body_encoding, ..IntegrationResponse::new(status, headers, body) })
    }

    /// Sends the event as JSON. It is signed if there are `secrets`.
    async fn send_event(
        &self,
        event: &Event<'_>,
        secrets: &[SigningSecret],
        mapped: &MappedParameters,
        caller: CallContext<'_>,
    ) -> Result<BufferedResponse, CallError> {
        // The origin names the run that sends the event, and gives the event's number within its
        // connection.
        let origin = event.origin();
        let origin =
            origin.map(|EventOrigin { run, sequence }| [run.to_string(), sequence.to_string()]);
        let mut headers = vec![("content-type", "application/json"), ("user-agent", USER_AGENT)];
        if let Some([run, sequence]) = &origin {
            headers.extend([("posthorn-run", &**run), ("posthorn-sequence", sequence)]);
        }

        let mut extra_headers = client_headers(event);
        let mut body = event.to_json();
        if !secrets.is_empty() {
            append_signed_facts(event, &mut body);
            extra_headers.extend(webhook::headers(
                secrets,
                &webhook_id::for_event(event).to_string(),
                epoch_ms() / 1000,
                &body,
            ));
        }
        headers.extend(extra_headers.iter().map(|(name, value)| (*name, &**value)));
        let no_query = "";
        self.send(&headers, no_query, body.into(), mapped, caller).await
    }

    /// Acts as a proxy: forwards the headers and the query of a handshake, or the body of a
    /// message. `$disconnect` has an empty body.
    async fn forward(
        &self,
        event: &Event<'_>,
        handling: Option<ContentHandling>,
        parameters: &RequestParameters,
        mapped: &MappedParameters,
        caller: CallContext<'_>,
    ) -> Result<BufferedResponse, CallError> {
        let body = match (event, handling) {
            (Event::Connect(connect), _) => {
                let headers = connect.handshake.integration_headers();
                // A client must not supply a header that the backend would take for one of the
                // node's. Some servers read `x_role` as `X-Role`, so such aliases are dropped, too.
                let is_passed_on = |name: &str| {
                    !NOT_PASSED_ON.iter().any(|other| is_alias(other, name))
                        && !imitates_forwarded(name)
                        && !has_own_prefix(name)
                        && !parameters.reserves_header(name)
                };
                let headers: Vec<_> = headers
                    .pairs()
                    .filter(|(name, _)| is_passed_on(name))
                    .chain([(API_ID_HEADER, &*connect.info.endpoint.api_id)])
                    .collect();
                let query = parameters.without_reserved(connect.handshake.query);
                return self.send(&headers, &query, Bytes::new(), mapped, caller).await;
            }
            (Event::Message(message), None) => message.message.clone(),
            (Event::Message(message), Some(handling)) => {
                handling.convert(message.message.clone()).map_err(not_mapped)?
            }
            (Event::Disconnect(_), _) => Message::text(""),
        };
        self.send_message(event.info(), body, mapped, caller).await
    }

    /// Sends a message, with the content type for text or binary data.
    pub(super) async fn send_message(
        &self,
        info: &ConnectionInfo,
        message: Message,
        mapped: &MappedParameters,
        caller: CallContext<'_>,
    ) -> Result<BufferedResponse, CallError> {
        let content_type = match message.kind {
            MessageKind::Text => "application/json",
            MessageKind::Binary => "application/octet-stream",
        };
        // Applications that were written for API Gateway look for these headers.
        let api_id = &*info.endpoint.api_id;
        let source_ip = info.source_ip.to_string();
        let user_agent = format!("{USER_AGENT} AmazonAPIGateway_{api_id}");
        let headers = [
            ("content-type", content_type),
            ("user-agent", &user_agent),
            (API_ID_HEADER, api_id),
            ("x-forwarded-for", &source_ip),
        ];
        let no_query = "";
        self.send(&headers, no_query, message.payload, mapped, caller).await
    }

    /// Builds a request and sends it. Mapped parameters replace those in `headers` and `query` that
    /// have the same names, and secret headers replace both.
    pub(super) async fn send(
        &self,
        headers: &[(&str, &str)],
        query: &str,
        body: Bytes,
        mapped: &MappedParameters,
        caller: CallContext<'_>,
    ) -> Result<BufferedResponse, CallError> {
        let HttpAddress { method, uri, secret_headers } = self.address;
        let uri = uri.fill(&mapped.path, query, &mapped.query).map_err(not_mapped)?;
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = method.clone();
        *request.uri_mut() = uri.try_into().map_err(not_mapped)?;

        let key = caller.idempotency_key.map(|key| ("idempotency-key", key));
        for (name, value) in with_defaults(headers.iter().copied().chain(key), &mapped.headers) {
            // Some servers read `x_key` as `X-Key`, so such aliases are replaced, too.
            if secret_headers.iter().any(|(secret, _)| is_alias(secret.as_str(), name)) {
                continue;
            }
            let name = HeaderName::from_bytes(name.as_bytes());
            let value = HeaderValue::from_bytes(value.as_bytes());
            // A header that HTTP cannot carry is left out.
            if let (Ok(name), Ok(value)) = (name, value) {
                request.headers_mut().try_append(name, value).map_err(not_mapped)?;
            }
        }
        for (name, value) in secret_headers {
            request.headers_mut().try_insert(name, value.clone()).map_err(not_mapped)?;
        }

        let is_for_aws = false;
        let span = caller.trace.begin_http(&mut request, is_for_aws);
        let result = self.client.call(request, caller).await;
        end_http(span, result.as_ref().map(|response| response.status));
        result
    }
}

/// Whether a backend may take this header for one of Posthorn's, such as `Posthorn-User-Id`.
fn has_own_prefix(name: &str) -> bool {
    const PREFIX: &str = "posthorn-";
    name.get(..PREFIX.len()).is_some_and(|start| is_alias(PREFIX, start))
}

/// Returns the headers for the connection's user and tags. If the client has sent a named event, as
/// the protocols of Azure Web PubSub allow, there are also headers for its name and data type.
/// Empty values are omitted.
fn client_headers(event: &Event<'_>) -> Vec<(&'static str, String)> {
    let client = event.hub_facts();
    let tags = event.tags().iter().map(encode_tag).collect::<Vec<_>>().join(",");
    let user = utf8_percent_encode(client.user_id.unwrap_or_default(), ENCODED).to_string();
    let name = client.event.map(|(name, _)| name.to_owned()).unwrap_or_default();
    let data_type = client.event.map_or("", |(_, content)| content.data_type.name()).to_owned();
    let headers = [
        ("posthorn-user-id", user),
        ("posthorn-tags", tags),
        ("posthorn-event", name),
        (DATA_TYPE_HEADER, data_type),
    ];
    headers.into_iter().filter(|(_, value)| !value.is_empty()).collect()
}

/// Adds the member `posthorn` to an event's JSON. It repeats the values of Posthorn's headers,
/// because a signature covers only the body.
fn append_signed_facts(event: &Event<'_>, body: &mut Vec<u8>) {
    let client = event.hub_facts();
    let origin = event.origin();
    let facts = json!({
        "userId": client.user_id.filter(|user| !user.is_empty()),
        "tags": event.tags(),
        "event": client.event.map(|(name, _)| name),
        "dataType": client.event.map(|(_, content)| content.data_type.name()),
        "run": origin.map(|origin| origin.run.to_string()),
        "sequence": origin.map(|origin| origin.sequence),
    });
    // Replace the closing brace of the event.
    body.pop();
    body.extend_from_slice(format!(",\"posthorn\":{facts}}}").as_bytes());
}

/// Undoes the percent-encoding of values that the backend has copied from the request's headers to
/// its response.
///
/// * `USER_HEADER`, `GROUP_HEADER`: an echoed user ID is decoded.
/// * `posthorn-groups`: an echoed user ID moves to a `GROUP_HEADER` of its own, because it may
///   contain a comma once it is decoded.
/// * `posthorn-tags`: echoed tags are removed, if the header has a percent sign.
fn restore_echoes(event: &Event<'_>, headers: &mut Vec<(String, String)>) {
    let user = event.hub_facts().user_id.unwrap_or_default();
    let encoded_user = utf8_percent_encode(user, ENCODED).to_string();
    let mut group_headers = Vec::new();
    for (name, value) in headers.iter_mut().filter(|(_, value)| value.contains('%')) {
        match name.as_str() {
            USER_HEADER | GROUP_HEADER if *value == encoded_user => user.clone_into(value),
            "posthorn-groups" if value.split(',').any(|group| group.trim() == encoded_user) => {
                *value = without_items(value, |group| group == encoded_user);
                group_headers.push((GROUP_HEADER.to_owned(), user.to_owned()));
            }
            // The connection has the echoed tags already.
            "posthorn-tags" => {
                *value = without_items(value, |item| {
                    event.tags().iter().any(|tag| encode_tag(tag) == item)
                });
            }
            _ => (),
        }
    }
    headers.append(&mut group_headers);
}

/// Returns a comma-separated list without the items that `is_removed` selects.
fn without_items(list: &str, is_removed: impl Fn(&str) -> bool) -> String {
    list.split(',').filter(|item| !is_removed(item.trim())).collect::<Vec<_>>().join(",")
}

fn encode_tag((name, value): (&str, &str)) -> String {
    format!("{name}={}", utf8_percent_encode(value, ENCODED))
}
