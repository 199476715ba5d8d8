//! Restores the bans of an *export* (a backup), in batches.

use std::collections::BTreeSet;

use posthorn_base::clock::epoch_ms;
use posthorn_config::deployed::{BanKind, Export, ExportedBan};
use posthorn_proto::v1::ban::Subject;
use posthorn_proto::v1::{Ban, ListDeploymentsResponse, RestoreBansRequest};

use super::{report_progress, source};
use crate::cli::Exit;
use crate::cli::deployments::arguments::ChangeArguments;
use crate::cli::deployments::service::DeploymentClient;
use crate::cli::print::plural;

const BATCH_BANS_MAX: usize = 1000;
/// A batch ends once its texts have this size, which is half of what a node accepts.
const BATCH_BYTES: usize = 512 * 1024;

/// If the export is of the running cluster, keeps only the bans of the stages that are to be
/// restored. That cluster has lost nothing, so it lacks a ban only if someone has lifted it.
pub(super) fn leave_out_lifted(
    export: &mut Export,
    cluster: &ListDeploymentsResponse,
    arguments: &ChangeArguments,
) {
    if export.cluster_id() != source::cluster_id(cluster) {
        return;
    }
    let mut missing: BTreeSet<_> =
        export.stages.iter().map(|exported| (&exported.api_id, &exported.stage)).collect();
    for api in &cluster.apis {
        for stage in api.stages.iter().filter(|stage| !stage.is_restoring) {
            missing.remove(&(&api.api_id, &stage.name));
        }
    }

    let count = export.bans.len();
    export.bans.retain(|ban| missing.contains(&(&ban.api_id, &ban.stage)));
    if export.bans.len() < count {
        let line = "stages in service keep their bans: to bring back lifted ones, add --force";
        report_progress(arguments, line);
    }
}

/// Restores the bans that have not ended. Returns the IDs of the APIs with rejected bans.
pub(super) async fn restore(
    service: &mut DeploymentClient<'_>,
    arguments: &ChangeArguments,
    exported: &[ExportedBan],
) -> Result<BTreeSet<String>, Exit> {
    let now_s = epoch_ms() / 1000;
    let mut bans: Vec<_> =
        exported.iter().filter(|ban| ban.until_s.is_none_or(|until_s| now_s < until_s)).collect();
    if bans.is_empty() {
        return Ok(BTreeSet::new());
    }
    let count = plural(bans.len() as u64, "ban");
    if arguments.dry_run {
        report_progress(arguments, &format!("dry run: {count} would be in effect"));
        return Ok(BTreeSet::new());
    }

    // An API's revocations come first, because only blocks may use the reserve beyond its limit.
    bans.sort_by(|left, right| batch_key(left).cmp(&batch_key(right)));
    let mut failed = BTreeSet::new();
    for mut rest in bans.chunk_by(|left, right| batch_key(left) == batch_key(right)) {
        while let Some(first) = rest.first() {
            let (batch, later) = rest.split_at(batch_length(rest));
            rest = later;
            let request = RestoreBansRequest { bans: batch.iter().copied().map(encode).collect() };
            match service.restore_bans(&request).await {
                Ok(()) => (),
                Err(exit @ (Exit::Unavailable | Exit::Unknown)) => return Err(exit),
                Err(_) => {
                    failed.insert(first.api_id.clone());
                }
            }
        }
    }

    if failed.is_empty() {
        // The cluster may have had some of them before.
        report_progress(arguments, &format!("{count} in effect"));
    }
    Ok(failed)
}

/// Returns what the bans of a batch share: their API, and whether they are blocks.
fn batch_key(ban: &ExportedBan) -> (&str, bool) {
    (&ban.api_id, ban.kind != BanKind::Tokens)
}

/// Returns how many of the first bans form a batch.
fn batch_length(bans: &[&ExportedBan]) -> usize {
    let mut bytes = 0;
    for (index, ban) in bans.iter().enumerate() {
        if index == BATCH_BANS_MAX || bytes >= BATCH_BYTES {
            return index;
        }
        let texts = [&ban.api_id, &ban.stage, &ban.subject, &ban.made_by, &ban.note];
        bytes += texts.iter().map(|text| text.len()).sum::<usize>();
    }
    bans.len()
}

fn encode(ban: &ExportedBan) -> Ban {
    let subject = match ban.kind {
        BanKind::Tokens => Subject::RevokedUserId(ban.subject.clone()),
        BanKind::User => Subject::BlockedUserId(ban.subject.clone()),
        BanKind::Address => Subject::BlockedAddress(ban.subject.clone()),
    };
    Ban {
        api_id: ban.api_id.clone(),
        stage: ban.stage.clone(),
        subject: Some(subject),
        until_s: ban.until_s,
        issued_before_s: ban.issued_before_s.unwrap_or_default(),
        made_at_s: ban.made_at_s,
        made_by: ban.made_by.clone(),
        note: ban.note.clone(),
    }
}
