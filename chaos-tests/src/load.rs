//! Clients that reconnect whenever their connection ends, and senders that post to them. All
//! observations are recorded in a history.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::{SinkExt as _, StreamExt as _};
use parking_lot::Mutex;
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use posthorn_proto::v1::group_service_client::GroupServiceClient;
use posthorn_proto::v1::publish_request::Payload;
use posthorn_proto::v1::{PostToConnectionRequest, PublishRequest};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async};
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tonic_types::StatusExt as _;
use tungstenite::Message;

use crate::audiences::group;
use crate::authorized;
use crate::cells::observed::cell_of;
use crate::cluster::Cluster;
use crate::history::{EVERYONE, Event, History, Outcome, Reached};
use crate::recorder::Recorder;
use crate::swarm::history::{Failure, TIMEOUT};

/// A handshake that takes longer has failed.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);
const RECONNECT_PAUSE: Duration = Duration::from_millis(200);
/// The pause between two messages of a client, which are Pings as well.
const CHATTER_INTERVAL: Duration = Duration::from_millis(700);
/// A client that receives nothing for this long closes its connection.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// A post without a response for this long is recorded as unanswered. Must be longer than
/// `post_timeout_ms` of the nodes.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(6);
/// A client answers a Close frame as late as over a real network, so that publishes meet connections that are closing.
const CLOSE_DELAY: Duration = Duration::from_millis(50);
/// The number of posts for each message that is published to all clients.
const POSTS_PER_PUBLISH: u32 = 10;

/// The addresses of one node.
#[derive(Debug, Clone, Copy)]
pub struct Listeners {
    pub edge: SocketAddr,
    pub api: SocketAddr,
}

impl Listeners {
    pub fn of(cluster: &Cluster, node: usize) -> Listeners {
        Listeners { edge: cluster.node(node).at("edge"), api: cluster.node(node).at("api") }
    }
}

pub struct Plan {
    pub clients_per_node: usize,
    /// The pause between two posts of a sender. There is one sender per node.
    pub post_interval: Duration,
    /// How long a client stays before it reconnects. None: until its connection ends.
    pub stay: Option<Duration>,
    /// The token that senders authenticate with.
    pub token: Option<&'static str>,
}

/// Posts to clients in turn.
pub struct Sender {
    /// The number by which the history names the node that it calls.
    pub node: usize,
    pub api: Channel,
    /// The cell whose clients get its posts. None: all clients.
    pub cell: Option<usize>,
}

/// Dropping it ends everything at once. [`Load::end`] ends it in order.
pub struct Load {
    shared: Arc<Shared>,
    /// Senders end before clients, so that each accepted message finds its client.
    senders: Crew,
    clients: Crew,
}

/// Tasks that can be asked to end.
#[derive(Default)]
struct Crew {
    tasks: JoinSet<()>,
    stop: CancellationToken,
}

struct Shared {
    listeners: Vec<Listeners>,
    history: Arc<History>,
    recorder: Arc<Recorder>,
    next_client: AtomicU64,
    seats: Vec<Seat>,
    /// Clients with a lower number that are not at their home node must move there.
    go_home_before: AtomicU64,
}

/// A slot for one client, which is replaced when its connection ends.
#[derive(Default)]
struct Seat {
    home: usize,
    sitting: Mutex<Option<Sitting>>,
}

/// A connected client.
#[derive(Debug, Clone)]
pub struct Sitting {
    pub client: u64,
    pub connection: String,
    pub node: usize,
}

pub type Socket = WebSocketStream<MaybeTlsStream<TcpStream>>;

impl Load {
    pub fn start(
        listeners: Vec<Listeners>,
        history: Arc<History>,
        recorder: Arc<Recorder>,
        plan: &Plan,
    ) -> Load {
        let mut load = Load::without_senders(listeners, history, recorder, plan);
        let shared = load.shared.clone();
        for (node, listeners) in shared.listeners.iter().enumerate() {
            load.add_sender(Sender { node, api: channel(listeners.api), cell: None }, plan);
        }
        for node in 0..shared.listeners.len() {
            let interval = plan.post_interval * POSTS_PER_PUBLISH;
            let stop = load.senders.stop.clone();
            load.senders.tasks.spawn(shared.clone().publish(node, interval, plan.token, stop));
        }
        load
    }

