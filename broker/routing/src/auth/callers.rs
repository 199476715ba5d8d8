//! Authenticates callers of the API, and decides what they may do.
//!
//! Invariants:
//!
//! * Nothing is looked up for callers that are unknown, or that lack the permission for every
//!   stage.
//! * Callers with permission for some stages learn nothing about the others: see [`Scope`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, header};
use futures_util::FutureExt as _;
use parking_lot::{Mutex, RwLock};
use posthorn_auth::jwt;
use posthorn_auth::principal::{Principal, Principals, Verb, bearer_token};
use posthorn_auth::scope::Scope;
use posthorn_auth::throttle::{Throttle, Throttled, TokenBucket};
use posthorn_base::clock;
use posthorn_config::jwt::JwtSettings;
use posthorn_config::node::ApiSettings;
use posthorn_config::principals::{JwtRule, PrincipalSettings};
use posthorn_integration::key_sets::{IssuerKeys, KeySets, NotVerified};
use tokio::sync::Semaphore;
use tracing::warn;

/// Maximum number of calls that wait for the keys of one issuer, because anyone can name an issuer.
/// Further calls get an error that asks them to retry.
const WAITING_MAX: usize = 1024;

/// The callers that the current configuration allows.
pub struct Callers {
    known: RwLock<Arc<Known>>,
    key_sets: KeySets,
}

/// Known principals, and their rate limits.
pub struct Known {
    principals: Principals,
    budgets: BTreeMap<Arc<str>, Arc<Budget>>,
    issuers: Vec<Issuer>,
    /// Anyone may call without a credential. A reload can turn this off, but never on.
    is_anonymous: bool,
    /// Whether other machines can reach the API.
    is_exposed: bool,
}

/// An issuer of JSON Web Tokens, and the principals that its tokens identify.
struct Issuer {
    jwt: JwtSettings,
    keys: Arc<IssuerKeys>,
    /// Permits for calls that wait until the keys are fetched.
    waiting: Semaphore,
    /// Required claims, and the principal of tokens that have all of them. The first match counts.
    grants: Vec<(BTreeMap<String, String>, Arc<Principal>)>,
}

/// The names in the client certificate of a connection.
#[derive(Clone)]
pub struct Certified(pub Arc<[String]>);

/// The caller of one request or stream.
#[derive(Clone)]
pub struct Caller {
    /// None if the API allows anonymous calls.
    principal: Option<Arc<Principal>>,
    budget: Option<Arc<Budget>>,
    /// Whether the caller may be on another machine.
    may_be_remote: bool,
}

/// The rate limit of a principal, shared by all its connections and streams.
struct Budget {
    throttle: Throttle,
    bucket: Mutex<TokenBucket>,
}

/// The caller could not be authenticated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unauthenticated {
    #[error("this call needs a bearer token or a client certificate")]
    Missing,
    /// The caller does not learn the reason.
    #[error("the bearer token is invalid")]
    UnknownToken(TokenFault),
    /// The token may be valid: the issuer's keys are currently unavailable.
    #[error("the bearer token cannot be verified: the issuer's keys are unavailable")]
    NoKeys,
}

/// Why a bearer token identifies no principal.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenFault {
    #[error("no principal has this token")]
    Unknown,
    #[error("no principal accepts tokens of its issuer")]
    Issuer,
    #[error("no principal accepts its claims")]
    Claims,
    #[error(transparent)]
    NotVerified(#[from] NotVerified),
}

/// The caller is authenticated, but lacks the permission.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the caller lacks the permission `{0}`")]
pub struct Denied(pub Verb);

impl Callers {
    pub fn new(settings: &PrincipalSettings, api: &ApiSettings, key_sets: KeySets) -> Callers {
        let nobody = Known {
            principals: Principals::default(),
            budgets: BTreeMap::new(),
            issuers: Vec::new(),
            is_anonymous: api.allow_anonymous,
            is_exposed: !api.listen.ip().is_loopback(),
        };
        let known = Arc::new(nobody.renewed(settings, api, &key_sets));
        known.warn_if_unusual();
        Callers { known: RwLock::new(known), key_sets }
    }

    /// Replaces the known principals, from the next call on. Open streams continue.
    pub fn replace(&self, settings: &PrincipalSettings, api: &ApiSettings) {
        let mut known = self.known.write();
        *known = Arc::new(known.renewed(settings, api, &self.key_sets));
        known.warn_if_unusual();
    }

