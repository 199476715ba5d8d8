//! Drops the publishes that have reached a copy, but will never reach its owner. A takeover would
//! deliver them behind newer ones.
//!
//! Age proves nothing: the owner may have failed just after it accepted the message. So the standby
//! reports such a publish, and the owner [flushes](super::flush). Then it has handled the publish
//! or never will, and says so in a record. A copy that lacks an earlier record refuses that one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use posthorn_cluster::directory::VERSION_7;
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::publication::PublicationId;
use posthorn_types::message::topic::TopicId;

use crate::host::{Host, Then};
use crate::local::Local;
use crate::local::handle::Handle;
use crate::peers::Peers;
use crate::peers::rpc::{Rpc, StrandedPublish, StrandedPublishes, pack, unpack};
use crate::settings::CHANGE_TIMEOUT;
use crate::standby::flush::Flushes;

/// The record of a younger publish is probably on its way, so a report would be a needless flush.
const REPORTED_AGE_MIN: Duration = Duration::from_millis(500);
/// The publishes in one request or reply.
const LISTED_MAX: usize = 4096;

/// Both sides: the standby that reports, and the owner that decides.
pub(crate) struct Stranded<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    local: Arc<Local<H>>,
    flushes: Arc<Flushes<H>>,
}

/// The findings of a scan of the copies, by owner.
pub(super) type Reports = BTreeMap<NodeRun, Vec<StrandedPublish>>;

impl<H: Host> Stranded<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        local: &Arc<Local<H>>,
        flushes: &Arc<Flushes<H>>,
    ) -> Arc<Self> {
        Arc::new(Stranded {
            host: host.clone(),
            peers: peers.clone(),
            local: local.clone(),
            flushes: flushes.clone(),
        })
    }

    // ---- at the standby ----

    /// The publishes that have waited in a copy for at least this long.
    pub(crate) fn list(&self, copy: &Arc<Handle<H>>, age: Duration) -> Vec<StrandedPublish> {
        let now = self.host.now();
        let ids = copy.with(|session, _| {
            self.local.log.catch_up(copy, session);
            session.unnumbered(|since| since + age <= now)
        });
        let encode = |id: PublicationId| StrandedPublish {
            connection: copy.info.connection.as_bytes().to_vec(),
            publisher: pack(id.publisher),
            topic: id.topic.0,
            number: id.number,
        };
        ids.into_iter().take(LISTED_MAX).map(encode).collect()
    }

    pub(super) fn collect(&self, copy: &Arc<Handle<H>>, owner: NodeRun, reports: &mut Reports) {
        reports.entry(owner).or_default().extend(self.list(copy, REPORTED_AGE_MIN));
    }

    /// The next scan repeats a report that is lost.
    pub(super) fn report(&self, reports: &Reports) {
        if !self.is_supported() {
            return;
        }
        for (owner, publishes) in reports {
            for page in publishes.chunks(LISTED_MAX) {
                let rpc = Rpc::Stranded(StrandedPublishes { all: page.to_vec() });
                self.peers.call(*owner, 0, rpc, CHANGE_TIMEOUT, drop);
            }
        }
    }

    // ---- at the owner ----

    pub(crate) fn on_report(&self, publishes: &[StrandedPublish]) {
        for own in publishes.chunk_by(|one, other| one.connection == other.connection) {
            let id = ConnectionId::try_from(&*own[0].connection).ok();
            if let Some(handle) = id.and_then(|id| self.local.registry.get(id)) {
                self.drop_after_flush(handle, own, drop);
            }
        }
    }

    /// A flush before a planned move. After true, the standby would deliver no earlier publish late.
    pub(super) fn flush(
        self: Arc<Self>,
        handle: Arc<Handle<H>>,
        standby: NodeRun,
        then: impl Then<bool>,
    ) {
        if !self.is_supported() {
            return self.drop_after_flush(handle, &[], then);
        }
        let host = self.host.clone();
        let epoch = host.directory(|all| all.epoch());
        // A run that fails during the flush may strand further publishes.
        let then = move |is_done| then(is_done && host.directory(|all| all.epoch()) == epoch);
        let id = handle.info.connection;
        let rpc = Rpc::ListStranded(id.as_bytes().to_vec());
        self.peers.clone().call(
            standby,
            id.hash64(),
            rpc,
            CHANGE_TIMEOUT,
            move |reply| match reply {
                Ok(reply) => self.drop_after_flush(handle, &reply.stranded, then),
                Err(_) => then(false),
            },
        );
    }

    fn drop_after_flush(
        &self,
        handle: Arc<Handle<H>>,
        publishes: &[StrandedPublish],
        then: impl Then<bool>,
    ) {
        let decode = |own: &StrandedPublish| PublicationId {
            publisher: unpack(own.publisher),
            topic: TopicId(own.topic),
            number: own.number,
            key: None,
        };
        let ids: Vec<_> = publishes.iter().map(decode).collect();
        let api = handle.info.endpoint.api_id.clone();
        let on_flushed = move |is_flushed| {
            if is_flushed {
                handle.with(|session, out| session.drop_from_copy(&ids, out));
            }
            then(is_flushed);
        };
        self.flushes.flush(api, Box::new(on_flushed));
    }

    /// The flush of an earlier version does not wait for all of a node's publishes.
    fn is_supported(&self) -> bool {
        self.host.directory(|all| all.version() >= VERSION_7)
    }
}
