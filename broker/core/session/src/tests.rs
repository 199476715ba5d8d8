//! Tests of orders of events that are too rare for the simulation, and of the limits of memory.

mod gaps;
mod histories;

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use posthorn_cluster::leases::liveness::BootTime;
use posthorn_types::close::CloseFrame;
use posthorn_types::connection_info::{ConnectionInfo, StageEndpoint};
use posthorn_types::ids::{ConnectionId, NodeId, NodeRun};
use posthorn_types::limits::key_budget::KeyKind;
use posthorn_types::message::outcome::Outcome;
use posthorn_types::message::post::{Post, PostBody};
use posthorn_types::message::publication::PublicationId;
use posthorn_types::message::topic::{Audience, Topic, TopicId};
use posthorn_types::queues::outbox::{OutboxLimits, WAITERS_MAX};

use super::*;
use crate::copies::permit::Permit;
use crate::encodings::envelope::EnvelopeFormat;
use crate::messages::budget::{BudgetLimits, SlowClientPolicy, Sum};
use crate::messages::resend::ResendLimits;
use crate::protocol::ClientRequest;
use crate::record::Record;

const STANDBY: NodeRun = NodeRun { node: NodeId(1), incarnation: 1 };

type Caller = &'static str;

#[test]
fn the_total_size_of_outbound_queues_is_limited() {
    let budget = budget();
    let [mut first, mut second] = [(); 2].map(|()| Session::new(&budget, None));
    assert_eq!(post(&mut first, 9000), Ok(()));
    assert_eq!(post(&mut second, 9000), Err(DeliverError::BUSY));
    assert_eq!(budget.bytes(), 9064, "a rejected message takes nothing");
    assert!(budget.fullness(9064) > 0.9 && budget.fullness(64) < 0.1);
    // Empty messages count, too. Each client has an allowance.
    assert!((0..64).all(|_| post(&mut second, 0).is_ok()));
    assert_eq!(post(&mut second, 0), Err(DeliverError::BUSY));
    drop(first);
    assert_eq!(post(&mut second, 0), Ok(()));
    drop(second);
    assert_eq!(budget.bytes(), 0);
}

#[test]
fn a_published_payload_counts_once_for_every_kind_of_client() {
    let budget = budget();
    let now = Instant::now();
    let post = Post::new(Message::text("x".repeat(5000)));
    let topic = Topic { api: "api".into(), stage: "stage".into(), audience: Audience::Everyone };
    let hubs =
        ["json.webpubsub.azure.v1", "json.reliable.webpubsub.azure.v1"].map(encodings::named);
    for protocol in hubs.into_iter().chain([
        None,
        Some(&EnvelopeFormat::Json as _),
        Some(&EnvelopeFormat::Event as _),
    ]) {
        let shared = messages::outgoing::Encodings::default();
        let client = || GroupClientState { protocol, ..GroupClientState::default() };
        let mut sessions = [(); 20].map(|()| Session::<Caller>::new(&budget, Some(client())));
        for session in &mut sessions {
            let outgoing = Outgoing::for_topic(&post, &topic, None).shared_by(20, Some(&shared));
            assert!(session.queue(now, &outgoing, &mut Effects::default()).is_ok());
            session.charge();
        }
        assert!((5000 + 20 * 64..8000).contains(&budget.bytes()), "{}", budget.bytes());
    }
    assert_eq!(budget.bytes(), 0);
}

#[test]
fn changes_share_a_profile_while_one_is_on_its_way() {
    let mut session = protected();
    let mut out = Effects::default();
    for caller in ["first", "second", "third"] {
        session.profile.set_tags([("by", caller)]).unwrap();
        session.confirm(caller, &mut out);
    }
    assert_eq!((out.records.len(), responses(&mut out)), (1, vec![]));
    session.on_standby(confirmed(2), &mut out);
    assert_eq!((out.records.len(), responses(&mut out)), (2, vec![("first", Ok(()))]));
    session.on_standby(confirmed(3), &mut out);
    assert_eq!(responses(&mut out), [("second", Ok(())), ("third", Ok(()))]);
}

