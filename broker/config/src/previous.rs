//! The files that a node has served so far. They stand in for rejected ones.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use posthorn_api_gateway::address::{DomainName, Target};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::api_file::Name;
use crate::source::{self, Texts};

#[derive(Debug, Clone, Default)]
pub(super) struct Previous {
    /// By the path of the main file and of each API file: its own text, and those of the keys and schemas that it names. After
    /// a restart, only its own text is known.
    pub(super) files: BTreeMap<PathBuf, Texts>,
    /// The API files that other nodes accept.
    pub(super) accepted_elsewhere: BTreeSet<String>,
}

/// The parts of a file that concern other files.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Outline {
    apis: BTreeMap<Arc<str>, IgnoredAny>,
    domain_names: BTreeMap<String, Stages>,
    usage_plans: BTreeMap<String, Stages>,
    api_files: Vec<PathBuf>,
}

#[derive(Deserialize)]
struct Stages {
    #[serde(default, alias = "api_mappings")]
    api_stages: Vec<Stage>,
}

#[derive(Deserialize)]
struct Stage {
    api_id: Arc<str>,
    stage: Arc<str>,
}

impl Previous {
    pub(super) fn of_own_texts(texts: BTreeMap<PathBuf, String>) -> Previous {
        let files = texts.into_iter().map(|(path, text)| (path.clone(), Texts::of(&path, &text)));
        Previous { files: files.collect(), ..Previous::default() }
    }

    /// The texts that may be saved, because they contain no key.
    pub(super) fn own_texts(&self) -> BTreeMap<&Path, &str> {
        self.files.keys().filter_map(|path| Some((&**path, self.text(path)?))).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    pub(super) fn text(&self, path: &Path) -> Option<&str> {
        self.files.get(path)?.0.get(path).map(String::as_str)
    }

    /// Whether an entry of `api_files` is new. False if there is no previous version of the main file.
    pub(super) fn lacked_entry(&self, main: &Path, entry: &PathBuf) -> bool {
        self.outline(main).is_some_and(|outline| !outline.api_files.contains(entry))
    }

    /// Reads the previous version of a file. `read` gets the texts that replace the contents of files.
    pub(super) fn restore<T>(&self, path: &Path, read: impl Fn(Texts) -> Option<T>) -> Option<T> {
        let own = Texts::of(path, self.text(path)?);
        read(own.clone()).or_else(|| self.restore_named(path, own, read))
    }

    /// Reads a file with the previous contents of as few of the files that it names as possible. So an invalid key does not
    /// prevent the replacement of another.
    pub(super) fn restore_named<T>(
        &self,
        path: &Path,
        mut instead: Texts,
        read: impl Fn(Texts) -> Option<T>,
    ) -> Option<T> {
        let mut changed = self.files.get(path)?.0.clone();
        changed.retain(|file, text| file != path && !source::contains(file, text));
        if changed.is_empty() {
            return None;
        }
        instead.0.extend(changed.clone());
        let mut best = read(instead.clone())?;
        for file in changed.keys() {
            let mut fewer = instead.clone();
            fewer.0.remove(file);
            if let Some(better) = read(fewer.clone()) {
                best = better;
                instead = fewer;
            }
        }
        Some(best)
    }

    /// None if there is no previous version of the file.
    pub(super) fn outline(&self, path: &Path) -> Option<Outline> {
        source::read_text(path, self.text(path)?, &[], &drop)
    }
}

impl Outline {
    pub(super) fn defines(&self, name: &Name) -> bool {
        match name {
            Name::Api(id) => self.apis.contains_key(id),
            Name::Domain(name) => {
                self.domain_names.keys().any(|own| own.parse::<DomainName>().as_ref() == Ok(name))
            }
        }
    }

    pub(super) fn refers_to(&self, target: &Target) -> bool {
        let sections = self.domain_names.values().chain(self.usage_plans.values());
        let mut stages = sections.flat_map(|section| &section.api_stages);
        stages.any(|one| one.api_id == target.api && one.stage == target.stage)
    }
}
