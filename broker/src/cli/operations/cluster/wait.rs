//! `posthorn cluster wait`: waits until all running nodes serve certain definitions.
//!
//! *Definitions* are the reloadable sections that all nodes should share, such as `apis`. After a
//! pipeline has changed the nodes' files, each node reloads them at its own time, or rejects them
//! if they are invalid. This command tells the pipeline when the change is live everywhere.
//!
//! It polls the cluster's status, in which each node reports digests of the definitions that it
//! serves. An *obstacle* is a sentence that says why the wait is not over, such as "node 2 serves
//! another version of chat". The command succeeds when there are no obstacles. It fails early if a
//! node rejects its files during the wait.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use posthorn_config::check_apis;
use posthorn_config::output::definitions::DIGEST_DIGITS;
use posthorn_proto::v1::{Cluster, GetClusterRequest, NodeState, NodeStatus};
use serde_json::json;
use tokio::time::{Instant, timeout};
use tonic::Code;

use crate::cli::api_client::access::ApiArguments;
use crate::cli::print::plain;
use crate::cli::{Exit, print};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub(in crate::cli) struct WaitArguments {
    #[command(flatten)]
    api: ApiArguments,
    /// The digest that `posthorn check` prints for a node's configuration. No node may reject any
    /// file.
    #[arg(long, value_name = "DIGEST", value_parser = parse_digest, required_unless_present = "api_file")]
    definitions: Option<String>,
    /// Wait only for the APIs of this file or folder, whatever the files of other teams contain.
    #[arg(long, value_name = "FILE", conflicts_with = "definitions")]
    api_file: Option<PathBuf>,
    /// Fail after this many seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    timeout_s: u32,
    /// Print JSON: `definitions_digest`, `done`, and `obstacles` as a list of strings.
    #[arg(long)]
    json: bool,
}

/// The definitions that all nodes must serve.
enum Goal {
    /// The digest of all definitions.
    All(String),
    /// The digest of each API to wait for, by its ID. Other definitions do not matter.
    Apis(BTreeMap<String, String>),
}

/// The state of the command between polls.
struct DefinitionsWait<'a> {
    goal: &'a Goal,
    /// The error that each node had in its first response, by node ID, or an empty string. Such an
    /// error may be about the files from before the change, so it does not end the wait.
    first_errors: BTreeMap<u32, String>,
}

/// The result of one poll of the cluster.
#[derive(Default)]
struct WaitProgress {
    /// Empty once the definitions are live.
    obstacles: Vec<String>,
    /// Whether a node has rejected its files during the wait.
    has_failed: bool,
}

