//! Tests of single situations of a link to another cell.
mod simulation;

use super::stream::{PING_INTERVAL, QUIET_MIN};
use super::*;

const MS: Duration = Duration::from_millis(1);
const TIMEOUT: Duration = Duration::from_secs(10);
const FIRST: StreamId = StreamId(1);
const SECOND: StreamId = StreamId(2);
const NO_LINK: CallFailure = CallFailure::Unreachable(CellFault::NoLink);

/// A link and its virtual time. Calls are names: the first letter is the order key, and a name that
/// ends in `!` is repeatable.
struct LinkFixture {
    link: Link<&'static str, &'static str>,
    now: Instant,
}

impl LinkFixture {
    fn dialing() -> LinkFixture {
        let now = Instant::now();
        let mut scene = LinkFixture { link: Link::new(now), now };
        assert_eq!(scene.pass(Duration::ZERO), [LinkAction::Dial(FIRST)]);
        scene
    }

    fn up() -> LinkFixture {
        let mut scene = LinkFixture::dialing();
        scene.link.on_opened(scene.now, FIRST);
        assert_eq!(scene.actions(), [LinkAction::Write(FIRST)]);
        scene
    }

    fn submit(&mut self, names: &[&'static str]) {
        names.iter().for_each(|name| self.submit_sized(name, 1));
    }

    fn submit_sized(&mut self, name: &'static str, bytes: usize) {
        let order_key = name.as_bytes()[0].into();
        let deadline = self.now + TIMEOUT;
        let is_repeatable = name.ends_with('!');
        let call =
            LinkCall { order_key, bytes, deadline, is_repeatable, request: name, responder: name };
        self.link.submit(self.now, call);
    }

    /// Takes all batches of a stream, and returns the names of their calls.
    fn written(&mut self, id: StreamId) -> Vec<&'static str> {
        let batches = std::iter::from_fn(|| self.link.take_batch(self.now, id));
        batches.flat_map(|batch| batch.calls).map(|sent| sent.request).collect()
    }

    /// Lets time pass, and returns the resulting actions.
    fn pass(&mut self, time: Duration) -> Vec<LinkAction<&'static str>> {
        self.now += time;
        self.link.handle_timeout(self.now);
        self.actions()
    }

    fn actions(&mut self) -> Vec<LinkAction<&'static str>> {
        std::iter::from_fn(|| self.link.poll_action()).collect()
    }

    fn respond(&mut self, id: StreamId, sequence: u64) -> Option<&'static str> {
        self.link.on_response(self.now, id, sequence).map(|completed| completed.responder)
    }

    /// Lets time pass, while the second stream is heard.
    fn wait(&mut self, time: Duration) -> Vec<LinkAction<&'static str>> {
        self.link.on_heard(self.now + time, SECOND, Duration::ZERO);
        self.pass(time)
    }

    /// Returns a link whose first stream has taken these calls, and has just fallen silent.
    fn silent(names: &[&'static str]) -> LinkFixture {
        let mut scene = LinkFixture::up();
        scene.written(FIRST);
        scene.link.on_pong(scene.now, FIRST);
        scene.pass(PING_INTERVAL);
        scene.submit(names);
        assert_eq!(scene.written(FIRST), names);
        assert_eq!(scene.pass(QUIET_MIN), []);
        scene
    }

    fn open_second(&mut self) {
        assert_eq!(self.pass(BACKOFF.first).pop(), Some(LinkAction::Dial(SECOND)));
        self.link.on_opened(self.now, SECOND);
    }
}

#[test]
fn calls_wait_for_the_first_stream_and_share_a_batch() {
    let mut scene = LinkFixture::dialing();
    scene.submit(&["a", "b"]);
    assert_eq!(scene.pass(600 * MS), []);
    scene.link.on_opened(scene.now, FIRST);
    let sent = |sequence, request| SentCall { sequence, time_left: TIMEOUT - 600 * MS, request };
    let batch = CallBatch {
        calls: vec![sent(0, "a"), sent(1, "b")],
        has_ping: true,
        is_replaced: false,
        sent_at: Duration::ZERO,
    };
    assert_eq!(scene.link.take_batch(scene.now, FIRST), Some(batch));
    assert_eq!(scene.respond(FIRST, 1), Some("b"));
    assert_eq!(scene.respond(FIRST, 1), None);
    assert_eq!(scene.link.waiting(), 1);
}

#[test]
fn without_a_stream_calls_fail_with_the_last_fault_first_after_a_while_and_then_at_once() {
    let mut scene = LinkFixture::dialing();
    scene.submit(&["a"]);
    scene.link.on_ended(scene.now, FIRST, CellFault::Credentials);
    let lost = CallFailure::Unreachable(CellFault::Credentials);
    let expected =
        [LinkAction::Close(FIRST), LinkAction::Fail("a", lost), LinkAction::Dial(SECOND)];
    assert_eq!(scene.pass(STREAM_WAIT_MAX), expected);
    scene.submit(&["b"]);
    assert_eq!(scene.actions(), [LinkAction::Fail("b", lost)]);
}

