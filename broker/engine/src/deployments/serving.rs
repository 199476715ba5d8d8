//! Builds the *stages* (instances of APIs, such as `chat/prod`) that this node serves. They come
//! from its configuration files, and from the *deployments*: API definitions that callers have
//! stored in the cluster's replicated state, the *directory*. The stages are built again when
//! either source changes.
//!
//! A file and a deployment may claim the same API ID. So the node *selects* its files: it decides
//! which of them it serves, and keeps the outcome in `Config::verdicts`. It selects them again when
//! a deployment takes or gives up such an ID.
//!
//! This module also reports the problems of deployed APIs, and of the *export*: a backup in the
//! data directory.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_api_gateway::address::Target;
use posthorn_api_gateway::failures::{FailedRequest, FailureKind, FailureReason};
use posthorn_base::clock::epoch_ms;
use posthorn_cluster::deployments::Deployments;
use posthorn_config::Config;
use posthorn_config::deployed::deployed_names::{DeployedName, DeployedNames};
use posthorn_config::deployed::{CatalogProblem, ProblemKind, StoredStage};
use posthorn_config::output::definitions::digest_of;
use posthorn_consensus::Consensus;
use posthorn_delivery::host::BoxThen;
use posthorn_proto::v1::DeploymentProblem;
use posthorn_stages::{ReloadState, Stages};
use posthorn_telemetry::{show_deployed_stages, show_deployment_memory, show_deployment_problems};
use posthorn_types::close::CloseFrame;
use posthorn_types::message::topic::{Audience, Topic};
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::{info, warn};

use crate::deployments::export::AutomaticExport;
use crate::entry_points::Engine;

/// The longest pause between two checks of the secret files that deployed stages use.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const STATUS_PROBLEMS_MAX: usize = 100;

/// Keeps the stages that this node serves up to date.
pub struct StageKeeper {
    engine: Arc<Engine>,
    consensus: Consensus,
    config: Mutex<Arc<Config>>,
    /// Each build holds this lock, so that none replaces the result of a later one.
    build_state: Mutex<BuildState>,
    /// The problems of deployed APIs at the last report. They are not logged again.
    problems: Mutex<Vec<CatalogProblem>>,
    pub(super) export: AutomaticExport,
}

/// A callback that reloads the files, selects them again, and blocks until the node serves them.
pub type Reselect = Arc<dyn Fn() + Send + Sync>;

/// The state that one build of the stages leaves to the next.
struct BuildState {
    reload_state: ReloadState,
    /// The revision (version) of the deployments in the last build that was reported as served.
    served_revision: Option<u64>,
}

impl StageKeeper {
    pub fn new(
        engine: Arc<Engine>,
        consensus: Consensus,
        config: Arc<Config>,
        reload_state: ReloadState,
    ) -> Arc<StageKeeper> {
        let builder = Mutex::new(BuildState { reload_state, served_revision: None });
        show_deployment_memory(0, config.deployments_bytes_max());
        let export = AutomaticExport::new(consensus.clone(), config.clone());
        let config = Mutex::new(config);
        Arc::new(StageKeeper {
            engine,
            consensus,
            config,
            build_state: builder,
            problems: Mutex::default(),
            export,
        })
    }

    pub fn config(&self) -> Arc<Config> {
        self.config.lock().clone()
    }

    /// Blocks until the node serves this configuration. Closes the clients of the stages that it
    /// has removed.
    pub fn on_reloaded(&self, config: Config) {
        let mut build_state = self.build_state.lock();
        *self.config.lock() = Arc::new(config);
        let before = self.engine.stages();
        self.build(&mut build_state, None);

        let after = self.engine.stages();
        for stage in before.all() {
            let target =
                Target { api: stage.identity.api_id.clone(), stage: stage.identity.name.clone() };
            // A stage that this node cannot serve still exists, and its clients wait for a repair.
            if after.named(&target.api, &target.stage).is_none() && !after.lacks(&target) {
                close_clients(&self.engine, &target.api, &target.stage, Box::new(drop));
            }
        }
    }

