//! Rolling restarts under load leave no call without a definite outcome.
//!
//! Each *pair* is a client and the only sender that posts to it. So the client must get exactly the
//! posts that were accepted, in their order. A post without a response must not arrive.
//!
//! Callers go on using a node that drains, as if their load balancer had not noticed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use futures_util::{SinkExt as _, StreamExt as _};
use parking_lot::Mutex;
use posthorn_auth::hash::Sha256;
use posthorn_chaos::audiences::audience;
use posthorn_chaos::chance::SeededRandom;
use posthorn_chaos::cluster::{Cluster, Listeners};
use posthorn_chaos::hub_client::{NOT_RECOVERABLE, connect_path};
use posthorn_chaos::reliable::TOKEN;
use posthorn_chaos::reliable_client::{self, ClientEvent, ReliableClient};
use posthorn_chaos::{PATIENCE, authorized, eventually, post, within};
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use posthorn_proto::v1::group_service_client::GroupServiceClient;
use posthorn_proto::v1::publish_request::Payload;
use posthorn_proto::v1::{
    CountConnectionsRequest, ListConnectionsRequest, ListMembersRequest, PostToConnectionRequest,
    PostToConnectionsRequest, PublishRequest, WaitFor,
};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{Interval, interval, sleep};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;
use tonic_types::StatusExt as _;
use tungstenite::Message;

const NODES: usize = 3;
/// The time between two calls of a sender, or two batches of a stream.
const TICK: Duration = Duration::from_millis(50);
/// The most posts of a stream that lack a response.
const UNANSWERED_MAX: usize = 200;
/// Each pair uses one of these rows, and the values of the row in turn.
const WAITS: [&[WaitFor]; 4] = [
    &[WaitFor::Accepted],
    &[WaitFor::Written],
    &[WaitFor::Answered],
    &[WaitFor::Accepted, WaitFor::Answered, WaitFor::Accepted, WaitFor::Written],
];
const PUBLISHED: &str = "news";
const LAST: &str = "last";

const OK: &str = "OK";
const GONE: &str = "CONNECTION_GONE";
/// The node has not read the call, or the caller could not connect.
const NO_RESPONSE: &str = "no response";
/// The other outcomes which say that a call had no effect.
const REJECTIONS: [&str; 5] = ["DRAINING", "OWNER_UNREACHABLE", "NO_QUORUM", "FENCED", "BUSY"];

/// The state that all clients and callers share.
struct Load {
    listeners: Vec<Listeners>,
    channels: Vec<Channel>,
    /// The node that is starting, or `NODES` if there is none.
    starting: AtomicUsize,
    /// The number of reliable clients that have connected. They never leave.
    reliable_clients: AtomicUsize,
    /// How often each kind of call had each outcome.
    outcomes: Mutex<BTreeMap<(&'static str, String), u64>>,
    stop: CancellationToken,
}

struct Pair {
    load: Arc<Load>,
    chance: SeededRandom,
    is_reliable: bool,
    /// The posts of each tick. `None` for unary calls.
    batch: Option<usize>,
    waits: &'static [WaitFor],
    ticks: Interval,
}

/// The posts for one connection. Their texts are `m0`, `m1` and so on.
#[derive(Default)]
struct Posts {
    id: String,
    count: u64,
    accepted: BTreeSet<u64>,
    is_gone: bool,
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restarts_under_load_give_no_unknown_outcome() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let restarts: usize = number("RESTARTS", NODES);
    let mut cluster = start_cluster().await;
    let load = Arc::new(Load::new(&cluster));
    let mut tasks = vec![tokio::spawn(count_list_and_publish(load.clone()))];
    for wait_for in [WaitFor::Written, WaitFor::Answered] {
        tasks.push(tokio::spawn(publish_and_wait(load.clone(), wait_for)));
    }
    for (is_reliable, batch) in [(false, Some(24)), (true, Some(8)), (false, None), (true, None)] {
        for waits in WAITS {
            let chance = SeededRandom::new(tasks.len() as u64);
            let ticks = interval(TICK);
            let pair = Pair { load: load.clone(), chance, is_reliable, batch, waits, ticks };
            tasks.push(tokio::spawn(pair.run()));
        }
    }

    let began = Instant::now();
    let restarting = async {
        for node in (0..NODES).cycle().take(restarts) {
            // Streams and clients return to the node that has just started.
            sleep(Duration::from_secs(1)).await;
            cluster.stop(node).await;
            load.starting.store(node, Ordering::SeqCst);
            cluster.bring_up([node]).await;
            load.starting.store(NODES, Ordering::SeqCst);
        }
        load.stop.cancel();
        Ok(began.elapsed())
    };
    let ended = tokio::try_join!(restarting, try_join_all(tasks));

