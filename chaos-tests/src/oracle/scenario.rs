//! The events of a history, grouped by connection.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Context, EVERYONE, Event, Kind, Outcome, Reached, Record};
use crate::oracle::{Promise, Violation};

#[derive(Default)]
pub(super) struct Scenario {
    pub(super) connections: BTreeMap<String, Connection>,
    violations: Vec<Violation>,
    /// Messages for the group of all connections.
    pub(super) published: Vec<Publish>,
}

/// All that is known about a connection.
#[derive(Default)]
pub(super) struct Connection {
    pub(super) id: String,
    pub(super) opened_at: Option<u64>,
    pub(super) close_begun_at: Option<u64>,
    /// When the client noticed the end, and the close code.
    pub(super) closed: Option<(u64, Option<u16>)>,
    /// When the last accepted post began. The node had not begun to close the connection then.
    pub(super) accepting_at: u64,
    /// In the order in which they were sent.
    pub(super) posts: Vec<Post>,
    /// By sender and sequence number, in the order in which they were received.
    pub(super) received: Vec<(u64, u64)>,
    pub(super) calls: Vec<Call>,
}

pub(super) struct Post {
    pub(super) sender: u64,
    pub(super) sequence: u64,
    pub(super) begun_at: u64,
    /// None while the post is in progress.
    pub(super) ended: Option<(u64, Outcome)>,
    /// A publish that may have come after the node began to close the connection. It then succeeds without it.
    pub(super) overlaps_close: bool,
}

pub(super) struct Publish {
    pub(super) post: Post,
    pub(super) reached: Option<Reached>,
}

pub(super) struct Call {
    pub(super) at: u64,
    pub(super) kind: Kind,
    pub(super) run: String,
    pub(super) context: Context,
    pub(super) status: u16,
    /// When the client sent the handshake or the message.
    pub(super) sent_at: Option<u64>,
    /// The node may have frozen after it checked its lease for this call, and before it wrote the call.
    pub(super) was_interrupted: bool,
}

impl Post {
    fn begin(sender: u64, sequence: u64, begun_at: u64) -> Post {
        Post { sender, sequence, begun_at, ended: None, overlaps_close: false }
    }
}

impl Connection {
    pub(super) fn violation(&self, promise: Promise, what: impl Into<String>) -> Violation {
        Violation { promise, connection: self.id.clone(), what: what.into() }
    }

    /// The earliest time at which anyone outside could know that the connection was ending.
    pub(super) fn ending_at(&self) -> Option<u64> {
        let reported = self.disconnects().next().map(|call| call.at);
        let closed = self.closed.map(|(at, _)| at);
        [reported, closed, self.close_begun_at].into_iter().flatten().min()
    }

    /// From this time on, the connection accepts no message. Without a Close frame, the owner may notice the end after the client.
    pub(super) fn over_at(&self) -> Option<u64> {
        let reported = self.disconnects().next().map(|call| call.at);
        self.close_frame_at().into_iter().chain(reported).min()
    }

    pub(super) fn close_frame_at(&self) -> Option<u64> {
        self.closed.filter(|(_, code)| code.is_some()).map(|(at, _)| at)
    }

    /// Whether a working node closed it, which must write all accepted messages first. A fenced node also sends a Close frame,
    /// but does not call `$disconnect`.
    pub(super) fn was_closed_in_order(&self) -> bool {
        self.close_begun_at.is_none()
            && self.close_frame_at().is_some()
            && self.disconnects().any(|call| Some(&*call.run) == self.owner())
    }

    /// The messages that were accepted for this connection, and that it has not received.
    pub(super) fn missing(&self) -> impl Iterator<Item = &Post> {
        let received: BTreeSet<_> = self.received.iter().collect();
        self.posts.iter().filter(move |post| {
            matches!(post.ended, Some((_, Outcome::Ok)))
                && !post.overlaps_close
                && !received.contains(&(post.sender, post.sequence))
        })
    }

    pub(super) fn connect(&self) -> Option<&Call> {
        self.calls.iter().find(|call| call.kind == Kind::Connect)
    }

    /// The run that called `$connect`.
    pub(super) fn owner(&self) -> Option<&str> {
        self.connect().map(|call| &*call.run)
    }

    fn end_post(&mut self, place: usize, at: u64, outcome: Outcome) {
        let post = &mut self.posts[place];
        post.ended = Some((at, outcome));
        if outcome == Outcome::Ok {
            self.accepting_at = self.accepting_at.max(post.begun_at);
        }
    }

    /// Whether a call of `run` can have been in progress when its node froze. It needs an earlier cause. The run must
    /// still have had the connection then, and makes one call for it at a time.
    fn was_in_progress(&self, frozen_at: u64, run: &str, kind: Kind, sent_at: Option<u64>) -> bool {
        let caused_at = if kind == Kind::Disconnect { self.ending_at() } else { sent_at };
        let excludes = |call: &Call| match call.run == run {
            true => {
                call.at > frozen_at || (call.kind == Kind::Disconnect && kind != Kind::Disconnect)
            }
            false => call.at <= frozen_at,
        };
        caused_at.is_some_and(|at| at <= frozen_at) && !self.calls.iter().any(excludes)
    }

    pub(super) fn disconnects(&self) -> impl Iterator<Item = &Call> {
        self.calls.iter().filter(|call| call.kind == Kind::Disconnect)
    }
}

