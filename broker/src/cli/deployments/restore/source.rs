//! Chooses the *export* (backup) that a restore uses, and checks that it belongs to the cluster.
//!
//! A *generation* is one life of a cluster. After a loss of the quorum, the operator begins the
//! next one, which is empty. Each generation has its own folder in a node's data directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use posthorn_config::deployed::{Document, Export, ExportedStage};
use posthorn_engine::deployments::export::{read_data_dir, read_earlier_generations};
use posthorn_proto::v1::ListDeploymentsResponse;

use crate::cli::Exit;
use crate::cli::deployments::arguments::RestoreArguments;
use crate::cli::deployments::service::DeploymentClient;
use crate::cli::deployments::{fail, invalid_file, warn};

const NOTHING_TO_RESTORE: &str = "has no stage and no ban of an earlier cluster";
const USE_ANOTHER_NODE: &str =
    "run the command at a node whose disk has survived, or restore the file of an export";

/// The files and data directories that the user has named.
pub(super) struct Sources<'a> {
    arguments: &'a RestoreArguments,
    /// The newest export of each kind. The others are dropped at once, because a folder of hourly
    /// backups may not fit into memory.
    newest: BTreeMap<ExportKind, (&'a Path, Export)>,
}

/// The properties by which an export can win against a newer one, or which change how it is
/// compared.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ExportKind {
    cluster_id: String,
    has_term: bool,
    has_stages: bool,
    is_complete: bool,
}

