//! Performs the steps that the core decides for a deployment, or for the removal of a *stage* (one
//! instance of an API, such as `chat/prod`).
//!
//! A *deployment* is a document that defines an API. It is stored in the *directory*, which Raft
//! replicates to all nodes, and each deployed stage points at one deployment. The node that the
//! caller has reached performs three steps:
//!
//! 1. It lets every run compile the document on trial.
//! 2. It commits the document, if the API's *revision* is still the expected one. The revision
//!    changes with each change of the API.
//! 3. It waits until every run serves the document.
//!
//! Invariants:
//!
//! * A new run gets its *lease*, the right to serve clients, only once it has compiled all
//!   deployments that were committed before it joined.
//! * Configuration files define APIs too. If a revision takes or frees the ID of an API that a file
//!   defines, a node decides again which of its files to serve, before it confirms that revision.
//!
//! Related code:
//!
//! * Storage and decisions: `core/cluster/deployments`.
//! * Calls and commands: `api/services/deployments`, `cli/deployments`.
//! * Documents: `config/deployed`, with their preview in `review`, and the settings of a promoted
//!   stage in `promotion`.
//! * Grants, which limit the backends and secrets of a deployed API: `config/deployed/grants` and
//!   `fence`.
//! * Memory: `config/deployed/footprint`, `core/cluster/deployments/memory`, `trial`.
//! * Metrics: `telemetry/registry/series_owner` and `scrapers`.

pub mod export;
mod participant;
mod promotion;
mod request;
mod restore;
mod revision;
mod serving;
mod trial;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use posthorn_cluster::deployments::removal::{self, StageRemoval};
use posthorn_cluster::deployments::restore::check_ordinary_deploy;
use posthorn_cluster::deployments::rollout::{Rollout, RolloutStep};
use posthorn_cluster::deployments::{
    Deploy, DeployRejection, DeployedApi, DeploymentChange, Deployments, DocumentSource,
    Precedence, StoredDocument,
};
use posthorn_cluster::directory::{Directory, DirectoryCommand, VERSION_7};
use posthorn_config::Config;
use posthorn_config::deployed::{Document, Review, check_new, error_lines, warning_lines};
use posthorn_consensus::{Consensus, Wire as _};
use posthorn_fabric::Fabric;
use posthorn_proto::cluster::v1::{Method, RolloutAnswer, RolloutRequest};
use posthorn_types::ids::{NodeId, NodeRun};
use posthorn_types::message::topic::{Audience, Topic};
use prost::Message as _;
use tokio::time::{sleep, timeout_at};

use crate::delivery::await_callback;
use crate::deployments::participant::{CompileQueue, Participant};
pub use crate::deployments::request::{DeployError, DeployRequest, Deployed, DocumentOrigin};
pub use crate::deployments::revision::Revision;
pub use crate::deployments::serving::StageKeeper;
use crate::entry_points::Engine;

const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Changes deployed APIs through this node.
pub struct Deployer {
    participant: Participant,
    consensus: Consensus,
    fabric: Fabric,
}

/// One call in progress, which deploys an API or removes a stage.
struct DeployOperation<'a> {
    deployer: &'a Deployer,
    deadline: Instant,
    /// The error that the caller gets if the call times out now.
    timeout_error: DeployError,
    /// The nodes that have tried the document, and have a file that defines the same API.
    nodes_with_file: BTreeSet<NodeId>,
}

impl Deployer {
    pub fn new(
        engine: Arc<Engine>,
        consensus: Consensus,
        fabric: Fabric,
        serving: Arc<StageKeeper>,
    ) -> Deployer {
        let participant = Participant {
            engine,
            consensus: consensus.clone(),
            serving,
            compiler: CompileQueue::default(),
            memory: Arc::default(),
        };
        Deployer { participant, consensus, fabric }
    }

    pub fn serving(&self) -> &Arc<StageKeeper> {
        &self.participant.serving
    }

    /// Returns the revision with this number in this cluster.
    pub fn revision(&self, number: u64) -> Revision {
        Revision::new(&self.consensus, number)
    }