#[test]
fn a_change_without_an_effect_fails_at_a_former_owner() {
    let mut session = protected();
    let mut out = Effects::default();
    session.confirm_change("add", &mut out);
    let rejected = StandbyEvent::Responded { standby: STANDBY, last: 2, result: Err(Some(2)) };
    session.on_standby(rejected, &mut out);
    session.on_standby(StandbyEvent::Moved, &mut out);
    assert_eq!(responses(&mut out), [("add", Err(DeliverError::MOVED))]);
}

#[test]
fn a_closed_connection_is_gone_only_if_its_standby_has_not_taken_over() {
    let rejected = StandbyEvent::Responded { standby: STANDBY, last: 2, result: Err(Some(2)) };
    for (events, outcome) in [
        (vec![confirmed(2)], DeliverError::Gone),
        (vec![rejected, StandbyEvent::Removed], DeliverError::Gone),
        (vec![rejected, StandbyEvent::Moved], DeliverError::MOVED),
    ] {
        let mut session = protected();
        let mut out = Effects::default();
        let frame = Arc::new(CloseFrame { code: 1000, reason: "".into() });
        assert!(session.close(Instant::now(), CloseCause::ByBackend(frame), &mut out));
        session.when_ended("post", Err(DeliverError::Gone), &mut out);
        for event in events {
            assert_eq!(responses(&mut out), []);
            session.on_standby(event, &mut out);
        }
        assert_eq!(responses(&mut out), [("post", Err(outcome))]);
    }
}

#[test]
fn a_message_that_is_sent_again_keeps_its_time_to_live() {
    let mut session = reliable();
    let mut out = Effects::default();
    let now = Instant::now();
    let time_to_live = Duration::from_secs(1);
    let post = Post { time_to_live: Some(time_to_live), ..Post::new(Message::text("1")) };
    session.suspend(now, &mut out);
    session.queue(now, &Outgoing::for_one(&post), &mut out).unwrap();
    session.resume(now);
    assert!(session.take_work(now + time_to_live, true, 100, &mut out).is_none());
}

#[test]
fn a_client_that_would_miss_a_reply_is_closed() {
    let mut session = reliable();
    let mut out = Effects::default();
    let now = Instant::now();
    while post(&mut session, 30_000).is_ok() {}
    assert!(!session.is_over(), "the sender of a post can repeat it");
    let reply = Post::new(Message::binary(vec![0; 30_000]));
    assert!(session.queue(now, &Outgoing::reply(&reply), &mut out).is_err());
    assert!(session.is_over());
}

#[test]
fn an_end_discards_the_messages_that_no_socket_and_no_other_node_has() {
    let mut out = Effects::default();
    let now = Instant::now();
    let mut sessions = [Session::new(&budget(), None), reliable(), protected()];
    for session in &mut sessions {
        assert!((0..3).all(|_| post(session, 10).is_ok()));
        session.take_work(now, true, 1, &mut out);
    }
    let count = |session: &Session<Caller>, cause| session.count_discarded(Some(&cause), 0);
    // The last session holds all its messages until its standby has them.
    assert_eq!(sessions.each_ref().map(|session| count(session, CloseCause::Expired)), [2, 2, 3]);
    assert_eq!(sessions.each_ref().map(|session| count(session, CloseCause::Fenced)), [2, 2, 0]);

    let [_, mut away, _] = sessions;
    away.suspend(now, &mut out);
    assert_eq!(count(&away, CloseCause::Lost), 3);
    away.on_acknowledged(now, 1, &mut out);
    away.queues.role.owner().unwrap().messages.overflow();
    assert_eq!(count(&away, CloseCause::Unacknowledged), 2);
}

