//! A load of backends that change and remove latest values, and of readers with two copies that follow them.
//!
//! Each key has one writer, which waits for a success before its next change. So a reader may skip states of a key, but must
//! see the others in the writer's order.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{SinkExt as _, StreamExt as _};
use parking_lot::Mutex;
use posthorn_proto::v1::group_service_client::GroupServiceClient;
use posthorn_proto::v1::{
    PublishRequest, ReadValuesRequest, ReadValuesResponse, keyed_value, publish_request,
};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tonic::Code;
use tungstenite::Message;

use super::TOKEN;
use crate::audiences::group;
use crate::client::Client;
use crate::hub_client::{HubClient, NOT_RECOVERABLE, RELIABLE, connect_path, sequence_ack};
use crate::load::{Listeners, channel};
use crate::{authorized, eventually, within};

pub(super) const API: &str = "apis:\n  dev:\n    route_selection_expression: $request.body.action\n    \
    stages: { dev: { connection_copies: 2, history: [{ groups: 'fleet-*', keep: latest }] } }\n";
/// Several groups have their values at different nodes.
const GROUPS: usize = 4;
const WRITERS_PER_GROUP: usize = 2;
const CHANGES_PER_STEP: usize = 50;
const ATTEMPT_MAX: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(50);

pub(super) struct Fleet {
    listeners: Listeners,
    groups: Vec<Group>,
    is_over: Arc<AtomicBool>,
    writers: JoinSet<()>,
    readers: JoinSet<()>,
}

struct Group {
    name: String,
    /// A change is recorded before its first attempt.
    written: Arc<Mutex<States>>,
    /// One for each reader.
    seen: Vec<Arc<Mutex<States>>>,
}

/// The states that each key has had, in order. `None` follows a removal.
#[derive(Debug, Default)]
struct States(BTreeMap<String, Vec<Option<String>>>);

/// A client of the hub that keeps a map of values, as the manual describes.
#[derive(Default)]
struct Reader {
    seen: Arc<Mutex<States>>,
    /// The keys that the current snapshot has not had yet.
    old_keys: BTreeSet<String>,
    sequence: u64,
}

impl Fleet {
    pub(super) fn start(listeners: Listeners) -> Fleet {
        let is_over = Arc::new(AtomicBool::new(false));
        let mut writers = JoinSet::new();
        let mut groups = Vec::new();
        for number in 0..GROUPS {
            let name = format!("fleet-{number}");
            let written = Arc::<Mutex<States>>::default();
            for writer in 0..WRITERS_PER_GROUP {
                let changes = changes_of(name.clone(), writer);
                writers.spawn(write(listeners.api, changes, written.clone(), is_over.clone()));
            }
            groups.push(Group { name, written, seen: Vec::new() });
        }
        Fleet { listeners, groups, is_over, writers, readers: JoinSet::new() }
    }

    pub(super) fn readers(&self) -> usize {
        self.readers.len()
    }

    /// Adds a reader to each group, and waits until all readers have seen more changes.
    pub(super) async fn go_on(&mut self) {
        let edge = self.listeners.edge;
        for group in &mut self.groups {
            let path = connect_path("dev", &json!({ "webpubsub.group": [group.name] }));
            let hub = HubClient::new(open(edge, &path).await.expect("a node accepts it")).await;
            let reader = Reader::default();
            group.seen.push(reader.seen.clone());
            self.readers.spawn(reader.follow(edge, hub));
        }
        let all = self.groups.iter().flat_map(|group| &group.seen);
        let goals: Vec<_> =
            all.map(|seen| (seen, seen.lock().count() + CHANGES_PER_STEP)).collect();
        eventually("all readers to see more changes", || {
            let ended = self.readers.try_join_next().or_else(|| self.writers.try_join_next());
            assert!(ended.is_none(), "a reader or a writer has failed: {ended:?}");
            let are_reached = goals.iter().all(|(seen, goal)| seen.lock().count() >= *goal);
            std::future::ready(are_reached.then_some(()))
        })
        .await;
        self.groups.iter().for_each(Group::assert_nothing_went_back);
    }

    /// Stops the writers. `ReadValues` and all readers must then have exactly the last value of each key.
    pub(super) async fn finish(self) {
        self.is_over.store(true, Ordering::Relaxed);
        within("the writers to end", self.writers.join_all()).await;
        for group in &self.groups {
            let expected = group.written.lock().latest();
            assert_eq!(texts_of(read(self.listeners.api, &group.name).await), expected);
            let have_all = || group.seen.iter().all(|seen| seen.lock().latest() == expected);
            eventually("all readers to have the last values", || async {
                have_all().then_some(())
            })
            .await;
            group.assert_nothing_went_back();
            let changes = group.written.lock().count();
            println!("{}: {changes} changes, {} readers", group.name, group.seen.len());
        }
    }
}

impl Group {
    fn assert_nothing_went_back(&self) {
        let written = self.written.lock();
        for seen in &self.seen {
            for (key, states) in &seen.lock().0 {
                let mut later = written.0[key].iter();
                let is_in_order = states.iter().all(|state| later.any(|other| other == state));
                assert!(is_in_order, "{key} of {} went back: {states:?}", self.name);
            }
        }
    }
}

impl States {
    /// Ignores a repetition, because a reader can get a value twice.
    fn push(&mut self, key: &str, state: Option<String>) {
        let states = self.0.entry(key.to_owned()).or_insert_with(|| vec![None]);
        if states.last() != Some(&state) {
            states.push(state);
        }
    }

