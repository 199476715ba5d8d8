//! Converts the field `restore` of a `Deploy` call, which has the past of one *stage* (an instance
//! of an API) from a backup.

use std::collections::{BTreeMap, BTreeSet};

use posthorn_cluster::deployments::restore::{StagePast, StageRestore};
use posthorn_cluster::deployments::{
    Authorship, DEPLOYMENTS_MAX, Deployment, DocumentSource, Precedence, StoredDocument,
};
use posthorn_config::Config;
use posthorn_engine::deployments::{DeployRequest, Deployer};
use posthorn_engine::operator::Operator;
use posthorn_proto::v1::RestoredStage;
use posthorn_types::ids::NodeId;
use tonic::Status;

use crate::checks::grpc_status::invalid;
use crate::services::deployments::replies::to_status;
use crate::services::deployments::{AUTHOR_BYTES_MAX, NOTE_BYTES_MAX};

/// Moves the documents out of `restored`, and returns the stored form of each. An unreadable one
/// becomes `None`, and is left out of the restore.
pub(super) async fn take_documents(
    restored: &mut RestoredStage,
    request: &DeployRequest,
    deployer: &Deployer,
) -> Result<Vec<Option<StoredDocument>>, Status> {
    if restored.deployments.len().max(restored.history.len()) > DEPLOYMENTS_MAX {
        return Err(invalid("restore: has more than 25 deployments, or entries of history"));
    }
    let texts = restored.deployments.iter_mut().map(|stored| std::mem::take(&mut stored.document));
    deployer.read_unchecked(request.api.clone(), texts.collect()).await.map_err(to_status)
}

/// Converts an ordinary request to a restore. `documents` is the result of [`take_documents`].
pub(super) fn to_restore(
    mut request: DeployRequest,
    restored: &RestoredStage,
    documents: &[Option<StoredDocument>],
) -> Result<DeployRequest, Status> {
    let mut stages = request.deploy.stages.iter().cloned();
    let (Some(stage), None) = (stages.next(), stages.next()) else {
        return Err(invalid("stages: a restore needs exactly one"));
    };

    let mut deployments = BTreeMap::new();
    for (stored, document) in restored.deployments.iter().zip(documents) {
        let authorship = parse_authorship(&stored.author, stored.at_ms, &stored.note)?;
        if let Some(document) = document.clone() {
            deployments.insert(stored.number, Deployment { document, authorship });
        }
    }

    // The history begins with the oldest entry.
    let mut history = Vec::new();
    for change in restored.history.iter().rev() {
        let authorship = parse_authorship(&change.author, change.at_ms, &change.note)?;
        if let Some(Deployment { document, .. }) = deployments.get(&change.deployment) {
            history.push(Deployment { document: document.clone(), authorship });
        }
    }

    let past = match &request.deploy.source {
        DocumentSource::New(current) => {
            match history.last() {
                Some(last) if last.document == *current => {
                    request.deploy.authorship = last.authorship.clone();
                }
                // Someone has edited the backup. The caller is the author of that version.
                _ => history.push(Deployment {
                    document: current.clone(),
                    authorship: request.deploy.authorship.clone(),
                }),
            }
            StagePast::new(deployments.into_values().collect(), history)
        }
        DocumentSource::Stored(_) => StagePast::default(),
    };
    let precedence = restored.is_first.map(|is_first| Precedence {
        is_behind_file: request.is_behind_file,
        first_stages: if is_first { [stage.clone()].into() } else { [].into() },
    });
    request.restore = Some(StageRestore {
        api: request.api.clone(),
        stage,
        current: request.deploy.source.clone(),
        past,
        precedence,
        quota: request.deploy.quota.clone(),
        keeps_placeholder: restored.keep_placeholder,
    });
    Ok(request)
}

/// Returns the nodes whose files define the API exactly as `config` does, including this node.
/// Returns none if `config` has no valid definition of the API.
pub(super) async fn nodes_with_same_file(
    api: &str,
    config: &Config,
    operator: &Operator,
) -> BTreeSet<NodeId> {
    let mut digests = config.definitions.api_digests.iter();
    let Some((id, digest)) = digests.find(|(id, _)| id.eq_ignore_ascii_case(api)) else {
        return BTreeSet::new();
    };
    let mut nodes = operator.survey().await.nodes;
    nodes.retain(|node| node.api_digests.get(id) == Some(digest));
    nodes.iter().map(|node| NodeId(node.node_id)).collect()
}

fn parse_authorship(author: &str, at_ms: i64, note: &str) -> Result<Authorship, Status> {
    if note.len() > NOTE_BYTES_MAX {
        return Err(invalid("restore: a note has more than 256 bytes"));
    }
    if author.len() > AUTHOR_BYTES_MAX {
        return Err(invalid("restore: an author has more than 4096 bytes"));
    }
    Ok(Authorship { author: author.into(), at_ms: at_ms.cast_unsigned(), note: note.into() })
}
