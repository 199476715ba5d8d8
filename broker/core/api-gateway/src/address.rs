//! Finds the stage that a request's host and path refer to.
//!
//! A *stage* is one environment of an API, such as `prod`. A domain name has *mappings*, each of
//! which leads from a path prefix, its *mapping key*, to a stage.
//!
//! | host | path |
//! |---|---|
//! | a configured domain name, in which a first label `*` matches any one label | `/{mapping key}…`: the longest key that matches |
//! | `{api}.execute-api.{region}.amazonaws.com` | `/{stage}…` |
//! | any other | `/{api}/{stage}…`, or `/{stage}…` for a stage of the default API. Without one, for a stage whose name is unique |
//!
//! The first two rows are as in API Gateway. The last row is an extension: it makes a node
//! reachable by any of its names and addresses. An API whose `execute-api` endpoint is disabled is
//! reachable only through domain names.
//!
//! Backends call the same addresses to send messages. They may use further paths, because their
//! permissions limit them anyway: see [`Addresses::for_backend`].
//!
//! Paths are compared as written: `..` is not resolved, and the only escape is `%24` for a dollar
//! sign.

mod local;
mod missing;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;
use std::sync::Arc;

pub use crate::address::missing::MissingFiles;

/// The only stage name that contains a dollar sign.
pub const DEFAULT_STAGE: &str = "$default";
/// The error for a path that lacks the API, although it needs one.
pub const SHARED_STAGE: &str =
    "several APIs have a stage of this name: use the path /{api}/{stage}";
const DOMAIN_NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;
/// The maximum length of a mapping key, as in API Gateway.
const MAPPING_KEY_BYTES_MAX: usize = 300;

/// All addresses under which a node's APIs can be reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses {
    domains: BTreeMap<DomainName, BTreeMap<MappingKey, Target>>,
    apis: BTreeMap<Arc<str>, ApiAddresses>,
    /// The suffix of the APIs' default hosts: `.execute-api.{region}.amazonaws.com`.
    execute_api_suffix: String,
    /// The API that owns all paths `/{stage}`, even of the stages that it lacks.
    default_api: Option<Arc<str>>,
    /// The APIs that were deployed to the cluster at run time, and do not come from this node's
    /// files. Clients reach such an API at `/{stage}` only if it is the default API. So a
    /// deployment takes no path away from another API.
    deployed: BTreeSet<Arc<str>>,
    /// The APIs and domain names whose files could not be loaded. Their addresses must not lead to
    /// other APIs.
    missing: MissingFiles,
    /// Whether the mappings of all domain names also apply at local hosts, such as `localhost`.
    has_local_mappings: bool,
}

/// The stages of an API, and how they can be reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiAddresses {
    pub stages: BTreeSet<Arc<str>>,
    /// Whether the API can be reached only through its domain names.
    pub is_execute_api_endpoint_disabled: bool,
}

