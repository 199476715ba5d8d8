//! Which groups a connection may join, leave and send to.
//!
//! The connection's *roles* decide, such as `webpubsub.sendToGroup.lobby`. A role applies to all
//! groups, to those that match a pattern, or to one group. Later, a backend can grant or revoke a
//! permission for a single group. Single groups are stored as *exceptions* from the wider roles.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::message::names;
use crate::message::pattern::{Pattern, PatternError};

/// The groups that a connection may join, leave and send to. By default, nothing is allowed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Permissions {
    join_leave: Groups,
    send: Groups,
}

/// An operation on a group that a client needs permission for. It is used in place of the enum
/// `PermissionCommand.Permission` in `cluster.proto`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
pub enum Permission {
    JoinLeaveGroup = 0,
    SendToGroup = 1,
}

/// An action on the permission for one group. It is used in place of `PermissionCommand.Action`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
pub enum PermissionAction {
    Check = 0,
    Grant = 1,
    /// Takes the permission away, even if a role grants it. The connection stays in the group.
    Revoke = 2,
}

/// Why the roles of a client are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RoleError {
    #[error("the role `{0}` has an invalid name of a group")]
    Group(Box<str>),
    #[error("the role `{0}` is invalid: {1}")]
    Pattern(Box<str>, PatternError),
    #[error("the roles have more than {} patterns", Permissions::PATTERNS_MAX)]
    TooManyPatterns,
    #[error(transparent)]
    TooManyGroups(#[from] TooManyExceptions),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the connection has its own permissions for {} groups, which is the maximum",
    Permissions::EXCEPTIONS_MAX
)]
pub struct TooManyExceptions;

/// The groups for which one permission is given.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Groups {
    /// Whether a role gives the permission for all groups.
    all: bool,
    /// The patterns of group names that roles give the permission for.
    patterns: Vec<Pattern>,
    /// Groups for which the opposite of `all` and `patterns` holds.
    exceptions: BTreeSet<Box<str>>,
}

impl Permissions {
    /// Limit for the patterns of a connection.
    pub const PATTERNS_MAX: usize = 10;
    /// Limit for the groups with a grant or a revocation of their own, for each permission.
    pub const EXCEPTIONS_MAX: usize = 1000;

    /// Parses the roles of Azure Web PubSub, such as `webpubsub.sendToGroup.lobby`. Roles of other
    /// systems are ignored.
    pub fn from_roles<'r>(
        roles: impl IntoIterator<Item = &'r str>,
    ) -> Result<Permissions, RoleError> {
        let mut permissions = Permissions::default();
        let mut single_groups = Vec::new();
        for role in roles {
            let Some(rest) = role.strip_prefix("webpubsub.") else { continue };
            let (name, group) = match rest.split_once('.') {
                Some((name, group)) => (name, Some(group)),
                None => (rest, None),
            };
            match (name, group) {
                ("joinLeaveGroup", None) => permissions.join_leave.all = true,
                ("sendToGroup", None) => permissions.send.all = true,
                ("joinLeaveGroup", Some(group)) => {
                    single_groups.push((Permission::JoinLeaveGroup, group));
                }
                ("sendToGroup", Some(group)) => {
                    single_groups.push((Permission::SendToGroup, group));
                }
                ("joinLeaveGroups", Some(text)) => {
                    permissions.join_leave.patterns.push(pattern(role, text)?);
                }
                ("sendToGroups", Some(text)) => {
                    permissions.send.patterns.push(pattern(role, text)?);
                }
                // Unknown roles are ignored.
                _ => (),
            }
        }

        let patterns = permissions.join_leave.patterns.len() + permissions.send.patterns.len();
        if patterns > Permissions::PATTERNS_MAX {
            return Err(RoleError::TooManyPatterns);
        }

        // Single groups come last, because they are stored as exceptions from the wider roles.
        for (permission, group) in single_groups {
            if !names::is_group(group) {
                return Err(RoleError::Group(group.into()));
            }
            permissions.apply(PermissionAction::Grant, permission, group)?;
        }
        Ok(permissions)
    }

    /// Returns the permissions in the form of roles. A role that a backend has revoked has the
    /// prefix `not `.
    pub fn roles(&self) -> impl Iterator<Item = String> {
        self.join_leave
            .roles("webpubsub.joinLeaveGroup")
            .chain(self.send.roles("webpubsub.sendToGroup"))
    }

    /// Returns the role that allows sending to one group.
    pub fn role_to_send(group: &str) -> String {
        format!("webpubsub.sendToGroup.{group}")
    }

    pub fn allows(&self, permission: Permission, group: &str) -> bool {
        let groups = match permission {
            Permission::JoinLeaveGroup => &self.join_leave,
            Permission::SendToGroup => &self.send,
        };
        groups.contains(group)
    }

    /// Checks, grants or revokes a permission for one group. Returns whether the permission is
    /// given afterwards.
    pub fn apply(
        &mut self,
        action: PermissionAction,
        permission: Permission,
        group: &str,
    ) -> Result<bool, TooManyExceptions> {
        let groups = match permission {
            Permission::JoinLeaveGroup => &mut self.join_leave,
            Permission::SendToGroup => &mut self.send,
        };
        match action {
            PermissionAction::Check => (),
            PermissionAction::Grant => groups.set(group, true)?,
            PermissionAction::Revoke => groups.set(group, false)?,
        }
        Ok(groups.contains(group))
    }
}

