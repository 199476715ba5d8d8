//! The steps before a standby may take over, and what its copy has by then.

use posthorn_cluster::directory::update_batcher::DirectoryChange;
use posthorn_session::effects::{Effects, OutgoingRecord};
use posthorn_session::profile::Profile;
use posthorn_session::record::NumberedRecord;
use posthorn_types::message::command::{AudienceRequest, Command, ConnectionRequest};
use posthorn_types::message::outcome::{CommandOutcome, PostError};
use posthorn_types::message::post::Post;
use posthorn_types::message::topic::Audience;
use posthorn_types::message::websocket::Message;
use posthorn_types::queues::outbox::Progress;

use super::*;
use crate::request::PeerResponse;
use crate::tests::*;

#[test]
fn a_standby_is_named_only_after_its_copy_and_a_flush() {
    for is_flushed in [true, false] {
        let node = node(&[HERE, OTHER]);
        let handle = open(&node, 1, "room");
        node.standbys.keep_standby(&handle);
        node.host.reply("records", Ok(PeerResponse::Records(Vec::new())));
        assert!(!handle.read(Session::is_protected));
        node.host.reply("flush", Ok(PeerResponse::Flush(is_flushed)));
        assert_eq!(handle.read(Session::is_protected), is_flushed);
    }
}

#[test]
fn a_standby_that_has_dropped_its_copy_before_it_was_named_is_given_up() {
    let node = node(&[HERE, OTHER]);
    let handle = open(&node, 1, "room");
    node.standbys.keep_standby(&handle);
    node.host.reply("records", Ok(PeerResponse::Records(Vec::new())));
    node.host.reply("flush", Ok(PeerResponse::Flush(true)));
    node.host.reply("records", Ok(PeerResponse::Records(vec![(handle.info.connection, 2)])));
    assert!(!handle.read(Session::is_protected));
}

#[test]
fn a_flush_fails_unless_every_lane_replies() {
    let (node, results) = (node(&[HERE, OTHER]), Results::new());
    for second in [Ok(PeerResponse::Records(Vec::new())), Err(PostError::Unknown)] {
        node.flushes.on_flush(OTHER, results.push());
        node.host.reply("records", Ok(PeerResponse::Records(Vec::new())));
        node.host.reply("records", second);
    }
    assert_eq!(results.take(), [true, false]);
}

#[test]
fn a_flush_waits_for_the_fan_outs_that_have_arrived() {
    let (node, results) = (node(&[HERE, OTHER]), Results::new());
    open_protected(&node, 250);
    receive(&node, 1, None, "text", &Results::new());
    node.flushes.flush("api".into(), results.push());
    node.host.reply("flush", Ok(PeerResponse::Flush(true)));
    assert!(results.take().is_empty());
    node.host.confirm_all();
    assert_eq!(results.take(), [true]);
}

#[test]
fn copies_for_absent_clients_take_turns_and_a_returning_one_goes_first() {
    let node = node(&[HERE, OTHER]);
    let handles: Vec<_> = (0..100).map(|id| open(&node, id, "room")).collect();
    for handle in &handles {
        handle.with(|session, out| session.suspend(node.host.now(), out));
        node.standbys.keep_standby(handle);
    }
    handles[99].with(|session, _| session.resume(node.host.now()));
    node.standbys.keep_standby(&handles[99]);
    node.host.pass_ms(0);
    let begun = (0..100).filter(|index| handles[*index].read(Session::standby).is_some());
    assert_eq!(begun.collect::<Vec<_>>(), (0..15).chain([99]).collect::<Vec<_>>());
    node.host.confirm_all();
    assert!(handles.iter().all(|handle| handle.read(Session::is_protected)));
}

#[test]
fn copies_leave_a_drained_run_a_few_at_a_time() {
    let third = NodeRun { node: posthorn_types::ids::NodeId(2), incarnation: 1 };
    let node = node(&[HERE, OTHER, third]);
    let handles = open_protected(&node, 100);
    // The move is only put off while the third run is avoided.
    node.local.replicator.failed_standbys().insert(third, node.host.now());
    node.repairs.on_leaving(OTHER);
    node.host.pass_ms(10_000);
    assert_eq!((node.repairs.on_leaving(OTHER), node.local.unprotected.len()), (false, 0));
    let is_moving =
        |session: &Session<_>| session.may_depend_on(OTHER) && session.may_depend_on(third);
    assert_eq!(handles.iter().filter(|handle| handle.read(is_moving)).count(), 8);
    node.host.confirm_all();
    assert_eq!((node.repairs.on_leaving(OTHER), node.local.unprotected.len()), (true, 0));
    assert!(handles.iter().all(|handle| handle.read(Session::standby) == Some(third)));
    // There is no better place now.
    node.repairs.on_leaving(third);
    node.host.pass_ms(0);
    assert_eq!((node.repairs.on_leaving(third), node.local.unprotected.len()), (true, 0));
}

