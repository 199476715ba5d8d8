//! The steps that restore one *stage* (an instance of an API, such as `chat/prod`) from a backup,
//! together with its past.
//!
//! The log has no command that stores a whole API, so a restore replays ordinary changes:
//!
//! ```text
//! store the API's deployments ──> replay the stage's history ──> serve the stage
//! ```
//!
//! The replayed changes mark the stage as *restoring*, and nodes do not serve such a stage. The
//! last step is an ordinary deployment, which removes the mark. An API cannot exist without a
//! stage. So a *placeholder* stage keeps a new API alive while its deployments are stored.
//!
//! The deployments are stored in their old order. So a new API gets its old numbers, unless they
//! had gaps.
//!
//! Invariants:
//!
//! * A stage is served only with the backup's current deployment, wherever the restore stops.
//!   Until then, [`check_ordinary_deploy`] keeps other calls from using the stage.
//! * Each step depends only on the stored state, so a later call continues an interrupted one.
//! * A restore changes no stage that is served, and displaces no stored deployment for the sake of
//!   an earlier one.
//!
//! Checked by `a_restored_api_equals_the_old_one_wherever_the_restore_is_interrupted`,
//! `a_stage_that_someone_has_deployed_meanwhile_is_kept` and
//! `a_past_that_does_not_fit_is_left_out`.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::deployments::{
    API_BYTES_MAX, Authorship, DEPLOYMENTS_MAX, Deploy, DeployRejection, DeployRequestId,
    DeployedApi, DeployedStage, Deployment, DeploymentAction, DeploymentChange, Deployments,
    DocumentSource, Precedence, Quota, StoredDocument,
};

/// The name of the placeholder stage. No caller can deploy to this name.
pub const PLACEHOLDER_STAGE: &str = "$restore";
/// The ID of all replayed changes. Nothing looks for their receipts.
const REPLAY_REQUEST: DeployRequestId = DeployRequestId { id: 0, content: 0 };

/// The state that one stage is to get.
#[derive(Debug, Clone)]
pub struct StageRestore {
    pub api: Arc<str>,
    pub stage: Arc<str>,
    /// The deployment that the stage is to serve.
    pub current: DocumentSource,
    pub past: StagePast,
    /// The API's precedence over files. Its `first_stages` has at most this stage.
    pub precedence: Option<Precedence>,
    pub quota: Option<Quota>,
    /// Whether the caller removes the placeholder. Until then, no stage gets the short URL of the
    /// API's hub.
    pub keeps_placeholder: bool,
}

/// The deployments of an API, and those that one of its stages has served.
#[derive(Debug, Clone, Default)]
pub struct StagePast {
    /// The oldest first, without equal documents.
    deployments: Vec<Deployment>,
    /// The oldest first, so the current one is last. Neighbours differ in their documents.
    history: Vec<Deployment>,
}

/// The caller's next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreStep {
    /// Propose this change to the log.
    Propose(DeploymentChange),
    /// Deploy the current document to the stage, expecting this revision, and with the result of
    /// [`StageRestore::precedence_to_record`]. That ends the restore.
    Serve(u64),
    /// The stage needs no change. It serves the deployment with this number.
    Unchanged(u64),
    Rejected(DeployRejection),
}

impl StagePast {
    /// Both lists begin with the oldest entry. An entry of `history` has the authorship of its
    /// assignment to the stage.
    pub fn new(deployments: Vec<Deployment>, mut history: Vec<Deployment>) -> StagePast {
        // Of equal neighbours, keep the later one. Only that could be replayed.
        history.reverse();
        history.dedup_by(|earlier, later| earlier.document == later.document);
        history.truncate(DEPLOYMENTS_MAX);
        history.reverse();

        let mut distinct: Vec<Deployment> = Vec::new();
        for deployment in deployments.into_iter().chain(history.iter().cloned()) {
            if distinct.iter().all(|other| other.document != deployment.document) {
                distinct.push(deployment);
            }
        }
        StagePast { deployments: distinct, history }
    }

    /// Whether there is more to restore than the current deployment.
    pub fn has_other_deployments(&self) -> bool {
        self.deployments.len() > 1
    }

