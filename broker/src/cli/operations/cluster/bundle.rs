//! `posthorn cluster bundle`: writes a *support bundle*, a folder with everything that is needed to
//! diagnose a cluster.
//!
//! The command calls one node, which asks the others. It collects the cluster's status, each node's
//! *diagnostics* (files with its settings, definitions and metrics), and the lists of APIs,
//! failures, bans and busiest clients. A cluster that needs support is often partly down. So
//! diagnostics or lists that cannot be fetched are listed as missing. The command fails if it gets
//! no status, or lacks the permission for diagnostics.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use posthorn_base::clock::epoch_ms;
use posthorn_integration::redaction::hide_quotes;
use posthorn_proto::FILE_DESCRIPTOR_SET;
use posthorn_proto::v1::{
    BusiestKind, Cluster, GetClusterRequest, GetDiagnosticsRequest, GetDiagnosticsResponse,
    ListApisRequest, ListBansRequest, ListBusiestRequest, ListFailuresRequest, NodeState,
    NodeStatus,
};
use posthorn_types::timestamps::{BasicTime, IsoTime};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage};
use serde_json::{Value, json};
use tonic::{Code, Response, Status};

use super::client_of;
use crate::cli::api_client::access::{ApiAccess, ApiArguments};
use crate::cli::clients::bans;
use crate::cli::{Exit, print};

/// The timeout of each call. It is longer than the time for which the called node waits for another
/// node, so that the called node can report that failure itself.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of nodes whose diagnostics are fetched concurrently. The called node holds their
/// files in memory.
const NODES_AT_ONCE: usize = 8;

#[derive(clap::Args)]
pub(in crate::cli) struct BundleArguments {
    #[command(flatten)]
    api: ApiArguments,
    /// The folder to create. Default: posthorn-bundle-TIME.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Print JSON: `dir`, and `missing` with a string for each part that is missing.
    #[arg(long)]
    json: bool,
}

/// The content of a support bundle, while it is collected.
#[derive(Default)]
struct SupportBundle {
    /// The text of each file, by its path within the folder.
    files: BTreeMap<String, String>,
    /// The clock of each node that has responded.
    clocks: Vec<Value>,
    /// The parts that could not be collected, each with the reason.
    missing: Vec<String>,
}

/// The response of a node, and this machine's time before and after the call.
struct TimedDiagnostics {
    response: Result<GetDiagnosticsResponse, Status>,
    sent_at_ms: i64,
    received_at_ms: i64,
}

/// Collects and writes the bundle.
pub(super) async fn bundle(arguments: &BundleArguments) -> Result<(), Exit> {
    let folder = match &arguments.dir {
        Some(folder) => folder.clone(),
        None => format!("posthorn-bundle-{}", BasicTime(epoch_ms())).into(),
    };
    if folder.symlink_metadata().is_ok() {
        print::failure(
            &format!("{} exists already", folder.display()),
            Some("choose another --dir"),
        );
        return Err(Exit::Usage);
    }

    let access = arguments.api.connect().await?;
    let response =
        with_timeout(client_of(&access).get_cluster(access.request(GetClusterRequest {}))).await;
    let cluster =
        response.map_err(|status| arguments.api.report_error(&status))?.cluster.unwrap_or_default();

    let mut bundle = SupportBundle::default();
    bundle
        .add_nodes(&access, &cluster)
        .await
        .map_err(|status| arguments.api.report_error(&status))?;
    bundle.add_lists(&access).await;
    bundle.add_bans(&access).await;
    // This comes last, because the summary lists everything that is missing.
    bundle.add_status(&cluster);

    bundle.write(&folder).map_err(|error| {
        print::fail(Exit::Failed, &format!("{}: {error}", folder.display()), None)
    })?;
    for missing in &bundle.missing {
        print::warning(&format!("the bundle lacks {}", print::plain(missing)));
    }
    if arguments.json {
        print::json(&json!({ "dir": folder.to_string_lossy(), "missing": bundle.missing }))
    } else {
        print::line(&format!("wrote {}", folder.display()))
    }
}

impl SupportBundle {
    /// Adds the diagnostics of all nodes. Fails only if the caller lacks the permission.
    async fn add_nodes(&mut self, access: &ApiAccess, cluster: &Cluster) -> Result<(), Status> {
        for nodes in cluster.nodes.chunks(NODES_AT_ONCE) {
            let responses =
                join_all(nodes.iter().map(|node| fetch_diagnostics(access, cluster, node))).await;
            for (node, timed) in nodes.iter().zip(responses) {
                self.add_node(node.node_id, timed)?;
            }
        }
        Ok(())
    }

    /// Adds the files and the clock of one node, or notes why they are missing. Fails only if the
    /// caller lacks the permission.
    fn add_node(&mut self, node: u32, timed: TimedDiagnostics) -> Result<(), Status> {
        let TimedDiagnostics { response, sent_at_ms, received_at_ms } = timed;
        let GetDiagnosticsResponse { files, now_ms } = match response {
            Ok(diagnostics) => diagnostics,
            Err(status) if status.code() == Code::PermissionDenied => return Err(status),
            Err(status) => {
                self.missing.push(format!("node {node}: {}", why_missing(&status)));
                return Ok(());
            }
        };

        for (name, text) in files {
            // The name comes from another machine. Remove slashes, so that it cannot lead out of
            // the folder.
            let name =
                name.replace(|letter: char| !letter.is_ascii_alphanumeric() && letter != '.', "-");
            self.files.insert(format!("node-{node}/{name}"), text);
        }
        // Assume that the node has read its clock in the middle of the call. The error is then at
        // most half of the call's duration, rounded up.
        self.clocks.push(json!({
            "node": node,
            "now_ms": now_ms,
            "clock_offset_ms": now_ms.saturating_sub(sent_at_ms.midpoint(received_at_ms)),
            "clock_uncertainty_ms": (received_at_ms - sent_at_ms) / 2 + 1,
        }));
        Ok(())
    }

