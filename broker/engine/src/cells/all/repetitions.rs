//! Repeats a publish to a history that this cell may have stored, and that has failed in another.
//!
//! Its caller may give up, which would leave a gap in the other cell. An immediate reset would empty the history there for every
//! short fault of a link. So this node repeats a publish that has a key, and marks the gap only if that fails, too.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use posthorn_types::connection::recent::IdempotencyKey;
use posthorn_types::ids::CellId;
use posthorn_types::message::topic::Topic;

use crate::cells::all::recipient::{Call, Recipient};
use crate::cells::all::total::{ENDED, Missing, Need, is_misconfigured};

/// Together, the attempts end long before a history forgets a key.
const ATTEMPTS: usize = 3;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// For all repetitions of a node. Each counts as at least `BYTES_MIN`.
const BYTES_MAX: usize = 32 * 1024 * 1024;
const BYTES_MIN: usize = 1024;

#[derive(Default)]
pub(super) struct Repetitions(Mutex<InProgress>);

#[derive(Default)]
struct InProgress {
    keys: BTreeSet<(CellId, u64)>,
    bytes: usize,
}

/// A publish that can be repeated.
pub(super) struct Repeatable {
    pub(super) call: Call,
    pub(super) key: IdempotencyKey,
    pub(super) bytes: usize,
}

impl Repetitions {
    /// False if there is no room. Then the caller must mark the gap.
    pub(super) fn begin(
        self: &Arc<Self>,
        recipient: &Arc<Recipient>,
        topic: &Topic,
        publish: &Repeatable,
    ) -> bool {
        let key = (recipient.cell, publish.key.within(topic.id().0));
        let bytes = publish.bytes.max(BYTES_MIN);
        let mut in_progress = self.0.lock();
        if in_progress.keys.contains(&key) {
            return true;
        }
        if in_progress.bytes + bytes > BYTES_MAX {
            return false;
        }
        in_progress.keys.insert(key);
        in_progress.bytes += bytes;
        drop(in_progress);

        let call =
            Call { need: Need::Present, history: Some(topic.clone()), ..publish.call.clone() };
        let repeated = repeat(recipient.clone(), call);
        let recipient = recipient.clone();
        let topic = topic.clone();
        let this = self.clone();
        tokio::spawn(async move {
            if !repeated.await {
                recipient.on_missed(&topic);
            }
            let mut in_progress = this.0.lock();
            in_progress.keys.remove(&key);
            in_progress.bytes -= bytes;
        });
        true
    }
}

/// Resolves to false if a gap remains that is not marked. The first attempt is sent at once, so that it precedes the caller's next publish.
fn repeat(recipient: Arc<Recipient>, call: Call) -> impl Future<Output = bool> + Send {
    let attempt = move || {
        let deadline = Instant::now() + ATTEMPT_TIMEOUT;
        recipient.call(Call { deadline, answer_at: deadline, ..call.clone() })
    };
    let mut first = Some(attempt());
    async move {
        for _ in 0..ATTEMPTS {
            match first.take().unwrap_or_else(&attempt).await {
                Ok(_) | Err(Missing::Skipped(_) | Missing::Failed(ENDED)) => return true,
                Err(Missing::Failed(error)) if !is_misconfigured(error) => (),
                Err(Missing::Failed(_) | Missing::GivenUp) => return false,
            }
        }
        false
    }
}
