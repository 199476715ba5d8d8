//! Finds the stage that a request's host and path refer to.
//!
//! | host | path |
//! |---|---|
//! | a configured domain name, in which a first label `*` matches any one label | `/{mapping key}…`: the longest key that matches |
//! | `{api}.execute-api.{region}.amazonaws.com` | `/{stage}…` |
//! | any other | `/{api}/{stage}…`, or `/{stage}…` for a stage of the default API, or one whose name is unique |
//!
//! The first two rows are as in API Gateway. The last row is an extension: it makes a node
//! reachable by any of its names and addresses. An API whose `execute-api` endpoint is disabled is
//! reachable only through domain names.
//!
//! Backends have further paths, because their permissions limit them anyway: see [`Addresses::for_backend`].
//!
//! Paths are compared as written: `..` is not resolved, and the only escape is `%24` for a dollar sign.

mod local;
mod missing;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;
use std::sync::Arc;

pub use crate::address::missing::Missing;

/// The only name of a stage that has a dollar sign.
pub const DEFAULT_STAGE: &str = "$default";
/// The error for a path that lacks the API, although it needs one.
pub const SHARED_STAGE: &str =
    "several APIs have a stage of this name: use the path /{api}/{stage}";
const DOMAIN_NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;
/// API Gateway's limit.
const MAPPING_KEY_BYTES_MAX: usize = 300;

/// All addresses under which a node's APIs can be reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses {
    domains: BTreeMap<DomainName, BTreeMap<MappingKey, Target>>,
    apis: BTreeMap<Arc<str>, ApiAddresses>,
    /// `.execute-api.{region}.amazonaws.com`
    execute_api: String,
    /// The API that keeps `/{stage}` if others have a stage of that name.
    default_api: Option<Arc<str>>,
    /// These have `/{stage}` for clients only as the default API. So a deployment takes no path away.
    deployed: BTreeSet<Arc<str>>,
    missing: Missing,
    /// Whether the mappings of all domain names also apply at local hosts.
    has_local_mappings: bool,
}

/// The stages of an API, and how they can be reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiAddresses {
    pub stages: BTreeSet<Arc<str>>,
    /// If true, the API can be reached only through its domain names.
    pub is_execute_api_endpoint_disabled: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    pub api: Arc<str>,
    pub stage: Arc<str>,
}

/// A DNS name in lower case. The first label may be `*`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DomainName(String);

/// The first segments of a path, without the leading slash. An empty key matches all paths.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MappingKey(String);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a domain name consists of labels of A-Z, a-z, 0-9 and -, separated by dots; the first may be *"
)]
pub struct NotADomainName;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a mapping key has at most 300 of the characters A-Z, a-z, 0-9 and $-_.+!*'(), in parts separated by single slashes"
)]
pub struct NotAMappingKey;

impl Addresses {
    pub fn new(
        region: &str,
        apis: BTreeMap<Arc<str>, ApiAddresses>,
        domains: BTreeMap<DomainName, BTreeMap<MappingKey, Target>>,
    ) -> Addresses {
        let execute_api = format!(".execute-api.{region}.amazonaws.com");
        Addresses {
            domains,
            apis,
            execute_api,
            default_api: None,
            deployed: BTreeSet::new(),
            missing: Missing::default(),
            has_local_mappings: false,
        }
    }

    pub fn with_default_api(self, default_api: Option<Arc<str>>) -> Addresses {
        Addresses { default_api, ..self }
    }

    pub fn add_deployed(&mut self, api: Arc<str>, addresses: ApiAddresses) {
        self.deployed.insert(api.clone());
        self.apis.insert(api, addresses);
    }

    pub fn is_deployed(&self, api: &str) -> bool {
        self.deployed.contains(api)
    }

    pub fn default_api(&self) -> Option<&str> {
        self.default_api.as_deref()
    }

    pub fn is_default_api(&self, api: &str) -> bool {
        self.default_api.as_deref() == Some(api)
    }

