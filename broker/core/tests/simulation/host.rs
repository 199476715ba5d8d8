//! The world as the delivery of one process sees it. Calls are queued, and the simulation continues them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use posthorn_core::cluster::directory::Directory;
use posthorn_core::cluster::liveness::BootTime;
use posthorn_core::cluster::update_batcher::{Change, ChangeNumber, UpdateBatcher};
use posthorn_core::cluster::zones::Zones;
use posthorn_core::delivery::host::{
    BoxThen, Host, Known, Lost, Report, Responder, Spread, Standing, Then,
};
use posthorn_core::delivery::watches::request::WatchRequest;
use posthorn_core::gateway::event::connection_info::ConnectionInfo;
use posthorn_core::ids::{NodeId, NodeRun};
use posthorn_core::message::command::ConnectionRequest;
use posthorn_core::message::history::Rule;
use posthorn_core::message::outcome::{Answered, DeliverError, Outcome, Reached};
use posthorn_core::message::topic::Topic;
use posthorn_core::session::budget::Sum;
use posthorn_core::session::protocol::Protocol;
use posthorn_core::session::record::{Numbered, Record, Refused};

pub(crate) type Delivery = posthorn_core::delivery::Delivery<SimulatedHost>;
pub(crate) type Handle = posthorn_core::delivery::handle::Handle<SimulatedHost>;
pub(crate) type Watches = posthorn_core::delivery::watches::Watches<SimulatedHost>;
pub(crate) type Job = Box<dyn FnOnce() + Send>;

/// The state is gone after a crash.
pub(crate) struct SimulatedHost(pub(crate) Weak<Mutex<State>>);

pub(crate) struct State {
    pub(crate) now: Instant,
    pub(crate) boot: BootTime,
    pub(crate) standing: Standing,
    pub(crate) replica: Directory,
    pub(crate) watches: Weak<Watches>,
    pub(crate) batcher: UpdateBatcher,
    pub(crate) accepts_copies: bool,
    /// By when they are due, in the order of the calls.
    pub(crate) timers: BTreeMap<(Instant, u64), Job>,
    jobs: u64,
    pub(crate) commits: Vec<(ChangeNumber, BoxThen<bool>)>,
    pub(crate) barriers: Vec<Barrier>,
    pub(crate) requests: Vec<Request>,
    pub(crate) taken_over: Vec<Arc<Handle>>,
    pub(crate) protected: i64,
    pub(crate) unprotected: usize,
}

pub(crate) struct Barrier {
    pub(crate) since: Instant,
    pub(crate) patience: Option<Duration>,
    /// The length of the log and the epoch, once the leader has confirmed them.
    pub(crate) confirmed: Option<(usize, u64)>,
    pub(crate) then: BoxThen<Known>,
}

pub(crate) struct Request {
    pub(crate) to: NodeRun,
    pub(crate) lane: u64,
    pub(crate) deadline: Instant,
    pub(crate) question: Question,
    pub(crate) then: BoxThen<Result<Answer, Lost>>,
}

pub(crate) enum Question {
    Connection(ConnectionRequest),
    Spread(Spread),
    Records(NodeRun, Vec<Numbered>),
    Flush(NodeRun),
    Watch(WatchRequest),
    Encoded(bytes::Bytes),
    Probe,
}

pub(crate) enum Answer {
    Connection(Answered),
    Spread(Result<Reached, DeliverError>),
    Records(Refused),
    Flush(bool),
    Watch(Outcome),
    Encoded(bytes::Bytes),
    Probe,
}

#[derive(Default)]
pub(crate) struct Bytes(AtomicI64);

impl State {
    pub(crate) fn new(now: Instant) -> State {
        State {
            now,
            boot: BootTime(Duration::ZERO),
            standing: Standing::default(),
            replica: Directory::default(),
            watches: Weak::new(),
            batcher: UpdateBatcher::default(),
            accepts_copies: true,
            timers: BTreeMap::new(),
            jobs: 0,
            commits: Vec::new(),
            barriers: Vec::new(),
            requests: Vec::new(),
            taken_over: Vec::new(),
            protected: 0,
            unprotected: 0,
        }
    }

