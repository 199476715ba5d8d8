//! Keeps the recent messages of large topics once, for all copies at this node.
//!
//! This node keeps *copies* of other nodes' connections, so that it can take them over. Normally a
//! connection's owner gives each published message a sequence number, and reports that to the copy.
//! The copy needs the published message itself only if the owner fails before this report. That is
//! rare, so queueing each message of a large *topic* (such as a group) in each copy would mostly be
//! wasted.
//!
//! So a [round](crate::local::rounds), which is one pass over a topic's members, skips the copies.
//! The message goes into this log instead, and each copy later *catches up*: it takes the logged
//! messages that it still lacks. A [`Trim`] keeps the log short.
//!
//! The result is the same as if the round had visited the copy, because a copy catches up before:
//!
//! * its groups or tags change,
//! * it gets a message that is not in the log, which keeps the order across topics,
//! * this node begins to take it over, and at each round after that,
//! * the log forgets the message.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use posthorn_session::Session;
use posthorn_session::effects::Effects;
use posthorn_session::messages::outgoing::{Encodings, Outgoing};
use posthorn_types::message::command::AudienceRequest;
use posthorn_types::message::publication::PublicationId;
use posthorn_types::message::topic::{Audience, Topic};
use posthorn_types::sync::{LockRank, Ranked, RwLock};

use crate::host::{Host, Responder};
use crate::local::fan_out::is_recipient;
use crate::local::handle::Handle;
use crate::local::rounds::{RoundRequest, SliceVisitor};

/// A topic's log is trimmed when its oldest message has this age.
const AGE_MAX: Duration = Duration::from_secs(10);
/// A topic's log is trimmed when it has this many messages.
const MESSAGES_MAX: usize = 64;
/// A topic's log is trimmed at each new message while the logs of all topics together have this
/// many bytes.
const BYTES_MAX: usize = 32 * 1024 * 1024;
/// The memory of a logged message without its payload.
const ENTRY_BYTES: usize = 1024;

/// The recent messages of all large topics, numbered in the order of their arrival.
pub(crate) struct BroadcastLog {
    /// The number of the last entry of any topic. Changed only while `state` is locked.
    last_number: AtomicU64,
    state: Ranked<RwLock<TopicLogs>>,
}

#[derive(Default)]
struct TopicLogs {
    topics: BTreeMap<Topic, TopicLog>,
    /// The memory of the entries of all topics.
    bytes: usize,
}

/// The logged messages of one topic, oldest first. It is never empty.
#[derive(Default)]
struct TopicLog {
    entries: VecDeque<Arc<LoggedMessage>>,
    /// Whether a [`Trim`] waits for its round, or is in progress.
    is_trimming: bool,
}

struct LoggedMessage {
    /// The position in the order of arrival, counted from 1 across all topics.
    number: u64,
    arrived_at: Instant,
    id: PublicationId,
    request: AudienceRequest,
    /// The message's encoded frames, which all copies share.
    encodings: Encodings,
}

/// A request for a round that shortens a topic's log. The round lets all copies of the topic catch
/// up, and then the entries up to `last_to_forget` are removed.
pub(crate) struct Trim {
    log: Arc<BroadcastLog>,
    pub(crate) topic: Topic,
    last_to_forget: u64,
}

impl Default for BroadcastLog {
    fn default() -> BroadcastLog {
        let state = Ranked::new(LockRank::BroadcastLog, RwLock::default());
        BroadcastLog { last_number: AtomicU64::new(0), state }
    }
}

impl BroadcastLog {
    /// Logs a published message. Call this before the message's round can begin.
    ///
    /// Returns a [`Trim`] if the log has become too large. The caller must queue it for the rounds,
    /// behind the message.
    pub(crate) fn append(
        self: &Arc<Self>,
        now: Instant,
        id: PublicationId,
        request: &AudienceRequest,
    ) -> Option<Trim> {
        let TopicLogs { topics, bytes } = &mut *self.state.write();
        let entry = LoggedMessage {
            number: self.last_number.fetch_add(1, Ordering::SeqCst) + 1,
            arrived_at: now,
            id,
            request: request.clone(),
            encodings: Encodings::default(),
        };
        *bytes += entry.bytes();

        let log = topics.entry(request.topic.clone()).or_default();
        log.entries.push_back(Arc::new(entry));
        let is_full = log.entries.len() >= MESSAGES_MAX || *bytes >= BYTES_MAX;
        if is_full { self.begin_trim(&request.topic, log) } else { None }
    }

    /// Returns a [`Trim`] for each topic whose messages are old. The caller must queue them for the
    /// rounds.
    pub(super) fn trim_old_topics(self: &Arc<Self>, now: Instant) -> Vec<Trim> {
        let mut state = self.state.write();
        let mut trims = Vec::new();
        for (topic, log) in &mut state.topics {
            if log.entries.front().is_some_and(|first| first.arrived_at + AGE_MAX <= now) {
                trims.extend(self.begin_trim(topic, log));
            }
        }
        trims
    }