#[test]
fn the_pauses_between_attempts_double_up_to_a_limit() {
    let mut scene = LinkFixture::dialing();
    for (id, pause_ms) in (1..).zip([50, 100, 200, 400, 800, 1000, 1000]) {
        scene.link.on_ended(scene.now, StreamId(id), CellFault::NoLink);
        assert_eq!(scene.pass((pause_ms - 1) * MS), [LinkAction::Close(StreamId(id))]);
        assert_eq!(scene.pass(MS), [LinkAction::Dial(StreamId(id + 1))]);
    }
}

#[test]
fn an_attempt_that_hangs_does_not_delay_the_next() {
    let mut scene = LinkFixture::dialing();
    assert_eq!(scene.pass(DIAL_STAGGER), [LinkAction::Dial(SECOND)]);
    scene.link.on_opened(scene.now, SECOND);
    assert_eq!(scene.actions(), [LinkAction::Close(FIRST), LinkAction::Write(SECOND)]);
}

#[test]
fn after_long_silence_sent_calls_are_unknown_and_the_others_unreachable() {
    let mut scene = LinkFixture::silent(&["a!"]);
    scene.submit(&["b"]);
    assert_eq!(scene.written(FIRST), [""; 0]);
    assert_eq!(scene.pass(SILENCE_MAX - QUIET_MIN - MS), [LinkAction::Dial(SECOND)]);
    let expected = [
        LinkAction::Close(FIRST),
        LinkAction::Fail("b", NO_LINK),
        LinkAction::Fail("a!", CallFailure::Unknown),
    ];
    assert_eq!(scene.pass(MS), expected);
    assert_eq!(scene.link.state(), CellLinkPhase::Down);
}

#[test]
fn the_next_stream_repeats_the_calls_of_a_silent_one_at_their_old_places() {
    let mut scene = LinkFixture::silent(&["a1!", "b", "a2!"]);
    scene.submit(&["a3", "c"]);
    scene.open_second();
    assert_eq!(scene.written(SECOND), ["c"]);
    scene.wait(TRANSIT_MAX - QUIET_MIN - BACKOFF.first);
    assert_eq!(scene.written(SECOND), ["a1!", "a2!", "a3"]);
    assert_eq!(scene.respond(FIRST, 1), Some("b"));
}

#[test]
fn a_pause_of_this_node_costs_no_stream_and_makes_no_call_look_old() {
    let mut scene = LinkFixture::up();
    scene.submit(&["a"]);
    assert_eq!(scene.written(FIRST), ["a"]);
    assert_eq!(scene.pass(8000 * MS), []);
    scene.link.on_heard(scene.now, FIRST, MS);
    assert_eq!(scene.respond(FIRST, 0), Some("a"));
    assert_eq!(scene.pass(BACKOFF.first), []);
    scene.submit(&["b"]);
    assert!(scene.link.take_batch(scene.now, FIRST).unwrap().sent_at > 8000 * MS);
}

#[test]
fn pongs_keep_an_idle_stream_and_measure_the_round_trip() {
    let mut scene = LinkFixture::up();
    for _ in 0..20 {
        assert!(scene.link.take_batch(scene.now, FIRST).unwrap().has_ping);
        assert_eq!(scene.link.take_batch(scene.now, FIRST), None);
        assert_eq!(scene.pass(150 * MS), []);
        scene.link.on_heard(scene.now, FIRST, Duration::ZERO);
        scene.link.on_pong(scene.now, FIRST);
        assert_eq!(scene.pass(PING_INTERVAL), [LinkAction::Write(FIRST)]);
    }
    assert_eq!(scene.link.round_trip(), Some(150 * MS));
}

#[test]
fn a_call_on_a_broken_stream_fails_and_is_followed_only_once_it_cannot_be_read() {
    let mut scene = LinkFixture::up();
    scene.submit(&["a1"]);
    assert_eq!(scene.written(FIRST), ["a1"]);
    scene.link.on_ended(scene.now, FIRST, CellFault::NoLink);
    assert_eq!(scene.actions(), [LinkAction::Close(FIRST)]);
    scene.submit(&["a2", "b"]);
    scene.open_second();
    scene.wait(TRANSIT_MAX - BACKOFF.first - MS);
    assert_eq!(scene.written(SECOND), ["b"]);
    assert_eq!(
        scene.pass(MS),
        [LinkAction::Write(SECOND), LinkAction::Fail("a1", CallFailure::Unknown)]
    );
    assert_eq!(scene.written(SECOND), ["a2"]);
}

