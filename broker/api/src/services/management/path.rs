//! Parses paths of the `@connections` API: `{prefix}/@connections/{id}`. Groups and users have
//! `{prefix}/@groups/{name}` and `{prefix}/@users/{id}`, and `/history` and `/values` below these.
//! A member of a group is `{prefix}/@groups/{name}/connections/{id}` or
//! `{prefix}/@groups/{name}/users/{id}`.
//!
//! AWS's SDKs write the same path as `/prod/@connections/AbC%3D` or `/prod/%40connections/AbC%3D`.
//! The path is split first, and then each segment is decoded once, so an encoded slash does not
//! separate segments. If an endpoint ends in a slash, the SDK for JavaScript writes two:
//! `/prod//@connections/AbC%3D`.

use std::borrow::Cow;

use axum::http::Method;
use percent_encoding::percent_decode_str;
use posthorn_auth::principal::Verb;
use posthorn_proto::v1::audience::Members;
use posthorn_types::ids::ConnectionId;

use crate::services::management::response::ManagementRejection;

/// The kind of thing that a path addresses: `@connections`, `@groups` or `@users`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PathResource {
    Connection,
    Group,
    User,
}

/// The stored messages that a path below a group or a user addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Subresource {
    History,
    Values,
}

/// A parsed path of this API.
#[derive(Debug, PartialEq)]
pub(super) struct ManagementPath {
    /// The path at which clients connect: `/{stage}`, `/{api}/{stage}`, or one that is mapped to a
    /// stage. A *stage* is an instance of an API, such as `prod`.
    pub(super) prefix: String,
    /// The connection ID, the group's name or the user ID. It is not validated yet.
    pub(super) id: String,
    pub(super) resource: PathResource,
    pub(super) subresource: Option<Subresource>,
    /// The connection or the user, if the path names a member of a group.
    pub(super) member: Option<Members>,
}

impl PathResource {
    fn from_segment(segment: &str) -> Option<PathResource> {
        match segment {
            "@connections" => Some(PathResource::Connection),
            "@groups" => Some(PathResource::Group),
            "@users" => Some(PathResource::User),
            _ => None,
        }
    }

    /// Returns the first resource that a path names.
    pub(super) fn in_path(path: &str) -> Option<PathResource> {
        path.split('/').find_map(|segment| PathResource::from_segment(&decode(segment)))
    }

    /// Returns the route's template, for spans and for advice in errors.
    pub(super) fn route(self) -> &'static str {
        match self {
            PathResource::Connection => "/@connections/{connectionId}",
            PathResource::Group => "/@groups/{group}",
            PathResource::User => "/@users/{userId}",
        }
    }
}

/// Whether a path belongs to the `@connections` API, even if it is incomplete.
pub(crate) fn is_for_connections(path: &str) -> bool {
    // This runs for every request to the API. Most have neither character, and need no decoding.
    path.bytes().any(|byte| matches!(byte, b'@' | b'%')) && PathResource::in_path(path).is_some()
}

/// Whether a path has `@connections`, and not `@groups` or `@users`.
pub(crate) fn is_for_one_connection(path: &str) -> bool {
    PathResource::in_path(path) == Some(PathResource::Connection)
}

impl ManagementPath {
    /// Parses a path, or returns `None` if it is malformed. One trailing slash is accepted, as by
    /// API Gateway.
    pub(super) fn parse(path: &str) -> Option<ManagementPath> {
        let path = path.strip_prefix('/')?;
        let path = path.strip_suffix('/').unwrap_or(path);
        let segments: Vec<_> = path.split('/').map(decode).collect();
        let index =
            segments.iter().position(|segment| PathResource::from_segment(segment).is_some())?;
        let prefix = &segments[..index];
        let resource = PathResource::from_segment(&segments[index])?;
        let (id, subresource, member) = match &segments[index + 1..] {
            [id] => (id, None, None),
            [id, last] if last == "history" && resource != PathResource::Connection => {
                (id, Some(Subresource::History), None)
            }
            [id, last] if last == "values" && resource != PathResource::Connection => {
                (id, Some(Subresource::Values), None)
            }
            [id, kind, member] if resource == PathResource::Group => match &**kind {
                "connections" => (id, None, Some(Members::ConnectionId(member.to_string()))),
                "users" => (id, None, Some(Members::UserId(member.to_string()))),
                _ => return None,
            },
            _ => return None,
        };

        // The prefix may end in an empty segment, which comes from a doubled slash.
        let prefix = match prefix {
            [prefix @ .., last] if last.is_empty() => prefix,
            prefix => prefix,
        };
        let is_valid_segment = |segment: &str| !segment.is_empty() && !segment.contains('/');
        if id.is_empty() || !prefix.iter().all(|segment| is_valid_segment(segment)) {
            return None;
        }
        Some(ManagementPath {
            prefix: format!("/{}", prefix.join("/")),
            id: id.to_string(),
            resource,
            subresource,
            member,
        })
    }

