//! Queues a published message for this node's members of its topic (such as a group), and counts
//! the outcomes for the publisher. That is a *fan-out*.
//!
//! A fan-out to at most 64 members happens at once. A larger one waits for the next pass over its
//! topic's members (`rounds`), which visits them in several *slices*, on several threads.
//!
//! These cases need care:
//!
//! * **Copies.** A member may be a *copy* of a connection that another node (its *owner*) holds.
//!   This node is then the *standby*, and takes the connection over if the owner fails. Copies are
//!   counted apart, by owner, so that the publisher can count them in place of an owner that does
//!   not respond. They get the message of a large topic later, from a log (`broadcast_log`). So a
//!   slice only counts a copy that is *at rest* (no takeover has begun), and does not lock it,
//!   unless the publish has a filter.
//! * **Swaps.** In a *swap*, a connection's owner and standby exchange roles. *Near* a swap
//!   (shortly before or after it), both nodes may count the connection. So they report its ID, and
//!   the publisher counts it once.
//! * **Repetitions.** A publish with a known idempotency key is a *repetition*, and is not queued
//!   again. That also holds for a member that has joined since the first attempt, whose standby is
//!   then notified of the skipped message. Connections that were at another node at the first
//!   attempt remember their keys themselves.
//! * **Histories.** A topic may store its messages in a *history*. Such a message has a *mark* with
//!   its position. A member that has missed earlier positions first needs a *reader*, which fetches
//!   them from the history.

use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_session::effects::Effects;
use posthorn_session::messages::budget::ClientBacklog;
use posthorn_session::messages::outgoing::Outgoing;
use posthorn_session::{Session, swap};
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::command::AudienceRequest;
use posthorn_types::message::notice::Notice;
use posthorn_types::message::outcome::{CommandOutcome, DeliverError, Outcome, Reached};
use posthorn_types::queues::outbox::Progress;
use posthorn_types::sync::Mutex;

use crate::host::{BoxThen, Host, Responder};
use crate::local::LocalConnections;
use crate::local::handle::Handle;
use crate::local::keys::{FirstAttempt, fingerprint};
use crate::peers::request::BroadcastOutcome;
use crate::tally::Tally;

/// The fan-out of one publish at this node.
pub(crate) struct FanOut {
    arrived_at: Instant,
    /// The publish's idempotency key.
    key: Option<u64>,
    /// The first attempt with the same key, if this is a repetition.
    first_attempt: Option<FirstAttempt>,
    /// Collects the response to the publisher, and sends it once nothing delays it any more.
    tally: Tally<PendingResponse>,
    /// The totals of the finished slices.
    totals: Mutex<FanOutTotals>,
}

/// The response to the publisher, while it is collected.
#[derive(Default)]
struct PendingResponse {
    reached: Reached,
    /// For a repetition, the number of members that have rejected the first attempt.
    rejected_before: u64,
}

/// The counts of the members that one or more slices have visited.
#[derive(Default)]
struct FanOutTotals {
    reached: Reached,
    /// The members that have rejected the message, and stay open without it.
    rejected: u64,
    /// The bytes that wait in the members' queues.
    backlog: ClientBacklog,
    /// The part of `backlog` that waits for clients without a socket at this node.
    absent_backlog: ClientBacklog,
}

/// One slice of a fan-out: the members that one thread visits without a pause.
pub(crate) struct FanOutSlice<'s, H: Host> {
    fan_out: &'s FanOut,
    local: &'s LocalConnections<H>,
    request: &'s AudienceRequest,
    outgoing: Outgoing<'s>,
    for_copies: CopyDelivery,
    totals: FanOutTotals,
    /// The members that have found a gap in the topic's history, and need a reader.
    lagging: Vec<Arc<Handle<H>>>,
}

/// How copies get a message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyDelivery {
    /// The fan-out queues it in each copy.
    Queued,
    /// It is in the log of broadcasts, from which the copies catch up.
    Logged,
}

