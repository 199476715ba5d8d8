//! Each client with extensions and its backend take turns to change one membership and the login,
//! while the connection moves. A successful change must hold at any owner, the client must learn of
//! each removal, and no late attempt may undo anything.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_auth::scope::Scope;
use posthorn_delivery::client_joins::{self, ClientJoin, Consent};
use posthorn_session::Session;
use posthorn_session::requests::consents::JoinId;
use posthorn_session::requests::login::Login;
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::command::{Command, ConnectionChange, ConnectionRequest};
use posthorn_types::message::history::Replay;
use posthorn_types::message::outcome::CommandOutcome;
use serde_json::{Value, json};

use crate::clients::ClientKind;
use crate::coverage::Happened;
use crate::handshakes::is_visitor;
use crate::host::Handle;
use crate::world::World;

pub(crate) const GROUP: &str = "consented";
const TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) type Memberships = BTreeMap<ConnectionId, ExpectedMembership>;

/// What must be true of one client's membership in `GROUP`, and of its login.
#[derive(Default)]
pub(crate) struct ExpectedMembership {
    /// Whether the client has joined by its own request. `None` after such a request has failed.
    has_joined: Option<bool>,
    /// Whether the backend has added the client to the group.
    is_assigned: bool,
    /// The expiry of the last login that was refreshed with success.
    expires_at_s: u64,
    /// A join that waits for its consent at this handle, and whether a removal has succeeded since.
    asked: Option<(Arc<Handle>, JoinId, bool)>,
    /// The step in flight, whether it has succeeded, and the time at which its caller gives up.
    step: Option<(MembershipStep, Arc<Mutex<Option<bool>>>, Duration)>,
    /// The key of the backend's last successful addition (`true`) and removal (`false`), each with
    /// the runs that were notified of it.
    finished: BTreeMap<bool, (u64, BTreeSet<NodeRun>)>,
    /// The runs that are notified if the change in flight succeeds.
    notified: BTreeSet<NodeRun>,
    /// The number of removals of which the client must get a notice.
    removals: u32,
    /// The number of such notices that it has got.
    notices: u32,
}

/// A request of the client, or with `Change` one of the backend.
#[derive(Debug, Clone, Copy)]
enum MembershipStep {
    Join { is_cancelled: bool },
    Leave,
    Refresh(u64),
    Change { key: u64, adds: bool },
}

/// Whether a client uses the extensions of the protocol.
pub(crate) fn is_extended(id: ConnectionId) -> bool {
    ClientKind::from_id(id) != ClientKind::Plain
        && !is_visitor(id)
        && (id.hash64() / 128).is_multiple_of(2)
}

pub(crate) fn login(expires_at_s: u64) -> Login {
    let login =
        json!({"identity": "user", "expires_at_s": expires_at_s, "ends_at_s": expires_at_s});
    serde_json::from_value(login).expect("a login")
}

impl ExpectedMembership {
    pub(crate) fn on_notice(&mut self, notice: &Value) {
        self.notices += u32::from(notice["notice"] == "left" && notice["group"] == GROUP);
    }

    /// Whether the client must be a member. `None` if that is uncertain.
    fn is_member(&self) -> Option<bool> {
        if self.is_assigned { Some(true) } else { self.has_joined }
    }

    fn on_success(&mut self, step: MembershipStep) {
        match step {
            MembershipStep::Join { is_cancelled } => {
                assert!(!is_cancelled, "a consent has undone a removal");
                self.has_joined = Some(true);
            }
            MembershipStep::Leave => self.has_joined = Some(false),
            MembershipStep::Refresh(expires_at_s) => self.expires_at_s = expires_at_s,
            MembershipStep::Change { key, adds } => {
                if !adds {
                    self.removals += u32::from(self.is_member() == Some(true));
                    self.has_joined = Some(false);
                    if let Some((.., is_cancelled)) = &mut self.asked {
                        *is_cancelled = true;
                    }
                }
                self.is_assigned = adds;
                self.finished.insert(adds, (key, mem::take(&mut self.notified)));
            }
        }
    }

    /// Records a step as in flight, and returns the function that reports whether it has succeeded.
    fn begin(&mut self, step: MembershipStep, until: Duration) -> impl FnOnce(bool) + use<> {
        let result = Arc::<Mutex<_>>::default();
        self.step = Some((step, result.clone(), until));
        move |has_succeeded| *result.lock() = Some(has_succeeded)
    }
}

impl World {
    /// Checks each client without a step in flight, and begins a step at random.
    pub(crate) fn turn_memberships(&mut self) {
        let mut memberships = mem::take(&mut self.memberships);
        memberships.retain(|id, _| self.clients.contains_key(id));
        let living: Vec<_> =
            self.living().filter(|handle| is_extended(handle.info.connection)).cloned().collect();
        for owner in living {
            let membership = memberships.entry(owner.info.connection).or_default();
            self.end_step(owner.info.connection, membership);
            if membership.step.is_some() {
                continue;
            }
            owner.read(|Session { profile, .. }| {
                let id = owner.info.connection;
                let is_member = profile.groups().contains(GROUP);
                assert_ne!(
                    membership.is_member(),
                    Some(!is_member),
                    "{id} has the wrong membership"
                );
                assert!(
                    profile.login().expect("it has one").ends_at_s >= membership.expires_at_s,
                    "{id} has lost a refresh"
                );
            });
            if !self.is_calm && self.chance.one_in(12) {
                self.begin_step(&owner, membership);
            }
        }
        self.memberships = memberships;
    }

