//! Clients that have their socket at another node than their connection, which is called *relayed*.
//!
//! Like the edge, this performs the steps of their *swaps*, which move the connection to the node
//! with the socket.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_delivery::PreparedSwap;
use posthorn_session::Session;
use posthorn_types::close::CloseCause;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::topic::Audience;
use posthorn_types::queues::outbox::Progress;

use crate::backends::{CallAction, CallTarget};
use crate::chance::Chance;
use crate::clients::{ClientKind, user_of};
use crate::coverage::Happened;
use crate::host::{Handle, SimulatedHost};
use crate::tasks::SimulatedTask;
use crate::world::World;

/// How long a process stalls at most: long enough to count as silent, and too short for an
/// eviction.
pub(crate) const STALL_MAX: Duration = Duration::from_millis(1400);

/// The index of a machine, and the life of its process.
type ProcessPlace = (usize, u64);

/// A relayed client, and the progress of its swap.
pub(crate) struct RelayedClient {
    handle: Arc<Handle>,
    owner: ProcessPlace,
    socket: ProcessPlace,
    step: SwapStep,
}

enum SwapStep {
    /// The next attempt begins at this time.
    Pausing(Duration),
    /// The owner prepares the swap.
    Preparing(Arc<Mutex<Option<PreparedSwap<SimulatedHost>>>>),
    /// The swap has begun. It ends with whether the connection has moved.
    Swapping(Arc<Mutex<Option<bool>>>),
}

impl RelayedClient {
    pub(crate) fn is_swapping(&self) -> bool {
        matches!(self.step, SwapStep::Swapping(_))
    }
}

#[test]
fn a_swap_waits_while_the_disks_make_no_commit() {
    let (mut world, id, _) = before_swap();
    for _ in 0..100 {
        for process in world.machines.iter_mut().flat_map(|machine| &mut machine.process) {
            process.proposes = false;
        }
        world.step_with_messages(id);
        assert!(!world.relays[&id].is_swapping());
    }
}

#[test]
fn a_swap_fails_no_post_and_survives_a_crash_of_either_node_at_each_step() {
    let (mut world, id, nodes) = before_swap();
    let steps = (1..500).find(|_| !world.step_with_messages(id)).expect("the swap ends");
    (0..20).for_each(|_| _ = world.step_with_messages(id));
    (0..100).for_each(|_| world.step());
    assert_eq!(world.nodes_of(id), Some([nodes[1], nodes[0]]));
    assert!(world.calls.iter().all(|call| call.succeeded_at.is_some()), "{:#?}", world.calls);
    assert_eq!(world.clients[&id].received.len(), world.calls.len());

    for (step, victim) in (0..steps + 2).flat_map(|step| nodes.map(|victim| (step, victim))) {
        let (mut world, ..) = before_swap();
        (0..step).for_each(|_| _ = world.step_with_messages(id));
        world.crash(victim);
        let has_all = (0..1000).any(|_| {
            world.step();
            let client = world.clients.get(&id).unwrap_or_else(|| panic!("{victim} at {step}"));
            let have_calls_ended = world.calls.iter().all(|call| !call.is_open);
            have_calls_ended && client.owed.is_empty() && world.nodes_of(id).is_some()
        });
        assert!(has_all, "machine {victim} has crashed at step {step}");
    }
}

/// In the random scenarios, a node hardly ever has two posts in flight for a connection that moves.
/// The client checks the order.
#[test]
fn bursts_of_posts_keep_their_order_in_a_swap() {
    let send = CallAction::Send { progress: Progress::Accepted, expires: false, has_key: false };
    // A client may have 16 unacknowledged messages.
    let posts = 15;
    for seed in 0..10 {
        let (mut world, id, nodes) = before_swap();
        world.chance = Chance::new(seed);
        let has_begun = (0..500).any(|_| {
            world.step();
            world.relays[&id].is_swapping()
        });
        assert!(has_begun, "seed {seed}");
        for _ in 0..posts {
            world.begin(CallTarget::One(id), send.clone());
            world.step();
        }
        (0..300).for_each(|_| world.step());
        assert_eq!(world.nodes_of(id), Some([nodes[1], nodes[0]]), "seed {seed}");
        assert!(world.calls.iter().all(|call| call.succeeded_at.is_some()), "seed {seed}");
        assert_eq!(world.clients[&id].received.len(), posts, "seed {seed}");
    }
}

/// Returns a cluster without faults, its one client, and the machines of owner and standby. The
/// client's socket is at the standby.
fn before_swap() -> (World, ConnectionId, [usize; 2]) {
    let (mut world, id) = World::calm_with_client(ClientKind::TwoCopies);
    let nodes = world.nodes_of(id).expect("the client has two copies");
    world.relay_through(id, nodes[1]);
    (world, id, nodes)
}

impl World {
    /// Makes a client relayed, because it has just resumed at its owner through this machine.
    pub(crate) fn relay_through(&mut self, id: ConnectionId, index: usize) {
        let Some(owner) = self.clients[&id].at.filter(|(owner, _)| *owner != index) else { return };
        let Some(process) = &self.machines[index].process else { return };
        let socket = (index, process.life);
        let node = process.node;
        let Some(handle) = self.task(owner, id).map(|task| task.handle.clone()) else { return };
        handle.with(|session, _| session.set_relay(Some(node)));
        self.relays
            .insert(id, RelayedClient { handle, owner, socket, step: SwapStep::Pausing(self.now) });
    }