#[test]
fn a_close_does_not_overtake_a_message_that_waits_for_the_standby() {
    let frame = Arc::new(CloseFrame { code: 1000, reason: "".into() });
    for (cause, messages) in [(CloseCause::ByBackend(frame.clone()), 2), (CloseCause::Expired, 1)] {
        let mut session = protected();
        let mut out = Effects::default();
        let now = Instant::now();
        assert_eq!(post(&mut session, 1), Ok(()));
        session.close(now, cause.clone(), &mut out);
        // The task gets the request at once, so that its time limit for closing applies.
        let work = session.take_work(now, true, 1000, &mut out).unwrap();
        assert_eq!((work.messages.len(), work.close), (0, Some(cause)));
        assert_eq!(session.close_frame(&frame), None);
        session.on_standby(confirmed(2), &mut out);
        let sent = session.take_work(now, true, 1000, &mut out).unwrap().messages;
        assert!(String::from_utf8_lossy(&sent[0].payload).contains("sequenceId"));
        assert_eq!(sent.len(), messages);
        session.when_ended("close", Ok(()), &mut out);
        session.on_standby(StandbyEvent::Removed, &mut out);
        assert_eq!(session.close_frame(&frame), Some(frame.clone()));
    }
}

#[test]
fn a_backends_close_frame_waits_until_the_standby_cannot_take_over() {
    let frame = Arc::new(CloseFrame { code: 1000, reason: "".into() });
    let moved = CloseCause::Moved.frame();
    for (event, sent) in [(StandbyEvent::Removed, &frame), (StandbyEvent::Moved, &moved)] {
        let mut session = protected();
        let mut out = Effects::default();
        let now = Instant::now();
        session.close(now, CloseCause::ByBackend(frame.clone()), &mut out);
        session.when_ended("close", Ok(()), &mut out);
        session.take_work(now, true, 1000, &mut out);
        assert_eq!(session.close_frame(&frame), None);

        let mut out = Effects::default();
        session.on_standby(event, &mut out);
        assert!(out.wakes);
        session.take_work(now, true, 1000, &mut out);
        assert_eq!(session.close_frame(&frame).as_ref(), Some(sent));
    }
}

#[test]
fn a_permit_needs_the_standbys_answer_and_ends_with_a_handover() {
    let mut session = protected();
    let mut out = Effects::default();
    let now = BootTime(Duration::ZERO);
    assert_eq!(session.permit(now, 0), Permit::Pending);
    assert_eq!(session.request_permit(now, 0, "call", &mut out), None);
    session.on_standby(confirmed(2), &mut out);
    assert_eq!(responses(&mut out), [("call", Ok(()))]);
    assert_eq!(
        [2, 3].map(|record| session.permit(now, record)),
        [Permit::Granted, Permit::Pending]
    );
    assert_eq!(session.permit(BootTime(Duration::from_secs(1)), 0), Permit::Pending);
    session.hand_over("drain", &mut out);
    assert_eq!(session.request_permit(now, 0, "call", &mut out), Some("call"));
    session.on_standby(StandbyEvent::Moved, &mut out);
    assert_eq!(session.permit(now, 0), Permit::Lost);
}

#[test]
fn a_pong_from_before_a_swap_answers_no_later_message() {
    let mut outbox = posthorn_types::queues::outbox::Outbox::after(7);
    let position = outbox.push_always(Message::text(""), None);
    assert_eq!(outbox.wait(position, Progress::Answered, "post"), None);
    outbox.take(Instant::now());
    assert_eq!(outbox.poll_ping(), Some(8));
    assert_eq!([7, 8].map(|old| outbox.on_pong(old)), [Some(vec![]), Some(vec!["post"])]);
}

#[test]
fn a_message_from_before_a_swap_needs_a_pong_too() {
    let mut outbox = posthorn_types::queues::outbox::Outbox::after(7);
    assert_eq!(outbox.wait(7, Progress::Answered, "retry"), None);
    assert_eq!(outbox.poll_ping(), Some(7));
    assert_eq!(outbox.on_pong(7), Some(vec!["retry"]));
}

#[test]
fn a_client_that_answers_no_ping_keeps_a_limited_number_of_callers() {
    let mut session = Session::new(&budget(), None);
    let mut out = Effects::default();
    assert_eq!(post(&mut session, 1), Ok(()));
    let queued = session.last_queued();
    for _ in 0..WAITERS_MAX {
        session.wait(queued, Progress::Answered, "waits", &mut out);
    }
    session.wait(queued, Progress::Answered, "one more", &mut out);
    session.wait(queued, Progress::Accepted, "plain", &mut out);
    let answers: Vec<_> =
        out.responses.into_iter().map(|(to, answer)| (to, answer.err())).collect();
    assert_eq!(answers, [("one more", Some(DeliverError::Unknown)), ("plain", None)]);
}