    let outcomes = load.outcomes.lock().clone();
    for ((kind, outcome), count) in &outcomes {
        println!("{kind:32}{outcome:20}{count:10}");
    }
    let (time, _) = ended.unwrap();
    let accepted =
        outcomes.iter().filter(|((kind, outcome), _)| kind.contains("post") && outcome == OK);
    let rate = accepted.map(|(_, count)| count).sum::<u64>() as f64 / time.as_secs_f64();
    println!("{restarts} restarts in {time:.1?}, with {rate:.0} accepted posts a second");

    for (kind, outcome) in outcomes.keys() {
        let is_definite =
            [OK, GONE, NO_RESPONSE].iter().chain(&REJECTIONS).any(|one| one == outcome);
        assert!(is_definite, "{kind}: {outcome}");
        assert!(outcomes.contains_key(&(*kind, OK.to_owned())), "no {kind} has succeeded");
    }
    assert!(rate >= number("POSTS_PER_S_MIN", 0) as f64, "the load was too low");
}

async fn start_cluster() -> Cluster {
    let principals = format!(
        "principals:\n  app:\n    permissions: ['dev/*/*']\n    \
         hub_keys: [{{ key_file: hub.key }}]\n    token_sha256: [{}]\n",
        Sha256::digest(TOKEN.as_bytes())
    );
    let mut cluster = Cluster::of(NODES).settings(principals).steady().prepare();
    (0..NODES).for_each(|node| cluster.fix_ports(node));
    cluster.bring_up(0..NODES).await;
    cluster
}

impl Load {
    fn new(cluster: &Cluster) -> Load {
        let listeners = Vec::from_iter((0..NODES).map(|node| Listeners::for_node(cluster, node)));
        let connect = |node: &Listeners| {
            Channel::from_shared(format!("http://{}", node.api)).unwrap().connect_lazy()
        };
        Load {
            channels: listeners.iter().map(connect).collect(),
            listeners,
            starting: AtomicUsize::new(NODES),
            reliable_clients: AtomicUsize::new(0),
            outcomes: Mutex::default(),
            stop: CancellationToken::new(),
        }
    }

    fn choose_node(&self, chance: &mut SeededRandom) -> usize {
        let starting = self.starting.load(Ordering::SeqCst);
        chance.pick(&Vec::from_iter((0..NODES).filter(|node| *node != starting)))
    }

    fn choose_channel(&self, chance: &mut SeededRandom) -> Channel {
        self.channels[self.choose_node(chance)].clone()
    }

    fn count(&self, kind: &'static str, outcome: &str) {
        *self.outcomes.lock().entry((kind, outcome.to_owned())).or_default() += 1;
    }

    /// Counts a call whose response has a number of unknown nodes.
    fn count_nodes(&self, kind: &'static str, unknown_nodes: Result<u32, Status>) {
        match unknown_nodes {
            Ok(0) => self.count(kind, OK),
            Ok(_) => self.count(kind, "unknown nodes"),
            Err(status) => self.count(kind, &reason_of(&status)),
        }
    }
}

impl Pair {
    /// Posts until the load stops. A plain client gets a new connection after each drain.
    async fn run(mut self) {
        while !self.load.stop.is_cancelled() {
            let (sender, mut texts) = mpsc::unbounded_channel();
            let (load, chance) = (self.load.clone(), self.chance.fork());
            let client = if self.is_reliable {
                tokio::spawn(read_reliably(load, chance, sender))
            } else {
                tokio::spawn(read_plainly(load, chance, sender))
            };
            // A drain may close a plain client before it has its ID.
            let Some(id) = within("a connection", texts.recv()).await else {
                client.await.unwrap();
                continue;
            };

            let mut posts = Posts { id, ..Posts::default() };
            while !posts.is_gone && !self.load.stop.is_cancelled() {
                match self.batch {
                    Some(batch) => self.post_in_stream(&mut posts, batch).await,
                    None => self.post_alone(&mut posts).await,
                }
            }
            if !posts.is_gone {
                posts.is_gone = !self.post_last(&posts.id).await;
            }
            assert!(!(self.is_reliable && posts.is_gone), "a reliable connection has ended");

            let mut received = Vec::new();
            while let Some(text) = within("a message", texts.recv()).await
                && text != LAST
            {
                received.push(text[1..].parse().unwrap());
            }
            posts.assert_received(&received);
            if posts.is_gone {
                client.await.unwrap();
            }
        }
    }

