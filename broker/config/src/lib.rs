//! Reads the configuration and validates it.
//!
//! * Each value is parsed once, into a type that cannot hold an invalid one.
//! * Unknown keys are rejected, because a misspelt limit would not be enforced.
//! * Every error names the file, the line if there is one, the key and the rule. All errors are
//!   reported at once.
//!
//! Environment variables override the file: `POSTHORN_EDGE__LISTEN` is `edge.listen`. Two
//! underscores separate levels.
//!
//! Types whose names begin with `Raw` mirror the YAML as it is written. Validation converts them
//! into the types that the node uses, and records errors and warnings in `Findings`. A `Fault` is
//! one such finding: a key and a message.
//!
//! An API is defined in one of three places:
//!
//! * The *main file*, which is the node's configuration file.
//! * An *API file*, which the main file lists in `api_files`. A node accepts or rejects each API
//!   file separately. If the file is invalid, the node keeps serving its last valid version.
//! * A *deployment*, which a team uploads to the running cluster. It may use only the backends and
//!   secrets that the operator allows in a *grant* in the main file.
//!
//! Each API has *stages*, which are its instances, such as `chat/prod`.

pub mod access;
pub mod api;
pub mod deployed;
mod loading;
pub mod node;
pub mod output;
pub mod parsing;
pub mod releases;

use std::collections::BTreeMap;
use std::io;
use std::mem::take;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use posthorn_api_gateway::address::Addresses;
use posthorn_auth::principal::Permission;
use posthorn_auth::throttle::Throttle;
use posthorn_auth::usage_plan::UsagePlans;
use posthorn_types::ids::CellId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::access::principals::{PrincipalSettings, RawPrincipal};
use crate::access::throttling::RawThrottle;
use crate::access::usage::{RawKey, RawPlan};
use crate::access::{principals, service_accounts, usage};
use crate::api::api_file::{ApiFile, RawApiFile};
use crate::api::domain::RawDomainName;
use crate::api::{Api, RawApi, domain, duplicate_stages};
use crate::deployed::deployed_names::DeployedNames;
use crate::deployed::grants::{Grant, Grants};
pub use crate::loading::check::{
    CheckedApis, check_api_file, check_apis, check_definitions, sections_of,
};
pub use crate::loading::fingerprint::Fingerprint;
pub use crate::loading::folder::yaml_files_in;
pub use crate::loading::loader::Loaded;
use crate::loading::loader::Loader;
use crate::loading::previous::ServedFiles;
pub use crate::loading::selection::SelectionOutcome;
use crate::loading::selection::{FileSelection, SelectedFiles};
use crate::loading::{fallback, listing};
use crate::node::aws::{AwsSettings, RawAws};
use crate::node::cell::{CellSettings, RawCell};
use crate::node::drain::DrainSettings;
use crate::node::egress::IntegrationsSettings;
use crate::node::history::HistorySettings;
use crate::node::size::{MACHINE, NodeSize};
use crate::node::traces::{RawTracing, TracingSettings};
use crate::node::{
    AdminSettings, ApiCallers, ApiSettings, ClusterSettings, EdgeSettings, FabricSettings,
    LogSettings, NodeSettings, hubs, size,
};
use crate::output::definitions::Definitions;
use crate::output::schema;
use crate::parsing::blanks::Blank;
pub use crate::parsing::error::ConfigError;
use crate::parsing::error::Fault;
pub use crate::parsing::findings::ConfigErrors;
use crate::parsing::findings::{Findings, ScopedFindings};
use crate::parsing::secret::Secrets;
use crate::parsing::source;
use crate::parsing::source::FileTexts;

