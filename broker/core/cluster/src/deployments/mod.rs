//! The APIs that were deployed to the cluster. This is a part of the *directory*, the state that
//! Raft replicates to all nodes.
//!
//! A *deployment* is one numbered, immutable document that defines an API. The directory never
//! parses it. A *stage* is one instance of an API, such as `chat/prod`, and points at a deployment.
//! Each change gets the next *revision*, from one counter for all APIs. A *receipt* is the stored
//! result of a deploy request.
//!
//! Invariants:
//!
//! * A change applies only at the revision that it expects, and an API never has the same revision
//!   again. So a change applies at most once, and a late attempt neither undoes a rollback nor
//!   revives an API.
//! * Each API has a stage, and the current and previous deployments of each stage are stored.

pub mod memory;
pub mod removal;
pub mod restore;
pub mod rollout;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

pub const APIS_MAX: usize = 100;
/// The limit for the stages of one API.
pub const STAGES_MAX: usize = 10;
/// The limit for an API's deployments, and for the history of each stage.
pub const DEPLOYMENTS_MAX: usize = 25;
/// The limit for the total size of an API's stored documents.
pub const API_BYTES_MAX: usize = 1024 * 1024;
/// The number of receipts that an API keeps.
const RECEIPTS_MAX: usize = 64;

/// All deployed APIs. Cloning is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Deployments {
    /// The number of changes so far.
    pub revision: u64,
    /// The revision of the latest removal of an API. It counts as the revision of every API that
    /// does not exist. So a change from before an API's removal cannot create the API again.
    pub absent_revision: u64,
    pub apis: BTreeMap<Arc<str>, Arc<DeployedApi>>,
}

/// The stored deployments and the stages of one API.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeployedApi {
    /// The revision of the API's latest change.
    pub revision: u64,
    /// The highest number that a deployment has had.
    pub last_number: u64,
    pub deployments: BTreeMap<u64, Deployment>,
    pub stages: BTreeMap<Arc<str>, DeployedStage>,
    /// The receipts of the latest requests, the newest last.
    pub receipts: VecDeque<Receipt>,
    /// Each request that was applied after this revision still has its receipt. Earlier receipts
    /// may have been dropped, because of `RECEIPTS_MAX` or with a removed API.
    pub receipts_after: u64,
    /// How the API ranks against APIs that nodes load from files. `None` if its latest deployment
    /// began before protocol version 7.
    pub precedence: Option<Precedence>,
}

/// Decides whether a deployed API or an API from a node's files gets a name that both use. It is
/// recorded with the deployment, because a node that starts later cannot work out which had the
/// name first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Precedence {
    /// Whether the latest deployment allows a file to hide the API.
    pub is_behind_file: bool,
    /// The stages that were first with their name: when they were deployed, no other API from a
    /// file had a stage of that name.
    pub first_stages: BTreeSet<Arc<str>>,
}

/// One stored version of an API's definition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deployment {
    pub document: StoredDocument,
    pub authorship: Authorship,
}

/// An API's definition as text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredDocument {
    pub format: u32,
    pub text: Arc<str>,
    /// A hash of the document. It omits secrets, so it is only for display.
    pub digest: Arc<str>,
}

/// The author, time and note of a deployment, or of its assignment to a stage.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Authorship {
    pub author: Arc<str>,
    pub at_ms: u64,
    pub note: Arc<str>,
}

/// A stage of a deployed API.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeployedStage {
    /// The number of each deployment that the stage has pointed at, with the authorship of that
    /// assignment. The current one comes first.
    pub history: Vec<(u64, Authorship)>,
    /// The revision at which the stage's removal began, if it has.
    pub closing_since: Option<u64>,
    /// Whether a restore is replaying the history. Nodes do not serve the stage meanwhile.
    pub is_restoring: bool,
}

/// The stored result of a deploy request, so that a repetition gets the same result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {
    pub request: DeployRequestId,
    pub deployment: u64,
    pub revision: u64,
}

/// Identifies a deploy request across its repetitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeployRequestId {
    pub id: u64,
    /// A hash of the request. It reveals when an ID is reused for a different request.
    pub content: u64,
}

