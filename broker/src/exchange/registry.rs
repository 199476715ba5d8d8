//! The handles of a node's connections. Other tasks use them to send messages to a client or to close its connection.
//!
//! A handle exists from before its connection is added to the directory until the socket is closed. So the owner's
//! registry is authoritative: a connection without a handle there has ended.

use std::borrow::Borrow;
use std::collections::HashSet;
use std::hash::{Hash, Hasher};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard, RwLock};
use posthorn_core::connection::CloseCause;
use posthorn_core::connection::message::{Message, Volume};
use posthorn_core::connection::outbox::{Position, Progress};
use posthorn_core::connection::recent::Seen;
use posthorn_core::gateway::event::connection_info::{ConnectionInfo, Endpoint};
use posthorn_core::gateway::event::context::Origin;
use posthorn_core::ids::{ConnectionId, NodeRun};
use posthorn_core::message::content::DataType;
use posthorn_core::message::filter::{Fields, Filter};
use posthorn_core::message::member_view::Member;
use posthorn_core::message::tags::Tags;
use posthorn_core::message::topic::{Audience, Topic};
use posthorn_core::protocol::web_pubsub::downstream::{ServerFrame, Source};
use posthorn_core::protocol::web_pubsub::subprotocol::Subprotocol;
use smallvec::SmallVec;

use crate::exchange::connection_state::{HELD, Identity, KEPT, State};
use crate::exchange::delivery_trace::{self, begin_delivery, end_kept, end_when_written};
use crate::exchange::frames::{Frames, HubState, Outgoing, RawSender, content_with};
use crate::exchange::groups::GroupNames;
use crate::exchange::outboxes::{Backlog, Outboxes};
use crate::exchange::outcome::{CommandResult, DeliverError, Outcome, Responder};
use crate::exchange::post::Post;
use crate::exchange::tail::{MessagePreview, TailEventKind, TailSubscribers};
use crate::exchange::task_waker::TaskWaker;
use crate::telemetry::StageMetrics;

const SHARDS: usize = 64;

/// Shared by the connection's task, which takes messages, and all other tasks, which add them.
pub struct ConnectionHandle {
    pub info: ConnectionInfo,
    /// The run that owns the connection. Later runs of this process do not.
    pub owner: NodeRun,
    /// Metrics of the connection's stage.
    pub metrics: Arc<StageMetrics>,
    pub(super) outboxes: Arc<Outboxes>,
    /// Milliseconds since 1970-01-01 UTC.
    last_active_at_ms: AtomicU64,
    /// Number of events about this connection sent to backends.
    pub(super) events: AtomicU64,
    /// Number of consecutive messages of the client that were rejected by a rate limit.
    throttled: AtomicU32,
    /// Locked only briefly, never across an `await`.
    pub(super) state: Mutex<State>,
    pub(super) waker: TaskWaker,
    /// Observers of the connection.
    pub tails: TailSubscribers,
    /// Whether those who watch its groups see the connection.
    is_visible: AtomicBool,
    pub(super) groups: Mutex<GroupNames>,
    /// Boxed, because many connections have none.
    labels: OnceLock<Box<Labels>>,
    /// Set if the client sends all its messages to a group.
    pub(super) raw_sender: Option<Box<RawSender>>,
    /// Set if the client's subprotocol has groups.
    pub(super) hub: Option<Box<HubState>>,
}

/// The names that backends have given to a connection.
#[derive(Default)]
struct Labels {
    /// Set by the answer to `$connect`. It replaces the user of the credentials.
    user: OnceLock<Box<str>>,
    tags: Mutex<Option<Box<Tags>>>,
}

/// Work that waited for a connection's task.
#[derive(Debug, Default)]
pub struct Work {
    /// The volume of messages that backends have handled.
    pub handled: Volume,
    /// Messages to send.
    pub messages: SmallVec<[Message; 1]>,
    /// A Ping to send directly after the messages.
    pub ping: Option<Position>,
    pub close: Option<CloseCause>,
}

