//! Collects errors and warnings in a configuration, so that all of them are reported at once.
//!
//! A *finding* is an error or a warning. Its *key* is the path of its setting. A `Fault` is a
//! finding whose file is not known yet, and whose key is relative to one item of that file.
//!
//! After an error, validation continues without the value, or with a default in its place.
//!
//! Invariant: a file with errors is never used, so these defaults have no effect.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use crate::parsing::error::{ConfigError, Fault};
use crate::parsing::source::Locator;

/// All errors of a configuration, in the order of its lines.
#[derive(Debug, Clone)]
pub struct ConfigErrors(pub Vec<ConfigError>);

/// The errors and warnings that have been found so far.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// Whether an unreadable *key file* (a file with a secret or a public key) is only a warning.
    may_lack_key_files: bool,
    errors: RefCell<FindingList>,
    /// Errors that leave the rest of the configuration usable, such as those of a rejected API
    /// file.
    tolerated: RefCell<FindingList>,
    warnings: RefCell<FindingList>,
}

/// Findings in the order of their arrival, with an index that recognizes repetitions.
#[derive(Debug, Default)]
struct FindingList {
    findings: Vec<ConfigError>,
    /// The rules of the findings, by file and key.
    rules: BTreeMap<(PathBuf, String), BTreeSet<String>>,
}

/// Records findings for one item of one file. The keys of its faults are relative to that item.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ScopedFindings<'a> {
    findings: &'a Findings,
    file: &'a Path,
    key: &'a str,
}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, error) in self.0.iter().enumerate() {
            let separator = if index > 0 { "; " } else { "" };
            write!(f, "{separator}{error}")?;
        }
        Ok(())
    }
}

impl std::error::Error for ConfigErrors {}

impl ConfigErrors {
    /// Merges two lists of errors. An error of `others` is skipped if its file and key already have
    /// one.
    pub fn and(self, others: Option<&ConfigErrors>) -> ConfigErrors {
        let mut merged = FindingList::default();
        for error in self.0 {
            merged.add(error);
        }
        for other in others.into_iter().flat_map(|others| &others.0) {
            merged.add_unless_key_is_known(other.clone());
        }
        ConfigErrors(merged.findings)
    }

    /// The [summary](ConfigError::summary) of the first error, and the number of the others.
    pub fn summary(&self) -> String {
        let first = self.0.first().map(ConfigError::summary).unwrap_or_default();
        match self.0.len() {
            0 | 1 => first,
            count => format!("{first} (and {} more)", count - 1),
        }
    }
}

impl Findings {
    /// Creates findings in which an unreadable key file is only a warning. This is for a check by
    /// someone who does not have all key files. A node must not serve the resulting configuration.
    pub(crate) fn without_key_files() -> Findings {
        Findings { may_lack_key_files: true, ..Findings::default() }
    }

    /// Creates empty findings that treat unreadable key files in the same way as `self`.
    pub(crate) fn new_like(&self) -> Findings {
        Findings { may_lack_key_files: self.may_lack_key_files, ..Findings::default() }
    }

    /// Returns a recorder for faults whose keys begin at the top of `file`.
    pub(crate) fn in_file<'a>(&'a self, file: &'a Path) -> ScopedFindings<'a> {
        self.at(file, "")
    }

