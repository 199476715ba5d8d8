//! Checks that a backend gets one `$connect` event per connection, at least one `$disconnect`, and no
//! other event after that.

use crate::history::Kind;
use crate::oracle::scenario::Connection;
use crate::oracle::{End, Promise, Violation};

pub(super) fn check(connection: &Connection, end: End, violations: &mut Vec<Violation>) {
    check_owner(connection, violations);
    if connection.calls.is_empty() && connection.opened_at.is_none() {
        return;
    }
    let connects = || connection.calls.iter().filter(|call| call.kind == Kind::Connect);
    let accepted: Vec<_> = connects().filter(|call| (200..300).contains(&call.status)).collect();
    // If a node dies after registering a connection and before calling `$connect`, another node calls
    // `$disconnect`: it cannot know that `$connect` was never called.
    let is_untold = connects().next().is_none() && connection.opened_at.is_none();
    if connects().count() != 1 && !is_untold {
        let what = format!("$connect was called {} times", connects().count());
        violations.push(connection.violation(Promise::Lifecycle, what));
    }
    if connection.opened_at.is_some() && accepted.is_empty() {
        violations.push(
            connection.violation(Promise::Lifecycle, "opened although $connect was rejected"),
        );
    }
    let is_refused = accepted.is_empty() && connects().next().is_some();
    if is_refused && connection.disconnects().next().is_some() {
        violations.push(connection.violation(
            Promise::Lifecycle,
            "$disconnect was called although $connect was rejected",
        ));
    }
    for call in &connection.calls {
        if let Some(connect) = connects().next()
            && call.context != connect.context
        {
            let what = format!(
                "{:?} has the context {:?}, expected {:?}",
                call.kind, call.context, connect.context
            );
            violations.push(connection.violation(Promise::Lifecycle, what));
        }
    }
    // A connection that was accepted but never opened has ended as well.
    let has_ended = connection.ending_at().is_some() || connection.opened_at.is_none();
    let is_told = connection.disconnects().any(|call| (200..300).contains(&call.status));
    if end == End::InPeace && !accepted.is_empty() && has_ended && !is_told {
        violations.push(connection.violation(Promise::Lifecycle, "$disconnect was not called"));
    }
}

/// Once another run has taken over, the owner must not act any more. After a `$disconnect`, only further
/// `$disconnect` calls are allowed.
///
/// The guarantee has one exception: a call that its node was about to write when it froze arrives late.
fn check_owner(connection: &Connection, violations: &mut Vec<Violation>) {
    let connect = connection.calls.iter().find(|call| call.kind == Kind::Connect);
    let owner = connect.or(connection.calls.first()).map(|call| &call.run);
    let (mut is_inherited, mut is_over) = (false, false);
    for call in &connection.calls {
        if call.was_interrupted && is_inherited {
            continue;
        }
        if is_inherited && Some(&call.run) == owner {
            let what = format!("{} acted after another run had taken over", call.run);
            violations.push(connection.violation(Promise::OneOwner, what));
        }
        is_inherited |= Some(&call.run) != owner;
        if is_over && call.kind != Kind::Disconnect {
            let what = format!("{} sent {:?} after the end", call.run, call.kind);
            violations.push(connection.violation(Promise::OneOwner, what));
        }
        is_over |= call.kind == Kind::Disconnect;
    }
}
