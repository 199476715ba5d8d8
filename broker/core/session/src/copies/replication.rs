//! Keeps the standby of a connection up to date, and responds to callers only once their outcome
//! would survive a takeover.
//!
//! The *owner* is the node that serves the connection. The *standby* is another node with a copy of
//! the connection. It gets each change in a numbered *record*, and can take over while the
//! *directory* (the cluster's replicated list of connections) names it. While a *replacement* is
//! about to become the standby, both nodes get the records. The *profile* (the connection's user,
//! groups, tags and permissions) is always sent as a whole.
//!
//! `Protection` tracks the standby's state. The connection is *alone* if no other node has a copy,
//! *settled* if it has a standby that can take over and is not being replaced, and has *moved* if
//! another node has taken it over.
//!
//! This file sends the records, and keeps the callers that wait: for a change of the profile, for
//! the end of the connection, or for a *permit*, the standby's promise not to take over for a short
//! time. A caller is a value of the type `R`, and gets its response through `Effects`.
//!
//! Invariants:
//!
//! * A change of the profile succeeds only once the standby has it, or can no longer take over.
//! * A connection is called gone only once the standby has dropped its copy, or can no longer take
//!   over.
//! * The owner acts for the client only while the standby cannot take over.
//! * One profile is in flight at a time, and later changes share the next.
//!
//! Checked by the simulation, above all in `assert_outcomes_hold`.

use std::collections::VecDeque;
use std::mem;

use bytes::Bytes;
use posthorn_cluster::leases::liveness::BootTime;
use posthorn_types::ids::NodeRun;
use posthorn_types::message::outcome::{DeliverError, Outcome};
use posthorn_types::message::publication::PublicationId;
use posthorn_types::queues::outbox::Progress;

use crate::copies::permit::{Permit, Permits};
use crate::copies::protection::{CancelledEffect, Protection, ProtectionStep};
use crate::copies::unreplicated_ack::UnreplicatedAck;
use crate::effects::{Effects, OutgoingRecord};
use crate::record::Record;

/// The most entries in `unmatched`. With more, they are sent to the standby without waiting for the
/// next profile.
const UNMATCHED_MAX: usize = 64;
/// The place of the replacement in `Protection::receivers`. The standby comes first.
const REPLACEMENT_INDEX: usize = 1;

/// The profile of a connection, as far as its replication needs it.
pub(crate) trait ReplicatedProfile {
    /// Whether the last copy is out of date.
    fn is_changed(&self) -> bool;

    fn set_changed(&mut self);

    /// Encodes the profile. From then on, it counts as unchanged.
    fn copy(&mut self) -> Bytes;

    /// Encodes the profile for another node than the standby. Unlike `copy`, this leaves a changed
    /// profile marked as changed, because the standby may still lack that change.
    fn copy_for_other_node(&mut self) -> Bytes {
        let was_changed = self.is_changed();
        let state = self.copy();
        if was_changed {
            self.set_changed();
        }
        state
    }
}

/// An effect that must not happen before the standby knows of it.
pub(crate) enum HeldEffect<R> {
    /// Writing the message with this number.
    Message(u64),
    /// The response to a sender whose message was held just before.
    Response(Progress, R),
}

/// News about the standby of a connection.
#[derive(Debug, Clone, Copy)]
pub enum StandbyEvent {
    /// The standby has responded to the records up to `last`. The error has the first record that
    /// it rejected, or `None` if it did not respond.
    Responded { standby: NodeRun, last: u64, result: Result<(), Option<u64>> },
    /// The *flush* for a new copy has ended: the wait for all messages that were published before
    /// the copy had joined the connection's groups and other topics. `is_flushed` says whether the
    /// owner has got them all. `first` is the copy's first record.
    Flushed { first: u64, is_flushed: bool },
    /// This [`NodeRun`] must no longer be the standby: it was evicted or is silent, or the
    /// connection has ended.
    Failed(NodeRun),
    /// The directory names this run as the standby.
    Named(NodeRun),
    /// The directory names the standby's replacement, which begins with this record. This node is
    /// still the owner.
    Replaced(u64),
    /// The directory names no standby, and this node is still the owner.
    Removed,
    /// Another node owns the connection.
    Moved,
}

/// The caller's next step after it has queued an effect that needs a permit.
pub enum QueuedEffect<R> {
    /// Perform this effect now. The connection has never had a standby, so no effect waits.
    Now(R),
    /// The effect is the first in the queue. The caller must perform it once it is permitted, and
    /// those that follow.
    First,
    /// The effect waits behind others, whose caller will perform it.
    Behind,
}

