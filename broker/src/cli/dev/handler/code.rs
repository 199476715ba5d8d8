//! Finds the file and the language of a handler, and notices changes of its code.

use std::collections::VecDeque;
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};

use super::HandlerError;
use super::arguments::Function;

/// Limits the search for changed code, which precedes each call.
const ENTRIES_MAX: usize = 2000;
const SKIPPED_FOLDERS: [&str; 3] = ["node_modules", "site-packages", "target"];
const TYPESCRIPT: [&str; 3] = ["ts", "mts", "cts"];

static LANGUAGES: [Language; 2] = [
    Language {
        extensions: &["mjs", "cjs", "js"],
        interpreter: "node",
        runner: include_str!("runner.mjs"),
        bundle_variable: "NODE_EXTRA_CA_CERTS",
    },
    Language {
        extensions: &["py"],
        interpreter: "python3",
        runner: include_str!("runner.py"),
        bundle_variable: "AWS_CA_BUNDLE",
    },
];

pub(super) struct Code {
    /// The name of the function, or of the file of `--handler`.
    pub name: String,
    /// Lambda's handler setting. Without it, each function of the file runs under its own name.
    pub handler: Option<String>,
    /// The working directory, and the root of imports.
    pub root: PathBuf,
    pub file: PathBuf,
    pub language: &'static Language,
}

pub(super) struct Language {
    /// The first is the runner's.
    pub extensions: &'static [&'static str],
    pub interpreter: &'static str,
    pub runner: &'static str,
    pub bundle_variable: &'static str,
}

impl Code {
    pub(super) fn of_file(file: &Path) -> Result<Code, HandlerError> {
        let file = file.canonicalize().map_err(HandlerError::at(file))?;
        let name = file.file_name().unwrap_or_default().display().to_string();
        let root = file.parent().unwrap_or(&file).to_owned();
        Ok(Code { name, handler: None, root, language: Language::of(&file)?, file })
    }

    pub(super) fn of_function(function: &Function) -> Result<Code, HandlerError> {
        let Function { name, folder, handler } = function.clone();
        let root = folder.canonicalize().map_err(HandlerError::at(&folder))?;
        // For Node.js, the file's name ends at its first dot. For Python, only the last dot ends it.
        let base = handler.rfind('/').unwrap_or(0);
        let script = &handler[..handler[base..].find('.').map_or(handler.len(), |dot| base + dot)];
        let module = handler.rsplit_once('.').unwrap_or_default().0.replace('.', "/");
        let find = |stem: &str, endings: &[&str]| {
            let mut files = endings.iter().map(|ending| root.join(format!("{stem}{ending}")));
            files.find(|file| file.is_file())
        };
        let javascript = find(script, &[".js", ".mjs", ".cjs", "/index.js"]);
        let python = find(&module, &["/__init__.py", ".py"]);
        if let (Some(one), Some(other)) = (&javascript, &python) {
            return Err(HandlerError::Ambiguous(one.clone(), other.clone()));
        }
        let typescript = || find(script, &[".ts", ".mts", ".cts", "/index.ts"]);
        let Some(file) = javascript.or(python).or_else(typescript) else {
            let tried = format!("{script}.js, {script}.mjs, {script}.cjs or {module}.py");
            return Err(HandlerError::NoCode { name, folder: root, tried });
        };
        Ok(Code { name, handler: Some(handler), root, language: Language::of(&file)?, file })
    }

    /// Changes with the file, and with the code in and below the root.
    pub(super) fn version(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        fs::read(&self.file).ok().hash(&mut hasher);
        let mut folders = VecDeque::from([self.root.clone()]);
        let mut budget = ENTRIES_MAX;
        while let Some(folder) = folders.pop_front() {
            for entry in fs::read_dir(folder).into_iter().flatten().flatten().take(budget) {
                budget -= 1;
                let name = entry.file_name().display().to_string();
                if name.starts_with('.') || SKIPPED_FOLDERS.contains(&&*name) {
                    continue;
                }
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    folders.push_back(entry.path());
                } else if has_extension(&entry.path(), self.language.extensions) {
                    entry.metadata().and_then(|file| file.modified()).ok().hash(&mut hasher);
                }
            }
        }
        hasher.finish()
    }
}

impl Language {
    fn of(file: &Path) -> Result<&'static Language, HandlerError> {
        if has_extension(file, &TYPESCRIPT) {
            return Err(HandlerError::TypeScript(file.to_owned()));
        }
        let language = LANGUAGES.iter().find(|language| has_extension(file, language.extensions));
        language.filter(|_| file.is_file()).ok_or_else(|| HandlerError::Language(file.to_owned()))
    }
}

fn has_extension(file: &Path, extensions: &[&str]) -> bool {
    file.extension().is_some_and(|own| extensions.iter().any(|known| own == *known))
}
