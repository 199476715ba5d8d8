//! Tests how the publishes of backends and clients wait for links.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// The first letter of a publish names its topic, and its user.
type Name = &'static str;

/// An admission with one API, whose links have a given capacity.
struct Scene {
    admission: Admission<Name>,
    links: LinkCapacity,
    now: Instant,
    /// The publishes that have begun, or were rejected with the reason.
    log: Vec<String>,
    last_permit: Option<PublishPermit>,
}

impl NodeConditions<Name> for LinkCapacity {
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
        *self
    }

    fn is_abandoned(&self, publish: &Name) -> bool {
        *publish == "abandoned"
    }
}

impl Scene {
    fn with(links: LinkCapacity) -> Scene {
        Scene {
            admission: Admission::default(),
            links,
            now: Instant::now(),
            log: Vec::new(),
            last_permit: None,
        }
    }

    /// Offers the publish of a backend's call.
    fn call(&mut self, name: Name, link_bytes: Option<usize>) {
        self.offer(PublishOrigin::Call { deadline: self.now + 10 * SECOND }, name, link_bytes);
    }

    /// Offers a client's publish for other cells.
    fn send(&mut self, name: Name, frame_bytes: usize) {
        let connection = ConnectionId::from_random([1; 16]);
        let user = name.get(..1).map(Box::from);
        self.offer(PublishOrigin::Client { connection, user, frame_bytes }, name, Some(1));
    }

    fn offer(&mut self, origin: PublishOrigin, publish: Name, link_bytes: Option<usize>) {
        let offer = PublishOffer {
            origin,
            topic: TopicId(publish.as_bytes()[0].into()),
            is_for_user: false,
            payload_bytes: 1,
            link_bytes,
            progress: Progress::Accepted,
            received_at: self.now,
            publish,
        };
        let step = self.admission.offer(&self.links, &"api".into(), offer);
        self.record(step);
    }

    /// Lets time pass, sets the capacity of the links, and polls. Returns what has happened since
    /// the last call.
    fn pass(&mut self, time: Duration, links: LinkCapacity) -> String {
        self.now += time;
        self.links = links;
        while let step @ (AdmissionStep::Begin(..) | AdmissionStep::Reject(..)) =
            self.admission.poll(self.now, &links, "api")
        {
            self.record(step);
        }
        std::mem::take(&mut self.log).join(", ")
    }

    fn record(&mut self, step: AdmissionStep<Name>) {
        match step {
            AdmissionStep::Begin(offer, permit) => {
                self.log.push(offer.publish.into());
                self.last_permit = Some(permit);
            }
            AdmissionStep::Reject(offers, why) => {
                self.log.extend(offers.iter().map(|offer| format!("{} {why:?}", offer.publish)));
            }
            AdmissionStep::Wait | AdmissionStep::Done => (),
        }
    }
}

#[test]
fn backends_and_clients_take_turns_at_a_link_and_delay_no_local_publish() {
    let mut scene = Scene::with(LinkCapacity::Full);
    ["a1", "a2", "a3"].into_iter().for_each(|name| scene.call(name, Some(1)));
    ["b1", "b2"].into_iter().for_each(|name| scene.send(name, 1));
    scene.call("a local", None);
    scene.links = LinkCapacity::Unlimited;
    scene.call("c", Some(1));
    assert_eq!(scene.pass(SECOND, LinkCapacity::Unlimited), "a local, a1, b1, c, a2, b2, a3");
}

#[test]
fn a_call_waits_for_a_second_after_a_stall_and_a_client_without_a_limit() {
    let for_one = LinkCapacity::Free { window: 1 };
    let mut scene = Scene::with(LinkCapacity::Full);
    ["a1", "a2", "a3"].into_iter().for_each(|name| scene.call(name, Some(1)));
    assert_eq!(scene.pass(2 * SECOND, LinkCapacity::Stalled), "");
    assert_eq!([(); 3].map(|()| scene.pass(SECOND / 2, for_one)), ["a1", "a2", "a3 LinkFull"]);
    scene.links = LinkCapacity::Stalled;
    scene.call("a4", Some(1));
    scene.send("b", 1);
    assert_eq!(scene.pass(6 * SECOND, LinkCapacity::Stalled), "a4 LinkFull");
    assert_eq!(scene.pass(60 * SECOND, LinkCapacity::Unlimited), "b");
}

#[test]
fn a_publish_without_an_answer_takes_the_room_of_a_free_link_only_briefly() {
    let free = LinkCapacity::Free { window: 1000 };
    let mut scene = Scene::with(free);
    ["a", "b"].into_iter().for_each(|name| scene.call(name, Some(1000)));
    assert_eq!(scene.pass(SECOND / 4, free), "a");
    assert_eq!(scene.pass(SECOND / 4, free), "b");
}

#[test]
fn a_client_has_its_allowance_however_many_others_wait() {
    let mut scene = Scene::with(LinkCapacity::Full);
    (0..=WAITING_MAX).for_each(|_| scene.call("a", Some(1)));
    (0..=CLIENT_ALLOWANCE).for_each(|_| scene.send("b", 1));
    assert_eq!(scene.log, ["a LinkFull", "b LinkFull"]);
}

#[test]
fn only_a_long_queue_loses_its_abandoned_publishes() {
    let mut scene = Scene::with(LinkCapacity::Full);
    scene.send("abandoned", SWEEP_BYTES / 2);
    assert_eq!(scene.pass(SECOND, LinkCapacity::Full), "");
    scene.send("awaited", SWEEP_BYTES / 2);
    assert_eq!(scene.pass(SECOND, LinkCapacity::Unlimited), "abandoned Abandoned, awaited");
}

#[test]
fn clients_wait_for_the_answers_of_a_slow_cell_and_backends_pass_them() {
    let free = LinkCapacity::Free { window: 1000 };
    let mut scene = Scene::with(free);
    let connection = ConnectionId::from_random([1; 16]);
    scene.offer(
        PublishOrigin::Client { connection, user: None, frame_bytes: 1 },
        "a",
        Some(1 << 20),
    );
    assert_eq!(scene.pass(SECOND, free), "a");
    scene.send("b", 1);
    scene.call("c", Some(1));
    assert_eq!(scene.pass(SECOND, free), "c");
    assert_eq!(scene.pass(SECOND, LinkCapacity::Unlimited), "b");
}

#[test]
fn a_delayed_publish_returns_its_room_in_the_window() {
    let mut scene = Scene::with(LinkCapacity::Unlimited);
    let now = scene.now;
    scene.call("a", Some(1));
    let permit = scene.last_permit.unwrap();
    let api = scene.admission.apis.get_mut("api").unwrap();
    api.window.charge(now, permit.ticket, WINDOW, Progress::Accepted);
    scene.call("b", None);
    assert_eq!(scene.pass(SECOND / 4, LinkCapacity::Unlimited), "a");
    scene.admission.on_delayed(now, "api", permit);
    assert_eq!(scene.pass(SECOND / 4, LinkCapacity::Unlimited), "b");
}

#[test]
fn a_topic_without_answers_is_rejected_although_its_link_is_free() {
    let free = LinkCapacity::Free { window: 1000 };
    let mut scene = Scene::with(free);
    ["a1", "a2", "b"].into_iter().for_each(|name| scene.call(name, Some(1 << 20)));
    assert_eq!([(); 2].map(|()| scene.pass(SECOND, free)), ["a1, b", "a2 LinkFull"]);
}
