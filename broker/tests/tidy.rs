//! Enforces the structure of the code: layers of modules, use of libraries, purity of the core, and size of files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The layers of modules, the lowest first. A module uses only modules of lower layers, and those listed before it in
/// its own layer.
const LAYERS: &[&[&str]] = &[
    &[
        "batch",
        "clock",
        "descriptors",
        "draining",
        "ids",
        "text_file",
        "import",
        "old_names",
        "striped_sum",
    ],
    &["config", "telemetry", "tls"],
    &["load", "fabric", "integration"],
    &["consensus"],
    &["auth", "stages"],
    &["sessions", "delivery"],
    &["backends", "web_pubsub"],
    &["gateway"],
    &["operator"],
    &["api", "edge"],
    &["reload", "node"],
    &["cli", "fuzz"],
];

/// Libraries, each with the only module that may use it.
const RESTRICTED: &[(&str, &str)] = &[
    ("aws_config", "integration"),
    ("openraft", "consensus"),
    ("opentelemetry", "telemetry"),
    ("opentelemetry_http", "telemetry"),
    ("opentelemetry_otlp", "telemetry"),
    ("opentelemetry_sdk", "telemetry"),
    ("quinn", "fabric"),
    ("sled", "consensus"),
];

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

const LINES_MAX: usize = 600;

#[test]
fn modules_use_only_modules_of_lower_layers() {
    let mut errors = Vec::new();
    for (path, text) in sources("src") {
        let Some(position) = layer_of(&module_of(&path)) else { continue };
        for (number, line) in code_of(&text) {
            for named in line.split("crate::").skip(1).map(first_word) {
                let is_below = layer_of(&named).is_none_or(|other| other <= position);
                if !is_below {
                    errors.push(format!(
                        "{}:{number}: uses `{named}`, which is above it",
                        path.display()
                    ));
                }
            }
        }
    }
    assert!(errors.is_empty(), "\n{}", errors.join("\n"));
}

#[test]
fn every_module_belongs_to_a_layer() {
    for (path, _) in sources("src") {
        let module = module_of(&path);
        let is_crate_root = matches!(&*module, "lib" | "main");
        assert!(
            is_crate_root || layer_of(&module).is_some(),
            "{}: add the module to a layer",
            path.display()
        );
    }
}

#[test]
fn only_one_module_uses_each_restricted_library() {
    for (path, text) in sources("src") {
        let module = module_of(&path);
        for (number, line) in code_of(&text) {
            let code = outside_quotes(line);
            for (library, owner) in RESTRICTED.iter().filter(|(_, owner)| *owner != module) {
                let names = code.contains(&format!("{library}::"))
                    || code.contains(&format!("use {library}"));
                assert!(!names, "{}:{number}: only `{owner}` may use {library}", path.display());
            }
        }
    }
}

