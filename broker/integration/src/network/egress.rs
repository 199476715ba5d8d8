//! Connects to integrations, authorizers and issuers of keys: directly or through a proxy, and only
//! to allowed addresses.
//!
//! The resolved address is checked for each connection, so that a later change of DNS cannot bypass
//! the check.

use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::Uri;
use hyper_rustls::HttpsConnectorBuilder;
use hyper_rustls::builderstates::WantsProtocols1;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::TokioIo;
use posthorn_config::node::egress::DeniedAddresses;
use posthorn_tls::BackendTls;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tower_service::Service;

use crate::network::addresses::{SilentAddresses, addresses_to_skip, arrange, random_number};
use crate::network::dns_cache::DnsCache;
use crate::network::forward_proxy::ForwardProxy;
use crate::network::socket_share::{SocketShare, SocketShares};
use crate::network::sockets::{Socket, SocketLimit};

/// The timeout for the TCP connection to a proxy.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a direct connection is attempted. A *pod* (server instance) that has left may refuse a
/// connection, or not respond. The next attempt begins with another address, or a load balancer
/// selects another pod for it.
const ATTEMPTS_MAX: u32 = 4;
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a server may take to begin its TLS handshake. The HTTP and gRPC clients continue a
/// handshake after its call has ended, so a frozen server would otherwise collect all sockets.
const TLS_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval of TCP's keepalive probes on a silent connection. After three without a response,
/// the connection counts as lost.
const PROBE_INTERVAL: Duration = Duration::from_secs(15);

/// The rules for connections to backends: allowed addresses, the limit of connections, TLS and
/// proxies. Clones share them.
#[derive(Clone)]
pub struct EgressPolicy {
    rules: Arc<EgressRules>,
    tls: Arc<ClientConfig>,
    proxies: Arc<ForwardProxy>,
}

/// The part of a policy that restricts and tracks connections.
struct EgressRules {
    denied: DeniedAddresses,
    /// The addresses on which this node listens.
    own_listeners: Vec<SocketAddr>,
    /// The limit of open sockets.
    sockets: SocketLimit,
    /// The division of the sockets between integrations.
    shares: Arc<SocketShares>,
    /// The cache of DNS lookups.
    names: DnsCache,
    /// The addresses that have recently not responded.
    silent: SilentAddresses,
}

/// Opens sockets for the HTTP and gRPC clients, and only to allowed addresses.
#[derive(Clone)]
pub(crate) struct Connector {
    egress: EgressPolicy,
    look_up: LookUp,
    /// Set by the pool of gRPC connections: a number that selects the first address to try, and a
    /// counter that receives the number of addresses. Without it, a random address is tried first.
    address_choice: Option<(usize, Arc<AtomicUsize>)>,
    tls_timeout: Duration,
}

/// Resolves a host to its addresses, each with the port.
type LookUp = Arc<dyn Fn(String, u16) -> BoxedFuture<io::Result<Vec<SocketAddr>>> + Send + Sync>;
type BoxedFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;
type Error = Box<dyn std::error::Error + Send + Sync>;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is denied by integrations.denied_addresses")]
struct AddressDenied(SocketAddr);

impl EgressPolicy {
    /// Creates a policy without proxies. `own_listeners` are the TCP addresses of this node.
    /// `connections_max` limits all open connections together.
    pub fn new(
        denied: DeniedAddresses,
        own_listeners: Vec<SocketAddr>,
        connections_max: usize,
    ) -> EgressPolicy {
        let rules = EgressRules {
            denied,
            own_listeners,
            sockets: SocketLimit::new(connections_max),
            shares: SocketShares::new(connections_max),
            names: DnsCache::default(),
            silent: SilentAddresses::default(),
        };
        EgressPolicy {
            rules: Arc::new(rules),
            tls: Arc::new(Arc::<BackendTls>::default().client_config()),
            proxies: Arc::default(),
        }
    }

    /// Sets the TLS configuration, and the proxies for `https` URLs.
    pub fn with(self, tls: &Arc<BackendTls>, proxies: ForwardProxy) -> EgressPolicy {
        EgressPolicy { tls: Arc::new(tls.client_config()), proxies: Arc::new(proxies), ..self }
    }

