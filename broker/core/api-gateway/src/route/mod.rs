//! Selects the route of a message from its bytes.

pub(crate) mod document;
pub mod error_frame;
pub mod expression;
pub mod jsonpath;
pub(crate) mod reader;
pub mod stringify;
pub mod table;
pub mod variable;

pub use posthorn_types::json::{self, quoted};
