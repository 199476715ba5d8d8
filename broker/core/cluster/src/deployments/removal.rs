//! The steps of one call that removes a *stage* (one instance of an API, such as `chat/prod`). The
//! progress is in the replicated directory, so a later call can continue a removal that was
//! interrupted.
//!
//! ```text
//! closing ──> no connection, no $disconnect ──> no history ──> removed ──> no run serves it
//! ```
//!
//! The call first marks the stage as closing. It waits until the stage's connections have ended and
//! their `$disconnect` calls are done. Then it deletes the stage's *histories* (its stored
//! messages), removes the stage, and waits until every [`NodeRun`] has stopped serving it. Backends
//! can publish until then, so the histories are deleted once more at the end.

use std::sync::Arc;

use posthorn_types::ids::NodeRun;

use crate::deployments::rollout::ConfirmedRuns;
use crate::deployments::{DeployRejection, DeploymentAction, DeploymentChange};
use crate::directory::Directory;

/// The state machine of one call that removes a stage.
pub struct StageRemoval {
    api: Arc<str>,
    stage: Arc<str>,
    phase: RemovalPhase,
    /// The runs that have confirmed the current phase.
    confirmed: ConfirmedRuns,
    /// Whether this call has proposed to close the stage.
    has_proposed: bool,
    /// Whether a node's file defines an API with the same ID, which is served instead. The
    /// connections and histories then belong to that API, and are left alone.
    is_hidden_by_file: bool,
    has_deleted_histories: bool,
}

/// How far the removal has come. Each phase has the revision that it is about.
#[derive(Clone, Copy)]
enum RemovalPhase {
    /// The removal has not begun, and expects the API to have this revision.
    Open(u64),
    /// The stage has been closing since this revision.
    Closing(u64),
    /// The stage is gone at this revision.
    Removed(u64),
}

/// The caller's next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RemovalStep {
    /// Propose this change to the log.
    Propose(DeploymentChange),
    /// Wait until these runs serve this revision, and have closed the connections of closing
    /// stages.
    Await(Vec<NodeRun>, u64),
    /// Pause, because the directory still has connections of the stage.
    AwaitDisconnects,
    /// Delete the stage's histories, and then call [`StageRemoval::on_histories_deleted`].
    DeleteHistories,
    Done,
    Rejected(DeployRejection),
}

impl StageRemoval {
    /// Begins a removal. `expected` is the revision (the version number) that the API must still
    /// have.
    pub fn new(api: Arc<str>, stage: Arc<str>, expected: u64) -> StageRemoval {
        StageRemoval {
            api,
            stage,
            phase: RemovalPhase::Open(expected),
            confirmed: ConfirmedRuns::default(),
            has_proposed: false,
            is_hidden_by_file: false,
            has_deleted_histories: false,
        }
    }

    /// Returns the next step. `directory` must be current, so before each call, wait until the
    /// local replica has caught up with the leader (a barrier).
    pub fn step(&mut self, directory: &Directory) -> RemovalStep {
        let deployments = directory.deployments();
        let stage = deployments.stage(&self.api, &self.stage);

        // Follow the progress that the directory shows.
        match (self.phase, stage.and_then(|stage| stage.closing_since)) {
            (RemovalPhase::Open(_), Some(since)) => self.begin(RemovalPhase::Closing(since)),
            // The stage is already gone, so another call has finished the removal.
            (RemovalPhase::Open(_), None) if stage.is_none() && self.has_proposed => {
                self.begin(RemovalPhase::Removed(deployments.revision));
            }
            // The stage is gone, or a new stage with the same name has replaced it.
            (RemovalPhase::Closing(known_since), since) if since != Some(known_since) => {
                self.begin(RemovalPhase::Removed(deployments.revision));
            }
            _ => (),
        }

        // The arms are in the order of the steps. The second value has the runs that have yet to
        // confirm the phase.
        match (self.phase, self.confirmed.missing(directory)) {
            (RemovalPhase::Open(_), _) if stage.is_none() => {
                RemovalStep::Rejected(DeployRejection::UnknownStage)
            }
            (RemovalPhase::Open(expected), _) => {
                let change = self.change(expected, DeploymentAction::Close);
                self.has_proposed = true;
                match deployments.preview(&change) {
                    Ok(_) => RemovalStep::Propose(change),
                    Err(rejection) => RemovalStep::Rejected(rejection),
                }
            }
            (RemovalPhase::Closing(revision) | RemovalPhase::Removed(revision), Some(runs)) => {
                RemovalStep::Await(runs, revision)
            }
            (RemovalPhase::Closing(_), None)
                if !self.is_hidden_by_file && directory.has_connections(&self.api, &self.stage) =>
            {
                // A connection may have moved to a run that has already confirmed, so ask all runs
                // again.
                self.confirmed = ConfirmedRuns::default();
                RemovalStep::AwaitDisconnects
            }
            _ if !self.is_hidden_by_file && !self.has_deleted_histories => {
                RemovalStep::DeleteHistories
            }
            (RemovalPhase::Closing(since), None) => {
                RemovalStep::Propose(self.change(since, DeploymentAction::Remove))
            }
            (RemovalPhase::Removed(_), None) => RemovalStep::Done,
        }
    }

    /// Records that a run has done what the last step asked for. `is_hidden` is whether a file
    /// hides the stage at that run.
    pub fn on_confirmed(&mut self, run: NodeRun, is_hidden: bool) {
        self.confirmed.0.insert(run);
        self.is_hidden_by_file |= is_hidden;
    }

    pub fn on_histories_deleted(&mut self) {
        self.has_deleted_histories = true;
    }

    fn begin(&mut self, phase: RemovalPhase) {
        self.phase = phase;
        self.confirmed = ConfirmedRuns::default();
        self.has_deleted_histories = false;
    }

    fn change(&self, expected: u64, action: fn(Arc<str>) -> DeploymentAction) -> DeploymentChange {
        let action = action(self.stage.clone());
        DeploymentChange { api: self.api.clone(), expected, action, precedence: None }
    }
}
