//! Reads the configuration and validates it.
//!
//! * Each value is parsed once, into a type that cannot hold an invalid one.
//! * Unknown keys are rejected, because a misspelt limit would not be enforced.
//! * Every error names the file, the line if there is one, the key and the rule. All errors are reported at
//!   once.
//!
//! Environment variables override the file: `POSTHORN_EDGE__LISTEN` is `edge.listen`. Two underscores
//! separate levels.

pub mod api;
pub mod aws;
pub mod balance;
mod blanks;
pub mod cell;
pub mod definitions;
mod domain;
pub mod drain;
pub mod effective;
pub mod egress;
mod error;
mod fallback;
mod findings;
pub mod history;
pub mod jwt;
mod locations;
pub mod node;
pub mod principals;
mod reloading;
mod rules;
pub mod schema;
mod secret;
mod shared_stages;
mod size;
mod source;
mod throttling;
pub mod tls;
pub mod traces;
mod usage;
pub mod user;
pub mod values;
pub mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use posthorn_api_gateway::address::Addresses;
use posthorn_auth::principal::Permission;
use posthorn_auth::throttle::Throttle;
use posthorn_auth::usage_plan::UsagePlans;
use posthorn_types::ids::CellId;
use schemars::JsonSchema;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::api::{Api, ParseContext, RawApi};
use crate::aws::{AwsSettings, RawAws};
use crate::blanks::Blanks;
use crate::cell::{CellSettings, RawCell};
use crate::definitions::Definitions;
use crate::domain::RawDomainName;
use crate::drain::DrainSettings;
use crate::egress::IntegrationsSettings;
pub use crate::error::ConfigError;
use crate::error::Fault;
pub use crate::findings::ConfigErrors;
use crate::findings::{Findings, Scope};
use crate::history::HistorySettings;
use crate::node::{
    AdminSettings, ApiSettings, ClusterSettings, EdgeSettings, FabricSettings, LogSettings,
    NodeSettings,
};
use crate::principals::{PrincipalSettings, RawPrincipal};
use crate::secret::Secrets;
use crate::size::{MACHINE, NodeSize};
use crate::source::Notes;
pub use crate::source::yaml_files_in;
use crate::throttling::RawThrottle;
use crate::traces::{RawTracing, TracingSettings};
use crate::usage::{RawKey, RawPlan};

/// The validated configuration of a node.
#[derive(Debug, Clone)]
pub struct Config {
    /// The main file.
    pub path: PathBuf,
    /// The main file, and all files and folders that it refers to.
    pub files: BTreeSet<PathBuf>,
    /// Settings that are accepted, but have no effect or an old name.
    pub warnings: Vec<ConfigError>,
    pub node: NodeSettings,
    pub cluster: ClusterSettings,
    pub fabric: FabricSettings,
    /// None if the cluster knows of no other cells.
    pub cell: Option<Arc<CellSettings>>,
    pub edge: EdgeSettings,
    pub api: ApiSettings,
    pub admin: AdminSettings,
    pub drain: DrainSettings,
    pub history: HistorySettings,
    pub integrations: IntegrationsSettings,
    pub log: LogSettings,
    /// None if the node records no traces.
    pub tracing: Option<TracingSettings>,
    pub aws: Arc<AwsSettings>,
    pub principals: Arc<PrincipalSettings>,
    /// Limits all handshakes, messages and calls of backends at this node together.
    pub account_throttle: Option<Throttle>,
    pub usage_plans: UsagePlans,
    pub apis: Vec<Arc<Api>>,
    /// Hosts and paths that lead to the stages of the APIs.
    pub addresses: Arc<Addresses>,
    pub definitions: Arc<Definitions>,
    size: NodeSize,
    /// The files with settings and definitions, as they were read.
    texts: BTreeMap<PathBuf, String>,
    /// The errors in the current definitions, if the node uses the last valid ones instead.
    pub fallback_cause: Option<Arc<ConfigErrors>>,
}