    /// Returns a policy that denies no address, and has its own limit of connections. It is for
    /// fetching the node's own credentials, which clouds serve at addresses that are denied to
    /// backends.
    pub(crate) fn unrestricted(&self, connections_max: usize) -> EgressPolicy {
        let open = EgressPolicy::new(DeniedAddresses::none(), Vec::new(), connections_max);
        EgressPolicy { rules: open.rules, ..self.clone() }
    }

    /// Adds TLS to a connector, for `https` URLs.
    pub(crate) fn https(&self) -> HttpsConnectorBuilder<WantsProtocols1> {
        HttpsConnectorBuilder::new().with_tls_config((*self.tls).clone()).https_or_http()
    }

    /// Returns the proxy for a URL, if it needs one. Only `https` URLs do, and not those of this
    /// machine's loopback addresses, which a proxy could not reach.
    fn proxy_for(&self, uri: &Uri, host: &str) -> Option<Intercept> {
        let is_local = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let proxy = self.proxies.intercept(uri)?;
        if uri.scheme_str() == Some("https") && !is_local { Some(proxy) } else { None }
    }

    /// Maximum number of idle connections to one host.
    pub(crate) fn idle_connections_max(&self) -> usize {
        self.rules.sockets.idle_max()
    }

    /// A share of the connections for a new integration or authorizer.
    pub(crate) fn share(&self) -> SocketShare {
        self.rules.shares.share()
    }

    pub(crate) fn connector(&self) -> Connector {
        let look_up: LookUp = Arc::new(|host, port| {
            Box::pin(
                async move { Ok(tokio::net::lookup_host((host, port)).await?.collect::<Vec<_>>()) },
            )
        });
        Connector { egress: self.clone(), look_up, address_choice: None, tls_timeout: TLS_TIMEOUT }
    }

    /// Connects directly to one of the allowed `addresses`. `turn` is the connector's
    /// `address_choice`.
    async fn dial(
        &self,
        addresses: Vec<SocketAddr>,
        turn: Option<&(usize, Arc<AtomicUsize>)>,
        uri: &Uri,
    ) -> Result<TcpStream, Error> {
        let mut allowed = self.allowed(addresses)?;
        let preferred_count =
            arrange(&mut allowed, turn.map_or_else(random_number, |(number, _)| *number));
        if let Some((_, address_count)) = turn {
            address_count.store(preferred_count, Ordering::Relaxed);
        }
        connect(allowed, preferred_count, &self.rules.silent, uri).await
    }

    /// Returns a future that ends after `timeout`, the deadline for the server to begin its TLS
    /// handshake.
    ///
    /// Already after `ATTEMPT_TIMEOUT`, the future marks the address as silent, so that other
    /// connections avoid it. A busy server can still complete this handshake.
    fn tls_deadline(&self, address: io::Result<SocketAddr>, timeout: Duration) -> BoxedFuture<()> {
        let rules = self.rules.clone();
        Box::pin(async move {
            tokio::time::sleep(ATTEMPT_TIMEOUT.min(timeout)).await;
            if let Ok(address) = address {
                rules.silent.insert(address, Instant::now());
            }
            tokio::time::sleep(timeout.saturating_sub(ATTEMPT_TIMEOUT)).await;
        })
    }

    /// Whether an address is denied, also if it is an IPv6 address that contains a denied IPv4
    /// address.
    fn is_denied(&self, address: SocketAddr) -> bool {
        let ip = address.ip().to_canonical();
        let mut ips = [Some(ip), embedded_ipv4(ip)].into_iter().flatten();
        ips.any(|ip| self.is_denied_at(ip, address.port()))
    }

    /// Whether the settings deny this IP address, or this node's own listener at this port.
    fn is_denied_at(&self, ip: IpAddr, port: u16) -> bool {
        let EgressRules { denied, own_listeners, .. } = &*self.rules;
        let is_this_listener = |listener: &SocketAddr| {
            listener.port() == port
                && (listener.ip() == ip || (listener.ip().is_unspecified() && is_of_this_host(ip)))
        };
        denied.contains(ip) || (denied.own_listeners && own_listeners.iter().any(is_this_listener))
    }

    /// The addresses that are allowed. It is an error if there are none.
    fn allowed(&self, addresses: Vec<SocketAddr>) -> Result<Vec<SocketAddr>, Error> {
        let first = addresses.first().copied().ok_or("the host has no address")?;
        let allowed = addresses.into_iter().filter(|address| !self.is_denied(*address));
        let allowed: Vec<_> = allowed.collect();
        if allowed.is_empty() { Err(AddressDenied(first).into()) } else { Ok(allowed) }
    }
}

