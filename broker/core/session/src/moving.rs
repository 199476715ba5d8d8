//! The methods of a session with which its connection can move to another node.
//!
//! The *owner* is the node that serves the connection. It sends each change in a numbered
//! [`Record`] to the *standby*, another node, which applies it to its *copy* of the session. The
//! standby takes over if the owner fails, or asks it to. Only the connection of a client that can
//! resume has a standby.
//!
//! The file has three parts: the owner's side, its [`Permit`]s, and the standby's side. A method
//! with a `caller: R` responds by adding an outcome to `out`, in the same call or a later one.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use posthorn_cluster::leases::liveness::BootTime;
use posthorn_types::close::CloseCause;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::{NodeId, NodeRun};
use posthorn_types::limits::key_budget::KeyKind;
use posthorn_types::message::filter::Filter;
use posthorn_types::message::outcome::{DeliverError, SessionDetails};
use posthorn_types::message::publication::PublicationId;
use posthorn_types::message::topic::TopicId;

use crate::copies::permit::Permit;
use crate::copies::protection::Protection;
use crate::copies::replication::ReplicatedProfile;
use crate::copies::standby::Standby;
use crate::effects::Effects;
use crate::messages::budget::Budget;
use crate::profile::{CopiedProfile, GroupClientState};
use crate::protocol::Protocol;
use crate::queues::SessionRole;
use crate::queues::owner::Owner;
use crate::record::{CopyRecord, MessageRecord, Record};
use crate::requests::pending_requests::PendingClientRequests;
use crate::{Queued, QueuedEffect, Session, StandbyEvent};

/// The size that a copy's first record aims at, because nodes do not send much larger requests. The
/// idempotency keys get the bytes that the profile leaves.
const COPY_BYTES: usize = 4 * 1024 * 1024;
/// The encoded size of the idempotency key of a post, and of a publish.
const POST_KEY_BYTES: usize = 40;
const PUBLISHED_KEY_BYTES: usize = 16;

/// The work that is left at the standby before an applied record may be confirmed.
#[derive(Debug, PartialEq, Eq)]
pub enum AppliedRecord {
    Done,
    /// The copy must be a member of exactly these groups.
    Groups(BTreeSet<Arc<str>>),
    /// This node must take the connection over.
    TakeOver,
    /// The copy must be dropped.
    Ended,
}

impl<R> Session<R> {
    // ---- at the owner ----

    /// The node that gets the records.
    pub fn standby(&self) -> Option<NodeRun> {
        self.queues.protection()?.standby()
    }

    /// Whether the connection would continue at another node if this one failed, because the
    /// cluster's directory names a standby with a complete copy.
    pub fn is_protected(&self) -> bool {
        self.queues
            .protection()
            .is_some_and(|protection| protection.is_protected() || protection.is_handing_over())
    }

    /// Whether `run` may own the connection, or may get it as its standby.
    pub fn may_depend_on(&self, run: NodeRun) -> bool {
        self.copied_from() == Some(run)
            || self.queues.protection().is_some_and(|protection| protection.may_depend_on(run))
    }

    /// Whether another node has taken the connection over.
    pub fn has_moved(&self) -> bool {
        self.queues.has_moved()
    }

    /// The number of the takeover that has brought the connection to this node, or 0 if it began
    /// here. A node numbers its takeovers from 1.
    pub fn takeover_number(&self) -> u64 {
        self.queues.owner().map_or(0, |owner| owner.takeover)
    }

    /// Describes the session for a backend or an operator. Returns `None` if the client cannot
    /// resume.
    pub fn details(&self, now: Instant) -> Option<SessionDetails> {
        let owner = self.queues.owner()?;
        Some(SessionDetails {
            disconnected_for: owner.suspended_at.map(|since| now.saturating_duration_since(since)),
            unacknowledged: owner.messages.len(),
            standby: if self.is_protected() {
                self.standby().map(|standby| standby.node)
            } else {
                None
            },
        })
    }

    /// Notes that the connection is to have a standby at all times, so a lost one must be replaced.
    pub fn set_wants_standby(&mut self) {
        if let Some(owner) = self.queues.role.owner() {
            owner.wants_standby = true;
        }
    }

