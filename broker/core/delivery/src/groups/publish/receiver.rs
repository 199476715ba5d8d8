//! Applies a broadcast to this node's members of its *topic* (a group, a user or a whole stage).
//!
//! Some members are only *copies*: another node owns the connection, and this node is its
//! *standby*, which takes over if the owner fails. A publish also reaches the copies. A request
//! that counts, lists or changes members leaves copies alone. Its response reports them, so that
//! the sender asks again for those that this node has taken over meanwhile.
//!
//! A publish can succeed through the standbys while an owner is silent, and reach that owner much
//! later. So a publish from another node first passes the *gate* (`standby::gate`), which drops it
//! if it has already succeeded without this node.
//!
//! A topic with few members gets a request at once. A large one gets it in a *round*
//! (`local::rounds`), which visits a slice of the members at a time. Delivering one message to the
//! members is a *fan-out*.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::ReentrantMutex;
use posthorn_session::Session;
use posthorn_session::effects::Effects;
use posthorn_session::messages::outgoing::{Encodings, Outgoing};
use posthorn_types::ids::NodeRun;
use posthorn_types::message::command::AudienceRequest;
use posthorn_types::message::outcome::{DeliverError, Reached};
use posthorn_types::message::publication::PublicationId;
use posthorn_types::message::topic::Topic;
use posthorn_types::queues::outbox::Progress;
use posthorn_types::sync::{LockRank, Ranked};

use crate::commands::Commands;
use crate::groups::publish::evicted;
use crate::groups::publish::member_command::MemberCommand;
use crate::groups::publish::page_window::{PageWindow, WindowScan};
use crate::histories::client::readers::Readers;
use crate::host::{BoxThen, Host, LeaseStatus, Responder, Synchronized};
use crate::local::LocalConnections;
use crate::local::fan_out::{CopyDelivery, FanOut, FanOutSlice};
use crate::local::handle::Handle;
use crate::local::rounds::{RoundRequest, SliceVisitor};
use crate::peers::request::{Broadcast, BroadcastOutcome};
use crate::resuming::standby::copies::Copies;
use crate::resuming::standby::fail_over::may_fail_over;
use crate::resuming::standby::gate::{GateDecision, PublishGate};

/// Receives the broadcasts of all nodes, including this one.
pub(crate) struct BroadcastReceiver<H: Host> {
    host: Arc<H>,
    local: Arc<LocalConnections<H>>,
    readers: Arc<Readers<H>>,
    copies: Arc<Copies<H>>,
    commands: Arc<Commands<H>>,
    gate: Arc<PublishGate<H>>,
    /// Locks for publishes with an idempotency key, chosen by the hash of the topic. A publish
    /// holds its lock from recording its key until its message is queued. Otherwise a retry could
    /// find the key and succeed before the first attempt is queued. The caller's next message could
    /// then overtake the first attempt.
    key_locks: [Ranked<ReentrantMutex<()>>; 64],
}

/// A publish to a large topic, which waits for a round.
struct LargePublish<H: Host> {
    receiver: Arc<BroadcastReceiver<H>>,
    request: AudienceRequest,
    publication: Option<PublicationId>,
    encodings: Encodings,
    fan_out: FanOut,
}

/// Delivers a `LargePublish` to one slice of the members.
struct LargeSlice<'p, H: Host> {
    publish: &'p LargePublish<H>,
    slice: FanOutSlice<'p, H>,
}

