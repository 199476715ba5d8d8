//! The steps of one call that deploys a new document (the definition of an API) to all nodes.
//!
//! ```text
//! every run tries the document ──> the log gets the change ──> every run serves it
//! ```
//!
//! First each run compiles the document as a trial, so that nothing is stored that a node cannot
//! serve. Then the call proposes the change to Raft's log. Finally it waits until each run serves
//! the new *revision* (the version number that each change gets).
//!
//! The response to a proposal may be lost, so the call does not use it. An applied change leaves a
//! *receipt* in the replicated directory, and the call proposes again until it finds that receipt,
//! or the change can no longer apply.
//!
//! The call does not wait for a run that the leader has evicted as failed. Such a run has lost its
//! *lease* (its permission to serve), and its node compiles the current deployments before it gets
//! a new lease.

use std::collections::BTreeSet;
use std::sync::Arc;

use posthorn_types::ids::NodeRun;

use crate::deployments::{
    Deploy, DeployRejection, DeployRequestId, DeploymentAction, DeploymentChange, Precedence,
    Receipt,
};
use crate::directory::Directory;

/// The state machine of one call that deploys.
pub struct Rollout {
    change: DeploymentChange,
    request: DeployRequestId,
    has_proposed: bool,
    /// The proof that the change was applied, once the directory has it.
    receipt: Option<Receipt>,
    /// The runs that have accepted the document or, once there is a receipt, that serve it.
    confirmed: ConfirmedRuns,
}

/// The caller's next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RolloutStep {
    /// Ask these runs to compile the document. One rejection fails the call.
    Try(Vec<NodeRun>),
    /// Propose this change to the log. A dry run ends here instead.
    Propose(DeploymentChange),
    /// Wait until these runs serve this revision or a later one.
    Await(Vec<NodeRun>, u64),
    /// All runs serve the deployment.
    Live(Receipt),
    /// This call has changed nothing, and never will.
    Rejected(DeployRejection),
    /// Later changes have removed the receipts that could show whether the proposal was applied.
    Unknown,
}

/// The runs that have confirmed the current phase of a call.
#[derive(Default)]
pub(super) struct ConfirmedRuns(pub(super) BTreeSet<NodeRun>);

impl Rollout {
    /// Begins a call that deploys `api`. `expected` is the revision that the API must still have:
    /// if another change comes first, this one is rejected.
    pub fn new(api: Arc<str>, expected: u64, deploy: Deploy) -> Rollout {
        Rollout {
            request: deploy.request,
            change: DeploymentChange {
                api,
                expected,
                action: DeploymentAction::Deploy(deploy),
                precedence: None,
            },
            has_proposed: false,
            receipt: None,
            confirmed: ConfirmedRuns::default(),
        }
    }

    /// Sets the change's *precedence*, which decides whether this API or one from a node's files
    /// gets a name that both use. Call this before the first proposal.
    pub fn set_precedence(&mut self, precedence: Precedence) {
        debug_assert!(!self.has_proposed, "two proposals of one call differ");
        self.change.precedence = Some(precedence);
    }

    /// Returns the next step. `directory` must be current, so before each call, wait until the
    /// local replica has caught up with the leader (a barrier).
    pub fn step(&mut self, directory: &Directory) -> RolloutStep {
        let deployments = directory.deployments();
        let DeploymentChange { api, expected, .. } = &self.change;
        if self.receipt.is_none() {
            match deployments.receipt(api, self.request) {
                // The change has not been applied, as far as the receipts show.
                Ok(None) => (),
                Ok(receipt) => {
                    // The change is applied. The runs must now confirm again, this time that they
                    // serve it.
                    self.receipt = receipt;
                    self.confirmed = ConfirmedRuns::default();
                }
                Err(rejection) => return RolloutStep::Rejected(rejection),
            }
        }

        let missing = self.confirmed.missing(directory);
        if let Some(receipt) = self.receipt {
            return match missing {
                Some(runs) => RolloutStep::Await(runs, receipt.revision),
                None => RolloutStep::Live(receipt),
            };
        }

        if let Err(rejection) = deployments.preview(&self.change) {
            // The change cannot apply now, and it has no receipt. But the directory keeps only the
            // latest receipts. If some after the `expected` revision were dropped, this call's
            // earlier proposal may have been among them.
            let may_have_applied =
                self.has_proposed && !deployments.has_receipts_after(api, *expected);
            return if may_have_applied {
                RolloutStep::Unknown
            } else {
                RolloutStep::Rejected(rejection)
            };
        }

        // After a proposal, a run's rejection could no longer prevent the change.
        if !self.has_proposed
            && let Some(runs) = missing
        {
            return RolloutStep::Try(runs);
        }
        self.has_proposed = true;
        RolloutStep::Propose(self.change.clone())
    }

    /// Records that a run has done what the last step asked for.
    pub fn on_confirmed(&mut self, run: NodeRun) {
        self.confirmed.0.insert(run);
    }

    /// The number of current runs that have confirmed the last step.
    pub fn confirmations(&self, directory: &Directory) -> usize {
        self.confirmed.0.iter().filter(|run| directory.is_current(**run)).count()
    }
}

impl ConfirmedRuns {
    /// Returns the current runs that have not confirmed yet, or `None` if all have.
    pub(super) fn missing(&self, directory: &Directory) -> Option<Vec<NodeRun>> {
        let runs = directory.current_runs().map(|(run, _)| run);
        let missing: Vec<_> = runs.filter(|run| !self.0.contains(run)).collect();
        if missing.is_empty() { None } else { Some(missing) }
    }
}
