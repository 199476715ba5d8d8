//! The arguments of the commands for deployments.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use crate::cli::api_client::access::ApiArguments;

#[derive(clap::Subcommand)]
pub(in crate::cli) enum DeploymentCommand {
    /// Deploy an API file to a stage, or promote one stage's deployment to another.
    ///
    /// Needs the permission `API/*/deploy`, and a grant in the nodes' `deployed_apis`. Prints the
    /// differences, and succeeds once every node serves the new deployment. Clients stay connected.
    Deploy(DeployArguments),
    /// Roll a stage back to its previous deployment. A second rollback undoes the first.
    Rollback(RollbackArguments),
    /// List, show, export, restore and remove deployed APIs.
    #[command(subcommand)]
    Apis(ApisCommand),
}

#[derive(clap::Subcommand)]
pub(in crate::cli) enum ApisCommand {
    /// List the deployed stages, or the history of one API. APIs from the nodes' files are not
    /// listed.
    List(ListArguments),
    /// Print the API file that a stage serves. Needs the permission `API/*/deploy`.
    Get(GetArguments),
    /// Back up the APIs that you may deploy, with their earlier deployments, and the bans that you
    /// may list. Fails if no stage is deployed.
    Export(ExportArguments),
    /// Restore the bans and the stages of an export that the cluster lacks. A stage that is in
    /// service keeps its deployment and its URLs, so the command is safe to retry.
    ///
    /// Needs the permission `API/*/deploy`. Bans, earlier deployments and the precedence over files
    /// also need `admin`. Waits for a cluster that is still forming.
    Restore(RestoreArguments),
    /// Close a stage's connections, delete its histories, and remove it. Removing the last stage
    /// deletes the API's deployments.
    Remove(RemoveArguments),
}

#[derive(clap::Args)]
pub(super) struct CallArguments {
    #[command(flatten)]
    pub api: ApiArguments,
    /// Keep retrying for this many seconds while the cluster is unavailable or a call's outcome is
    /// unknown.
    #[arg(long, default_value_t = 60, value_name = "SECONDS", value_parser = clap::value_parser!(u16).range(1..))]
    pub timeout_s: u16,
}

#[derive(clap::Args)]
pub(super) struct ChangeArguments {
    /// Check the change at every node and print its differences, but change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Allow a change that removes a stage's check of clients, or the API's hub.
    #[arg(long)]
    pub force: bool,
    /// Deploy even if a configuration file of the nodes defines the same API. Nodes serve the
    /// deployment once the file is removed.
    #[arg(long)]
    pub behind_file: bool,
    /// A note for the stage's history, such as a commit. At most 256 bytes.
    #[arg(long, value_name = "TEXT")]
    pub note: Option<String>,
    /// Print one line of JSON per change: `api_id`, `stages`, `deployment`, `revision`, `nodes`,
    /// `dry_run`, `warnings`, `needs_force`, and `differences` with `stage`, `key`, `before`,
    /// `after`.
    #[arg(long)]
    pub json: bool,
}

#[derive(clap::Args)]
pub(in crate::cli) struct DeployArguments {
    /// An API file in YAML or JSON, such as the output of `posthorn import`. Several APIs are all
    /// checked first, and then deployed one by one.
    #[arg(value_name = "FILE", required_unless_present = "promote")]
    pub(super) file: Option<PathBuf>,
    /// Instead of a file, use the deployment that this stage serves. The target keeps its own
    /// settings.
    #[arg(long, value_name = "API/STAGE", conflicts_with = "file", requires = "stages")]
    pub(super) promote: Option<StagePath>,
    /// The stage to change. Can be repeated. Required unless each API of the file has only one
    /// stage.
    #[arg(long = "stage", value_name = "STAGE")]
    pub(super) stages: Vec<String>,
    #[command(flatten)]
    pub(super) change: ChangeArguments,
    #[command(flatten)]
    pub(super) call: CallArguments,
}

