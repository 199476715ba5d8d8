//! Implements `posthorn.v1.AdminService`. Each method authorizes an operator's request, and passes
//! it to the engine's [`Operator`].
//!
//! Permissions, or *verbs*, are given per *stage* (an instance of an API, such as `chat/prod`). A
//! caller's *scope* is the set of stages for which it has a permission.
//!
//! Methods that change something or reveal secrets also write a line to the audit log. They create
//! an `Audit` before their checks, and name the call's target as its *audience*. The line says
//! `rejected` if the method returns before `Audit::begin`. `Audit::end` records the outcome.

use std::sync::Arc;
use std::time::Duration;

use posthorn_auth::principal::Verb;
use posthorn_authorization::callers::Denied;
use posthorn_authorization::hubs::TokenRequest;
use posthorn_base::clock::epoch_ms;
use posthorn_engine::entry_points::Engine;
use posthorn_engine::operator::Operator;
use posthorn_proto::v1::admin_service_server::AdminService;
use posthorn_proto::v1::{
    CreateClientTokenRequest, CreateClientTokenResponse, DrainNodeRequest, DrainNodeResponse,
    GetClusterRequest, GetClusterResponse, GetDiagnosticsRequest, GetDiagnosticsResponse,
    GetTrafficRequest, GetTrafficResponse, ListApisRequest, ListApisResponse, ListBusiestRequest,
    ListBusiestResponse, ListFailuresRequest, ListFailuresResponse, ListGroupsRequest,
    ListGroupsResponse, RemoveNodeRequest, RemoveNodeResponse, TailRequest, TailResponse,
};
use posthorn_types::ids::NodeId;
use tonic::{Request, Response, Status};

use crate::calls::responses::Responses;
use crate::checks::callers::audit::Audit;
use crate::checks::callers::authentication::{authenticated_caller, caller_scope};
use crate::checks::grpc_status::{ApiError, invalid};
use crate::checks::inputs::fields::{parse_connection_id, request_deadline};
use crate::services::grpc_service::grpc_service;
use crate::services::tail;

/// The default timeout for finding the stage of a connection.
const FIND_TIMEOUT: Duration = Duration::from_secs(10);
/// The lifetime of a client's token if the request sets none.
const DEFAULT_TOKEN_MINUTES: u32 = 60;

/// The implementation of `AdminService`.
pub(crate) struct AdminApi {
    operator: Arc<Operator>,
    engine: Arc<Engine>,
}

grpc_service! {
    impl AdminService for AdminApi {
        type TailStream = Responses<TailResponse>;
        fn get_cluster(GetClusterRequest) -> GetClusterResponse;
        fn drain_node(DrainNodeRequest) -> DrainNodeResponse;
        fn remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
        fn list_failures(ListFailuresRequest) -> ListFailuresResponse;
        fn list_groups(ListGroupsRequest) -> ListGroupsResponse;
        fn create_client_token(CreateClientTokenRequest) -> CreateClientTokenResponse;
        fn list_apis(ListApisRequest) -> ListApisResponse;
        fn get_traffic(GetTrafficRequest) -> GetTrafficResponse;
        fn get_diagnostics(GetDiagnosticsRequest) -> GetDiagnosticsResponse;
        fn list_busiest(ListBusiestRequest) -> ListBusiestResponse;
        fn tail(TailRequest) -> Responses<TailResponse>;
    }
}

impl AdminApi {
    pub(crate) fn new(operator: Arc<Operator>, engine: Arc<Engine>) -> AdminApi {
        AdminApi { operator, engine }
    }

    async fn get_cluster(
        &self,
        request: Request<GetClusterRequest>,
    ) -> Result<Response<GetClusterResponse>, Status> {
        let scope = caller_scope(&request, Verb::Inspect)?;
        let mut cluster = self.operator.survey().await;
        self.operator.hide_definitions(&mut cluster, &scope);
        Ok(Response::new(GetClusterResponse { cluster: Some(cluster) }))
    }

