//! Lets several QUIC endpoints share the node's UDP port.
//!
//! Heartbeats must not wait behind bulk traffic. So the *control plane* (Raft and heartbeats) has
//! one endpoint, on its own thread. The *data plane* (messages for clients) has one or more
//! endpoints, its *shards*, which the worker threads drive. A second port would need a change in
//! every firewall and network policy, so all endpoints use the same one.
//!
//! A datagram's connection ID says which endpoint it is for. The IDs of the data plane begin with a
//! fixed prefix, the *mark*. So does the first ID that a shard chooses when it dials a peer. The
//! byte after the mark, modulo the number of the receiver's shards, selects the shard. So a node
//! need not know how many shards its peer has.
//!
//! On Linux, a BPF program reads these bytes, and gives each datagram to the socket of its
//! endpoint. So no endpoint waits for another's thread. A connection without the mark is accepted
//! by the control endpoint.
//!
//! Invariants:
//!
//! * A datagram reaches its endpoint whichever socket receives it (see `socket`). Systems other
//!   than Linux have only one socket.
//! * The port is not shared with another process.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::ops::Range;
use std::time::Duration;

use posthorn_telemetry::Purpose;
use quinn::{ConnectionId, ConnectionIdGenerator};
use quinn_proto::{HashedConnectionIdGenerator, InvalidCid, RandomConnectionIdGenerator};
use socket2::{Domain, Protocol, Socket, Type};

/// The prefix of the connection IDs of the data plane.
const MARK: [u8; 4] = *b"\xda\x7a\x9b\x01";
/// The bit in a packet's first byte that marks a long header (RFC 8999).
const IS_LONG: u8 = 0x80;
/// The offset of the destination's connection ID in a long header.
const LONG_ID_AT: usize = 6;
/// The offset of the destination's connection ID in a short header.
const SHORT_ID_AT: usize = 1;

/// Requested size of a socket's buffers, large enough for a burst of datagrams. The kernel may
/// grant less.
const SOCKET_BUFFER_BYTES: usize = 4 * 1024 * 1024;

/// One of the two groups of connections that have separate sockets and threads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Plane {
    /// Control calls, such as Raft's messages and heartbeats.
    Control,
    /// Posts and relayed clients.
    Data,
}

/// Identifies one of a node's endpoints.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EndpointIndex {
    /// The control endpoint has the number 0, and the shards follow.
    pub(crate) number: u8,
    /// The number of shards that the node has.
    pub(crate) shards: u8,
}

/// Generates the connection IDs of an endpoint, and signs them with a key. After a restart, the
/// node derives the same key, so it still recognizes its earlier IDs.
pub(crate) struct EndpointIdGenerator {
    index: EndpointIndex,
    /// Generates the part after the mark, which is signed with the key.
    signed: HashedConnectionIdGenerator,
}

impl Plane {
    /// Returns the plane of the connections with this purpose.
    pub(crate) fn for_purpose(purpose: Purpose) -> Plane {
        match purpose {
            Purpose::Control => Plane::Control,
            Purpose::Posts | Purpose::Clients => Plane::Data,
        }
    }

    /// Returns the connection ID to which a new connection sends its first packets. In the data
    /// plane, `shard` becomes the byte after the mark, which selects the peer's shard.
    pub(crate) fn first_id(self, shard: u8) -> ConnectionId {
        let mut id = RandomConnectionIdGenerator::new(16).generate_cid();
        if self == Plane::Data {
            id[0] = shard;
        }
        marked(self.mark(), &id)
    }

    /// Returns the prefix of this plane's connection IDs.
    fn mark(self) -> &'static [u8] {
        match self {
            Plane::Control => &[],
            Plane::Data => &MARK,
        }
    }
}

impl EndpointIndex {
    pub(crate) fn plane(self) -> Plane {
        if self.number == 0 { Plane::Control } else { Plane::Data }
    }

    /// Returns the number of the endpoint that is selected by this byte after the mark.
    fn selected_by(self, byte: u8) -> u8 {
        1 + byte % self.shards
    }
}

impl EndpointIdGenerator {
    pub(crate) fn new(endpoint_index: EndpointIndex, key: u64) -> EndpointIdGenerator {
        EndpointIdGenerator {
            index: endpoint_index,
            signed: HashedConnectionIdGenerator::from_key(key),
        }
    }