/// The stage of an API that an address leads to.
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
        Addresses {
            domains,
            apis,
            execute_api_suffix: format!(".execute-api.{region}.amazonaws.com"),
            default_api: None,
            deployed: BTreeSet::new(),
            missing: MissingFiles::default(),
            has_local_mappings: false,
        }
    }

    pub fn with_default_api(self, default_api: Option<Arc<str>>) -> Addresses {
        Addresses { default_api, ..self }
    }

    /// Adds an API that comes from a deployment.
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

    /// Finds the stage for a client's request.
    ///
    /// Returns the stage and the rest of the path, which is empty or begins with a slash.
    pub fn resolve<'p>(&self, host: &str, path: &'p str) -> Option<(Target, &'p str)> {
        let host = &*canonical(host);
        let relative_path = path.strip_prefix('/')?;
        if self.is_missing_host(host) {
            return None;
        }

        // A configured domain name.
        if let Some(mappings) = self.mappings_of(host) {
            return mappings.iter().find_map(|(key, target)| {
                let rest = key.strip_from(path)?;
                Some((target.clone(), rest))
            });
        }

        // An API's `execute-api` host.
        if let Some(api) = host.strip_suffix(&*self.execute_api_suffix) {
            let matching_ids = self
                .execute_api_stages()
                .map(|(id, _)| id)
                .filter(|id| id.eq_ignore_ascii_case(api));
            // Prefer the exact ID, so that one that differs only in case does not take the host
            // away.
            let api = matching_ids.min_by_key(|id| ***id != *api)?;
            let (stage, rest) = first_segment(relative_path);
            return Some((self.target(api, stage)?, rest));
        }

        // Any other host: try `/{api}/{stage}`, then `/{stage}`, and then the mappings for local
        // hosts.
        let (first, rest) = first_segment(relative_path);
        let (second, after_second) = first_segment(rest.get(1..).unwrap_or_default());
        if let Some(target) = self.target(first, second) {
            return Some((target, after_second));
        }
        match self.owner_of_short_path(first) {
            Some(target) => Some((target, rest)),
            None => Some((self.mapped_locally(host, path).into_iter().next()?, "")),
        }
    }

    /// Returns the stages that a backend's call can mean. `path` is the part before
    /// `/@connections`.
    ///
    /// Lambda functions build `/{stage}` from an event's host and stage. So that path means each
    /// stage of this name, whichever API is the default. At a domain name, mappings come first, and
    /// `/{stage}` means only the APIs that are mapped there. The result includes the stages that
    /// the APIs in [`MissingFiles`] may have.
    pub fn for_backend(&self, host: &str, path: &str) -> Vec<Target> {
        let host = &*canonical(host);
        let mappings = self.mappings_of(host);
        if mappings.is_some() || host.ends_with(&*self.execute_api_suffix) {
            // The path must name a stage, with nothing after it.
            if let Some((target, "" | "/")) = self.resolve(host, path) {
                return vec![target];
            }
            if mappings.is_none() || self.is_missing_host(host) {
                // Only a working domain name has the further paths below.
                return Vec::new();
            }
        }

        let is_served_at_host = |target: &Target| {
            mappings.is_none_or(|mappings| mappings.values().any(|mapped| mapped.api == target.api))
        };
        let path = path.trim_matches('/');
        let targets = match path.split_once('/') {
            Some((api, stage)) => {
                Vec::from_iter(self.target(api, stage).or_else(|| self.missing.target(api, stage)))
            }
            None => self
                .stages_named(path)
                .chain(self.missing.stages_named(path))
                .filter(is_served_at_host)
                .collect(),
        };
        if targets.is_empty() { self.mapped_locally(host, path) } else { targets }
    }

    /// Returns all stages that a host leads to, by any path.
    pub fn stages_at(&self, host: &str) -> Vec<Target> {
        let host = &*canonical(host);
        if let Some(mappings) = self.mappings_of(host) {
            return mappings.values().cloned().collect();
        }
        let only_api = host.strip_suffix(&*self.execute_api_suffix);
        self.execute_api_stages()
            .filter(|(api, _)| only_api.is_none_or(|only| api.eq_ignore_ascii_case(only)))
            .flat_map(|(api, stages)| {
                stages.iter().map(|stage| Target { api: api.clone(), stage: stage.clone() })
            })
            .collect()
    }

    /// Describes where a client of `host` finds a stage: a path at this host, or else another host
    /// with a path. Returns `None` if the stage has no address.
    pub fn address_of(&self, target: &Target, host: &str) -> Option<String> {
        let Target { api, stage } = target;
        let mut mapped = self.domains.iter().flat_map(|(name, mappings)| {
            let to_target = mappings.iter().filter(|(_, other)| *other == target);
            to_target.map(move |(key, _)| (name, format!("/{}", key.0)))
        });

        let default_paths = [format!("/{api}/{stage}"), format!("/{stage}")];
        for path in default_paths.into_iter().chain(mapped.clone().map(|(_, path)| path)) {
            if matches!(self.resolve(host, &path), Some((found, "" | "/")) if found == *target) {
                return Some(path);
            }
        }
        if let Some((name, path)) = mapped.next() {
            return Some(format!("{name}{path}"));
        }
        self.target(api, stage).map(|_| format!("/{api}/{stage} at another host"))
    }

    /// Whether a host has its own paths instead of `/{api}/{stage}`, because it is a configured
    /// domain name or an `execute-api` host.
    pub fn selects_api(&self, host: &str) -> bool {
        let host = &*canonical(host);
        self.mappings_of(host).is_some() || host.ends_with(&*self.execute_api_suffix)
    }

    /// Returns the stages that a client's path `/{stage}` could mean, if it is ambiguous. Otherwise
    /// the result is empty.
    pub fn ambiguous_targets(&self, host: &str, path: &str) -> Vec<Target> {
        let Some((name, "" | "/")) = path.strip_prefix('/').map(first_segment) else {
            return Vec::new();
        };
        let is_owned = self.default_api.is_some() || self.owner_of_short_path(name).is_some();
        if self.selects_api(host) || is_owned {
            return Vec::new();
        }
        self.stages_named(name).filter(|target| !self.is_deployed(&target.api)).collect()
    }

    /// Returns the stage of the default API that the path `/{stage}` stands for, if that API lacks
    /// the stage, while another API has one of that name. The path must not lead to the other API.
    pub fn absent_default_stage(&self, host: &str, path: &str) -> Option<Target> {
        let api = self.default_api.as_ref()?;
        let name = stage_name(path.trim_matches('/'));
        let is_absent = self.apis.get(api).is_none_or(|default| !default.stages.contains(name));
        if !is_absent || !self.is_short_path(host, path) || self.stages_named(name).next().is_none()
        {
            return None;
        }
        let is_served_at_host = match self.mappings_of(&canonical(host)) {
            Some(mappings) => mappings.values().any(|mapped| mapped.api == *api),
            None => !self.selects_api(host),
        };
        is_served_at_host.then(|| Target { api: api.clone(), stage: name.into() })
    }

    /// Whether a `Host` header names this machine: by a local name ([`is_local_host`]) or by a
    /// configured one.
    pub fn is_own_host(&self, host: &str) -> bool {
        let name = canonical(host);
        is_local_host(host)
            || self.mappings_of(&name).is_some()
            || name.ends_with(&self.execute_api_suffix)
    }

    fn mappings_of(&self, host: &str) -> Option<&BTreeMap<MappingKey, Target>> {
        Some(self.domain_of(host)?.1)
    }

    /// Returns the configured domain name that matches a host, with its mappings. An exact name
    /// takes precedence over a wildcard.
    fn domain_of(&self, host: &str) -> Option<(&DomainName, &BTreeMap<MappingKey, Target>)> {
        if let Some(exact) = self.domains.get_key_value(&DomainName(host.to_owned())) {
            return Some(exact);
        }
        let (_, parent) = host.split_once('.')?;
        self.domains.get_key_value(&DomainName(format!("*.{parent}")))
    }

    /// Returns the IDs and stages of the APIs whose `execute-api` endpoint is enabled.
    fn execute_api_stages(&self) -> impl Iterator<Item = (&Arc<str>, &BTreeSet<Arc<str>>)> {
        self.apis
            .iter()
            .filter(|(_, api)| !api.is_execute_api_endpoint_disabled)
            .map(|(id, api)| (id, &api.stages))
    }

    /// Looks up a stage of an API. Returns `None` if it does not exist, or if only domain names
    /// lead to it.
    fn target(&self, api: &str, stage: &str) -> Option<Target> {
        let (id, addresses) = self.apis.get_key_value(api)?;
        let stage = addresses.stages.get(stage_name(stage))?;
        if addresses.is_execute_api_endpoint_disabled {
            return None;
        }
        Some(Target { api: id.clone(), stage: stage.clone() })
    }

    /// Returns the stage that a client reaches at `/{name}`: that of the default API. Without a
    /// default API, it is the only one of this name among the APIs that are not deployed.
    fn owner_of_short_path(&self, name: &str) -> Option<Target> {
        if let Some(api) = &self.default_api {
            return self.target(api, name);
        }

        let mut candidates =
            self.stages_named(name).filter(|target| !self.is_deployed(&target.api));
        let first = candidates.next()?;
        // The name is not unique if an API whose file could not be loaded may have it, too.
        candidates.chain(self.missing.stages_named(name)).next().is_none().then_some(first)
    }

    /// Returns the stages of this name in all APIs whose `execute-api` endpoint is enabled.
    fn stages_named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = Target> + 'a {
        self.execute_api_stages().filter_map(move |(api, stages)| {
            Some(Target { api: api.clone(), stage: stages.get(stage_name(name))?.clone() })
        })
    }
}

