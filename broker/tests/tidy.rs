//! Enforces the rules that the compiler cannot, such as no cycles within a crate and purity of the
//! core.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Code that the pure core must not contain: async, clocks, randomness, I/O and hash order.
const IMPURE: &[&str] = &[
    "tokio",
    "async fn",
    "Instant::now",
    "SystemTime",
    "now_utc",
    "getrandom",
    "rand::",
    "std::fs",
    "std::net::Tcp",
    "HashMap",
    "HashSet",
    "thread_local",
    "std::env",
];

#[test]
fn the_modules_of_the_engine_use_only_those_before_them() {
    let order = "services sessions delivery cells bans backends web_pubsub entry_points deployments operator";
    assert_order("engine/src", order);
}

#[test]
fn the_folders_of_the_api_use_only_those_before_them() {
    assert_order("api/src", "checks calls services console listeners");
}

#[test]
fn the_parts_of_a_session_use_only_those_before_them() {
    let order =
        "protocol messages record effects copies queues requests histories profile encodings";
    assert_order("core/session/src", order);
}

/// Asserts that each module, a file or a folder, uses only itself and those before it.
fn assert_order(folder: &str, modules: &str) {
    let order: Vec<_> = modules.split(' ').collect();
    for (path, text) in sources(folder) {
        let inside = path.strip_prefix(root().join(folder)).expect("a source is below its folder");
        let module = first_word(&inside.to_string_lossy());
        let Some(index) = order.iter().position(|name| *name == module) else { continue };
        for (number, line) in code_of(&text) {
            for used in line.split("crate::").skip(1).map(first_word) {
                let is_before = order[..=index].contains(&&*used);
                assert!(is_before, "{}:{number}: uses `{used}`", path.display());
            }
        }
    }
}

#[test]
fn the_core_is_pure() {
    // Tests may read the clock.
    for (path, text) in sources("core").filter(|(path, _)| !is_test(path)) {
        // Templates can print the names of Java's classes.
        let text = text.replace("java.util.LinkedHashMap", "");
        // The check of the order of locks decides nothing, and only debug builds have it.
        let text = text.replace("#[cfg(debug_assertions)]\nthread_local!(static HELD_RANKS", "\n");
        for (number, line) in code_of(&text) {
            for word in IMPURE {
                assert!(
                    !line.contains(word),
                    "{}:{number}: the core must not use `{word}`",
                    path.display()
                );
            }
        }
    }
}

/// A paragraph that begins with "Checked by" names functions of tests, in backticks.
#[test]
fn invariants_of_the_core_are_asserted_or_name_their_checks() {
    let core: String = rust_files("core").map(|(_, text)| text).collect();
    for (path, text) in sources("core").filter(|(_, text)| text.contains("//! Invariant")) {
        let paragraph = text.lines().skip_while(|line| !line.starts_with("//! Checked by"));
        let paragraph = paragraph.take_while(|line| line.starts_with("//! "));
        let checks: Vec<_> =
            paragraph.flat_map(|line| line.split('`').skip(1).step_by(2)).collect();
        assert!(
            !checks.is_empty() || code_of(&text).any(|(_, line)| line.contains("debug_assert")),
            "{}: add a `debug_assert!` for the invariants, or name their tests after \"Checked by\"",
            path.display()
        );
        for check in checks {
            assert!(
                core.contains(&format!("fn {check}(")),
                "{}: `{check}` does not exist",
                path.display()
            );
        }
    }
}

#[test]
fn sessions_and_delivery_know_no_encoding() {
    let encodings = root().join("core/session/src/encodings");
    let files = ["core/session", "core/delivery/src"].into_iter().flat_map(sources);
    for (path, text) in files.filter(|(path, _)| !is_test(path) && !path.starts_with(&encodings)) {
        for (number, line) in code_of(&text) {
            let names = |word| line.to_lowercase().replace('_', "").contains(word);
            assert!(
                !["pubsub", "hub", "::encodings"].into_iter().any(names),
                "{}:{number}",
                path.display()
            );
        }
    }
}

#[test]
fn every_file_begins_with_a_description() {
    for (path, text) in sources("") {
        let is_test = path.components().any(|part| part.as_os_str() == "tests");
        assert!(
            is_test || text.starts_with("//!"),
            "{}: begin with a comment that says what the file is for",
            path.display()
        );
    }
}

#[test]
fn the_files_of_a_crate_do_not_import_each_other_in_a_cycle() {
    for (path, _) in sources("") {
        if path.ends_with("lib.rs") && !path.starts_with(root().join("core")) {
            assert_no_cycle(path.parent().expect("a file is in a folder"));
        }
    }
}

/// Asserts that the files of one crate's `src` do not import each other in a cycle.
fn assert_no_cycle(folder: &Path) {
    let files: BTreeMap<_, _> = sources(&folder.to_string_lossy())
        .map(|(path, text)| (module_name(folder, &path), text))
        .collect();
    let mut left = BTreeMap::new();
    for (module, text) in &files {
        let mut imports = imported_modules(text, &files);
        // The root of a module may use all of its files.
        imports.retain(|name| name != module && !folder.join(name).is_dir());
        left.insert(module, imports);
    }

    // Remove files that import none of the others, and files that none of the others import, until
    // only cycles are left.
    loop {
        let is_imported = |name: &&String| left.values().any(|imports| imports.contains(*name));
        let is_in_cycle = |(name, imports): &(&&String, &BTreeSet<String>)| {
            is_imported(name) && imports.iter().any(|other| left.contains_key(other))
        };
        let cycles: BTreeSet<_> = left.iter().filter(is_in_cycle).map(|(name, _)| *name).collect();
        if cycles.len() == left.len() {
            break;
        }
        left.retain(|name, _| cycles.contains(name));
    }
    assert!(left.is_empty(), "these files import each other: {left:#?}");
}

