//! The claims of a token, and their validation.

use std::collections::BTreeMap;

use posthorn_types::connection_info::{Authorized, GROUPS, ROLES, TAGS};
use posthorn_types::json::{Kind, Value};
use posthorn_types::message::names::is_group;
use posthorn_types::message::tags::Tags;

use crate::jwt::members::{self, RawClaims, seconds, string, strings, text, values};
use crate::jwt::membership::Membership;
use crate::jwt::{Algorithm, TokenError};

/// The claims of a token with a valid signature.
#[derive(Debug, Clone, PartialEq)]
pub struct Claims {
    algorithm: Algorithm,
    issuer: Option<String>,
    /// Never blank: all such tokens would share one user.
    subject: Option<String>,
    /// `aud`, or `client_id` if there is none.
    audiences: Vec<String>,
    /// `scope` or `scp`.
    scopes: Vec<String>,
    expires_at_s: Option<u64>,
    not_before_s: Option<u64>,
    issued_at_s: Option<u64>,
    members: RawClaims,
    /// Whether the keys of an object name groups.
    has_groups_in_objects: bool,
    /// Whether a key also does so if its value looks like a denial.
    has_groups_despite_denials: bool,
}

/// The requirements for a token.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rules {
    /// Empty for none.
    pub issuer: Box<str>,
    /// The token must be for one of these audiences.
    pub audiences: Vec<Box<str>>,
    /// The token must have one of these scopes. If there are none, any token is accepted.
    pub scopes: Vec<Box<str>>,
    /// Maximum difference between the clocks of issuer and verifier.
    pub leeway_s: u64,
    /// Whether a token may lack `iss`, or `aud`. One that has the claim must match.
    pub is_issuer_optional: bool,
    pub is_audience_optional: bool,
    /// The path of the claim that names the user instead of `sub`.
    pub user_claim: Option<String>,
    /// Paths of claims that must have these values.
    pub required_claims: BTreeMap<String, String>,
    /// The token must be signed with one of these. If there are none, each that fits the key is accepted.
    pub algorithms: Vec<Algorithm>,
}

/// See [`Claims::newer_groups`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewerGroups<'p> {
    pub claim: &'p str,
    pub form: &'static str,
}

