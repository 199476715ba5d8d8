//! Spreads clients evenly over the nodes. Each node decides alone, from the connection counts in
//! its replica of the directory, which lists all connections of the cluster.
//!
//! A node that has too many clients *sheds* some: it rejects new clients. Once the cluster is
//! *calm*, which means that its nodes have been the same for a while, it also closes some
//! connections.
//!
//! The node cannot choose where those clients reconnect. So it runs *trials*: periods in which it
//! checks that the emptier nodes gain clients while it sheds.
//!
//! * At most half of the nodes reject clients, so a client needs two attempts on average.
//! * A node starts to shed clients well above the mean, and stops near it. So it does not start
//!   again by chance.
//! * If a trial fails, the node *rests*: it sheds no clients for a while, and for longer each time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use posthorn_types::backoff::Backoff;
use posthorn_types::ids::NodeRun;

/// The smallest excess over the mean at which a node starts to shed. A smaller one may be chance.
const EXCESS_MIN: u64 = 50;
/// A node that has too many clients sheds until its excess has shrunk by this factor.
const EXCESS_SHRINK_FACTOR: u64 = 5;
/// The most time that one decision makes up for. So a late decision causes no burst of closes.
const ELAPSED_MAX: Duration = Duration::from_secs(1);
/// The length of a trial that has shed at least `TRIAL_CLIENTS` clients.
const SHORT_TRIAL: Duration = Duration::from_secs(5);
/// The length of a trial that has shed fewer clients.
const LONG_TRIAL: Duration = Duration::from_secs(30);
/// The number of shed clients from which a short trial is enough.
const TRIAL_CLIENTS: u64 = 50;
/// A trial succeeds if the emptier nodes gain one client for this many that were shed.
const SHED_PER_GAIN_MAX: u64 = 20;
/// The rests after failed trials.
const RESTS: Backoff = Backoff::from_millis(10_000, 600_000);

/// The settings for balancing.
#[derive(Debug, Clone, Copy)]
pub struct BalanceRules {
    /// How far above the mean a node may be before it sheds clients.
    pub excess_percent_max: u64,
    /// The share of its connections that a shedding node closes in a minute.
    pub closes_percent_per_minute: u64,
    /// How long the nodes must have been the same before a client is closed.
    pub calm: Duration,
}

/// The connections of the cluster, as one node sees them.
#[derive(Debug, Clone, Default)]
pub struct ConnectionCounts {
    /// The connections of this node.
    pub local: u64,
    /// The connections of each other node that accepts clients.
    pub others: BTreeMap<NodeRun, u64>,
    /// The connections of nodes that are leaving or have failed. They count towards the mean.
    pub displaced: u64,
    /// The number of clients that this node has rejected since the last counts, because it had
    /// reached `BalanceDecision::limit`.
    pub rejected: u64,
    /// Whether this node is paused, overloaded or leaving, or its `$disconnect` calls to backends
    /// pile up. It then sheds no clients.
    pub is_troubled: bool,
}

/// The result of one call of [`Balance::decide`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BalanceDecision {
    /// With this many connections or more, the node rejects new clients. `None` means no limit.
    pub limit: Option<u64>,
    /// The number of clients to close now.
    pub closes: u64,
    /// The length of a rest that begins now, because shedding clients has not helped.
    pub rest: Option<Duration>,
}

/// Decides when this node rejects or closes clients, to even out the load.
#[derive(Debug)]
pub struct Balance {
    rules: BalanceRules,
    /// Whether this node is far enough above the mean to close clients. See `update_threshold`.
    has_too_many: bool,
    /// The other nodes at the time of the last decision.
    others: Vec<NodeRun>,
    /// When the cluster counts as calm, unless it changes again.
    calm_at: Instant,
    decided_at: Instant,
    /// The fraction of a close that is carried over to the next decision.
    close_credit: f64,
    trial: Trial,
    /// The end of the current rest. It is in the past if the node does not rest.
    rests_until: Instant,
    /// The number of trials that have failed in a row.
    failed_trials: u32,
}

