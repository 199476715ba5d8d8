//! `AdminService.ListBusiest`: validates the request, and limits it to the *stages* (instances of
//! APIs) that the caller may inspect.

use posthorn_auth::principal::Verb;
use posthorn_auth::scope::Scope;
use posthorn_authorization::callers::Denied;
use posthorn_engine::entry_points::Engine;
use posthorn_engine::operator::Operator;
use posthorn_proto::cluster::v1::{BusiestQuery, StageFilter};
use posthorn_proto::v1::{BusiestKind, ListBusiestRequest, ListBusiestResponse};
use tonic::{Request, Response, Status};

use crate::checks::callers::authentication::caller_scope;
use crate::checks::grpc_status::{ApiError, invalid};

/// Serves a `ListBusiest` call.
pub(super) async fn list(
    operator: &Operator,
    engine: &Engine,
    request: Request<ListBusiestRequest>,
) -> Result<Response<ListBusiestResponse>, Status> {
    let scope = caller_scope(&request, Verb::Inspect)?;
    let ListBusiestRequest { kind, order, api_id, stage, count } = request.into_inner();
    let stages = permitted_stages(engine, &scope, StageFilter { api_id, stage })?;

    let Some(response) =
        operator.busiest(BusiestQuery { kind, order, stages }, &scope, count).await
    else {
        // Either the kind or the order is unknown.
        return Err(match BusiestKind::try_from(kind) {
            Ok(_) => invalid("order: must be messages, bytes or backlog"),
            Err(_) => invalid("kind: must be connections, users, addresses or groups"),
        });
    };
    Ok(Response::new(response))
}

/// Returns the filters for the stages that match `requested` and that the caller may inspect.
///
/// The nodes leave out all other stages before they choose the busiest clients. Otherwise clients
/// that the caller may not see could push the visible ones off the list.
fn permitted_stages(
    engine: &Engine,
    scope: &Scope,
    requested: StageFilter,
) -> Result<Vec<StageFilter>, ApiError> {
    let name_matches = |wanted: &str, name: &str| wanted.is_empty() || wanted == name;
    let defined = engine.stages();
    let permitted: Vec<_> = defined
        .all()
        .map(|stage| StageFilter {
            api_id: stage.identity.api_id.to_string(),
            stage: stage.identity.name.to_string(),
        })
        .filter(|filter| {
            name_matches(&requested.api_id, &filter.api_id)
                && name_matches(&requested.stage, &filter.stage)
        })
        .filter(|filter| scope.covers_stage(&filter.api_id, &filter.stage))
        .collect();

    let is_unfiltered = requested == StageFilter::default();
    let api = if requested.api_id.is_empty() { "*" } else { &requested.api_id };
    let stage = if requested.stage.is_empty() { "*" } else { &requested.stage };
    let has_result = is_unfiltered || !permitted.is_empty();
    // If the caller may inspect only a part of what it has requested, it gets that part.
    if !scope.covers_stage(api, stage) {
        if has_result {
            return Ok(permitted);
        }
        return Err(ApiError::denied_for_stage(Denied(Verb::Inspect), api, stage));
    }

    // The caller may inspect all that it has requested. Pass its filter on, which also finds the
    // clients of a stage that was removed.
    if has_result || engine.topics.has_stage(api, stage) {
        return Ok(vec![requested]);
    }
    Err(ApiError::unknown_stage(engine, &format!("{api}/{stage}")))
}
