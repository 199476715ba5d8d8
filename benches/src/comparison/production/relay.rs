//! Relays that put a round trip of a millisecond between servers. Their CPU time is not counted.
//!
//! Threads do the waiting, because tokio's timers round up to whole milliseconds.

use std::io::{self, IoSliceMut, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use tokio::io::Interest;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;

const ONE_WAY: Duration = Duration::from_micros(500);
/// The largest batch of segments that a network card passes on.
const BATCH_BYTES_MAX: usize = 64 * 1024;
/// At this limit, a relay stops reading. The rows have less in flight.
const BATCHES_MAX: usize = 16 * 1024;
const UDP_BUFFER_BYTES: usize = 8 << 20;
const IP_AND_UDP_HEADER_BYTES: usize = 28;

/// Dropping it ends the relays. A TCP connection ends with its servers.
#[derive(Default)]
pub struct Relays(JoinSet<io::Result<()>>);

/// The socket that stands for a node. Other nodes send to it, and receive the node's datagrams from it.
struct Port {
    node: SocketAddr,
    socket: UdpSocket,
    state: UdpSocketState,
}

/// Passes items on in order, each after [`ONE_WAY`].
struct Delay<T>(mpsc::SyncSender<(Instant, T)>);

impl Relays {
    /// Returns the address that leads to this listener.
    pub async fn tcp(&mut self, target: SocketAddr) -> io::Result<SocketAddr> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        self.0.spawn(async move {
            loop {
                let caller = listener.accept().await?.0.into_std()?;
                caller.set_nonblocking(false)?;
                // The target may not have started yet. The caller then tries again.
                let Ok(called) = TcpStream::connect(target) else { continue };
                for (from, to) in [(caller.try_clone()?, called.try_clone()?), (called, caller)] {
                    thread::spawn(move || carry_bytes(from, to));
                }
            }
        });
        Ok(address)
    }

    /// Returns the address that each node must advertise. Packets larger than `mtu` are dropped.
    pub async fn udp(&mut self, nodes: &[SocketAddr], mtu: u16) -> io::Result<Vec<SocketAddr>> {
        let mut ports = Vec::new();
        for &node in nodes {
            let socket = UdpSocket::bind((node.ip(), 0)).await?;
            let state = UdpSocketState::new((&socket).into())?;
            state.set_recv_buffer_size((&socket).into(), UDP_BUFFER_BYTES)?;
            ports.push(Arc::new(Port { node, socket, state }));
        }
        for port in &ports {
            self.0.spawn(carry_datagrams(port.clone(), ports.clone(), mtu.into()));
        }
        ports.iter().map(|port| port.socket.local_addr()).collect()
    }
}

fn carry_bytes(mut from: TcpStream, mut to: TcpStream) -> io::Result<()> {
    to.set_nodelay(true)?;
    let delay = Delay::new(move |bytes: Vec<u8>| {
        if bytes.is_empty() { to.shutdown(Shutdown::Both) } else { to.write_all(&bytes) }
    });
    let mut buffer = vec![0; BATCH_BYTES_MAX];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        delay.push(buffer[..length].to_vec())?;
    }
    delay.push(Vec::new())
}

/// Datagrams that were sent as one batch arrive as one, as with a network card's offloads (GSO and GRO).
async fn carry_datagrams(to: Arc<Port>, ports: Vec<Arc<Port>>, mtu: usize) -> io::Result<()> {
    let destination = to.node;
    let delay = Delay::new(move |(meta, bytes): (RecvMeta, Vec<u8>)| {
        if let Some(from) = ports.iter().find(|port| port.node == meta.addr) {
            let segment_size = (meta.stride < meta.len).then_some(meta.stride);
            let transmit = Transmit {
                destination,
                ecn: meta.ecn,
                contents: &bytes,
                segment_size,
                src_ip: None,
            };
            // QUIC repeats a lost datagram.
            let _ = from.state.try_send((&from.socket).into(), &transmit);
        }
        Ok(())
    });
    let mut buffer = vec![0; BATCH_BYTES_MAX];
    loop {
        let mut metas = [RecvMeta::default()];
        let receive =
            || to.state.recv((&to.socket).into(), &mut [IoSliceMut::new(&mut buffer)], &mut metas);
        to.socket.async_io(Interest::READABLE, receive).await?;
        let [meta] = metas;
        if meta.stride + IP_AND_UDP_HEADER_BYTES <= mtu {
            delay.push((meta, buffer[..meta.len].to_vec()))?;
        }
    }
}

impl<T: Send + 'static> Delay<T> {
    fn new(mut deliver: impl FnMut(T) -> io::Result<()> + Send + 'static) -> Delay<T> {
        let (sender, items) = mpsc::sync_channel::<(Instant, T)>(BATCHES_MAX);
        thread::spawn(move || {
            items.iter().try_for_each(|(due, item)| {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                deliver(item)
            })
        });
        Delay(sender)
    }

    fn push(&self, item: T) -> io::Result<()> {
        self.0.send((Instant::now() + ONE_WAY, item)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}