impl ConnectionHandle {
    pub fn new(
        info: ConnectionInfo,
        owner: NodeRun,
        metrics: Arc<StageMetrics>,
        outboxes: Arc<Outboxes>,
        (hub, raw_sender): (Option<Box<HubState>>, Option<Box<RawSender>>),
    ) -> ConnectionHandle {
        let last_active_at_ms = AtomicU64::new(info.connected_at_ms);
        let is_reliable = hub.as_ref().is_some_and(|hub| hub.protocol.is_reliable());
        ConnectionHandle {
            info,
            owner,
            metrics,
            outboxes,
            last_active_at_ms,
            // The first event is `$connect`.
            events: AtomicU64::new(1),
            throttled: AtomicU32::new(0),
            state: Mutex::new(State::new(is_reliable)),
            waker: TaskWaker::default(),
            tails: TailSubscribers::default(),
            is_visible: AtomicBool::new(false),
            groups: Mutex::default(),
            labels: OnceLock::new(),
            raw_sender,
            hub,
        }
    }

    /// The user of the connection, as `$connect` or the credentials name it.
    pub fn user_id(&self) -> Option<&str> {
        let user = self.labels.get().and_then(|labels| labels.user.get()).map(|user| &**user);
        user.or_else(|| self.info.user_id()).filter(|user| !user.is_empty())
    }

    /// Replaces the user of the credentials, before the connection joins its topics.
    pub(super) fn set_user_id(&self, user: &str) {
        // Only `$connect` sets it, once.
        let _ = self.labels.get_or_init(Box::default).user.set(user.into());
    }

    pub(super) fn read_tags<T>(&self, read: impl FnOnce(&Tags) -> T) -> T {
        let Some(labels) = self.labels.get() else { return read(Tags::NONE) };
        read(labels.tags.lock().as_deref().unwrap_or(Tags::NONE))
    }

