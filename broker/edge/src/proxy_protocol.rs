//! Reads the header of the PROXY protocol, version 1 or 2, with which a proxy begins a connection.

use std::io;
use std::net::SocketAddr;

use posthorn_telemetry::Refused;
use ppp::{HeaderResult, v1, v2};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tracing::debug;

use crate::Peer;

/// The length of the shortest header: `PROXY UNKNOWN` and the end of its line.
const BYTES_MIN: usize = 15;
/// The length of the longest header of version 1, which is a line of text.
const LINE_BYTES_MAX: usize = 107;
/// The limit for the variable part of a header of version 2. The protocol allows 64 KiB, but
/// proxies send a few hundred bytes at most.
const FIELDS_BYTES_MAX: usize = 4096;
/// The bit of the field `SSL` that says that the client uses TLS.
const CLIENT_SSL: u8 = 1;
/// Version 2 and the command `LOCAL`: the connection is the proxy's own.
const LOCAL: u8 = 0x20;

/// Reads the header, and returns the client that it names. If it names none, as in a health check,
/// this returns the proxy. Reads nothing after the header.
pub(super) async fn read(stream: &mut TcpStream, proxy: Peer) -> Result<Peer, Refused> {
    let header = read_header(stream).await.map_err(|_| Refused::ClientLeft)?;
    parse(&header, proxy).ok_or_else(|| {
        debug!(proxy = %proxy.address, "a proxy's connection does not begin with the PROXY protocol");
        Refused::Malformed
    })
}

/// Reads exactly the bytes of the header. Stops early if the header is invalid.
async fn read_header(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut header = vec![0; BYTES_MIN];
    stream.read_exact(&mut header).await?;

    // Version 2: bytes 14 and 15 are the length of the rest.
    if header.starts_with(v2::PROTOCOL_PREFIX) {
        header.push(stream.read_u8().await?);
        let length = usize::from(u16::from_be_bytes([header[14], header[15]]));
        header.resize(16 + length.min(FIELDS_BYTES_MAX), 0);
        stream.read_exact(&mut header[16..]).await?;
    }

    // Version 1: read up to the end of the line.
    while header.starts_with(b"PROXY ") && !header.ends_with(b"\n") && header.len() < LINE_BYTES_MAX
    {
        let mut next = [0; LINE_BYTES_MAX];
        let seen = stream.peek(&mut next).await?;
        let end = next[..seen].iter().position(|byte| *byte == b'\n');
        // At least one byte, so that the end of the stream is an error.
        let next = &mut next[..end.map_or(seen.max(1), |end| end + 1)];
        stream.read_exact(next).await?;
        header.extend_from_slice(next);
    }
    Ok(header)
}

/// Returns the client that a header names, or else the proxy. `None` if the header is invalid.
fn parse(header: &[u8], proxy: Peer) -> Option<Peer> {
    let is_line = header.is_ascii() && header.ends_with(b"\r\n");
    if !is_line && !header.starts_with(v2::PROTOCOL_PREFIX) {
        return None;
    }

    // The addresses of a `LOCAL` header mean nothing, but the library rejects one that lacks them.
    let command = header.strip_prefix(v2::PROTOCOL_PREFIX).and_then(<[u8]>::first);
    // Only a valid header of version 2 can say that the client uses TLS.
    let is_secure = false;
    if command == Some(&LOCAL) && v2::Header::try_from(header).is_err() {
        return Some(unnamed_client(proxy, is_secure));
    }
    Some(match HeaderResult::parse(header) {
        HeaderResult::V1(header) => match header.ok()?.addresses {
            v1::Addresses::Tcp4(addresses) => ipv4_client(addresses, is_secure),
            v1::Addresses::Tcp6(addresses) => ipv6_client(addresses, is_secure),
            v1::Addresses::Unknown => unnamed_client(proxy, is_secure),
        },
        HeaderResult::V2(header) => {
            let header = header.ok()?;
            let is_secure = header.tlvs().map_while(Result::ok).any(|field| {
                field.kind == v2::Type::SSL as u8
                    && field.value.first().is_some_and(|client| client & CLIENT_SSL != 0)
            });
            match (header.command, header.addresses) {
                (v2::Command::Proxy, v2::Addresses::IPv4(addresses)) => {
                    ipv4_client(addresses, is_secure)
                }
                (v2::Command::Proxy, v2::Addresses::IPv6(addresses)) => {
                    ipv6_client(addresses, is_secure)
                }
                _ => unnamed_client(proxy, is_secure),
            }
        }
    })
}

fn ipv4_client(addresses: v2::IPv4, is_secure: bool) -> Peer {
    let address = SocketAddr::from((addresses.source_address, addresses.source_port));
    let local = SocketAddr::from((addresses.destination_address, addresses.destination_port));
    Peer { address, local, is_secure, may_have_proxy_headers: true }
}

fn ipv6_client(addresses: v2::IPv6, is_secure: bool) -> Peer {
    let address = SocketAddr::from((addresses.source_address, addresses.source_port));
    let local = SocketAddr::from((addresses.destination_address, addresses.destination_port));
    Peer { address, local, is_secure, may_have_proxy_headers: true }
}

/// Returns the peer for a header that names no client. It has the proxy's addresses, and its
/// `X-Forwarded` headers are not trusted.
fn unnamed_client(proxy: Peer, is_secure: bool) -> Peer {
    Peer { is_secure, may_have_proxy_headers: false, ..proxy }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn no_header_causes_a_panic(
            start in prop::sample::select(vec![&b"PROXY TCP4 "[..], b"PROXY UNKNOWN\r", v2::PROTOCOL_PREFIX]),
            rest in prop::collection::vec(prop::sample::select(b"\r\n 1.\x00\x0c\x11\x20\x21\xc3\xa4".to_vec()), 0..40),
        ) {
            let address = SocketAddr::from(([127, 0, 0, 1], 1));
            parse(&[start, &rest].concat(), Peer { address, local: address, is_secure: false, may_have_proxy_headers: true });
        }
    }
}