/// The validated configuration of a node.
#[derive(Debug, Clone)]
pub struct Config {
    /// The main file.
    pub path: PathBuf,
    /// Digests of the main file and of all files and folders that it refers to, as they were read.
    pub files: Fingerprint,
    /// Warnings about settings that are accepted, but have no effect.
    pub warnings: Vec<ConfigError>,
    pub node: NodeSettings,
    pub cluster: ClusterSettings,
    pub fabric: FabricSettings,
    /// This cluster's *cell* (one of several linked clusters) and the other cells. `None` if the
    /// cluster knows of no other cells.
    pub cell: Option<Arc<CellSettings>>,
    pub edge: EdgeSettings,
    pub api: ApiSettings,
    pub admin: AdminSettings,
    pub drain: DrainSettings,
    pub history: HistorySettings,
    pub integrations: IntegrationsSettings,
    pub log: LogSettings,
    /// Where to send traces. `None` if the node records none.
    pub tracing: Option<TracingSettings>,
    pub aws: Arc<AwsSettings>,
    pub principals: Arc<PrincipalSettings>,
    /// Limits all handshakes, messages and calls of backends at this node together.
    pub account_throttle: Option<Throttle>,
    pub usage_plans: UsagePlans,
    pub apis: Vec<Arc<Api>>,
    /// The operator's grants for deployed APIs, from `deployed_apis`.
    pub grants: Grants,
    /// Hosts and paths that lead to the stages of the APIs.
    pub addresses: Arc<Addresses>,
    /// The API definitions as written, for output and for comparisons between nodes.
    pub definitions: Arc<Definitions>,
    /// The node's size, derived from its settings and its machine. It scales the default limits,
    /// and stays the same across reloads.
    size: NodeSize,
    /// The file versions that this configuration is made of. A reload falls back to them.
    served: ServedFiles,
    /// The node's decisions about its API files, such as which file owns each API ID.
    pub verdicts: SelectionOutcome,
    /// The errors in the current files. The node uses the last valid version of each such file, if
    /// it has one.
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
    /// Connections between nodes.
    fabric: FabricSettings,
    /// Other clusters, whose clients a backend can reach through this cluster.
    #[schemars(extend("x-blank" = Blank::Unsafe("the clients of other cells would be reported as gone")))]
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
    /// Files with further APIs and domain names, relative to this one. Each has `apis`,
    /// `domain_names` or both. A folder stands for its files that end in `.yaml` or `.yml`, except
    /// those that begin with a dot. A node
    /// [accepts or rejects each file separately](deployments.md#share-a-cluster-between-teams).
    #[serde(default)]
    api_files: Vec<PathBuf>,
    /// Grants for APIs that teams [deploy to the running cluster](deployments.md). Without a grant,
    /// nothing can be deployed.
    #[serde(default)]
    deployed_apis: BTreeMap<String, Grant>,
    /// ID of the API that owns the [short paths](spec/clients.md#short-urls) of its stages, such as
    /// `/prod`. Other APIs then have none. Without it, such a path works only while no other API
    /// has a stage of that name.
    default_api: Option<Arc<str>>,
}

/// The state of a node that decides which versions of its API files it serves.
#[derive(Clone, Copy)]
struct SelectionContext<'a> {
    size: NodeSize,
    previous: &'a ServedFiles,
    deployed: &'a DeployedNames,
    principals: &'a PrincipalSettings,
}

impl RawConfig {
    /// Parses the main file, applies the environment variables, and scales the default limits to
    /// the node's size.
    ///
    /// A running node passes its `size`. Otherwise the size is derived from the settings and the
    /// machine. Returns `None` if the file cannot be parsed.
    fn read(
        path: &Path,
        environment: &[(String, String)],
        size: Option<NodeSize>,
        findings: &Findings,
    ) -> Option<(RawConfig, NodeSize)> {
        let mut config: RawConfig =
            source::read(path, environment, &|error| findings.error(error))?;
        let size = size.unwrap_or_else(|| NodeSize::estimate(&config.edge, &MACHINE));
        let tree = source::tree_of(path);
        size.raise_budgets(&mut config, &tree);
        hubs::note_written_limits(&mut config, &tree);
        Some((config, size))
    }