    /// Returns the deployments, including all changes that were committed before the call.
    pub async fn read(&self) -> Result<Deployments, DeployError> {
        self.consensus.barrier().await.or(Err(DeployError::NoQuorum))?;
        Ok(self.consensus.replica().read(|directory| directory.deployments().clone()))
    }

    /// Parses a caller's document into the form in which it is stored. Also returns warnings.
    /// `stages` are those that will get the document.
    pub async fn parse(
        &self,
        api: Arc<str>,
        stages: Vec<String>,
        text: String,
        origin: DocumentOrigin,
    ) -> Result<(StoredDocument, Vec<String>), DeployError> {
        let deployed_api = self
            .consensus
            .replica()
            .read(|directory| directory.deployments().apis.get(&api).cloned());
        let config = self.serving().config();
        let parse = move || {
            let parsed = match origin {
                DocumentOrigin::Upload => Document::parse(&api, &text)
                    .and_then(|parsed| check_new(&parsed.0, &stages, &config).map(|()| parsed)),
                DocumentOrigin::Export => Document::parse_exported(&api, &text),
            };
            let (document, warnings) =
                parsed.map_err(|errors| DeployError::Invalid(error_lines(&errors.0)))?;
            Ok((stored_form(&document, deployed_api.as_deref()), warning_lines(&warnings)))
        };
        self.participant.compiler.run(parse).await.ok_or(DeployError::Busy)?
    }

    /// Deploys a document, and waits until all nodes serve it. At `deadline`, the error says how
    /// far the deployment has got.
    pub async fn deploy(
        &self,
        request: &DeployRequest,
        deadline: Instant,
    ) -> Result<Deployed, DeployError> {
        let mut call = DeployOperation::new(self, deadline);
        let result = match &request.restore {
            Some(restore) => {
                timeout_at(deadline.into(), Box::pin(call.restore(request, restore))).await
            }
            None => timeout_at(deadline.into(), call.deploy(request)).await,
        };
        result.unwrap_or(Err(call.timeout_error))
    }

    /// Removes a deployed stage. Returns the number of closed connections, and whether the API has
    /// ended with it.
    pub async fn remove_stage(
        &self,
        api: &str,
        stage: &str,
        expected: Option<Revision>,
        deadline: Instant,
    ) -> Result<(u64, bool), DeployError> {
        let topic = Topic { api: api.into(), stage: stage.into(), audience: Audience::Everyone };
        let mut call = DeployOperation::new(self, deadline);
        let result = timeout_at(deadline.into(), call.remove(&topic, expected)).await;

        // If the call has timed out while the stage still has connections, the error says so.
        let is_disconnecting = self.consensus.replica().read(|directory| {
            let stored = directory.deployments().stage(api, stage);
            stored.is_some_and(|stored| stored.closing_since.is_some())
                && directory.has_connections(api, stage)
        });
        let timeout_error =
            if is_disconnecting { DeployError::Disconnecting } else { call.timeout_error };
        let closed = result.unwrap_or(Err(timeout_error))?;
        let has_api_ended = self
            .consensus
            .replica()
            .read(|directory| !directory.deployments().apis.contains_key(api));
        Ok((closed, has_api_ended))
    }

    /// Performs the request of another node, and returns the encoded response.
    pub(crate) async fn respond(&self, request: Bytes) -> Bytes {
        let Ok(request) = RolloutRequest::decode(request) else { return Bytes::new() };
        self.participant.respond(request).await.encode_to_vec().into()
    }

    /// Repeats a request to a run until the run reports that it is done. The response counts the
    /// connections that all attempts have closed. Returns `None` if the run is evicted from the
    /// cluster first.
    async fn call_until_done(
        &self,
        run: NodeRun,
        request: &RolloutRequest,
        deadline: Instant,
    ) -> Option<RolloutAnswer> {
        let replica = self.consensus.replica();
        let mut membership = replica.watch_epoch();
        let evicted = async {
            while replica.read(|directory| directory.is_current(run)) {
                if membership.changed().await.is_err() {
                    return;
                }
            }
        };
        let done = async {
            let mut closed = 0;
            loop {
                let response = self.call_once(run, request, deadline).await.unwrap_or_default();
                closed += response.closed;
                if response.is_done {
                    return RolloutAnswer { closed, ..response };
                }
                sleep(RETRY_PAUSE).await;
            }
        };
        tokio::select! {
            response = done => Some(response),
            () = evicted => None,
        }
    }