    /// Whether the connection is to have a standby at all times. It may or may not have one now.
    pub fn wants_standby(&self) -> bool {
        self.queues.owner().is_some_and(|owner| owner.wants_standby)
            && self.is_reliable()
            && !self.is_over()
    }

    /// Whether the connection wants a standby, but would end with this node. A copy may be on its
    /// way.
    pub fn lacks_wanted_standby(&self) -> bool {
        self.wants_standby() && !self.is_protected()
    }

    /// Whether the connection wants a standby, has none, and no copy is on its way.
    pub fn should_begin_copy(&self) -> bool {
        self.wants_standby() && self.first_record_of_next_copy(None).is_some()
    }

    /// Returns the number that the first record of a new copy would get.
    ///
    /// `replaced` is the standby that the new copy is to replace, if any. Returns `None` if no copy
    /// can begin: the connection is over, cannot have a standby, or has a standby other than
    /// `replaced`, or its standby is just changing.
    pub fn first_record_of_next_copy(&self, replaced: Option<NodeRun>) -> Option<u64> {
        let protection = self.queues.protection();
        let allows_new_copy = protection.is_none_or(|protection| {
            protection.is_alone() || (protection.is_settled() && protection.standby() == replaced)
        });
        let first = protection.map_or(1, Protection::next_copy_start);
        if allows_new_copy && self.is_reliable() && !self.is_over() { Some(first) } else { None }
    }

    /// Sends a copy to `standby`. Call this only if `first_record_of_next_copy` allows it. The
    /// caller gets its response once the copy has joined the connection's topics.
    pub fn copy_to(
        &mut self,
        now: Instant,
        (standby, info): (NodeRun, &ConnectionInfo),
        caller: R,
        out: &mut Effects<R>,
    ) {
        let records = self.records(now, info);
        if let Some(owner) = self.queues.role.owner() {
            owner.replication.get_or_insert_default().begin(standby, records, caller, out);
        }
    }

    /// Returns the records that make a complete copy of the connection.
    pub(crate) fn records(&mut self, now: Instant, info: &ConnectionInfo) -> Vec<Record> {
        let Some(owner) = self.queues.role.owner() else { return Vec::new() };
        // The user may come from the handshake's credentials. Store it in the profile, so that the
        // copy has it in any case.
        let user = Box::<str>::from(self.profile.user(info).unwrap_or_default());
        self.profile.set_user(&user);
        let messages = &owner.messages;

        // If the copy is to replace a standby, that standby may still lack a change of the profile.
        // Unlike `copy`, `copy_for_other_node` does not mark that change as sent.
        let has_standby = owner.protection().is_some_and(Protection::is_settled);
        let state =
            if has_standby { self.profile.copy_for_other_node() } else { self.profile.copy() };

        // The idempotency keys of posts and those of publishes each get half of the remaining
        // bytes. Each kind keeps at least its allowance, the number of keys that needs no budget.
        let key_bytes = COPY_BYTES.saturating_sub(state.len()) / 2;
        let post_keys_max = KeyKind::Post.allowance().max(key_bytes / POST_KEY_BYTES);
        let published_keys_max = KeyKind::Carried.allowance().max(key_bytes / PUBLISHED_KEY_BYTES);
        let copy = Record::Copy(Box::new(CopyRecord {
            context: Bytes::from(info.encode()),
            state,
            // The sequence number just before that of the copy's first message.
            last: messages.iter().next().map_or(messages.last(), |(first, ..)| first - 1),
            received: owner.received.iter().collect(),
            published_keys: owner.received.copy_keys(now, published_keys_max),
            keys: self.recent_keys.copy(now, post_keys_max),
        }));

        let messages = messages.iter().map(|(number, frame, expires_at)| {
            let message =
                MessageRecord { number, expires_at, ..MessageRecord::from_frame(frame.clone()) };
            Record::Message(Box::new(message))
        });
        let pending =
            self.profile.pending_requests().into_iter().flat_map(PendingClientRequests::states);
        let requests = pending.map(|(request, state)| Record::Request(request, state));
        let awaited =
            owner.messages.awaited.iter().map(|message| Record::Awaited(Box::new(message)));
        [copy].into_iter().chain(messages).chain(awaited).chain(requests).collect()
    }

