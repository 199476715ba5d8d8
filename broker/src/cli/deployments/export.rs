//! `posthorn apis export`: backs up the deployed APIs to a file.
//!
//! A *deployment* is one uploaded version of an API, and its *document* is the API's definition.
//! Each *stage* (an instance of the API, such as `prod`) serves one deployment. A *revision*
//! identifies the state of an API's deployments, and changes with each change.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use posthorn_base::ids;
use posthorn_config::deployed::{Document, Export, ExportedStage};
use serde_json::json;

use super::arguments::ExportArguments;
use super::service::DeploymentClient;
use super::{fail, report, report_json, warn};
use crate::cli::Exit;
use crate::cli::print::{self, plural};

/// Writes an export to `--output`, or else to standard output.
pub(super) async fn export(arguments: &ExportArguments) -> Result<(), Exit> {
    let mut service = DeploymentClient::connect(&arguments.call).await?;
    let export = fetch_export(&mut service).await?;
    // After a loss of all data, a scheduled export must not replace the backup with an empty one.
    if export.stages.is_empty() {
        let hint =
            "an export has the deployed APIs for which you have the permission `API/*/deploy`";
        return Err(fail(Exit::Failed, "there is no stage to export", Some(hint)));
    }

    let value = json!(export);
    let text = print::escape_json(&format!("{value:#}\n"));
    let Some(file) = &arguments.output else {
        return if arguments.json { print::json(&value) } else { print::text(&text) };
    };
    let name = file.display().to_string();
    replace_file(file, &text)
        .map_err(|error| fail(Exit::Failed, &format!("{name}: {error}"), None))?;
    let count = export.stages.len() as u64;
    if arguments.json {
        report_json(&json!({ "file": name, "stages": count, "revision": export.revision }));
    } else {
        report(&format!("exported {} to {name}", plural(count, "stage")));
    }
    Ok(())
}

/// Fetches the document of each stage that the caller may deploy, except stages that are being
/// removed.
///
/// The content of a deployment never changes. So the export shows the state at the moment of the
/// first call, which lists the stages, even if they change while the documents are fetched.
async fn fetch_export(service: &mut DeploymentClient<'_>) -> Result<Export, Exit> {
    let listed = service.list_all().await?;
    // A revision ends in a number. The export gets the revision with the highest number.
    // `absent_revision` is the revision of an API that has no deployment.
    let revisions = listed.apis.iter().map(|api| &api.revision).chain([&listed.absent_revision]);
    let number = |revision: &&String| revision.rsplit('-').next()?.parse::<u64>().ok();
    let revision = revisions.max_by_key(number).cloned().unwrap_or_default();

    let mut stages = Vec::new();
    for api in &listed.apis {
        let api_id = &api.api_id;
        if !api.may_deploy {
            warn(&format!("{api_id} is left out: it needs the permission `{api_id}/*/deploy`"));
            continue;
        }
        for stage in api.stages.iter().filter(|stage| !stage.is_closing) {
            let document = service.document(api_id, stage.deployment).await?;
            // The first entry of a stage's history is its current deployment.
            stages.push(ExportedStage {
                api_id: api_id.clone(),
                stage: stage.name.clone(),
                deployment: stage.deployment,
                note: stage.history.first().map(|change| change.note.clone()).unwrap_or_default(),
                document: Document::to_stored_tree(api_id, document),
            });
        }
    }
    Ok(Export::of_stages(revision, stages))
}

/// Replaces a file in one step, so that a failure keeps the previous export.
fn replace_file(file: &Path, text: &str) -> io::Result<()> {
    if file.symlink_metadata().is_ok_and(|existing| !existing.is_file()) {
        return Err(io::Error::other("--output must be a regular file"));
    }
    let draft = file.with_extension(format!("{:08x}", u32::from_le_bytes(ids::random())));
    let mut draft_file =
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(&draft)?;
    let replaced = draft_file
        .write_all(text.as_bytes())
        .and_then(|()| draft_file.sync_all())
        .and_then(|()| fs::rename(&draft, file));
    if replaced.is_err() {
        let _ = fs::remove_file(&draft);
    }
    replaced
}
