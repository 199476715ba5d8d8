//! Drops *stranded* publishes: those that have reached a connection's copy, but will never reach
//! the connection itself.
//!
//! A publish goes both to a connection's *owner* and to its *standby*, the node that keeps a *copy*
//! of it. Normally the owner gives the message a sequence number, and reports that to the standby
//! in a *record*. If the publisher's node fails between the two sends, the copy keeps an unnumbered
//! message. A later takeover would deliver it behind newer ones.
//!
//! The standby cannot simply drop old messages, because the owner may have failed just after it
//! accepted one. So the standby reports them, and the owner [flushes](super::flush): it waits for
//! all publishes that are still on their way. Afterwards, the owner has handled the publish or
//! never will. It then sends a record that makes the copy drop the publish. A copy that has missed
//! an earlier record rejects this one, so it cannot drop a message that the owner has accepted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use posthorn_cluster::directory::VERSION_7;
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::publication::PublicationId;
use posthorn_types::message::topic::TopicId;

use crate::host::{Host, Then};
use crate::local::LocalConnections;
use crate::local::handle::Handle;
use crate::peers::rpc::{Rpc, StrandedPublish, StrandedPublishes, pack, unpack};
use crate::peers::{DEFAULT_LANE, Peers};
use crate::resuming::standby::flush::Flushes;
use crate::settings::CHANGE_TIMEOUT;

/// A younger publish is not reported. Its record is probably on its way, so a report would cause a
/// needless flush.
const REPORTED_AGE_MIN: Duration = Duration::from_millis(500);
/// The most publishes in one request or response.
const LISTED_MAX: usize = 4096;

/// Handles stranded publishes on both sides: at the standby that reports, and at the owner that
/// decides.
pub(crate) struct StrandedCleanup<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    local: Arc<LocalConnections<H>>,
    flushes: Arc<Flushes<H>>,
}

/// The publishes to report to each owner. The standby finds them in a scan of its copies.
pub(super) type StrandedReports = BTreeMap<NodeRun, Vec<StrandedPublish>>;

impl<H: Host> StrandedCleanup<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        local: &Arc<LocalConnections<H>>,
        flushes: &Arc<Flushes<H>>,
    ) -> Arc<Self> {
        Arc::new(StrandedCleanup {
            host: host.clone(),
            peers: peers.clone(),
            local: local.clone(),
            flushes: flushes.clone(),
        })
    }

    // ---- at the standby ----

    /// Returns the publishes that have waited in a copy for at least `age`, without the owner
    /// numbering them.
    pub(crate) fn list_unnumbered(
        &self,
        copy: &Arc<Handle<H>>,
        age: Duration,
    ) -> Vec<StrandedPublish> {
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

    /// Adds the old publishes of one copy to the report for its owner.
    pub(super) fn add_to_reports(
        &self,
        copy: &Arc<Handle<H>>,
        owner: NodeRun,
        reports: &mut StrandedReports,
    ) {
        reports.entry(owner).or_default().extend(self.list_unnumbered(copy, REPORTED_AGE_MIN));
    }

    /// Sends each owner its report. If one is lost, the next scan repeats it.
    pub(super) fn report(&self, reports: &StrandedReports) {
        if !self.is_supported() {
            return;
        }
        for (owner, publishes) in reports {
            for page in publishes.chunks(LISTED_MAX) {
                let rpc = Rpc::Stranded(StrandedPublishes { all: page.to_vec() });
                self.peers.call(*owner, DEFAULT_LANE, rpc, CHANGE_TIMEOUT, drop);
            }
        }
    }

    // ---- at the owner ----

    /// Handles a standby's report: after a flush, makes the copies drop these publishes.
    pub(crate) fn on_report(&self, publishes: &[StrandedPublish]) {
        for same_connection in
            publishes.chunk_by(|first, second| first.connection == second.connection)
        {
            let id = ConnectionId::try_from(&*same_connection[0].connection).ok();
            if let Some(handle) = id.and_then(|id| self.local.registry.get(id)) {
                self.drop_after_flush(handle, same_connection, drop);
            }
        }
    }

    /// Prepares a planned move: fetches the standby's stranded publishes, flushes, and makes the
    /// standby drop them.
    ///
    /// If `then` gets `true`, the standby would deliver no earlier publish late.
    pub(super) fn prepare_move(
        self: Arc<Self>,
        handle: Arc<Handle<H>>,
        standby: NodeRun,
        then: impl Then<bool>,
    ) {
        if !self.is_supported() {
            let no_publishes = &[];
            self.drop_after_flush(handle, no_publishes, then);
            return;
        }

        let host = self.host.clone();
        let epoch = host.directory(|directory| directory.epoch());
        // A node that fails during the flush may strand further publishes. So report failure if the
        // epoch has changed, which counts the joins and evictions of nodes.
        let then =
            move |is_done| then(is_done && host.directory(|directory| directory.epoch()) == epoch);

        let id = handle.info.connection;
        let rpc = Rpc::ListStranded(id.as_bytes().to_vec());
        let peers = self.peers.clone();
        let lane = id.hash64();
        peers.call(standby, lane, rpc, CHANGE_TIMEOUT, move |response| match response {
            Ok(response) => self.drop_after_flush(handle, &response.stranded, then),
            Err(_) => then(false),
        });
    }

    /// Flushes, and then sends the records that make the copy drop these publishes. Calls `then`
    /// with whether the flush has succeeded.
    fn drop_after_flush(
        &self,
        handle: Arc<Handle<H>>,
        publishes: &[StrandedPublish],
        then: impl Then<bool>,
    ) {
        let decode = |publish: &StrandedPublish| PublicationId {
            publisher: unpack(publish.publisher),
            topic: TopicId(publish.topic),
            number: publish.number,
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

    /// Whether the cluster's protocol version allows this. The flush of an earlier version does not
    /// wait for all of a node's publishes.
    fn is_supported(&self) -> bool {
        self.host.directory(|directory| directory.version() >= VERSION_7)
    }
}
