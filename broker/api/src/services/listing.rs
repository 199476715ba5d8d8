//! `ListConnections`: parses requests, and converts pages to responses with page tokens.
//!
//! A page token names the last connection that was shown, not an offset, and is signed. So any node
//! can return the next page, and no node stores anything.

use std::time::Instant;

use posthorn_auth::scope::Scope;
use posthorn_authorization::callers::Caller;
use posthorn_base::clock;
use posthorn_cluster::listing::page_token::{QueryHash, TokenKey};
use posthorn_cluster::listing::{ConnectionFilter, ConnectionPage, ListedConnection, PageStart};
use posthorn_engine::delivery::listing::ListingRequest;
use posthorn_engine::entry_points::Engine;
use posthorn_proto::v1::{Connection, ListConnectionsRequest, ListConnectionsResponse};
use posthorn_types::ids::NodeId;
use posthorn_types::message::outcome::{DeliverError, Unavailable};

use crate::checks::grpc_status::{ApiError, BadRequest};

const PAGE_DEFAULT: usize = 100;
const PAGE_MAX: usize = 1000;

/// Signs the token for the next page of one query.
pub(super) struct PageTokenSigner {
    query_hash: QueryHash,
    key: TokenKey,
}

/// Validates a request. Returns the query for the requested page, and the signer for the next
/// page's token.
pub(super) fn parse(
    mut request: ListConnectionsRequest,
    engine: &Engine,
    caller: &Caller,
    scope: Scope,
) -> Result<(ListingRequest, PageTokenSigner), ApiError> {
    // The key is derived from the cluster's ID, which a node knows only once it has joined.
    let cluster_id = engine.cluster_id();
    let cluster_id = cluster_id.ok_or(DeliverError::Unavailable(Unavailable::NoQuorum))?;
    let key = TokenKey::for_cluster(&cluster_id);

    let connections_max = parse_page_size(request.page_size)?;
    let token = std::mem::take(&mut request.page_token);
    let is_linearizable = request.linearizable;
    let filter = parse_filter(request)?;
    let query_hash = QueryHash::new(caller.name(), &filter);

    let from = match &*token {
        "" => PageStart::FIRST,
        token => key.open(token, query_hash, clock::epoch_ms()).map_err(BadRequest::PageToken)?,
    };
    let query = ListingRequest { filter, scope, from, connections_max, is_linearizable };
    Ok((query, PageTokenSigner { query_hash, key }))
}

/// Rejects a filter for an API or a *stage* (an instance of an API) that does not exist, so that a
/// misspelled name does not look like an empty list. Only the first page is checked. A caller
/// learns nothing about stages that it may not list.
pub(super) async fn check_stage(
    engine: &Engine,
    query: &ListingRequest,
    deadline: Instant,
) -> Result<(), ApiError> {
    let api = query.filter.api_id.as_deref();
    let stage = query.filter.stage.as_deref();
    if query.from != PageStart::FIRST || api.or(stage).is_none() {
        return Ok(());
    }

    // Look for a matching stage at this node, among those that the caller may list.
    let stages = engine.stages();
    let mut may_list = query.scope.covers_stage(api.unwrap_or("*"), stage.unwrap_or("*"));
    for defined in stages.all() {
        // If the filter names only the API or only the stage, try each defined value for the other.
        let api = api.unwrap_or(&defined.identity.api_id);
        let stage = stage.unwrap_or(&defined.identity.name);
        if query.scope.covers_stage(api, stage) {
            if stages.named(api, stage).is_some() {
                return Ok(());
            }
            may_list = true;
        }
    }
    if !may_list {
        // An error would reveal that the stage does not exist.
        return Ok(());
    }

    // This node serves no matching stage, but another node may.
    let exists = match api.zip(stage) {
        Some((api, stage)) => engine.topics.find_stage(api, stage, deadline).await?,
        None => has_connections(engine, query, deadline).await?,
    };
    let name = format!("{}/{}", api.unwrap_or("*"), stage.unwrap_or("*"));
    if exists { Ok(()) } else { Err(ApiError::unknown_stage(engine, &name)) }
}