    /// Returns a recorder for the item at `key` in `file`. An empty `key` means the whole file.
    pub(crate) fn at<'a>(&'a self, file: &'a Path, key: &'a str) -> ScopedFindings<'a> {
        ScopedFindings { findings: self, file, key }
    }

    /// Records an error, unless its key already has one. The stages of an API share most of its
    /// definition, so the same error can occur repeatedly.
    pub(crate) fn error(&self, error: ConfigError) {
        let list = if self.may_lack_key_files && is_unreadable_key_file(&error) {
            &self.warnings
        } else {
            &self.errors
        };
        list.borrow_mut().add_unless_key_is_known(error);
    }

    /// Records an error that leaves the rest of the configuration usable.
    pub(crate) fn tolerate(&self, error: ConfigError) {
        self.tolerated.borrow_mut().add_unless_key_is_known(error);
    }

    /// Returns the tolerated errors, or `None` if there are none.
    pub(crate) fn tolerated(&self) -> Option<ConfigErrors> {
        let errors = self.tolerated.borrow().findings.clone();
        (!errors.is_empty()).then(|| ConfigErrors(locate_and_sort(errors)))
    }

    pub(crate) fn warn_of_all(&self, warnings: &[ConfigError]) {
        for warning in warnings {
            self.warnings.borrow_mut().add(warning.clone());
        }
    }

    /// Returns the result and the warnings, if there is a result and all errors are tolerated.
    /// Otherwise returns all errors.
    pub(crate) fn finish<T>(
        self,
        result: Option<T>,
    ) -> Result<(T, Vec<ConfigError>), ConfigErrors> {
        let errors = self.errors.into_inner().findings;
        let tolerated = self.tolerated.into_inner().findings;
        let warnings = self.warnings.into_inner().findings;
        match result {
            Some(result) if errors.is_empty() => Ok((result, locate_and_sort(warnings))),
            Some(_) | None => Err(ConfigErrors(locate_and_sort([errors, tolerated].concat()))),
        }
    }
}

impl ScopedFindings<'_> {
    /// Returns the value, or records the error and returns `None`.
    pub(crate) fn ok_or_report<T>(&self, result: Result<T, Fault>) -> Option<T> {
        result.map_err(|fault| self.error(fault)).ok()
    }

    pub(crate) fn error(&self, fault: Fault) {
        self.findings.error(ConfigError::from_fault(self.file, self.key, fault));
    }

    /// Reports a setting that is accepted, but has no effect. Does nothing if its
    /// key already has a warning.
    pub(crate) fn warn(&self, fault: Fault) {
        let warning = ConfigError::from_fault(self.file, self.key, fault);
        self.findings.warnings.borrow_mut().add_unless_key_is_known(warning);
    }

    /// Like `warn`, but also records the warning if its key already has one with a different text.
    /// A template can have several warnings.
    pub(crate) fn warn_additionally(&self, fault: Fault) {
        let warning = ConfigError::from_fault(self.file, self.key, fault);
        let mut warnings = self.findings.warnings.borrow_mut();
        if !warnings.rules_at(&warning).contains(&warning.rule) {
            warnings.add(warning);
        }
    }
}

impl FindingList {
    fn add(&mut self, finding: ConfigError) {
        self.rules_at(&finding).insert(finding.rule.clone());
        self.findings.push(finding);
    }

    /// Adds a finding, unless the list has one for the same file and key.
    fn add_unless_key_is_known(&mut self, finding: ConfigError) {
        if self.rules_at(&finding).is_empty() {
            self.add(finding);
        }
    }

    /// The rules of the listed findings that have the file and the key of `finding`.
    fn rules_at(&mut self, finding: &ConfigError) -> &mut BTreeSet<String> {
        self.rules.entry((finding.file.clone(), finding.key.clone())).or_default()
    }
}

/// Whether an error says that the operating system could not read a key file.
fn is_unreadable_key_file(error: &ConfigError) -> bool {
    let setting = error.key.rsplit('.').next().unwrap_or_default();
    let key_file_settings = ["secret_file", "signing_secret_files", "jwks_file", "public_key_file"];
    let is_key_file = key_file_settings.iter().any(|name| setting.starts_with(name))
        || error.key.contains(".secret_header_files.");
    is_key_file && error.rule.contains("(os error ")
}

/// Looks up the line of each finding, and sorts them by file and line. Files stay in the order in
/// which they were read.
fn locate_and_sort(findings: Vec<ConfigError>) -> Vec<ConfigError> {
    let mut locator = Locator::default();
    let mut findings: Vec<_> =
        findings.into_iter().map(|finding| locator.locate(finding)).collect();
    let mut file_numbers = BTreeMap::new();
    for (index, finding) in findings.iter().enumerate() {
        file_numbers.entry(finding.file.clone()).or_insert(index);
    }
    findings.sort_by_cached_key(|finding| (file_numbers[&finding.file], finding.place));
    findings
}
