//! Implements `posthorn.v1.DeploymentService`: validates and authorizes its requests, and passes
//! them to the engine's [`Deployer`].
//!
//! A *document* is the definition of one API. Each stored document is a numbered *deployment*,
//! which the API's *stages* (instances, such as `prod`) can serve. A *revision* identifies the
//! state of a deployed API, so that a caller can detect a concurrent change. A *grant* is the
//! operator's setting that allows an API to be deployed.

mod access;
mod export;
mod replies;
mod restore;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_api_gateway::address::DEFAULT_STAGE;
use posthorn_base::clock::epoch_ms;
use posthorn_base::count_limit::KeyedCountLimit;
use posthorn_base::ids;
use posthorn_cluster::deployments::restore::PLACEHOLDER_STAGE;
use posthorn_cluster::deployments::{
    Authorship, Deploy, DeployRejection, DeployRequestId, DocumentSource, Quota,
};
use posthorn_config::deployed::Document;
use posthorn_config::parsing::values::is_name;
use posthorn_engine::deployments::{
    DeployError, DeployRequest, Deployer, DocumentOrigin, Revision,
};
use posthorn_engine::entry_points::Engine;
use posthorn_engine::operator::Operator;
use posthorn_proto::v1::deployment_service_server::DeploymentService;
use posthorn_proto::v1::{
    self, DeployResponse, GetDeploymentRequest, GetDeploymentResponse, ListDeploymentsRequest,
    ListDeploymentsResponse, RemoveStageRequest, RemoveStageResponse, RestoreBansRequest,
    RestoreBansResponse, deploy_request,
};
use posthorn_types::message::idempotency::IdempotencyKey;
use tonic::{Request, Response, Status};

use crate::calls::responses::Responses;
use crate::checks::callers::audit::Audit;
use crate::checks::grpc_status::{ApiError, invalid};
use crate::checks::inputs::fields::{TIMEOUT_MAX, request_deadline};
use crate::services::bans;
use crate::services::deployments::access::DeploymentAccess;
use crate::services::deployments::replies::to_status;
use crate::services::grpc_service::grpc_service;

const NOTE_BYTES_MAX: usize = 256;
/// The limit for the name of an author in a backup. It is far above the names that callers have.
const AUTHOR_BYTES_MAX: usize = 4096;
/// A call ends up to this long before its deadline, so that its caller still learns how far it has
/// come.
const RESPONSE_MARGIN_MAX: Duration = Duration::from_millis(500);

/// The implementation of `DeploymentService`.
pub(crate) struct DeploymentApi {
    operator: Arc<Operator>,
    engine: Arc<Engine>,
    /// The exports in progress, by principal.
    exports: Arc<KeyedCountLimit<String>>,
}

grpc_service! {
    impl DeploymentService for DeploymentApi {
        type ExportDeploymentsStream = Responses<v1::ExportDeploymentsResponse>;
        fn deploy(v1::DeployRequest) -> DeployResponse;
        fn get_deployment(GetDeploymentRequest) -> GetDeploymentResponse;
        fn list_deployments(ListDeploymentsRequest) -> ListDeploymentsResponse;
        fn remove_stage(RemoveStageRequest) -> RemoveStageResponse;
        fn restore_bans(RestoreBansRequest) -> RestoreBansResponse;
        fn export_deployments(v1::ExportDeploymentsRequest) -> Responses<v1::ExportDeploymentsResponse>;
    }
}

impl DeploymentApi {
    pub(crate) fn new(operator: Arc<Operator>, engine: Arc<Engine>) -> DeploymentApi {
        DeploymentApi { operator, engine, exports: Arc::default() }
    }

