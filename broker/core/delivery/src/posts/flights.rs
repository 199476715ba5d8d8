//! Keeps this node's requests for a connection in order while the connection moves to another node.
//!
//! For example, a connection moves from node A to node B while post 1 is on its way to A. A rejects
//! the post, so it must be sent again, to B. If post 2 went straight to B, it would arrive first.
//! So post 2 waits here until A has responded. Then both go to B, in order.
//!
//! A connection's *flight* is its requests that have no outcome yet. Each is either *sent*, and
//! awaits its response, or is *held* here. All sent requests of a flight have gone to one *run*
//! ([`NodeRun`]): a node, from its join until it leaves or fails. A request is held if:
//!
//! * its target is not known yet, or is not the run that has the sent requests,
//! * it was rejected because of a move, or
//! * an earlier request is held.
//!
//! This file only keeps the state, and `moves` does the sending. It calls `enter` for a new
//! request, and `on_outcome` for its response. A flight with held requests is *blocked*. One caller
//! then repeats `begin_retry` and `next_retry_step` until no request is held. If A may never
//! respond, `begin_retry` *gives up* the sent requests: the held ones no longer wait for them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::sync::{Mutex, MutexGuard};

/// The flights are split by connection ID into this many *shards*, each with its own lock.
const SHARDS: usize = 64;
/// The most held requests in one shard. Rejected requests are held even beyond this limit, because
/// the channels between nodes already limit the number of sent requests.
const HELD_MAX: usize = 4096;

/// The flights of all connections. `T` is a request.
pub(super) struct Flights<T> {
    shards: [Mutex<Shard<T>>; SHARDS],
    /// The number of blocked flights. It is usually 0.
    blocked: AtomicUsize,
}

struct Shard<T> {
    flights: BTreeMap<ConnectionId, Flight<T>>,
    /// The last number that was given to a request or a generation. Requests are numbered in their
    /// order.
    counter: u64,
    /// The number of held requests in all flights of this shard.
    held_count: usize,
}

/// The requests for one connection that are sent or held.
struct Flight<T> {
    /// The run to which the sent requests have gone.
    target: Option<NodeRun>,
    /// Each sent request has this number in its `Ticket`. It changes when the sent requests are
    /// given up. So a response whose ticket has another number is for a request that was given up.
    generation: u64,
    /// The number of sent requests that await their response.
    sent_count: usize,
    /// The number of the last request that may have had an effect. If post 2 was delivered, a
    /// rejected post 1 must fail instead of being sent again, because it would arrive out of order.
    last_effect: u64,
    /// Whether a request has been rejected because of a move. Nothing is sent until
    /// `Flights::begin_retry` finds that no sent request awaits its response, and resets this.
    is_rejected: bool,
    /// The held requests by number. While this is `Some`, the flight is blocked, and only the
    /// caller of `Flights::next_retry_step` sends its requests.
    held: Option<BTreeMap<u64, T>>,
}

/// Identifies a request that was sent.
#[derive(Clone, Copy)]
pub(super) struct Ticket {
    generation: u64,
    number: u64,
}

/// Says whether a request is held, and what the caller must do next.
pub(super) enum Hold<T> {
    /// The request is held, and has blocked its flight. The caller must retry the flight until it
    /// gets `RetryStep::Done`.
    First,
    /// The request is held in a flight that another caller already retries.
    Behind,
    /// The request is not held, and will not be sent again. The caller must report its outcome.
    Release(T),
    /// The request had been given up, so it may have had its effect after later requests.
    Unordered(T),
}

/// The effect of a request, as far as its response shows it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AttemptOutcome {
    /// It was rejected, because the connection has moved.
    Moved,
    /// It had no effect whose order matters.
    NoEffect,
    /// Its message was delivered, or may have been.
    PossibleEffect,
}

/// The next step for the caller that retries a blocked flight.
pub(super) enum RetryStep<T> {
    /// Send this request, and ask again.
    Send(Ticket, T),
    /// Ask again after a pause.
    Wait,
    /// No request is held any more.
    Done,
}