/// A change to one API, as a command of the replicated log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeploymentChange {
    pub api: Arc<str>,
    /// The revision that the API must have. `Remove` compares it with the stage's `closing_since`
    /// instead, so other changes to the API do not interrupt a removal.
    pub expected: u64,
    pub action: DeploymentAction,
    /// The precedence to record. Only [`DeploymentAction::Deploy`] uses it.
    pub precedence: Option<Precedence>,
}

/// The operation of a [`DeploymentChange`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeploymentAction {
    Deploy(Deploy),
    /// Begins the removal of this stage.
    Close(Arc<str>),
    /// Removes this stage, which must be closing. An API ends with its last stage.
    Remove(Arc<str>),
}

/// Points stages at a deployment, and creates those that do not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deploy {
    pub request: DeployRequestId,
    pub source: DocumentSource,
    pub stages: BTreeSet<Arc<str>>,
    pub authorship: Authorship,
    /// The limit that applies if the API is new. The command carries it, because the settings of
    /// the nodes may differ.
    pub quota: Option<Quota>,
    /// The new value of each stage's [`DeployedStage::is_restoring`].
    pub is_restoring: bool,
}

/// The document to deploy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DocumentSource {
    New(StoredDocument),
    /// The number of a stored deployment.
    Stored(u64),
}

/// The limit for the number of APIs whose IDs begin with `prefix`. It comes from a *grant*, the
/// operator's rules for those APIs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quota {
    pub prefix: Arc<str>,
    pub apis_max: u32,
}

/// Why a change does not apply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeployRejection {
    #[error("expected_revision: the API has changed meanwhile: read it again")]
    RevisionChanged,
    #[error("request_id: was already used for another request")]
    RequestReused,
    #[error("deployment: the API has no deployment {0}")]
    UnknownDeployment(u64),
    #[error("stage: the API has no such deployed stage")]
    UnknownStage,
    #[error("stages: the removal of `{0}` has begun: repeat it until it succeeds")]
    Closing(Arc<str>),
    #[error(
        "stages: the restore of `{0}` has not finished: repeat it with the permission `admin`, or \
         remove the stage"
    )]
    Restoring(Arc<str>),
    #[error("api_id: differs only in case from the ID of another API")]
    SimilarId,
    #[error("api_id: the cluster already has {APIS_MAX} deployed APIs: remove one")]
    TooManyApis,
    #[error("api_id: the grant's `apis_max` of {0} is reached: remove an API")]
    QuotaReached(u32),
    #[error("stages: an API can have at most {STAGES_MAX} stages")]
    TooManyStages,
    #[error(
        "document: the current and previous deployments of all stages would exceed \
         {API_BYTES_MAX} bytes: remove a stage, or promote one deployment to several"
    )]
    TooLarge,
}

impl Deployments {
    /// Returns the revision that a change to this API must expect.
    pub fn revision_of(&self, api: &str) -> u64 {
        self.apis.get(api).map_or(self.absent_revision, |api| api.revision)
    }

    pub fn stage(&self, api: &str, stage: &str) -> Option<&DeployedStage> {
        self.apis.get(api)?.stages.get(stage)
    }

    pub fn document(&self, api: &str, number: u64) -> Result<&StoredDocument, DeployRejection> {
        let stored = self.apis.get(api).and_then(|api| api.deployments.get(&number));
        stored.map(|stored| &stored.document).ok_or(DeployRejection::UnknownDeployment(number))
    }

    /// Returns the receipt of a request, if it was applied. Fails if its ID was used for another
    /// request.
    pub fn receipt(
        &self,
        api: &str,
        request: DeployRequestId,
    ) -> Result<Option<Receipt>, DeployRejection> {
        let mut receipts = self.apis.get(api).into_iter().flat_map(|api| &api.receipts);
        match receipts.find(|receipt| receipt.request.id == request.id) {
            Some(receipt) if receipt.request != request => Err(DeployRejection::RequestReused),
            found => Ok(found.copied()),
        }
    }