    async fn post_alone(&mut self, posts: &mut Posts) {
        self.ticks.tick().await;
        let number = posts.count;
        let request = authorized(TOKEN, posts.next(self.waits));
        let mut service = ConnectionServiceClient::new(self.load.choose_channel(&mut self.chance));
        let response = within("a response", service.post_to_connection(request)).await;
        let outcome = response.map_or_else(|status| reason_of(&status), |_| OK.to_owned());
        self.on_outcome(posts, number, &outcome);
    }

    /// Posts in one stream, for a few seconds at most.
    async fn post_in_stream(&mut self, posts: &mut Posts, batch: usize) {
        let (sender, requests) = mpsc::unbounded_channel();
        let requests = authorized(TOKEN, UnboundedReceiverStream::new(requests));
        let mut service = ConnectionServiceClient::new(self.load.choose_channel(&mut self.chance));
        let Ok(responses) = within("a stream", service.post_to_connections(requests)).await else {
            sleep(TICK / 10).await;
            return;
        };
        let mut responses = responses.into_inner();
        let ends_at = Instant::now() + self.chance.around(Duration::from_secs(2));

        let mut sender = Some(sender);
        let mut unanswered = BTreeSet::new();
        loop {
            tokio::select! {
                response = within("a response", responses.message()) => match response {
                    Ok(Some(response)) => {
                        assert!(unanswered.remove(&response.sequence), "{response:?} is repeated");
                        let outcome = if response.code == 0 { OK } else { &response.reason };
                        self.on_outcome(posts, response.sequence, outcome);
                    }
                    Ok(None) => break,
                    Err(status) => {
                        assert_eq!(reason_of(&status), "DRAINING", "a stream has ended: {status:?}");
                        break;
                    }
                },
                _ = self.ticks.tick(), if sender.is_some() && unanswered.len() < UNANSWERED_MAX => {
                    for _ in 0..batch {
                        let sequence = posts.count;
                        let post = Some(posts.next(self.waits));
                        unanswered.insert(sequence);
                        // The responses show whether the stream has ended.
                        let _ = sender.as_ref().unwrap().send(PostToConnectionsRequest { sequence, post });
                    }
                }
            }
            if posts.is_gone || self.load.stop.is_cancelled() || Instant::now() > ends_at {
                sender = None;
            }
        }
        for number in unanswered {
            self.on_outcome(posts, number, NO_RESPONSE);
        }
    }

    /// Tells the client that no post follows. Returns false if its connection has ended.
    async fn post_last(&mut self, id: &str) -> bool {
        let service = ConnectionServiceClient::new(self.load.choose_channel(&mut self.chance));
        eventually("the last post to be accepted", || async {
            match service.clone().post_to_connection(authorized(TOKEN, post(id, LAST))).await {
                Ok(_) => Some(true),
                Err(status) => (reason_of(&status) == GONE).then_some(false),
            }
        })
        .await
    }

    fn on_outcome(&self, posts: &mut Posts, number: u64, outcome: &str) {
        let waits = wait_of(self.waits, number) != WaitFor::Accepted;
        let kind = match (self.batch, waits) {
            (None, false) => "unary post",
            (None, true) => "unary post with wait_for",
            (Some(_), false) => "streamed post",
            (Some(_), true) => "streamed post with wait_for",
        };
        self.load.count(kind, outcome);
        assert_ne!(outcome, "OUTCOME_UNKNOWN", "{kind}; reliable client: {}", self.is_reliable);
        posts.is_gone |= outcome == GONE;
        if outcome == OK {
            posts.accepted.insert(number);
        }
    }
}

impl Posts {
    fn next(&mut self, waits: &[WaitFor]) -> PostToConnectionRequest {
        let mut request = post(&self.id, &format!("m{}", self.count));
        request.set_wait_for(wait_of(waits, self.count));
        self.count += 1;
        request
    }

