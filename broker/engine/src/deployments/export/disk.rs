//! Takes an *export* (a backup of deployed APIs and bans) from a node's data directory.
//!
//! Each *generation* of a cluster has its own log. That of generation 0 is in the data directory
//! itself, and the others are in its folders `generation-N`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{env, fs, io};

use posthorn_base::clock::epoch_ms;
use posthorn_config::deployed::{Export, ExportOrigin};
use posthorn_consensus::{SalvageError, salvage_folder};

use super::{ExportSource, origin_in_log};

const GENERATION_PREFIX: &str = "generation-";
/// A folder in memory, which a container can write even if its root file system is read-only.
const SHARED_MEMORY: &str = "/dev/shm";

/// Why a data directory cannot be exported.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {}: {cause}", folder.display())]
pub struct DiskExportError {
    pub folder: PathBuf,
    pub cause: Box<SalvageError>,
}

/// Exports a stopped node's data directory, and writes nothing to it. The default for `generation`
/// is the latest one in which a cluster has formed. Blocks.
pub fn read_stopped_node(
    data_dir: &Path,
    generation: Option<u64>,
) -> Result<Export, DiskExportError> {
    let temporary_parents = [env::temp_dir(), SHARED_MEMORY.into()];
    let read = |generation| read_folder(&folder_of(data_dir, generation), &temporary_parents);
    if let Some(generation) = generation {
        return read(generation);
    }
    for generation in generations_in(data_dir)?.range(1..).rev() {
        match read(*generation) {
            Err(error) if matches!(*error.cause, SalvageError::NoCluster) => (),
            result => return result,
        }
    }
    read(0)
}

/// Exports what a new cluster is to get from a data directory: the latest generation that is not
/// empty, and belongs to another cluster. Returns `None` if there is none.
///
/// A node of the new cluster may be running in the directory. If no other folder can take a
/// temporary copy of the log, the data directory does. Blocks.
pub fn read_data_dir(
    data_dir: &Path,
    new_cluster_id: &str,
    new_generation: u64,
) -> Result<Option<Export>, DiskExportError> {
    let temporary_parents = temporary_parents_for(data_dir);
    for generation in generations_in(data_dir)?.into_iter().rev() {
        match read_folder(&folder_of(data_dir, generation), &temporary_parents) {
            Ok(export) if export.is_empty() || export.cluster_id() == new_cluster_id => (),
            Ok(export) => return Ok(Some(export)),
            Err(error) => match *error.cause {
                SalvageError::NoCluster => (),
                SalvageError::Running if generation == new_generation => (),
                // An earlier generation is outdated, so it must not replace an unreadable one.
                _ => return Err(error),
            },
        }
    }
    Ok(None)
}

/// Exports the generations before `generation` one by one, the latest first. Skips those that
/// cannot be read, because they must not block the restore of a later one. Blocks.
pub fn read_earlier_generations(data_dir: &Path, generation: u64) -> impl Iterator<Item = Export> {
    let temporary_parents = temporary_parents_for(data_dir);
    let mut generations = generations_in(data_dir).unwrap_or_default();
    generations.retain(|earlier| *earlier < generation);
    generations.into_iter().rev().filter_map(move |earlier| {
        read_folder(&folder_of(data_dir, earlier), &temporary_parents).ok()
    })
}

/// Returns the folders in which a restore tries to make a temporary copy of a log.
fn temporary_parents_for(data_dir: &Path) -> [PathBuf; 3] {
    [env::temp_dir(), SHARED_MEMORY.into(), data_dir.to_owned()]
}

/// Exports the folder of one generation.
fn read_folder(folder: &Path, temporary_parents: &[PathBuf]) -> Result<Export, DiskExportError> {
    let failed = |cause| DiskExportError { folder: folder.to_owned(), cause: Box::new(cause) };
    let salvaged = salvage_folder(folder, temporary_parents).map_err(failed)?;

    // The file `owner` has the text `node 0 of cluster chat`. Only linked clusters have `cell`.
    let owner = fs::read_to_string(folder.join("owner")).unwrap_or_default();
    let cluster_name = owner.trim_end().split_once(" of cluster ").map_or("", |(_, name)| name);
    let cell = fs::read_to_string(folder.join("cell")).unwrap_or_default();
    let origin = ExportOrigin {
        cluster_name: cluster_name.to_owned(),
        cell: cell.trim_end().parse().unwrap_or(0),
        generation: generation_of(folder).unwrap_or(0),
        taken_at_ms: last_write_ms(folder).unwrap_or_else(epoch_ms),
        ..origin_in_log(salvaged.cluster_id, salvaged.position)
    };
    let source = ExportSource::new(origin, &salvaged.directory);
    source
        .to_export(serde_json::from_str, |_| true)
        .map_err(|error| failed(io::Error::from(error).into()))
}

/// Returns the generations that have a folder. Generation 0 always has one.
fn generations_in(data_dir: &Path) -> Result<BTreeSet<u64>, DiskExportError> {
    let failed = |error: io::Error| DiskExportError {
        folder: data_dir.to_owned(),
        cause: Box::new(error.into()),
    };
    let mut generations = BTreeSet::from([0]);
    for entry in fs::read_dir(data_dir).map_err(failed)? {
        generations.extend(generation_of(&entry.map_err(failed)?.path()));
    }
    Ok(generations)
}

fn folder_of(data_dir: &Path, generation: u64) -> PathBuf {
    match generation {
        0 => data_dir.to_owned(),
        generation => data_dir.join(format!("{GENERATION_PREFIX}{generation}")),
    }
}

/// Returns the number in the name of a folder `generation-N`.
fn generation_of(folder: &Path) -> Option<u64> {
    folder.file_name()?.to_str()?.strip_prefix(GENERATION_PREFIX)?.parse().ok()
}

/// Returns when the node last added to its log, which is the moment that the export shows.
fn last_write_ms(folder: &Path) -> Option<u64> {
    let modified = folder.join("journal").metadata().ok()?.modified().ok()?;
    modified.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok()
}
