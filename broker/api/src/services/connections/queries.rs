//! The calls of `ConnectionService` that describe and list connections.

use posthorn_auth::principal::Verb;
use posthorn_cluster::listing::ListedConnection;
use posthorn_engine::delivery::wire::answers::encode_session;
use posthorn_engine::entry_points::FoundConnection;
use posthorn_proto::v1::{
    Connection, GetConnectionRequest, GetConnectionResponse, ListConnectionsRequest,
    ListConnectionsResponse,
};
use posthorn_types::message::outcome::ConnectionDetails;
use tonic::{Request, Response, Status};

use crate::checks::callers::authentication::{authenticated_caller, caller_scope};
use crate::checks::grpc_status::ApiError;
use crate::checks::inputs::fields::parse_connection_id;
use crate::services::connections::ConnectionApi;
use crate::services::{ended_connections, listing};

impl ConnectionApi {
    pub(super) async fn get_connection(
        &self,
        request: Request<GetConnectionRequest>,
    ) -> Result<Response<GetConnectionResponse>, Status> {
        let deadline = self.deadline(&request);
        let scope = caller_scope(&request, Verb::Get)?;
        let id = parse_connection_id(&request.get_ref().connection_id).map_err(ApiError::from)?;

        let found = self.engine.calls.get(id, scope, deadline).await.map_err(ApiError::from)?;
        let FoundConnection { info, details, owner } = found;
        let ConnectionDetails {
            last_active_at_ms, user_id, groups, session, behind, roles, ..
        } = *details;

        let is_operator = authenticated_caller(&request)?.may(
            Verb::Operate,
            &info.endpoint.api_id,
            &info.endpoint.stage,
        );
        // Only operators may see the claims of the client's token.
        let claims = match &info.authorized {
            Some(authorized) if is_operator => authorized.claims_json(),
            _ => None,
        };
        let connection = Connection {
            connection_id: id.to_string(),
            last_active_at_ms: last_active_at_ms.cast_signed(),
            user_id,
            groups,
            session: session.map(encode_session),
            roles,
            claims_json: claims.unwrap_or_default(),
            behind_ms: behind.map(|time| time.as_millis() as u64),
            ..listing::to_wire_connection(&ListedConnection { info, owner })
        };
        Ok(Response::new(GetConnectionResponse { connection: Some(connection) }))
    }

    pub(super) async fn list_connections(
        &self,
        request: Request<ListConnectionsRequest>,
    ) -> Result<Response<ListConnectionsResponse>, Status> {
        let deadline = self.deadline(&request);
        let scope = caller_scope(&request, Verb::List)?;
        let caller = authenticated_caller(&request)?;
        let marks_ended = request.get_ref().mark_ended;
        let (query, next_page) =
            listing::parse(request.into_inner(), &self.engine, &caller, scope.clone())?;
        listing::check_stage(&self.engine, &query, deadline).await?;
        let page = self.engine.calls.list(query, deadline).await.map_err(ApiError::from)?;
        let mut response = next_page.to_response(&page, self.engine.cells.others());
        if marks_ended {
            ended_connections::mark(&self.engine, &mut response.connections, &scope, deadline)
                .await;
        }
        Ok(Response::new(response))
    }
}
