//! `posthorn dev`: a whole cluster on this machine, with one process per node. With `--cells`,
//! several clusters.
//!
//! The command writes certificates and a configuration for each node to one folder, and starts each
//! node as `posthorn serve`. Its own process serves the *front*, an address that leads to any node,
//! and runs the user's local Lambda functions. Each of several clusters is a *cell*.

mod access_logs;
mod aws;
mod aws_proxy;
pub(super) mod banner;
mod cells;
pub(super) mod front;
mod grant;
mod greeting;
mod handler;
mod keys;
mod links;
mod node_configs;
mod shutdown;
mod summary;
mod trust;

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use hyper::Uri;
use posthorn_config::{Config, ConfigErrors};
use posthorn_fabric::{DevAuthority, DevAuthorityError};
use posthorn_types::ids::{ClusterName, NodeId, NotAClusterName};
use tokio::process::{Child, Command};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;

pub(super) use crate::cli::dev::aws::AwsArguments;
use crate::cli::dev::aws_proxy::AwsProxy;
use crate::cli::dev::cells::{PlannedCell, PlannedNode};
pub(super) use crate::cli::dev::handler::HandlerArguments;
use crate::cli::dev::handler::{ClusterContext, HandlerError, InvokeServer};
use crate::cli::dev::keys::DevKeys;
use crate::cli::dev::node_configs::NodeConfigs;
pub(super) use crate::cli::dev::summary::BannerForm;
use crate::cli::dev::summary::Summary;
use crate::cli::{DevArguments, Exit, print};

/// The cluster's name in its certificates.
const CLUSTER: &str = "dev";
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The clusters to start, and the folder for their files.
struct DevPlan {
    folder: PathBuf,
    cells: Vec<PlannedCell>,
}

/// Why `posthorn dev` has failed.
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
    #[error(transparent)]
    Handler(#[from] HandlerError),
    #[error("{}: no API has a stage: add one to `stages`", .0.display())]
    NoStage(PathBuf),
    #[error("the API `{0}` calls a function or a service at AWS")]
    CallsAws(String),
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
            DevError::CallsAws(_) => Some(
                "run its functions with --handler or --function, add --aws-endpoint URL for an \
                 emulator, or add --real-aws for your account",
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
            | DevError::Handler(_)
            | DevError::NoStage(_)
            | DevError::Spawn(_)
            | DevError::Killed => None,
        }
    }
}

pub(super) async fn dev(mut arguments: DevArguments) -> Result<(), Exit> {
    // The nodes' configuration files are in another folder, so the path must be absolute.
    if let Some(file) = &mut arguments.api_file {
        *file = file.canonicalize().map_err(|error| {
            print::fail(Exit::Usage, &format!("{}: {error}", file.display()), None)
        })?;
    }

    if arguments.api_file.is_some() && !arguments.allow_origin.is_empty() {
        print::warning(
            "--allow-origin has no effect with --api-file: set `allowed_origins` in the file's stages",
        );
    }

    let arguments = &arguments;
    let cells = planned_cells(arguments)
        .map_err(|error| print::fail(Exit::Usage, &error.to_string(), None))?;
    let result = match &arguments.data_dir {
        Some(folder) => DevPlan { folder: folder.clone(), cells }.run(arguments).await,
        None => run_in_temporary_folder(cells, arguments).await,
    };
    result.map_err(|error| print::fail(Exit::Failed, &error.to_string(), error.advice()))
}

/// Assigns names and ports to all nodes. A single cluster gets no cell ID.
fn planned_cells(arguments: &DevArguments) -> Result<Vec<PlannedCell>, DevError> {
    if arguments.cells == 1 {
        let cell = PlannedCell::new(None, arguments).ok_or(DevError::Ports(arguments.nodes))?;
        return Ok(vec![cell]);
    }
    (0..arguments.cells)
        .map(|id| {
            PlannedCell::new(Some(id), arguments).ok_or(DevError::PortsOfCells(arguments.cells))
        })
        .collect()
}

