//! Reaches the members of a *topic*: a group, a user or a whole stage.

pub mod admission;
pub(crate) mod interest;
pub(crate) mod publish;
pub mod query;
pub(crate) mod user_limits;
pub mod watches;
