//! `posthorn apis restore`: deploys the APIs of an *export*, which is a backup.
//!
//! A *deployment* is one uploaded version of an API, and its *document* is the API's definition.
//! Each *stage* (an instance of the API, such as `prod`) serves one deployment. A *revision*
//! identifies the state of an API's deployments, and changes with each change.

use std::slice;

use posthorn_config::deployed::{Document, Export, ExportedStage};
use posthorn_proto::v1::deploy_request::Source;

use super::arguments::{ChangeArguments, RestoreArguments};
use super::change::CheckedChange;
use super::service::DeploymentClient;
use super::{fail, invalid_file, report, warn};
use crate::cli::Exit;

/// Deploys the stages of an export that the cluster lacks. Continues after a stage has failed,
/// unless the cluster is unavailable or the outcome is unknown.
pub(super) async fn restore(arguments: &RestoreArguments) -> Result<(), Exit> {
    let file = &arguments.file;
    let mut export = Export::read(file).map_err(|errors| {
        // Check whether the user has passed an API file instead. A pipe cannot be read a second
        // time.
        if file.is_file() && Document::all_in(file).is_ok() {
            let message = format!("{}: is not an export, but an API's file", file.display());
            return fail(Exit::Usage, &message, Some("use `posthorn deploy`"));
        }
        invalid_file(&errors)
    })?;
    if export.stages.is_empty() {
        warn(&format!("{} has no stage to restore", file.display()));
    }

    // Restore in the old order, so that the new deployment numbers keep it.
    export.stages.sort_by_key(|stage| stage.deployment);
    let mut service = DeploymentClient::connect(&arguments.call).await?;
    // A wrong token fails here, instead of once for each stage.
    service.list_all().await?;

    let mut failed = Vec::new();
    for stage in &export.stages {
        match restore_stage(&mut service, &arguments.change, &export, stage).await {
            Ok(()) => (),
            Err(exit @ (Exit::Unavailable | Exit::Unknown)) => return Err(exit),
            // One team's stage must not keep the others down.
            Err(_) => failed.push(format!("{}/{}", stage.api_id, stage.stage)),
        }
    }

    if failed.is_empty() {
        return Ok(());
    }
    let message = format!("not restored: {}", failed.join(", "));
    Err(fail(Exit::Failed, &message, Some("correct the errors above, and run the command again")))
}

/// Deploys one exported stage, unless the cluster already has a stage of that name.
async fn restore_stage(
    service: &mut DeploymentClient<'_>,
    arguments: &ChangeArguments,
    export: &Export,
    exported: &ExportedStage,
) -> Result<(), Exit> {
    let ExportedStage { api_id, stage, note, document, .. } = exported;
    let mut listed = service.list(api_id).await?;
    // The list has at most this one API.
    let api = listed.apis.pop().unwrap_or_default();
    if let Some(existing) = api.stages.iter().find(|existing| existing.name == *stage) {
        if existing.is_closing {
            let what = format!("{api_id}/{stage} is being removed");
            return Err(fail(Exit::Failed, &what, Some("finish that with `posthorn apis remove`")));
        }
        let current = service.document(api_id, existing.deployment).await?;
        if Document::to_stored_tree(api_id, current) != *document {
            warn(&format!("{api_id}/{stage} is kept, although it differs from the export"));
        } else if !arguments.json {
            report(&format!("{api_id}/{stage} already has this document"));
        }
        return Ok(());
    }

    let source = Source::Document(document.to_string());
    let mut request = arguments.request(api_id, source, slice::from_ref(stage));
    request.note.clone_from(arguments.note.as_ref().unwrap_or(note));
    request.expected_revision =
        if api.stages.is_empty() { listed.absent_revision } else { api.revision };
    // If an API has only one stage, Web PubSub's clients can reach it at a short URL. Adding a
    // second stage can remove that URL, which needs `force`. If all existing stages are from the
    // export, nothing is lost, because the exported API did not have that URL either.
    let is_exported = |name: &str| {
        export.stages.iter().any(|other| other.api_id == *api_id && other.stage == name)
    };
    let has_only_exported_stages =
        !api.stages.is_empty() && api.stages.iter().all(|existing| is_exported(&existing.name));
    // With `--behind-file`, `force` would also override the check for a conflicting configuration
    // file.
    request.force |= !arguments.behind_file && has_only_exported_stages;
    CheckedChange::check(service, arguments, request, None).await?.apply(service).await
}