impl<H: Host> BroadcastReceiver<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        local: &Arc<LocalConnections<H>>,
        readers: &Arc<Readers<H>>,
        copies: &Arc<Copies<H>>,
        commands: &Arc<Commands<H>>,
        gate: &Arc<PublishGate<H>>,
    ) -> Arc<Self> {
        Arc::new(BroadcastReceiver {
            host: host.clone(),
            local: local.clone(),
            readers: readers.clone(),
            copies: copies.clone(),
            commands: commands.clone(),
            gate: gate.clone(),
            key_locks: std::array::from_fn(|_| {
                Ranked::new(LockRank::PublishTurn, ReentrantMutex::new(()))
            }),
        })
    }

    /// Handles a request from another node. The sender has addressed it to the [`NodeRun`]
    /// `run`.
    pub(crate) fn on_request(
        self: &Arc<Self>,
        run: NodeRun,
        broadcast: &Broadcast,
        then: BoxThen<BroadcastOutcome>,
    ) {
        let Some(id) = broadcast.publication else {
            // Only numbered requests go through the gate.
            self.on_gate_decision(run, broadcast, GateDecision::Apply, then);
            return;
        };
        let may_skip = may_fail_over(&broadcast.request);
        if let Some(decision) = self.gate.try_pass(id, may_skip) {
            self.on_gate_decision(run, broadcast, decision, then);
            return;
        }
        let this = self.clone();
        let broadcast = broadcast.clone();
        let pass = move |decision| this.on_gate_decision(run, &broadcast, decision, then);
        self.gate.wait(id, may_skip, Box::new(pass));
    }

    /// Applies or drops a request, as the gate has decided.
    fn on_gate_decision(
        self: &Arc<Self>,
        run: NodeRun,
        broadcast: &Broadcast,
        decision: GateDecision,
        mut then: BoxThen<BroadcastOutcome>,
    ) {
        if decision == GateDecision::Drop {
            then(Ok(Reached::default()));
            return;
        }

        // If the publisher's run has been evicted (ended by the cluster), a member may have moved
        // away without this message. The response must then say that the outcome is uncertain. The
        // gate is active only if this node uses copies.
        let missable_id = match broadcast.publication {
            Some(id) if evicted::may_be_missed(&broadcast.request) => Some(id),
            _ => None,
        };
        if self.gate.is_active() && evicted::has_outlived_its_run(&*self.host, missable_id) {
            then = Box::new(|total| then(evicted::mark_uncertain(total)));
        }

        if run_for(self.host.lease_status(), &broadcast.request) == Some(run) {
            self.apply(run, broadcast, then);
        } else if !broadcast.request.is_publish() && has_ended(self.host.lease_status(), run) {
            // The sender would take a rejection for a pause. It must instead repeat the request
            // until it has learned where the run's members have gone.
            then(Ok(Reached { is_incomplete: true, ..Reached::default() }));
        } else {
            // The run has ended, or may not act now.
            then(evicted::check_publisher(&*self.host, missable_id, Err(DeliverError::FENCED)));
        }
    }

    /// Applies a request to the members of `run`, which is this node's. Continues once the outcome
    /// for all of them is known.
    pub(super) fn apply(
        self: &Arc<Self>,
        run: NodeRun,
        broadcast: &Broadcast,
        then: BoxThen<BroadcastOutcome>,
    ) {
        let request = &broadcast.request;
        if self.local.rounds.is_full(&request.topic) {
            // Too many requests already wait for the topic's rounds.
            then(Ok(Reached::unknown_node()));
            return;
        }
        if let Some(post) = request.command.post() {
            let outgoing = Outgoing::for_topic(post, &request.topic, broadcast.publication);
            self.publish(request, outgoing, then);
            return;
        }

        let request = request.clone();
        if request.taken_over_after.is_none() {
            // This is the sender's first request. Apply it at once: if it waited, a member could
            // move to a node that the sender does not know of.
            let scan = WindowScan::for_request(&self.local, &request);
            let command = self.member_command(run, request, then);
            match scan {
                Some(scan) => scan.run(Box::new(|window| command.apply_to_window(window))),
                None => command.apply(),
            }
            return;
        }

        // The sender asks again, for the members that this node has taken over meanwhile. First
        // learn from the cluster's directory which runs have ended, for which a zero timeout is
        // enough. Then let the takeovers in progress finish.
        let this = self.clone();
        self.host.synchronize(Some(Duration::ZERO), move |synchronized| {
            if synchronized == Synchronized::Nothing {
                then(Ok(Reached::unknown_node()));
                return;
            }
            let copies = this.copies.clone();
            let scan = WindowScan::for_request(&this.local, &request);
            let topic = request.topic.clone();
            let command = this.member_command(run, request, then);
            let Some(scan) = scan else {
                let members = this.local.members.snapshot(&topic).into_iter();
                copies.finish_takeovers(members, move |()| command.apply());
                return;
            };
            scan.run(Box::new(move |window: PageWindow<H>| {
                let members = window.members.clone().into_iter();
                copies.finish_takeovers(members, move |()| command.apply_to_window(window));
            }));
        });
    }

    /// Delivers a message to the members of a small topic at once, or queues it for a round.
    fn publish(
        self: &Arc<Self>,
        request: &AudienceRequest,
        outgoing: Outgoing<'_>,
        then: BoxThen<BroadcastOutcome>,
    ) {
        let local = &self.local;
        let topic = &request.topic;
        let has_key = outgoing.publication.is_some_and(|id| id.key.is_some());
        let turn = if has_key { Some(self.key_lock_for(topic).lock()) } else { None };
        let fan_out =
            match FanOut::begin(local, request, &outgoing, || self.copies.takeovers(), then) {
                Ok(fan_out) => fan_out,
                Err(then) => {
                    // The idempotency key belongs to another message.
                    drop(turn);
                    then(Err(DeliverError::KeyReused));
                    return;
                }
            };

        // Members that join after `note_arrival` never get the message. A sender that waits until
        // each member is written to, or has answered, would count such a member as a failure. So
        // its publish is noted only once the recipients are chosen.
        let waits_for_members = outgoing.post.progress != Progress::Accepted;
        if !waits_for_members {
            self.note_arrival(outgoing.publication);
        }
        let Some(members) = local.rounds.members_if_few(topic) else {
            self.queue_for_round(request, outgoing.publication, fan_out);
            return;
        };
        if waits_for_members {
            self.note_arrival(outgoing.publication);
        }
        let outgoing = outgoing.shared_by(members.len(), None);
        let mut slice = fan_out.slice(local, request, outgoing, CopyDelivery::Queued);
        // A *record* replicates a change of a session to its standby.
        let mut has_records = false;
        for member in members.iter() {
            if slice.needs_visit(member) {
                member.with(|session, out| {
                    slice.visit(member, session, out);
                    has_records |= !out.records.is_empty();
                });
            }
        }
        let lagging = slice.finish();
        drop(turn);

        // These members read the topic's history, and must fetch earlier messages first.
        self.readers.catch_up(topic, lagging);
        if has_records {
            fan_out.wait_for_standbys(local);
        }
        let waited_for_round = Duration::ZERO;
        fan_out.finish(local, &topic.api, waited_for_round);
    }

    /// The lock that orders the topic's publishes with an idempotency key.
    fn key_lock_for(&self, topic: &Topic) -> &Ranked<ReentrantMutex<()>> {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(topic);
        &self.key_locks[usize::from(hash.to_le_bytes()[0]) % self.key_locks.len()]
    }

    /// Records that a publish has arrived, if this node uses copies. Members that join from now on
    /// never get that publish.
    fn note_arrival(&self, publication: Option<PublicationId>) {
        if let Some(id) = publication
            && self.gate.is_active()
        {
            self.local.members.recent.insert(self.host.now(), id);
        }
    }

    /// Queues a publish for the next round of its topic. If copies need the publish, it is also
    /// appended to the log of broadcasts, which all copies share. If that log must then be trimmed,
    /// the trimming is queued behind the publish.
    fn queue_for_round(
        self: &Arc<Self>,
        request: &AudienceRequest,
        publication: Option<PublicationId>,
        fan_out: FanOut,
    ) {
        let LocalConnections { log, rounds, .. } = &*self.local;
        let trim = match publication {
            Some(id) if self.copies.need_log() && fan_out.may_reach_copies() => {
                log.append(self.host.now(), id, request)
            }
            _ => None,
        };
        let publish = LargePublish {
            receiver: self.clone(),
            request: request.clone(),
            publication,
            encodings: Encodings::default(),
            fan_out,
        };
        rounds.push(&request.topic, Box::new(publish));
        if let Some(trim) = trim {
            rounds.push(&request.topic, Box::new(trim));
        }
    }

    fn member_command(
        &self,
        run: NodeRun,
        request: AudienceRequest,
        then: BoxThen<BroadcastOutcome>,
    ) -> Box<MemberCommand<H>> {
        let takeovers = self.copies.takeovers();
        MemberCommand::new(&self.local, &self.commands, run, takeovers, request, then)
    }
}

