//! `posthorn init`: writes the files of a node that is safe to run, or a folder for each machine of
//! a cluster.
//!
//! It never replaces a file, but reuses those that exist. So if the folder already has the files of
//! a single node, the nodes of a new cluster there get the same keys, tokens and APIs.
//!
//! The submodules handle the options for a *cell* (one of several linked clusters), for a *grant*
//! (the permission for a team to deploy APIs), and for the Helm chart.

mod cell;
mod grant;
mod helm;
mod listeners;

use std::fmt::Write as _;
use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};

use posthorn_api_gateway::address::is_host;
use posthorn_config::{Config, ConfigErrors};
use posthorn_fabric::{Authority, DevAuthorityError};
use posthorn_types::hash::Sha256;
use posthorn_types::ids::{CellId, ClusterName, NodeId, NotAClusterName};
use serde_json::{Value, json};

use crate::cli::setup::init::cell::CellArguments;
use crate::cli::setup::init::grant::GrantArguments;
use crate::cli::setup::init::helm::HelmArguments;
use crate::cli::setup::init::listeners::{CA_FILE, Listeners, ip_of};
use crate::cli::setup::{certs, secret};
use crate::cli::{Exit, cluster_name, print};

/// The permissions of files with secrets: only their owner can read them.
const SECRET_MODE: u32 = 0o600;
/// The permissions of other files: everyone can read them.
const PUBLIC_MODE: u32 = 0o644;
pub(crate) const CONFIG: &str = "posthorn.yaml";
const DEFAULT_NAME: &str = "chat";
const APIS: &str = "apis.yaml";
const BACKEND_TOKEN: &str = "secrets/backend.token";
const OPERATOR_TOKEN: &str = "secrets/operator.token";
const METRICS_TOKEN: &str = "secrets/metrics.token";
const EVENTS_KEY: &str = "secrets/events.key";
const HUB_KEY: &str = "secrets/hub.key";
/// The validity of the nodes' certificates. It is as long as that of the certificate authority, so
/// nobody has to renew them.
const CERTIFICATE_DAYS: u16 = 3650;
/// The port for connections between nodes.
const FABRIC_PORT: u16 = 7946;
/// The folder of the certificate authority, which signs the nodes' certificates.
const AUTHORITY: &str = "secrets/authority";

#[derive(clap::Args)]
pub(crate) struct InitArguments {
    /// The folder for the files. It is created if it does not exist.
    #[arg(value_name = "DIR", default_value = ".")]
    folder: PathBuf,
    /// The name of the cluster and of its API. Default: the name in the folder's existing
    /// configuration, or chat.
    #[arg(long, value_parser = api_name)]
    name: Option<ClusterName>,
    /// The number of machines. Each gets its own folder. Without --host, their addresses are
    /// 127.0.0.1, 127.0.0.2 and so on. On macOS, they share 127.0.0.1, and the ports of each node
    /// are 10 higher.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=100))]
    nodes: Option<u8>,
    /// The name or IP address at which other nodes reach a machine. Repeat the option for each
    /// machine. Unless it is a loopback address, clients and backends can connect there with TLS.
    #[arg(long = "host", value_name = "HOST", value_parser = host)]
    hosts: Vec<String>,
    /// A further name for the certificate that clients and backends get, such as that of a load
    /// balancer. It turns TLS on also for loopback addresses. Can be repeated.
    #[arg(long = "tls-name", value_name = "NAME", value_parser = certs::tls_name)]
    tls_names: Vec<String>,
    #[command(flatten)]
    cell: CellArguments,
    /// Copy the name, tokens, keys and APIs from another cluster, which `posthorn init` wrote to
    /// this folder.
    #[arg(long, value_name = "DIR", conflicts_with = "name")]
    like: Option<PathBuf>,
    #[command(flatten)]
    helm: HelmArguments,
    #[command(flatten)]
    grant: GrantArguments,
    /// Print JSON: `configs`, and the files `backend_token`, `operator_token`, `metrics_token`,
    /// `hub_key`, `events_key` and `ca_file`. With --cell, also `cell_token`. With --grant, also
    /// `deployer_token`. With --helm, `values`, `manifest` and `namespace` instead of `configs`.
    #[arg(long)]
    json: bool,
}