    /// Sets a new copy's position to the end of the log. The copy needs no earlier message, because
    /// it may not take over until the connection's owner has received all earlier messages.
    pub(crate) fn begin_copy(&self, copy: &mut Session<Responder>) {
        copy.advance_in_log(self.last_number.load(Ordering::SeqCst));
    }

    /// Gives a copy the messages of its topics that have arrived since it last caught up. Does
    /// nothing if the session is not a copy.
    pub(crate) fn catch_up<H: Host>(&self, handle: &Handle<H>, session: &mut Session<Responder>) {
        let log_end = self.last_number.load(Ordering::SeqCst);
        let Some(old_position) = session.advance_in_log(log_end) else { return };

        let state = self.state.read();
        let mut missing = Vec::new();
        for log in state.logs_of(handle, session) {
            // Take the entries in `old_position + 1..=log_end`, newest first.
            let new = log.entries.iter().rev().take_while(|entry| entry.number > old_position);
            let new = new.skip_while(|entry| entry.number > log_end);
            // Usually the connection's owner has already sent the message to the copy.
            missing.extend(
                new.filter(|entry| !session.has_copied(entry.arrived_at, entry.id)).cloned(),
            );
        }
        drop(state);

        missing.sort_unstable_by_key(|entry| entry.number);
        for entry in &missing {
            entry.queue(handle, session);
        }
    }

    /// The number of topics that have logged messages.
    pub(crate) fn len(&self) -> usize {
        self.state.read().topics.len()
    }

    /// Returns a [`Trim`] for all present messages of a topic, unless one is already pending.
    fn begin_trim(self: &Arc<Self>, topic: &Topic, log: &mut TopicLog) -> Option<Trim> {
        if log.is_trimming {
            return None;
        }
        let last = log.entries.back()?.number;
        log.is_trimming = true;
        Some(Trim { log: self.clone(), topic: topic.clone(), last_to_forget: last })
    }
}

impl TopicLogs {
    /// Returns the logs of a connection's topics. It searches the logs or the connection's groups,
    /// whichever are fewer.
    fn logs_of<H: Host>(&self, handle: &Handle<H>, session: &Session<Responder>) -> Vec<&TopicLog> {
        let profile = &session.profile;
        if self.topics.len() > profile.groups().len() {
            let audiences = profile.audiences(&handle.info).into_iter();
            return audiences
                .filter_map(|audience| self.topics.get(&handle.topic(audience)))
                .collect();
        }

        let is_member = |audience: &Audience| match audience {
            Audience::Group(group) => profile.groups().contains(group),
            Audience::User(user) => profile.user(&handle.info) == Some(user),
            Audience::Everyone => true,
        };
        let endpoint = &handle.info.endpoint;
        let is_subscribed = |topic: &Topic| {
            topic.api == endpoint.api_id
                && topic.stage == endpoint.stage
                && is_member(&topic.audience)
        };
        self.topics.iter().filter(|(topic, _)| is_subscribed(topic)).map(|(_, log)| log).collect()
    }
}

impl LoggedMessage {
    /// Queues the message in a copy, unless the publish excludes that connection.
    fn queue<H: Host>(&self, handle: &Handle<H>, copy: &mut Session<Responder>) {
        let request = &self.request;
        let Some(post) = request.command.post() else { return };
        if !is_recipient(request, handle, copy) {
            return;
        }
        let recipients = 1;
        let outgoing = Outgoing::for_topic(post, &request.topic, Some(self.id))
            .shared_by(recipients, Some(&self.encodings));
        // A copy only stores the message. It reports no success and causes no effects, so both are
        // ignored.
        let _ = copy.queue(self.arrived_at, &outgoing, &mut Effects::default());
        if let Some(filter) = request.restricting_filter() {
            copy.on_filtered(self.id, filter);
        }
    }

    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.request.command.post().map_or(0, |post| post.body.bytes())
    }
}

impl<H: Host> RoundRequest<H> for Trim {
    fn payload_bytes(&self) -> usize {
        0
    }

    fn visitor(&self, _member_count: usize) -> Box<dyn SliceVisitor<H> + '_> {
        Box::new(&*self.log)
    }

    fn finish(self: Box<Self>, _: Duration) {
        let TopicLogs { topics, bytes } = &mut *self.log.state.write();
        let Some(log) = topics.get_mut(&self.topic) else { return };
        log.is_trimming = false;
        while let Some(entry) =
            log.entries.pop_front_if(|entry| entry.number <= self.last_to_forget)
        {
            *bytes -= entry.bytes();
        }
        if log.entries.is_empty() {
            topics.remove(&self.topic);
        }
    }
}

impl<H: Host> SliceVisitor<H> for &BroadcastLog {
    fn visit(
        &mut self,
        member: &Arc<Handle<H>>,
        session: &mut Session<Responder>,
        _: &mut Effects<Responder>,
    ) {
        self.catch_up(member, session);
    }
}
