//! Authorizes clients by JSON Web Tokens.
//!
//! The settings list the *sources* in which a token is looked for, in order: headers, query
//! parameters, subprotocols and cookies. A client of a *hub* (the endpoint for libraries that speak
//! Web PubSub's protocols) may also send its token where those libraries do.
//!
//! The token is removed from the handshake, so that it does not reach the `$connect` integration,
//! the response or a log.

use std::sync::Arc;

use posthorn_api_gateway::event::handshake::{HandshakeParts, SUBPROTOCOL};
use posthorn_auth::jwt::{Claims, GroupRules};
use posthorn_auth::token_source::TokenSource;
use posthorn_config::api::JwtAuthorizerSettings;
use posthorn_integration::BackendClients;
use posthorn_integration::key_sets::{IssuerKeys, NotVerified};
use posthorn_session::encodings::web_pubsub::downstream::refresh::RefreshError;
use posthorn_session::requests::login::Login;
use posthorn_types::connection_info::Authorized;
use posthorn_types::http_fields::HttpFields;

/// The query parameter in which a hub's client can send its token.
pub(super) const TOKEN_PARAMETER: &str = "access_token";
/// A client can send its token as a subprotocol that consists of this name, a dot, and the
/// percent-encoded token.
pub(super) const TOKEN_SUBPROTOCOL: &str = "bearer";

/// Accepts clients with a valid token of one issuer.
pub struct JwtAuthorizer {
    settings: JwtAuthorizerSettings,
    keys: Arc<IssuerKeys>,
}

/// The token that a hub's client has sent as a subprotocol, in the URL, or in the header
/// `Authorization`.
pub(super) struct HubToken {
    pub(super) text: String,
    /// Whether the token came as a subprotocol or in the URL, where only the client's own code can
    /// put it. A browser or a proxy may add the header `Authorization` by itself.
    pub(super) is_deliberate: bool,
}

/// Why a token was rejected. This is logged; most clients only get a status.
#[derive(Debug, thiserror::Error)]
pub(super) enum TokenRejection {
    #[error("the client sent no token")]
    Missing,
    /// The handshake must fail: browsers reject a response without a subprotocol, and a subprotocol
    /// that contains the token is never sent back.
    #[error("the client offered no subprotocol besides the one that contains its token")]
    NoSubprotocol,
    #[error(transparent)]
    NotVerified(#[from] NotVerified),
}

impl JwtAuthorizer {
    pub(super) fn new(settings: &JwtAuthorizerSettings, clients: &BackendClients) -> JwtAuthorizer {
        JwtAuthorizer {
            keys: clients.key_sets().for_settings(&settings.jwt),
            settings: settings.clone(),
        }
    }

    /// Takes the client's token out of the handshake, verifies it, and returns its claims.
    ///
    /// `hub_token` is set for a hub's client, which need not send its token in one of the
    /// configured sources.
    pub(super) async fn authorize(
        &self,
        parts: &mut HandshakeParts,
        hub_token: Option<&HubToken>,
        now_s: u64,
    ) -> Result<Claims, TokenRejection> {
        let had_subprotocols = !parts.subprotocols.is_empty();

        // The token of the first source that has one is used. The hub's token is inserted into that
        // order. All sources are searched, so that all tokens are removed from the handshake.
        let hub_position = hub_token.map_or(0, |token| self.hub_token_position(token));
        let (sources_before, sources_after) = self.settings.token_sources.split_at(hub_position);
        let token_before = take_token(sources_before, parts);
        let token_after = take_token(sources_after, parts);
        let token = token_before.or(hub_token.map(|token| token.text.clone())).or(token_after);
        let token = token.ok_or(TokenRejection::Missing)?;
        // The client's only subprotocol contained the token, and has been removed.
        if had_subprotocols && parts.subprotocols.is_empty() {
            return Err(TokenRejection::NoSubprotocol);
        }
        let claims = self.keys.accept(&token, &self.settings.jwt.rules, now_s).await?;
        parts.claims = claims.pairs();
        Ok(claims)
    }

    /// Returns how many of the configured sources take precedence over a hub's token.
    ///
    /// 1. If a configured source is a place where hub clients send tokens, the token takes the
    ///    position of the first such source. For a token that is not deliberate, only the header
    ///    counts as such a place.
    /// 2. Otherwise, a deliberate token comes just before the first cookie source.
    /// 3. Otherwise, the token comes last.
    fn hub_token_position(&self, token: &HubToken) -> usize {
        let is_hub_source = |source: &TokenSource| match source {
            TokenSource::Header(name) => name.eq_ignore_ascii_case("authorization"),
            TokenSource::Query(name) => token.is_deliberate && **name == *TOKEN_PARAMETER,
            TokenSource::Subprotocol(name) => token.is_deliberate && **name == *TOKEN_SUBPROTOCOL,
            TokenSource::Cookie(_) => false,
        };
        let yields_to_token =
            |source: &TokenSource| token.is_deliberate && matches!(source, TokenSource::Cookie(_));
        let sources = &self.settings.token_sources;
        sources
            .iter()
            .position(is_hub_source)
            .or(sources.iter().position(yields_to_token))
            .unwrap_or(sources.len())
    }

