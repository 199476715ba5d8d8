//! Moves one connection in a cluster without random faults, with one fault or race at each step of
//! the move in turn. By chance, most of these would never happen. The client checks the order of
//! its messages.

use std::time::Duration;

use posthorn_cluster::directory::VERSION_7;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::topic::Audience;

use crate::backends::{CallAction, CallTarget, SEND};
use crate::clients::{ClientKind, user_of};
use crate::relays::STALL_MAX;
use crate::world::{STEP, World};

/// The machine that owns the connection at first.
const OWNER: usize = 0;
/// The other machine in the owner's zone.
const NEIGHBOUR: usize = 2;

/// Four machines, and one client whose connection has a standby.
struct MoveScene {
    world: World,
    id: ConnectionId,
    /// The machine of the first standby.
    standby: usize,
    /// A machine that has no copy, and a zone of its own.
    third: usize,
}

#[test]
fn a_stream_keeps_its_order_if_a_node_stalls_at_any_step_of_a_swap() {
    for (step, victim) in
        (0..MoveScene::swapping().length()).flat_map(|step| [(step, 0), (step, 1)])
    {
        let mut scene = MoveScene::swapping();
        scene.pass_with_messages(step);
        let mut nodes = [OWNER, scene.standby];
        nodes.rotate_left(victim);
        scene.world.stall = Some((nodes[0], scene.world.now + STALL_MAX));
        scene.pass(2);
        scene.stream(3);
        // This publish lets the called node notice the silence.
        scene.publish(NEIGHBOUR, SEND);
        scene.take_over_at(nodes[1]);
        scene.pass(50);
        scene.stream(3);
        scene.await_recovery();
    }
}

#[test]
fn a_filtered_publish_that_reaches_the_standby_after_a_new_tag_is_not_delivered_late() {
    for is_planned in [true, false] {
        let mut scene = MoveScene::new();
        scene.world.fabric.cuts.insert((scene.third, scene.standby), scene.world.now + 20 * STEP);
        scene.publish(scene.third, CallAction::SendIf("pro".into()));
        scene.pass(12);
        scene.world.begin_at(OWNER, CallTarget::One(scene.id), CallAction::Tag("pro".into()));
        scene.await_recovery();
        scene.publish(NEIGHBOUR, SEND);
        scene.await_recovery();
        scene.move_to_standby(is_planned);
        assert_eq!(scene.world.clients[&scene.id].received.len(), 1);
    }
}

#[test]
fn the_publish_of_a_crashed_node_that_only_the_standby_has_is_dropped() {
    for is_planned in [true, false] {
        let mut scene = MoveScene::new();
        scene.world.fabric.cuts.insert((scene.third, OWNER), scene.world.now + 16 * STEP);
        scene.publish(scene.third, SEND);
        scene.pass(15);
        scene.world.crash(scene.third);
        scene.publish(OWNER, SEND);
        if !is_planned {
            scene.pass(300);
        }
        scene.move_to_standby(is_planned);
        assert_eq!(scene.world.clients[&scene.id].received.len(), 1);
    }
}

#[test]
fn a_move_to_a_third_node_survives_a_crash_of_any_node_at_each_step() {
    for step in 0..MoveScene::moving().length() {
        for victim in 0..3 {
            let mut scene = MoveScene::moving();
            scene.pass_with_messages(step);
            scene.world.crash([OWNER, scene.standby, scene.third][victim]);
            scene.await_recovery();
        }
    }
}

#[test]
fn a_standby_can_take_over_at_each_step_of_its_replacement() {
    for step in 0..MoveScene::moving().length() {
        let mut scene = MoveScene::moving();
        scene.pass_with_messages(step);
        scene.take_over_at(scene.standby);
        scene.pass_with_messages(20);
        scene.await_recovery();
    }
}

#[test]
fn a_drain_of_the_standby_leaves_a_second_copy_at_all_times() {
    let mut scene = MoveScene::new();
    scene.world.terminate(scene.standby);
    scene.pass_until("the new standby", |scene| {
        scene.named().expect("two copies")[1] == scene.third
    });
}

#[test]
fn a_client_stays_relayed_within_the_zone_of_its_owner() {
    let mut scene = MoveScene::new();
    scene.world.relay_through(scene.id, NEIGHBOUR);
    let until = scene.world.now + Duration::from_secs(10);
    while scene.world.now < until {
        assert!(scene.step_with_messages());
        assert_eq!(scene.named(), Some([OWNER, scene.standby]));
    }
}

