//! The UDP socket below QUIC. It has two jobs.
//!
//! First, it keeps two nodes connected while the direct link between them is broken. The sender
//! then also sends a *copy* of each datagram to a third node, the *carrier*, in an *envelope* (see
//! `carried_datagram`). The carrier's socket forwards the envelope, and the receiver's socket
//! unwraps it. QUIC sees the copy as a datagram from the sender itself, so connections survive the
//! break. The datagram stays encrypted, so the carrier cannot read it. [`Paths`] decides when
//! copies are sent.
//!
//! ```text
//!   sender ---------------------> carrier ---------------------> receiver
//!           is_carried: false               is_carried: true
//!           address: the receiver           address: the sender
//! ```
//!
//! Second, it gets each datagram to the right QUIC endpoint. A node has several endpoints on one
//! port, each with such a socket: one for the *control plane* (Raft and heartbeats), and one or
//! more *shards* for data (see `planes`). A socket that receives a datagram for another endpoint
//! hands it over, through that endpoint's inbox.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures_util::task::AtomicWaker;
use posthorn_cluster::paths::{Copies, Paths};
use posthorn_telemetry::FabricMetrics;
use posthorn_types::sync::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use super::carried_datagram::{Envelope, EnvelopeKey, is_envelope};
use super::planes::{EndpointIdGenerator, EndpointIndex, Plane};
use super::udp::QuicUdpSocket;
use super::width::SHARDS_MAX;
use crate::connections::hello::ClusterId;

/// The minimum time between two reports of broken links.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// The number of datagrams that may wait in a [`DatagramInbox`]. Further ones are lost, and QUIC
/// repeats them.
const INBOX_MAX: usize = 4096;
/// The size of the largest datagram that an endpoint accepts.
pub(crate) const DATAGRAM_BYTES_MAX: u16 = 5_300;

/// The state that all sockets of a node share, to send and receive datagrams through a third node.
#[derive(Default)]
pub(crate) struct DatagramRoutes {
    /// Decides which peers get copies, and through which carriers.
    paths: Mutex<Paths<SocketAddr>>,
    /// The key that authenticates envelopes. It is unset while the node belongs to no cluster.
    /// Until then, the node uses only direct links.
    key: OnceLock<EnvelopeKey>,
    /// The inbox of each endpoint, by its number: first the control endpoint, then the shards.
    inboxes: [DatagramInbox; 1 + SHARDS_MAX as usize],
}

/// The datagrams for an endpoint that were taken out of envelopes, or handed over by another
/// socket. The endpoint's own socket is read only while there are none.
#[derive(Default)]
struct DatagramInbox {
    datagrams: Mutex<VecDeque<(RecvMeta, Vec<u8>)>>,
    /// Wakes the endpoint when a datagram is added.
    reader: AtomicWaker,
}

/// The socket of one endpoint, as quinn uses it. It adds copies, envelopes and handovers to the
/// plain UDP socket.
pub(crate) struct ForwardingSocket {
    inner: Arc<QuicUdpSocket>,
    /// The endpoint that this socket belongs to.
    index: EndpointIndex,
    /// Recognizes which endpoint a datagram is for.
    ids: EndpointIdGenerator,
    is_v6: bool,
    routes: Arc<DatagramRoutes>,
    /// The time of the last report of broken links, and the peers that were in it.
    reported: Mutex<(Instant, BTreeSet<SocketAddr>)>,
    metrics: FabricMetrics,
}

impl DatagramRoutes {
    /// Derives the key for envelopes from the cluster's ID. Only the first call has an effect.
    pub(crate) fn set_cluster(&self, cluster: &ClusterId) {
        self.key.get_or_init(|| EnvelopeKey::new(cluster));
    }

    /// Starts to track the link to an address that a node has, or at which it is dialed. Only
    /// tracked addresses get copies, or serve as carriers.
    pub(crate) fn add(&self, address: SocketAddr) {
        self.paths.lock().add(Instant::now(), canonical(address));
    }
}

