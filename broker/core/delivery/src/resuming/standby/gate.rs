//! Drops the publishes that have succeeded without this node, and arrive late.
//!
//! A *standby* is another node with a *copy* of a connection. If this node stops responding for a
//! moment, a [failover](super::fail_over) moves its connections to their standbys, and a publish
//! succeeds without it. The publish has *skipped* this node, but may still arrive later. A group
//! member that has joined here meanwhile would then get the late publishes, grouped by publishing
//! node instead of in the order of the calls.
//!
//! Here, a *publisher* is the [`NodeRun`] that sends a publish. This node cannot know by itself
//! that it was skipped. So it applies a publish only while it has the publisher's *promise* not to
//! [skip](super::skips) it for a while. Each promise also lists the publishes that have already
//! skipped this node.
//!
//! * A promise in use is renewed before its end, so the publishes of a busy publisher never wait.
//! * Without a promise, *broadcasts* (publishes, and other requests for all members of a group)
//!   wait at the gate. They keep their order within each *lane*, the ordered channel in which they
//!   have arrived. To their sender, the wait is the same as a slow network.
//! * A publish is dropped only if its publisher says so. It is applied if the publisher's run has
//!   ended or cannot be reached.
//! * A publish skips only a node whose connections have copies at other nodes. So the gate is
//!   inactive at a node that neither sends nor holds such copies.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use posthorn_cluster::leases::liveness::BootTime;
use posthorn_types::ids::NodeRun;
use posthorn_types::message::outcome::PostError;
use posthorn_types::message::publication::PublicationId;
use posthorn_types::sync::Mutex;

use crate::host::{BoxThen, Host, Then};
use crate::peers::Peers;
use crate::peers::rpc::{PromiseRequest, Reply, Rpc, Verdict};
use crate::resuming::standby::skips::{AGE_MAX, PROMISE_MAX};
use crate::settings::RETRY_PAUSE;
use crate::tally::Tally;

/// The shortest promise that this node asks for. Even with the publisher's margin for slow clocks,
/// it ends before the publisher can notice that this node has stopped responding. So it delays no
/// failover.
const PROMISE_MIN: Duration = Duration::from_millis(300);
/// On a slow link, a promise lasts for this many round trips.
const ROUND_TRIPS: u32 = 4;
/// If more broadcasts than this wait in a lane, the oldest pass without a promise. Their bytes are
/// limited by how much the sender may have in flight.
const WAITING_MAX: usize = 16 * 1024;
/// How many broadcasts of a lane are released before the thread is yielded.
const RELEASED_PER_TURN: usize = 64;

/// Decides for each arriving broadcast whether it is applied, waits for a promise, or is dropped.
pub(crate) struct PublishGate<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    /// Whether broadcasts are checked at all. It is changed only while `state` is locked.
    is_active: AtomicBool,
    /// Whether some connections of this node always have a standby, so that the gate never becomes
    /// inactive.
    stays_active: AtomicBool,
    state: Mutex<GateState>,
}

#[derive(Default)]
struct GateState {
    /// When this node last sent or held a copy.
    copied_at: Option<BootTime>,
    publishers: BTreeMap<NodeRun, PublisherState>,
}

/// The state for one run that publishes.
#[derive(Default)]
struct PublisherState {
    promise: PublisherPromise,
    /// The lanes in which broadcasts wait or are being released.
    lanes: BTreeMap<u64, GateLane>,
}

/// A publisher's promise not to skip this node, and the publishes that have skipped it before.
#[derive(Default)]
struct PublisherPromise {
    /// The run of this node that all of this is about. A later run must ask again.
    local_run: Option<NodeRun>,
    ends_at: Option<BootTime>,
    /// How long the next promise should last, before the limits are applied.
    wanted_duration: Duration,
    /// Whether a request for a promise is in flight.
    is_requested: bool,
    /// The numbers of skipped publishes that have not arrived, and when they were reported.
    skipped: BTreeMap<u64, BootTime>,
    /// How many skips the publisher had counted at its last response. It need not report these
    /// again.
    known_skips: u64,
}

/// The broadcasts of one publisher and lane that wait at the gate.
#[derive(Default)]
struct GateLane {
    waiting: VecDeque<WaitingBroadcast>,
    /// Only one thread at a time releases, which keeps the order.
    is_releasing: bool,
}

struct WaitingBroadcast {
    /// The number of a publish that may skip this node. `None` for other broadcasts, which wait
    /// only to keep the order.
    publish_number: Option<u64>,
    then: BoxThen<GateDecision>,
}

/// The decision about a broadcast that has reached the gate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GateDecision {
    Apply,
    Drop,
}

