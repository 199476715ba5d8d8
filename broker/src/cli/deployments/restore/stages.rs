//! Restores the stages of an *export* (a backup), each with one deployment call.
//!
//! A *deployment* is one uploaded version of an API, and its *document* is the API's definition.
//! Each *stage* (an instance of the API, such as `prod`) serves one deployment. A *revision*
//! identifies the state of an API's deployments, and changes with each change.
//!
//! The stages of an API come back one by one, so the first could get the *short URL* of the API's
//! hub, `/client/hubs/API`, for a while. Where that is possible, the restore keeps the API's
//! *placeholder* stage, which blocks that URL, until the stages that decide about it are back.

use std::collections::{BTreeMap, BTreeSet};
use std::slice;

use posthorn_cluster::deployments::restore::PLACEHOLDER_STAGE;
use posthorn_config::deployed::{
    Document, Export, ExportedApi, ExportedAssignment, ExportedPrecedence, ExportedStage,
};
use posthorn_proto::v1::deploy_request::Source;
use posthorn_proto::v1::{
    DeployRequest, DeployedStage, ListDeploymentsResponse, RemoveStageRequest, RestoredDeployment,
    RestoredStage, StageChange,
};
use serde_json::Value;

use super::{is_complete, source};
use crate::cli::Exit;
use crate::cli::deployments::arguments::ChangeArguments;
use crate::cli::deployments::change::CheckedChange;
use crate::cli::deployments::service::{DeploymentClient, DryRun};
use crate::cli::deployments::{fail, report, warn};

/// Restores the stages of one export.
pub(super) struct StageRestorer<'a> {
    service: DeploymentClient<'a>,
    arguments: &'a ChangeArguments,
    export: &'a Export,
    /// Whether the caller may restore documents as they were stored, with the earlier deployments.
    is_complete: bool,
    /// Whether the export was taken from the running cluster.
    is_same_cluster: bool,
    /// The API and the old number of each deployment whose new number has been printed.
    renumbered: BTreeSet<(&'a str, u64)>,
    /// The stages of each API that are served, or would be if this were not a dry run.
    served: BTreeMap<&'a str, BTreeSet<String>>,
}

