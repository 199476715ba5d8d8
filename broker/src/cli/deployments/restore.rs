//! `posthorn apis restore`: restores the bans and the deployed APIs of an *export*, which is a
//! backup.
//!
//! The bans come first, so that no restored stage admits a banned client. A restore is *complete*
//! if it includes the bans, the earlier deployments and the precedence over files. That needs the
//! permission `admin`. Otherwise it is an ordinary deployment of each stage's current definition.

mod bans;
mod source;
mod stages;

use posthorn_config::deployed::Export;
use posthorn_proto::v1::ListDeploymentsResponse;

use self::stages::StageRestorer;
use super::arguments::{ChangeArguments, RestoreArguments};
use super::service::DeploymentClient;
use super::{fail, report, warn};
use crate::cli::Exit;
use crate::cli::print::{self, plural};

/// Adds the bans and the stages of an export that the cluster lacks. Continues after one has failed,
/// unless the cluster is unavailable or the outcome is unknown.
pub(super) async fn restore(arguments: &RestoreArguments) -> Result<(), Exit> {
    let RestoreArguments { file, change, call } = arguments;
    // Read a file first, so that a mistake is reported without waiting for the cluster.
    let from_file = if file.is_dir() { None } else { Some(source::read_file(arguments)?) };
    let mut service = DeploymentClient::connect_once_listening(call).await?;
    // A wrong token fails here, instead of once for each stage.
    let cluster = service.list_all().await?;
    let mut export = match from_file {
        Some(export) => export,
        None => source::read_previous_generation(file, &cluster).await?,
    };

    inform(change, &format!("restoring the export of {}", export.describe()));
    source::warn_of_origin(&export, &cluster);
    if export.is_empty() {
        warn(&format!("{} has no stage to restore", file.display()));
    }
    let is_complete = cluster.may_restore == Some(true);
    let mut failed = Vec::new();
    if is_complete {
        failed = bans::restore(&mut service, change, &export.bans).await?;
    } else {
        warn_of_omissions(&export, &cluster);
    }

    // Restore in the old order, so that any new deployment numbers keep it.
    export.stages.sort_by_key(|stage| stage.deployment);
    let mut restorer = StageRestorer::new(service, change, &export, is_complete);
    for stage in &export.stages {
        match restorer.restore(stage).await {
            Ok(()) => (),
            Err(exit @ (Exit::Unavailable | Exit::Unknown)) => {
                warn("the restore is not finished: run the command again");
                return Err(exit);
            }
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

/// Warns about the parts of the export that an incomplete restore leaves out.
fn warn_of_omissions(export: &Export, cluster: &ListDeploymentsResponse) {
    let mut parts = Vec::new();
    if !export.bans.is_empty() {
        parts.push(plural(export.bans.len() as u64, "ban"));
    }
    if !export.apis.is_empty() {
        parts.push("the earlier deployments and the precedence over files".to_owned());
    }
    if parts.is_empty() {
        return;
    }
    let cause = match cluster.may_restore {
        Some(_) => "that needs the permission `admin` besides `deploy`",
        None => "the node has an earlier release",
    };
    warn(&format!("the restore leaves out {}, because {cause}", parts.join(", ")));
}

/// Prints a line of progress. With `--json`, only a person at a terminal gets it.
fn inform(arguments: &ChangeArguments, line: &str) {
    if arguments.json {
        print::hint(&print::plain(line));
    } else {
        report(line);
    }
}