    /// Sends a request to a run, which may be this node's. Returns `None` if the call fails.
    async fn call_once(
        &self,
        run: NodeRun,
        request: &RolloutRequest,
        deadline: Instant,
    ) -> Option<RolloutAnswer> {
        let peer = self.consensus.peer(run)?;
        // `disk` is the ID of a node's data directory. It shows whether the peer is this node.
        if peer.disk == self.consensus.disk() {
            return Some(self.participant.respond(request.clone()).await);
        }

        let timeout = deadline.saturating_duration_since(Instant::now());
        let request = request.encode_to_vec().into();
        let response =
            self.fabric.call(&peer, Method::Rollout as u8, request, timeout).await.ok()?;
        RolloutAnswer::decode(response).ok()
    }
}

impl DeployOperation<'_> {
    fn new(deployer: &Deployer, deadline: Instant) -> DeployOperation<'_> {
        let timeout_error = DeployError::NoQuorum;
        DeployOperation { deployer, deadline, timeout_error, nodes_with_file: BTreeSet::new() }
    }

    /// Performs the steps of a [`Rollout`] until it ends.
    async fn deploy(&mut self, deploy_request: &DeployRequest) -> Result<Deployed, DeployError> {
        let (deployments, expected) =
            self.check_expected_revision(&deploy_request.api, deploy_request.expected).await?;
        let mut deploy = deploy_request.deploy.clone();
        let mut promotion_review = Review::default();
        // With an earlier revision, the call only looks for the result of an earlier attempt.
        if deploy_request.restore.is_none()
            && let Some(api) = deployments.apis.get(&deploy_request.api)
            && api.revision == expected
        {
            check_ordinary_deploy(api, &deploy)?;
            promotion_review = self.keep_own_settings(deploy_request, api, &mut deploy).await?;
        }

        let mut rollout = Rollout::new(deploy_request.api.clone(), expected, deploy.clone());
        // The precedence decides who gets a name that both this API and an API from a node's files
        // use. It belongs to version 7, so a log of version 6 must not have it.
        if self.deployer.consensus.replica().read(Directory::version) >= VERSION_7 {
            let precedence = match &deploy_request.restore {
                Some(restore) if restore.precedence.is_some() => {
                    restore.precedence_to_record(&deployments)
                }
                Some(_) | None => {
                    Some(decide_precedence(deploy_request, &self.deployer.serving().config()))
                }
            };
            if let Some(precedence) = precedence {
                rollout.set_precedence(precedence);
            }
        }

        let request = RolloutRequest {
            api: deploy_request.api.to_string(),
            is_dry_run: deploy_request.is_dry_run,
            is_stored: matches!(deploy_request.deploy.source, DocumentSource::Stored(_)),
            stages: deploy_request.deploy.stages.iter().map(ToString::to_string).collect(),
            ..RolloutRequest::default()
        };
        let document = match &deploy.source {
            DocumentSource::New(document) => Ok(document),
            DocumentSource::Stored(number) => deployments.document(&deploy_request.api, *number),
        };

        let mut review = None;
        let mut is_hidden = false;
        let (number, revision) = loop {
            match self.decide_next_step(|directory| rollout.step(directory)).await? {
                RolloutStep::Try(runs) => {
                    let document = document.clone()?;
                    let trial =
                        RolloutRequest { trial: Some(document.to_message()), ..request.clone() };
                    let warnings =
                        self.run_trial(runs, &trial, deploy_request, &mut rollout).await?;
                    // The trial may take several rounds, but the document is reviewed only once.
                    if review.is_none() {
                        let first_review =
                            self.review(deploy_request, document, &deployments).await?;
                        review.insert(first_review).warnings.extend(warnings);
                    }
                }
                // A dry run ends before the commit. It has a deployment's number only if the
                // document is already stored.
                RolloutStep::Propose(_) if deploy_request.is_dry_run => {
                    let api = deployments.apis.get(&deploy_request.api);
                    break (api.and_then(|api| api.number_of(&deploy.source)), expected);
                }
                RolloutStep::Propose(change) => self.propose(change).await?,
                RolloutStep::Await(runs, revision) => {
                    let request = RolloutRequest { revision, ..request.clone() };
                    let on_response = |run, response: RolloutAnswer| {
                        is_hidden |= response.is_hidden;
                        rollout.on_confirmed(run);
                    };
                    self.await_runs(&runs, &request, on_response).await?;
                }
                RolloutStep::Live(receipt) => break (Some(receipt.deployment), receipt.revision),
                RolloutStep::Rejected(rejection) => return Err(rejection.into()),
                RolloutStep::Unknown => return Err(DeployError::Unknown),
            }
        };
        let mut review: Review = review.unwrap_or_default();
        review.warnings.extend(promotion_review.warnings);
        review.needs_force.extend(promotion_review.needs_force);
        if is_hidden && deploy_request.reclaims_id() {
            let api = &deploy_request.api;
            review
                .warnings
                .push(format!("the file that defines `{api}` still hides the deployment"));
        }
        Ok(Deployed {
            number: number.unwrap_or_default(),
            revision: self.deployer.revision(revision),
            nodes: self
                .deployer
                .consensus
                .replica()
                .read(|directory| rollout.confirmations(directory)),
            review,
        })
    }

    /// Replaces a stored deployment in `deploy` with a copy, if that is needed to keep the settings
    /// of its stages. The request's ID stays, so a retry is still recognized.
    async fn keep_own_settings(
        &self,
        request: &DeployRequest,
        api: &Arc<DeployedApi>,
        deploy: &mut Deploy,
    ) -> Result<Review, DeployError> {
        let DocumentSource::Stored(number) = deploy.source else { return Ok(Review::default()) };
        let owned_request = request.clone();
        let api = api.clone();
        let config = self.deployer.serving().config();
        let decide = move || promotion::document_for(&owned_request, &api, number, &config);
        let decided = self.deployer.participant.compiler.run(decide).await;
        let (copy, review) = decided.ok_or(DeployError::Busy)??;
        if !review.needs_force.is_empty() && !request.is_forced && !request.is_dry_run {
            return Err(DeployError::NeedsForce(review.needs_force));
        }
        if let Some(copy) = copy {
            deploy.source = DocumentSource::New(copy);
        }
        Ok(review)
    }

    /// Performs the steps of a [`StageRemoval`] until it ends. Returns the number of closed
    /// connections.
    async fn remove(
        &mut self,
        stage: &Topic,
        expected: Option<Revision>,
    ) -> Result<u64, DeployError> {
        let (_, expected) = self.check_expected_revision(&stage.api, expected).await?;
        let mut removal = StageRemoval::new(stage.api.clone(), stage.stage.clone(), expected);
        let mut closed = 0;
        loop {
            match self.decide_next_step(|directory| removal.step(directory)).await? {
                removal::RemovalStep::Propose(change) => self.propose(change).await?,
                removal::RemovalStep::Await(runs, revision) => {
                    let stages = vec![stage.stage.to_string()];
                    let request = RolloutRequest {
                        api: stage.api.to_string(),
                        stages,
                        revision,
                        ..RolloutRequest::default()
                    };
                    let on_response = |run, response: RolloutAnswer| {
                        closed += response.closed;
                        removal.on_confirmed(run, response.is_hidden);
                    };
                    self.await_runs(&runs, &request, on_response).await?;
                }
                removal::RemovalStep::AwaitDisconnects => sleep(RETRY_PAUSE).await,
                removal::RemovalStep::DeleteHistories => {
                    let deletions = self.deployer.participant.engine.delivery.stage_deletions();
                    let deleted =
                        await_callback(|then| deletions.delete_all(stage, self.deadline, then));
                    deleted.await.and_then(Result::ok).ok_or(DeployError::Unknown)?;
                    removal.on_histories_deleted();
                }
                removal::RemovalStep::Done => return Ok(closed),
                removal::RemovalStep::Rejected(rejection) => return Err(rejection.into()),
            }
        }
    }

    /// Returns the current deployments, and the revision that the API must have. Fails if
    /// `expected` is a later revision, or one of another cluster.
    async fn check_expected_revision(
        &self,
        api: &str,
        expected: Option<Revision>,
    ) -> Result<(Deployments, u64), DeployError> {
        let deployments = self.deployer.read().await?;
        let current = deployments.revision_of(api);
        let number = expected.map_or(current, |expected| expected.number);
        if number > current
            || expected.is_some_and(|expected| expected != self.deployer.revision(number))
        {
            return Err(DeployRejection::RevisionChanged.into());
        }
        Ok((deployments, number))
    }

    /// Waits until this node's replica is current, and then computes the next step from it.
    async fn decide_next_step<T>(
        &self,
        step: impl FnOnce(&Directory) -> T,
    ) -> Result<T, DeployError> {
        let consensus = &self.deployer.consensus;
        consensus.barrier().await.map_err(|_| self.timeout_error.clone())?;
        Ok(consensus.replica().read(step))
    }

    /// Lets `runs` compile the document on trial, and returns the warnings.
    ///
    /// If this node is among `runs`, only this node is asked for now, so that a plain mistake costs
    /// the other nodes nothing. The rollout's next step asks them.
    async fn run_trial(
        &mut self,
        mut runs: Vec<NodeRun>,
        request: &RolloutRequest,
        deploy_request: &DeployRequest,
        rollout: &mut Rollout,
    ) -> Result<Vec<String>, DeployError> {
        let local = self.deployer.consensus.node();
        if runs.iter().any(|run| run.node == local) {
            runs.retain(|run| run.node == local);
        }
        self.timeout_error = DeployError::Unchecked(runs.iter().map(|run| run.node).collect());

        let mut warnings = Vec::new();
        let mut nodes_with_file = BTreeSet::new();
        let on_response = |run: NodeRun, response: RolloutAnswer| {
            // `is_hidden` means that a file of that node defines the same API, and would be served
            // instead. With `is_behind_file`, the caller accepts that.
            if response.is_hidden && !deploy_request.is_behind_file && !deploy_request.reclaims_id()
            {
                return Err(DeployError::DefinedByFile(run.node));
            }
            if !response.errors.is_empty() {
                let suffix = if run.node == local {
                    String::new()
                } else {
                    format!(" (at node {})", run.node)
                };
                return Err(DeployError::Invalid(
                    response.errors.into_iter().map(|line| line + &suffix).collect(),
                ));
            }
            warnings = response.warnings;
            if response.is_hidden {
                nodes_with_file.insert(run.node);
            }
            rollout.on_confirmed(run);
            Ok(())
        };

        self.call_all(&runs, request, on_response).await?;
        self.nodes_with_file.extend(nodes_with_file);
        self.timeout_error = DeployError::NoQuorum;
        Ok(warnings)
    }

    /// Compares the API with the new document. Fails if the change needs `force`, unless the caller
    /// has set that or asks for a dry run.
    async fn review(
        &self,
        request: &DeployRequest,
        new: &StoredDocument,
        deployments: &Deployments,
    ) -> Result<Review, DeployError> {
        let owned_request = request.clone();
        let new = new.clone();
        let deployments = deployments.clone();
        let config = self.deployer.serving().config();
        let compare = move || owned_request.review(&new, &deployments, &config);
        let review =
            self.deployer.participant.compiler.run(compare).await.ok_or(DeployError::Busy)?;

        if review.needs_force.is_empty() || request.is_forced || request.is_dry_run {
            return Ok(review);
        }
        Err(DeployError::NeedsForce(review.needs_force))
    }

    /// Proposes a change to Raft. This ignores the outcome, because the next step finds it in the
    /// directory.
    async fn propose(&mut self, change: DeploymentChange) -> Result<(), DeployError> {
        let consensus = &self.deployer.consensus;
        let run = consensus.lease().held().ok_or_else(|| self.timeout_error.clone())?;
        self.timeout_error = DeployError::Unknown;
        consensus
            .commit(run, DirectoryCommand::ChangeDeployments { run, change: Box::new(change) })
            .await;
        Ok(())
    }

    /// Waits until all `runs` have confirmed a committed change, or are evicted.
    async fn await_runs(
        &mut self,
        runs: &[NodeRun],
        request: &RolloutRequest,
        mut on_response: impl FnMut(NodeRun, RolloutAnswer),
    ) -> Result<(), DeployError> {
        self.timeout_error = DeployError::NotLive(runs.iter().map(|run| run.node).collect());
        let accept = |run, response| {
            on_response(run, response);
            Ok(())
        };
        let history = self.deployer.consensus.replica().read_history(|history| history.latest());
        let request = RolloutRequest { history: Some(history.to_message()), ..request.clone() };
        self.call_all(runs, &request, accept).await?;
        self.timeout_error = DeployError::Unknown;
        Ok(())
    }

    /// Sends a request to all `runs` at once, and passes each response to `on_response`. Stops at
    /// the first error that `on_response` returns. Runs that are evicted meanwhile are skipped.
    async fn call_all(
        &mut self,
        runs: &[NodeRun],
        request: &RolloutRequest,
        mut on_response: impl FnMut(NodeRun, RolloutAnswer) -> Result<(), DeployError>,
    ) -> Result<(), DeployError> {
        let DeployOperation { deployer, deadline, .. } = *self;
        let mut responses = FuturesUnordered::new();
        for &run in runs {
            responses
                .push(async move { (run, deployer.call_until_done(run, request, deadline).await) });
        }
        while let Some((run, response)) = responses.next().await {
            // The error for a timeout names only the nodes that have yet to respond.
            if let DeployError::Unchecked(nodes) | DeployError::NotLive(nodes) =
                &mut self.timeout_error
            {
                nodes.remove(&run.node);
            }
            if let Some(response) = response {
                on_response(run, response)?;
            }
        }
        Ok(())
    }
}

