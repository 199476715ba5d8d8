//! The promises for stalled clients, invalid requests and the slow calls of reliable clients.

use super::{SEND, Story};
use crate::swarm::config::SMALL_QUEUE;
use crate::swarm::history::*;
use crate::swarm::plan::Feature::{self, InvalidRequests, SmallQueues, WaitFor};

impl Story {
    /// Sends a stream in which a post for a reading client follows one for a stalled client. The
    /// waiting post is given up after this many seconds. Returns the other, without a response.
    pub(super) fn give_up_waiting_post(&mut self, seconds: usize) -> Time {
        self.connect_as(ClientKind::Plain, "stalled");
        self.see(Seen::Stalled);
        let waiting = self.post_in_stream(&[WaitFor]);
        self.connect_as(ClientKind::Plain, "reading");
        let other = self.post_in_stream(&[]);
        for _ in 2..seconds {
            self.add(Event::Trial);
        }
        self.fail_call(waiting, "OUTCOME_UNKNOWN");
        other
    }

    fn post_in_stream(&mut self, features: &[Feature]) -> Time {
        let post = Call::new(0, SEND, Target::Connection(self.client));
        self.add(Event::Call(Call { stream: Some(1), features: features.to_vec(), ..post }))
    }

    fn fail_call(&mut self, post: Time, status: &str) {
        let failure = Failure::new(status, "");
        let outcome = Call::new(0, SEND, Target::Connection(0)).outcome_after(&failure);
        self.add(Event::Failed(post, failure));
        self.add(Event::Done(post, Reply { outcome, ..Reply::default() }));
    }
}

#[test]
fn a_stream_may_be_slow_but_must_not_stand_still_until_a_waiting_post_is_given_up() {
    for (seconds, is_wrong) in [(2, false), (10, true)] {
        let mut story = Story::new();
        let other = story.give_up_waiting_post(seconds);
        story.add(Event::Done(other, Reply::default()));
        assert_eq!(story.violated(), Vec::from_iter(is_wrong.then_some("independence")));
    }
}

#[test]
fn only_the_invalid_request_of_a_stream_may_fail() {
    let mut story = Story::new();
    let invalid = story.post_in_stream(&[InvalidRequests]);
    story.fail_call(invalid, "INVALID_REQUEST");
    assert!(story.violated().is_empty());

    let next = story.post_in_stream(&[]);
    story.fail_call(next, "INVALID_REQUEST");
    assert_eq!(story.violated(), ["errors"]);
}

#[test]
fn an_invalid_request_must_fail() {
    let mut story = Story::new();
    let invalid = story.post_in_stream(&[InvalidRequests]);
    story.add(Event::Done(invalid, Reply::default()));
    assert_eq!(story.violated(), ["independence"]);
}

#[test]
fn only_a_fault_of_the_called_node_may_end_a_stream_at_an_invalid_request() {
    for (effect, is_wrong) in [(Effect::Slowness, true), (Effect::Crash(0), false)] {
        let mut story = Story::new();
        story.fault(effect);
        let invalid = story.post_in_stream(&[InvalidRequests]);
        story.fail_call(invalid, TRANSPORT);
        assert_eq!(story.violated(), Vec::from_iter(is_wrong.then_some("independence")));
    }
}

#[test]
fn a_reliable_client_keeps_its_socket_while_its_call_runs_at_a_draining_owner() {
    // The restart of node 1 may cost the socket, because that node has the second copy.
    for (node, has_returned, is_wrong) in [(0, false, true), (0, true, false), (1, false, false)] {
        let mut story = Story::new();
        let own = Target::Connection(story.client);
        let request = Call::new(0, Operation::Request("ask".into()), own);
        let message = story.add(Event::Call(Call { client: Some(story.client), ..request }));
        story.invoke("first", "ask", message);
        story.fault(Effect::Restart(node));
        if has_returned {
            story.add(Event::Handled { message, post: None });
        }
        story.see(Seen::Lost(Some(1012)));
        assert_eq!(story.violated(), Vec::from_iter(is_wrong.then_some("replies")));
    }
}

/// After a crash, `$disconnect` no longer names the overflow that has ended the connection.
#[test]
fn an_absent_client_may_overflow_just_before_its_node_crashes() {
    for (missed, crashes, is_wrong) in
        [(SMALL_QUEUE, true, false), (SMALL_QUEUE - 1, true, true), (SMALL_QUEUE, false, true)]
    {
        let mut story = Story::with_features(&[SmallQueues]);
        story.see(Seen::Dropped);
        for _ in 0..missed {
            story.call(SEND, "chat-0");
        }
        story.see(Seen::Resumed(0));
        story.see(Seen::Ended(Some(1008), "The connection cannot be recovered".into()));
        if crashes {
            story.fault(Effect::Crash(0));
        }
        story.invoke("first", "$disconnect", story.client);
        assert_eq!(
            story.violated().contains(&"ends"),
            is_wrong,
            "{missed} missed, crash: {crashes}"
        );
    }
}
