//! Applies a request for a topic to this node's connections.
//!
//! A publish is queued before the call returns, which keeps the order. It also reaches copies. Other requests leave copies
//! alone and report them, so that the caller's node asks again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use posthorn_core::connection::outbox::Progress;
use posthorn_core::ids::NodeRun;
use posthorn_core::message::publication::PublicationId;
use posthorn_core::message::topic::{Audience, Topic};
use posthorn_core::protocol::web_pubsub::downstream::Source;
use tokio::sync::oneshot;

use crate::consensus::Consensus;
use crate::exchange::changes::Changes;
use crate::exchange::copies::Copies;
use crate::exchange::delivery_trace::{begin_publishing, end_publishing};
use crate::exchange::frames::Frames;
use crate::exchange::outboxes::{Backlog, Outboxes};
use crate::exchange::outcome::{DeliverError, Outcome};
use crate::exchange::pacer::{Pacer, Recipients};
use crate::exchange::post::Post;
use crate::exchange::registry::ConnectionHandle;
use crate::exchange::request::{AudienceCommand, AudienceRequest, ConnectionChange, Reached};
use crate::load::Load;

/// How much publishers are slowed when the queues of clients are full, or memory is short.
const FULL_DELAY: Duration = Duration::from_secs(4);

pub(super) struct FanOut {
    changes: Changes,
    copies: Arc<Copies>,
    consensus: Consensus,
    pacer: Arc<Pacer>,
    outboxes: Arc<Outboxes>,
    load: Arc<Load>,
}

impl FanOut {
    pub(super) fn new(
        changes: &Changes,
        copies: &Arc<Copies>,
        consensus: &Consensus,
        outboxes: &Arc<Outboxes>,
        load: &Arc<Load>,
    ) -> Arc<FanOut> {
        let (changes, copies, consensus) = (changes.clone(), copies.clone(), consensus.clone());
        let (pacer, outboxes, load) = (Arc::default(), outboxes.clone(), load.clone());
        Arc::new(FanOut { changes, copies, consensus, pacer, outboxes, load })
    }

    /// Calls `respond` once the outcome for all connections of `run`, this node's, is known, or never.
    pub(super) fn apply(
        self: &Arc<FanOut>,
        run: NodeRun,
        request: &AudienceRequest,
        publication: Option<PublicationId>,
        respond: impl FnOnce(Reached) + Send + 'static,
    ) {
        let AudienceCommand::Publish { content, from_user, progress, trace } = &request.command
        else {
            return self.command(run, request, respond);
        };
        let mut span = begin_publishing(*trace, &request.topic);
        let respond = move |reached: Reached| {
            end_publishing(&mut span, &reached);
            drop(span);
            respond(reached);
        };
        let frames = Frames::new(source_of(&request.topic, from_user.as_deref()), content);
        let frames = frames.published(publication);
        let (mut reached, awaited) = self.publish(request, &frames, *progress);
        if awaited.is_empty() {
            return respond(reached);
        }
        let post = Post::of(content, *progress, publication);
        let queue = |handle: Arc<ConnectionHandle>| {
            let (answer, answered) = oneshot::channel();
            let outgoing = frames.outgoing(handle.protocol(), &self.outboxes);
            handle.queue(
                Instant::now(),
                &post,
                outgoing,
                Box::new(|outcome| drop(answer.send(outcome))),
            );
            answered
        };
        let answers: Vec<_> = awaited.into_iter().map(queue).collect();
        tokio::spawn(async move {
            for answered in answers {
                reached.count(answered.await.unwrap_or(Err(DeliverError::Unknown)).map(drop));
            }
            respond(reached);
        });
    }

    /// Also returns the members for which the sender waits for more progress. They do not have the message yet.
    fn publish(
        &self,
        request: &AudienceRequest,
        frames: &Frames<'_>,
        progress: Progress,
    ) -> (Reached, Vec<Arc<ConnectionHandle>>) {
        let (mut reached, mut awaited) = (Reached::default(), Vec::new());
        let (mut recipients, mut backlog) = (Recipients::default(), Backlog::default());
        self.changes.members.for_each(&request.topic, |handle| {
            reached.members_seen += 1;
            if !is_for(request, handle) {
            } else if progress == Progress::Accepted || !handle.is_open() {
                let outcome = handle.publish(frames, &mut backlog);
                reached.closed +=
                    u64::from(outcome == Err(DeliverError::TooSlow) && handle.is_over());
                reached.count(outcome);
                recipients.add(handle);
            } else {
                awaited.push(handle.clone());
            }
        });
        reached.busy = self.pacer.wake(&request.topic.api, recipients) + self.busy(backlog.bytes());
        (reached, awaited)
    }

