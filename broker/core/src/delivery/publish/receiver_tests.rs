//! Two attempts of a publish arrive on two threads at once.

use std::sync::mpsc;
use std::thread;

use posthorn_types::ids::NodeId;

use super::*;
use crate::delivery::Delivery;
use crate::delivery::tests::*;

const THIRD: NodeRun = NodeRun { node: NodeId(2), incarnation: 1 };

#[test]
fn a_second_attempt_is_not_answered_before_the_first_is_queued() {
    let node = node(&[HERE]);
    let member = open(&node, 1, "room");
    let (started, caller) = mpsc::channel();
    let shared = node.clone();
    // The first attempt has noted its key, and has not reached the member yet.
    node.host.before_next_fan_out(move || {
        let is_held_back = shared.receiver.turns.iter().any(ReentrantMutex::is_locked);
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
    let texts: Vec<_> = messages.iter().map(|one| String::from_utf8_lossy(&one.payload)).collect();
    let is_in_order = matches!(&texts[..], [first, second] if first.contains("first") && second.contains("second"));
    assert!(is_in_order, "{texts:?}");
}

/// The number of a publish is also its key. Returns once the member has accepted it.
fn publish_once(node: &Delivery<TestHost>, publisher: NodeRun, number: u64, text: &'static str) {
    let request = publish("room", text);
    let id = PublicationId { publisher, topic: request.topic.id(), number, key: Some(number) };
    let broadcast = Broadcast { request, publication: Some(id), encoded: Default::default() };
    let results = Results::new();
    let then = results.map(|total: Total| total.map(|reached| reached.accepted));
    node.receiver.on_request(HERE, &broadcast, then);
    assert_eq!(results.take(), [Ok(1)]);
}
