//! Lists the latest failed requests of clients, from all nodes.
//!
//! A *failure* is one kind of error at one route or integration, with its count and its latest
//! requests.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use posthorn_api_gateway::failures as core;
use posthorn_api_gateway::failures::{ERRORS_MAX, LATEST_MAX};
use posthorn_auth::scope::Scope;
use posthorn_base::clock::epoch_ms;
use posthorn_fabric::Peer;
use posthorn_integration::redaction::hide_quotes;
use posthorn_proto::cluster::v1::Method;
use posthorn_proto::v1::{
    FailedRequest, Failure, FailureReason, ListFailuresRequest, ListFailuresResponse,
};
use posthorn_types::ids::NodeId;
use prost::Message as _;

use crate::operator::Operator;

/// How long other nodes may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of failures in a response. With [`LATEST_MAX`] requests each, they have less
/// than the 4 MiB that gRPC clients accept by default.
const FAILURES_MAX: usize = 1000;

impl Operator {
    /// Lists the failures in `scope` that match a filter. The response names the nodes that have
    /// not responded within `RESPONSE_TIMEOUT`.
    ///
    /// Error texts may quote a client. The quotes are hidden, except in the stages that
    /// `with_payloads` covers.
    pub async fn failures(
        &self,
        filter: &ListFailuresRequest,
        scope: &Scope,
        with_payloads: Option<&Scope>,
    ) -> ListFailuresResponse {
        let peers = self.nodes();
        let responses = join_all(peers.values().map(|peer| self.fetch_failures(peer))).await;
        let mut failures = Vec::new();
        let mut missing = Vec::new();
        for (node, response) in peers.keys().zip(responses) {
            match response {
                Some(response) => failures.extend(response.failures),
                None => missing.push(node.0),
            }
        }

        failures.retain(|failure| scope.covers_stage(&failure.api_id, &failure.stage));
        // Hide the quotes before searching for the filter's text. Otherwise a match would reveal
        // the hidden text.
        for failure in &mut failures {
            if !with_payloads
                .is_some_and(|allowed| allowed.covers_stage(&failure.api_id, &failure.stage))
            {
                hide_quotes(failure);
            }
        }
        let failures = failures.into_iter().filter_map(|failure| matching(failure, filter));
        ListFailuresResponse { failures: merge_by_kind(failures), missing_node_ids: missing }
    }

    /// Returns the failures of one node. `None` if the node does not respond.
    async fn fetch_failures(&self, peer: &Peer) -> Option<ListFailuresResponse> {
        if peer.node == self.consensus.node() {
            return Some(self.local_failures());
        }
        let method = Method::Failures as u8;
        let response = self.fabric.call(peer, method, Bytes::new(), RESPONSE_TIMEOUT).await;
        ListFailuresResponse::decode(response.ok()?).ok()
    }

    pub(super) fn local_failures(&self) -> ListFailuresResponse {
        let node = self.consensus.node();
        let stages = self.engine.stages();
        let recorded = stages.failures.lock();
        let failures = recorded.iter().map(|(kind, failures)| encode_failure(node, kind, failures));
        ListFailuresResponse { failures: failures.collect(), missing_node_ids: Vec::new() }
    }
}

/// Merges the failures of the same kind at several nodes, and leaves out the kinds without a
/// request. The latest come first.
fn merge_by_kind(failures: impl Iterator<Item = Failure>) -> Vec<Failure> {
    let mut kinds: BTreeMap<_, Failure> = BTreeMap::new();
    for failure in failures {
        let Failure { api_id, stage, route, integration_id, reason, status, .. } = failure.clone();
        let kind = (api_id, stage, route, integration_id, reason, status);
        let Some(merged) = kinds.get_mut(&kind) else {
            kinds.insert(kind, failure);
            continue;
        };
        merged.count += failure.count;
        merged.recent_count += failure.recent_count;
        merged.first_at_ms = merged.first_at_ms.min(failure.first_at_ms);
        merged.requests.extend(failure.requests);
        merged.requests.sort_by_key(|request| std::cmp::Reverse(request.at_ms));
        merged.requests.truncate(LATEST_MAX);
        // As at each node, only the latest requests keep their error text.
        for request in merged.requests.iter_mut().skip(ERRORS_MAX) {
            request.error.clear();
        }
    }

    let mut failures: Vec<_> =
        kinds.into_values().filter(|failure| !failure.requests.is_empty()).collect();
    failures.sort_by_key(|failure| {
        std::cmp::Reverse(failure.requests.first().map(|request| request.at_ms))
    });
    failures.truncate(FAILURES_MAX);
    failures
}

