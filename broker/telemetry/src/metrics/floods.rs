//! Detects *floods*: a connection that sends more than 100 messages a second, or a *hot* group of
//! connections that gets more than 100 *publishes* (broadcasts) a second.
//!
//! Messages are counted in batches of 500, and a batch that takes less than five seconds is a
//! flood. There are too many connections and groups for a label of their own. So the metrics only
//! add up these batches for each instance of an API, and `posthorn top` names the sources.

use std::time::{Duration, Instant};

use posthorn_types::message::topic::TopicId;

/// The number of messages in a batch. A batch within [`BATCH_TIME_MAX`] is a flood.
pub(crate) const BATCH: u16 = 500;
const BATCH_TIME_MAX: Duration = Duration::from_secs(5);
/// The number of groups that can be counted at the same time.
const GROUP_SLOTS: usize = 1024;

/// Counts the messages of one connection. It is packed, so that it fits into the padding of the
/// struct that contains it.
#[derive(Default, Clone, Copy)]
#[repr(C, packed(2))]
pub struct FloodMeter {
    /// The number of messages in the current batch.
    messages: u16,
    /// The lower 32 bits of the time at which the previous batch ended. It is 0 for the first
    /// batch, which therefore seems very long, and is not reported as a flood.
    began_at_ms: u32,
}

/// Counts the publishes of all groups in fixed memory.
///
/// A group's hash selects its slot, and the first group to arrive occupies it. A publish to another
/// group with the same slot subtracts one from the count. So many quiet groups never look like a
/// hot one, and a hot group soon takes the slot from a quiet one.
pub struct HotGroups {
    slots: Vec<Option<GroupBatch>>,
}

/// The current batch of the group that occupies a slot.
#[derive(Clone, Copy)]
struct GroupBatch {
    group: TopicId,
    publishes: u16,
    began_at: Instant,
}

impl FloodMeter {
    /// Counts a message, and returns whether it completes a batch of a flood. Reads the clock only
    /// once per batch.
    pub(crate) fn on_message(&mut self, clock_ms: impl FnOnce() -> u64) -> bool {
        self.messages = (self.messages + 1) % BATCH;
        if self.messages > 0 {
            return false;
        }

        let now_ms = clock_ms() as u32;
        let took_ms = now_ms.wrapping_sub(self.began_at_ms);
        self.began_at_ms = now_ms;
        Duration::from_millis(took_ms.into()) < BATCH_TIME_MAX
    }
}

impl Default for HotGroups {
    fn default() -> HotGroups {
        HotGroups { slots: vec![None; GROUP_SLOTS] }
    }
}

impl HotGroups {
    /// Counts a publish, and returns whether it completes a batch of a hot group.
    pub fn on_publish(&mut self, now: Instant, group: TopicId) -> bool {
        let slot = &mut self.slots[group.0 as usize % GROUP_SLOTS];
        let batch = slot.get_or_insert(GroupBatch { group, publishes: 0, began_at: now });
        if batch.group == group {
            batch.publishes += 1;
        } else {
            batch.publishes -= 1;
        }

        // The slot becomes free when its batch is cancelled out or complete.
        let ended = slot.take_if(|batch| batch.publishes == 0 || batch.publishes == BATCH);
        ended.is_some_and(|batch| batch.publishes == BATCH && now < batch.began_at + BATCH_TIME_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_more_than_100_messages_a_second_are_a_flood() {
        let batches = |pause_ms: u64| {
            let mut meter = FloodMeter::default();
            let times_ms = (0..5000).map(|number| 1_700_000_000_000 + number * pause_ms);
            times_ms.filter(|now_ms| meter.on_message(|| *now_ms)).count()
        };
        assert_eq!([0, 9, 10, 1000].map(batches), [9, 9, 0, 0]);
    }

    #[test]
    fn a_hot_group_is_noticed_among_many_quiet_ones() {
        let start = Instant::now();
        let mut groups = HotGroups::default();
        let mut batches = 0;
        for tick in 0..10_000 {
            let now = start + Duration::from_millis(tick);
            for quiet in 0..100 {
                assert!(!groups.on_publish(now, TopicId(10 + tick * 100 + quiet)));
            }
            assert!(tick % 20 > 0 || !groups.on_publish(now, TopicId(1)), "50 a second");
            batches += u32::from(groups.on_publish(now, TopicId(2)));
        }
        assert!((17..=20).contains(&batches), "{batches}");
    }
}
