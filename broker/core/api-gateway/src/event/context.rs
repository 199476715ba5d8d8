//! Builds the `requestContext` member that all events for backends share.
//!
//! Members that do not apply are omitted. The order of the others is the same as in events that
//! were recorded from API Gateway. In particular, `authorizer` precedes `messageId`, and the
//! authorizer's context precedes its `principalId`. Only the CONNECT event has
//! `integrationLatency`.

use posthorn_types::connection_info::{Authorized, ConnectionInfo};
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::timestamps::CommonLogTime;
use posthorn_types::trace::{TraceContext, TraceId};
use serde::Serialize;
use serde::ser::{SerializeMap as _, Serializer};
use serde_json::value::RawValue;

use crate::event::ids::{MessageId, RequestId};

/// The ID, time and trace of one call of an integration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestMeta {
    pub id: RequestId,
    pub at_ms: u64,
    /// The request's trace, if the node records traces.
    pub trace: Option<TraceContext>,
}

impl RequestMeta {
    /// The ID of the trace, for logs. None if the request is in no recorded trace.
    pub fn trace_id(&self) -> Option<TraceId> {
        self.trace.filter(|trace| trace.is_sampled).map(|trace| trace.trace_id)
    }
}

/// The [`NodeRun`] that sent an event, and the event's sequence number within the connection. With
/// these, a backend can tell the late events of a run that was cut off from those of its successor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventOrigin {
    pub run: NodeRun,
    pub sequence: u64,
}

/// The `requestContext` of an event. The fields are serialized in this order.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RequestContext<'a> {
    route_key: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    disconnect_status_code: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    authorizer: Option<AuthorizerMember<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message_id: Option<MessageId>,
    event_type: &'static str,
    extended_request_id: RequestId,
    request_time: CommonLogTime,
    message_direction: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    disconnect_reason: Option<&'a str>,
    stage: &'a str,
    connected_at: u64,
    request_time_epoch: u64,
    identity: Identity<'a>,
    request_id: RequestId,
    domain_name: &'a str,
    #[serde(serialize_with = "as_text")]
    connection_id: ConnectionId,
    api_id: &'a str,
    // API Gateway does not have the remaining members.
    #[serde(skip_serializing_if = "Option::is_none")]
    claims: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    idempotency_key: Option<&'a str>,
}

/// The type of an event, with the fields that only this type has.
pub(super) enum EventDetails<'a> {
    Connect { authorizer_latency_ms: Option<u64> },
    Message { route_key: &'a str, id: MessageId },
    Disconnect { status_code: u16, reason: &'a str },
}

/// `requestContext.identity`: the client's address and credentials.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Identity<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    account_id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    api_key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    api_key_id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    caller: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    access_key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user_arn: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user_agent: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<&'a str>,
    source_ip: std::net::IpAddr,
}

/// `requestContext.authorizer`: the result of the authorizer.
struct AuthorizerMember<'a> {
    authorized: &'a Authorized,
    latency_ms: Option<u64>,
    has_false_claims: bool,
}

impl<'a> RequestContext<'a> {
    pub(super) fn new(
        info: &'a ConnectionInfo,
        request: RequestMeta,
        details: &EventDetails<'a>,
    ) -> RequestContext<'a> {
        let (route_key, event_type) = match details {
            EventDetails::Connect { .. } => ("$connect", "CONNECT"),
            EventDetails::Message { route_key, .. } => (*route_key, "MESSAGE"),
            EventDetails::Disconnect { .. } => ("$disconnect", "DISCONNECT"),
        };

        let mut latency_ms = None;
        let mut message_id = None;
        let mut disconnect = None;
        match details {
            EventDetails::Connect { authorizer_latency_ms } => latency_ms = *authorizer_latency_ms,
            EventDetails::Message { id, .. } => message_id = Some(*id),
            EventDetails::Disconnect { status_code, reason } => {
                disconnect = Some((*status_code, *reason));
            }
        }

        let authorized = info.authorized.as_ref();
        RequestContext {
            route_key,
            disconnect_status_code: disconnect.map(|(status_code, _)| status_code),
            authorizer: authorized.map(|authorized| AuthorizerMember {
                authorized,
                latency_ms,
                has_false_claims: false,
            }),
            message_id,
            event_type,
            extended_request_id: request.id,
            request_time: CommonLogTime(request.at_ms),
            message_direction: "IN",
            disconnect_reason: disconnect.map(|(_, reason)| reason),
            stage: &info.endpoint.stage,
            connected_at: info.connected_at_ms,
            request_time_epoch: request.at_ms,
            identity: Identity::new(info),
            request_id: request.id,
            domain_name: &info.endpoint.domain_name,
            connection_id: info.connection,
            api_id: &info.endpoint.api_id,
            // The claims are already JSON, so they are embedded as they are.
            claims: authorized
                .and_then(|authorized| RawValue::from_string(authorized.claims_json()?).ok()),
            idempotency_key: None,
        }
    }

    /// Adds the claims that are `false` to `authorizer`, so that a template can print and compare
    /// them.
    pub(super) fn with_false_claims(mut self) -> RequestContext<'a> {
        if let Some(authorizer) = &mut self.authorizer {
            authorizer.has_false_claims = true;
        }
        self
    }

    pub(super) fn with_idempotency_key(
        self,
        idempotency_key: Option<&'a str>,
    ) -> RequestContext<'a> {
        RequestContext { idempotency_key, ..self }
    }
}

impl<'a> Identity<'a> {
    fn new(info: &'a ConnectionInfo) -> Identity<'a> {
        let api_key = info.api_key.as_ref();
        let signer = info.signer.as_ref();
        // For an IAM user, `caller` and `user` are both the user's ID. API Gateway gives them
        // different values only for assumed roles.
        let user = signer.map(|signer| &*signer.user);
        Identity {
            account_id: signer.map(|signer| &*signer.account_id),
            caller: user,
            user,
            access_key: signer.map(|signer| &*signer.access_key),
            user_arn: signer.map(|signer| &*signer.user_arn),
            api_key: api_key.and_then(|key| key.value.as_deref()),
            api_key_id: api_key.map(|key| &*key.id),
            user_agent: info.user_agent.as_deref(),
            source_ip: info.source_ip,
        }
    }
}

impl Serialize for AuthorizerMember<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Authorized { principal_id, context, .. } = self.authorized;
        let mut map = serializer.serialize_map(None)?;
        let write = |(key, value): &(Box<str>, Box<str>)| match &**key {
            // These two are written below, and an object must not have a member twice.
            "principalId" | "integrationLatency" => Ok(()),
            _ => map.serialize_entry(key, value),
        };
        if self.has_false_claims {
            context.iter().try_for_each(write)?;
        } else {
            self.authorized.event_context().try_for_each(write)?;
        }
        map.serialize_entry("principalId", principal_id)?;
        if let Some(latency_ms) = self.latency_ms {
            map.serialize_entry("integrationLatency", &latency_ms)?;
        }
        map.end()
    }
}

fn as_text<S: Serializer>(
    value: &impl std::fmt::Display,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}