/// The configuration of a node.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(title = "Posthorn node")]
struct RawConfig {
    /// This node.
    node: NodeSettings,
    /// Settings that all nodes share.
    cluster: ClusterSettings,
    /// Between nodes.
    fabric: FabricSettings,
    /// Other clusters, whose clients the backends reach through this one.
    cell: Option<RawCell>,
    /// The listener for clients.
    #[serde(default)]
    edge: EdgeSettings,
    /// The listener for backends and operators.
    #[serde(default)]
    api: ApiSettings,
    /// The listener for Prometheus and probes.
    #[serde(default)]
    admin: AdminSettings,
    /// Graceful shutdown.
    #[serde(default)]
    drain: DrainSettings,
    /// Memory for histories.
    #[serde(default)]
    history: HistorySettings,
    /// Connections to backends.
    #[serde(default)]
    integrations: IntegrationsSettings,
    /// The log.
    #[serde(default)]
    log: LogSettings,
    /// Traces of requests, for an OpenTelemetry collector.
    #[serde(default)]
    tracing: RawTracing,
    /// Calls of Lambda functions and other AWS services, and names in ARNs.
    #[serde(default)]
    aws: RawAws,
    /// Backends and operators, by name.
    #[serde(default)]
    principals: BTreeMap<Arc<str>, RawPrincipal>,
    /// Rate limit at each node for all APIs together. It counts handshakes, messages and calls of
    /// backends. Default: unlimited.
    #[serde(default)]
    account: RawThrottle,
    /// API keys by ID.
    #[serde(default)]
    api_keys: BTreeMap<Arc<str>, RawKey>,
    /// Usage plans by ID: the stages and limits of API keys.
    #[serde(default)]
    usage_plans: BTreeMap<Arc<str>, RawPlan>,
    /// API definitions, by API ID.
    #[serde(default)]
    apis: BTreeMap<Arc<str>, RawApi>,
    /// Custom domain names for stages, in addition to the names that every stage has.
    #[serde(default)]
    domain_names: BTreeMap<String, RawDomainName>,
    /// Files with further APIs and domain names, relative to this one. Each has `apis`, `domain_names` or
    /// both. A folder stands for its files that end in `.yaml` or `.yml`, except those that begin with a dot.
    #[serde(default)]
    api_files: Vec<PathBuf>,
}

/// A file of `api_files`.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(title = "Posthorn APIs")]
struct RawApiFile {
    /// API definitions, by API ID.
    #[serde(default)]
    apis: BTreeMap<Arc<str>, RawApi>,
    /// Custom domain names for stages, in addition to the names that every stage has.
    #[serde(default)]
    domain_names: BTreeMap<String, RawDomainName>,
}

impl RawConfig {
    /// `size` is that of a running node.
    fn read(
        path: &Path,
        environment: &[(String, String)],
        size: Option<NodeSize>,
        findings: &Findings,
    ) -> Option<(RawConfig, NodeSize)> {
        let mut config: RawConfig =
            source::read(path, environment, &|error| findings.error(error))?;
        let size = size.unwrap_or_else(|| NodeSize::of(&config.edge, &MACHINE));
        size.raise_budgets(&mut config, &source::tree_of(path, environment));
        Some((config, size))
    }
}

impl Config {
    /// Reads a configuration and every file that it names.
    pub fn load(path: &Path) -> Result<Config, ConfigErrors> {
        Config::load_noting_files(path).0
    }

    /// Also returns every file that was read or looked for, even if the configuration is invalid.
    pub fn load_noting_files(path: &Path) -> (Result<Config, ConfigErrors>, BTreeSet<PathBuf>) {
        Config::load_files(path, None)
    }

    /// Like [`Config::load_noting_files`], for a node that runs with this configuration. The node keeps its size, so that a lower
    /// limit for new clients takes nothing from the open connections.
    pub fn load_again(&self) -> (Result<Config, ConfigErrors>, BTreeSet<PathBuf>) {
        Config::load_files(&self.path, Some(self.size))
    }

    fn load_files(
        path: &Path,
        size: Option<NodeSize>,
    ) -> (Result<Config, ConfigErrors>, BTreeSet<PathBuf>) {
        let environment: Vec<_> = std::env::vars().collect();
        let (config, Notes { files, texts, .. }) =
            source::noting_files(BTreeMap::new(), || Config::load_sized(path, &environment, size));
        let config = config.map(|config| Config { files: files.clone(), texts, ..config });
        (config, files)
    }

