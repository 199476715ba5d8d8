//! A node publishes without a pause, while members of new groups appear at another node. There are
//! no faults.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use posthorn_delivery::joining::{ConnectGrant, NewConnection};
use posthorn_session::profile::ConnectOptions;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::command::{AudienceRequest, Command};
use posthorn_types::message::post::Post;
use posthorn_types::message::websocket::Message;

use crate::histories::topic_of;
use crate::host::Handle;
use crate::process::SimulatedProcess;
use crate::tasks::info;
use crate::world::World;

/// A seed with three or four nodes, which are few enough for publisher leases.
const SEED: u64 = 1;
/// The machine that publishes.
pub(crate) const PUBLISHER: usize = 1;
/// The machine that has the members.
const OWNER: usize = 2;
const GROUPS: u8 = 20;
const PUBLISHES_PER_GROUP: usize = 50;
/// The most steps that the test waits for anything.
const STEPS_MAX: usize = 1000;

/// A cluster without faults.
pub(crate) struct CalmCluster {
    pub(crate) world: World,
    /// The number of publishes that have waited for the leader.
    barriers: usize,
}

#[test]
fn a_busy_publisher_rarely_asks_the_leader_and_misses_no_new_member() {
    let mut scenario = CalmCluster::start();
    for number in 0..GROUPS {
        let group = format!("new-{number}");
        let member = scenario.join(number, &group);
        for _ in 0..PUBLISHES_PER_GROUP {
            assert_eq!(scenario.publish(&group), 1, "{group}");
            assert_eq!(scenario.read(&member), 1, "{group}");
        }
    }
    let publishes = usize::from(GROUPS) * PUBLISHES_PER_GROUP;
    assert!(scenario.barriers <= publishes / 10, "{} of {publishes}", scenario.barriers);
}

impl CalmCluster {
    pub(crate) fn start() -> CalmCluster {
        let mut world = World::new(SEED, false);
        world.is_calm = true;
        while world.now < Duration::from_secs(20) {
            world.step();
        }
        CalmCluster { world, barriers: 0 }
    }

    /// Opens a connection in a group, and returns as soon as the join has succeeded.
    pub(crate) fn join(&mut self, number: u8, group: &str) -> Arc<Handle> {
        let process = self.process(OWNER);
        let connection = NewConnection {
            info: info(ConnectionId::from_random([number; 16])),
            owner: process.run().expect("a run"),
            group_client: None,
            options: ConnectOptions::default(),
            attachment: (),
        };
        let joining = process.delivery.commands().open(connection, []);
        let handle = joining.handle.clone();
        let (respond, joined) = mpsc::channel();
        let grant = ConnectGrant { groups: vec![group.into()], ..ConnectGrant::default() };
        joining.finish(grant, move |outcome| respond.send(outcome).expect("the test waits"));
        assert_eq!(self.wait_for(&joined), Ok(()));
        handle
    }

    /// Publishes to a group, and returns the number of members that have accepted the message.
    fn publish(&mut self, group: &str) -> u64 {
        let post = Command::Post(Post::new(Message::text("news")).into());
        let request = AudienceRequest::new(topic_of(group), post);
        let deadline = self.world.start + self.world.now + Duration::from_secs(5);
        let (respond, total) = mpsc::channel();
        let then = Box::new(move |total| respond.send(total).expect("the test waits"));
        let process = self.process(PUBLISHER);
        let before = process.state.lock().barriers.len();
        process.delivery.publisher().send(request, deadline, None, then);
        let after = process.state.lock().barriers.len();
        self.barriers += after - before;
        self.wait_for(&total).expect("the publish succeeds").accepted
    }

    /// Takes the messages that wait for a member, and returns their number.
    pub(crate) fn read(&self, member: &Arc<Handle>) -> usize {
        let now = self.world.start + self.world.now;
        let work = member.with(|session, out| session.take_work(now, true, usize::MAX, out));
        work.map_or(0, |work| work.messages.len())
    }

    fn wait_for<T>(&mut self, result: &mpsc::Receiver<T>) -> T {
        for _ in 0..STEPS_MAX {
            if let Ok(result) = result.try_recv() {
                return result;
            }
            self.world.step();
        }
        panic!("no result within {STEPS_MAX} steps");
    }

    pub(crate) fn process(&self, index: usize) -> &SimulatedProcess {
        self.world.machines[index].process.as_ref().expect("it runs")
    }
}
