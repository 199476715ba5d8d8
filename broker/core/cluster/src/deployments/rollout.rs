//! The steps of one call that deploys.
//!
//! ```text
//! every run tries the document ──> the log gets the change ──> every run serves it
//! ```
//!
//! Only the directory shows whether a proposal has taken effect, so a lost answer does not matter.
//! An evicted run need not answer: it has no lease, and compiles the deployments before its next.

use std::collections::BTreeSet;
use std::sync::Arc;

use posthorn_types::ids::NodeRun;

use crate::deployments::{Action, Change, Deploy, Precedence, Receipt, Rejection, RequestId};
use crate::directory::Directory;

pub struct Rollout {
    change: Change,
    request: RequestId,
    has_proposed: bool,
    receipt: Option<Receipt>,
    /// The runs that have accepted the document or, once there is a receipt, that serve it.
    answered: Answered,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Ask these runs to compile the document. One refusal fails the call.
    Try(Vec<NodeRun>),
    /// A dry run ends here instead.
    Propose(Change),
    /// Wait until these runs serve this revision or a later one.
    Await(Vec<NodeRun>, u64),
    Live(Receipt),
    /// This call has changed nothing, and never will.
    Rejected(Rejection),
    /// Later changes have removed all that could show whether the proposal was applied.
    Unknown,
}

/// The runs that have confirmed the current phase of a call.
#[derive(Default)]
pub(super) struct Answered(pub(super) BTreeSet<NodeRun>);

impl Rollout {
    pub fn new(api: Arc<str>, expected: u64, deploy: Deploy) -> Rollout {
        Rollout {
            request: deploy.request,
            change: Change { api, expected, action: Action::Deploy(deploy), precedence: None },
            has_proposed: false,
            receipt: None,
            answered: Answered::default(),
        }
    }

    /// Sets what the change records. Call it before the first proposal.
    pub fn set_precedence(&mut self, precedence: Precedence) {
        debug_assert!(!self.has_proposed, "two proposals of one call differ");
        self.change.precedence = Some(precedence);
    }

    /// Pass a barrier before each step.
    pub fn step(&mut self, directory: &Directory) -> Step {
        let all = directory.deployments();
        let Change { api, expected, .. } = &self.change;
        if self.receipt.is_none() {
            match all.receipt(api, self.request) {
                Ok(None) => (),
                Ok(receipt) => {
                    self.receipt = receipt;
                    self.answered = Answered::default();
                }
                Err(rejection) => return Step::Rejected(rejection),
            }
        }
        let missing = self.answered.missing(directory);
        if let Some(receipt) = self.receipt {
            return missing.map_or(Step::Live(receipt), |runs| Step::Await(runs, receipt.revision));
        }
        if let Err(rejection) = all.preview(&self.change) {
            let may_have_applied = self.has_proposed && !all.has_receipts_after(api, *expected);
            return if may_have_applied { Step::Unknown } else { Step::Rejected(rejection) };
        }
        // After a proposal, a refusal could no longer prevent the change.
        if !self.has_proposed
            && let Some(runs) = missing
        {
            return Step::Try(runs);
        }
        self.has_proposed = true;
        Step::Propose(self.change.clone())
    }

    /// A run has done what the last step has asked for.
    pub fn on_confirmed(&mut self, run: NodeRun) {
        self.answered.0.insert(run);
    }

    /// The number of current runs that have confirmed the last step.
    pub fn confirmations(&self, directory: &Directory) -> usize {
        self.answered.0.iter().filter(|run| directory.is_current(**run)).count()
    }
}

impl Answered {
    /// `None` once each current run has answered.
    pub(super) fn missing(&self, directory: &Directory) -> Option<Vec<NodeRun>> {
        let runs = directory.current_runs().map(|(run, _)| run);
        let missing: Vec<_> = runs.filter(|run| !self.0.contains(run)).collect();
        (!missing.is_empty()).then_some(missing)
    }
}
