//! `posthorn apis restore`: restores the bans and the deployed APIs of an *export*, which is a
//! backup.
//!
//! The bans come first, so that no restored stage admits a banned client. A restore is *complete*
//! if it includes the bans, the earlier deployments and the precedence over files. That needs the
//! permission `admin`. Otherwise it is an ordinary deployment of each stage's current definition.

mod bans;
mod source;
mod stages;

use std::collections::BTreeSet;

use posthorn_config::deployed::Export;
use posthorn_proto::v1::ListDeploymentsResponse;

use self::source::Sources;
use self::stages::StageRestorer;
use super::arguments::{ChangeArguments, RestoreArguments};
use super::service::DeploymentClient;
use super::{fail, report, warn};
use crate::cli::Exit;
use crate::cli::print::{self, plural};

/// Adds the bans and the stages of an export that the cluster lacks. Continues after one has
/// failed, unless the cluster is unavailable or the outcome is unknown.
pub(super) async fn restore(arguments: &RestoreArguments) -> Result<(), Exit> {
    let RestoreArguments { change, call, .. } = arguments;
    // Read the files first, so that a mistake is reported without waiting for the cluster.
    let sources = Sources::read_files(arguments)?;
    let mut service = DeploymentClient::connect_once_listening(call).await?;
    // A wrong token fails here, instead of once for each stage.
    let cluster = service.list_all().await?;
    let (path, mut export) = sources.choose(&cluster).await?;

    let source_name = path.display();
    report_progress(change, &format!("restoring {source_name}, of {}", export.describe()));
    source::warn_of_origin(&export, &cluster);
    source::warn_of_other_cell(&export, &service).await;
    if export.is_empty() {
        warn(&format!("{source_name} has no stage to restore"));
    }
    let mut apis_without_bans = BTreeSet::new();
    if is_complete(&cluster) {
        if !change.force {
            bans::leave_out_lifted(&mut export, &cluster, change);
        }
        apis_without_bans = bans::restore(&mut service, change, &export.bans).await?;
    } else {
        warn_of_omissions(&export);
    }
    let mut failed: Vec<_> =
        apis_without_bans.iter().map(|api_id| format!("some bans of {api_id}")).collect();

    // Restore in the old order, so that any new deployment numbers keep it.
    export.stages.sort_by_key(|stage| stage.deployment);
    let mut restorer = StageRestorer::new(service, change, &export, &cluster);
    for stage in restorer.stages_in_order() {
        let path = format!("{}/{}", stage.api_id, stage.stage);
        if apis_without_bans.contains(&stage.api_id) && !change.force {
            warn(&format!(
                "{path} is skipped, because it might admit banned clients: add --force to restore \
                 it without the rejected bans"
            ));
            failed.push(path);
            continue;
        }
        match restorer.restore(stage).await {
            Ok(()) => (),
            Err(exit @ (Exit::Unavailable | Exit::Unknown)) => {
                warn("the restore is not finished: run the command again");
                return Err(exit);
            }
            // One team's stage must not keep the others down.
            Err(_) => failed.push(path),
        }
    }

    if failed.is_empty() {
        return Ok(());
    }
    let message = format!("not restored: {}", failed.join(", "));
    Err(fail(Exit::Failed, &message, Some("correct the errors above, and run the command again")))
}

/// Whether the caller may restore the bans, the earlier deployments and the precedence over files.
fn is_complete(cluster: &ListDeploymentsResponse) -> bool {
    cluster.may_restore()
}

/// Warns about the parts of the export that an incomplete restore leaves out.
fn warn_of_omissions(export: &Export) {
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
    warn(&format!(
        "the restore leaves out {}, because that needs the permission `admin` besides `deploy`",
        parts.join(", ")
    ));
    if !export.apis.is_empty() {
        warn(
            "a later restore cannot add the earlier deployments to a stage, unless you first \
             remove the stage",
        );
    }
}

/// Prints a line of progress. With `--json`, only a person at a terminal gets it.
fn report_progress(arguments: &ChangeArguments, line: &str) {
    if arguments.json {
        print::hint(&print::plain(line));
    } else {
        report(line);
    }
}
