//! Mutation tests: plausible bugs, each with the test that must detect it.
//!
//! `cargo bugs` plants all bugs in one copy of the source tree, each behind a switch. The named
//! test must fail while the bug is switched on.

mod main_path;
mod simulated;
mod targeted;

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::sync::LazyLock;

/// The environment variable that names the bug to switch on.
pub const SWITCH: &str = "PLANTED_BUG";

/// One bug.
#[derive(Debug, Clone, Copy)]
pub struct Mutant {
    pub name: &'static str,
    /// Relative to the root of the workspace.
    pub file: &'static str,
    /// Must occur exactly once in the file, in the body of a function.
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
    /// Returns the code that plants the bug, and the offset in the file at which to insert it. The
    /// code begins the function, and runs a copy of its body with the bug if that is switched on.
    pub fn plant(&self, root: &Path) -> Result<(usize, String), String> {
        let Mutant { name, file, old, new, .. } = *self;
        let text = fs::read_to_string(root.join(file))
            .map_err(|error| format!("cannot read {file}: {error}"))?;
        let places: Vec<_> = text.match_indices(old).collect();
        let [(at, _)] = places[..] else {
            let count = places.len();
            return Err(format!("{file}: the code to replace occurs {count} times, expected once"));
        };
        let body = function_body(&text, at).filter(|body| at + old.len() <= body.end);
        let body = body.ok_or_else(|| format!("{file}: the code to replace is in no function"))?;
        let faulty = text[body.clone()].replacen(old, new, 1);
        let code = format!(
            "static IS_ON: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| \
             std::env::var({SWITCH:?}).is_ok_and(|bug| bug == {name:?}));\n\
             if *IS_ON {{ return {{\n{faulty}}}; }}"
        );
        Ok((body.start, format!("{{ {code} }}\n")))
    }
}

/// The lines of the body of the last function that begins before `at`. This relies on the layout
/// of rustfmt.
fn function_body(text: &str, at: usize) -> Option<Range<usize>> {
    let is_signature = |line: &&str| {
        let mut words = line.split_whitespace();
        words.find(|word| !word.starts_with("pub") && *word != "async") == Some("fn")
    };
    let signature = text[..at].lines().rfind(is_signature)?;
    let indent = &signature[..signature.len() - signature.trim_start().len()];
    let begin = text[..at].rfind(signature)?;
    let start = begin + text[begin..].find("{\n")? + 2;
    let end = start + text[start..].find(&format!("\n{indent}}}\n"))? + 1;
    (start <= at).then_some(start..end)
}
