//! The set of *topics* (targets of publishes, such as groups) for which one run has connections.
//! Each user is a topic, so there can be millions.
//!
//! The set is stored in small chunks that are copied on write. Cloning is cheap. After that, a
//! change copies the list of chunks once, and one chunk. So a snapshot does not stall Raft.

use std::sync::Arc;

use posthorn_types::message::topic::TopicId;

/// The most topics in a chunk. A larger one is split.
const TOPICS_MAX: usize = if cfg!(test) { 4 } else { 256 };

/// A set of topics, as a sorted list of chunks. No chunk is empty.
#[derive(Debug, Clone, Default)]
pub(crate) struct TopicSet(Arc<Vec<TopicChunk>>);

#[derive(Debug, Clone)]
struct TopicChunk {
    /// The chunk's lower bound. Lower topics belong to an earlier chunk, if there is one.
    lowest: TopicId,
    /// The topics, in ascending order.
    topics: Arc<Vec<TopicId>>,
}

impl TopicSet {
    pub(crate) fn contains(&self, topic: TopicId) -> bool {
        let chunk = self.0.get(self.index_of(topic));
        chunk.is_some_and(|chunk| chunk.topics.binary_search(&topic).is_ok())
    }

    /// Returns the topics in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = TopicId> {
        self.0.iter().flat_map(|chunk| chunk.topics.iter().copied())
    }

    pub(crate) fn insert(&mut self, topic: TopicId) {
        let index = self.index_of(topic);
        let chunks = Arc::make_mut(&mut self.0);
        let Some(chunk) = chunks.get_mut(index) else {
            // The set is empty.
            chunks.push(TopicChunk { lowest: topic, topics: Arc::new(vec![topic]) });
            return;
        };
        let Err(position) = chunk.topics.binary_search(&topic) else { return };

        let topics = Arc::make_mut(&mut chunk.topics);
        // Grow in small steps, because doubling would waste memory.
        if topics.len() == topics.capacity() {
            topics.reserve_exact(TOPICS_MAX / 8);
        }
        topics.insert(position, topic);

        if topics.len() > TOPICS_MAX {
            let upper = topics.split_off(TOPICS_MAX / 2);
            topics.shrink_to_fit();
            chunks.insert(index + 1, TopicChunk { lowest: upper[0], topics: Arc::new(upper) });
        }
    }

    pub(crate) fn remove(&mut self, topic: TopicId) {
        let index = self.index_of(topic);
        let chunks = Arc::make_mut(&mut self.0);
        let Some(chunk) = chunks.get_mut(index) else { return };
        let Ok(position) = chunk.topics.binary_search(&topic) else { return };

        let topics = Arc::make_mut(&mut chunk.topics);
        topics.remove(position);
        if topics.is_empty() {
            chunks.remove(index);
        } else if topics.len() < topics.capacity() / 2 {
            topics.shrink_to_fit();
        }
    }

    /// Returns the index of the chunk to which a topic belongs. It is 0 in an empty set.
    fn index_of(&self, topic: TopicId) -> usize {
        self.0.get(1..).map_or(0, |later| later.partition_point(|chunk| chunk.lowest <= topic))
    }
}

impl PartialEq for TopicSet {
    fn eq(&self, other: &TopicSet) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for TopicSet {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::directory::placement::mix;

    #[test]
    fn it_is_a_set_and_a_change_copies_one_chunk() {
        let mut set = TopicSet::default();
        let mut model = BTreeSet::new();
        for step in 0..4000 {
            let topic = TopicId(mix(step) % 100);
            let snapshot = set.clone();
            // The set fills and empties in turn.
            let is_added = step % 1000 < 300;
            let was_there = model.remove(&topic);
            if is_added {
                model.insert(topic);
                set.insert(topic);
            } else {
                set.remove(topic);
            }
            assert!(set.iter().eq(model.iter().copied()), "{step}");
            assert_eq!((snapshot.contains(topic), set.contains(topic)), (was_there, is_added));
            let copied = set.0.iter().filter(|chunk| Arc::strong_count(&chunk.topics) == 1);
            assert!(copied.map(|chunk| chunk.topics.len()).sum::<usize>() <= TOPICS_MAX + 1);
        }
    }
}