/// Why `posthorn init` has failed.
#[derive(Debug, thiserror::Error)]
enum InitError {
    #[error("--nodes is {0}, but --host names {1} machines")]
    Hosts(usize, usize),
    #[error("--host names {0} twice")]
    SameHost(String),
    #[error("--other-cell names cell {0} twice")]
    SameCell(CellId),
    #[error("--like: {} has no cluster that `posthorn init` has written", .0.display())]
    NoCluster(PathBuf),
    #[error("--like: {} exists already, and differs: remove it, or choose another folder", .0.display())]
    Differs(PathBuf),
    #[error(transparent)]
    Name(#[from] NotAClusterName),
    #[error("{} exists already: edit or move it, or choose another folder", .0.display())]
    Exists(PathBuf),
    #[error("{}: {error}", path.display())]
    File { path: PathBuf, error: io::Error },
    #[error(transparent)]
    Authority(#[from] DevAuthorityError),
}

pub(crate) fn init(arguments: &InitArguments) -> Result<(), Exit> {
    let written = match &arguments.helm.image {
        Some(image) => helm::write(arguments, image),
        None => write(arguments),
    };
    let summary = written.map_err(|error| {
        print::failure(&error.to_string(), None);
        match error {
            InitError::File { .. } | InitError::Name(_) | InitError::Authority(_) => Exit::Failed,
            _ => Exit::Usage,
        }
    })?;
    print::text(&summary)
}

/// Writes the files for machines, and returns the text to print.
fn write(arguments: &InitArguments) -> Result<String, InitError> {
    let InitArguments { folder, name, cell, like, grant, json, tls_names, .. } = arguments;
    let hosts = hosts_of(arguments)?;
    let count = hosts.len();
    let machines: Vec<_> = hosts.iter().map(|host| Listeners { host, tls_names }).collect();
    if let Some(twice) = cell.named_twice() {
        return Err(InitError::SameCell(twice));
    }
    let folder_of =
        |node| if count == 1 { folder.clone() } else { folder.join(format!("node-{node}")) };
    if let Some(existing) = conflicting_file(folder, (0..count).map(folder_of)) {
        return Err(InitError::Exists(existing));
    }

    // Choose the name: that of `--name`, of the cluster of `--like`, or of the folder's single
    // node.
    let name_of_single = name_of_single_node(arguments);
    if count == 2 {
        print::warning("a cluster of two nodes stops if node 0 fails: use three nodes");
    }
    let name_of_other =
        like.as_deref().map(|other| copy_shared_files(other, folder)).transpose()?;
    if grant.apis.is_none() && folder.join(grant::TOKEN).exists() {
        print::warning("the new nodes accept no deployments: they need --grant");
    }
    let name = &match name.clone().or(name_of_other).or(name_of_single) {
        Some(name) => name,
        None => cluster_name(DEFAULT_NAME)?,
    };

    // Create the files that all nodes share.
    let secret = |file: &str| read_or_create(&folder.join(file), SECRET_MODE, random);
    let tokens = [secret(BACKEND_TOKEN)?, secret(OPERATOR_TOKEN)?, secret(METRICS_TOKEN)?];
    let hub_key = secret(HUB_KEY)?;
    let cell_token = cell.id.map(|_| secret(cell::TOKEN)).transpose()?;
    let cell_settings = cell_token.as_deref().map(|token| cell.settings(token)).unwrap_or_default();
    let more_settings = grant.principal(folder)? + &cell_settings + &grant.section(grant::SECRETS);
    let events_key = read_or_create(&folder.join(EVENTS_KEY), SECRET_MODE, secret::generate)?;

    let new_apis = apis_text(name, grant, "http://127.0.0.1:9000/", EVENTS_KEY);
    let apis = format!("# Nodes reload this file when it changes.\n{new_apis}");
    // Print the URLs of the example API only if it is really written. An existing file may have
    // other APIs and stages.
    let mut urls = String::new();
    let has_tls = machines[0].has_tls();
    if !folder.join(APIS).exists() && !grant.covers(name) {
        let host = &hosts[0];
        let (ws, http) = if has_tls { ("wss", "https") } else { ("ws", "http") };
        urls = urls_text(name, &format!("{ws}://{host}:8080"), http, &format!("{host}:8081"));
    }
    if has_tls {
        urls += &trust_text(folder);
    }
    let apis = read_or_create(&folder.join(APIS), PUBLIC_MODE, || Ok(apis))?;
    let apis_mode = mode_of(&folder.join(APIS));
    let mut authority = Authority::kept_in(&folder.join(AUTHORITY), name)?;

    // Give each node its configuration, its certificate and a copy of the shared files.
    let mut errors = None;
    for (node, listeners) in machines.iter().enumerate() {
        let node_folder = folder_of(node);
        read_or_create(&node_folder.join(HUB_KEY), SECRET_MODE, || Ok(hub_key.clone()))?;
        read_or_create(&node_folder.join(EVENTS_KEY), SECRET_MODE, || Ok(events_key.clone()))?;
        if let Some(token) = &cell_token {
            read_or_create(&node_folder.join(cell::TOKEN), SECRET_MODE, || Ok(token.clone()))?;
        }
        read_or_create(&node_folder.join(APIS), apis_mode, || Ok(apis.clone()))?;
        authority.write(&node_folder.join("secrets"), NodeId(node as u32), CERTIFICATE_DAYS)?;
        if listeners.has_tls() {
            let names = listeners.certified_names();
            authority.write_listener(&node_folder.join("secrets"), &names, CERTIFICATE_DAYS)?;
        }
        read_or_create(&node_folder.join(CONFIG), PUBLIC_MODE, || {
            Ok(config_text(name, node, &machines, &tokens, grant, &more_settings))
        })?;
        if grant.apis.is_some() {
            let path = node_folder.join(grant::SECRETS);
            std::fs::create_dir_all(&path).map_err(|error| InitError::File { path, error })?;
        }
        // Keep the errors of only the first node that has any.
        errors = errors.or(copy_named_files(like.as_ref().unwrap_or(folder), &node_folder)?);
    }
    if let Some(errors) = errors {
        print::warning(&format!("correct this before you start the nodes:\n{errors}"));
    }

    let advice = cell.advice(folder) + &grant.advice(folder);
    if *json {
        return Ok(summary_json(arguments, (0..count).map(folder_of)));
    }
    Ok(secrets_text(folder, grant) + &urls + &start_instructions(folder, count) + &advice)
}

/// Returns the cluster name of the single node that the folder already has, if there is one. Warns
/// of the settings that the new nodes lack.
fn name_of_single_node(InitArguments { folder, cell, .. }: &InitArguments) -> Option<ClusterName> {
    let single = Config::load(&folder.join(CONFIG)).ok()?;
    if cell.id.is_none() && single.cell.is_some() {
        print::warning(
            "the node in this folder is a cell, but the new ones are not: they need --cell",
        );
    }
    print::warning(&format!(
        "the new nodes do not get your changes of {CONFIG}: make the same changes in their files"
    ));
    if single.cluster.folder_in(&single.node.data_dir).join("deployments.json").exists() {
        print::warning(&format!(
            "the new nodes start without the deployed APIs and the bans of the single node. Before \
             you stop it, run `posthorn apis export --allow-no-stages --output backup.json`, and when \
             the new nodes run, `posthorn apis restore backup.json`, both with --token-file {}",
            display_path(folder, OPERATOR_TOKEN)
        ));
    }
    Some(single.cluster.name)
}

/// Returns the host of each node: those of `--host`, or else loopback addresses.
fn hosts_of(InitArguments { nodes, hosts, .. }: &InitArguments) -> Result<Vec<String>, InitError> {
    let count = nodes.map_or(hosts.len().max(1), usize::from);
    for (index, host) in hosts.iter().enumerate() {
        if hosts[..index].contains(host) {
            return Err(InitError::SameHost(host.clone()));
        }
    }
    Ok(match hosts.len() {
        // Only Linux has more than one loopback address.
        0 if cfg!(not(target_os = "linux")) => vec![Ipv4Addr::LOCALHOST.to_string(); count],
        0 => (1..=count as u8).map(|last| Ipv4Addr::new(127, 0, 0, last).to_string()).collect(),
        named if named == count => hosts.clone(),
        named => return Err(InitError::Hosts(count, named)),
    })
}

/// Copies the files that all cells share from the folder `other`, for `--like`. Returns the name of
/// the cluster there.
fn copy_shared_files(other: &Path, folder: &Path) -> Result<ClusterName, InitError> {
    let configs = [other.join(CONFIG), other.join("node-0").join(CONFIG)];
    let config = configs.iter().find_map(|file| Config::load(file).ok());
    let config = config.ok_or_else(|| InitError::NoCluster(other.to_owned()))?;

    let shared = [BACKEND_TOKEN, OPERATOR_TOKEN, METRICS_TOKEN, HUB_KEY, EVENTS_KEY, APIS];
    let optional = [cell::TOKEN, grant::TOKEN].into_iter().filter(|file| other.join(file).exists());
    for file in shared.into_iter().chain(optional) {
        let source = other.join(file);
        let text = posthorn_base::text_file::read(&source, u32::MAX.into());
        let text = text.map_err(|error| InitError::File { path: source.clone(), error })?;
        if read_or_create(&folder.join(file), mode_of(&source), || Ok(text.clone()))? != text {
            return Err(InitError::Differs(folder.join(file)));
        }
    }
    Ok(config.cluster.name)
}

fn summary_json(
    InitArguments { folder, cell, grant, .. }: &InitArguments,
    nodes: impl Iterator<Item = PathBuf>,
) -> String {
    let mut files = secrets_json(folder, grant);
    files["configs"] =
        nodes.map(|node_folder| node_folder.join(CONFIG).display().to_string()).collect();
    if cell.id.is_some() {
        files["cell_token"] = folder.join(cell::TOKEN).display().to_string().into();
    }
    format!("{files}\n")
}

fn secrets_json(folder: &Path, grant: &GrantArguments) -> Value {
    let at = |file: &str| folder.join(file).display().to_string();
    let mut files = json!({
        "backend_token": at(BACKEND_TOKEN), "operator_token": at(OPERATOR_TOKEN),
        "metrics_token": at(METRICS_TOKEN), "hub_key": at(HUB_KEY), "events_key": at(EVENTS_KEY),
        "ca_file": at(CA_FILE),
    });
    if grant.apis.is_some() {
        files["deployer_token"] = at(grant::TOKEN).into();
    }
    files
}

/// Returns an existing file that the command would have to replace. `nodes` are the folders of the
/// nodes.
fn conflicting_file(folder: &Path, nodes: impl Iterator<Item = PathBuf>) -> Option<PathBuf> {
    let exists = |path: &Path| path.symlink_metadata().is_ok();
    for (node, node_folder) in nodes.enumerate() {
        let certificate = format!("secrets/node-{node}.pem");
        let key = format!("secrets/node-{node}.key");
        let listener = ["secrets/tls.crt", "secrets/tls.key"];
        for file in [CONFIG, "secrets/ca.pem", &certificate, &key].into_iter().chain(listener) {
            let path = node_folder.join(file);
            if exists(&path) {
                return Some(path);
            }
        }
    }

    // An authority without its key would be replaced by a new one.
    let certificate = folder.join(AUTHORITY).join("ca.pem");
    let has_key = folder.join(AUTHORITY).join("ca.key").exists();
    (!has_key && exists(&certificate)).then_some(certificate)
}

/// Copies the files that a node's configuration refers to from `folder` to the node's folder.
/// Returns the errors that the configuration still has.
fn copy_named_files(folder: &Path, node_folder: &Path) -> Result<Option<ConfigErrors>, InitError> {
    let is_inside = |name: &&Path| name.components().all(|part| part != Component::ParentDir);
    let is_missing = |name: &&Path| folder.join(name).is_file() && !node_folder.join(name).exists();
    // A copied file can name further files, so repeat until none is missing.
    loop {
        let (config, files) = Config::load_noting_files(&node_folder.join(CONFIG));
        let names = files.files().filter_map(|file| file.strip_prefix(node_folder).ok());
        let missing: Vec<_> = names.filter(is_inside).filter(is_missing).collect();
        if missing.is_empty() {
            return Ok(config.err());
        }
        for name in missing {
            let source = folder.join(name);
            let read = || posthorn_base::text_file::read(&source, u32::MAX.into());
            read_or_create(&node_folder.join(name), mode_of(&source), read)?;
        }
    }
}

/// Returns the permissions of a file, or private ones if it cannot be read.
fn mode_of(file: &Path) -> u32 {
    file.metadata().map_or(SECRET_MODE, |file| file.permissions().mode())
}

/// Returns the path of a file, as the user would type it.
fn display_path(folder: &Path, file: &str) -> String {
    let path = folder.join(file);
    path.strip_prefix(".").unwrap_or(&path).display().to_string()
}

/// Returns the instructions for starting `count` nodes.
fn start_instructions(folder: &Path, count: usize) -> String {
    let at = |file: &str| display_path(folder, file);
    match count {
        1 => format!(
            "Edit {}, and start the node:\n  posthorn serve --config {}\n",
            at(APIS),
            at(CONFIG)
        ),
        _ => format!(
            "Copy {} to {} to their machines, and run there:\n  posthorn serve\nKeep their {APIS} the same.\n",
            at("node-0"),
            at(&format!("node-{}", count - 1))
        ),
    }
}

/// Returns the list of the secret files, with the purpose of each.
fn secrets_text(folder: &Path, grant: &GrantArguments) -> String {
    let at = |file: &str| display_path(folder, file);
    format!(
        "{}   the token of your backend\n{}  the token for the command line and the console\n\
         {}   the token for Prometheus\n\
         {}         signs the tokens of clients: see `posthorn token`\n\
         {}      signs the events for your backend\n",
        at(BACKEND_TOKEN),
        at(OPERATOR_TOKEN),
        at(METRICS_TOKEN),
        at(HUB_KEY),
        at(EVENTS_KEY)
    ) + &grant.token_line(folder)
}

/// Returns the URLs of the stage that `apis_text` defines, for the summary.
fn urls_text(name: &ClusterName, edge_url: &str, api_scheme: &str, api: &str) -> String {
    format!(
        "Clients:   {edge_url}/client/hubs/{name}.hub\n\
         Backends:  {api_scheme}://{api}/{name}/hub/@connections/ID, or gRPC at {api}\n"
    )
}

/// Returns the instructions for trusting the listeners' certificate.
fn trust_text(folder: &Path) -> String {
    let file = display_path(folder, CA_FILE);
    format!(
        "Clients and backends must trust {file}. For the command line:\n  \
         export POSTHORN_CA_FILE={file}\n"
    )
}

/// Returns the text of the API file, with an example API called `name`. If the grant covers that
/// name, the file has no API, because a team is to deploy it instead.
fn apis_text(
    name: &ClusterName,
    grant: &GrantArguments,
    backend: &str,
    events_key: &str,
) -> String {
    if grant.covers(name) {
        return "# An API that is defined here cannot be deployed.\napis: {}\n".to_owned();
    }
    format!(
        "# Clients connect to /client/hubs/{name}.hub, with a token. Backends post to /{name}/hub/@connections/ID.
apis:
  \"{name}\":
    # To get the events of clients:
    # routes:
    #   $connect: {{ target: integrations/backend }}
    #   $disconnect: {{ target: integrations/backend }}
    #   $default: {{ target: integrations/backend }}
    # integrations:
    #   backend: {{ integration_type: HTTP_EVENT, integration_uri: \"{backend}\", signing_secret_files: [{events_key}] }}
    stages:
      hub:
        # Before you add `plain` or `sse` for clients at /{name}/hub, give the route $connect an authorizer.
        clients: [hub]
        connection_copies: 2
        history: [{{ groups: \"room-*\" }}]
"
    )
}

/// Returns the text of a node's configuration. `tokens` are those of the backend, the operator and
/// Prometheus. `more` is YAML with further principals, followed by further sections.
fn config_text(
    name: &ClusterName,
    node: usize,
    machines: &[Listeners<'_>],
    tokens: &[String; 3],
    grant: &GrantArguments,
    more: &str,
) -> String {
    let hosts: Vec<_> = machines.iter().map(|machine| machine.host).collect();
    // Nodes at one address need different ports. Each earlier node at the same address adds 10.
    let port_of = |node: usize, first: u16| {
        first + 10 * hosts[..node].iter().filter(|host| **host == hosts[node]).count() as u16
    };
    // The ports for other nodes, clients, backends and operators.
    let [port, edge, api, admin] =
        [FABRIC_PORT, 8080, 8081, 9090].map(|first| port_of(node, first));

    let mut voters = String::new();
    let count = voters_among(hosts.len());
    for (id, host) in hosts.iter().enumerate().take(count) {
        let port = port_of(id, FABRIC_PORT);
        // Writing to a `String` cannot fail.
        let _ = writeln!(voters, "    - {{ id: {id}, address: \"{host}:{port}\" }}");
    }

    let host = hosts[node];
    // Listen for other nodes at the host's IP address, or at all addresses if the host is a name.
    let fabric = if ip_of(host).is_some() { host } else { "0.0.0.0" };
    let local = machines[node].local_address();
    let listeners = machines[node].sections(edge, api);
    let backend_permissions = grant.backend_permissions(name);
    let operator_permissions = grant.operator_permissions();
    let [backend, operator, metrics] =
        tokens.each_ref().map(|token| Sha256::digest(token.trim().as_bytes()));
    format!(
        "node: {{ id: {node}, data_dir: data }}
cluster:
  name: \"{name}\"
  initial_voters:
{voters}fabric:
  listen: \"{fabric}:{port}\"
  advertise: \"{host}:{port}\"
  ca_file: secrets/ca.pem
  cert_file: secrets/node-{node}.pem
  key_file: secrets/node-{node}.key

{listeners}
admin: {{ listen: \"{local}:{admin}\", console: true }}

principals:
  backend:
    permissions: [{backend_permissions}]
    token_sha256: [{backend}]
    hub_keys: [{{ key_file: {HUB_KEY} }}]
  operator:
    permissions: [{operator_permissions}]
    token_sha256: [{operator}]
  prometheus:
    permissions: [\"*/*/metrics\"]
    token_sha256: [{metrics}]
{more}
api_files: [{APIS}]
"
    )
}

/// Returns the number of initial voters for a number of nodes: 1, 3 or 5.
fn voters_among(nodes: usize) -> usize {
    [5, 3].into_iter().find(|voters| nodes >= *voters).unwrap_or(1)
}

/// Returns the text of a file. If the file does not exist, first creates it with the text from
/// `make` and the permissions `mode`.
fn read_or_create(
    path: &Path,
    mode: u32,
    make: impl FnOnce() -> io::Result<String>,
) -> Result<String, InitError> {
    let file_error = |error| InitError::File { path: path.to_owned(), error };
    if !path.exists() {
        create(path, mode, make).map_err(file_error)?;
    }
    posthorn_base::text_file::read_lossy(path, u32::MAX.into()).map_err(file_error)
}

/// Creates a file and its folders. Fails if the file exists.
fn create(path: &Path, mode: u32, make: impl FnOnce() -> io::Result<String>) -> io::Result<()> {
    if let Some(folder) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o755).create(folder)?;
    }
    let text = make()?;
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(text.as_bytes())
}

/// Returns 256 random bits, as 64 hexadecimal digits.
pub(crate) fn random() -> io::Result<String> {
    let mut bits = [0; 32];
    getrandom::fill(&mut bits)?;
    Ok(bits.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Parses `--name`, which must be valid both for a cluster and for its API.
fn api_name(text: &str) -> Result<ClusterName, String> {
    let is_api_id =
        text.starts_with(|first: char| first.is_ascii_lowercase()) && !text.contains('.');
    match cluster_name(text) {
        Ok(name) if is_api_id => Ok(name),
        Ok(_) | Err(_) => {
            Err("use lower case letters, digits and hyphens, and begin with a letter".to_owned())
        }
    }
}

/// Parses `--host` into the form that precedes a port, with brackets around an IPv6 address.
fn host(text: &str) -> Result<String, &'static str> {
    match text.parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() => Err("other machines cannot reach this address"),
        Ok(IpAddr::V6(ip)) => Ok(format!("[{ip}]")),
        _ if is_host(text) && !text.contains(':') => Ok(text.to_owned()),
        _ => Err("expected a name or an IP address, without a port"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_at_one_address_get_different_ports() {
        let machines = [(); 3].map(|()| Listeners { host: "127.0.0.1", tls_names: &[] });
        let grant = GrantArguments::default();
        let name = cluster_name("a").unwrap();
        let text = config_text(&name, 1, &machines, &Default::default(), &grant, "");
        let ports: Vec<_> = text.split("127.0.0.1:").skip(1).map(|rest| &rest[..4]).collect();
        assert_eq!(ports, ["7946", "7956", "7966", "7956", "7956", "8090", "8091", "9100"]);
    }
}
