//! Tests of when a connection counts as gone, and of how long requests wait for a former owner.

use posthorn_cluster::directory;
use posthorn_cluster::directory::update_batcher::DirectoryChange;
use posthorn_types::message::command::Command;
use posthorn_types::message::outcome::{CommandOutcome, CommandResult};
use posthorn_types::message::post::Post;
use posthorn_types::message::websocket::Message;

use super::*;
use crate::posts::moves::MOVE_MAX;
use crate::tests::*;

#[test]
fn an_unknown_connection_is_gone_only_after_a_synchronization() {
    let node = node(&[HERE]);
    let results = get(&node.posts);
    assert_eq!(results.take(), []);
    node.host.pass_ms(0);
    assert_eq!((results.take(), node.posts.len()), (vec![Some(DeliverError::Gone)], 0));
}

#[test]
fn a_barrier_proves_nothing_for_a_request_that_came_after_it_began() {
    for is_registered in [true, false] {
        let node = node(&[HERE, OTHER]);
        let early = get(&node.posts);
        let host = node.host.clone();
        let opened = DirectoryChange::Opened(info(1).connection, info(1).encode().into());
        if is_registered {
            // This replica learns of the connection only after the first barrier.
            node.host.after(Duration::ZERO, move || host.commit_other(opened));
        }
        let late = get(&node.posts);
        node.host.pass_ms(0);
        assert_eq!(early.take(), [Some(DeliverError::Gone)]);
        if is_registered {
            assert_eq!((late.take(), node.host.sent().contains(&"connection")), (vec![], true));
        } else {
            assert_eq!((late.take(), node.posts.len()), (vec![Some(DeliverError::Gone)], 0));
        }
    }
}

#[test]
fn a_lost_request_is_gone_only_if_it_was_not_sent_and_the_owner_was_evicted() {
    for (lost, is_evicted, error) in [
        (PostError::NotSent, false, DeliverError::OWNER_UNREACHABLE),
        (PostError::NotSent, true, DeliverError::Gone),
        (PostError::Unknown, true, DeliverError::Unknown),
    ] {
        let node = node(&[HERE, OTHER]);
        node.host
            .commit_other(DirectoryChange::Opened(info(1).connection, info(1).encode().into()));
        let results = get(&node.posts);
        if is_evicted {
            node.host.commit(&directory::DirectoryCommand::Evict { run: OTHER });
        }
        node.host.reply("connection", Err(lost));
        assert_eq!(results.take(), [Some(error)]);
    }
}

#[test]
fn a_request_waits_for_a_former_owner_that_is_slow_but_not_silent() {
    let node = node(&[HERE, OTHER]);
    node.host.commit_other(DirectoryChange::Opened(info(1).connection, info(1).encode().into()));
    let [first, second] = [(); 2].map(|()| {
        let request = ConnectionRequest { connection: info(1).connection, command: Command::Get };
        let results = Results::new();
        let deadline = node.host.now() + 2 * MOVE_MAX;
        node.posts.send(request, Scope::everyone(), deadline, results.map(CommandOutcome::err));
        results
    });
    let moved = || Ok(PeerResponse::Connection(Err(DeliverError::MOVED)));
    node.host.reply("connection", moved());
    node.host.pass_ms(4000);
    node.host.reply("connection", moved());
    assert_eq!((first.take(), second.take()), (vec![], vec![]));
}

#[test]
fn a_former_owner_that_never_answers_does_not_fail_later_requests() {
    let node = node(&[HERE, OTHER]);
    node.host.commit_other(DirectoryChange::Opened(info(1).connection, info(1).encode().into()));
    let [first, _] = [(); 2].map(|()| {
        let request = ConnectionRequest { connection: info(1).connection, command: Command::Get };
        let results = Results::new();
        let deadline = node.host.now() + 2 * MOVE_MAX;
        node.posts.send(request, Scope::everyone(), deadline, results.map(CommandOutcome::err));
        results
    });
    node.host.reply("connection", Ok(PeerResponse::Connection(Err(DeliverError::MOVED))));
    node.host.pass_ms(4900);
    let sent = node.host.sent();
    assert_eq!(sent.iter().filter(|kind| **kind == "connection").count(), 2, "{sent:?}");
    assert_eq!(first.take(), []);
}

#[test]
fn a_former_owner_that_has_left_the_cluster_can_still_accept_a_post() {
    let node = node(&[HERE, OTHER]);
    node.host.commit_other(DirectoryChange::Opened(info(1).connection, info(1).encode().into()));
    let [first, _] = [(); 2].map(|()| {
        let command = Command::Post(Post::new(Message::text("hello")).into());
        let request = ConnectionRequest { connection: info(1).connection, command };
        let results = Results::new();
        let deadline = node.host.deadline();
        node.posts.send(request, Scope::everyone(), deadline, results.map(CommandOutcome::err));
        results
    });
    // The second post is rejected, while the response to the first is still on its way.
    node.host.reply_to_latest("connection", Ok(PeerResponse::Connection(Err(DeliverError::MOVED))));
    node.host.commit(&directory::DirectoryCommand::Evict { run: OTHER });
    node.host.pass_ms(100);
    node.host.reply("connection", Ok(PeerResponse::Connection(Ok(CommandResult::Done))));
    assert_eq!(first.take(), [None]);
}

#[test]
fn a_request_for_a_pinned_connection_enters_no_flight() {
    let (node, results) = (node(&[HERE, OTHER]), Results::new());
    let connection = info(1).connection.with_pin(true);
    node.host.commit_other(DirectoryChange::Opened(connection, info(1).encode().into()));
    let request = ConnectionRequest { connection, command: Command::Get };
    let responder = results.map(CommandOutcome::err);
    node.posts.send(request, Scope::everyone(), node.host.deadline(), responder);
    assert_eq!(node.posts.len(), 0);
    node.host.reply("connection", Ok(PeerResponse::Connection(Ok(CommandResult::Done))));
    assert_eq!(results.take(), [None]);
}

/// Sends a `Get` command for connection 1. The result is its error, if it has one.
fn get(posts: &Arc<Posts<TestHost>>) -> Results<Option<DeliverError>> {
    let request = ConnectionRequest { connection: info(1).connection, command: Command::Get };
    let results = Results::new();
    posts.send(request, Scope::everyone(), posts.host.deadline(), results.map(CommandOutcome::err));
    results
}
