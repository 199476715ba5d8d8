//! The numbers of the last publishes that have arrived at this node, which new members pass over.
//!
//! A publish can reach an owner before a join, and its standby after it. Unless the owner says so, the standby would deliver it at
//! a takeover, behind later ones.
//!
//! A run numbers the publishes of all topics in one sequence. So any number that has arrived before a join covers only publishes
//! that the member is not owed, and topics can share an entry.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use posthorn_types::ids::NodeRun;
use posthorn_types::message::publication::PublicationId;
use posthorn_types::message::topic::TopicId;
use posthorn_types::sync::Mutex;

const BUCKETS: u64 = 4096;
/// Longer than a publish waits for a standby.
const AGE_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct RecentPublishes(Mutex<BTreeMap<u64, Bucket>>);

/// The highest number of each publisher, and when its last publish arrived.
type Bucket = BTreeMap<NodeRun, (u64, Instant)>;

impl RecentPublishes {
    pub(crate) fn insert(&self, now: Instant, id: PublicationId) {
        let mut buckets = self.0.lock();
        let bucket = buckets.entry(id.topic.0 % BUCKETS).or_default();
        let last = bucket.entry(id.publisher).or_insert((0, now));
        *last = (last.0.max(id.number), now);
    }

    pub(super) fn of(&self, topic: TopicId) -> Vec<PublicationId> {
        let buckets = self.0.lock();
        let bucket = buckets.get(&(topic.0 % BUCKETS)).into_iter().flatten();
        bucket
            .map(|(&publisher, &(number, _))| PublicationId { publisher, topic, number, key: None })
            .collect()
    }

    pub(super) fn expire(&self, now: Instant) {
        self.0.lock().retain(|_, bucket| {
            bucket.retain(|_, (_, at)| now < *at + AGE_MAX);
            !bucket.is_empty()
        });
    }
}
