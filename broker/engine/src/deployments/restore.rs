//! Performs the steps that the core decides for restoring a *stage* (one instance of an API) from a
//! backup, with the API's earlier *deployments* (versions).
//!
//! Only the stage's current deployment is checked. An earlier one is checked when someone rolls
//! back to it, so it cannot block the restore.

use std::sync::Arc;

use posthorn_cluster::deployments::restore::{RestoreStep, StagePast, StageRestore};
use posthorn_cluster::deployments::{DocumentSource, StoredDocument};
use posthorn_cluster::directory::{Directory, VERSION_7};
use posthorn_config::deployed::{Document, Review};

use crate::deployments::{
    DeployError, DeployOperation, DeployRequest, Deployed, Deployer, stored_form,
};

impl Deployer {
    /// Converts the documents in a backup to the form in which they are stored, without checking
    /// them. A text that is not the JSON of an API file with this API becomes `None`.
    pub async fn read_unchecked(
        &self,
        api: Arc<str>,
        texts: Vec<String>,
    ) -> Result<Vec<Option<StoredDocument>>, DeployError> {
        let deployed_api = self.read().await?.apis.get(&api).cloned();
        let convert = move || {
            let convert_one = |text: &String| {
                let document = Document::stored(&api, Document::FORMAT, text)?;
                Some(stored_form(&document, deployed_api.as_deref()))
            };
            texts.iter().map(convert_one).collect()
        };
        self.participant.compiler.run(convert).await.ok_or(DeployError::Busy)
    }

    /// Returns the number that each document has in this node's replica, or 0 if it is not stored.
    pub fn numbers_of(&self, api: &str, documents: &[Option<StoredDocument>]) -> Vec<u64> {
        let replica = self.consensus.replica();
        let api = replica.read(|directory| directory.deployments().apis.get(api).cloned());
        let number_of = |document: &Option<StoredDocument>| {
            api.as_ref()?.number_of(&DocumentSource::New(document.clone()?))
        };
        documents.iter().map(|document| number_of(document).unwrap_or_default()).collect()
    }
}

impl DeployOperation<'_> {
    /// Checks the current deployment at all nodes, replays the past, and then deploys.
    pub(super) async fn restore(
        &mut self,
        request: &DeployRequest,
        restore: &StageRestore,
    ) -> Result<Deployed, DeployError> {
        let mut restore = restore.clone();
        let deployments = self.deployer.read().await?;
        let version = self.deployer.consensus.replica().read(Directory::version);
        let lost_precedence = restore.precedence.take_if(|_| version < VERSION_7);
        // The steps check that nobody else has deployed to the stage. The API's revision cannot
        // show that, because an earlier attempt of this call may have changed it.
        let mut request =
            DeployRequest { expected: None, restore: Some(restore.clone()), ..request.clone() };
        if deployments.receipt(&request.api, request.deploy.request)?.is_some() {
            return self.deploy(&request).await;
        }
        if let RestoreStep::Unchanged(number) = restore.step(&deployments) {
            let revision = self.deployer.revision(deployments.revision_of(&request.api));
            return Ok(Deployed { number, revision, nodes: 0, review: Review::default() });
        }

        let mut preview =
            self.deploy(&DeployRequest { is_dry_run: true, ..request.clone() }).await?;
        // Check this only before the replay. The replay takes the ID, and the nodes then reject
        // their files at different times.
        preview.review.needs_force.extend(request.check_unreviewed_files(&self.nodes_with_file));
        if lost_precedence.is_some_and(|precedence| !precedence.is_behind_file) {
            preview.review.needs_force.push(format!(
                "`{}` loses its precedence over files at protocol version {version}: to keep it, \
                 remove `cluster.protocol_version_max`, and restart the nodes",
                request.api
            ));
        }

        let api = deployments.apis.get(&request.api).map(Arc::as_ref);
        if !restore.past.fits_into(api) {
            if restore.past.has_other_deployments() {
                let StageRestore { api, stage, .. } = &restore;
                preview.review.warnings.push(format!(
                    "{api}/{stage} is restored without its earlier deployments, because the API \
                     has no room for them"
                ));
            }
            restore.past = StagePast::default();
        }
        if request.is_dry_run {
            return Ok(preview);
        }
        if !preview.review.needs_force.is_empty() && !request.is_forced {
            return Err(DeployError::NeedsForce(preview.review.needs_force));
        }

        let revision = loop {
            match self.decide_next_step(|directory| restore.step(directory.deployments())).await? {
                RestoreStep::Propose(change) => self.propose(change).await?,
                RestoreStep::Serve(revision) => break revision,
                RestoreStep::Unchanged(number) => return Ok(Deployed { number, ..preview }),
                RestoreStep::Rejected(rejection) => return Err(rejection.into()),
            }
        };
        request.expected = Some(self.deployer.revision(revision));
        let mut deployed = self.deploy(&request).await?;
        deployed.review.warnings.extend(preview.review.warnings);
        Ok(deployed)
    }
}