    /// Moves the API definitions out of `self`, validates them, and selects a version of each file
    /// in `api_files`. Also validates the grants.
    fn take_apis(
        &mut self,
        path: &Path,
        SelectionContext { size, previous, deployed, principals }: SelectionContext<'_>,
        findings: &Findings,
    ) -> (SelectedFiles, Grants) {
        let folder = path.parent().unwrap_or(Path::new(""));
        let grants =
            Grants::validate(&self.deployed_apis, folder, &findings.at(path, "deployed_apis"));

        let main_file =
            RawApiFile { apis: take(&mut self.apis), domain_names: take(&mut self.domain_names) };
        let listed = listing::api_files(path, &self.api_files, previous, findings);
        let mut previous = previous.clone();
        previous.follow_renames(&[&listed[..], &[path.to_owned()]].concat());

        let mut selection = FileSelection::new(&previous, deployed, size, findings);
        selection.add_main(ApiFile::validate(path, &main_file, size, findings));
        for file in listed {
            selection.add(file, FileTexts::default(), principals);
        }
        let selected = selection.finish(&usage::references(&self.usage_plans), &grants);
        if self.default_api.is_none() {
            duplicate_stages::warn(&selected.files, findings);
        }

        // Warn if `default_api` names an API that cannot exist. It can exist if a grant allows
        // deploying it, or if an API file was left out, because that file may define it.
        if let Some(id) = &self.default_api
            && grants.of(id).is_none()
            && selected.served.left_out.is_empty()
            && selected.files.iter().flat_map(|file| &file.apis).all(|api| api.id != *id)
        {
            let message =
                format!("leaves no short path, because there is no API `{id}`: correct the ID");
            findings.in_file(path).warn(Fault::new("default_api", message));
        }

        (selected, grants)
    }
}

impl Config {
    /// Reads a configuration and every file that it names.
    pub fn load(path: &Path) -> Result<Config, ConfigErrors> {
        let (config, _fingerprint) = Config::load_noting_files(path);
        config
    }

    /// Like [`Config::load`], but leaves out invalid API files, and turns their errors into
    /// warnings.
    pub fn load_valid_files(path: &Path) -> Result<Config, ConfigErrors> {
        let no_further_check = |_: &Config| Ok(());
        let mut config = Loader::new(path).load(&no_further_check).0?;
        if let Some(errors) = config.fallback_cause.as_deref() {
            // Errors in the main file are still errors.
            if errors.0.iter().any(|error| error.file == path) {
                return Err(errors.clone());
            }
            config.warnings.extend_from_slice(&errors.0);
        }
        Ok(config)
    }

    /// Like [`Config::load`], but also returns the digests of every file that was read or looked
    /// for, even if the configuration is invalid.
    pub fn load_noting_files(path: &Path) -> Loaded {
        Loader::new(path).load_strictly()
    }

    /// Reloads the files of a node that runs with this configuration. Invalid ones keep their
    /// previous version, and `fallback_cause` has their errors. The node keeps its `size`.
    /// Otherwise a lower limit for new clients would also lower the default limits of the open
    /// connections.
    ///
    /// `owners` says which file owns each API ID and domain name according to the other nodes
    /// (their [`SelectionOutcome::owners`]), or is `None` if they were not asked. `deployed` has
    /// the API IDs that belong to deployments. `check` finds further errors in the main file.
    pub fn load_again(
        &self,
        owners: Option<BTreeMap<String, String>>,
        deployed: DeployedNames,
        check: &dyn Fn(&Config) -> Result<(), ConfigErrors>,
    ) -> Loaded {
        let mut previous = self.served.clone();
        if let Some(owners) = owners {
            previous.add_owners(&self.path, owners);
        }
        Loader { size: Some(self.size), previous, deployed, ..Loader::new(&self.path) }.load(check)
    }

    /// Loads the configuration of a starting node. In place of invalid definitions, it uses those
    /// that the node last served.
    pub fn load_or_fall_back(path: &Path) -> Result<Config, ConfigErrors> {
        Loader::new(path).load_at_start()
    }

    /// Saves the definitions in the data directory, so that a later start can fall back to them.
    /// Call it only with definitions that are in use, so that they are valid.
    pub fn keep_definitions(&self) -> io::Result<()> {
        // A provisional selection does not show yet whether the files own their API IDs and domain
        // names. If the node saved the files, the next start would assume that they do.
        if self.verdicts.is_provisional {
            return Ok(());
        }
        fallback::save(&self.served.savable_texts(), &self.node.data_dir)
    }