    /// Makes sure that the client never gets this publish, not even after a takeover. This is for
    /// example needed if the publish is a repetition. Only an owner can decide that, so a copy does
    /// nothing.
    pub fn pass_over(&mut self, now: Instant, id: PublicationId, out: &mut Effects<R>) {
        let Some(owner) = self.queues.role.owner() else { return };
        // If the connection has handled this publish before, the standby needs no further record.
        if owner.received.on_received(now, id)
            && let Some(replication) = &mut owner.replication
        {
            replication.send(|| Record::PassedOver(id), out);
        }
    }

    /// Like [`Session::pass_over`], for a publish whose filter does not match the connection. This
    /// usually needs no record, because the standby evaluates the filter alike.
    pub fn on_unmatched(&mut self, now: Instant, id: PublicationId, out: &mut Effects<R>) {
        // The client does not get this publish, so its idempotency key is not recorded.
        let id = PublicationId { key: None, ..id };
        // Passing over a publish also makes the standby drop the earlier ones of its publisher and
        // topic. But a connection that is over may have rejected those, and then its standby must
        // keep them.
        if self.is_over() {
            return;
        }
        let Some(owner) = self.queues.role.owner() else { return };
        if owner.received.on_received(now, id)
            && let Some(replication) = &mut owner.replication
        {
            replication.on_unmatched(id, &self.profile, out);
        }
    }

    /// Makes the standby drop these publishes, which it keeps for a takeover. This node has handled
    /// them, or never will.
    pub fn drop_from_copy(&mut self, ids: &[PublicationId], out: &mut Effects<R>) {
        if !self.is_over() {
            for id in ids {
                self.queues.replicate(|| Record::PassedOver(*id), out);
            }
        }
    }

    /// Checks that the standby still has its copy, by sending a record that changes nothing. The
    /// standby rejects the record if it has dropped the copy.
    pub fn check_copy(&mut self, out: &mut Effects<R>) {
        self.queues.replicate(|| Record::Acknowledged(0), out);
    }

    /// Replicates the client's last acknowledgement if it is old. Call this some seconds after
    /// [`Effects::has_unreplicated_ack`] was set.
    ///
    /// Returns `true` if a recent acknowledgement is left. The caller must then call this again
    /// later.
    pub fn replicate_old_ack(&mut self, now: Instant, out: &mut Effects<R>) -> bool {
        let Some(replication) = self.queues.role.replication() else { return false };
        if replication.unreplicated_ack.is_old(now) {
            replication.replicate_ack(out);
        }
        replication.unreplicated_ack.is_check_scheduled = !replication.unreplicated_ack.is_empty();
        replication.unreplicated_ack.is_check_scheduled
    }

    /// Applies news about the standby, and releases what was held back for it. If the connection
    /// has moved, asks the connection's task to close it.
    pub fn on_standby(&mut self, mut event: StandbyEvent, out: &mut Effects<R>) {
        // `Flushed` reports whether a new copy is complete. A connection that is over has rejected
        // the last messages, so its new copy would continue it without them. Treat that copy as
        // incomplete.
        if let StandbyEvent::Flushed { is_flushed, .. } = &mut event {
            *is_flushed &= !self.is_over();
        }

        let Some(owner) = self.queues.role.owner() else { return };
        let Some(replication) = &mut owner.replication else { return };
        let released = replication.on_event(event, &mut self.profile, out);
        owner.release(&mut self.queues.outbox, released, out);

        if matches!(event, StandbyEvent::Moved) && self.has_moved() {
            // The client continues at another node, so give up its open requests.
            self.responses(out).abandon();
            self.queues.close_request = Some(CloseCause::Moved);
            out.wakes = true;
        }
    }

    /// Responds once all changes of the profile so far would survive a takeover.
    pub fn confirm(&mut self, caller: R, out: &mut Effects<R>) {
        match self.queues.role.replication() {
            Some(replication) => replication.confirm_profile(&mut self.profile, caller, out),
            None => out.respond(caller, Ok(())),
        }
    }

