//! Measures the capacity of a cluster of three real nodes, with clients and backends on the same
//! machine.
//!
//! Times are printed with what limited them, and never asserted: they depend on the machine.
//! Every scenario has limits on counts and time, and its cluster ends with it.

mod cells;
mod churn;
mod client;
mod comparison;
mod connects;
mod entries;
mod frames;
mod groups;
mod growth;
mod holder;
mod idle;
mod json;
mod large_node;
mod latency;
mod many_nodes;
mod messages;
mod moves;
mod overload;
mod posts;
mod recovery;
mod report;
mod size;
mod sockets;
mod stream;
mod usage;
mod users;
mod values;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use posthorn_chaos::build;
use posthorn_chaos::cluster::Cluster;

use crate::comparison::Comparison;
use crate::comparison::floor::{self, FloorOptions};
use crate::comparison::instructions::{self, Instructions};
use crate::growth::Growth;
use crate::holder::Clients;
use crate::large_node::options::LargeNode;
use crate::report::{Figure, Report};

/// The allocator of `posthorn`, because some scenarios run nodes in processes of this program.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// An upper bound, also for slow machines.
const SCENARIO_TIME_MAX: Duration = Duration::from_secs(180);
const LONG_TIME_MAX: Duration = Duration::from_secs(3600);

/// Measures a cluster of three nodes that it starts on this machine.
#[derive(Parser)]
struct Arguments {
    #[arg(value_enum, default_value_t = Scenario::All)]
    scenario: Scenario,
    /// Uses tens of clients for about a second, and no other servers. It only shows that the scenario works.
    #[arg(long)]
    smoke: bool,
    /// How many connections the scenario `many-nodes` opens.
    #[arg(long, default_value_t = 30_000, default_value_if("smoke", "true", "32"))]
    connections: u64,
    /// How many nodes the scenario `many-nodes` starts, if more than the connections need.
    #[arg(long, default_value_t = 12, default_value_if("smoke", "true", "4"))]
    nodes: u64,
    /// How many entries the scenario `entries` commits.
    #[arg(long, default_value_t = 10_000_000, default_value_if("smoke", "true", "400"))]
    entries: u64,
    /// The clients of `hold`.
    #[arg(long, hide = true, value_enum, default_value_t = Clients::Plain)]
    held: Clients,
    /// The arguments of a node, for `serve`.
    #[arg(long, hide = true, required_if_eq("scenario", "serve"))]
    config: Option<PathBuf>,
    #[arg(long, hide = true)]
    end_with_stdin: bool,
    /// Makes `serve` a node of `large-node`.
    #[arg(long, hide = true)]
    crowd: Option<String>,
    #[command(flatten)]
    comparison: Comparison,
    #[command(flatten)]
    floor: FloorOptions,
    #[command(flatten)]
    growth: Growth,
    #[command(flatten)]
    instructions: Instructions,
    #[command(flatten)]
    large_node: LargeNode,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// Handshakes per second. Each connection is committed to the directory before the response.
    Connects,
    /// Posts per second over streams at one node to clients of the two others.
    Posts,
    /// Latency of one post from a node to a client of another.
    Latency,
    /// Messages per second to the members of groups on all nodes.
    Groups,
    /// Client messages per second, through a route to a mock integration and back.
    Messages,
    /// Memory used by an idle connection.
    Idle,
    /// Memory used by an idle connection after a small and a large message, beside a bare server of
    /// tokio-tungstenite.
    SocketMemory,
    /// Two million clients that come and go. Fails unless the memory of the nodes levels off.
    Churn,
    /// Recovery time after a node is killed.
    Recovery,
    /// Connections that clients can return to: the cost of a second copy, and how long clients are away when nodes
    /// restart or fail.
    Moves,
    /// Updates per second of a group with the latest values, and how soon a new client has all.
    Values,
    /// The cost of a publish as a JSON call, and by gRPC.
    Json,
    /// Posts to another cell, 150 ms away, against posts within a cell: round trips, rates and processor time.
    Cells,
    /// More broadcasts than the nodes can deliver. Fails if a client is closed, or misses an accepted message.
    Overload,
    /// Posts, publishes, requests, connects, messages to one group and idle clients, beside uWebSockets, NATS, Centrifugo
    /// and Redis, which must be installed. It measures the profile `dist`.
    Peers,
    /// Groups with a history, beside Centrifugo and Redis, which must be installed.
    History,
    /// The instructions, allocations and copied bytes of common calls. Fails if a count is 10 % above that of the last
    /// release, or above its ceiling.
    Instructions,
    /// Broadcasts to many clients of one node, which is then killed or drained. Fails if a message, copy or connection is lost.
    LargeNode,
    /// Costs and failures in a cluster with as many nodes as `--nodes` says.
    ManyNodes,
    /// As many entries of the directory as `--entries` says, without sockets, beside real clients.
    Entries,
    /// The CPU time and memory of commands and calls, with an input of the usual size and with ten
    /// times that.
    Growth,
    /// The process of `growth` that measures one command.
    #[value(hide = true)]
    Timed,
    /// A node of `entries` or `large-node`.
    #[value(hide = true)]
    Serve,
    /// The process of `many-nodes` that holds connections.
    #[value(hide = true)]
    Hold,
    /// The process of `peers` or `socket-memory` with bare servers.
    #[value(hide = true)]
    Floor,
    /// All scenarios but `socket-memory`, `churn`, `overload`, `peers`, `history`, `instructions`,
    /// `large-node`, `many-nodes`, `entries` and `growth`, one after the other.
    All,
}

