//! Converts deployed APIs and the results of their changes to responses.
//!
//! A *deployment* is one numbered version of an API's definition, and each *stage* (instance) of
//! the API serves one of them. A *grant* is the operator's setting that allows APIs to be deployed.

use posthorn_cluster::deployments::{DeployRejection, DeployedApi, Deployments};
use posthorn_config::deployed::Difference;
use posthorn_config::output::definitions::mask_free_texts;
use posthorn_engine::deployments::{DeployError, Deployed, Deployer};
use posthorn_proto::v1::{self as wire, DeployResponse, ListDeploymentsResponse};
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::checks::grpc_status::ApiError;
use crate::services::deployments::access::DeploymentAccess;

/// The length at which an error's message is cut off. A status contains its message twice, once
/// with escapes, and clients accept 8 KiB of headers.
const MESSAGE_BYTES_MAX: usize = 1600;

/// Builds the response to a successful `Deploy` call. `warnings` are those from parsing its
/// document.
pub(super) fn to_deploy_response(deployed: Deployed, mut warnings: Vec<String>) -> DeployResponse {
    let Deployed { number, revision, nodes, review } = deployed;
    warnings.extend(review.warnings);
    warnings.sort();
    warnings.dedup();
    let differences =
        review.differences.into_iter().map(|Difference { stage, key, before, after }| {
            wire::Difference { stage, key, before, after }
        });
    DeployResponse {
        deployment: number,
        revision: revision.to_string(),
        nodes: nodes as u32,
        differences: differences.collect(),
        warnings,
        needs_force: review.needs_force,
        restored_deployments: Vec::new(),
    }
}

/// Lists the deployed APIs and the grants that the caller may see.
///
/// If `only_api` is set, lists only that API, but with all its deployments and the whole history of
/// its stages.
pub(super) fn list(
    deployments: &Deployments,
    only_api: Option<&str>,
    access: &DeploymentAccess,
    deployer: &Deployer,
) -> ListDeploymentsResponse {
    let history_max = if only_api.is_some() { usize::MAX } else { 1 };
    let mut apis = Vec::new();
    for (id, api) in &deployments.apis {
        if only_api.is_some_and(|only_api| **id != *only_api) {
            continue;
        }
        let mut stages = to_wire_stages(api, history_max);
        stages.retain(|stage| access.may_inspect(id, &stage.name));
        if stages.is_empty() {
            continue;
        }
        apis.push(wire::DeployedApi {
            api_id: id.to_string(),
            revision: deployer.revision(api.revision).to_string(),
            stages,
            deployments: if only_api.is_some() { to_wire_deployments(api) } else { Vec::new() },
            is_hidden_by_file: access.config.has_file_for(id),
            may_deploy: access.may_deploy(id),
        });
    }

    let grants = access.config.grants.all().filter(|grant| access.may_use(grant));
    let grants = grants.map(|grant| wire::DeploymentGrant {
        apis: grant.apis.clone(),
        backends: grant.backends.clone(),
        functions: grant.functions.clone(),
        aws_services: grant.aws_services.clone(),
        has_secrets_folder: grant.secrets_folder.is_some(),
    });
    // The revision that a caller expects if it deploys an API that does not exist yet.
    let absent_revision = deployer.revision(deployments.absent_revision).to_string();
    ListDeploymentsResponse {
        apis,
        absent_revision,
        grants: grants.collect(),
        cluster_name: access.config.cluster.name.to_string(),
        generation: Some(access.config.cluster.generation),
        may_restore: Some(access.may_restore()),
    }
}

/// Returns the definition `api` as the JSON of an API file, with only the stages that the caller
/// may inspect, and with free texts masked. Returns `None` if no stage is left.
pub(super) fn visible_part(id: &str, mut api: Value, access: &DeploymentAccess) -> Option<String> {
    let stages = api.get_mut("stages")?.as_object_mut()?;
    stages.retain(|name, _| access.may_inspect(id, name));
    if stages.is_empty() {
        return None;
    }
    let mut file = json!({ "apis": { id: api } });
    mask_free_texts(&mut file);
    Some(file.to_string())
}