impl<H: Host> RoundRequest<H> for LargePublish<H> {
    fn payload_bytes(&self) -> usize {
        self.request.command.post().map_or(0, |post| post.body.bytes())
    }

    fn visitor(&self, member_count: usize) -> Box<dyn SliceVisitor<H> + '_> {
        let LargePublish { receiver, request, publication, encodings, fan_out } = self;
        let post = request.command.post().expect("only posts are published");
        // The recipients are chosen now. `publish` has left this note to the round if the sender
        // waits for the members.
        if post.progress != Progress::Accepted {
            receiver.note_arrival(*publication);
        }
        let outgoing = Outgoing::for_topic(post, &request.topic, *publication)
            .shared_by(member_count, Some(encodings));
        let slice = fan_out.slice(&receiver.local, request, outgoing, CopyDelivery::Logged);
        Box::new(LargeSlice { publish: self, slice })
    }

    fn finish(self: Box<Self>, waited: Duration) {
        self.fan_out.finish(&self.receiver.local, &self.request.topic.api, waited);
    }
}

impl<H: Host> SliceVisitor<H> for LargeSlice<'_, H> {
    fn needs_visit(&mut self, member: &Handle<H>) -> bool {
        self.slice.needs_visit(member)
    }

    fn visit(
        &mut self,
        member: &Arc<Handle<H>>,
        session: &mut Session<Responder>,
        out: &mut Effects<Responder>,
    ) {
        self.slice.visit(member, session, out);
    }

    fn finish(self: Box<Self>) {
        let LargePublish { receiver, request, .. } = self.publish;
        receiver.readers.catch_up(&request.topic, self.slice.finish());
    }
}