/// Polls the cluster until the goal is reached, a node rejects its files, or the time is up.
pub(super) async fn wait(arguments: &WaitArguments) -> Result<(), Exit> {
    let goal = arguments.goal()?;
    let access = arguments.api.connect().await?;
    let mut client = super::client_of(&access);
    let deadline = Instant::now() + Duration::from_secs(arguments.timeout_s.into());
    let mut wait = DefinitionsWait { goal: &goal, first_errors: BTreeMap::new() };
    let mut has_responded = false;

    loop {
        let call = client.get_cluster(access.request(GetClusterRequest {}));
        let progress = match timeout(CALL_TIMEOUT, call).await {
            Ok(Ok(response)) => {
                has_responded = true;
                wait.on_cluster(&response.into_inner().cluster.unwrap_or_default())
            }
            // An error in the first call suggests a wrong address, so it is not retried.
            Ok(Err(status)) if !has_responded || is_permanent(status.code()) => {
                return Err(arguments.api.report_error(&status));
            }
            // The change may restart the called node, so keep trying.
            Ok(Err(_)) | Err(_) => WaitProgress {
                obstacles: vec!["the node at --api does not answer".to_owned()],
                ..WaitProgress::default()
            },
        };

        if progress.obstacles.is_empty() || progress.has_failed || Instant::now() >= deadline {
            return arguments.report_result(&progress);
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Whether an error would repeat on every retry.
fn is_permanent(code: Code) -> bool {
    matches!(code, Code::Unauthenticated | Code::PermissionDenied)
}

impl DefinitionsWait<'_> {
    /// Finds the obstacles in one status of the cluster.
    fn on_cluster(&mut self, cluster: &Cluster) -> WaitProgress {
        let mut progress = WaitProgress::default();
        // Without a leader, the called node may not know all others.
        if cluster.leader_node_id.is_none() {
            progress.obstacles.push("the cluster has no leader".to_owned());
        }
        for node in &cluster.nodes {
            let id = node.node_id;
            if node.state() == NodeState::Unreachable {
                // Wait for this node only if the cluster still counts it as running, which means
                // that one of its runs has not ended.
                let mut runs = cluster.runs.iter();
                if runs.any(|run| run.node_id == id && run.state() != NodeState::Gone) {
                    progress.obstacles.push(format!("node {id} does not answer"));
                }
                continue;
            }
            let is_new_error = self.has_new_error(node);
            if let Some(obstacle) = self.goal.obstacle_at(node) {
                progress.has_failed |= is_new_error;
                progress.obstacles.push(obstacle);
            }
        }
        progress
    }

    /// Whether a node reports an error that it did not have in its first response. The first call
    /// for a node records that response's error, and returns false.
    fn has_new_error(&mut self, node: &NodeStatus) -> bool {
        let error = &self.goal.error_at(node);
        let first = self.first_errors.entry(node.node_id).or_insert_with(|| error.clone());
        !error.is_empty() && first != error
    }
}

impl Goal {
    /// Returns a node's error about a file that matters for the goal, or an empty string.
    fn error_at(&self, node: &NodeStatus) -> String {
        match self {
            Goal::All(_) => node.definitions_error.clone(),
            Goal::Apis(apis) => {
                // An API is outdated if the node has rejected its file, and serves an earlier
                // version.
                let outdated = node.outdated_api_ids.iter().find(|api| apis.contains_key(*api));
                outdated.map(|api| format!("rejects the file of {api}")).unwrap_or_default()
            }
        }
    }

    /// Returns why a node has not reached the goal, or `None` if it has.
    ///
    /// An error is an obstacle even if the digest matches. Digests do not cover secrets, so the
    /// rejected change may be a new secret.
    fn obstacle_at(&self, node: &NodeStatus) -> Option<String> {
        let id = node.node_id;
        let error = self.error_at(node);
        match self {
            Goal::All(digest) if node.definitions_digest == *digest && error.is_empty() => None,
            Goal::All(_) => Some(digest_obstacle_at(node)),
            Goal::Apis(_) if !error.is_empty() => {
                Some(format!("node {id} {error}: its log has the reason"))
            }
            Goal::Apis(apis) => {
                apis.iter().find_map(|(api, digest)| match node.api_digests.get(api) {
                    None => {
                        Some(format!("node {id} does not serve {api}, or you may not inspect it"))
                    }
                    Some(served) if served != digest => {
                        Some(format!("node {id} serves another version of {api}"))
                    }
                    Some(_) => None,
                })
            }
        }
    }
}

/// Returns the obstacle for the goal `All`: the digest that a node serves instead, and its error.
fn digest_obstacle_at(node: &NodeStatus) -> String {
    let id = node.node_id;
    match (&*plain(&node.definitions_digest), &*plain(&node.definitions_error)) {
        ("", _) => format!("node {id} reports no digest: upgrade it"),
        (digest, "") => format!("node {id} serves {digest}"),
        (digest, error) => format!("node {id} serves {digest}, and rejects its files: {error}"),
    }
}

impl WaitArguments {
    /// Returns the goal: the digest of `--definitions`, or those of the APIs in `--api-file`.
    fn goal(&self) -> Result<Goal, Exit> {
        let Some(file) = &self.api_file else {
            // clap requires one of the two options.
            return Ok(Goal::All(self.definitions.clone().unwrap_or_default()));
        };
        let checked = check_apis(file).map_err(|errors| print::config_errors(&errors))?;
        if checked.api_digests.is_empty() {
            print::failure(&format!("{}: there is no API to wait for", file.display()), None);
            return Err(Exit::Usage);
        }
        if checked.has_domain_names {
            print::warning(
                "--api-file does not wait for `domain_names`: use --definitions for that",
            );
        }
        Ok(Goal::Apis(checked.api_digests))
    }

    /// Prints the result of the last poll. Fails unless the goal is reached.
    fn report_result(&self, progress: &WaitProgress) -> Result<(), Exit> {
        let timeout_s = self.timeout_s;
        let file = self.api_file.as_ref().map(|file| file.display().to_string());
        let definitions = self.definitions.clone().or(file).unwrap_or_default();
        let WaitProgress { obstacles, has_failed } = progress;
        let is_done = obstacles.is_empty();

        if self.json {
            let result = json!({ "definitions_digest": self.definitions, "done": is_done, "obstacles": obstacles });
            print::json(&result)?;
        } else if is_done {
            print::line(&format!("all running nodes serve the definitions {definitions}"))?;
        }
        if is_done {
            return Ok(());
        }

        let summary = if *has_failed {
            format!("a node has rejected its files, so {definitions} is not live")
        } else {
            format!("after {timeout_s} s, {definitions} is not live")
        };
        Err(print::fail(Exit::Failed, &summary, Some(&obstacles.join("\n  "))))
    }
}

fn parse_digest(text: &str) -> Result<String, String> {
    if text.len() != DIGEST_DIGITS || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(format!("expected the {DIGEST_DIGITS} digits that `posthorn check` prints"));
    }
    Ok(text.to_ascii_lowercase())
}
