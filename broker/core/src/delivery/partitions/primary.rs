//! Performs calls at the primary of a history: appends, reads and deletions.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use posthorn_cluster::assignments::{PartitionId, partition_of};
use posthorn_types::ids::NodeRun;
use posthorn_types::message::command::{AudienceRequest, Command};
use posthorn_types::message::history::Position;
use posthorn_types::message::outcome::Reached;
use posthorn_types::message::topic::Topic;

use crate::delivery::history::entry;
use crate::delivery::host::{BoxThen, Host, Then};
use crate::delivery::partitions::histories::{History, Scan, overhead};
use crate::delivery::partitions::partition::Role;
use crate::delivery::partitions::reconcile::Cause;
use crate::delivery::partitions::{EmptyBytes, Partitions};
use crate::delivery::peers::request::Total;
use crate::delivery::peers::rpc::{Appended, Call, Entry, Part, Reply, Verdict};
use crate::delivery::settings::fan_out_time;
use crate::delivery::tally::Tally;

const PAGE_BYTES_MAX: usize = 256 * 1024;
/// Calls that wait for the standby of one partition. Further ones are repeated later.
const HELD_MAX: usize = 4096;
/// Members at a node that takes longer get the message from the history.
const BROADCAST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an empty history without members keeps its positions valid, in seconds, unless memory is short.
const UNUSED_MAX_S: u32 = 600;
/// How often to look whether a history has members. The last one may leave that much later than it was seen.
const LOOK_INTERVAL_S: u32 = 10;

impl<H: Host> Partitions<H> {
    pub(crate) fn on_call(self: &Arc<Self>, run: NodeRun, call: Call, then: BoxThen<Reply>) {
        let (topic, now) = (Topic::from(&call.topic), self.seconds());
        let id = partition_of(topic.id());
        let refused = self.with_partition(id, |partition| {
            if partition.role != Role::Primary || partition.run != Some(run) {
                self.reconcile(id, partition, Cause::Call(call.silent_term));
            }
            let accepts = partition.role == Role::Primary
                && !partition.is_swapping
                && partition.held.len() < HELD_MAX;
            if !accepts || self.host.lease_status().held() != partition.run {
                return Some((then, Verdict::Refused));
            }
            let is_full = self.is_over_budget();
            let is_read = call.entries.is_empty();
            if (is_full || is_read)
                && !partition.store.has(&topic)
                && (is_full || !self.admits_empty(&topic))
            {
                return Some((then, Verdict::Full));
            }
            let (reply, part) = partition.store.with(&topic, |history| {
                let (is_new, from) = (history.epoch == 0, history.last);
                if is_new {
                    history.epoch = self.history.unique(run);
                }
                (history.retention, history.used_at) = (call.retention, now);
                history.expire(now);
                let (reply, entries) = perform(history, &call, now, is_full);
                let is_changed = is_new || call.deletes || !entries.is_empty();
                let part = || Part { deletes: call.deletes, ..history.part(&topic, from, entries) };
                (reply, is_changed.then(part))
            });
            self.send_records(id, partition.record(&topic, part.as_ref()));
            let this = self.clone();
            let on_copied = move |is_copied| match is_copied {
                true => this.deliver_appended(&topic, call.entries, reply, then),
                false => then(Verdict::Unknown.into()),
            };
            partition.held.push_back((partition.number, Box::new(on_copied)));
            None
        });
        if let Some((then, verdict)) = refused {
            then(verdict.into());
        }
    }

    /// Publishes the appended messages. A repeated one is sent again, because its first primary may have failed before that.
    fn deliver_appended(
        self: &Arc<Self>,
        topic: &Topic,
        entries: Vec<Entry>,
        reply: Reply,
        then: BoxThen<Reply>,
    ) {
        let position = Position { topic: topic.id(), epoch: reply.epoch, offset: 0 };
        let offsets: Vec<_> = reply.appended.iter().map(|appended| appended.offset).collect();
        let tally = Tally::new(reply, then);
        for (index, (offset, entry)) in offsets.into_iter().zip(entries).enumerate() {
            let Some(body) = entry.body.filter(|_| offset > 0) else { continue };
            let tally = tally.split();
            self.send_to_members(topic, body, position.at(offset), move |reached| {
                let Reached { accepted, nodes_unknown, members_seen, busy, .. } = reached;
                let (verdict, busy_ms) = (Verdict::Done.into(), busy.as_millis() as u32);
                let appended =
                    Appended { verdict, offset, accepted, nodes_unknown, members_seen, busy_ms };
                tally.add(|reply| reply.appended[index] = appended);
            });
        }
        tally.finish();
    }