    /// Loads the configuration of a starting node. If only the definitions are invalid, it uses those that
    /// the node last served.
    pub fn load_or_fall_back(path: &Path) -> Result<Config, ConfigErrors> {
        let (config, mut files) = Config::load_noting_files(path);
        let Err(errors) = config else { return config };
        let Some(config) = Config::load_with_kept_definitions(path) else { return Err(errors) };
        // The node reloads once the files are valid.
        files.extend(config.files);
        let fallback_cause = Some(Arc::new(errors));
        Ok(Config { files, fallback_cause, ..config })
    }

    fn load_with_kept_definitions(path: &Path) -> Option<Config> {
        let environment: Vec<_> = std::env::vars().collect();
        let tree = |text: &str, environment: &[_]| -> Option<Value> {
            source::read_text(path, text, environment, &|_| ())
        };
        let mut main = tree(&source::text_of(path).ok()?, &environment)?;
        let data_dir = main.get("node")?.get("data_dir")?.as_str()?;
        let folder = path.parent().unwrap_or(Path::new(""));
        let mut kept = fallback::kept(&folder.join(data_dir), path)?;
        fallback::replace_definitions(&mut main, &tree(kept.get(path)?, &[])?);
        // JSON is YAML.
        kept.insert(path.to_owned(), main.to_string());
        let load = || Config::load_with(path, &environment);
        let (config, Notes { files, texts, .. }) = source::noting_files(kept, load);
        Some(Config { files, texts, ..config.ok()? })
    }

    /// Saves the definitions for a later start. Call it only with definitions that are in use, so that they
    /// are valid.
    pub fn keep_definitions(&self) -> io::Result<()> {
        fallback::keep(&self.texts, &self.node.data_dir)
    }

    /// The effective configuration as it could be written, including defaults and environment variables.
    /// Secrets are masked. The contents of `api_files` are not included.
    pub fn effective(path: &Path) -> Result<Value, ConfigErrors> {
        Config::load(path)?;
        let environment: Vec<_> = std::env::vars().collect();
        let findings = Findings::default();
        let written = RawConfig::read(path, &environment, None, &findings);
        let ((mut written, _), _) = findings.finish(written)?;
        written.cluster = written.cluster.filled();
        written.fabric = written.fabric.filled(written.node.id);
        let mut value = serde_json::to_value(written).unwrap_or_default();
        schema::mask(&mut value);
        Ok(value)
    }

    fn load_with(path: &Path, environment: &[(String, String)]) -> Result<Config, ConfigErrors> {
        Config::load_sized(path, environment, None)
    }

    fn load_sized(
        path: &Path,
        environment: &[(String, String)],
        size: Option<NodeSize>,
    ) -> Result<Config, ConfigErrors> {
        let findings = Findings::default();
        let config = Config::read(path, environment, size, &findings);
        let written = source::tree_of(path, environment);
        if let Some(Config { edge, api, .. }) = config.as_ref().filter(|config| config.has_hubs()) {
            let ineffective = node::hubs::ineffective(edge, api, &written);
            ineffective.into_iter().for_each(|limit| findings.at(path, "").warn(limit));
        }
        Blanks { schema: &schema::NODE, environment, findings: findings.at(path, "") }
            .check(&written);
        let variables = findings.at(Path::new("environment"), "");
        source::warn_of_single_underscores(environment, &schema::fixed_keys(), |fault| {
            variables.warn(fault);
        });
        let (config, warnings) = findings.finish(config)?;
        Ok(Config { warnings, ..config })
    }

    /// 0 without the section `cell`.
    pub fn cell_id(&self) -> CellId {
        self.cell.as_ref().map(|cell| cell.id).unwrap_or_default()
    }

    /// Whether any client could connect to a hub.
    fn has_hubs(&self) -> bool {
        let mut stages = self.apis.iter().flat_map(|api| api.stages.values());
        !self.principals.hub_keys.is_empty()
            || stages.any(|stage| stage.hub_authorization == api::HubAuthorization::Stage)
    }