    /// Starts only the clients.
    pub fn without_senders(
        listeners: Vec<Listeners>,
        history: Arc<History>,
        recorder: Arc<Recorder>,
        plan: &Plan,
    ) -> Load {
        let nodes = listeners.len();
        let seat = |place| Seat { home: place % nodes, ..Seat::default() };
        let seats = (0..nodes * plan.clients_per_node).map(seat).collect();
        let next_client = AtomicU64::new(1);
        let go_home_before = AtomicU64::new(0);
        let shared = Shared { listeners, history, recorder, next_client, seats, go_home_before };
        let shared = Arc::new(shared);
        let mut clients = Crew::default();
        for place in 0..shared.seats.len() {
            let stop = clients.stop.clone();
            clients.tasks.spawn(shared.clone().occupy(place, plan.stay, stop));
        }
        Load { shared, senders: Crew::default(), clients }
    }

    /// Senders are numbered in the order in which they are added.
    pub fn add_sender(&mut self, sender: Sender, plan: &Plan) {
        let number = self.senders.tasks.len() as u64;
        let stop = self.senders.stop.clone();
        let sending =
            self.shared.clone().send(number, sender, plan.post_interval, plan.token, stop);
        self.senders.tasks.spawn(sending);
    }

    /// All clients that are connected now.
    pub fn sitting(&self) -> Vec<Sitting> {
        self.shared.sitting()
    }

    /// Whether all clients are connected, each to its home node.
    pub fn is_at_home(&self) -> bool {
        let is_at_home = |seat: &Seat| {
            seat.sitting.lock().as_ref().is_some_and(|sitting| sitting.node == seat.home)
        };
        self.shared.seats.iter().all(is_at_home)
    }

    /// Makes clients that are connected elsewhere reconnect to their home node.
    pub fn go_home(&self) {
        let next_client = self.shared.next_client.load(Ordering::Relaxed);
        self.shared.go_home_before.store(next_client, Ordering::Relaxed);
    }

    /// Connects one more client, which stays until it is dropped or closed.
    pub async fn visit(&self, node: usize) -> Result<Sitting, Option<u16>> {
        let (sitting, mut socket) = self.shared.open(node).await?;
        self.shared.history.record(Event::CloseBegin { client: sitting.client });
        let code = self.shared.read_out(sitting.client, &mut socket).await;
        self.shared.history.record(Event::Closed { client: sitting.client, code });
        Ok(sitting)
    }

    /// For a load that never ends: the panics of clients and senders since the last call.
    pub fn take_panics(&mut self) -> Vec<String> {
        let next =
            || self.senders.tasks.try_join_next().or_else(|| self.clients.tasks.try_join_next());
        std::iter::from_fn(next).filter_map(Result::err).map(|error| error.to_string()).collect()
    }

    /// Ends the senders. Once the last post is answered, all clients read their remaining messages and
    /// leave.
    pub async fn end(&mut self) {
        self.senders.end().await;
        self.clients.end().await;
    }
}

impl Crew {
    /// Repeats the panic of a task, whose observations the history lacks.
    async fn end(&mut self) {
        self.stop.cancel();
        std::mem::take(&mut self.tasks).join_all().await;
    }
}

impl Shared {
    fn sitting(&self) -> Vec<Sitting> {
        self.seats.iter().filter_map(|seat| seat.sitting.lock().clone()).collect()
    }

    /// Keeps a client connected, to its home node or any other that accepts it.
    async fn occupy(
        self: Arc<Shared>,
        place: usize,
        stay: Option<Duration>,
        stop: CancellationToken,
    ) {
        let seat = &self.seats[place];
        let mut attempt = 0;
        while !stop.is_cancelled() {
            let node = (seat.home + attempt) % self.listeners.len();
            let Ok((sitting, socket)) = self.open(node).await else {
                attempt += 1;
                tokio::time::sleep(RECONNECT_PAUSE).await;
                continue;
            };
            attempt = 0;
            *seat.sitting.lock() = Some(sitting.clone());
            // Vary the time from seat to seat, so that the clients do not all leave at once.
            let part = 1.0 + place as f64 / self.seats.len() as f64;
            let leave_at = stay.map(|stay| Instant::now() + stay.mul_f64(part));
            self.sit(&sitting, socket, leave_at, &stop, seat).await;
        }
    }

