//! Mutation tests: plausible bugs, each with the test that must detect it.
//!
//! `cargo bugs` plants each bug in a copy of the source tree. The named
//! test must then fail.

mod main_path;
mod simulated;
mod targeted;

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

/// One bug.
#[derive(Debug, Clone, Copy)]
pub struct Mutant {
    pub name: &'static str,
    /// Relative to the root of the workspace.
    pub file: &'static str,
    /// Must occur exactly once in the file.
    pub old: &'static str,
    pub new: &'static str,
    pub caught_by: Test,
}

/// The narrowest test that detects the bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Test {
    Simulation,
    /// Unit tests of the crate with the bug whose names contain this.
    Unit(&'static str),
    /// Integration tests: the program, and a part of the test's name.
    File(&'static str, &'static str),
    /// A row of the `chaos` binary.
    Row(&'static str),
    /// Random seeds of the swarm's main path, and the checker that must object.
    Swarm(&'static str),
}

pub static ALL: LazyLock<Vec<Mutant>> =
    LazyLock::new(|| [targeted::BUGS, simulated::BUGS, main_path::BUGS].concat());

impl Mutant {
    /// Returns the file with the bug in it, or an error if the bug cannot be planted.
    pub fn plant(&self, root: &Path) -> Result<String, String> {
        let path = root.join(self.file);
        let text = fs::read_to_string(&path)
            .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        match text.matches(self.old).count() {
            1 => Ok(text.replacen(self.old, self.new, 1)),
            count => Err(format!(
                "{}: the code to replace occurs {count} times, expected once",
                self.file
            )),
        }
    }
}