    /// Like [`Session::confirm`], after a request that may have changed nothing, such as joining a
    /// group again. Even then, the standby must confirm the profile: it may have taken over
    /// unnoticed, and have a profile for which the request would make a difference.
    pub fn confirm_change(&mut self, caller: R, out: &mut Effects<R>) {
        let may_have_named_standby =
            self.queues.protection().is_some_and(|protection| !protection.is_unnamed());
        if may_have_named_standby {
            self.profile.set_changed();
        }
        self.confirm(caller, out);
    }

    /// Responds once the connection has a standby that is not being replaced, or with an error once
    /// it has none.
    pub fn when_settled(&mut self, caller: R, out: &mut Effects<R>) {
        match self.queues.role.replication() {
            Some(replication) => replication.when_settled(&mut self.profile, caller, out),
            None => out.respond(caller, Err(DeliverError::Unknown)),
        }
    }

    /// Asks the standby to take over, and responds with whether it has. The client must have no
    /// socket.
    pub fn hand_over(&mut self, caller: R, out: &mut Effects<R>) {
        match self.queues.role.replication() {
            Some(replication) => {
                replication.hand_over(Record::HandOver, &mut self.profile, caller, out);
            }
            None => out.respond(caller, Err(DeliverError::Unknown)),
        }
    }

    /// The *relay*: another node at which the client has resumed, and that forwards its socket to
    /// this node. It is set only if that node would take the connection over.
    pub fn relay(&self) -> Option<NodeId> {
        self.queues.owner()?.relay
    }

    /// Sets the relay. It stays set until the client loses this socket.
    pub fn set_relay(&mut self, relay: Option<NodeId>) {
        if let Some(owner) = self.queues.role.owner() {
            owner.relay = relay;
        }
    }

    /// Whether a *swap* (a handover to the relay) has brought the connection to this node, and the
    /// client's socket is not attached to this session yet. [`Session::suspend`] ends that wait.
    pub fn awaits_socket(&self) -> bool {
        self.queues.owner().is_some_and(|owner| owner.awaits_socket)
    }

    /// Notes that the socket has followed a swap. Returns `false` if none was awaited, so that the
    /// session must be resumed instead.
    pub fn take_socket(&mut self) -> bool {
        self.queues.role.owner().is_some_and(|owner| mem::take(&mut owner.awaits_socket))
    }

    // ---- permits ----
    //
    // A permit is the standby's promise not to take over for a short time. The owner needs one for
    // each *effect*: an action on the client's behalf, such as a publish.

    /// The number of the last record that was sent to a standby, or 0.
    pub fn last_record(&self) -> u64 {
        self.queues.protection().map_or(0, |protection| protection.upcoming_record() - 1)
    }

    /// Whether the standby lets this node act for the client now. It must also have confirmed the
    /// records up to `record`.
    pub fn permit(&mut self, now: BootTime, record: u64) -> Permit {
        match self.queues.role.replication() {
            Some(replication) => replication.permit(now, record),
            None => Permit::Granted,
        }
    }

    /// Asks the standby for a permit, and responds once it is worth checking again. Returns the
    /// caller instead if there is no standby to ask.
    pub fn request_permit(
        &mut self,
        now: BootTime,
        record: u64,
        caller: R,
        out: &mut Effects<R>,
    ) -> Option<R> {
        match self.queues.role.replication() {
            Some(replication) => replication.request_permit((now, record), caller, out),
            None => Some(caller),
        }
    }

    /// Queues an effect behind the earlier ones that wait for a permit. Returns what the caller
    /// must do next.
    pub fn queue_effect(&mut self, effect: R) -> QueuedEffect<R> {
        let Some(replication) = self.queues.role.replication() else {
            return QueuedEffect::Now(effect);
        };
        let next_step = if replication.unpermitted_effects.is_some() {
            QueuedEffect::Behind
        } else {
            QueuedEffect::First
        };
        replication.unpermitted_effects.get_or_insert_default().push_back(effect);
        next_step
    }

    /// Ends the work that [`QueuedEffect::First`] has begun, so that the next effect is `First`
    /// again. Returns `false`, and changes nothing, if effects are still queued.
    pub fn try_finish_effects(&mut self) -> bool {
        let Some(replication) = self.queues.role.replication() else { return true };
        replication.unpermitted_effects.take_if(|effects| effects.is_empty());
        replication.unpermitted_effects.is_none()
    }

