//! Tells the clients of a *stage* (an instance of an API, such as `chat/prod`) apart by their
//! *source*: an IP address with a `User-Agent`.
//!
//! A connection does not identify a client, because one client can open any number of them. A
//! source usually does. But behind a proxy that the nodes do not trust, all users of an app can
//! have the same source. So if one source has most of a stage's open connections, each of its
//! connections counts as a client.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::ConnectionId;

use crate::metrics::clients::{Newcomer, hash};
use crate::metrics::interval_counts::StageId;

/// The number of buckets. It makes it unlikely that different sources fill one of them by chance.
const BUCKETS: usize = 16;
/// A source with fewer open connections is one client, even if the stage has no other.
const SHARED_CONNECTIONS_MIN: u32 = 3;

/// The sources of all stages. The metrics from before and after a reload share them.
static ALL_SOURCES: Mutex<BTreeMap<StageId, Weak<OpenSources>>> = Mutex::new(BTreeMap::new());

/// The open connections of a stage at this node, by the hash of their source.
#[derive(Default)]
pub(crate) struct OpenSources([AtomicU32; BUCKETS]);

/// Identifies a client that has a connection.
#[derive(Clone, Copy, Hash)]
pub(crate) enum ClientId<'a> {
    Connection(ConnectionId),
    Source(Newcomer<'a>),
}

impl OpenSources {
    /// Returns the sources for an API and a stage. Creates them if they are new.
    pub(crate) fn for_stage(id: [&str; 2]) -> Arc<OpenSources> {
        let id = id.map(str::to_owned);
        let mut all_sources = ALL_SOURCES.lock();
        if let Some(sources) = all_sources.get(&id).and_then(Weak::upgrade) {
            return sources;
        }

        all_sources.retain(|_, sources| sources.strong_count() > 0);
        let sources = Arc::default();
        all_sources.insert(id, Arc::downgrade(&sources));
        sources
    }

    pub(crate) fn on_opened(&self, info: &ConnectionInfo) {
        self.bucket(info).fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn on_closed(&self, info: &ConnectionInfo) {
        self.bucket(info).fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns the client that a connection belongs to.
    pub(crate) fn client_of<'a>(&self, info: &'a ConnectionInfo) -> ClientId<'a> {
        let of_source = self.bucket(info).load(Ordering::Relaxed);
        let of_stage: u64 =
            self.0.iter().map(|bucket| u64::from(bucket.load(Ordering::Relaxed))).sum();
        let is_shared = of_source >= SHARED_CONNECTIONS_MIN && u64::from(of_source) > of_stage / 2;
        if is_shared {
            ClientId::Connection(info.connection)
        } else {
            ClientId::Source(info.into())
        }
    }

    fn bucket(&self, info: &ConnectionInfo) -> &AtomicU32 {
        &self.0[hash(Newcomer::from(info)) as usize % BUCKETS]
    }
}
