//! Tests of unexpected traffic: noise, clients without certificates, and nodes that violate the
//! protocol.

use posthorn_proto::cluster::v1::{Hello, LaneAttach, LaneAttached};
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Connection, ConnectionError, Endpoint, VarInt};
use rcgen::{CertificateParams, date_time_ymd};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{default_provider, kx_group};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::version::TLS13;
use rustls::{DigitallySignedStruct, SignatureScheme};
use tokio::net::UdpSocket;

use super::*;
use crate::connections::wire::{read_message, write_message};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_datagrams_do_not_affect_nodes() {
    let town = TestCluster::new();
    let (one, two) = (town.start(1), town.start(2));
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut random = 0x9e37_79b9_7f4a_7c15_u64;
    for round in 0..5_000_usize {
        let mut noise = vec![0; round % 1_500];
        for byte in &mut noise {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            *byte = random.to_le_bytes()[0];
        }
        // Every second datagram looks like the first packet of a connection.
        if round % 2 == 0 && noise.len() > 5 {
            noise[..5].copy_from_slice(&[0xc3, 0, 0, 0, 1]);
        }
        socket.send_to(&noise, two.fabric.local_address()).await.unwrap();
    }
    one.call(&two.peer(), ECHO, "").await.unwrap();
    one.post(&two.peer(), 1, "frame").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_accepts_the_post_quantum_key_exchange_and_the_classical_ones() {
    let town = TestCluster::new();
    let two = town.start(2);
    let certificate = town.authority.node(NodeId(1)).unwrap();
    let alpn = crate::connections::wire::alpn(Purpose::Control);
    for group in [kx_group::X25519MLKEM768, kx_group::X25519, kx_group::SECP384R1] {
        let provider = CryptoProvider { kx_groups: vec![group], ..default_provider() };
        let dialed = dial_with_provider(&two, Some(&certificate), alpn, Arc::new(provider)).await;
        assert_eq!(dialed.err(), None, "{:?}", group.name());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_certificates_are_rejected_and_counted_by_cause() {
    let town = TestCluster::new();
    let two = town.start(2);
    let with_names = |names: &[&str]| {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        Some(town.authority.sign(CertificateParams::new(names).unwrap()).unwrap())
    };
    let expired = {
        let mut params = CertificateParams::new(vec!["node-1.posthorn".to_owned()]).unwrap();
        params.not_after = date_time_ymd(2020, 1, 1);
        Some(town.authority.sign(params).unwrap())
    };
    let cases = [
        (None, RefusalCause::NoCertificate),
        (
            Some(TestCluster::new().authority.node(NodeId(1)).unwrap()),
            RefusalCause::UntrustedCertificate,
        ),
        (expired, RefusalCause::ExpiredCertificate),
        (with_names(&["node-1.other"]), RefusalCause::AnotherClusterName),
        (with_names(&["*.posthorn"]), RefusalCause::NoNodeName),
        (with_names(&[]), RefusalCause::NoNodeName),
        (with_names(&["node-1.posthorn", "node-2.posthorn"]), RefusalCause::NoNodeName),
    ];
    for (tls_identity, cause) in cases {
        let before = two.rejected(cause);
        let error = match dial(&two, tls_identity.as_ref(), Purpose::Control).await {
            Ok(connection) => within(connection.closed()).await,
            Err(error) => error,
        };
        assert!(matches!(error, ConnectionError::ConnectionClosed(_)), "{cause:?}: {error}");
        until("it was counted", || two.rejected(cause) == before + 1).await;
    }
    assert!(two.service.callers.lock().is_empty());
    assert_eq!(two.accepted(Purpose::Control), 0);

    let one = town.start(1);
    one.call(&two.peer(), ECHO, "").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_with_another_alpn_protocol_is_rejected() {
    let town = TestCluster::new();
    let two = town.start(2);
    let tls_identity = town.authority.node(NodeId(1)).unwrap();
    let dialed = dial_with(&two, Some(&tls_identity), b"h3").await;
    assert!(matches!(dialed.unwrap_err(), ConnectionError::ConnectionClosed(_)));
    let rejected = || two.rejected(RefusalCause::FailedHandshake);
    until("it was counted", || rejected() == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_introduction_is_rejected_with_a_reason() {
    let town = TestCluster::new();
    let two = town.start(2);
    let tls_identity = town.authority.node(NodeId(1)).unwrap();

    let connection = dial(&two, Some(&tls_identity), Purpose::Control).await.unwrap();
    let (mut send, _recv) = connection.open_bi().await.unwrap();
    write_message(&mut send, &Hello { node: 3, ..hello() }).await.unwrap();
    assert_eq!(
        reason(&connection).await,
        "the introduction says node 3, but the certificate says node 1"
    );
    until("it was counted", || two.rejected(RefusalCause::AnotherNode) == 1).await;

    let connection = dial(&two, Some(&tls_identity), Purpose::Control).await.unwrap();
    let (mut send, _recv) = connection.open_bi().await.unwrap();
    send.write_all(&[0xff; 100]).await.unwrap();
    assert_eq!(
        reason(&connection).await,
        "message too long: 65535 bytes, at most 1024 are allowed"
    );
    let malformed = || two.rejected(RefusalCause::MalformedHello);
    until("it was counted", || malformed() == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_does_not_introduce_itself_is_disconnected() {
    let town = TestCluster::new();
    let mut settings = town.settings(2);
    // Two handshakes must fit into this time.
    settings.dial_timeout = Duration::from_secs(3);
    settings.limits.handshakes_max = 1;
    let two = TestNode::start(settings);
    let tls_identity = town.authority.node(NodeId(1)).unwrap();
    let silent = dial(&two, Some(&tls_identity), Purpose::Control).await.unwrap();
    // The only slot is taken, so a second connection is rejected.
    let second = dial(&two, Some(&tls_identity), Purpose::Control).await.unwrap_err();
    assert!(matches!(second, ConnectionError::ConnectionClosed(_)), "{second}");
    assert!(two.count("address_proofs_demanded") > 0);
    until("it was counted", || two.rejected(RefusalCause::TooMany) == 1).await;
    within(silent.closed()).await;
    let failed = || two.rejected(RefusalCause::FailedHandshake);
    until("it was counted", || failed() == 1).await;
    town.start(1).call(&two.peer(), ECHO, "").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_unauthenticated_connections_do_not_block_a_node() {
    let town = TestCluster::new();
    let mut settings = town.settings(2);
    settings.limits.handshakes_max = 8;
    let two = TestNode::start(settings);
    let one = town.start(1);
    let crowd = futures_util::future::join_all((0..100).map(|_| async {
        if let Ok(connection) = dial(&two, None, Purpose::Posts).await {
            within(connection.closed()).await;
        }
    }));
    let called = async {
        while one.call(&two.peer(), ECHO, "").await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    within(async { tokio::join!(crowd, called) }).await;
    assert!(two.rejected(RefusalCause::NoCertificate) > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_malformed_call_ends_only_its_own_stream() {
    let town = TestCluster::new();
    let two = town.start(2);
    let connection = introduced(&town, &two, Purpose::Control).await;
    let violations: [&[u8]; 3] = [
        // A length of one gigabyte.
        &[1, ECHO, 0x40, 0, 0, 0, 1, 2, 3],
        // Shorter than the announced length.
        &[1, ECHO, 0, 0, 0, 9, 1, 2, 3],
        // Unknown type.
        &[9, ECHO, 0, 0, 0, 0],
    ];
    for violation in violations {
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        send.write_all(violation).await.unwrap();
        send.finish().unwrap();
        within(recv.read_to_end(100)).await.unwrap_err();
    }
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    send.write_all(&[1, ECHO, 0, 0, 0, 1, 7]).await.unwrap();
    send.finish().unwrap();
    assert_eq!(within(recv.read_to_end(100)).await.unwrap(), [0, 0, 0, 0, 1, 7]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_protocol_violation_on_a_lane_ends_only_its_own_stream() {
    let town = TestCluster::new();
    let two = town.start(2);
    let connection = introduced(&town, &two, Purpose::Posts).await;
    let violations: [&[u8]; 4] = [
        // A frame of one gigabyte.
        &[1, 0, 0, 0, 0, 0, 0, 0, 1, 0x40, 0, 0, 0, 7],
        // The second frame before the first.
        &[1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 1, 7],
        // An answer to a frame that was never sent.
        &[3, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 1, 7],
        // Unknown type.
        &[77],
    ];
    for (attempt, violation) in (1..).zip(violations) {
        let (mut send, mut recv, session) = attach(&connection, 0, attempt, 0).await;
        assert_ne!(session.session, 0);
        send.write_all(violation).await.unwrap();
        within(recv.read_to_end(100)).await.unwrap_err();
        assert_eq!(two.count("lanes_broken"), attempt);
    }
    let (mut send, mut recv, _) = attach(&connection, 0, 9, 0).await;
    send.write_all(&[1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 1, 7]).await.unwrap();
    let mut answer = [0; 14];
    within(recv.read_exact(&mut answer)).await.unwrap();
    assert_eq!(answer, [3, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 1, 7]);
    assert_eq!(*two.service.posts.lock(), [Bytes::from_static(&[7])]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_latest_attachment_of_a_lane_is_served() {
    let town = TestCluster::new();
    let two = town.start(2);
    let connection = introduced(&town, &two, Purpose::Posts).await;
    let (_send, mut recv, first) = attach(&connection, 0, 5, 0).await;
    let (_newer, _, second) = attach(&connection, 0, 6, first.session).await;
    assert_eq!(second, first);
    // The previous attachment is ended, and one that arrives late is rejected.
    within(recv.read_to_end(100)).await.unwrap_err();
    for (lane, attempt) in [(0, 5), (crate::lane::LANES_MAX as u32, 1)] {
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        let request = LaneAttach { lane, attempt, ..LaneAttach::default() };
        write_message(&mut send, &request).await.unwrap();
        within(read_message::<LaneAttached>(&mut recv)).await.unwrap_err();
    }
}

/// Attaches a lane by hand, and returns its stream and the receiver's response.
async fn attach(
    connection: &Connection,
    lane: u32,
    attempt: u64,
    session: u64,
) -> (quinn::SendStream, quinn::RecvStream, LaneAttached) {
    let (mut send, mut recv) = within(connection.open_bi()).await.unwrap();
    let request = LaneAttach { lane, attempt, session, seen: 0, answer_bytes_max: 100 };
    write_message(&mut send, &request).await.unwrap();
    let attached = within(read_message(&mut recv)).await.unwrap();
    (send, recv, attached)
}

/// Connects to a node as node 1, and exchanges introductions.
async fn introduced(town: &TestCluster, to: &TestNode, purpose: Purpose) -> Connection {
    let tls_identity = town.authority.node(NodeId(1)).unwrap();
    let connection = dial(to, Some(&tls_identity), purpose).await.unwrap();
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    write_message(&mut send, &hello()).await.unwrap();
    let _: Hello = within(read_message(&mut recv)).await.unwrap();
    connection
}

fn hello() -> Hello {
    Hello { version_min: 6, version_max: 7, node: 1, process: 11, disk: 2, ..Hello::default() }
}

/// Waits until the node rejects the connection, and returns its reason.
async fn reason(connection: &Connection) -> String {
    match within(connection.closed()).await {
        ConnectionError::ApplicationClosed(close) => {
            assert_eq!(close.error_code, VarInt::from(CloseCode::Rejected));
            String::from_utf8(close.reason.to_vec()).unwrap()
        }
        other => panic!("{other}"),
    }
}

async fn dial(
    to: &TestNode,
    tls_identity: Option<&NodeCertificate>,
    purpose: Purpose,
) -> Result<Connection, ConnectionError> {
    dial_with(to, tls_identity, crate::connections::wire::alpn(purpose)).await
}

/// Connects to a node with a bare QUIC client, which presents the given certificate and protocol
/// name.
async fn dial_with(
    to: &TestNode,
    tls_identity: Option<&NodeCertificate>,
    alpn: &[u8],
) -> Result<Connection, ConnectionError> {
    dial_with_provider(to, tls_identity, alpn, posthorn_tls::provider()).await
}

/// Like [`dial_with`], with the key exchanges of `provider`.
async fn dial_with_provider(
    to: &TestNode,
    tls_identity: Option<&NodeCertificate>,
    alpn: &[u8],
    provider: Arc<CryptoProvider>,
) -> Result<Connection, ConnectionError> {
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Trusting));
    let mut config = match tls_identity {
        None => config.with_no_client_auth(),
        Some(NodeCertificate { certificate, key }) => {
            let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap();
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
            config.with_client_auth_cert(vec![certificate], key).unwrap()
        }
    };
    config.alpn_protocols = vec![alpn.to_vec()];
    let config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(config).unwrap()));
    let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = to.fabric.local_address();
    within(endpoint.connect_with(config, address, "node-2.posthorn").unwrap()).await
}

/// Accepts every server certificate.
#[derive(Debug)]
struct Trusting;

impl ServerCertVerifier for Trusting {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        posthorn_tls::provider().signature_verification_algorithms.supported_schemes()
    }
}
