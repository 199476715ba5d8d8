//! Measures the loss of a direct link while copies arrive, too: a copy whose original does not come shows a loss.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The longest time between a datagram and its copy, in either order.
const APART_MAX: Duration = Duration::from_secs(1);
/// An original that is this late is worth further copies.
const LATE: Duration = Duration::from_millis(100);
/// From half this number on, only one datagram in [`THINNED`] is followed.
const ORIGINALS_MAX: usize = 1024;
const THINNED: u8 = 64;
const AWAITED_MAX: usize = 64;
/// A loss outweighs this many arrivals. So a link that loses less than a tenth counts as good.
const LOSS: u32 = 10;
/// How long a link must be good before it is used alone again.
const GOOD_MIN: Duration = Duration::from_secs(10);

/// The end of a datagram. With QUIC, it is as good as random.
type Mark = [u8; 8];

#[derive(Debug, Default)]
pub(super) struct LossMeter {
    originals: VecDeque<(Instant, Mark)>,
    /// Copies that have come first.
    awaited: VecDeque<(Instant, Mark)>,
    thinned_at: Option<Instant>,
    score: u32,
    lossy_until: Option<Instant>,
}

impl LossMeter {
    pub(super) fn on_original(&mut self, now: Instant, datagram: &[u8]) {
        let Some(mark) = datagram.last_chunk() else { return };
        if let Some(place) = self.awaited.iter().position(|(_, other)| other == mark) {
            self.awaited.remove(place);
            self.score = self.score.saturating_sub(1);
        }
        self.expire(now);
        if self.originals.len() >= ORIGINALS_MAX / 2 && !mark[0].is_multiple_of(THINNED) {
            self.thinned_at = Some(now);
            return;
        }
        if self.originals.len() >= ORIGINALS_MAX {
            self.originals.pop_front();
        }
        self.originals.push_back((now, *mark));
    }

    pub(super) fn on_copy(&mut self, now: Instant, datagram: &[u8]) {
        let Some(mark) = datagram.last_chunk() else { return };
        self.expire(now);
        let has =
            |all: &VecDeque<(Instant, Mark)>| all.iter().rev().any(|(_, other)| other == mark);
        let is_thinned = self.thinned_at.is_some_and(|at| now < at + APART_MAX);
        if is_thinned && !mark[0].is_multiple_of(THINNED)
            || self.originals.len() >= ORIGINALS_MAX
            || self.awaited.len() >= AWAITED_MAX
        {
            return;
        }
        if has(&self.originals) {
            self.score = self.score.saturating_sub(1);
        } else if !has(&self.awaited) {
            self.awaited.push_back((now, *mark));
        }
    }

    pub(super) fn is_lossy(&self, now: Instant) -> bool {
        self.lossy_until.is_some_and(|until| now < until)
    }

    pub(super) fn wants_copies(&self, now: Instant) -> bool {
        let is_late = |(at, _): &(Instant, Mark)| (*at + LATE..*at + APART_MAX).contains(&now);
        self.is_lossy(now) || self.awaited.front().is_some_and(is_late)
    }

    fn expire(&mut self, now: Instant) {
        let is_old = |(at, _): &mut (Instant, Mark)| *at + APART_MAX <= now;
        while self.originals.pop_front_if(is_old).is_some() {}
        while let Some((at, _)) = self.awaited.pop_front_if(is_old) {
            self.score = (self.score + LOSS).min(10 * LOSS);
            if self.score >= 4 * LOSS {
                self.lossy_until = Some(at + GOOD_MIN);
            }
        }
    }
}
