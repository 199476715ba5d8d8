//! Adds this node's members of a topic to the result of a count or a list.
//!
//! Most members are simply added. But a member may have a *standby*: another node that keeps a copy
//! of the connection. The standby can take the connection over without this node's knowledge, for
//! example while this node is frozen. The connection may then leave the topic or end, and this node
//! would report a member that no longer exists.
//!
//! So if a member has ever had a standby, this node first proves that it is still the owner. It
//! waits until its replica of the cluster's directory is up to date, and looks the owner up there.
//! One such wait serves all members. If the replica is slow or names another owner, this node asks
//! the member's standby instead.

use std::sync::Arc;

use posthorn_session::Session;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::command::Command;
use posthorn_types::message::outcome::{CommandOutcome, Reached};

use crate::groups::publish::CATCH_UP_MAX;
use crate::host::{Host, Responder, Synchronized};
use crate::local::LocalConnections;
use crate::local::handle::Handle;
use crate::tally::Tally;

/// Adds those of `members` that this node still owns to the tally. The others count as missed.
pub(super) fn report_if_owned<H: Host>(
    local: &Arc<LocalConnections<H>>,
    command: &Command,
    members: Vec<Arc<Handle<H>>>,
    tally: Tally<Reached>,
) {
    let Some(host) = members.first().map(|first| first.host().clone()) else {
        // There are no members to check.
        tally.finish();
        return;
    };
    let local = local.clone();
    let command = command.clone();
    host.synchronize(Some(CATCH_UP_MAX), move |synchronized| {
        let is_replica_current = synchronized == Synchronized::Everything;
        let check = move |tally: &mut Tally<Reached>, member: Arc<Handle<H>>| {
            if is_replica_current && is_owned(&member) {
                report_to_tally(tally.split(), &command, &member);
            } else {
                ask_standby(tally.split(), command.clone(), &member);
            }
        };
        // Both scanners visit a few members at a time. If the replica is behind, each member causes
        // a request to its standby. The `paced` scanner goes only as fast as the standbys respond.
        let scanner = if is_replica_current { &local.slices } else { &local.paced };
        scanner.fold(members.into_iter(), tally, check, Tally::finish);
    });
}

/// Adds one member to `reached`: to the page of members if `command` is a list, and otherwise to
/// the count.
pub(super) fn report<H: Host>(
    reached: &mut Reached,
    command: &Command,
    member: &Handle<H>,
    session: &Session<Responder>,
) {
    let id = member.info.connection;
    if let Command::List { members_max, .. } = command {
        reached.members.add(id, session.profile.user(&member.info), *members_max);
        return;
    }
    reached.accepted += 1;
    // A reliable connection (one that its client can resume) may move to another node, which would
    // count it again. With its ID, the sender of the request can remove the duplicate.
    if session.is_reliable() {
        reached.movable.on_reached(id);
    }
}

/// Records that a member has left this node, so that the request is repeated for it.
pub(super) fn count_missed(reached: &mut Reached, member: ConnectionId) {
    let is_recorded = reached.movable.on_missed(member);
    if !is_recorded {
        // Too many members were missed to list them, so the whole request must be repeated.
        reached.is_incomplete = true;
    }
}

/// Whether both the replica and the member's handle say that this node owns the member.
fn is_owned<H: Host>(member: &Handle<H>) -> bool {
    let owner = member
        .host()
        .directory(|directory| directory.holder(directory.entry(member.info.connection)?));
    owner == Some(member.owner) && !member.has_moved()
}

/// Reports a member if its standby confirms that this node still owns it. Otherwise the member
/// counts as missed.
///
/// From a rejection, the member's session also learns that it has moved. So this node leaves the
/// member out when the request is repeated.
fn ask_standby<H: Host>(tally: Tally<Reached>, command: Command, member: &Arc<Handle<H>>) {
    let handle = member.clone();
    let on_response = move |confirmed: CommandOutcome| match confirmed {
        Ok(_) => report_to_tally(tally, &command, &handle),
        Err(_) => tally.add(|sum| count_missed(sum, handle.info.connection)),
    };
    member.with(|session, out| session.confirm_change(Box::new(on_response), out));
}

/// Locks the member's session, and ends one contribution to the tally by reporting the member.
fn report_to_tally<H: Host>(tally: Tally<Reached>, command: &Command, member: &Handle<H>) {
    tally.add(|sum| member.read(|session| report(sum, command, member, session)));
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use posthorn_cluster::directory::update_batcher::DirectoryChange;
    use posthorn_types::message::command::AudienceRequest;

    use super::*;
    use crate::Delivery;
    use crate::peers::request::{Broadcast, BroadcastOutcome, PeerResponse};
    use crate::tests::*;

    const COMMANDS: [Command; 2] = [Command::Get, Command::List { after: None, members_max: 9 }];

    #[test]
    fn a_former_owner_does_not_report_a_member_that_its_standby_has_taken_over() {
        for command in COMMANDS {
            let node = node(&[HERE, OTHER]);
            let members = open_protected(&node, 2);
            let moved = members[0].info.connection;
            let first = ask(&node, &command);
            // The replica learns of the takeover only after the request has arrived.
            node.host.commit_other(DirectoryChange::TakenOver(moved));
            assert_eq!(first.take(), []);
            node.host.reply("records", Ok(PeerResponse::Records(vec![(moved, 0)])));
            assert_eq!(first.take(), [(1, 1)]);
            let repetition = ask(&node, &command);
            assert_eq!((node.host.sent(), repetition.take()), (vec![], vec![(1, 0)]));
        }
    }

    #[test]
    fn an_owner_with_a_slow_replica_asks_the_standby() {
        for command in COMMANDS {
            let node = node(&[HERE, OTHER]);
            open_protected(&node, 2);
            node.host.has_slow_replica.store(true, Ordering::SeqCst);
            let results = ask(&node, &command);
            node.host.pass_ms(0);
            assert_eq!(results.take(), []);
            node.host.confirm_all();
            assert_eq!(results.take(), [(2, 0)]);
        }
    }

    /// Applies a command to the group. Each result has the numbers of reported and of missed
    /// members.
    fn ask(node: &Delivery<TestHost>, command: &Command) -> Results<(usize, usize)> {
        let results = Results::new();
        let request = AudienceRequest::new(group("room"), command.clone());
        let broadcast = Broadcast { request, publication: None, encoded: Default::default() };
        let then = results.map(|total: BroadcastOutcome| {
            let Reached { accepted, members, movable, .. } = total.unwrap();
            (accepted as usize + members.finish(9).0.len(), movable.missed.len())
        });
        node.receiver.on_request(HERE, &broadcast, then);
        results
    }
}