    /// The effective configuration as it could be written, including defaults and environment
    /// variables. Secrets are masked. The contents of `api_files` are not included.
    pub fn effective(path: &Path) -> Result<Value, ConfigErrors> {
        Config::load(path)?;

        let environment: Vec<_> = std::env::vars().collect();
        let findings = Findings::default();
        let (raw, _) = source::noting_files(FileTexts::default(), || {
            RawConfig::read(path, &environment, None, &findings)
        });
        let ((mut raw, _size), _warnings) = findings.finish(raw)?;

        raw.cluster = raw.cluster.with_ids_filled();
        raw.fabric = raw.fabric.with_id_filled(raw.node.id);
        let mut value = serde_json::to_value(&raw).unwrap_or_default();
        hubs::omit_unwritten_limits(&raw, &mut value);
        schema::mask(&mut value);
        Ok(value)
    }

    #[cfg(test)]
    fn load_with(path: &Path, environment: &[(String, String)]) -> Result<Config, ConfigErrors> {
        Loader { environment: environment.to_vec(), ..Loader::new(path) }.load_strictly().0
    }

    /// Returns the ID of this cluster's cell, which is 0 without the section `cell`.
    pub fn cell_id(&self) -> CellId {
        self.cell.as_ref().map(|cell| cell.id).unwrap_or_default()
    }

    /// Whether no other machine can reach the API or the console.
    pub fn has_only_local_callers(&self) -> bool {
        self.api.listen.ip().is_loopback() && self.admin.listen.ip().is_loopback()
    }

    /// Whether other machines can reach the console, but not the API that it passes calls to.
    pub fn is_console_more_exposed_than_api(&self) -> bool {
        self.admin.console
            && !self.admin.listen.ip().is_loopback()
            && self.api.listen.ip().is_loopback()
    }

    /// The memory that the node has for deployed stages.
    pub fn deployments_bytes_max(&self) -> u64 {
        self.node
            .deployments_bytes_max
            .unwrap_or_else(|| size::deployments_bytes(&self.edge, &MACHINE))
    }

    /// The maximum number of open streams in which backends can send requests.
    pub fn streams_max(&self) -> u64 {
        self.api.streams_max.map_or_else(|| size::streams(&self.edge, &MACHINE), u64::from)
    }

    /// Whether one of the node's files defines the API with this ID, ignoring case. The file then
    /// takes precedence over deployments of that API.
    pub fn has_file_for(&self, api: &str) -> bool {
        let served = self.apis.iter().map(|served| &*served.id);
        // These APIs belong to a file, but the node has no valid version of it.
        let missing = self.verdicts.missing_apis.iter().map(String::as_str);
        served.chain(missing).any(|id| id.eq_ignore_ascii_case(api))
    }

    /// Reports grants with `allow_anonymous` that other machines could use, or that have no effect.
    fn check_anonymous_grants(&self, findings: &ScopedFindings<'_>) {
        for grant in self.grants.all().filter(|grant| grant.allow_anonymous) {
            let key = format!("deployed_apis.{}.allow_anonymous", grant.apis);
            if !self.has_only_local_callers() {
                findings.error(Fault::new(
                    key,
                    "needs loopback addresses in api.listen and admin.listen",
                ));
            } else if !self.api.allow_anonymous {
                findings.warn(Fault::new(key, "has no effect without api.allow_anonymous"));
            }
        }
    }

