//! Tests of when changes take effect, and when they get their response.

use std::sync::atomic::Ordering;

use posthorn_cluster::bans::{Ban, BanClose, BanKey, BanSubject, NEVER, TokenAge};
use posthorn_cluster::directory::{self, BanChange};
use posthorn_session::StandbyEvent;
use posthorn_session::messages::resend::ResendLimits;
use posthorn_session::swap::SwapTerms;

use super::client_joins::{ClientJoin, JoinError};
use super::*;
use crate::Delivery;
use crate::tests::*;

#[test]
fn a_join_takes_effect_at_once_and_is_answered_after_its_commit() {
    let (node, results) = (node(&[HERE]), Results::new());
    let then = results.map(|answered: CommandOutcome| answered.map(drop));
    node.commands.change(
        &open(&node, 1, "room"),
        &ConnectionChange::join(vec!["hall".into()]),
        then,
    );
    assert_eq!((node.members().list(&group("hall")).count(), results.take()), (1, vec![]));
    node.host.pass_ms(0);
    assert_eq!(results.take(), [Ok(())]);
}

#[test]
fn a_connection_that_has_ended_joins_nothing() {
    let (node, results) = (node(&[HERE]), Results::new());
    let handle = open(&node, 1, "room");
    let then = results.map(CommandOutcome::err);
    node.local.end(&handle);
    node.commands.change(&handle, &ConnectionChange::join(vec!["hall".into()]), then);
    assert_eq!((node.members().topic_count(), results.take()), (0, vec![Some(DeliverError::Gone)]));
}

#[test]
fn a_join_of_a_history_fails_if_its_connection_leaves_this_node_without_a_position() {
    let node = node(&[HERE]);
    let results = Results::new();
    let handle = open(&node, 1, "room");
    node.commands.change(
        &handle,
        &ConnectionChange::join(vec![KEPT.into()]),
        results.map(CommandOutcome::err),
    );
    node.local.end(&handle);
    node.host.pass_ms(0);
    assert_eq!(results.take(), [Some(DeliverError::Gone)]);
}

#[test]
fn a_close_that_waits_prevents_joins_and_swaps_and_ends_with_a_takeover() {
    let node = node(&[HERE, OTHER]);
    let handle = open_protected(&node, 1).remove(0);
    let closed = begin_close(&node, &handle);
    let joined = Results::new();
    let join = ClientJoin { group: "hall".into(), replay: Replay::default() };
    join.perform(&node.commands, &handle, None, joined.push());
    assert_eq!(joined.take(), [Err(JoinError::Failed(DeliverError::Gone))]);

    handle.with(|session, out| {
        let now = node.host.now();
        session.resume(now);
        session.set_relay(Some(OTHER.node));
        while session.take_work(now, true, usize::MAX, out).is_some() {}
        assert!(
            SwapTerms::from_session(session).unwrap().takeover_request(session, false).is_none()
        );
        session.on_standby(StandbyEvent::Moved, out);
    });
    node.local.end(&handle);
    assert_eq!(closed.take(), [Some(DeliverError::MOVED)]);
}

#[test]
fn a_close_that_fails_returns_the_rights_of_a_client_unless_it_is_banned() {
    for user in ["ann", "eve"] {
        let node = node(&[HERE]);
        let handle = open(&node, 1, "room");
        handle.with(|session, _| session.profile.set_user(user));
        node.bans.admit(&handle, TokenAge::Absent, &[]).unwrap();
        block(&node, "eve");
        let closed = begin_close(&node, &handle);
        node.host.is_paused.store(true, Ordering::SeqCst);
        node.host.pass_ms(10_000);
        assert_eq!(closed.take(), [Some(DeliverError::FENCED)]);
        assert_eq!(handle.read(|session| session.calls.is_closing()), user == "eve");
    }
}

#[test]
fn a_standby_does_not_get_a_removal_whose_notice_does_not_fit() {
    for free_places in [0, 1] {
        let node = node(&[HERE, OTHER]);
        let removed = Results::new();
        let handle = open_protected(&node, 1).remove(0);
        handle.with(|session, _| session.profile.client_mut().unwrap().is_extended = true);
        let post = publish("room", "unacknowledged").command;
        for _ in free_places..ResendLimits::default().messages_max {
            node.commands.apply(&handle, &post, Box::new(drop));
            node.host.confirm_all();
        }
        assert!(handle.read(|session| session.is_protected() && !session.is_over()));

        let removal = ConnectionChange::RemoveFromGroups(vec!["room".into()]);
        node.commands.change(&handle, &removal, removed.map(CommandOutcome::err));
        let fits = free_places > 0;
        assert_eq!(handle.is_over(), !fits);
        assert_eq!(handle.read(Session::standby), fits.then_some(OTHER));
        assert_eq!(removed.take(), [], "the standby may have taken over");
        node.host.confirm_all();
        assert_eq!(removed.take(), [None]);
    }
}

/// Begins a close that must wait, because the client has lost its socket and lacks a message. The
/// result is its error.
fn begin_close(
    node: &Delivery<TestHost>,
    handle: &Arc<Handle<TestHost>>,
) -> Results<Option<DeliverError>> {
    handle.with(|session, out| {
        session.profile.client_mut().unwrap().is_extended = true;
        session.suspend(node.host.now(), out);
    });
    node.commands.apply(handle, &publish("room", "last").command, Box::new(drop));
    node.host.confirm_all();
    let closed = Results::new();
    let close = ConnectionChange::Close(CloseFrame { code: 4000, reason: "".into() });
    node.commands.apply(handle, &Command::Change(close), closed.map(CommandOutcome::err));
    assert!(handle.read(|session| session.calls.is_closing() && !session.is_over()));
    closed
}

/// Commits a ban of a user.
fn block(node: &Delivery<TestHost>, user: &str) {
    let subject = BanSubject::User(user.into());
    let close = Some(BanClose::new(1, subject.default_frame()));
    let key = BanKey { api: "api".into(), stage: "stage".into(), subject };
    let ban = Ban {
        until_s: NEVER,
        issued_before_s: 0,
        made_at_s: 0,
        made_by: "".into(),
        note: "".into(),
        close,
    };
    node.host.commit(&directory::DirectoryCommand::ChangeBans {
        run: HERE,
        change: BanChange::Put(key, ban).into(),
    });
}
