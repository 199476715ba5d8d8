//! Publishes to a connection that ends in different ways.

use super::*;
use crate::history::Reached;

#[test]
fn a_publish_may_miss_a_connection_only_if_it_overlaps_the_close() {
    let overlapping = history(&[&publish(0, 0), &drained()]);
    assert_eq!(lost(&records(&overlapping), 0), 0);
    assert_eq!(found(&overlapping, End::InPeace), []);

    let skipped = history(&[&publish(0, 0), &delivered_post(), &drained()]);
    assert_eq!(lost(&records(&skipped), 0), 1);
    assert_eq!(found(&skipped, End::InPeace), [Promise::Prefix]);

    let without_close_frame = history(&[&publish(0, 0), &killed()]);
    assert_eq!(lost(&records(&without_close_frame), 0), 1);
}

#[test]
fn a_publish_that_counts_a_connection_must_precede_its_close_frame() {
    let written = history(&[&publish(0, 1), &received(0), &drained()]);
    assert_eq!(found(&written, End::InPeace), []);
    let dropped = history(&[&publish(0, 1), &drained()]);
    assert_eq!(found(&dropped, End::Midway), [Promise::TruthInCounts]);
}

#[test]
fn only_a_connection_that_may_have_lost_its_queue_explains_a_higher_count() {
    let left = [Event::CloseBegin { client: 1 }];
    for end in [killed(), [&left[..], &drained()].concat()] {
        assert_eq!(found(&history(&[&publish(0, 1), &end]), End::InPeace), []);
        for wrong in [history(&[&publish(0, 2), &end]), history(&[&end, &publish(0, 1)])] {
            assert_eq!(found(&wrong, End::InPeace), [Promise::TruthInCounts]);
        }
    }
    let before_the_handshake = [publish(0, 1), history(&[&killed()])].concat();
    assert_eq!(found(&before_the_handshake, End::InPeace), [Promise::TruthInCounts]);
}

#[test]
fn a_publish_is_not_in_the_queue_once_a_later_one_has_arrived() {
    let reached = Reached { accepted: 1, rejected: 0, unknown_nodes: 1 };
    let first = publish_with(0, Outcome::Unknown, reached);
    assert_eq!(found(&history(&[&first, &publish(1, 1)]), End::Midway), []);
    let overtaken = history(&[&first, &publish(1, 1), &received(1)]);
    assert_eq!(found(&overtaken, End::Midway), [Promise::TruthInCounts]);
}

#[test]
fn a_receiver_must_be_counted_unless_its_node_may_not_have_answered() {
    let uncounted = history(&[&publish(0, 0), &received(0), &delivered_post()]);
    assert_eq!(found(&uncounted, End::InPeace), [Promise::TruthInCounts]);
    let node_failed = history(&[&publish(0, 0), &received(0), &killed()]);
    assert_eq!(found(&node_failed, End::InPeace), []);
    let reached = Reached { unknown_nodes: 1, ..Reached::default() };
    let unknown = publish_with(0, Outcome::Unknown, reached);
    assert_eq!(found(&history(&[&unknown, &received(0), &delivered_post()]), End::InPeace), []);
}

#[test]
fn exact_counts_are_reported_and_bounds_are_not() {
    let exact = |events: &[Event]| exact_counts(&records(events), 0);
    let delivered = [publish(0, 1), received(0), delivered_post()].concat();
    let last = publish(1, 0);
    let in_drain = history(&[&delivered, &last[..1], &drained(), &last[1..]]);
    assert_eq!(exact(&in_drain), ExactCounts { all: 2, in_drains: 1 });
    let in_crash = history(&[&delivered, &last[..1], &killed(), &last[1..]]);
    assert_eq!(exact(&in_crash), ExactCounts { all: 1, in_drains: 0 });
}

/// One open connection, and then these events.
fn history(parts: &[&[Event]]) -> Vec<Event> {
    [without(&sound(), is_end), parts.concat()].concat()
}

fn publish(sequence: u64, accepted: u64) -> Vec<Event> {
    publish_with(sequence, Outcome::Ok, Reached { accepted, ..Reached::default() })
}

fn publish_with(sequence: u64, outcome: Outcome, reached: Reached) -> Vec<Event> {
    vec![
        Event::PublishBegin { sender: 8, sequence },
        Event::PublishEnd { sender: 8, sequence, outcome, reached: Some(reached) },
    ]
}

fn received(sequence: u64) -> Vec<Event> {
    vec![Event::Received { client: 1, target: EVERYONE.to_owned(), sender: 8, sequence }]
}

fn delivered_post() -> Vec<Event> {
    let mut events = post(3, Outcome::Ok).to_vec();
    events.push(Event::Received { client: 1, target: "A".to_owned(), sender: 7, sequence: 3 });
    events
}

fn drained() -> Vec<Event> {
    vec![Event::Closed { client: 1, code: Some(1012) }, called(Kind::Disconnect, "0/1")]
}

fn killed() -> Vec<Event> {
    vec![Event::Closed { client: 1, code: None }, called(Kind::Disconnect, "1/1")]
}