    /// Whether `api` can store these deployments beside its own.
    pub fn fits_into(&self, api: Option<&DeployedApi>) -> bool {
        let mut count = api.map_or(0, |api| api.deployments.len());
        let mut bytes = api.map_or(0, DeployedApi::bytes);
        for deployment in self.missing_in(api) {
            count += 1;
            bytes += deployment.document.text.len();
        }
        count <= DEPLOYMENTS_MAX && bytes <= API_BYTES_MAX
    }

    fn missing_in(&self, api: Option<&DeployedApi>) -> impl Iterator<Item = &Deployment> {
        self.deployments.iter().filter(move |deployment| {
            api.is_none_or(|api| number_of(api, &deployment.document).is_none())
        })
    }

    /// Whether the deployments of `api` are the first of these deployments.
    fn begins_with_deployments_of(&self, api: &DeployedApi) -> bool {
        let stored = api.deployments.values().map(|deployment| &deployment.document);
        let wanted = self.deployments.iter().map(|deployment| &deployment.document);
        stored.eq(wanted.take(api.deployments.len()))
    }

    /// Whether the history of `stage` is the beginning of this history.
    fn begins_with_history_of(&self, api: &DeployedApi, stage: &DeployedStage) -> bool {
        let replayed = stage.history.iter().rev().map(|(number, _)| Some(*number));
        let wanted = self.history.iter().map(|entry| number_of(api, &entry.document));
        replayed.eq(wanted.take(stage.history.len()))
    }
}

impl StageRestore {
    /// Returns the next step. `deployments` must be current, so before each call, wait until the
    /// local replica has caught up with the leader (a barrier).
    pub fn step(&self, deployments: &Deployments) -> RestoreStep {
        let api = deployments.apis.get(&self.api).map(Arc::as_ref);
        let revision = deployments.revision_of(&self.api);

        if let Some(change) = self.next_change(deployments, api) {
            return match deployments.preview(&change) {
                Ok(_) => RestoreStep::Propose(change),
                Err(rejection) => RestoreStep::Rejected(rejection),
            };
        }

        let Some((api, served)) = api.zip(self.served_stage(api)) else {
            return RestoreStep::Serve(revision);
        };
        if api.number_of(&self.current) != Some(served.current()) {
            // Someone else has deployed to the stage.
            return RestoreStep::Rejected(DeployRejection::RevisionChanged);
        }
        if self.precedence_to_record(deployments) == api.precedence {
            RestoreStep::Unchanged(served.current())
        } else {
            RestoreStep::Serve(revision)
        }
    }

    /// Returns the precedence for a change of the stage. An API that is in service keeps its own,
    /// which is newer than the backup's, and only learns that this stage was first.
    pub fn precedence_to_record(&self, deployments: &Deployments) -> Option<Precedence> {
        let api = deployments.apis.get(&self.api);
        let Some(api) = api.filter(|api| api.stages.values().any(|stage| !stage.is_restoring))
        else {
            return self.precedence.clone();
        };
        let mut precedence = api.precedence.clone()?;
        if let Some(restored) = &self.precedence {
            precedence.first_stages.extend(restored.first_stages.iter().cloned());
        }
        Some(precedence)
    }

    /// Returns the next change that comes before the stage is served, if there is one.
    fn next_change(
        &self,
        deployments: &Deployments,
        api: Option<&DeployedApi>,
    ) -> Option<DeploymentChange> {
        if let Some(removal) = api.and_then(|api| self.remove_placeholder(api)) {
            return Some(removal);
        }
        if self.served_stage(api).is_some() {
            return None;
        }
        if let Some(removal) = api.and_then(|api| self.remove_other_backup(api)) {
            return Some(removal);
        }
        if !self.past.fits_into(api) {
            return None;
        }
        if let Some(change) = self.store_next_deployment(deployments, api) {
            return Some(change);
        }
        self.replay_next_assignment(deployments, api?)
    }

    /// Returns a change that removes the placeholder, once another stage keeps the API alive.
    fn remove_placeholder(&self, api: &DeployedApi) -> Option<DeploymentChange> {
        let placeholder = api.stages.get(PLACEHOLDER_STAGE)?;
        let is_needless = api.stages.len() > 1 && !self.keeps_placeholder;
        is_needless.then(|| self.removal(api, PLACEHOLDER_STAGE, placeholder))
    }