    pub fn known(&self) -> Arc<Known> {
        self.known.read().clone()
    }
}

impl Known {
    /// Principals whose throttle is unchanged keep their token bucket.
    fn renewed(
        &self,
        settings: &PrincipalSettings,
        api: &ApiSettings,
        key_sets: &KeySets,
    ) -> Known {
        let PrincipalSettings { known: principals, throttles, jwt_rules, .. } = settings;
        let now = Instant::now();
        let budget = |(name, throttle): (&Arc<str>, &Throttle)| {
            let kept = self.budgets.get(name).filter(|budget| budget.throttle == *throttle);
            let fresh = || {
                let bucket = Mutex::new(TokenBucket::new(now));
                Arc::new(Budget { throttle: *throttle, bucket })
            };
            (name.clone(), kept.cloned().unwrap_or_else(fresh))
        };
        Known {
            principals: principals.clone(),
            budgets: throttles.iter().map(budget).collect(),
            issuers: issuers_of(principals, jwt_rules, key_sets),
            is_anonymous: self.is_anonymous && api.allow_anonymous,
            is_exposed: self.is_exposed,
        }
    }

    fn warn_if_unusual(&self) {
        if self.is_anonymous && self.is_exposed {
            warn!("the API is open to everyone who can reach it: api.allow_anonymous is set");
        } else if !self.is_anonymous && self.principals.is_empty() {
            warn!("no one can call the API: the configuration has no principals");
        }
    }

    pub fn principals(&self) -> &Principals {
        &self.principals
    }

    /// The anonymous caller, if the API needs no credential.
    pub fn anyone(&self) -> Option<Caller> {
        let may_be_remote = self.is_exposed;
        self.is_anonymous.then_some(Caller { principal: None, budget: None, may_be_remote })
    }

    /// Authenticates a caller by bearer token or client certificate, unless the API allows
    /// anonymous calls.
    pub async fn identify(
        &self,
        headers: &HeaderMap,
        certified: Option<&Certified>,
    ) -> Result<Caller, Unauthenticated> {
        match self.anyone() {
            Some(anyone) => Ok(anyone),
            None => self.by_credential(headers, certified).await,
        }
    }

    /// Like [`Known::identify`], but always requires a credential.
    pub async fn by_credential(
        &self,
        headers: &HeaderMap,
        certified: Option<&Certified>,
    ) -> Result<Caller, Unauthenticated> {
        match (token_of(headers), certified) {
            (Some(token), _) => self.by_token(token).await,
            (None, Some(Certified(names))) if !headers.contains_key(header::AUTHORIZATION) => {
                let mut names = names.iter();
                let found = names.find_map(|name| self.principals.with_certificate_name(name));
                found.map(|one| self.caller(one)).ok_or(Unauthenticated::Missing)
            }
            (None, _) => Err(Unauthenticated::Missing),
        }
    }

    async fn by_token(&self, token: &str) -> Result<Caller, Unauthenticated> {
        if let Some(principal) = self.principals.with_token(token) {
            return Ok(self.caller(principal));
        }
        let Some(named) = jwt::unverified_issuer(token) else {
            return Err(Unauthenticated::UnknownToken(TokenFault::Unknown));
        };
        let mut fault = TokenFault::Issuer;
        let is_named = |issuer: &&Issuer| *issuer.jwt.rules.issuer == *named;
        for issuer in self.issuers.iter().filter(is_named) {
            match issuer.identify(token).await {
                Ok(principal) => return Ok(self.caller(principal)),
                // The token is not known to be invalid while a possible issuer's keys are
                // unavailable.
                Err(_) if fault.lacks_keys() => (),
                Err(other) => fault = other,
            }
        }
        Err(match fault.lacks_keys() {
            true => Unauthenticated::NoKeys,
            false => Unauthenticated::UnknownToken(fault),
        })
    }

    /// The caller for an authenticated principal.
    pub fn caller(&self, principal: &Arc<Principal>) -> Caller {
        let budget = self.budgets.get(&principal.name).cloned();
        Caller { principal: Some(principal.clone()), budget, may_be_remote: self.is_exposed }
    }
}