/// The owner's side of replication. A session has this from its first standby on.
pub(crate) struct Replication<R> {
    pub(crate) protection: Protection<HeldEffect<R>>,
    pub(crate) unreplicated_ack: UnreplicatedAck,
    /// Callers that wait for the response to a record, each with that record's number.
    record_waiters: Vec<(u64, R)>,
    /// The number of the last record with the profile, until it has a response.
    profile_in_flight: Option<u64>,
    /// If that record also went to a replacement: its number for the standby, and its number for
    /// the replacement. It is set until one of the two responds.
    twin_profile_records: Option<[u64; 2]>,
    /// The last publish of each publisher and topic whose filter has not matched the profile, until
    /// the standby is told (see `on_unmatched`).
    unmatched: Vec<PublicationId>,
    /// How often the profile was sent.
    pub(crate) profiles_sent: u64,
    /// Callers that wait until the standby has a change of the profile. Each has the number of the
    /// record with that change, or `None` until the profile is sent.
    profile_waiters: Vec<(Option<u64>, R)>,
    /// Callers that wait while the connection gets or loses a standby.
    settle_waiters: Vec<R>,
    ending: EndState<R>,
    permits: Permits<R>,
    /// Effects that wait for a permit. It is `Some` as long as a caller is busy performing them.
    /// The limit for the client's messages in flight bounds them.
    pub(crate) unpermitted_effects: Option<VecDeque<R>>,
}

/// Whether the connection has ended, and whether the standby knows that.
enum EndState<R> {
    Open,
    /// The connection has ended here, but the standby may have taken it over. `record` asks the
    /// standby to drop the copy.
    Unconfirmed {
        record: Option<u64>,
        callers: Vec<(R, Outcome)>,
    },
    /// No other node can continue the connection.
    Confirmed,
}

impl<R> Default for Replication<R> {
    fn default() -> Replication<R> {
        Replication {
            protection: Protection::default(),
            unreplicated_ack: UnreplicatedAck::default(),
            record_waiters: Vec::new(),
            profile_in_flight: None,
            twin_profile_records: None,
            unmatched: Vec::new(),
            profiles_sent: 0,
            profile_waiters: Vec::new(),
            settle_waiters: Vec::new(),
            ending: EndState::Open,
            permits: Permits::default(),
            unpermitted_effects: None,
        }
    }
}

impl<R> Replication<R> {
    /// Sends the records of a new copy. The caller gets its response once the standby has applied
    /// the first record.
    pub(crate) fn begin(
        &mut self,
        standby: NodeRun,
        records: Vec<Record>,
        caller: R,
        out: &mut Effects<R>,
    ) {
        if self.protection.is_alone() {
            self.profile_in_flight = None;
        }
        // A replacement is not bound by the permits that the present standby has given.
        self.permits.revoke(out);
        let first = self.protection.begin(standby, records.len() as u64);
        self.record_waiters.push((first, caller));
        self.profiles_sent += 1;
        let numbered = (first..).zip(records);
        out.records.extend(numbered.map(|(number, record)| OutgoingRecord {
            standby,
            number,
            record,
        }));
    }

    /// Sends a record to the standby and its replacement, if there are any. Returns the record's
    /// number for the standby.
    pub(crate) fn send(
        &mut self,
        record: impl FnOnce() -> Record,
        out: &mut Effects<R>,
    ) -> Option<u64> {
        let standby = self.protection.standby()?;
        let number = self.protection.allocate_record()?;
        let record = record();
        if let Some((replacement, its_number)) = self.protection.receivers().nth(REPLACEMENT_INDEX)
        {
            out.records.push(OutgoingRecord {
                standby: replacement,
                number: its_number,
                record: record.clone(),
            });
        }
        out.records.push(OutgoingRecord { standby, number, record });
        Some(number)
    }

    /// Sends the client's last acknowledgement, if the standby lacks it.
    pub(crate) fn replicate_ack(&mut self, out: &mut Effects<R>) {
        if let Some(number) = self.unreplicated_ack.take() {
            self.send(|| Record::Acknowledged(number), out);
        }
    }