impl Default for EgressPolicy {
    /// Denies the default addresses. The number of connections is unlimited.
    fn default() -> EgressPolicy {
        EgressPolicy::new(DeniedAddresses::default(), Vec::new(), usize::MAX)
    }
}

/// The IPv4 address that is embedded in an IPv6 address: NAT64 (RFC 6052, RFC 8215) and 6to4 (RFC
/// 3056).
fn embedded_ipv4(ip: IpAddr) -> Option<IpAddr> {
    let IpAddr::V6(ip) = ip else { return None };
    let (high, low) = match ip.segments() {
        [0x64, 0xff9b, 0, 0, 0, 0, high, low]
        | [0x64, 0xff9b, 1, _, _, _, high, low]
        | [0x2002, high, low, ..] => (high, low),
        _ => return None,
    };
    Some(Ipv4Addr::from_bits(u32::from(high) << 16 | u32::from(low)).into())
}

/// Whether an address leads to this host, as unspecified addresses also do. No packet is sent.
///
/// Usually only such an address can be bound. But with the sysctl `ip_nonlocal_bind`, any can. So
/// for IPv4, this also connects a UDP socket, which makes the kernel look up the route. For IPv6,
/// that lookup would miss the addresses of a local route.
fn is_of_this_host(ip: IpAddr) -> bool {
    if ip.is_loopback() {
        return true;
    }
    let Ok(socket) = UdpSocket::bind((ip, 0)) else { return false };
    if ip.is_unspecified() || ip.is_ipv6() {
        return true;
    }

    // IPv4 has no route from a foreign address. Any port will do.
    match socket.connect((ip, 9)) {
        Ok(()) => true,
        // After any other error, the safe assumption is that the address is local.
        Err(error) => error.kind() != io::ErrorKind::NetworkUnreachable,
    }
}

impl Connector {
    /// Makes `turn` select the first address to try. Each connection stores the number of addresses
    /// in `addresses`.
    pub(crate) fn with_turn(self, turn: usize, addresses: &Arc<AtomicUsize>) -> Connector {
        Connector { address_choice: Some((turn, addresses.clone())), ..self }
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Socket>;
    type Error = Error;
    type Future = BoxedFuture<Result<TokioIo<Socket>, Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let Connector { egress, look_up, address_choice: turn, tls_timeout } = self.clone();
        Box::pin(async move {
            let host = uri.host().ok_or("the URI has no host")?;
            let host = host.trim_start_matches('[').trim_end_matches(']');
            let is_https = uri.scheme_str() == Some("https");
            let port = uri.port_u16().unwrap_or(if is_https { 443 } else { 80 });
            let name = format!("{host}:{port}");
            let EgressRules { sockets, names, .. } = &*egress.rules;
            let permit = sockets.acquire(&name).await?;

            // The address, if the host is an IP address instead of a name.
            let literal = host.parse().ok().map(|ip| vec![SocketAddr::new(ip, port)]);
            let stream = match (egress.proxy_for(&uri, host), literal) {
                (Some(proxy), literal) => {
                    // The proxy resolves names, so only it can restrict their addresses.
                    if let Some(literal) = literal {
                        egress.allowed(literal)?;
                    }
                    tunnel(&proxy, uri).await?
                }
                (None, Some(literal)) => egress.dial(literal, turn.as_ref(), &uri).await?,
                (None, None) => {
                    let host = host.to_owned();
                    let look_up = move || look_up(host.clone(), port);
                    let needs_fresh = false;
                    let known = names.find(&name, needs_fresh, look_up.clone()).await?;
                    match egress.dial(known.clone(), turn.as_ref(), &uri).await {
                        Ok(stream) => stream,
                        Err(error) => {
                            // The backend may have moved since the last DNS lookup.
                            let needs_fresh = true;
                            let refresh = names.find(&name, needs_fresh, look_up);
                            let Ok(Ok(fresh)) =
                                tokio::time::timeout(ATTEMPT_TIMEOUT, refresh).await
                            else {
                                return Err(error);
                            };
                            // Try again only if there is a new address.
                            if fresh.iter().all(|address| known.contains(address)) {
                                return Err(error);
                            }
                            egress.dial(fresh, turn.as_ref(), &uri).await?
                        }
                    }
                }
            };

            let deadline = if is_https {
                Some(egress.tls_deadline(stream.peer_addr(), tls_timeout))
            } else {
                None
            };
            Ok(TokioIo::new(Socket::new(stream, deadline, permit)))
        })
    }
}

