//! Settings for JSON Web Tokens: the issuer's keys, and the rules that a token must meet.
//!
//! `RawJwt` is the section as written, and [`JwtSettings`] is its validated form. A `place` is the
//! key path of the section, for error messages.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use hyper::Uri;
use posthorn_auth::jwt::{Algorithm, AlgorithmFamily, ClaimRules, KeySet, KeySetError};
use schemars::JsonSchema;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::api::http_uri;
use crate::api::stage_variables::{substitute, substitute_or_keep};
use crate::deployed::rights::DefinitionRights;
use crate::output::schema::Secret;
use crate::parsing::blanks::Blank;
use crate::parsing::error::Fault;
use crate::parsing::findings::ScopedFindings;
use crate::parsing::source::{is_deleted, text_of};

/// Rules for accepting a JSON Web Token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtSettings {
    pub keys: KeySource,
    pub rules: ClaimRules,
    /// The keys that the key file had when the settings were validated. They are the fallback while
    /// the file is invalid, until the node reads newer valid keys from it. A deleted file has no
    /// keys.
    pub kept_keys: Option<Box<KeySet>>,
}

/// The location of an issuer's keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeySource {
    /// The URL of a JSON Web Key Set.
    Uri(Uri),
    /// The issuer's document at this URL has the URL of the keys (OpenID Connect Discovery 1.0).
    Discovery { uri: Uri, issuer: Box<str> },
    /// A local file.
    File(PathBuf, KeyFormat),
    /// The keys with which Kubernetes signs the tokens of service accounts.
    Kubernetes(Box<ApiServer>),
}

/// How a node reads the public keys from the API server of Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiServer {
    pub jwks_uri: Uri,
    /// The only authorities that are trusted for this server.
    pub ca_file: PathBuf,
    /// The node's bearer token, which Kubernetes replaces before it expires.
    pub token_file: PathBuf,
}

/// The format of a key file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyFormat {
    /// A JSON Web Key Set.
    Jwks,
    /// Public keys or certificates in PEM.
    Pem,
    /// A shared secret for HMAC.
    Secret,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum OptionalClaim {
    Iss,
    Aud,
}

/// An issuer of JSON Web Tokens, and rules for its tokens.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawJwt {
    /// The exact value of the claim `iss`. Required, unless `iss` is in `optional_claims`.
    #[serde(default)]
    #[schemars(extend("x-blank" = Blank::Allowed))]
    issuer: String,
    /// Accepted audiences. A token must have one of them in its claim `aud`, or in `client_id` if
    /// it has no `aud`. Required, unless `aud` is in `optional_claims`.
    #[serde(default)]
    audience: Vec<String>,
    /// For clients' tokens: which of the claims `iss` and `aud` a token may omit. A token that has
    /// such a claim must still match.
    #[serde(default)]
    optional_claims: Vec<OptionalClaim>,
    /// The claim that names the user, such as `user_id` or `data.id`. Tokens without it are
    /// rejected. Default: `sub`, if the token has it.
    #[schemars(extend("x-blank" = Blank::Unsafe("tokens without a user would be accepted")))]
    user_claim: Option<String>,
    /// Claims that must be these strings, or lists that contain them, such as `token_type: access`
    /// or `realm.roles: user`. `"true"` also matches the boolean.
    #[serde(default)]
    required_claims: BTreeMap<String, String>,
    /// URL of the issuer's public keys (JWKS). The node fetches them on first use, when they
    /// expire, and when a token names an unknown key. If neither this URL nor a key file is set,
    /// the node discovers the URL from the issuer's `/.well-known/openid-configuration`.
    #[schemars(extend("x-secret" = Secret::Address))]
    jwks_uri: Option<String>,
    /// A file with the issuer's public keys, relative to the file that has this setting. It is
    /// reloaded when it changes.
    jwks_file: Option<PathBuf>,
    /// Like `jwks_file`, for public keys or certificates in PEM.
    public_key_file: Option<PathBuf>,
    /// Like `jwks_file`, for the secret of HS256, HS384 and HS512: a string of at least 32 bytes.
    /// White space around it is ignored.
    secret_file: Option<PathBuf>,
    /// The algorithms that a token may be signed with, such as `[RS256]`. Default: all algorithms
    /// that fit the key.
    #[schemars(extend("x-blank" = Blank::Unsafe("every algorithm would be accepted")))]
    algorithms: Option<Vec<String>>,
    /// Allowed clock skew between the issuer and the node, in seconds: at most 600.
    #[schemars(extend("default" = LEEWAY_DEFAULT_S))]
    leeway_s: Option<u64>,
}

pub(crate) const LEEWAY_DEFAULT_S: u64 = 30;
const LEEWAY_MAX_S: u64 = 600;

