//! The connections at this node: each session behind its lock, found by ID or by topic.

pub(crate) mod fan_out;
pub(crate) mod feeds;
pub mod handle;
mod keys;
pub mod owner_check;
pub mod registry;
mod replicator;
pub mod topic_members;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use posthorn_session::Session;
use posthorn_session::budget::Budget;
use posthorn_session::outgoing::Outgoing;
use posthorn_session::profile::Profile;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::notice::Notice;
use posthorn_types::message::outcome::Answered;
use posthorn_types::message::post::{Body, Post};
use posthorn_types::message::topic::Topic;

use crate::delivery::host::Host;
use crate::delivery::local::handle::Handle;
use crate::delivery::local::keys::Keys;
use crate::delivery::local::registry::Registry;
use crate::delivery::local::replicator::Replicator;
use crate::delivery::local::topic_members::Members;
use crate::delivery::peers::Peers;
use crate::delivery::settings::Settings;

/// This node's connections, and the state that they share.
pub struct Local<H: Host> {
    host: Arc<H>,
    pub(crate) budget: Arc<Budget>,
    pub(crate) registry: Arc<Registry<H>>,
    pub(crate) members: Arc<Members<H>>,
    pub(crate) replicator: Arc<Replicator<H>>,
    keys: Keys,
    passed_on: AtomicU64,
}

impl<H: Host> Local<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        budget: &Arc<Budget>,
        peers: &Arc<Peers<H>>,
        settings: Settings,
    ) -> Arc<Self> {
        Arc::new(Local {
            host: host.clone(),
            budget: budget.clone(),
            registry: Arc::default(),
            members: Arc::new(Members::new(host)),
            replicator: Replicator::new(host, peers, settings.standby_timeout),
            keys: Keys::new(host.now(), settings.key_bytes_max),
            passed_on: AtomicU64::new(0),
        })
    }

    /// The connection has ended at this node, or has moved. It may be called again.
    pub fn end(self: &Arc<Self>, handle: &Arc<Handle<H>>) {
        let had_standby = handle.with(|session, out| {
            session.end(out);
            session.had_standby()
        });
        if !had_standby {
            self.members.leave_all(handle);
            return self.registry.remove(handle);
        }
        // It stays registered until its standby knows of the end, so that requests learn whether it has ended or moved.
        let (this, removed) = (self.clone(), handle.clone());
        let remove = Box::new(move |ended: Answered| {
            if ended.is_err() {
                this.members.on_moved(&removed);
                this.passed_on.fetch_max(removed.read(Session::takeover), Ordering::SeqCst);
            }
            this.members.leave_all(&removed);
            this.registry.remove(&removed);
        });
        handle.with(|session, out| session.when_ended(remove, Ok(()), out));
    }

    /// Takeovers are numbered. This is the highest number of a connection that has since moved on to another node.
    pub(crate) fn passed_on(&self) -> u64 {
        self.passed_on.load(Ordering::SeqCst)
    }

    /// Queues a notice for the members of a topic at this node that can get it.
    pub fn notify(
        &self,
        topic: &Topic,
        notice: Notice<'_>,
        mut is_for: impl FnMut(ConnectionId, &Profile) -> bool,
    ) {
        let (now, post) =
            (self.host.now(), Post::from(Body::Typed(notice.content(&topic.audience))));
        let outgoing = Outgoing::reply(&post);
        self.members.for_each(topic, |handle| {
            handle.with(|session, out| {
                let profile = &session.profile;
                if profile.encoding().is_some() && is_for(handle.info.connection, profile) {
                    // As for other messages, a client that does not read misses it or is closed.
                    let _ = session.queue(now, &outgoing, out);
                }
            });
        });
    }

    /// Drops old idempotency keys, also those of the `copies` that this node holds as a standby.
    pub(crate) fn expire_keys(&self, copies: impl FnOnce() -> Vec<Arc<Handle<H>>>) {
        self.keys.review(&*self.host, || self.registry.iter().chain(copies()));
    }
}

#[cfg(test)]
mod tests;