    pub(super) fn tags_mut(&self) -> MutexGuard<'_, Option<Box<Tags>>> {
        self.labels.get_or_init(Box::default).tags.lock()
    }

    pub(super) fn is_visible(&self) -> bool {
        self.is_visible.load(Ordering::SeqCst)
    }

    pub(super) fn set_visible(&self) {
        self.is_visible.store(true, Ordering::SeqCst);
    }

    /// The connection neither joins nor leaves for those who watch its groups: another node has it.
    pub(super) fn hide(&self) {
        self.is_visible.store(false, Ordering::SeqCst);
    }

    pub(super) fn member_of(&self, audience: &Audience) -> Member {
        let state = match (audience, &self.hub) {
            (Audience::Group(group), Some(hub)) => hub.group_states.lock().get(group).cloned(),
            (Audience::Everyone | Audience::User(_), _) | (Audience::Group(_), None) => None,
        };
        Member { connection: self.info.connection, user: self.user_id().map(Arc::from), state }
    }

    pub(super) fn matches(&self, filter: &Filter) -> bool {
        let (id, groups) = (self.info.connection.to_string(), self.groups.lock());
        self.read_tags(|tags| {
            filter.matches(&Fields {
                connection_id: &id,
                user_id: self.user_id(),
                protocol: self.protocol().map(Subprotocol::name),
                groups: groups.names(),
                tags,
            })
        })
    }

    /// The client's subprotocol, if it has groups.
    pub fn protocol(&self) -> Option<Subprotocol> {
        self.hub.as_ref().map(|hub| hub.protocol)
    }

    /// A set of connections of the same stage.
    pub(super) fn topic(&self, audience: Audience) -> Topic {
        let Endpoint { api_id, stage, .. } = &*self.info.endpoint;
        Topic { api: api_id.clone(), stage: stage.clone(), audience }
    }

    /// Queues a message for the client. Responds at once, unless the sender asked to wait for more progress.
    pub fn post(&self, now: Instant, post: &Post, responder: Responder) {
        self.queue(now, post, self.outgoing(&post.message, post.data_type), responder);
    }

    /// Like [`ConnectionHandle::post`], for a message that is encoded for the client.
    pub(super) fn queue(
        &self,
        now: Instant,
        post: &Post,
        outgoing: Outgoing,
        responder: Responder,
    ) {
        let mut span = begin_delivery(post, &self.info);
        let mut state = self.state.lock();
        match state.accept(now, &self.outboxes, post, outgoing) {
            Ok((HELD, seen)) => {
                end_kept(&mut span);
                let due = state.respond_later(post.progress, responder);
                drop(state);
                self.metrics.unrouted.messages_sent.increment(u64::from(seen == Seen::Never));
                self.waker.wake();
                due.into_iter().for_each(|(responder, result)| responder(result));
            }
            // The client is away. The message is kept, but may expire or be lost with this node.
            Ok((KEPT, _)) if post.progress != Progress::Accepted => {
                responder(Err(DeliverError::Unknown));
            }
            Ok((position, seen)) => {
                if seen == Seen::Never {
                    self.metrics.unrouted.messages_sent.increment(1);
                }
                let due = match post.progress {
                    Progress::Accepted => Some(responder),
                    progress => state.outbox.wait(position, progress, responder),
                };
                let written = match position {
                    KEPT => {
                        end_kept(&mut span);
                        None
                    }
                    _ => end_when_written(span)
                        .and_then(|end| state.outbox.wait(position, Progress::Written, end)),
                };
                drop(state);
                self.waker.wake();
                due.into_iter().chain(written).for_each(respond_done);
            }
            Err(error) => {
                let is_to_be_closed = state.close_request.is_some();
                drop(state);
                let error = self.unless_moved(error);
                delivery_trace::end::<()>(&mut span, &Err(error));
                self.tails.show(|with_payload| TailEventKind::Refused {
                    message: MessagePreview::of(&post.message, with_payload),
                    why: error,
                });
                if is_to_be_closed {
                    self.waker.wake();
                }
                responder(Err(error));
            }
        }
    }

    /// Queues a message that was published to many connections. The caller must wake the task. Adds the bytes that were
    /// queued before to `backlog`.
    pub(super) fn publish(&self, frames: &Frames<'_>, backlog: &mut Backlog) -> Outcome {
        let outgoing = frames.outgoing(self.protocol(), &self.outboxes);
        let identity = Identity { publication: frames.publication, ..Identity::default() };
        let mut state = self.state.lock();
        backlog.add(state.backlog());
        let published = state.push(&self.outboxes, outgoing, frames.expires_at(), identity);
        drop(state);
        if published.is_ok() {
            self.metrics.unrouted.messages_sent.increment(1);
        }
        published.map(drop)
    }

    /// Queues a response of the broker itself. It is lost if the queue is full or the connection is closing: a client
    /// that does not read misses responses.
    pub fn reply(&self, message: Message, data_type: Option<DataType>) -> Outcome {
        match self.protocol() {
            None => self.push(Outgoing::Plain(message)),
            Some(_) => self.push(self.outgoing(&message, data_type)),
        }
    }

    /// Encodes a message that is for this client alone.
    fn outgoing(&self, message: &Message, data_type: Option<DataType>) -> Outgoing {
        let Some(protocol) = self.protocol() else { return Outgoing::Plain(message.clone()) };
        let content = content_with(message, data_type);
        Frames::new(Source::Server, &content).outgoing(Some(protocol), &self.outboxes)
    }

    /// The first message after the handshake, if the client's subprotocol has one.
    pub fn first_message(&self) -> Option<Message> {
        let hub = self.hub.as_ref()?;
        let id = self.info.connection.to_string();
        let frame = ServerFrame::Connected {
            connection_id: &id,
            user_id: self.user_id(),
            reconnection_token: hub.reconnection_token.as_deref(),
        };
        Some(frame.encode(hub.protocol.encoding()))
    }

    /// Queues a message of the client's subprotocol.
    pub(super) fn send_frame(&self, frame: ServerFrame<'_>) {
        if let Some(protocol) = self.protocol() {
            // A client that does not read misses it.
            let _ = self.send_message(frame.encode(protocol.encoding()));
        }
    }

    /// Queues an encoded message of the client's subprotocol.
    pub(super) fn send_message(&self, message: Message) -> Outcome {
        self.push(Outgoing::Plain(message))
    }

    fn push(&self, outgoing: Outgoing) -> Outcome {
        let pushed = self.state.lock().push(&self.outboxes, outgoing, None, Identity::default());
        self.waker.wake();
        pushed.map(|_| ())
    }

    /// Asks the connection's task to close the connection. Only the first call counts, unless the client could return after it.
    pub fn close(&self, cause: CloseCause) -> Outcome {
        if let CloseCause::ByBackend(frame) = &cause {
            let closed = "Application server closed the connection.".to_owned();
            let reason = match &*frame.reason {
                "" => closed,
                reason => format!("{closed} Reason: {reason}"),
            };
            self.send_frame(ServerFrame::Disconnected { reason: &reason });
        }
        if !self.state.lock().request_close(cause) {
            return Err(DeliverError::Gone);
        }
        self.waker.wake();
        Ok(())
    }

    /// A message of the client was rejected by a rate limit. Returns how many were rejected in a row.
    pub fn on_throttled(&self) -> u32 {
        self.throttled.fetch_add(1, Ordering::Relaxed).saturating_add(1)
    }

    /// A message of the client was within its rate limits.
    pub fn on_granted(&self) {
        if self.throttled.load(Ordering::Relaxed) != 0 {
            self.throttled.store(0, Ordering::Relaxed);
        }
    }

    /// Whether messages for the client are still accepted.
    pub fn is_open(&self) -> bool {
        !self.state.lock().is_shut
    }

    /// Whether the connection has ended, or will for good.
    pub(super) fn is_over(&self) -> bool {
        self.state.lock().is_over()
    }

    /// A message was sent or received.
    pub fn on_active(&self, now_ms: u64) {
        self.last_active_at_ms.store(now_ms, Ordering::Relaxed);
    }

    /// Returns the origin for the next event sent to a backend.
    pub fn next_origin(&self) -> Origin {
        let sequence = self.events.fetch_add(1, Ordering::Relaxed) + 1;
        Origin { run: self.owner, sequence }
    }

    pub fn last_active_at_ms(&self) -> u64 {
        // The clock for activity may be a little behind.
        self.last_active_at_ms.load(Ordering::Relaxed).max(self.info.connected_at_ms)
    }

    // ---- for the connection's task ----

    /// Wakes the connection's task when something is added.
    pub fn register(&self, context: &Context<'_>) {
        self.waker.register(context);
    }

    /// The connection's task is not woken until it calls [`ConnectionHandle::take_work`].
    pub fn on_busy(&self) {
        self.waker.set_busy(true);
    }

    /// Takes all work, with messages of about `bytes_max` in total. The request to close follows the last message, unless
    /// `bytes_max` is 0. `has_written` tells that all messages taken so far were written to the socket.
    pub fn take_work(&self, now: Instant, has_written: bool, bytes_max: usize) -> Option<Work> {
        self.waker.set_busy(false);
        let mut state = self.state.lock();
        let written = if has_written { state.outbox.on_written() } else { Vec::new() };
        let has_work = state.handled != Volume::default()
            || state.close_request.is_some()
            || bytes_max > 0 && !state.outbox.is_empty();
        let work = has_work.then(|| self.take_from(&mut state, now, bytes_max));
        drop(state);
        written.into_iter().for_each(respond_done);
        work
    }

    fn take_from(&self, state: &mut State, now: Instant, bytes_max: usize) -> Work {
        let mut work = Work { handled: std::mem::take(&mut state.handled), ..Work::default() };
        if bytes_max > 0 {
            let before = (state.outbox.len(), state.outbox.bytes());
            let mut bytes = 0;
            while bytes < bytes_max
                && let Some(message) = state.take_message(now)
            {
                bytes += message.payload.len();
                work.messages.push(message);
            }
            // This includes messages that have expired.
            self.outboxes.release(before.0 - state.outbox.len(), before.1 - state.outbox.bytes());
            work.ping = state.outbox.poll_ping();
        }
        if bytes_max == 0 || state.outbox.is_empty() {
            work.close = state.take_close_request();
        }
        work
    }

    /// Takes only the volume of messages that backends have handled.
    pub fn take_handled(&self) -> Option<Volume> {
        let handled = std::mem::take(&mut self.state.lock().handled);
        (handled.messages > 0).then_some(handled)
    }

    /// Takes only a request to close the connection.
    pub fn poll_close_request(&self, context: &Context<'_>) -> Poll<CloseCause> {
        self.register(context);
        let mut state = self.state.lock();
        state.take_close_request().map_or(Poll::Pending, Poll::Ready)
    }

    /// The client sent a Pong. Returns false if it answers none of the numbered Pings.
    pub fn on_pong(&self, position: Position) -> bool {
        let Some(due) = self.state.lock().outbox.on_pong(position) else { return false };
        due.into_iter().for_each(respond_done);
        true
    }

    /// Accepts no more messages. Those accepted before are still sent.
    pub fn shut(&self) {
        self.state.lock().is_shut = true;
    }

    /// The connection has ended. Reports the outcome to all senders that still wait.
    pub fn end(&self) {
        let mut state = self.state.lock();
        state.is_shut = true;
        let unfinished = state.empty(&self.outboxes);
        drop(state);
        for (responder, unfinished) in unfinished {
            // The standby may continue the connection, with the message.
            let error = if self.had_standby() { DeliverError::Unknown } else { unfinished.into() };
            responder(Err(error));
        }
        self.on_unprotected();
        self.hub.iter().for_each(|hub| hub.standby_changed.notify_waiters());
    }
}