    /// Returns a connection, or the status of the rejected handshake.
    async fn open(&self, node: usize) -> Result<(Sitting, Socket), Option<u16>> {
        let client = self.next_client.fetch_add(1, Ordering::Relaxed);
        let at = self.history.record(Event::OpenBegin { client, node });
        let url = format!("ws://{}/dev?client={client}&at={at}", self.listeners[node].edge);
        let answer = tokio::time::timeout(HANDSHAKE_TIMEOUT, connect_async(url)).await;
        let status = match answer {
            Ok(Ok((socket, _))) => {
                let connection = self.recorder.connection_of(client);
                let connection = connection.expect("$connect is called before the 101 response");
                let opened = Event::Opened { client, connection: connection.clone() };
                self.history.record(opened);
                return Ok((Sitting { client, connection, node }, socket));
            }
            Ok(Err(tungstenite::Error::Http(response))) => Some(response.status().as_u16()),
            Ok(Err(_)) | Err(_) => None,
        };
        self.history.record(Event::OpenFailed { client, status });
        Err(status)
    }

    /// Reads messages until the connection ends or must be closed.
    async fn sit(
        &self,
        sitting: &Sitting,
        mut socket: Socket,
        leave_at: Option<Instant>,
        stop: &CancellationToken,
        seat: &Seat,
    ) {
        let client = sitting.client;
        let mut chatter = tokio::time::interval(CHATTER_INTERVAL);
        let mut heard_at = Instant::now();
        let code = loop {
            let leaves = stop.is_cancelled() || leave_at.is_some_and(|at| at <= Instant::now());
            let is_away =
                sitting.node != seat.home && client < self.go_home_before.load(Ordering::Relaxed);
            if leaves || is_away || heard_at.elapsed() > SILENCE_MAX {
                *seat.sitting.lock() = None;
                self.history.record(Event::CloseBegin { client });
                break self.read_out(client, &mut socket).await;
            }
            tokio::select! {
                message = socket.next() => match message {
                    Some(Ok(message)) => {
                        heard_at = Instant::now();
                        if let Message::Close(frame) = &message {
                            break Some(frame.as_ref().map_or(1005, |frame| frame.code.into()));
                        }
                        self.receive(client, &message);
                    }
                    Some(Err(_)) | None => break None,
                },
                _ = chatter.tick() => {
                    chat(&mut socket, self.history.record(Event::Sent { client })).await;
                }
                () = stop.cancelled() => (),
            }
        };
        *seat.sitting.lock() = None;
        self.history.record(Event::Closed { client, code });
        if code.is_some() {
            tokio::time::sleep(CLOSE_DELAY).await;
            // Sends the client's Close frame to the node.
            let _ = tokio::time::timeout(Duration::from_secs(1), socket.close(None)).await;
        }
    }

    /// Closes the connection and reads the remaining messages.
    async fn read_out(&self, client: u64, socket: &mut Socket) -> Option<u16> {
        let reading = async {
            socket.close(None).await.ok()?;
            while let Some(Ok(message)) = socket.next().await {
                match &message {
                    Message::Close(frame) => {
                        return Some(frame.as_ref().map_or(1005, |frame| frame.code.into()));
                    }
                    message => self.receive(client, message),
                }
            }
            None
        };
        tokio::time::timeout(Duration::from_secs(2), reading).await.ok().flatten()
    }

    fn receive(&self, client: u64, message: &Message) {
        let Message::Text(text) = message else { return };
        let reported: Value = serde_json::from_str(text).expect("senders post JSON");
        if reported["message"] == "Internal server error" {
            self.history.record(Event::MessageFailed { client });
            return;
        }
        let number =
            |name: &str| reported[name].as_u64().unwrap_or_else(|| panic!("no post: {text}"));
        let target = reported["to"].as_str().unwrap_or_default().to_owned();
        let (sender, sequence) = (number("sender"), number("sequence"));
        self.history.record(Event::Received { client, target, sender, sequence });
    }

    /// Posts to every client in turn, through one node.
    async fn send(
        self: Arc<Shared>,
        sender: u64,
        Sender { node, api, cell }: Sender,
        interval: Duration,
        token: Option<&'static str>,
        stop: CancellationToken,
    ) {
        let mut grpc = ConnectionServiceClient::new(api);
        let mut turns = tokio::time::interval(interval);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for sequence in 0.. {
            if stop.run_until_cancelled(turns.tick()).await.is_none() {
                return;
            }
            let mut sitting = self.sitting();
            sitting.retain(|one| cell.is_none_or(|cell| cell == cell_of(&one.connection)));
            let Some(target) = sitting.get(sequence as usize % sitting.len().max(1)) else {
                continue;
            };
            let connection = target.connection.clone();
            let begun = Event::PostBegin { sender, sequence, connection, node };
            self.history.record(begun);
            let post = post(&target.connection, sender, sequence);
            let posted = grpc.post_to_connection(request(token, post));
            let answer = call(&self.history, sender, sequence, posted).await;
            let outcome = answer.err().unwrap_or(Outcome::Ok);
            self.history.record(Event::PostEnd { sender, sequence, outcome });
        }
    }

