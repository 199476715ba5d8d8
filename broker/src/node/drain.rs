//! *Drains* this node, which means shutting it down gracefully.
//!
//! The state machine [`Drain`] decides when to reject new clients, how fast to close the connected
//! ones, and when to leave the cluster. This module tells it how much work remains, and performs
//! its actions.
//!
//! Besides its clients, the node may hold *histories* (the recent messages of groups) and *standby
//! copies* (copies of other nodes' connections, for a failover). It hands these over to other nodes
//! during the drain.
//!
//! A *call* is a request to a backend on behalf of a client: for one of its messages, or
//! `$disconnect` at its end.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use posthorn_base::draining::DrainProgress;
use posthorn_cluster::drain::{Drain, DrainAction, DrainPace, RemainingWork, ShutdownPhase};
use posthorn_config::Config;
use posthorn_consensus::Consensus;
use posthorn_engine::entry_points::Engine;
use posthorn_engine::entry_points::clients::LostMessages;
use posthorn_types::close::CloseCause;
use posthorn_types::ids::ConnectionId;
use tracing::{info, warn};

/// Maximum time to close all connections, in addition to the time that each may take.
const CLOSE_GRACE: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Runs the drain of one node.
pub(super) struct DrainDriver<'a> {
    engine: &'a Engine,
    consensus: &'a Consensus,
    config: &'a Config,
    /// The cause with which connections are closed.
    cause: CloseCause,
    /// The messages that the node had lost when its shutdown began.
    lost_before: OnceLock<LostMessages>,
}

