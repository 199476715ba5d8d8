//! The groups of one connection.

use std::collections::BTreeSet;
use std::sync::Arc;

use posthorn_core::message::topic::Audience;

use crate::exchange::outcome::DeliverError;

/// Maximum number of groups of one connection.
const GROUPS_MAX: usize = 1_000;

#[derive(Debug, Default)]
pub struct GroupNames {
    #[expect(clippy::box_collection, reason = "most connections have no groups")]
    names: Option<Box<BTreeSet<Arc<str>>>>,
    /// The connection has ended, and joins no more topics.
    has_ended: bool,
}

impl GroupNames {
    pub(super) fn add(&mut self, audience: &Audience) -> Result<(), DeliverError> {
        if self.has_ended {
            return Err(DeliverError::Gone);
        }
        if let Audience::Group(name) = audience
            && !self.names().contains(name)
        {
            if self.names().len() >= GROUPS_MAX {
                return Err(DeliverError::TooManyGroups);
            }
            self.names.get_or_insert_default().insert(name.clone());
        }
        Ok(())
    }

    pub(super) fn names(&self) -> &BTreeSet<Arc<str>> {
        static NONE: BTreeSet<Arc<str>> = BTreeSet::new();
        self.names.as_deref().unwrap_or(&NONE)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Returns whether the connection was a member.
    pub(super) fn remove(&mut self, name: &str) -> bool {
        self.names.as_mut().is_some_and(|names| names.remove(name))
    }

    /// The connection has ended. Returns the groups that it must leave.
    pub(super) fn end(&mut self) -> BTreeSet<Arc<str>> {
        self.has_ended = true;
        self.names.take().map_or_else(BTreeSet::new, |names| *names)
    }
}
