//! Restores the stages of an *export* (a backup), each with one deployment call.
//!
//! A *deployment* is one uploaded version of an API, and its *document* is the API's definition.
//! Each *stage* (an instance of the API, such as `prod`) serves one deployment. A *revision*
//! identifies the state of an API's deployments, and changes with each change.

use std::collections::BTreeSet;
use std::slice;

use posthorn_config::deployed::{Document, Export, ExportedApi, ExportedStage};
use posthorn_proto::v1::deploy_request::Source;
use posthorn_proto::v1::{
    DeployRequest, DeployedStage, RestoredDeployment, RestoredStage, StageChange,
};

use crate::cli::Exit;
use crate::cli::deployments::arguments::ChangeArguments;
use crate::cli::deployments::change::CheckedChange;
use crate::cli::deployments::service::DeploymentClient;
use crate::cli::deployments::{fail, report, warn};

/// Restores the stages of one export.
pub(super) struct StageRestorer<'a> {
    service: DeploymentClient<'a>,
    arguments: &'a ChangeArguments,
    export: &'a Export,
    /// Whether the caller may restore the earlier deployments and the precedence over files.
    is_complete: bool,
    /// The API and the old number of each deployment whose fate has been printed.
    reported: BTreeSet<(&'a str, u64)>,
}

impl<'a> StageRestorer<'a> {
    pub(super) fn new(
        service: DeploymentClient<'a>,
        arguments: &'a ChangeArguments,
        export: &'a Export,
        is_complete: bool,
    ) -> StageRestorer<'a> {
        StageRestorer { service, arguments, export, is_complete, reported: BTreeSet::new() }
    }

    /// Deploys one exported stage, unless the cluster already serves a stage of that name.
    pub(super) async fn restore(&mut self, exported: &ExportedStage) -> Result<(), Exit> {
        let ExportedStage { api_id, stage, note, document, .. } = exported;
        let StageRestorer { arguments, export, is_complete, .. } = *self;
        let past = export.apis.iter().find(|api| is_complete && api.api_id == *api_id);
        let mut listed = self.service.list(api_id).await?;
        // The list has at most this one API.
        let mut api = listed.apis.pop().unwrap_or_default();
        let revision = if api.stages.is_empty() { listed.absent_revision } else { api.revision };
        // A stage that an interrupted restore has left counts as missing.
        api.stages.retain(|existing| !existing.is_restoring);
        if let Some(existing) = api.stages.iter().find(|existing| existing.name == *stage) {
            return self.keep(exported, existing, past).await;
        }

        let source = Source::Document(document.to_string());
        let mut request = arguments.request(api_id, source, slice::from_ref(stage));
        request.note.clone_from(arguments.note.as_ref().unwrap_or(note));
        request.expected_revision = revision;
        if let Some(past) = past {
            request.restore = Some(restored_stage(past, stage, arguments.note.as_ref()));
            request.behind_file |=
                past.precedence.as_ref().is_some_and(|precedence| precedence.is_behind_file);
        }

        // If an API has only one stage, Web PubSub's clients can reach it at a short URL. Adding a
        // second stage can remove that URL, which needs `force`. If all existing stages are from the
        // export, nothing is lost, because the exported API did not have that URL either. Likewise,
        // the exported cluster has already compared the API with a file that hides it.
        let is_exported = |name: &str| {
            export.stages.iter().any(|other| other.api_id == *api_id && other.stage == name)
        };
        let is_as_exported = (past.is_some() || !api.stages.is_empty())
            && api.stages.iter().all(|existing| is_exported(&existing.name));
        // With `--behind-file`, `force` would also override the check for a conflicting
        // configuration file.
        request.force |= !arguments.behind_file && is_as_exported;

        let change = CheckedChange::check(&mut self.service, arguments, request, None).await?;
        let response = change.apply(&mut self.service).await?;
        if let Some(past) = past {
            self.report_new_numbers(past, &response.restored_deployments);
        }
        Ok(())
    }

    /// Reports a stage that already exists, and restores only its precedence over files.
    async fn keep(
        &mut self,
        exported: &ExportedStage,
        existing: &DeployedStage,
        past: Option<&ExportedApi>,
    ) -> Result<(), Exit> {
        let ExportedStage { api_id, stage, document, .. } = exported;
        if existing.is_closing {
            let what = format!("{api_id}/{stage} is being removed");
            return Err(fail(Exit::Failed, &what, Some("finish that with `posthorn apis remove`")));
        }

        let current = self.service.document(api_id, existing.deployment).await?;
        if Document::to_stored_tree(api_id, current) != *document {
            warn(&format!(
                "{api_id}/{stage} is kept, although it differs from the export. To get the \
                 export's version, run `posthorn apis remove {api_id}/{stage}`, which closes its \
                 connections, and restore again"
            ));
        } else if !self.arguments.json {
            report(&format!("{api_id}/{stage} already has this document"));
        }

        if let Some(past) = past
            && !self.arguments.dry_run
        {
            let is_first = is_first(past, stage);
            let request = DeployRequest {
                api_id: api_id.clone(),
                source: Some(Source::Deployment(existing.deployment)),
                stages: vec![stage.clone()],
                restore: Some(RestoredStage { is_first, ..RestoredStage::default() }),
                ..DeployRequest::default()
            };
            self.service.deploy(&request, None).await?;
        }
        Ok(())
    }

    /// Prints each deployment whose number has changed. `numbers` has the new ones, in the order of
    /// the export.
    fn report_new_numbers(&mut self, past: &'a ExportedApi, numbers: &[u64]) {
        let api_id = past.api_id.as_str();
        for (deployment, &new) in past.deployments.iter().zip(numbers) {
            let old = deployment.number;
            // 0 means that the deployment is left out, about which the node has warned.
            if new != old && new != 0 && self.reported.insert((api_id, old)) {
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

/// Returns the past of one stage for the request. `note` replaces that of the current deployment.
fn restored_stage(api: &ExportedApi, stage: &str, note: Option<&String>) -> RestoredStage {
    let deployments = api.deployments.iter().map(|deployment| RestoredDeployment {
        number: deployment.number,
        author: deployment.author.clone(),
        at_ms: deployment.at_ms.cast_signed(),
        note: deployment.note.clone(),
        document: deployment.document.to_string(),
    });
    let exported = api.stages.iter().find(|other| other.name == stage);
    let entries = exported.into_iter().flat_map(|exported| &exported.history);
    let mut history: Vec<_> = entries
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
    RestoredStage { deployments: deployments.collect(), history, is_first: is_first(api, stage) }
}

/// Whether the stage had its name before any file. `None` if the cluster had not recorded that.
fn is_first(api: &ExportedApi, stage: &str) -> Option<bool> {
    Some(api.precedence.as_ref()?.first_stages.iter().any(|name| name == stage))
}
