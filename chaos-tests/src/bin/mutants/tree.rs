//! The source tree, and its copy with the bugs. The copy has its own build folder.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use posthorn_chaos::build;
use posthorn_chaos::mutants::Mutant;

pub struct Tree {
    pub source: PathBuf,
    target: PathBuf,
}

impl Tree {
    /// The tree that this program was built from.
    pub fn root() -> Result<Tree, String> {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize();
        let source = source.map_err(|error| format!("cannot find the source tree: {error}"))?;
        let own = std::env::current_exe().map_err(|error| error.to_string())?;
        let target = own.ancestors().nth(2).ok_or("this program must be in `target/PROFILE`")?;
        Ok(Tree { source, target: target.to_owned() })
    }

    /// Creates or updates `target/mutants`, and plants these bugs there.
    pub fn copy_with(&self, bugs: &[&Mutant]) -> Result<Tree, String> {
        let folder = self.target.join("mutants");
        let copy = Tree { source: folder.join("source"), target: folder.join("target") };
        let plant = |bug: &&Mutant| Ok((bug.file, bug.plant(&self.source)?));
        let mut insertions = bugs.iter().map(plant).collect::<Result<Vec<_>, String>>()?;
        // An insertion must not shift the offsets of those that follow.
        insertions.sort_by(|one, other| other.cmp(one));
        let copied =
            self.copy_source(&copy, &insertions).and_then(|()| self.copy_dependencies(&copy));
        copied.map_err(|error| format!("cannot copy to {}: {error}", folder.display()))?;
        Ok(copy)
    }

    pub fn cargo(&self) -> Command {
        let mut command = build::cargo();
        command.current_dir(&self.source).env("CARGO_TARGET_DIR", &self.target);
        command
    }

    /// Writes only files that differ, so that cargo rebuilds only those.
    fn copy_source(&self, copy: &Tree, insertions: &[(&str, (usize, String))]) -> io::Result<()> {
        let listed = Command::new("git")
            .args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"])
            .current_dir(&self.source)
            .output()?;
        let listed = String::from_utf8_lossy(&listed.stdout);
        let files = listed.split_terminator('\0').map(Path::new);
        // Git also lists files that were deleted but not committed.
        let files: BTreeSet<_> = files.filter(|file| self.source.join(file).exists()).collect();
        for file in &files {
            let (from, to) = (self.source.join(file), copy.source.join(file));
            let mut bytes = fs::read(&from)?;
            for (_, (at, code)) in insertions.iter().filter(|(name, _)| file == &Path::new(name)) {
                bytes.splice(*at..*at, code.bytes());
            }
            if !fs::read(&to).is_ok_and(|present| present == bytes) {
                fs::create_dir_all(to.parent().unwrap_or(&to))?;
                fs::write(to, bytes)?;
            }
        }
        for path in files_below(&copy.source) {
            if !files.contains(path.strip_prefix(&copy.source).unwrap_or(&path)) {
                fs::remove_file(&path)?;
            }
        }
        Ok(())
    }

    /// Copies the compiled dependencies that the copy lacks, with their times, so that cargo does not build them.
    fn copy_dependencies(&self, copy: &Tree) -> io::Result<()> {
        // Each build of a package is in `debug/build/PACKAGE/HASH`.
        for package in fs::read_dir(self.target.join("debug/build"))?.flatten() {
            if package.file_name().to_string_lossy().starts_with("posthorn") {
                continue;
            }
            let to = copy.target.join("debug/build").join(package.file_name());
            fs::create_dir_all(&to)?;
            for build in fs::read_dir(package.path())?.flatten() {
                if to.join(build.file_name()).exists() {
                    continue;
                }
                if !Command::new("cp").arg("-Rp").arg(build.path()).arg(&to).status()?.success() {
                    return Err(io::Error::other("`cp` has failed"));
                }
            }
        }
        Ok(())
    }
}

fn files_below(folder: &Path) -> Vec<PathBuf> {
    let mut folders = vec![folder.to_owned()];
    let mut files = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => folders.push(entry.path()),
                Ok(_) | Err(_) => files.push(entry.path()),
            }
        }
    }
    files
}
