//! Enforces the structure of delivery: the order of its components.

use std::fs;
use std::path::{Path, PathBuf};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src");
/// The folders that only group the components of a feature.
const FEATURES: [&str; 4] = ["cells", "groups", "histories", "resuming"];
/// The modules that every component may use.
const SHARED: [&str; 5] = ["groups::admission", "busiest", "host", "settings", "tally"];

#[test]
fn a_component_uses_only_those_below_it_in_the_table() {
    let rows = include_str!("../src/lib.rs").lines();
    let order: Vec<_> = rows.filter_map(|row| row.strip_prefix("//! | `")).map(component).collect();
    for folder in component_folders() {
        let is_named = |name: &&str| folder == Path::new(FOLDER).join(name.replace("::", "/"));
        if SHARED.iter().any(is_named) {
            continue;
        }
        let row = order.iter().position(is_named);
        let allowed = &order[row.unwrap_or_else(|| panic!("add {folder:?} to the table"))..];
        for path in files_in(&folder).into_iter().filter(|path| !path.ends_with("tests.rs")) {
            let text = fs::read_to_string(&path).expect("cannot read the file");
            let code = text.lines().take_while(|line| *line != "mod tests {");
            for line in code.filter(|line| !line.trim_start().starts_with("//")) {
                assert!(!line.contains("super::"), "{path:?}: begin paths with `crate`");
                for used in line.split("crate::").skip(1).map(component) {
                    let is_allowed = allowed.contains(&used) || SHARED.contains(&used);
                    assert!(is_allowed, "{path:?}: `{used}` is not a component below it");
                }
            }
        }
    }
}

fn component_folders() -> Vec<PathBuf> {
    let mut folders = Vec::new();
    for path in list(Path::new(FOLDER)) {
        if FEATURES.iter().any(|feature| path.ends_with(feature)) {
            folders.extend(list(&path));
        } else {
            folders.push(path);
        }
    }
    folders.retain(|path| path.is_dir());
    folders
}

fn files_in(folder: &Path) -> Vec<PathBuf> {
    list(folder).flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] }).collect()
}

fn list(folder: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(folder).expect("cannot list the folder");
    entries.map(|entry| entry.expect("cannot read the folder").path())
}

/// Returns the component at the start of a module path, such as `groups::publish`.
fn component(path: &str) -> &str {
    let first = first_word(path);
    match path[first.len()..].strip_prefix("::") {
        Some(rest) if FEATURES.contains(&first) => {
            &path[..first.len() + "::".len() + first_word(rest).len()]
        }
        _ => first,
    }
}

fn first_word(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
}