#[test]
fn a_publish_does_not_count_a_member_that_has_left_during_a_swap() {
    for step in 0..MoveScene::swapping().length() {
        let mut scene = MoveScene::new();
        scene.world.begin_at(OWNER, CallTarget::One(scene.id), CallAction::Join("room".into()));
        scene.await_recovery();
        scene.world.relay_through(scene.id, scene.standby);
        scene.pass(step);
        scene.world.begin_at(OWNER, CallTarget::One(scene.id), CallAction::Remove("room".into()));
        scene.await_recovery();
        scene.pass(10);
        scene.world.begin_at(OWNER, CallTarget::Many(Audience::Group("room".into())), SEND);
        while scene.world.outcomes.lock().is_empty() {
            scene.world.step_nodes();
        }
        assert_eq!(
            scene.world.outcomes.lock()[0].1.as_ref().map(|reached| reached.accepted),
            Ok(0)
        );
    }
}

impl MoveScene {
    fn new() -> MoveScene {
        let mut worlds = (0..).map(|seed| World::new(seed, false));
        let world =
            worlds.find(|world| world.is_gentle && world.machines.len() == 4).expect("a seed");
        let (world, id) = World::with_client(world, ClientKind::TwoCopies);
        assert!(world.truth.version() >= VERSION_7);
        let [_, standby] = world.nodes_of(id).expect("the client has two copies");
        MoveScene { world, id, standby, third: if standby == 1 { 3 } else { 1 } }
    }

    /// Returns a scene whose client has resumed at its standby.
    fn swapping() -> MoveScene {
        let mut scene = MoveScene::new();
        scene.world.relay_through(scene.id, scene.standby);
        scene
    }

    /// Returns a scene whose client has resumed at the third machine.
    fn moving() -> MoveScene {
        let mut scene = MoveScene::new();
        scene.world.relay_through(scene.id, scene.third);
        scene
    }

    /// Returns the number of steps that the move takes without a fault.
    fn length(mut self) -> usize {
        let has_moved = |_: &usize| {
            assert!(self.named().is_some(), "the connection has one copy");
            !self.step_with_messages()
        };
        (1..500).find(has_moved).expect("the move ends")
    }

    /// The machines of the owner and the standby in the directory.
    fn named(&self) -> Option<[usize; 2]> {
        let entry = self.world.truth.entry(self.id)?;
        Some([entry.owner, entry.standby?].map(|run| run.node.0 as usize))
    }

    /// Begins several posts to the client at once.
    fn stream(&mut self, posts: usize) {
        (0..posts).for_each(|_| self.world.begin_at(NEIGHBOUR, CallTarget::One(self.id), SEND));
    }

    fn publish(&mut self, index: usize, what: CallAction) {
        self.world.begin_at(index, CallTarget::Many(Audience::User(user_of(self.id))), what);
    }

    /// Lets a machine take the connection over, as for a client that reconnects there and gets no
    /// response from the owner.
    fn take_over_at(&self, index: usize) {
        let process = self.world.machines[index].process.as_ref().expect("it runs");
        process.delivery.copies().take_over(self.id, Box::new(drop));
    }

    fn move_to_standby(&mut self, is_planned: bool) {
        if is_planned {
            self.world.relay_through(self.id, self.standby);
        } else {
            self.world.crash(OWNER);
        }
        self.pass_until("the move", |scene| {
            scene.named().is_some_and(|machines| machines[0] == scene.standby)
        });
        self.pass(100);
    }

    /// Steps until all calls have ended, the client has their messages, and its connection has two
    /// copies.
    fn await_recovery(&mut self) {
        self.pass_until("the recovery", |MoveScene { world, id, .. }| {
            let client = world
                .clients
                .get(id)
                .unwrap_or_else(|| panic!("the connection has ended: {:?}", world.coverage));
            let have_calls_ended = world.calls.iter().all(|call| !call.is_open);
            have_calls_ended && client.owed.is_empty() && world.nodes_of(*id).is_some()
        });
    }

    fn pass(&mut self, steps: usize) {
        (0..steps).for_each(|_| self.world.step());
    }

    fn pass_with_messages(&mut self, steps: usize) {
        (0..steps).for_each(|_| _ = self.step_with_messages());
    }

    /// Steps once, and sometimes begins a post or a publish. That is rare, because the client may
    /// have only 16 unacknowledged messages. Returns true while the client is relayed.
    fn step_with_messages(&mut self) -> bool {
        match self.world.chance.below(12) {
            0 => self.world.begin(CallTarget::Many(Audience::User(user_of(self.id))), SEND),
            1 => self.world.begin(CallTarget::One(self.id), SEND),
            _ => (),
        }
        self.world.step();
        self.world.relays.contains_key(&self.id)
    }

    fn pass_until(&mut self, what: &str, has_happened: impl Fn(&MoveScene) -> bool) {
        let is_in_time = (0..1000).any(|_| {
            self.world.step();
            has_happened(self)
        });
        assert!(is_in_time, "{what} does not come: {:#?}", self.world.calls);
    }
}
