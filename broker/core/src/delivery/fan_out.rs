//! Applies a request for a topic to this node's connections.
//!
//! A publish is queued before the call returns, which keeps the order. It also reaches copies. Other requests leave copies
//! alone and report them, so that the caller's node asks again.
//!
//! A publish with a known idempotency key is not queued again. Connections that were elsewhere at the first attempt remember
//! their keys themselves.

use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::connection::outbox::Progress;
use crate::delivery::Delivery;
use crate::delivery::handle::Handle;
use crate::delivery::host::{BoxThen, Host, Known, Responder, Spread};
use crate::delivery::keys::{self, First};
use crate::delivery::spread::Total;
use crate::delivery::tally::Tally;
use crate::ids::{ConnectionId, NodeRun};
use crate::message::command::{AudienceRequest, Command};
use crate::message::notice::Notice;
use crate::message::outcome::{Answered, DeliverError, Outcome, Reached};
use crate::message::post::{Body, Post};
use crate::message::topic::Topic;
use crate::session::Session;
use crate::session::budget::Backlog;
use crate::session::effects::Effects;
use crate::session::outgoing::Outgoing;
use crate::session::profile::Profile;

/// Members that are changed before other work gets a turn.
const SLICE: usize = 128;

impl<H: Host> Delivery<H> {
    /// Continues once the outcome for all connections of `run`, this node's, is known.
    pub(super) fn fan_out(self: &Arc<Self>, run: NodeRun, spread: &Spread, then: BoxThen<Total>) {
        let request = &spread.request;
        if let Command::Post(post) = &request.command {
            let outgoing = Outgoing::for_topic(post, &request.topic, spread.publication);
            return self.publish(request, &outgoing, then);
        }
        let then: BoxThen<Reached> = Box::new(|reached| then(Ok(reached)));
        if request.taken_over_after.is_none() {
            // At once, while no member can have moved to a node that the sender does not know of.
            return self.apply_to_members(run, request, then);
        }
        let (delivery, request) = (self.clone(), request.clone());
        self.host.synchronize(Some(Duration::ZERO), move |known| {
            if known == Known::Nothing {
                return then(Reached::unknown_node());
            }
            let mut copies = Vec::new();
            delivery.members.for_each(&request.topic, |handle| {
                copies.extend(handle.read(Session::is_copy).then_some(handle.info.connection));
            });
            delivery.clone().finish_takeovers(copies, move |()| {
                delivery.apply_to_members(run, &request, then);
            });
        });
    }

    fn publish(
        self: &Arc<Self>,
        request: &AudienceRequest,
        outgoing: &Outgoing<'_>,
        then: BoxThen<Total>,
    ) {
        let (now, topic, body) = (self.host.now(), &request.topic, &outgoing.post.body);
        let key = outgoing.publication.and_then(|id| id.key).map(|key| (&topic.api, key));
        let mut first = None;
        if let Some(key) = key {
            let fingerprint = keys::fingerprint(request, outgoing.post);
            let own = First { fingerprint, takeovers: self.copies.takeovers(), rejected: 0 };
            first = self.keys.on_attempt(now, key, own);
            if first.is_some_and(|first| first.fingerprint != fingerprint) {
                return then(Err(DeliverError::KeyReused));
            }
        }
        let observer = self.host.on_fan_out(request);
        let tally = Tally::new(Reached::default(), move |mut reached: Reached| {
            let rejected = first.map_or(0, |first| first.rejected.min(reached.accepted));
            (reached.accepted, reached.rejected) =
                (reached.accepted - rejected, reached.rejected + rejected);
            observer.into_iter().for_each(|observer| observer(reached.clone()));
            then(Ok(reached));
        });
        let mut fan_out = FanOut {
            now,
            request,
            outgoing,
            first,
            tally,
            reached: Reached::default(),
            refused: 0,
        };
        let (mut backlog, mut recipients, mut behind) =
            (Backlog::default(), H::Recipients::default(), Vec::new());
        self.members.for_each(topic, |handle| {
            fan_out.reached.members_seen += 1;
            let wakes = handle.with(|session, out| {
                if body.mark().is_some() {
                    behind
                        .extend(fan_out.of_history(handle, (session, out)).then(|| handle.clone()));
                } else if is_for(request, handle, session) {
                    backlog.add(session.backlog());
                    fan_out.give(handle, (session, out));
                }
                mem::take(&mut out.wakes)
            });
            if wakes {
                self.host.add_recipient(&mut recipients, handle);
            }
        });
        let FanOut { tally, mut reached, refused, .. } = fan_out;
        if let (Some(key), None, 1..) = (key, first, refused) {
            self.keys.on_rejected(now, key, refused);
        }
        self.catch_up(topic, behind);
        let fullness = self.budget.fullness(backlog.bytes());
        reached.busy = self.host.wake_recipients(topic, recipients, fullness);
        tally.add(|sum| sum.add(reached));
    }

    /// Queues a notice for the members of a topic at this node that can get it.
    pub fn notify(
        &self,
        topic: &Topic,
        notice: Notice<'_>,
        mut is_for: impl FnMut(ConnectionId, &Profile) -> bool,
    ) {
        let (now, post) =
            (self.host.now(), Post::from(Body::Typed(notice.content(&topic.audience))));
        let outgoing = Outgoing::reply(&post);
        self.members.for_each(topic, |handle| {
            handle.with(|session, out| {
                let profile = &session.profile;
                if profile.encoding().is_some() && is_for(handle.info.connection, profile) {
                    // As for other messages, a client that does not read misses it or is closed.
                    let _ = session.queue(now, &outgoing, out);
                }
            });
        });
    }