    /// Checks that each client with a socket has got a notice for each removal.
    pub(crate) fn assert_removals_notified(&self) {
        for id in self.living().map(|handle| handle.info.connection) {
            let Some(membership) = self.memberships.get(&id) else { continue };
            assert!(
                membership.notices >= membership.removals || self.clients[&id].at.is_none(),
                "{id} has missed a removal"
            );
        }
    }

    /// Ends the step in flight, if it has an outcome or is overdue. A failed change of the backend
    /// is repeated.
    fn end_step(&mut self, id: ConnectionId, membership: &mut ExpectedMembership) {
        let Some((step, result, _)) = membership
            .step
            .take_if(|(_, result, until)| result.lock().is_some() || self.now > *until)
        else {
            return;
        };
        let result = *result.lock();
        self.trace(format_args!("{result:?} for {step:?} of {id}"));
        match (step, result) {
            (_, Some(true)) => {
                self.coverage.count(Happened::MembershipChanged);
                membership.on_success(step);
            }
            (MembershipStep::Change { key, adds }, _) => {
                self.attempt_change(id, membership, key, adds);
            }
            (MembershipStep::Join { is_cancelled: true }, _) => {
                self.coverage.count(Happened::ConsentCancelled);
            }
            (MembershipStep::Join { .. } | MembershipStep::Leave, _) => {
                membership.has_joined = None;
            }
            (MembershipStep::Refresh(_), _) => (),
        }
    }

    /// Begins a random request of the client or its backend, or sends a late attempt of a finished
    /// change.
    fn begin_step(&mut self, owner: &Arc<Handle>, membership: &mut ExpectedMembership) {
        let id = owner.info.connection;
        let adds = self.chance.one_in(3);
        let until = self.now + 4 * TIMEOUT;
        let choice = self.chance.below(10);
        // The consent arrives where it was asked for, even if the connection has moved.
        let asked = membership.asked.take_if(|_| choice < 4);
        let handle = asked.as_ref().map_or(owner, |(handle, ..)| handle).clone();
        let process = self.machines[handle.owner.node.0 as usize].process.as_ref();
        let Some(delivery) = process
            .filter(|process| process.run() == Some(handle.owner))
            .map(|process| process.delivery.clone())
        else {
            return;
        };

        match (choice, asked) {
            (_, Some((_, join, is_cancelled))) => {
                let report = membership.begin(MembershipStep::Join { is_cancelled }, until);
                let request = ClientJoin { group: GROUP.into(), replay: Replay::default() };
                request.perform(
                    delivery.commands(),
                    &handle,
                    Some(Consent { join, role: None, may_send: false }),
                    |joined| report(joined.is_ok()),
                );
            }
            (0..4, _) => {
                let join = handle.with(|session, _| {
                    session.profile.consents_mut().map(|consents| consents.ask(&GROUP.into()))
                });
                membership.asked = join.map(|join| (handle, join, false));
            }
            (4, _) => {
                let report = membership.begin(MembershipStep::Leave, until);
                client_joins::leave(delivery.commands(), &handle, &GROUP.into(), |left| {
                    report(left.is_ok());
                });
            }
            (5, _) => handle.with(|session, out| {
                let later = membership.expires_at_s + 1;
                let report = membership.begin(MembershipStep::Refresh(later), until);
                session
                    .profile
                    .client_mut()
                    .and_then(|client| client.login.as_mut())
                    .expect("it has one")
                    .refresh(&login(later))
                    .expect("the same user");
                session.confirm(Box::new(|confirmed| report(confirmed.is_ok())), out);
            }),
            (6, _) => {
                // A run that began after the call does not have its key.
                if let Some((key, _)) = membership
                    .finished
                    .get(&adds)
                    .filter(|(_, notified)| notified.contains(&owner.owner))
                {
                    self.coverage.count(Happened::LateAttempt);
                    delivery.posts().send(
                        change(id, *key, adds),
                        Scope::everyone(),
                        self.start + until,
                        Box::new(drop),
                    );
                }
            }
            _ => {
                let key = self.chance.below(u64::MAX);
                self.attempt_change(id, membership, key, adds);
            }
        }
    }

    /// Makes the backend's call at a random node. The backend repeats this until it succeeds.
    fn attempt_change(
        &mut self,
        id: ConnectionId,
        membership: &mut ExpectedMembership,
        key: u64,
        adds: bool,
    ) {
        let report = membership.begin(MembershipStep::Change { key, adds }, self.now + TIMEOUT);
        let deadline = self.start + self.now + TIMEOUT;
        let index = self.chance.below(self.machines.len() as u64) as usize;
        let Some(process) = &self.machines[index].process else {
            report(false);
            return;
        };
        membership.notified =
            process.state.lock().replica.current_runs().map(|(run, _)| run).collect();
        let finished = process.delivery.finished().clone();
        let finish = move |changed: CommandOutcome| match changed {
            Ok(_) => {
                finished.finish_change("api", key, deadline, |outcome| report(outcome.is_ok()));
            }
            Err(_) => report(false),
        };
        process.delivery.posts().send(
            change(id, key, adds),
            Scope::everyone(),
            deadline,
            Box::new(finish),
        );
    }
}

fn change(connection: ConnectionId, key: u64, adds: bool) -> ConnectionRequest {
    let change = if adds { ConnectionChange::join } else { ConnectionChange::RemoveFromGroups };
    ConnectionRequest { connection, command: Command::Keyed(key, change(vec![GROUP.into()])) }
}