    /// Returns the API IDs that files must leave to deployments.
    pub fn deployed_names(&self) -> DeployedNames {
        // Read this before the deployments. In the other order, the node could join in between, and
        // deployments from before its join would count as complete.
        let has_joined = self.consensus.lease().run().is_some();
        DeployedNames::new(names_in(&self.deployments()), has_joined)
    }

    /// Follows the deployments, and keeps the export. Calls `reselect` when a deployment takes or
    /// gives up the ID of a file's API. Never returns.
    pub async fn run(self: Arc<StageKeeper>, reselect: Reselect) {
        tokio::join!(self.follow_deployments(reselect), self.export.keep());
    }

    /// Returns the digest of the deployed stages, and their problems.
    pub(crate) fn status(&self) -> (String, Vec<DeploymentProblem>) {
        let deployments = self.deployments();
        let stages: Vec<_> = stages_in(&deployments)
            .map(|stage| json!([&*stage.api, &*stage.name, &*stage.digest]))
            .collect();
        let digest = if stages.is_empty() { String::new() } else { digest_of(&stages.into()) };

        let describe = |problem: &CatalogProblem| DeploymentProblem {
            api_id: problem.api.to_string(),
            stage: problem.stage.to_string(),
            kind: problem.kind.name().to_owned(),
            text: problem.text.clone(),
        };
        let problems = self.problems.lock();
        (digest, problems.iter().take(STATUS_PROBLEMS_MAX).map(describe).collect())
    }

    /// Refreshes the stages after each change of the deployments, and every [`CHECK_INTERVAL`].
    async fn follow_deployments(self: &Arc<StageKeeper>, reselect: Reselect) {
        let mut revisions = self.consensus.replica().watch_deployments();
        loop {
            let revision = *revisions.borrow_and_update();
            // The operator's *grants* allow deployments. With no grant and no deployment so far,
            // there is nothing to build.
            if revision > 0 || !self.config().grants.is_empty() {
                let this = self.clone();
                let reselect = reselect.clone();
                // The task fails only if the runtime is stopping.
                let _ = spawn_blocking(move || this.refresh(revision, &reselect)).await;
            } else if self.export.failure().is_some() || !self.problems.lock().is_empty() {
                // A cluster without deployments still exports its bans.
                self.report_problems();
            }
            let _ = timeout(CHECK_INTERVAL, revisions.changed()).await;
        }
    }

    /// Builds the stages again if the deployments or their secrets have changed. This blocks the
    /// thread.
    fn refresh(&self, revision: u64, reselect: &Reselect) {
        if !self.config().verdicts.agree_with(&self.deployed_names()) {
            reselect();
        }
        let mut build_state = self.build_state.lock();
        let stages = self.engine.stages();
        if build_state.served_revision < Some(revision) || stages.deployed.have_secrets_changed() {
            self.build(&mut build_state, Some(&stages));
        } else {
            self.report_problems();
        }
    }

    /// Builds all stages and serves them. `previous` has the current stages, or is `None` if the
    /// configuration has changed.
    fn build(&self, build_state: &mut BuildState, previous: Option<&Stages>) {
        let config = self.config();
        let deployments = self.deployments();
        // The *catalog* has all deployed stages. Update it, and its metrics.
        let catalog =
            Arc::new(self.engine.stages().deployed.updated(&config, stages_in(&deployments)));
        show_deployed_stages(catalog.apis.keys().cloned(), |id| {
            let from_files = config.apis.iter().filter(|api| *api.id == *id);
            let deployed = catalog.apis.get(id).into_iter().flatten().map(|(name, _)| name);
            from_files.flat_map(|api| api.stages.keys()).chain(deployed).cloned().collect()
        });
        let bytes = catalog.bytes_by_api().values().sum();
        show_deployment_memory(bytes, config.deployments_bytes_max());

        let metrics = self.engine.metrics();
        let stages =
            Stages::with_deployed(&config, catalog, previous, &build_state.reload_state, metrics);
        self.engine.set_stages(stages);
        self.report_problems();

        // If the files were selected against an older state of the deployments, a file may still
        // hide a deployment that owns its ID. Then do not report the revision as served until the
        // next refresh has corrected that.
        let is_complete = true;
        let deployed_names = DeployedNames::new(names_in(&deployments), is_complete);
        if !config.verdicts.agree_with(&deployed_names) {
            return;
        }
        self.consensus.replica().on_served(deployments.revision);
        let previous_revision = build_state.served_revision.replace(deployments.revision);
        if previous_revision.unwrap_or_default() != deployments.revision {
            info!(
                revision = deployments.revision,
                apis = deployments.apis.len(),
                "serving these deployments"
            );
        }
    }

