//! Fetches and caches the public keys of token issuers.
//!
//! The keys come from a URL, from OpenID discovery, from a file, or from the API server of
//! Kubernetes. All users of the same source share one cache. [`KeyCache`] decides when to fetch,
//! and this module performs the fetches.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt as _;
use http_body_util::Full;
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::{HeaderMap, Request, Uri};
use parking_lot::Mutex;
use posthorn_auth::jwt::key_cache::{KeyAdvice, KeyCache};
use posthorn_auth::jwt::{
    self, ClaimRules, Claims, ClaimsError, KEY_SET_BYTES_MAX, KeySet, Mismatch, TokenError,
};
use posthorn_base::text_file;
use posthorn_config::access::jwt::{ApiServer, JwtSettings, KeyFormat, KeySource};
use posthorn_tls::{BackendTls, PEM_BYTES_MAX, read_roots};
use serde::Deserialize;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::call::call_context::Attempts;
use crate::http::http_client::{HttpClient, USER_AGENT};
use crate::network::egress::EgressPolicy;
use crate::network::forward_proxy::ForwardProxy;

/// Maximum time that a request waits for keys.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Lifetime of cached keys if the issuer specifies none.
const AGE_DEFAULT: Duration = Duration::from_secs(10 * 60);
/// Bounds of the lifetime that an issuer specifies.
const AGE_MIN: Duration = Duration::from_secs(60);
const AGE_MAX: Duration = Duration::from_secs(60 * 60);
/// Files are read again at this interval, so that a replaced file is noticed.
const FILE_AGE: Duration = Duration::from_secs(10);

/// The key caches of all issuers.
#[derive(Clone)]
pub struct KeySets {
    client: HttpClient,
    egress: EgressPolicy,
    /// The caches. The references are weak, so that the cache of an unused source is dropped.
    known: Arc<Mutex<Vec<Weak<IssuerKeys>>>>,
}

/// The cached keys of one issuer.
pub struct IssuerKeys {
    source: KeySource,
    client: HttpClient,
    /// For a source that needs a client with other authorities.
    egress: EgressPolicy,
    cache: Mutex<KeyCache>,
    /// The number of completed fetches. Requests watch it to wait for a fetch.
    completed_fetches: watch::Sender<u64>,
    /// Why the last fetch failed. Empty if it succeeded.
    last_error: Mutex<String>,
    /// The last valid keys of a key file, which are used if a fetch fails. While this is `Some`,
    /// each successful fetch updates it.
    fallback_keys: Mutex<Option<KeySet>>,
}

/// A token with a valid signature. Its claims have not been checked yet.
#[derive(Debug)]
pub struct SignedToken {
    pub claims: Claims,
    /// The keys that have verified the token. The pointer is only compared, to tell whether the
    /// cache still has the same keys.
    keys: Weak<KeySet>,
}

/// The reason why a token is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotVerified {
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    Claims(#[from] ClaimsError),
    /// The token could not be verified, because the issuer's keys are unavailable.
    #[error("the keys of {0} are unavailable: {1}")]
    NoKeys(Box<KeySource>, String),
}

impl KeySets {
    pub fn new(client: HttpClient, egress: EgressPolicy) -> KeySets {
        KeySets { client, egress, known: Arc::default() }
    }

    /// Returns the cache for these settings. Keys that the settings have read from a file become
    /// its fallback.
    pub fn for_settings(&self, settings: &JwtSettings) -> Arc<IssuerKeys> {
        self.of(&settings.keys).keeping(settings.kept_keys.as_deref().cloned())
    }

    /// Returns the cache for a source, and creates it if there is none.
    pub fn of(&self, source: &KeySource) -> Arc<IssuerKeys> {
        let mut known = self.known.lock();
        let mut live = known.iter().filter_map(Weak::upgrade);
        if let Some(keys) = live.find(|keys| keys.source == *source) {
            return keys;
        }

        known.retain(|keys| keys.strong_count() > 0);
        let keys = Arc::new(IssuerKeys {
            source: source.clone(),
            client: self.client.clone(),
            egress: self.egress.clone(),
            cache: Mutex::new(KeyCache::new(Instant::now())),
            completed_fetches: watch::Sender::new(0),
            last_error: Mutex::default(),
            fallback_keys: Mutex::default(),
        });
        known.push(Arc::downgrade(&keys));
        keys
    }
}