    fn count(&self) -> usize {
        self.0.values().map(|states| states.len() - 1).sum()
    }

    fn latest(&self) -> BTreeMap<String, String> {
        let values =
            self.0.iter().map(|(key, states)| Some((key.clone(), states.last()?.clone()?)));
        values.flatten().collect()
    }
}

impl Reader {
    /// Returns to its connection whenever its socket ends.
    async fn follow(mut self, edge: SocketAddr, hub: HubClient) {
        let path = hub.return_path("dev");
        let mut socket = hub.client.into_inner();
        loop {
            while let Some(Ok(message)) = socket.next().await {
                match message {
                    Message::Text(text) => {
                        self.receive(&serde_json::from_str(&text).unwrap());
                        // If sending fails, reading reports the error.
                        let _ = socket.send(Message::text(sequence_ack(self.sequence))).await;
                    }
                    Message::Close(Some(close)) => {
                        assert_ne!(u16::from(close.code), NOT_RECOVERABLE, "{close}");
                    }
                    _ => (),
                }
            }
            socket = eventually("a reader to return", || open(edge, &path)).await.into_inner();
        }
    }

    fn receive(&mut self, frame: &Value) {
        // The node repeats what it does not know to be received.
        let sequence = frame["sequenceId"].as_u64().filter(|number| *number > self.sequence);
        let Some(sequence) = sequence else { return };
        self.sequence = sequence;
        let mut seen = self.seen.lock();
        if let Some(key) = frame["key"].as_str() {
            let value = frame["data"].as_str().filter(|_| frame["removed"] != true);
            seen.push(key, value.map(str::to_owned));
            self.old_keys.remove(key);
        } else if frame["notice"] == "synced" {
            std::mem::take(&mut self.old_keys).iter().for_each(|key| seen.push(key, None));
        } else {
            assert_eq!(frame["data"]["reason"], "snapshot", "{frame}");
            self.old_keys = seen.latest().into_keys().collect();
        }
    }
}

/// A change whose idempotency key is made of its key and its value.
pub(super) fn set(name: &str, key: &str, value: &str) -> PublishRequest {
    PublishRequest {
        audience: Some(group(name)),
        key: key.to_owned(),
        payload: Some(publish_request::Payload::Text(value.to_owned())),
        idempotency_key: format!("{name}/{key}/{value}"),
        ..PublishRequest::default()
    }
}

/// Repeats a change until it succeeds, as the manual says. Each attempt has a new socket, so a balancer picks another node.
pub(super) async fn publish(api: SocketAddr, change: &PublishRequest) {
    let mut attempts = 0_u32;
    eventually("a change to be accepted", || {
        attempts += 1;
        let mut request = authorized(TOKEN, change.clone());
        request.metadata_mut().insert("posthorn-attempt", attempts.into());
        request.set_timeout(ATTEMPT_MAX);
        async move {
            let Err(status) = GroupServiceClient::new(channel(api)).publish(request).await else {
                return Some(());
            };
            // A status with a source is an error of the socket, and not an answer.
            let is_unanswered = std::error::Error::source(&status).is_some();
            let codes = [Code::Unavailable, Code::DeadlineExceeded, Code::Cancelled];
            assert!(is_unanswered || codes.contains(&status.code()), "{status:?}");
            None
        }
    })
    .await;
}

pub(super) async fn read(api: SocketAddr, name: &str) -> ReadValuesResponse {
    let audience = Some(group(name));
    let request = ReadValuesRequest { audience, page_size: 1000, ..ReadValuesRequest::default() };
    let mut grpc = GroupServiceClient::new(channel(api));
    grpc.read_values(authorized(TOKEN, request)).await.unwrap().into_inner()
}

fn texts_of(page: ReadValuesResponse) -> BTreeMap<String, String> {
    let texts = page.values.into_iter().map(|value| match value.payload {
        Some(keyed_value::Payload::Text(text)) => (value.key, text),
        other => panic!("expected a text, got {other:?}"),
    });
    texts.collect()
}

/// Most keys change all the time. A parked one is set only once, so no later change hides its loss.
fn changes_of(name: String, writer: usize) -> impl Iterator<Item = PublishRequest> {
    (0_u64..).map(move |number| {
        let key = match number % 20 {
            0 => format!("parked-{writer}-{number}"),
            _ => format!("busy-{writer}-{}", number % 3),
        };
        let change = set(&name, &key, &number.to_string());
        match number % 4 {
            3 => PublishRequest { payload: None, removes: true, ..change },
            _ => change,
        }
    })
}

async fn write(
    api: SocketAddr,
    changes: impl Iterator<Item = PublishRequest>,
    written: Arc<Mutex<States>>,
    is_over: Arc<AtomicBool>,
) {
    let mut previous = BTreeMap::new();
    for (number, change) in changes.take_while(|_| !is_over.load(Ordering::Relaxed)).enumerate() {
        written.lock().push(&change.key, change.payload.as_ref().map(|_| number.to_string()));
        publish(api, &change).await;
        // A late attempt of the key's previous change must not restore that state.
        if let Some(late) = previous.insert(change.key.clone(), change)
            && number % 5 == 0
        {
            publish(api, &late).await;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn open(edge: SocketAddr, path: &str) -> Option<Client> {
    let url = format!("ws://{edge}{path}");
    let opened = Client::handshake(&url, &[("sec-websocket-protocol", RELIABLE)]).await;
    opened.ok().map(|(client, _)| client)
}