impl Issuer {
    async fn identify(&self, token: &str) -> Result<&Arc<Principal>, TokenFault> {
        let now_s = clock::epoch_ms() / 1000;
        let mut accepted = std::pin::pin!(self.keys.accept(token, &self.jwt.rules, now_s));
        let accepted = match (&mut accepted).now_or_never() {
            Some(accepted) => accepted,
            None => {
                let no_keys = |_| {
                    NotVerified::NoKeys(
                        Box::new(self.jwt.keys.clone()),
                        "too many calls wait for them".into(),
                    )
                };
                let _waiting = self.waiting.try_acquire().map_err(no_keys)?;
                accepted.await
            }
        };
        let claims = accepted?;
        let says_all = |(wanted, _): &&(BTreeMap<String, String>, _)| {
            wanted.iter().all(|(name, text)| claims.says(name, text))
        };
        let granted = self.grants.iter().find(says_all);
        granted.map(|(_, principal)| principal).ok_or(TokenFault::Claims)
    }
}

impl TokenFault {
    /// Whether the token may be valid, but the issuer's keys are unavailable.
    fn lacks_keys(&self) -> bool {
        matches!(self, TokenFault::NotVerified(NotVerified::NoKeys(..)))
    }
}

impl Unauthenticated {
    /// Why a credential was rejected, for logs. None if there was no credential.
    pub fn reason(&self) -> Option<String> {
        match self {
            Unauthenticated::Missing => None,
            Unauthenticated::UnknownToken(fault) => Some(fault.to_string()),
            Unauthenticated::NoKeys => Some(self.to_string()),
        }
    }
}

fn issuers_of(known: &Principals, rules: &[JwtRule], key_sets: &KeySets) -> Vec<Issuer> {
    let mut issuers: Vec<Issuer> = Vec::new();
    for JwtRule { principal, jwt, claims } in rules {
        let Some(principal) = known.iter().find(|one| one.name == *principal) else { continue };
        let grant = (claims.clone(), principal.clone());
        match issuers.iter_mut().find(|issuer| issuer.jwt == *jwt) {
            Some(issuer) => issuer.grants.push(grant),
            None => {
                let keys = key_sets.of(&jwt.keys);
                let waiting = Semaphore::new(WAITING_MAX);
                issuers.push(Issuer { jwt: jwt.clone(), keys, waiting, grants: vec![grant] });
            }
        }
    }
    issuers
}

impl Caller {
    /// The connections for which the caller has this permission. An error if it has it for no
    /// stage.
    pub fn scope(&self, verb: Verb) -> Result<Scope, Denied> {
        match &self.principal {
            None => Ok(Scope::everyone()),
            Some(principal) if principal.may_everywhere(verb) => Ok(Scope::everyone()),
            Some(principal) if principal.may_somewhere(verb) => {
                Ok(Scope::permitted(principal.clone(), verb))
            }
            Some(_) => Err(Denied(verb)),
        }
    }

    /// Whether the caller has a permission for the connections of a stage.
    pub fn may(&self, verb: Verb, api: &str, stage: &str) -> bool {
        self.principal.as_ref().is_none_or(|principal| principal.may(verb, api, stage))
    }

    /// If the API allows anonymous calls, they may administer only if no other machine can reach
    /// it.
    pub fn may_administer(&self) -> bool {
        let principal = self.principal.as_ref();
        principal.map_or(!self.may_be_remote, |principal| principal.may_administer())
    }

    pub fn may_read_metrics(&self) -> bool {
        let principal = self.principal.as_ref();
        principal.map_or(!self.may_be_remote, |principal| principal.may_read_metrics())
    }

    pub fn name(&self) -> &str {
        self.principal.as_ref().map_or("anyone", |principal| &principal.name)
    }

    /// Takes a token for one call from the principal's bucket.
    pub fn take(&self) -> Result<(), Throttled> {
        let Some(budget) = &self.budget else { return Ok(()) };
        budget.bucket.lock().take(Instant::now(), budget.throttle)
    }
}

pub fn token_of(headers: &HeaderMap) -> Option<&str> {
    bearer_token(headers.get(header::AUTHORIZATION)?.to_str().ok()?)
}

/// Seconds until a retry, rounded up, at least 1.
pub fn seconds_of(retry_after: Option<Duration>) -> u64 {
    retry_after.map_or(1, |after| after.as_millis().div_ceil(1000).max(1) as u64)
}
