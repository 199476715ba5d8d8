//! The clients. They connect, read, acknowledge, stall, lose their sockets and resume, and check
//! what they receive.
//!
//! A client's kind and user follow from its connection ID.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use posthorn_auth::scope::Scope;
use posthorn_delivery::Location;
use posthorn_delivery::host::Host as _;
use posthorn_types::close::{CloseCause, CloseFrame};
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::topic::Audience;
use posthorn_types::message::websocket::Message;
use posthorn_types::queues::outbox::OutboxPosition;

use crate::backends::CallId;
use crate::coverage::Happened;
use crate::handshakes::{HandshakeInputs, is_bare, is_visitor};
use crate::relays::RelayedClient;
use crate::values;
use crate::world::World;

/// The most clients at a time, apart from visitors. More would only make a scenario slower.
const CLIENTS_MAX: usize = 10;

/// Whether a client can resume, and whether its connection has a standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientKind {
    /// The connection ends with its socket.
    Plain,
    /// The client can resume. Its connection gets a standby only in a drain.
    Reliable,
    /// The client can resume, and its connection always wants a standby.
    TwoCopies,
}

/// A client, and what the backends have been promised about it.
#[derive(Default)]
pub(crate) struct Client {
    /// The machine, and the life of the process, at which the client has a socket.
    pub(crate) at: Option<(usize, u64)>,
    /// The frames that are in flight in the socket, each with the time at which it was written.
    arriving: VecDeque<(Duration, ArrivingFrame)>,
    /// The highest sequence number that the client has got. It drops messages whose numbers are not
    /// larger.
    pub(crate) last: u64,
    /// Whether the client currently sends no acknowledgements.
    is_forgetful: bool,
    /// The messages that it has got, each with the time at which it was written.
    pub(crate) received: BTreeMap<CallId, Duration>,
    /// The messages that it has yet to get although their calls have succeeded, each with the first
    /// call that began after that.
    pub(crate) owed: BTreeMap<CallId, CallId>,
    /// Messages that it must never get.
    pub(crate) forbidden: BTreeSet<CallId>,
    /// The last message of each publishing run for each topic.
    latest: BTreeMap<(u64, Option<NodeRun>, Audience), CallId>,
    /// The last post through each process.
    latest_post: BTreeMap<u64, CallId>,
    /// For each topic, the received message whose call began last, at any node.
    newest: BTreeMap<Audience, CallId>,
    /// For each group: true if the client is certainly a member, and false if it certainly is not.
    /// A group that is missing here may be either.
    pub(crate) groups: BTreeMap<Arc<str>, bool>,
    /// The groups to which it must no longer be permitted to send.
    pub(crate) revoked: Vec<Arc<str>>,
    /// If the connection must not be open any more: the reason.
    pub(crate) death_cause: Option<String>,
    /// Whether the connection has ended at a node for another reason than that node's failure.
    pub(crate) has_ended: bool,
}

/// A frame for a client.
enum ArrivingFrame {
    Message(Message),
    Ping(OutboxPosition),
}

impl ClientKind {
    pub(crate) fn from_id(id: ConnectionId) -> ClientKind {
        [ClientKind::Plain, ClientKind::Reliable, ClientKind::TwoCopies, ClientKind::TwoCopies]
            [id.hash64() as usize / 7 % 4]
    }
}

/// Whether a client gets its messages in envelopes, and so sees positions and notices. Half of the
/// plain clients do.
pub(crate) fn has_envelope(id: ConnectionId) -> bool {
    ClientKind::from_id(id) == ClientKind::Plain && (id.hash64() / 64).is_multiple_of(2)
}

/// Returns the user of a connection, which several share. All visitors get one name, to which
/// backends send nothing.
pub(crate) fn user_of(id: ConnectionId) -> Arc<str> {
    if is_visitor(id) { "visitor".into() } else { format!("user-{}", id.hash64() % 3).into() }
}

