//! `posthorn apis list`, `get` and `remove`: show and remove deployed *stages* (instances of an
//! API, such as `chat/prod`). Each stage serves one *deployment*, an uploaded version of the API.

use posthorn_base::clock::epoch_ms;
use posthorn_proto::v1::{DeployedApi, DeployedStage, RemoveStageRequest, StageChange};
use serde_json::{Value, json};

use super::arguments::{GetArguments, ListArguments, RemoveArguments, StagePath};
use super::service::DeploymentClient;
use super::{fail, report, report_json};
use crate::cli::Exit;
use crate::cli::print::{self, Table, plural};
use crate::cli::setup::import;

pub(super) async fn list(arguments: &ListArguments) -> Result<(), Exit> {
    let mut service = DeploymentClient::connect(&arguments.call).await?;
    let apis = match &arguments.api_id {
        Some(api_id) => vec![service.api(api_id).await?],
        None => service.list_all().await?.apis,
    };
    let stages = apis.iter().flat_map(|api| api.stages.iter().map(move |stage| (api, stage)));
    if arguments.json {
        for (api, stage) in stages {
            print::json(&json_of(api, stage))?;
        }
        return Ok(());
    }
    let mut table = Table::new(&["STAGE", "DEPLOYMENT", "STATE", "DIGEST", "AGE", "BY", "NOTE"]);
    for (api, stage) in stages {
        push_stage_rows(&mut table, api, stage);
    }
    print::text(&table.render(print::is_coloured()))
}

/// Prints the API definition that a stage serves.
pub(super) async fn get(arguments: &GetArguments) -> Result<(), Exit> {
    let mut service = DeploymentClient::connect(&arguments.call).await?;
    let (api, stage) = service.settled_stage(&arguments.stage_path).await?;
    let document = service.document(&api.api_id, stage.deployment).await?;
    if arguments.json {
        return print::json(&document);
    }
    match import::yaml(&document) {
        // Print YAML only if it has no control characters besides line ends and tabs.
        Ok(yaml) if yaml.split(['\n', '\t']).all(|part| print::plain(part) == part) => {
            print::text(&yaml)
        }
        // JSON is YAML, too, and can escape each character that a terminal would obey.
        _ => print::text(&print::escape_json(&format!("{document:#}\n"))),
    }
}

/// Removes a stage. At a terminal, it first asks for a confirmation.
pub(super) async fn remove(arguments: &RemoveArguments) -> Result<(), Exit> {
    let path = &arguments.stage_path;
    let mut service = DeploymentClient::connect(&arguments.call).await?;
    let (api, stage) = service.stage(path).await?;
    if !arguments.yes && print::can_confirm() {
        confirm_removal(path, api.stages.len() == 1)?;
    }

    let request = RemoveStageRequest {
        api_id: api.api_id,
        stage: stage.name,
        expected_revision: api.revision,
    };
    let removed = service.remove(&request).await?;

    // `removed` is `None` if the stage was removed, but the response was lost.
    let closed = removed.map(|removed| removed.closed);
    let is_api_removed = removed.map_or(api.stages.len() == 1, |removed| removed.is_api_removed);
    if arguments.json {
        report_json(&json!({
            "api_id": path.api_id, "stage": path.stage, "closed": closed, "is_api_removed": is_api_removed,
        }));
        return Ok(());
    }
    let closed = closed.map(|count| format!(", and closed {}", plural(count, "connection")));
    report(&format!("removed {path}{}", closed.unwrap_or_default()));
    if is_api_removed {
        report(&format!("removed the API {}, which had no other stage", path.api_id));
    }
    Ok(())
}

/// Asks the user to confirm. `is_last` says whether the API has no other stage.
fn confirm_removal(path: &StagePath, is_last: bool) -> Result<(), Exit> {
    print::hint(&format!("This closes the connections of {path}, and deletes its histories."));
    if is_last {
        print::hint("It is the last stage, so the API and all its deployments are deleted, too.");
    }
    if print::confirm() {
        return Ok(());
    }
    Err(fail(Exit::Failed, &format!("{path} was not removed"), None))
}

/// Adds a row for each stored deployment that a stage has served. The first is the current one.
fn push_stage_rows(table: &mut Table, api: &DeployedApi, stage: &DeployedStage) {
    for (index, change) in stage.history.iter().enumerate() {
        let stored = api.deployments.iter().find(|stored| stored.number == change.deployment);
        let is_current = index == 0;
        let digest =
            if is_current { Some(&stage.digest) } else { stored.map(|stored| &stored.digest) };
        let state = if is_current { Some(state_of(api, stage)) } else { None };
        let age_ms = epoch_ms().saturating_sub(change.at_ms.unsigned_abs());
        table.push(vec![
            format!("{}/{}", api.api_id, stage.name).into(),
            change.deployment.to_string().into(),
            state.into(),
            digest.into(),
            print::duration(age_ms).into(),
            change.author.clone().into(),
            (!change.note.is_empty()).then_some(&change.note).into(),
        ]);
    }
}

fn json_of(api: &DeployedApi, stage: &DeployedStage) -> Value {
    let history = stage.history.iter().map(|StageChange { deployment, author, at_ms, note }| {
        json!({ "deployment": deployment, "author": author, "at_ms": at_ms, "note": note })
    });
    json!({
        "api_id": api.api_id,
        "stage": stage.name,
        "deployment": stage.deployment,
        "previous_deployment": (stage.previous_deployment != 0).then_some(stage.previous_deployment),
        "digest": stage.digest,
        "revision": api.revision,
        "state": state_of(api, stage),
        "history": history.collect::<Value>(),
    })
}

/// Returns `restoring` or `closing` while the stage is being restored or removed, `hidden` if the
/// node serves an API file with the same ID instead, and otherwise `current`.
fn state_of(api: &DeployedApi, stage: &DeployedStage) -> &'static str {
    if stage.is_restoring {
        "restoring"
    } else if stage.is_closing {
        "closing"
    } else if api.is_hidden_by_file {
        "hidden"
    } else {
        "current"
    }
}
