//! Issuers of JSON Web Tokens, and rules for their tokens: as written and as validated.

use std::fmt;
use std::path::{Path, PathBuf};

use hyper::Uri;
use posthorn_auth::jwt::{KeySet, Rules};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::http_uri;
use crate::error::Fault;
use crate::schema::Secret;
use crate::source::text_of;

/// Rules for accepting a JSON Web Token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtSettings {
    pub keys: KeySource,
    pub rules: Rules,
}

/// The location of an issuer's public keys (a JWK Set, RFC 7517).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeySource {
    Uri(Uri),
    /// The issuer's document at this URL has the URL of the keys (OpenID Connect Discovery 1.0).
    Discovery {
        uri: Uri,
        issuer: Box<str>,
    },
    File(PathBuf),
}

/// An issuer of JSON Web Tokens, and rules for its tokens.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RawJwt {
    /// The exact value of the claim `iss`.
    issuer: String,
    /// Accepted audiences. A token must have one of them in its claim `aud`, or in `client_id` if it has no
    /// `aud`.
    audience: Vec<String>,
    /// URL of the issuer's public keys. The node fetches them when it needs them first, when they expire,
    /// and when a token names an unknown key. Without it and `jwks_file`, the node asks the issuer for the URL, at
    /// `/.well-known/openid-configuration`.
    #[schemars(extend("x-secret" = Secret::Address))]
    jwks_uri: Option<String>,
    /// A file with the issuer's public keys, relative to the configuration. It is reloaded when it changes.
    jwks_file: Option<PathBuf>,
    /// Allowed difference between the issuer's clock and the node's, in seconds: at most 600.
    #[schemars(extend("default" = LEEWAY_DEFAULT_S))]
    leeway_s: Option<u64>,
}

const LEEWAY_DEFAULT_S: u64 = 30;
const LEEWAY_MAX_S: u64 = 600;

impl RawJwt {
    /// A token must have one of these `scopes`.
    pub(super) fn validate(
        &self,
        place: &str,
        folder: &Path,
        scopes: Vec<Box<str>>,
    ) -> Result<JwtSettings, Fault> {
        let RawJwt { issuer, audience, jwks_uri, jwks_file, leeway_s } = self;
        if issuer.is_empty() {
            return Err(Fault::new(format!("{place}.issuer"), "must not be empty"));
        }
        if audience.is_empty() || audience.iter().any(String::is_empty) {
            let rule = "must have at least one entry, and no empty ones";
            return Err(Fault::new(format!("{place}.audience"), rule));
        }
        if leeway_s.is_some_and(|leeway_s| leeway_s > LEEWAY_MAX_S) {
            let rule = format!("must be at most {LEEWAY_MAX_S}");
            return Err(Fault::new(format!("{place}.leeway_s"), rule));
        }
        let keys = match (jwks_uri, jwks_file) {
            (Some(uri), None) => {
                let key = format!("{place}.jwks_uri");
                let parsed = http_uri(uri).map_err(|rule| Fault::new(key, rule))?;
                KeySource::Uri(parsed)
            }
            (None, Some(file)) => {
                let path = folder.join(file);
                check_keys(&path).map_err(|rule| Fault::new(format!("{place}.jwks_file"), rule))?;
                KeySource::File(path)
            }
            (None, None) => {
                let uri =
                    format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
                let rule =
                    "must be an http or https URL, unless there is a jwks_uri or a jwks_file";
                let uri =
                    http_uri(&uri).map_err(|_| Fault::new(format!("{place}.issuer"), rule))?;
                KeySource::Discovery { uri, issuer: issuer.as_str().into() }
            }
            (Some(_), Some(_)) => {
                let rule = "this issuer needs either a jwks_uri or a jwks_file, not both";
                return Err(Fault::new(format!("{place}.issuer"), rule));
            }
        };
        let rules = Rules {
            issuer: issuer.as_str().into(),
            audiences: audience.iter().map(|text| text.as_str().into()).collect(),
            scopes,
            leeway_s: leeway_s.unwrap_or(LEEWAY_DEFAULT_S),
        };
        Ok(JwtSettings { keys, rules })
    }
}

fn check_keys(file: &Path) -> Result<(), String> {
    let name = file.display();
    let text = text_of(file).map_err(|error| format!("{name}: {error}"))?;
    let keys = KeySet::parse(text.as_bytes()).map_err(|error| format!("{name}: {error}"))?;
    match keys.counts() {
        (0, _) => Err(format!("{name}: contains no usable key")),
        (_, _) => Ok(()),
    }
}

/// For logs. It omits the query, which may contain secrets.
impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeySource::Uri(uri) | KeySource::Discovery { uri, .. } => {
                f.write_str(uri.to_string().split('?').next().unwrap_or_default())
            }
            KeySource::File(file) => file.display().fmt(f),
        }
    }
}
