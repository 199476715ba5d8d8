//! `posthorn node`: *drains* nodes (shuts them down gracefully), and removes them from the cluster.

use std::time::Duration;

use posthorn_proto::v1::admin_service_client::AdminServiceClient;
use posthorn_proto::v1::{
    Cluster, Drain, DrainNodeRequest, GetClusterRequest, NodeState, RemoveNodeRequest,
};
use serde_json::json;

use crate::cli::api_client::access::{ApiAccess, ApiArguments};
use crate::cli::operations::cluster::{drain_json, phase_of};
use crate::cli::{Exit, print};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long `remove` waits until the leader has chosen the remaining voters.
const VOTERS_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(clap::Subcommand)]
pub(crate) enum NodeCommand {
    /// Drain a node: it closes its clients one by one, then leaves the cluster and stops.
    Drain(DrainArguments),
    /// Remove a node that you will not start again.
    Remove(NodeArguments),
}

#[derive(clap::Args)]
pub(crate) struct NodeArguments {
    #[command(flatten)]
    api: ApiArguments,
    /// The node's ID.
    #[arg(value_name = "ID")]
    node: u32,
    /// Print JSON: `node`, `done`. A removal adds the remaining `voters`.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
pub(crate) struct DrainArguments {
    #[command(flatten)]
    node: NodeArguments,
    /// Show the progress, and wait until the node has left. By default, the command returns once
    /// the drain has started.
    #[arg(long)]
    wait: bool,
    /// Drain the node even if the remaining nodes then lose their quorum and stop serving.
    #[arg(long)]
    force: bool,
}

pub(crate) async fn run(command: NodeCommand) -> Result<(), Exit> {
    match command {
        NodeCommand::Drain(arguments) => drain(&arguments).await,
        NodeCommand::Remove(arguments) => remove(&arguments).await,
    }
}

/// Starts the drain. With `--wait`, prints its progress until the node has left.
async fn drain(arguments: &DrainArguments) -> Result<(), Exit> {
    let DrainArguments { node: arguments, wait, force } = arguments;
    let access = arguments.api.connect().await?;
    let mut client = AdminServiceClient::new(access.channel.clone());

    // The state before the drain shows later whether the node has restarted.
    let cluster = client.get_cluster(access.request(GetClusterRequest {})).await;
    let before = cluster
        .map_err(|status| arguments.api.report_error(&status))?
        .into_inner()
        .cluster
        .unwrap_or_default();
    let request = access.request(DrainNodeRequest { node_id: Some(arguments.node), force: *force });
    client.drain_node(request).await.map_err(|status| arguments.api.report_error(&status))?;
    if !wait {
        return arguments.print_result("is being drained");
    }

    let mut last_printed = None;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let cluster = match client.get_cluster(access.request(GetClusterRequest {})).await {
            Ok(response) => response.into_inner().cluster.unwrap_or_default(),
            // The call went to the drained node itself. Its API stops last, so it has left.
            Err(_) if before.asked_node_id == arguments.node => break,
            Err(status) => return Err(arguments.api.report_error(&status)),
        };
        if has_left(&before, &cluster, arguments.node) {
            break;
        }

        let node = cluster.nodes.into_iter().find(|node| node.node_id == arguments.node);
        if let Some(drain) = node.and_then(|node| node.drain)
            && last_printed.as_ref() != Some(&drain)
        {
            arguments.print_progress(&drain)?;
            last_printed = Some(drain);
        }
    }
    arguments.print_result("has left")
}

/// Whether the run that was current before the drain has ended. The node may already have started a
/// new run, which has another `incarnation`.
fn has_left(before: &Cluster, now: &Cluster, node: u32) -> bool {
    let incarnation_in = |cluster: &Cluster| {
        cluster
            .runs
            .iter()
            .find(|run| run.node_id == node && run.state() != NodeState::Gone)
            .map(|run| run.incarnation)
    };
    incarnation_in(now).is_none() || incarnation_in(now) != incarnation_in(before)
}

async fn remove(arguments: &NodeArguments) -> Result<(), Exit> {
    let access = arguments.api.connect().await?;
    let request = access.request(RemoveNodeRequest { node_id: Some(arguments.node) });
    let mut client = AdminServiceClient::new(access.channel.clone());
    client.remove_node(request).await.map_err(|status| arguments.api.report_error(&status))?;

    let voters = tokio::time::timeout(VOTERS_TIMEOUT, remaining_voters(&access, arguments.node));
    let voters = voters.await.ok().flatten();
    if arguments.json {
        let result = json!({ "node": arguments.node, "done": "removed", "voters": voters });
        return print::json(&result);
    }
    arguments.print_result("removed")?;
    print::line(&describe_voters(voters.as_deref()))
}

/// Waits until the voters are final after a removal, and returns their IDs. Returns `None` if the
/// called node cannot report them, for example because it is the `removed` one.
async fn remaining_voters(access: &ApiAccess, removed: u32) -> Option<Vec<u32>> {
    let mut client = AdminServiceClient::new(access.channel.clone());
    loop {
        let response = client.get_cluster(access.request(GetClusterRequest {})).await.ok()?;
        let cluster = response.into_inner().cluster?;
        if cluster.asked_node_id == removed {
            return None;
        }

        let members = cluster.members.iter().filter(|member| member.is_voter);
        let mut voters: Vec<_> = members.map(|member| member.node_id).collect();
        // While the number of voters is even, the leader still takes one vote away.
        if !voters.contains(&removed) && !voters.len().is_multiple_of(2) {
            voters.sort_unstable();
            return Some(voters);
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns a sentence about the voters that remain after a removal.
fn describe_voters(voters: Option<&[u32]>) -> String {
    match voters {
        None => "to see the remaining voters, run `posthorn cluster status` at another node".into(),
        Some([voter]) => {
            format!("1 voter remains: node {voter}. The cluster cannot work without it or its disk")
        }
        Some(voters) => format!("{} voters remain: {}", voters.len(), print::nodes(voters)),
    }
}

impl NodeArguments {
    fn print_progress(&self, drain: &Drain) -> Result<(), Exit> {
        if self.json {
            return print::json(&json!({ "node": self.node, "drain": drain_json(drain) }));
        }
        let Drain { connections_left, disconnects_left, ends_within_ms, .. } = drain;
        print::line(&format!(
            "node {}: {}, {connections_left} connections and {disconnects_left} $disconnect calls left, \
             at most {} s",
            self.node,
            phase_of(drain.phase()),
            ends_within_ms.div_ceil(1000),
        ))
    }

    fn print_result(&self, done: &str) -> Result<(), Exit> {
        if self.json {
            print::json(&json!({ "node": self.node, "done": done }))
        } else {
            print::line(&format!("node {} {done}", self.node))
        }
    }
}