/// Makes up to [`ATTEMPTS_MAX`] attempts to connect. `preferred` is the number of addresses at the
/// front that have the preferred IP version. Each attempt begins with another of those.
async fn connect(
    mut addresses: Vec<SocketAddr>,
    preferred: usize,
    silent: &SilentAddresses,
    uri: &Uri,
) -> Result<TcpStream, Error> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        silent.demote(&mut addresses[..preferred], Instant::now());
        let mut connector =
            with_tcp_options(HttpConnector::new_with_resolver(CheckedResolver(addresses.clone())));
        // hyper would divide its own timeout by the number of addresses.
        connector.set_connect_timeout(None);
        let attempt = tokio::time::timeout(ATTEMPT_TIMEOUT, connector.call(uri.clone())).await;
        // The attempt has timed out.
        if attempt.is_err() {
            silent.insert(addresses[0], Instant::now());
        }

        match attempt {
            Ok(Ok(stream)) => {
                silent.remove(stream.inner().peer_addr().unwrap_or(addresses[0]));
                return Ok(stream.into_inner());
            }
            _ if attempts < ATTEMPTS_MAX => {
                addresses[..preferred].rotate_left(addresses_to_skip(preferred, random_number()));
            }
            Ok(Err(error)) => return Err(error.into()),
            Err(_) => return Err(io::Error::from(io::ErrorKind::TimedOut).into()),
        }
    }
}

/// Sets the TCP options for connections to backends and proxies.
fn with_tcp_options<R>(mut http: HttpConnector<R>) -> HttpConnector<R> {
    http.enforce_http(false);
    http.set_nodelay(true);
    http.set_connect_timeout(Some(CONNECT_TIMEOUT));
    http.set_keepalive(Some(PROBE_INTERVAL));
    http.set_keepalive_interval(Some(PROBE_INTERVAL));
    http.set_keepalive_retries(Some(3));
    #[cfg(target_os = "linux")]
    http.set_tcp_user_timeout(Some(4 * PROBE_INTERVAL));
    http
}

/// Asks a proxy for a connection to the host of `uri`.
async fn tunnel(proxy: &Intercept, uri: Uri) -> Result<TcpStream, Error> {
    let address = proxy.uri();
    if address.scheme_str() != Some("http") {
        return Err(format!("the proxy {address} is not supported: use an http URL").into());
    }
    let mut tunnel = Tunnel::new(address.clone(), with_tcp_options(HttpConnector::new()));
    if let Some(credentials) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(credentials.clone());
    }
    match tokio::time::timeout(2 * CONNECT_TIMEOUT, tunnel.call(uri)).await {
        Ok(Ok(stream)) => Ok(stream.into_inner()),
        Ok(Err(error)) => Err(format!("the proxy {address}: {error}").into()),
        Err(_) => Err(format!("the proxy {address} does not answer").into()),
    }
}

/// A resolver that returns the addresses that were already checked.
#[derive(Clone)]
struct CheckedResolver(Vec<SocketAddr>);

