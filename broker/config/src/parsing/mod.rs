//! Parses YAML files and single values, and reports errors with their location.

pub(crate) mod blanks;
pub(crate) mod error;
pub(crate) mod findings;
pub(crate) mod ignored;
pub(crate) mod locations;
pub(crate) mod secret;
pub(crate) mod source;
mod typing;
pub mod values;
pub mod yaml;