impl<H: Host> PublishGate<H> {
    pub(crate) fn new(host: &Arc<H>, peers: &Arc<Peers<H>>) -> Arc<Self> {
        Arc::new(PublishGate {
            host: host.clone(),
            peers: peers.clone(),
            is_active: AtomicBool::new(false),
            stays_active: AtomicBool::new(false),
            state: Mutex::default(),
        })
    }

    /// Activates the gate, because this node sends or holds the copy of a connection.
    pub(super) fn on_copy(&self) {
        let now = self.host.boot_time();
        let mut state = self.state.lock();
        state.copied_at = Some(now);
        self.is_active.store(true, Ordering::SeqCst);
    }

    /// Keeps the gate active from the next review on, however long ago the last copy was made.
    pub(super) fn stay_active(&self) {
        self.stays_active.store(true, Ordering::SeqCst);
    }

    /// Whether this node uses copies.
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::SeqCst)
    }

    /// Decides about a broadcast that has arrived. If this returns `None`, the caller must pass the
    /// broadcast to [`PublishGate::wait`]. `may_skip` says whether it is of a kind that can skip a
    /// node.
    pub(crate) fn try_pass(
        self: &Arc<Self>,
        id: PublicationId,
        may_skip: bool,
    ) -> Option<GateDecision> {
        if !self.is_active() {
            return Some(GateDecision::Apply);
        }
        let mut state = self.state.lock();
        let PublisherState { promise, lanes } = state.publishers.entry(id.publisher).or_default();
        if lanes.contains_key(&Self::lane_of(id)) {
            // Earlier broadcasts wait in this lane, and must not be overtaken.
            return None;
        }
        self.decide(id.publisher, promise, may_skip.then_some(id.number))
    }

    /// Queues a broadcast in its lane, and calls `then` once the gate has decided about it.
    pub(crate) fn wait(
        self: &Arc<Self>,
        id: PublicationId,
        may_skip: bool,
        then: BoxThen<GateDecision>,
    ) {
        let mut state = self.state.lock();
        let source = state.publishers.entry(id.publisher).or_default();
        let lane = source.lanes.entry(Self::lane_of(id)).or_default();
        lane.waiting
            .push_back(WaitingBroadcast { publish_number: may_skip.then_some(id.number), then });
        // The promise may have arrived since `try_pass`, so try to release the lane.
        if !lane.is_releasing {
            lane.is_releasing = true;
            drop(state);
            self.release(id.publisher, Self::lane_of(id));
        }
    }

    /// Calls `then` once all broadcasts that have arrived so far have passed or were dropped.
    pub(crate) fn when_passed(&self, then: impl Then<()>) {
        let passed = Tally::new((), then);
        let mut state = self.state.lock();
        // Put a marker behind the waiting broadcasts of each lane.
        for lane in state.publishers.values_mut().flat_map(|source| source.lanes.values_mut()) {
            let passed = passed.split();
            lane.waiting.push_back(WaitingBroadcast {
                publish_number: None,
                then: Box::new(|_| passed.finish()),
            });
        }
        drop(state);
        passed.finish();
    }

    /// Forgets old skips and publishers, and deactivates the gate if it is no longer needed.
    pub(crate) fn review(&self) {
        let now = self.host.boot_time();
        let current = self.peers.current_runs();
        let mut state = self.state.lock();
        state.publishers.retain(|run, PublisherState { promise, lanes }| {
            promise.skipped.retain(|_, at| now < *at + AGE_MAX);
            current.contains(run)
                || promise.is_requested
                || promise.holds_at(now)
                || !lanes.is_empty()
                || !promise.skipped.is_empty()
        });

        let is_needed = self.stays_active.load(Ordering::SeqCst)
            || state.copied_at.is_some_and(|at| now < at + AGE_MAX)
            || state.publishers.values().any(|source| !source.lanes.is_empty());
        self.is_active.store(is_needed, Ordering::SeqCst);
    }

    /// The number of lanes in which broadcasts wait or are being released.
    pub(crate) fn busy_lane_count(&self) -> usize {
        self.state.lock().publishers.values().map(|source| source.lanes.len()).sum()
    }

    fn lane_of(id: PublicationId) -> u64 {
        id.topic.0 % H::LANES
    }

    /// Decides about one broadcast of `run`, and renews the promise if it ends soon. `publish` is
    /// the broadcast's number if it may skip this node.
    ///
    /// Returns `None` if it must wait for a promise, which has then been requested.
    fn decide(
        self: &Arc<Self>,
        run: NodeRun,
        promise: &mut PublisherPromise,
        publish: Option<u64>,
    ) -> Option<GateDecision> {
        let Some(number) = publish else { return Some(GateDecision::Apply) };
        let local_run = self.host.lease_status().run;
        if promise.local_run != local_run {
            *promise = PublisherPromise { local_run, ..PublisherPromise::default() };
        }
        let was_skipped = promise.skipped.remove(&number).is_some();
        if was_skipped {
            return Some(GateDecision::Drop);
        }

        let now = self.host.boot_time();
        let ends_soon = !promise.holds_at(now + promise.duration() / 2);
        if !promise.is_requested && ends_soon {
            if self.host.directory(|directory| directory.is_over(run)) {
                return Some(GateDecision::Apply);
            }
            self.request_promise(now, run, promise);
        }
        if promise.holds_at(now) { Some(GateDecision::Apply) } else { None }
    }

    /// Requests a new promise from `run`. A failure is handled only after a pause, which delays the
    /// next request.
    fn request_promise(
        self: &Arc<Self>,
        now: BootTime,
        run: NodeRun,
        promise: &mut PublisherPromise,
    ) {
        promise.is_requested = true;
        let duration = promise.duration();
        let request =
            PromiseRequest { duration_ms: duration.as_millis() as u32, known: promise.known_skips };
        let this = self.clone();
        // Use the last lane, because the updates for copies prefer the first lanes, and could delay
        // the request.
        let lane = self.host.lanes() - 1;
        let local_run = promise.local_run;
        self.peers.call(run, lane, Rpc::Promise(request), PROMISE_MAX, move |response| {
            if response.is_ok() {
                this.on_response(run, local_run, now, response);
            } else {
                let host = this.host.clone();
                host.after(RETRY_PAUSE, move || this.on_response(run, local_run, now, response));
            }
        });
    }

    /// Updates a publisher's promise, and releases its lanes.
    fn on_response(
        self: &Arc<Self>,
        run: NodeRun,
        local_run: Option<NodeRun>,
        asked_at: BootTime,
        response: Result<Reply, PostError>,
    ) {
        let now = self.host.boot_time();
        let mut state = self.state.lock();
        let Some(PublisherState { promise, lanes }) = state.publishers.get_mut(&run) else {
            return;
        };
        if promise.local_run == local_run {
            promise.on_response(now, asked_at, response);
        }
        for (lane_index, lane) in lanes {
            if !lane.is_releasing {
                lane.is_releasing = true;
                self.release_soon(run, *lane_index);
            }
        }
    }

    fn release_soon(self: &Arc<Self>, run: NodeRun, lane: u64) {
        let this = self.clone();
        self.host.after(Duration::ZERO, move || this.release(run, lane));
    }

    /// Passes or drops the waiting broadcasts of a lane in order, until one must wait.
    fn release(self: &Arc<Self>, run: NodeRun, lane: u64) {
        for _ in 0..RELEASED_PER_TURN {
            let Some((waiting, decision)) = self.take_next(run, lane) else { return };
            (waiting.then)(decision);
        }
        self.release_soon(run, lane);
    }

    /// Takes the first broadcast of a lane if it can be decided. After `None`, the lane is no
    /// longer being released.
    fn take_next(
        self: &Arc<Self>,
        run: NodeRun,
        lane_index: u64,
    ) -> Option<(WaitingBroadcast, GateDecision)> {
        let mut state = self.state.lock();
        let PublisherState { promise, lanes } = state.publishers.get_mut(&run)?;
        let lane = lanes.get_mut(&lane_index)?;
        debug_assert!(lane.is_releasing, "two threads could release the lane");
        let Some(first) = lane.waiting.front() else {
            lanes.remove(&lane_index);
            return None;
        };

        let decision = match self.decide(run, promise, first.publish_number) {
            Some(decision) => decision,
            None if lane.waiting.len() > WAITING_MAX => GateDecision::Apply,
            None => {
                lane.is_releasing = false;
                return None;
            }
        };
        Some((lane.waiting.pop_front()?, decision))
    }
}

