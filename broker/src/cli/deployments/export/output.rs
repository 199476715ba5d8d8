//! Writes an *export* (a backup) to the file that `--output` names.
//!
//! Invariants:
//!
//! * A failure leaves the previous export on the disk.
//! * A newer or more complete export, or one of another cluster or generation, is never
//!   overwritten, but renamed. Failing instead would end scheduled exports for good after a
//!   restore.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use posthorn_base::ids;
use posthorn_config::deployed::Export;

use crate::cli::deployments::warn;

/// Replaces a file with `text`, which is `export` as JSON.
pub(super) fn replace_file(file: &Path, text: &str, export: &Export) -> io::Result<()> {
    if file.symlink_metadata().is_ok_and(|existing| !existing.is_file()) {
        return Err(io::Error::other("--output must be a regular file"));
    }
    let draft = file.with_extension(format!("{:08x}", u32::from_le_bytes(ids::random())));
    let mut draft_file =
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(&draft)?;
    let replaced = draft_file
        .write_all(text.as_bytes())
        .and_then(|()| draft_file.sync_all())
        .and_then(|()| keep_irreplaceable_file(file, export))
        .and_then(|()| fs::rename(&draft, file));
    if replaced.is_err() {
        let _ = fs::remove_file(&draft);
    }
    replaced
}

/// Renames the file if `export` is no substitute for it.
fn keep_irreplaceable_file(file: &Path, export: &Export) -> io::Result<()> {
    if let Some(kept) = export.set_aside(file)? {
        warn(&format!(
            "{} was newer, more complete, or of another cluster or generation, and is kept as {}",
            file.display(),
            kept.display()
        ));
    }
    Ok(())
}
