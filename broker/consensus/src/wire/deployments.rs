//! Converts deployed APIs to and from their messages, for commands and for snapshots.

use std::sync::Arc;

use posthorn_cluster::deployments::{
    Authorship, Deploy, DeployRequestId, DeployedApi, DeployedStage, Deployment, DeploymentAction,
    DeploymentChange, Deployments, DocumentSource, Precedence, Quota, Receipt, StoredDocument,
};
use posthorn_proto::cluster::v1 as proto;
use posthorn_proto::cluster::v1::deployment_change::Action as WireAction;

use super::{Wire, WireError, optional, required};

impl Wire for DeploymentChange {
    type Message = proto::DeploymentChange;
    const NAME: &'static str = "DeploymentChange";

    fn to_message(&self) -> Self::Message {
        let action = match &self.action {
            DeploymentAction::Deploy(deploy) => WireAction::Deploy(deploy.to_message()),
            DeploymentAction::Close(stage) => WireAction::CloseStage(stage.to_string()),
            DeploymentAction::Remove(stage) => WireAction::RemoveStage(stage.to_string()),
        };
        proto::DeploymentChange {
            api: self.api.to_string(),
            expected_revision: self.expected,
            action: Some(action),
            precedence: self.precedence.as_ref().map(Wire::to_message),
        }
    }

    fn from_message(message: Self::Message) -> Result<DeploymentChange, WireError> {
        let missing = WireError::Missing { message: Self::NAME, field: "action" };
        let action = match message.action.ok_or(missing)? {
            WireAction::Deploy(deploy) => DeploymentAction::Deploy(Deploy::from_message(deploy)?),
            WireAction::CloseStage(stage) => DeploymentAction::Close(stage.into()),
            WireAction::RemoveStage(stage) => DeploymentAction::Remove(stage.into()),
        };
        let precedence = optional(message.precedence)?;
        let expected = message.expected_revision;
        Ok(DeploymentChange { api: message.api.into(), expected, action, precedence })
    }
}

impl Wire for Precedence {
    type Message = proto::Precedence;
    const NAME: &'static str = "Precedence";

    fn to_message(&self) -> Self::Message {
        let first_stages = self.first_stages.iter().map(ToString::to_string).collect();
        proto::Precedence { is_behind_file: self.is_behind_file, first_stages }
    }

    fn from_message(message: Self::Message) -> Result<Precedence, WireError> {
        let first_stages = message.first_stages.into_iter().map(Arc::from).collect();
        Ok(Precedence { is_behind_file: message.is_behind_file, first_stages })
    }
}

impl Wire for Deploy {
    type Message = proto::Deploy;
    const NAME: &'static str = "Deploy";

    fn to_message(&self) -> Self::Message {
        // The message has both fields. `number` counts only if there is no document.
        let (document, number) = match &self.source {
            DocumentSource::New(document) => (Some(document.to_message()), 0),
            DocumentSource::Stored(number) => (None, *number),
        };
        proto::Deploy {
            request_id: self.request.id,
            request_content: self.request.content,
            document,
            number,
            stages: self.stages.iter().map(ToString::to_string).collect(),
            authorship: Some(self.authorship.to_message()),
            prefix: self.quota.as_ref().map(|quota| quota.prefix.to_string()),
            apis_max: self.quota.as_ref().map_or(0, |quota| quota.apis_max),
            is_restoring: self.is_restoring,
        }
    }

    fn from_message(message: Self::Message) -> Result<Deploy, WireError> {
        let source = match optional(message.document)? {
            Some(document) => DocumentSource::New(document),
            None => DocumentSource::Stored(message.number),
        };
        let apis_max = message.apis_max;
        Ok(Deploy {
            request: DeployRequestId { id: message.request_id, content: message.request_content },
            source,
            stages: message.stages.into_iter().map(Arc::from).collect(),
            authorship: required::<Self, _>("authorship", message.authorship)?,
            quota: message.prefix.map(|prefix| Quota { prefix: prefix.into(), apis_max }),
            is_restoring: message.is_restoring,
        })
    }
}

impl Wire for StoredDocument {
    type Message = proto::StoredDocument;
    const NAME: &'static str = "StoredDocument";

    fn to_message(&self) -> Self::Message {
        proto::StoredDocument {
            format: self.format,
            text: self.text.to_string(),
            digest: self.digest.to_string(),
        }
    }

    fn from_message(message: Self::Message) -> Result<StoredDocument, WireError> {
        let proto::StoredDocument { format, text, digest } = message;
        Ok(StoredDocument { format, text: text.into(), digest: digest.into() })
    }
}

