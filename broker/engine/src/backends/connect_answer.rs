//! Interprets the backend's response to `$connect`, and applies it to the new connection.
//!
//! These headers of the response say what the connection gets:
//!
//! | header | value |
//! |---|---|
//! | `Posthorn-User-Id` | the user |
//! | `Posthorn-Groups` | names of groups between commas |
//! | `Posthorn-Group` | the name of one group, which may contain commas; can be repeated |
//! | `Posthorn-Tags` | `name=value` between commas |
//! | `Posthorn-Role` | one role, which grants permissions to a client of a hub; can be repeated |
//! | `Posthorn-History-After` | positions between commas, after which the histories of its user and groups begin |
//! | `Posthorn-History-Last` | the number of earlier messages from the other histories |
//!
//! With a `*` after its name, a header for the user, groups, tags or roles has percent-encoded
//! values in the form of RFC 8187, between commas. The code calls these values *exact*.

use std::sync::Arc;

use bytes::Bytes;
use hyper::header::{HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;
use posthorn_api_gateway::access_log::failure::Failure;
use posthorn_api_gateway::event::handshake::{HandshakeParts, SUBPROTOCOL};
use posthorn_api_gateway::event::ids::RequestId;
use posthorn_api_gateway::failures::FailureReason;
use posthorn_api_gateway::route::error_frame::ErrorFrame;
use posthorn_api_gateway::route::table::RouteKey;
use posthorn_authorization::refusal::ClientRejection;
use posthorn_delivery::joining::{ConnectGrant, IncompleteJoin};
use posthorn_integration::http::cloud_event::STATE_HEADER;
use posthorn_integration::{GROUP_HEADER, IntegrationResponse, ROLE_HEADER, USER_HEADER};
use posthorn_stages::{Route, Stage};
use posthorn_telemetry::Refused;
use posthorn_types::connect_outcome::ConnectOutcome;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::message::history::Replay;
use posthorn_types::message::names;
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::permissions::Permissions;
use posthorn_types::message::tags::{TagError, Tags};
use serde_json::json;
use tracing::info;

use crate::backends::facts::set_connection_state;
use crate::backends::response_mistakes::{
    InitialRights, ResponseMistakes, check_name, doubtful_role,
};
use crate::delivery::{ConnectionHandle, Joining, await_callback};

const GROUPS_HEADER: &str = "posthorn-groups";
const AFTER_HEADER: &str = "posthorn-history-after";
const LAST_HEADER: &str = "posthorn-history-last";
const TAGS_HEADER: &str = "posthorn-tags";
const ERROR_CONTENT_TYPE: &str = "application/json; charset=UTF-8";

/// The outcome of `$connect`, and the response to the client.
#[derive(Debug, Clone)]
pub struct ConnectResponse {
    /// Whether the client is accepted. If not, it has the HTTP status for the client.
    pub verdict: ConnectOutcome,
    /// The selected subprotocol, one of those that the client offered.
    pub subprotocol: Option<String>,
    /// The user of the connection, if the backend named one.
    pub user_id: Option<String>,
    /// Groups that the backend has put the connection into.
    pub groups: Vec<Arc<str>>,
    /// The earlier messages that the client gets from the histories of its user and groups.
    replay: Replay,
    /// Roles that replace those of the client's token.
    pub roles: Option<Vec<String>>,
    /// Tags: `name=value` between commas.
    tags: Option<String>,
    /// Further tags, from `Posthorn-Tags*`. Their values may contain commas.
    exact_tags: Vec<(String, String)>,
    /// The connection's state: a string that the backend gets with later events.
    pub state: Option<String>,
    /// The headers of the response for a rejected client.
    pub headers: Vec<(String, String)>,
    /// The body of the response for a rejected client.
    pub body: Bytes,
    /// Set if the backend gave no response that could be passed on.
    pub(super) failure: Option<Failure<'static>>,
    /// The label under which the metrics count the client, if it is rejected.
    pub label: Refused,
}

impl ConnectResponse {
    /// Returns an outcome that accepts the client, with a subprotocol but without a user, groups or
    /// roles.
    pub(super) fn accepted(subprotocol: Option<String>) -> ConnectResponse {
        ConnectResponse {
            verdict: ConnectOutcome::Accepted,
            subprotocol,
            user_id: None,
            groups: Vec::new(),
            replay: Replay::default(),
            roles: None,
            tags: None,
            exact_tags: Vec::new(),
            state: None,
            headers: Vec::new(),
            body: Bytes::new(),
            failure: None,
            label: Refused::BackendFailed,
        }
    }

    /// Returns the outcome for a backend that gave no response to pass on. The body for the client
    /// is the same error that a failed message causes.
    pub(super) fn failed(
        verdict: ConnectOutcome,
        info: &ConnectionInfo,
        request: RequestId,
    ) -> ConnectResponse {
        let frame = match verdict.status() {
            415 => ErrorFrame::UnsupportedMediaType(request),
            504 => ErrorFrame::TimedOut(request),
            _ => ErrorFrame::InternalServerError(request),
        };
        ConnectResponse {
            verdict,
            headers: vec![("Content-Type".to_owned(), ERROR_CONTENT_TYPE.to_owned())],
            body: frame.text(info.connection, None).into(),
            failure: Some(frame.failure()),
            ..ConnectResponse::accepted(None)
        }
    }

    /// Rejects a client that the backend has already accepted. The verdict is `Unknown` instead of
    /// `Rejected`, so that the backend gets `$disconnect`.
    pub(crate) fn overrule(&mut self, rejection: &ClientRejection) {
        self.verdict = ConnectOutcome::Unknown { status: rejection.status };
        self.label = rejection.label;
        self.headers = vec![("Content-Type".to_owned(), "application/json".to_owned())];
        self.body = json!({ "message": rejection.message }).to_string().into();
    }

    /// Replaces the backend's error page, which may quote its code or its secrets. Of the headers,
    /// only `Retry-After` remains.
    pub(super) fn hide_error(&mut self, info: &ConnectionInfo, request: RequestId) {
        self.headers.retain(|(name, _)| name.eq_ignore_ascii_case("retry-after"));
        self.headers.push(("Content-Type".to_owned(), ERROR_CONTENT_TYPE.to_owned()));
        self.body = ErrorFrame::InternalServerError(request).text(info.connection, None).into();
    }

    /// Gives an accepted connection its user, groups, state and roles. Returns once it has joined
    /// its user and its groups.
    ///
    /// If the connection cannot join all its groups or follow all its histories, this turns `self`
    /// into a rejection. Otherwise the client would miss messages without knowing it.
    pub async fn apply(&mut self, stage: &Stage, joining: Joining) {
        let handle = &joining.handle.clone();
        let api = &handle.info.endpoint.api_id;
        let connection = handle.info.connection;

        // Join the user and the groups.
        let grant = ConnectGrant {
            user: self.user_id.clone(),
            groups: self.groups.clone(),
            replay: self.replay.clone(),
        };
        let joined = await_callback(|then| joining.finish(grant, then)).await;
        // The callback is dropped without a result if the node stops.
        let no_result = IncompleteJoin { error: DeliverError::Unknown, is_fatal: true };
        if let Err(IncompleteJoin { error, is_fatal }) = joined.unwrap_or(Err(no_result)) {
            info!(%api, %connection, %error, "could not join all groups of a new connection");
            if is_fatal {
                let status = match error {
                    DeliverError::TooManyGroups | DeliverError::History(_) => 400,
                    _ => 503,
                };
                // The backend has accepted the client. `Unknown` makes sure that it gets
                // `$disconnect`.
                self.verdict = ConnectOutcome::Unknown { status };
                self.label = Refused::NotReady;
                self.headers = vec![("Content-Type".to_owned(), "application/json".to_owned())];
                let message = format!("Cannot join all groups: {error}");
                self.body = json!({ "message": message }).to_string().into();
                if status == 400 {
                    self.label = Refused::Parameters;
                    let reason = FailureReason::InvalidParameter;
                    stage.on_rejected(&handle.info, RouteKey::CONNECT, reason, &message);
                }
            }
        }

        if let Some(state) = &self.state {
            set_connection_state(handle, state);
        }

        let Some(roles) = &self.roles else { return };
        // Replace the permissions. A client with an invalid role gets none.
        let permissions = Permissions::from_roles(roles.iter().map(|role| &**role));
        let permissions = permissions.unwrap_or_else(|error| {
            info!(%api, %connection, %error, "the answer to $connect has an invalid role");
            stage.warn(
                &handle.info,
                RouteKey::CONNECT,
                &format!("the client has no roles: {error}"),
            );
            Permissions::default()
        });
        handle.with(|session, _| {
            let Some(client) = session.profile.client_mut() else { return };
            client.permissions = permissions;
        });
    }
}

/// Adds tags to a connection: those of `text`, in the form of [`Tags::parse`], and then `exact`.
/// Adds all of them or none.
pub fn add_tags(
    handle: &Arc<ConnectionHandle>,
    text: Option<&str>,
    exact: &[(String, String)],
) -> Result<(), TagError> {
    if text.is_none() && exact.is_empty() {
        return Ok(());
    }
    let parsed = Tags::parse(text.unwrap_or_default())?;
    let exact = exact.iter().map(|(name, value)| (&**name, &**value));
    handle.with(|session, _| session.profile.set_tags(parsed.iter().chain(exact)))
}

/// Interprets the backend's response to `$connect`, sets its tags, and warns of its mistakes.
/// Returns an error if the response cannot be used. `parts` describes the client's handshake.
pub(super) fn interpret(
    stage: &Stage,
    handle: &Arc<ConnectionHandle>,
    parts: &HandshakeParts,
    response: IntegrationResponse,
) -> Result<ConnectResponse, String> {
    let has_roles = handle.read(|session| {
        session.profile.client().is_some_and(|client| client.roles().next().is_some())
    });
    let initial_rights = InitialRights {
        user: handle.info.user_id().filter(|user| !user.is_empty()),
        has_roles,
        has_groups: !parts.groups.is_empty(),
    };

    // Only a response that accepts the client is checked for mistakes.
    let route = if (200..300).contains(&response.status) { stage.routes.connect() } else { None };
    let mistakes = match route {
        Some(Route { integration, .. }) if integration.is_webhook() => {
            ResponseMistakes::in_webhook(&response, &initial_rights)
        }
        Some(_) => ResponseMistakes::in_connect(&response),
        None => ResponseMistakes::default(),
    };
    let warnings = mistakes.into_warnings()?;

    let interpreted = parse_response(response, parts, initial_rights.user)?;
    // A publish may exclude the connection by any of its tags. So it needs all of them, before it
    // joins its groups.
    add_tags(handle, interpreted.tags.as_deref(), &interpreted.exact_tags)
        .map_err(|error| format!("the reply's tags are invalid: {error}"))?;
    if lacks_subprotocol(handle, parts, &interpreted) {
        // The warning names no subprotocol, because some clients send their token as one.
        let warning = "the reply selects none of the client's subprotocols, so a browser closes \
                       the connection: set Sec-WebSocket-Protocol";
        stage.warn(&handle.info, RouteKey::CONNECT, warning);
    }
    let roles = interpreted.roles.as_deref().unwrap_or_default();
    for warning in warnings.into_iter().chain(doubtful_role(roles)) {
        stage.warn(&handle.info, RouteKey::CONNECT, &warning);
    }
    Ok(interpreted)
}

/// Whether `response` accepts a client that has offered subprotocols, and none is selected. The
/// node itself selects the subprotocol of a hub.
fn lacks_subprotocol(
    handle: &ConnectionHandle,
    parts: &HandshakeParts,
    response: &ConnectResponse,
) -> bool {
    response.verdict == ConnectOutcome::Accepted
        && !parts.subprotocols.is_empty()
        && response.subprotocol.is_none()
        && handle.read(|session| session.profile.protocol().is_none())
}

/// Reads the outcome from the backend's status and headers. The error says which header is invalid.
/// `initial_user` is the user that the client's credentials name.
fn parse_response(
    response: IntegrationResponse,
    parts: &HandshakeParts,
    initial_user: Option<&str>,
) -> Result<ConnectResponse, String> {
    let IntegrationResponse { status, headers, body, .. } = response;
    if !(200..300).contains(&status) {
        // A status below 200 would be taken for an interim response, or for a successful handshake.
        let status = if status < 200 { 500 } else { status };
        return Ok(ConnectResponse {
            verdict: ConnectOutcome::Rejected { status },
            headers: headers.into_iter().filter(is_passed_on).collect(),
            body: body.map_or(Bytes::new(), |body| body.payload),
            label: Refused::ByBackend,
            ..ConnectResponse::accepted(None)
        });
    }

    let values = |wanted: &'static str| {
        headers
            .iter()
            .filter(move |(name, _)| name.eq_ignore_ascii_case(wanted))
            .map(|(_, value)| value.as_str())
    };
    let first = |name| values(name).next();
    let joined =
        |name| values(name).filter(|value| !value.is_empty()).collect::<Vec<_>>().join(",");
    let exact = |name| {
        exact_values(&headers, name)
            .ok_or("a header that ends in * must have the form UTF-8''percent-encoded")
    };

    let subprotocol = values(SUBPROTOCOL).find(|name| !name.is_empty()).map(str::to_owned);
    if subprotocol.as_ref().is_some_and(|subprotocol| !parts.subprotocols.contains(subprotocol)) {
        return Err("the backend selected a subprotocol that the client did not offer".to_owned());
    }

    let mut exact_users = exact(USER_HEADER)?;
    let exact_from_group_header = exact(GROUP_HEADER)?;
    let exact_from_groups_header = exact(GROUPS_HEADER)?;
    let exact_roles = exact(ROLE_HEADER)?;
    let encoded_tags = exact(TAGS_HEADER)?;

    // The backend may repeat the user of the credentials, and an exact value may be any name.
    let plain_groups = || {
        let listed = values(GROUPS_HEADER).flat_map(|names| names.split(',')).map(str::trim);
        listed.chain(values(GROUP_HEADER))
    };
    let plain_user = if exact_users.is_empty() { first(USER_HEADER) } else { None };
    for name in plain_groups().chain(plain_user).filter(|name| Some(*name) != initial_user) {
        check_name(name)?;
    }
    let groups: Vec<Arc<str>> = plain_groups()
        .chain(exact_from_group_header.iter().chain(&exact_from_groups_header).map(String::as_str))
        .filter(|name| !name.is_empty())
        .map(Arc::from)
        .collect();
    if !groups.iter().all(|group| names::is_group(group)) {
        return Err("a group of the reply has a name that is blank or too long".to_owned());
    }
    let roles: Vec<_> = values(ROLE_HEADER).map(str::to_owned).chain(exact_roles).collect();

    let after = Replay::parse_positions(&joined(AFTER_HEADER));
    let last = first(LAST_HEADER).map(|last| last.trim().parse()).transpose();
    let (Ok(after), Ok(last)) = (after, last) else {
        return Err("Posthorn-History-After or Posthorn-History-Last is invalid".to_owned());
    };

    let mut exact_tags = Vec::new();
    for tag in &encoded_tags {
        let (name, value) = tag.split_once('=').ok_or("a tag has the form name=value")?;
        exact_tags.push((name.into(), value.into()));
    }

    Ok(ConnectResponse {
        replay: Replay { after, last },
        // An exact value takes precedence.
        user_id: exact_users.pop().or(plain_user.map(str::to_owned)),
        exact_tags,
        groups,
        // Even a header with an empty value replaces the token's roles, and so removes them.
        roles: if roles.is_empty() { None } else { Some(roles) },
        tags: Some(joined(TAGS_HEADER)).filter(|tags| !tags.is_empty()),
        state: first(STATE_HEADER).map(str::to_owned),
        ..ConnectResponse::accepted(subprotocol.or_else(|| parts.subprotocol_default.clone()))
    })
}

