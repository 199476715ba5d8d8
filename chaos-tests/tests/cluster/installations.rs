//! Nodes between proxies, private authorities and backends that were written for API Gateway.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use posthorn_chaos::backend::{Backend, backend_api, id_in};
use posthorn_chaos::certificates::Authority;
use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::{Cluster, http_get};
use posthorn_chaos::commands::check;
use posthorn_chaos::issuer::{Issuer, SigningKey};
use posthorn_chaos::management::now_ms;
use posthorn_chaos::raw;
use posthorn_chaos::server::{Reply, Server};
use posthorn_proto::v1::GetConnectionRequest;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

const V1: &[u8] = b"PROXY TCP6 2001:db8::7 2001:db8::1 4711 443\r\n";
const V2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xcb\0\x71\x07\x0a\0\0\x01\x12\x67\x01\xbb";

#[tokio::test(flavor = "multi_thread")]
async fn only_a_trusted_proxy_can_name_the_client_and_it_must() {
    let backend = Backend::start(|_| (200, String::new())).await;
    let edge = "edge: { listen: '{ip}:0', trusted_proxies: [127.0.0.9], proxy_protocol: true }";
    let cluster = Cluster::of(1).apis(backend_api(&backend.url())).settings(edge).start().await;
    let edge = cluster.node(0).at("edge");
    let connect = async |from: u8, header: &[u8]| {
        let mut stream = raw::connect_from([127, 0, 0, from].into(), edge).await.unwrap();
        stream.write_all(header).await.unwrap();
        let _client = Client::over(stream, &cluster.url(0)).await.ok()?;
        Some(backend.event_of("CONNECT").await["requestContext"]["identity"]["sourceIp"].clone())
    };
    assert_eq!(connect(9, V1).await.unwrap(), "2001:db8::7");
    assert_eq!(connect(9, V2).await.unwrap(), "203.0.113.7");
    assert_eq!(connect(9, b"PROXY UNKNOWN\r\n").await.unwrap(), "127.0.0.9");
    assert_eq!(connect(8, b"").await.unwrap(), "127.0.0.8");
    for (from, header) in [(9, &b""[..]), (9, &V1[..20]), (8, V1), (8, V2)] {
        assert_eq!(connect(from, header).await, None, "{from}: {header:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_its_tcp_proxy_does_not_name_cannot_name_itself() {
    let backend = Backend::start(|_| (200, String::new())).await;
    let edge = "edge: { listen: '{ip}:0', trusted_proxies: [127.0.0.9], proxy_protocol: true }";
    let cluster = Cluster::of(1).apis(backend_api(&backend.url())).settings(edge).start().await;
    let edge = cluster.node(0).at("edge");
    let claims = "\r\nX-Forwarded-For: 192.0.2.1\r\nX-Forwarded-Proto: https\r\n";
    let request = raw::HANDSHAKE.replacen("\r\n", claims, 1);
    let unix = [&V2[..12], b"\x21\x31\0\xd8", &[0; 216]].concat();
    let local = [&V2[..12], b"\x20\0\0\0"].concat();
    let local_with_family = [&V2[..12], b"\x20\x11\0\0"].concat();
    for header in [&b"PROXY UNKNOWN\r\n"[..], &unix, &local, &local_with_family] {
        let mut stream = raw::connect_from([127, 0, 0, 9].into(), edge).await.unwrap();
        assert_eq!(raw::ask(&mut stream, &[header, request.as_bytes()].concat()).await.0, 101);
        let event = backend.event_of("CONNECT").await;
        assert_eq!(event["requestContext"]["identity"]["sourceIp"], "127.0.0.9");
        assert_eq!(event["headers"]["X-Forwarded-Proto"], "http");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_clients_port_says_whether_the_node_is_ready() {
    let mut cluster = Cluster::of(3).prepare();
    cluster.spawn(0).await;
    let url = format!("http://{}/readyz", cluster.node(0).at("edge"));
    assert_eq!(http_get(&url).await.unwrap().0, 503);
    cluster.bring_up([1, 2]).await;
    cluster.wait_ready(0).await;
    assert_eq!(http_get(&url).await.unwrap().0, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn check_agrees_with_serve_about_files_from_windows() {
    let mut cluster = Cluster::of(1).prepare();
    let config = cluster.config_path(0);
    let [ca, key] = ["ca.pem", "node-0.key"].map(|name| cluster.folder().join(name));
    for file in [&config, &ca, &key] {
        let text = format!("\u{feff}{}", std::fs::read_to_string(file).unwrap());
        let text = text.replace('\n', "\r\n");
        let wide = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(file, if *file == ca { text.into_bytes() } else { wide }).unwrap();
    }
    let check = || {
        let ended = check(&config);
        (ended.code == 0, ended.stderr)
    };
    assert_eq!(check(), (true, String::new()));
    cluster.bring_up([0]).await;

    std::fs::write(&key, "").unwrap();
    assert!(matches!(check(), (false, error) if error.contains("node-0.key")));
    std::fs::remove_file(&key).unwrap();
    assert!(matches!(check(), (true, warning) if warning.contains("node-0.key")));
}

#[test]
fn check_names_a_template_that_will_fail() {
    let template = r#"request_templates: { $default: '#if(true)$input.json("$.a[0:1]")#end' }"#;
    let apis = backend_api("http://backend.test/")
        .replace("HTTP_EVENT,", &format!("HTTP, integration_method: POST, {template}, integration_responses: {{ $default: {{}} }},"));
    let cluster = Cluster::of(1).apis(apis).prepare();
    let warning = check(&cluster.config_path(0)).stderr;
    assert!(warning.contains("request_templates.$default: will fail at line 1"), "{warning}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_is_called_in_its_region_and_may_reply_as_at_aws() {
    let lambda = Server::start(|request| {
        let reply = if request.target.contains("door") {
            let statement = json!({ "Effect": "Allow", "Action": "*", "Resource": "*" });
            let policy = json!({ "Version": "2012-10-17", "Statement": [statement] });
            json!({ "principalId": 7, "policyDocument": policy, "context": { "team": null } })
        } else if request.text().contains(r#""eventType":"CONNECT""#) {
            json!({ "statusCode": "200" })
        } else {
            json!({ "body": "fine", "isBase64Encoded": "false" })
        };
        Reply::new(200, "", reply.to_string())
    })
    .await;
    let apis = backend_api("arn:aws:lambda:eu-west-1:123456789012:function:f:$LATEST.PUBLISHED")
        .replace("HTTP_EVENT", "AWS_PROXY")
        .replace("$connect: {", "$connect: { authorization_type: CUSTOM, authorizer_id: door,")
        + "    authorizers: { door: { authorizer_type: REQUEST, authorizer_uri: door } }\n";
    let aws = format!("aws: {{ lambda_endpoint: '{}', access_key_id: a }}", lambda.url());
    let builder = Cluster::of(1).apis(apis).settings(aws);
    let cluster = builder.variable("AWS_SECRET_ACCESS_KEY", "s").start().await;
    let mut client = cluster.client(0).await;
    client.send("hello").await;
    assert_eq!(client.text().await, "fine");
    assert!(lambda.request().await.header("authorization").unwrap().contains("/us-east-1/"));
    let connect = lambda.request().await;
    assert!(connect.header("authorization").unwrap().contains("/eu-west-1/"));
    assert!(connect.text().contains(r#""principalId":"7""#), "{}", connect.text());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_token_gives_its_lists_to_the_backend_and_names_groups() {
    let (backend, key) = (Backend::start(|_| (200, String::new())).await, SigningKey::new("k"));
    let issuer = Issuer::start(&[&key]).await;
    let apis = backend_api(&backend.url())
        .replace("$connect: {", "$connect: { authorization_type: JWT, authorizer_id: a,")
        + &format!(
            "    authorizers: {{ a: {{ authorizer_type: JWT, groups_claim: realm.roles, kept_claims: [teams, realm.roles], \
             identity_source: [route.request.header.Authorization], \
             jwt_configuration: {{ issuer: i, audience: [chat], jwks_uri: '{}' }} }} }}\n",
            issuer.url()
        );
    let cluster = Cluster::of(3).apis(apis).steady().start().await;
    let (teams, realm) = (json!(vec!["t".repeat(36); 200]), json!({ "roles": ["a,b", "c"] }));
    let claims = json!({ "iss": "i", "aud": "chat", "exp": now_ms() / 1000 + 600, "teams": teams, "realm": realm });
    let token = key.token(&claims);
    assert!(token.len() > 10_000);
    let _client = cluster.handshake("/dev", &[("authorization", &token)]).await.unwrap();
    let event = backend.event().await;
    assert_eq!(event["requestContext"]["authorizer"]["teams"], teams.to_string());
    assert_eq!(event["requestContext"]["authorizer"]["realm"], realm.to_string());
    assert_eq!(event["requestContext"]["authorizer"].get("iss"), None);
    let request = GetConnectionRequest { connection_id: id_in(&event) };
    let found = cluster.grpc(1).await.get_connection(request).await.unwrap().into_inner();
    assert_eq!(found.connection.unwrap().groups, ["a,b", "c"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backend_with_a_private_authority_is_called_through_a_proxy() {
    let backend = Server::start(|_| Reply::new(200, "", "fine")).await;
    let certificate = "cert_file: own.pem, key_file: own.key";
    for (variable, settings, is_called) in [
        ("OTHER", format!("ca_file: private.pem, {certificate}"), true),
        ("SSL_CERT_FILE", certificate.to_owned(), true),
        ("AWS_CA_BUNDLE", certificate.to_owned(), true),
        ("OTHER", certificate.to_owned(), false),
        ("SSL_CERT_FILE", String::new(), false),
    ] {
        let builder = Cluster::of(1).apis(backend_api("https://backend.test/"));
        let mut cluster = builder.settings(format!("integrations: {{ {settings} }}")).prepare();
        let proxy = proxy_with_tls(cluster.folder(), "backend.test", backend.address()).await;
        let authority = cluster.folder().join("private.pem").display().to_string();
        let environment =
            [(variable, authority), ("HTTPS_PROXY", format!("http://ann:pw@{proxy}"))];
        cluster.set_launch(0, environment.map(|(name, value)| (name.to_owned(), value)).to_vec());
        cluster.bring_up([0]).await;
        assert_eq!(cluster.try_client(0).await.is_ok(), is_called, "{variable}, {settings}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_authority_of_backends_takes_effect_without_a_restart() {
    let backend = Server::start(|_| Reply::new(200, "", "fine")).await;
    let settings = "integrations: { ca_file: trusted.pem, cert_file: own.pem, key_file: own.key }";
    for (before, after, outcome, is_called) in [
        ("other.pem", "private.pem", "applied", true),
        ("private.pem", "other.pem", "applied", false),
        ("private.pem", "own.key", "refused", true),
    ] {
        let builder = Cluster::of(1).apis(backend_api("https://backend.test/"));
        let mut cluster = builder.settings(settings).prepare();
        let folder = cluster.folder().to_owned();
        let proxy = proxy_with_tls(&folder, "backend.test", backend.address()).await;
        std::fs::write(folder.join("other.pem"), Authority::new().pem()).unwrap();
        std::fs::copy(folder.join(before), folder.join("trusted.pem")).unwrap();
        cluster.set_launch(0, vec![("HTTPS_PROXY".to_owned(), format!("http://ann:pw@{proxy}"))]);
        cluster.bring_up([0]).await;

        std::fs::copy(folder.join(after), folder.join("trusted.pem")).unwrap();
        let reloads = format!("posthorn_certificate_reloads_total{{outcome=\"{outcome}\"}}");
        cluster.await_metric(0, &reloads, 1.0).await;
        assert_eq!(cluster.try_client(0).await.is_ok(), is_called, "{before}, {after}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_certificate_of_a_backend_must_have_its_name() {
    let backend = Server::start(|_| Reply::new(200, "", "fine")).await;
    let settings = "integrations: { ca_file: private.pem, cert_file: own.pem, key_file: own.key }";
    let builder = Cluster::of(1).apis(backend_api("https://other.test/"));
    let mut cluster = builder.settings(settings).prepare();
    let proxy = proxy_with_tls(cluster.folder(), "other.test", backend.address()).await;
    cluster.set_launch(0, vec![("HTTPS_PROXY".to_owned(), format!("http://ann:pw@{proxy}"))]);
    cluster.bring_up([0]).await;
    assert!(cluster.try_client(0).await.is_err());
    cluster.await_log(0, "not valid for name").await;
}

/// systemd restarts a node after this exit code, but not after that of an invalid configuration.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_cannot_listen_for_other_nodes_exits_with_code_3() {
    let cluster = Cluster::of(1).start().await;
    let (code, error) = cluster.start_expecting_exit(0).await;
    assert!(code == Some(3) && error.contains("fabric: cannot listen"), "{code:?}: {error}");
}

/// Answers `CONNECT` to `host`, and then plays `backend.test` with mutual TLS. Writes the files that a node needs for this.
async fn proxy_with_tls(folder: &Path, host: &'static str, backend: SocketAddr) -> SocketAddr {
    let authority = Authority::new();
    std::fs::write(folder.join("private.pem"), authority.pem()).unwrap();
    authority.issue(&["node"]).write(folder, "own");
    let server = authority.issue(&["backend.test"]);
    server.write(folder, "backend");
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.pem().as_bytes()).unwrap()).unwrap();
    let key = PrivateKeyDer::from_pem_file(folder.join("backend.key")).unwrap();
    let provider = posthorn_tls::provider();
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(vec![server.certificate], key);
    let tls = TlsAcceptor::from(Arc::new(config.unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, mut head) = (listener.accept().await.unwrap().0, String::new());
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap().into());
        }
        assert!(
            head.starts_with(&format!("CONNECT {host}:443 ")) && head.contains("Basic YW5uOnB3")
        );
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        if let Ok(mut stream) = tls.accept(stream).await {
            let mut backend = TcpStream::connect(backend).await.unwrap();
            let _ = tokio::io::copy_bidirectional(&mut stream, &mut backend).await;
        }
    });
    address
}
