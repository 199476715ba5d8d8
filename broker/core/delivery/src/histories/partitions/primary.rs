//! Performs calls at the *primary* of a history: the node that stores a topic's recent messages, or
//! the latest value of each key. The calls append, read or delete. One kind of call deletes many
//! histories of a removed stage at once.
//!
//! Histories are grouped in *partitions*, each of which also has a *standby* node with a copy. A
//! call changes the history at once, and sends a *record* with the change (a `Part`) to the
//! standby. The call is then *held* until the standby has confirmed that record. Only then do the
//! topic's members get the new messages, and the caller its response.
//!
//! A message is stored as an *entry*. Its position consists of an offset and the history's *epoch*.
//! A *gap* entry or a new epoch gives readers a *reset*, which tells them that they may have missed
//! messages.
//!
//! A history may also be replicated with other *cells* (linked clusters). A call from another cell
//! is an *exchange*. It brings entries (a *shipment*), or says which ones that cell has (its
//! *holdings*) to ask for the rest. Entries must be appended in their cell's order, which their
//! *stamps* give. So an early one waits for the others, as an *overtaker*.
//!
//! The file also has the periodic *review* of each history (`review_histories`). It expires
//! messages and values, drops unused histories, and begins *catch-ups*, which resend the entries
//! that other cells have not confirmed.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use posthorn_cluster::directory::assignments::{PartitionId, partition_of};
use posthorn_types::ids::{CellId, NodeRun};
use posthorn_types::message::command::{AudienceRequest, Command};
use posthorn_types::message::history::{Position, Retention};
use posthorn_types::message::outcome::Reached;
use posthorn_types::message::topic::Topic;

use crate::cells::calls::links::CellEvent;
use crate::histories::client::{entry, stage_deletions};
use crate::histories::partitions::budgets::HistoryBudget;
use crate::histories::partitions::calls::{self, BudgetPressure, CallSource, HistoryCallContext};
use crate::histories::partitions::early_entries::Overtaker;
use crate::histories::partitions::empty::HistoryReview;
use crate::histories::partitions::histories::{History, HistoryScan, HistoryStore};
use crate::histories::partitions::interruptions::GapContext;
use crate::histories::partitions::origins::{LocalCell, Origins};
use crate::histories::partitions::partition::{Partition, PartitionRole};
use crate::histories::partitions::reconcile::ReconcileCause;
use crate::histories::partitions::{Partitions, exchange};
use crate::host::{BoxThen, Host, Then};
use crate::peers::request::BroadcastOutcome;
use crate::peers::rpc::{Appended, Call, EntryId, Name, Reply, StageDeletion, Verdict};
use crate::settings::fan_out_time;
use crate::tally::Tally;

/// The most calls that wait for the standby of one partition. Further ones are rejected, and
/// repeated later.
const HELD_MAX: usize = 4096;
/// If a batch has at least this many values, only the last one is broadcast. The members then
/// notice that they are behind, and read the others as a page, which costs far less.
const PAGED_VALUES_MIN: usize = 128;
/// How long a broadcast waits for a node. Members at a node that takes longer get the message from
/// the history.
const BROADCAST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an unused history stays if it has ended, or has values that the settings no longer
/// keep.
const OBSOLETE_MAX_S: u32 = 600;
/// How often to check whether a history has members. Its last member may have stayed up to this
/// much longer than the last check that saw it.
const MEMBER_CHECK_INTERVAL_S: u32 = 10;
/// How long a cell must have been reachable before a standby begins catch-ups to it. A standby
/// begins them at all because its primary may have no link to that cell.
const STANDBY_CATCH_UP_DELAY: Duration = Duration::from_secs(10);

impl<H: Host> Partitions<H> {
    /// Handles a call for a history. `run` is the run of this node to which the call is addressed.
    pub(crate) fn on_call(self: &Arc<Self>, run: NodeRun, call: Call, then: BoxThen<Reply>) {
        self.perform(run, call, CallSource::Caller, then);
    }