    /// Logs the new problems of deployed APIs, and updates their metrics. This does nothing before
    /// the node has joined, because its replica may lack deployments.
    fn report_problems(&self) {
        if self.consensus.lease().run().is_none() {
            return;
        }

        let stages = self.engine.stages();
        let mut problems = self.problems.lock();
        let mut current = stages.deployed.problems();
        current.extend(self.export.failure().map(|text| CatalogProblem {
            api: "".into(),
            stage: "".into(),
            kind: ProblemKind::Export,
            text,
        }));

        // The status has only the first problems, and these are the least urgent.
        current.sort_by_key(|problem| problem.kind == ProblemKind::Outdated);

        // Do not log a stage that is closing or restoring. Every stage that is removed or restored
        // is in that state for a moment, and if the change fails, its caller gets an error.
        let is_changing = |problem: &CatalogProblem| {
            let slot = stages.deployed.slot(&problem.api, &problem.stage);
            problem.kind == ProblemKind::Closing
                || slot.is_some_and(|slot| slot.stored.is_restoring)
        };
        let failures = current.iter().filter(|problem| !is_changing(problem));
        for problem in failures.filter(|problem| !problems.contains(problem)) {
            let CatalogProblem { api, stage, kind, text } = problem.clone();
            if kind == ProblemKind::Missing {
                // Every API is in this state before its first deployment.
                info!(%api, "an API with a grant is ready for `posthorn deploy`");
            } else {
                warn!(%api, %stage, kind = kind.name(), cause = text, "a deployed API has a problem");
            }
            // Also show the problem in the operators' list of failures.
            let error = format!("{}: {text}", kind.name()).into();
            let reason = FailureReason::Warning;
            let kind = FailureKind { api, stage, route: None, integration: None, reason };
            let request = FailedRequest { at_ms: epoch_ms(), error, ..FailedRequest::default() };
            stages.failures.lock().record(kind, request);
        }

        show_deployment_problems(&current.iter().map(|problem| problem.kind).collect::<Vec<_>>());
        *problems = current;
    }

    fn deployments(&self) -> Deployments {
        self.consensus.replica().read(|directory| directory.deployments().clone())
    }
}

/// Closes this node's connections of a removed stage, and passes their number to `then`.
pub(super) fn close_clients(engine: &Engine, api: &str, stage: &str, then: BoxThen<u64>) {
    let topic = Topic { api: api.into(), stage: stage.into(), audience: Audience::Everyone };
    let frame = CloseFrame { code: 1001, reason: "The stage was removed".into() };
    engine.delivery.commands().close_members(&topic, frame, then);
}

/// Returns all deployed stages, each with its current document.
fn stages_in(deployments: &Deployments) -> impl Iterator<Item = StoredStage> {
    deployments.apis.iter().flat_map(|(id, api)| {
        api.current_deployments().map(|(name, stage, deployment)| StoredStage {
            api: id.clone(),
            name: name.clone(),
            format: deployment.document.format,
            text: deployment.document.text.clone(),
            digest: deployment.document.digest.clone(),
            is_closing: stage.closing_since.is_some(),
            is_restoring: stage.is_restoring,
            is_first: api
                .precedence
                .as_ref()
                .is_some_and(|precedence| precedence.first_stages.contains(name)),
        })
    })
}

/// Returns the IDs of the deployed APIs, except those whose deployment allows a file to hide them.
/// An API has no recorded `precedence` if it was last deployed before protocol version 7.
fn names_in(deployments: &Deployments) -> impl Iterator<Item = DeployedName> {
    deployments.apis.iter().filter_map(|(id, api)| {
        if api.precedence.as_ref().is_some_and(|precedence| precedence.is_behind_file) {
            return None;
        }
        Some(DeployedName { api: id.clone(), is_recorded: api.precedence.is_some() })
    })
}
