//! Tests of the whole fabric over loopback: nodes with real sockets and their own certificates.

mod calls;
mod datagram_sizes;
mod faults;
mod lanes;
mod relay;
mod strangers;
mod tls_identity;
mod translated;
mod trust;
mod widths;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use parking_lot::Mutex;
use posthorn_telemetry::{Label as _, RefusalCause, Registry};
use posthorn_types::ids::{ClusterName, DiskId, NodeId};
use tempfile::TempDir;
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::*;

/// An upper bound: no step in these tests takes this long.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The number of client connections that each node reports to its fabric.
const CONNECTIONS: usize = 20_000;

/// The method that responds with the request.
const ECHO: u8 = 1;
/// The method that the service rejects.
const REJECT: u8 = 2;
/// The method that responds like [`ECHO`], but only once the node's `gate` is open.
const WAIT: u8 = 3;

/// A cluster's certificate authority, and the directory with its nodes' certificates.
struct TestCluster {
    authority: DevAuthority,
    certificate_dir: TempDir,
}

/// A running fabric, with its metrics and the service that records what it receives.
struct TestNode {
    fabric: Fabric,
    metrics: PrometheusHandle,
    service: Arc<RecordingService>,
}

/// Handles calls, uploads and posts, and records them.
#[derive(Default)]
struct RecordingService {
    /// The frames of all received posts.
    posts: Mutex<Vec<Bytes>>,
    post_handling: Mutex<PostHandling>,
    /// The posts that are kept unanswered. Lanes take turns, so the order is not that of `posts`.
    held: Mutex<Vec<(Reply, Bytes)>>,
    /// The size of each complete upload, or why it was cut off.
    uploads: Mutex<Vec<Result<usize, UploadCut>>>,
    gate: Gate,
    /// The streams of relayed clients.
    clients: Mutex<Vec<PeerStream>>,
    /// The caller of each call and upload.
    callers: Mutex<Vec<PeerIdentity>>,
}

/// How posts are handled.
#[derive(Default, Clone, Copy)]
enum PostHandling {
    /// Answered at once, with the same bytes.
    #[default]
    Echo,
    /// Kept unanswered.
    Hold,
    /// The reply is dropped without an answer.
    Drop,
}

/// Holds calls back until it is opened. It cannot be closed again.
struct Gate(Semaphore);

impl Default for Gate {
    fn default() -> Gate {
        Gate(Semaphore::new(0))
    }
}

impl Gate {
    fn open(&self) {
        self.0.add_permits(1);
    }

    async fn pass(&self) {
        drop(self.0.acquire().await.unwrap());
    }
}

impl TestCluster {
    fn new() -> TestCluster {
        let authority = DevAuthority::new(&cluster("posthorn")).unwrap();
        TestCluster { authority, certificate_dir: tempfile::tempdir().unwrap() }
    }

    /// Issues a certificate for a node, and returns its default settings.
    fn settings(&self, node: u32) -> FabricSettings {
        let files = self.authority.write(self.certificate_dir.path(), NodeId(node)).unwrap();
        settings(node, cluster("posthorn"), files)
    }

    fn start(&self, node: u32) -> TestNode {
        TestNode::start(self.settings(node))
    }
}

impl TestNode {
    /// Starts a node whose disk ID is derived from its node ID.
    fn start(settings: FabricSettings) -> TestNode {
        let disk = disk_of(settings.node);
        TestNode::with_disk(settings, disk)
    }

    fn with_disk(settings: FabricSettings, disk: DiskId) -> TestNode {
        let recorder = PrometheusBuilder::new().build_recorder();
        let metrics = || FabricMetrics::new(&mut Registry::default());
        let fabric =
            Fabric::bind(settings, metrics::with_local_recorder(&recorder, metrics)).unwrap();
        fabric.set_disk(disk);
        let service = Arc::new(RecordingService::default());
        fabric.serve(service.clone(), service.clone()).unwrap();
        TestNode { fabric, metrics: recorder.handle(), service }
    }

    /// Returns the number of open connections with this purpose, dialed or accepted.
    fn open(&self, purpose: Purpose) -> u64 {
        self.metric(&format!("fabric_connections{{purpose=\"{}\"}}", purpose.name()))
    }

    fn dialed(&self, purpose: Purpose) -> u64 {
        self.metric(&format!("fabric_connections_dialed_total{{purpose=\"{}\"}}", purpose.name()))
    }