    fn assert_received(&self, received: &[u64]) {
        let id = &self.id;
        for (received, accepted) in received.iter().zip(&self.accepted) {
            assert_eq!(received, accepted, "{id} has not got the next accepted post");
        }
        assert_eq!(received.len(), self.accepted.len(), "the posts that {id} has got");
    }
}

/// Passes on the ID of a new connection, and then its messages until a drain closes it.
async fn read_plainly(
    load: Arc<Load>,
    mut chance: SeededRandom,
    texts: mpsc::UnboundedSender<String>,
) {
    let url = format!("ws://{}/dev", load.listeners[load.choose_node(&mut chance)].edge);
    let Ok((mut socket, _)) = tokio_tungstenite::connect_async(url).await else {
        sleep(TICK / 10).await;
        return;
    };
    socket.send(Message::text(r#"{"action":"whoami"}"#)).await.unwrap();
    let mut code = None;
    while let Some(Ok(message)) = socket.next().await {
        match message {
            // The pair stops listening after its last post.
            Message::Text(text) if text != PUBLISHED => _ = texts.send(text.as_str().to_owned()),
            Message::Close(frame) => code = frame.map(|frame| u16::from(frame.code)),
            _ => (),
        }
    }
    assert!(code == Some(1012) || texts.is_closed(), "a client was closed with {code:?}");
}

/// Like [`read_plainly`], but resumes the connection after each drain.
async fn read_reliably(
    load: Arc<Load>,
    mut chance: SeededRandom,
    texts: mpsc::UnboundedSender<String>,
) {
    let mut client = ReliableClient::new("dev");
    while !texts.is_closed() {
        let path = client.resume_path().unwrap_or_else(|| connect_path("dev", &json!({})));
        let edge = load.listeners[load.choose_node(&mut chance)].edge;
        let Some(socket) = reliable_client::open(edge, &path, PATIENCE).await else {
            sleep(TICK / 10).await;
            continue;
        };
        let code = client.read(socket, PATIENCE, |event| {
            let text = match event {
                ClientEvent::Connected(id) => {
                    load.reliable_clients.fetch_add(1, Ordering::SeqCst);
                    id
                }
                ClientEvent::Message(text) => text,
            };
            if text != PUBLISHED {
                // The pair stops listening after its last post.
                let _ = texts.send(text.to_owned());
            }
        });
        assert_ne!(code.await, Some(NOT_RECOVERABLE), "a client could not resume");
    }
}

/// Makes the calls that ask all nodes, each at another one.
async fn count_list_and_publish(load: Arc<Load>) {
    let mut chance = SeededRandom::new(0);
    while !load.stop.is_cancelled() {
        let mut groups = || GroupServiceClient::new(load.choose_channel(&mut chance));
        let staying = load.reliable_clients.load(Ordering::SeqCst);

        let count = CountConnectionsRequest { audience: Some(audience(None)) };
        let count = groups().count_connections(authorized(TOKEN, count)).await;
        let count = count.map(tonic::Response::into_inner);
        if let Ok(count) = &count {
            assert!(count.connections >= staying as u64, "{count:?} lacks some of {staying}");
        }
        load.count_nodes("CountConnections", count.map(|count| count.unknown_nodes));

        let list = ListMembersRequest { audience: Some(audience(None)), ..Default::default() };
        let page = groups().list_members(authorized(TOKEN, list)).await;
        let page = page.map(tonic::Response::into_inner);
        if let Ok(page) = &page {
            assert!(page.members.len() >= staying, "{page:?} lacks some of {staying}");
        }
        load.count_nodes("ListMembers", page.map(|page| page.unknown_nodes));

        let payload = Some(Payload::Text(PUBLISHED.to_owned()));
        let publish =
            PublishRequest { audience: Some(audience(None)), payload, ..Default::default() };
        let published = groups().publish(authorized(TOKEN, publish)).await;
        let reached = published.map(|response| response.into_inner().reached.unwrap());
        load.count_nodes("Publish", reached.map(|reached| reached.unknown_nodes));

        let mut connections = ConnectionServiceClient::new(load.choose_channel(&mut chance));
        let list = ListConnectionsRequest { linearizable: true, ..Default::default() };
        let page = connections.list_connections(authorized(TOKEN, list)).await;
        load.count_nodes("ListConnections", page.map(|_| 0));
        sleep(TICK / 5).await;
    }
}

/// Publishes to all clients, and waits for them. No client reads slowly, so none may reject that.
async fn publish_and_wait(load: Arc<Load>, wait_for: WaitFor) {
    const KIND: &str = "Publish with wait_for";
    let mut chance = SeededRandom::new(wait_for as u64);
    while !load.stop.is_cancelled() {
        let publish = PublishRequest {
            audience: Some(audience(None)),
            payload: Some(Payload::Text(PUBLISHED.to_owned())),
            wait_for: wait_for.into(),
            ..Default::default()
        };
        let mut groups = GroupServiceClient::new(load.choose_channel(&mut chance));
        let published = groups.publish(authorized(TOKEN, publish)).await;
        match published.map(|response| response.into_inner().reached.unwrap()) {
            Ok(reached) if reached.rejected > 0 => load.count(KIND, "rejected members"),
            reached => load.count_nodes(KIND, reached.map(|reached| reached.unknown_nodes)),
        }
        sleep(TICK / 5).await;
    }
}

fn wait_of(waits: &[WaitFor], number: u64) -> WaitFor {
    waits[number as usize % waits.len()]
}

/// An error without details comes from the socket, and not from the node.
fn reason_of(status: &Status) -> String {
    status.get_details_error_info().map_or_else(|| NO_RESPONSE.to_owned(), |info| info.reason)
}
