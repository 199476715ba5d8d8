//! Limits of a node certificate: its holder can do nothing before the node joins, nothing as another node, and
//! nothing once the node is removed or the certificate is revoked.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use posthorn_chaos::cluster::{Cluster, unique_loopback_ip};
use posthorn_chaos::process::binary;
use posthorn_chaos::{eventually, within};
use posthorn_fabric::{CallError, Destination, Fabric, FabricSettings, Peer, TlsFiles};
use posthorn_proto::cluster::v1::command::Command as Kind;
use posthorn_proto::cluster::v1::owner_reply::Outcome;
use posthorn_proto::cluster::v1::owner_request::Command as OwnerCommand;
use posthorn_proto::cluster::v1::{
    CloseCommand, Command, Evict, Method, NodeRun, OwnerReply, OwnerRequest, RaftAppendRequest,
    RaftVote, RemoveRequest, TailCall,
};
use posthorn_proto::v1::RemoveNodeRequest;
use posthorn_telemetry::{FabricMetrics, Registry};
use posthorn_types::ids::{ClusterName, DiskId, NodeId};
use prost::Message as _;
use tokio::sync::oneshot;

/// The disk ID that impostors send.
const DISK: DiskId = DiskId(77);
const DEADLINE: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_not_joined_can_only_ask_to_join() {
    let mut cluster = Cluster::of(4).voters(3).steady().prepare();
    cluster.bring_up(0..3).await;
    let mut client = cluster.client(0).await;
    let connection_id: Bytes = URL_SAFE_NO_PAD.decode(client.id().await).unwrap().into();
    let stranger = Impostor::new(cluster.folder(), 3);

    let node = stranger.peer(&cluster, 0).await;
    let tail = TailCall {
        connection_id: connection_id.clone(),
        with_payloads: true,
        ..TailCall::default()
    };
    for (method, request) in [
        (Method::Tail, tail.encode_to_vec()),
        (Method::Drain, Vec::new()),
        (Method::Status, Vec::new()),
        (Method::ReadIndex, Vec::new()),
        (Method::Remove, RemoveRequest { node: 1 }.encode_to_vec()),
        (Method::Propose, evict(3)),
        (Method::Append, append(node.disk, DISK)),
        (Method::Vote, append(node.disk, DISK)),
    ] {
        let error = stranger.call(&node, method, request).await.unwrap_err();
        assert_eq!(error, "node 3 is not a member of the cluster", "{method:?}");
    }
    let close = OwnerCommand::Close(CloseCommand { code: 1000, reason: String::new() });
    let request =
        OwnerRequest { owner: Some(run(0)), connection_id, command: Some(close), ..<_>::default() };
    assert_eq!(stranger.request(&node, &request).await, Outcome::NotAMember);
    let error = stranger.call(&node, Method::Beat, run(1).encode_to_vec()).await;
    assert_eq!(error.unwrap_err(), "node 3 cannot act for node 1");

    client.send("still here").await;
    assert_eq!(client.text().await, "still here");
    assert_eq!(cluster.get(0, "/readyz").await.unwrap().0, 200);
    cluster.await_log(0, "refused a request from another node node=3 request=\"TAIL\"").await;
    let refused = "posthorn_peers_refused_total{cause=\"not_authorized\"}";
    cluster.await_metric(0, refused, 10.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_can_act_only_for_itself_and_only_until_its_removal() {
    let mut cluster = Cluster::of(3).start().await;
    let leader = cluster.leader().await;
    let (other, stolen) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.take(stolen).kill().await;
    let impostor = Impostor::new(cluster.folder(), stolen);

    let leading = impostor.peer(&cluster, leader).await;
    let following = impostor.peer(&cluster, other).await;
    for (node, method, request) in [
        (&leading, Method::Beat, run(leader).encode_to_vec()),
        (&leading, Method::Propose, evict(leader)),
        (&following, Method::Append, append(following.disk, leading.disk)),
    ] {
        let error = impostor.call(node, method, request).await.unwrap_err();
        assert_eq!(error, format!("node {stolen} cannot act for node {leader}"), "{method:?}");
    }
    impostor.call(&leading, Method::Status, Vec::new()).await.unwrap();

    let mut operator = cluster.admin(other).await;
    let node_id = u32::try_from(stolen).unwrap();
    operator.remove_node(RemoveNodeRequest { node_id: Some(node_id) }).await.unwrap();
    for node in [&leading, &following] {
        let error = eventually("the node to learn of the removal", || async {
            impostor.call(node, Method::Status, Vec::new()).await.err()
        });
        assert_eq!(error.await, format!("node {stolen} is not a member of the cluster"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_certificate_is_rejected_and_its_connections_are_closed() {
    let mut cluster = Cluster::of(3).prepare();
    let folder = cluster.folder().join("certificates");
    let identity = folder.join("nodes");
    certs(&folder, &[]).await;
    for node in 0..cluster.len() {
        let (own, made) = (cluster.folder().display(), identity.display());
        let config = fs::read_to_string(cluster.config_path(node)).unwrap();
        let config = config
            .replace(&format!("\"{own}/ca.pem"), &format!("\"{made}/ca.pem"))
            .replace(&format!("\"{own}/node-"), &format!("\"{made}/node-"))
            .replace("fabric:\n", &format!("fabric:\n  crl_file: \"{made}/crl.pem\"\n"));
        fs::write(cluster.config_path(node), config).unwrap();
    }
    cluster.bring_up(0..cluster.len()).await;
    let stolen = cluster.folder().join("stolen");
    fs::create_dir(&stolen).unwrap();
    for file in ["ca.pem", "node-2.pem", "node-2.key"] {
        fs::copy(identity.join(file), stolen.join(file)).unwrap();
    }
    let thief = Impostor::new(&stolen, 2);
    let node = thief.peer(&cluster, 0).await;
    thief.call(&node, Method::Status, Vec::new()).await.unwrap();

    certs(&folder, &["--revoke", "2"]).await;
    eventually("the connection to be closed, and the next one to be rejected", || async {
        let error = thief.call(&node, Method::Status, Vec::new()).await.err()?;
        error.contains("the peer rejected this node").then_some(())
    })
    .await;
    let refused = "posthorn_peers_refused_total{cause=\"revoked_certificate\"}";
    cluster.await_value(0, refused, |count| count > 0.0).await;
    // The node itself continues with a new certificate.
    let renewed = Impostor::new(&identity, 2);
    renewed.call(&node, Method::Status, Vec::new()).await.unwrap();
    cluster.wait_ready(2).await;
}

/// Calls nodes with another node's certificate.
struct Impostor {
    fabric: Fabric,
}

impl Impostor {
    fn new(identity: &Path, node: usize) -> Impostor {
        let files = TlsFiles {
            ca_file: identity.join("ca.pem"),
            cert_file: identity.join(format!("node-{node}.pem")),
            key_file: identity.join(format!("node-{node}.key")),
            crl_file: None,
        };
        let cluster = ClusterName::try_from("test").unwrap();
        let (listen, node) =
            (SocketAddr::new(unique_loopback_ip(), 0), NodeId(u32::try_from(node).unwrap()));
        let settings = FabricSettings::new(listen, node, cluster, files);
        let fabric = Fabric::bind(settings, FabricMetrics::new(&mut Registry::default())).unwrap();
        fabric.set_disk(DISK);
        Impostor { fabric }
    }

    /// Finds a node by `Discover`, which every valid certificate may call.
    async fn peer(&self, cluster: &Cluster, node: usize) -> Peer {
        let address = cluster.node(node).at("fabric").to_string();
        let discover = u8::try_from(i32::from(Method::Discover)).unwrap();
        let found = self.fabric.ask_all_at(&address, discover, Bytes::new(), DEADLINE).await;
        let (identity, _) = found.unwrap().pop().unwrap();
        Peer { node: identity.node, disk: identity.disk, address: address.into() }
    }

    /// Calls a node. If the node rejects the call, the error is its message.
    async fn call(&self, node: &Peer, method: Method, request: Vec<u8>) -> Result<Bytes, String> {
        let number = u8::try_from(i32::from(method)).unwrap();
        let called = self.fabric.call(node, number, request.into(), DEADLINE).await;
        called.map_err(|error| match error {
            CallError::Refused(refusal) => refusal.message,
            other => other.to_string(),
        })
    }

    async fn request(&self, node: &Peer, request: &OwnerRequest) -> Outcome {
        let (reply, outcome) = oneshot::channel();
        let reply = |outcome| drop(reply.send(outcome));
        let destination = Destination { incarnation: 1, order_key: 0 };
        self.fabric.post(node, destination, request.encode_to_vec().into(), reply, DEADLINE);
        let answer = within("a reply", outcome).await.unwrap().unwrap();
        OwnerReply::decode(answer).unwrap().outcome()
    }
}

fn run(node: usize) -> NodeRun {
    NodeRun { node: u32::try_from(node).unwrap(), incarnation: 1 }
}

fn evict(node: usize) -> Vec<u8> {
    Command { command: Some(Kind::Evict(Evict { run: Some(run(node)) })) }.encode_to_vec()
}

/// A raft request to a node, with another node as its sender.
fn append(receiver: DiskId, sender: DiskId) -> Vec<u8> {
    let vote = Some(RaftVote { term: 1000, raft_id: sender.0, committed: true });
    let request = RaftAppendRequest { vote, ..RaftAppendRequest::default() };
    [&receiver.0.to_be_bytes()[..], &request.encode_to_vec()].concat()
}

async fn certs(folder: &Path, more: &[&str]) {
    let mut command = tokio::process::Command::new(binary());
    command.args(["certs", "--cluster", "test", "--dir"]).arg(folder).args(more);
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
}
