//! Overloads the admission of one node. Its publishes go to members at another node, and over a
//! link to another cell.
//!
//! Messages are short, and only claim their sizes. The other cell reads the link at a fixed rate,
//! and responds at once.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use posthorn_cluster::cell_link::{
    CallBatch, Link, LinkAction, LinkCall, LinkCapacity, StreamId, may_read,
};
use posthorn_delivery::groups::admission::{
    Admission, AdmissionStep, NodeConditions, PublishOffer, PublishOrigin, PublishPermit,
    PublishRejection,
};
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::command::{AudienceRequest, Command};
use posthorn_types::message::outcome::Reached;
use posthorn_types::message::post::Post;
use posthorn_types::message::websocket::Message;
use posthorn_types::queues::outbox::Progress;

use crate::busy_publisher::{CalmCluster, PUBLISHER};
use crate::chance::Chance;
use crate::histories::topic_of;

const API: &str = "api";
const STREAM: StreamId = StreamId(1);
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long the senders publish.
const LOAD: Duration = Duration::from_secs(15);
/// The link carries one message of `BUSY` in this time.
const PER_MESSAGE: Duration = Duration::from_millis(30);

/// Each sender has a group of this name. Three publishes of `LARGE` fill the window.
const LARGE: &str = "large";
const BUSY: &str = "busy";
const QUIET: &str = "quiet";
const CLIENT: &str = "client";

