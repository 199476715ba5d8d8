//! The retry loop of `docs/grpc.md` delivers a message exactly once, although nodes fail.

use std::net::SocketAddr;
use std::process::Stdio;

use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::{tools, within};
use tokio::io::{self, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::process::Child;

use crate::root;

/// The nodes of `post.js`, in the order of its attempts.
const NODES: [&str; 3] = ["127.0.0.1:8101", "127.0.0.1:8091", "127.0.0.1:8081"];
const TEXT: &str = "your order has shipped";
/// The type of an HTTP/2 frame. Only a successful gRPC call gets one.
const DATA: u8 = 0;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Failure {
    Silence,
    Crash,
}

/// The first node delivers the message but never responds, the second is down, and the third works.
#[tokio::test(flavor = "multi_thread")]
async fn the_grpc_example_delivers_once_when_nodes_fail() {
    let mut cluster = Cluster::of(3).one_voter().start().await;
    let mut client = cluster.client(0).await;
    let id = client.id().await;
    let any_port = SocketAddr::new(cluster.ip(0), 0);
    // A socket that does not listen reserves its port, and refuses connections.
    let down = TcpSocket::new_v4().expect("a socket");
    down.bind(any_port).expect("a port");

    for failure in [Failure::Silence, Failure::Crash] {
        let failing = TcpListener::bind(any_port).await.expect("a port");
        let working = TcpListener::bind(any_port).await.expect("a port");
        let nodes = [failing.local_addr(), down.local_addr(), working.local_addr()];
        let script = start_script(nodes.map(|node| node.expect("an address")), &id).await;

        let lost = lose_response(failing, cluster.node(2).at("api"));
        let socket = within("a successful post", lost).await.expect("the call is relayed");
        assert_eq!(client.text().await, TEXT);
        if failure == Failure::Crash {
            cluster.take(2).kill().await;
            drop(socket);
        }

        // The relay starts only now, so that no attempt can succeed before the failure.
        tokio::spawn(relay(working, cluster.node(1).at("api")));
        let output = within("the script's end", script.wait_with_output()).await.expect("output");
        assert_eq!(String::from_utf8_lossy(&output.stdout), "accepted\n", "{failure:?}");
        cluster.post(1, &id, "the end").await.expect("the connection exists");
        assert_eq!(client.text().await, "the end", "a duplicate after {failure:?}");
    }
}

/// Runs `post.js` with other addresses.
async fn start_script(nodes: [SocketAddr; 3], id: &str) -> Child {
    let folder = root().join("docs/examples/first-api");
    let mut script = std::fs::read_to_string(folder.join("post.js")).expect("the example exists");
    for (shown, own) in NODES.iter().zip(nodes) {
        assert!(script.contains(shown), "post.js does not call {shown}");
        script = script.replace(shown, &own.to_string());
    }
    let mut command = tools::node("grpc").await.command();
    command.args(["--eval", &script, "post.js", id, TEXT]);
    command.current_dir(folder).stdout(Stdio::piped()).spawn().expect("Node.js can be started")
}

/// Relays calls but not their responses. Once a call has succeeded, returns the caller's open socket.
async fn lose_response(listener: TcpListener, node: SocketAddr) -> io::Result<TcpStream> {
    let (mut caller, _) = listener.accept().await?;
    let (mut from_caller, mut to_caller) = caller.split();
    let (mut from_node, mut to_node) = TcpStream::connect(node).await?.into_split();
    let responses = async {
        loop {
            let mut header = [0; 9];
            from_node.read_exact(&mut header).await?;
            let [high, middle, low, kind, _flags, stream @ ..] = header;
            if kind == DATA {
                return io::Result::Ok(());
            }
            let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
            from_node.read_exact(&mut payload).await?;
            // Stream 0 carries the settings, which the caller awaits before its first call.
            if stream == [0; 4] {
                to_caller.write_all(&[&header[..], &payload].concat()).await?;
            }
        }
    };
    tokio::select! {
        result = responses => result?,
        _ = io::copy(&mut from_caller, &mut to_node) => panic!("the script has given up"),
    }
    Ok(caller)
}

async fn relay(listener: TcpListener, node: SocketAddr) -> io::Result<()> {
    let (mut caller, _) = listener.accept().await?;
    let mut node = TcpStream::connect(node).await?;
    io::copy_bidirectional(&mut caller, &mut node).await.map(drop)
}