impl PublisherPromise {
    fn holds_at(&self, time: BootTime) -> bool {
        self.ends_at.is_some_and(|ends_at| time < ends_at)
    }

    /// The duration to request for the next promise.
    fn duration(&self) -> Duration {
        self.wanted_duration.clamp(PROMISE_MIN, PROMISE_MAX)
    }

    /// Applies the result of the request that was sent at `asked_at`.
    fn on_response(
        &mut self,
        now: BootTime,
        asked_at: BootTime,
        response: Result<Reply, PostError>,
    ) {
        let duration = self.duration();
        let waited = now.0.saturating_sub(asked_at.0);
        self.is_requested = false;
        match response {
            Ok(response) if response.verdict() == Verdict::Done => {
                self.skipped.extend(response.skipped.into_iter().map(|number| (number, now)));
                self.known_skips = response.last;
                self.ends_at = Some(asked_at + duration);
                // Ask for a longer promise on a slow link. But from the shortest duration, at most
                // double it, because one long wait may just have been a stall of this node.
                let limit = if duration == PROMISE_MIN { duration * 2 } else { PROMISE_MAX };
                self.wanted_duration = (waited * ROUND_TRIPS).min(limit);
            }
            // The run has ended, and skips nothing any more. Let its remaining publishes pass.
            Ok(_) => self.ends_at = Some(now + AGE_MAX),
            // Even the longest attempt has failed. Let the publishes pass for a while: members must
            // not wait forever for an unreachable run that is never evicted.
            Err(_) if duration == PROMISE_MAX => self.ends_at = Some(now + PROMISE_MAX),
            // Try again, with a longer promise.
            Err(_) => self.wanted_duration = waited.max(duration * 2),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Delivery;
    use crate::tests::*;

    impl PublishGate<TestHost> {
        /// Lets the publishes of [`OTHER`] pass at once, for the tests of other components.
        pub(crate) fn assume_promise(&self) {
            let mut state = self.state.lock();
            let promise = &mut state.publishers.entry(OTHER).or_default().promise;
            promise.local_run = Some(HERE);
            promise.ends_at = Some(self.host.boot_time() + Duration::from_hours(1));
        }
    }

    /// A node that has this many members, and whose gate is active.
    fn gated_node(members: u8) -> Arc<Delivery<TestHost>> {
        let node = node(&[HERE, OTHER]);
        (0..members).for_each(|id| drop(open(&node, id, "room")));
        node.gate.on_copy();
        node
    }

    #[test]
    fn only_skipped_publishes_are_dropped_for_small_and_large_topics() {
        for members in [1, 20] {
            let node = gated_node(members);
            let results = Results::new();
            (1..=2).for_each(|number| receive(&node, number, None, "text", &results));
            assert_eq!((node.host.sent(), results.take()), (vec!["rpc"], vec![]));
            node.host
                .reply("rpc", rpc_reply(Reply { skipped: vec![1, 3], ..Verdict::Done.into() }));
            receive(&node, 3, None, "text", &results);
            assert_eq!(results.take(), [Ok(0), Ok(members.into()), Ok(0)]);
        }
    }

    #[test]
    fn a_busy_publisher_never_waits() {
        let node = gated_node(1);
        let results = Results::new();
        receive(&node, 1, None, "text", &Results::new());
        for number in 2..20 {
            if !node.host.sent().is_empty() {
                node.host.reply("rpc", rpc_reply(Verdict::Done));
            }
            node.host.pass_ms(100);
            receive(&node, number, None, "text", &results);
            assert_eq!(results.take(), [Ok(1)]);
        }
    }

    #[test]
    fn a_promise_that_arrives_after_its_end_lets_nothing_pass() {
        let node = gated_node(1);
        let results = Results::new();
        receive(&node, 1, None, "text", &results);
        node.host.pass_ms(300);
        node.host.reply("rpc", rpc_reply(Verdict::Done));
        assert_eq!((node.host.sent(), results.take()), (vec!["rpc"], vec![]));
    }

    #[test]
    fn a_publisher_that_gives_no_promise_loses_nothing() {
        let refused: fn() -> _ = || rpc_reply(Verdict::Refused);
        for (reply, requests) in [(refused, 1), (|| Err(PostError::Unknown), 6)] {
            let node = gated_node(1);
            let results = Results::new();
            receive(&node, 1, None, "text", &results);
            for _ in 0..requests {
                node.host.reply("rpc", reply());
                node.host.pass_ms(50);
            }
            assert_eq!((node.host.sent(), results.take()), (vec![], vec![Ok(1)]));
        }
    }

    #[test]
    fn a_new_run_of_this_node_needs_a_new_promise() {
        let node = gated_node(1);
        let results = Results::new();
        // Without a run, every request for a promise fails, so the publish passes in the end.
        node.host.has_run.store(false, Ordering::SeqCst);
        receive(&node, 1, None, "text", &results);
        (0..20).for_each(|_| node.host.pass_ms(50));
        assert_eq!(results.take().len(), 1);

        node.host.has_run.store(true, Ordering::SeqCst);
        receive(&node, 2, None, "text", &results);
        assert_eq!((node.host.sent(), results.take()), (vec!["rpc"], vec![]));
    }

    #[test]
    fn a_node_that_no_longer_uses_copies_needs_no_promise() {
        let node = gated_node(1);
        let results = Results::new();
        node.host.pass_ms(AGE_MAX.as_millis() as u64);
        node.gate.review();
        receive(&node, 1, None, "text", &results);
        assert_eq!((node.host.sent(), results.take()), (vec![], vec![Ok(1)]));
    }
}