    fn accepted(&self, purpose: Purpose) -> u64 {
        self.metric(&format!("fabric_connections_accepted_total{{purpose=\"{}\"}}", purpose.name()))
    }

    fn rejected(&self, cause: RefusalCause) -> u64 {
        self.metric(&format!("peers_refused_total{{cause=\"{}\"}}", cause.name()))
    }

    fn sent(&self, name: &str) -> u64 {
        self.metric(&format!("fabric_{name}_total{{direction=\"sent\"}}"))
    }

    fn received(&self, name: &str) -> u64 {
        self.metric(&format!("fabric_{name}_total{{direction=\"received\"}}"))
    }

    fn count(&self, name: &str) -> u64 {
        self.metric(&format!("fabric_{name}_total"))
    }

    /// Returns the value of a series, whose name lacks the prefix `posthorn_`.
    fn metric(&self, series: &str) -> u64 {
        let text = self.metrics.render();
        let value = text.lines().find_map(|line| {
            line.strip_prefix("posthorn_")?.strip_prefix(series)?.strip_prefix(' ')
        });
        value.expect("the metric exists").parse().unwrap()
    }

    /// Returns the address under which other nodes reach this one.
    fn peer(&self) -> Peer {
        peer(self.fabric.identity().node.0, self.fabric.local_address())
    }

    async fn call(&self, to: &Peer, method: u8, request: &str) -> Result<Bytes, CallError> {
        let request = Bytes::from(request.to_owned());
        within(self.fabric.call(to, method, request, TIMEOUT)).await
    }

    /// Posts a frame and waits for the outcome.
    async fn post(&self, to: &Peer, key: u64, frame: &str) -> Result<Bytes, PostError> {
        let frame = Bytes::from(frame.to_owned());
        within(self.post_frame(to, (1, key), frame, TIMEOUT)).await.unwrap()
    }

    /// Posts a frame, and returns a channel for the outcome. `order` is the peer's incarnation and
    /// the order key.
    fn post_frame(
        &self,
        to: &Peer,
        order: (u32, u64),
        frame: Bytes,
        deadline: Duration,
    ) -> oneshot::Receiver<Result<Bytes, PostError>> {
        let (reply, outcome) = oneshot::channel();
        let reply = |outcome| drop(reply.send(outcome));
        self.fabric.post(to, destination(order), frame, reply, deadline);
        outcome
    }

    /// Posts a frame. Returns an error if it was rejected at once.
    fn try_post(
        &self,
        to: &Peer,
        order: (u32, u64),
        frame: Bytes,
        deadline: Duration,
    ) -> Result<(), PostRefused> {
        match self.post_frame(to, order, frame, deadline).try_recv() {
            Ok(Err(PostError::Refused(rejection))) => Err(rejection),
            _ => Ok(()),
        }
    }
}

impl RecordingService {
    fn take_held(&self) -> Vec<(Reply, Bytes)> {
        std::mem::take(&mut *self.held.lock())
    }
}

impl ControlService for RecordingService {
    /// `WAIT` waits for the gate first. The response is the request, or the length of an upload.
    fn call(
        &self,
        from: PeerIdentity,
        method: u8,
        request: Bytes,
        body: Option<UploadReader>,
    ) -> BoxFuture<'_, Result<Bytes, Refusal>> {
        Box::pin(async move {
            self.callers.lock().push(from);
            match method {
                ECHO => (),
                WAIT => self.gate.pass().await,
                _ => return Err(Refusal { code: 7, message: "not here".to_owned() }),
            }
            let Some(mut body) = body else { return Ok(request) };
            let mut bytes = 0;
            loop {
                match body.read().await {
                    Ok(Some(piece)) => bytes += piece.len(),
                    Ok(None) => break,
                    Err(cut) => {
                        self.uploads.lock().push(Err(cut));
                        return Err(Refusal { code: 8, message: "cut".to_owned() });
                    }
                }
            }
            self.uploads.lock().push(Ok(bytes));
            Ok(Bytes::from(bytes.to_string()))
        })
    }
}

impl PostService for RecordingService {
    fn connections(&self) -> usize {
        CONNECTIONS
    }

    fn on_client(&self, _from: &PeerIdentity, stream: PeerStream) {
        self.clients.lock().push(stream);
    }

    fn on_frame(&self, _from: &PeerIdentity, frame: Bytes, reply: Reply) {
        self.posts.lock().push(frame.clone());
        match *self.post_handling.lock() {
            PostHandling::Echo => reply.send(frame),
            PostHandling::Hold => self.held.lock().push((reply, frame)),
            PostHandling::Drop => drop(reply),
        }
    }
}