#[test]
fn the_core_is_pure() {
    // Tests may read the clock.
    for (path, text) in sources("core/src").filter(|(path, _)| !is_test(path)) {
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

#[test]
fn delivery_in_the_core_knows_no_protocol_and_uses_only_the_folders_before_it() {
    const ORDER: &[&str] = &["message", "cluster", "session", "delivery", "protocol"];
    for (path, text) in sources("core/src").filter(|(path, _)| !is_test(path)) {
        let is_in = |folder: &&str| path.starts_with(root().join("core/src").join(folder));
        // Other folders come between `cluster` and `session`.
        let later = &ORDER[ORDER.iter().position(is_in).unwrap_or(1) + 1..];
        let is_general = ["session", "delivery"].iter().any(is_in);
        for (number, line) in code_of(&text) {
            let place = format!("{}:{number}", path.display());
            for used in line.split("crate::").skip(1).map(first_word) {
                assert!(!later.contains(&&*used), "{place}: uses `{used}`, which comes later");
            }
            let names = |word| line.to_lowercase().replace('_', "").contains(word);
            assert!(
                !is_general || !["pubsub", "hub"].into_iter().any(names),
                "{place}: a protocol"
            );
        }
    }
}

#[test]
fn no_file_is_too_long() {
    for (path, text) in ["src", "core/src"].into_iter().flat_map(sources) {
        let lines = text.lines().count();
        assert!(lines <= LINES_MAX, "{} has {lines} lines, more than {LINES_MAX}", path.display());
    }
}

#[test]
fn every_file_begins_with_a_description() {
    for (path, text) in ["src", "core/src"].into_iter().flat_map(sources) {
        let is_test = path.components().any(|part| part.as_os_str() == "tests");
        assert!(
            is_test || text.starts_with("//!"),
            "{}: begin with a comment that says what the file is for",
            path.display()
        );
    }
}

#[test]
fn the_files_of_a_module_do_not_import_each_other_in_a_cycle() {
    let name = |path: &Path| {
        let inside = path.strip_prefix(root().join("src")).expect("a source is below src");
        let name = inside.with_extension("").display().to_string().replace('/', "::");
        name.strip_suffix("::mod").map_or(name.clone(), str::to_owned)
    };
    let files: BTreeMap<_, _> = sources("src").map(|(path, text)| (name(&path), text)).collect();
    let imports = |own: &String, text: &str| -> BTreeSet<String> {
        let paths = code_of(text).flat_map(|(_, line)| line.split("crate::").skip(1));
        let file = |path: &str| {
            let words = path.split("::").map(first_word);
            let names = words.scan(String::new(), |name, word| {
                *name = if name.is_empty() { word } else { format!("{name}::{word}") };
                Some(name.clone())
            });
            names.filter(|name| files.contains_key(name)).last()
        };
        // The root of a module may use all of its files.
        paths.filter_map(file).filter(|name| name != own && name.contains("::")).collect()
    };
    let mut left: BTreeMap<_, _> =
        files.iter().map(|(own, text)| (own, imports(own, text))).collect();
    // Remove files that import none of the others, and files that none of the others import, until only cycles are left.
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

/// A value is locked while it is borrowed. If a writer waits for the first borrow, a second one in the same statement waits
/// for the writer, forever.
#[test]
fn a_statement_borrows_a_watched_value_only_once() {
    for (path, text) in sources("src") {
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
    for (path, text) in ["src", "core/src"].into_iter().flat_map(sources) {
        let (mut is_inside, lines) = (false, text.lines().enumerate());
        for (number, line) in lines {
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

/// The module's layer, and its position in the layer.
fn layer_of(module: &str) -> Option<(usize, usize)> {
    LAYERS.iter().enumerate().find_map(|(layer, modules)| {
        modules.iter().position(|name| *name == module).map(|position| (layer, position))
    })
}

/// Lines that are neither comments nor tests.
fn code_of(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let tests = ["\n#[cfg(test)]\nmod ", "\n#[cfg(test)]\npub(super) mod tests"];
    let code = &text[..tests.iter().filter_map(|own| text.find(own)).min().unwrap_or(text.len())];
    let lines = code.lines().enumerate().map(|(index, line)| (index + 1, line));
    lines.filter(|(_, line)| !line.trim_start().starts_with("//"))
}

/// Removes string literals, which may contain any word.
fn outside_quotes(line: &str) -> String {
    line.split('"').step_by(2).collect()
}

fn first_word(text: &str) -> String {
    text.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
}

fn is_test(path: &Path) -> bool {
    path.ends_with("tests.rs") || path.parent().is_some_and(|folder| folder.ends_with("tests"))
}

fn module_of(path: &Path) -> String {
    let inside = path.strip_prefix(root().join("src")).expect("the file is in `src`");
    let first = inside.components().next().expect("the path is not empty");
    Path::new(first.as_os_str()).with_extension("").display().to_string()
}

fn sources(folder: &str) -> impl Iterator<Item = (PathBuf, String)> + use<> {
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
