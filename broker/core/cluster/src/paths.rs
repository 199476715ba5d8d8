//! Decides when datagrams for a peer also travel through a third node, the *carrier*, because the direct link seems broken.
//!
//! Every datagram takes the direct link. A node that has heard nothing on it for a moment also sends copies through a carrier.
//! Each copy asks the peer for copies in return, because the node cannot tell which direction is broken. QUIC drops
//! duplicates, so a mistake costs only bandwidth. Its retransmissions and keep-alives make timers unnecessary.
//!
//! Invariants:
//!
//! * There are no copies while both ends hear each other directly, unless the link has lately lost many datagrams.
//! * Two nodes that both reach the leader find a carrier, because every node that was heard lately gets its turn.
//!
//! Checked by `acknowledgements_and_answered_datagrams_are_not_copied` and
//! `carriers_take_turns_until_one_works_and_copies_end_when_the_link_is_back`.

mod loss;

use std::collections::BTreeMap;
use std::mem;
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use self::loss::LossMeter;

/// A datagram this soon after one from the peer may be only an acknowledgement, which gets no answer.
const ACKNOWLEDGEMENT_MAX: Duration = Duration::from_millis(50);
/// Short enough that the link works again before the peer counts as silent, or an election begins.
const UNANSWERED_MAX: Duration = Duration::from_millis(100);
/// Longer than the pause between keep-alives.
pub const ACTIVE_MAX: Duration = Duration::from_secs(3);
/// After this time, a link is reported as broken.
const BROKEN_AFTER: Duration = Duration::from_secs(1);
/// Carriers that are tried at once while none is known to work.
const CARRIERS_MAX: usize = 3;
/// Beyond this number, inactive peers are dropped. Further ones have only their direct link.
const PEERS_MAX: usize = 4096;

/// `A` is the address of a node.
#[derive(Debug)]
pub struct Paths<A> {
    peers: BTreeMap<A, Peer<A>>,
    /// Number of carriers tried so far.
    tried: usize,
}

#[derive(Debug)]
struct Peer<A> {
    sent_at: Option<Instant>,
    direct: Inbound,
    /// On the direct link or through a carrier.
    any: Inbound,
    /// The carrier of the peer's last copy, and when that arrived.
    carrier: Option<(A, Instant)>,
    wants_copies_until: Option<Instant>,
    is_asked_for_copies: bool,
    loss: LossMeter,
}

#[derive(Debug, Default, Clone, Copy)]
struct Inbound {
    heard_at: Option<Instant>,
    unanswered_since: Option<Instant>,
}

/// Where to send copies of a datagram.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Copies<A> {
    pub carriers: SmallVec<[A; CARRIERS_MAX]>,
    /// For how long the peer should send copies in return. Zero ends an earlier request.
    pub asks_for: Duration,
}

impl<A> Default for Paths<A> {
    fn default() -> Paths<A> {
        Paths { peers: BTreeMap::new(), tried: 0 }
    }
}

impl<A: Ord + Copy> Paths<A> {
    /// A node has this address, or is dialed at it. All other addresses are ignored.
    pub fn add(&mut self, now: Instant, address: A) {
        if self.peers.len() >= PEERS_MAX {
            self.peers.retain(|_, peer| is_within(peer.sent_at, now, ACTIVE_MAX));
        }
        if self.peers.len() < PEERS_MAX {
            self.peers.entry(address).or_insert_with(Peer::new);
        }
    }

    /// A datagram was sent on the direct link.
    pub fn on_sent(&mut self, now: Instant, to: A) -> Option<Copies<A>> {
        let peer = self.peers.get_mut(&to)?;
        let is_active = |at| is_within(at, now, ACTIVE_MAX);
        if !is_active(peer.sent_at.replace(now)) && !is_active(peer.any.heard_at) {
            // The last datagram of an earlier connection needed no answer.
            (peer.direct.unanswered_since, peer.any.unanswered_since) = (None, None);
        }
        peer.direct.on_sent(now);
        peer.any.on_sent(now);
        let least = if peer.loss.wants_copies(now) { BROKEN_AFTER } else { Duration::ZERO };
        let unanswered = peer.direct.unanswered(now).max(least);
        let asks = unanswered >= UNANSWERED_MAX;
        let was_asked = mem::replace(&mut peer.is_asked_for_copies, asks);
        if !asks && !was_asked && peer.wants_copies_until.is_none_or(|until| until <= now) {
            return None;
        }
        let carriers = match peer.carrier {
            Some((carrier, _)) if peer.any.unanswered(now) < UNANSWERED_MAX => {
                SmallVec::from_slice(&[carrier])
            }
            _ => self.next_carriers(now, to),
        };
        let asks_for = if asks { unanswered.min(ACTIVE_MAX) } else { Duration::ZERO };
        Some(Copies { carriers, asks_for })
    }