/// Returns the decoded values of the header `name*`. `None` if one is malformed.
fn exact_values(headers: &[(String, String)], name: &str) -> Option<Vec<String>> {
    headers
        .iter()
        .filter(|(header, _)| {
            header.strip_suffix('*').is_some_and(|base| base.eq_ignore_ascii_case(name))
        })
        .flat_map(|(_, values)| values.split(','))
        .map(decode_exact_value)
        .collect()
}

/// Decodes a value in the form of RFC 8187, such as `UTF-8''a%2Cb`. `None` if it is malformed or
/// has another character set.
fn decode_exact_value(value: &str) -> Option<String> {
    let (charset, rest) = value.trim().split_once('\'')?;
    if !charset.eq_ignore_ascii_case("utf-8") {
        return None;
    }
    let (_language, text) = rest.split_once('\'')?;
    Some(percent_decode_str(text).decode_utf8().ok()?.into_owned())
}

/// Whether a header of the backend's rejection is passed on to the client. This excludes hop-by-hop
/// headers, headers that the broker sets itself, and invalid ones, which could split the response.
fn is_passed_on((name, value): &(String, String)) -> bool {
    let is_valid = HeaderName::from_bytes(name.as_bytes()).is_ok()
        && HeaderValue::from_bytes(value.as_bytes()).is_ok();
    let reserved =
        ["connection", "content-length", "keep-alive", "transfer-encoding", "upgrade", "date"];
    let websocket_prefix = "sec-websocket-";
    let is_websocket_header = name
        .get(..websocket_prefix.len())
        .is_some_and(|prefix| prefix.eq_ignore_ascii_case(websocket_prefix));
    is_valid
        && !is_websocket_header
        && !reserved.iter().any(|other| other.eq_ignore_ascii_case(name))
}
