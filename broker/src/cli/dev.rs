//! `posthorn dev`: a whole cluster on this machine, with one process per node. With `--cells`, several clusters.

mod cells;
mod grant;
mod handler;
mod links;

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use hyper::Uri;
use posthorn_base::clock::epoch_ms;
use posthorn_config::api::Api;
use posthorn_config::{Config, ConfigErrors};
use posthorn_fabric::{DevAuthority, DevAuthorityError};
use posthorn_session::encodings::web_pubsub::client_token::AccessKey;
use posthorn_types::ids::{ClusterName, NodeId, NotAClusterName};
use serde_json::{Value, json};
use tokio::process::{Child, Command};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;

use crate::cli::banner::{self, Entrance};
use crate::cli::dev::cells::{PlannedCell, PlannedNode};
use crate::cli::dev::handler::{Handler, Program};
use crate::cli::{DevArguments, Exit, front, init, print};

const CLUSTER: &str = "dev";
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Longer than a node needs to shut down, unless it waits for a backend.
const END_TIMEOUT: Duration = Duration::from_secs(30);
/// The file with the access key of connection strings.
const HUB_KEY: &str = "hub.key";
/// How long the printed URL of a client is valid.
const CLIENT_TOKEN_S: u64 = 24 * 60 * 60;
/// Number of initial voters, if the cluster has enough nodes.
const VOTERS: usize = 3;
/// A part of the log's filter. These modules warn of the configuration, which all nodes share. So only node 0 does.
const SHARED_WARNINGS: &str = ",posthorn::cli::serve=error,posthorn::reload=error,posthorn::auth::callers=error,\
                               posthorn::api::edge_calls=error";
/// A part of the log's filter. These modules say why a backend, an authorizer or a token has failed.
const FAILURES: &str =
    "posthorn::backends=info,posthorn::auth::clients=info,posthorn::stages::request_record=info";

struct Plan {
    folder: PathBuf,
    cells: Vec<PlannedCell>,
    /// The address of the functions of `--handler`, once they run.
    handler_endpoint: Option<Uri>,
}