    /// Datagrams have arrived on the direct link.
    pub fn on_received<'d>(
        &mut self,
        now: Instant,
        from: A,
        datagrams: impl IntoIterator<Item = &'d [u8]>,
    ) {
        if let Some(peer) = self.peers.get_mut(&from) {
            (peer.direct, peer.any) = (Inbound::heard(now), Inbound::heard(now));
            datagrams.into_iter().for_each(|datagram| peer.loss.on_original(now, datagram));
        }
    }

    /// A copy from a node of the cluster has arrived.
    pub fn on_copy(
        &mut self,
        now: Instant,
        from: A,
        carrier: A,
        asks_for: Duration,
        datagram: &[u8],
    ) {
        self.add(now, from);
        let Some(peer) = self.peers.get_mut(&from) else { return };
        (peer.any, peer.carrier) = (Inbound::heard(now), Some((carrier, now)));
        peer.wants_copies_until = Some(now + asks_for.min(ACTIVE_MAX));
        peer.loss.on_copy(now, datagram);
        // The original would have been faster.
        if !is_within(peer.direct.heard_at, now, UNANSWERED_MAX) {
            let since = now.checked_sub(UNANSWERED_MAX).unwrap_or(now);
            peer.direct.unanswered_since = peer.direct.unanswered_since.or(Some(since));
        }
    }

    /// The peers whose datagrams often arrive only through a carrier.
    pub fn indirect(&self, now: Instant) -> impl Iterator<Item = A> {
        let is_indirect = move |peer: &Peer<A>| {
            (peer.direct.unanswered(now) >= BROKEN_AFTER || peer.loss.is_lossy(now))
                && is_within(peer.carrier.map(|(_, at)| at), now, ACTIVE_MAX)
        };
        self.peers.iter().filter(move |(_, peer)| is_indirect(peer)).map(|(address, _)| *address)
    }

    fn next_carriers(&mut self, now: Instant, to: A) -> SmallVec<[A; CARRIERS_MAX]> {
        let is_linked = |(address, peer): &(&A, &Peer<A>)| {
            **address != to && is_within(peer.direct.heard_at, now, ACTIVE_MAX)
        };
        let linked = self.peers.iter().filter(is_linked).map(|(address, _)| *address);
        let count = linked.clone().count();
        let first = self.tried.checked_rem(count).unwrap_or(0);
        self.tried = self.tried.wrapping_add(CARRIERS_MAX);
        linked.cycle().skip(first).take(count.min(CARRIERS_MAX)).collect()
    }
}

impl<A> Peer<A> {
    fn new() -> Peer<A> {
        Peer {
            sent_at: None,
            direct: Inbound::default(),
            any: Inbound::default(),
            carrier: None,
            wants_copies_until: None,
            is_asked_for_copies: false,
            loss: LossMeter::default(),
        }
    }
}

impl Inbound {
    fn heard(now: Instant) -> Inbound {
        Inbound { heard_at: Some(now), unanswered_since: None }
    }

    fn on_sent(&mut self, now: Instant) {
        if !is_within(self.heard_at, now, ACKNOWLEDGEMENT_MAX) {
            self.unanswered_since.get_or_insert(now);
        }
    }

    fn unanswered(self, now: Instant) -> Duration {
        self.unanswered_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }
}

fn is_within(at: Option<Instant>, now: Instant, time: Duration) -> bool {
    at.is_some_and(|at| now < at + time)
}

#[cfg(test)]
mod tests;
