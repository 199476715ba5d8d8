//! The claims of a token, and their validation.

use posthorn_types::connection_info::Authorized;
use serde_json::{Map, Value};

use crate::jwt::TokenError;

/// The claims of a token with a valid signature.
#[derive(Debug, Clone, PartialEq)]
pub struct Claims {
    issuer: Option<String>,
    subject: Option<String>,
    /// `aud`, or `client_id` if there is none.
    audiences: Vec<String>,
    /// `scope` or `scp`.
    scopes: Vec<String>,
    expires_at_s: Option<u64>,
    not_before_s: Option<u64>,
    issued_at_s: Option<u64>,
    members: Map<String, Value>,
}

/// The requirements for a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rules {
    pub issuer: Box<str>,
    /// The token must be for one of these audiences. If there are none, all tokens are rejected.
    pub audiences: Vec<Box<str>>,
    /// The token must have one of these scopes. If there are none, any token is accepted.
    pub scopes: Vec<Box<str>>,
    /// Maximum difference between the clocks of issuer and verifier.
    pub leeway_s: u64,
}

/// `Scope` causes a 403, all others a 401.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ClaimsError {
    #[error("the token is from another issuer")]
    Issuer,
    #[error("the token is for another audience")]
    Audience,
    #[error("the token has no expiry time")]
    NoExpiry,
    #[error("the token has expired")]
    Expired,
    #[error("the token is not valid yet")]
    NotYetValid,
    #[error("the token was issued in the future")]
    IssuedInTheFuture,
    #[error("the token has none of the required scopes")]
    Scope,
}

impl Claims {
    pub(super) fn parse(members: Map<String, Value>) -> Result<Claims, TokenError> {
        let audiences = match members.get("aud") {
            Some(audience) => texts(audience).ok_or(TokenError::Claim("aud"))?,
            None => text(&members, "client_id")?.into_iter().collect(),
        };
        Ok(Claims {
            issuer: text(&members, "iss")?,
            subject: text(&members, "sub")?,
            audiences,
            scopes: scopes(&members)?,
            expires_at_s: seconds(&members, "exp")?,
            not_before_s: seconds(&members, "nbf")?,
            issued_at_s: seconds(&members, "iat")?,
            members,
        })
    }

    /// `now_s` is in seconds since 1970.
    pub fn check(&self, rules: &Rules, now_s: u64) -> Result<(), ClaimsError> {
        let Rules { issuer, audiences, scopes, leeway_s } = rules;
        if self.issuer.as_deref() != Some(&**issuer) {
            return Err(ClaimsError::Issuer);
        }
        if !share_one(&self.audiences, audiences) {
            return Err(ClaimsError::Audience);
        }
        self.check_times(*leeway_s, now_s)?;
        let is_in_scope = scopes.is_empty() || share_one(&self.scopes, scopes);
        if is_in_scope { Ok(()) } else { Err(ClaimsError::Scope) }
    }

    /// `now_s` is in seconds since 1970. `leeway_s` is the maximum difference between the clocks of issuer and verifier.
    pub fn check_times(&self, leeway_s: u64, now_s: u64) -> Result<(), ClaimsError> {
        let latest = now_s.saturating_add(leeway_s);
        let expires_at_s = self.expires_at_s.ok_or(ClaimsError::NoExpiry)?;
        if now_s >= expires_at_s.saturating_add(leeway_s) {
            return Err(ClaimsError::Expired);
        }
        if self.not_before_s.is_some_and(|not_before_s| latest < not_before_s) {
            return Err(ClaimsError::NotYetValid);
        }
        if self.issued_at_s.is_some_and(|issued_at_s| latest < issued_at_s) {
            return Err(ClaimsError::IssuedInTheFuture);
        }
        Ok(())
    }

    pub fn audiences(&self) -> &[String] {
        &self.audiences
    }

    pub fn subject(&self) -> Option<&str> {
        self.subject.as_deref()
    }

    /// A claim that is one string or a list of strings. Empty if it is missing.
    pub fn texts(&self, name: &'static str) -> Result<Vec<String>, TokenError> {
        let value = self.members.get(name).filter(|value| !value.is_null());
        value.map_or(Ok(Vec::new()), |value| texts(value).ok_or(TokenError::Claim(name)))
    }