impl MappingKey {
    /// Returns the rest of a path that begins with this key. The key must match whole segments.
    fn strip_from<'p>(&self, path: &'p str) -> Option<&'p str> {
        if self.0.is_empty() {
            return Some(path);
        }
        let relative_path = path.strip_prefix('/')?;
        let rest = match relative_path.strip_prefix(&*self.0) {
            Some(rest) => rest,
            None => relative_path.strip_prefix(&self.0.replace('$', "%24"))?,
        };
        if rest.is_empty() || rest.starts_with('/') { Some(rest) } else { None }
    }
}

/// Sorts the longest key first, so that the first match is the longest one.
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
        let without_wildcard = text.strip_prefix("*.").unwrap_or(text);
        if text.len() > DOMAIN_NAME_BYTES_MAX || !is_name(without_wildcard, b"-") {
            return Err(NotADomainName);
        }
        Ok(DomainName(text.to_ascii_lowercase()))
    }
}

impl FromStr for MappingKey {
    type Err = NotAMappingKey;

    fn from_str(text: &str) -> Result<MappingKey, NotAMappingKey> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"$-_.+!*'()".contains(&byte);
        let is_segment = |segment: &str| !segment.is_empty() && segment.bytes().all(is_allowed);
        let is_key = text.len() <= MAPPING_KEY_BYTES_MAX
            && (text.is_empty() || text.split('/').all(is_segment));
        if !is_key {
            return Err(NotAMappingKey);
        }
        Ok(MappingKey(text.to_owned()))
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
    if !port.is_empty() && port.parse::<u16>().is_err() {
        return false;
    }

    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    match bracketed {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => is_name(host.strip_suffix('.').unwrap_or(host), b"-_"),
    }
}

/// Whether the text is a host name whose labels consist of letters, digits and `others`.
fn is_name(text: &str, others: &[u8]) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || others.contains(&byte);
    let is_label =
        |label: &str| (1..=LABEL_BYTES_MAX).contains(&label.len()) && label.bytes().all(is_allowed);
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

/// Returns a host as a URL has it: without the port that the scheme implies. The URL
/// `https://{host}/` then leads back here.
pub fn without_default_port(host: &str, is_secure: bool) -> &str {
    let default = if is_secure { ":443" } else { ":80" };
    host.strip_suffix(default).unwrap_or(host).trim_end_matches(':')
}

/// Returns the name of the stage in a path segment, in which `$default` may be escaped.
fn stage_name(segment: &str) -> &str {
    if segment == "%24default" { DEFAULT_STAGE } else { segment }
}

/// Splits a path before its first slash.
fn first_segment(path: &str) -> (&str, &str) {
    path.split_at(path.find('/').unwrap_or(path.len()))
}