    /// Advances each swap, and suspends the connections whose socket does not follow them.
    pub(crate) fn turn_relays(&mut self) {
        for (id, mut relay) in std::mem::take(&mut self.relays) {
            if self.turn_relay(id, &mut relay).is_some() {
                self.relays.insert(id, relay);
            }
        }

        let now = self.start + self.now;
        let processes = self.machines.iter().flat_map(|machine| &machine.process);
        for task in processes.flat_map(|process| process.connections.values()) {
            // The socket takes too long to follow.
            if task.handle.read(Session::awaits_socket)
                && (!self.relays.contains_key(&task.handle.info.connection)
                    || !self.is_calm && self.chance.one_in(50))
            {
                task.handle.with(|session, out| session.suspend(now, out));
            }
        }
    }

    /// Advances one swap, and may stall one of its two processes. Returns `None` once the relay has
    /// ended.
    fn turn_relay(&mut self, id: ConnectionId, relay: &mut RelayedClient) -> Option<()> {
        let swaps = self.process(relay.owner.0, relay.owner.1)?.delivery.swaps().clone();
        if !relay.is_swapping() {
            relay.handle.read(Session::relay)?;
            self.clients.get(&id).filter(|client| client.at == Some(relay.owner))?;
        }

        if !self.is_calm
            && self.stall.is_none_or(|(_, until)| until < self.now)
            && self.chance.one_in(300)
        {
            let (index, _) = if self.chance.one_in(2) { relay.owner } else { relay.socket };
            self.stall = Some((index, self.now + self.chance.up_to(STALL_MAX)));
            self.coverage.count(Happened::StalledInSwap);
        }

        match &relay.step {
            _ if self.is_stalled(relay.owner.0) => (),
            SwapStep::Pausing(until) if self.now < *until => (),
            SwapStep::Pausing(_) => {
                let prepared = Arc::<Mutex<_>>::default();
                relay.step = SwapStep::Preparing(prepared.clone());
                let report = move |outcome| *prepared.lock() = Some(outcome);
                swaps.prepare(relay.handle.clone(), Box::new(report));
            }
            SwapStep::Preparing(prepared) => {
                let taken = prepared.lock().take();
                match taken {
                    None => (),
                    Some(Err(pause)) => relay.step = SwapStep::Pausing(self.now + pause / 4),
                    Some(Ok(swap)) => {
                        let outcome = Arc::<Mutex<_>>::default();
                        let slot = outcome.clone();
                        match swap.begin(Box::new(move |moved| *slot.lock() = Some(moved))) {
                            Some(_) if self.chance.one_in(20) => {
                                relay.step = SwapStep::Pausing(self.now);
                            }
                            Some(swap) => *prepared.lock() = Some(Ok(swap)),
                            None => {
                                self.trace(format_args!("{id} swaps with {:?}", relay.socket));
                                self.task(relay.owner, id)?.is_swapping = true;
                                relay.step = SwapStep::Swapping(outcome);
                            }
                        }
                    }
                }
            }
            SwapStep::Swapping(outcome) => {
                let Some(has_moved) = *outcome.lock() else { return Some(()) };
                self.trace(format_args!("{id} has swapped: {has_moved}"));
                let task = self.task(relay.owner, id)?;
                if !Arc::ptr_eq(&task.handle, &relay.handle) {
                    return None;
                }
                task.is_swapping = false;
                relay.step = SwapStep::Pausing(self.now);
                if has_moved {
                    self.follow(id, relay);
                    return None;
                }
            }
        }
        Some(())
    }

    /// Lets a socket continue at its own node after a swap, with all that is in flight to the
    /// client.
    fn follow(&mut self, id: ConnectionId, relay: &RelayedClient) -> Option<()> {
        let effects = self.process(relay.owner.0, relay.owner.1)?.on_left(id, CloseCause::Moved);
        self.perform_effects(relay.owner.0, effects);
        let now = self.start + self.now;
        let task = self.task(relay.socket, id)?;
        if !task.handle.with(|session, _| session.take_socket()) {
            return None;
        }
        task.machine.on_resumed(now);
        task.is_suspended = false;
        self.clients.get_mut(&id)?.at = Some(relay.socket);
        self.coverage.count(Happened::Swapped);
        Some(())
    }

    fn task(
        &mut self,
        (index, life): ProcessPlace,
        id: ConnectionId,
    ) -> Option<&mut SimulatedTask> {
        self.process(index, life)?.connections.get_mut(&id)
    }

    /// The machines of the owner and the standby, if both have their copies.
    pub(crate) fn nodes_of(&self, id: ConnectionId) -> Option<[usize; 2]> {
        let handle = self
            .living()
            .find(|handle| handle.info.connection == id && handle.read(Session::is_protected))?;
        let nodes = [handle.owner, handle.read(Session::standby)?].map(|run| run.node.0 as usize);
        self.machines[nodes[1]].process.as_ref()?.delivery.copies().get(id).map(|_| nodes)
    }

    /// Steps once, and often begins a post or a publish to a client. Returns true while the client
    /// is relayed.
    fn step_with_messages(&mut self, id: ConnectionId) -> bool {
        let send =
            CallAction::Send { progress: Progress::Accepted, expires: false, has_key: false };
        // The node would close a client that has over 16 unacknowledged messages.
        let unreceived = self.calls.len() - self.clients[&id].received.len();
        let now = self.start + self.now;
        let sessions =
            self.living().filter_map(|handle| handle.read(|session| session.details(now)));
        let unacknowledged = sessions.map(|session| session.unacknowledged).max().unwrap_or(0);
        match self.chance.below(6) {
            _ if unreceived + unacknowledged >= 16 => (),
            0 => self.begin(CallTarget::Many(Audience::User(user_of(id))), send),
            1 | 2 => self.begin(CallTarget::One(id), send),
            _ => (),
        }
        self.step();
        self.relays.contains_key(&id)
    }
}
