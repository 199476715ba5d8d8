//! Histories of a plain client at node 0.

use super::{SEND, Story};
use crate::swarm::check::{Tallies, Tally};
use crate::swarm::history::*;
use crate::swarm::plan::{Choices, Feature, Plan};

const ID: &str = "plain";

impl Story {
    pub(super) fn plain() -> Story {
        let plan = Plan::fixed(3, &[Feature::MainPath]);
        let mut story = Story { records: History::new(&plan).records(), client: 0, edition: 0 };
        story.connect_as(ClientKind::Plain, ID);
        story
    }

    /// The node closes after the first of two messages has got its reply.
    pub(super) fn drain_too_early(&mut self) {
        let [first, second] = [self.ask(), self.ask()];
        self.handle(first);
        self.add(Event::Done(first, Reply::default()));
        self.drain(Some(1012));
        self.handle(second);
    }

    fn ask(&mut self) -> Time {
        let call = Call::new(0, Operation::Request("ask".into()), Target::Connection(self.client));
        let name = self.add(Event::Call(Call { client: Some(self.client), ..call }));
        self.see(Seen::Flushed);
        name
    }

    fn handle(&mut self, message: Time) {
        self.invoke(ID, "ask", message);
        self.add(Event::Handled { message, post: None });
    }

    fn drain(&mut self, code: Option<u16>) {
        if !self.records.iter().any(|record| matches!(record.event, Event::Fault { .. })) {
            self.fault(Effect::Restart(0));
        }
        self.see(Seen::Ended(code, String::new()));
    }

    fn disconnect(&mut self, status: u16) {
        let [id, route] = [ID, "$disconnect"].map(String::from);
        self.add(Event::Backend(Invocation { id, route, status, ..Invocation::default() }));
    }

    fn post_with(&mut self, feature: Feature) -> Time {
        let post = Call::new(0, SEND, Target::Connection(self.client));
        self.add(Event::Call(Call { features: vec![feature], ..post }))
    }

    fn fail_post(&mut self, node: usize, status: &str) {
        let post = self.add(Event::Call(Call::new(0, SEND, Target::Connection(self.client))));
        self.add(Event::Failed(post, Failure { node, ..Failure::new(status, "") }));
    }

    #[track_caller]
    fn assert_excused(&self, checker: &str, is_excused: bool) {
        assert_eq!(self.violated(), Vec::from_iter((!is_excused).then_some(checker)));
    }
}

#[test]
fn odd_seeds_take_the_main_path() {
    for seed in 0..100 {
        assert_eq!(Plan::random(seed, &Choices::default()).has(Feature::MainPath), seed % 2 == 1);
    }
}

#[test]
fn only_the_failure_of_its_node_or_backend_excuses_a_lost_message() {
    use Effect::{BackendDown, BackendFails, Crash, Harmless, Restart, Slowness};
    for effect in [Harmless, Slowness, BackendFails, BackendDown, Restart(0), Crash(0), Crash(1)] {
        let mut story = Story::plain();
        story.ask();
        story.fault(effect);
        story.see(Seen::Left);
        story.disconnect(200);
        let is_excused = [BackendDown, Crash(0)].contains(&effect);
        story.assert_excused("requests", is_excused);
        let mut tallies = Tallies::default();
        tallies.add(&story.records);
        assert_eq!(tallies.of("requests"), Tally { judged: 1, excused: is_excused.into() });
    }
}

#[test]
fn a_later_crash_does_not_excuse_a_lost_message() {
    let mut story = Story::plain();
    story.ask();
    story.see(Seen::Left);
    story.fault(Effect::Crash(0));
    story.disconnect(200);
    assert_eq!(story.violated(), ["requests"]);
}

#[test]
fn a_node_of_the_last_release_excuses_no_lost_message_or_reply() {
    let mut story = Story::plain();
    story.add(Event::OldNodes([0].into()));
    story.ask();
    story.drain(Some(1012));
    story.disconnect(200);
    assert_eq!(story.violated(), ["requests"]);

    let mut story = Story::plain();
    story.add(Event::OldNodes([0].into()));
    story.drain_too_early();
    assert_eq!(story.violated(), ["replies"]);
}

#[test]
fn a_message_that_may_have_crossed_the_close_frame_needs_no_reply() {
    let mut story = Story::plain();
    let message = story.ask();
    story.drain(Some(1012));
    story.handle(message);
    story.assert_excused("replies", true);
}

#[test]
fn a_drain_stops_waiting_for_replies_after_its_deadline() {
    for messages in [2, 20] {
        let mut story = Story::plain();
        story.fault(Effect::Restart(0));
        for _ in 0..messages {
            let message = story.ask();
            story.handle(message);
            story.add(Event::Done(message, Reply::default()));
        }
        story.drain_too_early();
        story.assert_excused("replies", messages == 20);
    }
}