impl<'a> DrainDriver<'a> {
    pub(super) fn new(
        config: &'a Config,
        engine: &'a Engine,
        consensus: &'a Consensus,
    ) -> DrainDriver<'a> {
        let cause = engine.clients.drain_cause.clone();
        DrainDriver { engine, consensus, config, cause, lost_before: OnceLock::new() }
    }

    /// Waits until a drain is requested, then returns once it is complete.
    pub(super) async fn run(&self) {
        self.engine.draining().begun().await;
        self.lost_before.get_or_init(|| self.engine.clients.lost_messages());
        // The last two futures never finish. They avoid that this node is elected as Raft's leader,
        // and hand its leadership over once it closes connections.
        tokio::select! {
            () = self.run_state_machine() => (),
            () = self.consensus.avoid_election() => (),
            () = self.give_up_leadership() => (),
        }
    }

    /// Closes all connections of a node that cannot continue, and then ends the backends' streams.
    /// Connections that do not close in time are aborted.
    pub(super) async fn close_all(&self) {
        let clients = &self.engine.clients;
        self.lost_before.get_or_init(|| clients.lost_messages());
        clients.close_all_within(CLOSE_GRACE, &self.cause).await;
        clients.stop_calls();
        // A close with `Drained` waits for the client's calls. Close the remaining connections with
        // `CutOff`, which does not.
        let left = clients.close_all_within(CLOSE_GRACE / 2, &CloseCause::CutOff).await;
        if left > 0 {
            warn!(left, "clients did not close in time");
        }

        self.engine.draining().report(DrainProgress {
            phase: ShutdownPhase::Leaving,
            left: self.count_local_work(),
            ends_by: Instant::now(),
        });
    }

    /// Logs how many messages the shutdown has lost. Only the log outlasts the process, and it
    /// omits most lines about single connections.
    pub(super) fn warn_of_losses(&self) {
        let clients = &self.engine.clients;
        let before = self.lost_before.get().copied().unwrap_or_default();
        let lost = clients.lost_messages();
        // The messages of connections that are still open end with the process.
        let discarded = lost.discarded - before.discarded + clients.unsent_messages();
        let dropped = lost.dropped - before.dropped;
        if discarded + dropped > 0 {
            warn!(discarded, dropped, "the shutdown has lost messages");
        }
    }

    /// Runs the state machine until it says to leave the cluster.
    async fn run_state_machine(&self) {
        let mut machine = Drain::begin(Instant::now(), self.pace());
        // The connections to close, which are listed when the node stops accepting clients.
        let mut to_close = None;
        info!(connections = self.engine.connections(), "draining");
        loop {
            let left = self.hand_over_and_count_work();
            let random = getrandom::u64().unwrap_or_default();
            machine.handle_timeout(Instant::now(), left, random);
            // Publish the phase first, so that it is never behind the actions already performed.
            self.report_progress(&machine, left);

            while let Some(action) = machine.poll_action() {
                match action {
                    DrainAction::RejectClients => {
                        to_close = Some(self.engine.clients.connection_ids());
                    }
                    DrainAction::Close { count } => {
                        if let Some(to_close) = &mut to_close {
                            self.close_next(to_close, count).await;
                        }
                    }
                    DrainAction::CloseRest => self.engine.clients.close_all(&self.cause).await,
                    DrainAction::StopCalls => {
                        self.engine.clients.stop_calls();
                        warn!("the drain has reached its deadline: no further calls begin");
                    }
                    DrainAction::Leave => {
                        self.warn_if_incomplete(left);
                        return;
                    }
                }
            }

            let check_at = Instant::now() + CHECK_INTERVAL;
            let due = machine.poll_timeout().map_or(check_at, |due| due.min(check_at));
            tokio::time::sleep_until(due.into()).await;
        }
    }

    /// Returns the timing of the drain, from the settings and the node's current load.
    fn pace(&self) -> DrainPace {
        let Config { drain, edge, .. } = self.config;
        DrainPace {
            grace: drain.grace_s.0,
            window: drain.window(self.engine.connections().max(self.engine.copies())),
            straggling_max: edge.close_timeout_ms.0 + CLOSE_GRACE,
            finishing_max: edge.finish_timeout_s.0,
            settling_max: drain.disconnect_timeout_s.0,
        }
    }

    /// Gives up Raft's leadership once the drain begins to close connections. Never returns.
    async fn give_up_leadership(&self) {
        self.engine.draining().closing().await;
        self.consensus.lead_no_longer().await;
    }

    /// Continues to hand histories and standby copies over to other nodes, unless the whole cluster
    /// is stopping. Returns the work that remains.
    fn hand_over_and_count_work(&self) -> RemainingWork {
        if self.engine.draining().ends_cluster() {
            return self.count_local_work();
        }
        let unsettled = self.engine.hand_over_histories() + self.consensus.registrar().backlog();
        let moving = self.engine.hand_over_copies();
        let capacity = self.engine.room_at_successors();
        let local = self.count_local_work();
        // This is counted last, because such a wait begins when its connection ends here.
        let unsettled = unsettled + local.unsettled + self.engine.awaited_elsewhere();
        RemainingWork { unsettled, moving, capacity, ..local }
    }

    /// Returns the work that remains if nothing has to move to other nodes.
    fn count_local_work(&self) -> RemainingWork {
        // A connection is first open, then finishing its calls, and then calls `$disconnect`.
        // Counting in the same order ensures that one which moves on meanwhile is not missed.
        RemainingWork {
            connections: self.engine.connections(),
            finishing: self.engine.clients.finishing(),
            unsettled: self.engine.disconnects_under_way(),
            may_call: self.consensus.may_act().is_some(),
            moving: 0,
            capacity: usize::MAX,
        }
    }

    /// Publishes the progress in the metrics and to operators.
    fn report_progress(&self, machine: &Drain, left: RemainingWork) {
        let metrics = &self.engine.metrics().drain;
        metrics.phase.set(match machine.phase() {
            ShutdownPhase::Announced => 1.0,
            ShutdownPhase::Closing => 2.0,
            ShutdownPhase::Settling => 3.0,
            ShutdownPhase::Leaving => 4.0,
        });
        metrics.connections_left.set(left.connections as f64);
        self.engine.draining().report(DrainProgress {
            phase: machine.phase(),
            left,
            ends_by: machine.ends_by(),
        });
    }

    /// Begins to close the next `count` of these connections. Those that have already ended or are
    /// closing do not count.
    async fn close_next(&self, mut to_close: impl Iterator<Item = ConnectionId>, count: u64) {
        let mut closing = 0;
        while closing < count
            && let Some(id) = to_close.next()
        {
            let has_begun = self.engine.clients.drain(id, self.cause.clone());
            if has_begun {
                closing += 1;
            }
            tokio::task::coop::consume_budget().await;
        }
        self.engine.metrics().drain.closes.increment(closing);
    }

    /// Warns if the node leaves before all its connections have ended.
    fn warn_if_incomplete(&self, left: RemainingWork) {
        let RemainingWork { connections, finishing, unsettled, .. } = left;
        if connections + finishing + unsettled > 0 {
            warn!(
                connections,
                finishing,
                unsettled,
                "left the cluster before the drain was complete: other nodes make the remaining $disconnect calls"
            );
        }
    }
}
