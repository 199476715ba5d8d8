//! Errors in a configuration, with their location.
//!
//! An error has a *key*, which is the path of the setting, such as `edge.listen`. Its *rule* is the
//! text that says what is wrong.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

const SUMMARY_CHARACTERS_MAX: usize = 500;
/// The settings whose values are arbitrary texts by name. Such a text may contain a secret.
pub(crate) const FREE_TEXTS: [&str; 4] =
    ["request_templates", "response_parameters", "response_templates", "stage_variables"];
/// The beginning of the YAML parser's error for a duplicate key. The key follows without quotation
/// marks.
pub(crate) const DUPLICATE_KEY: &str = "duplicate mapping key: ";

/// An error or a warning. Its text is one line.
#[derive(Debug, Clone)]
pub struct ConfigError {
    pub file: PathBuf,
    /// The line and the column, if they are known.
    pub place: Option<(u64, u64)>,
    /// The path of the setting. Empty for the whole file.
    pub key: String,
    /// The text that says what is wrong, and what to do.
    pub rule: String,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.file.display())?;
        if let Some((line, column)) = self.place {
            write!(f, ":{line}:{column}")?;
        }
        if !self.key.is_empty() {
            write!(f, ": {}", self.key)?;
        }
        write!(f, ": {}", self.rule)
    }
}

impl std::error::Error for ConfigError {}

/// An error or a warning within one item of a file. It has the key relative to that item, and the
/// text that says what is wrong.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    key: String,
    rule: String,
}

impl Fault {
    pub fn new(key: impl Into<String>, rule: impl Into<String>) -> Fault {
        Fault { key: key.into(), rule: rule.into() }
    }
}

/// Parses the items of the list at `key`.
pub fn parse_all<T: FromStr<Err: fmt::Display>>(
    key: &str,
    texts: &[String],
) -> Result<Vec<T>, Fault> {
    let mut items = Vec::with_capacity(texts.len());
    for (index, text) in texts.iter().enumerate() {
        let item = text
            .parse()
            .map_err(|error: T::Err| Fault::new(format!("{key}[{index}]"), error.to_string()))?;
        items.push(item);
    }
    Ok(items)
}

impl ConfigError {
    /// Returns the text for people who must not learn any secret. The key and the rule are cut off
    /// where they may begin to quote one.
    pub fn summary(&self) -> String {
        let key = cut(&self.key, quotation_in_key(&self.key));
        let quotation = if self.rule.starts_with(DUPLICATE_KEY) {
            Some(DUPLICATE_KEY.len())
        } else {
            self.rule.find(['`', '"', '\''])
        };
        let rule = cut(&self.rule, quotation);
        ConfigError { key, rule, ..self.clone() }
            .to_string()
            .chars()
            .take(SUMMARY_CHARACTERS_MAX)
            .collect()
    }

    /// Creates an error whose line and column are not known yet.
    pub fn new(file: &Path, key: &str, rule: String) -> ConfigError {
        ConfigError { file: file.to_owned(), place: None, key: key.to_owned(), rule }
    }

    /// Converts an error within the item at `key`. An empty `key` means the whole file.
    pub(crate) fn from_fault(file: &Path, key: &str, fault: Fault) -> ConfigError {
        let Fault { key: inner, rule } = fault;
        let separator = if key.is_empty() || inner.is_empty() { "" } else { "." };
        ConfigError::new(file, &format!("{key}{separator}{inner}"), rule)
    }
}

/// Returns the index from which a key may contain a secret. A typo can make a value part of a key,
/// as in `{ token:sesame }` or `{ token: open,sesame }`.
fn quotation_in_key(key: &str) -> Option<usize> {
    let is_name_char = |letter: char| letter.is_alphanumeric() || "._-$[]".contains(letter);
    // The names within a free text's setting may be parts of a secret. The 2 counts the two dots.
    let free_text_starts = FREE_TEXTS
        .iter()
        .filter_map(|setting| Some(key.find(&format!(".{setting}."))? + setting.len() + 2));
    free_text_starts.chain(key.find(|letter| !is_name_char(letter))).min()
}

/// Replaces the text from `end` on by an ellipsis, if there is an `end`.
fn cut(text: &str, end: Option<usize>) -> String {
    end.map_or_else(|| text.to_owned(), |end| format!("{}…", &text[..end]))
}