    /// Adds the lists of the busiest clients, the failures and the APIs. The called node collects
    /// each from all nodes, and its response names the nodes that did not respond.
    async fn add_lists(&mut self, access: &ApiAccess) {
        let kinds = [
            (BusiestKind::Connections, "busiest-connections.json"),
            (BusiestKind::Users, "busiest-users.json"),
            (BusiestKind::Addresses, "busiest-addresses.json"),
            (BusiestKind::Groups, "busiest-groups.json"),
        ];
        let busiest = join_all(kinds.map(|(kind, _)| async move {
            let request = ListBusiestRequest { kind: kind.into(), ..ListBusiestRequest::default() };
            with_timeout(client_of(access).list_busiest(access.request(request))).await
        }));
        let failures = async {
            with_timeout(
                client_of(access).list_failures(access.request(ListFailuresRequest::default())),
            )
            .await
        };
        let apis = async {
            with_timeout(client_of(access).list_apis(access.request(ListApisRequest {}))).await
        };
        let (busiest, mut failures, apis) = tokio::join!(busiest, failures, apis);

        // The errors of backends and templates may quote a client's token or message.
        if let Ok(listed) = &mut failures {
            listed.failures.iter_mut().for_each(hide_quotes);
        }
        self.add_list("failures.json", "ListFailuresResponse", failures);
        self.add_list("apis.json", "ListApisResponse", apis);
        for ((_, file), response) in kinds.into_iter().zip(busiest) {
            self.add_list(file, "ListBusiestResponse", response);
        }
    }

    /// Adds a response as JSON, or notes why it is missing. `type_name` is the name of its protobuf
    /// type.
    fn add_list(&mut self, file: &str, type_name: &str, response: Result<impl Message, Status>) {
        match response.map(|response| json_text(type_name, &response)) {
            Ok(Some(text)) => {
                self.files.insert(file.to_owned(), text);
            }
            Ok(None) => self.missing.push(format!("{file}: it cannot be written as JSON")),
            Err(status) => self.missing.push(format!("{file}: {}", why_missing(&status))),
        }
    }

    async fn add_bans(&mut self, access: &ApiAccess) {
        let all_pages =
            async { bans::all_pages(access, ListBansRequest::default()).await.map(Response::new) };
        match with_timeout(all_pages).await {
            Ok(listed) => {
                let text = format!("{:#}\n", bans::json_of_all(&listed));
                self.files.insert("bans.json".to_owned(), text);
            }
            Err(status) => self.missing.push(format!("bans.json: {}", why_missing(&status))),
        }
    }

    /// Adds the output of `cluster status`, and a summary with the nodes' clocks and the missing
    /// parts.
    fn add_status(&mut self, cluster: &Cluster) {
        let summary = json!({
            "created_at": IsoTime(epoch_ms()),
            "version": env!("CARGO_PKG_VERSION"),
            "nodes": self.clocks,
            "missing": self.missing,
        });
        let is_coloured = false;
        self.files.insert("summary.json".to_owned(), format!("{summary:#}\n"));
        self.files.insert("status.json".to_owned(), format!("{:#}\n", super::json_of(cluster)));
        self.files.insert("status.txt".to_owned(), super::text_of(cluster, is_coloured));
    }

    /// Writes all files. Only the user can read the folder, because it names users and their
    /// addresses.
    fn write(&self, folder: &Path) -> io::Result<()> {
        for (name, text) in &self.files {
            let file = folder.join(name);
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(file.parent().unwrap_or(folder))?;
            if name.ends_with(".json") {
                std::fs::write(file, print::escape_json(text))?;
            } else {
                std::fs::write(file, text)?;
            }
        }
        Ok(())
    }
}

/// Fetches the diagnostics of a node.
///
/// A node that is unreachable in `cluster` may only have been slow, so it is asked anyway. It is
/// skipped only if all its runs have ended.
async fn fetch_diagnostics(
    access: &ApiAccess,
    cluster: &Cluster,
    node: &NodeStatus,
) -> TimedDiagnostics {
    let mut runs = cluster.runs.iter().filter(|run| run.node_id == node.node_id);
    let is_down =
        node.state() == NodeState::Unreachable && runs.all(|run| run.state() == NodeState::Gone);
    let request = access.request(GetDiagnosticsRequest { node_id: node.node_id });
    let sent_at_ms = epoch_ms().cast_signed();
    let response = if is_down {
        Err(Status::unavailable("it is down"))
    } else {
        with_timeout(client_of(access).get_diagnostics(request)).await
    };
    TimedDiagnostics { response, sent_at_ms, received_at_ms: epoch_ms().cast_signed() }
}

/// Waits for a call, at most for [`CALL_TIMEOUT`].
async fn with_timeout<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(response) => response.map(Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded("the node does not answer")),
    }
}

/// Returns why a part of the bundle is missing.
fn why_missing(status: &Status) -> &str {
    match status.code() {
        Code::Unimplemented => "the node's release does not offer this",
        _ => status.message(),
    }
}

/// Formats a response as the JSON that the API would return for it. `name` is the name of the
/// message's protobuf type.
fn json_text(name: &str, message: &impl Message) -> Option<String> {
    let descriptors = DescriptorPool::decode(FILE_DESCRIPTOR_SET).ok()?;
    let descriptor = descriptors.get_message_by_name(&format!("posthorn.v1.{name}"))?;
    let message = DynamicMessage::decode(descriptor, &*message.encode_to_vec()).ok()?;
    Some(serde_json::to_string_pretty(&message).ok()? + "\n")
}