    pub(super) fn group_rules(&self) -> &GroupRules {
        &self.settings.groups
    }

    /// Removes the cookies that are token sources from the handshake.
    pub(super) fn remove_cookies(&self, parts: &mut HandshakeParts) {
        let cookies = self
            .settings
            .token_sources
            .iter()
            .filter(|source| matches!(source, TokenSource::Cookie(_)));
        take_token(cookies, parts);
    }

    /// Returns the subprotocol to select for a client that sends its token as a subprotocol, and
    /// also offers the source's bare name. For example, it is `bearer` for the offers `bearer` and
    /// `bearer.TOKEN`.
    pub(super) fn subprotocol_for(&self, offered: &[String]) -> Option<String> {
        self.settings.token_sources.iter().find_map(|source| {
            let TokenSource::Subprotocol(name) = source else { return None };
            let has_token = offered
                .iter()
                .any(|subprotocol| source.token_in_subprotocol(subprotocol).is_some());
            if !has_token {
                return None;
            }
            offered.iter().find(|subprotocol| ***subprotocol == **name).cloned()
        })
    }

    /// Returns the authorizer's context, with the claims that the settings keep.
    pub(super) fn context_for(&self, claims: &Claims) -> Authorized {
        claims.authorized_with(|name| self.settings.keeps(name))
    }

    /// Returns the *login*: the facts that a connection remembers of its token, so that it ends
    /// when the token expires. Returns `None` if all connections outlive their tokens.
    pub(super) fn login_for(&self, claims: &Claims, context: &Authorized) -> Option<Login> {
        if self.settings.closes_on_expiry == Some(false) {
            return None;
        }
        Some(self.new_login(claims, context))
    }

    fn new_login(&self, claims: &Claims, context: &Authorized) -> Login {
        let JwtAuthorizerSettings { name, jwt, groups, .. } = &self.settings;
        Login::new(name, claims, context, &jwt.rules, groups)
    }

    pub(super) fn always_closes_on_expiry(&self) -> bool {
        self.settings.closes_on_expiry == Some(true)
    }

    /// Verifies a new token of a connected client. Returns its login, and when it was issued.
    pub(super) async fn refresh(
        &self,
        token: &str,
        now_s: u64,
    ) -> Result<(Login, Option<u64>), RefreshError> {
        match self.keys.accept(token, &self.settings.jwt.rules, now_s).await {
            Ok(claims) => {
                let login = self.new_login(&claims, &self.context_for(&claims));
                Ok((login, claims.issued_at_s()))
            }
            Err(NotVerified::NoKeys(..)) => Err(RefreshError::Unavailable),
            Err(error) => Err(RefreshError::Invalid(error.to_string())),
        }
    }
}

/// Returns the first token found in `sources`, and removes the tokens of all of them from the
/// handshake.
pub(super) fn take_token<'s>(
    sources: impl IntoIterator<Item = &'s TokenSource>,
    parts: &mut HandshakeParts,
) -> Option<String> {
    let mut token = None;
    for source in sources {
        let taken = match source {
            TokenSource::Header(name) => take_header(name, parts),
            TokenSource::Query(name) => take_parameter(name, parts),
            TokenSource::Subprotocol(name) => take_subprotocol(source, name, parts),
            TokenSource::Cookie(name) => take_cookie(name, parts),
        };
        token = token.or(taken);
    }
    token
}

fn take_header(name: &str, parts: &mut HandshakeParts) -> Option<String> {
    let token = parts.header(name).and_then(TokenSource::token_in).map(str::to_owned);
    parts.headers.retain(|(other, _)| !other.eq_ignore_ascii_case(name));
    token
}

fn take_parameter(name: &str, parts: &mut HandshakeParts) -> Option<String> {
    let fields = HttpFields::from_query(&parts.query);
    let token = fields.last(name).and_then(TokenSource::token_in).map(str::to_owned);
    let others: Vec<_> = parts
        .query
        .split('&')
        .filter(|pair| HttpFields::from_query(pair).all(name).is_empty())
        .collect();
    parts.query = others.join("&");
    token
}

/// Removes all cookies called `name`, and returns the first token among them. A proxy for HTTP/2
/// may pass the cookies on in several headers.
fn take_cookie(name: &str, parts: &mut HandshakeParts) -> Option<String> {
    let mut token = None;
    parts.headers.retain_mut(|(header, cookies)| {
        if !header.eq_ignore_ascii_case("cookie") {
            return true;
        }
        let mut others = Vec::new();
        for cookie in cookies.split(';').map(str::trim) {
            match cookie.split_once('=').filter(|(other, _)| *other == name) {
                Some((_, value)) if token.is_none() => {
                    token = TokenSource::token_in(value.trim_matches('"')).map(str::to_owned);
                }
                Some(_) => (),
                None => others.push(cookie),
            }
        }
        *cookies = others.join("; ");
        !cookies.is_empty()
    });
    token
}

