//! Measures publishing to one group at Posthorn and at other servers, interleaved, with the same clients.

use std::io;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use posthorn_chaos::audiences::audience;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::raw::frame;
use posthorn_proto::v1::audience::Members;
use posthorn_proto::v1::group_service_client::GroupServiceClient;
use posthorn_proto::v1::{AddToGroupsRequest, PublishManyRequest};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, sink};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;

use super::posthorn::start_cluster;
use super::process::Process;
use super::{Comparison, Part, Samples, in_turn};
use crate::LoadError;
use crate::client::{Client, edge};
use crate::frames::{BINARY, PING, PONG, TEXT};
use crate::groups::{PAYLOAD_BYTES, Received, publish_to};
use crate::report::{Figure, count};
use crate::size::Size;
use crate::usage::{cpu_time, process};

const CLIENTS: Size<u64> = Size { full: 3000, smoke: 30 };
const CONCURRENT: usize = 64;
const WARM_UP: Duration = Duration::from_millis(250);
const ARRIVAL_MAX: Duration = Duration::from_secs(60);
/// Messages that some clients have not received yet.
const IN_FLIGHT: [u64; 2] = [1, 8];
const FILLER: u8 = b'x';

/// A server with all its clients in one group.
struct Server {
    name: String,
    pid: u32,
    /// Absent for Posthorn.
    peer: Option<Peer>,
    publisher: Publisher,
    received: Arc<Received>,
    _clients: JoinSet<()>,
}

enum Publisher {
    Posthorn(mpsc::Sender<PublishManyRequest>),
    /// Sends the same bytes for each message.
    Socket(OwnedWriteHalf, Vec<u8>),
}

/// How to use a server that is not Posthorn.
struct Peer {
    name: &'static str,
    program: &'static str,
    arguments: &'static [&'static str],
    clients: SocketAddr,
    path: &'static str,
    /// The frames with which a client joins the group.
    join: Vec<u8>,
    /// Part of the last response to it.
    joined: &'static str,
    publishers: SocketAddr,
    /// The first bytes of a publisher.
    hello: String,
    publish: Vec<u8>,
}

impl Peer {
    async fn publisher(&self) -> io::Result<Publisher> {
        let (mut responses, mut socket) = TcpStream::connect(self.publishers).await?.into_split();
        if !self.hello.is_empty() {
            socket.write_all(self.hello.as_bytes()).await?;
            // uWebSockets drops frames that arrive with the handshake.
            responses.read_buf(&mut Vec::new()).await?;
        }
        tokio::spawn(async move { copy(&mut responses, &mut sink()).await });
        Ok(Publisher::Socket(socket, self.publish.clone()))
    }
}

pub async fn run(comparison: &Comparison) -> Result<Vec<Figure>, LoadError> {
    let (mut clusters, mut processes, mut servers) = (Vec::new(), Vec::new(), Vec::new());
    for (name, binary) in comparison.binaries() {
        let cluster = start_cluster(binary, Cluster::of(1)).await;
        servers.push(posthorn(name, &cluster).await?);
        clusters.push(cluster);
    }
    for peer in peers().into_iter().filter(|_| !comparison.skips(Part::Peers)) {
        let process =
            Process::start(Command::new(peer.program).args(peer.arguments), peer.clients).await?;
        servers.push(connect(peer, process.id()).await?);
        processes.push(process);
    }
    for server in &servers {
        eprintln!("{}: process {}", server.name, server.pid);
    }
    let mut figures = Vec::new();
    for in_flight in IN_FLIGHT {
        figures.extend(compare(comparison, &mut servers, in_flight).await?);
    }
    Ok(figures)
}

async fn compare(
    comparison: &Comparison,
    servers: &mut [Server],
    in_flight: u64,
) -> io::Result<Vec<Figure>> {
    for server in servers.iter_mut() {
        server.measure(in_flight, WARM_UP).await?;
    }
    let mut rows = vec![(Samples::default(), Samples::default()); servers.len()];
    for place in in_turn(comparison.rounds(), servers.len()) {
        let (cost, rate) = servers[place].measure(in_flight, comparison.measured()).await?;
        rows[place].0.add(cost);
        rows[place].1.add(rate);
    }
    let figure = |(server, (costs, rates)): (&Server, &(Samples, Samples))| {
        let (ratio, rate) = (costs.median() / rows[0].0.median(), count(rates.median() as u64));
        Figure {
            what: format!("{}: a delivery, {in_flight} in flight", server.name),
            value: format!("{:.2} µs", costs.median()),
            limit: format!("{ratio:.3} × the first; {}; {rate} /s", costs.range(2)),
        }
    };
    Ok(servers.iter().zip(&rows).map(figure).collect())
}

async fn posthorn(name: String, cluster: &Cluster) -> Result<Server, LoadError> {
    let address = format!("http://{}", cluster.node(0).at("api"));
    let mut grpc = GroupServiceClient::connect(address).await.map_err(io::Error::other)?;
    let join = async |_| {
        let mut client = Client::connect(edge(cluster, 0)).await?;
        let members = Some(Members::ConnectionId(client.id().await?));
        let groups = vec!["room".to_owned()];
        let request =
            AddToGroupsRequest { audience: Some(audience(members)), groups, ..Default::default() };
        grpc.clone().add_to_groups(request).await?;
        Ok(client)
    };
    let (received, clients) = join_all(join).await?;
    let (publisher, requests) = mpsc::channel(1);
    let mut responses = grpc.publish_many(ReceiverStream::new(requests)).await?.into_inner();
    tokio::spawn(async move { while let Ok(Some(_)) = responses.message().await {} });
    let publisher = Publisher::Posthorn(publisher);
    Ok(Server {
        name,
        pid: process(cluster, 0),
        peer: None,
        publisher,
        received,
        _clients: clients,
    })
}