impl Permission {
    /// Finds a permission by its name in the REST API, without regard to case.
    pub fn from_name(name: &str) -> Option<Permission> {
        let names = [
            ("joinLeaveGroup", Permission::JoinLeaveGroup),
            ("sendToGroup", Permission::SendToGroup),
        ];
        let found = names.into_iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
        found.map(|(_, permission)| permission)
    }
}

impl Groups {
    /// Returns the roles that describe these groups. `name` is the role for all groups.
    fn roles(&self, name: &'static str) -> impl Iterator<Item = String> {
        let patterns = self.patterns.iter().map(move |pattern| format!("{name}s.{pattern}"));
        let single = self.exceptions.iter().map(move |group| {
            // An exception from a wider role is a revocation. Any other exception is a grant.
            let prefix = if self.is_in_roles(group) { "not " } else { "" };
            format!("{prefix}{name}.{group}")
        });
        let for_all = if self.all { Some(name.to_owned()) } else { None };
        for_all.into_iter().chain(patterns).chain(single)
    }

    fn contains(&self, group: &str) -> bool {
        self.is_in_roles(group) != self.exceptions.contains(group)
    }

    /// Whether `all` or `patterns` covers the group, regardless of the exceptions.
    fn is_in_roles(&self, group: &str) -> bool {
        self.all || self.patterns.iter().any(|pattern| pattern.matches(group))
    }

    /// Allows or forbids one group, by adding or removing an exception.
    fn set(&mut self, group: &str, is_allowed: bool) -> Result<(), TooManyExceptions> {
        if self.contains(group) == is_allowed {
            return Ok(());
        }
        if self.exceptions.remove(group) {
            return Ok(());
        }
        if self.exceptions.len() >= Permissions::EXCEPTIONS_MAX {
            return Err(TooManyExceptions);
        }
        self.exceptions.insert(group.into());
        Ok(())
    }
}

/// Parses the pattern `text`, which is a part of `role`.
fn pattern(role: &str, text: &str) -> Result<Pattern, RoleError> {
    text.parse().map_err(|error| RoleError::Pattern(role.into(), error))
}