    /// Handles a request to delete a page of the histories of a stage that is being removed.
    pub(crate) fn on_stage_deletion(
        self: &Arc<Self>,
        run: NodeRun,
        request: &StageDeletion,
        then: BoxThen<Reply>,
    ) {
        let (Ok(id), StageDeletion { after: Some(after), deletes: true, .. }) =
            (PartitionId::try_from(request.partition), request)
        else {
            then(Verdict::Refused.into());
            return;
        };
        let after = Topic::from(after);
        // A late request must not touch a stage that was deployed again.
        let is_open = self.host.directory(|directory| {
            let stage = directory.deployments().stage(&after.api, &after.stage);
            stage.is_some_and(|stage| stage.closing_since.is_none())
        });
        if is_open {
            then(Verdict::Done.into());
            return;
        }

        let now = self.now_s();
        // A rejected call's callback is returned, so that it runs after the partition is unlocked.
        let rejected = self.with_partition(id, |partition| {
            // Unlike a call, this request never reports that the primary has stopped responding.
            let no_silent_term = None;
            if !self.reconcile_and_accept(run, id, partition, ReconcileCause::Call(no_silent_term))
            {
                return Some(then);
            }

            let topics = page_after(&after, &partition.store);
            for topic in &topics {
                let unique = self.history.unique_number(run);
                let change = partition
                    .store
                    .with(topic, |history| calls::discard(topic, history, now, unique));
                self.send_records(id, partition.make_records(now, topic, Some(&change)));
            }

            // Even without a change, the standby must confirm that this node is still the primary.
            // A replaced primary must not claim that no further histories exist.
            self.send_records(
                id,
                partition.make_records(now, &Topic::from(&Name::default()), None),
            );
            let deleted = topics.iter().map(Name::from).collect();
            let on_copied = move |is_copied| {
                if is_copied {
                    then(Reply { deleted, ..Verdict::Done.into() });
                } else {
                    then(Verdict::Unknown.into());
                }
            };
            partition.held.push_back((partition.last_record_number, Box::new(on_copied)));
            None
        });
        if let Some(then) = rejected {
            then(Verdict::Refused.into());
        }
    }

    /// Whether this run is the partition's primary, and can take a further call. If it is not the
    /// primary yet, this first updates its role from the cluster's directory, which may begin a
    /// takeover.
    fn reconcile_and_accept(
        self: &Arc<Self>,
        run: NodeRun,
        id: PartitionId,
        partition: &mut Partition,
        cause: ReconcileCause,
    ) -> bool {
        if partition.role != PartitionRole::Primary || partition.run != Some(run) {
            self.reconcile(id, partition, cause);
        }
        partition.role == PartitionRole::Primary
            && !partition.is_swapping
            && partition.held.len() < HELD_MAX
            && self.host.lease_status().held() == partition.run
    }

    /// Rejects a call, lets it wait for earlier entries of its cell, or applies it.
    fn perform(
        self: &Arc<Self>,
        run: NodeRun,
        call: Call,
        origin: CallSource,
        then: BoxThen<Reply>,
    ) {
        let topic = Topic::from(&call.topic);
        let id = partition_of(topic.id());
        // A rejected call's callback is returned, so that it runs after the partition is unlocked.
        let rejected = self.with_partition(id, |partition| {
            if !self.reconcile_and_accept(
                run,
                id,
                partition,
                ReconcileCause::Call(call.silent_term),
            ) {
                return Some((then, Verdict::Refused));
            }
            let pressure = match self.admit(&partition.store, &topic, &call) {
                Ok(pressure) => pressure,
                Err(verdict) => return Some((then, verdict)),
            };

            let now = self.now_s();
            // The settings' rule for this history has *lapsed* if all nodes have dropped it.
            // Publishes then bypass the history, which is *interrupted*. If the rule is back, a gap
            // must mark the missing messages before this call.
            let has_lapsed = self.history.rules.has_lapsed(&topic);
            if !has_lapsed {
                let was_interrupted = partition.interruptions.remove(&topic);
                if was_interrupted {
                    self.end_interruption(run, id, partition, &topic);
                }
            }
            if let Some(early) = self.early_entry(&partition.store, &topic, &call) {
                let overtaker = Overtaker { since: now, call, then };
                let displaced = partition.overtakers.hold(&topic, early, overtaker);
                return displaced.map(|overtaker| (overtaker.then, Verdict::Early));
            }

            let context = HistoryCallContext {
                now,
                source: origin,
                pressure,
                // A new standby is still getting its initial copy.
                is_copying: partition.links.iter().any(|link| !link.is_whole()),
                unique_number: &|| self.history.unique_number(run),
            };
            let is_of_other_cell = call.exchange.is_some();
            self.apply(partition, topic.clone(), call, &context, then);
            // Entries that have overtaken this one may be ready now.
            while is_of_other_cell
                && let Some(next) = partition.overtakers.take_ready(&topic, |call| {
                    self.early_entry(&partition.store, &topic, call).is_none()
                })
            {
                self.apply(partition, topic.clone(), next.call, &context, next.then);
            }

            // This call was on its way when the rule lapsed. The gap must come after it.
            if has_lapsed && let Some(history) = partition.store.get(&topic) {
                partition.interruptions.add(now, &topic, history);
            }
            None
        });
        if let Some((then, verdict)) = rejected {
            then(verdict.into());
        }
    }