    /// Notes a publish whose filter has not matched the profile. The standby learns of it before
    /// the next profile.
    ///
    /// The publish may reach the standby after that next profile, and match it. The standby would
    /// then keep a message that the owner has skipped. So it must have the owner's decision first.
    /// While both nodes have the same profile, they decide alike, and no record is needed.
    pub(crate) fn on_unmatched(
        &mut self,
        id: PublicationId,
        profile: &impl ReplicatedProfile,
        out: &mut Effects<R>,
    ) {
        self.unmatched.retain(|other| (other.publisher, other.topic) != (id.publisher, id.topic));
        self.unmatched.push(id);
        if profile.is_changed() || self.unmatched.len() > UNMATCHED_MAX {
            self.send_unmatched(out);
        }
    }

    fn send_unmatched(&mut self, out: &mut Effects<R>) {
        for id in mem::take(&mut self.unmatched) {
            self.send(|| Record::PassedOver(id), out);
        }
    }

    /// Sends the profile. The callers that wait for an unsent change then wait for this record.
    pub(crate) fn send_profile(
        &mut self,
        profile: &mut impl ReplicatedProfile,
        out: &mut Effects<R>,
    ) {
        self.send_unmatched(out);
        self.profiles_sent += 1;
        self.profile_in_flight = self.send(|| Record::State(profile.copy()), out);
        if let Some((number, (_, twin_number))) =
            self.profile_in_flight.zip(self.protection.receivers().nth(REPLACEMENT_INDEX))
        {
            self.twin_profile_records = Some([number, twin_number]);
        }
        for (record, _) in &mut self.profile_waiters {
            *record = record.or(self.profile_in_flight);
        }
    }

    /// Responds once all changes of the profile so far would survive a takeover.
    pub(crate) fn confirm_profile(
        &mut self,
        profile: &mut impl ReplicatedProfile,
        caller: R,
        out: &mut Effects<R>,
    ) {
        let is_replicated = !profile.is_changed() && self.profile_in_flight.is_none();
        if is_replicated && !self.protection.has_moved() {
            out.respond(caller, Ok(()));
            return;
        }

        // The profile in flight has all changes, unless there was a further one.
        let record = if profile.is_changed() { None } else { self.profile_in_flight };
        self.profile_waiters.push((record, caller));
        self.review(profile, out);
    }

    /// Whether the owner may act for the client now. Besides giving a permit, the standby must have
    /// confirmed the records up to the number `record`.
    pub(crate) fn permit(&mut self, now: BootTime, record: u64) -> Permit {
        // No permit is needed if no standby can take over: the directory names none, or the standby
        // knows of the end.
        if self.protection.has_moved() {
            Permit::Lost
        } else if self.protection.is_unnamed()
            || matches!(self.ending, EndState::Confirmed)
            || (self.permits.is_valid(now) && record <= self.protection.confirmed())
        {
            Permit::Granted
        } else {
            Permit::Pending
        }
    }

    /// Requests a permit, and responds once it is worth calling `permit` again with `record`.
    /// Returns the caller instead if the standby cannot be asked, because the directory is about to
    /// change.
    pub(crate) fn request_permit(
        &mut self,
        (now, record): (BootTime, u64),
        caller: R,
        out: &mut Effects<R>,
    ) -> Option<R> {
        if self.permit(now, record) != Permit::Pending {
            out.respond(caller, Ok(()));
        } else if !self.protection.gives_permits() {
            return Some(caller);
        } else if let Some(duration) =
            self.permits.request(now, self.protection.upcoming_record(), caller)
        {
            self.send(|| Record::Permit(duration), out);
        }
        None
    }

    /// Sends `record`, which asks the standby to take over. The caller gets its response once the
    /// standby has, or has failed to.
    pub(crate) fn hand_over(
        &mut self,
        record: Record,
        profile: &mut impl ReplicatedProfile,
        caller: R,
        out: &mut Effects<R>,
    ) {
        let standby = match self.protection.standby() {
            Some(standby) if self.protection.is_settled() => standby,
            Some(_) | None => {
                out.respond(caller, Err(DeliverError::Unknown));
                return;
            }
        };

        self.replicate_ack(out);
        // The profile includes the counter of events sent to backends, which the standby continues.
        self.send_profile(profile, out);

        let number = self.protection.upcoming_record();
        self.protection.hand_over();
        self.permits.revoke(out);
        out.records.push(OutgoingRecord { standby, number, record });
        self.record_waiters.push((number, caller));
    }