    async fn deploy(
        &self,
        request: Request<v1::DeployRequest>,
    ) -> Result<Response<DeployResponse>, Status> {
        let target = describe_for_audit(request.get_ref());
        let audit = Audit::for_grpc(&request, "Deploy")?.with_audience(&target);
        let access = self.access(&request)?;
        let deadline = work_deadline(&request);
        let mut request = request.into_inner();
        let restored = request.restore.take();
        let origin = if restored.is_some() {
            access.require_restore()?;
            DocumentOrigin::Export
        } else {
            DocumentOrigin::Upload
        };
        let (mut deploy_request, warnings) =
            self.parse_deploy_request(request, origin, &access).await?;
        let mut restored_documents = Vec::new();
        if let Some(mut restored) = restored {
            restored_documents =
                restore::take_documents(&mut restored, &deploy_request, self.deployer()).await?;
            deploy_request = restore::to_restore(deploy_request, &restored, &restored_documents)?;
        }
        if deploy_request.reclaims_id() {
            deploy_request.nodes_with_same_file =
                restore::nodes_with_same_file(&deploy_request.api, &access.config, &self.operator)
                    .await;
        }

        let mut audit = audit.begin();
        let result = self.deployer().deploy(&deploy_request, deadline).await;
        if let Ok(deployed) = &result {
            audit = audit.with_audience(format_args!("{target}: deployment {}", deployed.number));
        }
        // Audit only an error's reason, because the errors of a document may quote its secrets.
        let _ = audit.end(result.as_ref().map_err(|error| replies::code_and_reason(error).1));
        let mut response = replies::to_deploy_response(result.map_err(to_status)?, warnings);
        if restored_documents.iter().any(Option::is_none) {
            let api = &deploy_request.api;
            response.warnings.push(format!("an unreadable deployment of `{api}` is left out"));
        }
        if !deploy_request.is_dry_run {
            response.restored_deployments =
                self.deployer().numbers_of(&deploy_request.api, &restored_documents);
        }
        Ok(Response::new(response))
    }

    async fn get_deployment(
        &self,
        request: Request<GetDeploymentRequest>,
    ) -> Result<Response<GetDeploymentResponse>, Status> {
        let access = self.access(&request)?;
        let GetDeploymentRequest { api_id, deployment } = request.into_inner();
        let api = parse_api_id(&api_id)?;

        // Everyone who may inspect the API gets a masked definition. Only a caller that may deploy
        // it also gets the document itself.
        let mut response = GetDeploymentResponse::default();
        let masked = if deployment == 0 {
            // The number 0 stands for the definition in the node's files.
            let file = access.config.verdicts.owners.get(&format!("apis.{api}"));
            response.file = file.cloned().unwrap_or_default();
            Some(access.config.definitions.api(&api).clone())
                .filter(|definition| !definition.is_null())
        } else {
            let deployments = self.deployer().read().await.map_err(to_status)?;
            let stored = deployments.document(&api, deployment).ok();
            let document =
                stored.and_then(|stored| Document::stored(&api, stored.format, &stored.text));
            if access.may_deploy(&api) {
                response.document = document.as_ref().map(Document::to_json).unwrap_or_default();
            }
            document.map(|document| document.masked())
        };

        let Some(visible) =
            masked.and_then(|definition| replies::visible_part(&api, definition, &access))
        else {
            // A caller without any permission for the API must not learn which deployments exist.
            // The empty name stands for all stages.
            if !access.may_inspect(&api, "") {
                access.require_deploy(&api)?;
            }
            return Err(to_status(DeployRejection::UnknownDeployment(deployment).into()));
        };
        Ok(Response::new(GetDeploymentResponse { masked_document: visible, ..response }))
    }

    async fn list_deployments(
        &self,
        request: Request<ListDeploymentsRequest>,
    ) -> Result<Response<ListDeploymentsResponse>, Status> {
        let access = self.access(&request)?;
        let api_id = &request.get_ref().api_id;
        let only_api = if api_id.is_empty() { None } else { Some(parse_api_id(api_id)?) };
        let deployments = self.deployer().read().await.map_err(to_status)?;
        Ok(Response::new(replies::list(
            &deployments,
            only_api.as_deref(),
            &access,
            self.deployer(),
        )))
    }