impl RawJwt {
    /// Returns the section with the stage variables filled in. Validate the result, so that a
    /// variable cannot name a file or a host that the definition may not use.
    pub(crate) fn for_stage(
        &self,
        place: &str,
        variables: &BTreeMap<String, String>,
    ) -> Result<RawJwt, Fault> {
        let fill = |text: &String| substitute_or_keep(text, variables);
        let fill_path =
            |path: &PathBuf| PathBuf::from(substitute_or_keep(&path.to_string_lossy(), variables));

        let mut required_claims = BTreeMap::new();
        for (claim, value) in &self.required_claims {
            let claim = fill(claim);
            if required_claims.insert(claim.clone(), fill(value)).is_some() {
                let message = format!("names `{claim}` twice after stage variables are replaced");
                return Err(Fault::new(format!("{place}.required_claims"), message));
            }
        }

        Ok(RawJwt {
            issuer: fill(&self.issuer),
            audience: self.audience.iter().map(fill).collect(),
            optional_claims: self.optional_claims.clone(),
            user_claim: self.user_claim.as_ref().map(fill),
            required_claims,
            jwks_uri: self.jwks_uri.as_ref().map(fill),
            jwks_file: self.jwks_file.as_ref().map(fill_path),
            public_key_file: self.public_key_file.as_ref().map(fill_path),
            secret_file: self.secret_file.as_ref().map(fill_path),
            algorithms: self.algorithms.as_ref().map(|names| names.iter().map(fill).collect()),
            leeway_s: self.leeway_s,
        })
    }

    /// Returns an error for a variable in the location of the keys that is not in `variables`.
    pub(crate) fn unknown_variable(
        &self,
        place: &str,
        variables: &BTreeMap<String, String>,
    ) -> Option<Fault> {
        let locations = [
            ("issuer", Some(self.issuer.as_str())),
            ("jwks_uri", self.jwks_uri.as_deref()),
            ("jwks_file", self.jwks_file.as_deref().and_then(Path::to_str)),
            ("public_key_file", self.public_key_file.as_deref().and_then(Path::to_str)),
            ("secret_file", self.secret_file.as_deref().and_then(Path::to_str)),
        ];
        locations.into_iter().find_map(|(setting, text)| {
            let error = substitute(text?, variables).err()?;
            Some(Fault::new(format!("{place}.{setting}"), error.to_string()))
        })
    }

    /// Validates the section, and reads its key file if it has one. A token must have one of
    /// `scopes`, unless that list is empty. `rights` says which files and URLs the definition may
    /// use.
    pub(crate) fn validate(
        &self,
        place: &str,
        rights: DefinitionRights<'_>,
        scopes: Vec<Box<str>>,
        findings: &ScopedFindings<'_>,
    ) -> Result<JwtSettings, Fault> {
        let RawJwt { issuer, audience, leeway_s, .. } = self;
        let is_issuer_optional = self.optional_claims.contains(&OptionalClaim::Iss);
        let is_audience_optional = self.optional_claims.contains(&OptionalClaim::Aud);
        if issuer.is_empty() && !is_issuer_optional {
            return Err(Fault::new(
                format!("{place}.issuer"),
                "must not be empty, unless optional_claims has iss",
            ));
        }
        let lacks_audience = audience.is_empty() && !is_audience_optional;
        if lacks_audience || audience.iter().any(String::is_empty) {
            let message =
                "must have at least one entry, and no empty ones, unless optional_claims has aud";
            return Err(Fault::new(format!("{place}.audience"), message));
        }
        if leeway_s.is_some_and(|leeway_s| leeway_s > LEEWAY_MAX_S) {
            let message = format!("must be at most {LEEWAY_MAX_S}");
            return Err(Fault::new(format!("{place}.leeway_s"), message));
        }

        let rules = ClaimRules {
            issuer: issuer.as_str().into(),
            audiences: audience.iter().map(|text| text.as_str().into()).collect(),
            scopes,
            leeway_s: leeway_s.unwrap_or(LEEWAY_DEFAULT_S),
            accepts_any_issuer: false,
            is_issuer_optional,
            is_audience_optional,
            user_claim: self.user_claim.clone(),
            required_claims: self.required_claims.clone(),
            algorithms: self.algorithms(place)?,
        };
        let keys = self.keys(place, rights, &rules.algorithms, findings)?;
        let kept_keys = match &keys {
            KeySource::File(file, _) if is_deleted(file) => Some(Box::default()),
            KeySource::File(file, format) => read_keys(file, *format).ok().map(Box::new),
            KeySource::Uri(_) | KeySource::Discovery { .. } | KeySource::Kubernetes(_) => None,
        };
        Ok(JwtSettings { keys, rules, kept_keys })
    }

    /// Parses the accepted algorithms. An empty result means that all are accepted.
    fn algorithms(&self, place: &str) -> Result<Vec<Algorithm>, Fault> {
        let setting = format!("{place}.algorithms");
        match self.algorithms.as_deref() {
            None => Ok(Vec::new()),
            Some([]) => Err(Fault::new(setting, "must have at least one entry")),
            Some(names) => {
                let message = "unknown algorithm: use RS256, RS384, RS512, PS256, PS384, PS512, \
                               ES256, ES384, EdDSA, HS256, HS384 or HS512";
                let unknown = |index| Fault::new(format!("{setting}[{index}]"), message);
                let names = names.iter().enumerate();
                names.map(|(index, name)| name.parse().map_err(|_| unknown(index))).collect()
            }
        }
    }