    /// Returns the numbers of the node's endpoints that must see a datagram.
    pub(crate) fn endpoints_of(&self, datagram: &[u8]) -> Range<u8> {
        let is_long = datagram.first().is_some_and(|flags| flags & IS_LONG != 0);
        let id_at = if is_long { LONG_ID_AT } else { SHORT_ID_AT };
        let id = datagram.get(id_at..).unwrap_or_default();
        // `None` if the datagram is too short for an ID of the control endpoint.
        let control_id = || id.get(..self.signed.cid_len());
        let is_signed = |id: &[u8]| self.signed.validate(&ConnectionId::new(id)).is_ok();

        if let Some([byte, ..]) = id.strip_prefix(&MARK) {
            let number = self.index.selected_by(*byte);
            number..number + 1
        } else if is_long || control_id().is_none_or(is_signed) {
            // The ID has no mark. A handshake (which has a long header), a truncated datagram and
            // an ID that this node has signed all belong to the control endpoint, number 0.
            0..1
        } else {
            // It may be a stateless reset, which has random bytes instead of an ID. Any endpoint
            // could have the connection.
            0..self.index.shards + 1
        }
    }
}

impl ConnectionIdGenerator for EndpointIdGenerator {
    fn generate_cid(&mut self) -> ConnectionId {
        let plane = self.index.plane();
        loop {
            // The first byte selects the shard. Overwriting it would break the signature, so try
            // random IDs until one selects this endpoint.
            let id = self.signed.generate_cid();
            if plane == Plane::Control || self.index.selected_by(id[0]) == self.index.number {
                return marked(plane.mark(), &id);
            }
        }
    }

    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        let Some(signed) = id.strip_prefix(self.index.plane().mark()) else {
            return Err(InvalidCid);
        };
        if id.len() != self.cid_len() {
            return Err(InvalidCid);
        }
        self.signed.validate(&ConnectionId::new(signed))
    }

    fn cid_len(&self) -> usize {
        self.index.plane().mark().len() + self.signed.cid_len()
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Returns `id` with `mark` in front of it.
fn marked(mark: &[u8], id: &ConnectionId) -> ConnectionId {
    ConnectionId::new(&[mark, id].concat())
}

/// Binds the node's port. Returns the socket of the control endpoint, and those of the shards. The
/// inner error means that the system cannot give the shards their own sockets.
pub(crate) fn bind(
    listen: SocketAddr,
    shards: u8,
) -> io::Result<(UdpSocket, io::Result<Vec<UdpSocket>>)> {
    // `share_port` permits sharing the port only after this socket is bound. So binding fails if
    // another process has the port.
    let control = unbound(listen)?;
    control.bind(&listen.into())?;
    let data = share_port(&control, shards);
    Ok((control.into(), data))
}

/// Creates a UDP socket for the address family of `listen`, without binding it.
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

/// Binds one more socket for each shard to the port of `control`, and makes the kernel select the
/// socket by a datagram's connection ID.
#[cfg(target_os = "linux")]
fn share_port(control: &Socket, shards: u8) -> io::Result<Vec<UdpSocket>> {
    use nix::libc::sock_fprog;
    use nix::sys::socket::{setsockopt, sockopt};

    let local = control.local_addr()?;
    setsockopt(control, sockopt::ReusePort, &true)?;
    let mut sockets = Vec::new();
    for number in 1..=u32::from(shards) {
        let data = unbound(local.as_socket().ok_or(io::ErrorKind::Unsupported)?)?;
        setsockopt(&data, sockopt::ReusePort, &true)?;
        data.bind(&local)?;

        // Give each socket its own hop limit. A receiving kernel joins the datagrams of one sender
        // unless their IP headers differ, and a heartbeat would then wait among posts. The XOR
        // makes the limits distinct. The lower bound exceeds every `number`, so the XOR cannot
        // give 0.
        let distinct = |hops: u32| hops.max(2 * u32::from(shards)) ^ number;
        // Errors are ignored, because one of the two calls fails, depending on the version of IP.
        let _ = data.ttl_v4().and_then(|hops| data.set_ttl_v4(distinct(hops)));
        let _ = data.unicast_hops_v6().and_then(|hops| data.set_unicast_hops_v6(distinct(hops)));
        sockets.push(data.into());
    }

    let mut instructions = selection_program(shards);
    let program = sock_fprog { len: instructions.len() as u16, filter: instructions.as_mut_ptr() };
    setsockopt(control, sockopt::AttachReusePortCbpf, &program)?;
    Ok(sockets)
}

/// Returns the BPF program that selects the socket for a datagram. Its result is the number of a
/// socket, in the order in which they were bound. For a truncated datagram, that is 0.
#[cfg(target_os = "linux")]
fn selection_program(shards: u8) -> Vec<nix::libc::sock_filter> {
    use nix::libc::{
        BPF_ABS, BPF_ADD, BPF_ALU, BPF_B, BPF_IMM, BPF_IND, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD,
        BPF_LDX, BPF_MOD, BPF_RET, BPF_W, sock_filter,
    };
    const ACCUMULATOR: u32 = 0x10;

    // The last argument says how many steps a jump skips if its condition is true, and if it is
    // false.
    let step = |code: u32, k: u32, (jt, jf)| sock_filter { code: code as u16, jt, jf, k };
    vec![
        // Set the index register to the offset of the connection ID.
        step(BPF_LDX | BPF_IMM, SHORT_ID_AT as u32, (0, 0)),
        step(BPF_LD | BPF_B | BPF_ABS, 0, (0, 0)),
        step(BPF_JMP | BPF_JSET, IS_LONG.into(), (0, 1)),
        step(BPF_LDX | BPF_IMM, LONG_ID_AT as u32, (0, 0)),
        // An ID without the mark belongs to the control endpoint.
        step(BPF_LD | BPF_W | BPF_IND, 0, (0, 0)),
        step(BPF_JMP | BPF_JEQ, u32::from_be_bytes(MARK), (1, 0)),
        step(BPF_RET, 0, (0, 0)),
        // Otherwise, return 1 + the byte after the mark, modulo the number of shards.
        step(BPF_LD | BPF_B | BPF_IND, MARK.len() as u32, (0, 0)),
        step(BPF_ALU | BPF_MOD, shards.into(), (0, 0)),
        step(BPF_ALU | BPF_ADD, 1, (0, 0)),
        step(BPF_RET | ACCUMULATOR, 0, (0, 0)),
    ]
}

#[cfg(not(target_os = "linux"))]
fn share_port(_: &Socket, _: u8) -> io::Result<Vec<UdpSocket>> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a datagram with a short header for this ID.
    fn short(id: ConnectionId) -> Vec<u8> {
        [&[0x40][..], &id, &[7; 20]].concat()
    }

    /// Returns a datagram with a long header for this ID.
    fn long(id: ConnectionId) -> Vec<u8> {
        [&[0xc0, 0, 0, 0, 1, id.len() as u8][..], &id, &[7; 20]].concat()
    }

    /// Returns datagrams for each endpoint, together with the endpoint's number.
    fn datagrams(shards: u8) -> impl Iterator<Item = (u8, Vec<u8>)> {
        (0..=shards).flat_map(move |number| {
            let endpoint_index = EndpointIndex { number, shards };
            let id = EndpointIdGenerator::new(endpoint_index, 5).generate_cid();
            // The dialer has more shards.
            let first = endpoint_index.plane().first_id(shards + number - 1);
            [short(id), long(id), long(first)].map(|datagram| (number, datagram))
        })
    }

    #[test]
    fn a_datagram_is_for_the_endpoint_of_its_id_and_a_reset_is_for_all() {
        let ids = EndpointIdGenerator::new(EndpointIndex { number: 0, shards: 3 }, 5);
        for (number, datagram) in datagrams(3) {
            assert_eq!(ids.endpoints_of(&datagram), number..number + 1);
        }
        let reset = short(ConnectionId::new(&[1; 8]));
        assert_eq!(ids.endpoints_of(&reset), 0..4);
        for bytes in 0..8 {
            assert_eq!(ids.endpoints_of(&reset[..bytes]), 0..1);
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn the_kernel_selects_the_same_socket_and_no_other_node_gets_the_port() {
        for shards in [1, 3, 8] {
            let (control, data) = bind("127.0.0.1:0".parse().unwrap(), shards).unwrap();
            let address = control.local_addr().unwrap();
            let sockets: Vec<_> = [control].into_iter().chain(data.unwrap()).collect();
            assert_eq!(bind(address, shards).unwrap_err().kind(), io::ErrorKind::AddrInUse);
            let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
            let mut buffer = [0; 64];
            for (number, datagram) in datagrams(shards).chain([(0, vec![0x40])]) {
                sender.send_to(&datagram, address).unwrap();
                let socket = &sockets[usize::from(number)];
                socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
                let bytes = socket.recv(&mut buffer).unwrap();
                assert_eq!(buffer[..bytes], datagram);
            }
        }
    }
}
