//! The promises that hold in each cell of the table:
//!
//! * Each post has a response, unless its stream ends with an error.
//! * Each error has a cause in the scenario. So no stream gets `BUSY`, and "gone" means gone.
//! * The clients have each accepted post once, and no rejected one.
//! * The posts of a stream arrive in their order.
//! * The second backend's posts succeed.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::caller::{Load, Outcome, Report, Status};
use crate::recipients::Inbox;
use crate::scenario::Event;
use crate::site::CALLED;

/// The default of `api.post_timeout_ms`.
const POST_TIMEOUT: Duration = Duration::from_secs(10);
/// More HTTP calls than this may fill the listener.
const SOCKETS: usize = 1_000;
/// After this time, a full listener rejects the sockets on which a busy caller has not yet written.
const LISTENER_PATIENCE: Duration = Duration::from_secs(5);

const NO_RESPONSE: i32 = -1;
const OK: i32 = 0;
const DEADLINE_EXCEEDED: i32 = 4;
const NOT_FOUND: i32 = 5;
const UNAVAILABLE: i32 = 14;

pub struct Run<'a> {
    pub event: Event,
    pub load: Load,
    /// The number of connection IDs. Those without an inbox were gone from the start.
    pub ids: usize,
    pub report: &'a Report,
    pub inboxes: &'a [Inbox],
}

impl Run<'_> {
    /// Fails the test with all violations, including those that are already known.
    pub fn check(&self, mut violations: Vec<String>) {
        let arrivals = self.check_inboxes(&mut violations);
        for (number, (outcome, count)) in self.report.posts.iter().zip(arrivals).enumerate() {
            match self.promised_arrivals(number, outcome) {
                Some(promised) if promised.contains(&count) => (),
                Some(_) => {
                    violations.push(format!("a post arrived {count} times after: {outcome}"));
                }
                None => violations.push(format!("nothing explains: {outcome}")),
            }
        }
        let ends = self.report.streams.iter();
        let broken = ends.filter(|end| end.code != OK && !self.explains_end(end));
        violations.extend(broken.map(|end| format!("a stream broke: {} {}", end.code, end.reason)));

        let mut counts = BTreeMap::<_, usize>::new();
        for violation in violations {
            *counts.entry(violation).or_default() += 1;
        }
        assert!(counts.is_empty(), "{counts:#?}");
    }

    /// Returns how often each post has arrived.
    fn check_inboxes(&self, violations: &mut Vec<String>) -> Vec<usize> {
        let Load { streams, sizes, .. } = self.load;
        assert!(self.ids.is_multiple_of(streams.max(1)), "each client must belong to one stream");
        let mut arrivals = vec![0; self.report.posts.len()];
        for (index, inbox) in self.inboxes.iter().enumerate() {
            let is_drained = self.event == Event::NodeDrains && inbox.node == CALLED;
            if !inbox.is_open && !is_drained {
                violations.push("a client lost its connection".to_owned());
            }
            if inbox.is_open && inbox.posts.is_empty() && self.event != Event::NodeDrains {
                violations.push("a client got no post".to_owned());
            }
            if streams > 0 && !inbox.posts.is_sorted_by_key(|post| post.round) {
                violations.push("a client got a stream's posts in another order".to_owned());
            }
            for post in &inbox.posts {
                let number = post.round * self.ids + index;
                arrivals[number] += 1;
                if post.bytes != sizes[number % sizes.len()].max(post.round.to_string().len()) {
                    violations.push("a post arrived with another size".to_owned());
                }
            }
        }
        arrivals
    }

    /// How often a post with this outcome may arrive. `None` if it must not have this outcome.
    fn promised_arrivals(&self, number: usize, outcome: &Outcome) -> Option<RangeInclusive<usize>> {
        let status = match outcome {
            Outcome::Answered(status) => status,
            Outcome::Unanswered(end) => return self.explains_end(end).then_some(0..=0),
        };
        let is_gone = self.inboxes.get(number % self.ids).is_none_or(|inbox| !inbox.is_open);
        let is_drained_call = self.event == Event::NodeDrains && self.load.streams == 0;
        match status.code {
            OK | 200 => Some(1..=1),
            NOT_FOUND | 410 if is_gone => Some(0..=0),
            DEADLINE_EXCEEDED | 504 if status.after >= POST_TIMEOUT => Some(0..=1),
            503 if self.load.posts > SOCKETS && status.after >= LISTENER_PATIENCE => Some(0..=0),
            // A node that shuts down responds to each call that it performs.
            UNAVAILABLE | 502 | 503 | NO_RESPONSE if is_drained_call => Some(0..=0),
            _ => None,
        }
    }

    fn explains_end(&self, end: &Status) -> bool {
        match self.event {
            Event::NodeDrains => end.code == UNAVAILABLE,
            Event::CallerStopsReading => end.reason == "UNREAD",
            Event::Nothing | Event::OwnerStalls | Event::ConnectionsAge => false,
        }
    }
}