#[derive(clap::Args)]
pub(in crate::cli) struct RollbackArguments {
    /// The stage, such as chat/prod.
    #[arg(value_name = "API/STAGE")]
    pub(super) stage_path: StagePath,
    /// Use this deployment instead of the previous one. `posthorn apis list API` shows the numbers.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) to: Option<u64>,
    #[command(flatten)]
    pub(super) change: ChangeArguments,
    #[command(flatten)]
    pub(super) call: CallArguments,
}

#[derive(clap::Args)]
pub(in crate::cli) struct ListArguments {
    /// List only this API, with the earlier deployments of each stage.
    #[arg(value_name = "API")]
    pub(super) api_id: Option<String>,
    /// Print one line of JSON per stage: `api_id`, `stage`, `deployment`, `previous_deployment`,
    /// `digest`, `revision`, `state`, and `history` with `deployment`, `author`, `at_ms`, `note`.
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) call: CallArguments,
}

#[derive(clap::Args)]
pub(in crate::cli) struct GetArguments {
    /// The stage, such as chat/prod.
    #[arg(value_name = "API/STAGE")]
    pub(super) stage_path: StagePath,
    /// Print JSON instead of YAML.
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) call: CallArguments,
}

#[derive(clap::Args)]
pub(in crate::cli) struct ExportArguments {
    /// Write or replace this file, with mode 0600. A newer or more complete export, or one of
    /// another cluster or generation, is renamed first. The default is standard output.
    #[arg(long, value_name = "FILE")]
    pub(super) output: Option<PathBuf>,
    /// Print the export in one line. With --output, print JSON: `file`, `stages`, `revision`,
    /// `bans`, `omissions`.
    #[arg(long)]
    pub(super) json: bool,
    /// Succeed also if no stage is deployed, as in a cluster whose APIs are all in files.
    #[arg(long)]
    pub(super) allow_no_stages: bool,
    /// Let the node respond from its own data, without a quorum. It may lack changes that other
    /// nodes have.
    #[arg(long)]
    pub(super) stale: bool,
    /// Instead of calling a node, read the data directory of a stopped one. The directory does not
    /// change.
    #[arg(long, value_name = "DIR", conflicts_with = "stale")]
    pub(super) data_dir: Option<PathBuf>,
    /// The generation to read with --data-dir. The default is the latest one that has formed.
    #[arg(long, value_name = "NUMBER", requires = "data_dir")]
    pub(super) generation: Option<u32>,
    #[command(flatten)]
    pub(super) call: CallArguments,
}

#[derive(clap::Args)]
pub(in crate::cli) struct RestoreArguments {
    /// The output of `posthorn apis export`, or a node's `deployments.json`. With a node's
    /// `data_dir`, the command reads the latest generation that has another cluster's data. Of
    /// several files or directories, it restores the newest.
    #[arg(value_name = "FILE", required = true)]
    pub(super) files: Vec<PathBuf>,
    /// Restore only this API, from the newest export that has it.
    #[arg(long, value_name = "ID")]
    pub(super) api_id: Option<String>,
    #[command(flatten)]
    pub(super) change: ChangeArguments,
    #[command(flatten)]
    pub(super) call: CallArguments,
}

#[derive(clap::Args)]
pub(in crate::cli) struct RemoveArguments {
    /// The stage, such as chat/dev.
    #[arg(value_name = "API/STAGE")]
    pub(super) stage_path: StagePath,
    /// Do not ask for a confirmation. Without a terminal, the command never asks.
    #[arg(long)]
    pub(super) yes: bool,
    /// Print JSON: `api_id`, `stage`, `closed`, `is_api_removed`.
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) call: CallArguments,
}

/// A stage, written as `API/STAGE`.
#[derive(Clone)]
pub(super) struct StagePath {
    pub api_id: String,
    pub stage: String,
}

impl FromStr for StagePath {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<StagePath, Self::Err> {
        let parts: Vec<_> = text.strip_prefix('/').unwrap_or(text).split('/').collect();
        match parts[..] {
            [api_id, stage] if !api_id.is_empty() && !stage.is_empty() => {
                Ok(StagePath { api_id: api_id.to_owned(), stage: stage.to_owned() })
            }
            _ => Err("expected an API and a stage, such as chat/prod"),
        }
    }
}

impl fmt::Display for StagePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.api_id, self.stage)
    }
}
