//! Lets a connection move twice while the members of its group are counted. By chance, this would
//! almost never happen.
//!
//! The request for the owner is delayed until the connection has passed through the standby to a
//! third node. Then no node that was asked has it, and the count is right only if the standby
//! reports that.

use std::sync::Arc;
use std::time::Duration;

use posthorn_delivery::request::PeerRequest;
use posthorn_session::Session;
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::command::Command;
use posthorn_types::message::topic::Audience;

use crate::backends::{CallAction, CallTarget};
use crate::coverage::Happened;
use crate::handshakes::is_visitor;
use crate::host::{Handle, QueuedRequest};
use crate::world::World;

/// How long the request is delayed at most. This leaves the call some of its time.
const DELAY_MAX: Duration = Duration::from_millis(3300);
/// How often a scenario tries to begin its last chase. That fails if the owner gets the call.
const ATTEMPTS_MAX: u32 = 4;

/// A count whose request for the owner is held back, while the connection is made to move.
pub(crate) struct Chase {
    id: ConnectionId,
    /// The owner and the standby when the call began.
    asked: [NodeRun; 2],
    /// The machine and the life of the process that makes the call.
    caller: (usize, u64),
    /// Its request for the owner.
    delayed: QueuedRequest,
    until: Duration,
}

impl World {
    /// Begins a chase at random, or moves its connection on. When the chase ends, the delayed
    /// request is sent.
    pub(crate) fn turn_chase(&mut self) {
        let Some(chase) = self.chase.take() else {
            if self.is_gentle && !self.is_calm && self.chance.one_in(3) {
                self.chase = self.begin_chase();
            }
            return;
        };

        let handle = self.living().find(|handle| handle.info.connection == chase.id).cloned();
        let is_away = handle.as_ref().is_some_and(|handle| !chase.asked.contains(&handle.owner));
        let mut asked =
            chase.asked.iter().flat_map(|run| &self.machines[run.node.0 as usize].process);
        let has_passed =
            is_away && asked.all(|process| process.delivery.registry().get(chase.id).is_none());
        // Before the owner names another standby, it waits for all requests that are on their way
        // to it.
        let is_awaited = handle.as_ref().is_some_and(|handle| {
            handle.owner == chase.asked[0] && handle.read(Session::standby) != Some(chase.asked[1])
        });

        if has_passed {
            self.coverage.count(Happened::MovedTwice);
        } else if !is_awaited && self.now < chase.until && self.clients.contains_key(&chase.id) {
            if let Some(handle) = handle
                && !is_away
                && handle.read(Session::is_protected)
            {
                self.let_standby_take_over(&handle);
            }
            self.wake_former_owners(&chase);
            self.chase = Some(chase);
            return;
        }

        if let Some(process) = self.process(chase.caller.0, chase.caller.1) {
            process.state.lock().requests.push(chase.delayed);
        }
    }

    /// Runs one chase after the faults have ended, because they spoil most of the others. Only
    /// gentle scenarios do this.
    pub(crate) fn chase_without_faults(&mut self) {
        if !self.is_gentle {
            return;
        }
        let protected = self.living().filter(|handle| handle.read(Session::is_protected));
        let ids: Vec<_> = protected.map(|handle| handle.info.connection).collect();
        for id in ids.into_iter().filter(|id| !is_visitor(*id)) {
            let own_group = Arc::from(self.calls.len().to_string());
            self.begin(CallTarget::One(id), CallAction::Join(own_group));
        }
        self.finish_calls();

        for _ in 0..ATTEMPTS_MAX {
            if self.chase.is_none() {
                self.chase = self.begin_chase();
            }
        }
        self.finish_calls();
    }

    /// Advances the world until no call is open, or for as long as a chase and its call can take.
    fn finish_calls(&mut self) {
        let until = self.now + 2 * DELAY_MAX;
        while self.now < until && self.calls.iter().any(|call| call.is_open) {
            self.step();
        }
    }

    /// Counts a group whose only member has a standby, and holds back the request for its owner.
    fn begin_chase(&mut self) -> Option<Chase> {
        let protected = self.living().filter(|handle| handle.read(Session::is_protected));
        let protected: Vec<_> = protected.cloned().collect();
        let handle = self.chance.pick(&protected)?;
        let id = handle.info.connection;
        let asked = [handle.owner, handle.read(Session::standby)?];
        // With other members, the third node would be asked anyway.
        let is_alone = |group| {
            self.clients.values().filter(|client| client.groups.contains_key(group)).count() == 1
        };
        let mut groups = self.clients.get(&id)?.groups.iter();
        let (group, _) = groups.find(|(group, is_in)| **is_in && is_alone(*group))?;
        let audience = Audience::Group(group.clone());
        self.count_members(audience.clone());

        let is_for_owner = |request: &QueuedRequest| match &request.body {
            PeerRequest::Broadcast(broadcast) => {
                (request.to, &broadcast.request.topic.audience) == (asked[0], &audience)
                    && matches!(broadcast.request.command, Command::Get)
            }
            _ => false,
        };
        self.machines.iter().enumerate().find_map(|(index, machine)| {
            let process = machine.process.as_ref()?;
            let requests = &mut process.state.lock().requests;
            let delayed = requests.remove(requests.iter().position(is_for_owner)?);
            Some(Chase {
                id,
                asked,
                caller: (index, process.life),
                delayed,
                until: self.now + DELAY_MAX,
            })
        })
    }

    /// Lets the former owners notice that they have lost the connection. An owner that noticed the
    /// takeover before its commit would usually prevent it, by giving its standby up.
    fn wake_former_owners(&self, chase: &Chase) {
        let owner = self.truth.entry(chase.id).map(|entry| entry.owner);
        let former = chase.asked.iter().filter(|run| Some(**run) != owner);
        let processes = former.flat_map(|run| &self.machines[run.node.0 as usize].process);
        for handle in processes.filter_map(|process| process.delivery.registry().get(chase.id)) {
            send_record(&handle);
        }
    }

    /// Moves a connection: its standby takes over, as for a client that resumes there. The owner
    /// notices that at its next record.
    pub(crate) fn move_on(&self, handle: &Arc<Handle>) {
        self.let_standby_take_over(handle);
        send_record(handle);
    }

    fn let_standby_take_over(&self, handle: &Handle) {
        let id = handle.info.connection;
        let standby = handle.read(Session::standby);
        let process = standby.and_then(|run| self.machines[run.node.0 as usize].process.as_ref());
        if let Some(process) = process {
            process.delivery.copies().take_over(id, Box::new(|_| ()));
        }
    }
}

/// Makes a session send a record to its standby.
fn send_record(handle: &Arc<Handle>) {
    handle.with(|session, out| session.on_succeeded(0, out));
}
