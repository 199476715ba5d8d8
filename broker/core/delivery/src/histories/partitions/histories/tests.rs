//! Tests of histories and their copies.

use posthorn_cluster::directory::placement::mix;
use proptest::prelude::*;
use prost::Message as _;

use super::*;
use crate::peers::rpc::{Stored, WriterVersion};

impl HistoryStore {
    /// The memory of the store. These tests have one API and charge no budget, so the only growth
    /// is the total.
    fn memory(&self) -> HistoryMemory {
        self.growths[0].memory
    }
}

fn next_entry(history: &History, body: Vec<u8>) -> Entry {
    Entry { key: mix(history.last + 1), body: Some(body.into()), ..Entry::default() }
}

proptest! {
    #[test]
    fn a_history_and_its_copy_keep_the_newest_messages_and_keys(
        messages in prop::collection::vec((0..40_usize, 0..30_u32), 1..80),
        messages_max in 1..20_u32,
    ) {
        let topic = Topic { api: "a".into(), stage: "s".into(), audience: Audience::Everyone };
        let retention = Retention { age_max_s: 60, messages_max, bytes_max: 100, keys_max: 0 };
        // The counters wrap.
        let first = u64::from(u32::MAX) - 5;
        let dropped = u32::MAX - 50;
        let mut history = History { epoch: 1, retention, last: first, dropped_bytes: dropped, ..History::default() };
        let mut now = 0;
        let mut pushed = Vec::new();
        for (bytes, pause) in messages {
            now += pause;
            let body = vec![pushed.len() as u8; bytes];
            history.push(now, &next_entry(&history, body.clone()));
            history.expire(now);
            pushed.push((history.last, now, body));
        }
        let mut copy = HistoryStore::default();
        let mut after = 0;
        while after < history.last {
            let part = history.part_for_new_standby(now, &topic, after, &mut (HISTORY_BYTES + 70));
            after = part.from + part.entries.len() as u64;
            copy.apply(now, &part);
        }
        for history in [&history, copy.first_from(Bound::Unbounded).unwrap().1] {
            let mut bytes = 0;
            for (count, (offset, at, body)) in (1..).zip(pushed.iter().rev()) {
                bytes += body.len();
                let is_kept = count <= messages_max && bytes <= 100 && now - at <= 60;
                prop_assert_eq!(history.body(*offset), is_kept.then(|| Bytes::from(body.clone())));
                prop_assert_eq!(history.offset_of_key(mix(*offset)), (now - at <= 120).then_some(*offset));
            }
        }
        copy.remove(&topic);
        prop_assert_eq!(copy.memory().all, 0);
    }

    #[test]
    fn values_are_copied_whole_while_they_change(
        changes in prop::collection::vec((0..12_u8, any::<bool>(), 0..60_u32, 0..4_u8), 1..80),
    ) {
        let topic = Topic { api: "a".into(), stage: "s".into(), audience: Audience::Everyone };
        let mut history = History::new(1, Retention { keys_max: 99, ..Retention::default() });
        let mut copy = HistoryStore::default();
        let mut after = 0;
        let mut now = 0;
        let mut copy_more = |history: &History, now| {
            let part = history.part_for_new_standby(now, &topic, after, &mut (HISTORY_BYTES + 30));
            after = part.end();
            copy.apply(now, &part);
            after < history.last
        };
        for (key, removes, pause, turn) in changes {
            let key = Some(key.to_string());
            let payload = history.last.to_string().into();
            let body = Stored { key, removes, payload, ..Stored::default() }.encode_to_vec();
            let number = history.last + 1;
            let writer = (pause % 3 > 0).then_some(WriterVersion { id: number % 7, number });
            history.push(now, &Entry { version: number, writer, ..next_entry(&history, body) });
            now += pause;
            history.expire(now);
            if turn == 0 {
                copy_more(&history, now);
            }
        }
        while copy_more(&history, now) {}
        copy.with(&topic, |copied| copied.expire(now));
        let contents = |history: &History| -> Vec<_> {
            let values = history.values.as_ref().unwrap();
            let kept = |offset| {
                let version = values.at(offset).map(|value| value.version);
                (history.body(offset), history.offset_of_key(mix(offset)), version, values.writers.at(offset))
            };
            (1..=history.last).map(kept).collect()
        };
        prop_assert_eq!(contents(copy.get(&topic).unwrap()), contents(&history));
        history.expire(now + 121);
        prop_assert_eq!(history.allocated_bytes(), 0);
        copy.remove(&topic);
        prop_assert_eq!((copy.memory().all, copy.memory().values), (0, 0));
    }
}
