//! Two QUIC endpoints share the node's UDP port: one on the control thread, and one for data, which the workers drive.
//!
//! The connection IDs of the data endpoint begin with a mark, and so does the first ID that it chooses for a peer. Linux reads
//! that mark, and gives each datagram to the socket of its endpoint. So neither waits for the other's thread, and a firewall
//! sees one port. A node of an earlier release sets no mark: its connections are accepted by the control endpoint.
//!
//! Invariants:
//!
//! * A datagram reaches its endpoint whichever socket receives it (see `socket`). Other systems have only one socket.
//! * The port is not shared with another process.
//!
//! The planes share a port. A second one would need a change in every firewall and network policy.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use posthorn_runtime::telemetry::Purpose;
use quinn::{ConnectionId, ConnectionIdGenerator};
use quinn_proto::{HashedConnectionIdGenerator, InvalidCid, RandomConnectionIdGenerator};
use socket2::{Domain, Protocol, Socket, Type};

const MARK: [u8; 4] = *b"\xda\x7a\x9b\x01";
/// The flag of a long header, and where the destination's connection ID begins in each kind of header (RFC 8999).
const IS_LONG: u8 = 0x80;
const LONG_ID_AT: usize = 6;
const SHORT_ID_AT: usize = 1;

/// Requested size of a socket's buffers, large enough for a burst of datagrams. The kernel may grant less.
const SOCKET_BUFFER_BYTES: usize = 4 * 1024 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Plane {
    Control,
    Data,
}

/// Makes the connection IDs of an endpoint. A node's next process recognizes them, because it has the same key.
pub(super) struct Ids {
    mark: &'static [u8],
    signed: HashedConnectionIdGenerator,
}

impl Plane {
    pub(super) fn of(purpose: Purpose) -> Plane {
        match purpose {
            Purpose::Control => Plane::Control,
            Purpose::Posts | Purpose::Clients => Plane::Data,
        }
    }

    /// The endpoints that must see a datagram. `control` makes the IDs of the control endpoint.
    pub(super) fn of_datagram(datagram: &[u8], control: &Ids) -> &'static [Plane] {
        let is_long = datagram.first().is_some_and(|flags| flags & IS_LONG != 0);
        let id = datagram.get(if is_long { LONG_ID_AT } else { SHORT_ID_AT }..).unwrap_or_default();
        let is_own = |id: &[u8]| control.validate(&ConnectionId::new(id)).is_ok();
        if id.starts_with(&MARK) {
            &[Plane::Data]
        } else if is_long || id.get(..control.cid_len()).is_none_or(is_own) {
            &[Plane::Control]
        } else {
            // It may be a stateless reset, which has random bytes instead of an ID.
            &[Plane::Control, Plane::Data]
        }
    }

    /// The ID to which a new connection sends its first packets.
    pub(super) fn first_id(self) -> ConnectionId {
        marked(self.mark(), &RandomConnectionIdGenerator::new(16).generate_cid())
    }

    fn mark(self) -> &'static [u8] {
        match self {
            Plane::Control => &[],
            Plane::Data => &MARK,
        }
    }
}

impl Ids {
    pub(super) fn new(plane: Plane, key: u64) -> Ids {
        Ids { mark: plane.mark(), signed: HashedConnectionIdGenerator::from_key(key) }
    }
}

impl ConnectionIdGenerator for Ids {
    fn generate_cid(&mut self) -> ConnectionId {
        marked(self.mark, &self.signed.generate_cid())
    }

    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        let signed = id.strip_prefix(self.mark).filter(|_| id.len() == self.cid_len());
        self.signed.validate(&ConnectionId::new(signed.ok_or(InvalidCid)?))
    }

    fn cid_len(&self) -> usize {
        self.mark.len() + self.signed.cid_len()
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

fn marked(mark: &[u8], id: &ConnectionId) -> ConnectionId {
    ConnectionId::new(&[mark, id].concat())
}

/// Returns the socket of the control endpoint, and that of the data endpoint if the system can tell their datagrams apart.
pub(super) fn bind(listen: SocketAddr) -> io::Result<(UdpSocket, io::Result<UdpSocket>)> {
    // It may share its port only once it is bound. So binding fails if another process has the port.
    let control = unbound(listen)?;
    control.bind(&listen.into())?;
    let data = share_port(&control);
    Ok((control.into(), data.map(UdpSocket::from)))
}

fn unbound(listen: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(listen), Type::DGRAM, Some(Protocol::UDP))?;
    if listen.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // Ignore errors: smaller buffers only reduce throughput.
    let _ = socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES);
    let _ = socket.set_send_buffer_size(SOCKET_BUFFER_BYTES);
    Ok(socket)
}