/// The run under which this node may apply a request. A publish is delivered even while the node is
/// paused, which means that its lease has expired. Otherwise its clients would miss the message.
pub(super) fn run_for(lease: LeaseStatus, request: &AudienceRequest) -> Option<NodeRun> {
    if request.is_publish() { lease.run } else { lease.may_act() }
}

/// Whether a run of this node has certainly ended: it has left the cluster, or has a successor.
pub(super) fn has_ended(lease: LeaseStatus, run: NodeRun) -> bool {
    lease.left == Some(run) || lease.run.is_some_and(|later| run.incarnation < later.incarnation)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use posthorn_types::ids::NodeId;

    use super::*;
    use crate::Delivery;
    use crate::tests::*;

    const THIRD: NodeRun = NodeRun { node: NodeId(2), incarnation: 1 };

    /// Two attempts of a publish arrive on two threads at once.
    #[test]
    fn a_second_attempt_is_not_answered_before_the_first_is_queued() {
        let node = node(&[HERE]);
        let member = open(&node, 1, "room");
        let (started, caller) = mpsc::channel();
        let shared = node.clone();
        // The first attempt has noted its key, and has not reached the member yet.
        node.host.before_next_fan_out(move || {
            let is_held_back = shared.receiver.key_locks.iter().any(Ranked::is_locked);
            let (finished, wait) = mpsc::channel();
            let caller = thread::spawn(move || {
                publish_once(&shared, THIRD, 1, "first");
                publish_once(&shared, THIRD, 2, "second");
                // Nobody listens if this thread was held back.
                let _ = finished.send(());
            });
            // The other thread gets as far as it can.
            if !is_held_back {
                wait.recv().unwrap();
            }
            started.send(caller).unwrap();
        });
        publish_once(&node, OTHER, 1, "first");
        caller.try_recv().unwrap().join().unwrap();

        let now = node.host.now();
        let work = member.with(|session, out| session.take_work(now, false, usize::MAX, out));
        let messages = work.unwrap().messages;
        let texts: Vec<_> =
            messages.iter().map(|message| String::from_utf8_lossy(&message.payload)).collect();
        let is_in_order = matches!(&texts[..], [first, second] if first.contains("first") && second.contains("second"));
        assert!(is_in_order, "{texts:?}");
    }

    /// The number of a publish is also its key. Returns once the member has accepted it.
    fn publish_once(
        node: &Delivery<TestHost>,
        publisher: NodeRun,
        number: u64,
        text: &'static str,
    ) {
        let request = publish("room", text);
        let id = PublicationId { publisher, topic: request.topic.id(), number, key: Some(number) };
        let broadcast = Broadcast { request, publication: Some(id), encoded: Default::default() };
        let results = Results::new();
        let then = results.map(|total: BroadcastOutcome| total.map(|reached| reached.accepted));
        node.receiver.on_request(HERE, &broadcast, then);
        assert_eq!(results.take(), [Ok(1)]);
    }
}