/// Returns the form in which a document of this API is stored.
fn stored_form(document: &Document, api: Option<&DeployedApi>) -> StoredDocument {
    let digest: Arc<str> = document.digest().into();
    // An equal document keeps its stored text, so that another order of keys makes no new
    // deployment.
    let mut documents =
        api.iter().flat_map(|api| api.deployments.values()).map(|deployment| &deployment.document);
    let equal = documents.find(|stored| {
        stored.digest == digest
            && Document::stored(document.api_id(), stored.format, &stored.text)
                .is_some_and(|stored| stored.api() == document.api())
    });
    let text = match equal {
        Some(stored) => stored.text.clone(),
        None => document.to_stored_json().into(),
    };
    StoredDocument { format: Document::FORMAT, text, digest }
}

/// Decides which of the deployed stages come *first*: they get their name if a stage of an API from
/// a file has the same name.
///
/// A stage comes first if no file defines a stage of that name. This requires that no API is
/// missing for lack of a valid file, because its stages are unknown. A stage also comes first if it
/// replaces a stage in the file of its own API.
fn decide_precedence(request: &DeployRequest, config: &Config) -> Precedence {
    let is_first = |name: &&Arc<str>| {
        let mut file_apis_with_name =
            config.apis.iter().filter(|api| api.stages.contains_key(*name));
        let is_name_free =
            file_apis_with_name.clone().next().is_none() && config.verdicts.missing_apis.is_empty();
        is_name_free || file_apis_with_name.any(|api| api.id == request.api)
    };
    let first_stages = request.deploy.stages.iter().filter(is_first).cloned().collect();
    Precedence { is_behind_file: request.is_behind_file, first_stages }
}