    /// How much this node wants publishers to slow down, apart from the connections that wait for their turn.
    fn busy(&self, backlog: u64) -> Duration {
        let fullness =
            if self.load.is_short_of_memory() { 1.0 } else { self.outboxes.fullness(backlog) };
        self.load.delay() + FULL_DELAY.mul_f64(fullness * fullness)
    }

    /// Applies any request but a publish.
    fn command(
        self: &Arc<FanOut>,
        run: NodeRun,
        request: &AudienceRequest,
        respond: impl FnOnce(Reached) + Send + 'static,
    ) {
        // At once, while no member can have moved to a node that the sender does not know of.
        let found = request.taken_over_after.is_none().then(|| self.find(run, request));
        let (fan_out, request) = (self.clone(), request.clone());
        tokio::spawn(async move {
            let (mut reached, changed) = match found {
                Some(found) => found,
                None if fan_out.finish_takeovers(&request.topic).await => {
                    fan_out.find(run, &request)
                }
                None => return respond(Reached::unknown_node()),
            };
            if let AudienceCommand::Change(change) = &request.command {
                for outcome in fan_out.change_all(changed, change).await {
                    match outcome {
                        Err(DeliverError::MOVED) => reached.is_incomplete = true,
                        outcome => reached.count(outcome),
                    }
                }
            }
            respond(reached);
        });
    }

    /// Counts or lists the members that this node owns, or returns them to be changed.
    fn find(
        &self,
        run: NodeRun,
        request: &AudienceRequest,
    ) -> (Reached, Vec<Arc<ConnectionHandle>>) {
        let (mut reached, mut changed) = (Reached::default(), Vec::new());
        let (takeovers, mut has_copies) = (self.copies.takeovers(), false);
        self.changes.members.for_each(&request.topic, |handle| {
            let is_copy = handle.is_copy();
            has_copies |= is_copy;
            let is_new = |after| handle.was_taken_over_after(after);
            let is_own = !is_copy && handle.is_open() && !handle.has_moved();
            if !is_own || !request.taken_over_after.is_none_or(is_new) || !is_for(request, handle) {
                return;
            }
            match &request.command {
                AudienceCommand::Change(_) => changed.push(handle.clone()),
                AudienceCommand::List { after, members_max } => {
                    let id = handle.info.connection;
                    if Some(id) > *after {
                        reached.members.add(id, handle.user_id(), *members_max);
                    }
                }
                AudienceCommand::Count | AudienceCommand::Publish { .. } => reached.accepted += 1,
            }
        });
        if has_copies && request.taken_over_after.is_none() {
            reached.standbys.push((run, takeovers));
        }
        (reached, changed)
    }

    /// Waits for the members that are moving to this node. False if this node cannot find out which are.
    async fn finish_takeovers(&self, topic: &Topic) -> bool {
        if self.consensus.runs_barrier().await.is_err() {
            return false;
        }
        let mut copies = Vec::new();
        self.changes.members.for_each(topic, |handle| {
            copies.extend(handle.is_copy().then_some(handle.info.connection));
        });
        self.copies.finish_takeovers(copies).await;
        true
    }

    async fn change_all(
        &self,
        handles: Vec<Arc<ConnectionHandle>>,
        change: &ConnectionChange,
    ) -> Vec<Outcome> {
        let mut outcomes = Vec::with_capacity(handles.len());
        for handle in handles {
            outcomes.push(self.changes.apply(&handle, change));
            tokio::task::coop::consume_budget().await;
        }
        join_all(outcomes).await
    }
}

fn is_for(request: &AudienceRequest, handle: &ConnectionHandle) -> bool {
    !request.except.contains(&handle.info.connection)
        && request.filter.as_ref().is_none_or(|filter| handle.matches(filter))
}

fn source_of<'s>(topic: &'s Topic, from_user: Option<&'s str>) -> Source<'s> {
    match &topic.audience {
        Audience::Group(group) => Source::Group { group, from_user },
        Audience::Everyone | Audience::User(_) => Source::Server,
    }
}
