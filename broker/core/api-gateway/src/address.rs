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

mod missing;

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
        let deployed = BTreeSet::new();
        let missing = Missing::default();
        Addresses { domains, apis, execute_api, default_api: None, deployed, missing }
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
        match self.target(first, second) {
            Some(target) => Some((target, behind)),
            None => Some((self.owner_of_short_path(first)?, rest)),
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
        match path.split_once('/') {
            Some((api, stage)) => {
                Vec::from_iter(self.target(api, stage).or_else(|| self.missing.target(api, stage)))
            }
            None => {
                self.stages_named(path).chain(self.missing.named(path)).filter(is_of_host).collect()
            }
        }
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

#[cfg(test)]
mod tests {
    use posthorn_types::connection_info::{ConnectionInfo, Endpoint, UserAgent};
    use posthorn_types::ids::ConnectionId;
    use proptest::prelude::*;

    use super::*;

    /// Maximum size of the data that every node stores for a connection of an unauthenticated client.
    const STRANGER_BYTES_MAX: usize = 832;

    proptest! {
        #[test]
        fn unauthenticated_clients_use_little_space_in_the_directory(
            host in "([a-z.]{0,300}|\\[[0-9a-f:]{0,60}\\])(:[0-9]{0,9})?",
            user_agent in "(\\PC{0,9}|[a-z]{0,9}){0,300}",
        ) {
            let endpoint = Endpoint {
                domain_name: without_port(&host).into(),
                host: host.as_str().into(),
                api_id: "chat".into(),
                stage: "prod".into(),
            };
            let info = ConnectionInfo {
                endpoint: endpoint.into(),
                source_ip: [1_u8; 16].into(),
                user_agent: Some(user_agent.as_str().into()),
                connection: ConnectionId::from_random([7; 16]),
                connected_at_ms: 1_790_000_000_000,
                api_key: None,
                authorized: None,
                signer: None,
            };
            let kept = info.user_agent.as_deref().unwrap_or_default();
            prop_assert!(user_agent.starts_with(kept));
            prop_assert!(kept == user_agent || kept.len() + 3 >= UserAgent::BYTES_MAX);
            prop_assert!(!is_host(&host) || info.encode().len() <= STRANGER_BYTES_MAX);
        }
    }

    #[test]
    fn on_unknown_hosts_the_path_selects_the_stage() {
        for (path, expected) in [
            ("/dev", Some("chat dev ")),
            ("/dev/", Some("chat dev /")),
            ("/chat/prod", Some("chat prod ")),
            ("/news/prod/", Some("news prod /")),
            ("/dev/@connections/a%3D", Some("chat dev /@connections/a%3D")),
            ("/chat/dev/@connections/a", Some("chat dev /@connections/a")),
            ("/dev/more", Some("chat dev /more")),
            ("/prod", None),
            ("/news/dev", None),
            ("/closed/only", None),
            ("/only", None),
            ("/", None),
            ("//dev", None),
            ("/DEV", None),
            ("/%64ev", None),
            ("/../dev", None),
            ("dev", None),
            ("", None),
        ] {
            for host in ["localhost:8080", "10.0.0.1", "[::1]:80", "[::1]", "unknown.example"] {
                assert_eq!(resolve(host, path).as_deref(), expected, "{host}{path}");
            }
        }
    }

    #[test]
    fn the_execute_api_host_selects_the_api() {
        for (host, path, expected) in [
            ("chat.execute-api.eu-west-1.amazonaws.com", "/prod", Some("chat prod ")),
            ("CHAT.execute-api.EU-west-1.amazonaws.com:443", "/dev/", Some("chat dev /")),
            ("news.execute-api.eu-west-1.amazonaws.com", "/prod/x", Some("news prod /x")),
            ("news.execute-api.eu-west-1.amazonaws.com", "/dev", None),
            ("news.execute-api.eu-west-1.amazonaws.com", "/chat/dev", None),
            ("closed.execute-api.eu-west-1.amazonaws.com", "/only", None),
            ("unknown.execute-api.eu-west-1.amazonaws.com", "/dev", None),
            ("chat.execute-api.us-east-1.amazonaws.com", "/dev", Some("chat dev ")),
        ] {
            assert_eq!(resolve(host, path).as_deref(), expected, "{host}{path}");
        }
    }

    #[test]
    fn the_longest_matching_mapping_of_a_domain_wins() {
        for (host, path, expected) in [
            ("ws.example.com", "/", Some("chat prod /")),
            ("WS.example.com.:8443", "/v1", Some("chat dev ")),
            ("ws.example.com", "/v1/beta/", Some("closed only /")),
            ("ws.example.com", "/v1/beta/@connections/a", Some("closed only /@connections/a")),
            ("ws.example.com", "/v1/betas", Some("chat dev /betas")),
            ("ws.example.com", "/v10", Some("chat prod /v10")),
            ("a.example.org", "/news", Some("news prod ")),
            ("a.example.org", "/", None),
            ("a.example.org", "/chat/dev", None),
            ("own.example.org", "/", Some("chat dev /")),
            ("own.example.org", "/news", Some("chat dev /news")),
            ("a.b.example.org", "/news", None),
            ("example.org", "/news", None),
        ] {
            assert_eq!(resolve(host, path).as_deref(), expected, "{host}{path}");
        }
    }

    #[test]
    fn only_local_and_configured_hosts_are_own_hosts() {
        for own in [
            "localhost",
            "LocalHost.:8081",
            "app.localhost:3000",
            "127.0.0.1:8081",
            "192.0.2.1",
            "[::1]:8081",
            "[::1]",
        ] {
            assert!(is_local_host(own) && addresses().is_own_host(own), "{own}");
        }
        for configured in
            ["ws.example.com:8081", "a.example.org", "chat.execute-api.eu-west-1.amazonaws.com"]
        {
            assert!(!is_local_host(configured), "{configured}");
            assert!(addresses().is_own_host(configured), "{configured}");
        }
        for other in ["", "evil.example", "localhost.evil.example", "127.0.0.1.evil.example", "1"] {
            assert!(!is_local_host(other) && !addresses().is_own_host(other), "{other}");
        }
    }

    #[test]
    fn domain_names_and_mapping_keys_are_validated() {
        for good in ["localhost", "a.b", "*.example.com", "A-1.example"] {
            assert!(good.parse::<DomainName>().is_ok(), "{good}");
        }
        let long = "a.".repeat(127) + "a";
        for bad in ["", "*", "a..b", "a.", ".a", "a.*.b", "**.a", "a b", "a:1", "ä.example", &long]
        {
            assert_eq!(bad.parse::<DomainName>(), Err(NotADomainName), "{bad}");
        }
        for good in ["", "v1", "a/b", "$-_.+!*'()"] {
            assert!(good.parse::<MappingKey>().is_ok(), "{good}");
        }
        let long = "a".repeat(301);
        for bad in ["/", "/a", "a/", "a//b", "@connections", "a%20", "ä", &long] {
            assert_eq!(bad.parse::<MappingKey>(), Err(NotAMappingKey), "{bad}");
        }
    }

    #[test]
    fn the_schemes_default_port_is_omitted() {
        for (host, plain, secure) in [
            ("chat.example", "chat.example", "chat.example"),
            ("chat.example:", "chat.example", "chat.example"),
            ("chat.example:80", "chat.example", "chat.example:80"),
            ("chat.example:443", "chat.example:443", "chat.example"),
            ("[::1]:8443", "[::1]:8443", "[::1]:8443"),
        ] {
            assert_eq!(without_default_port(host, false), plain);
            assert_eq!(without_default_port(host, true), secure);
        }
    }

    #[test]
    fn host_headers_are_validated() {
        let long = [&"a.".repeat(126), "a"].concat();
        let good = "localhost a_b:80 A-1.example.:65535 10.0.0.1: [::1]:80 [::1]".split(' ');
        for good in good.chain([&*long]) {
            assert!(is_host(good), "{good}");
        }
        let (longer, long_label) = (format!("{long}.a"), "a".repeat(64));
        let bad =
            " . :80 a..b a/b a@b a:x a:65536 a:80:80 ::1 [::1 [a] [::1]a ä.example *.a".split(' ');
        for bad in bad.chain(["a b", &longer, &long_label]) {
            assert!(!is_host(bad), "{bad}");
        }
    }

    fn resolve(host: &str, path: &str) -> Option<String> {
        let addresses = addresses();
        let (Target { api, stage }, rest) = addresses.resolve(host, path)?;
        Some(format!("{api} {stage} {rest}"))
    }

    fn addresses() -> Addresses {
        let api = |stages: &[&str], is_disabled| ApiAddresses {
            stages: stages.iter().map(|stage| Arc::from(*stage)).collect(),
            is_execute_api_endpoint_disabled: is_disabled,
        };
        let apis = BTreeMap::from([
            ("chat".into(), api(&["dev", "prod"], false)),
            ("news".into(), api(&["prod"], false)),
            ("closed".into(), api(&["only"], true)),
        ]);
        let mappings = |mappings: &[(&str, &str, &str)]| {
            let mapping = |(key, api, stage): &(&str, &str, &str)| {
                let target = Target { api: Arc::from(*api), stage: Arc::from(*stage) };
                (key.parse().expect("valid mapping key"), target)
            };
            mappings.iter().map(mapping).collect::<BTreeMap<MappingKey, Target>>()
        };
        let domains = [
            (
                "ws.example.com",
                mappings(&[
                    ("", "chat", "prod"),
                    ("v1", "chat", "dev"),
                    ("v1/beta", "closed", "only"),
                ]),
            ),
            ("*.example.org", mappings(&[("news", "news", "prod")])),
            ("own.example.org", mappings(&[("", "chat", "dev")])),
        ];
        let domains =
            domains.map(|(name, mappings)| (name.parse().expect("valid domain name"), mappings));
        Addresses::new("eu-west-1", apis, domains.into())
    }
}