/// Removes the subprotocols that contain a token, and returns the first token.
///
/// If the client also offers the source's `name` as a subprotocol, that becomes the default
/// response: browsers require the server to select one.
fn take_subprotocol(
    source: &TokenSource,
    name: &str,
    parts: &mut HandshakeParts,
) -> Option<String> {
    let (tokens, others): (Vec<_>, Vec<_>) = std::mem::take(&mut parts.subprotocols)
        .into_iter()
        .partition(|offered| source.token_in_subprotocol(offered).is_some());
    parts.subprotocols = others;
    let token = tokens.first().and_then(|offered| source.token_in_subprotocol(offered))?;
    if parts.subprotocols.iter().any(|other| other == name) {
        parts.subprotocol_default = Some(name.to_owned());
    }

    // Rewrite the first header with subprotocols, without the tokens, and drop any further ones.
    let mut new_value = Some(parts.subprotocols.join(", ")).filter(|others| !others.is_empty());
    parts.headers = std::mem::take(&mut parts.headers)
        .into_iter()
        .filter_map(|(name, value)| {
            if name.eq_ignore_ascii_case(SUBPROTOCOL) {
                new_value.take().map(|others| (name, others))
            } else {
                Some((name, value))
            }
        })
        .collect();
    Some(token.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_removed_from_the_handshake() {
        let sources = [
            "route.request.header.Authorization",
            "route.request.querystring.access_token",
            "route.request.subprotocol.bearer",
        ];
        let sources = sources.map(|text| text.parse().expect("a valid token source"));
        let mut by_header = parts("a=1", &[("authorization", "Bearer t"), ("Host", "h")]);
        assert_eq!(take_token(&sources, &mut by_header).as_deref(), Some("t"));
        assert_eq!(by_header.headers, [("Host".to_owned(), "h".to_owned())]);

        let mut by_query = parts("a=1&access%5Ftoken=t&b=2", &[]);
        assert_eq!(take_token(&sources, &mut by_query).as_deref(), Some("t"));
        assert_eq!(by_query.query, "a=1&b=2");

        let offered = "chat, bearer.t, bearer";
        let mut by_subprotocol = parts("", &[("Sec-WebSocket-Protocol", offered)]);
        assert_eq!(take_token(&sources, &mut by_subprotocol).as_deref(), Some("t"));
        assert_eq!(by_subprotocol.subprotocols, ["chat", "bearer"]);
        assert_eq!(by_subprotocol.header("sec-websocket-protocol"), Some("chat, bearer"));
        assert_eq!(by_subprotocol.subprotocol_default.as_deref(), Some("bearer"));

        let mut alone = parts("", &[("Sec-WebSocket-Protocol", "bearer.t")]);
        assert_eq!(take_token(&sources, &mut alone).as_deref(), Some("t"));
        assert_eq!((alone.headers.len(), alone.subprotocol_default), (0, None));

        let mut thrice = parts("access_token=q", &[("Authorization", "t")]);
        assert_eq!(take_token(&sources, &mut thrice).as_deref(), Some("t"));
        assert_eq!((thrice.headers.len(), &*thrice.query), (0, ""));
        assert_eq!(take_token(&sources, &mut parts("a=1", &[("Host", "h")])), None);
    }

    #[test]
    fn only_the_named_cookie_is_taken() {
        let source = [TokenSource::Cookie("id".into())];
        let cookies = [("Cookie", "a=id=1; my-id=2;id=; id=\"t\"; b"), ("cookie", "id=later")];
        let mut parts = parts("", &cookies);
        assert_eq!(take_token(&source, &mut parts).as_deref(), Some("t"));
        assert_eq!(parts.headers, [("Cookie".to_owned(), "a=id=1; my-id=2; b".to_owned())]);
        assert_eq!(take_token(&source, &mut parts), None);
    }

    fn parts(query: &str, headers: &[(&str, &str)]) -> HandshakeParts {
        let offered = headers.iter().find(|(name, _)| name.eq_ignore_ascii_case(SUBPROTOCOL));
        let offered = offered.map_or("", |(_, value)| value).split(", ");
        let to_owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        HandshakeParts {
            headers: headers.iter().map(to_owned).collect(),
            path: "/".to_owned(),
            query: query.to_owned(),
            subprotocols: offered.filter(|name| !name.is_empty()).map(str::to_owned).collect(),
            subprotocol_default: None,
            addresses: String::new(),
            port: String::new(),
            is_secure: false,
            authorizer_latency_ms: None,
            claims: Vec::new(),
            groups: Vec::new(),
            cookie_removal: None,
            trace: None,
        }
    }
}
