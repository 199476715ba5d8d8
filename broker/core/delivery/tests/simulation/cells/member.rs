//! A client of a cell. Unlike a backend that reads a history, it also gets the messages that bypass
//! that history.

use std::sync::Arc;
use std::time::Instant;

use posthorn_api_gateway::event::connection_info::{ConnectionInfo, StageEndpoint};
use posthorn_delivery::joining::{ConnectGrant, NewConnection};
use posthorn_session::profile::ConnectOptions;
use posthorn_session::protocol::Protocol;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::history::Replay;
use posthorn_types::message::topic::Topic;
use serde_json::Value;

use crate::cells::settings::topic_of;
use crate::chance::Chance;
use crate::host::{Delivery, Handle};
use crate::tasks::info;
use crate::world::World;

/// A client in one group.
pub(super) struct CellClient {
    node: Arc<Delivery>,
    handle: Arc<Handle>,
    /// The numbers of the messages that it has got.
    pub(super) got: Vec<usize>,
}

impl CellClient {
    /// Connects a client without a position, which asks for earlier messages. The cell must have no
    /// faults now.
    pub(super) fn join(
        world: &World,
        group: &str,
        encoding: Option<&'static dyn Protocol>,
        chance: &mut Chance,
    ) -> CellClient {
        let wanted = world.machines.iter().filter(|machine| machine.is_wanted);
        let staying =
            wanted.flat_map(|machine| &machine.process).filter(|process| !process.is_closing());
        let nodes = staying.filter_map(|process| Some((process.delivery.clone(), process.run()?)));
        let (node, owner) = chance.pick(&Vec::from_iter(nodes)).expect("a node runs");

        let Topic { api: api_id, stage, .. } = topic_of(group);
        let endpoint =
            StageEndpoint { api_id, stage, domain_name: "host".into(), host: "host".into() };
        let id = ConnectionId::from_random(chance.bits());
        let info = ConnectionInfo { endpoint: Arc::new(endpoint), ..info(id) };
        let replay = Replay { after: Vec::new(), last: Some(1000) };
        let options = ConnectOptions { encoding, replay };
        let connection = NewConnection { info, owner, group_client: None, options, attachment: () };
        let joining = node.commands().open(connection, [group.into()]);
        let handle = joining.handle.clone();
        joining.finish(ConnectGrant::default(), |joined| assert_eq!(joined, Ok(())));
        node.members().show(&handle);
        CellClient { node, handle, got: Vec::new() }
    }

    /// Takes the waiting messages, and checks that none comes twice.
    pub(super) fn read(&mut self, now: Instant) {
        let work = self.handle.with(|session, out| session.take_work(now, true, 1 << 20, out));
        for message in work.unwrap_or_default().messages.into_vec() {
            let frame: Value = serde_json::from_slice(&message.payload).expect("JSON");
            if frame.get("notice").is_some() {
                continue;
            }
            let number = frame.get("data").unwrap_or(&frame).as_u64();
            let number = number.unwrap_or_else(|| panic!("no number: {frame}")) as usize;
            assert!(!self.got.contains(&number), "a client gets {number} twice: {:?}", self.got);
            self.got.push(number);
        }
    }

    pub(super) fn leave(self) {
        self.node.local().end(&self.handle);
    }
}