    /// Takes the oldest effect that waits for a permit.
    pub fn pop_effect(&mut self) -> Option<R> {
        self.queues.role.replication()?.unpermitted_effects.as_mut()?.pop_front()
    }

    // ---- at the standby ----
    //
    // A copy gets publishes directly from their publishers. Such a message is *unnumbered* until a
    // record gives it a sequence number, or says that the owner has passed over it.

    /// Creates the copy of a connection of `owner` from its first record, which has this `number`.
    /// Returns it with the groups that it must join, or `None` if the record is malformed.
    pub fn from_copy(
        (now, budget): (Instant, &Arc<Budget>),
        (owner, number, copy): (NodeRun, u64, &CopyRecord),
        protocol: impl FnOnce(&str) -> Option<&'static dyn Protocol>,
    ) -> Option<(Session<R>, BTreeSet<Arc<str>>)> {
        let copied = CopiedProfile::decode(&copy.state)?;
        let client = GroupClientState {
            protocol: Some(protocol(&copied.subprotocol)?),
            ..GroupClientState::default()
        };
        let mut session = Session::new(budget, Some(client));
        session.become_copy(now, owner, number, copy);
        let groups = session.profile.restore(copied);
        Some((session, groups))
    }

    /// Makes this session a copy, with everything in the record but its profile. Returns the former
    /// role.
    pub(crate) fn become_copy(
        &mut self,
        now: Instant,
        owner: NodeRun,
        number: u64,
        copy: &CopyRecord,
    ) -> SessionRole<R> {
        for (key, fingerprint, age) in &copy.keys {
            let at = now.checked_sub(*age).unwrap_or(now);
            self.recent_keys.on_accepted(at, *key, *fingerprint, Queued::Kept);
        }
        // A copy's queues accept no messages until it takes over.
        self.queues.is_shut = true;
        let standby = Standby::new(now, owner, number, copy);
        mem::replace(&mut self.queues.role, SessionRole::Standby(Box::new(standby)))
    }

    /// The owner, if it has asked this copy to take over in a swap and will itself become the
    /// standby.
    pub fn swaps_with(&self) -> Option<NodeRun> {
        let standby = self.queues.standby()?;
        if standby.swap.as_ref()?.keeps_copy { Some(standby.owner) } else { None }
    }

    /// The run that has the connection, if this is a copy.
    pub fn copied_from(&self) -> Option<NodeRun> {
        Some(self.queues.standby()?.owner)
    }

    /// When this copy got its last record. `None` once this node has begun to take it over.
    pub fn copied_at(&self) -> Option<Instant> {
        let standby = self.queues.standby()?;
        if standby.is_taking_over { None } else { Some(standby.copied_at) }
    }

    /// Applies the record of `owner` with this number to a copy. Returns the work that is left, or
    /// `None` if the record is rejected.
    pub fn on_record(
        &mut self,
        now: Instant,
        owner: NodeRun,
        number: u64,
        record: Record,
    ) -> Option<AppliedRecord> {
        let limits = self.queues.budget().limits.unacknowledged;
        let standby = self.queues.role.standby()?;
        if !standby.accept_record(owner, number) {
            return None;
        }
        standby.copied_at = now;

        match record {
            // This kind of record only begins a new copy.
            Record::Copy(_) => return None,
            Record::Message(message) => {
                if let Some(position) = message.position {
                    self.profile.follows_mut().on_copied(position);
                }
                if let Some((key, fingerprint)) = message.key {
                    self.recent_keys.on_accepted(now, key, fingerprint, Queued::Kept);
                }
                standby.messages.on_numbered(now, limits, *message);
            }
            Record::Awaited(message) => standby.messages.on_awaited(*message),
            Record::PassedOver(id) => standby.messages.on_passed_over(now, id),
            Record::Acknowledged(number) => standby.messages.on_acknowledged(number),
            Record::Succeeded(ack_id) => self.profile.on_succeeded(ack_id),
            Record::State(state) => {
                return Some(AppliedRecord::Groups(
                    self.profile.restore(CopiedProfile::decode(&state)?),
                ));
            }
            Record::Permit(duration) => standby.promise(now, duration),
            Record::Request(request, state) => {
                self.profile.pending_requests_mut()?.set(&request, state);
            }
            Record::HandOver => {
                standby.on_handed_over(now);
                return Some(AppliedRecord::TakeOver);
            }
            Record::Swap(swap) => {
                standby.swap = Some(Box::new(swap));
                standby.on_handed_over(now);
                return Some(AppliedRecord::TakeOver);
            }
            Record::End => {
                self.queues.role = SessionRole::Simple;
                self.profile.forget_pending_requests();
                return Some(AppliedRecord::Ended);
            }
        }
        Some(AppliedRecord::Done)
    }