impl World {
    /// Returns a cluster without faults, and its only client, which is at machine 0.
    pub(crate) fn calm_with_client(kind: ClientKind) -> (World, ConnectionId) {
        let world = (0..).map(|seed| World::new(seed, false)).find(|world| world.is_gentle);
        World::with_client(world.expect("a seed"), kind)
    }

    /// Starts a cluster without faults, and connects one client of this kind to machine 0.
    pub(crate) fn with_client(mut world: World, kind: ClientKind) -> (World, ConnectionId) {
        world.is_calm = true;
        for _ in 0..600 {
            world.step_nodes();
        }

        let connect = |_| {
            let id = ConnectionId::from_random(world.chance.bits());
            if ClientKind::from_id(id) != kind {
                return None;
            }
            let process = world.machines[0].process.as_mut()?;
            let effects = process.open(id, process.run()?, HandshakeInputs::for_client(id));
            world.perform_effects(0, effects);
            for _ in 0..100 {
                world.step();
            }
            if world.clients.contains_key(&id) { Some(id) } else { None }
        };
        // The backend rejects some clients.
        let id = (0..40).find_map(connect).expect("a client connects");
        (world, id)
    }

    /// At random, lets a client connect to a machine, or lets one that has a socket there stall or
    /// leave.
    pub(crate) fn move_clients(&mut self, index: usize) {
        let count = self.clients.keys().filter(|id| !is_visitor(**id)).count();
        let boot = self.boot(index);
        let Some(process) = &mut self.machines[index].process else { return };
        let ids: Vec<_> = process.connections.keys().copied().collect();

        let effects = if let Some(run) = process.may_act(boot)
            && !process.is_closing()
            && count < CLIENTS_MAX
            && self.chance.one_in(10)
        {
            // Publishes do not wait for a silent node if all its connections have standbys.
            let is_wanted = |id: &_| {
                !self.is_gentle
                    || self.fault_divisor > 2
                    || ClientKind::from_id(*id) == ClientKind::TwoCopies
            };
            let mut ids = std::iter::repeat_with(|| ConnectionId::from_random(self.chance.bits()));
            let mut id = ids.find(is_wanted).expect("they never end");
            // The plain clients of a hub are not pinned.
            if ClientKind::from_id(id) == ClientKind::Plain && id.as_bytes()[3] >= 64 {
                id = id.with_pin(true);
            }
            process.open(id, run, HandshakeInputs::for_client(id))
        } else if let Some(id) = self.chance.pick(&ids)
            && self.chance.one_in(20)
        {
            let goodbye = CloseFrame { code: 1000, reason: "".into() };
            match (self.chance.below(8), process.connections.get_mut(&id)) {
                (_, Some(task)) if task.is_swapping => return,
                (0, _) => process.on_left(id, CloseCause::ByClient(Some(goodbye.into()))),
                (1..4, Some(task)) => {
                    task.is_stalled = !task.is_stalled;
                    return;
                }
                _ => process.on_left(id, CloseCause::Lost),
            }
        } else {
            return;
        };
        self.perform_effects(index, effects);
    }

    /// Lets each client read from its socket. A reliable client without one may try to resume.
    pub(crate) fn turn_clients(&mut self) {
        self.clients.retain(|id, _| self.truth.entry(*id).is_some());
        for id in self.clients.keys().copied().collect::<Vec<_>>() {
            match self.clients[&id].at {
                Some(_) if self.relays.get(&id).is_some_and(RelayedClient::is_swapping) => (),
                Some(at) => self.read(id, at),
                None if ClientKind::from_id(id) != ClientKind::Plain && self.chance.one_in(8) => {
                    self.reconnect(id);
                }
                None => (),
            }
        }
    }

    /// Lets a process write to its socket of a client. The frames are lost if the client has
    /// another socket by now.
    pub(crate) fn write(
        &mut self,
        id: ConnectionId,
        from: (usize, u64),
        messages: Vec<Message>,
        ping: Option<OutboxPosition>,
    ) {
        let Some(client) = self.clients.get_mut(&id).filter(|client| client.at == Some(from))
        else {
            return;
        };
        let frames =
            messages.into_iter().map(ArrivingFrame::Message).chain(ping.map(ArrivingFrame::Ping));
        client.arriving.extend(frames.map(|frame| (self.now, frame)));
    }