#[test]
fn three_times_its_capacity_keep_a_link_full_of_calls_that_arrive_in_time() {
    const BYTES: u32 = 20_000;
    for (bytes_per_s, round_trip_ms) in [(50_000, 1), (1_000_000, 150), (10_000_000, 600)] {
        let mut scene = LinkFixture::up();
        let per_call = Duration::from_secs(BYTES.into()) / bytes_per_s;
        let mut free_at = scene.now;
        let mut replies = VecDeque::new();
        let mut answered = 0;
        let capacity = 60 * bytes_per_s / BYTES;
        for _ in 0..3 * capacity {
            while let Some(batch) = scene.link.take_batch(scene.now, FIRST) {
                free_at = free_at.max(scene.now) + per_call * batch.calls.len() as u32;
                replies.push_back((free_at + round_trip_ms * MS, free_at - scene.now, batch));
            }
            scene.link.on_heard(scene.now, FIRST, Duration::ZERO);
            scene.pass(per_call / 3);
            while replies.front().is_some_and(|(at, ..)| *at <= scene.now) {
                let (_, age, batch) = replies.pop_front().unwrap();
                for sent in batch.calls {
                    let is_awaited = scene.respond(FIRST, sent.sequence).is_some();
                    answered += u32::from(is_awaited && may_read(age, sent.time_left));
                }
                if batch.has_ping {
                    scene.link.on_pong(scene.now, FIRST);
                }
            }
            scene.submit_sized("a", BYTES as usize);
        }
        assert!(answered > capacity * 85 / 100, "{answered} of {capacity}");
    }
}

#[test]
fn on_a_new_stream_only_the_connections_with_unanswered_calls_wait() {
    let mut scene = LinkFixture::up();
    scene.link.on_leaving(FIRST);
    scene.submit(&["a1"]);
    assert_eq!(scene.written(FIRST), ["a1"]);
    scene.open_second();
    scene.submit(&["a2", "b1", "a3"]);
    assert_eq!(scene.written(FIRST), [""; 0]);
    assert_eq!(scene.written(SECOND), ["b1"]);
    scene.actions();
    assert_eq!(scene.respond(FIRST, 0), Some("a1"));
    assert_eq!(scene.actions(), [LinkAction::Close(FIRST), LinkAction::Write(SECOND)]);
    assert_eq!(scene.written(SECOND), ["a2", "a3"]);
}

#[test]
fn unread_calls_move_to_the_next_stream_in_their_order() {
    let mut scene = LinkFixture::up();
    scene.submit(&["a1", "b1", "a2"]);
    assert_eq!(scene.written(FIRST), ["a1", "b1", "a2"]);
    scene.link.on_stopped(scene.now, FIRST, 1);
    scene.submit(&["b2", "a3"]);
    scene.open_second();
    assert_eq!(scene.written(SECOND), ["b1", "b2"]);
    assert_eq!(scene.respond(FIRST, 0), Some("a1"));
    assert_eq!(scene.written(SECOND), ["a2", "a3"]);
}

#[test]
fn the_number_and_the_size_of_waiting_calls_are_limited() {
    let mut scene = LinkFixture::dialing();
    scene.submit_sized("a", BYTES_MAX - CALLS_MAX);
    scene.submit_sized("large", CALLS_MAX + 1);
    scene.submit(&vec!["b"; CALLS_MAX - 1]);
    scene.submit(&["last"]);
    let expected =
        [LinkAction::Fail("large", CallFailure::Busy), LinkAction::Fail("last", CallFailure::Busy)];
    assert_eq!(scene.actions(), expected);
    scene.link.on_opened(scene.now, FIRST);
    assert_eq!(scene.written(FIRST), ["a"]);
    assert_eq!(scene.link.capacity(), LinkCapacity::Full);
    scene.link.on_pong(scene.now, FIRST);
    assert_eq!(scene.link.take_batch(scene.now, FIRST).unwrap().calls.len(), BATCH_CALLS);
}

#[test]
fn a_closed_link_fails_its_queue_and_awaits_its_answers() {
    let mut scene = LinkFixture::up();
    scene.submit(&["a"]);
    assert_eq!(scene.written(FIRST), ["a"]);
    scene.submit(&["b"]);
    scene.actions();
    scene.link.close();
    assert_eq!(
        scene.pass(STREAM_WAIT_MAX),
        [LinkAction::Fail("b", CallFailure::Unreachable(CellFault::NotListed))]
    );
    assert!(!scene.link.is_finished());
    assert_eq!(scene.respond(FIRST, 0), Some("a"));
    assert!(scene.link.is_finished());
}

#[test]
fn a_link_that_is_down_dials_a_slow_cell_only_every_three_seconds() {
    let start = Instant::now();
    let mut link = Link::<(), ()>::new(start);
    let mut dials_ms = Vec::new();
    for ms in (0..8000).step_by(250) {
        link.handle_timeout(start + Duration::from_millis(ms));
        dials_ms.extend(link.poll_action().map(|_| ms));
    }
    assert_eq!(dials_ms, [0, 750, 1500, 4500, 7500]);
}