/// Measures whether the clients that this node sheds arrive at emptier nodes.
#[derive(Debug)]
struct Trial {
    began_at: Instant,
    /// The nodes that were at or below the mean when the trial began, with their counts then.
    emptier: BTreeMap<NodeRun, u64>,
    /// The clients that this node has rejected or closed during the trial.
    shed: u64,
}

impl Balance {
    pub fn new(now: Instant, rules: BalanceRules) -> Balance {
        Balance {
            rules,
            has_too_many: false,
            others: Vec::new(),
            calm_at: now + rules.calm,
            decided_at: now,
            close_credit: 0.0,
            trial: Trial::begin(now, &ConnectionCounts::default()),
            rests_until: now,
            failed_trials: 0,
        }
    }

    /// Decides how many clients to accept and to close. Call this at least twice a second.
    pub fn decide(&mut self, now: Instant, counts: &ConnectionCounts) -> BalanceDecision {
        let elapsed = now.saturating_duration_since(self.decided_at).min(ELAPSED_MAX);
        self.decided_at = now;

        let have_nodes_changed = !counts.others.keys().eq(&self.others);
        if have_nodes_changed {
            self.others = counts.others.keys().copied().collect();
            // Earlier trials say nothing about the new set of nodes.
            self.rests_until = now;
            self.failed_trials = 0;
        }
        if have_nodes_changed || counts.displaced > 0 || counts.is_troubled {
            self.calm_at = now + self.rules.calm;
        }

        // A trial runs only while this node sheds clients under stable conditions. Otherwise it
        // starts over from the current counts.
        self.trial.shed += counts.rejected;
        let is_on_trial = !have_nodes_changed && !counts.is_troubled && self.trial.shed > 0;
        let mut rest = None;
        if !is_on_trial {
            self.trial = Trial::begin(now, counts);
        } else if let Some(has_helped) = self.trial.outcome(now, counts) {
            self.trial = Trial::begin(now, counts);
            rest = self.on_trial_ended(now, has_helped);
        }

        let threshold = self.update_threshold(counts);
        if counts.is_troubled || now < self.rests_until {
            return BalanceDecision { rest, ..BalanceDecision::default() };
        }

        // Reject clients only from the threshold on, and only in the fuller half of the nodes.
        let limit = counts.fuller_half_min().map(|fuller_half_min| fuller_half_min.max(threshold));
        let mut closes = 0;
        if self.has_too_many && now >= self.calm_at {
            let share = self.rules.closes_percent_per_minute as f64 / 100.0;
            self.close_credit += counts.local as f64 * share * elapsed.as_secs_f64() / 60.0;
            // Close no more clients than it takes to get below the threshold.
            let closes_max = counts.local + 1 - threshold;
            closes = (self.close_credit as u64).min(closes_max);
            self.close_credit = self.close_credit.fract();
            self.trial.shed += closes;
        }
        BalanceDecision { limit, closes, rest }
    }

    /// Updates `has_too_many`, and returns the *threshold*: the lowest number of connections that
    /// is too many. While the node has too many, the threshold is lower, so that it sheds until it
    /// is near the mean.
    fn update_threshold(&mut self, counts: &ConnectionCounts) -> u64 {
        let mean = counts.mean();
        let excess = (mean * self.rules.excess_percent_max / 100).max(EXCESS_MIN);
        let threshold =
            |has_too_many| mean + if has_too_many { excess / EXCESS_SHRINK_FACTOR } else { excess };
        self.has_too_many = counts.local >= threshold(self.has_too_many);
        threshold(self.has_too_many)
    }

    /// Applies the outcome of a trial. Returns the length of the rest that begins if it has failed.
    fn on_trial_ended(&mut self, now: Instant, has_helped: bool) -> Option<Duration> {
        if has_helped {
            self.failed_trials = 0;
            self.rests_until = now;
            return None;
        }

        let rest = RESTS.pause(self.failed_trials);
        self.failed_trials += 1;
        self.rests_until = now + rest;
        Some(rest)
    }
}