    /// Lets a client acknowledge, and read some frames. A reliable client may give its socket up
    /// instead.
    fn read(&mut self, id: ConnectionId, (index, life): (usize, u64)) {
        let now = self.process(index, life).map(|process| process.host.now());
        let is_impatient =
            self.chance.one_in(if self.machines[index].cut_at.is_some() { 40 } else { 400 });
        // The node does not notice if the client gives its socket up.
        let gives_up =
            !self.is_calm && is_impatient && ClientKind::from_id(id) != ClientKind::Plain;
        let task = self.process(index, life).and_then(|process| process.connections.get(&id));
        let handle = match task {
            Some(task) if !task.is_suspended && !gives_up => Some(task.handle.clone()),
            _ => None,
        };
        let client = self.clients.get_mut(&id).expect("it is known");
        let (Some(handle), Some(now)) = (handle, now) else {
            client.arriving.clear();
            client.at = None;
            return;
        };

        if self.is_calm {
            client.is_forgetful = false;
        } else if self.chance.one_in(if client.is_forgetful { 30 } else { 200 }) {
            client.is_forgetful = !client.is_forgetful;
        }
        if !client.is_forgetful && client.last > 0 && self.chance.one_in(8) {
            self.arrivals.on_acknowledged(id);
            handle.on_acknowledged(now, client.last);
        }

        while let Some(client) = self.clients.get_mut(&id)
            && let Some((written, frame)) = client.arriving.pop_front_if(|_| !self.chance.one_in(3))
        {
            match frame {
                ArrivingFrame::Message(message) => self.receive(id, written, &message),
                ArrivingFrame::Ping(position) => {
                    _ = handle.with(|session, out| session.on_pong(now, position, out));
                }
            }
        }
    }

    /// Lets a client read all messages in its socket. Returns false if it has given that socket up.
    pub(crate) fn read_to_end(&mut self, id: ConnectionId, from: (usize, u64)) -> bool {
        let Some(client) = self.clients.get_mut(&id).filter(|client| client.at == Some(from))
        else {
            return false;
        };
        for (written, frame) in std::mem::take(&mut client.arriving) {
            if let ArrivingFrame::Message(message) = frame {
                self.receive(id, written, &message);
            }
        }
        true
    }

    /// Lets a client receive a message, and passes it to the check for its kind.
    fn receive(&mut self, id: ConnectionId, written: Duration, message: &Message) {
        let client = self.clients.get_mut(&id).expect("it is known");
        let json: serde_json::Value = serde_json::from_slice(&message.payload).expect("JSON");
        let data = match json["sequenceId"].as_u64() {
            Some(number) if number <= client.last => return,
            Some(number) => {
                client.last = number;
                &json["data"]
            }
            None if json["type"] == "message" => &json["data"],
            None => &json,
        };

        if json["key"].is_string() || data["group"] == values::GROUP {
            self.receive_value_message(id, &json, data);
            return;
        }
        if self.receive_order_message(id, data) {
            return;
        }
        self.late_publishes.on_received(id, data);
        self.memberships.entry(id).and_modify(|membership| membership.on_notice(data));
        if json["position"].is_string() {
            self.receive_history_message(id, &json, data);
            return;
        }
        if is_visitor(id) && is_bare(id) {
            self.receive_bare(id, data.as_u64().expect("a number"));
            return;
        }
        // Messages without a number are about the connection.
        if let Some(number) = data.as_u64() {
            self.receive_call_message(id, written, &json, number as CallId);
        }
    }