#[test]
fn answers_wait_for_their_client_until_they_are_written() {
    let mut session = reliable();
    let mut out = Effects::default();
    let now = Instant::now();
    let requests = ["queued", "kept", "large"].map(|name| ClientRequest::Named(name.into()));
    requests.iter().for_each(|request| session.on_request(request, &mut out));
    assert_eq!(session.respond(Instant::now(), &requests[0], Message::text("1"), &mut out), Ok(()));
    session.suspend(now, &mut out);
    assert_eq!(session.respond(Instant::now(), &requests[1], Message::text("2"), &mut out), Ok(()));
    let large =
        session.respond(Instant::now(), &requests[2], Message::text("3".repeat(20_000)), &mut out);
    assert_eq!(large, Err(DeliverError::TooSlow));
    session.resume(now);
    let messages = session.take_work(now, true, 1000, &mut out).unwrap().messages;
    let failure = session
        .profile
        .protocol()
        .unwrap()
        .short_response(&requests[2], crate::protocol::ShortOutcome::Failed)
        .unwrap();
    assert_eq!(*messages, [Message::text("1"), Message::text("2"), failure]);
    assert!(session.take_work(now, true, 1000, &mut out).is_none());
    session.suspend(now, &mut out);
    session.resume(now);
    assert!(session.take_work(now, true, 1000, &mut out).is_none());
}

#[test]
fn turns_begin_in_order() {
    let mut calls = PendingMessages::default();
    let mut out = Effects::default();
    for caller in ["first", "second", "third"] {
        calls.begin();
        calls.acquire_turn(|| caller);
    }
    calls.when_quiet("quiet", &mut out);
    for next in ["second", "third", "quiet"] {
        calls.release_turn(&mut out);
        calls.end(MessageVolume::default(), &mut out);
        assert_eq!(responses(&mut out), [(next, Ok(()))]);
    }
}

fn budget() -> Arc<Budget> {
    budget_of(Some(10_000))
}

fn budget_of(bytes_max: Option<u64>) -> Arc<Budget> {
    struct Plain(AtomicI64);
    impl Sum for Plain {
        fn add(&self, by: i64) {
            self.0.fetch_add(by, Ordering::Relaxed);
        }

        fn total(&self) -> i64 {
            self.0.load(Ordering::Relaxed)
        }
    }
    let limits = BudgetLimits {
        outbox: OutboxLimits { bytes_max: 100_000, messages_max: 1000 },
        protocol_outbox_bytes_max: 100_000,
        slow_clients: SlowClientPolicy::CloseOnGap,
        unacknowledged: ResendLimits::default(),
        bytes_max,
    };
    Budget::new(limits, Plain(AtomicI64::new(0)))
}

fn reliable() -> Session<Caller> {
    let protocol = crate::encodings::named("json.reliable.webpubsub.azure.v1");
    Session::new(&budget(), Some(GroupClientState { protocol, ..GroupClientState::default() }))
}

fn info() -> ConnectionInfo {
    let [api_id, stage, domain_name, host] = ["api", "stage", "host", "host"].map(Arc::from);
    ConnectionInfo {
        connection: ConnectionId::from_random([1; 16]),
        endpoint: Arc::new(StageEndpoint { api_id, stage, domain_name, host }),
        source_ip: [127, 0, 0, 1].into(),
        user_agent: None,
        connected_at_ms: 0,
        api_key: None,
        authorized: None,
        signer: None,
    }
}

/// A reliable session with a named standby. Its copy is record 1.
fn protected() -> Session<Caller> {
    let mut session = reliable();
    let mut out = Effects::default();
    session.copy_to(Instant::now(), (STANDBY, &info()), "copy", &mut out);
    let flushed = StandbyEvent::Flushed { first: 1, is_flushed: true };
    for event in [confirmed(1), flushed, StandbyEvent::Named(STANDBY)] {
        session.on_standby(event, &mut out);
    }
    assert!(session.is_protected());
    session
}

