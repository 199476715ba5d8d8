//! Tells an owner of the publishes that it has [missed](super::missed_owners) while it was silent.
//!
//! Such a publish succeeds, but the owner may be alive. It is told once it answers again, and before
//! each of its flushes. So a swap does not deliver the message late.

use std::collections::BTreeMap;
use std::sync::Arc;

use posthorn_types::ids::NodeRun;
use posthorn_types::message::topic::TopicId;
use posthorn_types::sync::Mutex;

use crate::host::Host;
use crate::peers::Peers;
use crate::peers::rpc::{MissedPublish, Rpc};
use crate::settings::CHANGE_TIMEOUT;

/// The limit for each owner. It is not told of further topics.
const TOPICS_MAX: usize = 4096;

pub(crate) struct Reminders<H: Host> {
    peers: Arc<Peers<H>>,
    /// The last publish of a topic also stands for the earlier ones.
    by_owner: Mutex<BTreeMap<NodeRun, BTreeMap<TopicId, MissedPublish>>>,
}

impl<H: Host> Reminders<H> {
    pub(super) fn new(peers: &Arc<Peers<H>>) -> Arc<Self> {
        Arc::new(Reminders { peers: peers.clone(), by_owner: Mutex::default() })
    }

    pub(super) fn add(&self, owner: NodeRun, topic: TopicId, publish: MissedPublish) {
        let mut by_owner = self.by_owner.lock();
        let topics = by_owner.entry(owner).or_default();
        let has_room = topics.len() < TOPICS_MAX;
        if topics.get(&topic).map_or(has_room, |last| last.number < publish.number) {
            topics.insert(topic, publish);
        }
    }

    pub(crate) fn send_to(self: &Arc<Self>, owner: NodeRun) {
        let topics = self.by_owner.lock().remove(&owner);
        for (topic, publish) in topics.into_iter().flatten() {
            let this = self.clone();
            let rpc = Rpc::Missed(publish.clone());
            self.peers.call(owner, topic.0, rpc, CHANGE_TIMEOUT, move |reply| {
                if reply.is_err() {
                    this.add(owner, topic, publish);
                }
            });
        }
    }

    pub(crate) fn review(self: &Arc<Self>) {
        let owners: Vec<_> = self.by_owner.lock().keys().copied().collect();
        for owner in owners {
            if !self.peers.is_current(owner) {
                self.by_owner.lock().remove(&owner);
            } else if !self.peers.is_silent(owner) {
                self.send_to(owner);
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.by_owner.lock().len()
    }
}
