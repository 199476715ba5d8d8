//! The values that a template computes with, and their memory.

mod converting;
pub(crate) mod encoding;
pub(crate) mod heap;
mod inserted;
pub(crate) mod json_lexer;
pub(crate) mod numbers;
pub(crate) mod ordered_map;
pub(crate) mod output;
mod replacing;
pub(crate) mod shapes;
mod statements;
pub(crate) mod strings;
pub(crate) mod structure;
pub(crate) mod to_string;
pub(crate) mod unicode;