    /// Checks the message of a backend's call: that the client may get it, gets it only once, and
    /// in the right order.
    fn receive_call_message(
        &mut self,
        id: ConnectionId,
        written: Duration,
        json: &serde_json::Value,
        number: CallId,
    ) {
        let call = &self.calls[number];
        let client = self.clients.get_mut(&id).expect("it is known");
        assert!(client.received.insert(number, written).is_none(), "{id} got twice: {call:?}");
        assert!(!client.forbidden.contains(&number), "{id} must not get {call:?}");
        client.owed.remove(&number);

        // A node that does not know of its eviction yet may leave a gap. It will close the
        // connection, which shows the client that.
        let holder = self.truth.entry(id).and_then(|entry| self.truth.holder(entry));
        let lives = holder.is_some();
        if lives && let Some((missing, _)) = client.owed.iter().find(|(_, next)| **next <= number) {
            panic!("{id} has a gap: it got {call:?} before {:?}", self.calls[*missing]);
        }

        if let Some(audience) = call.audience() {
            let newest = client.newest.entry(audience.clone()).or_default();
            // Only the publishing run knows which nodes a publish has succeeded without. That
            // matters only to a member that has joined since. Its node asks the publisher only once
            // it has used copies.
            let holder_process =
                holder.and_then(|run| self.machines[run.node.0 as usize].process.as_ref());
            let asks_publisher =
                holder_process.zip(call.succeeded_at).is_none_or(|(process, succeeded_at)| {
                    process
                        .state
                        .lock()
                        .first_copy_at
                        .is_some_and(|at| at <= self.start + succeeded_at)
                });
            let is_publisher_alive = call.run.is_some_and(|run| {
                let process = self.machines[run.node.0 as usize].process.as_ref();
                self.truth.is_current(run)
                    && process.is_some_and(|process| process.life == call.life)
            });
            let is_order_known = call.clients.contains(&id) || asks_publisher && is_publisher_alive;
            assert!(
                !(lives && is_order_known && call.precedes(*newest)),
                "{id} has the wrong order: it got {call:?} after {:?}",
                self.calls[*newest]
            );
            *newest = number.max(*newest);

            // A repetition has no place in the order.
            if call.attempts == 1 {
                let before = client.latest.insert((call.life, call.run, audience.clone()), number);
                assert!(before < Some(number), "{id} got {call:?} after {before:?}");
            }
            if let Audience::Group(group) = audience
                && json.is_object()
            {
                assert_eq!(json["group"], **group, "{id} is not told the group of {call:?}");
            }
        } else if call.attempts == 1 {
            let before = client.latest_post.insert(call.life, number);
            assert!(before < Some(number), "{id} got {call:?} after {before:?}");
        }

        call.assert_in_time(id, written);
        self.coverage.count(Happened::Received);
    }

    /// Lets a client reconnect at a random node. That node asks the owner, and the standby if the
    /// owner does not respond in time.
    fn reconnect(&mut self, id: ConnectionId) {
        let index = self.chance.below(self.machines.len() as u64) as usize;
        let Some(process) = &self.machines[index].process else { return };
        let (owner, standby) = match process.delivery.posts().find(id, &Scope::everyone()) {
            Location::Here(_) => (index, None),
            Location::At { owner, standby } | Location::Moving { owner, standby } => {
                (owner.node.0 as usize, standby.map(|standby| standby.node.0 as usize))
            }
            Location::Foreign | Location::Nowhere => return,
        };

        let reaches = |world: &World, other| index == other || world.is_linked(index, other);
        let is_in_time = reaches(self, owner) && (self.is_calm || !self.chance.one_in(4));
        let mut effects = Vec::new();
        if is_in_time
            && let Some(process) = &mut self.machines[owner].process
            && process.on_reconnected(id, &mut effects)
        {
            self.clients.entry(id).or_default().at = Some((owner, process.life));
            self.coverage.count(Happened::Returned);
            self.relay_through(id, index);
        } else if let Some(standby) = standby.filter(|standby| reaches(self, *standby))
            && let Some(process) = &self.machines[standby].process
        {
            process.delivery.copies().take_over(id, Box::new(|_| ()));
        }
        self.perform_effects(owner, effects);
    }
}