/// The standby's confirmation of all records up to `last`.
fn confirmed(last: u64) -> StandbyEvent {
    StandbyEvent::Responded { standby: STANDBY, last, result: Ok(()) }
}

fn post(session: &mut Session<Caller>, bytes: usize) -> Outcome {
    let post = Post::new(Message::binary(vec![0; bytes]));
    let queued = session.queue(Instant::now(), &Outgoing::for_one(&post), &mut Effects::default());
    session.charge();
    queued.map(drop)
}

/// Takes the callers that have got a response, with their outcomes.
fn responses(out: &mut Effects<Caller>) -> Vec<(Caller, Outcome)> {
    out.responses.drain(..).map(|(caller, outcome)| (caller, outcome.map(drop))).collect()
}

#[test]
fn a_connection_that_ends_while_it_is_copied_gets_no_standby() {
    let mut session = reliable();
    let mut out = Effects::default();
    session.copy_to(Instant::now(), (STANDBY, &info()), "copy", &mut out);
    session.close(Instant::now(), CloseCause::Unacknowledged, &mut out);
    let flushed = StandbyEvent::Flushed { first: 1, is_flushed: true };
    for event in [confirmed(1), flushed, StandbyEvent::Named(STANDBY)] {
        session.on_standby(event, &mut out);
    }
    assert_eq!(session.standby(), None);
}

#[test]
fn a_connection_keeps_its_keys_and_its_copy_gets_the_newest() {
    let now = Instant::now();
    let keys = KeyBudget::new(1 << 30);
    let api = Arc::from("api");
    let mut session = reliable();
    let mut out = Effects::default();
    let key =
        |number: u64| IdempotencyKey::try_from(&u128::from(number).to_le_bytes()[..]).unwrap();
    let post =
        |number| Post { idempotency_key: Some(key(number)), ..Post::new(Message::text("x")) };
    let fingerprint = post(0).body.fingerprint();
    for number in 0..140_000 {
        session.recent_keys.on_accepted(now, key(number), fingerprint, Queued::Kept);
        session.queues.role.received().unwrap().remember(now, number);
    }
    session.copy_to(now, (STANDBY, &info()), "copy", &mut out);
    session.charge_keys(&keys, &api);
    let Record::Copy(record) = &out.records[0].record else { panic!("not a copy") };
    let copied = [record.keys.len(), record.published_keys.len()];
    assert!((50_000..53_000).contains(&copied[0]) && (130_000..132_000).contains(&copied[1]));
    let left_out = [KeyKind::Post, KeyKind::Carried].map(|kind| keys.take_dropped(kind));
    assert_eq!(left_out, copied.map(|copied| 140_000 - copied as u64));

    let (mut copy, _) =
        Session::from_copy((now, &budget()), (STANDBY, 1, record), |_| session.profile.protocol())
            .unwrap();
    copy.take_over(now, 1, &mut Effects::default());
    let later = now + Duration::from_secs(120);
    for (session, number) in [(&mut session, 0), (&mut copy, 100_000)] {
        let accepted = session.queue(later, &Outgoing::for_one(&post(number)), &mut out);
        assert!(accepted.unwrap().is_repeated, "{number}");
        let id =
            PublicationId { publisher: STANDBY, topic: TopicId(1), number: 1, key: Some(number) };
        assert!(session.queues.role.received().unwrap().has_received(later, id), "{number}");
        session.charge_keys(&keys, &api);
        assert!(keys.bytes() > 0);
        session.expire_keys(later + Duration::from_secs(1));
        assert_eq!(keys.bytes(), 0);
    }
}

#[test]
fn a_client_that_repeats_one_request_without_reading_cannot_grow_its_outbox() {
    let mut session = reliable();
    let request = ClientRequest::Numbered(1);
    for _ in 0..100_000 {
        let out = &mut Effects::default();
        session.on_request(&request, out);
        let _ = session.respond(Instant::now(), &request, Message::text("forbidden"), out);
    }
    assert!(session.queues.outbox.len() <= 1000, "{} answers wait", session.queues.outbox.len());
}