    /// Whether the API still has the receipts of all requests that were applied after `revision`.
    pub fn has_receipts_after(&self, api: &str, revision: u64) -> bool {
        self.apis.get(api).map_or(self.absent_revision, |api| api.receipts_after) <= revision
    }

    /// Whether further changes can have led from `earlier` to these deployments, as far as the
    /// revision and the receipts show.
    pub fn may_follow(&self, earlier: &Deployments) -> bool {
        let lacks_last_receipt = |id: &str, api: &DeployedApi| {
            let Some(receipt) = api.receipts.back() else { return false };
            let is_kept = self.apis.get(id).is_some_and(|api| api.receipts.contains(receipt));
            !is_kept && self.has_receipts_after(id, receipt.revision.saturating_sub(1))
        };
        self.revision >= earlier.revision
            && !earlier.apis.iter().any(|(id, api)| lacks_last_receipt(id, api))
    }

    /// Applies a change. If it is rejected, nothing changes.
    pub fn apply(&mut self, change: &DeploymentChange) -> Result<(), DeployRejection> {
        let api = self.preview(change)?;
        debug_assert!(api.revision > self.revision, "a revision returns");
        debug_assert!(api.needed_deployments().all(|number| api.deployments.contains_key(&number)));
        self.revision = api.revision;
        if api.stages.is_empty() {
            self.apis.remove(&change.api);
            self.absent_revision = api.revision;
        } else {
            self.apis.insert(change.api.clone(), Arc::new(api));
        }
        Ok(())
    }

    /// Returns the API as the change would leave it, without applying the change.
    pub fn preview(&self, change: &DeploymentChange) -> Result<DeployedApi, DeployRejection> {
        let actual = match &change.action {
            DeploymentAction::Deploy(_) | DeploymentAction::Close(_) => {
                Some(self.revision_of(&change.api))
            }
            DeploymentAction::Remove(name) => {
                self.stage(&change.api, name).and_then(|stage| stage.closing_since)
            }
        };
        if actual != Some(change.expected) {
            return Err(DeployRejection::RevisionChanged);
        }

        let mut api = match self.apis.get(&change.api) {
            Some(stored) => DeployedApi::clone(stored),
            None => DeployedApi { receipts_after: self.absent_revision, ..DeployedApi::default() },
        };
        api.revision = self.revision + 1;
        match &change.action {
            DeploymentAction::Deploy(deploy) => {
                // An API without stages does not exist yet.
                if api.stages.is_empty() {
                    self.check_new_api(&change.api, deploy.quota.as_ref())?;
                }
                api.deploy(deploy)?;
                api.record_precedence(change.precedence.clone());
            }
            DeploymentAction::Close(name) => {
                let stage = api.stages.get_mut(name).ok_or(DeployRejection::UnknownStage)?;
                stage.closing_since.get_or_insert(api.revision);
            }
            DeploymentAction::Remove(name) => {
                api.stages.remove(name);
                if let Some(precedence) = &mut api.precedence {
                    precedence.first_stages.remove(name);
                }
            }
        }
        Ok(api)
    }

    /// Checks that a further API with this ID may be created.
    fn check_new_api(&self, id: &str, quota: Option<&Quota>) -> Result<(), DeployRejection> {
        if self.apis.keys().any(|other| other.eq_ignore_ascii_case(id)) {
            return Err(DeployRejection::SimilarId);
        }
        if let Some(Quota { prefix, apis_max }) = quota
            && self.apis.keys().filter(|id| id.starts_with(&**prefix)).count() >= *apis_max as usize
        {
            return Err(DeployRejection::QuotaReached(*apis_max));
        }
        if self.apis.len() >= APIS_MAX {
            return Err(DeployRejection::TooManyApis);
        }
        Ok(())
    }
}

impl DeployedApi {
    /// Returns each stage with its name and its current deployment.
    pub fn current_deployments(
        &self,
    ) -> impl Iterator<Item = (&Arc<str>, &DeployedStage, &Deployment)> {
        self.stages.iter().filter_map(|(name, stage)| {
            let deployment = self.deployments.get(&stage.current())?;
            Some((name, stage, deployment))
        })
    }