/// Returns the path of a file's module within its crate, such as `backends::call`.
fn module_name(folder: &Path, path: &Path) -> String {
    let inside = path.strip_prefix(folder).expect("a source is below its folder");
    let name = inside.with_extension("").display().to_string().replace('/', "::");
    name.strip_suffix("::mod").unwrap_or(&name).to_owned()
}

/// Returns the innermost of the `modules` that each `crate::` path in a text names.
fn imported_modules(text: &str, modules: &BTreeMap<String, String>) -> BTreeSet<String> {
    let mut imports = BTreeSet::new();
    for path in code_of(text).flat_map(|(_, line)| line.split("crate::").skip(1)) {
        let words: Vec<_> = path.split("::").map(first_word).collect();
        let mut prefixes = (1..=words.len()).rev().map(|length| words[..length].join("::"));
        imports.extend(prefixes.find(|name| modules.contains_key(name)));
    }
    imports
}
/// A value is locked while it is borrowed. If a writer waits for the first borrow, a second one in
/// the same statement waits for the writer, forever.
#[test]
fn a_statement_borrows_a_watched_value_only_once() {
    for (path, text) in sources("") {
        for statement in text.split([';', '{', '}']) {
            let borrows = statement.matches(".borrow_watched()").count();
            assert!(borrows <= 1, "{}: {statement}", path.display());
        }
    }
}

#[test]
fn comments_do_not_begin_with_who_or_what() {
    const NAMELESS: &[&str] = &["What", "Who", "Whoever", "Whom", "Whose"];
    let mut errors = Vec::new();
    for (path, text) in sources("") {
        let mut is_inside = false;
        for (number, line) in text.lines().enumerate() {
            let comment = line.trim_start().strip_prefix("//");
            let words = comment.map(|comment| comment.trim_start_matches(['/', '!']).trim_start());
            if !is_inside && words.is_some_and(|words| NAMELESS.contains(&&*first_word(words))) {
                errors.push(format!("{}:{}", path.display(), number + 1));
            }
            is_inside = words.is_some_and(|words| !words.is_empty());
        }
    }
    assert!(
        errors.is_empty(),
        "begin these comments with the thing that they describe:\n{}",
        errors.join("\n")
    );
}

/// rustfmt does not wrap comments.
#[test]
fn comments_are_wrapped_at_column_100() {
    let mut errors = Vec::new();
    for (path, text) in sources("") {
        let mut is_code_block = false;
        for (index, line) in text.lines().enumerate() {
            let Some(comment) = line.trim_start().strip_prefix("//") else { continue };
            let words = comment.trim_start_matches(['/', '!']).trim_start();
            if words.starts_with("```") {
                is_code_block = !is_code_block;
            }

            let can_be_wrapped = !is_code_block && !words.starts_with('|') && words.contains(' ');
            if can_be_wrapped && line.chars().count() > 100 {
                errors.push(format!("{}:{}", path.display(), index + 1));
            }
        }
    }
    assert!(errors.is_empty(), "wrap these comments at column 100:\n{}", errors.join("\n"));
}

/// Returns the numbered lines that are neither comments nor tests.
fn code_of(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let tests = [
        "\n#[cfg(test)]\nmod ",
        "\n#[cfg(test)]\npub(super) mod tests",
        "\n#[cfg(test)]\npub(crate) mod tests",
    ];
    let end = tests.iter().filter_map(|start| text.find(start)).min().unwrap_or(text.len());
    let code = &text[..end];
    let lines = code.lines().enumerate().map(|(index, line)| (index + 1, line));
    lines.filter(|(_, line)| !line.trim_start().starts_with("//"))
}

fn first_word(text: &str) -> String {
    text.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
}

fn is_test(path: &Path) -> bool {
    path.ends_with("tests.rs") || path.parent().is_some_and(|folder| folder.ends_with("tests"))
}

/// The Rust files below a folder that are in the `src` of a crate.
fn sources(folder: &str) -> impl Iterator<Item = (PathBuf, String)> + use<> {
    let depth = root().iter().count();
    rust_files(folder).filter(move |(path, _)| path.iter().skip(depth).any(|part| part == "src"))
}

fn rust_files(folder: &str) -> impl Iterator<Item = (PathBuf, String)> + use<> {
    let mut folders = vec![root().join(folder)];
    let mut files = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).expect("cannot list the folder") {
            let path = entry.expect("cannot read the folder").path();
            match path.extension() {
                _ if path.is_dir() => folders.push(path),
                Some(extension) if extension == "rs" => files.push(path),
                Some(_) | None => (),
            }
        }
    }
    files.into_iter().map(|path| {
        let text = fs::read_to_string(&path).expect("cannot read the file");
        (path, text)
    })
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}
