//! The Autobahn test suite's cases, run by kosoku against a real node.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::tools;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

/// Without limits: the suite sends messages of 16 MiB, some of them in 65,536 fragments.
const WIDE: &str = "edge: { listen: \"{ip}:0\", message_bytes_max: none, frame_bytes_max: none, \
    fragments_max: none, message_timeout_ms: none, control_frames_per_s_max: none, \
    idle_timeout_s: none, outbox_bytes_max: 67108864, outbox_messages_max: 100000 }\n\
    api: { listen: \"{ip}:0\", allow_anonymous: true, payload_bytes_max: 16777216 }";

/// Cases of permessage-deflate. All of them take minutes. The others have small messages, which the node does not compress:
/// kosoku fails to read them if the extension is in use.
const COMPRESSED: &str = "12.1.3 12.3.8 12.4.5 13.1.6 13.2.3 13.3.3 13.4.4 13.5.3 13.6.3 13.7.3";

#[tokio::test(flavor = "multi_thread")]
async fn all_autobahn_cases_of_sections_1_to_10_pass() {
    assert_eq!(run("none", &["-x", "12.*", "-x", "13.*"]).await, 301);
}

#[tokio::test(flavor = "multi_thread")]
async fn autobahn_cases_with_compression_pass() {
    let cases: Vec<_> = COMPRESSED.split(' ').flat_map(|case| ["-i", case]).collect();
    for compression in ["message", "connection"] {
        assert_eq!(run(compression, &cases).await, cases.len() / 2);
    }
}

/// Runs cases against a node. Returns their number.
async fn run(compression: &str, cases: &[&str]) -> usize {
    let python = tools::python("kosoku").await;
    let settings = WIDE.replace("edge: {", &format!("edge: {{ compression: {compression},"));
    let cluster = Cluster::of(1).settings(settings).start().await;
    let address = rooted(cluster.node(0).at("edge")).await;
    let report = cluster.folder().join("report");
    let mut kosoku = python.command("kosoku");
    kosoku.args(["-m", "fuzzingclient", "-p", "4"]).args(cases).arg("-o");
    let output = kosoku.arg(&report).arg(address.to_string()).output().await.unwrap();
    let said = String::from_utf8_lossy(&output.stdout).into_owned()
        + &String::from_utf8_lossy(&output.stderr);
    let index = std::fs::read_to_string(report.join("index.json")).expect(&said);
    let index: Value = serde_json::from_str(&index).unwrap();
    let agents = index.as_object().unwrap();
    let cases: BTreeMap<&str, (&str, &str)> = agents
        .values()
        .flat_map(|cases| cases.as_object().unwrap())
        .map(|(case, result)| {
            let text = |key: &str| result[key].as_str().unwrap_or_default();
            (case.as_str(), (text("behavior"), text("behaviorClose")))
        })
        .collect();
    let failed: Vec<_> = cases
        .iter()
        .filter(|(_, (behavior, close))| {
            !matches!(*behavior, "OK" | "NON-STRICT" | "INFORMATIONAL")
                || !matches!(*close, "OK" | "INFORMATIONAL")
        })
        .collect();
    assert!(failed.is_empty(), "{compression}: {failed:?}\n{said}");
    assert!(output.status.success(), "{said}");
    cases.len()
}

/// Forwards connections, with the path `/dev`: the suite requests `/`.
async fn rooted(edge: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind((edge.ip(), 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut node = TcpStream::connect(edge).await.unwrap();
                // Otherwise each large message waits for a delayed acknowledgement.
                client.set_nodelay(true).unwrap();
                node.set_nodelay(true).unwrap();
                let mut begin = [0; 5];
                client.read_exact(&mut begin).await.unwrap();
                assert_eq!(&begin, b"GET /", "the suite asks for the root");
                node.write_all(b"GET /dev").await.unwrap();
                // The suite checks which side closes, and how.
                let _ = copy_bidirectional(&mut client, &mut node).await;
            });
        }
    });
    address
}
