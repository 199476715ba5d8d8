//! Tests how long an empty history keeps its positions. No random scenario lasts that long, so this
//! one has no faults and one member.
//!
//! The simulation lowers this time to ten minutes. The unit tests of `partitions` have that of a
//! node.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_delivery::joining::{ConnectGrant, NewConnection};
use posthorn_session::profile::ConnectOptions;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::history::Start;

use crate::histories::topic_of;
use crate::host::{Delivery, Handle};
use crate::tasks::info;
use crate::world::World;

#[test]
fn an_empty_history_is_dropped_ten_minutes_after_its_last_member_has_left() {
    let has_one_node =
        |world: &World| world.machines.iter().filter(|machine| machine.is_wanted).count() == 1;
    let mut world = (0..).map(|seed| World::new(seed, false)).find(has_one_node).expect("a seed");
    world.is_calm = true;
    world.pass(20);
    let member = world.join();
    let epoch = world.epoch();
    world.pass(590);
    world.delivery().local().end(&member);
    world.pass(595);
    assert_eq!(world.epoch(), epoch);
    // That read was its last use.
    world.pass(615);
    assert_ne!(world.epoch(), epoch);
}

impl World {
    fn delivery(&self) -> Arc<Delivery> {
        self.machines[0].process.as_ref().expect("it runs").delivery.clone()
    }

    fn pass(&mut self, seconds: u64) {
        let until = self.now + Duration::from_secs(seconds);
        while self.now < until {
            self.step();
        }
    }

    fn join(&mut self) -> Arc<Handle> {
        let run =
            self.machines[0].process.as_ref().and_then(|process| process.run()).expect("a run");
        let info = info(ConnectionId::from_random([1; 16]));
        let options = ConnectOptions::default();
        let connection =
            NewConnection { info, owner: run, group_client: None, options, attachment: () };
        let joining = self.delivery().commands().open(connection, []);
        let grant = ConnectGrant { groups: vec!["long".into()], ..ConnectGrant::default() };
        let handle = joining.handle.clone();
        joining.finish(grant, |joined| assert_eq!(joined, Ok(())));
        handle
    }

    /// Reads the history, and returns its epoch.
    fn epoch(&mut self) -> u64 {
        let epoch = Arc::new(Mutex::new(None));
        let deadline = self.start + self.now * 2;
        let slot = epoch.clone();
        self.delivery().history().read(
            topic_of("long"),
            Start::Last(0),
            1,
            deadline,
            move |page| {
                *slot.lock() = page.ok().map(|page| page.from.epoch);
            },
        );
        self.pass(3);
        epoch.lock().expect("a page")
    }
}