impl ForwardingSocket {
    pub(crate) fn new(
        inner: Arc<QuicUdpSocket>,
        endpoint_index: EndpointIndex,
        ids: EndpointIdGenerator,
        routes: Arc<DatagramRoutes>,
        metrics: FabricMetrics,
    ) -> io::Result<ForwardingSocket> {
        let is_v6 = inner.socket().local_addr()?.is_ipv6();
        let reported = Mutex::new((Instant::now(), BTreeSet::new()));
        Ok(ForwardingSocket { inner, index: endpoint_index, ids, is_v6, routes, reported, metrics })
    }

    /// Sends each datagram of `transmit` in an envelope to each of the carriers.
    fn send_copies(&self, transmit: &Transmit<'_>, copies: &Copies<SocketAddr>) {
        let Some(key) = self.routes.key.get() else { return };
        let receiver = canonical(transmit.destination);
        // `asks_for` is how long the receiver should send copies in return. They are needed because
        // this node cannot know which direction of the link is broken.
        let asks_for = copies.asks_for;
        // Without a segment size, the contents are a single datagram.
        let size = transmit.segment_size.unwrap_or(usize::MAX);
        for datagram in transmit.contents.chunks(size) {
            let envelope = Envelope { is_carried: false, address: receiver, asks_for, datagram };
            let sealed = key.seal(&envelope);
            for carrier in &copies.carriers {
                self.send(*carrier, transmit.src_ip, &sealed);
            }
        }
    }

    /// Sends one datagram directly, without copies.
    fn send(&self, to: SocketAddr, src_ip: Option<IpAddr>, contents: &[u8]) {
        let destination = self.native(to);
        let transmit = Transmit { destination, ecn: None, contents, segment_size: None, src_ip };
        // If the socket's buffer is full, the datagram is lost, and QUIC repeats it.
        let _ = self.inner.send(&transmit);
    }

    /// Removes the envelopes and the datagrams for other endpoints from a receive buffer, and
    /// handles them. The buffer may have several datagrams, because the kernel joins those of one
    /// sender, and each is `meta.stride` bytes long, except for the last. The datagrams for this
    /// endpoint stay, and move to the front. `meta.len` becomes their total length.
    fn divert_foreign(&self, now: Instant, buffer: &mut [u8], meta: &mut RecvMeta) {
        let mut kept_bytes = 0;
        for start in (0..meta.len).step_by(meta.stride.max(1)) {
            let range = start..meta.len.min(start + meta.stride);
            if is_envelope(&buffer[range.clone()]) {
                self.on_envelope(now, &buffer[range], meta);
                continue;
            }

            let endpoints = self.ids.endpoints_of(&buffer[range.clone()]);
            for other in endpoints.clone().filter(|number| *number != self.index.number) {
                self.pass_to(other, &buffer[range.clone()], meta);
            }
            if !endpoints.contains(&self.index.number) {
                continue;
            }

            if kept_bytes < start {
                buffer.copy_within(range.clone(), kept_bytes);
            }
            kept_bytes += range.len();
        }
        meta.len = kept_bytes;
    }

    /// Handles an envelope: forwards it if this node is the carrier, and otherwise passes its
    /// datagram to the right endpoint. Ignores an envelope that this node cannot authenticate.
    fn on_envelope(&self, now: Instant, sealed: &[u8], meta: &RecvMeta) {
        let Some(key) = self.routes.key.get() else { return };
        let Some(envelope) = key.open(sealed) else { return };
        let previous_hop = canonical(meta.addr);

        if !envelope.is_carried {
            // This node is the carrier. The envelope names the receiver, who must learn the sender.
            self.metrics.paths.datagrams_carried.increment(1);
            let receiver = envelope.address;
            let carried = Envelope { is_carried: true, address: previous_hop, ..envelope };
            let src_ip = None;
            self.send(receiver, src_ip, &key.seal(&carried));
            return;
        }

        // This node is the receiver, and the previous hop was the carrier.
        let Envelope { address: sender, asks_for, datagram, .. } = envelope;
        self.routes.paths.lock().on_copy(now, sender, previous_hop, asks_for, datagram);
        // To QUIC, the datagram must seem to come directly from the sender.
        let meta = RecvMeta { addr: self.native(sender), ecn: None, ..*meta };
        for number in self.ids.endpoints_of(datagram) {
            self.pass_to(number, datagram, &meta);
        }
    }