impl FanOut {
    /// Begins a fan-out, whose outcome goes to `then`. Returns `then` as the error if the
    /// idempotency key belongs to another message.
    ///
    /// `takeovers` returns the number of connections that this node has taken over so far. A
    /// repetition uses it to tell which connections came here after the first attempt.
    pub(crate) fn begin<H: Host>(
        local: &LocalConnections<H>,
        request: &AudienceRequest,
        outgoing: &Outgoing<'_>,
        takeovers: impl FnOnce() -> u64,
        then: BoxThen<BroadcastOutcome>,
    ) -> Result<FanOut, BoxThen<BroadcastOutcome>> {
        let now = local.host.now();
        let key = outgoing.publication.and_then(|id| id.key);
        let mut first = None;
        if let Some(key) = key {
            let fingerprint = fingerprint(request, outgoing.post);
            let attempt = FirstAttempt { fingerprint, takeovers: takeovers(), rejected: 0 };
            first = local.keys.on_attempt(now, &request.topic.api, key, attempt);
            if first.is_some_and(|first| first.differs_from(fingerprint)) {
                return Err(then);
            }
        }

        let observer = local.host.on_fan_out(request);
        let tally = Tally::new(PendingResponse::default(), |response: PendingResponse| {
            let PendingResponse { mut reached, rejected_before } = response;
            // A repetition has skipped the members that rejected the first attempt, and has
            // counted them as accepted. Correct that.
            let rejected_before = rejected_before.min(reached.accepted);
            reached.accepted -= rejected_before;
            reached.rejected += rejected_before;
            if let Some(observer) = observer {
                observer(reached.clone());
            }
            then(Ok(reached));
        });
        Ok(FanOut { arrived_at: now, key, first_attempt: first, tally, totals: Mutex::default() })
    }

    /// Whether copies may get the message. Returns false for the repetition of a publish that has
    /// already succeeded, because that must reach no one.
    pub(crate) fn may_reach_copies(&self) -> bool {
        !self.first_attempt.is_some_and(FirstAttempt::has_succeeded)
    }

    /// Begins a slice, which the caller applies to some of the members.
    pub(crate) fn slice<'s, H: Host>(
        &'s self,
        local: &'s LocalConnections<H>,
        request: &'s AudienceRequest,
        outgoing: Outgoing<'s>,
        for_copies: CopyDelivery,
    ) -> FanOutSlice<'s, H> {
        FanOutSlice {
            fan_out: self,
            local,
            request,
            outgoing,
            for_copies,
            totals: FanOutTotals::default(),
            lagging: Vec::new(),
        }
    }

    /// Delays the response while the standbys of this node's connections have too many unconfirmed
    /// changes to their copies.
    pub(crate) fn wait_for_standbys<H: Host>(&self, local: &LocalConnections<H>) {
        let tally = self.tally.split();
        local.backlogs.when_broadcast_may_continue(|()| tally.finish());
    }

    /// Ends the fan-out, and responds to the publisher unless something still delays that. `behind`
    /// is how far this node lags in serving the members. The publisher is slowed down by at least
    /// that time.
    pub(crate) fn finish<H: Host>(
        self,
        local: &LocalConnections<H>,
        api: &Arc<str>,
        behind: Duration,
    ) {
        let FanOutTotals { mut reached, rejected, backlog, absent_backlog: absent } =
            self.totals.into_inner();
        let mut rejected_before = 0;
        match (self.key, self.first_attempt) {
            // A first attempt stores how many members have rejected it.
            (Some(key), None) if rejected > 0 => {
                local.keys.update_first_attempt(self.arrived_at, api, key, |first| {
                    first.rejected = rejected;
                });
            }
            // A repetition reads that number. `self.first_attempt` may lack it, because the first
            // attempt may still have been in progress when this one arrived.
            (Some(key), Some(_)) => {
                local.keys.update_first_attempt(self.arrived_at, api, key, |first| {
                    rejected_before = first.rejected;
                });
            }
            _ => (),
        }

        // `publisher_delay` is how long the publisher is slowed down.
        reached.publisher_delay =
            behind + local.host.publish_delay(local.budget.fullness(backlog.bytes()));
        reached.publisher_delay += delay_for_absent(local, absent.bytes());
        self.tally.add(|response| {
            response.reached.add(reached);
            response.rejected_before = rejected_before;
        });
    }
}