#[test]
fn a_publish_that_waits_does_not_prolong_a_departure() {
    let mut session = reliable();
    let mut out = Effects::default();
    let mut publish = |session: &mut Session<Caller>, caller| {
        assert_eq!(post(session, 1), Ok(()));
        session.wait(session.last_queued(), Progress::Answered, caller, &mut out);
        responses(&mut out)
    };
    assert_eq!(publish(&mut session, "before"), []);
    assert!(session.begin_departure());
    assert_eq!(publish(&mut session, "during"), []);
    session.suspend(Instant::now(), &mut out);
    assert_eq!(responses(&mut out), [("before", Err(DeliverError::Unknown))]);
    assert!(!session.has_waiting_callers());

    session.fail_late_publishers(&mut out);
    assert_eq!(responses(&mut out), [("during", Err(DeliverError::Unknown))]);
}

/// Posts a message whose caller waits until it is written.
fn post_and_wait(session: &mut Session<Caller>, post: &Post, out: &mut Effects<Caller>) {
    let accepted = session.queue(Instant::now(), &Outgoing::for_one(post), out).unwrap();
    session.wait(accepted.queued, Progress::Written, "caller", out);
}

#[test]
fn a_drain_waits_for_an_expected_client_and_rejects_posts_until_it_has_left() {
    let mut session = reliable();
    let mut out = Effects::default();
    let now = Instant::now();
    // The connection has arrived in a swap, but the socket never follows.
    session.queues.role.owner().unwrap().awaits_socket = true;
    post_and_wait(&mut session, &Post::new(Message::binary(vec![0])), &mut out);
    session.suspend(now, &mut out);
    assert!(session.begin_departure_in_absence());
    assert_eq!(session.admit_post(Progress::Written), Err(DeliverError::MOVED));

    session.resume(now);
    assert!(session.is_departing());
    assert_eq!(session.admit_post(Progress::Accepted), Err(DeliverError::MOVED));
    assert!(session.begin_departure());
    assert_eq!(session.admit_post(Progress::Accepted), Err(DeliverError::MOVED));
    assert_eq!(responses(&mut out), []);
}

#[test]
fn a_repeated_post_is_not_written_because_its_first_socket_is_gone() {
    let mut session = reliable();
    let mut out = Effects::default();
    let now = Instant::now();
    let idempotency_key = Some(IdempotencyKey::new("caller", "key"));
    let post = Post { idempotency_key, ..Post::new(Message::binary(vec![0])) };
    session.queue(now, &Outgoing::for_one(&post), &mut out).unwrap();
    session.suspend(now, &mut out);
    post_and_wait(&mut session, &post, &mut out);
    assert_eq!(responses(&mut out), [("caller", Err(DeliverError::Unknown))]);
}

#[test]
fn a_post_that_an_overflow_has_dropped_is_not_reported_as_written() {
    let now = Instant::now();
    let post = Post::new(Message::binary(vec![0]));
    let large = Post::new(Message::binary(vec![0; 20_000]));
    let overflow = |session: &mut Session<Caller>, out: &mut Effects<Caller>| {
        let queued = session.queue(now, &Outgoing::reply(&large), out);
        assert_eq!(queued, Err(DeliverError::TooSlow));
    };

    // The post waits for the standby.
    let (mut session, mut out) = (protected(), Effects::default());
    post_and_wait(&mut session, &post, &mut out);
    overflow(&mut session, &mut out);
    session.on_standby(confirmed(2), &mut out);
    assert_eq!(responses(&mut out), [("caller", Err(DeliverError::Unknown))]);

    // The post waits for its client to resume.
    let mut session = reliable();
    session.queues.role.owner().unwrap().awaits_socket = true;
    session.suspend(now, &mut out);
    post_and_wait(&mut session, &post, &mut out);
    overflow(&mut session, &mut out);
    session.resume(now);
    session.take_work(now, true, usize::MAX, &mut out);
    assert_eq!(responses(&mut out), [("caller", Err(DeliverError::Unknown))]);
}
