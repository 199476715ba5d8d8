//! Tests of posts over connections that stay open.

use super::relay::Relay;
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_thousand_frames_arrive_in_order_and_are_answered() {
    const COUNT: u64 = 100_000;
    let town = TestCluster::new();
    let (one, two) = (town.start(1), town.start(2));
    let mut series = PostSeries::new();
    let mut outcomes = series.post_many(&one, &two.peer(), COUNT).await;
    outcomes.extend(series.outcomes(COUNT - outcomes.len() as u64).await);
    assert_all_answered(outcomes, COUNT);
    assert_in_order(&two.service.posts.lock(), COUNT);
    assert_eq!((one.sent("frames"), two.received("frames")), (COUNT, COUNT));
    assert_eq!((one.received("answers"), two.sent("answers")), (COUNT, COUNT));
    assert_eq!(one.received("lane_bytes"), two.sent("lane_bytes"));
    assert_eq!(one.open(Purpose::Posts), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn posts_pass_both_ways_at_once() {
    const COUNT: u64 = 10_000;
    let town = TestCluster::new();
    let (one, two) = (town.start(1), town.start(2));
    let there = async {
        let mut series = PostSeries::new();
        let mut outcomes = series.post_many(&one, &two.peer(), COUNT).await;
        outcomes.extend(series.outcomes(COUNT - outcomes.len() as u64).await);
        assert_all_answered(outcomes, COUNT);
    };
    let back = async {
        let mut series = PostSeries::new();
        let mut outcomes = series.post_many(&two, &one.peer(), COUNT).await;
        outcomes.extend(series.outcomes(COUNT - outcomes.len() as u64).await);
        assert_all_answered(outcomes, COUNT);
    };
    tokio::join!(there, back);
    assert_in_order(&one.service.posts.lock(), COUNT);
    assert_in_order(&two.service.posts.lock(), COUNT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_may_come_late_and_in_any_order() {
    let town = TestCluster::new();
    let (one, two) = (town.start(1), town.start(2));
    *two.service.post_handling.lock() = PostHandling::Hold;
    let mut series = PostSeries::new();
    for _ in 0..100 {
        series.post(&one, &two.peer(), TIMEOUT).unwrap();
    }
    until("all posts have arrived", || two.service.held.lock().len() == 100).await;
    for (reply, post) in two.service.take_held().into_iter().rev() {
        reply.send(post);
    }
    assert_all_answered(series.outcomes(100).await, 100);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_given_up_can_still_answer_the_posts_that_it_has() {
    let town = TestCluster::new();
    let one = town.start(1);
    let leaving = town.start(2);
    let to = leaving.peer();
    *leaving.service.post_handling.lock() = PostHandling::Hold;
    let outcome = one.post_frame(&to, (1, 1), Bytes::from_static(b"frame"), TIMEOUT);
    until("the post has arrived", || leaving.service.held.lock().len() == 1).await;

    one.fabric.give_up(to.node, to.disk, 1);
    let given_up = timeout(Duration::from_millis(20), leaving.fabric.given_up()).await;
    assert!(given_up.is_err(), "the lane was closed before its last answer");

    let (reply, _) = leaving.service.take_held().remove(0);
    reply.send(Bytes::from_static(b"ok"));
    assert_eq!(within(outcome).await.unwrap(), Ok("ok".into()));
    within(leaving.fabric.given_up()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn giving_up_a_silent_node_ends_its_unanswered_posts() {
    let town = TestCluster::new();
    let (one, two) = (town.start(1), town.start(2));
    *two.service.post_handling.lock() = PostHandling::Hold;
    let mut series = PostSeries::new();
    series.post(&one, &two.peer(), TIMEOUT).unwrap();
    until("the post has arrived", || two.service.held.lock().len() == 1).await;
    one.fabric.give_up(NodeId(2), disk_of(NodeId(2)), 1);
    assert_eq!(series.outcomes(1).await, [(0, Err(PostError::Unknown))]);
    // No node listens at this address.
    let nowhere = peer(3, ([127, 0, 0, 1], 9).into());
    let mut series = PostSeries::new();
    series.post(&one, &nowhere, TIMEOUT).unwrap();
    one.fabric.give_up(nowhere.node, nowhere.disk, 1);
    assert_eq!(series.outcomes(1).await, [(0, Err(PostError::NotSent))]);
    // Later posts are sent as usual.
    *two.service.post_handling.lock() = PostHandling::Echo;
    assert!(one.post(&two.peer(), 1, "frame").await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_knows_when_all_its_peers_have_given_it_up() {
    let town = TestCluster::new();
    let nodes = [1, 2, 3].map(|node| town.start(node));
    let [one, two, leaving] = &nodes;
    let to = leaving.peer();
    for peer in [one, two] {
        assert!(peer.post(&to, 1, "frame").await.is_ok());
    }
    one.fabric.give_up(to.node, to.disk, 1);
    // The other peer has not given up this node yet, and still gets answers.
    let (given_up, posted) = tokio::join!(
        timeout(Duration::from_millis(100), leaving.fabric.given_up()),
        two.post(&to, 1, "late"),
    );
    assert_eq!((given_up.is_err(), posted), (true, Ok("late".into())));
    two.fabric.give_up(to.node, to.disk, 1);
    within(leaving.fabric.given_up()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_waits_for_no_peer_any_more_takes_no_post() {
    let town = TestCluster::new();
    let (one, leaving) = (town.start(1), town.start(2));
    within(leaving.fabric.given_up()).await;
    let timeout = Duration::from_millis(500);
    let outcome = one.post_frame(&leaving.peer(), (1, 1), Bytes::from_static(b"late"), timeout);
    assert_eq!(within(outcome).await.unwrap(), Err(PostError::NotSent));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_reply_makes_the_outcome_unknown() {
    let town = TestCluster::new();
    let (one, two) = (town.start(1), town.start(2));
    *two.service.post_handling.lock() = PostHandling::Drop;
    assert_eq!(one.post(&two.peer(), 1, "frame").await, Err(PostError::Unknown));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frames_up_to_the_size_limit_are_delivered() {
    let town = TestCluster::new();
    let (one, two) = (town.start(1), town.start(2));
    let to = two.peer();
    let large = one.fabric.common.settings.limits.frame_bytes_max;
    *two.service.post_handling.lock() = PostHandling::Hold;
    let outcome = one.post_frame(&to, (1, 1), Bytes::from(vec![7; large]), TIMEOUT);
    until("the post has arrived", || two.service.held.lock().len() == 1).await;
    let (reply, frame) = two.service.take_held().remove(0);
    assert_eq!(frame, vec![7; large]);
    reply.send(Bytes::from_static(b"ok"));
    assert_eq!(within(outcome).await.unwrap().unwrap(), "ok");

    let posted = one.try_post(&to, (1, 1), Bytes::from(vec![7; large + 1]), TIMEOUT);
    assert_eq!(posted, Err(PostRefused::TooLarge(large + 1)));
    *two.service.post_handling.lock() = PostHandling::Echo;
    assert_eq!(one.post(&to, 1, "").await.unwrap(), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_answer_over_the_size_limit_is_dropped() {
    let town = TestCluster::new();
    let (one, two) = (town.start(1), town.start(2));
    let large = one.fabric.common.settings.limits.answer_bytes_max;
    let frame = "x".repeat(large);
    assert_eq!(one.post(&two.peer(), 1, &frame).await.unwrap(), frame);
    assert_eq!(one.post(&two.peer(), 1, &format!("{frame}x")).await, Err(PostError::Unknown));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lower_limit_applies_if_nodes_are_configured_differently() {
    let town = TestCluster::new();
    let mut settings = town.settings(1);
    settings.limits.answer_bytes_max = 100;
    let one = TestNode::start(settings);
    let mut settings = town.settings(2);
    settings.limits.frame_bytes_max = 200;
    let two = TestNode::start(settings);
    let frame_of = |length: usize| "x".repeat(length);
    assert_eq!(one.post(&two.peer(), 1, &frame_of(100)).await.unwrap(), frame_of(100));
    assert_eq!(one.post(&two.peer(), 1, &frame_of(200)).await, Err(PostError::Unknown));
    assert_eq!(one.post(&two.peer(), 1, &frame_of(201)).await, Err(PostError::NotSent));
    assert_eq!(one.post(&two.peer(), 1, "on it goes").await.unwrap(), "on it goes");
    assert_eq!(two.count("lanes_broken"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_lanes_reject_posts_until_earlier_ones_are_answered() {
    let town = TestCluster::new();
    let mut settings = town.settings(1);
    settings.limits.lane_frames_max = 1000;
    let one = TestNode::start(settings);
    let mut settings = town.settings(2);
    settings.limits.lane_unanswered_max = 50;
    let two = TestNode::start(settings);
    *two.service.post_handling.lock() = PostHandling::Hold;
    let mut series = PostSeries::new();
    for _ in 0..1000 {
        series.post(&one, &two.peer(), TIMEOUT).unwrap();
    }
    assert_eq!(series.post(&one, &two.peer(), TIMEOUT), Err(PostRefused::LaneFull));
    assert_eq!(one.count("lanes_full"), 1);

    // Only as many as the windows of the four lanes allow arrive.
    until("the windows are full", || two.service.held.lock().len() == 200).await;
    *two.service.post_handling.lock() = PostHandling::Echo;
    for (reply, post) in two.service.take_held() {
        reply.send(post);
    }
    assert_all_answered(series.outcomes(1000).await, 1000);
    assert_in_order(&two.service.posts.lock(), 1000);
    series.post(&one, &two.peer(), TIMEOUT).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lanes_also_limit_the_bytes_of_posts() {
    let town = TestCluster::new();
    let mut settings = town.settings(1);
    settings.limits.lane_bytes_max = settings.limits.frame_bytes_max;
    let (one, two) = (TestNode::start(settings), town.start(2));
    let relay = Relay::start(two.fabric.local_address()).await;
    relay.cut(true);
    let to = peer(2, relay.address);
    *two.service.post_handling.lock() = PostHandling::Hold;
    let half = Bytes::from(vec![7; one.fabric.common.settings.limits.frame_bytes_max / 2]);
    let post = || one.try_post(&to, (1, 1), half.clone(), TIMEOUT);
    assert_eq!([post(), post(), post()], [Ok(()), Ok(()), Err(PostRefused::LaneFull)]);
    relay.cut(false);
    // Received frames no longer count, answered or not.
    until("there is room again", || post().is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_post_at_its_deadline_reports_whether_it_may_have_arrived() {
    let town = TestCluster::new();
    let (one, two) = (town.start(1), town.start(2));
    *two.service.post_handling.lock() = PostHandling::Hold;
    let short = Duration::from_millis(100);
    let outcome = one.post_frame(&two.peer(), (1, 1), "frame".into(), short);
    let outcome = within(outcome).await.unwrap();
    // On a slow machine, there may not even be a connection by then.
    let expected = if two.service.posts.lock().is_empty() { outcome.clone() } else { unknown() };
    assert_eq!(outcome, expected);

    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let nobody = peer(3, silent.local_addr().unwrap());
    let outcome = one.post_frame(&nobody, (1, 1), Bytes::new(), short);
    assert_eq!(within(outcome).await.unwrap(), Err(PostError::NotSent));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closing_reports_an_outcome_for_every_pending_post() {
    let town = TestCluster::new();
    let (one, two) = (town.start(1), town.start(2));
    *two.service.post_handling.lock() = PostHandling::Hold;
    let mut series = PostSeries::new();
    for _ in 0..10 {
        series.post(&one, &two.peer(), TIMEOUT).unwrap();
    }
    until("all posts have arrived", || two.service.held.lock().len() == 10).await;
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let nobody = peer(3, silent.local_addr().unwrap());
    for _ in 0..10 {
        series.post(&one, &nobody, TIMEOUT).unwrap();
    }
    within(one.fabric.close()).await;
    let mut outcomes: Vec<_> = std::iter::from_fn(|| series.outcomes.try_recv().ok()).collect();
    outcomes.sort_by_key(|(number, _)| *number);
    let unknown = (0..10).map(|number| (number, unknown()));
    let not_sent = (10..20).map(|number| (number, Err(PostError::NotSent)));
    assert_eq!(outcomes, unknown.chain(not_sent).collect::<Vec<_>>());
}

fn unknown() -> Result<Bytes, PostError> {
    Err(PostError::Unknown)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unused_connections_close_except_a_few_and_those_with_outstanding_answers() {
    const KEPT: u64 = crate::connections::idle_links::KEPT_PEERS as u64;
    let town = TestCluster::new();
    let brief = |node| {
        let time = Duration::from_millis(50);
        let settings = town.settings(node);
        TestNode::start(FabricSettings { unused_max: time, ..settings })
    };
    let one = brief(1);
    let others: Vec<_> = (2..KEPT as u32 + 5).map(brief).collect();
    let [.., unused, holding, waiting] = &others[..] else { unreachable!() };
    for other in &others {
        one.call(&other.peer(), ECHO, "").await.unwrap();
        one.post(&other.peer(), 0, "first").await.unwrap();
    }
    *holding.service.post_handling.lock() = PostHandling::Hold;
    let held = one.post_frame(&holding.peer(), (0, 0), Bytes::from("held"), TIMEOUT);
    let to = waiting.peer();
    let closing = async {
        let open = |node: &TestNode| (node.open(Purpose::Control), node.open(Purpose::Posts));
        until("the post has arrived", || holding.service.held.lock().len() == 1).await;
        until("the call has arrived", || waiting.service.callers.lock().len() == 2).await;
        let dialed = one.dialed(Purpose::Posts);
        tokio::time::sleep(Duration::from_millis(300)).await;
        until("unused connections are closed", || open(&one) == (KEPT + 1, KEPT + 1)).await;
        until("their peers know it", || open(unused) == (0, 0)).await;
        assert_eq!(one.dialed(Purpose::Posts), dialed);
        assert_eq!(open(&others[0]), (1, 1));
        waiting.service.gate.open();
    };
    let (response, ()) = tokio::join!(one.call(&to, WAIT, "waited"), closing);
    assert_eq!(response.unwrap(), "waited");
    for (reply, post) in holding.service.take_held() {
        reply.send(post);
    }
    assert_eq!(within(held).await.unwrap().unwrap(), "held");
    assert_eq!(one.post(&unused.peer(), 0, "second").await.unwrap(), "second");
    assert_eq!(one.call(&unused.peer(), ECHO, "again").await.unwrap(), "again");
    assert_eq!(*unused.service.posts.lock(), ["first", "second"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_post_arrives_although_the_receiver_has_forgotten_an_idle_lane() {
    let town = TestCluster::new();
    let forgetful =
        FabricSettings { lane_forgotten_after: Duration::from_secs(1), ..town.settings(2) };
    let (one, two) = (town.start(1), TestNode::start(forgetful));
    one.post(&two.peer(), 0, "first").await.unwrap();
    one.fabric.drop_connections(NodeId(2));
    until("no connection is left", || two.open(Purpose::Posts) == 0).await;
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert_eq!(one.post(&two.peer(), 0, "second").await.unwrap(), "second");
    assert_eq!(one.count("lanes_lost"), 0);
}