impl FanOutTotals {
    /// Adds the bytes that wait in one member's queue.
    fn count_backlog(&mut self, session: &Session<Responder>) {
        let backlog = session.backlog();
        self.backlog.add(backlog);
        if session.is_suspended() || session.is_copy() {
            self.absent_backlog.add(backlog);
        }
    }

    fn add(&mut self, other: FanOutTotals) {
        self.reached.add(other.reached);
        self.rejected += other.rejected;
        self.backlog.add(other.backlog);
        self.absent_backlog.add(other.absent_backlog);
    }
}

impl<H: Host> FanOutSlice<'_, H> {
    /// Looks at a member without its lock, and returns whether it must be visited. A copy at rest
    /// that gets the message from the log is only counted.
    pub(crate) fn needs_visit(&mut self, member: &Handle<H>) -> bool {
        self.totals.reached.members_seen += 1;
        // A filter needs the member's profile, which is behind its lock.
        let may_skip_copies =
            self.for_copies == CopyDelivery::Logged && self.request.restricting_filter().is_none();
        let owner = match member.resting_copy_of() {
            Some(owner) if may_skip_copies => owner,
            Some(_) | None => return true,
        };
        let is_from_history = self.outgoing.post.body.mark().is_some();
        if !is_from_history && !self.request.except.contains(&member.info.connection) {
            self.totals.reached.count_copies(owner, 1);
        }
        false
    }

    /// Queues the message for one locked member, if it is meant for that member, and counts the
    /// outcome.
    pub(crate) fn visit(
        &mut self,
        member: &Arc<Handle<H>>,
        session: &mut Session<Responder>,
        out: &mut Effects<Responder>,
    ) {
        // A copy must first get the logged messages, so that this one does not overtake them.
        self.local.log.catch_up(member, session);
        // The members are a snapshot, so this one may have left the topic since.
        if session.profile.has_left(&member.info, &self.request.topic.audience) {
            return;
        }
        let is_from_history = self.outgoing.post.body.mark().is_some();
        if is_from_history {
            let needs_reader = self.queue_from_history(member, session, out);
            if needs_reader {
                self.lagging.push(member.clone());
            }
            return;
        }
        if !is_recipient(self.request, member, session) {
            // The member's standby may get this publish after the member's profile has changed, and
            // then find that the filter matches. So tell the standby that it did not match here.
            if let (Some(_), Some(id)) = (&self.request.filter, self.outgoing.publication) {
                session.on_unmatched(self.fan_out.arrived_at, id, out);
            }
            return;
        }

        self.totals.count_backlog(session);
        if let Some(owner) = session.copied_from() {
            self.count_copy(member, session, owner);
            if self.for_copies == CopyDelivery::Logged {
                // The copy gets the message from the log.
                return;
            }
        }

        self.queue(member, session, out);
        // A copy remembers the filter, so that it can drop the message if its profile turns out not
        // to match.
        if let (Some(filter), Some(id)) =
            (self.request.restricting_filter(), self.outgoing.publication)
        {
            session.on_filtered(id, filter);
        }
    }

    /// Adds the slice's counts to the fan-out. Returns the members that need a reader for the
    /// topic's history.
    #[must_use]
    pub(crate) fn finish(self) -> Vec<Arc<Handle<H>>> {
        self.fan_out.totals.lock().add(self.totals);
        self.lagging
    }

    /// Counts a member that is a copy of a connection of `owner`.
    fn count_copy(&mut self, member: &Handle<H>, session: &Session<Responder>, owner: NodeRun) {
        // Near a swap, the copy is counted by its ID, like a connection of this node. That applies
        // only if the publisher waits for no more than the queueing of the message.
        let id = self.id_for_counting(member, session);
        let id = if self.outgoing.post.progress == Progress::Accepted { id } else { None };

        // An empty copy, which has got no data yet, does not count as a member. The connection
        // itself is still at this node.
        let counts_as_copy = id.is_none() && !swap::is_empty_copy(session);
        // Even a count of 0 names the owner in the response.
        self.totals.reached.count_copies(owner, u64::from(counts_as_copy));
        if id.is_some() {
            count_outcome(&mut self.totals.reached, id, Ok(()));
        }
    }

    /// Returns the member's ID if another node may count it too, because of a swap. The publisher
    /// then counts it only once. Returns `None` in a large topic, which would have too many such
    /// IDs.
    fn id_for_counting(
        &self,
        handle: &Handle<H>,
        session: &Session<Responder>,
    ) -> Option<ConnectionId> {
        let is_small_topic = self.for_copies == CopyDelivery::Queued;
        let needs_id = is_small_topic && swap::is_near(self.fan_out.arrived_at, session);
        if needs_id { Some(handle.info.connection) } else { None }
    }

    /// Queues a message that belongs to no history, and counts the outcome, now or when it is
    /// known. A repetition queues nothing for a member that the first attempt has dealt with.
    fn queue(
        &mut self,
        handle: &Handle<H>,
        session: &mut Session<Responder>,
        out: &mut Effects<Responder>,
    ) {
        let now = self.fan_out.arrived_at;
        let outgoing = &self.outgoing;
        let progress = outgoing.post.progress;
        let is_skipped_repetition =
            self.fan_out.first_attempt.is_some_and(|first| first.has_decided_for(session));
        if is_skipped_repetition {
            // Make sure that the member's standby does not deliver the repetition either.
            if let Some(id) = outgoing.publication {
                session.pass_over(now, id, out);
            }
            if session.is_copy() {
                // `visit` has already counted the copy.
                return;
            }
        }

        let counted_id = self.id_for_counting(handle, session);
        // The outcome is known at once if the publisher only waits until the message is queued, or
        // if the connection has ended.
        let has_moved = session.has_moved();
        if progress == Progress::Accepted || (session.is_over() && !has_moved) {
            let no_responder = None;
            let outcome = if is_skipped_repetition {
                Ok(())
            } else {
                handle.queue(session, out, now, outgoing, no_responder)
            };
            if outcome == Err(DeliverError::TooSlow) && session.is_over() {
                self.totals.reached.closed += 1;
            }
            if is_rejection(outcome, session) {
                self.totals.rejected += 1;
            }
            count_outcome(&mut self.totals.reached, counted_id, outcome);
            return;
        }

        // The publisher waits for more, for example until the message is written to the socket. So
        // the member is counted later, by `responder`.
        let tally = self.fan_out.tally.split();
        let is_near_swap = swap::is_near(now, session);
        let id = handle.info.connection;
        let moved_members = self.local.moved_members.clone();
        let responder = Box::new(move |outcome: CommandOutcome| match outcome {
            Err(DeliverError::MOVED) => moved_members.wait(id, progress, move |has_reached| {
                tally.add(|PendingResponse { reached, .. }| {
                    // A member that had moved before is usually counted by its new owner.
                    if !has_reached {
                        reached.nodes_unknown = 1;
                    } else if !has_moved {
                        count_outcome(reached, counted_id, Ok(()));
                    }
                });
            }),
            outcome => tally.add(|PendingResponse { reached, .. }| {
                count_outcome(reached, counted_id, outcome.map(drop));
            }),
        });
        // After a swap, the session may already have the message from the former owner.
        let needs_no_queueing = is_skipped_repetition
            || outgoing
                .publication
                .is_some_and(|id| is_near_swap && swap::has_message(now, session, id));
        if has_moved {
            out.respond(responder, Err(DeliverError::MOVED));
        } else if needs_no_queueing {
            // Wait for the last message in the queue instead. It is this message, or a later one.
            session.wait(session.last_queued(), progress, responder, out);
        } else {
            let outcome = handle.queue(session, out, now, outgoing, Some(responder));
            if is_rejection(outcome, session) {
                self.totals.rejected += 1;
            }
        }
    }

    /// Offers a member a message of the topic's history. Returns whether the member must read that
    /// history, and has no reader yet.
    fn queue_from_history(
        &mut self,
        handle: &Handle<H>,
        session: &mut Session<Responder>,
        out: &mut Effects<Responder>,
    ) -> bool {
        let Some(mark) = self.outgoing.post.body.mark() else { return false };
        if session.is_over() {
            return false;
        }

        let is_left_out = self.request.except.contains(&handle.info.connection);
        if !is_left_out {
            let counted_id = self.id_for_counting(handle, session);
            count_outcome(&mut self.totals.reached, counted_id, Ok(()));
        }

        // A member that the publish leaves out gets a notice of the skipped position instead, if
        // its client understands notices.
        let audience = &self.request.topic.audience;
        let notice = if is_left_out {
            session.profile.extended_notice(Notice::Skipped { position: mark.position }, audience)
        } else {
            None
        };
        let outgoing_notice = notice.as_ref().map(Outgoing::for_one);
        let outgoing = if is_left_out { outgoing_notice.as_ref() } else { Some(&self.outgoing) };
        let published = (audience, mark.position);
        let observer =
            |outgoing: &Outgoing<'_>, accepted| handle.host().on_queued(handle, outgoing, accepted);
        session.on_published(self.fan_out.arrived_at, published, outgoing, &observer, out)
    }
}