    /// Advances this copy's position in this node's log of broadcasts to the entry `last`. Returns
    /// the previous position, so that the caller can pass the copy the entries in between. Returns
    /// `None` if the copy lacks no entry, or this session is no copy.
    pub fn advance_in_log(&mut self, last: u64) -> Option<u64> {
        let standby = self.queues.role.standby()?;
        let before = mem::replace(&mut standby.log_position, last);
        if before < last { Some(before) } else { None }
    }

    /// Whether this copy knows what the owner has done with a published message.
    pub fn has_copied(&self, now: Instant, id: PublicationId) -> bool {
        matches!(&self.queues.role, SessionRole::Standby(copy) if copy.messages.received.has_received(now, id))
    }

    /// Returns the unnumbered publishes whose time of arrival `is_old`. This copy would deliver
    /// them after a takeover. Only the last publish of each publisher and topic is returned, and
    /// stands for the earlier ones.
    pub fn unnumbered(&self, is_old: impl Fn(Instant) -> bool) -> Vec<PublicationId> {
        self.queues
            .standby()
            .map(|standby| standby.messages.last_unnumbered_ids(is_old))
            .unwrap_or_default()
    }

    /// Notes that the message which this copy has just got was only for connections that match
    /// `filter`.
    pub fn on_filtered(&mut self, id: PublicationId, filter: &Filter) {
        if let Some(standby) = self.queues.role.standby() {
            standby.messages.on_filtered(id, filter);
        }
    }

    /// Drops the unnumbered messages whose filter does not match this copy's new profile, or that
    /// belong to `left_topics`. The copy's profile changes later than the owner's, so the copy has
    /// kept messages that the owner has already skipped.
    pub fn drop_passed_over(&mut self, info: &ConnectionInfo, left_topics: &BTreeSet<TopicId>) {
        if let Some(standby) = self.queues.role.standby() {
            standby
                .messages
                .drop_passed_over(left_topics, |filter| self.profile.matches(info, filter));
        }
    }

    /// Makes this copy reject all further records. Returns `false` if it was dropped before.
    pub fn begin_takeover(&mut self, now: Instant) -> bool {
        let Some(standby) = self.queues.role.standby() else { return false };
        standby.begin_takeover(now);
        true
    }

    /// How long the owner may still act for the client. The takeover must wait for that.
    pub fn promised_for(&self, now: Instant) -> Duration {
        let Some(standby) = self.queues.standby() else { return Duration::ZERO };
        standby.promised_until.saturating_duration_since(now)
    }

    /// Turns this copy into the owner's session. `takeover` is the number of this takeover at this
    /// node.
    pub fn take_over(&mut self, now: Instant, takeover: u64, out: &mut Effects<R>) {
        let SessionRole::Standby(standby) =
            mem::replace(&mut self.queues.role, SessionRole::Simple)
        else {
            return;
        };
        let limits = self.queues.charge.budget.limits.unacknowledged;
        // Skip the numbers of events that the former owner may have sent to backends.
        self.profile.events += standby.unknown_events();
        let owner = Owner {
            takeover,
            ..Owner::from_standby(now, *standby, limits, &mut self.queues.outbox, out)
        };
        if !owner.messages.is_recoverable() {
            self.queues.close_request = Some(CloseCause::Unacknowledged);
        }
        self.queues.role = SessionRole::Owner(Box::new(owner));
        self.queues.is_shut = false;
        // Respond to the client's open requests, because their real responses will never come.
        self.responses(out).on_taken_over(now);
    }
}
