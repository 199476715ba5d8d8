//! `posthorn apis export`: takes an *export*, a backup of the deployed APIs and the bans, from a
//! running node or from the data directory of a stopped one.

mod output;

use std::path::Path;

use posthorn_config::deployed::Export;
use posthorn_engine::deployments::export::read_stopped_node;
use serde_json::json;

use super::arguments::ExportArguments;
use super::service::DeploymentClient;
use super::{fail, report, report_json, warn};
use crate::cli::Exit;
use crate::cli::print::{self, plural};

/// Writes an export to `--output`, or else to standard output.
pub(super) async fn export(arguments: &ExportArguments) -> Result<(), Exit> {
    let export = match &arguments.data_dir {
        Some(data_dir) => read_disk(data_dir, arguments.generation)?,
        None => fetch(arguments).await?,
    };

    let is_one_line = arguments.json && arguments.output.is_none();
    let text = if is_one_line {
        serde_json::to_string(&export)
    } else {
        serde_json::to_string_pretty(&export)
    };
    let text = text.map_err(|error| fail(Exit::Failed, &error.to_string(), None))?;
    let text = print::escape_json(&text) + "\n";
    if text.len() as u64 > Export::BYTES_MAX {
        warn("the export is too large to restore at once: take one with each team's token");
    }
    let Some(file) = &arguments.output else { return print::text(&text) };

    let name = file.display().to_string();
    output::replace_file(file, &text, &export)
        .map_err(|error| fail(Exit::Failed, &format!("{name}: {error}"), None))?;
    let stages = export.stages.len() as u64;
    let bans = export.bans.len() as u64;
    if arguments.json {
        report_json(&json!({
            "file": name, "stages": stages, "revision": export.revision, "bans": bans,
            "omissions": export.omissions,
        }));
    } else if bans == 0 {
        report(&format!("exported {} to {name}", plural(stages, "stage")));
    } else {
        let contents = format!("{} and {}", plural(stages, "stage"), plural(bans, "ban"));
        report(&format!("exported {contents} to {name}"));
    }
    Ok(())
}

/// Reads the export from a stopped node's data directory. Fails if it is empty.
fn read_disk(data_dir: &Path, generation: Option<u32>) -> Result<Export, Exit> {
    let hint = "--generation selects an earlier generation than the directory's latest";
    let export = read_stopped_node(data_dir, generation.map(u64::from))
        .map_err(|error| fail(Exit::Failed, &error.to_string(), None))?;
    if export.is_empty() {
        let what = format!("there is no stage or ban to export in {}", export.describe());
        return Err(fail(Exit::Failed, &what, Some(hint)));
    }
    Ok(export)
}

/// Fetches the export from a node, and warns of what it lacks. Fails if it is not worth keeping.
async fn fetch(arguments: &ExportArguments) -> Result<Export, Exit> {
    let mut service = DeploymentClient::connect_once_listening(&arguments.call).await?;
    let json = service.export(arguments.stale).await?;
    let export = serde_json::from_slice::<Export>(&json).map_err(|error| {
        fail(Exit::Failed, &format!("the node has sent an invalid export: {error}"), None)
    })?;
    for omission in &export.omissions {
        warn(omission);
    }

    // Scripts rely on this failure to keep their backup after the cluster has lost its data, or
    // after their token has lost the permission `deploy`.
    let is_worth_keeping = if export.bans.is_empty() {
        arguments.allow_no_stages && export.omissions.is_empty()
    } else {
        arguments.allow_no_stages || arguments.stale
    };
    if export.stages.is_empty() && !is_worth_keeping {
        let hint = if export.bans.is_empty() && !export.omissions.is_empty() {
            "use a token with the permissions that the warnings name"
        } else {
            "if all your APIs are in files, add --allow-no-stages"
        };
        return Err(fail(Exit::Failed, "there is no stage to export", Some(hint)));
    }
    Ok(export)
}