    /// Responds once the connection has a standby that is not being replaced, or with an error once
    /// it has none.
    pub(crate) fn when_settled(
        &mut self,
        profile: &mut impl ReplicatedProfile,
        caller: R,
        out: &mut Effects<R>,
    ) {
        self.settle_waiters.push(caller);
        self.review(profile, out);
    }

    /// Ends the connection for good, and gives up its standby. Returns the effects that may happen
    /// now.
    ///
    /// The caller gets its outcome once no other node can continue the connection, or `MOVED` if
    /// one does.
    pub(crate) fn end(
        &mut self,
        profile: &mut impl ReplicatedProfile,
        caller: Option<(R, Outcome)>,
        out: &mut Effects<R>,
    ) -> Vec<HeldEffect<R>> {
        let mut released = Vec::new();
        if matches!(self.ending, EndState::Open) {
            let sent = self.send(|| Record::End, out);
            // The standby's response proves nothing if the directory may name its replacement
            // instead.
            let record = if self.protection.may_be_replaced() { None } else { sent };
            self.ending = EndState::Unconfirmed { record, callers: Vec::new() };
            // Treating the standby as failed removes it from the directory.
            if let Some(standby) = self.protection.standby() {
                released = self.on_event(StandbyEvent::Failed(standby), profile, out);
            }
        }

        match (&mut self.ending, caller) {
            (EndState::Unconfirmed { callers, .. }, Some(caller)) => callers.push(caller),
            (_, Some((caller, outcome))) => out.respond(caller, outcome),
            (_, None) => (),
        }
        self.review(profile, out);
        released
    }

    /// Whether the connection has certainly ended, or has certainly moved.
    pub(crate) fn is_end_decided(&self) -> bool {
        matches!(self.ending, EndState::Confirmed) || self.protection.has_moved()
    }

    /// Applies news about the standby. Returns the effects that may happen now.
    pub(crate) fn on_event(
        &mut self,
        event: StandbyEvent,
        profile: &mut impl ReplicatedProfile,
        out: &mut Effects<R>,
    ) -> Vec<HeldEffect<R>> {
        let former_receivers = self.protection.receivers();
        let ProtectionStep { effects, change } = match event {
            StandbyEvent::Responded { standby, last, result } => {
                self.on_response(last, result.is_ok(), profile, out);
                match result {
                    Ok(()) => self.protection.on_confirmed(standby, last),
                    Err(rejected) => self.protection.on_failed(standby, rejected),
                }
            }
            StandbyEvent::Flushed { first, is_flushed: true } => {
                let step = self.protection.on_synchronized(first);
                if self.protection.is_protected() {
                    // The connection already has a standby, so the new copy is a replacement. The
                    // directory names it only once it has confirmed a further record. So send one
                    // that changes nothing. The standby would drop a copy that is idle and no
                    // longer named.
                    self.send(|| Record::Acknowledged(0), out);
                }
                step
            }
            StandbyEvent::Flushed { first, .. } => self.protection.on_unsynchronized(first),
            StandbyEvent::Failed(standby) => self.protection.on_failed(standby, None),
            StandbyEvent::Named(standby) => {
                self.protection.on_named(standby);
                ProtectionStep::nothing()
            }
            StandbyEvent::Replaced(first) => {
                // A pending request for a permit has a record number of the former standby.
                self.permits.revoke(out);
                self.protection.on_replaced(first)
            }
            StandbyEvent::Removed => self.protection.on_removed(),
            // The connection has not really moved. The directory has no owner for it because it has
            // ended.
            StandbyEvent::Moved if matches!(self.ending, EndState::Confirmed) => {
                self.protection.on_removed()
            }
            StandbyEvent::Moved => {
                for CancelledEffect { effect, may_be_known } in self.protection.on_moved() {
                    // A held message needs nothing here. Only its sender gets a response.
                    let HeldEffect::Response(_, caller) = effect else { continue };
                    let error =
                        if may_be_known { DeliverError::Unknown } else { DeliverError::MOVED };
                    out.respond(caller, Err(error));
                }
                ProtectionStep::nothing()
            }
        };

        if self.protection.is_settled() {
            // End the copies that are no longer needed. Publishes would count them as members.
            for (standby, last) in
                former_receivers.filter(|(run, _)| Some(*run) != self.protection.standby())
            {
                out.records.push(OutgoingRecord { standby, number: last + 1, record: Record::End });
            }
        }
        out.change = change.or(out.change);
        self.review(profile, out);
        effects
    }