impl IssuerKeys {
    /// Sets the keys to use while the key file is invalid, and returns `self`. If they differ from
    /// the previous ones, the next request reads the file again.
    pub fn keeping(self: Arc<IssuerKeys>, keys: Option<KeySet>) -> Arc<IssuerKeys> {
        let mut kept = self.fallback_keys.lock();
        if *kept != keys {
            *kept = keys;
            self.cache.lock().on_changed(Instant::now());
        }
        drop(kept);
        self
    }

    /// Returns the token's claims, if this issuer signed it and it complies with the rules.
    pub async fn accept(
        self: &Arc<IssuerKeys>,
        token: &str,
        rules: &ClaimRules,
        now_s: u64,
    ) -> Result<Claims, NotVerified> {
        // A stage can have several issuers. A token of another issuer must neither wait for these
        // keys, nor trigger a fetch of them.
        if let Some(issuer) = jwt::unverified_issuer(token)
            && *issuer != *rules.issuer
        {
            return Err(ClaimsError::Issuer(Mismatch::new(&[issuer], &[&rules.issuer])).into());
        }
        Ok(self.verify(token).await?.claims.accept(rules, now_s)?)
    }

    /// Whether the keys that have verified a token are still the current ones. Never waits: it
    /// returns false if the keys must be fetched first.
    pub fn confirms(self: &Arc<IssuerKeys>, signed: &SignedToken) -> bool {
        let current = self.obtain_keys(KeyCache::request_keys).now_or_never().flatten();
        current.is_some_and(|keys| Arc::as_ptr(&keys) == signed.keys.as_ptr())
    }

    /// Verifies the token's signature. If the issuer may have a newer key for it, the keys are
    /// fetched again.
    pub async fn verify(self: &Arc<IssuerKeys>, token: &str) -> Result<SignedToken, NotVerified> {
        let Some(keys) = self.obtain_keys(|cache, now| cache.request_keys(now)).await else {
            return Err(NotVerified::NoKeys(
                Box::new(self.source.clone()),
                self.last_error.lock().clone(),
            ));
        };
        match jwt::verify(token, &keys) {
            Err(error)
                if error == TokenError::UnknownKey
                    || (error == TokenError::Signature && self.may_lack_key(token)) =>
            {
                let newer =
                    self.obtain_keys(|cache, now| cache.request_newer_keys(now, &keys)).await;
                let newer = newer.ok_or(error)?;
                Ok(SignedToken {
                    claims: jwt::verify(token, &newer)?,
                    keys: Arc::downgrade(&newer),
                })
            }
            verified => Ok(SignedToken { claims: verified?, keys: Arc::downgrade(&keys) }),
        }
    }

    /// Whether a wrong signature may mean that the issuer has a new key. That is possible if the
    /// token does not name its key. Files are exempt, because they are read often anyway.
    fn may_lack_key(&self, token: &str) -> bool {
        !matches!(self.source, KeySource::File(..)) && !jwt::names_key(token)
    }

    /// Consults the cache with `query`, and follows its advice, which may be to fetch keys or to
    /// wait for a fetch. Returns `None` if no keys are available.
    async fn obtain_keys(
        self: &Arc<IssuerKeys>,
        query: impl FnOnce(&mut KeyCache, Instant) -> KeyAdvice,
    ) -> Option<Arc<KeySet>> {
        // Subscribe before reading the cache. Otherwise, a fetch that ends in between would be
        // missed.
        let mut fetched = self.completed_fetches.subscribe();
        let advice = query(&mut self.cache.lock(), Instant::now());
        match advice {
            KeyAdvice::Use(keys) => return Some(keys),
            KeyAdvice::UseAndFetch(keys) => {
                tokio::spawn(self.clone().fetch());
                return Some(keys);
            }
            KeyAdvice::None => return None,
            // Fetch in a separate task, so that it continues if the client disconnects.
            KeyAdvice::Fetch => {
                tokio::spawn(self.clone().fetch());
            }
            KeyAdvice::Wait => (),
        }

        // This cannot wait forever: every fetch ends, and `self` owns the sender.
        let _ = fetched.changed().await;
        self.cache.lock().latest(Instant::now())
    }

    /// Fetches the keys, stores the outcome in the cache, and wakes the requests that wait for it.
    async fn fetch(self: Arc<IssuerKeys>) {
        loop {
            let loaded = self.load().await;
            // `keeping` needs this lock, so it cannot report a change until the outcome is stored.
            let mut fallback = self.fallback_keys.lock();
            let is_outdated = self.cache.lock().take_outdated();
            if !is_outdated {
                self.store(loaded, fallback.as_mut());
                self.completed_fetches.send_modify(|count| *count += 1);
                return;
            }
        }
    }