impl Scenario {
    pub(super) fn of(records: &[Record]) -> Scenario {
        let mut scenario = Scenario::default();
        let mut clients = BTreeMap::<u64, String>::new();
        let mut posts = BTreeMap::<(u64, u64), (String, usize)>::new();
        // When each node last froze. The name of a run is `NODE/INCARNATION`.
        let mut frozen = BTreeMap::<String, u64>::new();
        for Record { at, event } in records {
            let at = *at;
            match event {
                Event::Opened { client, connection } => {
                    clients.insert(*client, connection.clone());
                    scenario.open(at, connection);
                }
                Event::Received { client, target, sender, sequence } => {
                    let own = clients.get(client).cloned().unwrap_or_default();
                    scenario.receive(&own, target, *sender, *sequence);
                }
                Event::CloseBegin { client } => {
                    if let Some(connection) = scenario.of_client(&clients, *client) {
                        connection.close_begun_at.get_or_insert(at);
                    }
                }
                Event::Closed { client, code } => {
                    if let Some(connection) = scenario.of_client(&clients, *client) {
                        connection.closed.get_or_insert((at, *code));
                    }
                }
                Event::PostBegin { sender, sequence, connection: id, .. } => {
                    let connection = scenario.connection(id);
                    let place = (id.clone(), connection.posts.len());
                    posts.insert((*sender, *sequence), place);
                    connection.posts.push(Post::begin(*sender, *sequence, at));
                }
                Event::PostEnd { sender, sequence, outcome } => {
                    if let Some((id, place)) = posts.get(&(*sender, *sequence)) {
                        scenario.connection(id).end_post(*place, at, *outcome);
                    }
                }
                Event::PublishBegin { sender, sequence } => {
                    let post = Post::begin(*sender, *sequence, at);
                    scenario.published.push(Publish { post, reached: None });
                }
                Event::PublishEnd { sender, sequence, outcome, reached } => {
                    if let Some(publish) = scenario.publish(*sender, *sequence) {
                        publish.post.ended = Some((at, *outcome));
                        publish.reached = *reached;
                    }
                }
                Event::Called { kind, connection, run, context, status, sent_at, sequence: _ } => {
                    let (kind, run, context, status) =
                        (*kind, run.clone(), context.clone(), *status);
                    let connection = scenario.connection(connection);
                    let frozen_at = run.split_once('/').and_then(|(node, _)| frozen.get(node));
                    let was_interrupted = frozen_at.is_some_and(|frozen_at| {
                        connection.was_in_progress(*frozen_at, &run, kind, *sent_at)
                    });
                    let sent_at = *sent_at;
                    let call = Call { at, kind, run, context, status, sent_at, was_interrupted };
                    connection.calls.push(call);
                }
                Event::Frozen { node } => _ = frozen.insert(node.to_string(), at),
                _ => (),
            }
        }
        scenario.distribute();
        scenario
    }

    /// A published message is like a post to each connection. Those that open or end meanwhile may get it.
    fn distribute(&mut self) {
        for connection in self.connections.values_mut() {
            let Some(opened_at) = connection.opened_at else { continue };
            let ending_at = connection.ending_at().unwrap_or(u64::MAX);
            let received: BTreeSet<_> = connection.received.iter().copied().collect();
            let has_close_frame = connection.close_frame_at().is_some();
            for publish in &self.published {
                let Post { sender, sequence, begun_at, ended, .. } = publish.post;
                let ended = match ended {
                    Some((at, outcome)) if opened_at <= begun_at && at < ending_at => {
                        Some((at, outcome))
                    }
                    _ if received.contains(&(sender, sequence)) => {
                        ended.map(|(at, outcome)| match outcome {
                            Outcome::Silence => (at, outcome),
                            _ => (at, Outcome::Unknown),
                        })
                    }
                    _ => continue,
                };
                let overlaps_close =
                    has_close_frame && ended.is_none_or(|(at, _)| connection.accepting_at <= at);
                connection.posts.push(Post { sender, sequence, begun_at, ended, overlaps_close });
            }
        }
    }

    /// Messages that were never sent or belong to another connection, and reused IDs.
    pub(super) fn invented(&self) -> Vec<Violation> {
        let mut violations = self.violations.clone();
        for connection in self.connections.values() {
            let sent: BTreeSet<_> =
                connection.posts.iter().map(|post| (post.sender, post.sequence)).collect();
            let invented = connection.received.iter().filter(|received| !sent.contains(received));
            violations.extend(invented.map(|received| {
                let what = format!("received {received:?}, which was never sent");
                connection.violation(Promise::NeverToAStranger, what)
            }));
        }
        violations
    }

    fn open(&mut self, at: u64, id: &str) {
        let connection = self.connection(id);
        if connection.opened_at.replace(at).is_some() {
            let violation =
                connection.violation(Promise::NeverToAStranger, "the ID was used twice");
            self.violations.push(violation);
        }
    }

    fn receive(&mut self, own: &str, target: &str, sender: u64, sequence: u64) {
        let connection = self.connection(own);
        connection.received.push((sender, sequence));
        if own != target && target != EVERYONE {
            let what = format!("received ({sender}, {sequence}), which was for {target}");
            let violation = connection.violation(Promise::NeverToAStranger, what);
            self.violations.push(violation);
        }
    }

    fn publish(&mut self, sender: u64, sequence: u64) -> Option<&mut Publish> {
        let mut newest_first = self.published.iter_mut().rev();
        newest_first.find(|Publish { post, .. }| post.sender == sender && post.sequence == sequence)
    }

    fn of_client(
        &mut self,
        clients: &BTreeMap<u64, String>,
        client: u64,
    ) -> Option<&mut Connection> {
        clients.get(&client).map(|id| self.connection(id))
    }

    fn connection(&mut self, id: &str) -> &mut Connection {
        let new = || Connection { id: id.to_owned(), ..Connection::default() };
        self.connections.entry(id.to_owned()).or_insert_with(new)
    }
}
