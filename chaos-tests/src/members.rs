//! Clients of a hub that return to their connections, and a sender whose messages all of them must receive.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{SinkExt as _, StreamExt as _};
use parking_lot::Mutex;
use posthorn_core::protocol::web_pubsub::client_token::AccessKey;
use posthorn_proto::v1::audience::Members as Who;
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use posthorn_proto::v1::group_service_client::GroupServiceClient;
use posthorn_proto::v1::publish_request::Payload;
use posthorn_proto::v1::{GetConnectionRequest, PublishRequest, Reached, Session};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio_tungstenite::connect_async;
use tonic::transport::Channel;
use tungstenite::Message;
use tungstenite::client::IntoClientRequest as _;

use crate::audiences::audience_in;
use crate::authorized;
use crate::hub_client::{NOT_RECOVERABLE, RELIABLE, return_path, sequence_ack};
use crate::hub_key::token_with;
use crate::load::{Listeners, channel};

/// The API, its stage and the group have the same name.
const HUB: &str = "hub";
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// A client that receives nothing for this long returns with a new socket.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Dropping it ends all clients and the sender.
pub struct Members {
    shared: Arc<Shared>,
    _tasks: JoinSet<()>,
}

struct Shared {
    listeners: Listeners,
    token: &'static str,
    key: AccessKey,
    /// Accepted messages, and when they were accepted.
    accepted: Mutex<Vec<(Instant, u64)>>,
    members: Vec<Mutex<Member>>,
}

#[derive(Default)]
struct Member {
    connection: Option<Connection>,
    /// Connections that could not continue.
    ended: usize,
    refused: usize,
    /// New sockets for a connection that it already had.
    returns: usize,
    received: Vec<u64>,
}

#[derive(Clone)]
struct Connection {
    id: String,
    reconnection_token: String,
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
        interval: Duration,
    ) -> Members {
        let key = AccessKey::new(key).expect("the key is long enough");
        let members = (0..members).map(|_| Mutex::default()).collect();
        let shared = Shared { listeners, token, key, accepted: Mutex::default(), members };
        let shared = Arc::new(shared);
        let mut tasks = JoinSet::new();
        for number in 0..shared.members.len() {
            tasks.spawn(shared.clone().stay(number));
        }
        tasks.spawn(shared.clone().publish(interval));
        Members { shared, _tasks: tasks }
    }

    /// Whether each member has a socket, and a second node has a copy of its connection.
    pub async fn are_safe(&self) -> bool {
        let mut grpc = ConnectionServiceClient::new(channel(self.shared.listeners.api));
        for member in &self.shared.members {
            let connection = member.lock().connection.clone();
            let Some(Connection { id, .. }) = connection else { return false };
            let request = GetConnectionRequest { connection_id: id };
            let found = grpc.get_connection(authorized(self.shared.token, request)).await;
            let found = found.ok().and_then(|found| found.into_inner().connection);
            let session = found.and_then(|connection| connection.session);
            let Some(Session { away_ms: None, standby_node_id: Some(_), .. }) = session else {
                return false;
            };
        }
        true
    }

    /// How often members have returned to their connections since the last call.
    pub fn take_returns(&self) -> usize {
        self.shared.members.iter().map(|member| std::mem::take(&mut member.lock().returns)).sum()
    }

    /// Reports on messages that were accepted at least `delivery_max` ago.
    pub fn report(&self, delivery_max: Duration) -> Report {
        let mut accepted = self.shared.accepted.lock();
        let end = accepted.partition_point(|(at, _)| at.elapsed() > delivery_max);
        let expected: Vec<_> = accepted.drain(..end).map(|(_, number)| number).collect();
        let mut report = Report { accepted: expected.len(), ..Report::default() };
        for member in &self.shared.members {
            let mut member = member.lock();
            let received: HashSet<_> = member.received.iter().collect();
            report.missing += expected.iter().filter(|number| !received.contains(number)).count();
            report.disordered += member.received.windows(2).filter(|two| two[0] >= two[1]).count();
            report.ended += std::mem::take(&mut member.ended);
            report.refused += std::mem::take(&mut member.refused);
            // Later reports need the rest.
            if let Some(last) = expected.last() {
                member.received.retain(|number| number > last);
            }
        }
        report
    }
}

