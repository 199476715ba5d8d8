//! Knows which nodes have members of a *topic* (a group, a user or a whole stage), and notifies the
//! other nodes of this node's topics. A node is identified by its [`NodeRun`].
//!
//! The cluster's replicated *directory* has these facts. But an update takes time to commit, and a
//! node's *replica* of the directory may be behind. Two mechanisms avoid waiting for it:
//!
//! * A node that publishes much holds a *publisher lease* (see `publisher_leases`). Every other
//!   node then sends it an *announcement* when it gets its first member of a topic. So the holder's
//!   publishes do not wait for its replica.
//! * With an *early join* (see `early_joins`), a node tells all others directly of a new
//!   connection's user and groups. So the handshake does not wait until the directory has committed
//!   these memberships.

pub(crate) mod early_joins;
mod open_barriers;
pub(crate) mod publisher_leases;

use std::collections::BTreeSet;
use std::sync::Arc;

use posthorn_types::ids::NodeRun;
use posthorn_types::message::outcome::{DeliverError, Outcome};
use posthorn_types::message::topic::TopicId;

use crate::groups::interest::early_joins::EarlyJoins;
use crate::groups::interest::open_barriers::OpenBarriers;
use crate::groups::interest::publisher_leases::PublisherLeases;
use crate::host::{Host, Then};
use crate::local::handle::Handle;
use crate::local::topic_members::{Joins, TopicMembers};
use crate::peers::Peers;

/// Combines the replica with newer facts about the runs' topics.
pub struct Interest<H: Host> {
    host: Arc<H>,
    members: Arc<TopicMembers<H>>,
    /// This node's publishes that still wait for the replica, and so may yet go to further nodes.
    /// Each has an open *barrier* until then.
    pub(crate) barriers: OpenBarriers,
    pub leases: Arc<PublisherLeases<H>>,
    pub early_joins: Arc<EarlyJoins<H>>,
}

impl<H: Host> Interest<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        members: &Arc<TopicMembers<H>>,
        peers: &Arc<Peers<H>>,
    ) -> Arc<Self> {
        let leases = PublisherLeases::new(host, peers, members);
        let early_joins = EarlyJoins::new(host, peers, members, &leases);
        Arc::new(Interest {
            host: host.clone(),
            members: members.clone(),
            barriers: OpenBarriers::default(),
            leases,
            early_joins,
        })
    }

    /// The runs that may have members of a topic.
    pub(crate) fn runs_with(&self, topic: TopicId) -> BTreeSet<NodeRun> {
        // Read the replica last. An announcement is dropped once the replica has its topic, so in
        // the opposite order a topic could be in neither.
        let announced = self.leases.announced(topic);
        let mut runs = self.early_joins.runs_with(topic);
        runs.extend(announced.unwrap_or_default());
        // Add this node's own run, if the topic has members here.
        runs.extend(self.members.run_of(topic));
        self.host.directory(|directory| {
            runs.retain(|run| directory.is_current(*run));
            runs.extend(directory.runs_with_topic(topic).map(|(run, _)| run));
        });
        runs
    }

    /// Calls `then` with the outcome of `joins`, once every message that is published later reaches
    /// the connection. Passes `FENCED` instead if the run that owns the connection ends first.
    ///
    /// `joins.last` is the last change of the directory that the joins need. It is first committed,
    /// and then announced to the holders of leases.
    pub(crate) fn when_joined(&self, handle: &Handle<H>, joins: Joins, then: impl Then<Outcome>) {
        let Joins { last: Some(last), outcome } = joins else {
            // There is no change of the directory to wait for.
            then(joins.outcome);
            return;
        };

        let leases = self.leases.clone();
        let run = handle.owner;
        self.host.when_committed(run, Some(last), move |is_committed| {
            if is_committed {
                leases.announce(run, last, move |()| then(outcome));
            } else {
                then(Err(DeliverError::FENCED));
            }
        });
    }

    /// Forgets outdated announcements, and begins to *settle* the early joins of other runs. To
    /// settle, a run confirms that its early joins are committed, and this node's replica catches
    /// up. This node can then forget them.
    pub(crate) fn review(&self) {
        self.leases.review();
        self.early_joins.review();
    }
}

#[cfg(test)]
mod tests;