    /// Returns a change that removes what the restore of another backup has left: the whole API if
    /// it serves nothing, and otherwise this stage.
    fn remove_other_backup(&self, api: &DeployedApi) -> Option<DeploymentChange> {
        let serves_nothing = api.stages.values().all(|stage| stage.is_restoring);
        if serves_nothing && !self.past.begins_with_deployments_of(api) {
            let (name, stage) = api.stages.first_key_value()?;
            return Some(self.removal(api, name, stage));
        }

        let stage = api.stages.get(&self.stage)?;
        if stage.closing_since.is_none() && self.past.begins_with_history_of(api, stage) {
            return None;
        }
        Some(self.removal(api, &self.stage, stage))
    }

    /// Returns the change that stores the oldest deployment that the API lacks.
    fn store_next_deployment(
        &self,
        deployments: &Deployments,
        api: Option<&DeployedApi>,
    ) -> Option<DeploymentChange> {
        let deployment = self.past.missing_in(api).next()?;
        let stage = if api.is_none() { Some(PLACEHOLDER_STAGE) } else { None };
        let source = DocumentSource::New(deployment.document.clone());
        Some(self.replay(deployments, source, &deployment.authorship, stage))
    }

    /// Returns the change that adds the next entry to the stage's history.
    fn replay_next_assignment(
        &self,
        deployments: &Deployments,
        api: &DeployedApi,
    ) -> Option<DeploymentChange> {
        let replayed = api.stages.get(&self.stage).map_or(0, |stage| stage.history.len());
        let entry = self.past.history.get(replayed)?;
        let source = DocumentSource::Stored(number_of(api, &entry.document)?);
        Some(self.replay(deployments, source, &entry.authorship, Some(&self.stage)))
    }

    fn served_stage<'a>(&self, api: Option<&'a DeployedApi>) -> Option<&'a DeployedStage> {
        api?.stages.get(&self.stage).filter(|stage| !stage.is_restoring)
    }

    /// Returns the next of the two changes that remove a restoring stage. Such a stage has never
    /// had a client, so the removal waits for nothing.
    fn removal(&self, api: &DeployedApi, name: &str, stage: &DeployedStage) -> DeploymentChange {
        let (expected, action) = match stage.closing_since {
            Some(since) => (since, DeploymentAction::Remove(name.into())),
            None => (api.revision, DeploymentAction::Close(name.into())),
        };
        DeploymentChange { api: self.api.clone(), expected, action, precedence: None }
    }

    /// Returns the change that stores `source`, and points `stage` at it without serving it.
    fn replay(
        &self,
        deployments: &Deployments,
        source: DocumentSource,
        authorship: &Authorship,
        stage: Option<&str>,
    ) -> DeploymentChange {
        let stages: BTreeSet<Arc<str>> = stage.into_iter().map(Arc::from).collect();
        let mut precedence = self.precedence_to_record(deployments);
        // Only a stage that exists can be first. The log keeps the stages that already are.
        if let Some(precedence) = &mut precedence {
            precedence.first_stages.retain(|name| stages.contains(name));
        }
        let deploy = Deploy {
            request: REPLAY_REQUEST,
            source,
            stages,
            authorship: authorship.clone(),
            quota: self.quota.clone(),
            is_restoring: true,
        };
        DeploymentChange {
            api: self.api.clone(),
            expected: deployments.revision_of(&self.api),
            action: DeploymentAction::Deploy(deploy),
            precedence,
        }
    }
}

/// Rejects a deployment that is not part of a restore, if it changes a restoring stage or promotes
/// that stage's deployment. The history of such a stage is incomplete, so a rollback or a promotion
/// would serve an outdated deployment.
///
/// The caller checks this instead of the log, because a stored log may have such a deployment, and
/// all nodes must apply it alike.
pub fn check_ordinary_deploy(api: &DeployedApi, deploy: &Deploy) -> Result<(), DeployRejection> {
    for (name, stage) in api.stages.iter().filter(|(_, stage)| stage.is_restoring) {
        let is_source = deploy.source == DocumentSource::Stored(stage.current());
        if is_source || deploy.stages.contains(name) {
            return Err(DeployRejection::Restoring(name.clone()));
        }
    }
    Ok(())
}

fn number_of(api: &DeployedApi, document: &StoredDocument) -> Option<u64> {
    api.number_of(&DocumentSource::New(document.clone()))
}

#[cfg(test)]
mod tests;
