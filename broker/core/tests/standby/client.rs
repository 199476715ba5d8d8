//! The client, and what it must have received.

use std::collections::BTreeMap;

use posthorn_core::connection::message::Message;
use posthorn_core::ids::NodeRun;
use posthorn_core::message::content::{Content, DataType};
use posthorn_core::message::publication::PublicationId;
use posthorn_core::message::topic::TopicId;
use posthorn_core::protocol::web_pubsub::downstream::{SharedFrame, Source};
use posthorn_core::protocol::web_pubsub::subprotocol::Encoding;

/// The client drops messages whose numbers are not larger than the largest it has seen.
#[derive(Default)]
pub(crate) struct Client {
    /// The node that has its socket, and the number of the socket.
    pub(crate) at: Option<usize>,
    pub(crate) socket: u64,
    pub(crate) last: u64,
    pub(crate) received: Vec<PublicationId>,
    /// The last message of each publisher for each topic.
    latest: BTreeMap<(NodeRun, TopicId), u64>,
}

impl Client {
    pub(crate) fn on_message(&mut self, message: &Message) {
        let json: serde_json::Value = serde_json::from_slice(&message.payload).expect("JSON");
        let number = json["sequenceId"].as_u64().expect("a number");
        if number <= self.last {
            return;
        }
        self.last = number;
        let id = id_of(message);
        let before = self.latest.insert((id.publisher, id.topic), id.number);
        assert!(before < Some(id.number), "{id:?} was received after {before:?}");
        self.received.push(id);
    }
}

/// A message whose content is its ID.
pub(crate) fn frame_of(id: PublicationId) -> SharedFrame {
    let PublicationId { publisher: NodeRun { node, incarnation }, topic, number } = id;
    let text = format!("[{},{incarnation},{},{number}]", node.0, topic.0);
    SharedFrame::new(Encoding::Json, Source::Server, &Content::new(DataType::Json, text))
}

pub(crate) fn id_of(message: &Message) -> PublicationId {
    let json: serde_json::Value = serde_json::from_slice(&message.payload).expect("JSON");
    let number = |place: usize| json["data"][place].as_u64().expect("a number");
    let (node, incarnation) = (posthorn_core::ids::NodeId(number(0) as u32), number(1) as u32);
    let publisher = NodeRun { node, incarnation };
    PublicationId { publisher, topic: TopicId(number(2)), number: number(3) }
}