fn peers() -> [Peer; 3] {
    let payload = String::from_utf8_lossy(&[FILLER; PAYLOAD_BYTES]).into_owned();
    let local = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
    let centrifugo_body = format!(r#"{{"channel":"room","data":"{payload}"}}"#);
    let centrifugo_join = [
        frame(0x80 | TEXT, br#"{"id":1,"connect":{}}"#),
        frame(0x80 | TEXT, br#"{"id":2,"subscribe":{"channel":"room"}}"#),
    ];
    [
        Peer {
            name: "uWebSockets",
            program: "python3",
            arguments: &["uwebsockets.py"],
            clients: local(9305),
            path: "/room",
            join: Vec::new(),
            joined: "joined",
            publishers: local(9305),
            hello: "GET /publish HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
                    Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
                .to_owned(),
            publish: frame(0x80 | TEXT, payload.as_bytes()),
        },
        Peer {
            name: "NATS",
            program: "nats-server",
            arguments: &["-c", "nats.conf"],
            clients: local(9303),
            path: "/",
            join: frame(0x80 | BINARY, b"CONNECT {\"verbose\":false}\r\nSUB room 1\r\nPING\r\n"),
            joined: "PONG",
            publishers: local(9302),
            hello: "CONNECT {\"verbose\":false}\r\n".to_owned(),
            publish: format!("PUB room {PAYLOAD_BYTES}\r\n{payload}\r\n").into_bytes(),
        },
        Peer {
            name: "Centrifugo",
            program: "centrifugo",
            arguments: &["-c", "centrifugo.json"],
            clients: local(9304),
            path: "/connection/websocket",
            join: centrifugo_join.concat(),
            joined: r#""id":2"#,
            publishers: local(9304),
            hello: String::new(),
            publish: format!(
                "POST /api/publish HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{centrifugo_body}",
                centrifugo_body.len()
            )
            .into_bytes(),
        },
    ]
}

async fn connect(peer: Peer, pid: u32) -> Result<Server, LoadError> {
    let Peer { name, clients, path, ref join, joined, .. } = peer;
    let join = async |_| {
        let mut client = Client::open(clients, path, "").await?;
        client.send(join).await?;
        while !String::from_utf8_lossy(&client.next().await?).contains(joined) {}
        Ok(client)
    };
    let (received, clients) = join_all(join).await?;
    let publisher = peer.publisher().await?;
    Ok(Server {
        name: name.to_owned(),
        pid,
        peer: Some(peer),
        publisher,
        received,
        _clients: clients,
    })
}

/// Connects all clients, and counts what they receive.
async fn join_all(
    join: impl AsyncFn(u64) -> Result<Client, LoadError>,
) -> Result<(Arc<Received>, JoinSet<()>), LoadError> {
    let joined =
        stream::iter(0..CLIENTS.get()).map(|client| join(client)).buffer_unordered(CONCURRENT);
    let clients: Vec<_> = joined.try_collect().await?;
    let (received, mut tasks) = (Arc::<Received>::default(), JoinSet::new());
    for mut client in clients {
        let received = received.clone();
        tasks.spawn(async move {
            // Some servers add text of their own, or send several messages in a frame.
            let filler = |bytes: &[u8]| bytes.iter().filter(|byte| **byte == FILLER).count();
            let mut bytes = 0;
            while let Ok(first) = client.next().await {
                bytes += filler(&first);
                while let Ok(Some(next)) = client.take() {
                    if next.opcode == PING {
                        // If this fails, so does the next read.
                        let _ = client.send(&frame(0x80 | PONG, &next.payload)).await;
                    } else {
                        bytes += filler(&next.payload);
                    }
                }
                received.add((bytes / PAYLOAD_BYTES) as u64);
                bytes %= PAYLOAD_BYTES;
            }
        });
    }
    Ok((received, tasks))
}

impl Server {
    /// Returns the processor time for each delivery in microseconds, and the rate.
    async fn measure(&mut self, in_flight: u64, measured: Duration) -> io::Result<(f64, f64)> {
        if let Some(peer) = &self.peer {
            // Some servers close a connection that is idle while others are measured.
            self.publisher = peer.publisher().await?;
        }
        let (before, began, mut sent) = (cpu_time(self.pid), Instant::now(), 0);
        let received_before = self.received.count.load(Ordering::SeqCst);
        while began.elapsed() < measured {
            self.publisher.publish().await?;
            sent += 1;
            let awaited = (sent + 1u64).saturating_sub(in_flight) * CLIENTS.get();
            self.reach(received_before + awaited).await?;
        }
        self.reach(received_before + sent * CLIENTS.get()).await?;
        let (used, elapsed) = (cpu_time(self.pid) - before, began.elapsed());
        let deliveries = (sent * CLIENTS.get()) as f64;
        Ok((used.as_secs_f64() * 1e6 / deliveries, deliveries / elapsed.as_secs_f64()))
    }

    async fn reach(&self, messages: u64) -> io::Result<()> {
        let reached = tokio::time::timeout(ARRIVAL_MAX, self.received.reach(messages)).await;
        reached.map_err(|_| io::Error::other(format!("{}: a message did not arrive", self.name)))
    }
}

impl Publisher {
    async fn publish(&mut self) -> io::Result<()> {
        match self {
            Publisher::Posthorn(requests) => {
                let publish = Some(publish_to("room".to_owned()));
                let request = PublishManyRequest { sequence: 0, publish };
                requests.send(request).await.map_err(io::Error::other)
            }
            Publisher::Socket(socket, message) => socket.write_all(message).await,
        }
    }
}