impl Wire for Authorship {
    type Message = proto::Authorship;
    const NAME: &'static str = "Authorship";

    fn to_message(&self) -> Self::Message {
        let Authorship { author, at_ms, note } = self;
        proto::Authorship { author: author.to_string(), at_ms: *at_ms, note: note.to_string() }
    }

    fn from_message(message: Self::Message) -> Result<Authorship, WireError> {
        let proto::Authorship { author, at_ms, note } = message;
        Ok(Authorship { author: author.into(), at_ms, note: note.into() })
    }
}

impl Wire for DeployedStage {
    type Message = proto::StoredStage;
    const NAME: &'static str = "StoredStage";

    fn to_message(&self) -> Self::Message {
        let history =
            self.history.iter().map(|(deployment, authorship)| proto::StoredStageChange {
                deployment: *deployment,
                authorship: Some(authorship.to_message()),
            });
        proto::StoredStage {
            history: history.collect(),
            closing_since: self.closing_since,
            is_restoring: self.is_restoring,
        }
    }

    fn from_message(message: Self::Message) -> Result<DeployedStage, WireError> {
        let mut history = Vec::new();
        for proto::StoredStageChange { deployment, authorship } in message.history {
            history.push((deployment, required::<Self, _>("authorship", authorship)?));
        }
        Ok(DeployedStage {
            history,
            closing_since: message.closing_since,
            is_restoring: message.is_restoring,
        })
    }
}

impl Wire for DeployedApi {
    type Message = proto::StoredApi;
    const NAME: &'static str = "StoredApi";

    fn to_message(&self) -> Self::Message {
        let deployments = self.deployments.iter().map(|(number, stored)| {
            let deployment = proto::StoredDeployment {
                document: Some(stored.document.to_message()),
                authorship: Some(stored.authorship.to_message()),
            };
            (*number, deployment)
        });
        let receipts = self.receipts.iter().map(|receipt| proto::DeploymentReceipt {
            request_id: receipt.request.id,
            request_content: receipt.request.content,
            deployment: receipt.deployment,
            revision: receipt.revision,
        });
        let stages = self.stages.iter().map(|(name, stage)| (name.to_string(), stage.to_message()));
        proto::StoredApi {
            revision: self.revision,
            last_number: self.last_number,
            deployments: deployments.collect(),
            stages: stages.collect(),
            receipts: receipts.collect(),
            receipts_after: self.receipts_after,
            precedence: self.precedence.as_ref().map(Wire::to_message),
        }
    }

    fn from_message(message: Self::Message) -> Result<DeployedApi, WireError> {
        let proto::StoredApi { revision, last_number, receipts_after, .. } = message;
        let mut api = DeployedApi { revision, last_number, receipts_after, ..Default::default() };
        api.precedence = optional(message.precedence)?;
        for (number, stored) in message.deployments {
            let document = required::<Self, _>("document", stored.document)?;
            let authorship = required::<Self, _>("authorship", stored.authorship)?;
            api.deployments.insert(number, Deployment { document, authorship });
        }
        for (name, stage) in message.stages {
            api.stages.insert(name.into(), DeployedStage::from_message(stage)?);
        }
        api.receipts.extend(message.receipts.iter().map(|receipt| Receipt {
            request: DeployRequestId { id: receipt.request_id, content: receipt.request_content },
            deployment: receipt.deployment,
            revision: receipt.revision,
        }));
        Ok(api)
    }
}

/// Returns the blocks for a snapshot: one with only the revisions, and then one for each API. There
/// are none before the first deployment.
pub(crate) fn snapshot_blocks(
    deployments: &Deployments,
) -> impl Iterator<Item = proto::StoredDeployments> {
    let Deployments { revision, absent_revision, .. } = *deployments;
    let no_apis = proto::StoredDeployments { revision, absent_revision, ..Default::default() };
    let first_block = if revision > 0 { Some(no_apis) } else { None };
    let api_blocks = deployments.apis.iter().map(move |(id, api)| proto::StoredDeployments {
        revision,
        absent_revision,
        apis: [(id.to_string(), api.to_message())].into(),
    });
    first_block.into_iter().chain(api_blocks)
}

/// Adds one block of a snapshot to the deployments that are being restored.
pub(crate) fn add_block(
    deployments: &mut Deployments,
    block: proto::StoredDeployments,
) -> Result<(), WireError> {
    deployments.revision = block.revision;
    deployments.absent_revision = block.absent_revision;
    for (id, api) in block.apis {
        deployments.apis.insert(id.into(), Arc::new(DeployedApi::from_message(api)?));
    }
    Ok(())
}