/// Posts numbered frames with a few order keys, and checks their outcomes.
struct PostSeries {
    outcomes: mpsc::UnboundedReceiver<(u64, Result<Bytes, PostError>)>,
    responder: mpsc::UnboundedSender<(u64, Result<Bytes, PostError>)>,
    posted: u64,
}

/// The number of order keys that a series uses in turn.
const KEYS: u64 = 7;

impl PostSeries {
    fn new() -> PostSeries {
        let (responder, outcomes) = mpsc::unbounded_channel();
        PostSeries { outcomes, responder, posted: 0 }
    }

    /// Posts the next frame. Returns an error if it was rejected at once.
    fn post(&mut self, node: &TestNode, to: &Peer, deadline: Duration) -> Result<(), PostRefused> {
        let number = self.posted;
        let responder = self.responder.clone();
        let frame = Bytes::copy_from_slice(&number.to_be_bytes());
        let (rejection_sender, rejections) = std::sync::mpsc::channel();
        let reply = move |outcome| match outcome {
            Err(PostError::Refused(cause)) => rejection_sender.send(cause).unwrap(),
            outcome => responder.send((number, outcome)).unwrap(),
        };
        node.fabric.post(to, destination((1, number % KEYS)), frame, reply, deadline);
        if let Ok(cause) = rejections.try_recv() {
            return Err(cause);
        }
        self.posted += 1;
        Ok(())
    }

    /// Posts frames. If the lanes are full, waits for outcomes and returns them.
    async fn post_many(
        &mut self,
        node: &TestNode,
        to: &Peer,
        count: u64,
    ) -> Vec<(u64, Result<Bytes, PostError>)> {
        let mut outcomes = Vec::new();
        for _ in 0..count {
            while let Err(rejection) = self.post(node, to, TIMEOUT) {
                assert_eq!(rejection, PostRefused::LaneFull);
                outcomes.push(self.outcome().await);
            }
        }
        outcomes
    }

    async fn outcome(&mut self) -> (u64, Result<Bytes, PostError>) {
        within(self.outcomes.recv()).await.unwrap()
    }

    async fn outcomes(&mut self, count: u64) -> Vec<(u64, Result<Bytes, PostError>)> {
        let mut outcomes = Vec::new();
        for _ in 0..count {
            outcomes.push(self.outcome().await);
        }
        outcomes
    }
}

/// Checks that each number was answered exactly once.
fn assert_all_answered(mut outcomes: Vec<(u64, Result<Bytes, PostError>)>, count: u64) {
    outcomes.sort_by_key(|(number, _)| *number);
    let expected = |number: u64| (number, Ok(Bytes::copy_from_slice(&number.to_be_bytes())));
    assert_eq!(outcomes.len() as u64, count);
    for (number, outcome) in (0..).zip(outcomes) {
        assert_eq!(outcome, expected(number));
    }
}

/// Checks that there are `count` frames, and that those of each order key are in order, without
/// gaps or duplicates.
fn assert_in_order(posts: &[Bytes], count: u64) {
    let mut next: [u64; KEYS as usize] = std::array::from_fn(|key| key as u64);
    for post in posts {
        let number = u64::from_be_bytes(post[..].try_into().unwrap());
        let next = &mut next[(number % KEYS) as usize];
        assert_eq!(number, *next, "out of order");
        *next += KEYS;
    }
    assert_eq!(posts.len() as u64, count);
}

fn settings(node: u32, cluster: ClusterName, files: TlsFiles) -> FabricSettings {
    FabricSettings::new("127.0.0.1:0".parse().unwrap(), NodeId(node), cluster, files)
}

fn cluster(name: &str) -> ClusterName {
    ClusterName::try_from(name).unwrap()
}

fn peer(node: u32, address: SocketAddr) -> Peer {
    let node = NodeId(node);
    Peer { node, disk: disk_of(node), address: address.to_string().into() }
}

fn disk_of(node: NodeId) -> DiskId {
    DiskId(u64::from(node.0) + 1)
}

/// Awaits a future, and panics after [`TIMEOUT`].
async fn within<T>(future: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, future).await.expect("timed out")
}

/// Polls until a condition holds.
async fn until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

fn destination((incarnation, order_key): (u32, u64)) -> Destination {
    Destination { incarnation, order_key }
}
