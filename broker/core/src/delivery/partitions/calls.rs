//! The effect of one call on one history at its primary.

use bytes::Bytes;
use posthorn_session::reading::PAGE_BYTES_MAX;
use posthorn_types::message::history::ValueKey;
use posthorn_types::message::topic::Topic;

use crate::delivery::history::entry;
use crate::delivery::partitions::empty::MINUTE_S;
use crate::delivery::partitions::histories::History;
use crate::delivery::partitions::values::Room;
use crate::delivery::peers::rpc::{Appended, Call, Entry, Part, Reply, Verdict};

/// Values that one call removes for their age.
const EXPIRED_MAX: usize = 256;

/// How much of an API's budget for histories is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pressure {
    None,
    /// No keys are added, so that half is left for messages.
    FullOfValues,
    /// Values are still replaced and removed.
    Full,
    /// Their idempotency keys have used up a reserve, too.
    Exhausted,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Caller,
    /// The primary itself removes old values.
    Expiry,
}

/// The facts that a call needs from outside its history.
pub(super) struct Circumstances<'c> {
    pub(super) now: u32,
    pub(super) origin: Origin,
    pub(super) pressure: Pressure,
    /// A new standby may have values whose removals it has yet to get.
    pub(super) is_copying: bool,
    pub(super) unique: &'c dyn Fn() -> u64,
}

impl Circumstances<'_> {
    /// Returns the reply, and the change for the standby.
    pub(super) fn perform(
        &self,
        topic: &Topic,
        history: &mut History,
        call: &mut Call,
    ) -> (Reply, Option<Part>) {
        let is_replaced =
            history.epoch != 0 && history.values.is_some() != call.retention.keeps_values();
        let is_new = history.epoch == 0 || is_replaced;
        if is_new {
            *history = History::new((self.unique)(), call.retention);
            history.is_in_doubt = is_replaced;
        }
        // The standby may not see a member that leaves soon.
        let is_use_news = history.used_at / MINUTE_S != self.now / MINUTE_S;
        (history.retention, history.used_at) = (call.retention, self.now);
        history.expire(self.now);
        if self.origin == Origin::Expiry {
            call.entries = self.removals_of_old_values(history);
        }
        let (from, mut reply, mut added) = (history.last, Reply::from(Verdict::Done), Vec::new());
        for entry in &mut call.entries {
            let before = history.last;
            let (verdict, offset) = self
                .append(history, entry)
                .map_or_else(|refusal| (refusal, 0), |offset| (Verdict::Done, offset));
            added.extend((history.last > before).then(|| entry.clone()));
            reply.appended.push(Appended {
                verdict: verdict.into(),
                offset,
                ..Appended::default()
            });
        }
        if call.deletes {
            added.extend(self.delete(history));
        }
        if let Some(values) = history.values.as_mut().filter(|_| !self.is_copying) {
            values.limit_removals(call.retention);
        }
        read(history, call, &mut reply);
        let is_changed = is_new || is_use_news || call.deletes || !added.is_empty();
        let part =
            || Part { deletes: call.deletes || is_replaced, ..history.part(topic, from, added) };
        (reply, is_changed.then(part))
    }

    fn removals_of_old_values(&self, history: &History) -> Vec<Entry> {
        let Some(values) = &history.values else { return Vec::new() };
        let keys = values.expired(self.now, history.retention.age_max_s).take(EXPIRED_MAX);
        let removals = keys.map(|key| Entry {
            key: (self.unique)(),
            body: Some(entry::removal(key)),
            // A backend may set the same version again, but no earlier one.
            version: values.version_of(key).saturating_sub(1),
            ..Entry::default()
        });
        removals.collect()
    }

    /// Returns the message's offset, also if it is repeated. A value's entry gets the shared version that its key has then.
    fn append(&self, history: &mut History, change: &mut Entry) -> Result<u64, Verdict> {
        let key = &change.key;
        let body = change.body.get_or_insert_default().clone();
        if let Some(offset) = history.find(*key) {
            let is_same =
                history.body(offset).is_none_or(|kept| entry::is_same_message(&kept, &body));
            return is_same.then_some(offset).ok_or(Verdict::KeyReused);
        }
        let (value_key, is_last) = entry::head(&body);
        if let (Origin::Caller, Some(values), Some(ValueKey { name, .. })) =
            (self.origin, &history.values, &value_key)
        {
            if values.is_outdated(name, change) {
                return Err(Verdict::Outdated);
            }
            change.version = change.version.max(values.version_of(name));
        }
        self.admit(history, value_key, &body)?;
        history.push(self.now, change);
        history.has_ended = is_last;
        Ok(history.last)
    }

    fn admit(&self, history: &History, key: Option<ValueKey>, body: &Bytes) -> Result<(), Verdict> {
        match (&history.values, key) {
            _ if history.has_ended => Err(Verdict::Ended),
            (None, None) if self.pressure >= Pressure::Full => Err(Verdict::Full),
            (None, None) => Ok(()),
            // The settings have changed meanwhile.
            (None, Some(_)) | (Some(_), None) => Err(Verdict::Refused),
            (Some(values), Some(ValueKey { name, is_removed, .. })) => {
                let before = values.bytes_of(&name);
                let is_affordable = self.pressure == Pressure::None
                    || before.is_some_and(|before| body.len() <= 2 * before);
                match is_removed {
                    true if before.is_some() => Ok(()),
                    _ if self.pressure == Pressure::Exhausted => Err(Verdict::Full),
                    true => Ok(()),
                    false
                        if is_affordable
                            && values.has_room(history.retention, &name, body.len()) =>
                    {
                        Ok(())
                    }
                    false => Err(Verdict::NoRoom),
                }
            }
        }
    }

    /// Readers must drop deleted values, too. So the deletion takes an offset, which puts them all before the horizon.
    fn delete(&self, history: &mut History) -> Option<Entry> {
        history.delete();
        history.values.as_mut()?.advance_horizon(history.last + 1);
        let deletion = Entry { key: (self.unique)(), ..Entry::default() };
        history.push(self.now, &deletion);
        history.is_in_doubt = true;
        Some(deletion)
    }
}