/// Whether the API or the stage of a filter has a connection at any node.
async fn has_connections(
    engine: &Engine,
    query: &ListingRequest,
    deadline: Instant,
) -> Result<bool, DeliverError> {
    let ConnectionFilter { api_id, stage, .. } = &query.filter;
    let mut next = Some(PageStart::FIRST);
    // A page may be empty although further pages follow.
    while let Some(from) = next {
        let request = ListingRequest {
            filter: ConnectionFilter {
                api_id: api_id.clone(),
                stage: stage.clone(),
                ..ConnectionFilter::default()
            },
            scope: query.scope.clone(),
            from,
            connections_max: 1,
            // Once the node has caught up for the first page, the others need not wait again.
            is_linearizable: from == PageStart::FIRST,
        };
        let page = engine.calls.list(request, deadline).await?;
        if !page.connections.is_empty() {
            return Ok(true);
        }
        next = page.next;
    }
    Ok(false)
}

impl PageTokenSigner {
    /// Converts a page to the response, with a signed token for the next page.
    pub(super) fn to_response(
        &self,
        page: &ConnectionPage,
        unreached_cells: Option<u32>,
    ) -> ListConnectionsResponse {
        let next_page_token = match page.next {
            Some(next) => self.key.seal(self.query_hash, next, clock::epoch_ms()),
            None => String::new(),
        };
        ListConnectionsResponse {
            connections: page.connections.iter().map(to_wire_connection).collect(),
            next_page_token,
            unreached_cells,
        }
    }
}

fn parse_page_size(page_size: i32) -> Result<usize, BadRequest> {
    match usize::try_from(page_size) {
        Ok(0) => Ok(PAGE_DEFAULT),
        Ok(page_size) => Ok(page_size.min(PAGE_MAX)),
        Err(_) => Err(BadRequest::Invalid("page_size: must not be negative")),
    }
}

fn parse_filter(request: ListConnectionsRequest) -> Result<ConnectionFilter, BadRequest> {
    let source_ip = non_empty(request.source_ip).map(|ip| ip.parse()).transpose();
    let source_ip =
        source_ip.map_err(|_| BadRequest::Invalid("source_ip: must be an IP address"))?;
    Ok(ConnectionFilter {
        api_id: non_empty(request.api_id),
        stage: non_empty(request.stage),
        owner: request.node_id.map(NodeId),
        source_ip,
        connected_after_ms: parse_time(
            request.connected_after_ms,
            "connected_after_ms: must not be negative",
        )?,
        connected_before_ms: parse_time(
            request.connected_before_ms,
            "connected_before_ms: must not be negative",
        )?,
    })
}

fn non_empty(text: String) -> Option<Box<str>> {
    if text.is_empty() { None } else { Some(text.into_boxed_str()) }
}

/// Validates an optional time in milliseconds. `message` is the error for a negative one.
fn parse_time(ms: Option<i64>, message: &'static str) -> Result<Option<u64>, BadRequest> {
    ms.map(u64::try_from).transpose().map_err(|_| BadRequest::Invalid(message))
}

/// Converts the facts about a connection that every node knows.
pub(super) fn to_wire_connection(listed: &ListedConnection) -> Connection {
    let ListedConnection { info, owner } = listed;
    Connection {
        connection_id: info.connection.to_string(),
        api_id: info.endpoint.api_id.to_string(),
        stage: info.endpoint.stage.to_string(),
        connected_at_ms: info.connected_at_ms.cast_signed(),
        source_ip: info.source_ip.to_string(),
        user_agent: info.user_agent.as_deref().unwrap_or_default().to_owned(),
        node_id: owner.node.0,
        // Only the node that owns the connection knows the other fields.
        ..Connection::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_sizes_are_capped_and_must_not_be_negative() {
        for (requested, size) in
            [(0, 100), (1, 1), (1000, 1000), (1001, 1000), (1_000_000_000, 1000)]
        {
            assert_eq!(parse_page_size(requested), Ok(size));
        }
        for requested in [-1, i32::MIN] {
            assert!(parse_page_size(requested).is_err());
        }
    }

    #[test]
    fn invalid_filters_are_rejected() {
        let empty = ListConnectionsRequest::default();
        assert_eq!(parse_filter(empty.clone()), Ok(ConnectionFilter::default()));
        for bad in [
            ListConnectionsRequest { source_ip: "(a+)+$".into(), ..empty.clone() },
            ListConnectionsRequest { source_ip: "192.0.2.0/24".into(), ..empty.clone() },
            ListConnectionsRequest { connected_after_ms: Some(-1), ..empty.clone() },
            ListConnectionsRequest { connected_before_ms: Some(i64::MIN), ..empty },
        ] {
            assert!(parse_filter(bad.clone()).is_err(), "{bad:?}");
        }
    }
}