impl Shared {
    /// Keeps one member connected.
    async fn stay(self: Arc<Shared>, number: usize) {
        let mut last = 0;
        loop {
            let mut request = self.url(number).into_client_request().expect("a URL");
            let subprotocol = RELIABLE.parse().expect("a header's value");
            request.headers_mut().insert("sec-websocket-protocol", subprotocol);
            let opened = tokio::time::timeout(HANDSHAKE_TIMEOUT, connect_async(request)).await;
            let Ok(Ok((mut socket, _))) = opened else {
                self.members[number].lock().refused += 1;
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            };
            self.count_return(number);
            while let Ok(Some(Ok(message))) = tokio::time::timeout(SILENCE_MAX, socket.next()).await
            {
                match message {
                    Message::Text(text) => {
                        let frame = serde_json::from_str(&text).expect("a frame is JSON");
                        if let Some(acknowledged) = self.receive(number, &frame, &mut last) {
                            // If sending fails, reading reports the error.
                            let _ = socket.send(Message::text(acknowledged)).await;
                        }
                    }
                    Message::Close(Some(close)) if u16::from(close.code) == NOT_RECOVERABLE => {
                        let mut member = self.members[number].lock();
                        member.connection = None;
                        member.ended += 1;
                    }
                    _ => (),
                }
            }
        }
    }

    fn count_return(&self, number: usize) {
        let mut member = self.members[number].lock();
        member.returns += usize::from(member.connection.is_some());
    }

    /// The URL of a new connection, or of the one that the member has.
    fn url(&self, number: usize) -> String {
        let path = match &self.members[number].lock().connection {
            Some(Connection { id, reconnection_token }) => return_path(HUB, id, reconnection_token),
            None => {
                let path = format!("/client/hubs/{HUB}");
                let groups = json!({ "webpubsub.group": [HUB] });
                format!("{path}?access_token={}", token_with(&self.key, &path, &groups))
            }
        };
        format!("ws://{}{path}", self.listeners.edge)
    }

    /// Returns the acknowledgement of a message.
    fn receive(&self, number: usize, frame: &Value, last: &mut u64) -> Option<String> {
        let mut member = self.members[number].lock();
        if frame["event"] == "connected" {
            let text = |name: &str| frame[name].as_str().unwrap_or_default().to_owned();
            let (id, reconnection_token) = (text("connectionId"), text("reconnectionToken"));
            if member.connection.as_ref().is_none_or(|connection| connection.id != id) {
                *last = 0;
            }
            member.connection = Some(Connection { id, reconnection_token });
        }
        let sequence = frame["sequenceId"].as_u64()?;
        // The node repeats what it does not know to be received.
        if sequence > *last {
            *last = sequence;
            let number = frame["data"].as_str().and_then(|text| text.parse().ok());
            member.received.push(number.expect("the sender publishes numbers"));
        }
        Some(sequence_ack(sequence))
    }

    async fn publish(self: Arc<Shared>, interval: Duration) {
        let mut grpc: GroupServiceClient<Channel> =
            GroupServiceClient::new(channel(self.listeners.api));
        for number in 0_u64.. {
            tokio::time::sleep(interval).await;
            let audience = audience_in(HUB, HUB, Some(Who::Group(HUB.to_owned())));
            let payload = Some(Payload::Text(number.to_string()));
            let request =
                PublishRequest { audience: Some(audience), payload, ..PublishRequest::default() };
            let all_are_members =
                self.members.iter().all(|member| member.lock().connection.is_some());
            let published = grpc.publish(authorized(self.token, request)).await;
            let reached = published.ok().and_then(|response| response.into_inner().reached);
            if let Some(Reached { rejected: 0, unknown_nodes: 0, .. }) = reached
                && all_are_members
            {
                self.accepted.lock().push((Instant::now(), number));
            }
        }
    }
}