    /// Whether a claim is this text, or a list that contains it.
    pub fn says(&self, name: &str, wanted: &str) -> bool {
        match self.members.get(name) {
            Some(Value::String(text)) => text == wanted,
            Some(Value::Array(values)) => values.iter().any(|value| value == wanted),
            _ => false,
        }
    }

    /// `exp`, after which the connection is no longer authorized.
    pub fn expires_at_s(&self) -> Option<u64> {
        self.expires_at_s
    }

    /// The strings of a claim. Dots lead into objects, as in `realm_access.roles`, unless a claim has the whole name.
    pub fn strings_at(&self, name: &str) -> impl Iterator<Item = &str> {
        let mut steps = name.split('.');
        let first = steps.next().and_then(|first| self.members.get(first));
        let found = self
            .members
            .get(name)
            .or_else(|| steps.try_fold(first?, |value, step| value.get(step)));
        found.into_iter().flat_map(values_of).filter_map(Value::as_str)
    }

    /// The name and the text of each claim. A list gives one pair for each of its values.
    pub fn pairs(&self) -> Vec<(String, String)> {
        let mut pairs = Vec::new();
        for (name, value) in &self.members {
            pairs
                .extend(values_of(value).iter().filter_map(text_of).map(|one| (name.clone(), one)));
        }
        pairs
    }

    /// The same information as from an authorizer: the subject, and the claims. Lists and objects are JSON text, unless the
    /// node itself interprets the claim.
    pub fn authorized(&self) -> Authorized {
        let context = self.members.iter().filter_map(|(name, value)| {
            let is_own = name.starts_with("posthorn") || name == "webpubsub.group";
            let text =
                text_of(value).filter(|_| !(is_own && (value.is_array() || value.is_object())))?;
            Some((name.as_str().into(), text.into()))
        });
        Authorized {
            principal_id: self.subject.as_deref().unwrap_or_default().into(),
            context: context.collect(),
        }
    }
}

fn values_of(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

fn text_of(value: &Value) -> Option<String> {
    match value {
        Value::Null => None,
        Value::String(text) => Some(text.clone()),
        other => Some(other.to_string()),
    }
}

fn share_one(own: &[String], wanted: &[Box<str>]) -> bool {
    own.iter().any(|one| wanted.iter().any(|other| **other == **one))
}

fn text(members: &Map<String, Value>, name: &'static str) -> Result<Option<String>, TokenError> {
    match members.get(name) {
        None => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.clone())),
        Some(_) => Err(TokenError::Claim(name)),
    }
}

/// One string or a list of strings.
fn texts(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::String(text) => Some(vec![text.clone()]),
        Value::Array(values) => {
            values.iter().map(|value| value.as_str().map(str::to_owned)).collect()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => None,
    }
}

/// Words separated by spaces (RFC 8693 section 4.2), or a list.
fn scopes(members: &Map<String, Value>) -> Result<Vec<String>, TokenError> {
    let mut scopes = Vec::new();
    for name in ["scope", "scp"] {
        let Some(value) = members.get(name) else { continue };
        let texts = texts(value).ok_or(TokenError::Claim(name))?;
        let words = texts.iter().flat_map(|text| text.split(' ')).filter(|word| !word.is_empty());
        scopes.extend(words.map(str::to_owned));
    }
    Ok(scopes)
}

/// Seconds since 1970. Fractions are dropped.
fn seconds(members: &Map<String, Value>, name: &'static str) -> Result<Option<u64>, TokenError> {
    // Up to this number, a double represents every integer exactly.
    const SECONDS_MAX: f64 = 9_007_199_254_740_992.0;
    let Some(value) = members.get(name) else { return Ok(None) };
    let seconds = value.as_u64().or_else(|| {
        let seconds = value.as_f64().filter(|seconds| (0.0..=SECONDS_MAX).contains(seconds));
        seconds.map(|seconds| seconds as u64)
    });
    seconds.map(Some).ok_or(TokenError::Claim(name))
}
