//! An HTTP proxy for `posthorn dev`. It keeps the calls of local Lambda functions in Java, or of
//! executables, away from the real AWS if the user has chosen an emulator.
//!
//! Older SDKs ignore `AWS_ENDPOINT_URL`, but they use a proxy. For a host of Amazon, the proxy
//! terminates TLS with a certificate from the local cluster's certificate authority. It then passes
//! the bytes to the emulator, or to a node if the host is an `execute-api` host of API Gateway. It
//! connects to all other hosts directly.
//!
//! Invariant: the proxy never connects to a host of Amazon.

use std::error::Error;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hyper::Uri;
use posthorn_fabric::DevAuthority;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{Acceptor, ClientHello};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;

use crate::cli::print;

/// The maximum number of open connections. Further ones wait until one has closed.
const CONNECTIONS_MAX: usize = 256;
const HEAD_BYTES_MAX: usize = 64 << 10;
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
const AMAZON_DOMAINS: [&str; 3] = [".amazonaws.com", ".amazonaws.com.cn", ".api.aws"];

type ProxyError = Box<dyn Error + Send + Sync>;

/// The proxy's listener, and the places to which it redirects calls of Amazon's hosts.
pub(super) struct AwsProxy {
    pub(super) address: SocketAddr,
    listener: TcpListener,
    authority: DevAuthority,
    emulator: Uri,
    /// A node's listener for clients, which also serves `@connections`.
    edge: SocketAddr,
}

/// The head of the first request of a connection.
struct RequestHead {
    bytes: Vec<u8>,
    /// True for `CONNECT`, and false for a request without TLS.
    is_tunnel: bool,
    host: String,
    port: u16,
}

impl AwsProxy {
    pub(super) async fn bind(
        authority: DevAuthority,
        emulator: Uri,
        edge: SocketAddr,
    ) -> io::Result<AwsProxy> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        Ok(AwsProxy { address: listener.local_addr()?, listener, authority, emulator, edge })
    }

    /// Accepts and serves connections. Never returns.
    pub(super) async fn serve(self) {
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                    match accepted {
                        Ok((socket, _)) => connections.push(self.serve_connection(socket)),
                        Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
                    }
                }
                // Ignore errors here: the function that made the call reports a broken connection.
                Some(_) = connections.next() => (),
            }
        }
    }

    /// Reads the first request, connects to its server, and then copies bytes in both directions.
    async fn serve_connection(&self, mut client: TcpStream) -> Result<(), ProxyError> {
        client.set_nodelay(true)?;
        let head = timeout(HEAD_TIMEOUT, RequestHead::read(&mut client)).await??;
        let mut server = match self.connect(&head).await {
            Ok(server) => server,
            Err(error) => {
                print::warning(&format!("a function's call of {} failed: {error}", head.host));
                client.write_all(b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n").await?;
                return Ok(());
            }
        };

        server.set_nodelay(true)?;
        if head.is_tunnel {
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
        } else {
            server.write_all(&head.bytes).await?;
        }

        if head.is_tunnel && head.is_for_amazon() {
            let handshake = LazyConfigAcceptor::new(Acceptor::default(), client).await?;
            let config = self.tls_config_for(&head.host, &handshake.client_hello())?;
            let mut client = handshake.into_stream(config).await?;
            copy_bidirectional(&mut client, &mut server).await?;
        } else {
            copy_bidirectional(&mut client, &mut server).await?;
        }
        Ok(())
    }

    /// Connects to the request's host, or to the node or the emulator in place of a host of Amazon.
    async fn connect(&self, head: &RequestHead) -> Result<TcpStream, ProxyError> {
        if !head.is_for_amazon() {
            return Ok(TcpStream::connect((&*head.host, head.port)).await?);
        }
        if head.host.contains(".execute-api.") {
            print::warning(&format!(
                "calls of {} go to the local cluster. In production, use the event's domainName as \
                 the endpoint",
                head.host
            ));
            return Ok(TcpStream::connect(self.edge).await?);
        }

        let emulator = &self.emulator;
        if emulator.scheme_str() != Some("http") {
            return Err("this SDK ignores AWS_ENDPOINT_URL, so --aws-endpoint must be http".into());
        }
        TcpStream::connect((host_of(emulator), emulator.port_u16().unwrap_or(80)))
            .await
            .map_err(|error| format!("cannot reach the emulator {emulator}: {error}").into())
    }

    /// Issues a certificate for `host`, and returns a configuration that uses it.
    fn tls_config_for(
        &self,
        host: &str,
        hello: &ClientHello<'_>,
    ) -> Result<Arc<ServerConfig>, ProxyError> {
        let identity = self.authority.listener(vec![host.to_owned()])?;
        let certificate = CertificateDer::from_pem_slice(identity.certificate.as_bytes())?;
        let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes())?;
        let provider = if posthorn_tls::prefers_p384(hello) {
            posthorn_tls::provider()
        } else {
            posthorn_tls::provider_without_p384()
        };
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)?;
        Ok(Arc::new(config))
    }
}

impl RequestHead {
    /// Reads and parses the head. It reads single bytes, so that the bytes after the head stay in
    /// the socket.
    async fn read(client: &mut TcpStream) -> Result<RequestHead, ProxyError> {
        let mut bytes = Vec::new();
        while !bytes.ends_with(b"\r\n\r\n") {
            if bytes.len() == HEAD_BYTES_MAX {
                return Err("the request's head is too large".into());
            }
            bytes.push(client.read_u8().await?);
        }

        let text = String::from_utf8_lossy(&bytes);
        let mut words = text.split(' ');
        let is_tunnel = words.next() == Some("CONNECT");
        let target: Uri = words.next().unwrap_or_default().parse()?;
        let host = host_of(&target).trim_end_matches('.').to_ascii_lowercase();
        // Reject a request with only a path, which is all that a web page can send.
        if host.is_empty() {
            return Err("the request names no host".into());
        }
        Ok(RequestHead { bytes, is_tunnel, host, port: target.port_u16().unwrap_or(80) })
    }

    fn is_for_amazon(&self) -> bool {
        AMAZON_DOMAINS.iter().any(|domain| self.host.ends_with(domain))
    }
}

/// The host without the brackets of an IPv6 address.
fn host_of(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_matches(['[', ']'])
}