    /// Returns the number of the stored deployment that `source` names or equals.
    ///
    /// An equal document keeps its number. Otherwise deploying the same document twice would make
    /// it both the current and the previous deployment, and a rollback would have no effect.
    pub fn number_of(&self, source: &DocumentSource) -> Option<u64> {
        let found = self.deployments.iter().find(|(number, stored)| match source {
            DocumentSource::New(document) => stored.document == *document,
            DocumentSource::Stored(wanted) => *number == wanted,
        });
        found.map(|(number, _)| *number)
    }

    /// Stores the document if it is new, points the stages at it, and adds a receipt.
    fn deploy(&mut self, deploy: &Deploy) -> Result<(), DeployRejection> {
        let number = match (self.number_of(&deploy.source), &deploy.source) {
            (Some(number), _) => number,
            (None, DocumentSource::Stored(number)) => {
                return Err(DeployRejection::UnknownDeployment(*number));
            }
            (None, DocumentSource::New(document)) => {
                let authorship = deploy.authorship.clone();
                let deployment = Deployment { document: document.clone(), authorship };
                self.last_number += 1;
                self.deployments.insert(self.last_number, deployment);
                self.last_number
            }
        };

        for name in &deploy.stages {
            let stage = self.stages.entry(name.clone()).or_default();
            if stage.closing_since.is_some() {
                return Err(DeployRejection::Closing(name.clone()));
            }
            stage.is_restoring = deploy.is_restoring;
            if stage.current() != number {
                stage.history.insert(0, (number, deploy.authorship.clone()));
                stage.history.truncate(DEPLOYMENTS_MAX);
            }
        }
        if self.stages.len() > STAGES_MAX {
            return Err(DeployRejection::TooManyStages);
        }

        // Add the receipt, and drop the oldest ones beyond the limit.
        let request = deploy.request;
        self.receipts.push_back(Receipt { request, deployment: number, revision: self.revision });
        let excess = self.receipts.len().saturating_sub(RECEIPTS_MAX);
        for dropped in self.receipts.drain(..excess) {
            self.receipts_after = dropped.revision;
        }

        self.drop_excess_deployments()
    }

    /// Replaces the precedence, but keeps the old `first_stages`: a stage stays in that set until
    /// it is removed.
    fn record_precedence(&mut self, mut new: Option<Precedence>) {
        if let Some(old) = self.precedence.take()
            && let Some(new) = &mut new
        {
            new.first_stages.extend(old.first_stages);
        }
        self.precedence = new;
    }

    /// Drops the oldest deployments that no stage needs, until the API is within its limits.
    fn drop_excess_deployments(&mut self) -> Result<(), DeployRejection> {
        let needed: BTreeSet<_> = self.needed_deployments().collect();
        while self.deployments.len() > DEPLOYMENTS_MAX || self.bytes() > API_BYTES_MAX {
            let oldest = self.deployments.keys().copied().find(|number| !needed.contains(number));
            self.deployments.remove(&oldest.ok_or(DeployRejection::TooLarge)?);
        }
        for stage in self.stages.values_mut() {
            stage.history.retain(|(number, _)| self.deployments.contains_key(number));
        }
        Ok(())
    }

    /// Returns the numbers of the deployments that must be kept: each stage's current and previous
    /// one.
    fn needed_deployments(&self) -> impl Iterator<Item = u64> {
        self.stages.values().flat_map(|stage| stage.previous().into_iter().chain([stage.current()]))
    }

    fn bytes(&self) -> usize {
        self.deployments.values().map(|stored| stored.document.text.len()).sum()
    }
}

impl DeployedStage {
    /// Returns the number of the current deployment, or 0 if there is none yet.
    pub fn current(&self) -> u64 {
        self.history.first().map_or(0, |(number, _)| *number)
    }

    /// Returns the number of the deployment before the current one.
    pub fn previous(&self) -> Option<u64> {
        self.history.get(1).map(|(number, _)| *number)
    }
}
