//! The steps of one call that removes a stage. Any later call can continue them.
//!
//! ```text
//! closing ──> no connection, no $disconnect ──> no history ──> removed ──> no run serves it
//! ```
//!
//! Backends can publish until the end, so the histories are then deleted once more.

use std::sync::Arc;

use posthorn_types::ids::NodeRun;

use crate::deployments::rollout::Answered;
use crate::deployments::{Action, Change, Rejection};
use crate::directory::Directory;

pub struct Removal {
    api: Arc<str>,
    stage: Arc<str>,
    phase: Phase,
    answered: Answered,
    has_proposed: bool,
    /// The connections and histories belong to a file with the same API ID.
    is_hidden: bool,
    has_deleted_histories: bool,
}

/// Each phase has the revision that it is about.
#[derive(Clone, Copy)]
enum Phase {
    Open(u64),
    Closing(u64),
    Removed(u64),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    Propose(Change),
    /// Wait until these runs serve this revision, and have closed the connections of closing stages.
    Await(Vec<NodeRun>, u64),
    /// Pause, because the directory still has connections of the stage.
    AwaitDisconnects,
    DeleteHistories,
    Done,
    Rejected(Rejection),
}

impl Removal {
    pub fn new(api: Arc<str>, stage: Arc<str>, expected: u64) -> Removal {
        Removal {
            api,
            stage,
            phase: Phase::Open(expected),
            answered: Answered::default(),
            has_proposed: false,
            is_hidden: false,
            has_deleted_histories: false,
        }
    }

    /// Pass a barrier before each step.
    pub fn step(&mut self, directory: &Directory) -> Step {
        let all = directory.deployments();
        let stage = all.stage(&self.api, &self.stage);
        match (self.phase, stage.and_then(|stage| stage.closing_since)) {
            (Phase::Open(_), Some(since)) => self.begin(Phase::Closing(since)),
            (Phase::Open(_), None) if stage.is_none() && self.has_proposed => {
                self.begin(Phase::Removed(all.revision));
            }
            (Phase::Closing(own), since) if since != Some(own) => {
                self.begin(Phase::Removed(all.revision));
            }
            _ => (),
        }
        match (self.phase, self.answered.missing(directory)) {
            (Phase::Open(_), _) if stage.is_none() => Step::Rejected(Rejection::UnknownStage),
            (Phase::Open(expected), _) => {
                let change = self.change(expected, Action::Close);
                self.has_proposed = true;
                all.preview(&change).map_or_else(Step::Rejected, |_| Step::Propose(change))
            }
            (Phase::Closing(revision) | Phase::Removed(revision), Some(runs)) => {
                Step::Await(runs, revision)
            }
            (Phase::Closing(_), None)
                if !self.is_hidden && directory.has_connections(&self.api, &self.stage) =>
            {
                // A connection may have moved to a run that has already answered.
                self.answered = Answered::default();
                Step::AwaitDisconnects
            }
            _ if !self.is_hidden && !self.has_deleted_histories => Step::DeleteHistories,
            (Phase::Closing(since), None) => Step::Propose(self.change(since, Action::Remove)),
            (Phase::Removed(_), None) => Step::Done,
        }
    }

    /// A run has done what the last step has asked for.
    pub fn on_confirmed(&mut self, run: NodeRun, is_hidden: bool) {
        self.answered.0.insert(run);
        self.is_hidden |= is_hidden;
    }

    pub fn on_histories_deleted(&mut self) {
        self.has_deleted_histories = true;
    }

    fn begin(&mut self, phase: Phase) {
        self.phase = phase;
        self.answered = Answered::default();
        self.has_deleted_histories = false;
    }

    fn change(&self, expected: u64, action: fn(Arc<str>) -> Action) -> Change {
        let action = action(self.stage.clone());
        Change { api: self.api.clone(), expected, action, precedence: None }
    }
}