impl<'a> StageRestorer<'a> {
    pub(super) fn new(
        service: DeploymentClient<'a>,
        arguments: &'a ChangeArguments,
        export: &'a Export,
        cluster: &ListDeploymentsResponse,
    ) -> StageRestorer<'a> {
        StageRestorer {
            service,
            arguments,
            export,
            is_complete: is_complete(cluster),
            is_same_cluster: export.cluster_id() == source::cluster_id(cluster),
            renumbered: BTreeSet::new(),
            served: BTreeMap::new(),
        }
    }

    /// Returns the export's stages. Those that wait for the short URL to be settled come last.
    pub(super) fn stages_in_order(&self) -> Vec<&'a ExportedStage> {
        let mut stages: Vec<_> = self.export.stages.iter().collect();
        stages.sort_by_cached_key(|ExportedStage { api_id, stage, .. }| {
            self.export.short_hub_contest(api_id).is_some_and(|contest| !contest.is_decider(stage))
        });
        stages
    }

    /// Deploys one exported stage, unless the cluster already serves a stage of that name.
    pub(super) async fn restore(&mut self, exported: &'a ExportedStage) -> Result<(), Exit> {
        let ExportedStage { api_id, stage, .. } = exported;
        let mut listed = self.service.list(api_id).await?;
        // The list has at most this one API.
        let mut api = listed.apis.pop().unwrap_or_default();
        let is_new = api.stages.is_empty();
        let revision = if is_new { listed.absent_revision } else { api.revision };
        let has_placeholder = api.stages.iter().any(|existing| existing.name == PLACEHOLDER_STAGE);
        // A stage that an interrupted restore has left counts as missing.
        api.stages.retain(|existing| !existing.is_restoring);
        let served = self.served.entry(api_id).or_default();
        served.extend(api.stages.iter().map(|existing| existing.name.clone()));

        if let Some(existing) = api.stages.iter().find(|existing| existing.name == *stage) {
            self.compare_with_existing(exported, existing).await?;
            self.restore_precedence(exported, existing).await?;
        } else {
            let is_short_url_blocked = has_placeholder || (is_new && self.is_complete);
            if !is_short_url_blocked && !self.arguments.force {
                self.check_short_url(exported)?;
            }
            if api.stages.is_empty() {
                self.check_other_stages(exported).await?;
            }
            self.create(exported, revision).await?;
            self.served.entry(api_id).or_default().insert(stage.clone());
        }
        self.release_short_url(api_id).await
    }

    /// Deploys a stage that the cluster lacks. The API must have this revision.
    async fn create(&mut self, exported: &ExportedStage, revision: String) -> Result<(), Exit> {
        let ExportedStage { api_id, stage, .. } = exported;
        // The nodes get only the migrated document, so they cannot give this warning.
        if !self.is_complete
            && let Some(document) = read_document(api_id, &exported.document)
            && let Some(warning) = document.migration_warning(stage)
        {
            warn(&format!("{api_id}/{stage} {warning}"));
        }
        let request = DeployRequest { expected_revision: revision, ..self.request_for(exported) };
        let change = CheckedChange::check(&mut self.service, self.arguments, request, None).await?;
        let response = change.apply(&mut self.service).await?;
        if let Some(exported_api) = self.exported_api(api_id) {
            self.report_new_numbers(exported_api, &response.restored_deployments);
        }
        Ok(())
    }

    /// Returns the request that creates a stage.
    fn request_for(&self, exported: &ExportedStage) -> DeployRequest {
        let ExportedStage { api_id, stage, note, document, .. } = exported;
        let new_note = self.arguments.note.as_ref();
        let source = Source::Document(document.to_string());
        let mut request = self.arguments.request(api_id, source, slice::from_ref(stage));
        request.note.clone_from(new_note.unwrap_or(note));
        if let Some(api) = self.exported_api(api_id) {
            let is_first = self.is_first(exported);
            request.restore =
                Some(RestoredStage { is_first, ..restored_stage(api, stage, new_note) });
        } else if self.is_complete {
            // The nodes accept the document of a restore as it was stored.
            request.restore = Some(RestoredStage::default());
        } else if let Some(document) = read_document(api_id, document)
            && document.is_migrated()
        {
            request.source = Some(Source::Document(document.to_json()));
        }
        if let Some(restored) = &mut request.restore {
            restored.keep_placeholder = self.export.short_hub_contest(api_id).is_some();
        }
        if self.precedence(api_id).is_some_and(|precedence| precedence.is_behind_file) {
            request.behind_file = true;
        }
        request
    }

    /// Fails if the stage might get the short URL, although it did not have it in the export.
    fn check_short_url(&self, exported: &ExportedStage) -> Result<(), Exit> {
        let ExportedStage { api_id, stage, .. } = exported;
        let Some(contest) = self.export.short_hub_contest(api_id) else { return Ok(()) };
        let mut served = self.served.get(&**api_id).cloned().unwrap_or_default();
        served.insert(stage.clone());
        if !contest.is_rival(stage) || contest.is_settled_by(&served) {
            return Ok(());
        }
        let what = format!(
            "NEEDS_FORCE: {api_id}/{stage} is skipped, because it might get the clients of \
             /client/hubs/{api_id} while other stages are missing"
        );
        let remedy = if self.is_complete {
            "if you intend this, add --force"
        } else {
            "use a token that also has the permission `admin`, or add --force"
        };
        Err(fail(Exit::Failed, &what, Some(remedy)))
    }

    /// Removes the API's placeholder, once it is needless.
    async fn release_short_url(&mut self, api_id: &str) -> Result<(), Exit> {
        let contest = self.export.short_hub_contest(api_id).zip(self.served.get(api_id));
        let is_settled = contest.is_some_and(|(contest, served)| contest.is_settled_by(served));
        if !is_settled || self.arguments.dry_run {
            return Ok(());
        }
        let api = self.service.list(api_id).await?.apis.pop().unwrap_or_default();
        if api.stages.iter().any(|stage| stage.name == PLACEHOLDER_STAGE) {
            let request = RemoveStageRequest {
                api_id: api.api_id,
                stage: PLACEHOLDER_STAGE.to_owned(),
                expected_revision: api.revision,
            };
            self.service.remove(&request).await?;
        }
        Ok(())
    }

    /// Fails if another stage of a new API needs `--force`, such as for losing a file's authorizer.
    /// An invalid stage cannot be compared with that file. So it needs `--force` too, if the
    /// restored API would replace the file's.
    ///
    /// The first stage can take the API's ID from a file. The nodes then reject that file, and can
    /// no longer compare the other stages with it.
    async fn check_other_stages(&mut self, first: &ExportedStage) -> Result<(), Exit> {
        let ExportedStage { api_id, stage, .. } = first;
        if self.precedence(api_id).is_none() || self.arguments.force {
            return Ok(());
        }
        let export = self.export;
        for other in &export.stages {
            if other.api_id != *api_id || other.stage == *stage {
                continue;
            }
            let request = self.request_for(other);
            let (reason, remedy) = match self.service.dry_run(request).await? {
                DryRun::Valid { needs_force } if needs_force.is_empty() => continue,
                DryRun::Valid { needs_force } => {
                    (needs_force.join(", and "), "if you intend this, add --force")
                }
                DryRun::Invalid { first_error } => {
                    if !self.takes_id_from_file(first).await? {
                        continue;
                    }
                    let reason = format!(
                        "it would take the API's ID from a file, and {api_id}/{} cannot be \
                         compared with that file: {first_error}",
                        other.stage
                    );
                    (reason, "correct that stage's document in the export, or add --force")
                }
            };
            let what = format!("NEEDS_FORCE: {api_id}/{stage} is skipped, because {reason}");
            return Err(fail(Exit::Failed, &what, Some(remedy)));
        }
        Ok(())
    }

    /// Whether restoring the stage would take the API's ID from a file of any node.
    ///
    /// That is so if the nodes accept the stage with its precedence over files, but report a
    /// conflict without it.
    async fn takes_id_from_file(&mut self, exported: &ExportedStage) -> Result<bool, Exit> {
        let mut request = self.request_for(exported);
        // This fails on any other conflict, such as a quota.
        self.service.dry_run(request.clone()).await?;
        if let Some(restored) = &mut request.restore {
            restored.is_first = None;
        }
        self.service.has_conflict(request).await
    }

    /// Prints whether a stage that already exists differs from the export. Fails if it is being
    /// removed.
    async fn compare_with_existing(
        &mut self,
        exported: &ExportedStage,
        existing: &DeployedStage,
    ) -> Result<(), Exit> {
        let ExportedStage { api_id, stage, document, .. } = exported;
        if existing.is_closing {
            let what = format!("{api_id}/{stage} is being removed");
            return Err(fail(Exit::Failed, &what, Some("finish that with `posthorn apis remove`")));
        }

        let remedy = format!(
            "run `posthorn apis remove {api_id}/{stage}`, which closes its connections, and \
             restore again"
        );
        let current = self.service.document(api_id, existing.deployment).await?;
        let migrated = |tree| read_document(api_id, tree).map(|document| document.api().clone());
        if migrated(&current) != migrated(document) {
            warn(&format!(
                "{api_id}/{stage} is kept, although it differs from the export. To get the \
                 export's version, {remedy}"
            ));
            return Ok(());
        }
        if !self.arguments.json {
            report(&format!("{api_id}/{stage} already has this document"));
        }
        if self.exported_api(api_id).is_some_and(|api| lacks_history(existing, api)) {
            warn(&format!(
                "{api_id}/{stage} lacks the export's earlier deployments, so you cannot roll back \
                 to them. To get them, {remedy}"
            ));
        }
        Ok(())
    }

    /// Restores the precedence over files of a stage that already exists.
    async fn restore_precedence(
        &mut self,
        exported: &ExportedStage,
        existing: &DeployedStage,
    ) -> Result<(), Exit> {
        if self.arguments.dry_run || self.exported_api(&exported.api_id).is_none() {
            return Ok(());
        }
        let is_first = self.is_first(exported);
        // The placeholder may wait for a stage of another export. `release_short_url` decides.
        let keep_placeholder = true;
        let request = DeployRequest {
            api_id: exported.api_id.clone(),
            source: Some(Source::Deployment(existing.deployment)),
            stages: vec![exported.stage.clone()],
            force: self.arguments.force,
            restore: Some(RestoredStage { is_first, keep_placeholder, ..RestoredStage::default() }),
            ..DeployRequest::default()
        };
        self.service.deploy(&request, None).await?;
        Ok(())
    }

    /// Returns the past of an API, if the export has it and the caller may restore it.
    fn exported_api(&self, api_id: &str) -> Option<&'a ExportedApi> {
        if !self.is_complete {
            return None;
        }
        self.export.apis.iter().find(|api| api.api_id == api_id)
    }

    /// Returns the precedence over files that the API gets back, if any.
    fn precedence(&self, api_id: &str) -> Option<&'a ExportedPrecedence> {
        // This cluster has lost nothing. So a file can only have got a name after a user freed it.
        if self.is_same_cluster {
            return None;
        }
        self.exported_api(api_id)?.precedence.as_ref()
    }

    /// Whether the stage had its name before any file. `None` if no precedence is restored.
    fn is_first(&self, exported: &ExportedStage) -> Option<bool> {
        Some(self.precedence(&exported.api_id)?.first_stages.contains(&exported.stage))
    }

    /// Prints each deployment whose number has changed. `numbers` has the new ones, in the order of
    /// the export.
    fn report_new_numbers(&mut self, api: &'a ExportedApi, numbers: &[u64]) {
        let api_id = api.api_id.as_str();
        for (deployment, &new) in api.deployments.iter().zip(numbers) {
            let old = deployment.number;
            // 0 means that the deployment is left out, about which the node has warned.
            if new != old && new != 0 && self.renumbered.insert((api_id, old)) {
                let line = format!("{api_id}: deployment {old} is now {new}");
                if self.arguments.json {
                    warn(&line);
                } else {
                    report(&line);
                }
            }
        }
    }
}

