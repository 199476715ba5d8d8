//! Reliable clients of a hub that return to their connections, and senders whose messages all of them must receive.

use std::mem::take;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use posthorn_core::protocol::web_pubsub::client_token::AccessKey;
use posthorn_proto::v1::audience::Members as Who;
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use posthorn_proto::v1::group_service_client::GroupServiceClient;
use posthorn_proto::v1::publish_request::Payload;
use posthorn_proto::v1::{GetConnectionRequest, PublishRequest, Session};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::transport::Channel;

use crate::audiences::audience_in;
use crate::hub_client::{NOT_RECOVERABLE, RELIABLE};
use crate::hub_key::token_with;
use crate::load::{Listeners, Socket, channel, request};
use crate::oracle::Inbox;
use crate::reliable_client::{Failure, Heard, Leave, ReliableClient, open};

const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);
/// How long a member is away after it was refused, or has left by itself.
const ABSENCE: Duration = Duration::from_millis(200);

/// Dropping it ends all clients and senders.
pub struct Members {
    pub(crate) hub: Arc<Hub>,
    pub(crate) tasks: JoinSet<()>,
}

pub(crate) struct Plan {
    /// The API, its stage and the members' group have this name.
    pub(crate) name: &'static str,
    /// Each has a sender. A member takes the next one for each socket.
    pub(crate) nodes: Vec<Listeners>,
    pub(crate) token: Option<&'static str>,
    pub(crate) key: AccessKey,
    /// The claims of each client, besides its group.
    pub(crate) claims: Value,
    pub(crate) members: usize,
    pub(crate) publish_interval: Duration,
    pub(crate) handshake_max: Duration,
    pub(crate) leave: Leave,
    /// Whether a publish that has failed may arrive after later ones.
    pub(crate) allows_strays: bool,
}

pub(crate) struct Hub {
    plan: Plan,
    pub(crate) members: Vec<Mutex<Member>>,
    /// When the publishes began that were accepted for all members.
    pub(crate) accepted: Mutex<Vec<Instant>>,
    /// By node.
    opened: Vec<Mutex<Opened>>,
}

#[derive(Default)]
pub(crate) struct Member {
    connection: Option<Connection>,
    pub(crate) inbox: Inbox,
    /// Why connections could not continue.
    pub(crate) ends: Vec<String>,
    refused: usize,
    /// New sockets for a connection that it already had.
    returns: usize,
    /// Those of these sockets that have ended without the connection.
    pub(crate) stays: usize,
}

struct Connection {
    id: String,
    since: Instant,
}

/// The new connections that a process has opened.
#[derive(Default)]
struct Opened {
    surely: u64,
    perhaps: u64,
}

/// The observations of all members since the last report.
#[derive(Debug, Default)]
pub struct Report {
    pub accepted: usize,
    pub missing: usize,
    /// Messages that arrived twice or too late.
    pub disordered: usize,
    /// Connections that could not continue.
    pub ended: usize,
    /// Handshakes that failed.
    pub refused: usize,
}

impl Members {
    /// Members of the hub `hub`, behind a load balancer.
    ///
    /// # Panics
    ///
    /// If the key is too short.
    pub fn start(listeners: Listeners, token: &'static str, key: &str, members: usize) -> Members {
        Members::start_with(listeners, token, key, members, PUBLISH_INTERVAL)
    }

    /// Like [`Members::start`], with this pause between two messages.
    pub fn start_with(
        listeners: Listeners,
        token: &'static str,
        key: &str,
        members: usize,
        publish_interval: Duration,
    ) -> Members {
        Members::of(Plan {
            name: "hub",
            nodes: vec![listeners],
            token: Some(token),
            key: AccessKey::new(key).expect("the key is long enough"),
            claims: json!({}),
            members,
            publish_interval,
            handshake_max: Duration::from_secs(4),
            leave: Leave::WhenSilentFor(Duration::from_secs(5)),
            allows_strays: false,
        })
    }

    pub(crate) fn of(plan: Plan) -> Members {
        let members = (0..plan.members).map(|_| Mutex::default()).collect();
        let opened = plan.nodes.iter().map(|_| Mutex::default()).collect();
        let hub = Arc::new(Hub { plan, members, accepted: Mutex::default(), opened });
        let mut tasks = JoinSet::new();
        for number in 0..hub.members.len() {
            tasks.spawn(hub.clone().keep_connected(number));
        }
        for node in 0..hub.plan.nodes.len() {
            tasks.spawn(hub.clone().keep_publishing(node));
        }
        Members { hub, tasks }
    }

    /// Whether each member has a socket, and a second node has a copy of its connection.
    pub async fn are_safe(&self) -> bool {
        let Hub { plan, members, .. } = &*self.hub;
        let mut grpc = ConnectionServiceClient::new(channel(plan.nodes[0].api));
        for member in members {
            let id = member.lock().connection.as_ref().map(|connection| connection.id.clone());
            let Some(connection_id) = id else { return false };
            let get = request(plan.token, GetConnectionRequest { connection_id });
            let found = grpc.get_connection(get).await.ok();
            let session = found.and_then(|found| found.into_inner().connection?.session);
            let Some(Session { away_ms: None, standby_node_id: Some(_), .. }) = session else {
                return false;
            };
        }
        true
    }

    /// How often members have returned to their connections since the last call.
    pub fn take_returns(&self) -> usize {
        self.hub.members.iter().map(|member| take(&mut member.lock().returns)).sum()
    }

