//! Remembers which [`NodeRun`]s have ended, when, and whether they were drained. The console marks
//! them in its charts, because a node's counts end with it.
//!
//! The directory records a drain and a crash alike, as an eviction. So a node that begins to drain
//! announces that to the others. If the announcement is lost, its departure looks like a crash.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use posthorn_base::clock::epoch_ms;
use posthorn_proto::cluster::v1::{Method, StatusRequest};
use posthorn_proto::v1::Departure;
use posthorn_telemetry::load::grid;
use posthorn_types::ids::{NodeId, NodeRun};
use prost::Message as _;

use crate::operator::Operator;

/// Older departures are forgotten.
const DEPARTURES_MAX: usize = 32;
const OBSERVATION_INTERVAL: Duration = Duration::from_secs(2);
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(2);

/// The departures that this node has seen.
#[derive(Default)]
pub(super) struct Departures {
    /// The current runs at the latest observation. `None` before the first.
    current: Option<BTreeSet<NodeRun>>,
    /// The incarnation of each node that has last announced a drain.
    draining: BTreeMap<NodeId, u32>,
    /// The oldest is first.
    seen: VecDeque<Departure>,
}

impl Operator {
    /// Watches the other nodes, and announces this node's drain to them. Never returns.
    pub async fn track_departures(self: Arc<Operator>) {
        let watch = async {
            loop {
                grid::tick(OBSERVATION_INTERVAL).await;
                self.observe_runs();
            }
        };
        tokio::join!(watch, self.announce_drain());
    }

    /// Returns the latest departures, with the oldest first.
    pub(super) fn recent_departures(&self) -> Vec<Departure> {
        self.observe_runs();
        self.departures.lock().seen.iter().copied().collect()
    }

    pub(super) fn on_status_request(&self, node: NodeId, request: Bytes) {
        let request = StatusRequest::decode(request).unwrap_or_default();
        if let Some(incarnation) = request.draining_incarnation {
            self.departures.lock().on_draining(NodeRun { node, incarnation });
        }
    }

    fn observe_runs(&self) {
        let lease = self.consensus.lease();
        let is_up_to_date = lease.held().is_some() && !lease.is_behind();
        let mut departures = self.departures.lock();
        // A node that starts first applies old entries of the log. Their departures are not new.
        if departures.current.is_none() && !is_up_to_date {
            return;
        }
        let replica = self.consensus.replica();
        let runs = replica.read(|directory| directory.current_runs().map(|(run, _)| run).collect());
        departures.on_observed(runs, epoch_ms().cast_signed());
    }

    async fn announce_drain(&self) {
        self.engine.draining().begun().await;
        let Some(run) = self.consensus.lease().run() else { return };
        let request = StatusRequest { draining_incarnation: Some(run.incarnation) };
        let request = Bytes::from(request.encode_to_vec());
        self.departures.lock().on_draining(run);

        let mut peers = self.nodes();
        peers.remove(&run.node);
        let method = Method::Status as u8;
        let calls = peers
            .values()
            .map(|peer| self.fabric.call(peer, method, request.clone(), ANNOUNCEMENT_TIMEOUT));
        join_all(calls).await;
    }
}

impl Departures {
    /// Records the runs that were current at the previous observation, but are not among `current`.
    fn on_observed(&mut self, current: BTreeSet<NodeRun>, at_ms: i64) {
        for run in self.current.take().unwrap_or_default().difference(&current) {
            if self.seen.len() == DEPARTURES_MAX {
                self.seen.pop_front();
            }
            self.seen.push_back(Departure {
                node_id: run.node.0,
                incarnation: run.incarnation,
                at_ms,
                was_drained: self.draining.get(&run.node) == Some(&run.incarnation),
            });
        }
        self.current = Some(current);
    }

    /// Records the announcement of a drain. It may arrive after the run's eviction.
    fn on_draining(&mut self, run: NodeRun) {
        self.draining.insert(run.node, run.incarnation);
        for departure in &mut self.seen {
            if departure.node_id == run.node.0 && departure.incarnation == run.incarnation {
                departure.was_drained = true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(node: u32, incarnation: u32) -> NodeRun {
        NodeRun { node: NodeId(node), incarnation }
    }

    #[test]
    fn only_a_run_that_has_announced_its_drain_counts_as_drained() {
        let mut departures = Departures::default();
        departures.on_observed([run(0, 1), run(1, 1), run(2, 1)].into(), 10);
        departures.on_draining(run(1, 1));
        departures.on_observed([run(0, 1), run(1, 2)].into(), 20);
        departures.on_draining(run(2, 1));
        departures.on_observed([run(0, 1)].into(), 30);

        let departure = |node_id, incarnation, at_ms, was_drained| Departure {
            node_id,
            incarnation,
            at_ms,
            was_drained,
        };
        let expected =
            [departure(1, 1, 20, true), departure(2, 1, 20, true), departure(1, 2, 30, false)];
        assert_eq!(departures.seen, expected);
    }

    #[test]
    fn the_oldest_departures_are_forgotten() {
        let mut departures = Departures::default();
        for incarnation in 1..=40 {
            departures.on_observed([run(0, incarnation)].into(), 0);
        }
        let incarnations = departures.seen.iter().map(|departure| departure.incarnation);
        assert!(incarnations.eq(8..=39));
    }
}