    fn send_to_members(
        self: &Arc<Self>,
        topic: &Topic,
        body: Bytes,
        position: Position,
        then: impl Then<Reached>,
    ) {
        let (post, except) = entry::decode(body, position);
        let request =
            AudienceRequest { except, ..AudienceRequest::new(topic.clone(), Command::Post(post)) };
        let (this, topic) = (self.clone(), topic.clone());
        let then = move |total: Total| {
            let reached = total.unwrap_or_else(|_| Reached::unknown_node());
            if reached.nodes_unknown > 0 {
                // Make readers fetch again. After a failover they do so anyway.
                let store =
                    &mut this.partitions[usize::from(partition_of(position.topic))].lock().store;
                if store.has(&topic) {
                    store.with(&topic, |history| history.is_in_doubt = true);
                }
            }
            then(reached);
        };
        self.publisher.broadcast(
            request,
            self.host.now() + BROADCAST_TIMEOUT + self.host.directory(fan_out_time),
            None,
            Box::new(then),
        );
    }

    /// Drops what is too old. Makes members look into the history if they may have missed its last message.
    pub(super) fn expire(
        self: &Arc<Self>,
        id: PartitionId,
        scan: &mut Scan,
        empty_bytes: &mut EmptyBytes,
    ) {
        let (now, mut in_doubt) = (self.seconds(), Vec::new());
        let mut crowded = self.empty_bytes.lock().clone();
        crowded.retain(|_, bytes| *bytes > self.empty_bytes_max() / 2);
        let is_tight = self.bytes.load(Ordering::Relaxed) > self.bytes_max / 4 * 3;
        self.with_partition(id, |partition| {
            let (is_primary, mut unused) =
                (partition.role == Role::Primary && !partition.is_swapping, Vec::new());
            partition.store.scan(scan, |topic, history| {
                history.expire(now);
                if is_primary && std::mem::take(&mut history.is_in_doubt) {
                    in_doubt.push(topic.clone());
                }
                let is_droppable = is_primary && history.is_empty();
                let is_short = is_tight || crowded.contains_key(&topic.api);
                let unused_max = if is_short { 0 } else { UNUSED_MAX_S + LOOK_INTERVAL_S };
                let is_due = is_droppable && now > history.used_at + unused_max;
                // Look even if the history cannot be dropped now. Its messages may expire, or this node may become its primary.
                if is_due || now >= history.looked_at + LOOK_INTERVAL_S {
                    history.looked_at = now;
                    if !self.interest.runs_with(topic.id()).is_empty() {
                        history.used_at = now;
                    } else if is_due {
                        return unused.push(topic.clone());
                    }
                }
                if !is_droppable {
                    return;
                }
                *empty_bytes.entry(topic.api.clone()).or_default() += overhead(topic);
            });
            for topic in unused {
                partition.store.remove(&topic);
                let removal = History::default().part(&topic, 0, Vec::new());
                self.send_records(id, partition.record(&topic, Some(&removal)));
            }
        });
        for topic in in_doubt {
            self.send_to_members(&topic, Bytes::new(), Position::unknown(topic.id()), drop);
        }
    }
}

/// Returns the reply, and the entries that were added.
fn perform(history: &mut History, call: &Call, now: u32, is_full: bool) -> (Reply, Vec<Entry>) {
    let (mut reply, mut added) = (Reply::from(Verdict::Done), Vec::new());
    for entry @ Entry { key, body, .. } in &call.entries {
        let body = body.clone().unwrap_or_default();
        let (verdict, offset) = match history.find(*key) {
            Some(offset) if history.body(offset).is_some_and(|kept| kept != body) => {
                (Verdict::KeyReused, 0)
            }
            Some(offset) => (Verdict::Done, offset),
            None if history.has_ended => (Verdict::Ended, 0),
            None if is_full => (Verdict::Full, 0),
            None => {
                history.push(now, *key, Some(&body));
                history.has_ended = entry::is_last(&body);
                added.push(entry.clone());
                (Verdict::Done, history.last)
            }
        };
        reply.appended.push(Appended { verdict: verdict.into(), offset, ..Appended::default() });
    }
    if call.deletes {
        history.delete();
    }
    let (first, last) = (history.first(), history.last);
    reply.from = match call.epoch {
        None => last.saturating_sub(call.offset).max(first),
        Some(epoch) if epoch == history.epoch && (first..=last).contains(&call.offset) => {
            call.offset
        }
        Some(_) => first,
    };
    reply.bodies =
        history.bodies(reply.from, PAGE_BYTES_MAX).take(call.messages_max as usize).collect();
    (reply.epoch, reply.last, reply.has_ended) = (history.epoch, last, history.has_ended);
    (reply, added)
}
