//! Applies a broadcast to this node's members of its topic.
//!
//! A publish also reaches copies. Other requests leave copies alone and report them, so that the sender asks again.

use std::sync::Arc;
use std::time::Duration;

use posthorn_session::Session;
use posthorn_session::outgoing::Outgoing;
use posthorn_types::ids::NodeRun;
use posthorn_types::message::command::{AudienceRequest, Command};
use posthorn_types::message::outcome::{Answered, DeliverError, Reached};

use crate::delivery::commands::Commands;
use crate::delivery::history::readers::Readers;
use crate::delivery::host::{BoxThen, Host, Known, LeaseStatus};
use crate::delivery::local::Local;
use crate::delivery::local::fan_out::{fan_out, is_for};
use crate::delivery::local::handle::Handle;
use crate::delivery::peers::request::{Broadcast, Total};
use crate::delivery::standby::copies::Copies;
use crate::delivery::tally::Tally;

/// Members that are changed before other work gets a turn.
const SLICE: usize = 128;

/// Gets the broadcasts of all nodes, including this one.
pub(crate) struct Receiver<H: Host> {
    host: Arc<H>,
    local: Arc<Local<H>>,
    readers: Arc<Readers<H>>,
    copies: Arc<Copies<H>>,
    commands: Arc<Commands<H>>,
}

impl<H: Host> Receiver<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        local: &Arc<Local<H>>,
        readers: &Arc<Readers<H>>,
        copies: &Arc<Copies<H>>,
        commands: &Arc<Commands<H>>,
    ) -> Arc<Self> {
        Arc::new(Receiver {
            host: host.clone(),
            local: local.clone(),
            readers: readers.clone(),
            copies: copies.clone(),
            commands: commands.clone(),
        })
    }

    /// Handles a request from another node for the members of `run`.
    pub(crate) fn on_request(
        self: &Arc<Self>,
        run: NodeRun,
        broadcast: &Broadcast,
        then: BoxThen<Total>,
    ) {
        match run_for(self.host.lease_status(), &broadcast.request) == Some(run) {
            true => self.apply(run, broadcast, then),
            false => then(Err(DeliverError::FENCED)),
        }
    }

    /// Continues once the outcome for all connections of `run`, this node's, is known.
    pub(super) fn apply(
        self: &Arc<Self>,
        run: NodeRun,
        broadcast: &Broadcast,
        then: BoxThen<Total>,
    ) {
        let request = &broadcast.request;
        if let Command::Post(post) = &request.command {
            let outgoing = Outgoing::for_topic(post, &request.topic, broadcast.publication);
            let lagging =
                fan_out(&self.local, request, &outgoing, || self.copies.takeovers(), then);
            return self.readers.catch_up(&request.topic, lagging);
        }
        let then: BoxThen<Reached> = Box::new(|reached| then(Ok(reached)));
        if request.taken_over_after.is_none() {
            // At once, while no member can have moved to a node that the sender does not know of.
            return self.apply_to_members(run, request, then);
        }
        let (this, request) = (self.clone(), request.clone());
        self.host.synchronize(Some(Duration::ZERO), move |known| {
            if known == Known::Nothing {
                return then(Reached::unknown_node());
            }
            let mut copies = Vec::new();
            this.local.members.for_each(&request.topic, |handle| {
                copies.extend(handle.read(Session::is_copy).then_some(handle.info.connection));
            });
            this.copies.clone().finish_takeovers(copies, move |()| {
                this.apply_to_members(run, &request, then);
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
        let (mut reached, mut pending) = (Reached::default(), Vec::new());
        let (takeovers, mut has_copies, mut has_lost) = (self.copies.takeovers(), false, false);
        self.local.members.for_each(&request.topic, |handle| {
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
                    Command::Change(_) => pending.push(handle.clone()),
                    // Its standby may still take it over. Then the request is repeated.
                    _ if session.is_over() => pending.push(handle.clone()),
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
        let has_passed_on = |after| has_lost || self.local.passed_on() > after;
        reached.is_incomplete = request.taken_over_after.is_some_and(has_passed_on);
        self.clone().apply_to_each(pending, request.command.clone(), Tally::new(reached, then));
    }

    /// Applies the command a slice at a time. Even the first slice waits for a later turn, because the request's topic may be locked.
    fn apply_to_each(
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
                self.commands.apply(&handle, &command, Box::new(count));
            }
            self.apply_to_each(handles, command, tally);
        });
    }
}

/// The run under which this node may apply a request.
pub(super) fn run_for(lease: LeaseStatus, request: &AudienceRequest) -> Option<NodeRun> {
    if request.is_publish() { lease.run } else { lease.may_act() }
}