    /// Puts a datagram into the inbox of the endpoint `number`, and wakes it. Drops the datagram if
    /// it is too large, or the inbox is full.
    fn pass_to(&self, number: u8, datagram: &[u8], meta: &RecvMeta) {
        if number != self.index.number {
            self.metrics.paths.datagrams_handed_over.increment(1);
        }
        let inbox = &self.routes.inboxes[usize::from(number)];
        let len = datagram.len();
        let mut datagrams = inbox.datagrams.lock();
        if datagrams.len() < INBOX_MAX && len <= DATAGRAM_BYTES_MAX.into() {
            datagrams.push_back((RecvMeta { len, stride: len, ..*meta }, datagram.to_vec()));
        }
        drop(datagrams);
        inbox.reader.wake();
    }

    /// Logs the links that have broken or recovered, and updates the metric, at most once in
    /// [`REPORT_INTERVAL`].
    fn report(&self, now: Instant) {
        let (reported_at, reported_peers) = &mut *self.reported.lock();
        if now < *reported_at + REPORT_INTERVAL {
            return;
        }

        let indirect: BTreeSet<_> = self.routes.paths.lock().indirect_peers(now).collect();
        for peer in indirect.difference(reported_peers) {
            tracing::warn!(%peer, "the link from a peer is broken; using a third node");
        }
        for peer in reported_peers.difference(&indirect) {
            tracing::info!(%peer, "no longer using a third node for a peer");
        }
        self.metrics.paths.links_broken.set(indirect.len() as f64);
        *reported_at = now;
        *reported_peers = indirect;
    }

    /// Converts an address to the form that this socket uses. An IPv6 socket has mapped addresses
    /// for IPv4.
    fn native(&self, address: SocketAddr) -> SocketAddr {
        match address.ip() {
            IpAddr::V4(ip) if self.is_v6 => (ip.to_ipv6_mapped(), address.port()).into(),
            _ => address,
        }
    }
}

impl AsyncUdpSocket for ForwardingSocket {
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.inner.send(transmit)?;
        let now = Instant::now();
        let copies = self.routes.paths.lock().on_sent(now, canonical(transmit.destination));
        if let Some(copies) = copies {
            self.send_copies(transmit, &copies);
        }
        // All sockets share the same paths, so only one of them reports.
        if self.index.plane() == Plane::Control {
            self.report(now);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // The inbox comes first. The socket is read only if it is empty.
        let inbox = &self.routes.inboxes[usize::from(self.index.number)];
        let mut count = 0;
        inbox.reader.register(cx.waker());
        while count < buffers.len().min(metas.len())
            && let Some((meta, datagram)) = inbox.datagrams.lock().pop_front()
        {
            buffers[count][..meta.len].copy_from_slice(&datagram);
            metas[count] = meta;
            count += 1;
        }
        if count > 0 {
            return Poll::Ready(Ok(count));
        }

        let count = ready!(self.inner.poll_recv(cx, buffers, metas))?;
        let now = Instant::now();
        for (buffer, meta) in buffers.iter_mut().zip(&mut metas[..count]) {
            let datagrams = buffer[..meta.len].chunks(meta.stride.max(1));
            self.routes.paths.lock().on_received(now, canonical(meta.addr), datagrams);
            self.divert_foreign(now, buffer, meta);
        }
        Poll::Ready(Ok(count))
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().writable_poller()
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.socket().local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.state.max_gso_segments()
    }

    /// Returns how many datagrams one read can contain. quinn sizes its buffers by this, and the
    /// kernel joins at most 64 KiB.
    fn max_receive_segments(&self) -> usize {
        self.inner.state.gro_segments().min(u16::MAX.div_ceil(DATAGRAM_BYTES_MAX).into())
    }

    fn may_fragment(&self) -> bool {
        self.inner.state.may_fragment()
    }
}

impl fmt::Debug for ForwardingSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

/// Converts an IPv4-mapped address to IPv4, so that a peer has the same address at every socket.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
