//! `posthorn cluster`: its subcommands, and the output of `cluster status`.
//!
//! The runs of a node are numbered by their *incarnation*. An *orphan* is a connection of an ended
//! run whose `$disconnect` route has not been called yet. A *member* is a node as Raft knows it. A
//! *cell* is one of several linked clusters, and is unrelated to a `TableCell`.

mod bundle;
mod deployed;
mod diff;
mod files;
mod helm_test;
mod links;
mod wait;
mod way_back;

use std::fmt::Write as _;

use posthorn_proto::v1::admin_service_client::AdminServiceClient;
use posthorn_proto::v1::{
    Cluster, Drain, DrainPhase, GetClusterRequest, NodeState, NodeStatus, RaftMember, Run,
};
use serde_json::{Value, json};
use tonic::transport::Channel;

use crate::cli::Exit;
use crate::cli::api_client::access::{ApiAccess, ApiArguments};
use crate::cli::print::{self, Colour, Table, TableCell, plain, plural};

/// The size limit of a response. The metrics of a node with many routes exceed gRPC's default.
const RESPONSE_BYTES_MAX: usize = 256 * 1024 * 1024;

#[derive(clap::Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show nodes, leader, connections, pending $disconnect calls, links to other cells, the nodes
    /// whose definitions differ, and during an upgrade the release to which you can go back. Exit
    /// code 7: the cluster has no leader with a quorum.
    Status(StatusArguments),
    /// Show the settings in which the definitions of nodes differ. Exit code 1: some differ.
    ///
    /// Needs the permission `*/*/admin`. Secrets, stage variables and templates are not shown.
    Diff(diff::DiffArguments),
    /// Wait until all running nodes serve these definitions. Exit code 1: a node has rejected its
    /// files meanwhile, or the command has timed out.
    Wait(wait::WaitArguments),
    /// Write a support bundle: a folder with the status, definitions, settings, metrics, bans and
    /// recent failures of all nodes.
    ///
    /// Needs the permission `*/*/admin`. The files have no secrets of the configuration, but they
    /// can name users and their addresses. If a node does not respond, the command reports it and
    /// still succeeds.
    Bundle(bundle::BundleArguments),
    /// Connect a client, and post to it by gRPC through each node. `helm test` runs this command in
    /// a pod.
    Test(helm_test::HelmTestArguments),
}