impl<T> Default for Flights<T> {
    fn default() -> Flights<T> {
        let shard = |_| Mutex::new(Shard { flights: BTreeMap::new(), counter: 0, held_count: 0 });
        Flights { shards: std::array::from_fn(shard), blocked: AtomicUsize::new(0) }
    }
}

impl<T> Flights<T> {
    /// Adds a new request. Returns it with its ticket if it may go to `target` now. Otherwise holds
    /// it, or returns it in `Hold::Release` if too many are held. Without a `target`, no request is
    /// sent.
    pub(super) fn enter(
        &self,
        id: ConnectionId,
        target: Option<NodeRun>,
        request: T,
    ) -> Result<(Ticket, T), Hold<T>> {
        let Shard { flights, counter, held_count: held } = &mut *self.shard(id);
        if *held >= HELD_MAX {
            let must_be_held = match flights.get(&id) {
                Some(flight) => !flight.admits(target),
                None => target.is_none(),
            };
            if must_be_held {
                return Err(Hold::Release(request));
            }
        }
        *counter += 1;
        let flight = flights.entry(id).or_insert(Flight {
            target,
            generation: *counter,
            sent_count: 0,
            last_effect: 0,
            is_rejected: false,
            held: None,
        });
        if flight.admits(target) {
            flight.sent_count += 1;
            return Ok((Ticket { generation: flight.generation, number: *counter }, request));
        }
        *held += 1;
        Err(self.hold(flight, *counter, request))
    }

    /// Handles the response to a request. Holds the request for another attempt if its connection
    /// has moved, unless the request was given up before.
    pub(super) fn on_outcome(
        &self,
        id: ConnectionId,
        ticket: Ticket,
        outcome: AttemptOutcome,
        request: T,
    ) -> Hold<T> {
        let Shard { flights, held_count: held, .. } = &mut *self.shard(id);
        let Some(flight) =
            flights.get_mut(&id).filter(|flight| flight.generation == ticket.generation)
        else {
            // The request was given up, and later requests may have been sent since.
            return match outcome {
                AttemptOutcome::PossibleEffect => Hold::Unordered(request),
                AttemptOutcome::Moved | AttemptOutcome::NoEffect => Hold::Release(request),
            };
        };

        flight.sent_count -= 1;
        if outcome == AttemptOutcome::Moved {
            flight.is_rejected = true;
            *held += 1;
            return self.hold(flight, ticket.number, request);
        }
        if outcome == AttemptOutcome::PossibleEffect {
            flight.last_effect = flight.last_effect.max(ticket.number);
        }
        if flight.sent_count == 0 && flight.held.is_none() {
            flights.remove(&id);
        }
        Hold::Release(request)
    }

    /// Prepares a blocked flight for the calls of `Flights::next_retry_step`.
    ///
    /// Gives up the sent requests if their run `is_lost`. Removes and returns the held requests
    /// that must fail: those that are late, or that were overtaken by a request with a possible
    /// effect.
    pub(super) fn begin_retry(
        &self,
        id: ConnectionId,
        is_lost: impl FnOnce(NodeRun) -> bool,
        is_late: impl Fn(&T) -> bool,
    ) -> Vec<T> {
        let Shard { flights, counter, held_count: held } = &mut *self.shard(id);
        let Some(flight) = flights.get_mut(&id) else { return Vec::new() };
        if flight.sent_count > 0 && flight.target.is_some_and(is_lost) {
            *counter += 1;
            flight.generation = *counter;
            flight.sent_count = 0;
        }
        if flight.sent_count == 0 {
            // All rejected requests are back among the held ones, so they can be sent in order.
            flight.is_rejected = false;
        }

        let last_effect = flight.last_effect;
        let failed = flight
            .held
            .get_or_insert_default()
            .extract_if(.., |number, request| *number < last_effect || is_late(request));
        let failed: Vec<_> = failed.map(|(_, request)| request).collect();
        *held -= failed.len();
        failed
    }