/// Returns a failure with the requests that match a filter. `None` if it belongs to another stage
/// or route. A failure without matching requests still adds to the counts of its kind.
fn matching(mut failure: Failure, filter: &ListFailuresRequest) -> Option<Failure> {
    let ListFailuresRequest { api_id, stage, route, text } = filter;
    let is_wanted = |wanted: &str, value: &str| wanted.is_empty() || wanted == value;
    if !is_wanted(api_id, &failure.api_id)
        || !is_wanted(stage, &failure.stage)
        || !is_wanted(route, failure.route.as_deref().unwrap_or_default())
    {
        return None;
    }

    let text = text.to_lowercase();
    let has_text = |value: &str| value.to_lowercase().contains(&text);
    let reason = failure.reason().as_str_name().trim_start_matches("FAILURE_REASON_");
    // If the text matches the failure itself, all its requests are kept.
    if !has_text(&failure.integration_id) && !has_text(reason) {
        failure.requests.retain(|request| {
            [&request.connection_id, &request.request_id, &request.error]
                .into_iter()
                .any(|value| has_text(value))
        });
    }
    Some(failure)
}

/// Converts a node's failures of one kind for the API.
fn encode_failure(
    NodeId(node_id): NodeId,
    kind: &core::FailureKind,
    failures: &core::Failures,
) -> Failure {
    let (reason, status) = encode_reason(kind.reason);
    let requests = failures.latest.iter().rev().map(|request| FailedRequest {
        at_ms: request.at_ms.cast_signed(),
        node_id,
        connection_id: request.connection.map_or_else(String::new, |id| id.to_string()),
        request_id: request.request.map_or_else(String::new, |id| id.to_string()),
        duration_ms: request.duration_ms,
        error: request.error.to_string(),
    });
    Failure {
        api_id: kind.api.to_string(),
        stage: kind.stage.to_string(),
        route: kind.route.as_deref().map(str::to_owned),
        integration_id: kind.integration.as_deref().unwrap_or_default().to_owned(),
        reason: reason.into(),
        status: status.into(),
        count: failures.count,
        recent_count: failures.recent_count(epoch_ms()),
        first_at_ms: failures.first_at_ms.cast_signed(),
        requests: requests.collect(),
    }
}

/// Converts a reason for the API. Also returns the backend's status, or 0 if the reason has none.
fn encode_reason(reason: core::FailureReason) -> (FailureReason, u16) {
    let reason = match reason {
        core::FailureReason::Status(status) => return (FailureReason::ErrorStatus, status),
        core::FailureReason::Rejected(status) => return (FailureReason::Rejected, status),
        core::FailureReason::Slow => FailureReason::Slow,
        core::FailureReason::CallerCredentials => FailureReason::CallerCredentials,
        core::FailureReason::CallerPermission => FailureReason::CallerPermission,
        core::FailureReason::Banned => FailureReason::Banned,
        core::FailureReason::TooManyBans => FailureReason::TooManyBans,
        core::FailureReason::Dropped => FailureReason::Dropped,
        core::FailureReason::CellUnreachable => FailureReason::CellUnreachable,
        core::FailureReason::TimedOut => FailureReason::TimedOut,
        core::FailureReason::Unreachable => FailureReason::Unreachable,
        core::FailureReason::Interrupted => FailureReason::Interrupted,
        core::FailureReason::FunctionError => FailureReason::FunctionError,
        core::FailureReason::InvalidResponse => FailureReason::InvalidResponse,
        core::FailureReason::QueueFull => FailureReason::QueueFull,
        core::FailureReason::NotMapped => FailureReason::NotMapped,
        core::FailureReason::Authorizer => FailureReason::Authorizer,
        core::FailureReason::GivenUp => FailureReason::GivenUp,
        core::FailureReason::NoRoute => FailureReason::NoRoute,
        core::FailureReason::InvalidMessage => FailureReason::InvalidMessage,
        core::FailureReason::Throttled => FailureReason::Throttled,
        core::FailureReason::UnknownStage => FailureReason::UnknownStage,
        core::FailureReason::Credentials => FailureReason::Credentials,
        core::FailureReason::InvalidParameter => FailureReason::InvalidParameter,
        core::FailureReason::Warning => FailureReason::Warning,
        core::FailureReason::InvalidHandshake => FailureReason::InvalidHandshake,
        core::FailureReason::Unavailable => FailureReason::Unavailable,
        core::FailureReason::Closed => FailureReason::Closed,
        core::FailureReason::UserLimit => FailureReason::UserLimit,
        core::FailureReason::PostFailed => FailureReason::PostFailed,
        core::FailureReason::Discarded => FailureReason::Discarded,
        core::FailureReason::TlsCertificate => FailureReason::TlsCertificate,
        core::FailureReason::TlsHandshake => FailureReason::TlsHandshake,
    };
    (reason, 0)
}
