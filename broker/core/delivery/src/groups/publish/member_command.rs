//! Counts, lists or changes this node's members of a *topic*: a group, a user, or all connections
//! of an instance of an API.
//!
//! The command first looks at each member, and then changes the members that it has selected.
//!
//! This node may also be the *standby* of members that other nodes own: it keeps *copies* of them,
//! and may take them over at any time. The command leaves copies alone. But the response says that
//! this node has copies, and how many connections it has taken over so far. After the owners have
//! responded, the sender asks this node a second time, with that number in `taken_over_after`. The
//! command then applies only to the members that this node has taken over since.
//!
//! A page of a large list looks only at the members of its [`PageWindow`].

use std::sync::Arc;
use std::time::Duration;

use posthorn_session::Session;
use posthorn_session::effects::Effects;
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::command::{AudienceRequest, Command};
use posthorn_types::message::outcome::{CommandOutcome, DeliverError, Reached};
use posthorn_types::sync::Mutex;

use crate::commands::Commands;
use crate::groups::publish::census::{self, count_missed};
use crate::groups::publish::page_window::{self, PageWindow};
use crate::host::{BoxThen, Host, Responder};
use crate::local::LocalConnections;
use crate::local::fan_out::is_recipient;
use crate::local::handle::Handle;
use crate::local::rounds::{RoundRequest, SliceVisitor};
use crate::peers::request::BroadcastOutcome;
use crate::tally::Tally;

/// A command other than a publish, while it visits the local members of its topic.
pub(super) struct MemberCommand<H: Host> {
    local: Arc<LocalConnections<H>>,
    commands: Arc<Commands<H>>,
    run: NodeRun,
    /// The number of connections that this node had taken over before it looked at any member.
    takeovers: u64,
    request: AudienceRequest,
    /// For a page of a list that does not look at all members: the last ID that it looks at.
    end: Option<ConnectionId>,
    found: Mutex<MemberFindings<H>>,
    tally: Tally<Reached>,
}

/// The results of looking at the members so far.
struct MemberFindings<H: Host> {
    reached: Reached,
    /// The members to which the command must be applied.
    pending: Vec<Arc<Handle<H>>>,
    /// For a list or a count: the members that have had a standby, which may have taken them over
    /// unnoticed. This node must prove that it still owns them before it reports them.
    unproven: Vec<Arc<Handle<H>>>,
    /// Whether any member is a standby copy.
    has_copies: bool,
}

impl<H: Host> MemberCommand<H> {
    /// Prepares a request for the members of `run`, which is this node's current [`NodeRun`].
    /// `then` gets the total of their outcomes.
    pub(super) fn new(
        local: &Arc<LocalConnections<H>>,
        commands: &Arc<Commands<H>>,
        run: NodeRun,
        takeovers: u64,
        request: AudienceRequest,
        then: BoxThen<BroadcastOutcome>,
    ) -> Box<MemberCommand<H>> {
        let found = Mutex::new(MemberFindings {
            reached: Reached::default(),
            pending: Vec::new(),
            unproven: Vec::new(),
            has_copies: false,
        });
        Box::new(MemberCommand {
            local: local.clone(),
            commands: commands.clone(),
            run,
            takeovers,
            request,
            end: None,
            found,
            tally: Tally::new(Reached::default(), |reached| then(Ok(reached))),
        })
    }

    /// Applies the request to all members.
    pub(super) fn apply(self: Box<Self>) {
        let local = self.local.clone();
        let topic = self.request.topic.clone();
        // A small topic is visited at once. Any other is queued for a *round*, which visits a slice
        // of the members at a time, through the two traits below.
        let Some(members) = local.rounds.members_if_few(&topic) else {
            local.rounds.push(&topic, self);
            return;
        };
        for handle in members.iter() {
            handle.read(|session| self.look_at(handle, session));
        }
        RoundRequest::finish(self, Duration::ZERO);
    }

    /// Lists the members of a page's window.
    pub(super) fn apply_to_window(mut self: Box<Self>, window: PageWindow<H>) {
        self.end = window.end;
        let look_at = |command: &mut Box<Self>, handle: Arc<Handle<H>>| {
            handle.read(|session| command.look_at(&handle, session));
        };
        let finish = |command: Box<Self>| RoundRequest::finish(command, Duration::ZERO);
        let slices = self.local.slices.clone();
        slices.fold(window.members.into_iter(), self, look_at, finish);
    }

