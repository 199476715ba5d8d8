//! A caller's request to deploy an API, and its results.
//!
//! A *document* is the definition of an API. Deploying it makes some *stages* (instances of the
//! API, such as `prod`) use it. A node's configuration file can define an API with the same ID. The
//! file then *hides* the deployment: clients use the file's API until the file is removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use posthorn_cluster::deployments::restore::{PLACEHOLDER_STAGE, StageRestore};
use posthorn_cluster::deployments::{Deploy, DeployRejection, Deployments, StoredDocument};
use posthorn_config::Config;
use posthorn_config::deployed::deployed_names::FileConflict;
use posthorn_config::deployed::{Document, Review};
use posthorn_types::ids::NodeId;

use crate::deployments::revision::Revision;

/// A request to deploy a document to some stages of an API.
#[derive(Clone)]
pub struct DeployRequest {
    pub api: Arc<str>,
    /// The API's current revision must be this one. `None` accepts any revision.
    pub expected: Option<Revision>,
    /// The document, and the stages that get it.
    pub deploy: Deploy,
    /// The stage whose stored deployment is promoted. Without it, a stage that has served that
    /// deployment is rolled back.
    pub promoted_from: Option<String>,
    pub is_dry_run: bool,
    /// Whether the change is made even if the review says that it needs `force`.
    pub is_forced: bool,
    /// Whether to deploy even if a configuration file hides the deployment.
    pub is_behind_file: bool,
    /// The stage's past and precedence, if the request restores it from a backup.
    pub restore: Option<StageRestore>,
    /// The nodes whose files define the API exactly as this node's files do. A restore compares
    /// its stages only with this node's files, so a file at any other node makes it need `force`.
    pub nodes_with_same_file: BTreeSet<NodeId>,
}

/// Where a caller's document comes from.
#[derive(Clone, Copy)]
pub enum DocumentOrigin {
    Upload,
    /// A backup that is being restored. It may have the settings of an earlier release.
    Export,
}

/// The result of a deployment.
pub struct Deployed {
    /// The number of the deployment. 0 in the dry run of a new document.
    pub number: u64,
    pub revision: Revision,
    /// The number of nodes that have confirmed it.
    pub nodes: usize,
    /// The differences that the deployment makes, with warnings.
    pub review: Review,
}

/// Why a deployment or the removal of a stage has failed. Nothing has changed, unless the error is
/// `Unknown`, `NotLive` or `Disconnecting`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeployError {
    /// The document is invalid. Each line names a key of the document, and the rule that it breaks.
    #[error("{}", .0.join("\n"))]
    Invalid(Vec<String>),
    #[error(transparent)]
    Rejected(#[from] DeployRejection),
    #[error(
        "api_id: a file of node {0} defines this API: to replace the file, deploy with behind_file (--behind-file)"
    )]
    DefinedByFile(NodeId),
    #[error("force: is required, because {}", .0.join(", and "))]
    NeedsForce(Vec<String>),
    #[error("the cluster has no leader with a quorum")]
    NoQuorum,
    #[error("this node has too many documents to check: try again")]
    Busy,
    #[error("nothing was changed, because these nodes have not checked the document in time: {}", format_nodes(.0))]
    Unchecked(BTreeSet<NodeId>),
    #[error("the change may be committed, but is not finished: repeat the call")]
    Unknown,
    #[error("the change is committed, but these nodes have not confirmed it yet: {}", format_nodes(.0))]
    NotLive(BTreeSet<NodeId>),
    #[error(
        "the stage rejects new clients, but its connections or their $disconnect calls have not ended yet: repeat the call"
    )]
    Disconnecting,
}

impl DeployRequest {
    /// Whether this restores an API that owned its ID, and so takes the ID back from a file.
    pub fn reclaims_id(&self) -> bool {
        let precedence = self.restore.as_ref().and_then(|restore| restore.precedence.as_ref());
        precedence.is_some_and(|precedence| !precedence.is_behind_file)
    }