#[test]
fn a_flush_waits_for_earlier_barriers_but_not_for_later_ones() {
    let (node, results) = (node(&[HERE, OTHER]), Results::new());
    let earlier = node.interest.barriers.begin();
    node.flushes.on_flush(OTHER, results.push());
    node.interest.barriers.begin();
    assert!(node.host.sent().is_empty());
    node.interest.barriers.end(earlier);
    node.host.confirm_all();
    assert_eq!(results.take(), [true]);
}

#[test]
fn a_run_that_is_behind_loses_its_copies() {
    let third = NodeRun { node: posthorn_types::ids::NodeId(2), incarnation: 1 };
    let node = node(&[HERE, OTHER, third]);
    let handles = open_protected(&node, 20);
    node.host.fall_behind(OTHER);
    node.repairs.review();
    node.host.confirm_all();
    assert!(handles.iter().all(|handle| handle.read(Session::standby) == Some(third)));
}

#[test]
fn a_drain_closes_only_as_many_sockets_as_the_other_runs_have_served() {
    let node = node(&[HERE, OTHER]);
    let cause = CloseCause::Drained(CloseCause::Moved.frame());
    let mut handles = open_protected(&node, 40).into_iter();
    for _ in 0..2 {
        assert_eq!(node.successors.poll_capacity(), 16);
        handles.by_ref().take(16).for_each(|handle| _ = node.standbys.drain(handle, cause.clone()));
        assert_eq!(node.successors.poll_capacity(), 0);
        node.host.reply("rpc", rpc_reply(crate::peers::rpc::Verdict::Done));
    }
    handles.for_each(|handle| node.standbys.hand_over(&handle, Box::new(drop)));
    assert_eq!(node.successors.poll_capacity(), 8, "these wait for their takeover");
}

#[test]
fn a_drain_stays_until_the_publishes_from_before_a_handover_have_arrived() {
    let (node, results) = (node(&[HERE, OTHER]), Results::new());
    let handle = open_protected(&node, 1).remove(0);
    node.standbys.hand_over(&handle, results.push());
    handle.with(|session, out| session.on_standby(StandbyEvent::Moved, out));
    node.host.reply("records", Ok(PeerResponse::Records(Vec::new())));
    assert!(results.take().is_empty());

    let post = Post { progress: Progress::Answered, ..Post::new(Message::text("late")) };
    let late = AudienceRequest::new(group("room"), Command::Post(post.into()));
    receive_request(&node, 1, None, late, &Results::new());
    assert_eq!(node.local.awaited_elsewhere(), 1, "the publish waits for the member");
    node.host.reply("flush", Ok(PeerResponse::Flush(true)));
    assert_eq!(results.take(), [true]);
}

#[test]
fn no_time_to_return_runs_while_many_returning_clients_wait() {
    let node = node(&[HERE, OTHER]);
    let handle = open(&node, 1, "room");
    handle.with(|session, out| session.suspend(node.host.now(), out));
    let returns: Vec<_> = (0..10).map(|_| node.absences.begin_resume()).collect();
    node.host.pass_ms(100);
    node.absences.review();
    let crowded_at = node.host.now();
    drop(returns);
    node.host.pass_ms(100);
    node.absences.review();
    assert_eq!(node.absences.counts_from(&handle), Some(crowded_at));
}

#[test]
fn new_copies_give_way_to_returning_clients_but_do_not_starve() {
    let node = node(&[HERE, OTHER]);
    let returns: Vec<_> = (0..10).map(|_| node.absences.begin_resume()).collect();
    let handle = open(&node, 1, "room");
    handle.with(|session, out| session.suspend(node.host.now(), out));
    node.standbys.keep_standby(&handle);
    node.host.pass_ms(100);
    assert_eq!(handle.read(Session::standby), None);
    let _later: Vec<_> = (0..10).map(|_| node.absences.begin_resume()).collect();
    drop(returns);
    node.host.pass_ms(0);
    assert_eq!(handle.read(Session::standby), Some(OTHER));
}

#[test]
fn a_copy_gets_the_messages_of_large_and_small_topics_in_their_order() {
    let (node, results) = (node(&[HERE, OTHER]), Results::new());
    let copies = Copied::members_of_room(&node);
    copies[0].change(&node, |profile| profile.join(&Audience::Group("pair".into())).unwrap());
    for (number, (group, text)) in
        (1..).zip([("room", "first"), ("pair", "second"), ("room", "third")])
    {
        receive_request(&node, number, None, publish(group, text), &results);
        node.host.pass_ms(0);
    }
    assert_eq!(node.host.most_queued_in_a_turn(), 1, "no copy is visited for the large topic");
    assert_eq!(copies[0].take_over(&node), ["first", "second", "third"]);
    assert_eq!(copies[1].take_over(&node), ["first", "third"]);
}