impl Service<Name> for CheckedResolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = std::convert::Infallible;
    type Future = std::future::Ready<Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Name) -> Self::Future {
        std::future::ready(Ok(self.0.clone().into_iter()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn each_answer_of_dns_is_checked() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let good = listener.local_addr().expect("an address");
        let ip = std::net::Ipv4Addr::new(127, 0, 0, 2);
        let bad = SocketAddr::from((ip, good.port()));
        let mapped = SocketAddr::from((ip.to_ipv6_mapped(), good.port()));
        let next = Arc::new(AtomicU32::new(0));
        let turn = next.clone();
        // Simulates DNS rebinding: the name resolves to another address each time.
        let look_up: LookUp = Arc::new(move |host, port| {
            assert_eq!((&*host, port), ("rebound.test", 80));
            let addresses = match turn.load(Ordering::Relaxed) {
                0 => vec![good],
                1 => vec![bad],
                2 => vec![mapped, bad],
                3 => vec![bad, good],
                _ => Vec::new(),
            };
            Box::pin(std::future::ready(Ok(addresses)))
        });
        let blocks = "127.0.0.2/32".parse().expect("a block");
        let egress = EgressPolicy::new(blocks, Vec::new(), usize::MAX);
        let mut connector = Connector { look_up, ..egress.connector() };
        let mut dial = async || {
            let uri = Uri::from_static("http://rebound.test/");
            let dialed = connector.call(uri).await.map(|_| ()).map_err(|error| error.to_string());
            next.fetch_add(1, Ordering::Relaxed);
            drop(egress.rules.names.find("rebound.test:80", true, std::future::pending).await);
            dialed
        };
        assert_eq!(dial().await, Ok(()));
        let denied = |address: SocketAddr| Err(AddressDenied(address).to_string());
        assert_eq!(dial().await, denied(bad));
        assert_eq!(dial().await, denied(mapped));
        assert_eq!(dial().await, Ok(()), "one of its addresses is allowed");
        assert_eq!(dial().await, Err("the host has no address".to_owned()));
    }

    #[tokio::test]
    async fn a_server_that_never_begins_tls_is_avoided_and_keeps_no_socket() {
        let frozen = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = frozen.local_addr().expect("an address");
        let egress = EgressPolicy::new(DeniedAddresses::none(), Vec::new(), 1);
        let connector = Connector { tls_timeout: Duration::from_millis(10), ..egress.connector() };
        let mut https = egress.https().enable_http1().wrap_connector(connector);
        // The second connection needs the permit of the first.
        for _ in 0..2 {
            let connected = https.call(format!("https://{address}/").parse().expect("a valid URI"));
            let connected = tokio::time::timeout(CONNECT_TIMEOUT, connected).await.expect("an end");
            let error = connected.map(drop).expect_err("there is no handshake");
            assert_eq!(error.to_string(), "the TLS handshake timed out");
        }
        let other = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let mut order = [address, other];
        egress.rules.silent.demote(&mut order, Instant::now());
        assert_eq!(order, [other, address]);
    }

    #[test]
    fn cloud_metadata_addresses_are_denied_by_default_in_every_notation() {
        let egress = EgressPolicy::default();
        let is_denied = |ip: &str| egress.is_denied((ip.parse::<IpAddr>().expect(ip), 80).into());
        for denied in [
            "169.254.169.254",
            "::ffff:169.254.169.254",
            "64:ff9b::169.254.169.254",
            "64:ff9b:1::169.254.169.254",
            "2002:a9fe:a9fe::1",
            "fd00:ec2::254",
            "fd00:ec2::23",
            "fd20:ce::254",
            "100.100.100.200",
            "168.63.129.16",
        ] {
            assert!(is_denied(denied), "{denied}");
        }
        for allowed in ["100.100.100.201", "64:ff9b::192.0.2.1", "2002:c000:201::1", "fd00::1"] {
            assert!(!is_denied(allowed), "{allowed}");
        }
    }

    #[tokio::test]
    async fn denied_addresses_apply_to_every_notation_of_an_address() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let everywhere = SocketAddr::from(([0, 0, 0, 0], port));
        let mut denied: DeniedAddresses = "127.0.0.2/32".parse().expect("a block");
        denied.own_listeners = true;
        let egress = EgressPolicy::new(denied, vec![everywhere], usize::MAX);
        for host in ["127.0.0.1", "[::ffff:127.0.0.1]", "[::1]", "localhost", "2130706433", "127.1"]
        {
            let uri = format!("http://{host}:{port}/").parse().expect("a valid URI");
            let error = egress.connector().call(uri).await.expect_err(host).to_string();
            assert!(
                error.ends_with("is denied by integrations.denied_addresses"),
                "{host}: {error}"
            );
        }
        let other = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = format!("127.0.0.2:{}", other.local_addr().expect("an address").port());
        let uri = format!("http://{address}/").parse().expect("a valid URI");
        let error = egress.connector().call(uri).await.expect_err("it is denied").to_string();
        assert_eq!(error, format!("{address} is denied by integrations.denied_addresses"));
        let allowing = EgressPolicy::new(DeniedAddresses::none(), vec![everywhere], usize::MAX);
        let uri = format!("http://127.0.0.1:{port}/").parse().expect("a valid URI");
        allowing.connector().call(uri).await.expect("nothing is denied");
    }
}