#[cfg(target_os = "linux")]
fn share_port(control: &Socket) -> io::Result<Socket> {
    use nix::libc::{BPF_ABS, BPF_B, BPF_JA, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET, BPF_W};
    use nix::libc::{sock_filter, sock_fprog};
    use nix::sys::socket::{setsockopt, sockopt};

    // Returns the number of a socket, in the order in which they were bound. A jump skips that many steps.
    let step = |code: u32, k: u32, (jt, jf)| sock_filter { code: code as u16, jt, jf, k };
    let mut program = [
        step(BPF_LD | BPF_B | BPF_ABS, 0, (0, 0)),
        step(BPF_JMP | BPF_JSET, IS_LONG.into(), (0, 2)),
        step(BPF_LD | BPF_W | BPF_ABS, LONG_ID_AT as u32, (0, 0)),
        step(BPF_JMP | BPF_JA, 1, (0, 0)),
        step(BPF_LD | BPF_W | BPF_ABS, SHORT_ID_AT as u32, (0, 0)),
        step(BPF_JMP | BPF_JEQ, u32::from_be_bytes(MARK), (0, 1)),
        step(BPF_RET, 1, (0, 0)),
        step(BPF_RET, 0, (0, 0)),
    ];
    let program = sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    let local = control.local_addr()?;
    let data = unbound(local.as_socket().ok_or(io::ErrorKind::Unsupported)?)?;
    setsockopt(control, sockopt::ReusePort, &true)?;
    setsockopt(&data, sockopt::ReusePort, &true)?;
    data.bind(&local)?;
    setsockopt(&data, sockopt::AttachReusePortCbpf, &program)?;
    // A receiver joins datagrams of one sender unless their IP headers differ. A heartbeat would then wait among posts.
    // Each call fails for the other version of IP.
    let _ = data.ttl_v4().and_then(|hops| data.set_ttl_v4(hops.max(2) ^ 1));
    let _ = data.unicast_hops_v6().and_then(|hops| data.set_unicast_hops_v6(hops.max(2) ^ 1));
    Ok(data)
}

#[cfg(not(target_os = "linux"))]
fn share_port(_: &Socket) -> io::Result<Socket> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn short(id: ConnectionId) -> Vec<u8> {
        [&[0x40][..], &id, &[7; 20]].concat()
    }

    fn long(id: ConnectionId) -> Vec<u8> {
        [&[0xc0, 0, 0, 0, 1, id.len() as u8][..], &id, &[7; 20]].concat()
    }

    fn datagrams() -> impl Iterator<Item = (Plane, Vec<u8>)> {
        [Plane::Control, Plane::Data].into_iter().flat_map(|plane| {
            let id = Ids::new(plane, 5).generate_cid();
            [short(id), long(id), long(plane.first_id())].map(|datagram| (plane, datagram))
        })
    }

    #[test]
    fn a_datagram_is_for_the_endpoint_of_its_id_and_a_reset_is_for_both() {
        let control = Ids::new(Plane::Control, 5);
        for (plane, datagram) in datagrams() {
            assert_eq!(Plane::of_datagram(&datagram, &control), [plane]);
        }
        let reset = short(ConnectionId::new(&[1; 8]));
        assert_eq!(Plane::of_datagram(&reset, &control), [Plane::Control, Plane::Data]);
        for bytes in 0..8 {
            assert_eq!(Plane::of_datagram(&reset[..bytes], &control), [Plane::Control]);
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn the_kernel_selects_the_same_socket_and_no_other_node_gets_the_port() {
        let (control, data) = bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let (data, address) = (data.unwrap(), control.local_addr().unwrap());
        assert_eq!(bind(address).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        let (sender, mut buffer) = (UdpSocket::bind("127.0.0.1:0").unwrap(), [0; 64]);
        for (plane, datagram) in datagrams().chain([(Plane::Control, vec![0x40])]) {
            sender.send_to(&datagram, address).unwrap();
            let socket = if plane == Plane::Data { &data } else { &control };
            socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
            let bytes = socket.recv(&mut buffer).unwrap();
            assert_eq!(buffer[..bytes], datagram);
        }
    }
}
