//! The deployed APIs: unchangeable documents, and stages that point at them. This is a part of the
//! directory, which never parses a document.
//!
//! Invariants:
//!
//! * A change applies only at the revision that it expects, and no revision of an API returns. So
//!   it applies at most once, and a late attempt neither undoes a rollback nor revives an API.
//! * Each API has a stage, and the current and previous deployments of each stage are stored.

pub mod memory;
pub mod removal;
pub mod rollout;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

pub const APIS_MAX: usize = 100;
pub const STAGES_MAX: usize = 10;
/// The limit for an API's deployments, and for the history of each stage.
pub const DEPLOYMENTS_MAX: usize = 25;
pub const API_BYTES_MAX: usize = 1024 * 1024;
const RECEIPTS_MAX: usize = 64;

/// All deployed APIs. Cloning is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Deployments {
    /// The number of changes so far.
    pub revision: u64,
    /// The revision of the latest removal of an API. Every absent API has it.
    pub absent_revision: u64,
    pub apis: BTreeMap<Arc<str>, Arc<DeployedApi>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeployedApi {
    /// The revision of its latest change.
    pub revision: u64,
    pub last_number: u64,
    pub deployments: BTreeMap<u64, Deployment>,
    pub stages: BTreeMap<Arc<str>, Stage>,
    /// The latest requests, the newest last.
    pub receipts: VecDeque<Receipt>,
    /// Each request that was applied after this revision has its receipt.
    pub receipts_after: u64,
    /// `None` if its latest deployment began before protocol version 7.
    pub precedence: Option<Precedence>,
}