    /// The result must not be used if there are errors among the findings.
    fn read(
        path: &Path,
        environment: &[(String, String)],
        size: Option<NodeSize>,
        findings: &Findings,
    ) -> Option<Config> {
        let (written, size) = RawConfig::read(path, environment, size, findings)?;
        source::warn_of_old_names(path, environment, |file, old| findings.at(file, "").warn(old));
        let folder = path.parent().unwrap_or(Path::new(""));
        let whole = findings.at(path, "");
        let own = RawApiFile { apis: written.apis, domain_names: written.domain_names };
        let api_files = read_api_files(path, own, &written.api_files, findings);
        let secrets = Secrets { folder, environment };
        let of_principals = findings.at(path, "principals");
        let principals = principals::validate(&written.principals, &secrets, &of_principals);
        let tracing = whole.accept(written.tracing.validate(written.node.id, &secrets));
        written.tracing.warn(environment, &findings.at(Path::new("environment"), ""));
        let cell = written.cell.as_ref().and_then(|cell| cell.validate(&secrets, &whole));
        let account_throttle = whole.accept(written.account.validate("account"));
        let RawConfig { mut node, cluster, fabric, mut edge, mut api, aws, .. } = written;
        let (cluster, fabric) = (cluster.filled(), fabric.filled(node.id).found_from(folder));
        node.data_dir = folder.join(node.data_dir);
        edge.tls = edge.tls.map(|tls| tls.found_from(folder));
        api.tls = api.tls.map(|tls| tls.found_from(folder));
        let aws = aws.validate(folder, environment);
        let aws = whole.accept(aws.map_err(|(key, rule)| Fault::new(key, rule)));
        let known = api_files.iter().flatten();
        let apis: Vec<_> =
            known.flat_map(|(file, own)| validate_apis(file, own, size, findings)).collect();
        // If a file cannot be read, references to its definitions cannot be checked.
        let api_files: Vec<_> = api_files.into_iter().collect::<Option<_>>()?;
        principals.iter().for_each(|known| warn_of_open_hubs(&api_files, &apis, known, findings));
        warn_of_principals(&written.principals, &apis, &api, &of_principals);
        let files = api_files.iter().flat_map(|(file, own)| own.apis.keys().map(move |_| &**file));
        shared_stages::warn(files, &apis, findings);
        let is_stage = |id: &str, stage: &str| {
            apis.iter().any(|api| *api.id == *id && api.stages.contains_key(stage))
        };
        let usage_plans =
            usage::validate(&written.api_keys, &written.usage_plans, is_stage, &secrets, &whole);
        let aws = Arc::new(aws?);
        let domain_names = api_files.iter().map(|(file, written)| (&**file, &written.domain_names));
        let addresses = Arc::new(domain::validate(domain_names, &apis, &aws.region, findings));
        let config = Config {
            path: path.to_owned(),
            files: BTreeSet::new(),
            warnings: Vec::new(),
            node,
            cluster,
            fabric,
            cell: cell.map(Arc::new),
            edge,
            api,
            admin: written.admin,
            drain: written.drain,
            history: written.history,
            integrations: written.integrations.found_from(folder),
            log: written.log,
            tracing: tracing?,
            aws,
            principals: Arc::new(principals?),
            account_throttle: account_throttle?,
            usage_plans: usage_plans?,
            apis,
            addresses,
            definitions: Arc::new(Definitions::of(api_files.iter().map(|(file, _)| file))),
            size,
            texts: BTreeMap::new(),
            fallback_cause: None,
        };
        config.check(&whole);
        config.history.warn_of_shares(&config.apis, &whole);
        Some(config)
    }
}

/// Checks an API definition file by itself, as if a node's configuration named it in `api_files`. Returns
/// the warnings, or None if the file is a node's configuration.
pub fn check_api_file(path: &Path) -> Option<Result<Vec<ConfigError>, ConfigErrors>> {
    let is_definition = |key: &String| matches!(&**key, "apis" | "domain_names");
    let text = source::text_of(path).ok()?;
    let keys: BTreeMap<String, IgnoredAny> = yaml::parse(&text).ok()?;
    if keys.is_empty() || !keys.keys().all(is_definition) {
        return None;
    }
    Some(check_definitions(path, &text))
}