impl Drop for ConnectionHandle {
    /// Releases the reserved memory if [`ConnectionHandle::end`] was not called.
    fn drop(&mut self) {
        drop(self.state.get_mut().empty(&self.outboxes));
    }
}

fn respond_done(responder: Responder) {
    responder(Ok(CommandResult::Done));
}

/// A handle in a set, where it is found by its connection's ID. A map would store the ID once more.
pub(super) struct ById(pub(super) Arc<ConnectionHandle>);

impl Borrow<ConnectionId> for ById {
    fn borrow(&self) -> &ConnectionId {
        &self.0.info.connection
    }
}

impl Hash for ById {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.info.connection.hash(state);
    }
}

impl PartialEq for ById {
    fn eq(&self, other: &ById) -> bool {
        self.0.info.connection == other.0.info.connection
    }
}

impl Eq for ById {}

pub struct ConnectionRegistry {
    shards: Vec<RwLock<HashSet<ById>>>,
}

impl Default for ConnectionRegistry {
    fn default() -> ConnectionRegistry {
        ConnectionRegistry { shards: (0..SHARDS).map(|_| RwLock::default()).collect() }
    }
}

impl ConnectionRegistry {
    pub fn insert(&self, handle: Arc<ConnectionHandle>) {
        let id = handle.info.connection;
        self.shard(id).write().replace(ById(handle));
    }

