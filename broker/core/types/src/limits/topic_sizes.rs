//! Estimates how many members a topic has. Only their nodes know it, so this remembers what recent publishes have reached.

use std::time::{Duration, Instant};

use crate::message::topic::TopicId;

/// A topic replaces the one in its slot.
const SLOTS: usize = 4096;
/// After this time, the topic may have any size again.
const AGE_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct TopicSizes(Vec<Option<Size>>);

#[derive(Debug, Clone, Copy)]
struct Size {
    topic: TopicId,
    members: u64,
    is_answered: bool,
    since: Instant,
}

impl Default for TopicSizes {
    fn default() -> TopicSizes {
        TopicSizes(vec![None; SLOTS])
    }
}

impl TopicSizes {
    /// The size to assume for a publish that begins now. The first one finds it out. Until then, this returns None for the
    /// others: the topic may be huge.
    pub fn estimate(&mut self, now: Instant, topic: TopicId) -> Option<u64> {
        let slot = self.slot(topic);
        match slot.filter(|size| size.topic == topic) {
            Some(size) if now < size.since + AGE_MAX => size.is_answered.then_some(size.members),
            known => {
                let members = known.map_or(1, |size| size.members);
                *slot = Some(Size { topic, members, is_answered: false, since: now });
                Some(members)
            }
        }
    }

    /// The last estimate, however old.
    pub fn last(&mut self, topic: TopicId) -> Option<u64> {
        self.slot(topic).filter(|size| size.topic == topic).map(|size| size.members)
    }

    pub fn on_reached(&mut self, now: Instant, topic: TopicId, members: u64) {
        *self.slot(topic) = Some(Size { topic, members, is_answered: true, since: now });
    }

    fn slot(&mut self, TopicId(hash): TopicId) -> &mut Option<Size> {
        &mut self.0[hash as usize % SLOTS]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_publish_begins_without_a_recent_size() {
        let (mut sizes, now, topic) = (TopicSizes::default(), Instant::now(), TopicId(7));
        assert_eq!([now, now].map(|now| sizes.estimate(now, topic)), [Some(1), None]);
        sizes.on_reached(now, topic, 500);
        let times = [now, now, now + AGE_MAX, now + AGE_MAX, now + AGE_MAX * 3 / 2];
        let estimates = times.map(|now| sizes.estimate(now, topic));
        assert_eq!(estimates, [Some(500), Some(500), Some(500), None, None]);
    }
}
