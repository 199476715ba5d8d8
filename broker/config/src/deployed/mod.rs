//! APIs that are deployed to a running cluster, instead of being defined in a node's files.
//!
//! The cluster stores the definition of each deployment as a [`Document`]. The operator's *grant*
//! for the API lists the backends and secrets that it may use. Each node compiles the document
//! within these limits, and keeps the result in its [`Catalog`].

mod catalog;
mod compile;
pub mod deployed_names;
mod document;
mod export;
mod footprint;
pub mod grants;
pub(crate) mod migration;
mod promotion;
mod review;
pub(crate) mod rights;
mod short_hub;

pub use crate::deployed::catalog::{
    Catalog, CatalogProblem, CatalogStage, ProblemKind, StoredStage,
};
pub use crate::deployed::compile::{CompiledStage, check_new, compile};
pub use crate::deployed::document::{Document, error_lines, locate, warning_lines};
pub use crate::deployed::export::{
    BanKind, Export, ExportOrigin, ExportedApi, ExportedAssignment, ExportedBan,
    ExportedDeployment, ExportedHistory, ExportedPrecedence, ExportedStage,
};
pub use crate::deployed::footprint::Footprint;
pub use crate::deployed::promotion::{Promoted, Promotion};
pub use crate::deployed::review::{Difference, Review};
pub use crate::parsing::source::Locator;
