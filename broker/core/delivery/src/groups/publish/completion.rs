//! Repeats a request that counts, lists or changes the members of a topic, until it has reached all
//! of them.
//!
//! A *round* is one broadcast of the request to the nodes. It misses the members that move to
//! another node meanwhile, so another round must follow. But while a node shuts down and hands its
//! connections over, some member of a large group moves in every round, and the request might never
//! end. So the next round is only for the missed members, and the results of the rounds are added
//! up.

use std::mem;

use posthorn_types::message::command::{AudienceRequest, ConnectionChange};
use posthorn_types::message::movable::MovableMembers;
use posthorn_types::message::outcome::Reached;

/// The progress of one request over its rounds.
pub(super) struct Completion {
    /// The request for the next round.
    request: AudienceRequest,
    /// The results that later rounds will not find again.
    sum: Reached,
}

impl Completion {
    pub(super) fn new(request: AudienceRequest) -> Completion {
        Completion { request, sum: Reached::default() }
    }

    pub(super) fn request(&self) -> &AudienceRequest {
        &self.request
    }

    /// Adds the results of a round. Returns the final result, or `None` if the request needs
    /// another round.
    pub(super) fn on_round(&mut self, mut round: Reached) -> Option<Reached> {
        // A member that one node has lost is not missed if another node has reached it.
        let mut missed = mem::take(&mut round.movable.missed);
        missed.retain(|member| !round.movable.reached.contains(member));
        if round.is_incomplete || missed.len() > MovableMembers::NAMED_MAX {
            self.discard(round);
            return None;
        }

        // The same node may be silent in each round, so keep the maximum of this count, not its
        // sum.
        round.nodes_unknown = round.nodes_unknown.saturating_sub(self.sum.nodes_unknown);
        self.sum.add(round);
        if missed.is_empty() {
            return Some(Reached {
                movable: MovableMembers::default(),
                ..mem::take(&mut self.sum)
            });
        }
        self.request.only = Some(missed);
        None
    }

    /// Drops the results of a round that is repeated in full, because the repetition finds the same
    /// members again. The exception is a request that closes members: they are gone by then, so
    /// their count is kept.
    fn discard(&mut self, Reached { accepted, movable, .. }: Reached) {
        if matches!(self.request.command.change(), Some(ConnectionChange::Close(_))) {
            self.sum.add(Reached { accepted, movable, ..Reached::default() });
        }
    }
}