#[cfg(test)]
mod tests {
    use Permission::{JoinLeaveGroup, SendToGroup};
    use PermissionAction::{Grant, Revoke};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn roles_allow_all_groups_one_group_or_a_pattern() {
        for (role, permission, allowed, forbidden) in [
            ("webpubsub.joinLeaveGroup", JoinLeaveGroup, &["a", "a.b"][..], &[][..]),
            ("webpubsub.sendToGroup", SendToGroup, &["a", "a.b"], &[]),
            ("webpubsub.joinLeaveGroup.a.*", JoinLeaveGroup, &["a.*"], &["a", "a.b"]),
            ("webpubsub.sendToGroup.a", SendToGroup, &["a"], &["A", "b"]),
            ("webpubsub.joinLeaveGroups.a.*", JoinLeaveGroup, &["a.b"], &["a", "a.b.c", "A.b"]),
            ("webpubsub.sendToGroups.a.**", SendToGroup, &["a.b", "a.b.c"], &["a", "b"]),
            ("webpubsub.sendToGroups", SendToGroup, &[], &["a"]),
            ("webpubsub.other.a", SendToGroup, &[], &["a"]),
            ("sendToGroup", SendToGroup, &[], &["a"]),
        ] {
            let permissions = Permissions::from_roles(["admin", role]).unwrap();
            let other = if permission == SendToGroup { JoinLeaveGroup } else { SendToGroup };
            for (groups, is_allowed) in [(allowed, true), (forbidden, false)] {
                for group in groups {
                    assert_eq!(permissions.allows(permission, group), is_allowed, "{role} {group}");
                    assert!(!permissions.allows(other, group), "{role} {group}");
                }
            }
        }
    }

    #[test]
    fn invalid_roles_are_rejected() {
        let result = |roles: &[&str]| Permissions::from_roles(roles.iter().copied()).map(|_| ());
        assert_eq!(result(&["webpubsub.sendToGroup. "]), Err(RoleError::Group(" ".into())));
        let stars = "webpubsub.sendToGroups.*a*a*a*a*a*";
        let error = RoleError::Pattern(stars.into(), PatternError::TooManyWildcards);
        assert_eq!(result(&[stars]), Err(error));
        assert_eq!(result(&["webpubsub.sendToGroups.a"; 10]), Ok(()));
        let many = result(&["webpubsub.sendToGroups.a"; 11]);
        assert_eq!(many, Err(RoleError::TooManyPatterns));
    }

    #[test]
    fn exceptions_are_limited_and_can_be_taken_back() {
        let roles = ["webpubsub.sendToGroups.a*"];
        let mut permissions = Permissions::from_roles(roles).unwrap();
        for number in 0..Permissions::EXCEPTIONS_MAX {
            permissions.apply(Revoke, SendToGroup, &format!("a{number}")).unwrap();
        }
        assert_eq!(permissions.apply(Revoke, SendToGroup, "a"), Err(TooManyExceptions));
        assert_eq!(permissions.apply(Grant, SendToGroup, "b"), Err(TooManyExceptions));
        assert!(permissions.allows(SendToGroup, "a"));
        assert_eq!(permissions.apply(Revoke, SendToGroup, "b"), Ok(false), "it was never granted");
        assert_eq!(permissions.apply(Grant, SendToGroup, "a0"), Ok(true));
        assert_eq!(permissions.apply(Revoke, SendToGroup, "a"), Ok(false));
        assert_eq!(
            permissions.apply(Grant, JoinLeaveGroup, "a"),
            Ok(true),
            "each permission has a limit"
        );
    }

    #[test]
    fn permissions_are_found_by_name_without_regard_to_case() {
        let found = ["sendtogroup", "joinLeaveGroup", "send"].map(Permission::from_name);
        assert_eq!(found, [Some(SendToGroup), Some(JoinLeaveGroup), None]);
    }

    proptest! {
        #[test]
        fn the_last_change_for_a_group_decides(
            roles in proptest::sample::subsequence(
                vec!["webpubsub.sendToGroup", "webpubsub.sendToGroup.a", "webpubsub.sendToGroups.?"], 0..=3
            ),
            changes in proptest::collection::vec(("[abc]{1,2}", any::<bool>()), 0..10),
        ) {
            let initial = Permissions::from_roles(roles.iter().copied()).unwrap();
            let mut permissions = Permissions::from_roles(roles).unwrap();
            for (group, is_granted) in &changes {
                let action = if *is_granted { Grant } else { Revoke };
                permissions.apply(action, SendToGroup, group).unwrap();
            }
            for group in ["a", "b", "c", "aa", "ab"] {
                let last = changes.iter().rev().find(|(changed, _)| changed == group);
                let expected = last.map_or(initial.allows(SendToGroup, group), |(_, is)| *is);
                prop_assert_eq!(permissions.allows(SendToGroup, group), expected, "{}", group);
            }
        }
    }
}