/// Returns how much to slow the publisher of a topic that has queued `bytes` for clients without a
/// socket.
///
/// The node's memory for queued messages must last until these clients have resumed, or their
/// reconnect timeout is over. A topic that takes little of that memory is hardly slowed, even if
/// other topics have filled it.
fn delay_for_absent<H: Host>(local: &LocalConnections<H>, bytes: u64) -> Duration {
    let Some(bytes_max) = local.budget.limits.bytes_max else { return Duration::ZERO };
    if bytes == 0 {
        return Duration::ZERO;
    }
    // The delay has its full weight once the topic takes an eighth of the memory. It then rises
    // steeply towards the reconnect timeout as the memory fills up.
    let weight = (8.0 * bytes as f64 / bytes_max as f64).min(1.0);
    local.recovery_timeout.mul_f64(weight * local.budget.fullness(bytes).powi(3))
}

/// Counts the outcome for one member. A success for a member whose ID is given counts once, however
/// many nodes report it.
fn count_outcome(reached: &mut Reached, connection: Option<ConnectionId>, outcome: Outcome) {
    if outcome.is_ok()
        && let Some(id) = connection
    {
        let is_first_report = reached.movable.reached.insert(id.hash64());
        if !is_first_report {
            return;
        }
    }
    reached.count(outcome);
}

/// Whether a member has rejected the message, and stays open without it.
fn is_rejection(outcome: Outcome, session: &Session<Responder>) -> bool {
    outcome.is_err() && !session.is_over()
}

/// Whether a request is meant for a member: it does not exclude the member, and its filter matches.
pub(crate) fn is_recipient<H: Host>(
    request: &AudienceRequest,
    handle: &Handle<H>,
    session: &Session<Responder>,
) -> bool {
    let matches = |filter| session.profile.matches(&handle.info, filter);
    !request.except.contains(&handle.info.connection)
        && request.restricting_filter().is_none_or(matches)
}