impl<'a> Sources<'a> {
    pub(super) fn read_files(arguments: &'a RestoreArguments) -> Result<Sources<'a>, Exit> {
        let mut sources = Sources { arguments, newest: BTreeMap::new() };
        for file in arguments.files.iter().filter(|path| !path.is_dir()) {
            sources.add(file, read_file(file, arguments)?)?;
        }
        Ok(sources)
    }

    /// Also reads the data directories, and returns the newest export with its path.
    pub(super) async fn choose(
        mut self,
        cluster: &ListDeploymentsResponse,
    ) -> Result<(&'a Path, Export), Exit> {
        let RestoreArguments { files, api_id, .. } = self.arguments;
        for data_dir in files.iter().filter(|path| path.is_dir()) {
            if let Some(export) = read_latest_generation(data_dir, cluster).await? {
                self.add(data_dir, export)?;
            } else if files.len() > 1 {
                warn(&format!("{} is skipped: it {NOTHING_TO_RESTORE}", data_dir.display()));
            }
        }

        let usefulness = |export: &Export| {
            let has_stages = !export.stages.is_empty();
            // Scheduled exports go on after a loss, and show the new cluster before its restore.
            let has_past = has_stages || export.cluster_id() != cluster_id(cluster);
            let has_wanted_api = has_stages && api_id.is_some();
            (has_wanted_api, has_past)
        };
        let mut candidates = self.newest.into_values().collect::<Vec<_>>();
        let newest = candidates.iter().enumerate().max_by(|(_, (_, left)), (_, (_, right))| {
            let by_use = usefulness(left).cmp(&usefulness(right));
            let by_completeness = left.omissions.is_empty().cmp(&right.omissions.is_empty());
            by_use.then_with(|| left.compare_age(right)).then(by_completeness)
        });
        let Some((index, _)) = newest else {
            let names: Vec<_> = files.iter().map(|path| path.display().to_string()).collect();
            let message = format!("{}: {NOTHING_TO_RESTORE}", names.join(", "));
            return Err(fail(Exit::Usage, &message, Some(USE_ANOTHER_NODE)));
        };

        let (path, mut export) = candidates.swap_remove(index);
        if export.cluster_id() == cluster_id(cluster) {
            reject_earlier_cluster(path, &export, &candidates)?;
        }
        // An older export has won, because the API was removed since. Its bans may have changed.
        for (_, other) in &mut candidates {
            let is_same_cluster = other.cluster_id() == export.cluster_id();
            if is_same_cluster && other.omissions.is_empty() && other.compare_age(&export).is_gt() {
                export.bans = std::mem::take(&mut other.bans);
            }
        }
        if let Some(api_id) = api_id
            && export.is_empty()
        {
            let message = format!("--api-id {api_id:?}: there is no stage or ban to restore");
            return Err(fail(Exit::Usage, &message, None));
        }
        warn_of_other_stages(&export, &candidates);
        Ok((path, export))
    }

    fn add(&mut self, path: &'a Path, mut export: Export) -> Result<(), Exit> {
        let mut known = self.newest.values();
        if let Some((other, _)) = known.find(|(_, other)| are_unrelated(&export, other)) {
            let message = format!(
                "{} and {} are of different clusters or cells",
                other.display(),
                path.display()
            );
            return Err(fail(Exit::Usage, &message, Some("`posthorn check FILE` names them")));
        }
        if let Some(api_id) = &self.arguments.api_id {
            export.retain_api(api_id);
        }

        let kind = ExportKind {
            cluster_id: export.cluster_id().to_owned(),
            has_term: export.origin.as_ref().is_some_and(|origin| origin.log_term.is_some()),
            has_stages: !export.stages.is_empty(),
            is_complete: export.omissions.is_empty(),
        };
        if self.newest.get(&kind).is_none_or(|(_, known)| export.compare_age(known).is_gt()) {
            self.newest.insert(kind, (path, export));
        }
        Ok(())
    }
}

/// Whether the exports name different clusters or cells, so that neither is the newer one.
fn are_unrelated(left: &Export, right: &Export) -> bool {
    let (Some(left), Some(right)) = (&left.origin, &right.origin) else { return false };
    let have_names = !left.cluster_name.is_empty() && !right.cluster_name.is_empty();
    let have_cells = left.cell != 0 && right.cell != 0;
    (have_names && left.cluster_name != right.cluster_name)
        || (have_cells && left.cell != right.cell)
}

/// Fails if an export of an earlier cluster is named beside `own`, which is of the running one.
/// Only the user knows whether the earlier cluster has been restored since its loss.
fn reject_earlier_cluster(
    path: &Path,
    own: &Export,
    others: &[(&Path, Export)],
) -> Result<(), Exit> {
    let earlier = others
        .iter()
        .filter(|(_, other)| other.cluster_id() != own.cluster_id() && !other.is_empty())
        .max_by(|(_, left), (_, right)| left.compare_age(right));
    let Some((earlier, _)) = earlier else { return Ok(()) };
    let (path, earlier) = (path.display(), earlier.display());
    let message = format!("{path} is of the running cluster, but {earlier} is of an earlier one");
    let remedy = format!("after a loss, name only {earlier}. To undo a removal, name only {path}");
    Err(fail(Exit::Usage, &message, Some(&remedy)))
}

/// Warns about the stages and bans of other exports that `chosen` may lack although nobody has
/// removed them: because it is incomplete, or of a later cluster.
fn warn_of_other_stages(chosen: &Export, others: &[(&Path, Export)]) {
    let mut known: BTreeSet<_> = chosen.stages.iter().map(path_of).collect();
    let mut known_bans: BTreeSet<_> = chosen.bans.iter().map(|ban| format!("{ban:?}")).collect();
    for (path, other) in others {
        if other.cluster_id() == chosen.cluster_id() && chosen.omissions.is_empty() {
            continue;
        }
        let mut missing: Vec<_> = other.stages.iter().map(path_of).collect();
        missing.retain(|stage| known.insert(stage.clone()));
        let bans = other.bans.iter().filter(|ban| known_bans.insert(format!("{ban:?}"))).count();
        if bans > 0 {
            missing.push(format!("{bans} of its bans"));
        }
        if !missing.is_empty() {
            warn(&format!(
                "the newest export lacks parts of {}: {}. If you need them, restore it, too",
                path.display(),
                missing.join(", ")
            ));
        }
    }
}

fn path_of(stage: &ExportedStage) -> String {
    format!("{}/{}", stage.api_id, stage.stage)
}

fn read_file(file: &Path, arguments: &RestoreArguments) -> Result<Export, Exit> {
    if arguments.call.api.token_file() == Some(file) {
        let message = format!("{}: cannot be both the export and the token", file.display());
        return Err(fail(Exit::Usage, &message, Some("put the token into POSTHORN_TOKEN")));
    }
    Export::read(file).map_err(|errors| {
        // Check whether the user has passed an API file instead. A pipe cannot be read a second
        // time.
        if file.is_file() && Document::all_in(file).is_ok() {
            let message = format!("{}: is not an export, but an API's file", file.display());
            return fail(Exit::Usage, &message, Some("use `posthorn deploy`"));
        }
        invalid_file(&errors)
    })
}

/// Reads the latest generation in a data directory that is not empty, and is not the cluster's own.
/// Warns if an earlier generation has other stages.
async fn read_latest_generation(
    data_dir: &Path,
    cluster: &ListDeploymentsResponse,
) -> Result<Option<Export>, Exit> {
    let generation = cluster.generation();
    let folder = data_dir.to_owned();
    let id = cluster_id(cluster).to_owned();
    let read = tokio::task::spawn_blocking(move || {
        let export = read_data_dir(&folder, &id, generation.into());
        if let Ok(Some(export)) = &export {
            warn_of_earlier_stages(&folder, export);
        }
        export
    });
    let export = read.await.map_err(|error| fail(Exit::Failed, &error.to_string(), None))?;
    export.map_err(|error| fail(Exit::Usage, &error.to_string(), Some(USE_ANOTHER_NODE)))
}

/// Warns about the stages that only the generations before `export` have. Each stage is named
/// once, with the latest generation that has it. Blocks.
///
/// One ban makes a generation count, even if nobody has restored the stages in it.
fn warn_of_earlier_stages(data_dir: &Path, export: &Export) {
    let chosen = export.generation();
    let mut known: BTreeSet<_> = export.stages.iter().map(path_of).collect();
    for earlier in read_earlier_generations(data_dir, chosen) {
        let mut missing: Vec<_> = earlier.stages.iter().map(path_of).collect();
        missing.retain(|path| !known.contains(path));
        if missing.is_empty() {
            continue;
        }
        let generation = earlier.generation();
        warn(&format!(
            "generation {generation} has stages that generation {chosen} lacks: {}. If you need \
             them, restore the output of `posthorn apis export --data-dir {} --generation \
             {generation}`",
            missing.join(", "),
            data_dir.display()
        ));
        known.extend(missing);
    }
}

/// Returns the ID of the running cluster, with which each of its revisions begins.
pub(super) fn cluster_id(cluster: &ListDeploymentsResponse) -> &str {
    cluster.absent_revision.split_once('-').map_or("", |(id, _)| id)
}

/// Warns if the export is of another *cell* (one of several linked clusters).
pub(super) async fn warn_of_other_cell(export: &Export, service: &DeploymentClient<'_>) {
    let exported = export.cell();
    if exported != 0
        && let Some(cell) = service.cell_id().await
        && cell != exported
    {
        warn(&format!("the export is of cell {exported}, but this is cell {cell}"));
    }
}

/// Warns if the export is incomplete, or is probably not the one that the user needs.
pub(super) fn warn_of_origin(export: &Export, cluster: &ListDeploymentsResponse) {
    for omission in &export.omissions {
        warn(&format!("the export is incomplete: {omission}"));
    }
    let (Some(origin), Some(generation)) = (&export.origin, cluster.generation) else { return };

    let generation = u64::from(generation);
    if !origin.cluster_name.is_empty() && origin.cluster_name != cluster.cluster_name {
        warn(&format!(
            "the export is of the cluster `{}`, but this is `{}`",
            origin.cluster_name, cluster.cluster_name
        ));
    } else if !(generation.saturating_sub(1)..=generation).contains(&origin.generation) {
        // After the loss of all disks, the cluster forms again in the same generation.
        warn(&format!(
            "the export is of generation {}, but the cluster is in generation {generation}: it \
             may lack later changes",
            origin.generation
        ));
    }
}