    async fn drain_node(
        &self,
        request: Request<DrainNodeRequest>,
    ) -> Result<Response<DrainNodeResponse>, Status> {
        let (node, audit) = authorize_for_node(&request, "DrainNode", request.get_ref().node_id)?;
        // Unless it is forced, a drain fails if the cluster cannot do without the node.
        if !request.get_ref().force {
            self.operator.check_drain(node).await.map_err(ApiError::from)?;
        }
        audit.begin().end(self.operator.drain(node).await).map_err(ApiError::from)?;
        Ok(Response::new(DrainNodeResponse {}))
    }

    async fn remove_node(
        &self,
        request: Request<RemoveNodeRequest>,
    ) -> Result<Response<RemoveNodeResponse>, Status> {
        let (node, audit) = authorize_for_node(&request, "RemoveNode", request.get_ref().node_id)?;
        audit.begin().end(self.operator.remove(node).await).map_err(ApiError::from)?;
        Ok(Response::new(RemoveNodeResponse {}))
    }

    async fn list_failures(
        &self,
        request: Request<ListFailuresRequest>,
    ) -> Result<Response<ListFailuresResponse>, Status> {
        let scope = caller_scope(&request, Verb::Inspect)?;
        // Clients' payloads are shown only for stages in which the caller may also operate.
        let payload_scope = caller_scope(&request, Verb::Operate).ok();
        let failures = self.operator.failures(request.get_ref(), &scope, payload_scope.as_ref());
        Ok(Response::new(failures.await))
    }

    async fn list_groups(
        &self,
        request: Request<ListGroupsRequest>,
    ) -> Result<Response<ListGroupsResponse>, Status> {
        let query = request.get_ref();
        if !caller_scope(&request, Verb::Inspect)?.covers_stage(&query.api_id, &query.stage) {
            let denied = Denied(Verb::Inspect);
            return Err(ApiError::denied_for_stage(denied, &query.api_id, &query.stage).into());
        }
        if !self.engine.topics.has_stage(&query.api_id, &query.stage) {
            let name = format!("{}/{}", query.api_id, query.stage);
            return Err(ApiError::unknown_stage(&self.engine, &name).into());
        }
        Ok(Response::new(self.operator.groups(query).await))
    }

    async fn list_apis(
        &self,
        request: Request<ListApisRequest>,
    ) -> Result<Response<ListApisResponse>, Status> {
        let scope = caller_scope(&request, Verb::Inspect)?;
        Ok(Response::new(self.operator.apis(&scope).await))
    }

    async fn get_traffic(
        &self,
        request: Request<GetTrafficRequest>,
    ) -> Result<Response<GetTrafficResponse>, Status> {
        let scope = caller_scope(&request, Verb::Inspect)?;
        let api = &*request.get_ref().api_id;
        let served = self.engine.stages();
        let stages: Vec<_> = served
            .all()
            .map(|stage| &stage.identity)
            .filter(|stage| *stage.api_id == *api && scope.covers_stage(api, &stage.name))
            .map(|stage| stage.name.to_string())
            .collect();

        // Only a caller that may inspect all stages of the API learns that it does not exist.
        if stages.is_empty() && scope.covers_stage(api, "*") {
            return Err(ApiError::unknown_stage(&self.engine, api).into());
        }
        if stages.is_empty() {
            return Err(ApiError::denied_for_stage(Denied(Verb::Inspect), api, "*").into());
        }
        Ok(Response::new(self.operator.traffic(api, stages).await))
    }

    async fn get_diagnostics(
        &self,
        request: Request<GetDiagnosticsRequest>,
    ) -> Result<Response<GetDiagnosticsResponse>, Status> {
        let node = NodeId(request.get_ref().node_id);
        let audit =
            Audit::for_grpc(&request, "GetDiagnostics")?.with_audience(format_args!("node {node}"));
        require_admin(&request)?;
        let audit = audit.begin();
        let diagnostics =
            audit.end(self.operator.diagnostics(node).await).map_err(ApiError::from)?;
        Ok(Response::new(diagnostics))
    }

    async fn list_busiest(
        &self,
        request: Request<ListBusiestRequest>,
    ) -> Result<Response<ListBusiestResponse>, Status> {
        crate::services::busiest::list(&self.operator, &self.engine, request).await
    }

