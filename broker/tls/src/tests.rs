//! Tests of TLS handshakes, in memory.

use std::fs;
use std::sync::Arc;

use posthorn_config::node::tls::CertificateFiles;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{default_provider, kx_group};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ProtocolVersion, RootCertStore, SupportedProtocolVersion};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio_rustls::TlsConnector;

use super::*;

const BOTH: &[&SupportedProtocolVersion] = &[&version::TLS13, &version::TLS12];

/// A certificate authority, and the files of the certificates that it issued.
struct TestAuthority {
    folder: TempDir,
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

/// A client's certificate and key.
struct TlsIdentity {
    certificate: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
}

#[tokio::test]
async fn clients_get_the_certificate_for_the_requested_name_or_the_first() {
    let authority = TestAuthority::new();
    let first = authority.write("first", &["one.example"]);
    let second = authority.write("second", &["two.example", "*.two.example"]);
    let more_certificates = vec![CertificateFiles {
        cert_file: authority.file("second.pem"),
        key_file: authority.file("second.key"),
    }];
    let settings = TlsSettings { more_certificates, ..authority.settings("first") };
    let tls = ServerTls::load(&settings, &["http/1.1"]).unwrap();
    for (name, expected) in [
        ("one.example", &first),
        ("two.example", &second),
        ("TWO.example", &second),
        ("a.two.example", &second),
    ] {
        let shown = shake_hands(&tls, name, authority.client(None, BOTH)).await;
        assert_eq!(shown.as_ref(), Ok(expected), "{name}");
    }
    for name in ["a.b.two.example", "example", "192.0.2.1"] {
        let error = shake_hands(&tls, name, authority.client(None, BOTH)).await.unwrap_err();
        assert!(error.contains("not valid for name"), "{name}: {error}");
    }
}

#[tokio::test]
async fn both_tls_versions_work_and_alpn_selects_a_common_protocol() {
    let authority = TestAuthority::new();
    let certificate = authority.write("own", &["own.example"]);
    let tls = ServerTls::load(&authority.settings("own"), &["h2", "http/1.1"]).unwrap();
    for version in BOTH {
        let mut client = authority.client(None, &[version]);
        client.alpn_protocols = vec![b"http/1.1".to_vec()];
        assert_eq!(shake_hands(&tls, "own.example", client).await, Ok(certificate.clone()));
    }
    let mut client = authority.client(None, BOTH);
    client.alpn_protocols = vec![b"spdy".to_vec()];
    let error = shake_hands(&tls, "own.example", client).await.unwrap_err();
    assert!(error.contains("NoApplicationProtocol"), "{error}");
}

#[tokio::test]
async fn connections_to_nodes_use_the_post_quantum_key_exchange() {
    let authority = TestAuthority::new();
    authority.write("own", &["own.example"]);
    let tls = ServerTls::load(&authority.settings("own"), &[]).unwrap();
    let roots = read_roots(&authority.file("ca.pem")).unwrap();
    let config = BackendTls::trusting(roots).post_quantum_client_config();

    let (near, far) = tokio::io::duplex(64 * 1024);
    let name = ServerName::try_from("own.example").unwrap();
    let client = TlsConnector::from(Arc::new(config)).connect(name, near);
    let (server, _client) = tokio::join!(tls.accept(far), client);
    let server = server.map_err(|(failure, _)| failure.error).unwrap();
    let group = server.session().negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), rustls::NamedGroup::X25519MLKEM768);
    assert_eq!(server.session().handshake_kind(), Some(rustls::HandshakeKind::Full));
}

