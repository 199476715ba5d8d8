//! Limits the clients' publishes of one API that are on their way to other cells, to about what these take in half a second.
//!
//! A link is one queue, and clients wait much longer than backends. Without this limit, a few busy clients on a slow link would
//! make every call of the API time out. The senders that wait take turns.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::time::{Duration, Instant};

/// This much may always be on its way.
const BYTES_MIN: usize = 256 * 1024;
/// A small publish counts as this much more than its payload.
const OVERHEAD_BYTES: usize = 256;
const DELAY: Duration = Duration::from_millis(500);
/// By this much the waiting publishes may grow before those of ended connections are dropped.
const SWEEP_BYTES: usize = 32 * 1024 * 1024;

/// `S` is a sender, and `T` a publish.
///
/// A connection's limit for messages in flight bounds its publishes that wait. They outlast it, until [`LinkShare::sweep`].
pub struct LinkShare<S, T> {
    waiting: BTreeMap<S, VecDeque<(usize, T)>>,
    /// The senders in `waiting`. The first is served next.
    order: VecDeque<S>,
    /// The growth of `waiting` since it was smallest after the last sweep.
    unswept: usize,
    in_flight: usize,
    /// The bytes of publishes that have ended. Older ones count less.
    recent: f64,
    recent_at: Instant,
}

impl<S: Ord + Clone, T> LinkShare<S, T> {
    pub fn new(now: Instant) -> LinkShare<S, T> {
        LinkShare {
            waiting: BTreeMap::new(),
            order: VecDeque::new(),
            unswept: 0,
            in_flight: 0,
            recent: 0.0,
            recent_at: now,
        }
    }

    pub fn push(&mut self, sender: S, payload_bytes: usize, publish: T) {
        let bytes = payload_bytes + OVERHEAD_BYTES;
        let queue = self.waiting.entry(sender.clone()).or_default();
        if queue.is_empty() {
            self.order.push_back(sender);
        }
        queue.push_back((bytes, publish));
        self.unswept += bytes;
    }

    /// If many publishes wait, this removes and returns those that nobody waits for. Call it after each push.
    pub fn sweep(&mut self, is_abandoned: impl Fn(&T) -> bool) -> Vec<T> {
        let mut removed = Vec::new();
        if self.unswept < SWEEP_BYTES {
            return removed;
        }
        self.unswept = 0;
        for queue in self.waiting.values_mut() {
            for (bytes, publish) in mem::take(queue) {
                match is_abandoned(&publish) {
                    true => removed.push(publish),
                    false => queue.push_back((bytes, publish)),
                }
            }
        }
        self.waiting.retain(|_, queue| !queue.is_empty());
        self.order.retain(|sender| self.waiting.contains_key(sender));
        removed
    }

    /// A publish that may begin, with the bytes for [`LinkShare::on_ended`].
    pub fn take(&mut self, now: Instant) -> Option<(usize, T)> {
        if self.in_flight >= BYTES_MIN.max(self.recent(now) as usize) {
            return None;
        }
        let sender = self.order.pop_front()?;
        let queue = self.waiting.get_mut(&sender)?;
        let (bytes, publish) = queue.pop_front()?;
        if queue.is_empty() {
            self.waiting.remove(&sender);
        } else {
            self.order.push_back(sender);
        }
        self.unswept = self.unswept.saturating_sub(bytes);
        self.in_flight += bytes;
        Some((bytes, publish))
    }

    /// Only a publish that has reached all cells shows how fast they are.
    pub fn on_ended(&mut self, now: Instant, bytes: usize, has_reached_all: bool) {
        self.in_flight -= bytes;
        if has_reached_all {
            self.recent = self.recent(now) + bytes as f64;
            self.recent_at = now;
        }
    }

    fn recent(&self, now: Instant) -> f64 {
        let age = now.saturating_duration_since(self.recent_at);
        self.recent * (-age.div_duration_f64(DELAY)).exp()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: usize = 50_000;

    #[test]
    fn busy_clients_fill_a_link_without_a_long_queue() {
        for (bytes_per_s, round_trip_ms) in [(1_000_000, 1), (1_000_000, 150), (50_000_000, 150)] {
            let start = Instant::now();
            let mut share = LinkShare::new(start);
            (0..20_000).for_each(|_| share.push(1, BYTES, ()));
            let mut now = start;
            let mut free_at = start;
            let mut answers = VecDeque::new();
            let mut answered = 0;
            while now < start + Duration::from_secs(15) {
                while let Some((bytes, ())) = share.take(now) {
                    free_at = free_at.max(now) + Duration::from_secs(BYTES as u64) / bytes_per_s;
                    assert!(free_at - now < Duration::from_millis(700), "{bytes_per_s}");
                    answers.push_back((free_at + Duration::from_millis(round_trip_ms), bytes));
                }
                let (at, bytes) = answers.pop_front().unwrap();
                now = at;
                share.on_ended(now, bytes, true);
                answered += BYTES;
            }
            assert!(answered > 12 * bytes_per_s as usize, "{answered} of {bytes_per_s} a second");
        }
    }

    #[test]
    fn clients_take_turns_and_keep_their_order() {
        let now = Instant::now();
        let mut share = LinkShare::new(now);
        for (sender, text) in [(1, "a1"), (1, "a2"), (1, "a3"), (2, "b1")] {
            share.push(sender, 1, text);
        }
        let taken: Vec<_> = std::iter::from_fn(|| share.take(now)).map(|(_, text)| text).collect();
        assert_eq!(taken, ["a1", "b1", "a2", "a3"]);
    }

    #[test]
    fn only_a_long_queue_loses_its_abandoned_publishes() {
        let now = Instant::now();
        let mut share = LinkShare::new(now);
        let is_abandoned = |text: &&str| *text == "abandoned";
        share.push(0, 1, "first");
        share.push(0, 1, "abandoned");
        share.push(0, 1, "second");
        let mut waiting = 1;
        let mut waiting_max = 0;
        for sender in 1..10_000 {
            share.push(sender, BYTES, "abandoned");
            waiting += 1;
            waiting_max = waiting_max.max(waiting);
            waiting -= share.sweep(is_abandoned).len();
        }
        assert!((SWEEP_BYTES * 9 / 10..SWEEP_BYTES + BYTES).contains(&(waiting_max * BYTES)));
        let mut kept = Vec::new();
        while let Some((bytes, text)) = share.take(now) {
            share.on_ended(now, bytes, true);
            kept.extend(Some(text).filter(|text| !is_abandoned(text)));
        }
        assert_eq!(kept, ["first", "second"]);
    }
}
