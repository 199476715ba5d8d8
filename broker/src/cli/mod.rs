//! The command line: arguments, subcommands and exit codes.
//!
//! The doc comments of the types that derive clap's traits are the text of `--help`. The submodules
//! implement the commands. A command that does not succeed prints why, and returns its exit code in
//! `Err`.

mod api_client;
mod clients;
mod deployments;
mod dev;
mod empty_values;
mod exit;
mod help;
mod operations;
mod print;
mod serve;
pub(crate) mod setup;
mod stray_characters;

use std::path::PathBuf;
use std::pin::Pin;
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand, ValueEnum};
use hyper::header::{HeaderName, HeaderValue};
use posthorn_auth::origin::{NotAnOriginRule, OriginRule};
use posthorn_config::releases::Release;
use posthorn_fabric::{PROTOCOL_VERSIONS, ProtocolVersions};
use posthorn_telemetry::Streams;
use posthorn_types::ids::{ClusterName, NotAClusterName};

use crate::cli::api_client::access::ApiArguments;
use crate::cli::clients::connections::ConnectionsCommand;
use crate::cli::clients::groups::{GroupsCommand, PublishArguments};
use crate::cli::clients::{bans, connect, connections, groups, history, post, tail, token};
use crate::cli::operations::cluster::ClusterCommand;
use crate::cli::operations::failures::FailuresArguments;
use crate::cli::operations::node::NodeCommand;
use crate::cli::operations::{cluster, failures, health, node, top};
use crate::cli::setup::config::ConfigCommand;
use crate::cli::setup::{
    certs, check, completions, config, import, init, man_pages, secret, version,
};
pub use exit::Exit;

/// A clustered WebSocket broker: a self-hosted alternative to AWS API Gateway WebSocket APIs.
#[derive(Parser)]
#[command(name = "posthorn", version, max_term_width = 100, after_long_help = help::EXIT_CODES)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Generate the configuration, keys and tokens for one node or a whole cluster.
    Init(init::InitArguments),
    /// Run one node.
    Serve {
        /// The node's configuration file, in YAML.
        #[arg(long, value_name = "FILE", default_value = init::CONFIG)]
        config: PathBuf,
        /// Shut down when standard input is closed, so that the node does not outlive its parent
        /// process, which has started the whole cluster.
        #[arg(long, hide = true)]
        end_with_stdin: bool,
        /// The protocol versions to support, such as 7..8. For tests, which have only one release.
        #[arg(long, hide = true, value_name = "MIN..MAX")]
        protocol_versions: Option<ProtocolVersions>,
    },
    /// Validate an API file or a node's configuration.
    ///
    /// Prints all errors and warnings, the digest of a node's definitions, and its cells.
    ///
    /// With `POSTHORN_SKIP_INVALID_API_FILES=true`, errors in a node's `api_files` are only
    /// warnings.
    Check {
        /// A node's configuration file, an API definition file, a folder of API definition files,
        /// or an export of deployments.
        #[arg(value_name = "FILE")]
        config: PathBuf,
        /// Print JSON: `file`, `good`, `definitions_digest`, and `errors` and `warnings`, each with
        /// `file`, `line`, `column`, `key`, `rule`. For a cell, also `cell`, and `other_cells` with
        /// `cell`, `url`, `is_retired`.
        #[arg(long)]
        json: bool,
        /// Also name the settings that this earlier release, such as 0.9.0, would reject.
        #[arg(long, value_name = "RELEASE")]
        for_release: Option<Release>,
    },
    /// Convert an API of AWS API Gateway to an API definition file.
    ///
    /// Prints YAML for `posthorn deploy` or `api_files` to standard output, and what could not be
    /// converted to standard error.
    Import(ImportArguments),
    #[command(flatten)]
    Deployment(deployments::DeploymentCommand),
    /// Show a node's effective configuration.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Run a cluster on this machine, with an API at /dev.
    ///
    /// On a loopback address, you can add APIs with the console or `posthorn deploy`. They may call
    /// backends and functions on this machine, and read the files in `secrets` of the cluster's
    /// folder. Stages with `api_key_required` accept the key in that folder's `api.key`. On a
    /// loopback address, stages with `AWS_IAM` accept the access key `posthorn-dev`, whose secret
    /// is the same.
    Dev(DevArguments),
    /// Print a token (JWT) that lets a client connect to a hub.
    Token(token::TokenArguments),
    /// Print a new secret, for `signing_secret_files` or `secret_file`.
    Secret,
    /// Open a WebSocket: each line that you type is sent as a message.
    Connect(ConnectArguments),
    /// Send a message to a client, through any node.
    Post(PostArguments),
    /// Send a message to all connections of a group, a user or a stage, through any node.
    Publish(PublishArguments),
    /// Change and count the members of groups, through any node.
    #[command(subcommand)]
    Groups(GroupsCommand),
    /// Read and delete the history of a group or a user, through any node.
    #[command(subcommand)]
    History(history::HistoryCommand),
    /// List, show and close connections, through any node.
    #[command(subcommand)]
    Connections(ConnectionsCommand),
    /// Show the events of one connection, live, through any node, until it is closed.
    ///
    /// Needs the permission `inspect`, and `operate` for payloads. If the command reads too slowly,
    /// events are dropped and counted. The connection is never slowed down.
    Tail(TailArguments),
    /// Show the latest failed requests of clients at all nodes, with their request IDs.
    ///
    /// Needs the permission `inspect`. Nodes keep the latest failures in memory, without payloads.
    /// For details of a failure, search the node's log for the request ID.
    Failures(FailuresArguments),
    /// Keep clients out: revoke tokens, and block users and addresses.
    #[command(subcommand)]
    Bans(bans::BansCommand),
    /// Show the busiest connections, users, addresses or groups of all nodes.
    ///
    /// Shows the stages for which you have the permission `inspect`. Rates cover about the last ten
    /// seconds. Messages that were throttled or rejected count as received.
    Top(top::TopArguments),
    /// Show the state of the cluster, through any node.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Drain or remove nodes, through any node.
    #[command(subcommand)]
    Node(NodeCommand),
    /// Check whether a node is alive.
    ///
    /// Exit codes: 0 if the check passes, 1 if the node reports a problem, 3 if the node does not
    /// respond.
    Health(HealthArguments),
    /// Create certificates for the nodes of a cluster, or renew them before they expire.
    Certs(CertsArguments),
    /// Print a shell completion script.
    ///
    /// For bash, in ~/.bashrc: source <(posthorn completions bash)
    Completions {
        /// The shell to print the script for.
        shell: clap_complete::Shell,
    },
    /// Write the manual pages of all commands, for packages.
    ManPages {
        /// The folder for the pages. It is created if it does not exist.
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
    /// Print the version of this release.
    Version {
        /// Print JSON: `version`, `protocol_version_min`, `protocol_version_max`.
        #[arg(long)]
        json: bool,
    },
}