    /// Returns the reason why a restore needs `force`, if it takes the ID from a file that the
    /// review does not cover. `nodes_with_file` are the nodes at which a file has the ID.
    pub(super) fn check_unreviewed_files(
        &self,
        nodes_with_file: &BTreeSet<NodeId>,
    ) -> Option<String> {
        let unreviewed = nodes_with_file - &self.nodes_with_same_file;
        if !self.reclaims_id() || unreviewed.is_empty() {
            return None;
        }
        Some(format!(
            "`{}` cannot be compared with the file that defines it at {}: the node that you \
             called has no valid version of that file, or a different one",
            self.api,
            format_nodes(&unreviewed)
        ))
    }

    /// Compares the deployed API with what the document `new` would make of it. Returns the
    /// differences, with warnings and the reasons why the change needs `force`. This blocks the
    /// thread.
    pub(super) fn review(
        &self,
        new: &StoredDocument,
        deployments: &Deployments,
        config: &Config,
    ) -> Review {
        let id = &*self.api;
        let stage_definition = |name: &str, stored: &StoredDocument| {
            let document = Document::stored(id, stored.format, &stored.text)?;
            Some((name.to_owned(), document.deployed_api()))
        };

        let current_stages =
            deployments.apis.get(id).into_iter().flat_map(|api| api.current_deployments());
        // The placeholder counts, because no stage has the short URL of the hub beside it.
        let before: BTreeMap<_, _> = current_stages
            .filter(|(name, stage, _)| !stage.is_restoring || ***name == *PLACEHOLDER_STAGE)
            .filter_map(|(name, _, deployment)| stage_definition(name, &deployment.document))
            .collect();
        let mut after = before.clone();
        after.extend(self.deploy.stages.iter().filter_map(|name| stage_definition(name, new)));
        let mut review = Review::of(id, &before, &after);
        if after.remove(PLACEHOLDER_STAGE).is_some() && self.restore.is_none() {
            review.warnings.push(format!(
                "the hub's URL /client/hubs/{id} responds with 503 until you finish the restore, or \
                 run `posthorn apis remove '{id}/{PLACEHOLDER_STAGE}'`"
            ));
        }

        if self.reclaims_id() && config.has_file_for(id) {
            review.warnings.push(format!(
                "a file defines `{id}`, too, but the restored API had that ID first"
            ));
        }

        // A configuration file defines the same API. Its clients will move to the deployed stages
        // once the file is removed, or loses the ID. So compare those with the file too.
        if let Some(file_api) = config.apis.iter().find(|api| api.id.eq_ignore_ascii_case(id)) {
            let file_definition = config.definitions.api(&file_api.id);
            let file_stages: BTreeMap<_, _> = file_api
                .stages
                .keys()
                .map(|name| (name.to_string(), file_definition.clone()))
                .collect();
            for name in file_stages.keys().filter(|name| !after.contains_key(*name)) {
                review
                    .warnings
                    .push(format!("the stage `{name}` is not deployed, so it ends with the file"));
            }
            if !config.addresses.is_default_api(id) {
                review.warnings.push(format!("without the file, clients need the path /{id}/STAGE, unless this is the nodes' `default_api`"));
            }

            // A deployed stage replaces the file's stage of the same name. The file's other stages
            // stay in the comparison unchanged, because they have their own warning above.
            let merged_stages = file_stages.clone().into_iter().chain(after).collect();
            review.add_losses_of_file(id, &file_stages, &merged_stages);
        } else if self.is_behind_file {
            // The caller expects a file, but no file in use defines this API.
            let mut conflicts = config.verdicts.conflicts.iter();
            match conflicts.find(|conflict| conflict.api.eq_ignore_ascii_case(id)) {
                Some(FileConflict { file, .. }) => {
                    review.needs_force.push(format!("the rejected file {file} replaces the API"));
                }
                None => review.warnings.push(
                    "no file defines this API, so --behind-file lets any file take its ID".into(),
                ),
            }
        }
        review
    }
}

fn format_nodes(nodes: &BTreeSet<NodeId>) -> String {
    nodes.iter().map(|node| format!("node {node}")).collect::<Vec<_>>().join(", ")
}
