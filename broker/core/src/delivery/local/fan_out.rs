//! Queues a published message for this node's members of its topic, including copies.
//!
//! * The message is queued before the call returns, which keeps the order.
//! * A publish with a known idempotency key is not queued again. Connections that were elsewhere at the first attempt
//!   remember their keys themselves.

use std::mem;
use std::sync::Arc;
use std::time::Instant;

use posthorn_session::Session;
use posthorn_session::budget::Backlog;
use posthorn_session::effects::Effects;
use posthorn_session::outgoing::Outgoing;
use posthorn_types::connection::outbox::Progress;
use posthorn_types::message::command::AudienceRequest;
use posthorn_types::message::outcome::{Answered, DeliverError, Outcome, Reached};

use crate::delivery::host::{BoxThen, Event, Host, Responder};
use crate::delivery::local::Local;
use crate::delivery::local::handle::Handle;
use crate::delivery::local::keys::{FirstAttempt, fingerprint};
use crate::delivery::peers::request::Total;
use crate::delivery::tally::Tally;

/// One publish at this node.
struct FanOut<'f> {
    now: Instant,
    request: &'f AudienceRequest,
    outgoing: &'f Outgoing<'f>,
    /// Set if this is a repetition.
    first: Option<FirstAttempt>,
    tally: Tally<Reached>,
    reached: Reached,
    /// Members that stay open without the message.
    refused: u64,
}

/// Returns the members that have found a gap in the topic's history, and need a reader. `takeovers` counts the connections
/// that this node has taken over so far.
#[must_use]
pub(crate) fn fan_out<H: Host>(
    local: &Local<H>,
    request: &AudienceRequest,
    outgoing: &Outgoing<'_>,
    takeovers: impl FnOnce() -> u64,
    then: BoxThen<Total>,
) -> Vec<Arc<Handle<H>>> {
    let (now, topic, body) = (local.host.now(), &request.topic, &outgoing.post.body);
    let key = outgoing.publication.and_then(|id| id.key);
    let mut first = None;
    if let Some(key) = key {
        let fingerprint = fingerprint(request, outgoing.post);
        let attempt = FirstAttempt { fingerprint, takeovers: takeovers(), rejected: 0 };
        first = local.keys.on_attempt(now, &topic.api, key, attempt);
        if first.is_some_and(|first| first.fingerprint != fingerprint) {
            then(Err(DeliverError::KeyReused));
            return Vec::new();
        }
    }
    let mut observer = None;
    local.host.on_event(Event::FanOut { request, observer: &mut observer });
    let tally = Tally::new(Reached::default(), move |mut reached: Reached| {
        let rejected = first.map_or(0, |first| first.rejected.min(reached.accepted));
        (reached.accepted, reached.rejected) =
            (reached.accepted - rejected, reached.rejected + rejected);
        observer.into_iter().for_each(|observer| observer(reached.clone()));
        then(Ok(reached));
    });
    let mut fan_out =
        FanOut { now, request, outgoing, first, tally, reached: Reached::default(), refused: 0 };
    let (mut backlog, mut recipients, mut lagging) =
        (Backlog::default(), H::Recipients::default(), Vec::new());
    local.members.for_each(topic, |handle| {
        fan_out.reached.members_seen += 1;
        let wakes = handle.with(|session, out| {
            if body.mark().is_some() {
                lagging.extend(
                    fan_out.queue_from_history(handle, session, out).then(|| handle.clone()),
                );
            } else if is_for(request, handle, session) {
                backlog.add(session.backlog());
                fan_out.queue(handle, session, out);
            }
            mem::take(&mut out.wakes)
        });
        if wakes {
            local.host.wake(handle, Some(&mut recipients));
        }
    });
    let FanOut { tally, mut reached, refused, .. } = fan_out;
    if let (Some(key), None, 1..) = (key, first, refused) {
        local.keys.on_rejected(now, &topic.api, key, refused);
    }
    let fullness = local.budget.fullness(backlog.bytes());
    reached.busy = local.host.wake_recipients(topic, recipients, fullness);
    tally.add(|sum| sum.add(reached));
    lagging
}

impl FanOut<'_> {
    fn queue<H: Host>(
        &mut self,
        handle: &Handle<H>,
        session: &mut Session<Responder>,
        out: &mut Effects<Responder>,
    ) {
        let (now, outgoing, progress) = (self.now, self.outgoing, self.outgoing.post.progress);
        session.copied_from().into_iter().for_each(|owner| self.reached.count_copy(owner));
        let has_it = !session.is_over()
            && self.first.is_some_and(|first| session.takeover() <= first.takeovers);
        if progress == Progress::Accepted || session.is_over() {
            let outcome =
                if has_it { Ok(()) } else { handle.queue(session, out, now, outgoing, None) };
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
                    handle.queue(session, out, now, outgoing, Some(sender)),
                    session,
                ));
            }
        }
    }

    /// True if the member must read the history, and has no reader yet.
    fn queue_from_history<H: Host>(
        &mut self,
        handle: &Handle<H>,
        session: &mut Session<Responder>,
        out: &mut Effects<Responder>,
    ) -> bool {
        let Some(mark) = self.outgoing.post.body.mark().filter(|_| !session.is_over()) else {
            return false;
        };
        let is_left_out = self.request.except.contains(&handle.info.connection);
        self.reached.accepted += u64::from(!is_left_out);
        let published = (&self.request.topic.audience, mark.position);
        let outgoing = Some(self.outgoing).filter(|_| !is_left_out);
        session.on_published(published, outgoing, |session, outgoing| {
            handle.queue(session, out, self.now, outgoing, None)
        })
    }
}

fn is_refusal(outcome: Outcome, session: &Session<Responder>) -> bool {
    outcome.is_err() && !session.is_over()
}

pub(crate) fn is_for<H: Host>(
    request: &AudienceRequest,
    handle: &Handle<H>,
    session: &Session<Responder>,
) -> bool {
    let matches = |filter| session.profile.matches(&handle.info, filter);
    !request.except.contains(&handle.info.connection) && request.filter.as_ref().is_none_or(matches)
}
