//! Each checker rejects a short history, and an excuse holds only within its limits.

mod disruptions;
mod main_path;
mod outcomes;
mod script;
mod slow_clients;
mod steady;

use super::{CHECKERS, check, explain};
use crate::swarm::config::SHORT_HISTORY;
use crate::swarm::history::*;
use crate::swarm::plan::Feature::{Copies, Histories, ShortHistories};
use crate::swarm::plan::{Feature, Plan};

const SEND: Operation = Operation::Send { except: None };

/// A history in which a reliable client of `ann` is in three groups, and has two copies.
struct Story {
    records: Vec<Record>,
    client: Time,
    /// The edition that calls the backend.
    edition: Time,
}

impl Story {
    fn new() -> Story {
        Story::with_features(&[Copies, Histories])
    }

    fn with_features(features: &[Feature]) -> Story {
        let plan = Plan::fixed(3, features);
        let mut story = Story { records: History::new(&plan).records(), client: 0, edition: 0 };
        story.connect("first");
        story
    }

    fn add(&mut self, event: Event) -> Time {
        let at = self.records.last().unwrap().at + SECOND;
        self.records.push(Record { at, event });
        at
    }

    fn connect(&mut self, id: &str) {
        self.connect_as(ClientKind::Reliable, id);
        self.add(Event::Located { connection: self.client, owner: 0, standby: Some(1) });
    }

    fn connect_as(&mut self, kind: ClientKind, id: &str) {
        self.client = self.add(Event::Dial(Login {
            kind,
            node: 0,
            user: "ann".into(),
            token: None,
            groups: ["chat-0", "kept-0", "values"].map(String::from).into(),
            after: Vec::new(),
            is_unwelcome: false,
            is_steady: false,
        }));
        self.invoke(id, "$connect", self.client);
        self.see(Seen::Opened(id.into()));
    }

    fn invoke(&mut self, id: &str, route: &str, origin: Time) {
        let [id, route, run, reason] = [id, route, "0/1", ""].map(String::from);
        let origin = Some(origin);
        let edition = Some(self.edition);
        self.add(Event::Backend(Invocation {
            id,
            route,
            origin,
            run,
            reason,
            status: 200,
            edition,
            context: None,
        }));
    }

    fn see(&mut self, seen: Seen) {
        self.add(Event::Client(self.client, seen));
    }

    /// `to` is a group or `ann`.
    fn call_with(&mut self, operation: Operation, to: &str, reply: Reply) -> Time {
        let target = if to == "ann" { Target::User } else { Target::Group };
        let call = self.add(Event::Call(Call::new(0, operation, target(to.into()))));
        self.add(Event::Done(call, reply));
        call
    }

    fn call(&mut self, operation: Operation, to: &str) -> Time {
        self.call_with(operation, to, Reply::default())
    }

    fn deliver(&mut self, to: &str, position: Option<&str>) -> Time {
        let call = self.call(SEND, to);
        self.see(Seen::Message(call, position.map(String::from)));
        call
    }

    fn change(&mut self, change: Change, outcome: Outcome) -> Time {
        let name = self.add(Event::Change(change));
        self.add(Event::Done(name, Reply { outcome, ..Reply::default() }));
        name
    }

    fn reset(&mut self) {
        let [name, reason] = ["reset", "lost"].map(String::from);
        let topic = Target::Group("kept-0".into());
        self.see(Seen::Notice(Notice { name, topic, position: None, reason, users: Vec::new() }));
    }

    fn fault(&mut self, effect: Effect) {
        let fault = self.add(Event::Fault { name: String::new(), effect });
        self.add(Event::FaultEnded(fault));
    }

    fn violated(&self) -> Vec<&'static str> {
        check(&self.records).iter().map(|violation| violation.checker).collect()
    }
}