/// Converts an error to a gRPC status. A long message is cut off, at the end of a line if possible.
pub(super) fn to_status(error: DeployError) -> Status {
    let (code, reason) = code_and_reason(&error);
    let mut message = match error {
        DeployError::Invalid(lines) => lines.join("\n"),
        other => other.to_string(),
    };
    if message.len() > MESSAGE_BYTES_MAX {
        let end = message.floor_char_boundary(MESSAGE_BYTES_MAX);
        message.truncate(message[..end].rfind('\n').unwrap_or(end));
    }
    ApiError::new(code, reason, message).into()
}

/// Returns the gRPC code and the machine-readable reason for an error.
pub(super) fn code_and_reason(error: &DeployError) -> (Code, &'static str) {
    let conflict = (Code::FailedPrecondition, "DEPLOYMENT_CONFLICT");
    match error {
        DeployError::Invalid(_) => (Code::InvalidArgument, "INVALID_DOCUMENT"),
        DeployError::Rejected(rejection) => match rejection {
            DeployRejection::RevisionChanged => (Code::Aborted, "REVISION_CHANGED"),
            DeployRejection::RequestReused => (Code::InvalidArgument, "INVALID_REQUEST"),
            DeployRejection::UnknownDeployment(_) => (Code::NotFound, "UNKNOWN_DEPLOYMENT"),
            DeployRejection::UnknownStage => (Code::NotFound, "UNKNOWN_STAGE"),
            DeployRejection::Closing(_)
            | DeployRejection::Restoring(_)
            | DeployRejection::SimilarId
            | DeployRejection::TooManyApis
            | DeployRejection::QuotaReached(_)
            | DeployRejection::TooManyStages
            | DeployRejection::TooLarge => conflict,
        },
        DeployError::DefinedByFile(_) => conflict,
        DeployError::NeedsForce(_) => (Code::FailedPrecondition, "NEEDS_FORCE"),
        DeployError::NoQuorum => (Code::Unavailable, "NO_QUORUM"),
        DeployError::Busy | DeployError::Unchecked(_) => (Code::Unavailable, "BUSY"),
        DeployError::Unknown => (Code::DeadlineExceeded, "OUTCOME_UNKNOWN"),
        DeployError::NotLive(_) | DeployError::Disconnecting => {
            (Code::DeadlineExceeded, "NOT_LIVE")
        }
    }
}

/// Converts the stages of an API, each with at most `history_max` entries of its history.
fn to_wire_stages(api: &DeployedApi, history_max: usize) -> Vec<wire::DeployedStage> {
    let stages = api.current_deployments().map(|(name, stage, current)| {
        let history = stage.history.iter().map(|(deployment, authorship)| wire::StageChange {
            deployment: *deployment,
            author: authorship.author.to_string(),
            at_ms: authorship.at_ms.cast_signed(),
            note: authorship.note.to_string(),
        });
        wire::DeployedStage {
            name: name.to_string(),
            deployment: stage.current(),
            previous_deployment: stage.previous().unwrap_or_default(),
            is_closing: stage.closing_since.is_some() || stage.is_restoring,
            is_restoring: stage.is_restoring,
            history: history.take(history_max).collect(),
            digest: current.document.digest.to_string(),
        }
    });
    stages.collect()
}

/// Converts the deployments of an API, the newest first.
fn to_wire_deployments(api: &DeployedApi) -> Vec<wire::Deployment> {
    let deployments = api.deployments.iter().rev().map(|(number, deployment)| wire::Deployment {
        number: *number,
        author: deployment.authorship.author.to_string(),
        at_ms: deployment.authorship.at_ms.cast_signed(),
        note: deployment.authorship.note.to_string(),
        digest: deployment.document.digest.to_string(),
    });
    deployments.collect()
}