    /// Adds the gaps of the interrupted histories that no call has come for.
    pub(super) fn add_due_gaps(self: &Arc<Self>, id: PartitionId) {
        self.with_partition(id, |partition| {
            let Some(run) = partition.run else { return };
            if partition.role != PartitionRole::Primary {
                return;
            }
            for topic in partition.interruptions.take_due(self.now_s()) {
                self.end_interruption(run, id, partition, &topic);
            }
        });
    }

    /// Adds the gap to an interrupted history, and sends it to the standby.
    fn end_interruption(
        self: &Arc<Self>,
        run: NodeRun,
        id: PartitionId,
        partition: &mut Partition,
        topic: &Topic,
    ) {
        if !partition.store.has(topic) {
            return;
        }
        let gap = GapContext {
            now: self.now_s(),
            unique: self.history.unique_number(run),
            has_readers: self.history.rules.rule_for(topic).is_some(),
        };
        let change = partition.store.with(topic, |history| gap.add_to(topic, history));
        self.send_records(id, partition.make_records(gap.now, topic, change.as_ref()));
    }

    /// Checks whether a call is valid and fits into its API's budget. Returns how full that budget
    /// is.
    fn admit(
        &self,
        store: &HistoryStore,
        topic: &Topic,
        call: &Call,
    ) -> Result<BudgetPressure, Verdict> {
        // During a rollout, some nodes may want values for this topic and others messages. Their
        // calls must not keep replacing the history, so this node's settings decide.
        let wants_values = call.retention.keeps_values();
        let is_stored_as_other_kind =
            store.get(topic).is_some_and(|history| history.values.is_some() != wants_values);
        if is_stored_as_other_kind && self.value_retention(topic).is_some() != wants_values {
            return Err(Verdict::Refused);
        }

        let pressure = self.budgets.with_budget(&topic.api, HistoryBudget::pressure);
        let is_full = pressure >= BudgetPressure::Full;
        let is_read = call.entries.is_empty();
        if let Some(cell_exchange) = &call.exchange {
            if wants_values || !exchange::is_valid(self.cell(), cell_exchange, &call.entries) {
                return Err(Verdict::Refused);
            }
            if cell_exchange.holdings.is_some() {
                // The other cell only reports what it has, which takes no memory.
                return Ok(pressure);
            }
            if is_full && !is_read {
                return Err(Verdict::Full);
            }
        }

        // A new history needs a budget that is not full.
        if is_full && !store.has(topic) {
            return Err(Verdict::Full);
        }
        // A read creates an empty history if there is none. Count it against the limit for those.
        if !is_full
            && is_read
            && !store.has(topic)
            && !self.empty.lock().admit(topic, &self.budgets)
        {
            return Err(Verdict::Full);
        }
        Ok(pressure)
    }