    /// Reads and parses the keys. Also returns how long they may be cached.
    async fn load(&self) -> Result<(KeySet, Duration), String> {
        let load = async {
            match &self.source {
                KeySource::Uri(uri) => self.get(uri).await,
                KeySource::Discovery { uri, issuer } => {
                    self.get(&self.discover(uri, issuer).await?).await
                }
                KeySource::File(file, _) => read_key_file(file).await,
                KeySource::Kubernetes(server) => self.get_from_api_server(server).await,
            }
        };
        let loaded = tokio::time::timeout(FETCH_TIMEOUT, load).await;
        let (bytes, age_max) = loaded.map_err(|_| "timed out".to_owned())??;

        let format = match self.source {
            KeySource::File(_, format) => format,
            KeySource::Uri(_) | KeySource::Discovery { .. } | KeySource::Kubernetes(_) => {
                KeyFormat::Jwks
            }
        };
        Ok((format.parse(&bytes).map_err(|error| error.to_string())?, age_max))
    }

    /// Stores the outcome of a fetch. `fallback` has the last valid keys, if they are from a file.
    fn store(&self, loaded: Result<(KeySet, Duration), String>, fallback: Option<&mut KeySet>) {
        let outcome = match (loaded, fallback) {
            (Ok((keys, age_max)), Some(fallback)) => {
                fallback.clone_from(&keys);
                Ok((keys, age_max))
            }
            // If a key file cannot be read or parsed, go on with its last valid keys.
            (Err(_), Some(fallback)) => Ok((fallback.clone(), FILE_AGE)),
            (loaded, None) => loaded,
        };

        match outcome {
            Ok((keys, age_max)) => {
                // A success clears the last error.
                let last_error = std::mem::take(&mut *self.last_error.lock());
                let has_recovered = !last_error.is_empty();
                let previous = self.cache.lock().latest(Instant::now());
                if has_recovered || previous.as_deref() != Some(&keys) {
                    let (usable, skipped) = keys.counts();
                    info!(source = %self.source, usable, skipped, "fetched the keys of an issuer");
                }
                self.cache.lock().on_fetched(Instant::now(), keys, age_max);
            }
            Err(error) => {
                warn!(source = %self.source, %error, "cannot fetch the keys of an issuer");
                *self.last_error.lock() = error;
                self.cache.lock().on_failed(Instant::now());
            }
        }
    }

    /// Reads an issuer's OpenID configuration at `uri`, and returns the URL of its keys. The
    /// document must name the `expected` issuer.
    async fn discover(&self, uri: &Uri, expected: &str) -> Result<Uri, String> {
        #[derive(Deserialize)]
        struct Document {
            issuer: String,
            jwks_uri: String,
        }
        let document = serde_json::from_slice(&self.get(uri).await?.0);
        let Document { issuer, jwks_uri } = document.map_err(|error| error.to_string())?;
        // Microsoft's document for all tenants has this placeholder in place of a tenant's ID.
        if issuer.contains("{tenantid}") {
            return Err("this URL is for all tenants, but a token names its own: configure each tenant's issuer".to_owned());
        }
        if issuer != expected {
            return Err(format!("the issuer calls itself {issuer:?}: configure exactly that"));
        }

        match jwks_uri.parse::<Uri>() {
            // Require `https`, or else the same scheme as the configured URL.
            Ok(keys_uri) if [Some("https"), uri.scheme_str()].contains(&keys_uri.scheme_str()) => {
                Ok(keys_uri)
            }
            _ => Err(format!("its jwks_uri {jwks_uri:?} is not an https URL")),
        }
    }

    /// Downloads the keys of Kubernetes. Its files are read each time, because it replaces them.
    async fn get_from_api_server(&self, server: &ApiServer) -> Result<(Bytes, Duration), String> {
        let files = server.clone();
        let read = tokio::task::spawn_blocking(move || read_credentials(&files));
        let (tls, authorization) = read.await.map_err(|error| error.to_string())??;

        // The API server is inside the cluster, where a proxy for the internet cannot reach it.
        let client = HttpClient::new(&self.egress.clone().with(&tls, ForwardProxy::default()));
        download(&client, Request::get(&server.jwks_uri).header(AUTHORIZATION, authorization)).await
    }

    async fn get(&self, uri: &Uri) -> Result<(Bytes, Duration), String> {
        download(&self.client, Request::get(uri)).await
    }
}