    pub(crate) fn after(&mut self, delay: Duration, job: impl FnOnce() + Send + 'static) {
        self.jobs += 1;
        self.timers.insert((self.now + delay, self.jobs), Box::new(job));
    }

    /// Continues those that wait for a commit, if it has happened or never will.
    pub(crate) fn release_commits(&mut self) {
        let (has_run, committed) = (self.standing.run.is_some(), self.batcher.committed());
        let due = self.commits.extract_if(.., |(number, _)| !has_run || *number <= committed);
        for (_, then) in due.collect::<Vec<_>>() {
            self.after(Duration::ZERO, move || then(has_run));
        }
    }
}

impl SimulatedHost {
    pub(crate) fn on_watch_request(&self, to: NodeRun, request: WatchRequest) -> Outcome {
        self.state(|state| state.watches.upgrade()).expect("it runs").on_request(to, request)
    }

    fn state<T>(&self, call: impl FnOnce(&mut State) -> T) -> T {
        call(&mut self.0.upgrade().expect("a process that has crashed does nothing").lock())
    }

    fn request(
        &self,
        (to, order): (NodeRun, u64),
        question: Question,
        timeout: Duration,
        then: impl Then<Result<Answer, Lost>>,
    ) {
        self.state(|state| {
            let (lane, deadline) = (order % Self::LANES, state.now + timeout);
            state.requests.push(Request { to, lane, deadline, question, then: Box::new(then) });
        });
    }
}

impl Host for SimulatedHost {
    type Attachment = ();
    type Recipients = ();
    const LANES: u64 = 2;

    fn now(&self) -> Instant {
        self.state(|state| state.now)
    }

    fn boot_time(&self) -> BootTime {
        self.state(|state| state.boot)
    }

    fn after(&self, delay: Duration, then: impl FnOnce() + Send + 'static) {
        self.state(|state| state.after(delay, then));
    }

    fn standing(&self) -> Standing {
        self.state(|state| state.standing)
    }

    fn directory<T>(&self, read: impl FnOnce(&Directory) -> T) -> T {
        self.state(|state| read(&state.replica))
    }

    fn zones(&self) -> Arc<Zones> {
        static ZONES: LazyLock<Arc<Zones>> = LazyLock::new(|| {
            let mut zones = Zones::default();
            zones.merge((0..).map(NodeId).zip(["a", "b", "a", "c", "b"].map(str::to_owned)));
            Arc::new(zones)
        });
        ZONES.clone()
    }

    fn change(&self, run: NodeRun, change: Change) -> Option<ChangeNumber> {
        self.state(|state| (state.standing.run == Some(run)).then(|| state.batcher.push(change)))
    }

    fn when_committed(&self, run: NodeRun, change: Option<ChangeNumber>, then: impl Then<bool>) {
        self.state(|state| match change.filter(|_| state.standing.run == Some(run)) {
            Some(change) => {
                state.commits.push((change, Box::new(then)));
                state.release_commits();
            }
            None => state.after(Duration::ZERO, || then(false)),
        });
    }

    fn synchronize(&self, patience: Option<Duration>, then: impl Then<Known>) {
        self.state(|state| {
            let (since, then) = (state.now, Box::new(then));
            state.barriers.push(Barrier { since, patience, confirmed: None, then });
        });
    }

    fn forward(
        &self,
        to: NodeRun,
        request: &ConnectionRequest,
        timeout: Duration,
        explain: impl FnOnce(Lost) -> DeliverError + Send + 'static,
        responder: Responder,
    ) {
        let question = Question::Connection(request.clone());
        self.request((to, request.connection.spread()), question, timeout, |answer| match answer {
            Ok(Answer::Connection(answered)) => responder(answered),
            Ok(_) => unreachable!("the answer has the kind of its question"),
            Err(lost) => responder(Err(explain(lost))),
        });
    }