#[derive(clap::Args)]
struct ConnectArguments {
    /// The URL, such as ws://127.0.0.1:8080/dev/dev or wss://ws.example.com/chat/prod
    url: String,
    /// Send this header with the handshake, such as 'Authorization: Bearer TOKEN'. Can be repeated.
    #[arg(long = "header", value_name = "NAME: VALUE", value_parser = connect::header)]
    headers: Vec<(HeaderName, HeaderValue)>,
    /// Offer this subprotocol. Can be repeated.
    #[arg(long = "subprotocol", value_name = "NAME")]
    subprotocols: Vec<String>,
    /// For wss: trust certificates that a CA in this file signed. The default is the CAs that
    /// browsers trust, and those in the file that the environment variable POSTHORN_CA_FILE names.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Print one line of JSON per message: `text`, or `binary` in base64. The last line
    /// has `closed`.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
struct ImportArguments {
    /// A CloudFormation template in YAML or JSON, also from SAM, the CDK or the Serverless
    /// Framework; or the output of `terraform show -json` or `pulumi stack export`. If an API is
    /// spread over several stacks, name all their files.
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// The value of a reference in the file: a parameter, such as Stage=prod, or a value that only
    /// the deployed stack has, such as AWS::Region=eu-west-1. FILE:NAME=VALUE applies to one of
    /// several files. For the nested stack ID, ID/NAME=VALUE applies only to it, and
    /// ID.Template=FILE chooses its template. Can be repeated.
    #[arg(long = "parameter", value_name = "NAME=VALUE", value_parser = import::parse_parameter)]
    parameters: Vec<(String, String)>,
    /// The output of `aws cloudformation describe-stack-resources`, with the names of deployed
    /// functions, the region and the account. Repeat the option for each template, in the same
    /// order as the templates.
    #[arg(long, value_name = "FILE")]
    resources: Vec<PathBuf>,
    /// Print the definition as JSON: `apis`, `domain_names`.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
struct DevArguments {
    /// Number of nodes, 1 to 9. The first three are voters, the others learners.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=9))]
    nodes: u32,
    /// Number of linked clusters, 1 to 4, each with --nodes nodes. The ports of each cell are 100
    /// higher than the ports of the previous cell.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=4))]
    cells: u16,
    /// Node k listens for WebSockets at this port plus 10 times k. The next three ports are for
    /// gRPC, metrics and the other nodes.
    #[arg(long, default_value_t = 8080, value_name = "PORT")]
    base_port: u16,
    /// Send $connect, $disconnect and $default events to this URL instead of echoing.
    #[arg(long, value_name = "URL")]
    backend: Option<hyper::Uri>,
    /// Serve the APIs of this folder or file, such as one that `posthorn import` wrote, instead of
    /// the built-in one. The nodes reload it when it changes.
    #[arg(long, value_name = "FILE", conflicts_with = "backend")]
    api_file: Option<PathBuf>,
    /// Call Lambda functions by name at this URL, such as that of serverless-offline or of `sam
    /// local start-lambda`.
    #[arg(long, value_name = "URL")]
    lambda_endpoint: Option<hyper::Uri>,
    #[command(flatten)]
    handler: dev::HandlerArguments,
    #[command(flatten)]
    aws: dev::AwsArguments,
    /// Keep the nodes' data, the deployed APIs and the keys in this folder. By default, they are
    /// deleted when the cluster stops.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The address at which all nodes listen.
    #[arg(long, default_value = "127.0.0.1", value_name = "IP")]
    ip: std::net::IpAddr,
    /// Also accept connections from web pages of this origin, such as https://app.test. Pages of
    /// this machine (http://localhost:5173) are always accepted. Can be repeated. An --api-file has
    /// its own `allowed_origins` instead.
    #[arg(long, value_name = "ORIGIN", value_parser = origin)]
    allow_origin: Vec<String>,
    /// The banner to print once the cluster is ready. Default: `short` at a terminal, and otherwise
    /// `full`.
    #[arg(long, value_enum, conflicts_with = "json")]
    banner: Option<dev::BannerForm>,
    /// Once the cluster is ready, print JSON: `nodes` (`node`, `url`, `api`, `admin`), `url` and
    /// `api` for any node, `folder`, and for SDKs of hubs `connection_string` and `client_url`.
    /// Clients can use `api_key`, and sign with `access_key_id`, `secret_access_key` and `region`.
    /// With several cells, these fields describe cell 0, and `cells` has the same fields for each
    /// cell, with its number in `cell`.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
struct PostArguments {
    #[command(flatten)]
    api: ApiArguments,
    /// The connection's ID, from the $connect event or from the reply to {"action":"whoami"} in
    /// `dev`.
    connection_id: String,
    /// The message to send to the client.
    message: String,
    /// Send it as a binary message.
    #[arg(long)]
    binary: bool,
    /// How far the message must get before the command succeeds.
    #[arg(long, value_enum, default_value_t = WaitFor::Accepted)]
    wait_for: WaitFor,
    /// Print JSON: `connection_id`, `done`.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
struct TailArguments {
    #[command(flatten)]
    api: ApiArguments,
    /// The connection's ID, as `connections list` shows it.
    connection_id: String,
    /// Also show the beginning of payloads, at most 4,096 bytes.
    #[arg(long)]
    payloads: bool,
    /// Print one line of JSON per event: `at_ms`, `event`, and `lost` if events were dropped before
    /// it. Depending on the event, also `bytes`, `is_binary`, `text`, `binary` in base64, `route`,
    /// `status`, `error`, `latency_us`, `code`, `reason`, `cause`.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
struct HealthArguments {
    /// The node's admin listener: host and port.
    #[arg(long, default_value = "127.0.0.1:9090", value_name = "ADDR")]
    admin: String,
    /// Check whether the node is ready, which includes being part of a quorum.
    #[arg(long)]
    ready: bool,
    /// Print JSON: `admin`, `alive` or `ready`, `status`.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
struct CertsArguments {
    /// The name of the cluster, as in `cluster.name`.
    #[arg(long, value_name = "NAME", value_parser = cluster_name)]
    cluster: ClusterName,
    /// Number of nodes. Their IDs start at 0.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    nodes: u32,
    /// The folder of the certificate authority (`ca.pem`, `ca.key`), which is created if it does
    /// not exist. Files for the nodes are written to its subfolder `nodes`.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Revoke all certificates that were created for this node so far. `nodes/crl.pem` lists them,
    /// for `fabric.crl_file`. Can be repeated.
    #[arg(long, value_name = "NODE")]
    revoke: Vec<u32>,
    /// Also write `nodes/tls.crt` and `nodes/tls.key` for `edge.tls` and `api.tls`, with this name
    /// or IP address, and with localhost. Can be repeated.
    #[arg(long = "tls-name", value_name = "NAME", value_parser = setup::certs::tls_name)]
    tls_names: Vec<String>,
    /// Validity of the nodes' certificates, in days.
    #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u16).range(1..=3650))]
    days: u16,
    /// Print JSON: `cluster`, `nodes_dir`, `nodes`, `days`, `revoked`, `authority_key_file`.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum WaitFor {
    /// The message is in the outbound queue of the node that owns the connection.
    Accepted,
    /// The owner has written the message to the client's socket.
    Written,
    /// The client's WebSocket library has read the message.
    Answered,
}

/// The command line's definition, for generating its documentation.
pub fn command() -> clap::Command {
    help::with_groups(Arguments::command())
}

/// Parses the arguments of this process, and runs the command.
pub fn run() -> ExitCode {
    let arguments = parse().unwrap_or_else(|error| error.exit());
    let serves_clients = matches!(arguments.command, Command::Serve { .. } | Command::Dev(_));
    posthorn_tls::install_default_provider();

    // In `serve` and `dev`, output is queued, so that a stalled reader blocks nothing.
    let streams = if serves_clients { Streams::start().map(Some) } else { Ok(None) };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let (_streams, runtime) = match (streams, runtime) {
        (Ok(streams), Ok(runtime)) => (streams, runtime),
        (Err(error), _) | (_, Err(error)) => {
            print::failure(&format!("cannot start: {error}"), None);
            return Exit::Failed.into();
        }
    };

    // The future's type is erased, because tokio would otherwise compile it several times.
    let execution: Pin<Box<dyn Future<Output = Result<(), Exit>>>> = Box::pin(async {
        match arguments.command {
            Command::Serve { config, end_with_stdin, protocol_versions } => {
                let versions = protocol_versions.unwrap_or(PROTOCOL_VERSIONS);
                Box::pin(serve::serve(&config, versions, end_with_stdin)).await
            }
            Command::Init(arguments) => init::init(&arguments),
            Command::Secret => secret::secret(),
            Command::Token(arguments) => token::token(&arguments),
            Command::Check { config, json, for_release } => {
                check::check(&config, for_release, json)
            }
            Command::Import(arguments) => import::import(&arguments),
            Command::Deployment(command) => deployments::run(command).await,
            Command::Config(command) => config::run(&command),
            Command::Dev(arguments) => dev::dev(arguments).await,
            Command::Connect(arguments) => connect::connect(&arguments).await,
            Command::Post(arguments) => post::post(arguments).await,
            Command::Publish(arguments) => groups::publish(arguments).await,
            Command::Groups(command) => groups::run(command).await,
            Command::History(command) => history::run(command).await,
            Command::Connections(command) => connections::run(command).await,
            Command::Tail(arguments) => tail::tail(&arguments).await,
            Command::Failures(arguments) => failures::failures(arguments).await,
            Command::Bans(command) => bans::run(command).await,
            Command::Top(arguments) => top::top(&arguments).await,
            Command::Cluster(command) => cluster::run(command).await,
            Command::Node(command) => node::run(command).await,
            Command::Health(arguments) => health::health(&arguments).await,
            Command::Certs(arguments) => certs::certs(&arguments),
            Command::Completions { shell } => completions::completions(shell),
            Command::ManPages { folder } => man_pages::man_pages(&folder),
            Command::Version { json } => version::version(json),
        }
    });
    let exit = runtime.block_on(execution).err().unwrap_or(Exit::Success);
    // A read of standard input cannot be cancelled, so do not wait for it.
    runtime.shutdown_background();
    exit.into()
}

/// Parses the arguments, and makes the checks that clap does not.
fn parse() -> Result<Arguments, clap::Error> {
    let mut command = command();
    let matches = command.try_get_matches_from_mut(std::env::args_os())?;
    empty_values::reject(&mut command, &matches)?;
    stray_characters::warn(&matches);
    Arguments::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
}

/// Validates an origin, and returns it unchanged for the configuration.
fn origin(text: &str) -> Result<String, NotAnOriginRule> {
    text.parse().map(|_: OriginRule| text.to_owned())
}

fn cluster_name(text: &str) -> Result<ClusterName, NotAClusterName> {
    ClusterName::try_from(text)
}