impl ConnectionCounts {
    /// Returns the number of connections per node, if all were spread evenly over this node and
    /// `others`.
    fn mean(&self) -> u64 {
        let total = self.local + self.displaced + self.others.values().sum::<u64>();
        total / (self.others.len() as u64 + 1)
    }

    /// Returns the lowest number of connections that puts this node into the fuller half of the
    /// nodes: one more than the median of the others. `None` if this node is alone.
    fn fuller_half_min(&self) -> Option<u64> {
        let mut others: Vec<_> = self.others.values().copied().collect();
        others.sort_unstable();
        others.get(others.len() / 2).map(|count| count + 1)
    }
}

impl Trial {
    fn begin(now: Instant, counts: &ConnectionCounts) -> Trial {
        let mean = counts.mean();
        let mut emptier = counts.others.clone();
        emptier.retain(|_, count| *count <= mean);
        Trial { began_at: now, emptier, shed: 0 }
    }

    /// Returns whether shedding has helped, or `None` while the trial still runs.
    fn outcome(&self, now: Instant, counts: &ConnectionCounts) -> Option<bool> {
        let length = if self.shed < TRIAL_CLIENTS { LONG_TRIAL } else { SHORT_TRIAL };
        if now < self.began_at + length {
            return None;
        }
        let after: u64 = self.emptier.keys().filter_map(|run| counts.others.get(run)).sum();
        let gain = after.saturating_sub(self.emptier.values().sum());
        Some(gain * SHED_PER_GAIN_MAX >= self.shed)
    }
}

#[cfg(test)]
mod tests {
    use posthorn_types::ids::NodeId;

    use super::*;
    use crate::directory::placement::mix;

    const RULES: BalanceRules = BalanceRules {
        excess_percent_max: 10,
        closes_percent_per_minute: 5,
        calm: Duration::from_secs(120),
    };
    const TICKS_PER_MINUTE: u32 = 120;

    /// Nodes behind a balancer that picks one at random.
    struct SimulatedCluster {
        now: Instant,
        nodes: Vec<Node>,
        /// The balancer knows only this many nodes.
        known: usize,
        /// Clients that look for a node.
        waiting: u64,
        closed: u64,
        peak: u64,
        draws: u64,
    }

    struct Node {
        balance: Balance,
        clients: u64,
        limit: Option<u64>,
        rejected: u64,
        is_leaving: bool,
    }

    impl SimulatedCluster {
        fn new(clients: &[u64]) -> SimulatedCluster {
            let now = Instant::now();
            let node = |clients: &u64| Node {
                balance: Balance::new(now, RULES),
                clients: *clients,
                limit: None,
                rejected: 0,
                is_leaving: false,
            };
            let nodes = clients.iter().map(node).collect();
            let known = clients.len();
            SimulatedCluster { now, nodes, known, waiting: 0, closed: 0, peak: 0, draws: 0 }
        }

        /// Returns the counts as the node with the index `local` sees them.
        fn counts(&self, local: usize) -> ConnectionCounts {
            let Node { clients, rejected, is_leaving, .. } = self.nodes[local];
            let mut counts = ConnectionCounts {
                local: clients,
                rejected,
                is_troubled: is_leaving,
                ..ConnectionCounts::default()
            };
            for (index, node) in self.nodes.iter().enumerate().filter(|(index, _)| *index != local)
            {
                let run = NodeRun { node: NodeId(index as u32), incarnation: 1 };
                if node.is_leaving {
                    counts.displaced += node.clients;
                } else {
                    counts.others.insert(run, node.clients);
                }
            }
            counts
        }