    fn spread(
        &self,
        to: NodeRun,
        Spread { request, publication, encoded }: &Spread,
        timeout: Duration,
        then: impl Then<Result<Result<Reached, DeliverError>, Lost>>,
    ) {
        let (order, publication, encoded) = (request.topic.id().0, *publication, encoded.clone());
        let question = Question::Spread(Spread { request: request.clone(), publication, encoded });
        self.request((to, order), question, timeout, |answer| match answer {
            Ok(Answer::Spread(reached)) => then(Ok(reached)),
            Ok(_) => unreachable!("the answer has the kind of its question"),
            Err(lost) => then(Err(lost)),
        });
    }

    fn send_records(
        &self,
        from: NodeRun,
        to: (NodeRun, u64),
        mut records: Vec<Numbered>,
        timeout: Duration,
        then: impl Then<Option<Refused>>,
    ) {
        // Nodes share no memory.
        for Numbered { record, .. } in &mut records {
            let Record::Message(message) = record else { continue };
            message.frame =
                message.frame.with_payload(message.frame.message().payload.to_vec().into());
        }
        self.request(to, Question::Records(from, records), timeout, |answer| match answer {
            Ok(Answer::Records(refused)) => then(Some(refused)),
            _ => then(None),
        });
    }

    fn ask_flush(
        &self,
        from: NodeRun,
        to: NodeRun,
        timeout: Duration,
        then: impl Then<Option<bool>>,
    ) {
        self.request((to, 0), Question::Flush(from), timeout, |answer| match answer {
            Ok(Answer::Flush(is_done)) => then(Some(is_done)),
            _ => then(None),
        });
    }

    fn ask(
        &self,
        to: (NodeRun, u64),
        question: bytes::Bytes,
        timeout: Duration,
        then: impl Then<Result<bytes::Bytes, Lost>>,
    ) {
        self.request(to, Question::Encoded(question), timeout, |answer| match answer {
            Ok(Answer::Encoded(reply)) => then(Ok(reply)),
            Ok(_) => unreachable!("the answer has the kind of its question"),
            Err(lost) => then(Err(lost)),
        });
    }

    fn send_watch_request(
        &self,
        to: NodeRun,
        request: &WatchRequest,
        timeout: Duration,
        then: impl Then<Outcome>,
    ) {
        let question = Question::Watch(request.clone());
        self.request((to, request.watch()), question, timeout, |answer| match answer {
            Ok(Answer::Watch(outcome)) => then(outcome),
            _ => then(Err(DeliverError::Unknown)),
        });
    }

    fn probe(&self, run: NodeRun, timeout: Duration, then: impl Then<bool>) {
        self.request((run, 0), Question::Probe, timeout, |answer| then(answer.is_ok()));
    }

    fn history(&self, topic: &Topic) -> Option<Rule> {
        crate::histories::rule(topic)
    }

    // Tasks look for work in each step.
    fn wake(&self, _: &Handle) {}

    fn add_recipient(&self, (): &mut (), _: &Arc<Handle>) {}

    fn wake_recipients(&self, _: &Topic, (): (), _: f64) -> Duration {
        Duration::ZERO
    }

    fn protocol(&self, name: &str) -> Option<&'static dyn Protocol> {
        posthorn_core::protocol::named(name)
    }

    fn attach_copy(&self, _: &ConnectionInfo) -> Option<()> {
        self.state(|state| state.accepts_copies.then_some(()))
    }

    fn on_taken_over(&self, handle: Arc<Handle>) {
        self.state(|state| state.taken_over.push(handle));
    }

    fn on_report(&self, report: Report) {
        match report {
            Report::Protected(is) => self.state(|state| state.protected += if is { 1 } else { -1 }),
            Report::Unprotected(count) => self.state(|state| state.unprotected = count),
            _ => (),
        }
    }
}

impl Sum for Bytes {
    fn add(&self, by: i64) {
        assert!(self.0.fetch_add(by, Ordering::Relaxed) + by >= 0, "more was returned than taken");
    }

    fn total(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }
}
