mod simulation;

use super::*;

const MS: Duration = Duration::from_millis(1);
const TIMEOUT: Duration = Duration::from_secs(10);
const FIRST: StreamId = StreamId(1);
const SECOND: StreamId = StreamId(2);
const NO_LINK: Lost = Lost::Unreachable(CellFault::NoLink);

/// The first letter of a call's name is its order key.
struct Scene {
    link: Link<&'static str, &'static str>,
    now: Instant,
}

impl Scene {
    fn dialing() -> Scene {
        let now = Instant::now();
        let mut scene = Scene { link: Link::new(now), now };
        assert_eq!(scene.pass(Duration::ZERO), [Action::Dial(FIRST)]);
        scene
    }

    fn up() -> Scene {
        let mut scene = Scene::dialing();
        scene.link.on_opened(scene.now, FIRST);
        assert_eq!(scene.actions(), [Action::Write(FIRST)]);
        scene
    }

    fn submit(&mut self, names: &[&'static str]) {
        names.iter().for_each(|name| self.submit_sized(name, 1));
    }

    fn submit_sized(&mut self, name: &'static str, bytes: usize) {
        let order_key = name.as_bytes()[0].into();
        let deadline = self.now + TIMEOUT;
        self.link.submit(Call { order_key, bytes, deadline, request: name, responder: name });
    }

    fn written(&mut self, id: StreamId) -> Vec<&'static str> {
        let batches = std::iter::from_fn(|| self.link.take_batch(self.now, id));
        batches.flat_map(|batch| batch.calls).map(|sent| sent.request).collect()
    }

    fn pass(&mut self, time: Duration) -> Vec<Action<&'static str>> {
        self.now += time;
        self.link.handle_timeout(self.now);
        self.actions()
    }

    fn actions(&mut self) -> Vec<Action<&'static str>> {
        std::iter::from_fn(|| self.link.poll_action()).collect()
    }

    fn open_second(&mut self) {
        assert_eq!(self.pass(PAUSE_MIN).pop(), Some(Action::Dial(SECOND)));
        self.link.on_opened(self.now, SECOND);
    }
}

#[test]
fn calls_wait_for_the_first_stream_and_share_a_batch() {
    let mut scene = Scene::dialing();
    scene.submit(&["a", "b"]);
    assert_eq!(scene.pass(600 * MS), []);
    scene.link.on_opened(scene.now, FIRST);
    let sent = |sequence, request| Sent { sequence, time_left: TIMEOUT - 600 * MS, request };
    let batch =
        Batch { calls: vec![sent(0, "a"), sent(1, "b")], has_ping: true, sent_at: Duration::ZERO };
    assert_eq!(scene.link.take_batch(scene.now, FIRST), Some(batch));
    assert_eq!(scene.link.on_answer(FIRST, 1), Some("b"));
    assert_eq!(scene.link.on_answer(FIRST, 1), None);
    assert_eq!(scene.link.waiting(), 1);
}

#[test]
fn without_a_stream_calls_fail_with_the_last_fault_first_after_a_while_and_then_at_once() {
    let mut scene = Scene::dialing();
    scene.submit(&["a"]);
    scene.link.on_ended(scene.now, FIRST, CellFault::Credentials);
    let lost = Lost::Unreachable(CellFault::Credentials);
    let expected = [Action::Close(FIRST), Action::Fail("a", lost), Action::Dial(SECOND)];
    assert_eq!(scene.pass(PATIENCE), expected);
    scene.submit(&["b"]);
    assert_eq!(scene.actions(), [Action::Fail("b", lost)]);
}

#[test]
fn the_pauses_between_attempts_double_up_to_a_limit() {
    let mut scene = Scene::dialing();
    for (id, pause_ms) in (1..).zip([50, 100, 200, 400, 800, 1000, 1000]) {
        scene.link.on_ended(scene.now, StreamId(id), CellFault::NoLink);
        assert_eq!(scene.pass((pause_ms - 1) * MS), [Action::Close(StreamId(id))]);
        assert_eq!(scene.pass(MS), [Action::Dial(StreamId(id + 1))]);
    }
}

#[test]
fn after_silence_sent_calls_are_unknown_and_the_others_unreachable() {
    let mut scene = Scene::up();
    scene.submit(&["a"]);
    assert_eq!(scene.written(FIRST), ["a"]);
    scene.submit(&["b"]);
    assert_eq!(scene.pass(SILENCE_MAX - MS), [Action::Write(FIRST)]);
    let expected = [
        Action::Fail("b", NO_LINK),
        Action::Close(FIRST),
        Action::Fail("a", Lost::Unknown),
        Action::Dial(SECOND),
    ];
    assert_eq!(scene.pass(MS), expected);
    assert_eq!(scene.link.state(), State::Down);
}