/// Runs the clusters in a new folder that only this user can access, and deletes it afterwards. The
/// folder gets a random name, because other users can write to its parent, and must not be able to
/// plant files in it.
async fn run_in_temporary_folder(
    cells: Vec<PlannedCell>,
    arguments: &DevArguments,
) -> Result<(), DevError> {
    let path = std::env::temp_dir().join("posthorn-dev-XXXXXX");
    let folder = nix::unistd::mkdtemp(&path)
        .map_err(|error| DevError::File { path: path.clone(), error: error.into() })?;
    let mut plan = DevPlan { folder, cells };
    let result = plan.run(arguments).await;
    // Best effort: the system cleans its folder for temporary files.
    let _ = std::fs::remove_dir_all(&plan.folder);
    result
}

impl DevPlan {
    /// Starts the nodes, prints the summary, and shuts the nodes down after an interrupt.
    async fn run(&mut self, arguments: &DevArguments) -> Result<(), DevError> {
        let mut interrupts = Interrupts::listen().map_err(DevError::Spawn)?;
        let authority = self.write_certificates(arguments)?;
        let folder = &self.folder;
        let keys = &DevKeys::write(folder, arguments)?;

        // `servers` has the tasks that run in this process: the local functions and the fronts.
        let mut servers = JoinSet::new();
        let mut lambda_endpoint = arguments.lambda_endpoint.clone();
        if arguments.handler.is_given() {
            lambda_endpoint = Some(self.start_functions(arguments, authority, &mut servers).await?);
        }
        let lambda_endpoint = lambda_endpoint.as_ref();

        let configs = NodeConfigs { folder, arguments, keys, lambda_endpoint };
        // Write the nodes' configurations. At first, the cells do not know each other: `wait_ready`
        // links them.
        let linked_cells = &[];
        configs.write(&self.cells, linked_cells)?;
        // Load one node's configuration, to validate it and to learn the APIs.
        let config = &Config::load(&self.cells[0].nodes[0].config_in(folder))?;
        if config.apis.iter().all(|api| api.stages.is_empty()) {
            return Err(DevError::NoStage(arguments.api_file.clone().unwrap_or_default()));
        }
        if let Some(api) = arguments.aws.unintended_caller(config) {
            return Err(DevError::CallsAws(api));
        }
        banner::warn_of_unreachable_stages(config);

        // Start the fronts and the nodes.
        for cell in &mut self.cells {
            cell.open_front(&mut servers).await;
        }
        let mut children = Vec::new();
        for node in self.nodes() {
            // Check that the node's admin port is free. Otherwise, a node of another cluster could
            // respond there that it is ready.
            let address = node.admin;
            TcpListener::bind(address).map_err(|error| DevError::InUse { address, error })?;
            children.push((node, self.spawn(node, arguments)?));
        }

        // Wait until the nodes are ready, and then run until an interrupt.
        let ready = tokio::select! {
            ready = self.wait_ready(&mut children, &configs) => Some(ready),
            () = interrupts.next() => None,
        };
        let result = match ready {
            Some(Ok(())) => {
                Summary { folder, cells: &self.cells, arguments, keys, config }.print();
                self.report_exits(&mut children, &mut interrupts).await;
                Ok(())
            }
            Some(Err(error)) => Err(error),
            // Interrupted before the nodes were ready.
            None => Ok(()),
        };

        // Shut the nodes down. Another interrupt cuts this short.
        let result = tokio::select! {
            () = shutdown::end(&mut children) => result,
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

    /// Starts the local functions, and returns the endpoint at which nodes call them.
    async fn start_functions(
        &self,
        arguments: &DevArguments,
        authority: DevAuthority,
        servers: &mut JoinSet<()>,
    ) -> Result<Uri, HandlerError> {
        // The address at which the first node accepts clients.
        let edge = self.cells[0].nodes[0].edge;
        let mut aws_proxy = None;
        if let Some(emulator) = &arguments.aws.emulator {
            aws_proxy = Some(AwsProxy::bind(authority, emulator.clone(), edge).await?);
        }
        let context = ClusterContext {
            folder: &self.folder.canonicalize()?,
            ip: arguments.ip,
            account_id: arguments.aws.account_id(),
            aws_proxy: aws_proxy.as_ref(),
            variables: arguments.aws.variables(edge),
        };
        let (handler, endpoint) = InvokeServer::start(&arguments.handler, context).await?;
        servers.spawn(handler.serve());
        if let Some(proxy) = aws_proxy {
            servers.spawn(proxy.serve());
        }
        Ok(endpoint)
    }

    /// Creates the folders, writes the certificates, and returns their authority.
    fn write_certificates(&self, arguments: &DevArguments) -> Result<DevAuthority, DevError> {
        let create_folder = |path: &Path| {
            std::fs::create_dir_all(path)
                .map_err(|error| DevError::File { path: path.to_owned(), error })
        };
        create_folder(&self.folder)?;
        create_folder(&self.folder.join(grant::SECRETS))?;

        let authority = DevAuthority::new(&ClusterName::try_from(CLUSTER)?)?;
        let names = ["localhost", "127.0.0.1", "::1"]
            .map(str::to_owned)
            .into_iter()
            .chain([arguments.ip.to_string()]);
        authority.write_listener(&self.folder, names.collect())?;
        // The nodes of all cells share these certificates.
        for node in &self.cells[0].nodes {
            authority.write(&self.folder, NodeId(node.id))?;
        }
        trust::write_java_store(&self.folder)
            .map_err(|error| DevError::File { path: self.folder.join(trust::JAVA_STORE), error })?;
        Ok(authority)
    }

    /// Starts the process of one node.
    fn spawn(&self, node: &PlannedNode, arguments: &DevArguments) -> Result<Child, DevError> {
        let binary = std::env::current_exe().map_err(DevError::Spawn)?;
        let mut command = Command::new(binary);
        let config = node.config_in(&self.folder);
        command.arg("serve").arg("--config").arg(config).arg("--end-with-stdin");
        // A developer's machine has no role in a cloud.
        command.env("AWS_EC2_METADATA_DISABLED", "true");
        if !arguments.aws.real_aws {
            command.env_remove("AWS_SESSION_TOKEN");
        }
        // A separate process group, so that Ctrl-C reaches only this process, which then stops the
        // nodes.
        command.process_group(0).stdin(Stdio::piped()).kill_on_drop(true);
        command.stdout(access_logs::open_pipe().map_err(DevError::Spawn)?);
        command.spawn().map_err(DevError::Spawn)
    }

    /// Waits until all nodes are ready, and then links the cells. Fails if a node exits, or after
    /// [`READY_TIMEOUT`].
    async fn wait_ready(
        &self,
        children: &mut [(&PlannedNode, Child)],
        configs: &NodeConfigs<'_>,
    ) -> Result<(), DevError> {
        let process_ids: Vec<_> = children.iter().filter_map(|(_, child)| child.id()).collect();
        let all_ready = async {
            for node in self.nodes() {
                while !front::is_ready(node.admin).await {
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            }
            // Link the cells only now. Otherwise nodes would report each cell that starts later as
            // a failure.
            if self.cells.len() > 1 {
                configs.write(&self.cells, &self.cells)?;
                links::ask_to_reload(&process_ids);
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
            (node, status) = first_exit(children) => Err(DevError::Ended { node: node.to_string(), status }),
        }
    }

    /// Reports each node that exits, until interrupted.
    async fn report_exits(
        &self,
        children: &mut Vec<(&PlannedNode, Child)>,
        interrupts: &mut Interrupts,
    ) {
        while !children.is_empty() {
            let (node, status) = tokio::select! {
                ended = first_exit(children) => ended,
                () = interrupts.next() => return,
            };
            children.retain(|(other, _)| *other != node);
            let advice = format!(
                "to restart it: posthorn serve --config {}",
                node.config_in(&self.folder).display()
            );
            print::failure(&format!("{node} stopped: {status}"), Some(&advice));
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

/// Replaces a file atomically, because a running node must not read half of it.
fn write_file(path: &Path, text: &str) -> Result<(), DevError> {
    let draft = path.with_extension("new");
    let written = std::fs::write(&draft, text).and_then(|()| std::fs::rename(&draft, path));
    written.map_err(|error| DevError::File { path: path.to_owned(), error })
}

/// Waits until one of the nodes has exited.
async fn first_exit<'a>(
    children: &mut [(&'a PlannedNode, Child)],
) -> (&'a PlannedNode, ExitStatus) {
    loop {
        for (node, child) in children.iter_mut() {
            if let Ok(Some(status)) = child.try_wait() {
                return (*node, status);
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
