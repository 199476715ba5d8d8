//! Tests of the addresses of stages.

use posthorn_types::connection_info::{ConnectionInfo, StageEndpoint, UserAgent};
use posthorn_types::ids::ConnectionId;
use proptest::prelude::*;

use super::*;

/// Maximum size of the data that every node stores for a connection of an unauthenticated client.
const UNAUTHENTICATED_BYTES_MAX: usize = 832;

proptest! {
    #[test]
    fn unauthenticated_clients_use_little_space_in_the_directory(
        host in "([a-z.]{0,300}|\\[[0-9a-f:]{0,60}\\])(:[0-9]{0,9})?",
        user_agent in "(\\PC{0,9}|[a-z]{0,9}){0,300}",
    ) {
        let endpoint = StageEndpoint {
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
        prop_assert!(!is_host(&host) || info.encode().len() <= UNAUTHENTICATED_BYTES_MAX);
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
fn local_mappings_apply_only_to_paths_that_mean_nothing_else_at_a_local_host() {
    let local = addresses().with_local_mappings(true);
    for (host, path, expected) in [
        ("127.0.0.1:8080", "", &["chat/dev", "chat/prod"][..]),
        ("localhost", "/v1/beta/", &["closed/only"]),
        ("localhost", "/news", &["news/prod"]),
        ("localhost", "/news/prod", &["news/prod"]),
        ("localhost", "/v1/other", &[]),
        ("unknown.example", "/v1", &[]),
    ] {
        let targets = local.for_backend(host, path);
        let names: Vec<_> = targets.iter().map(|to| format!("{}/{}", to.api, to.stage)).collect();
        assert_eq!(names, expected, "{host}{path}");
    }
    let closed = Target { api: "closed".into(), stage: "only".into() };
    assert_eq!(local.resolve("localhost", "/v1/beta"), Some((closed, "")));
    assert_eq!(local.resolve("localhost", "/closed/only"), None);
    assert_eq!(addresses().for_backend("localhost", "/v1/beta"), []);
}

#[test]
fn a_host_leads_only_to_the_stages_that_it_serves() {
    for (host, expected) in [
        ("10.0.0.1:8080", &["chat/dev", "chat/prod", "news/prod"][..]),
        ("NEWS.execute-api.eu-west-1.amazonaws.com", &["news/prod"]),
        ("closed.execute-api.eu-west-1.amazonaws.com", &[]),
        ("a.example.org", &["news/prod"]),
        ("ws.example.com", &["closed/only", "chat/dev", "chat/prod"]),
    ] {
        let targets = addresses().stages_at(host);
        let names: Vec<_> = targets.iter().map(|to| format!("{}/{}", to.api, to.stage)).collect();
        assert_eq!(names, expected, "{host}");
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
    for bad in ["", "*", "a..b", "a.", ".a", "a.*.b", "**.a", "a b", "a:1", "ä.example", &long] {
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
fn the_short_path_of_a_stage_that_the_default_api_lacks_leads_to_no_other_api() {
    for default in ["news", "absent"] {
        let addresses = addresses().with_default_api(Some(default.into()));
        assert_eq!(addresses.resolve("localhost", "/dev"), None);
        assert!(addresses.resolve("localhost", "/chat/dev").is_some());
        let absent = Target { api: default.into(), stage: "dev".into() };
        assert_eq!(addresses.absent_default_stage("localhost", "/dev"), Some(absent));
        assert_eq!(addresses.absent_default_stage("localhost", "/chat/dev"), None);
        assert_eq!(addresses.absent_default_stage("ws.example.com", "/dev"), None);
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
    let longer = format!("{long}.a");
    let long_label = "a".repeat(64);
    let bad =
        " . :80 a..b a/b a@b a:x a:65536 a:80:80 ::1 [::1 [a] [::1]a ä.example *.a".split(' ');
    for bad in bad.chain(["a b", &longer, &long_label]) {
        assert!(!is_host(bad), "{bad}");
    }
}

/// Resolves an address of [`addresses`] to the text `{api} {stage} {rest of the path}`.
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
            mappings(&[("", "chat", "prod"), ("v1", "chat", "dev"), ("v1/beta", "closed", "only")]),
        ),
        ("*.example.org", mappings(&[("news", "news", "prod")])),
        ("own.example.org", mappings(&[("", "chat", "dev")])),
    ];
    let domains =
        domains.map(|(name, mappings)| (name.parse().expect("valid domain name"), mappings));
    Addresses::new("eu-west-1", apis, domains.into())
}