        fn run(&mut self, ticks: u32) {
            for _ in 0..ticks {
                self.now += Duration::from_millis(500);
                let all_counts: Vec<_> =
                    (0..self.nodes.len()).map(|index| self.counts(index)).collect();
                for (node, counts) in self.nodes.iter_mut().zip(all_counts) {
                    let BalanceDecision { limit, closes, .. } =
                        node.balance.decide(self.now, &counts);
                    node.limit = limit;
                    node.rejected = 0;
                    node.clients -= closes;
                    self.waiting += closes;
                    self.closed += closes;
                }
                for _ in 0..std::mem::take(&mut self.waiting) {
                    self.draws += 1;
                    let node = &mut self.nodes[mix(self.draws) as usize % self.known];
                    let is_crowded = node.limit.is_some_and(|limit| node.clients >= limit);
                    node.rejected += u64::from(is_crowded);
                    if is_crowded || node.is_leaving {
                        self.waiting += 1;
                    } else {
                        node.clients += 1;
                    }
                    self.peak = self.peak.max(node.clients);
                }
            }
        }
    }

    #[test]
    fn a_rolling_restart_piles_no_clients_up() {
        for nodes in [3, 5, 10] {
            let mut cluster = SimulatedCluster::new(&vec![3000; nodes]);
            for index in 0..nodes {
                cluster.nodes[index].is_leaving = true;
                while cluster.nodes[index].clients > 0 {
                    let closed = cluster.nodes[index].clients.min(100);
                    cluster.nodes[index].clients -= closed;
                    cluster.waiting += closed;
                    cluster.run(1);
                }
                cluster.run(20);
                cluster.nodes[index].is_leaving = false;
                cluster.run(10);
            }
            assert!(cluster.peak <= 3000 * 7 / 4, "{} of {nodes} nodes", cluster.peak);
            assert_eq!((cluster.waiting, cluster.closed), (0, 0));
        }
    }

    #[test]
    fn new_nodes_get_their_share_and_then_nothing_moves() {
        for (old, new) in [(1, 1), (3, 1), (3, 2), (10, 5)] {
            let mut cluster = SimulatedCluster::new(&[vec![6000; old], vec![0; new]].concat());
            cluster.run(2 * TICKS_PER_MINUTE - 1);
            assert_eq!(cluster.closed, 0, "the cluster is not calm yet");
            cluster.run(30 * TICKS_PER_MINUTE);
            let mean = 6000 * old as u64 / (old + new) as u64;
            let closed = cluster.closed;
            for node in &cluster.nodes {
                let clients = node.clients;
                assert!(clients.abs_diff(mean) <= mean * 15 / 100, "{old}+{new}: {clients}");
            }
            assert!(closed < 6000 * old as u64, "{old}+{new}: {closed}");
            cluster.run(10 * TICKS_PER_MINUTE);
            assert_eq!((cluster.waiting, cluster.closed), (0, closed));
        }
    }

    #[test]
    fn a_node_rests_if_the_balancer_does_not_know_the_emptier_one() {
        let mut cluster = SimulatedCluster { known: 1, ..SimulatedCluster::new(&[6000, 0]) };
        cluster.run(60 * TICKS_PER_MINUTE);
        assert!(cluster.closed < 600, "{}", cluster.closed);
        let is_shut = |cluster: &mut SimulatedCluster| {
            cluster.run(1);
            cluster.nodes[0].limit.is_some()
        };
        assert!((0..1200).filter(|_| is_shut(&mut cluster)).count() < 60);
    }

    #[test]
    fn a_node_does_nothing_while_it_is_troubled_or_the_only_one_that_accepts() {
        let SimulatedCluster { now, mut nodes, .. } = SimulatedCluster::new(&[6000]);
        let crowded = SimulatedCluster::new(&[6000, 0]).counts(0);
        let troubled = ConnectionCounts { is_troubled: true, ..crowded.clone() };
        let alone = ConnectionCounts { local: 6000, displaced: 10, ..ConnectionCounts::default() };
        let mut decide =
            |seconds, counts| nodes[0].balance.decide(now + Duration::from_secs(seconds), counts);
        assert_eq!(decide(1, &crowded).limit, Some(3060));
        assert_eq!(decide(200, &crowded).closes, 5);
        assert_eq!(decide(201, &troubled), BalanceDecision::default());
        assert_eq!(decide(202, &crowded).closes, 0);
        assert_eq!(decide(203, &alone), BalanceDecision::default());
    }
}
