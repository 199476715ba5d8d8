//! Reaches other *cells*: the clusters that are linked to this one.

pub mod calls;
pub(crate) mod forwarding;
