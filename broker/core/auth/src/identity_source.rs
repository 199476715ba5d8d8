//! Identity sources: the values that a client must send before its authorizer is called.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

/// One of an authorizer's `identity_source`s.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IdentitySource {
    /// `route.request.header.X`
    Header(Box<str>),
    /// `route.request.querystring.X`
    Query(Box<str>),
    /// `context.X`
    Context(Box<str>),
    /// `stageVariables.X`
    StageVariable(Box<str>),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentitySourceError {
    #[error(
        "`{0}` is not an identity source; use route.request.header.X, \
         route.request.querystring.X, context.X or stageVariables.X, where X consists of letters, \
         digits, `.`, `_` and `-`"
    )]
    Unknown(Box<str>),
    /// API Gateway accepts these, and then rejects every client with 401.
    #[error("`{0}` never has a value as an identity source, so all clients would be rejected")]
    NeverPresent(Box<str>),
}

/// The names after `context.` that have a value before the client is authorized.
pub const CONTEXT_NAMES: &[&str] = &[
    "apiId",
    "connectedAt",
    "connectionId",
    "domainName",
    "extendedRequestId",
    "identity.sourceIp",
    "identity.userAgent",
    "requestId",
    "requestTime",
    "requestTimeEpoch",
    "routeKey",
    "stage",
];

/// Looks up the values of a client's handshake.
pub trait IdentityFields {
    /// Returns a header's value. Its name is case-insensitive.
    fn header(&self, name: &str) -> Option<Cow<'_, str>>;
    fn query(&self, name: &str) -> Option<Cow<'_, str>>;
    /// Returns a context variable, by its name in mapping templates, such as `identity.sourceIp` or
    /// `connectionId`.
    fn context(&self, name: &str) -> Option<Cow<'_, str>>;
    fn stage_variable(&self, name: &str) -> Option<Cow<'_, str>>;
}

/// Returns the first source that is absent or empty. If there is one, the client gets a 401 and the
/// authorizer is not called. Authorizer responses are not cached, so the values are not needed as a
/// cache key.
pub fn first_absent<'s>(
    sources: &'s [IdentitySource],
    fields: &impl IdentityFields,
) -> Option<&'s IdentitySource> {
    sources.iter().find(|source| {
        let value = match source {
            IdentitySource::Header(name) => fields.header(name),
            IdentitySource::Query(name) => fields.query(name),
            IdentitySource::Context(name) => fields.context(name),
            IdentitySource::StageVariable(name) => fields.stage_variable(name),
        };
        value.is_none_or(|value| value.is_empty())
    })
}

impl FromStr for IdentitySource {
    type Err = IdentitySourceError;

    fn from_str(text: &str) -> Result<IdentitySource, IdentitySourceError> {
        type Constructor = fn(Box<str>) -> IdentitySource;
        let forms: [(&str, Constructor); 4] = [
            ("route.request.header.", IdentitySource::Header),
            ("route.request.querystring.", IdentitySource::Query),
            ("context.", IdentitySource::Context),
            ("stageVariables.", IdentitySource::StageVariable),
        ];
        let source = forms.into_iter().find_map(|(prefix, constructor)| {
            let name = text.strip_prefix(prefix).filter(|name| is_name(name))?;
            Some(constructor(name.into()))
        });

        match source {
            None => Err(IdentitySourceError::Unknown(text.into())),
            Some(IdentitySource::Context(name))
                if matches!(&*name, "eventType" | "messageDirection") =>
            {
                Err(IdentitySourceError::NeverPresent(text.into()))
            }
            Some(source) => Ok(source),
        }
    }
}

/// Whether `text` is valid as the name of a header or a parameter.
pub(crate) fn is_name(text: &str) -> bool {
    !text.is_empty()
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

impl fmt::Display for IdentitySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            IdentitySource::Header(name) => write!(f, "route.request.header.{name}"),
            IdentitySource::Query(name) => write!(f, "route.request.querystring.{name}"),
            IdentitySource::Context(name) => write!(f, "context.{name}"),
            IdentitySource::StageVariable(name) => write!(f, "stageVariables.{name}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A handshake with one field of each kind.
    struct SampleHandshake;

    impl IdentityFields for SampleHandshake {
        fn header(&self, name: &str) -> Option<Cow<'_, str>> {
            name.eq_ignore_ascii_case("authorization").then_some("Bearer x".into())
        }

        fn query(&self, name: &str) -> Option<Cow<'_, str>> {
            (name == "empty").then_some("".into())
        }

        fn context(&self, name: &str) -> Option<Cow<'_, str>> {
            (name == "identity.sourceIp").then_some("192.0.2.1".into())
        }

        fn stage_variable(&self, name: &str) -> Option<Cow<'_, str>> {
            (name == "tenant").then_some("a".into())
        }
    }

    #[test]
    fn the_first_source_without_a_value_is_returned() {
        let absent = |sources: &[&str]| {
            let sources: Vec<IdentitySource> =
                sources.iter().map(|text| text.parse().unwrap()).collect();
            first_absent(&sources, &SampleHandshake).map(ToString::to_string)
        };
        let present = [
            "route.request.header.Authorization",
            "context.identity.sourceIp",
            "stageVariables.tenant",
        ];
        assert_eq!(absent(&present), None);
        assert_eq!(absent(&[]), None);
        for missing in ["route.request.header.X", "route.request.querystring.empty"] {
            assert_eq!(absent(&[present[0], missing]).as_deref(), Some(missing));
        }
    }

    #[test]
    fn invalid_sources_are_rejected() {
        for text in [
            "",
            "Authorization",
            "route.request.header.",
            "route.request.body.a",
            "$request.header.Authorization",
            "method.request.header.Authorization",
            "route.request.header.a b",
            "stagevariables.a",
        ] {
            let rejected = text.parse::<IdentitySource>();
            assert_eq!(rejected, Err(IdentitySourceError::Unknown(text.into())), "{text}");
        }
        let rejected = "context.eventType".parse::<IdentitySource>();
        assert!(matches!(rejected, Err(IdentitySourceError::NeverPresent(_))));
    }

    proptest! {
        #[test]
        fn every_accepted_text_is_displayed_unchanged(
            text in "(route.request.)?(header|querystring|context|stageVariables)\\.\\PC{0,8}",
        ) {
            if let Ok(source) = text.parse::<IdentitySource>() {
                prop_assert_eq!(source.to_string(), text);
            }
        }
    }
}
