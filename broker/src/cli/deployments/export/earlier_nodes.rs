//! Takes an *export* (a backup) from a node of release 0.8.0 or earlier, which lacks the call
//! `ExportDeployments`. Such an export has only the current *document* (the API's definition) of
//! each stage.

use posthorn_config::deployed::{Document, Export, ExportedStage};

use crate::cli::Exit;
use crate::cli::deployments::service::DeploymentClient;

/// Fetches the document of each stage that the caller may deploy, except stages that are being
/// removed.
///
/// The content of a deployment never changes. So the export shows the state at the moment of the
/// first call, which lists the stages, even if they change while the documents are fetched.
pub(super) async fn fetch_stages(service: &mut DeploymentClient<'_>) -> Result<Export, Exit> {
    let listed = service.list_all().await?;
    // A revision ends in a number. The export gets the revision with the highest number.
    // `absent_revision` is the revision of an API that has no deployment.
    let revisions = listed.apis.iter().map(|api| &api.revision).chain([&listed.absent_revision]);
    let number = |revision: &&String| revision.rsplit('-').next()?.parse::<u64>().ok();
    let revision = revisions.max_by_key(number).cloned().unwrap_or_default();

    let mut omissions = Vec::new();
    let mut stages = Vec::new();
    for api in &listed.apis {
        let api_id = &api.api_id;
        if !api.may_deploy {
            omissions
                .push(format!("{api_id} is left out: it needs the permission `{api_id}/*/deploy`"));
            continue;
        }
        for stage in api.stages.iter().filter(|stage| !stage.is_closing) {
            let document = service.document(api_id, stage.deployment).await?;
            // The first entry of a stage's history is its current deployment.
            stages.push(ExportedStage {
                api_id: api_id.clone(),
                stage: stage.name.clone(),
                deployment: stage.deployment,
                note: stage.history.first().map(|change| change.note.clone()).unwrap_or_default(),
                document: Document::to_stored_tree(api_id, document),
            });
        }
    }
    let lacks = "this node's release exports no bans, earlier deployments or precedence over files";
    omissions.push(lacks.to_owned());
    Ok(Export { omissions, ..Export::of_stages(revision, stages) })
}
