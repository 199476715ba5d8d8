//! Visitors: clients whose handshakes join several histories, with more earlier messages than their
//! queues can hold. Backends soon close them, often while they are behind.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use posthorn_auth::scope::Scope;
use posthorn_delivery::joining::ConnectGrant;
use posthorn_types::close::CloseFrame;
use posthorn_types::connect_outcome::ConnectOutcome;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::command::{Command, ConnectionChange, ConnectionRequest};
use posthorn_types::message::history::{Position, Replay};

use crate::clients::{ClientKind, has_envelope, user_of};
use crate::coverage::Happened;
use crate::histories::{ROOMS, USERS, topic_of};
use crate::world::World;

const VISITORS_MAX: usize = 2;
/// The last bytes of a visitor's ID.
const MARK: [u8; 8] = *b"visiting";
/// More steps than a handshake may wait for a history.
const HANDSHAKE_STEPS_MAX: usize = 300;

/// The inputs of a handshake: from the credentials, from the client, and from the response to
/// `$connect`.
#[derive(Default)]
pub(crate) struct HandshakeInputs {
    pub(crate) user: Option<Arc<str>>,
    pub(crate) groups: Vec<Arc<str>>,
    pub(crate) replay: Replay,
    /// The user and the groups from `$connect`.
    pub(crate) grant: ConnectGrant,
}

/// What a visitor must get, and what it has got.
#[derive(Default)]
pub(crate) struct Visitor {
    histories: Vec<&'static str>,
    /// The number of the last message whose publish began before the status 101.
    opened_after: Option<u64>,
    /// The numbers of the messages that it must get before a Close frame, unless it gets a reset.
    owed: BTreeMap<Position, u64>,
    /// The messages that it has got, if it sees no positions.
    received: BTreeSet<u64>,
}

impl HandshakeInputs {
    /// Returns the handshake of a client that is not a visitor. A few get their user only from
    /// `$connect`.
    pub(crate) fn for_client(id: ConnectionId) -> HandshakeInputs {
        let grant = ConnectGrant { user: Some(user_of(id).to_string()), ..ConnectGrant::default() };
        let user = if id.hash64().is_multiple_of(5) { None } else { Some(user_of(id)) };
        HandshakeInputs { user, grant, ..HandshakeInputs::default() }
    }
}

pub(crate) fn is_visitor(id: ConnectionId) -> bool {
    id.as_bytes().ends_with(&MARK)
}

/// Whether the client gets nothing but payloads.
pub(crate) fn is_bare(id: ConnectionId) -> bool {
    ClientKind::from_id(id) == ClientKind::Plain && !has_envelope(id)
}

impl World {
    /// At random, lets a visitor connect, or lets a backend close one.
    pub(crate) fn turn_visitors(&mut self) {
        let mut visitors = std::mem::take(&mut self.visitors);
        visitors.retain(|id, _| self.clients.contains_key(id) || self.has_task(*id));
        self.visitors = visitors;
        if self.is_calm {
            return;
        }
        if self.visitors.len() < VISITORS_MAX && self.chance.one_in(30) {
            self.visit();
        }

        let ids: Vec<_> = self.visitors.keys().copied().collect();
        let Some(id) = self.chance.pick(&ids) else { return };
        if !self.chance.one_in(25) {
            return;
        }
        let index = self.chance.below(self.machines.len() as u64) as usize;
        let Some(process) = &self.machines[index].process else { return };
        self.trace(format_args!("machine {index} is asked to close {id}"));
        let command =
            Command::Change(ConnectionChange::Close(CloseFrame { code: 1000, reason: "".into() }));
        let request = ConnectionRequest { connection: id, command };
        let deadline = self.start + self.now + Duration::from_secs(1);
        process.delivery.posts().send(request, Scope::everyone(), deadline, Box::new(drop));
    }

    fn has_task(&self, id: ConnectionId) -> bool {
        let mut processes = self.machines.iter().flat_map(|machine| &machine.process);
        processes.any(|process| process.connections.contains_key(&id))
    }

    /// Begins a handshake at a random machine, if that accepts clients.
    fn visit(&mut self) -> Option<ConnectionId> {
        let index = self.chance.below(self.machines.len() as u64) as usize;
        let process =
            self.machines[index].process.as_ref().filter(|process| !process.is_closing())?;
        let run = process.may_act(self.boot(index))?;
        let mut bits = self.chance.bits();
        bits[8..].copy_from_slice(&MARK);
        let id = ConnectionId::from_random(bits);
        let (handshake, histories) = self.choose_handshake(id);
        self.trace(format_args!("{id} visits machine {index} for {histories:?}"));
        self.visitors.insert(id, Visitor { histories, ..Visitor::default() });
        let effects = self.machines[index].process.as_mut()?.open(id, run, handshake);
        self.perform_effects(index, effects);
        Some(id)
    }