#[test]
fn a_copy_gets_a_message_by_the_tags_that_it_had_then() {
    let (node, results) = (node(&[HERE, OTHER]), Results::new());
    let copies = Copied::members_of_room(&node);
    let send = |number, text| {
        let filter = Some("tags/vip ne null".parse().unwrap());
        let request = AudienceRequest { filter, ..publish("room", text) };
        receive_request(&node, number, None, request, &results);
    };
    // The tags change while the first message still waits for its round.
    send(1, "before");
    copies[0].change(&node, |profile| profile.set_tags([("vip", "yes")]).unwrap());
    send(2, "after");
    node.host.pass_ms(0);
    assert_eq!(copies[0].take_over(&node), ["after"]);
    assert!(copies[1].take_over(&node).is_empty());
}

#[test]
fn a_request_waits_for_a_takeover_that_this_replica_does_not_show_yet() {
    let node = node(&[HERE, OTHER]);
    let connection = info(0).connection;
    node.host.commit_other(DirectoryChange::Opened(connection, info(0).encode().into()));
    let _copies = Copied::members_of_room(&node);
    node.host.fall_behind(HERE);
    node.copies.take_over(connection, Box::new(drop));
    let results = Results::new();
    let request = ConnectionRequest { connection, command: Command::Get };
    node.posts.on_request(HERE, &request, results.map(CommandOutcome::err));
    node.host.pass_ms(500);
    assert_eq!(results.take(), []);
}

#[test]
fn a_copy_keeps_the_messages_that_the_log_forgets() {
    for (count, pause_ms) in [(1, 10_000), (64, 0)] {
        let node = node(&[HERE, OTHER]);
        let copies = Copied::members_of_room(&node);
        (1..=count).for_each(|number| receive(&node, number, None, "text", &Results::new()));
        assert_eq!(node.local.log.len(), 1);
        node.host.pass_ms(pause_ms);
        node.local.review(&node.copies.by_id);
        node.host.pass_ms(0);
        assert_eq!(node.local.log.len(), 0);
        assert_eq!(copies[0].take_over(&node).len(), count as usize);
    }
}

/// A connection of [`OTHER`] that has a copy here: its handle at the owner, and the owner's node.
struct Copied(Arc<Handle<TestHost>>, #[expect(dead_code, reason = "it has the host")] Node);

type Node = Arc<crate::Delivery<TestHost>>;

impl Copied {
    /// Opens ten connections in the group `room` at another node, and copies them to
    /// `standby`.
    fn members_of_room(standby: &Node) -> Vec<Copied> {
        standby.gate.assume_promise();
        let owner = node(&[HERE]);
        let copy = |id| {
            let copied = Copied(open(&owner, id, "room"), owner.clone());
            copied.send(standby, |session, out| {
                let to = (HERE, &copied.0.info);
                session.copy_to(standby.host.now(), to, Box::new(drop), out);
            });
            copied
        };
        (0..10).map(copy).collect()
    }

    /// Changes the owner's profile, and replicates that to `standby`.
    fn change(&self, standby: &Node, change: impl FnOnce(&mut Profile)) {
        self.send(standby, |session, out| {
            change(&mut session.profile);
            session.confirm(Box::new(drop), out);
        });
    }

    /// Calls the owner's session, and passes its records to `standby`.
    fn send(
        &self,
        standby: &Node,
        call: impl FnOnce(&mut Session<Responder>, &mut Effects<Responder>),
    ) {
        let mut out = Effects::default();
        self.0.with(|session, _| call(session, &mut out));
        let connection = self.0.info.connection;
        let numbered = |sent: OutgoingRecord| NumberedRecord {
            connection,
            number: sent.number,
            record: sent.record,
        };
        standby.copies.on_records(OTHER, out.records.into_iter().map(numbered).collect(), drop);
        standby.host.pass_ms(0);
    }

    /// Takes the connection over at `standby`, and returns the texts that the client then gets.
    fn take_over(&self, standby: &Node) -> Vec<String> {
        let copy = standby.copies.get(self.0.info.connection).unwrap();
        let now = standby.host.now();
        assert!(copy.begin_takeover(now));
        let work = copy.with(|session, out| {
            session.take_over(now, 1, out);
            session.resume(now);
            session.take_work(now, false, usize::MAX, out)
        });
        let text = |payload: &[u8]| {
            let frame: serde_json::Value = serde_json::from_slice(payload).unwrap();
            frame["data"].as_str().unwrap().to_owned()
        };
        work.unwrap_or_default().messages.iter().map(|message| text(&message.payload)).collect()
    }
}
