//! Entries in the access log and the audit log, for calls of the `@connections` API.

use std::sync::Arc;

use axum::http::header;
use axum::http::request::Parts;
use axum::response::Response;
use posthorn_api_gateway::address::without_default_port;
use posthorn_api_gateway::event::context::RequestMeta;
use posthorn_auth::principal::Verb;
use posthorn_authorization::callers::Caller;
use posthorn_stages::Stage;
use posthorn_stages::request_record::CallOutcome;
use posthorn_types::connection_info::{ConnectionInfo, StageEndpoint};
use posthorn_types::ids::ConnectionId;

use crate::checks::callers::audit;
use crate::checks::callers::hosts::request_host;
use crate::checks::callers::remote::Remote;
use crate::services::management::path::{ManagementPath, PathResource, Subresource};
use crate::services::management::response::ERROR_TYPE;

/// A call that is written to the access log of the *stage* (instance of an API) in its path, once
/// it has its response.
pub(super) struct LoggedCall {
    stage: Arc<Stage>,
    /// Describes the caller. Only the connection ID is that of the client.
    info: ConnectionInfo,
    /// The call's method and route, in API Gateway's format.
    route_key: String,
}

impl LoggedCall {
    /// Returns `None` if the stage has no access log.
    pub(super) fn new(
        stage: &Arc<Stage>,
        connection: ConnectionId,
        head: &Parts,
    ) -> Option<LoggedCall> {
        stage.access_log.as_ref()?;
        let Remote { ip: source_ip, is_secure } = head.extensions.get().copied()?;
        let user_agent = head.headers.get(header::USER_AGENT).and_then(|agent| agent.to_str().ok());
        let info = ConnectionInfo {
            connection,
            endpoint: Arc::new(StageEndpoint {
                api_id: stage.identity.api_id.clone(),
                stage: stage.identity.name.clone(),
                domain_name: without_default_port(request_host(head), is_secure).into(),
                host: request_host(head).into(),
            }),
            source_ip,
            user_agent: user_agent.map(Into::into),
            connected_at_ms: 0,
            api_key: None,
            authorized: None,
            signer: None,
        };
        let route_key = format!("{} /@connections/{{connectionId}}", head.method);
        Some(LoggedCall { stage: stage.clone(), info, route_key })
    }

    /// Writes the entry. `authorizer_error` is the reason if the caller's credential was rejected.
    pub(super) fn log(
        &self,
        request: RequestMeta,
        response: &Response,
        authorizer_error: Option<&str>,
    ) {
        let exception = response.headers().get(ERROR_TYPE).and_then(|value| value.to_str().ok());
        let status = response.status().as_u16();
        let outcome = CallOutcome { status, error: exception, authorizer_error };
        self.stage.log_call(&self.info, request, &self.route_key, outcome);
    }
}

/// Attaches a provisional line of the audit log to a request that deletes a connection or a
/// *history* (the stored messages of a topic). The line reports a rejection when the request is
/// dropped, unless the deletion has replaced it with its own.
pub(super) fn attach_provisional_audit(
    verb: Verb,
    caller: &Caller,
    head: &mut Parts,
    target: &ManagementPath,
) {
    let (call, audience) = match (verb, target.resource, target.subresource) {
        (Verb::Delete, PathResource::Connection, _) => {
            ("DeleteConnection", format!("connection {}", target.id))
        }
        (Verb::Delete, _, Some(Subresource::History)) => {
            ("DeleteHistory", head.uri.path().to_owned())
        }
        _ => return,
    };
    audit::expect(&mut head.extensions, caller.name(), call, &audience);
}