/// Checks a text that will be written to an API definition file.
pub fn check_definitions(path: &Path, text: &str) -> Result<Vec<ConfigError>, ConfigErrors> {
    let findings = Findings::default();
    let written = source::read_text::<RawApiFile>(path, text, &[], &|error| findings.error(error));
    if let Some(written) = &written {
        let apis = validate_apis(path, written, NodeSize::default(), &findings);
        domain::validate([(path, &written.domain_names)], &apis, "us-east-1", &findings);
        let tree: Value = source::read_text(path, text, &[], &drop).unwrap_or_default();
        check_blanks_of_api_file(path, &tree, &findings);
        shared_stages::warn(std::iter::repeat(path), &apis, &findings);
    }
    findings.finish(written).map(|(_, warnings)| warnings)
}

/// The definitions of the main file, `own`, and of the files in `api_files`.
fn read_api_files(
    path: &Path,
    own: RawApiFile,
    names: &[PathBuf],
    findings: &Findings,
) -> Vec<Option<(PathBuf, RawApiFile)>> {
    let folder = path.parent().unwrap_or(Path::new(""));
    let read = |file: PathBuf| {
        let written = source::read(&file, &[], &|error| findings.error(error))?;
        check_blanks_of_api_file(&file, &source::tree_of(&file, &[]), findings);
        Some((file, written))
    };
    let mut all = vec![Some((path.to_owned(), own))];
    for (index, name) in names.iter().enumerate() {
        let entry = folder.join(name);
        let fault = |rule: &str| {
            Fault::new(format!("api_files[{index}]"), format!("{}: {rule}", entry.display()))
        };
        // An empty name is a mistake, and does not mean the folder of the main file.
        match source::files_in(&entry).filter(|_| !name.as_os_str().is_empty()) {
            None => all.push(read(entry)),
            Some(Ok(mut files)) => {
                files.retain(|file| !is_same_file(file, path));
                if files.is_empty() {
                    findings.at(path, "").warn(fault("the folder has no YAML files"));
                }
                all.extend(files.into_iter().map(read));
            }
            Some(Err(error)) => {
                findings.at(path, "").error(fault(&error.to_string()));
                all.push(None);
            }
        }
    }
    all
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

fn check_blanks_of_api_file(file: &Path, written: &Value, findings: &Findings) {
    Blanks { schema: &schema::API_FILE, environment: &[], findings: findings.at(file, "") }
        .check(written);
}

fn warn_of_principals(
    written: &BTreeMap<Arc<str>, RawPrincipal>,
    apis: &[Arc<Api>],
    listener: &ApiSettings,
    findings: &Scope<'_>,
) {
    let is_for_a_stage = |permission: &Permission| {
        apis.iter()
            .any(|api| api.stages.keys().any(|stage| permission.is_for_stage(&api.id, stage)))
    };
    principals::warn_of_ineffective(written, is_for_a_stage, listener, findings);
}

/// Validates the definitions of one file. Paths in them are relative to it.
fn validate_apis(
    file: &Path,
    written: &RawApiFile,
    size: NodeSize,
    findings: &Findings,
) -> Vec<Arc<Api>> {
    schema::warn_of_ignored(written, &findings.at(file, ""));
    let folder = file.parent().unwrap_or(Path::new(""));
    let validate = |(id, written): (&Arc<str>, &RawApi)| {
        let key = format!("apis.{id}");
        let context =
            ParseContext { folder, calls: size.calls(), findings: findings.at(file, &key) };
        Arc::new(Api::validate(id.clone(), written, &context))
    };
    written.apis.iter().map(validate).collect()
}

/// `apis` are those of all `files`, in their order.
fn warn_of_open_hubs(
    files: &[(PathBuf, RawApiFile)],
    apis: &[Arc<Api>],
    principals: &PrincipalSettings,
    findings: &Findings,
) {
    let files = files.iter().flat_map(|(file, own)| own.apis.keys().map(move |_| file));
    for (file, api) in files.zip(apis) {
        api.open_hub(principals).into_iter().for_each(|open| findings.at(file, "").warn(open));
    }
}