    /// Returns the stage and the rest of the path, which is empty or begins with a slash.
    pub fn resolve<'p>(&self, host: &str, path: &'p str) -> Option<(Target, &'p str)> {
        let host = &*canonical(host);
        let inside = path.strip_prefix('/').filter(|_| !self.is_missing_host(host))?;
        if let Some(mappings) = self.mappings_of(host) {
            return mappings.iter().find_map(|(key, target)| {
                let rest = key.rest_of(path)?;
                Some((target.clone(), rest))
            });
        }
        if let Some(api) = host.strip_suffix(&*self.execute_api) {
            let is_named = |id: &&Arc<str>| id.eq_ignore_ascii_case(api);
            // An ID that differs only in case does not take the host away.
            let named = self.open_apis().map(|(id, _)| id).filter(is_named);
            let api = named.min_by_key(|id| ***id != *api)?;
            let (stage, rest) = first_segment(inside);
            return Some((self.target(api, stage)?, rest));
        }
        let (first, rest) = first_segment(inside);
        let (second, behind) = first_segment(rest.get(1..).unwrap_or_default());
        if let Some(target) = self.target(first, second) {
            return Some((target, behind));
        }
        match self.owner_of_short_path(first) {
            Some(target) => Some((target, rest)),
            None => Some((self.mapped_locally(host, path).into_iter().next()?, "")),
        }
    }

    /// The stages that a backend's call can mean, by the path before `/@connections`.
    ///
    /// Functions build `/{stage}` from an event's host and stage. So that path means each stage of this name, whichever API is
    /// the default. At a domain name, mappings come first, and `/{stage}` means only the APIs that are mapped there.
    /// The result includes the stages that a [`Missing`] API may have.
    pub fn for_backend(&self, host: &str, path: &str) -> Vec<Target> {
        let host = &*canonical(host);
        let mappings = self.mappings_of(host);
        if mappings.is_some() || host.ends_with(&*self.execute_api) {
            if let Some((target, "" | "/")) = self.resolve(host, path) {
                return vec![target];
            }
            if mappings.is_none() || self.is_missing_host(host) {
                return Vec::new();
            }
        }
        let is_of_host = |target: &Target| {
            mappings.is_none_or(|own| own.values().any(|one| one.api == target.api))
        };
        let path = path.trim_matches('/');
        let targets = match path.split_once('/') {
            Some((api, stage)) => {
                Vec::from_iter(self.target(api, stage).or_else(|| self.missing.target(api, stage)))
            }
            None => {
                self.stages_named(path).chain(self.missing.named(path)).filter(is_of_host).collect()
            }
        };
        if targets.is_empty() { self.mapped_locally(host, path) } else { targets }
    }

    /// Where a client that asks at this host finds a stage: a path, or another host with a path. None if it has no address.
    pub fn address_of(&self, target: &Target, host: &str) -> Option<String> {
        let Target { api, stage } = target;
        let leads_there = |path: &String| matches!(self.resolve(host, path), Some((found, "" | "/")) if found == *target);
        let mapped = self.domains.iter().flat_map(|(name, mappings)| {
            let own = mappings.iter().filter(|(_, other)| *other == target);
            own.map(move |(key, _)| (name, format!("/{}", key.0)))
        });
        let own = [format!("/{api}/{stage}"), format!("/{stage}")];
        let mut paths = own.into_iter().chain(mapped.clone().map(|(_, path)| path));
        let mut elsewhere = mapped.map(|(name, path)| format!("{name}{path}"));
        let unmapped =
            || self.target(api, stage).map(|_| format!("/{api}/{stage} at another host"));
        paths.find(leads_there).or_else(|| elsewhere.next()).or_else(unmapped)
    }

    /// Whether a host has its own paths, instead of `/{api}/{stage}`.
    pub fn selects_api(&self, host: &str) -> bool {
        let host = &*canonical(host);
        self.mappings_of(host).is_some() || host.ends_with(&*self.execute_api)
    }

    /// The stages that the path `/{stage}` could mean for a client, if it is ambiguous. Otherwise none.
    pub fn sharing(&self, host: &str, path: &str) -> Vec<Target> {
        let Some((name, "" | "/")) = path.strip_prefix('/').map(first_segment) else {
            return Vec::new();
        };
        if self.selects_api(host) || self.owner_of_short_path(name).is_some() {
            return Vec::new();
        }
        self.stages_named(name).filter(|target| !self.is_deployed(&target.api)).collect()
    }

    /// Whether a `Host` header names this machine: by a local name ([`is_local_host`]) or by a
    /// configured one.
    pub fn is_own_host(&self, host: &str) -> bool {
        let name = canonical(host);
        is_local_host(host)
            || self.mappings_of(&name).is_some()
            || name.ends_with(&self.execute_api)
    }

    fn mappings_of(&self, host: &str) -> Option<&BTreeMap<MappingKey, Target>> {
        Some(self.domain_of(host)?.1)
    }

    fn domain_of(&self, host: &str) -> Option<(&DomainName, &BTreeMap<MappingKey, Target>)> {
        let own = self.domains.get_key_value(&DomainName(host.to_owned()));
        own.or_else(|| {
            let (_, parent) = host.split_once('.')?;
            self.domains.get_key_value(&DomainName(format!("*.{parent}")))
        })
    }

    fn open_apis(&self) -> impl Iterator<Item = (&Arc<str>, &BTreeSet<Arc<str>>)> {
        let is_open = |api: &ApiAddresses| !api.is_execute_api_endpoint_disabled;
        self.apis.iter().filter(move |(_, api)| is_open(api)).map(|(id, api)| (id, &api.stages))
    }

    fn target(&self, api: &str, stage: &str) -> Option<Target> {
        let (id, addresses) = self.apis.get_key_value(api)?;
        let stage = addresses.stages.get(stage_name(stage))?;
        let is_open = !addresses.is_execute_api_endpoint_disabled;
        is_open.then(|| Target { api: id.clone(), stage: stage.clone() })
    }

    fn owner_of_short_path(&self, name: &str) -> Option<Target> {
        // While the default API is missing, its clients must not reach another.
        if self.default_api.as_ref().is_some_and(|api| !self.apis.contains_key(api)) {
            return None;
        }
        let mut found = self.stages_named(name).filter(|target| !self.is_deployed(&target.api));
        let only = found.next().filter(|_| found.chain(self.missing.named(name)).next().is_none());
        self.default_api.as_ref().and_then(|api| self.target(api, name)).or(only)
    }

    fn stages_named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = Target> + 'a {
        self.open_apis().filter_map(move |(api, stages)| {
            Some(Target { api: api.clone(), stage: stages.get(stage_name(name))?.clone() })
        })
    }
}

