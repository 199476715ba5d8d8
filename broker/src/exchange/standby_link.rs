//! The queue of records for one standby. One task sends them, many at once if there are many.

use std::collections::VecDeque;

use parking_lot::Mutex;
use posthorn_core::ids::NodeRun;
use tokio::sync::{Notify, oneshot};

use crate::exchange::records::{Numbered, Record};

/// Limits for the records that are sent at once.
const RECORDS_MAX: usize = 512;
const BYTES_MAX: usize = 128 * 1024;

pub(super) struct StandbyLink {
    pub(super) standby: NodeRun,
    /// Bounded by the limits for unacknowledged messages: the standby needs no others.
    /// `None` once the standby was evicted.
    queue: Mutex<Option<VecDeque<Queued>>>,
    changed: Notify,
}

pub(super) struct Queued {
    pub(super) record: Numbered,
    /// Notified when everything that the record asks for is done. Such a record is sent alone.
    pub(super) done: Option<oneshot::Sender<()>>,
}

impl StandbyLink {
    pub(super) fn new(standby: NodeRun) -> StandbyLink {
        StandbyLink { standby, queue: Mutex::new(Some(VecDeque::new())), changed: Notify::new() }
    }

    pub(super) fn send(&self, record: Numbered) {
        self.push(Queued { record, done: None });
    }

    /// The receiver gets an error if the standby fails or refuses the record.
    pub(super) fn ask(&self, record: Numbered) -> oneshot::Receiver<()> {
        let (done, receiver) = oneshot::channel();
        self.push(Queued { record, done: Some(done) });
        receiver
    }

    /// Drops all records that were not sent.
    pub(super) fn close(&self) {
        drop(self.queue.lock().take());
        self.changed.notify_one();
    }

    fn push(&self, queued: Queued) {
        if let Some(queue) = &mut *self.queue.lock() {
            queue.push_back(queued);
        }
        self.changed.notify_one();
    }

    /// Waits for the next records to send together. `None` once the link is closed.
    pub(super) async fn next(&self) -> Option<Vec<Queued>> {
        loop {
            let next = self.take()?;
            if !next.is_empty() {
                return Some(next);
            }
            self.changed.notified().await;
        }
    }

    fn take(&self) -> Option<Vec<Queued>> {
        let mut queue = self.queue.lock();
        let queue = queue.as_mut()?;
        let (mut taken, mut bytes, mut last) = (Vec::new(), 0, None);
        while let Some(next) = queue.pop_front_if(|next| taken.is_empty() || next.done.is_none()) {
            if let Record::Message(message) = &next.record.record {
                // A payload that follows itself is sent once.
                let payload = Some(message.frame.message().payload.as_ptr_range());
                if std::mem::replace(&mut last, payload.clone()) != payload {
                    bytes += message.frame.bytes();
                }
            }
            let is_alone = next.done.is_some();
            taken.push(next);
            if is_alone || taken.len() >= RECORDS_MAX || bytes >= BYTES_MAX {
                break;
            }
        }
        Some(taken)
    }
}