#[tokio::test]
async fn a_client_gets_the_post_quantum_key_exchange_or_else_its_first_choice() {
    use kx_group::{SECP256R1, SECP384R1, X25519, X25519MLKEM768};

    let authority = TestAuthority::new();
    authority.write("own", &["own.example"]);
    let tls = ServerTls::load(&authority.settings("own"), &[]).unwrap();
    let roots = Arc::new(read_roots(&authority.file("ca.pem")).unwrap());
    let tls13 = &BOTH[..1];
    // The client sends keys for X25519MLKEM768 if it has that, and for its first other group. So no
    // handshake needs a second round trip.
    for (groups, versions, expected) in [
        (vec![X25519, SECP256R1, SECP384R1], BOTH, X25519),
        (vec![SECP256R1, SECP384R1, X25519], BOTH, SECP256R1),
        (vec![SECP384R1, X25519, SECP256R1], BOTH, SECP384R1),
        (vec![SECP384R1], BOTH, SECP384R1),
        (vec![X25519MLKEM768, X25519, SECP384R1], tls13, X25519MLKEM768),
        (vec![X25519MLKEM768, SECP384R1], tls13, X25519MLKEM768),
        (vec![X25519, X25519MLKEM768], tls13, X25519MLKEM768),
        (vec![SECP384R1, X25519MLKEM768], tls13, X25519MLKEM768),
    ] {
        let provider = Arc::new(CryptoProvider { kx_groups: groups.clone(), ..default_provider() });
        for &version in versions {
            let config = ClientConfig::builder_with_provider(provider.clone())
                .with_protocol_versions(&[version])
                .unwrap()
                .with_root_certificates(roots.clone())
                .with_no_client_auth();
            // The pipe is so small that the ClientHello arrives in pieces.
            let (near, far) = tokio::io::duplex(100);
            let server = async {
                let mut stream = tls.accept(far).await.map_err(|(failure, _)| failure.error)?;
                stream.shutdown().await?;
                Ok(stream)
            };
            let client = async {
                let name = ServerName::try_from("own.example").unwrap();
                let mut stream = TlsConnector::from(Arc::new(config)).connect(name, near).await?;
                stream.read_to_end(&mut Vec::new()).await?;
                Ok::<_, io::Error>(stream)
            };
            let (server, _client) = tokio::try_join!(server, client).unwrap();

            let group = server.session().negotiated_key_exchange_group().unwrap();
            let negotiated = (group.name(), server.session().handshake_kind());
            let without_retry = Some(rustls::HandshakeKind::Full);
            assert_eq!(negotiated, (expected.name(), without_retry), "{groups:?}, {version:?}");
        }
    }
}

#[test]
fn the_first_message_to_a_backend_fits_into_one_packet() {
    let config = Arc::<BackendTls>::default().client_config();
    let name = ServerName::try_from("backend.example").unwrap();
    let mut client = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
    let bytes = client.write_tls(&mut Vec::new()).unwrap();
    assert!((1..=536).contains(&bytes), "{bytes} bytes");
}

