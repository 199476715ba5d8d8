//! Checks that a connection receives each sender's accepted messages in order, exactly once and
//! without gaps, until it ends.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::Outcome;
use crate::oracle::scenario::{Connection, Post};
use crate::oracle::{End, Promise, Violation};

pub(super) fn check(connection: &Connection, end: End, violations: &mut Vec<Violation>) {
    let mut senders = BTreeMap::<u64, Vec<&Post>>::new();
    for post in &connection.posts {
        senders.entry(post.sender).or_default().push(post);
    }
    for (sender, posts) in senders {
        let received = connection.received.iter().filter(|(other, _)| *other == sender);
        let received: Vec<_> = received.map(|(_, sequence)| *sequence).collect();
        check_order(connection, &posts, &received, violations);
        check_refused(connection, &posts, &received, violations);
        check_gaps(connection, &posts, &received, violations);
    }
    check_tail(connection, end, violations);
    check_after_the_end(connection, violations);
}

fn check_order(
    connection: &Connection,
    posts: &[&Post],
    received: &[u64],
    violations: &mut Vec<Violation>,
) {
    // A post whose sender has timed out may still be on its way to the node. Later posts use another
    // stream.
    let is_stray = |sequence: &u64| {
        let post = posts.iter().find(|post| post.sequence == *sequence);
        post.is_some_and(|post| matches!(post.ended, Some((_, Outcome::Silence))))
    };
    let in_turn: Vec<_> = received.iter().filter(|sequence| !is_stray(sequence)).collect();
    for pair in in_turn.windows(2).filter(|pair| pair[0] > pair[1]) {
        let what = format!("{} was received after {}", pair[1], pair[0]);
        violations.push(connection.violation(Promise::OnceAndInOrder, what));
    }
    let mut seen = BTreeSet::new();
    for sequence in received.iter().filter(|sequence| !seen.insert(**sequence)) {
        let what = format!("{sequence} was received twice");
        violations.push(connection.violation(Promise::OnceAndInOrder, what));
    }
}

/// Checks that posts reported as not delivered were not delivered.
fn check_refused(
    connection: &Connection,
    posts: &[&Post],
    received: &[u64],
    violations: &mut Vec<Violation>,
) {
    for post in posts.iter().filter(|post| received.contains(&post.sequence)) {
        match post.ended {
            Some((_, outcome @ (Outcome::Gone | Outcome::Busy | Outcome::Unavailable))) => {
                let Post { sender, sequence, .. } = post;
                let what =
                    format!("received ({sender}, {sequence}), which was reported as {outcome:?}");
                violations.push(connection.violation(Promise::Prefix, what));
            }
            Some((_, Outcome::Ok | Outcome::Unknown | Outcome::Silence)) | None => (),
        }
    }
}

/// If an accepted post is missing, all later posts must be missing, too.
fn check_gaps(
    connection: &Connection,
    posts: &[&Post],
    received: &[u64],
    violations: &mut Vec<Violation>,
) {
    let arrived: BTreeSet<_> = received.iter().collect();
    let is_missing = |post: &&&Post| {
        matches!(post.ended, Some((_, Outcome::Ok))) && !arrived.contains(&post.sequence)
    };
    let Some(missing) = posts.iter().find(is_missing) else { return };
    let Post { sender, sequence, .. } = missing;
    let is_behind = |post: &&&Post| {
        post.sequence > *sequence && !matches!(post.ended, Some((_, Outcome::Silence)))
    };
    if posts.iter().filter(is_behind).any(|post| arrived.contains(&post.sequence)) {
        let what = format!("({sender}, {sequence}) was accepted and skipped");
        violations.push(connection.violation(Promise::Prefix, what));
    }
}

/// The last accepted messages may be missing only if they are still on their way, or if the client left, or lost its node or its link.
fn check_tail(connection: &Connection, end: End, violations: &mut Vec<Violation>) {
    let is_at_rest = end == End::InPeace && connection.ending_at().is_none();
    if (is_at_rest || connection.was_closed_in_order())
        && let Some(Post { sender, sequence, .. }) = connection.missing().next()
    {
        let what = format!("({sender}, {sequence}) was accepted and never received");
        violations.push(connection.violation(Promise::Prefix, what));
    }
}

fn check_after_the_end(connection: &Connection, violations: &mut Vec<Violation>) {
    let Some(over_at) = connection.over_at() else { return };
    for post in connection.posts.iter().filter(|post| post.begun_at > over_at) {
        if let Some((_, Outcome::Ok)) = post.ended {
            let Post { sender, sequence, .. } = post;
            let what = format!("({sender}, {sequence}) was accepted after the end");
            violations.push(connection.violation(Promise::Prefix, what));
        }
    }
}