    /// Determines where the issuer's keys come from. Warns of weak keys in a file, and if no key
    /// fits any of `algorithms`.
    fn keys(
        &self,
        place: &str,
        rights: DefinitionRights<'_>,
        algorithms: &[Algorithm],
        findings: &ScopedFindings<'_>,
    ) -> Result<KeySource, Fault> {
        let RawJwt { issuer, jwks_uri, .. } = self;

        // The parsed keys, if they come from a file. Keys from a URL are not known yet.
        let mut file_keys = None;
        let files = [
            ("jwks_file", &self.jwks_file, KeyFormat::Jwks),
            ("public_key_file", &self.public_key_file, KeyFormat::Pem),
            ("secret_file", &self.secret_file, KeyFormat::Secret),
        ];
        let set_files: Vec<_> = files.into_iter().filter(|(_, file, _)| file.is_some()).collect();
        let source = match (jwks_uri, &set_files[..]) {
            (Some(uri), []) => {
                let setting = format!("{place}.jwks_uri");
                let parsed = http_uri(uri).map_err(|message| Fault::new(&setting, message))?;
                rights.check_backend(&setting, &parsed)?;
                KeySource::Uri(parsed)
            }
            (None, [(setting, Some(file), format)]) => {
                let path = rights.secret_path(&format!("{place}.{setting}"), file)?;
                let fault = |message| Fault::new(format!("{place}.{setting}"), message);
                let keys = read_keys(&path, *format).map_err(fault)?;
                if let Some(weakness) = keys.weakness(algorithms) {
                    findings.warn(fault(weakness));
                }
                file_keys = Some(keys);
                KeySource::File(path, *format)
            }
            (None, []) => {
                // With neither a URL nor a key file, the node discovers the URL from the issuer.
                // Only a definition from a file may do that, not a deployed one.
                let remedy =
                    "cannot use OpenID Connect discovery: set jwks_uri, or a file with keys";
                rights.require_file(&format!("{place}.jwks_uri"), remedy)?;
                let uri =
                    format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
                let message =
                    "must be an http or https URL, unless there is a jwks_uri or a file with keys";
                let uri =
                    http_uri(&uri).map_err(|_| Fault::new(format!("{place}.issuer"), message))?;
                KeySource::Discovery { uri, issuer: issuer.as_str().into() }
            }
            _ => {
                let message = "this issuer needs only one of jwks_uri, jwks_file, public_key_file and secret_file";
                return Err(Fault::new(format!("{place}.issuer"), message));
            }
        };

        // Keys from a URL cannot be for HMAC, because an issuer publishes no secrets.
        let has_key = |algorithm: &Algorithm| match &file_keys {
            Some(keys) => keys.has_key_for(*algorithm),
            None => algorithm.family() != AlgorithmFamily::Hmac,
        };
        if !algorithms.is_empty() && !algorithms.iter().any(has_key) {
            let message =
                "rejects every token: no key of this issuer is for one of these algorithms";
            findings.warn(Fault::new(format!("{place}.algorithms"), message));
        }
        Ok(source)
    }
}

impl KeyFormat {
    pub fn parse(self, bytes: &[u8]) -> Result<KeySet, KeySetError> {
        match self {
            KeyFormat::Jwks => KeySet::parse(bytes),
            KeyFormat::Pem => KeySet::of_pem(bytes),
            KeyFormat::Secret => KeySet::of_secret(bytes),
        }
    }
}

/// Reads a key file, which must have a usable key. An error begins with the file's name.
fn read_keys(file: &Path, format: KeyFormat) -> Result<KeySet, String> {
    let name = file.display();
    let text = text_of(file).map_err(|error| format!("{name}: {error}"))?;
    if format == KeyFormat::Jwks
        && let Err(error) = serde_json::from_str::<IgnoredAny>(&text)
    {
        return Err(format!("{name}: not a JSON Web Key Set: {error}"));
    }

    let keys = format.parse(text.as_bytes()).map_err(|error| format!("{name}: {error}"))?;
    let (usable_count, _) = keys.counts();
    if usable_count == 0 {
        return Err(format!("{name}: contains no usable key"));
    }
    Ok(keys)
}

/// Formats the location for logs. Omits the query of a URL, which may contain secrets.
impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeySource::Uri(uri) | KeySource::Discovery { uri, .. } => {
                f.write_str(uri.to_string().split('?').next().unwrap_or_default())
            }
            KeySource::File(file, _) => file.display().fmt(f),
            KeySource::Kubernetes(_) => f.write_str("the API server of Kubernetes"),
        }
    }
}