    async fn remove_stage(
        &self,
        request: Request<RemoveStageRequest>,
    ) -> Result<Response<RemoveStageResponse>, Status> {
        let RemoveStageRequest { api_id, stage, expected_revision } = request.get_ref();
        let audit = Audit::for_grpc(&request, "RemoveStage")?
            .with_audience(format_args!("{api_id}/{stage}"));
        self.access(&request)?.require_deploy(&parse_api_id(api_id)?)?;
        if !is_stage_name(stage) && stage != PLACEHOLDER_STAGE {
            return Err(invalid("stage: must be the name of a stage"));
        }
        let expected = parse_revision(expected_revision)?;

        let audit = audit.begin();
        let removed =
            self.deployer().remove_stage(api_id, stage, expected, work_deadline(&request));
        let removed: Result<_, DeployError> =
            audit.end_counted(removed.await, |(closed, _)| *closed);
        let (closed, is_api_removed) = removed.map_err(to_status)?;
        Ok(Response::new(RemoveStageResponse { closed, is_api_removed }))
    }

    async fn export_deployments(
        &self,
        request: Request<v1::ExportDeploymentsRequest>,
    ) -> Result<Response<Responses<v1::ExportDeploymentsResponse>>, Status> {
        let access = self.access(&request)?;
        let Some(permit) = self.exports.enter(access.caller.name().to_owned(), Some(1)) else {
            return Err(export::busy("this node is sending another export to the same principal"));
        };
        let source = if request.get_ref().stale {
            let source = self.deployer().stale_export_source().await;
            source.map_err(|error| export::busy(&format!("cannot read the log: {error}")))?
        } else {
            self.deployer().export_source().await.map_err(to_status)?
        };
        Ok(Response::new(export::stream(source, access, permit)))
    }

    async fn restore_bans(
        &self,
        request: Request<RestoreBansRequest>,
    ) -> Result<Response<RestoreBansResponse>, Status> {
        let audit = Audit::for_grpc(&request, "RestoreBans")?
            .with_audience(format_args!("{} bans", request.get_ref().bans.len()));
        self.access(&request)?.require_restore()?;
        let deadline = work_deadline(&request);
        let batch = request.into_inner().bans;
        if batch.iter().any(|ban| ban.made_by.len() > AUTHOR_BYTES_MAX) {
            return Err(invalid("made_by: has more than 4096 bytes"));
        }
        let decoded = batch.into_iter().map(bans::decode).collect::<Result<_, _>>()?;

        let audit = audit.begin();
        let restored = bans::with_deadline(deadline, self.engine.bans.restore(decoded, deadline));
        audit.end(restored.await).map_err(ApiError::from)?;
        Ok(Response::new(RestoreBansResponse {}))
    }