    /// Returns the ID of the entry that a call forwards from another cell, if that must wait for
    /// earlier ones.
    fn early_entry(&self, store: &HistoryStore, topic: &Topic, call: &Call) -> Option<EntryId> {
        let shipment = call.exchange.as_ref()?.shipment.as_ref()?;
        let empty = Origins::default();
        let origins = store.get(topic).map_or(&empty, |history| &history.origins);
        // A shipment with an extent is a whole page of a catch-up, which never waits.
        let is_early = shipment.extent.is_none() && origins.is_early(self.cell(), shipment);
        if is_early { Some(shipment.newest.id) } else { None }
    }

    /// Changes the history, sends the record to the standby, and holds the call until that is
    /// confirmed.
    fn apply(
        self: &Arc<Self>,
        partition: &mut Partition,
        topic: Topic,
        mut call: Call,
        context: &HistoryCallContext<'_>,
        then: BoxThen<Reply>,
    ) {
        // Stamps come from the partition's sequence.
        if call.exchange.is_some() || call.entries.iter().any(|entry| entry.wants_stamp) {
            partition.sequence.begin(context.unique_number);
        }
        let now = context.now;
        let mut local = LocalCell {
            cell: self.cell(),
            now,
            sequence: &mut partition.sequence,
            linked: self.history.cells.linked(),
            // Whether to accept the entries of cells that were removed.
            inherits: call.exchange.is_some() && self.history.cells.accepts_retired_entries(),
        };

        let asks_for_page = call.exchange.as_ref().is_some_and(|step| step.holdings.is_some());
        let mut perform =
            |history: &mut History| calls::perform(&topic, history, &mut call, context, &mut local);
        // If another cell asks for the entries of a history that does not exist here, respond from
        // a temporary one.
        let (reply, change) = if asks_for_page && !partition.store.has(&topic) {
            (perform(&mut History::default()).0, None)
        } else {
            partition.store.with(&topic, perform)
        };
        // A gap among the new entries means that entries of the other cell were lost.
        if let Some(shipment) = call.exchange.as_ref().and_then(|step| step.shipment.as_ref())
            && let Some(cell) = CellId::new(shipment.newest.id.cell)
            && change.as_ref().is_some_and(|change| change.entries.iter().any(entry::is_gap))
        {
            self.history.cells.report(cell, &topic.api, CellEvent::Gap);
        }

        self.send_records(
            partition_of(topic.id()),
            partition.make_records(now, &topic, change.as_ref()),
        );
        let this = self.clone();
        let on_copied = move |is_copied| {
            if is_copied {
                this.deliver_appended(&topic, call, reply, then);
            } else {
                then(Verdict::Unknown.into());
            }
        };
        partition.held.push_back((partition.last_record_number, Box::new(on_copied)));
    }

    /// The number of this node's cell.
    fn cell(&self) -> u32 {
        self.history.cells.local().number()
    }

    /// Begins catch-ups for the entries of a history that other cells have not confirmed for a
    /// while. Returns whether any entries are unconfirmed.
    fn review_unconfirmed(
        &self,
        topic: &Topic,
        origins: &mut Origins,
        linked: &[CellId],
        role: PartitionRole,
        review: &mut HistoryReview,
    ) -> bool {
        let cells = &self.history.cells;
        let delay =
            if role == PartitionRole::Primary { Duration::ZERO } else { STANDBY_CATCH_UP_DELAY };
        let mut has_unconfirmed = false;
        for &cell in linked {
            let lacks_local_entries = origins.owes(self.cell(), cell.number());
            if !lacks_local_entries && !origins.owes_retired(cell.number()) {
                continue;
            }
            has_unconfirmed = true;
            if !self.history.rules.keeps_messages(topic) {
                break;
            }

            *review.owed.entry(cell).or_default() += 1;
            let is_stalled = origins.count_stalled_review(cell.number());
            // A cell that is unreachable now gets no catch-up.
            let Some(reachable_for) = cells.present_for(cell, &topic.api) else { continue };
            // Entries that are not stalled may still be in flight. And catch-ups that are sure to
            // be rejected would take the places of the others.
            if is_stalled
                && reachable_for >= delay
                && cells.accepts_catch_up(cell, topic, lacks_local_entries)
            {
                self.history.catch_up.push_in_background(cell, topic.clone());
            }
        }
        has_unconfirmed
    }

