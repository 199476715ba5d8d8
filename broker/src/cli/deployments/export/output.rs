//! Writes an *export* (a backup) to the file that `--output` names.
//!
//! Invariants:
//!
//! * A failure leaves the previous export on the disk.
//! * The export of another cluster or generation is never overwritten, but renamed. After a loss of
//!   all data, it may be the only backup. Failing instead would end scheduled exports for good.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use posthorn_base::ids;
use posthorn_config::deployed::Export;

use crate::cli::deployments::warn;

/// Replaces a file with `text`, which is an export of the cluster with this ID.
pub(super) fn replace_file(file: &Path, text: &str, cluster_id: &str) -> io::Result<()> {
    if file.symlink_metadata().is_ok_and(|existing| !existing.is_file()) {
        return Err(io::Error::other("--output must be a regular file"));
    }
    let draft = file.with_extension(format!("{:08x}", u32::from_le_bytes(ids::random())));
    let mut draft_file =
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(&draft)?;
    let replaced = draft_file
        .write_all(text.as_bytes())
        .and_then(|()| draft_file.sync_all())
        .and_then(|()| keep_export_of_other_cluster(file, cluster_id))
        .and_then(|()| fs::rename(&draft, file));
    if replaced.is_err() {
        let _ = fs::remove_file(&draft);
    }
    replaced
}

/// If the file is an export of another cluster, appends that cluster's ID to its name.
fn keep_export_of_other_cluster(file: &Path, cluster_id: &str) -> io::Result<()> {
    let Some(other_id) = Export::cluster_id_in(file).filter(|other_id| other_id != cluster_id)
    else {
        return Ok(());
    };
    let kept = file.with_added_extension(other_id);
    fs::rename(file, &kept)?;
    warn(&format!(
        "{} was an export of another cluster or generation, and is kept as {}",
        file.display(),
        kept.display()
    ));
    Ok(())
}