    /// Counts, lists or changes the members that this node owns.
    fn apply_to_members(
        self: &Arc<Self>,
        run: NodeRun,
        request: &AudienceRequest,
        then: BoxThen<Reached>,
    ) {
        let (mut reached, mut changed) = (Reached::default(), Vec::new());
        let (takeovers, mut has_copies, mut has_lost) = (self.copies.takeovers(), false, false);
        self.members.for_each(&request.topic, |handle| {
            handle.read(|session| {
                has_copies |= session.is_copy();
                let is_new = |after| session.takeover() > after;
                let is_wanted = request.taken_over_after.is_none_or(is_new);
                // One that has moved stays a member until its old socket is closed.
                has_lost |= session.has_moved() && request.taken_over_after.is_some_and(is_new);
                let is_elsewhere = session.is_copy() || session.has_moved();
                if is_elsewhere || !is_wanted || !is_for(request, handle, session) {
                    return;
                }
                let id = handle.info.connection;
                match &request.command {
                    // One that is over here may have moved.
                    Command::Change(_) => changed.push(handle.clone()),
                    _ if session.is_over() => (),
                    Command::List { after, members_max } if Some(id) > *after => {
                        reached.members.add(id, session.profile.user(&handle.info), *members_max);
                    }
                    Command::List { .. } => (),
                    Command::Get | Command::Post(_) => reached.accepted += 1,
                }
            });
        });
        if has_copies && request.taken_over_after.is_none() {
            reached.standbys.push((run, takeovers));
        }
        // A member may have come and gone again since this node was first asked.
        let has_passed_on = |after| has_lost || self.copies.passed_on() > after;
        reached.is_incomplete = request.taken_over_after.is_some_and(has_passed_on);
        self.clone().change_all(changed, request.command.clone(), Tally::new(reached, then));
    }

    /// Always in a later turn, because the request's topic may be locked.
    fn change_all(
        self: Arc<Self>,
        mut handles: Vec<Arc<Handle<H>>>,
        command: Command,
        tally: Tally<Reached>,
    ) {
        if handles.is_empty() {
            return tally.finish();
        }
        self.host.clone().after(Duration::ZERO, move || {
            for handle in handles.split_off(handles.len().saturating_sub(SLICE)) {
                let tally = tally.split();
                let count = |answer: Answered| {
                    tally.add(|sum| match answer {
                        Err(DeliverError::MOVED | DeliverError::FENCED) => sum.is_incomplete = true,
                        answer => sum.count(answer.map(drop)),
                    });
                };
                self.apply(&handle, &command, Box::new(count));
            }
            self.change_all(handles, command, tally);
        });
    }
}

/// One publish at this node.
struct FanOut<'f> {
    now: Instant,
    request: &'f AudienceRequest,
    outgoing: &'f Outgoing<'f>,
    /// Set if this is a repetition.
    first: Option<First>,
    tally: Tally<Reached>,
    reached: Reached,
    /// Members that stay open without the message.
    refused: u64,
}

type Locked<'l> = (&'l mut Session<Responder>, &'l mut Effects<Responder>);

impl FanOut<'_> {
    fn give<H: Host>(&mut self, handle: &Handle<H>, (session, out): Locked<'_>) {
        let (progress, message) = (self.outgoing.post.progress, (self.now, self.outgoing));
        session.copied_from().into_iter().for_each(|owner| self.reached.count_copy(owner));
        let has_it = !session.is_over()
            && self.first.is_some_and(|first| session.takeover() <= first.takeovers);
        if progress == Progress::Accepted || session.is_over() {
            let outcome = if has_it { Ok(()) } else { handle.queue((session, out), message, None) };
            self.reached.closed +=
                u64::from(outcome == Err(DeliverError::TooSlow) && session.is_over());
            self.refused += u64::from(is_refusal(outcome, session));
            return self.reached.count(outcome);
        }
        let tally = self.tally.split();
        let sender = Box::new(|answer: Answered| tally.add(|sum| sum.count(answer.map(drop))));
        match has_it {
            true => session.wait(session.last_queued(), progress, sender, out),
            // The sender gets the outcome.
            false => {
                self.refused += u64::from(is_refusal(
                    handle.queue((session, out), message, Some(sender)),
                    session,
                ));
            }
        }
    }

    /// True if the member must read the history, and has no reader yet.
    fn of_history<H: Host>(&mut self, handle: &Handle<H>, (session, out): Locked<'_>) -> bool {
        let Some(mark) = self.outgoing.post.body.mark().filter(|_| !session.is_over()) else {
            return false;
        };
        let is_left_out = self.request.except.contains(&handle.info.connection);
        self.reached.accepted += u64::from(!is_left_out);
        let published = (&self.request.topic.audience, mark.position);
        let outgoing = Some(self.outgoing).filter(|_| !is_left_out);
        session.on_published(published, outgoing, |session, outgoing| {
            handle.queue((session, out), (self.now, outgoing), None)
        })
    }
}

fn is_refusal(outcome: Outcome, session: &Session<Responder>) -> bool {
    outcome.is_err() && !session.is_over()
}

fn is_for<H: Host>(
    request: &AudienceRequest,
    handle: &Handle<H>,
    session: &Session<Responder>,
) -> bool {
    let matches = |filter| session.profile.matches(&handle.info, filter);
    !request.except.contains(&handle.info.connection) && request.filter.as_ref().is_none_or(matches)
}
