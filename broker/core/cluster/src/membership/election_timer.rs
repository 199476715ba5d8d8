//! Decides when a voter gives up on its leader or on an election, and asks for votes.
//!
//! A wrong decision is never unsafe. The timer waits for the configured timeout while heartbeats
//! are regular, and longer if they have lately been late.
//!
//! Failover starts after 400 ms (`election_timeout_ms`, randomly up to a fifth more) with a
//! heartbeat every 50 ms. The timer is Posthorn's own, because openraft's cannot adapt to late
//! heartbeats. Requests to a leader fail as soon as another leads.

use std::time::{Duration, Instant};

use posthorn_types::backoff::Backoff;

/// How long a late heartbeat keeps extending the timeout.
const MEMORY: Duration = Duration::from_secs(10);
/// The longest wait, in timeouts. With the default settings, an election still fits into a lease
/// after it.
const TIMEOUTS_MAX: u32 = 4;

/// An election timeout that adapts to late heartbeats and to failed elections.
#[derive(Debug)]
pub struct ElectionTimer {
    timeout: Duration,
    state: VoterState,
    /// When the leader's last request arrived, or this node last voted.
    since: Instant,
    /// The longest recent time between two requests of one leader.
    longest_gap: Duration,
    /// When that gap ended.
    longest_gap_at: Instant,
}

/// Whether this node has a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum VoterState {
    Following {
        term: u64,
    },
    /// There is no leader. `votes` counts this node's votes since it last had one.
    Electing {
        votes: u32,
    },
}

impl ElectionTimer {
    pub fn new(timeout: Duration, now: Instant) -> ElectionTimer {
        ElectionTimer {
            timeout,
            state: VoterState::Electing { votes: 0 },
            since: now,
            longest_gap: Duration::ZERO,
            longest_gap_at: now,
        }
    }

    /// Restarts the timer, because a request of the leader of `term` has arrived.
    pub fn on_leader(&mut self, now: Instant, term: u64) {
        let following = VoterState::Following { term };
        let gap = now - self.since;
        // Remember the longest gap between two requests of the same leader, for `MEMORY`.
        if self.state == following
            && (gap >= self.longest_gap || now >= self.longest_gap_at + MEMORY)
        {
            self.longest_gap = gap;
            self.longest_gap_at = now;
        }
        self.state = following;
        self.since = now;
    }

    /// Restarts the timer, because this node has stored a vote for a candidate. Each election in a
    /// row gets twice the time.
    pub fn on_voted(&mut self, now: Instant) {
        let earlier_votes = match self.state {
            VoterState::Electing { votes } => votes,
            VoterState::Following { .. } => 0,
        };
        self.state = VoterState::Electing { votes: earlier_votes.saturating_add(1) };
        self.since = now;
    }

    /// Whether this node has heard its leader recently. If so, it votes for no other. "Recently" is
    /// three fifths of the timeout, so that the period ends before any follower asks for votes.
    pub fn hears_leader(&self, now: Instant) -> bool {
        matches!(self.state, VoterState::Following { .. })
            && now < self.since + self.current_timeout() * 3 / 5
    }

    /// Returns when to ask for votes. `jitter` is a random number that keeps the voters apart.
    pub fn due(&self, jitter: u32) -> Instant {
        // The jitter adds up to a fifth of the configured timeout.
        self.since + self.current_timeout() + self.timeout * (jitter % 200) / 1000
    }

    /// Returns the current timeout, without jitter.
    fn current_timeout(&self) -> Duration {
        let max = self.timeout * TIMEOUTS_MAX;
        let base = match self.state {
            VoterState::Following { .. } => self.timeout,
            VoterState::Electing { votes } => Backoff { first: self.timeout / 2, max }.pause(votes),
        };
        // Allow for twice the longest recent gap between the leader's requests, plus a margin.
        base.max(self.longest_gap * 2 + self.timeout / 2).min(max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(400);

    #[test]
    fn late_heartbeats_prolong_the_timeout_for_a_while() {
        let mut now = Instant::now();
        let mut timer = ElectionTimer::new(TIMEOUT, now);
        for (gap_ms, count, timeout_ms) in
            [(50, 9, 400), (300, 1, 800), (50, 9, 800), (9000, 1, 1600), (50, 200, 400)]
        {
            for _ in 0..count {
                now += Duration::from_millis(gap_ms);
                timer.on_leader(now, 1);
            }
            assert_eq!((timer.due(0) - now).as_millis(), timeout_ms);
            assert!(timer.hears_leader(now + TIMEOUT / 2) && !timer.hears_leader(timer.due(0)));
        }
    }

    #[test]
    fn elections_get_more_time_until_one_succeeds() {
        let now = Instant::now();
        let mut timer = ElectionTimer::new(TIMEOUT, now);
        for timeouts in [1, 2, 4, 4] {
            timer.on_voted(now);
            assert_eq!((timer.due(0), timer.hears_leader(now)), (now + TIMEOUT * timeouts, false));
        }
        timer.on_leader(now + MEMORY, 5);
        assert_eq!(timer.due(0), now + MEMORY + TIMEOUT);
    }
}