/// Why a scenario has no result.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error("{0}")]
    Client(#[from] std::io::Error),
    #[error("backend: {0}")]
    Backend(#[from] tonic::Status),
    #[error("the scenario did not finish within {0} s")]
    TimedOut(u64),
}

#[tokio::main]
async fn main() -> ExitCode {
    let mut arguments = Arguments::parse();
    if cfg!(not(target_os = "linux")) {
        eprintln!("posthorn-load: the measurements need Linux");
        return ExitCode::FAILURE;
    }
    let scenario = arguments.scenario;
    if scenario == Scenario::Hold {
        let held = holder::run(arguments.connections, arguments.held).await;
        return held.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    if let (Scenario::Serve, Some(config)) = (scenario, &arguments.config) {
        if arguments.end_with_stdin {
            std::thread::spawn(|| {
                drop(std::io::copy(&mut std::io::stdin(), &mut std::io::sink()));
                std::process::exit(0)
            });
        }
        let served = match &arguments.crowd {
            Some(shape) => Box::pin(large_node::host::serve(config, shape)).await,
            None => Box::pin(entries::filler::serve(config)).await,
        };
        return served
            .inspect_err(|error| eprintln!("{error}"))
            .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    if scenario == Scenario::Timed {
        return growth::timed::run(&arguments.growth.command)
            .inspect_err(|error| eprintln!("posthorn-load: {error}"))
            .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    if scenario == Scenario::Floor {
        let served = Box::pin(floor::serve(&arguments.floor)).await;
        return served.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    if arguments.smoke {
        size::select_smoke();
    } else if cfg!(debug_assertions) {
        eprintln!("posthorn-load: use --release, or the results do not show real performance");
    }
    if scenario == Scenario::Peers && !arguments.smoke {
        if let Err(error) = arguments.comparison.select_dist() {
            eprintln!("posthorn-load: {error}");
            return ExitCode::FAILURE;
        }
    } else if scenario != Scenario::LargeNode {
        build::broker();
    }
    let scenarios = match scenario {
        Scenario::All => {
            vec![
                Scenario::Connects,
                Scenario::Posts,
                Scenario::Latency,
                Scenario::Groups,
                Scenario::Messages,
                Scenario::Idle,
                Scenario::Recovery,
                Scenario::Moves,
                Scenario::Values,
                Scenario::Json,
                Scenario::Cells,
            ]
        }
        one => vec![one],
    };
    tokio::select! {
        code = run_all(scenarios, &arguments) => code,
        // Dropping the scenarios also ends their clusters.
        _ = tokio::signal::ctrl_c() => ExitCode::FAILURE,
    }
}

async fn run_all(scenarios: Vec<Scenario>, arguments: &Arguments) -> ExitCode {
    let mut report = Report::default();
    let mut code = ExitCode::SUCCESS;
    for scenario in scenarios {
        let name = scenario.to_possible_value().map_or(String::new(), |v| v.get_name().to_owned());
        eprintln!("{name} ...");
        let time_max = match scenario {
            _ if size::is_smoke() => SCENARIO_TIME_MAX,
            // They end when they make no progress.
            Scenario::LargeNode | Scenario::Churn => Duration::MAX,
            Scenario::ManyNodes
            | Scenario::Entries
            | Scenario::Growth
            | Scenario::SocketMemory
            | Scenario::Overload
            | Scenario::Peers
            | Scenario::History
            | Scenario::Instructions => LONG_TIME_MAX,
            _ => SCENARIO_TIME_MAX,
        };
        let mut figures = Vec::new();
        let run = Box::pin(run(scenario, arguments, &mut figures));
        let result = tokio::time::timeout(time_max, run).await;
        report.add(figures);
        if let Err(error) = result.unwrap_or(Err(LoadError::TimedOut(time_max.as_secs()))) {
            eprintln!("posthorn-load: {name}: {error}");
            code = ExitCode::FAILURE;
        }
    }
    print!("{report}");
    code
}

/// Each scenario gets a new cluster, so that it is not affected by earlier ones.
async fn run(
    scenario: Scenario,
    arguments: &Arguments,
    figures: &mut Vec<Figure>,
) -> Result<(), LoadError> {
    let Arguments { connections, nodes, ref comparison, .. } = *arguments;
    let cluster = || Cluster::of(3).start();
    let measured = match scenario {
        Scenario::Connects => connects::run(&cluster().await).await?,
        Scenario::Posts => posts::run(&cluster().await).await?,
        Scenario::Latency => latency::run(&cluster().await).await?,
        Scenario::Groups => groups::run(&cluster().await).await?,
        Scenario::Messages => messages::run(&cluster().await).await?,
        Scenario::Idle => idle::run(&cluster().await).await?,
        Scenario::SocketMemory => comparison::socket_memory::run().await?,
        Scenario::Recovery => recovery::run(&mut cluster().await).await?,
        Scenario::Moves => moves::run().await?,
        Scenario::Values => values::run().await?,
        Scenario::Json => json::run().await?,
        Scenario::Cells => cells::run().await?,
        Scenario::Peers => return comparison::run(comparison, figures).await,
        Scenario::History => return comparison::history::run(comparison, figures).await,
        Scenario::Instructions => {
            return Ok(instructions::run(&arguments.instructions, figures).await?);
        }
        Scenario::ManyNodes => return many_nodes::run(connections, nodes, figures).await,
        Scenario::Entries => return entries::run(arguments.entries, figures).await,
        Scenario::LargeNode => return Ok(large_node::run(arguments.large_node, figures).await?),
        Scenario::Churn => return Ok(churn::run(figures).await?),
        Scenario::Overload => return overload::run(figures).await,
        Scenario::Growth => return Ok(growth::run(&arguments.growth, figures).await?),
        Scenario::Hold | Scenario::Serve | Scenario::Floor | Scenario::Timed | Scenario::All => {
            Vec::new()
        }
    };
    figures.extend(measured);
    Ok(())
}