    /// Returns the limits of a history of values. `None` unless this node's settings keep values
    /// for the topic.
    fn value_retention(&self, topic: &Topic) -> Option<Retention> {
        let retention = self.host.history(topic)?.retention;
        if retention.keeps_values() { Some(retention) } else { None }
    }

    /// Publishes the removals of all values that are too old.
    fn expire_values(self: Arc<Self>, topic: Topic) {
        let run = self.host.lease_status().held();
        let retention = self.value_retention(&topic);
        let (Some(run), Some(retention)) = (run, retention) else { return };

        let this = self.clone();
        let call = Call { topic: (&topic).into(), retention, ..Call::default() };
        let then = move |reply: Reply| {
            // One call removes only a limited number.
            if !reply.appended.is_empty() {
                this.host.clone().after(Duration::ZERO, move || this.expire_values(topic));
            }
        };
        self.perform(run, call, CallSource::Expiry, Box::new(then));
    }

    /// Publishes the appended messages, and then responds with their outcomes. A repeated message
    /// is sent again, because its first primary may have failed before it did so.
    fn deliver_appended(
        self: &Arc<Self>,
        topic: &Topic,
        Call { entries, retention, .. }: Call,
        reply: Reply,
        then: BoxThen<Reply>,
    ) {
        let position = Position { topic: topic.id(), epoch: reply.epoch, offset: 0 };
        let offsets: Vec<_> = reply.appended.iter().map(|appended| appended.offset).collect();
        let is_paged = retention.keeps_values() && entries.len() >= PAGED_VALUES_MIN;
        // Offsets begin at 1. Entries with the offset 0 were not appended, and are not sent. Of a
        // paged batch, only the last value is sent.
        let first_sent = match offsets.iter().max() {
            Some(last) if is_paged => 1.max(*last),
            _ => 1,
        };

        let tally = Tally::new(reply, then);
        for (index, (offset, entry)) in offsets.into_iter().zip(entries).enumerate() {
            let Some(body) = entry.body else { continue };
            if offset < first_sent {
                continue;
            }
            let tally = tally.split();
            self.send_to_members(topic, body, position.at(offset), move |reached| {
                tally.add(|reply| {
                    // The one broadcast of a paged batch stands for all its entries.
                    let covered = if is_paged { 0..reply.appended.len() } else { index..index + 1 };
                    set_reached(&mut reply.appended[covered], &reached);
                });
            });
        }
        tally.finish();
    }

    /// Broadcasts the message at a position. If a node may have missed it, the history is marked as
    /// *in doubt*, so that the next review makes all members read it.
    fn send_to_members(
        self: &Arc<Self>,
        topic: &Topic,
        body: Bytes,
        position: Position,
        then: impl Then<Reached>,
    ) {
        let (post, except) = entry::decode(body, position);
        let request = AudienceRequest {
            except,
            ..AudienceRequest::new(topic.clone(), Command::Post(post.into()))
        };

        let this = self.clone();
        let topic = topic.clone();
        let then = move |total: BroadcastOutcome| {
            let reached = total.unwrap_or_else(|_| Reached::unknown_node());
            if reached.nodes_unknown > 0 {
                // If the standby takes over before that review, the members read again anyway.
                let store =
                    &mut this.partitions[usize::from(partition_of(position.topic))].lock().store;
                if store.has(&topic) {
                    store.with(&topic, |history| history.is_in_doubt = true);
                }
            }
            then(reached);
        };

        let client_run = None;
        self.publisher.broadcast(
            request,
            self.host.now() + BROADCAST_TIMEOUT + self.host.directory(fan_out_time),
            client_run,
            Box::new(then),
        );
    }