/// Begins a new epoch without messages. The idempotency keys stay, because their publishes may still be repeated. Returns the
/// change for the standby.
pub(super) fn renew(topic: &Topic, history: &mut History, epoch: u64) -> Option<Part> {
    // Values do not cross cells.
    if history.values.is_some() {
        return None;
    }
    let has_ended = history.has_ended;
    history.delete();
    history.has_ended = has_ended;
    history.epoch = epoch;
    history.is_in_doubt = true;
    Some(Part { deletes: true, ..history.part(topic, history.last, Vec::new()) })
}

fn read(history: &History, call: &Call, reply: &mut Reply) {
    let (last, count) = (history.last, call.messages_max as usize);
    let bytes = call.bytes_max.map_or(PAGE_BYTES_MAX, |bytes| PAGE_BYTES_MAX.min(bytes as usize));
    let kept_from = |first: u64| {
        Some(call.offset)
            .filter(|offset| call.epoch == Some(history.epoch) && (first..=last).contains(offset))
    };
    (reply.epoch, reply.last, reply.has_ended) = (history.epoch, last, history.has_ended);
    if let Some(values) = history.values.as_ref().filter(|_| count > 0) {
        let since = kept_from(values.horizon());
        (reply.from, reply.is_snapshot) = (last, Some(since.is_none()));
        let (page, next_key) =
            values.page(since, call.after_key.as_deref(), Room { values: count, bytes });
        reply.bodies = page.iter().map(|value| value.body.clone()).collect();
        reply.versions = page.iter().map(|value| value.version).collect();
        reply.next_key = next_key;
        return;
    }
    let first = history.first();
    reply.from = match call.epoch {
        None => last.saturating_sub(call.offset).max(first),
        Some(_) => kept_from(first).unwrap_or(first),
    };
    reply.bodies = history.bodies(reply.from, bytes).take(count).collect();
}