/// Downloads a document. Returns its body, and how long it may be cached.
async fn download(
    client: &HttpClient,
    request: hyper::http::request::Builder,
) -> Result<(Bytes, Duration), String> {
    let request = request
        .header("accept", "application/jwk-set+json, application/json")
        .header("user-agent", USER_AGENT)
        .body(Full::default())
        .map_err(|error| error.to_string())?;
    let response = client.exchange(request, None, KEY_SET_BYTES_MAX, &Attempts::default()).await;
    let response = response.map_err(|error| error.to_string())?;
    match response.status {
        200 => Ok((response.body, cache_lifetime(&response.headers))),
        status @ 300..400 => Err(format!(
            "the issuer answered with status {status}: configure the URL that it redirects to"
        )),
        status => Err(format!("the issuer answered with status {status}")),
    }
}

/// Reads the authorities of the API server, and the node's token as an `Authorization` header.
fn read_credentials(server: &ApiServer) -> Result<(Arc<BackendTls>, HeaderValue), String> {
    let file = server.token_file.display();
    let token = text_file::read(&server.token_file, PEM_BYTES_MAX);
    let token = token.map_err(|error| format!("{file}: {error}"))?;
    let mut authorization = HeaderValue::try_from(format!("Bearer {}", token.trim()))
        .map_err(|_| format!("{file}: the token must be one line of ASCII"))?;
    authorization.set_sensitive(true);

    let roots = read_roots(&server.ca_file).map_err(|error| error.to_string())?;
    Ok((BackendTls::trusting(roots), authorization))
}

/// Reads a file of keys. Returns its content, and how long it may be cached.
async fn read_key_file(file: &Path) -> Result<(Bytes, Duration), String> {
    let file = file.to_owned();
    let read =
        tokio::task::spawn_blocking(move || text_file::read(&file, KEY_SET_BYTES_MAX as u64));
    let text = read.await.map_err(|error| error.to_string())?;
    Ok((text.map_err(|error| error.to_string())?.into(), FILE_AGE))
}

/// Returns the `max-age` of the `Cache-Control` header (RFC 9111 section 5.2.2.1), or else
/// `AGE_DEFAULT`. The result is clamped between `AGE_MIN` and `AGE_MAX`.
fn cache_lifetime(headers: &HeaderMap) -> Duration {
    let directives = headers.get_all("cache-control").iter();
    let directives = directives.filter_map(|value| value.to_str().ok());
    let mut directives = directives.flat_map(|value| value.split(',')).map(str::trim);
    let seconds = directives.find_map(|directive| {
        let (name, value) = directive.split_once('=')?;
        if !name.eq_ignore_ascii_case("max-age") {
            return None;
        }
        value.trim_matches('"').parse().ok()
    });
    seconds.map_or(AGE_DEFAULT, Duration::from_secs).clamp(AGE_MIN, AGE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_cached_as_long_as_the_issuer_says_within_limits() {
        let age = |value: &'static str| {
            let value = HeaderValue::from_static(value);
            cache_lifetime(&HeaderMap::from_iter([(hyper::header::CACHE_CONTROL, value)])).as_secs()
        };
        assert_eq!(age("public, max-age=300"), 300);
        assert_eq!(age("Max-Age=\"120\""), 120);
        assert_eq!(age("max-age=0, no-store"), 60);
        assert_eq!(age("max-age=999999999"), 3600);
        assert_eq!(age("max-age=soon"), 600);
        assert_eq!(cache_lifetime(&HeaderMap::new()), AGE_DEFAULT);
    }

    #[tokio::test]
    async fn a_token_is_rejected_while_the_issuers_keys_are_unavailable() {
        let egress = EgressPolicy::default();
        let sets = KeySets::new(HttpClient::new(&egress), egress);
        let folder = tempfile::TempDir::new().expect("a temporary folder");
        let source = KeySource::File(folder.path().join("keys.json"), KeyFormat::Jwks);
        let keys = sets.of(&source);
        assert!(Arc::ptr_eq(&keys, &sets.of(&source)));
        let verified = keys.verify("a.b.c").await;
        assert!(matches!(verified, Err(NotVerified::NoKeys(..))), "{verified:?}");
        std::fs::write(folder.path().join("keys.json"), r#"{"keys":[]}"#).expect("a file");
        let verified = keys.verify("a.b.c").await;
        assert!(matches!(verified, Err(NotVerified::Token(TokenError::Malformed))));
    }
}