    /// Reviews the next histories of a scan in one partition. Drops what is too old, and begins due
    /// catch-ups. Makes members read a history if they may have missed its last message.
    pub(super) fn review_histories(
        self: &Arc<Self>,
        id: PartitionId,
        scan: &mut HistoryScan,
        review: &mut HistoryReview,
    ) {
        let now = self.now_s();
        let mut in_doubt = Vec::new();
        let mut with_old_values = Vec::new();
        let linked = self.history.cells.linked();
        let retired = self.history.cells.retired();

        self.with_partition(id, |partition| {
            let is_primary = partition.role == PartitionRole::Primary && !partition.is_swapping;
            let mut unused = Vec::new();
            partition.store.scan(scan, |topic, history| {
                history.expire(now);
                history.origins.review_cells(
                    &linked,
                    &retired,
                    history.offset_before_oldest()..history.last,
                );
                let has_unconfirmed = self.review_unconfirmed(
                    topic,
                    &mut history.origins,
                    &linked,
                    partition.role,
                    review,
                );
                if is_primary && history.is_in_doubt {
                    history.is_in_doubt = false;
                    in_doubt.push(topic.clone());
                }

                // Decide whether the history can be dropped once it is unused, and find old values.
                let mut is_droppable = is_primary && history.is_empty();
                let mut is_obsolete = history.has_ended;
                if is_primary && let Some(values) = &history.values {
                    match self.value_retention(topic) {
                        Some(retention) => {
                            if values.expired(now, retention.age_max_s).next().is_some() {
                                with_old_values.push(topic.clone());
                            }
                        }
                        // The settings no longer keep these values, so nothing else would remove
                        // them.
                        None => {
                            is_obsolete = true;
                            is_droppable |= now > history.used_at + OBSOLETE_MAX_S;
                        }
                    }
                }

                // An unused history stays for the usual time, or for less if memory is short.
                let usual_s = if is_obsolete { OBSOLETE_MAX_S } else { self.unused_max_s };
                let affordable_s = review.unused_max_s.get(&topic.api).copied().unwrap_or(u32::MAX);
                let unused_max_s = affordable_s.min(usual_s + MEMBER_CHECK_INTERVAL_S);
                let is_due = is_droppable && now > history.used_at + unused_max_s;
                // Look for members even if the history cannot be dropped now. Its messages may
                // expire, or this node may become its primary.
                if is_due || now >= history.looked_at + MEMBER_CHECK_INTERVAL_S {
                    history.looked_at = now;
                    let has_members = !self.interest.runs_with(topic.id()).is_empty();
                    if has_members {
                        history.used_at = now;
                    } else if is_due {
                        if has_unconfirmed {
                            // Entries that another cell still lacks are now lost, which it must
                            // notice.
                            partition.sequence.on_loss(now);
                        }
                        unused.push(topic.clone());
                        return;
                    }
                }
                if is_droppable {
                    review.kept.add(topic, now.saturating_sub(history.used_at));
                }
            });

            for topic in unused {
                partition.store.remove(&topic);
                // A change with the epoch 0 makes the standby remove the history.
                let removal = History::default().part(&topic, 0, Vec::new());
                self.send_records(id, partition.make_records(now, &topic, Some(&removal)));
            }
        });

        for topic in with_old_values {
            self.clone().expire_values(topic);
        }
        // An empty message with an unknown position makes the members read the history.
        for topic in in_doubt {
            self.send_to_members(&topic, Bytes::new(), Position::unknown(topic.id()), drop);
        }
    }
}

/// Copies the result of a broadcast into the outcomes of the entries that have an offset.
fn set_reached(outcomes: &mut [Appended], reached: &Reached) {
    for outcome in outcomes.iter_mut().filter(|outcome| outcome.offset > 0) {
        *outcome = Appended {
            verdict: Verdict::Done.into(),
            offset: outcome.offset,
            accepted: reached.accepted,
            nodes_unknown: reached.nodes_unknown,
            members_seen: reached.members_seen,
            busy_ms: reached.publisher_delay.as_millis() as u32,
        };
    }
}

/// Returns a page of the histories that follow `after` in its stage.
fn page_after(after: &Topic, store: &HistoryStore) -> Vec<Topic> {
    let next = |last: &Topic| {
        let (next, _) = store.first_from(Bound::Excluded(last))?;
        let is_same_stage = next.api == last.api && next.stage == last.stage;
        if is_same_stage { Some(next.clone()) } else { None }
    };
    std::iter::successors(next(after), next).take(stage_deletions::PAGE_MAX).collect()
}