#[test]
fn pongs_keep_an_idle_stream_and_measure_the_round_trip() {
    let mut scene = Scene::up();
    let mut sent_at = Duration::ZERO;
    for _ in 0..20 {
        let ping = Batch { calls: Vec::new(), has_ping: true, sent_at };
        assert_eq!(scene.link.take_batch(scene.now, FIRST), Some(ping));
        assert_eq!(scene.link.take_batch(scene.now, FIRST), None);
        assert_eq!(scene.pass(150 * MS), []);
        scene.link.on_heard(scene.now, FIRST, sent_at + 150 * MS);
        scene.link.on_pong(scene.now, FIRST);
        sent_at += 150 * MS + PING_INTERVAL;
        assert_eq!(scene.pass(PING_INTERVAL), [Action::Write(FIRST)]);
    }
    assert_eq!(scene.link.round_trip(), Some(150 * MS));
}

#[test]
fn a_call_on_a_broken_stream_is_not_sent_again_and_is_not_overtaken() {
    let mut scene = Scene::up();
    scene.submit(&["a1"]);
    assert_eq!(scene.written(FIRST), ["a1"]);
    scene.link.on_ended(scene.now, FIRST, CellFault::NoLink);
    assert_eq!(scene.actions(), [Action::Close(FIRST), Action::Fail("a1", Lost::Unknown)]);
    scene.submit(&["a2", "b"]);
    scene.open_second();
    scene.pass(TRANSIT_MAX - PAUSE_MIN - MS);
    assert_eq!(scene.written(SECOND), ["b"]);
    assert_eq!(scene.pass(MS), [Action::Write(SECOND)]);
    assert_eq!(scene.written(SECOND), ["a2"]);
}

#[test]
fn on_a_new_stream_only_the_connections_with_unanswered_calls_wait() {
    let mut scene = Scene::up();
    scene.link.on_leaving(FIRST);
    scene.submit(&["a1"]);
    assert_eq!(scene.written(FIRST), ["a1"]);
    scene.open_second();
    scene.submit(&["a2", "b1", "a3"]);
    assert_eq!(scene.written(FIRST), [""; 0]);
    assert_eq!(scene.written(SECOND), ["b1"]);
    scene.actions();
    assert_eq!(scene.link.on_answer(FIRST, 0), Some("a1"));
    assert_eq!(scene.actions(), [Action::Close(FIRST), Action::Write(SECOND)]);
    assert_eq!(scene.written(SECOND), ["a2", "a3"]);
}

#[test]
fn unread_calls_move_to_the_next_stream_in_their_order() {
    let mut scene = Scene::up();
    scene.submit(&["a1", "b1", "a2"]);
    assert_eq!(scene.written(FIRST), ["a1", "b1", "a2"]);
    scene.link.on_stopped(scene.now, FIRST, 1);
    scene.submit(&["b2", "a3"]);
    scene.open_second();
    assert_eq!(scene.written(SECOND), ["b1", "b2"]);
    assert_eq!(scene.link.on_answer(FIRST, 0), Some("a1"));
    assert_eq!(scene.written(SECOND), ["a2", "a3"]);
}

#[test]
fn the_number_and_the_size_of_waiting_calls_are_limited() {
    let mut scene = Scene::dialing();
    scene.submit_sized("a", BYTES_MAX - CALLS_MAX);
    scene.submit_sized("large", CALLS_MAX + 1);
    scene.submit(&vec!["b"; CALLS_MAX - 1]);
    scene.submit(&["last"]);
    let expected = [Action::Fail("large", Lost::Busy), Action::Fail("last", Lost::Busy)];
    assert_eq!(scene.actions(), expected);
    scene.link.on_opened(scene.now, FIRST);
    let batches = std::iter::from_fn(|| scene.link.take_batch(scene.now, FIRST));
    let sizes: Vec<_> = batches.take(2).map(|batch| batch.calls.len()).collect();
    assert_eq!(sizes, [1, BATCH_CALLS]);
}

#[test]
fn a_closed_link_fails_its_queue_and_awaits_its_answers() {
    let mut scene = Scene::up();
    scene.submit(&["a"]);
    assert_eq!(scene.written(FIRST), ["a"]);
    scene.submit(&["b"]);
    scene.actions();
    scene.link.close();
    assert_eq!(scene.pass(PATIENCE), [Action::Fail("b", Lost::Unreachable(CellFault::NotListed))]);
    assert!(!scene.link.is_finished());
    assert_eq!(scene.link.on_answer(FIRST, 0), Some("a"));
    assert!(scene.link.is_finished());
}