/// Reads and migrates a stored document. Returns `None` if it lacks the API.
fn read_document(api_id: &str, tree: &Value) -> Option<Document> {
    Document::stored(api_id, Document::FORMAT, &tree.to_string())
}

/// Returns the past of one stage for the request. `note` replaces that of the current deployment.
fn restored_stage(api: &ExportedApi, stage: &str, note: Option<&String>) -> RestoredStage {
    let deployments = api.deployments.iter().map(|deployment| RestoredDeployment {
        number: deployment.number,
        author: deployment.author.clone(),
        at_ms: deployment.at_ms.cast_signed(),
        note: deployment.note.clone(),
        document: deployment.document.to_string(),
    });
    let mut history: Vec<_> = history_of(api, stage)
        .iter()
        .map(|entry| StageChange {
            deployment: entry.deployment,
            author: entry.author.clone(),
            at_ms: entry.at_ms.cast_signed(),
            note: entry.note.clone(),
        })
        .collect();
    if let Some((current, note)) = history.first_mut().zip(note) {
        current.note.clone_from(note);
    }
    RestoredStage { deployments: deployments.collect(), history, ..RestoredStage::default() }
}

/// Whether the export has earlier deployments of a stage, and the existing stage has none of them.
/// It may lack some after a complete restore, which leaves out unreadable and repeated ones.
fn lacks_history(existing: &DeployedStage, api: &ExportedApi) -> bool {
    let history = history_of(api, &existing.name);
    let Some(current) = history.first() else { return false };
    let earlier_times: Vec<_> = history
        .iter()
        .filter(|entry| entry.deployment != current.deployment)
        .map(|entry| entry.at_ms.cast_signed())
        .collect();
    // The numbers of deployments can change in a restore, but their times do not.
    let has_any = existing.history.iter().any(|change| earlier_times.contains(&change.at_ms));
    !earlier_times.is_empty() && !has_any
}

/// Returns the exported history of a stage, which begins with the current deployment.
fn history_of<'a>(api: &'a ExportedApi, stage: &str) -> &'a [ExportedAssignment] {
    match api.stages.iter().find(|exported| exported.name == stage) {
        Some(exported) => &exported.history,
        None => &[],
    }
}