    pub fn remove(&self, handle: &ConnectionHandle) {
        let id = handle.info.connection;
        let mut shard = self.shard(id).write();
        // This node may have lost the connection and taken it over again.
        if shard.get(&id).is_some_and(|ById(current)| std::ptr::eq(&**current, handle)) {
            shard.remove(&id);
        }
    }

    pub fn get(&self, id: ConnectionId) -> Option<Arc<ConnectionHandle>> {
        self.shard(id).read().get(&id).map(|ById(handle)| handle.clone())
    }

    pub fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.read().len()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.shards.iter().all(|shard| shard.read().is_empty())
    }

    /// The IDs of all current connections, in no particular order.
    pub fn ids(&self) -> Vec<ConnectionId> {
        let mut ids = Vec::new();
        self.for_each(|handle| ids.push(handle.info.connection));
        ids
    }

    /// Visits all current connections, one shard at a time.
    pub fn for_each(&self, mut visit: impl FnMut(&Arc<ConnectionHandle>)) {
        for shard in &self.shards {
            let registry: Vec<_> = shard.read().iter().map(|ById(handle)| handle.clone()).collect();
            registry.iter().for_each(&mut visit);
        }
    }

    fn shard(&self, id: ConnectionId) -> &RwLock<HashSet<ById>> {
        &self.shards[id.spread() as usize % SHARDS]
    }
}