    /// Responds to the callers that wait for the record with this number. `is_confirmed` says
    /// whether the standby has accepted it.
    fn on_response(
        &mut self,
        record: u64,
        is_confirmed: bool,
        profile: &mut impl ReplicatedProfile,
        out: &mut Effects<R>,
    ) {
        let waiters = self.record_waiters.extract_if(.., |(awaited, _)| *awaited == record);
        let outcome = if is_confirmed { Ok(()) } else { Err(DeliverError::Unknown) };
        out.respond_to_all(waiters.map(|(_, caller)| caller), outcome);

        // If a profile went to two nodes, both must confirm it. So after a confirmation, go on
        // waiting for the other node's record. After a failure, wait for this record, which the
        // next step treats as failed.
        if let Some(twins) = self.twin_profile_records.take_if(|twins| twins.contains(&record)) {
            let [for_standby, for_replacement] = twins;
            let other = if for_standby == record { for_replacement } else { for_standby };
            self.redirect_profile_waiters(
                for_standby,
                Some(if is_confirmed { other } else { record }),
            );
        }
        let was_profile = self.profile_in_flight.take_if(|sent| *sent == record).is_some();
        if was_profile && !is_confirmed {
            // The profile must be sent again.
            profile.set_changed();
            self.redirect_profile_waiters(record, None);
        }

        if is_confirmed {
            let changes = self.profile_waiters.extract_if(.., |(sent, _)| *sent == Some(record));
            out.respond_to_all(changes.map(|(_, caller)| caller), Ok(()));
            if matches!(self.ending, EndState::Unconfirmed { record: Some(end), .. } if end == record)
            {
                self.confirm_end(out);
            }
        }
    }

    /// Makes the callers that wait for the profile in the record `former` wait for `record`
    /// instead. With `None`, they wait for the next profile.
    fn redirect_profile_waiters(&mut self, former: u64, record: Option<u64>) {
        let awaited = self
            .profile_waiters
            .iter_mut()
            .map(|(sent, _)| sent)
            .chain([&mut self.profile_in_flight]);
        for sent in awaited.filter(|sent| **sent == Some(former)) {
            *sent = record;
        }
    }

    /// Responds to the callers whose outcome has become certain, and sends the profile if callers
    /// wait for that.
    fn review(&mut self, profile: &mut impl ReplicatedProfile, out: &mut Effects<R>) {
        let is_alone = self.protection.is_alone();
        let has_moved = self.protection.has_moved();
        if self.protection.gives_permits() {
            self.permits.on_confirmed(self.protection.confirmed(), out);
        } else {
            self.permits.revoke(out);
        }
        match &mut self.ending {
            EndState::Unconfirmed { callers, .. } if has_moved => {
                let callers = mem::take(callers).into_iter().map(|(caller, _)| caller);
                out.respond_to_all(callers, Err(DeliverError::MOVED));
                out.wakes = true;
            }
            EndState::Unconfirmed { .. } if is_alone => self.confirm_end(out),
            EndState::Open | EndState::Unconfirmed { .. } | EndState::Confirmed => (),
        }

        // Without a standby, changes need no confirmation. Otherwise send the profile if a caller
        // waits for an unsent change, and no profile is in flight.
        if is_alone || has_moved {
            let changes =
                mem::take(&mut self.profile_waiters).into_iter().map(|(_, caller)| caller);
            out.respond_to_all(changes, if has_moved { Err(DeliverError::MOVED) } else { Ok(()) });
        } else if self.profile_in_flight.is_none()
            && self.profile_waiters.iter().any(|(record, _)| record.is_none())
            && !self.protection.is_handing_over()
        {
            self.send_profile(profile, out);
        }

        if self.protection.is_settled() {
            out.respond_to_all(mem::take(&mut self.settle_waiters), Ok(()));
        } else if is_alone || has_moved {
            out.respond_to_all(mem::take(&mut self.settle_waiters), Err(DeliverError::Unknown));
        }
    }

    /// Notes that no other node can continue the connection, and responds to the callers that wait
    /// for that.
    fn confirm_end(&mut self, out: &mut Effects<R>) {
        if let EndState::Unconfirmed { callers, .. } =
            mem::replace(&mut self.ending, EndState::Confirmed)
        {
            for (caller, outcome) in callers {
                out.respond(caller, outcome);
            }
            // The Close frame has waited for this.
            out.wakes = true;
        }
    }
}