    /// Reads and validates the main file and its API files.
    ///
    /// The result must not be used if `findings` has errors.
    fn read(
        path: &Path,
        environment: &[(String, String)],
        size: Option<NodeSize>,
        previous: &ServedFiles,
        deployed: &DeployedNames,
        findings: &Findings,
    ) -> Option<Config> {
        let (mut raw, size) = RawConfig::read(path, environment, size, findings)?;

        let folder = path.parent().unwrap_or(Path::new(""));
        let file_findings = findings.in_file(path);

        // An invalid section records its errors and becomes `None`. The `?` comes only later, so
        // that the errors of all sections are reported.
        let secrets = Secrets { folder, environment };
        let principal_findings = findings.at(path, "principals");
        let account_tokens = service_accounts::token_settings(&raw.api.kubernetes, folder);
        let principals = file_findings.ok_or_report(account_tokens).and_then(|account_tokens| {
            principals::validate(&raw.principals, &account_tokens, &secrets, &principal_findings)
        });
        let no_principals = PrincipalSettings::default();
        let valid_principals = principals.as_ref().unwrap_or(&no_principals);
        let context = SelectionContext { size, previous, deployed, principals: valid_principals };
        let (SelectedFiles { files: api_files, outcome: verdicts, served }, grants) =
            raw.take_apis(path, context, findings);
        let tracing = file_findings.ok_or_report(raw.tracing.validate(raw.node.id, &secrets));
        raw.tracing.warn(environment, &findings.in_file(Path::new("environment")));
        let cell = raw.cell.as_ref().and_then(|cell| cell.validate(&secrets, &file_findings));
        let account_throttle = file_findings.ok_or_report(raw.account.validate("account"));

        // Fill in omitted IDs, and resolve paths relative to the main file.
        let RawConfig { mut node, cluster, fabric, mut edge, mut api, aws, .. } = raw;
        let cluster = cluster.with_ids_filled();
        let fabric = fabric.with_id_filled(node.id).resolve_paths(folder);
        node.data_dir = folder.join(node.data_dir);
        edge.tls = edge.tls.map(|tls| tls.resolve_paths(folder));
        api.tls = api.tls.map(|tls| tls.resolve_paths(folder));
        let aws = file_findings.ok_or_report(aws.validate(folder, environment));

        let apis: Vec<_> = api_files.iter().flat_map(|file| &file.apis).cloned().collect();
        warn_of_principals(&raw.principals, &apis, &grants, &api, &edge, &principal_findings);
        warn_of_step_limits(&api_files, &edge, findings);

        let usage_plans =
            usage::validate(&raw.api_keys, &raw.usage_plans, &secrets, &file_findings);
        let aws = Arc::new(aws?);
        let domains = api_files.iter().flat_map(|file| &file.domains);
        let addresses = domain::addresses(domains, &apis, &aws.region)
            .with_missing(served.missing())
            .with_local_mappings(edge.local_api_mappings);
        let definitions = Definitions::of(api_files.iter().map(|file| &file.tree));

        let config = Config {
            path: path.to_owned(),
            files: Fingerprint::default(),
            warnings: Vec::new(),
            node,
            cluster,
            fabric,
            cell: cell.map(Arc::new),
            edge,
            api,
            admin: raw.admin,
            drain: raw.drain,
            history: raw.history,
            integrations: raw.integrations.resolve_paths(folder),
            log: raw.log,
            tracing: tracing?,
            aws,
            principals: Arc::new(principals?),
            account_throttle: account_throttle?,
            usage_plans: usage_plans?,
            apis,
            grants,
            addresses: Arc::new(addresses.with_default_api(raw.default_api)),
            definitions: Arc::new(definitions),
            size,
            served,
            verdicts,
            fallback_cause: None,
        };

        // Check the rules that involve several settings.
        config.check(&file_findings);
        config.check_anonymous_grants(&file_findings);
        access::overlaps::warn(&config.principals, &file_findings);
        config.history.warn_of_shares(&config.apis, &config.grants, &file_findings);
        Some(config)
    }
}

/// Warns of principals whose credentials or permissions have no effect, or allow too much.
fn warn_of_principals(
    raw: &BTreeMap<Arc<str>, RawPrincipal>,
    apis: &[Arc<Api>],
    grants: &Grants,
    listener: &ApiSettings,
    edge: &EdgeSettings,
    findings: &ScopedFindings<'_>,
) {
    let is_for_a_stage = |permission: &Permission| {
        apis.iter()
            .any(|api| api.stages.keys().any(|stage| permission.is_for_stage(&api.id, stage)))
            || grants.all().any(|grant| permission.is_for_some_of(&grant.apis))
    };
    principals::warn_of_ineffective(raw, is_for_a_stage, listener, findings);

    // A key opens nothing if both listeners accept calls without credentials, as `posthorn dev`'s
    // do.
    let is_open = listener.allow_anonymous && edge.connections_api == ApiCallers::Anyone;
    if !is_open {
        principals::warn_of_wide_hub_keys(raw, apis, findings);
    }
}

/// Warns of stages that ask for a higher step limit than this node allows.
fn warn_of_step_limits(files: &[ApiFile], edge: &EdgeSettings, findings: &Findings) {
    for file in files {
        for warning in file.apis.iter().flat_map(|api| api.step_limit_warnings(edge)) {
            findings.in_file(&file.path).warn(warning);
        }
    }
}
