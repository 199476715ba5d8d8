//! Limits the clients' publishes of one API that are on their way to other cells, to about what these take in half a second.
//!
//! A link is one queue, and clients wait much longer than backends. Without this limit, a few busy clients on a slow link would
//! make every call of the API time out. The clients that wait take turns.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use posthorn_types::ids::ConnectionId;

/// This much may always be on its way.
const BYTES_MIN: usize = 256 * 1024;
/// A small publish counts as this much more than its payload.
const OVERHEAD_BYTES: usize = 256;
const DELAY: Duration = Duration::from_millis(500);

/// `T` is a publish. The limit for a client's messages in flight bounds those that wait.
pub struct LinkShare<T> {
    waiting: BTreeMap<ConnectionId, VecDeque<(usize, T)>>,
    /// The clients in `waiting`. The first is served next.
    order: VecDeque<ConnectionId>,
    in_flight: usize,
    /// The bytes of publishes that have ended. Older ones count less.
    recent: f64,
    recent_at: Instant,
}

impl<T> LinkShare<T> {
    pub fn new(now: Instant) -> LinkShare<T> {
        LinkShare {
            waiting: BTreeMap::new(),
            order: VecDeque::new(),
            in_flight: 0,
            recent: 0.0,
            recent_at: now,
        }
    }

    pub fn push(&mut self, client: ConnectionId, bytes: usize, publish: T) {
        let queue = self.waiting.entry(client).or_default();
        if queue.is_empty() {
            self.order.push_back(client);
        }
        queue.push_back((bytes, publish));
    }

    /// A publish that may begin, with the bytes for [`LinkShare::on_ended`].
    pub fn take(&mut self, now: Instant) -> Option<(usize, T)> {
        if self.in_flight >= BYTES_MIN.max(self.recent(now) as usize) {
            return None;
        }
        let client = self.order.pop_front()?;
        let queue = self.waiting.get_mut(&client)?;
        let (bytes, publish) = queue.pop_front()?;
        if queue.is_empty() {
            self.waiting.remove(&client);
        } else {
            self.order.push_back(client);
        }
        self.in_flight += bytes + OVERHEAD_BYTES;
        Some((bytes + OVERHEAD_BYTES, publish))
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

    fn client(number: u8) -> ConnectionId {
        ConnectionId::try_from(&[number; 16][..]).unwrap()
    }

    #[test]
    fn busy_clients_fill_a_link_without_a_long_queue() {
        for (bytes_per_s, round_trip_ms) in [(1_000_000, 1), (1_000_000, 150), (50_000_000, 150)] {
            let start = Instant::now();
            let mut share = LinkShare::new(start);
            (0..20_000).for_each(|_| share.push(client(1), BYTES, ()));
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
            share.push(client(sender), 1, text);
        }
        let taken: Vec<_> = std::iter::from_fn(|| share.take(now)).map(|(_, text)| text).collect();
        assert_eq!(taken, ["a1", "b1", "a2", "a3"]);
    }
}
