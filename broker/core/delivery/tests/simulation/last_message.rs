//! Lets the primary of a history crash after its standby has the last message, and before readers
//! have it.
//!
//! No later message reveals the gap, so readers must look for it themselves.

use std::time::Duration;

use posthorn_cluster::directory::assignments::partition_of;
use posthorn_delivery::request::PeerRequest;
use posthorn_types::message::command::{AudienceRequest, Command};
use posthorn_types::message::post::Post;
use posthorn_types::message::topic::{Audience, Topic};
use posthorn_types::message::websocket::Message;

use crate::coverage::Happened;
use crate::host::QueuedRequest;
use crate::world::World;

/// The number of the last message, which is larger than those of all others.
const MESSAGE: u64 = 1 << 40;
/// How long to wait for the primary's broadcast.
const COPYING_STEPS: u64 = 20;
/// Enough steps for the restart, and for clients to resume or be given up.
const RECOVERY_STEPS: u64 = 300;

impl World {
    /// Publishes a last message, and crashes the primary just before its broadcast leaves. Only
    /// gentle scenarios do this. Call it when all other publishes are over.
    pub(crate) fn crash_at_last_message(&mut self) {
        if !self.is_gentle {
            return;
        }
        let audience = Audience::Group("long".into());
        let topic = Topic { api: "api".into(), stage: "stage".into(), audience };
        let Some(primary) = self.truth.assignment(partition_of(topic.id())).primary else { return };
        let index = primary.node.0 as usize;
        let Some(process) = &self.machines[index].process else { return };

        let post = Command::Post(Post::new(Message::text(MESSAGE.to_string())).into());
        let deadline = self.start + self.now + Duration::from_secs(1);
        process.delivery.publisher().send(
            AudienceRequest::new(topic, post),
            deadline,
            None,
            Box::new(drop),
        );

        for _ in 0..COPYING_STEPS {
            self.step();
            let Some(process) = &self.machines[index].process else { return };
            let is_broadcast =
                |request: &QueuedRequest| matches!(request.body, PeerRequest::Broadcast(_));
            let is_broadcasting = process.state.lock().requests.iter().any(is_broadcast);
            if is_broadcasting {
                self.coverage.count(Happened::LastMessageHeld);
                self.crash(index);
                break;
            }
        }
        for _ in 0..RECOVERY_STEPS {
            self.step();
        }
    }
}
