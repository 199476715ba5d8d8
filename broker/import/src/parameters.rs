//! Values that the user supplies for references that a file cannot resolve itself: parameters of a
//! template, or values that only the deployed stack knows.
//!
//! Each value records whether it was used. Otherwise a misspelt name would leave a default in
//! effect, and nobody would notice.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The values for one file or stack. The key is the text of the reference.
#[derive(Debug, Clone, Default)]
pub struct Parameters(BTreeMap<String, Parameter>);

/// One value. It counts as used as soon as any of its clones is used.
#[derive(Debug, Clone)]
pub struct Parameter {
    value: String,
    is_used: Rc<Cell<bool>>,
}

impl Parameters {
    /// Adds a value, or replaces the one with this name.
    pub fn insert(&mut self, name: &str, parameter: Parameter) {
        self.0.insert(name.to_owned(), parameter);
    }

    /// Returns a value, and records that it is used.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.peek(name).map(Parameter::use_value)
    }

    /// Returns a parameter, which does not count as a use.
    pub(super) fn peek(&self, name: &str) -> Option<&Parameter> {
        self.0.get(name)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&String, &Parameter)> {
        self.0.iter()
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&str, &Parameter) -> bool) {
        self.0.retain(|name, parameter| keeps(name, parameter));
    }
}

impl FromIterator<(String, String)> for Parameters {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(values: I) -> Parameters {
        Parameters(values.into_iter().map(|(name, value)| (name, Parameter::new(&value))).collect())
    }
}

impl Parameter {
    pub fn new(value: &str) -> Parameter {
        Parameter { value: value.to_owned(), is_used: Rc::default() }
    }

    pub fn is_used(&self) -> bool {
        self.is_used.get()
    }

    /// Returns the value, and records that it is used.
    pub(super) fn use_value(&self) -> &str {
        self.is_used.set(true);
        &self.value
    }

    /// Returns the value for a comparison, which does not count as a use.
    pub(super) fn peek(&self) -> &str {
        &self.value
    }
}