    /// Signs a token with which a client can connect to a *hub* (a stage's endpoint for Web
    /// PubSub's protocols).
    async fn create_client_token(
        &self,
        request: Request<CreateClientTokenRequest>,
    ) -> Result<Response<CreateClientTokenResponse>, Status> {
        let audit = Audit::for_grpc(&request, "CreateClientToken")?;
        let caller = authenticated_caller(&request)?;
        let stages = self.engine.stages();
        let CreateClientTokenRequest { api_id, user_id, groups, roles, minutes } =
            request.get_ref();
        let audit = audit.with_audience(format_args!("{api_id} user {user_id}"));
        // The request's `api_id` is the name of a hub. It may differ from the ID of the hub's API.
        let Some(stage) = stages.for_hub_client(api_id) else {
            return Err(ApiError::unknown_stage(&self.engine, api_id).into());
        };
        let hub = &stage.identity;

        // A token must not give the caller more rights than it has itself.
        for verb in [Verb::Operate, Verb::Connect, Verb::Group, Verb::Post] {
            if !caller.may(verb, &hub.api_id, &hub.name) {
                return Err(ApiError::denied_for_stage(Denied(verb), &hub.api_id, &hub.name).into());
            }
        }

        let user = Some(&**user_id).filter(|user| !user.is_empty());
        // 0 means that the request sets no lifetime.
        let minutes = if *minutes == 0 { DEFAULT_TOKEN_MINUTES } else { *minutes };
        let token_request = TokenRequest { user, groups, roles, minutes };
        let token = stages.hub_keys.sign(
            api_id,
            [&hub.api_id, &hub.name],
            &token_request,
            epoch_ms() / 1000,
        );
        let audit = audit.with_audience(format_args!("{}/{} user {user_id}", hub.api_id, hub.name));
        let token = audit.begin().end(token).map_err(ApiError::from)?;
        Ok(Response::new(CreateClientTokenResponse { token }))
    }

    /// Streams the frames of one connection to the operator, as they are sent and received.
    async fn tail(
        &self,
        request: Request<TailRequest>,
    ) -> Result<Response<Responses<TailResponse>>, Status> {
        let with_payloads = request.get_ref().payloads;
        let audit =
            Audit::for_grpc(&request, if with_payloads { "Tail with payloads" } else { "Tail" })?;
        let audit =
            audit.with_audience(format_args!("connection {}", request.get_ref().connection_id));
        let caller = authenticated_caller(&request)?;
        let scope =
            caller_scope(&request, if with_payloads { Verb::Operate } else { Verb::Inspect })?;
        let deadline = request_deadline(&request, FIND_TIMEOUT);
        let TailRequest { connection_id, .. } = request.into_inner();
        let id = parse_connection_id(&connection_id).map_err(ApiError::from)?;

        // A connection of another *cell* (a linked cluster) can only be tailed there. A *retired*
        // cell is gone for good, so the caller is not referred to it.
        if let Some(remote) = self.engine.cells.remote(id)
            && !remote.is_retired()
        {
            return Err(ApiError::other_cell(remote.cell()).into());
        }
        if !caller.may_administer() {
            // This fails unless the connection is within the caller's scope.
            self.engine.calls.get(id, scope, deadline).await.map_err(ApiError::from)?;
        }

        let audit = audit.begin();
        let subscriber =
            audit.end(self.operator.tail(id, with_payloads).await).map_err(ApiError::from)?;
        Ok(Response::new(tail::stream_events(self.operator.clone(), subscriber)))
    }
}

/// Authorizes a call that stops a node, and returns that node and the call's audit record. The ID
/// must be present, because protobuf's default would select node 0.
fn authorize_for_node<T>(
    request: &Request<T>,
    method: &'static str,
    node_id: Option<u32>,
) -> Result<(NodeId, Audit), Status> {
    let mut audit = Audit::for_grpc(request, method)?;
    if let Some(id) = node_id {
        audit = audit.with_audience(format_args!("node {id}"));
    }
    require_admin(request)?;
    let id = node_id.ok_or_else(|| invalid("node_id: is required"))?;
    Ok((NodeId(id), audit))
}

/// Fails unless the caller has the permission `admin`.
fn require_admin<T>(request: &Request<T>) -> Result<(), Status> {
    let caller = authenticated_caller(request)?;
    if !caller.may_administer() {
        return Err(ApiError::from(Denied(Verb::Admin)).into());
    }
    Ok(())
}