#[derive(Debug, thiserror::Error)]
enum DevError {
    #[error("--base-port is too high for {0} nodes: each needs 10 ports")]
    Ports(u32),
    #[error("--base-port is too high for {0} cells: each needs 100 ports")]
    PortsOfCells(u16),
    #[error("{}: {error}", path.display())]
    File { path: PathBuf, error: std::io::Error },
    #[error(transparent)]
    Authority(#[from] DevAuthorityError),
    #[error(transparent)]
    Name(#[from] NotAClusterName),
    #[error(transparent)]
    Config(#[from] ConfigErrors),
    #[error("{}: no API has a stage: add one to `stages`", .0.display())]
    NoStage(PathBuf),
    #[error("cannot listen on {address}: {error}")]
    InUse { address: SocketAddr, error: std::io::Error },
    #[error("cannot start a node: {0}")]
    Spawn(std::io::Error),
    #[error("{node} stopped before it was ready: {status}")]
    Ended { node: String, status: ExitStatus },
    #[error("the cluster was not ready within {} s", READY_TIMEOUT.as_secs())]
    NotReady,
    #[error("interrupted: the nodes were killed before they had shut down")]
    Killed,
}

/// Ctrl-C, or a signal from a supervisor.
struct Interrupts {
    interrupt: Signal,
    terminate: Signal,
}

impl DevError {
    fn advice(&self) -> Option<&'static str> {
        match self {
            DevError::Ended { .. } => {
                Some("see its output above. If a port is in use, choose others with --base-port")
            }
            DevError::InUse { .. } => Some(
                "another cluster may be running: stop it, or choose other ports with --base-port",
            ),
            DevError::NotReady => {
                Some("the machine may be too busy: try again, or use fewer --nodes")
            }
            DevError::Ports(_)
            | DevError::PortsOfCells(_)
            | DevError::File { .. }
            | DevError::Authority(_)
            | DevError::Name(_)
            | DevError::Config(_)
            | DevError::NoStage(_)
            | DevError::Spawn(_)
            | DevError::Killed => None,
        }
    }
}

pub(super) async fn dev(mut arguments: DevArguments) -> Exit {
    // The nodes' configuration files are in another folder, so the path must be absolute.
    if let Some(file) = &mut arguments.api_file {
        match file.canonicalize() {
            Ok(path) => *file = path,
            Err(error) => {
                print::failure(&format!("{}: {error}", file.display()), None);
                return Exit::Usage;
            }
        }
    }
    if arguments.api_file.is_some() && !arguments.allow_origin.is_empty() {
        print::warning(
            "--allow-origin has no effect with --api-file: set `allowed_origins` in the file's stages",
        );
    }
    let arguments = &arguments;
    let cells = match planned_cells(arguments) {
        Ok(cells) => cells,
        Err(error) => {
            print::failure(&error.to_string(), None);
            return Exit::Usage;
        }
    };
    let result = match &arguments.data_dir {
        Some(folder) => {
            Plan { folder: folder.clone(), cells, handler_endpoint: None }.run(arguments).await
        }
        None => run_in_temporary_folder(cells, arguments).await,
    };
    match result {
        Ok(()) => Exit::Success,
        Err(error) => {
            print::failure(&error.to_string(), error.advice());
            Exit::Failed
        }
    }
}

fn planned_cells(arguments: &DevArguments) -> Result<Vec<PlannedCell>, DevError> {
    let plan = |id: Option<u16>| PlannedCell::new(id, arguments);
    match arguments.cells {
        1 => Ok(vec![plan(None).ok_or(DevError::Ports(arguments.nodes))?]),
        cells => (0..cells).map(|id| plan(Some(id)).ok_or(DevError::PortsOfCells(cells))).collect(),
    }
}

/// Creates a folder that only this user can access. Other users can write to the parent folder, and
/// must not be able to prepare files in this one.
async fn run_in_temporary_folder(
    cells: Vec<PlannedCell>,
    arguments: &DevArguments,
) -> Result<(), DevError> {
    let path = std::env::temp_dir().join("posthorn-dev-XXXXXX");
    let folder = nix::unistd::mkdtemp(&path)
        .map_err(|error| DevError::File { path: path.clone(), error: error.into() })?;
    let mut plan = Plan { folder, cells, handler_endpoint: None };
    let result = plan.run(arguments).await;
    // Best effort: the system cleans its folder for temporary files.
    let _ = std::fs::remove_dir_all(&plan.folder);
    result
}

impl Plan {
    async fn run(&mut self, arguments: &DevArguments) -> Result<(), DevError> {
        let mut interrupts = Interrupts::listen().map_err(DevError::Spawn)?;
        self.write_files(arguments)?;
        let mut servers = JoinSet::new();
        if let Some(file) = &arguments.handler {
            let failed = |error| DevError::File { path: file.clone(), error };
            let program = Program::prepare(file, &self.folder, arguments.ip).map_err(failed)?;
            let (handler, endpoint) = Handler::start(program).await.map_err(failed)?;
            self.handler_endpoint = Some(endpoint);
            servers.spawn(handler.serve());
        }
        self.write_configs(arguments, &[])?;
        let config = Config::load(&self.config_path(&self.cells[0].nodes[0]))?;
        let stages = banner::paths(&config.apis);
        let hub = banner::short_hub(&config.apis);
        if stages.is_empty() {
            return Err(DevError::NoStage(arguments.api_file.clone().unwrap_or_default()));
        }
        for cell in &mut self.cells {
            cell.open_front(&mut servers).await;
        }
        let mut children = Vec::new();
        for node in self.nodes() {
            // Otherwise, the node of another cluster could answer that it is ready.
            let address = node.admin;
            TcpListener::bind(address).map_err(|error| DevError::InUse { address, error })?;
            children.push((node, self.spawn(node)?));
        }
        let ready = tokio::select! {
            ready = self.wait_ready(&mut children, arguments) => Some(ready),
            () = interrupts.next() => None,
        };
        let result = match ready {
            Some(Ok(())) => {
                // The cluster remains useful even if standard output is closed.
                let _ = match arguments.json {
                    true => print::json(&self.as_json(&stages, hub.as_deref())),
                    false => print::text(&self.describe(arguments, &config.apis)),
                };
                self.watch(&mut children, &mut interrupts).await;
                Ok(())
            }
            Some(Err(error)) => Err(error),
            None => Ok(()),
        };
        let result = tokio::select! {
            () = end(&mut children) => result,
            () = interrupts.next() => {
                // Dropping the handles kills the processes.
                drop(children);
                Err(DevError::Killed)
            }
        };
        servers.shutdown().await;
        result
    }

    fn nodes(&self) -> impl Iterator<Item = &PlannedNode> {
        self.cells.iter().flat_map(|cell| &cell.nodes)
    }

    fn write_files(&self, arguments: &DevArguments) -> Result<(), DevError> {
        let make = |path: &Path| {
            std::fs::create_dir_all(path)
                .map_err(|error| DevError::File { path: path.to_owned(), error })
        };
        make(&self.folder)?;
        make(&self.folder.join(grant::SECRETS))?;
        self.write_hub_key()?;
        let authority = DevAuthority::new(&ClusterName::try_from(CLUSTER)?)?;
        let names = ["localhost", "127.0.0.1", "::1"].map(str::to_owned).into_iter();
        let names = names.chain([arguments.ip.to_string()]);
        authority.write_listener(&self.folder, names.collect())?;
        // The nodes of all cells share these certificates.
        for node in &self.cells[0].nodes {
            authority.write(&self.folder, NodeId(node.id))?;
        }
        Ok(())
    }

    /// Each node gets links to the other cells of `listed`.
    fn write_configs(
        &self,
        arguments: &DevArguments,
        listed: &[PlannedCell],
    ) -> Result<(), DevError> {
        for cell in &self.cells {
            for node in &cell.nodes {
                let path = self.config_path(node);
                let text = self.config(cell, node, arguments) + &links::section(cell, listed);
                // A running node must not read half a file.
                let draft = path.with_extension("new");
                let written =
                    std::fs::write(&draft, text).and_then(|()| std::fs::rename(&draft, &path));
                written.map_err(|error| DevError::File { path, error })?;
            }
        }
        Ok(())
    }

    /// Keeps the key of an earlier start, so that connection strings stay valid.
    fn write_hub_key(&self) -> Result<(), DevError> {
        let path = self.folder.join(HUB_KEY);
        let write = || {
            if path.exists() {
                return Ok(());
            }
            std::fs::write(&path, init::random()?)
        };
        write().map_err(|error| DevError::File { path: path.clone(), error })
    }

    /// The connection string, and the URL of a client that may use all groups of a hub.
    fn hub_access(&self, edge: SocketAddr, hub: &str) -> Option<[String; 2]> {
        let secret = std::fs::read_to_string(self.folder.join(HUB_KEY)).ok()?;
        let key = AccessKey::new(&secret).ok()?;
        let path = banner::for_shell(&format!("{edge}/client/hubs/{hub}"));
        let token = key.sign(&json!({
            "aud": format!("http://{path}"),
            "exp": epoch_ms() / 1000 + CLIENT_TOKEN_S,
            "iat": epoch_ms() / 1000,
            "role": ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"],
        }));
        Some([
            format!("Endpoint=http://{edge};AccessKey={secret};Version=1.0;"),
            format!("ws://{path}?access_token={token}"),
        ])
    }

    fn config_path(&self, node: &PlannedNode) -> PathBuf {
        self.folder.join(format!("{}.yaml", node.file_name()))
    }

    fn config(&self, cell: &PlannedCell, node: &PlannedNode, arguments: &DevArguments) -> String {
        let PlannedNode { id, edge, api, admin, fabric, .. } = node;
        let reloads = if arguments.api_file.is_some() { ",posthorn::reload=info" } else { "" };
        let shared = if *id == 0 && node.is_of_first_cell() { reloads } else { SHARED_WARNINGS };
        // The terminal is for the functions' output.
        let audit = if arguments.handler.is_some() { ",audit=off" } else { "" };
        let data_dir = node.file_name();
        // Paths are relative to this file.
        let mut text = format!(
            "node: {{ id: {id}, data_dir: {data_dir} }}\n\
             cluster:\n  name: {CLUSTER}\n  initial_voters:\n"
        );
        // The other nodes join through the initial voters.
        let voters = if cell.nodes.len() < VOTERS { 1 } else { VOTERS };
        for PlannedNode { id, fabric, .. } in &cell.nodes[..voters] {
            let _ = writeln!(text, "    - {{ id: {id}, address: \"{fabric}\" }}");
        }
        let _ = write!(
            text,
            "fabric:\n  listen: \"{fabric}\"\n  advertise: \"{fabric}\"\n  \
               ca_file: ca.pem\n  cert_file: node-{id}.pem\n  key_file: node-{id}.key\n\
             edge:\n  listen: \"{edge}\"\n  insecure: true\n  connections_api: anyone\n  \
               tls: {{ cert_file: edge.pem, key_file: edge.key }}\n\
             api: {{ listen: \"{api}\", insecure: true, allow_anonymous: true }}\n\
             admin: {{ listen: \"{admin}\", allow_anonymous: true, console: true }}\n\
             principals: {{ dev: {{ permissions: ['*/*/*'], hub_keys: [{{ key_file: {HUB_KEY} }}] }} }}\n\
             drain: {{ grace_s: 0, window_s: 1, disconnect_timeout_s: 5 }}\n\
             log: {{ filter: \"warn,openraft=off,{FAILURES}{shared}{audit}\" }}\n"
        );
        let lambda_endpoint = self.handler_endpoint.as_ref().or(arguments.lambda_endpoint.as_ref());
        text.push_str(&grant::section(arguments.ip, lambda_endpoint));
        if let Some(endpoint) = lambda_endpoint {
            let _ = writeln!(
                text,
                "aws: {{ lambda_endpoint: \"{endpoint}\", lambda_names_only: true }}"
            );
        }
        match &arguments.api_file {
            None => text.push_str(&dev_api(arguments)),
            Some(file) => {
                let _ = writeln!(text, "api_files: {}", json!([file]));
            }
        }
        text
    }

    fn spawn(&self, node: &PlannedNode) -> Result<Child, DevError> {
        let binary = std::env::current_exe().map_err(DevError::Spawn)?;
        let mut command = Command::new(binary);
        command.arg("serve").arg("--config").arg(self.config_path(node)).arg("--end-with-stdin");
        // A developer's machine has no role in a cloud.
        command.env("AWS_EC2_METADATA_DISABLED", "true");
        // A separate process group, so that Ctrl-C reaches only this process, which then stops the
        // nodes.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).kill_on_drop(true);
        command.spawn().map_err(DevError::Spawn)
    }

    async fn wait_ready(
        &self,
        children: &mut [(&PlannedNode, Child)],
        arguments: &DevArguments,
    ) -> Result<(), DevError> {
        let processes: Vec<_> = children.iter().filter_map(|(_, child)| child.id()).collect();
        let all_ready = async {
            for node in self.nodes() {
                while !front::is_ready(node.admin).await {
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            }
            // With links from their start, nodes would report each cell that starts later as a failure.
            if self.cells.len() > 1 {
                self.write_configs(arguments, &self.cells)?;
                links::ask_to_reload(&processes);
                while !links::are_up(&self.cells).await {
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            }
            Ok(())
        };
        tokio::select! {
            ready = tokio::time::timeout(READY_TIMEOUT, all_ready) => {
                ready.map_err(|_| DevError::NotReady)?
            }
            (node, status) = first_end(children) => Err(DevError::Ended { node: node.to_string(), status }),
        }
    }

    /// The command's help documents the keys, and programs rely on them.
    fn as_json(&self, stages: &[String], hub: Option<&str>) -> Value {
        let of_cell = |cell: &PlannedCell| {
            let access = hub.and_then(|hub| self.hub_access(cell.any_edge, hub));
            let [connection_string, client_url] = access.unwrap_or_default();
            let mut fields = cell.as_json(&stages[0]);
            fields["folder"] = json!(self.folder);
            fields["connection_string"] = connection_string.into();
            fields["client_url"] = client_url.into();
            fields
        };
        let mut fields = of_cell(&self.cells[0]);
        if self.cells.len() > 1 {
            fields["cells"] = self.cells.iter().map(of_cell).collect();
        }
        fields
    }

    fn describe(&self, arguments: &DevArguments, apis: &[Arc<Api>]) -> String {
        let mut text = match self.cells.len() {
            1 => "posthorn: the cluster is ready\n".to_owned(),
            cells => format!("posthorn: {cells} cells are ready and linked\n"),
        };
        let first = &self.cells[0].nodes[0];
        let deploying = grant::describe(arguments, first.api, &self.folder);
        // The built-in API does not call the handler, so its addresses would mislead.
        if arguments.handler.is_some() && arguments.api_file.is_none() && self.cells.len() == 1 {
            let PlannedNode { edge, admin, .. } = first;
            return format!(
                "{text}\n  Console: http://{admin}/console/\n  Clients: ws://{edge}/API/STAGE\n\n  \
                 {deploying}\n\n  Ctrl-C shuts the cluster down.\n"
            );
        }
        let entrances = Entrance::all(apis);
        text.extend(self.cells.iter().map(|cell| cell.describe(entrances.first())));
        let others: Vec<_> = entrances.iter().skip(1).map(|other| &*other.path).collect();
        if !others.is_empty() {
            let _ = writeln!(text, "\n  Further stages: {}", others.join(" "));
        }
        let PlannedCell { nodes, any_edge, .. } = &self.cells[0];
        let edge = nodes[0].edge;
        let api = self.nodes().last().unwrap_or(&nodes[0]).api;
        let answered = match (&arguments.api_file, &arguments.backend) {
            (Some(file), _) => {
                format!("Serving {}, which is reloaded when it changes.", file.display())
            }
            (None, Some(backend)) => format!(
                "$connect, $disconnect and $default go to {backend};\n  \
                 {{\"action\":\"whoami\"}} returns the connection's ID."
            ),
            (None, None) => "$default and the route echo return each message;\n  \
                 {\"action\":\"whoami\"} returns the connection's ID."
                .to_owned(),
        };
        let connect = match entrances.iter().find(|entrance| entrance.is_open) {
            Some(open) => format!("posthorn connect {}", open.url(edge)),
            None => "No stage accepts plain WebSockets without credentials.".to_owned(),
        };
        let folder = self.folder.display();
        let hub = banner::hub(apis).and_then(|hub| Some((self.hub_access(*any_edge, &hub)?, hub)));
        let hub = hub.map_or(String::new(), |([connection_string, client_url], hub)| {
            format!(
                "\n  Hub {hub}, for SDKs with groups and users:\n  {connection_string}\n  {client_url}\n"
            )
        });
        let _ = write!(
            text,
            "\n  {answered}\n\n  \
             {connect}\n  posthorn post --api {api} CONNECTION_ID MESSAGE\n{hub}\n  \
             The same ports accept TLS (wss://, https://). Programs trust it with\n  \
             export AWS_CA_BUNDLE={folder}/ca.pem NODE_EXTRA_CA_CERTS={folder}/ca.pem\n\n  \
             {deploying}\n\n  \
             Files are in {folder}. Ctrl-C shuts the cluster down. A second Ctrl-C kills it.\n",
        );
        text
    }

    /// Reports each node that exits, until interrupted.
    async fn watch(&self, children: &mut Vec<(&PlannedNode, Child)>, interrupts: &mut Interrupts) {
        while !children.is_empty() {
            let (node, status) = tokio::select! {
                ended = first_end(children) => ended,
                () = interrupts.next() => return,
            };
            children.retain(|(child, _)| *child != node);
            let next = format!(
                "to restart it: posthorn serve --config {}",
                self.config_path(node).display()
            );
            print::failure(&format!("{node} stopped: {status}"), Some(&next));
        }
    }
}

impl Interrupts {
    fn listen() -> std::io::Result<Interrupts> {
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Interrupts { interrupt, terminate: signal(SignalKind::terminate())? })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => (),
            _ = self.terminate.recv() => (),
        }
    }
}

/// The definition of the API at `/dev`.
fn dev_api(arguments: &DevArguments) -> String {
    let (routes, integration) = match &arguments.backend {
        None => (
            "      $default: { target: integrations/echo, route_response_selection_expression: $default }\n",
            String::new(),
        ),
        Some(backend) => (
            "      $connect: { target: integrations/backend }\n      \
             $disconnect: { target: integrations/backend }\n      \
             $default: { target: integrations/backend, route_response_selection_expression: $default }\n",
            format!(
                "      backend: {{ integration_type: HTTP_EVENT, integration_uri: \"{backend}\" }}\n"
            ),
        ),
    };
    format!(
        "apis:\n  dev:\n    route_selection_expression: $request.body.action\n    routes:\n{routes}      \
         echo: {{ target: integrations/echo, route_response_selection_expression: $default }}\n      \
         whoami: {{ target: integrations/whoami, route_response_selection_expression: $default }}\n    \
         integrations:\n{integration}      \
         echo: {{ integration_type: MOCK, mock_response: {{ echo: true }} }}\n      \
         whoami:\n        integration_type: MOCK\n        mock_response: {{ body: '{{\"connectionId\":\"$context.connectionId\"}}' }}\n    \
         stages:\n      dev: {{ clients: [plain, hub, sse], connection_copies: 2, \
         history: [{{ groups: 'history-*' }}, {{ groups: 'latest-values-*', keep: latest }}], allowed_origins: {} }}\n",
        allowed_origins(arguments)
    )
}

/// Allows pages of this machine at every port, and the origins that the user named. Otherwise, any
/// page in the developer's browser could call the backend.
fn allowed_origins(DevArguments { ip, allow_origin, .. }: &DevArguments) -> Value {
    let ip = match ip {
        IpAddr::V4(ip) => ip.to_string(),
        IpAddr::V6(ip) => format!("[{ip}]"),
    };
    let hosts = ["localhost", "*.localhost", "127.0.0.1", "[::1]", &ip];
    let own =
        hosts.iter().flat_map(|host| [format!("http://{host}:*"), format!("https://{host}:*")]);
    own.chain(allow_origin.iter().cloned()).collect()
}

async fn first_end<'a>(children: &mut [(&'a PlannedNode, Child)]) -> (&'a PlannedNode, ExitStatus) {
    loop {
        for (node, child) in children.iter_mut() {
            if let Ok(Some(status)) = child.try_wait() {
                return (*node, status);
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Shuts down all nodes, and kills those that take too long.
async fn end(children: &mut [(&PlannedNode, Child)]) {
    for (_, child) in children.iter_mut() {
        // Closing its standard input asks the node to shut down.
        drop(child.stdin.take());
    }
    for (_, child) in children {
        if tokio::time::timeout(END_TIMEOUT, child.wait()).await.is_err() {
            let _ = child.kill().await;
        }
    }
}
