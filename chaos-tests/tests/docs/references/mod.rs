//! Pages of `docs` that are generated from the code. The tests check that they are current, and
//! update them if `UPDATE=1` is set.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod api;
mod cli;
mod configuration;
#[path = "../../shared/inventory.rs"]
mod inventory;
mod metrics;

use std::path::Path;

/// The first line of every generated page.
const MADE: &str = "<!-- Generated from the code: UPDATE=1 .ci/test docs references -->\n\n";

/// Compares a page with the expected text, or writes it.
///
/// # Panics
///
/// If the page is not current.
fn check_page(name: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(name);
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&path, text).unwrap();
    }
    let written = std::fs::read_to_string(&path).unwrap_or_default();
    let pairs = written.lines().zip(text.lines()).enumerate();
    let first = pairs.into_iter().find(|(_, (is, should_be))| is != should_be);
    assert!(
        written == text,
        "docs/{name} is outdated: run `UPDATE=1 .ci/test docs references`. \
         The first line that differs: {first:#?}"
    );
}

/// Escapes a text for a cell of a table.
fn cell(text: &str) -> String {
    text.replace('|', "\\|").replace('\n', " ")
}