#[test]
fn messages_arrive_once_and_in_order() {
    for order in [&[0, 1][..], &[1, 0], &[0, 1, 1], &[1]] {
        let mut story = Story::plain();
        let messages = [story.ask(), story.ask()];
        order.iter().for_each(|place| story.handle(messages[*place]));
        assert_eq!(story.violated().contains(&"requests"), order != [0, 1], "{order:?}");
    }
}

#[test]
fn no_event_overtakes_a_running_handler() {
    let mut story = Story::plain();
    let [first, second] = [story.ask(), story.ask()];
    story.invoke(ID, "ask", first);
    story.handle(second);
    story.disconnect(200);
    assert_eq!(story.violated(), ["lifecycle", "requests"]);
}

#[test]
fn a_failed_disconnect_is_repeated_also_after_a_crash() {
    for last_status in [200, 500] {
        let mut story = Story::plain();
        story.fault(Effect::Crash(0));
        story.disconnect(500);
        story.disconnect(last_status);
        story.add(Event::Finished);
        story.assert_excused("lifecycle", last_status == 200);
    }
}

#[test]
fn a_lone_restart_requires_its_close_code() {
    for code in [Some(1012), Some(1001), None] {
        let mut story = Story::plain();
        story.drain(code);
        story.assert_excused("ends", code == Some(1012));
    }
}

#[test]
fn a_fault_excuses_a_post_only_at_the_called_node_the_owner_or_the_leader() {
    for (crashed, followers, is_excused) in
        [(0, [0, 1], true), (1, [0, 1], true), (2, [0, 1], true), (2, [1, 2], false)]
    {
        let mut story = Story::plain();
        story.add(Event::Followers(followers.into()));
        story.fault(Effect::Crash(crashed));
        story.fail_post(1, TIMEOUT);
        story.assert_excused("errors", is_excused);
    }
}

#[test]
fn a_fault_of_the_standby_excuses_a_post() {
    for crashed in [1, 2] {
        let mut story = Story::new();
        story.add(Event::Followers([1, 2].into()));
        story.fault(Effect::Crash(crashed));
        story.fail_post(0, TIMEOUT);
        story.assert_excused("errors", crashed == 1);
    }
}

#[test]
fn a_post_does_not_time_out_while_its_nodes_work() {
    for effect in [Effect::Harmless, Effect::Detour(0), Effect::BackendDown, Effect::CellsApart] {
        let mut story = Story::plain();
        story.fault(effect);
        story.fail_post(1, TIMEOUT);
        assert_eq!(story.violated(), ["errors"], "{effect:?}");
    }
}

#[test]
fn a_client_that_leaves_in_the_end_may_miss_only_posts_that_end_after_the_rest() {
    for is_late in [false, true] {
        let mut story = Story::plain();
        let post = story.post_with(Feature::MainPath);
        let mut events = [Event::Done(post, Reply::default()), Event::AtRest];
        events.rotate_left(is_late.into());
        for event in events {
            story.add(event);
        }
        story.see(Seen::Left);
        story.assert_excused("delivery", is_late);
    }
}

#[test]
fn only_a_client_that_has_paused_reads_the_close_behind_a_failed_post_late() {
    for has_paused in [false, true] {
        let mut story = Story::plain();
        story.records[0].event = Event::Plan(Plan::fixed(3, &[Feature::ShortLifetime]));
        let post = story.post_with(Feature::WaitFor);
        story.see(if has_paused { Seen::Paused } else { Seen::Flushed });
        story.add(Event::Failed(post, Failure::new("OUTCOME_UNKNOWN", "")));
        story.see(Seen::Ended(Some(1001), String::new()));
        story.assert_excused("errors", has_paused);
    }
}

#[test]
fn a_shared_cpu_excuses_only_a_short_timeout() {
    for (shares_cpu, seconds, is_excused) in [(true, 2, true), (true, 8, false), (false, 2, false)]
    {
        let mut story = Story::plain();
        story.records[0].event = Event::Plan(Plan { shares_cpu, ..Plan::fixed(3, &[]) });
        let post = story.post_with(Feature::Posts);
        let failure = Failure { took: seconds * SECOND, ..Failure::new(TIMEOUT, "") };
        story.add(Event::Failed(post, failure));
        story.assert_excused("errors", is_excused);
    }
}

#[test]
fn a_post_to_an_absent_client_may_be_unknown_only_if_its_connection_ends_meanwhile() {
    for is_meanwhile in [false, true] {
        let mut story = Story::new();
        story.see(Seen::Dropped);
        let post = story.post_with(Feature::CallStreams);
        if is_meanwhile {
            story.invoke("first", "$disconnect", story.client);
        }
        story.add(Event::Failed(post, Failure::new("OUTCOME_UNKNOWN", "")));
        if !is_meanwhile {
            story.invoke("first", "$disconnect", story.client);
        }
        assert_eq!(story.violated().contains(&"errors"), !is_meanwhile);
    }
}
