//! Holds the crowd's clients: inside a node as streams in memory, or inside the generator with real sockets.

use std::error::Error;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use posthorn::node::Node;
use posthorn_config::Config;
use posthorn_fabric::PROTOCOL_VERSIONS;
use tokio::net::TcpSocket;
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use super::crowd::client::Client;
use super::crowd::{Crowd, Shape};
use super::link::{self, Event, Order};
use super::observer;

/// Each client in memory has an address of its own, counted from this one.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 0);

pub fn link_path(config: &Path) -> PathBuf {
    config.with_extension("link")
}

/// Runs a node as `posthorn serve` does, until the process is killed.
pub async fn serve(path: &Path, shape: &str) -> Result<(), Box<dyn Error>> {
    let shape: Shape = serde_json::from_str(shape)?;
    #[cfg(target_os = "linux")]
    nix::sys::prctl::set_thp_disable(true)?;
    if shape.has_probes {
        observer::install();
    }
    let config = Config::load(path).map_err(|errors| format!("{errors:?}"))?;
    let _log = posthorn_telemetry::start_log(&config.log)?;
    let mut node = Node::start(config, PROTOCOL_VERSIONS).await?;
    // A node keeps a part of its capacity from new clients.
    let listener = node.listen_in_memory(u64::from(shape.clients) * 9 / 8);
    let (mut terminate, draining) = (signal(SignalKind::terminate())?, node.draining().clone());
    tokio::spawn(async move {
        terminate.recv().await;
        draining.begin();
    });
    let links = UnixListener::bind(link_path(path))?;
    let crowd = tokio::task::spawn_blocking(move || {
        let listener = listener.blocking_recv().map_err(io::Error::other)?;
        follow_orders(links.accept()?.0, shape, move |client, _| {
            let address = Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + client.number());
            // A client that is dropped reports its end.
            drop(listener.accept(Box::new(client), (address, 0).into()));
        })
    });
    let at = node.listening();
    println!("listening edge={} api={} admin={}", at.edge, at.api, at.admin);
    let (_hangup, hangups) = watch::channel(());
    Box::pin(node.run(hangups)).await?;
    crowd.await??.report(Event::Drained);
    std::future::pending().await
}

/// Starts a host in this process, and returns the link to it.
pub fn with_sockets(shape: Shape, edges: [SocketAddr; 3]) -> io::Result<UnixStream> {
    let (near, far) = UnixStream::pair()?;
    follow_orders(far, shape, move |client, node| {
        drop(tokio::spawn(over_socket(client, edges[node])));
    })?;
    Ok(near)
}

fn follow_orders(
    stream: UnixStream,
    shape: Shape,
    connect: impl Fn(Client, usize) + Send + 'static,
) -> io::Result<&'static Crowd> {
    let (crowd, runtime) = (Crowd::new(shape, link::sender(&stream)?), Handle::current());
    runtime.spawn(crowd.timers.run());
    crowd.report(Event::Started { ledger_address: crowd.ledger.address() });
    link::receive(stream, move |order| match order {
        Order::Dial(dial) => {
            let _entered = runtime.enter();
            connect(Client::new(crowd, &dial), dial.node);
        }
        Order::TakeLongest => crowd.report(Event::Longest(observer::take())),
    })?;
    Ok(crowd)
}

async fn over_socket(mut client: Client, edge: SocketAddr) -> io::Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(([127, 0, 1, 1 + (client.number() % 250) as u8], 0).into())?;
    let mut socket = socket.connect(edge).await?;
    socket.set_nodelay(true)?;
    tokio::io::copy_bidirectional_with_sizes(&mut socket, &mut client, 8192, 1024).await.map(drop)
}
