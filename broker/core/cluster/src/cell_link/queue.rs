//! The calls of a link that are not on a stream, in the order of their arrival.
//!
//! Two streams may end at different nodes. So a call is *held* while an earlier stream has unanswered calls with its order key.

use std::collections::BTreeMap;
use std::time::Instant;

/// `Q` is sent, and `R` gets the outcome.
#[derive(Debug)]
pub struct Call<Q, R> {
    /// Calls with the same key arrive in order.
    pub order_key: u64,
    pub bytes: usize,
    pub deadline: Instant,
    pub request: Q,
    pub responder: R,
}

#[derive(Debug)]
pub(super) struct Numbered<Q, R> {
    /// Its place in the order of arrival.
    pub(super) number: u64,
    pub(super) call: Call<Q, R>,
}

#[derive(Debug)]
pub(super) struct Queue<Q, R> {
    /// By number.
    calls: BTreeMap<u64, Call<Q, R>>,
    /// By order key.
    holds: BTreeMap<u64, Hold<Q, R>>,
}

#[derive(Debug)]
struct Hold<Q, R> {
    /// The calls on earlier streams.
    unanswered: usize,
    held: Vec<Numbered<Q, R>>,
}

impl<Q, R> Queue<Q, R> {
    pub(super) fn new() -> Queue<Q, R> {
        Queue { calls: BTreeMap::new(), holds: BTreeMap::new() }
    }

    pub(super) fn insert(&mut self, Numbered { number, call }: Numbered<Q, R>) {
        self.calls.insert(number, call);
    }

    /// False if [`Queue::pop`] would certainly return nothing.
    pub(super) fn may_have_next(&self) -> bool {
        !self.calls.is_empty()
    }

    /// The oldest call that is not held.
    pub(super) fn pop(&mut self) -> Option<Numbered<Q, R>> {
        loop {
            let (number, call) = self.calls.pop_first()?;
            match self.holds.get_mut(&call.order_key) {
                Some(hold) => hold.held.push(Numbered { number, call }),
                None => return Some(Numbered { number, call }),
            }
        }
    }

    /// An earlier stream has one more unanswered call with this key.
    pub(super) fn hold(&mut self, order_key: u64) {
        let new = || Hold { unanswered: 0, held: Vec::new() };
        self.holds.entry(order_key).or_insert_with(new).unanswered += 1;
    }

    /// Undoes one [`Queue::hold`].
    pub(super) fn release(&mut self, order_key: u64) {
        debug_assert!(self.holds.contains_key(&order_key), "an order key is released twice");
        let Some(hold) = self.holds.get_mut(&order_key) else { return };
        hold.unanswered -= 1;
        if hold.unanswered == 0 {
            let held = std::mem::take(&mut hold.held);
            self.holds.remove(&order_key);
            held.into_iter().for_each(|call| self.insert(call));
        }
    }

    /// Removes calls, whether or not they are held.
    pub(super) fn take(&mut self, is_meant: impl Fn(&Call<Q, R>) -> bool) -> Vec<Call<Q, R>> {
        let mut taken = Vec::new();
        for hold in self.holds.values_mut() {
            taken.extend(hold.held.extract_if(.., |one| is_meant(&one.call)).map(|one| one.call));
        }
        taken.extend(self.calls.extract_if(.., |_, call| is_meant(call)).map(|(_, call)| call));
        taken
    }

    pub(super) fn first_deadline(&self) -> Option<Instant> {
        let held = self.holds.values().flat_map(|hold| &hold.held).map(|one| &one.call);
        self.calls.values().chain(held).map(|call| call.deadline).min()
    }
}