/// `Scope` causes a 403, all others a 401.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ClaimsError {
    #[error("the token's algorithm is not in `algorithms`")]
    Algorithm,
    #[error("the token is from another issuer")]
    Issuer,
    #[error("the token is for another audience")]
    Audience,
    #[error("the token has no claim `{0}`: if its issuer sets none, name it in `optional_claims`")]
    Missing(&'static str),
    #[error("the token has no user in the claim that `user_claim` names")]
    NoUser,
    #[error("the token does not match `required_claims`")]
    Required,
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
    pub(super) fn parse(members: RawClaims, algorithm: Algorithm) -> Result<Claims, TokenError> {
        let audiences = match members.typed("aud", strings)? {
            Some(audiences) => audiences,
            None => members.typed("client_id", members::name)?.into_iter().collect(),
        };
        // Words separated by spaces (RFC 8693 section 4.2), or a list.
        let scopes = [members.typed("scope", scope_texts)?, members.typed("scp", scope_texts)?];
        let scopes = scopes.iter().flatten().flatten().flat_map(|text| text.split(' '));
        Ok(Claims {
            algorithm,
            issuer: members.typed("iss", string)?,
            subject: members.typed("sub", members::name)?.filter(|user| !is_blank(user)),
            audiences,
            scopes: scopes.filter(|word| !word.is_empty()).map(str::to_owned).collect(),
            expires_at_s: members.typed("exp", seconds)?,
            not_before_s: members.typed("nbf", seconds)?,
            issued_at_s: members.typed("iat", seconds)?,
            members,
            has_groups_in_objects: true,
            has_groups_despite_denials: false,
        })
    }

    /// Checks the claims, and takes the user from where the rules say.
    pub fn accept(mut self, rules: &Rules, now_s: u64) -> Result<Claims, ClaimsError> {
        self.check(rules, now_s)?;
        self.subject = self.claimed_user(rules)?.or(self.subject);
        Ok(self)
    }

    /// The user in the claim that the rules name instead of `sub`, if they name one.
    pub fn claimed_user(&self, rules: &Rules) -> Result<Option<String>, ClaimsError> {
        let Some(path) = &rules.user_claim else { return Ok(None) };
        let user = self.members.at(path).and_then(members::name).filter(|user| !is_blank(user));
        user.map(Some).ok_or(ClaimsError::NoUser)
    }

    pub fn issuer(&self) -> Option<&str> {
        self.issuer.as_deref()
    }

    /// The same claims, but an object names no groups.
    pub fn without_groups_in_objects(self) -> Claims {
        Claims { has_groups_in_objects: false, ..self }
    }

    /// The same claims, but each key of an object names a group unless its value is false, 0 or empty.
    pub fn with_groups_despite_denials(self) -> Claims {
        Claims { has_groups_despite_denials: true, ..self }
    }

    /// `now_s` is in seconds since 1970.
    pub fn check(&self, rules: &Rules, now_s: u64) -> Result<(), ClaimsError> {
        let Rules { issuer, audiences, scopes, leeway_s, algorithms, .. } = rules;
        if !algorithms.is_empty() && !algorithms.contains(&self.algorithm) {
            return Err(ClaimsError::Algorithm);
        }
        match self.issuer.as_deref() {
            None if !rules.is_issuer_optional => return Err(ClaimsError::Missing("iss")),
            Some(own) if *own != **issuer => return Err(ClaimsError::Issuer),
            _ => (),
        }
        // `client_id` stands in for `aud` only if an audience is wanted.
        let has_audience = !self.audiences.is_empty() && !audiences.is_empty()
            || self.members.get("aud").is_some();
        if !has_audience && !rules.is_audience_optional {
            return Err(ClaimsError::Missing("aud"));
        }
        if has_audience && !share_one(&self.audiences, audiences) {
            return Err(ClaimsError::Audience);
        }
        if !rules.required_claims.iter().all(|(path, wanted)| self.says(path, wanted)) {
            return Err(ClaimsError::Required);
        }
        self.check_times(*leeway_s, now_s)?;
        if self.satisfies_scopes(scopes) { Ok(()) } else { Err(ClaimsError::Scope) }
    }

    /// Whether the token has one of these scopes. An empty list requires none.
    pub fn satisfies_scopes(&self, scopes: &[Box<str>]) -> bool {
        scopes.is_empty() || share_one(&self.scopes, scopes)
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

    /// A claim that is one name or a list of names. Empty if it is missing.
    pub fn texts(&self, name: &'static str) -> Result<Vec<String>, TokenError> {
        let value = self.members.get(name).filter(|value| value.kind() != Kind::Null);
        value
            .into_iter()
            .flat_map(values)
            .map(|one| members::name(one).ok_or(TokenError::Claim(name)))
            .collect()
    }

    /// Whether the claim with this path is this text, or a list that contains it. `true` and `7` also match these JSON values.
    pub fn says(&self, path: &str, wanted: &str) -> bool {
        let is_wanted =
            |value: Value<'_>| value.as_name().map_or(value.raw() == wanted, |text| text == wanted);
        self.members
            .find(path)
            .is_some_and(|claim| is_wanted(claim) || claim.elements().any(is_wanted))
    }

    /// `iat`.
    pub fn issued_at_s(&self) -> Option<u64> {
        self.issued_at_s
    }

    /// `exp`, after which the connection is no longer authorized.
    pub fn expires_at_s(&self) -> Option<u64> {
        self.expires_at_s
    }

    /// The names in the claim with this path. `None` stands for a value that is no name, or whose meaning is unclear.
    pub fn names_at(&self, path: &str) -> Vec<Option<String>> {
        let Some(value) = self.members.at(path) else { return Vec::new() };
        if value.kind() != Kind::Object {
            return values(value).map(members::name).collect();
        }
        if !self.has_groups_in_objects {
            return Vec::new();
        }
        let name = |key: String| (!key.contains(char::REPLACEMENT_CHARACTER)).then_some(key);
        let names = value.members().filter_map(|(key, own)| match Membership::of(own) {
            Membership::Unclear if !self.has_groups_despite_denials => Some(None),
            Membership::Granted | Membership::Unclear => Some(name(key.decode().into_owned())),
            Membership::Denied | Membership::Absent => None,
        });
        names.collect()
    }

    /// A claim that names groups in a way that release 0.4 has ignored, and that way.
    pub fn newer_groups<'p>(&self, groups_claim: Option<&'p str>) -> Option<NewerGroups<'p>> {
        groups_claim.into_iter().chain([GROUPS]).find_map(|claim| {
            let value = self.members.at(claim)?;
            let is_own = Some(claim) != groups_claim;
            let form = match value.kind() {
                Kind::Object => "the keys of an object",
                Kind::Array if is_own => "a list",
                _ if !is_own && values(value).any(|one| one.kind() == Kind::Number) => "numbers",
                _ => return None,
            };
            self.names_at(claim).iter().any(Option::is_some).then_some(NewerGroups { claim, form })
        })
    }

    /// The groups of `groups_claim`, and those of [`GROUPS`] that the context cannot carry.
    pub fn groups(&self, groups_claim: Option<&str>) -> Vec<String> {
        let listed = self.members.get(GROUPS).filter(|value| members::name(*value).is_none());
        let paths = groups_claim.into_iter().chain(listed.map(|_| GROUPS));
        paths.flat_map(|path| self.names_at(path)).flatten().filter(|name| is_group(name)).collect()
    }

    /// [`TAGS`] in the form of [`Tags::parse`]. `None` if it has no such form.
    pub fn tags(&self) -> Option<String> {
        let value = self.members.get(TAGS)?;
        let pairs: Option<Vec<_>> = match value.kind() {
            Kind::Array => strings(value),
            Kind::Object => value
                .members()
                .map(|(name, own)| Some(format!("{}={}", name.decode(), members::name(own)?)))
                .collect(),
            _ => return string(value),
        };
        pairs
            .filter(|pairs| !pairs.iter().any(|pair| pair.contains(',')))
            .map(|pairs| pairs.join(","))
    }

    /// Describes a claim that nodes interpret, and of which some part has no effect.
    pub fn fault(&self, groups_claim: Option<&str>) -> Option<String> {
        let is_usable = |path: &str, name: &str| {
            name.is_empty() || is_group(name) || Some(path) != groups_claim && name.contains(',')
        };
        let is_unusable = |path: &&str| {
            !self
                .names_at(path)
                .iter()
                .all(|name| name.as_ref().is_some_and(|name| is_usable(path, name)))
        };
        let has_bad_tags = self.members.at(TAGS).is_some()
            && self.tags().is_none_or(|tags| Tags::parse(&tags).is_err());
        let has_bad_roles = self.members.at(ROLES).is_some_and(|roles| strings(roles).is_none());
        let path = groups_claim.into_iter().chain([GROUPS]).find(is_unusable);
        let path = path.or(has_bad_tags.then_some(TAGS)).or(has_bad_roles.then_some(ROLES));
        let has_blank_user = self.subject.is_none() && self.members.get("sub").is_some();
        let path = path.or(has_blank_user.then_some("sub"))?;
        Some(format!(
            "the client was accepted, but the claim `{path}` has a value that cannot be used"
        ))
    }

    /// The name and the text of each claim. A list gives one pair for each of its values.
    pub fn pairs(&self) -> Vec<(String, String)> {
        let all =
            self.members.iter().flat_map(|(name, value)| values(value).map(move |one| (name, one)));
        let read = |name, one| if name == ROLES { string(one) } else { text(one) };
        all.filter_map(|(name, one)| Some((name.to_owned(), read(name, one)?))).collect()
    }

    /// The same information as from an authorizer: the subject, and the claims. Lists and objects are JSON text, unless the
    /// node itself interprets the claim.
    pub fn authorized(&self) -> Authorized {
        self.authorized_with(|_| true)
    }

    /// The same with only some claims.
    pub fn authorized_with(&self, is_kept: impl Fn(&str) -> bool) -> Authorized {
        let entry = |(name, value): (&str, Value<'_>)| {
            let is_own = name.starts_with("posthorn") || name == "webpubsub.group";
            let has_tags = name == TAGS && !matches!(value.kind(), Kind::Number | Kind::Boolean);
            let text = match (name, value.kind()) {
                _ if has_tags => self.tags(),
                (GROUPS, _) => members::name(value),
                (_, Kind::Array | Kind::Object) if is_own => None,
                _ => text(value),
            };
            Some((
                (name.into(), text?.into()),
                if has_tags || value.kind() == Kind::String { 's' } else { 'j' },
            ))
        };
        let (context, types): (_, String) =
            self.members.iter().filter(|(name, _)| is_kept(name)).filter_map(entry).unzip();
        let principal_id = self.subject.as_deref().unwrap_or_default().into();
        Authorized { principal_id, context, claim_types: Some(types.into()) }
    }
}

fn is_blank(user: &str) -> bool {
    user.trim().is_empty()
}

/// Reads the claim `scope` or `scp`. Some issuers write `null` for a token without scopes.
fn scope_texts(value: Value<'_>) -> Option<Vec<String>> {
    if value.kind() == Kind::Null { Some(Vec::new()) } else { strings(value) }
}

fn share_one(own: &[String], wanted: &[Box<str>]) -> bool {
    own.iter().any(|one| wanted.iter().any(|other| **other == **one))
}
