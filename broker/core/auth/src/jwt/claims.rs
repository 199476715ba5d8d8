//! The claims of a JSON Web Token: their validation, and the user, groups, tags and context that
//! they give a client.
//!
//! A *path* names a claim, which may be nested in objects. The *context* is the list of names and
//! values that backends get with each event. For a client with a token, it consists of the claims.
//! Most claims only pass through, but nodes *interpret* some, such as those for groups, tags and
//! roles.
//!
//! A token can name groups in two claims: in Posthorn's own claim [`GROUPS`], and in one that the
//! operator has configured in the [`GroupRules`].

use std::collections::BTreeMap;

use posthorn_types::connection_info::{Authorized, GROUPS, ROLES, TAGS};
use posthorn_types::json::{JsonType, Value};
use posthorn_types::message::names::is_group;

use crate::jwt::members::{self, RawClaims, seconds, string, strings, text, values};
use crate::jwt::membership::{GroupRules, Membership};
use crate::jwt::{Algorithm, Mismatch, TokenError};

/// An `exp` from this value on is in milliseconds: it is in 2001 then, but in 33658 as seconds.
const MILLISECONDS_MIN: u64 = 1_000_000_000_000;

/// The claims of a token with a valid signature.
#[derive(Debug, Clone, PartialEq)]
pub struct Claims {
    algorithm: Algorithm,
    issuer: Option<String>,
    /// The user. It is never blank, because all tokens with a blank subject would share one user.
    subject: Option<String>,
    /// `aud`, or `client_id` if there is none.
    audiences: Vec<String>,
    /// `scope` or `scp`.
    scopes: Vec<String>,
    expires_at_s: Option<u64>,
    not_before_s: Option<u64>,
    issued_at_s: Option<u64>,
    /// All claims, as JSON.
    members: RawClaims,
}

/// The requirements for a token.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClaimRules {
    /// The value that `iss` must have. Empty if none is configured.
    pub issuer: Box<str>,
    /// The token must be for one of these audiences.
    pub audiences: Vec<Box<str>>,
    /// The token must have one of these scopes. If there are none, any token is accepted.
    pub scopes: Vec<Box<str>>,
    /// Maximum difference between the clocks of issuer and verifier.
    pub leeway_s: u64,
    /// Whether `iss` may have any value, because the keys belong to only one issuer.
    pub accepts_any_issuer: bool,
    /// Whether a token may lack `iss`. A token that has the claim must still match.
    pub is_issuer_optional: bool,
    /// Whether a token may lack `aud`. A token that has the claim must still match.
    pub is_audience_optional: bool,
    /// The path of the claim that names the user instead of `sub`.
    pub user_claim: Option<String>,
    /// Paths of claims that must have these values.
    pub required_claims: BTreeMap<String, String>,
    /// The token must be signed with one of these. If the list is empty, every algorithm that fits
    /// the key is accepted.
    pub algorithms: Vec<Algorithm>,
}