impl MappingKey {
    fn rest_of<'p>(&self, path: &'p str) -> Option<&'p str> {
        if self.0.is_empty() {
            return Some(path);
        }
        let inside = path.strip_prefix('/')?;
        let escaped = || inside.strip_prefix(&self.0.replace('$', "%24"));
        let rest = inside.strip_prefix(&*self.0).or_else(escaped)?;
        (rest.is_empty() || rest.starts_with('/')).then_some(rest)
    }
}

/// Longest first, so that the first match is the longest one.
impl Ord for MappingKey {
    fn cmp(&self, other: &MappingKey) -> std::cmp::Ordering {
        other.0.len().cmp(&self.0.len()).then_with(|| self.0.cmp(&other.0))
    }
}

impl PartialOrd for MappingKey {
    fn partial_cmp(&self, other: &MappingKey) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl FromStr for DomainName {
    type Err = NotADomainName;

    fn from_str(text: &str) -> Result<DomainName, NotADomainName> {
        let plain = text.strip_prefix("*.").unwrap_or(text);
        let is_name = text.len() <= DOMAIN_NAME_BYTES_MAX && is_name(plain, b"-");
        is_name.then(|| DomainName(text.to_ascii_lowercase())).ok_or(NotADomainName)
    }
}

impl FromStr for MappingKey {
    type Err = NotAMappingKey;

    fn from_str(text: &str) -> Result<MappingKey, NotAMappingKey> {
        let is_letter = |byte: u8| byte.is_ascii_alphanumeric() || b"$-_.+!*'()".contains(&byte);
        let is_segment = |segment: &str| !segment.is_empty() && segment.bytes().all(is_letter);
        let is_key = text.len() <= MAPPING_KEY_BYTES_MAX
            && (text.is_empty() || text.split('/').all(is_segment));
        is_key.then(|| MappingKey(text.to_owned())).ok_or(NotAMappingKey)
    }
}

impl fmt::Display for DomainName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Whether a `Host` header is valid: an IP address or a host name, and optionally a port. Host
/// names follow RFC 1123, but may contain underscores, which container networks use.
pub fn is_host(header: &str) -> bool {
    let host = without_port(header);
    let port = header[host.len()..].trim_start_matches(':');
    let is_port = port.is_empty() || port.parse::<u16>().is_ok();
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    is_port
        && match bracketed {
            Some(address) => address.parse::<Ipv6Addr>().is_ok(),
            None => is_name(host.strip_suffix('.').unwrap_or(host), b"-_"),
        }
}

/// Whether the text is a host name whose labels consist of letters, digits and `others`.
fn is_name(text: &str, others: &[u8]) -> bool {
    let is_letter = |byte: u8| byte.is_ascii_alphanumeric() || others.contains(&byte);
    let is_label =
        |label: &str| (1..=LABEL_BYTES_MAX).contains(&label.len()) && label.bytes().all(is_letter);
    text.len() <= DOMAIN_NAME_BYTES_MAX && text.split('.').all(is_label)
}

/// Whether a `Host` header contains an IP address, `localhost` or a subdomain of it.
///
/// This detects DNS rebinding: a web page can make its own name resolve to an address of this
/// machine, but the browser then sends that name.
pub fn is_local_host(host: &str) -> bool {
    let host = canonical(host);
    let address = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(&host);
    address.parse::<IpAddr>().is_ok() || host == "localhost" || host.ends_with(".localhost")
}

/// Normalizes a `Host` header: lower case, without port and trailing dot.
fn canonical(host: &str) -> String {
    let mut host = without_port(host).to_ascii_lowercase();
    if host.ends_with('.') {
        host.pop();
    }
    host
}

/// The host in a `Host` header, without its port.
pub fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        // An IPv6 address in brackets also contains colons.
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        Some(_) | None => host,
    }
}

/// A host as in a URL: without a port that the scheme implies, so that `https://{host}/` leads back.
pub fn without_default_port(host: &str, is_secure: bool) -> &str {
    let default = if is_secure { ":443" } else { ":80" };
    host.strip_suffix(default).unwrap_or(host).trim_end_matches(':')
}

/// The stage that a segment of a path names.
fn stage_name(segment: &str) -> &str {
    if segment == "%24default" { DEFAULT_STAGE } else { segment }
}

/// Splits a path before its first slash.
fn first_segment(path: &str) -> (&str, &str) {
    path.split_at(path.find('/').unwrap_or(path.len()))
}