    /// Publishes to all clients, through one node.
    async fn publish(
        self: Arc<Shared>,
        node: usize,
        interval: Duration,
        token: Option<&'static str>,
        stop: CancellationToken,
    ) {
        // The nodes' other senders have lower numbers.
        let sender = (self.listeners.len() + node) as u64;
        let mut grpc = GroupServiceClient::new(channel(self.listeners[node].api));
        let mut turns = tokio::time::interval(interval);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for sequence in 0.. {
            if stop.run_until_cancelled(turns.tick()).await.is_none() {
                return;
            }
            self.history.record(Event::PublishBegin { sender, sequence });
            let published = grpc.publish(request(token, publish(sender, sequence)));
            let answer = call(&self.history, sender, sequence, published).await;
            let counts = answer.iter().find_map(|response| response.get_ref().reached);
            let reached = counts.map(|counts| Reached {
                accepted: counts.accepted,
                rejected: counts.rejected,
                unknown_nodes: counts.unknown_nodes,
            });
            let outcome = match answer {
                Ok(_) => match reached {
                    Some(Reached { rejected: 0, unknown_nodes: 0, .. }) => Outcome::Ok,
                    Some(_) | None => Outcome::Unknown,
                },
                Err(Outcome::Silence) => Outcome::Silence,
                // An error may hide that some clients were reached.
                Err(_) => Outcome::Unknown,
            };
            self.history.record(Event::PublishEnd { sender, sequence, outcome, reached });
        }
    }
}

/// Adds the token, if the senders have one.
pub fn request<T>(token: Option<&str>, message: T) -> Request<T> {
    match token {
        Some(token) => authorized(token, message),
        None => Request::new(message),
    }
}

/// Waits for the response to a post or a publish, and records the details of a failure.
pub async fn call<T>(
    history: &History,
    sender: u64,
    sequence: u64,
    response: impl Future<Output = Result<T, Status>>,
) -> Result<T, Outcome> {
    let began = Instant::now();
    let (outcome, failure) = match tokio::time::timeout(ANSWER_TIMEOUT, response).await {
        Ok(Ok(response)) => return Ok(response),
        Ok(Err(status)) => (outcome_of(&status), status.into()),
        Err(_) => (Outcome::Silence, Failure::new(TIMEOUT, "")),
    };
    let Failure { status, detail, .. } = failure;
    let took_ms = began.elapsed().as_millis() as u64;
    history.record(Event::CallFailed { sender, sequence, status, detail, took_ms });
    Err(outcome)
}

/// The outcome that a node reported. An error without details comes from the connection, not from the
/// node.
fn outcome_of(status: &Status) -> Outcome {
    if status.get_details_error_info().is_none() {
        return Outcome::Silence;
    }
    match status.code() {
        Code::NotFound => Outcome::Gone,
        Code::ResourceExhausted => Outcome::Busy,
        Code::Unavailable => Outcome::Unavailable,
        Code::DeadlineExceeded => Outcome::Unknown,
        _ => panic!("unexpected response to a valid post: {status:?}"),
    }
}

pub fn post(connection: &str, sender: u64, sequence: u64) -> PostToConnectionRequest {
    crate::post(connection, &text(connection, sender, sequence))
}

fn publish(sender: u64, sequence: u64) -> PublishRequest {
    let payload = Some(Payload::Text(text(EVERYONE, sender, sequence)));
    PublishRequest { audience: Some(group(EVERYONE)), payload, ..PublishRequest::default() }
}

fn text(target: &str, sender: u64, sequence: u64) -> String {
    json!({ "to": target, "sender": sender, "sequence": sequence }).to_string()
}

/// Connects on first use, and detects a dead connection.
pub fn channel(api: SocketAddr) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{api}")).expect("an address is a URL");
    endpoint
        .connect_timeout(Duration::from_secs(2))
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(4))
        .keep_alive_while_idle(true)
        .connect_lazy()
}

async fn chat(socket: &mut Socket, now: u64) {
    let both = async {
        socket.feed(Message::Ping(Vec::new().into())).await?;
        socket.send(Message::text(json!({ "action": "chat", "at": now }).to_string())).await
    };
    // If sending fails, reading reports the error.
    let _ = tokio::time::timeout(Duration::from_secs(1), both).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[should_panic(expected = "an unexpected frame")]
    async fn the_panic_of_a_task_fails_the_test() {
        let mut crew = Crew::default();
        crew.tasks.spawn(async { panic!("an unexpected frame") });
        crew.end().await;
    }
}
