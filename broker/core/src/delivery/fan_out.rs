//! Applies a request for a topic to this node's connections.
//!
//! A publish is queued before the call returns, which keeps the order. It also reaches copies. Other requests leave copies
//! alone and report them, so that the caller's node asks again.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use crate::connection::outbox::Progress;
use crate::delivery::Delivery;
use crate::delivery::handle::Handle;
use crate::delivery::host::{BoxThen, Host, Known, Responder, Spread};
use crate::delivery::tally::Tally;
use crate::ids::NodeRun;
use crate::message::command::{AudienceRequest, Command};
use crate::message::outcome::{Answered, DeliverError, Reached};
use crate::session::Session;
use crate::session::budget::Backlog;
use crate::session::outgoing::Outgoing;

/// Members that are changed before other work gets a turn.
const SLICE: usize = 128;

impl<H: Host> Delivery<H> {
    /// Continues once the outcome for all connections of `run`, this node's, is known.
    pub(super) fn fan_out(self: &Arc<Self>, run: NodeRun, spread: &Spread, then: BoxThen<Reached>) {
        let request = &spread.request;
        if let Command::Post(post) = &request.command {
            let outgoing = Outgoing::for_topic(post, &request.topic, spread.publication);
            return self.publish(request, &outgoing, then);
        }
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

    fn publish(&self, request: &AudienceRequest, outgoing: &Outgoing<'_>, then: BoxThen<Reached>) {
        let (now, observer) = (self.host.now(), self.host.on_fan_out(request));
        let tally = Tally::new(Reached::default(), |reached: Reached| {
            observer.into_iter().for_each(|observer| observer(reached.clone()));
            then(reached);
        });
        let (mut reached, mut backlog) = (Reached::default(), Backlog::default());
        let mut recipients = H::Recipients::default();
        self.members.for_each(&request.topic, |handle| {
            reached.members_seen += 1;
            let wakes = handle.with(|session, out| {
                if !is_for(request, handle, session) {
                    return false;
                }
                backlog.add(session.backlog());
                if outgoing.post.progress == Progress::Accepted || session.is_over() {
                    let outcome = handle.queue((session, out), (now, outgoing), None);
                    let is_closed = outcome == Err(DeliverError::TooSlow) && session.is_over();
                    reached.closed += u64::from(is_closed);
                    reached.count(outcome);
                } else {
                    let tally = tally.split();
                    let sender = |answer: Answered| tally.add(|sum| sum.count(answer.map(drop)));
                    // The sender gets the outcome.
                    let _ = handle.queue((session, out), (now, outgoing), Some(Box::new(sender)));
                }
                mem::take(&mut out.wakes)
            });
            if wakes {
                self.host.add_recipient(&mut recipients, handle);
            }
        });
        let fullness = self.budget.fullness(backlog.bytes());
        reached.busy = self.host.wake_recipients(&request.topic, recipients, fullness);
        tally.add(|sum| sum.add(reached));
    }

    /// Counts, lists or changes the members that this node owns.
    fn apply_to_members(
        self: &Arc<Self>,
        run: NodeRun,
        request: &AudienceRequest,
        then: BoxThen<Reached>,
    ) {
        let (mut reached, mut changed) = (Reached::default(), Vec::new());
        let (takeovers, mut has_copies) = (self.copies.takeovers(), false);
        self.members.for_each(&request.topic, |handle| {
            handle.read(|session| {
                has_copies |= session.is_copy();
                let is_new = |after| session.takeover() > after;
                let is_wanted = request.taken_over_after.is_none_or(is_new);
                // One that has moved stays a member until its old socket is closed.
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
        let has_passed_on = |after| self.copies.passed_on() > after;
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

fn is_for<H: Host>(
    request: &AudienceRequest,
    handle: &Handle<H>,
    session: &Session<Responder>,
) -> bool {
    let matches = |filter| session.profile.matches(&handle.info, filter);
    !request.except.contains(&handle.info.connection) && request.filter.as_ref().is_none_or(matches)
}