    /// Takes the first held request, if it may go to `target` now. If `target` is the same run as
    /// before, `is_due` decides whether the request has paused long enough. A request for another
    /// run must wait until all sent requests have their responses.
    pub(super) fn next_retry_step(
        &self,
        id: ConnectionId,
        target: Option<NodeRun>,
        is_due: impl Fn(&T) -> bool,
    ) -> RetryStep<T> {
        let Shard { flights, held_count: held, .. } = &mut *self.shard(id);
        let Some(flight) = flights.get_mut(&id) else { return RetryStep::Done };
        let Some(first) = flight.held.as_mut().and_then(BTreeMap::first_entry) else {
            // No request is held any more, so unblock the flight.
            flight.held = None;
            if flight.sent_count == 0 {
                flights.remove(&id);
            }
            self.blocked.fetch_sub(1, Ordering::SeqCst);
            return RetryStep::Done;
        };

        let may_send =
            if flight.target == target { is_due(first.get()) } else { flight.sent_count == 0 };
        if target.is_none() || flight.is_rejected || !may_send {
            return RetryStep::Wait;
        }

        let (number, request) = first.remove_entry();
        *held -= 1;
        flight.target = target;
        flight.sent_count += 1;
        RetryStep::Send(Ticket { generation: flight.generation, number }, request)
    }

    /// Whether requests for the connection are held, or are just being retried.
    pub(super) fn is_blocked(&self, id: ConnectionId) -> bool {
        self.blocked.load(Ordering::SeqCst) > 0
            && self.shard(id).flights.get(&id).is_some_and(|flight| flight.held.is_some())
    }

    /// The number of flights.
    pub(super) fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().flights.len()).sum()
    }

    /// Holds a request, and blocks its flight if it is the first. The caller counts the request in
    /// `Shard::held_count`.
    fn hold(&self, flight: &mut Flight<T>, number: u64, request: T) -> Hold<T> {
        let is_first = flight.held.is_none();
        flight.held.get_or_insert_default().insert(number, request);
        if is_first {
            self.blocked.fetch_add(1, Ordering::SeqCst);
            Hold::First
        } else {
            Hold::Behind
        }
    }

    fn shard(&self, id: ConnectionId) -> MutexGuard<'_, Shard<T>> {
        self.shards[id.hash64() as usize % SHARDS].lock()
    }
}

impl<T> Flight<T> {
    /// Whether a new request may go to `target` at once.
    fn admits(&self, target: Option<NodeRun>) -> bool {
        target.is_some() && self.target == target && self.held.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{HERE, OTHER};

    #[test]
    fn a_post_for_a_new_owner_waits_for_the_answers_of_the_former_one() {
        let id = ConnectionId::from_random([1; 16]);
        let flights = Flights::default();
        let Ok((ticket, first)) = flights.enter(id, Some(HERE), 1) else { panic!("it is held") };
        assert!(matches!(flights.enter(id, Some(OTHER), 2), Err(Hold::First)));
        assert!(matches!(flights.enter(id, Some(HERE), 3), Err(Hold::Behind)));
        let next = || flights.next_retry_step(id, Some(OTHER), |_| true);
        assert!(matches!(next(), RetryStep::Wait));

        assert!(matches!(
            flights.on_outcome(id, ticket, AttemptOutcome::Moved, first),
            Hold::Behind
        ));
        assert!(flights.begin_retry(id, |_| false, |_| false).is_empty());
        for expected in 1..=3 {
            assert!(matches!(next(), RetryStep::Send(_, post) if post == expected));
        }
        assert!(matches!(next(), RetryStep::Done));
    }

    #[test]
    fn a_post_that_was_given_up_cannot_succeed() {
        let id = ConnectionId::from_random([1; 16]);
        let flights = Flights::default();
        let Ok((ticket, first)) = flights.enter(id, Some(HERE), 1) else { panic!("it is held") };
        assert!(flights.enter(id, Some(OTHER), 2).is_err());
        flights.begin_retry(id, |_| true, |_| false);
        assert!(matches!(
            flights.next_retry_step(id, Some(OTHER), |_| true),
            RetryStep::Send(_, 2)
        ));
        let hold = flights.on_outcome(id, ticket, AttemptOutcome::PossibleEffect, first);
        assert!(matches!(hold, Hold::Unordered(1)));
    }
}