/// The sender of a publish, and its index among all publishes.
type Publish = (&'static str, usize);

/// The overloaded node, and the outcomes of its publishes.
struct Overload {
    scenario: CalmCluster,
    admission: Admission<Publish>,
    is_polled: bool,
    links: SlowLink,
    message_bytes: usize,
    /// Gets the sender, the permit and the total of each publish that this cell's nodes have
    /// responded to.
    responses: mpsc::Sender<(&'static str, PublishPermit, Reached)>,
    large_in_flight: usize,
    /// Whether each publish has begun or was rejected. `None` while it waits.
    outcomes: BTreeMap<Publish, Option<Result<(), PublishRejection>>>,
}

/// The link to the other cell.
struct SlowLink {
    link: Link<(), PublishPermit>,
    round_trip: Duration,
    /// When the other cell will have read all that was sent.
    free_at: Instant,
    /// The batches in flight, each with the time at which its responses arrive.
    batches: VecDeque<(Instant, CallBatch<()>)>,
    /// The number of calls that have got their response.
    carried: u32,
}

#[test]
fn busy_senders_fill_the_window_and_the_link_and_a_quiet_one_gets_its_turn() {
    for seed in 0..8 {
        println!("seed {seed}");
        run(&mut Chance::new(seed));
    }
}

fn run(chance: &mut Chance) {
    let (response_sender, responses) = mpsc::channel();
    let mut load = Overload::start(chance, response_sender);
    let member = load.scenario.join(0, LARGE);
    let began_at = load.now();
    let mut offer_at = began_at;
    let mut received = 0;
    let mut carried = 0;

    while load.now() < began_at + LOAD + TIMEOUT {
        let now = load.now();
        while offer_at <= now && now < began_at + LOAD {
            offer_at += chance.up_to(PER_MESSAGE * 2 / 3);
            let rare = [QUIET, CLIENT].get(chance.below(100) as usize).copied();
            load.offer(rare.unwrap_or(BUSY));
            // Only one large publish is sent until the first response has shown the group's size.
            let count =
                if received == 0 { u64::from(load.large_in_flight == 0) } else { chance.below(8) };
            (0..count).for_each(|_| load.offer(LARGE));
            carried = load.links.carried;
        }

        load.poll();
        load.links.turn(now, &mut load.admission);
        load.scenario.world.step();
        load.scenario.read(&member);
        for (sender, permit, reached) in responses.try_iter() {
            received += reached.accepted as usize;
            load.large_in_flight -= usize::from(sender == LARGE);
            load.admission.on_nodes_responded(
                now,
                &load.links,
                &API.into(),
                permit,
                Some(&reached),
            );
        }
    }

    assert!(PER_MESSAGE * carried > LOAD * 8 / 10, "the link has carried only {carried}");
    assert_eq!(received, load.count(LARGE, Ok(())));
    assert!(load.count(LARGE, Err(PublishRejection::WindowFull)) > 0);
    for ((sender, _), outcome) in &load.outcomes {
        let outcome = outcome.expect("no publish waits");
        assert!(outcome.is_ok() || [LARGE, BUSY].contains(sender), "{sender}: {outcome:?}");
    }
    assert!(load.admission.is_idle(began_at + LOAD + TIMEOUT));
}

impl Overload {
    fn start(
        chance: &mut Chance,
        responses: mpsc::Sender<(&'static str, PublishPermit, Reached)>,
    ) -> Overload {
        let scenario = CalmCluster::start();
        let now = scenario.world.start + scenario.world.now;
        let mut link = Link::new(now);
        link.handle_timeout(now);
        assert!(matches!(link.poll_action(), Some(LinkAction::Dial(STREAM))));
        link.on_opened(now, STREAM);
        let round_trip = chance.up_to(Duration::from_millis(300));
        Overload {
            scenario,
            admission: Admission::default(),
            is_polled: false,
            links: SlowLink {
                link,
                round_trip,
                free_at: now,
                batches: VecDeque::new(),
                carried: 0,
            },
            message_bytes: 10_000 << chance.below(6),
            responses,
            large_in_flight: 0,
            outcomes: BTreeMap::new(),
        }
    }

    fn offer(&mut self, sender: &'static str) {
        let publish = (sender, self.outcomes.len());
        self.outcomes.insert(publish, None);
        let connection = ConnectionId::from_random([1; 16]);
        let offer = PublishOffer {
            origin: match sender {
                CLIENT => PublishOrigin::Client { connection, user: None, frame_bytes: 0 },
                _ => PublishOrigin::Call { deadline: self.now() + TIMEOUT },
            },
            topic: topic_of(sender).id(),
            is_for_user: false,
            payload_bytes: if sender == LARGE { 25_000_000 } else { self.message_bytes },
            link_bytes: if sender == LARGE { None } else { Some(self.message_bytes) },
            progress: Progress::Accepted,
            received_at: self.now(),
            publish,
        };
        match self.admission.offer(&self.links, &Arc::from(API), offer) {
            AdmissionStep::Wait => {
                assert!(!std::mem::replace(&mut self.is_polled, true), "polled twice");
            }
            AdmissionStep::Done => assert!(self.is_polled, "nobody polls"),
            AdmissionStep::Begin(offer, permit) => self.begin(&offer, permit),
            AdmissionStep::Reject(..) => panic!("the queue is full"),
        }
    }

    fn poll(&mut self) {
        while self.is_polled {
            match self.admission.poll(self.now(), &self.links, API) {
                AdmissionStep::Begin(offer, permit) => self.begin(&offer, permit),
                AdmissionStep::Reject(offers, why) => {
                    for offer in &offers {
                        self.decide(offer, Err(why));
                    }
                }
                AdmissionStep::Wait => return,
                AdmissionStep::Done => self.is_polled = false,
            }
        }
    }

    fn begin(&mut self, offer: &PublishOffer<Publish>, permit: PublishPermit) {
        self.decide(offer, Ok(()));
        let (sender, _) = offer.publish;
        self.large_in_flight += usize::from(sender == LARGE);
        assert!(self.large_in_flight <= 3, "the window overflows");

        let deadline = offer.received_at + TIMEOUT;
        if let Some(bytes) = offer.link_bytes {
            let call = LinkCall {
                order_key: offer.topic.0,
                bytes,
                deadline,
                is_repeatable: false,
                request: (),
                responder: permit,
            };
            self.links.link.submit(self.now(), call);
        }

        let post = Command::Post(Post::new(Message::text("news")).into());
        let request = AudienceRequest::new(topic_of(sender), post);
        let responses = self.responses.clone();
        let then = Box::new(move |total: Result<Reached, _>| {
            responses.send((sender, permit, total.expect("it succeeds"))).expect("the test waits");
        });
        self.scenario.process(PUBLISHER).delivery.publisher().send(request, deadline, None, then);
    }

    /// Records the outcome of a publish, and checks its order and its wait.
    fn decide(&mut self, offer: &PublishOffer<Publish>, outcome: Result<(), PublishRejection>) {
        let (sender, _) = offer.publish;
        let previous = self.outcomes.range((sender, 0)..offer.publish).next_back();
        assert!(
            previous.is_none_or(|(_, outcome)| outcome.is_some()),
            "it has overtaken {previous:?}"
        );
        assert_eq!(self.outcomes.insert(offer.publish, Some(outcome)), Some(None), "decided twice");
        assert!(
            self.now() < offer.received_at + Duration::from_millis(1200),
            "{sender} has waited"
        );
    }

    fn count(&self, sender: &str, outcome: Result<(), PublishRejection>) -> usize {
        self.outcomes
            .iter()
            .filter(|((other_sender, _), got)| *other_sender == sender && **got == Some(outcome))
            .count()
    }

    fn now(&self) -> Instant {
        self.scenario.world.start + self.scenario.world.now
    }
}

impl SlowLink {
    /// Passes the responses that have arrived to the link, and sends its next batches.
    fn turn(&mut self, now: Instant, admission: &mut Admission<Publish>) {
        let arrived = self.batches.partition_point(|(at, _)| *at <= now);
        for (_, batch) in self.batches.drain(..arrived) {
            self.link.on_heard(now, STREAM, Duration::ZERO);
            for sent in batch.calls {
                let answered = self.link.on_response(now, STREAM, sent.sequence);
                admission.on_ended(API, answered.expect("the call waits").responder);
                self.carried += 1;
            }
            if batch.has_ping {
                self.link.on_pong(now, STREAM);
            }
        }

        self.link.handle_timeout(now);
        while let Some(batch) = self.link.take_batch(now, STREAM) {
            self.free_at = self.free_at.max(now) + PER_MESSAGE * batch.calls.len() as u32;
            let at = self.free_at + self.round_trip;
            assert!(batch.calls.iter().all(|sent| may_read(at - now, sent.time_left)));
            self.batches.push_back((at, batch));
        }
        while let Some(action) = self.link.poll_action() {
            assert!(matches!(action, LinkAction::Write(_)), "a full link has caused {action:?}");
        }
    }
}

impl NodeConditions<Publish> for SlowLink {
    fn is_paused(&self) -> bool {
        false
    }

    fn is_behind(&self) -> bool {
        false
    }

    fn has_silent_peer(&self) -> bool {
        false
    }

    fn connections(&self) -> u64 {
        1
    }

    fn link_capacity(&self, _: &str) -> LinkCapacity {
        self.link.capacity()
    }

    fn is_abandoned(&self, _: &Publish) -> bool {
        false
    }
}