/// Records which names a deployed API had before any file. A node that starts later cannot tell.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Precedence {
    /// Whether the latest deployment allows a file to hide the API.
    pub is_behind_file: bool,
    /// The stages that were deployed while no file of another API had a stage of their name.
    pub first_stages: BTreeSet<Arc<str>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deployment {
    pub document: StoredDocument,
    pub authorship: Authorship,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredDocument {
    pub format: u32,
    pub text: Arc<str>,
    /// The digest omits secrets, so it is only for display.
    pub digest: Arc<str>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Authorship {
    pub author: Arc<str>,
    pub at_ms: u64,
    pub note: Arc<str>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stage {
    /// The numbers of its deployments, the current one first.
    pub history: Vec<(u64, Authorship)>,
    /// The revision at which its removal began.
    pub closing_since: Option<u64>,
}

/// The result of a request, for its repetitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {
    pub request: RequestId,
    pub deployment: u64,
    pub revision: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestId {
    pub id: u64,
    /// A hash of the request, which shows that an ID is used for another one.
    pub content: u64,
}

/// A command of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub api: Arc<str>,
    /// The API's revision. For [`Action::Remove`], the stage's [`Stage::closing_since`].
    pub expected: u64,
    pub action: Action,
    /// Only [`Action::Deploy`] uses it.
    pub precedence: Option<Precedence>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Deploy(Deploy),
    Close(Arc<str>),
    Remove(Arc<str>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deploy {
    pub request: RequestId,
    pub source: Source,
    pub stages: BTreeSet<Arc<str>>,
    pub authorship: Authorship,
    /// The command carries this, because the settings of the nodes may differ.
    pub quota: Option<Quota>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    New(StoredDocument),
    Stored(u64),
}

/// The limit of a grant for the APIs whose IDs have a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quota {
    pub prefix: Arc<str>,
    pub apis_max: u32,
}

/// Why a change does not apply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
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
    pub fn revision_of(&self, api: &str) -> u64 {
        self.apis.get(api).map_or(self.absent_revision, |api| api.revision)
    }

    pub fn stage(&self, api: &str, stage: &str) -> Option<&Stage> {
        self.apis.get(api)?.stages.get(stage)
    }

    pub fn document(&self, api: &str, number: u64) -> Result<&StoredDocument, Rejection> {
        let stored = self.apis.get(api).and_then(|api| api.deployments.get(&number));
        stored.map(|stored| &stored.document).ok_or(Rejection::UnknownDeployment(number))
    }

    /// The result of a request, if it was applied.
    pub fn receipt(&self, api: &str, request: RequestId) -> Result<Option<Receipt>, Rejection> {
        let mut receipts = self.apis.get(api).into_iter().flat_map(|api| &api.receipts);
        match receipts.find(|receipt| receipt.request.id == request.id) {
            Some(receipt) if receipt.request != request => Err(Rejection::RequestReused),
            found => Ok(found.copied()),
        }
    }

    /// Whether a request that expects this revision would still have its receipt.
    pub fn has_receipts_after(&self, api: &str, revision: u64) -> bool {
        self.apis.get(api).map_or(self.absent_revision, |api| api.receipts_after) <= revision
    }

    pub fn apply(&mut self, change: &Change) -> Result<(), Rejection> {
        let api = self.preview(change)?;
        debug_assert!(api.revision > self.revision, "a revision returns");
        debug_assert!(api.needed().all(|number| api.deployments.contains_key(&number)));
        self.revision = api.revision;
        if api.stages.is_empty() {
            self.apis.remove(&change.api);
            self.absent_revision = api.revision;
        } else {
            self.apis.insert(change.api.clone(), Arc::new(api));
        }
        Ok(())
    }

    /// The API as a change would leave it.
    pub fn preview(&self, change: &Change) -> Result<DeployedApi, Rejection> {
        let current = match &change.action {
            Action::Deploy(_) | Action::Close(_) => Some(self.revision_of(&change.api)),
            Action::Remove(name) => self.stage(&change.api, name).and_then(|own| own.closing_since),
        };
        if current != Some(change.expected) {
            return Err(Rejection::RevisionChanged);
        }
        let new = DeployedApi { receipts_after: self.absent_revision, ..DeployedApi::default() };
        let mut api = self.apis.get(&change.api).map_or(new, |api| DeployedApi::clone(api));
        api.revision = self.revision + 1;
        match &change.action {
            Action::Deploy(deploy) => {
                if api.stages.is_empty() {
                    self.check_new_api(&change.api, deploy.quota.as_ref())?;
                }
                api.deploy(deploy)?;
                api.record_precedence(change.precedence.clone());
            }
            Action::Close(name) => {
                let stage = api.stages.get_mut(name).ok_or(Rejection::UnknownStage)?;
                stage.closing_since.get_or_insert(api.revision);
            }
            Action::Remove(name) => {
                api.stages.remove(name);
                if let Some(precedence) = &mut api.precedence {
                    precedence.first_stages.remove(name);
                }
            }
        }
        Ok(api)
    }

    fn check_new_api(&self, id: &str, quota: Option<&Quota>) -> Result<(), Rejection> {
        if self.apis.keys().any(|other| other.eq_ignore_ascii_case(id)) {
            return Err(Rejection::SimilarId);
        }
        if let Some(Quota { prefix, apis_max }) = quota
            && self.apis.keys().filter(|id| id.starts_with(&**prefix)).count() >= *apis_max as usize
        {
            return Err(Rejection::QuotaReached(*apis_max));
        }
        if self.apis.len() >= APIS_MAX { Err(Rejection::TooManyApis) } else { Ok(()) }
    }
}

impl DeployedApi {
    /// Each stage with its current deployment.
    pub fn current(&self) -> impl Iterator<Item = (&Arc<str>, &Stage, &Deployment)> {
        let stages = self.stages.iter();
        stages.filter_map(|(name, own)| Some((name, own, self.deployments.get(&own.current())?)))
    }

    /// An equal document keeps its number. Otherwise a repeated job would replace the target of a
    /// rollback with the current document.
    pub fn number_of(&self, source: &Source) -> Option<u64> {
        let found = self.deployments.iter().find(|(number, stored)| match source {
            Source::New(document) => stored.document == *document,
            Source::Stored(wanted) => *number == wanted,
        });
        found.map(|(number, _)| *number)
    }

    fn deploy(&mut self, deploy: &Deploy) -> Result<(), Rejection> {
        let number = match (self.number_of(&deploy.source), &deploy.source) {
            (Some(number), _) => number,
            (None, Source::Stored(number)) => return Err(Rejection::UnknownDeployment(*number)),
            (None, Source::New(document)) => {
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
                return Err(Rejection::Closing(name.clone()));
            }
            if stage.current() != number {
                stage.history.insert(0, (number, deploy.authorship.clone()));
                stage.history.truncate(DEPLOYMENTS_MAX);
            }
        }
        if self.stages.len() > STAGES_MAX {
            return Err(Rejection::TooManyStages);
        }
        let request = deploy.request;
        self.receipts.push_back(Receipt { request, deployment: number, revision: self.revision });
        for dropped in self.receipts.drain(..self.receipts.len().saturating_sub(RECEIPTS_MAX)) {
            self.receipts_after = dropped.revision;
        }
        self.drop_oldest()
    }

    /// A stage stays the first of its name until it is removed.
    fn record_precedence(&mut self, mut new: Option<Precedence>) {
        if let Some((new, old)) = new.as_mut().zip(self.precedence.take()) {
            new.first_stages.extend(old.first_stages);
        }
        self.precedence = new;
    }

    fn drop_oldest(&mut self) -> Result<(), Rejection> {
        let needed: BTreeSet<_> = self.needed().collect();
        while self.deployments.len() > DEPLOYMENTS_MAX || self.bytes() > API_BYTES_MAX {
            let oldest = self.deployments.keys().copied().find(|number| !needed.contains(number));
            self.deployments.remove(&oldest.ok_or(Rejection::TooLarge)?);
        }
        for stage in self.stages.values_mut() {
            stage.history.retain(|(number, _)| self.deployments.contains_key(number));
        }
        Ok(())
    }

    fn needed(&self) -> impl Iterator<Item = u64> {
        self.stages.values().flat_map(|stage| stage.previous().into_iter().chain([stage.current()]))
    }

    fn bytes(&self) -> usize {
        self.deployments.values().map(|stored| stored.document.text.len()).sum()
    }
}

impl Stage {
    pub fn current(&self) -> u64 {
        self.history.first().map_or(0, |(number, _)| *number)
    }

    pub fn previous(&self) -> Option<u64> {
        self.history.get(1).map(|(number, _)| *number)
    }
}