#[derive(clap::Args)]
pub(crate) struct StatusArguments {
    #[command(flatten)]
    api: ApiArguments,
    /// Print one line of JSON.
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(command: ClusterCommand) -> Result<(), Exit> {
    match command {
        ClusterCommand::Status(arguments) => status(&arguments).await,
        ClusterCommand::Diff(arguments) => diff::diff(&arguments).await,
        ClusterCommand::Wait(arguments) => wait::wait(&arguments).await,
        ClusterCommand::Bundle(arguments) => bundle::bundle(&arguments).await,
        ClusterCommand::Test(arguments) => Box::pin(helm_test::helm_test(&arguments)).await,
    }
}

async fn status(arguments: &StatusArguments) -> Result<(), Exit> {
    let access = arguments.api.connect().await?;
    let request = access.request(GetClusterRequest {});
    let response = client_of(&access).get_cluster(request).await;
    let response = response.map_err(|status| arguments.api.report_error(&status))?;
    let cluster = response.into_inner().cluster.unwrap_or_default();

    if arguments.json {
        print::json(&json_of(&cluster))?;
    } else {
        print::text(&text_of(&cluster, print::is_coloured()))?;
    }
    if cluster.leader_node_id.is_some() { Ok(()) } else { Err(Exit::NoLeader) }
}

fn client_of(access: &ApiAccess) -> AdminServiceClient<Channel> {
    AdminServiceClient::new(access.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

// ---- JSON ----

/// Returns the status as JSON. docs/json-output.md documents the keys, and programs rely on them.
fn json_of(cluster: &Cluster) -> Value {
    let Cluster { cluster_id, name, asked_node_id, leader_node_id, term, .. } = cluster;
    json!({
        "cluster_id": cluster_id,
        "name": name,
        "cell": cluster.cell_id,
        "asked_node": asked_node_id,
        "leader_node": leader_node_id,
        "term": term,
        "connections": cluster.connections,
        "orphans": cluster.orphans,
        "way_back": way_back::json_of(&cluster.nodes),
        "members": cluster.members.iter().map(member_json).collect::<Vec<_>>(),
        "runs": cluster.runs.iter().map(run_json).collect::<Vec<_>>(),
        "nodes": cluster.nodes.iter().map(node_json).collect::<Vec<_>>(),
    })
}

fn member_json(member: &RaftMember) -> Value {
    let RaftMember { raft_id, node_id, address, is_voter } = member;
    json!({
        "raft_id": raft_id_of(*raft_id), "node": node_id, "address": address, "is_voter": is_voter,
    })
}

fn run_json(run: &Run) -> Value {
    let state = state_of(run.state());
    let Run { node_id, incarnation, state: _, connections, address } = run;
    json!({
        "node": node_id, "incarnation": incarnation, "state": state, "connections": connections,
        "address": address,
    })
}

/// Returns the JSON of one node. An unreachable node has only the first few fields.
fn node_json(node: &NodeStatus) -> Value {
    let mut status = json!({
        "node": node.node_id,
        "address": node.address,
        "state": state_of(node.state()),
        "is_ready": node.is_ready,
        "is_overloaded": node.is_overloaded,
        "not_ready_because": print::non_empty(&node.not_ready_because),
    });
    if is_reachable(node)
        && let Value::Object(status) = &mut status
    {
        let details = json!({
            "incarnation": incarnation_of(node),
            "raft_id": raft_id_of(node.raft_id),
            "term": node.term,
            "leader_node": node.leader_node_id,
            "is_leading": node.is_leading,
            "applied_index": node.applied_index,
            "committed_index": node.committed_index,
            "lag": node.lag,
            "last_log_index": node.last_log_index,
            "purged_index": node.purged_index,
            "snapshot_index": node.snapshot_index,
            "connections": node.connections,
            "disconnects_under_way": node.disconnects_under_way,
            "software": node.software,
            "protocol_version_min": node.protocol_version_min,
            "protocol_version_max": node.protocol_version_max,
            "protocol_version_held": node.protocol_version_held,
            "uptime_ms": node.uptime_ms,
            "cell": node.cell_id,
            "cell_links": node.cell_links.iter().map(links::json_of).collect::<Value>(),
            "drain": node.drain.as_ref().map(drain_json),
        });
        status.extend(details.as_object().cloned().unwrap_or_default());
        status.extend(files::json_of(node).as_object().cloned().unwrap_or_default());
        status.extend(deployed::json_of(node));
    }
    status
}

pub(crate) fn drain_json(drain: &Drain) -> Value {
    let phase = phase_of(drain.phase());
    let Drain { phase: _, connections_left, disconnects_left, ends_within_ms } = drain;
    json!({
        "phase": phase, "connections_left": connections_left, "disconnects_left": disconnects_left,
        "ends_within_ms": ends_within_ms,
    })
}

pub(crate) fn phase_of(phase: DrainPhase) -> &'static str {
    match phase {
        DrainPhase::Unspecified => "unknown",
        DrainPhase::Announced => "announced",
        DrainPhase::Closing => "closing",
        DrainPhase::Settling => "settling",
        DrainPhase::Leaving => "leaving",
    }
}

// ---- text ----

/// Formats the status for people: a heading, the tables, and remarks about problems.
fn text_of(cluster: &Cluster, is_coloured: bool) -> String {
    let id = match &*cluster.cluster_id {
        "" => "not formed".to_owned(),
        id => plain(id),
    };
    let leader = match cluster.leader_node_id {
        Some(node) => format!("node {node} leads in term {}", cluster.term),
        None => format!("no node leads in term {}", cluster.term),
    };
    let cell = cluster.cell_id.map(|cell| format!(", cell {cell}")).unwrap_or_default();
    let disconnects_under_way: u64 =
        cluster.nodes.iter().map(|node| node.disconnects_under_way).sum();
    let mut text = format!(
        "cluster {} ({id}){cell}: {leader}\n{}, {}\n\n",
        plain(&cluster.name),
        plural(cluster.connections, "connection"),
        plural(cluster.orphans + disconnects_under_way, "pending $disconnect call"),
    );

    text += &nodes_table(cluster).render(is_coloured);
    text.push('\n');
    text += &members_table(cluster).render(is_coloured);

    let ended_runs: Vec<_> =
        cluster.runs.iter().filter(|run| run.state() == NodeState::Gone).collect();
    if !ended_runs.is_empty() {
        text.push('\n');
        text += &ended_runs_table(&ended_runs).render(is_coloured);
    }

    text += &links::text_of(&cluster.nodes, is_coloured);
    let not_ready = cluster.nodes.iter().filter(|node| !node.not_ready_because.is_empty());
    for (index, node) in not_ready.enumerate() {
        let separator = if index == 0 { "\n" } else { "" };
        let id = node.node_id;
        let why = plain(&node.not_ready_because);
        let _ = writeln!(text, "{separator}node {id} is not ready: {why}");
    }
    for node in cluster.nodes.iter().filter(|node| node.is_overloaded) {
        let _ = writeln!(text, "node {} is overloaded", node.node_id);
    }

    let mut remarks = way_back::remarks(&cluster.nodes);
    remarks.extend(deployed::remarks(&cluster.nodes));
    remarks.extend(files::remarks(&cluster.nodes));
    if !remarks.is_empty() {
        let _ = writeln!(text, "\n{}", remarks.join("\n"));
    }
    text
}

/// Lists the nodes. `STARTS` is the number of the node's run, and `CONNECTIONS` the cluster's count
/// for that run.
fn nodes_table(cluster: &Cluster) -> Table {
    let mut table = Table::new(&[
        "NODE",
        "STATE",
        "STARTS",
        "CONNECTIONS",
        "APPLIED",
        "LAG",
        "LOG",
        "SNAPSHOT",
        "UPTIME",
        "VERSION",
        "DEFINITIONS",
    ]);
    for node in &cluster.nodes {
        let run = cluster
            .runs
            .iter()
            .find(|run| run.node_id == node.node_id && run.state() != NodeState::Gone);
        // An unreachable node has not reported its own numbers.
        let reachable = Some(node).filter(|node| is_reachable(node));
        let state = if cluster.leader_node_id == Some(node.node_id) {
            TableCell::coloured(format!("{}, leads", state_of(node.state())), Colour::Green)
        } else {
            state_cell(node.state())
        };
        table.push(vec![
            node.node_id.to_string().into(),
            state,
            run.map(|run| run.incarnation).into(),
            run.map(|run| run.connections).into(),
            node.applied_index.into(),
            node.lag.into(),
            log_range_of(node).into(),
            node.snapshot_index.into(),
            reachable.map(|node| print::duration(node.uptime_ms)).into(),
            reachable.map(|node| node.software.clone()).into(),
            files::digest_of(node).into(),
        ]);
    }
    table
}

fn members_table(cluster: &Cluster) -> Table {
    let mut table = Table::new(&["RAFT ID", "NODE", "ROLE", "ADDRESS"]);
    for member in &cluster.members {
        let role = if member.is_voter { "voter" } else { "learner" };
        table.push(vec![
            raft_id_of(member.raft_id).into(),
            member.node_id.to_string().into(),
            role.to_owned().into(),
            member.address.clone().into(),
        ]);
    }
    table
}

fn ended_runs_table(ended_runs: &[&Run]) -> Table {
    let mut table = Table::new(&["NODE", "START", "STATE", "PENDING $disconnect", "ADDRESS"]);
    for run in ended_runs {
        table.push(vec![
            run.node_id.to_string().into(),
            run.incarnation.to_string().into(),
            state_cell(run.state()),
            run.connections.to_string().into(),
            run.address.clone().into(),
        ]);
    }
    table
}

/// The range of entries in a node's log.
fn log_range_of(node: &NodeStatus) -> Option<String> {
    let last = node.last_log_index?;
    let first = node.purged_index.map_or(0, |purged| purged + 1);
    Some(format!("{first}-{last}"))
}

fn state_cell(state: NodeState) -> TableCell {
    let colour = match state {
        NodeState::Serving => Colour::Green,
        NodeState::Joining | NodeState::Paused | NodeState::Draining => Colour::Yellow,
        NodeState::Fenced | NodeState::Gone | NodeState::Unreachable | NodeState::Unspecified => {
            Colour::Red
        }
    };
    TableCell::coloured(state_of(state), colour)
}

fn state_of(state: NodeState) -> &'static str {
    match state {
        NodeState::Unspecified => "unknown",
        NodeState::Joining => "joining",
        NodeState::Serving => "serving",
        NodeState::Paused => "paused",
        NodeState::Fenced => "fenced",
        NodeState::Draining => "draining",
        NodeState::Gone => "gone",
        NodeState::Unreachable => "unreachable",
    }
}

fn is_reachable(node: &NodeStatus) -> bool {
    node.state() != NodeState::Unreachable
}

/// Returns the number of the node's run, or `None` if it has no run yet.
fn incarnation_of(node: &NodeStatus) -> Option<u32> {
    Some(node.incarnation).filter(|incarnation| *incarnation != 0)
}

/// Formats a Raft ID. It is a string even in JSON, because some parsers lose the precision of
/// 64-bit numbers.
fn raft_id_of(raft_id: u64) -> String {
    format!("{raft_id:016x}")
}