#[tokio::test]
async fn client_certificates_must_be_valid_and_from_the_trusted_authority() {
    let authority = TestAuthority::new();
    let other = TestAuthority::new();
    authority.write("own", &["own.example"]);
    let ca_file = authority.file("clients.pem");
    fs::copy(authority.file("ca.pem"), &ca_file).unwrap();
    let with = |certificate| {
        let clients = Some(ClientTrust { ca_file: ca_file.clone(), certificate });
        ServerTls::load(&TlsSettings { clients, ..authority.settings("own") }, &[]).unwrap()
    };
    let required = with(ClientCertificate::Required);
    let optional = with(ClientCertificate::Optional);
    let mut params = CertificateParams::new(vec!["late.example".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let late = || authority.sign(&params);
    let good = || authority.issue(&["client.example"]);
    let strange = || other.issue(&["client.example"]);
    for version in BOTH {
        for (what, tls, identity, is_let_in) in [
            ("no certificate, required", &required, None, false),
            ("no certificate, optional", &optional, None, true),
            ("valid, required", &required, Some(good()), true),
            ("valid, optional", &optional, Some(good()), true),
            ("from another authority, required", &required, Some(strange()), false),
            ("from another authority, optional", &optional, Some(strange()), false),
            ("expired, required", &required, Some(late()), false),
        ] {
            let client = authority.client(identity, &[version]);
            let shaken = shake_hands(tls, "own.example", client).await;
            assert_eq!(shaken.is_ok(), is_let_in, "{what}: {shaken:?}");
        }
    }
}

#[tokio::test]
async fn data_passes_in_pieces_of_any_size_while_keys_change() {
    let authority = TestAuthority::new();
    authority.write("own", &["own.example"]);
    let tls = ServerTls::load(&authority.settings("own"), &[]).unwrap();
    let sent: Vec<u8> = (0..200_000u32).map(|number| (number % 251) as u8).collect();
    for (version, pipe_bytes) in
        [(BOTH[0], 11), (BOTH[1], 11), (BOTH[0], 30_000), (BOTH[1], 1 << 20)]
    {
        let (near, far) = tokio::io::duplex(pipe_bytes);
        let echo = async {
            let mut stream = tls.accept(far).await.map_err(|(failure, _)| failure.error)?;
            let mut received = Vec::new();
            stream.read_to_end(&mut received).await?;
            stream.write_all(&received).await?;
            stream.shutdown().await
        };
        let client = async {
            let config = Arc::new(authority.client(None, &[version]));
            let name = ServerName::try_from("own.example").unwrap();
            let mut stream = TlsConnector::from(config).connect(name, near).await?;
            for piece in sent.chunks(33_333) {
                stream.write_all(piece).await?;
                if *version == version::TLS13 {
                    stream.get_mut().1.refresh_traffic_keys().unwrap();
                }
            }
            stream.shutdown().await?;
            let mut received = Vec::new();
            stream.read_to_end(&mut received).await?;
            Ok::<_, io::Error>(received)
        };
        let (echoed, received) = tokio::join!(echo, client);
        echoed.unwrap();
        assert!(received.unwrap() == sent, "{version:?}, {pipe_bytes}");
    }
}

#[tokio::test]
async fn a_header_and_its_payload_are_written_together_up_to_a_limit() {
    let (mut server, mut client) = connected().await;
    let parts = [vec![1; 4], vec![], vec![2; 32 * 1024], vec![3; 32 * 1024], vec![4]];
    let slices: Vec<_> = parts.iter().map(|part| std::io::IoSlice::new(part)).collect();
    let written = server.write_vectored(&slices).await.unwrap();
    assert_eq!(written, 33 * 1024);
    let mut received = Vec::new();
    tokio::try_join!(server.shutdown(), client.read_to_end(&mut received)).unwrap();
    assert!(received == parts.concat()[..written]);
}

#[tokio::test]
async fn a_client_that_disappears_is_not_one_that_has_ended() {
    let (mut server, client) = connected().await;
    drop(client);
    let error = server.read_u8().await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
}

#[tokio::test]
async fn a_connection_can_be_closed_after_an_invalid_record() {
    let (mut server, mut client) = connected().await;
    client.get_mut().0.write_all(&[23, 3, 3, 0, 20, 1, 2, 3]).await.unwrap();
    client.get_mut().0.write_all(&[0; 17]).await.unwrap();
    let error = server.read_u8().await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    server.shutdown().await.unwrap();
    let error = client.read_u8().await.unwrap_err().to_string();
    assert!(error.contains("BadRecordMac"), "{error}");
}

#[tokio::test]
async fn what_is_no_handshake_gets_an_alert() {
    let authority = TestAuthority::new();
    authority.write("own", &["own.example"]);
    let tls = ServerTls::load(&authority.settings("own"), &[]).unwrap();
    // A ClientHello of 16 MB, in records of 16 KiB.
    let mut endless = vec![1, 255, 255, 255];
    endless.resize(1 << 20, 0);
    let records = endless
        .chunks(16_384)
        .flat_map(|part| [&[22, 3, 1][..], &(part.len() as u16).to_be_bytes(), part].concat());
    for (what, bytes, has_alert) in [
        ("plain text", b"GET / HTTP/1.1\r\n\r\n".to_vec(), true),
        ("an endless message", records.collect(), false),
    ] {
        let (mut near, far) = tokio::io::duplex(16 * 1024);
        let client = async {
            let _ = near.write_all(&bytes).await;
            let mut response = Vec::new();
            near.read_to_end(&mut response).await.map(|_| response)
        };
        let server =
            async { tls.accept(far).await.map_err(|(failure, _)| failure.error.kind()).err() };
        let (response, error) = tokio::join!(client, server);
        assert_eq!(error, Some(io::ErrorKind::InvalidData), "{what}");
        const ALERT: u8 = 21;
        assert_eq!(response.unwrap().first() == Some(&ALERT), has_alert, "{what}");
    }
}

#[test]
fn the_earliest_expiry_of_several_certificates_is_reported() {
    let authority = TestAuthority::new();
    let mut params = CertificateParams::new(vec!["own.example".to_owned()]).unwrap();
    let expiry = |certificates: &[&CertificateDer<'static>]| {
        first_expiry(&certificates.iter().copied().cloned().collect::<Vec<_>>())
    };
    params.not_after = rcgen::date_time_ymd(2040, 1, 1);
    let later = authority.sign(&params).certificate;
    params.not_after = rcgen::date_time_ymd(2039, 1, 1);
    let sooner = authority.sign(&params).certificate;
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let long_ago = authority.sign(&params).certificate;
    params.not_after = rcgen::date_time_ymd(9999, 12, 31) + time::Duration::seconds(86_399);
    let never = authority.sign(&params).certificate;
    assert_eq!(expiry(&[&later]), Some(2_208_988_800));
    assert_eq!(expiry(&[&never, &later, &sooner]), Some(2_177_452_800));
    assert_eq!(expiry(&[&sooner, &long_ago]), Some(1_577_836_800));
    assert_eq!(expiry(&[&never]), None);
}

#[tokio::test]
async fn an_invalid_certificate_keeps_the_previous_one() {
    let authority = TestAuthority::new();
    let old = authority.write("own", &["own.example"]);
    let tls = ServerTls::load(&authority.settings("own"), &[]).unwrap();
    let shown = || shake_hands(&tls, "own.example", authority.client(None, BOTH));
    fs::write(authority.file("own.pem"), "nonsense").unwrap();
    let error = tls.reload().unwrap_err().to_string();
    assert!(error.contains("own.pem: contains no PEM certificate"), "{error}");
    assert_eq!(shown().await, Ok(old.clone()));

    let key = fs::read(authority.file("own.key")).unwrap();
    let new = authority.write("own", &["own.example"]);
    fs::write(authority.file("own.key"), key).unwrap();
    let error = tls.reload().unwrap_err().to_string();
    assert!(error.contains("own.key: "), "the key does not match the certificate: {error}");
    assert_eq!(shown().await, Ok(old));

    assert_ne!(authority.write("own", &["own.example"]), new);
    tls.reload().unwrap();
    let newest = CertificateDer::from_pem_file(authority.file("own.pem")).unwrap();
    assert_eq!(shown().await, Ok(newest));
}

impl TestAuthority {
    fn new() -> TestAuthority {
        let folder = tempfile::tempdir().unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        fs::write(folder.path().join("ca.pem"), certificate.pem()).unwrap();
        let certificate = certificate.der().clone();
        TestAuthority { folder, certificate, issuer: Issuer::new(params, key) }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Writes a certificate for these names, and its key.
    fn write(&self, stem: &str, names: &[&str]) -> CertificateDer<'static> {
        let key = KeyPair::generate().unwrap();
        let params =
            CertificateParams::new(names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>());
        let certificate = params.unwrap().signed_by(&key, &self.issuer).unwrap();
        fs::write(self.file(&format!("{stem}.pem")), certificate.pem()).unwrap();
        fs::write(self.file(&format!("{stem}.key")), key.serialize_pem()).unwrap();
        certificate.der().clone()
    }

    fn issue(&self, names: &[&str]) -> TlsIdentity {
        let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
        self.sign(&CertificateParams::new(names).unwrap())
    }

    fn sign(&self, params: &CertificateParams) -> TlsIdentity {
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap().der().clone();
        TlsIdentity { certificate, key: PrivateKeyDer::try_from(key.serialize_der()).unwrap() }
    }

    fn settings(&self, stem: &str) -> TlsSettings {
        TlsSettings {
            cert_file: self.file(&format!("{stem}.pem")),
            key_file: self.file(&format!("{stem}.key")),
            more_certificates: Vec::new(),
            clients: None,
        }
    }

    /// Returns the configuration of a client that trusts this authority.
    fn client(
        &self,
        identity: Option<TlsIdentity>,
        versions: &[&'static SupportedProtocolVersion],
    ) -> ClientConfig {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate.clone()).unwrap();
        let builder = ClientConfig::builder_with_provider(crate::provider())
            .with_protocol_versions(versions)
            .unwrap()
            .with_root_certificates(roots);
        match identity {
            None => builder.with_no_client_auth(),
            Some(TlsIdentity { certificate, key }) => {
                builder.with_client_auth_cert(vec![certificate], key).unwrap()
            }
        }
    }
}

/// Returns both ends of a connection after the handshake.
async fn connected() -> (TlsStream<DuplexStream>, tokio_rustls::client::TlsStream<DuplexStream>) {
    let authority = TestAuthority::new();
    authority.write("own", &["own.example"]);
    let tls = ServerTls::load(&authority.settings("own"), &[]).unwrap();
    let (near, far) = tokio::io::duplex(64 * 1024);
    let connector = TlsConnector::from(Arc::new(authority.client(None, BOTH)));
    let client = connector.connect(ServerName::try_from("own.example").unwrap(), near);
    let (server, client) = tokio::join!(tls.accept(far), client);
    (server.map_err(|(failure, _)| failure.error).unwrap(), client.unwrap())
}

/// Sends a byte in each direction. Returns the server's certificate, or the client's error.
async fn shake_hands(
    tls: &Arc<ServerTls>,
    name: &str,
    client: ClientConfig,
) -> Result<CertificateDer<'static>, String> {
    let (near, far) = tokio::io::duplex(64 * 1024);
    let tls = tls.clone();
    let server = tokio::spawn(async move {
        let mut stream = tls.accept(far).await.map_err(|(failure, _)| failure.error)?;
        let byte = stream.read_u8().await?;
        stream.write_u8(byte).await?;
        stream.flush().await
    });
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let client = async {
        let mut stream = TlsConnector::from(Arc::new(client)).connect(name, near).await?;
        stream.write_u8(7).await?;
        stream.flush().await?;
        stream.read_u8().await?;
        let (_, session) = stream.get_ref();
        assert!(matches!(
            session.protocol_version(),
            Some(ProtocolVersion::TLSv1_2 | ProtocolVersion::TLSv1_3)
        ));
        Ok::<_, std::io::Error>(session.peer_certificates().unwrap()[0].clone())
    };
    let shown = client.await;
    server.abort();
    shown.map_err(|error| error.to_string())
}