    /// Returns the connection that the path names, if its ID is valid.
    pub(super) fn connection(&self) -> Option<ConnectionId> {
        match &self.member {
            Some(Members::ConnectionId(id)) => id.parse().ok(),
            _ if self.resource == PathResource::Connection => self.id.parse().ok(),
            _ => None,
        }
    }

    /// Returns the permission that a request needs. Fails if the path lacks its method.
    pub(super) fn required_verb(&self, method: &Method) -> Result<Verb, ManagementRejection> {
        match (method, &self.member) {
            (&Method::POST, None) => Ok(Verb::Post),
            (&Method::GET, None) => Ok(Verb::Get),
            (&Method::DELETE, None) => Ok(Verb::Delete),
            (_, None) => Err(ManagementRejection::MethodNotAllowed),
            (&Method::PUT | &Method::DELETE, Some(_)) => Ok(Verb::Group),
            (_, Some(_)) => Err(ManagementRejection::MemberMethodNotAllowed),
        }
    }
}

/// Percent-decodes one segment. If the result is not UTF-8, its bytes are read as Latin-1.
fn decode(segment: &str) -> Cow<'_, str> {
    let bytes = percent_decode_str(segment);
    bytes.clone().decode_utf8().unwrap_or_else(|_| bytes.map(char::from).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_spellings_of_the_sdks_are_the_same_path() {
        for path in [
            "/prod/@connections/AbC-_",
            "/prod/%40connections/AbC-_",
            "/prod/%40connections/AbC%2D%5f",
            "/pr%6Fd/@connections/AbC-_/",
        ] {
            assert_eq!(ManagementPath::parse(path), target("/prod", "AbC-_"), "{path}");
        }
        assert_eq!(
            ManagementPath::parse("/chat/prod/@connections/A%3D"),
            target("/chat/prod", "A=")
        );
        assert_eq!(ManagementPath::parse("/@connections/A"), target("/", "A"));
    }

    #[test]
    fn an_endpoint_may_end_in_a_slash() {
        assert_eq!(ManagementPath::parse("/prod//%40connections/A%3D"), target("/prod", "A="));
        assert_eq!(ManagementPath::parse("//@connections/A"), target("/", "A"));
    }

    #[test]
    fn paths_of_the_connections_api_are_recognized() {
        for path in ["/prod/@connections/A", "/prod/%40connections", "//@connections/A/B"] {
            assert!(is_for_connections(path), "{path}");
        }
        for path in ["/", "/prod", "/prod/@connection/A", "/prod/%2540connections/A"] {
            assert!(!is_for_connections(path), "{path}");
        }
    }

    #[test]
    fn a_path_is_decoded_once() {
        assert_eq!(ManagementPath::parse("/prod/%2540connections/A"), None);
        assert_eq!(ManagementPath::parse("/prod/@connections/A%253D"), target("/prod", "A%3D"));
        assert_eq!(ManagementPath::parse("/prod/@connections/A%2FB"), target("/prod", "A/B"));
        assert_eq!(ManagementPath::parse("/chat%2Fprod/@connections/A"), None);
        assert_eq!(ManagementPath::parse("/prod/@connections/%zz%FF"), target("/prod", "%zzÿ"));
    }

    #[test]
    fn other_paths_are_rejected() {
        for path in [
            "",
            "/",
            "/prod",
            "/prod/@connections",
            "/prod/@connections/",
            "/prod///@connections/A",
            "/chat//prod/@connections/A",
            "/prod/@connections/A//",
            "/prod/@connection/A",
            "/prod/@connections/A/B",
            "/prod/@groups/A/users",
            "/prod/@groups/A/others/B",
            "/prod/@users/A/connections/B",
            "*",
        ] {
            assert_eq!(ManagementPath::parse(path), None, "{path}");
        }
    }

    fn target(prefix: &str, id: &str) -> Option<ManagementPath> {
        Some(ManagementPath {
            prefix: prefix.to_owned(),
            id: id.to_owned(),
            resource: PathResource::Connection,
            subresource: None,
            member: None,
        })
    }
}
