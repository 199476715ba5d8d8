//! Tests of certificate files: errors name the file, and files may be replaced.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use quinn::crypto::rustls::QuicServerConfig;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{default_provider, kx_group};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::*;

#[test]
fn only_the_owner_can_read_a_key_file() {
    let town = TestCluster::new();
    let files = town.settings(1).files;
    let mode = |file: &Path| fs::metadata(file).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&files.key_file), 0o600);
    // The mode is the same if the file existed before and was readable by everyone.
    fs::set_permissions(&files.key_file, fs::Permissions::from_mode(0o644)).unwrap();
    town.settings(1);
    assert_eq!(mode(&files.key_file), 0o600);
}

#[test]
fn a_key_whose_signatures_peers_would_reject_is_an_error() {
    let town = TestCluster::new();
    let files = town.settings(1).files;
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512).unwrap();
    let params = rcgen::CertificateParams::new(["node-1.posthorn".to_owned()]).unwrap();
    fs::write(&files.cert_file, params.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(&files.key_file, key.serialize_pem()).unwrap();

    let error = files.check(&cluster("posthorn"), NodeId(1)).unwrap_err().to_string();
    assert!(error.contains("node-1.key: ") && error.contains("P-384 or Ed25519"), "{error}");
}

#[test]
fn errors_in_certificate_files_name_the_file() {
    let town = TestCluster::new();
    let good = town.settings(1).files;
    let others = town.settings(2).files;
    let stranger = TestCluster::new();
    let strangers = stranger.settings(1).files;
    let write_file = |name: &str, text: &str| {
        let file = town.certificate_dir.path().join(name);
        fs::write(&file, text).unwrap();
        file
    };
    let garbage =
        write_file("garbage", "-----BEGIN CERTIFICATE-----\n!!!\n-----END CERTIFICATE-----\n");
    let cases = [
        (TlsFiles { ca_file: "/nowhere/ca".into(), ..good.clone() }, "/nowhere/ca: No such file"),
        (
            TlsFiles { ca_file: write_file("empty", ""), ..good.clone() },
            "empty: contains no PEM certificate",
        ),
        (TlsFiles { cert_file: garbage.clone(), ..good.clone() }, "garbage: invalid PEM"),
        (TlsFiles { key_file: garbage, ..good.clone() }, "garbage: invalid PEM"),
        (TlsFiles { key_file: others.key_file.clone(), ..good.clone() }, "node-2.key: "),
        (others, "node-2.pem: the certificate must name node-1.posthorn"),
        (TlsFiles { ca_file: strangers.ca_file, ..good.clone() }, "not signed by an authority of"),
    ];
    for (files, expected) in cases {
        let loaded = TlsIdentity::load(&files, &cluster("posthorn"), NodeId(1));
        let error = loaded.unwrap_err().to_string();
        assert!(error.contains(expected), "{error:?} should say {expected:?}");
    }
    assert!(TlsIdentity::load(&good, &cluster("posthorn"), NodeId(1)).is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_stay_open_when_certificates_are_replaced() {
    let town = TestCluster::new();
    let (one, two) = (town.start(1), town.start(2));
    one.call(&two.peer(), ECHO, "").await.unwrap();

    // Replace all files by those of another authority.
    let authority = DevAuthority::new(&cluster("posthorn")).unwrap();
    for node in [&one, &two] {
        authority.write(town.certificate_dir.path(), node.fabric.identity().node).unwrap();
        node.fabric.reload().unwrap();
    }
    one.call(&two.peer(), ECHO, "").await.unwrap();
    assert_eq!(one.dialed(Purpose::Control), 1);

    one.fabric.drop_connections(NodeId(2));
    until("the connection was closed", || one.open(Purpose::Control) == 0).await;
    call_until_answered(&one, &two.peer()).await;
    assert_eq!(one.dialed(Purpose::Control), 2);

    // A node that trusts only the old authority is rejected.
    let old_cluster = TestCluster { certificate_dir: tempfile::tempdir().unwrap(), ..town };
    let late = old_cluster.start(3);
    let error = late.call(&two.peer(), ECHO, "").await.unwrap_err();
    let CallError::Unreachable(DialError::Refused(rejection)) = error else { panic!("{error}") };
    assert_eq!(rejection.cause, RefusalCause::UntrustedCertificate);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_certificate_keeps_the_previous_one() {
    let town = TestCluster::new();
    let (one, two) = (town.start(1), town.start(2));
    fs::write(&one.fabric.common.settings.files.cert_file, "nonsense").unwrap();
    let error = one.fabric.reload().unwrap_err().to_string();
    assert!(error.contains("node-1.pem: contains no PEM certificate"), "{error}");
    one.call(&two.peer(), ECHO, "").await.unwrap();
    two.call(&one.peer(), ECHO, "").await.unwrap();
}

#[tokio::test]
async fn a_node_without_the_post_quantum_key_exchange_is_dialed_in_one_round_trip() {
    let town = TestCluster::new();
    let files = town.settings(2).files;
    let kx_groups = vec![kx_group::SECP384R1, kx_group::X25519, kx_group::SECP256R1];
    let provider = CryptoProvider { kx_groups, ..default_provider() };
    let chain = posthorn_tls::read_chain(&files.cert_file).unwrap();
    let key = posthorn_tls::read_key(&files.key_file).unwrap();
    let certified_key = Arc::new(CertifiedKey::from_der(chain, key, &provider).unwrap());
    let counter = Arc::new(HelloCounter { certified_key, hellos: AtomicU64::new(0) });
    let mut config = rustls::ServerConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(counter.clone());
    config.alpn_protocols = vec![b"test".to_vec()];
    let config = Arc::new(QuicServerConfig::try_from(config).unwrap());
    let loopback = "127.0.0.1:0".parse().unwrap();
    let server = quinn::Endpoint::server(quinn::ServerConfig::with_crypto(config), loopback);
    let server = server.unwrap();

    let one = TlsIdentity::load(&town.settings(1).files, &cluster("posthorn"), NodeId(1)).unwrap();
    let config = one.client_config(b"test", Arc::default()).unwrap();
    let config = quinn::ClientConfig::new(Arc::new(config));
    let client = quinn::Endpoint::client(loopback).unwrap();
    let dialing = client.connect_with(config, server.local_addr().unwrap(), "node-2.posthorn");
    let accepting = async { server.accept().await.unwrap().await };
    within(async { tokio::try_join!(dialing.unwrap(), accepting) }).await.unwrap();
    assert_eq!(counter.hellos.load(Ordering::Relaxed), 1);
}

/// Presents one certificate, and counts the ClientHello messages. A second round trip has its own.
#[derive(Debug)]
struct HelloCounter {
    certified_key: Arc<CertifiedKey>,
    hellos: AtomicU64,
}

impl ResolvesServerCert for HelloCounter {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.hellos.fetch_add(1, Ordering::Relaxed);
        Some(self.certified_key.clone())
    }
}

/// Calls a peer until it responds. The first attempts may fail, because the connection was just
/// lost.
async fn call_until_answered(node: &TestNode, to: &Peer) {
    within(async {
        while node.call(to, ECHO, "").await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}