    /// Chooses a visitor's user, groups and positions. Also returns the histories that it ends up
    /// in.
    fn choose_handshake(&mut self, id: ConnectionId) -> (HandshakeInputs, Vec<&'static str>) {
        let [claimed, granted] =
            [(); 2].map(|()| USERS.get(self.chance.below(3) as usize).copied());
        let mut handshake =
            HandshakeInputs { user: claimed.map(Arc::from), ..HandshakeInputs::default() };
        handshake.grant.user = granted.map(str::to_owned);
        let mut histories = Vec::from_iter(granted.or(claimed));
        for room in ROOMS {
            let [is_claimed, is_granted] = [(); 2].map(|()| self.chance.one_in(2));
            if is_claimed {
                handshake.groups.push(room.into());
            }
            if is_granted {
                handshake.grant.groups.push(room.into());
            }
            if is_claimed || is_granted {
                histories.push(room);
            }
        }

        handshake.grant.replay.last = self.chance.one_in(3).then_some(4);
        for name in ROOMS.into_iter().chain(USERS) {
            let topic = topic_of(name).id();
            let back = self.chance.below(10);
            let position = match self.histories.acknowledged(topic) {
                Some(last) if !self.chance.one_in(3) => {
                    Some(last.at(last.offset.saturating_sub(back)))
                }
                _ => None,
            };
            handshake.replay.after.extend(position);
            if histories.contains(&name) && !is_bare(id) {
                self.histories.expect_reader((id, topic), position);
            }
        }
        (handshake, histories)
    }

    pub(crate) fn on_visitor_opened(&mut self, id: ConnectionId) {
        let Some(visitor) = self.visitors.get_mut(&id) else { return };
        visitor.opened_after = Some(self.histories.published);
        if !is_bare(id) {
            for name in &visitor.histories {
                self.histories.on_joined((id, topic_of(name).id()));
            }
        }
        self.coverage.count(Happened::VisitorOpened);
    }

    /// Records that the open visitors of a history must get a message, because all nodes have
    /// responded to its publish.
    pub(crate) fn owe_visitors(&mut self, name: &str, position: Position, message: u64) {
        let living: Vec<_> = self.living().map(|handle| handle.info.connection).collect();
        for (id, visitor) in &mut self.visitors {
            let is_later = visitor.opened_after.is_some_and(|before| before < message);
            if is_later && living.contains(id) && visitor.histories.contains(&name) {
                visitor.owed.insert(position, message);
            }
        }
    }

    pub(crate) fn receive_bare(&mut self, id: ConnectionId, message: u64) {
        let visitor = self.visitors.get_mut(&id).expect("it is a visitor");
        visitor.received.insert(message);
    }

    /// Checks that a client has all its messages, when a process ends its socket with a Close frame
    /// that claims to follow all accepted messages.
    pub(crate) fn assert_all_sent(&mut self, id: ConnectionId, from: (usize, u64), code: u16) {
        if !self.read_to_end(id, from) {
            return;
        }
        if !is_visitor(id) {
            self.assert_orders_sent(id, code);
            return;
        }
        let Visitor { owed, received, .. } = &self.visitors[&id];
        for (position, message) in owed {
            let has_it = if is_bare(id) {
                received.contains(message)
            } else {
                self.histories.has_passed(id, *position)
            };
            assert!(has_it, "{id} was closed before it got message {message} at {position:?}");
        }
    }

    /// Checks that a client that `$connect` accepts gets connected, however many messages wait for
    /// it. Call this once all faults are over.
    pub(crate) fn assert_visitors_connect(&mut self) {
        let mut unopened: Vec<_> = (0..VISITORS_MAX).filter_map(|_| self.visit()).collect();
        for _ in 0..HANDSHAKE_STEPS_MAX {
            if !unopened.iter().any(|id| self.visitors.contains_key(id)) {
                break;
            }
            self.step();
            // Check after each step, because a visitor whose position is lost is closed at once.
            unopened.retain(|id| !self.clients.contains_key(id));
        }
        for id in unopened {
            let is_accepted = self.backend[&id].verdict == Some(ConnectOutcome::Accepted);
            assert!(!is_accepted, "{id} could not connect");
        }
    }
}
