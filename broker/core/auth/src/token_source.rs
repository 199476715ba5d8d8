//! The places in a handshake where a client can send its JSON Web Token.

use std::fmt;
use std::str::FromStr;

use crate::identity_source::is_name;

/// One of a JWT authorizer's `identity_source`s.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenSource {
    /// `route.request.header.X`: the token, with or without the prefix `Bearer `.
    Header(Box<str>),
    /// `route.request.querystring.X`
    Query(Box<str>),
    /// `route.request.subprotocol.X`, an extension to API Gateway: the client offers a subprotocol
    /// `X.{token}`. Browser code can set it, unlike headers. It is not usually logged, unlike the
    /// URL.
    Subprotocol(Box<str>),
    /// `route.request.cookie.X`, which is also an extension to API Gateway.
    Cookie(Box<str>),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not a token source; use route.request.header.X, route.request.querystring.X, \
     route.request.subprotocol.X or route.request.cookie.X, where X consists of letters, digits, `.`, `_` and `-`"
)]
pub struct NotATokenSource(Box<str>);

impl TokenSource {
    /// Returns the token in the value of a header or parameter, without an optional `Bearer `.
    /// Returns `None` if the value is empty or has another scheme.
    pub fn token_in(value: &str) -> Option<&str> {
        let value = value.trim();
        let token = match value.split_once(' ') {
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token.trim_start(),
            Some(_) => return None,
            None => value,
        };
        Some(token).filter(|token| !token.is_empty())
    }

    /// Returns the token in an offered subprotocol, if this source is a subprotocol with that
    /// prefix.
    pub fn token_in_subprotocol<'a>(&self, offered: &'a str) -> Option<&'a str> {
        let TokenSource::Subprotocol(name) = self else { return None };
        let token = offered.strip_prefix(&**name)?.strip_prefix('.')?;
        Some(token).filter(|token| !token.is_empty())
    }
}

impl FromStr for TokenSource {
    type Err = NotATokenSource;

    fn from_str(text: &str) -> Result<TokenSource, NotATokenSource> {
        type Constructor = fn(Box<str>) -> TokenSource;
        let forms: [(&str, Constructor); 4] = [
            ("route.request.header.", TokenSource::Header),
            ("route.request.querystring.", TokenSource::Query),
            ("route.request.subprotocol.", TokenSource::Subprotocol),
            ("route.request.cookie.", TokenSource::Cookie),
        ];
        for (prefix, constructor) in forms {
            if let Some(name) = text.strip_prefix(prefix)
                && is_name(name)
            {
                return Ok(constructor(name.into()));
            }
        }
        Err(NotATokenSource(text.into()))
    }
}

impl fmt::Display for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TokenSource::Header(name) => write!(f, "route.request.header.{name}"),
            TokenSource::Query(name) => write!(f, "route.request.querystring.{name}"),
            TokenSource::Subprotocol(name) => write!(f, "route.request.subprotocol.{name}"),
            TokenSource::Cookie(name) => write!(f, "route.request.cookie.{name}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_has_exactly_one_text() {
        for text in [
            "route.request.header.Authorization",
            "route.request.querystring.access_token",
            "route.request.subprotocol.bearer",
            "route.request.cookie.__Host-session",
        ] {
            assert_eq!(text.parse::<TokenSource>().unwrap().to_string(), text);
        }
        for text in ["", "context.stage", "route.request.header.", "route.request.subprotocol.a b"]
        {
            assert_eq!(text.parse::<TokenSource>(), Err(NotATokenSource(text.into())));
        }
    }

    #[test]
    fn a_header_has_the_token_with_or_without_a_scheme() {
        for (value, token) in [
            ("a.b.c", Some("a.b.c")),
            ("Bearer a.b.c", Some("a.b.c")),
            ("bearer  a.b.c ", Some("a.b.c")),
            ("Basic YTpi", None),
            ("Bearer ", Some("Bearer")),
            ("", None),
        ] {
            assert_eq!(TokenSource::token_in(value), token, "{value}");
        }
    }

    #[test]
    fn a_subprotocol_has_the_token_after_its_name() {
        let source: TokenSource = "route.request.subprotocol.bearer".parse().unwrap();
        assert_eq!(source.token_in_subprotocol("bearer.a.b.c"), Some("a.b.c"));
        for offered in ["bearer", "bearer.", "bearera.b", "chat", "Bearer.a"] {
            assert_eq!(source.token_in_subprotocol(offered), None, "{offered}");
        }
    }
}