const WRONG: &[(&str, fn(&mut Story))] = &[
    ("recipients", |story| {
        story.call(Operation::Remove("chat-0".into()), "ann");
        story.deliver("chat-0", None);
    }),
    ("neighbours", |story| _ = story.add(Event::Neighbour("m1".into()))),
    ("restarts", |story| {
        story.fault(Effect::Restart(2));
        let page = Reply { members: vec!["first".into()], unknown_nodes: 1, ..Reply::default() };
        story.call_with(Operation::List, "chat-0", page);
    }),
    ("once", |story| {
        let call = story.deliver("chat-0", None);
        story.see(Seen::Message(call, None));
    }),
    ("order", |story| {
        let first = story.call(SEND, "chat-0");
        story.deliver("chat-0", None);
        story.see(Seen::Message(first, None));
    }),
    ("delivery", |story| {
        story.call(SEND, "chat-0");
        story.deliver("chat-0", None);
    }),
    ("delivery", |story| {
        story.call(SEND, "kept-0");
        story.call(Operation::Remove("kept-0".into()), "ann");
        story.deliver("chat-0", None);
    }),
    ("delivery", |story| {
        story.call(SEND, "kept-0");
        story.call(Operation::Block, "ann");
        story.see(Seen::Ended(Some(4403), String::new()));
    }),
    ("counts", |story| story.records = script::play("open publish=2 get")),
    ("receipts", |story| {
        story.call_with(SEND, "ann", Reply { has_arrived: true, ..Reply::default() });
    }),
    ("streams", |story| {
        let piece = story.call(SEND, "chat-0");
        story.see(Seen::StreamCompleted(piece));
    }),
    ("independence", |story| _ = story.give_up_waiting_post(10)),
    ("positions", |story| _ = ["1.a", "3.a"].map(|at| story.deliver("kept-0", Some(at)))),
    ("resets", |story| {
        story.fault(Effect::Crash(0));
        story.reset();
    }),
    ("cells", |story| {
        story.fault(Effect::Crash(0));
        story.call_with(SEND, "chat-1", Reply { absent_cells: 1, ..Reply::default() });
    }),
    ("values", |story| {
        let calls = [0, 1].map(|_| story.call(Operation::SetValue("key".into()), "values"));
        calls.into_iter().rev().for_each(|call| story.see(Seen::Value("key".into(), Some(call))));
    }),
    ("values", |story| {
        story.call(Operation::SetValue("key".into()), "values");
        story.add(Event::AtRest);
    }),
    ("lists", |story| {
        story.call(Operation::List, "chat-0");
        story.deliver("chat-0", None);
    }),
    ("presence", |story| {
        story.add(Event::Watched { group: "chat-0".into(), members: Vec::new() });
        story.add(Event::AtRest);
    }),
    ("lifecycle", |story| _ = story.add(Event::Finished)),
    ("owners", |story| story.records = script::play("open takeover disconnect")),
    ("directory", |story| story.records = script::play("open gone")),
    ("requests", |story| _ = story.call(Operation::Request("ask".into()), "ann")),
    ("replies", |story| {
        *story = Story::plain();
        story.drain_too_early();
    }),
    ("ends", |story| story.see(Seen::Lost(None))),
    ("finality", |story| {
        story.call(Operation::Close, "ann");
        story.deliver("chat-0", None);
    }),
    ("finality", |story| {
        story.fault(Effect::Crash(2));
        let post = story.add(Event::Call(Call::new(0, SEND, Target::Connection(story.client))));
        story.add(Event::Failed(post, Failure::new("CONNECTION_GONE", "")));
        story.deliver("chat-0", None);
    }),
    ("bans", |story| {
        story.call(Operation::Block, "ann");
        story.connect("second");
    }),
    ("deployments", |story| {
        story.fault(Effect::Silence(0));
        story.change(Change::default(), Outcome::Succeeded);
        story.connect("second");
    }),
    ("deployments", |story| {
        story.edition = story.change(Change::default(), Outcome::Succeeded);
        story.connect("second");
        story.change(Change { rollback_to: Some(0), ..Change::default() }, Outcome::Succeeded);
        story.connect("third");
    }),
    ("deployments", |story| {
        story.edition = story.change(Change::default(), Outcome::Rejected);
        story.connect("second");
    }),
    ("deployments", |story| {
        let change = Change { expected_revision: "a-1".into(), ..Change::default() };
        story.change(change.clone(), Outcome::Succeeded);
        story.change(change, Outcome::Succeeded);
    }),
    ("deployments", |story| {
        let change = story.add(Event::Change(Change::default()));
        story.add(Event::Failed(change, Failure::new("REVISION_CHANGED", "")));
    }),
    ("errors", |story| {
        story.fault(Effect::Crash(0));
        story.add(Event::Recovered);
        let call = story.call(SEND, "chat-1");
        story.add(Event::Failed(call, Failure::new("NO_QUORUM", "")));
    }),
    ("handshakes", |story| story.see(Seen::Refused(Failure::new("503", "")))),
    ("counters", |story| _ = story.add(Event::Metrics { node: 0, since: 0, text: String::new() })),
    ("outcomes", |story| {
        let began = story.add(Event::Trial);
        let counts = [(Kind::Handshake, [1, 0, 0]), (Kind::Post, [0, 0, 1])].into();
        let counted = Counted { node: 0, since: 0, counts };
        story.add(Event::Outcomes { began, processes: vec![counted] });
    }),
    ("recovery", |story| story.see(Seen::Garbled(String::new()))),
];