    /// Authorizes and validates a `Deploy` call, and converts it to the engine's request. Also
    /// returns the warnings about a new document.
    async fn parse_deploy_request(
        &self,
        request: v1::DeployRequest,
        origin: DocumentOrigin,
        access: &DeploymentAccess,
    ) -> Result<(DeployRequest, Vec<String>), Status> {
        let api = parse_api_id(&request.api_id)?;
        let grant = access.require_grant(&api)?;
        let expected = parse_revision(&request.expected_revision)?;
        if request.stages.is_empty() || !request.stages.iter().all(|name| is_stage_name(name)) {
            return Err(invalid(
                "stages: needs at least one, each $default or 1 to 128 characters of A-Z, a-z, 0-9, - and _",
            ));
        }
        if request.note.len() > NOTE_BYTES_MAX {
            return Err(invalid("note: has more than 256 bytes"));
        }
        let promoted_from = Some(request.promoted_from).filter(|stage| !stage.is_empty());
        if promoted_from.is_some()
            && !matches!(request.source, Some(deploy_request::Source::Deployment(_)))
        {
            return Err(invalid("promoted_from: needs a deployment"));
        }

        let (source, warnings) = match request.source {
            Some(deploy_request::Source::Document(text)) => {
                let parse =
                    self.deployer().parse(api.clone(), request.stages.clone(), text, origin);
                let (document, warnings) = parse.await.map_err(to_status)?;
                (DocumentSource::New(document), warnings)
            }
            Some(deploy_request::Source::Deployment(number)) => {
                (DocumentSource::Stored(number), Vec::new())
            }
            None => return Err(invalid("document or deployment: one is required")),
        };

        let stages: BTreeSet<_> = request.stages.into_iter().map(Arc::from).collect();
        let author = access.caller.name();
        // The ID lets the cluster recognize a retry. A dry run, or a request without an ID, gets a
        // random one.
        let id = if request.request_id.is_empty() || request.dry_run {
            u64::from_le_bytes(ids::random())
        } else {
            IdempotencyKey::new(author, &request.request_id).for_topic(0)
        };

        let deploy = Deploy {
            request: DeployRequestId { id, content: content_hash(&source, &stages) },
            source,
            stages,
            authorship: Authorship {
                author: author.into(),
                at_ms: epoch_ms(),
                note: request.note.into(),
            },
            quota: grant
                .prefix()
                .map(|prefix| Quota { prefix: prefix.into(), apis_max: grant.apis_max }),
            is_restoring: false,
        };
        let deploy_request = DeployRequest {
            api,
            expected,
            deploy,
            promoted_from,
            is_dry_run: request.dry_run,
            is_forced: request.force,
            is_behind_file: request.behind_file,
            restore: None,
            nodes_with_same_file: BTreeSet::new(),
        };
        Ok((deploy_request, warnings))
    }

    fn access<T>(&self, request: &Request<T>) -> Result<DeploymentAccess, Status> {
        DeploymentAccess::for_request(request, self.deployer().serving().config())
    }

    fn deployer(&self) -> &Deployer {
        &self.operator.deployer
    }
}

/// Describes the API, the stages and the flags of a request, for the audit log.
fn describe_for_audit(request: &v1::DeployRequest) -> String {
    let mut flags = String::new();
    for (is_set, name) in [
        (request.dry_run, " dry_run"),
        (request.force, " force"),
        (request.behind_file, " behind_file"),
        (request.restore.is_some(), " restore"),
    ] {
        if is_set {
            flags.push_str(name);
        }
    }
    format!("{}/{}{flags}", request.api_id, request.stages.join(","))
}

/// Hashes what a request deploys and to which stages. This detects a request ID that is reused for
/// other content.
fn content_hash(source: &DocumentSource, stages: &BTreeSet<Arc<str>>) -> u64 {
    let stages = stages.iter().map(|name| &**name).collect::<Vec<_>>().join(",");
    // `IdempotencyKey` only serves as a stable hash here.
    match source {
        DocumentSource::New(document) => IdempotencyKey::new(&stages, &document.text).for_topic(0),
        DocumentSource::Stored(number) => IdempotencyKey::new(&stages, "").for_topic(*number),
    }
}

/// Returns the deadline for a call's work. It leaves 20 % of the caller's time for the response,
/// but at most [`RESPONSE_MARGIN_MAX`].
fn work_deadline<T>(request: &Request<T>) -> Instant {
    let deadline = request_deadline(request, TIMEOUT_MAX);
    let now = Instant::now();
    let left = deadline.saturating_duration_since(now);
    now + left.saturating_sub(RESPONSE_MARGIN_MAX.min(left / 5))
}

fn parse_api_id(id: &str) -> Result<Arc<str>, Status> {
    let message = "api_id: must be 1 to 128 characters of A-Z, a-z, 0-9, - and _";
    if is_name(id) { Ok(id.into()) } else { Err(invalid(message)) }
}

fn is_stage_name(name: &str) -> bool {
    is_name(name) || name == DEFAULT_STAGE
}

/// Parses the field `expected_revision`. Returns `None` if it is empty.
fn parse_revision(text: &str) -> Result<Option<Revision>, Status> {
    if text.is_empty() {
        return Ok(None);
    }
    let message = "expected_revision: must be a revision from an earlier response";
    Revision::parse(text).map(Some).ok_or_else(|| invalid(message))
}
