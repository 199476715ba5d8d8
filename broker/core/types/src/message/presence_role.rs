//! The part that a member has in its group's list of who is online.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PresenceRole {
    Member,
    Observer,
    Observed,
    None,
}

impl PresenceRole {
    /// Ignores case.
    pub fn named(name: &str) -> Option<PresenceRole> {
        let names = [
            ("member", PresenceRole::Member),
            ("observer", PresenceRole::Observer),
            ("observed", PresenceRole::Observed),
            ("none", PresenceRole::None),
        ];
        let found = names.into_iter().find(|(own, _)| own.eq_ignore_ascii_case(name.trim()));
        found.map(|(_, role)| role)
    }

    pub fn gets_list(self) -> bool {
        matches!(self, PresenceRole::Member | PresenceRole::Observer)
    }

    pub fn is_listed(self) -> bool {
        matches!(self, PresenceRole::Member | PresenceRole::Observed)
    }
}