#[test]
fn each_checker_rejects_a_history_and_is_in_the_manual() {
    for (checker, tell) in WRONG {
        let mut story = Story::new();
        tell(&mut story);
        assert_eq!(story.violated(), [*checker]);
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/README.md");
    let manual = std::fs::read_to_string(path).unwrap();
    for (checker, _) in CHECKERS {
        assert!(WRONG.iter().any(|(name, _)| name == checker), "{checker} has no case");
        assert!(manual.contains(&format!("| `{checker}` |")), "{checker} is not in the manual");
    }
}

#[test]
fn only_a_second_failure_before_the_recovery_may_end_a_protected_connection() {
    for effect in [Effect::Restart, Effect::Crash, Effect::Silence] {
        for recovers in [true, false] {
            let mut story = Story::new();
            story.fault(effect(0));
            if recovers {
                story.add(Event::Recovered);
            }
            story.fault(effect(1));
            story.see(Seen::Ended(Some(1008), String::new()));
            assert_eq!(story.violated() == ["ends"], recovers, "{:?}", effect(0));
        }
    }
}

#[test]
fn a_stall_of_the_machine_excuses_an_error_but_no_loss() {
    let mut story = Story::new();
    story.add(Event::Stalled(0));
    let call = story.call(SEND, "chat-0");
    story.add(Event::Failed(call, Failure::new("NO_QUORUM", "")));
    story.deliver("chat-0", None);
    assert_eq!(story.violated(), ["delivery"]);
}

#[test]
fn a_restart_excuses_an_unknown_outcome_only_together_with_another_cause() {
    let causes: [(fn(&mut Story), bool); 5] = [
        (|_| (), true),
        (|story| story.see(Seen::Lost(Some(1012))), true),
        (|story| story.see(Seen::Dropped), false),
        (|story| story.fault(Effect::Restart(1)), false),
        (|story| _ = story.add(Event::Stalled(0)), false),
    ];
    for (index, (add_cause, is_wrong)) in causes.into_iter().enumerate() {
        let mut story = Story::new();
        story.fault(Effect::Restart(0));
        add_cause(&mut story);
        let post = Call::new(0, SEND, Target::Connection(story.client));
        let post = story.add(Event::Call(Call { features: vec![Feature::WaitFor], ..post }));
        story.add(Event::Failed(post, Failure::new("OUTCOME_UNKNOWN", "")));
        story.add(Event::Done(post, Reply { outcome: Outcome::Unknown, ..Reply::default() }));
        assert_eq!(story.violated(), Vec::from_iter(is_wrong.then_some("restarts")), "{index}");
    }
}

#[test]
fn a_restart_may_end_an_event_stream_but_not_cut_it() {
    for error in ["", "reset"] {
        let mut story = Story::new();
        story.connect_as(ClientKind::EventStream, "stream");
        story.fault(Effect::Restart(0));
        story.see(Seen::Ended(None, error.into()));
        assert_eq!(story.violated().is_empty(), error.is_empty());
    }
}

#[test]
fn a_frozen_node_may_replace_only_the_socket_of_a_client_that_has_tried_it() {
    for has_tried in [true, false] {
        let mut story = Story::new();
        story.add(Event::Followers([1, 2].into()));
        story.fault(Effect::Silence(2));
        if has_tried {
            story.see(Seen::Refused(Failure { node: 2, ..Failure::new(TIMEOUT, "") }));
        }
        story.see(Seen::Lost(None));
        assert_eq!(story.violated().is_empty(), has_tried);
    }
}

#[test]
fn a_list_may_show_either_of_two_overlapping_changes_but_no_disconnected_member() {
    for is_disconnected in [false, true] {
        let mut story = Story::new();
        let removal = Call::new(0, Operation::Remove("chat-0".into()), Target::User("ann".into()));
        let join = Call::new(0, Operation::Add("chat-0".into()), Target::Connection(story.client));
        for call in [removal, join].map(|call| story.add(Event::Call(call))) {
            story.add(Event::Done(call, Reply::default()));
        }
        story.fault(Effect::Silence(0));
        if is_disconnected {
            let [id, route] = ["first", "$disconnect"].map(String::from);
            story.add(Event::Backend(Invocation { id, route, ..Invocation::default() }));
        }
        let page = Reply { members: vec!["first".into()], ..Reply::default() };
        story.call_with(Operation::List, "chat-0", page);
        assert_eq!(story.violated(), Vec::from_iter(is_disconnected.then_some("lists")));
        let text = explain(&story.records, &check(&story.records));
        assert_eq!(text.contains("$disconnect"), is_disconnected);
    }
}

#[test]
fn a_publish_may_skip_a_working_cell_only_if_its_history_has_moved_past_it() {
    for later in [SHORT_HISTORY - 1, SHORT_HISTORY] {
        let mut story = Story::with_features(&[Histories, ShortHistories]);
        story.see(Seen::Left);
        let publish = story.add(Event::Call(Call::new(0, SEND, Target::Group("kept-0".into()))));
        for _ in 0..later {
            story.call(SEND, "kept-0");
        }
        story.add(Event::Done(publish, Reply { absent_cells: 1, ..Reply::default() }));
        assert_eq!(story.violated(), Vec::from_iter((later < SHORT_HISTORY).then_some("cells")));
    }
}

#[test]
fn with_one_copy_only_a_relayed_client_leaves_a_post_in_doubt_at_its_end() {
    for node in [0, 1] {
        let mut story = Story::with_features(&[]);
        story.see(Seen::Dropped);
        story.see(Seen::Resumed(node));
        let post = story.add(Event::Call(Call::new(0, SEND, Target::Connection(story.client))));
        story.call(Operation::Close, "ann");
        story.add(Event::Failed(post, Failure::new("OUTCOME_UNKNOWN", "")));
        assert_eq!(story.violated(), Vec::from_iter((node == 0).then_some("errors")));
    }
}

#[test]
fn a_relayed_client_leaves_no_post_in_doubt_once_its_connection_has_moved() {
    for (owner, standby, has_moved) in
        [(0, None, false), (0, Some(1), false), (1, Some(0), false), (1, None, true)]
    {
        let mut story = Story::with_features(&[]);
        story.see(Seen::Dropped);
        story.see(Seen::Resumed(1));
        story.add(Event::Located { connection: story.client, owner, standby });
        let post = story.add(Event::Call(Call::new(0, SEND, Target::Connection(story.client))));
        story.call(Operation::Close, "ann");
        story.add(Event::Failed(post, Failure::new("OUTCOME_UNKNOWN", "")));
        assert_eq!(story.violated(), Vec::from_iter(has_moved.then_some("errors")));
    }
}

#[test]
fn publishes_that_began_earlier_push_a_message_out_only_if_their_positions_follow_it() {
    for (position, is_excused) in [("", false), ("9.a", false), ("1.a", true)] {
        let mut story = Story::with_features(&[Histories, ShortHistories]);
        story.see(Seen::Left);
        let call = Event::Call(Call::new(0, SEND, Target::Group("kept-0".into())));
        let earlier = [(); SHORT_HISTORY].map(|()| story.add(call.clone()));
        let publish = story.add(call);
        for (number, other) in (2..).zip(earlier) {
            story.add(Event::Done(
                other,
                Reply { position: format!("{number}.a"), ..Reply::default() },
            ));
        }
        let reply = Reply { absent_cells: 1, position: position.into(), ..Reply::default() };
        story.add(Event::Done(publish, reply));
        assert_eq!(story.violated(), Vec::from_iter((!is_excused).then_some("cells")));
    }
}