    /// Counts or lists one member, or notes that it needs further work.
    fn look_at(&self, handle: &Arc<Handle<H>>, session: &Session<Responder>) {
        let request = &self.request;
        let id = handle.info.connection;
        // A repeated request may be limited to the members that were missed before.
        let is_requested = request.only.as_ref().is_none_or(|only| only.contains(&id.hash64()));
        if !is_requested || session.profile.has_left(&handle.info, &request.topic.audience) {
            return;
        }

        let MemberFindings { reached, pending, unproven, has_copies } = &mut *self.found.lock();
        if session.is_copy() {
            *has_copies = true;
        }
        // A second request skips the members that this node already owned at the first one.
        // But a page with an end needs members, and the sender removes those that it has twice.
        let was_taken_over_after = |takeovers| session.takeover_number() > takeovers;
        let must_report =
            self.end.is_some() || request.taken_over_after.is_none_or(was_taken_over_after);
        // A connection that has moved stays a member here until its old socket is closed. If it has
        // both arrived and left since the first request, the request has missed it.
        if session.has_moved() && request.taken_over_after.is_some_and(was_taken_over_after) {
            count_missed(reached, id);
        }
        let is_elsewhere = session.is_copy() || session.has_moved();
        if is_elsewhere || !must_report || !is_recipient(request, handle, session) {
            return;
        }

        match &request.command {
            Command::Change(_) | Command::Keyed(..) => pending.push(handle.clone()),
            // The standby of an ended session may still take it over. Then the request is repeated.
            _ if session.is_over() => pending.push(handle.clone()),
            // The member belongs to an earlier page of the list.
            Command::List { after, .. } if Some(id) <= *after => (),
            _ if session.had_standby() => unproven.push(handle.clone()),
            Command::List { .. } | Command::Get | Command::Post(_) => {
                census::report(reached, &request.command, handle, session);
            }
        }
    }
}

impl<H: Host> RoundRequest<H> for MemberCommand<H> {
    fn payload_bytes(&self) -> usize {
        0
    }

    fn visitor(&self, _: usize) -> Box<dyn SliceVisitor<H> + '_> {
        Box::new(self)
    }

    /// Adds the findings to the response, checks that this node still owns the `unproven` members,
    /// and applies the command to the `pending` ones.
    fn finish(self: Box<Self>, _: Duration) {
        let MemberCommand { local, commands, run, takeovers, request, end, found, tally } = *self;
        let tally = match end {
            Some(end) => Tally::new(Reached::default(), move |mut reached| {
                page_window::cut_at(&mut reached, end);
                tally.add(|sum| *sum = reached);
            }),
            None => tally,
        };
        let MemberFindings { mut reached, pending, unproven, has_copies } = found.into_inner();
        // Let the sender ask a second time, unless this already is the second request.
        if has_copies && request.taken_over_after.is_none() {
            reached.standbys.push((run, takeovers));
        }
        // Since the first request, this node may have taken a member over and passed it on again.
        // That member is no longer here to be found, so the whole request must be repeated.
        if let Some(after) = request.taken_over_after {
            reached.is_incomplete |= local.last_takeover_passed_on() > after;
        }
        tally.split().add(|sum| *sum = reached);

        census::report_if_owned(&local, &request.command, unproven, tally.split());
        if pending.is_empty() {
            tally.finish();
            return;
        }

        let apply = move |tally: &mut Tally<Reached>, handle: Arc<Handle<H>>| {
            apply_to_member(&commands, &request.command, &handle, tally.split());
        };
        // Even the first slice of the members runs later, because the caller may hold the lock of
        // the request's topic. The scanner visits a few members at a time, at the pace of their
        // standbys and of the commits in the cluster's directory.
        let scanner = local.repairing.clone();
        let apply_all = move |()| scanner.fold(pending.into_iter(), tally, apply, Tally::finish);
        local.slices.schedule_slice(Box::new(apply_all));
    }
}

impl<H: Host> SliceVisitor<H> for &MemberCommand<H> {
    fn visit(
        &mut self,
        member: &Arc<Handle<H>>,
        session: &mut Session<Responder>,
        _: &mut Effects<Responder>,
    ) {
        self.look_at(member, session);
    }
}

/// Applies a command to one member, and adds the outcome to the tally.
fn apply_to_member<H: Host>(
    commands: &Arc<Commands<H>>,
    command: &Command,
    handle: &Arc<Handle<H>>,
    tally: Tally<Reached>,
) {
    let id = handle.info.connection;
    let can_move = handle.read(Session::is_reliable);
    let count = move |outcome: CommandOutcome| {
        tally.add(|sum| match outcome {
            Err(DeliverError::MOVED | DeliverError::FENCED) => count_missed(sum, id),
            outcome => {
                // Another node may reach this member too. Its ID lets the sender count it once.
                if can_move && outcome.is_ok() {
                    sum.movable.on_reached(id);
                }
                sum.count_command(outcome);
            }
        });
    };
    commands.apply(handle, command, Box::new(count));
}
