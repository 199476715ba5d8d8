//! One change of a deployed API, which is checked, shown and applied.
//!
//! The command first sends a dry run, which returns the differences and the API's *revision* (an
//! identifier of its current state). The real request names that revision, and fails if the API has
//! changed since. So exactly the differences that were shown are deployed.

use std::path::Path;

use posthorn_base::ids;
use posthorn_proto::v1::deploy_request::Source;
use posthorn_proto::v1::{DeployRequest, DeployResponse, Difference};
use serde_json::{Value, json};

use super::arguments::ChangeArguments;
use super::service::{DeploymentClient, located};
use super::{fail, report, report_json, warn};
use crate::cli::Exit;
use crate::cli::print::{non_empty, plural};

/// A node cuts its list of differences at this length.
const DIFFERENCES_MAX: usize = 500;

/// A change that every node has accepted in a dry run.
pub(super) struct CheckedChange<'a> {
    arguments: &'a ChangeArguments,
    /// The file that the API's definition comes from, for the locations of errors.
    file: Option<&'a Path>,
    request: DeployRequest,
    /// The response to the dry run.
    preview: DeployResponse,
}

impl ChangeArguments {
    /// Builds the request that gives these stages the deployment from `source`.
    pub(super) fn request(&self, api_id: &str, source: Source, stages: &[String]) -> DeployRequest {
        let mut stages = stages.to_vec();
        stages.sort();
        stages.dedup();
        DeployRequest {
            api_id: api_id.to_owned(),
            source: Some(source),
            stages,
            note: self.note.clone().unwrap_or_default(),
            force: self.force,
            behind_file: self.behind_file,
            ..DeployRequest::default()
        }
    }
}

impl<'a> CheckedChange<'a> {
    /// Makes the dry run, and prints its warnings. Fails if the change needs `--force` and lacks
    /// it. `file` is the source of the request's document.
    pub async fn check(
        service: &mut DeploymentClient<'_>,
        arguments: &'a ChangeArguments,
        mut request: DeployRequest,
        file: Option<&'a Path>,
    ) -> Result<CheckedChange<'a>, Exit> {
        request.dry_run = true;
        let preview = service.deploy(&request, file).await?;
        for warning in preview.warnings.iter().chain(&preview.needs_force) {
            warn(&located(&mut service.locator, file, warning));
        }

        let change = CheckedChange { arguments, file, request, preview };
        if change.preview.needs_force.is_empty() || change.request.force {
            return Ok(change);
        }

        change.print_differences();
        if arguments.json {
            report_json(&change.json(&change.preview));
        }
        let what = format!("NEEDS_FORCE: {} was not changed", change.request.api_id);
        Err(fail(Exit::Failed, &what, Some("read the warnings. If you intend this, add --force")))
    }

    /// Prints the differences of each stage. With `--json`, they are part of the result instead.
    pub fn print_differences(&self) {
        if self.arguments.json {
            return;
        }
        for stage in &self.request.stages {
            report(&format!("{}/{stage}:", self.request.api_id));
            let differences = &self.preview.differences;
            let in_stage: Vec<_> =
                differences.iter().filter(|difference| difference.stage == *stage).collect();
            for difference in &in_stage {
                report(&line_of(difference));
            }
            // The node may have cut the list, which is shared by all stages.
            if differences.len() >= DIFFERENCES_MAX {
                report("  further differences may be missing");
            } else if in_stage.is_empty() {
                report("  no differences");
            }
        }
    }

    /// Deploys the change, unless the command is a dry run. Prints and returns the result.
    pub async fn apply(
        mut self,
        service: &mut DeploymentClient<'_>,
    ) -> Result<DeployResponse, Exit> {
        if self.arguments.dry_run {
            self.print_result(&self.preview);
            return Ok(self.preview);
        }

        self.request.dry_run = false;
        self.request.expected_revision.clone_from(&self.preview.revision);
        self.request.request_id = format!("{:032x}", u128::from_le_bytes(ids::random()));
        let response = service.deploy(&self.request, self.file).await?;

        for warning in &response.warnings {
            if !self.preview.warnings.contains(warning) {
                warn(&located(&mut service.locator, self.file, warning));
                self.preview.warnings.push(warning.clone());
            }
        }
        // The revision stays the same if the stages already had this definition.
        if self.arguments.note.is_some() && response.revision == self.preview.revision {
            warn("--note is not recorded, because nothing has changed");
        }
        self.print_result(&response);
        Ok(response)
    }

    fn print_result(&self, result: &DeployResponse) {
        if self.arguments.json {
            report_json(&self.json(result));
            return;
        }

        let DeployRequest { api_id, stages, dry_run, behind_file, .. } = &self.request;
        let paths: Vec<_> = stages.iter().map(|stage| format!("/{api_id}/{stage}")).collect();
        let paths = paths.join(", ");
        let nodes = plural(result.nodes.into(), "node");
        let number = result.deployment;
        if *dry_run {
            report(&format!("dry run: {nodes} checked {paths}, and nothing was changed"));
        } else if *behind_file {
            report(&format!(
                "deployment {number} is stored at {nodes}, and is live once no file defines the API: {paths}"
            ));
        } else {
            report(&format!("deployment {number} is live at {nodes}: {paths}"));
        }
    }

    fn json(&self, result: &DeployResponse) -> Value {
        json!({
            "api_id": self.request.api_id,
            "stages": self.request.stages,
            // The number is 0 in the dry run of a new definition.
            "deployment": (result.deployment != 0).then_some(result.deployment),
            "revision": result.revision,
            "nodes": result.nodes,
            "dry_run": self.request.dry_run,
            "differences": self.preview.differences.iter().map(difference_json).collect::<Value>(),
            "warnings": self.preview.warnings,
            "needs_force": self.preview.needs_force,
        })
    }
}

/// Returns the JSON of a difference. A setting that is absent is null.
fn difference_json(Difference { stage, key, before, after }: &Difference) -> Value {
    json!({ "stage": stage, "key": key, "before": non_empty(before), "after": non_empty(after) })
}

/// Formats a difference as a line of a diff.
fn line_of(Difference { key, before, after, .. }: &Difference) -> String {
    match (&**before, &**after) {
        ("", _) => format!("  + {key}: {after}"),
        (_, "") => format!("  - {key}: {before}"),
        _ => format!("  ~ {key}: {before} -> {after}"),
    }
}
