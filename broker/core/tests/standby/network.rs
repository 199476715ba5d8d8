//! Messages between nodes. Those from one node to another arrive in order. A failed node loses the last ones that it sent.

use std::collections::BTreeMap;
use std::time::Duration;

use posthorn_core::ids::NodeRun;
use posthorn_core::message::publication::{PublicationId, Received};

use crate::chance::Chance;

#[derive(Debug, Clone)]
pub(crate) enum Message {
    Publish(PublicationId),
    /// Whether the node has passed the message on to its connections.
    Published(PublicationId, bool),
    Record(u64, Record),
    /// The standby has joined the connection's topics.
    Copied,
    Confirmed(u64),
    Refused(u64),
    /// The owner asks for messages that are on their way to it.
    Flush(u64),
    Flushed(u64),
    /// A client has returned, but the owner does not answer.
    TakeOver,
    /// The standby has taken over, as the owner asked in this record.
    TakenOver(u64),
}

#[derive(Debug, Clone)]
pub(crate) enum Record {
    /// `last` is the number before the first message that follows.
    Copy {
        last: u64,
        received: Received,
    },
    Message {
        number: u64,
        id: PublicationId,
    },
    Acknowledged(u64),
    /// The owner gives the connection away.
    HandOver,
}

#[derive(Debug)]
pub(crate) struct Envelope {
    pub(crate) from: NodeRun,
    pub(crate) to: NodeRun,
    pub(crate) message: Message,
}

#[derive(Default)]
pub(crate) struct Network {
    lanes: BTreeMap<(NodeRun, NodeRun), Lane>,
}

#[derive(Default)]
struct Lane {
    last_arrival: Duration,
    cut_until: Duration,
}

impl Network {
    /// When a message that is sent now arrives.
    pub(crate) fn arrival(
        &mut self,
        chance: &mut Chance,
        now: Duration,
        route: (NodeRun, NodeRun),
    ) -> Duration {
        if route.0 == route.1 {
            return now;
        }
        let lane = self.lanes.entry(route).or_default();
        let slowest = if chance.one_in(20) { 200 } else { 5 };
        let arrival = now.max(lane.cut_until) + chance.up_to(Duration::from_millis(slowest));
        lane.last_arrival = lane.last_arrival.max(arrival) + Duration::from_nanos(1);
        lane.last_arrival
    }

    /// Delays everything that one run sends to another from now on.
    pub(crate) fn cut(&mut self, route: (NodeRun, NodeRun), until: Duration) {
        self.lanes.entry(route).or_default().cut_until = until;
    }
}