/// Why the claims of a token are rejected. `Scope` causes a 403, and all others a 401.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClaimsError {
    #[error("the token's algorithm is not in `algorithms`")]
    Algorithm,
    #[error("the token is from another issuer: {0}")]
    Issuer(Mismatch),
    #[error("the token is for another audience: {0}")]
    Audience(Mismatch),
    #[error("the token has no claim `{0}`: if its issuer sets none, name it in `optional_claims`")]
    Missing(&'static str),
    #[error("the token has no user in the claim that `user_claim` names")]
    NoUser,
    #[error("the token does not match `required_claims` in its claim `{0}`")]
    Required(String),
    #[error("the token has no expiry time")]
    NoExpiry,
    #[error("the token's `exp` is in milliseconds or too large: write it in seconds since 1970")]
    ExpiryInMilliseconds,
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
    /// Reads the registered claims. Fails if one has the wrong type.
    pub(super) fn parse(members: RawClaims, algorithm: Algorithm) -> Result<Claims, TokenError> {
        let audiences = match members.get_as("aud", strings)? {
            Some(audiences) => audiences,
            None => members.get_as("client_id", members::name)?.into_iter().collect(),
        };
        // Scopes are words separated by spaces (RFC 8693 section 4.2), or a list.
        let scopes = [members.get_as("scope", scope_texts)?, members.get_as("scp", scope_texts)?];
        let scopes = scopes.iter().flatten().flatten().flat_map(|text| text.split(' '));
        Ok(Claims {
            algorithm,
            issuer: members.get_as("iss", string)?,
            subject: members.get_as("sub", members::name)?.filter(|user| !is_blank(user)),
            audiences,
            scopes: scopes.filter(|word| !word.is_empty()).map(str::to_owned).collect(),
            expires_at_s: members.get_as("exp", seconds)?,
            not_before_s: members.get_as("nbf", seconds)?,
            issued_at_s: members.get_as("iat", seconds)?,
            members,
        })
    }

    /// Checks the claims. If the rules have a `user_claim`, its value replaces the subject.
    pub fn accept(mut self, rules: &ClaimRules, now_s: u64) -> Result<Claims, ClaimsError> {
        self.check(rules, now_s)?;
        self.subject = self.claimed_user(rules)?.or(self.subject);
        Ok(self)
    }

    /// Returns the user from the claim that `user_claim` names instead of `sub`, or `None` if the
    /// rules name no such claim. Fails if that claim has no user.
    pub fn claimed_user(&self, rules: &ClaimRules) -> Result<Option<String>, ClaimsError> {
        let Some(path) = &rules.user_claim else { return Ok(None) };
        let user =
            self.members.find_non_null(path).and_then(members::name).filter(|user| !is_blank(user));
        user.map(Some).ok_or(ClaimsError::NoUser)
    }

    pub fn issuer(&self) -> Option<&str> {
        self.issuer.as_deref()
    }

    /// Checks the claims against the rules. `now_s` is in seconds since 1970.
    pub fn check(&self, rules: &ClaimRules, now_s: u64) -> Result<(), ClaimsError> {
        let ClaimRules {
            issuer, audiences: accepted_audiences, scopes, leeway_s, algorithms, ..
        } = rules;
        if !algorithms.is_empty() && !algorithms.contains(&self.algorithm) {
            return Err(ClaimsError::Algorithm);
        }
        match self.issuer.as_deref() {
            Some(_) if rules.accepts_any_issuer => (),
            None if !rules.is_issuer_optional => return Err(ClaimsError::Missing("iss")),
            Some(actual) if *actual != **issuer => {
                return Err(ClaimsError::Issuer(Mismatch::new(&[actual], &[issuer])));
            }
            _ => (),
        }

        // A token without `aud` has its `client_id` in `self.audiences`. That counts as an audience
        // only if the rules name audiences.
        let has_audience = (!self.audiences.is_empty() && !accepted_audiences.is_empty())
            || self.members.get("aud").is_some();
        if !has_audience && !rules.is_audience_optional {
            return Err(ClaimsError::Missing("aud"));
        }
        if has_audience && !intersects(&self.audiences, accepted_audiences) {
            return Err(ClaimsError::Audience(Mismatch::new(&self.audiences, accepted_audiences)));
        }

        for (path, wanted) in &rules.required_claims {
            if !self.has_value(path, wanted) {
                return Err(ClaimsError::Required(path.clone()));
            }
        }
        self.check_times(*leeway_s, now_s)?;
        if self.satisfies_scopes(scopes) { Ok(()) } else { Err(ClaimsError::Scope) }
    }

    /// Whether the token has one of these scopes. An empty list requires none.
    pub fn satisfies_scopes(&self, scopes: &[Box<str>]) -> bool {
        scopes.is_empty() || intersects(&self.scopes, scopes)
    }

    /// Checks `exp`, `nbf` and `iat`. A token without `exp` is rejected.
    ///
    /// `now_s` is in seconds since 1970. `leeway_s` is the maximum difference between the clocks of
    /// issuer and verifier.
    pub fn check_times(&self, leeway_s: u64, now_s: u64) -> Result<(), ClaimsError> {
        let latest_issuer_now_s = now_s.saturating_add(leeway_s);
        let expires_at_s = self.expires_at_s.ok_or(ClaimsError::NoExpiry)?;
        if expires_at_s >= MILLISECONDS_MIN {
            return Err(ClaimsError::ExpiryInMilliseconds);
        }
        if now_s >= expires_at_s.saturating_add(leeway_s) {
            return Err(ClaimsError::Expired);
        }
        if self.not_before_s.is_some_and(|not_before_s| latest_issuer_now_s < not_before_s) {
            return Err(ClaimsError::NotYetValid);
        }
        if self.issued_at_s.is_some_and(|issued_at_s| latest_issuer_now_s < issued_at_s) {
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

    /// Returns the values of a claim that is one name or a list of names. The result is empty if
    /// the claim is missing or null.
    pub fn texts(&self, name: &'static str) -> Result<Vec<String>, TokenError> {
        let value = self.members.get(name).filter(|value| value.kind() != JsonType::Null);
        value
            .into_iter()
            .flat_map(values)
            .map(|element| members::name(element).ok_or(TokenError::Claim(name)))
            .collect()
    }

    /// Whether the claim at `path` is the text `wanted`, or a list that contains it. Texts such as
    /// `true` and `7` also match these JSON values.
    pub fn has_value(&self, path: &str, wanted: &str) -> bool {
        let is_wanted = |value: Value<'_>| match value.as_name() {
            Some(text) => text == wanted,
            None => value.raw() == wanted,
        };
        self.members
            .find(path)
            .is_some_and(|claim| is_wanted(claim) || claim.elements().any(is_wanted))
    }

    /// Returns the claim `iat`.
    pub fn issued_at_s(&self) -> Option<u64> {
        self.issued_at_s
    }

    /// Returns the claim `exp`, after which the connection is no longer authorized.
    pub fn expires_at_s(&self) -> Option<u64> {
        self.expires_at_s
    }

    /// Returns the names in the claim at `path`, which may be a single value, a list, or an object
    /// whose keys are the names.
    ///
    /// An entry is `None` for a value that is not a name, or whose meaning is unclear.
    pub fn names_at(&self, path: &str, rules: &GroupRules) -> Vec<Option<String>> {
        let Some(value) = self.members.find_non_null(path) else { return Vec::new() };
        if value.kind() != JsonType::Object {
            return values(value).map(members::name).collect();
        }

        let mut names = Vec::new();
        for (key, member) in value.members() {
            match rules.membership(member) {
                Membership::Unclear => names.push(None),
                Membership::Granted => {
                    let name = key.decode().into_owned();
                    // Decoding has replaced an invalid character, so this is not the name that the
                    // issuer meant.
                    let is_valid = !name.contains(char::REPLACEMENT_CHARACTER);
                    names.push(is_valid.then_some(name));
                }
                Membership::Denied => (),
            }
        }
        names
    }

    /// Returns the valid groups in the configured claim, and those in `GROUPS` if that is a list
    /// or an object.
    ///
    /// A single name in `GROUPS` is left out here, because it reaches the connection through the
    /// context. The context omits a list or an object in that claim.
    pub fn groups(&self, rules: &GroupRules) -> Vec<String> {
        let has_listed_groups =
            self.members.get(GROUPS).is_some_and(|value| members::name(value).is_none());
        let paths = rules.claim.as_deref().into_iter().chain(has_listed_groups.then_some(GROUPS));
        paths
            .flat_map(|path| self.names_at(path, rules))
            .flatten()
            .filter(|name| is_group(name))
            .collect()
    }

    /// Returns the claim [`TAGS`] in the form that `Tags::parse` takes. Returns `None` if it is
    /// missing, or cannot be written in that form.
    pub fn tags(&self) -> Option<String> {
        let value = self.members.get(TAGS)?;
        let pairs: Vec<_> = match value.kind() {
            JsonType::Array => strings(value)?,
            JsonType::Object => value
                .members()
                .filter(|(_, tag)| tag.kind() != JsonType::Null)
                .map(|(name, tag)| Some(format!("{}={}", name.decode(), members::name(tag)?)))
                .collect::<Option<_>>()?,
            _ => return string(value),
        };
        // Commas separate the pairs, so a pair cannot contain one.
        if pairs.iter().any(|pair| pair.contains(',')) {
            return None;
        }
        Some(pairs.join(","))
    }

    /// Returns a warning for operators, if a claim that nodes interpret has a part that cannot be
    /// used.
    pub fn unusable_claim_warning(&self, rules: &GroupRules) -> Option<String> {
        let path = self.first_unusable_claim(rules)?;
        Some(format!(
            "the client was accepted, but the claim `{path}` has a value that cannot be used"
        ))
    }

    /// Returns the path of the first claim that nodes interpret, but that has a value which they
    /// cannot use.
    fn first_unusable_claim<'p>(&self, rules: &'p GroupRules) -> Option<&'p str> {
        let groups_claim = rules.claim.as_deref();
        for path in groups_claim.into_iter().chain([GROUPS]) {
            // Only in `GROUPS` may one text have several names, separated by commas.
            let allows_commas = Some(path) != groups_claim;
            let are_usable = self.names_at(path, rules).iter().all(|name| match name {
                Some(name) => {
                    name.is_empty() || is_group(name) || (allows_commas && name.contains(','))
                }
                None => false,
            });
            if !are_usable {
                return Some(path);
            }
        }

        if self.members.find_non_null(ROLES).is_some_and(|roles| strings(roles).is_none()) {
            return Some(ROLES);
        }
        let has_blank_user = self.subject.is_none() && self.members.get("sub").is_some();
        if has_blank_user { Some("sub") } else { None }
    }

    /// Returns the name and the text of each claim. A list gives one pair for each of its values.
    pub fn pairs(&self) -> Vec<(String, String)> {
        let mut pairs = Vec::new();
        for (name, value) in self.members.iter() {
            for element in values(value) {
                // Only strings can be roles.
                let text = if name == ROLES { string(element) } else { text(element) };
                if let Some(text) = text {
                    pairs.push((name.to_owned(), text));
                }
            }
        }
        pairs
    }

    /// Returns the same information as an authorizer gives: the subject as the user, and the claims
    /// as the context. Lists and objects become JSON text, unless the node itself interprets the
    /// claim.
    pub fn authorized(&self) -> Authorized {
        self.authorized_with(|_| true)
    }

    /// Like [`Claims::authorized`], but the context has only the claims whose name `is_kept`
    /// accepts.
    pub fn authorized_with(&self, is_kept: impl Fn(&str) -> bool) -> Authorized {
        let (context, types): (_, String) = self
            .members
            .iter()
            .filter(|(name, _)| is_kept(name))
            .filter_map(|(name, value)| {
                let (text, claim_type) = self.context_value(name, value)?;
                Some(((name.into(), text.into()), claim_type))
            })
            .unzip();
        let principal_id = self.subject.as_deref().unwrap_or_default().into();
        Authorized { principal_id, context, claim_types: Some(types.into()) }
    }

    /// Returns the text of a claim for the context, and its type: `s` for a string, or `j` for
    /// JSON. Returns `None` if the claim is left out.
    fn context_value(&self, name: &str, value: Value<'_>) -> Option<(String, char)> {
        let is_interpreted = name.starts_with("posthorn") || name == "webpubsub.group";
        let is_tag_list =
            name == TAGS && !matches!(value.kind(), JsonType::Number | JsonType::Boolean);
        let text = match (name, value.kind()) {
            // JSON text is no valid list of tags, so the client is rejected if a tag would be lost.
            _ if is_tag_list => self.tags().or_else(|| text(value)),
            (GROUPS, _) => members::name(value),
            // The node reads these claims back from the context, and must not take JSON text for a
            // name.
            (_, JsonType::Array | JsonType::Object) if is_interpreted => None,
            _ => text(value),
        }?;
        let claim_type = if is_tag_list || value.kind() == JsonType::String { 's' } else { 'j' };
        Some((text, claim_type))
    }
}

fn is_blank(user: &str) -> bool {
    user.trim().is_empty()
}

/// Reads the claim `scope` or `scp`. Some issuers write `null` for a token without scopes.
fn scope_texts(value: Value<'_>) -> Option<Vec<String>> {
    if value.kind() == JsonType::Null { Some(Vec::new()) } else { strings(value) }
}

/// Whether the two lists have an entry in common.
fn intersects(actual: &[String], wanted: &[Box<str>]) -> bool {
    actual.iter().any(|entry| wanted.iter().any(|other| **other == **entry))
}
