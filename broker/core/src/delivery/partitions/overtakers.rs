//! Holds forwarded entries that have overtaken earlier ones, until these arrive.
//!
//! Each node of another cell has its own link, so that is usual for a busy history. Their senders limit the bytes.

use std::collections::BTreeMap;

use posthorn_types::message::topic::Topic;

use crate::delivery::host::BoxThen;
use crate::delivery::peers::rpc::{Call, EntryId, Reply};

const WAITING_MAX: usize = 16 * 1024;
/// Afterwards the sender copies the earlier entries.
const WAIT_MAX_S: u32 = 2;

/// By topic, cell and number.
#[derive(Default)]
pub(super) struct Overtakers(BTreeMap<(Topic, u32, u64), Overtaker>);

pub(super) struct Overtaker {
    pub(super) since: u32,
    pub(super) call: Call,
    pub(super) then: BoxThen<Reply>,
}

impl Overtakers {
    /// Returns a call that must be rejected: this one, or an earlier attempt of it.
    pub(super) fn hold(
        &mut self,
        topic: &Topic,
        id: EntryId,
        call: Overtaker,
    ) -> Option<Overtaker> {
        if self.0.len() >= WAITING_MAX {
            return Some(call);
        }
        self.0.insert((topic.clone(), id.cell, id.number), call)
    }

    /// Only the oldest entry of each cell can be the next.
    pub(super) fn take_ready(
        &mut self,
        topic: &Topic,
        is_ready: impl Fn(&Call) -> bool,
    ) -> Option<Overtaker> {
        let mut cell = 0;
        loop {
            let mut rest = self.0.range((topic.clone(), cell, 0)..);
            let (key, oldest) = rest.next().filter(|(key, _)| key.0 == *topic)?;
            if is_ready(&oldest.call) {
                return self.0.remove(&key.clone());
            }
            cell = key.1 + 1;
        }
    }

    pub(super) fn take_late(&mut self, now: u32) -> Vec<Overtaker> {
        let late = self.0.extract_if(.., |_, call| now >= call.since + WAIT_MAX_S);
        late.map(|(_, call)| call).collect()
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}