    /// Reports on messages that were accepted at least `delivery_max` ago.
    pub fn report(&self, delivery_max: Duration) -> Report {
        let until = Instant::now() - delivery_max;
        let accepted = self.hub.accepted.lock().extract_if(.., |at| *at <= until).count();
        let mut report = Report { accepted, ..Report::default() };
        for member in &self.hub.members {
            let mut member = member.lock();
            report.missing += member.inbox.take_missing(until);
            report.disordered += take(&mut member.inbox.disordered).len();
            report.ended += take(&mut member.ends).len();
            report.refused += take(&mut member.refused);
        }
        report
    }
}

impl Hub {
    /// A node gets a new process.
    pub(crate) fn on_restart(&self, node: usize) {
        self.opened[node].lock().surely = 0;
    }

    /// How many connections the process of a node has opened at this hub.
    pub(crate) fn opened_at(&self, node: usize) -> RangeInclusive<u64> {
        let opened = self.opened[node].lock();
        opened.surely..=opened.surely + opened.perhaps
    }

    /// Opens a new connection, as a member of a group.
    pub(crate) async fn connect(&self, node: usize, group: &str, protocol: &str) -> Option<Socket> {
        let path = format!("/client/hubs/{}", self.plan.name);
        let mut claims = self.plan.claims.clone();
        claims["webpubsub.group"] = json!([group]);
        let path = format!("{path}?access_token={}", token_with(&self.plan.key, &path, &claims));
        // It stays uncertain if the caller gives up.
        self.opened[node].lock().perhaps += 1;
        let socket = self.open(node, &path, protocol).await;
        if !matches!(socket, Err(Failure::Unknown)) {
            let mut opened = self.opened[node].lock();
            opened.perhaps -= 1;
            opened.surely += u64::from(socket.is_ok());
        }
        socket.ok()
    }

    pub(crate) fn sender(&self, node: usize) -> GroupServiceClient<Channel> {
        GroupServiceClient::new(channel(self.plan.nodes[node].api))
    }

    /// `None` unless all members of the group have accepted it.
    pub(crate) async fn publish(
        &self,
        sender: &mut GroupServiceClient<Channel>,
        group: &str,
        text: &str,
    ) -> Option<()> {
        let Plan { name, token, .. } = self.plan;
        let publish = PublishRequest {
            audience: Some(audience_in(name, name, Some(Who::Group(group.to_owned())))),
            payload: Some(Payload::Text(text.to_owned())),
            ..PublishRequest::default()
        };
        let reached = sender.publish(request(token, publish)).await.ok()?.into_inner().reached?;
        (reached.unknown_nodes == 0 && reached.rejected == 0).then_some(())
    }

    async fn open(&self, node: usize, path: &str, protocol: &str) -> Result<Socket, Failure> {
        open(self.plan.nodes[node].edge, path, protocol, self.plan.handshake_max).await
    }

    async fn keep_connected(self: Arc<Hub>, number: usize) {
        let Plan { name, leave, .. } = self.plan;
        let member = &self.members[number];
        let mut client = ReliableClient::new(name);
        for node in (0..self.plan.nodes.len()).cycle().skip(number) {
            let return_path = client.return_path();
            let socket = match &return_path {
                Some(path) => self.open(node, path, RELIABLE).await.ok(),
                None => self.connect(node, name, RELIABLE).await,
            };
            let Some(socket) = socket else {
                member.lock().refused += 1;
                sleep(ABSENCE).await;
                continue;
            };
            member.lock().returns += usize::from(return_path.is_some());
            match client.read(socket, leave, |heard| member.lock().on_heard(&heard)).await {
                Some(NOT_RECOVERABLE) => member.lock().on_ended(node),
                _ => member.lock().stays += usize::from(return_path.is_some()),
            }
            if let Leave::After(_) = leave {
                sleep(ABSENCE).await;
            }
        }
    }

    async fn keep_publishing(self: Arc<Hub>, node: usize) {
        let mut sender = self.sender(node);
        let mut series = 0;
        for number in 0_u64.. {
            sleep(self.plan.publish_interval).await;
            let text = format!("{node}/{series}-{number}");
            let began = Instant::now();
            match self.publish(&mut sender, self.plan.name, &text).await {
                Some(()) => self.on_accepted(&text, began),
                None => series += u64::from(self.plan.allows_strays),
            }
        }
    }

    /// The message must reach each connection that was open when its publish began.
    fn on_accepted(&self, text: &str, began: Instant) {
        let mut is_for_all = true;
        for member in &self.members {
            let mut member = member.lock();
            match &member.connection {
                Some(open) if open.since < began => member.inbox.on_accepted(text, Instant::now()),
                Some(_) | None => is_for_all = false,
            }
        }
        self.accepted.lock().extend(is_for_all.then_some(began));
    }
}

impl Member {
    fn on_heard(&mut self, heard: &Heard<'_>) {
        match *heard {
            Heard::Connected(id) => {
                self.connection = Some(Connection { id: id.to_owned(), since: Instant::now() });
            }
            Heard::Message(text) => self.inbox.on_received(text),
        }
    }

    fn on_ended(&mut self, node: usize) {
        let id = self.connection.take().map(|connection| connection.id);
        self.ends.push(format!("{id:?} was closed with {NOT_RECOVERABLE} at node {node}"));
        self.inbox.on_connection_ended();
        self.stays = 0;
    }
}
