//! The stages that this node serves, with their routes, integrations, limits and access logs.
//!
//! A *stage* is one instance of an API, such as `chat/prod`. It comes from a configuration file, or
//! from a *deployment*, which is a definition that a caller has stored in the cluster. Clients
//! reach a stage at its own URL, or at its *hub*, which is an endpoint for Web PubSub's client
//! libraries.
//!
//! A *route* passes one kind of message to an *integration*, which calls a backend. The *account*
//! limit is one rate limit for all handshakes, messages and calls of backends at this node.
//!
//! Each reload or deployment builds a new [`Stages`]. The state that must survive that is in
//! [`ReloadState`].

pub mod request_record;
#[cfg(test)]
mod tests;
mod unserved;
pub mod wrong_address;

use std::collections::BTreeMap;
use std::num::{NonZeroU16, NonZeroU64};
use std::sync::{Arc, LazyLock, Weak};

use parking_lot::Mutex;
use posthorn_api_gateway::address::{Addresses, ApiAddresses, Target};
use posthorn_api_gateway::failures::{FailedRequest, FailureKind, FailureLog, FailureReason};
use posthorn_api_gateway::model::RequestModels;
use posthorn_api_gateway::route::table::{RouteKey, RouteTable};
use posthorn_auth::hub::client_token::HubAccessKey;
use posthorn_auth::principal::Verb;
use posthorn_auth::throttle::Throttle;
use posthorn_auth::usage_plan::{PlanUsage, UsagePlans};
use posthorn_authorization::StageIdentity;
use posthorn_authorization::api_keys::ApiKeys;
use posthorn_authorization::clients::{ClientPolicy, ConnectAuthorizer};
use posthorn_authorization::hub_names::HubNames;
use posthorn_authorization::hubs::HubKeys;
use posthorn_authorization::throttles::{
    BucketKey, RateLimiter, Throttles, UserLimiter, sender_id,
};
use posthorn_base::clock;
use posthorn_base::count_limit::CountLimit;
use posthorn_base::workload::Workload;
use posthorn_config::Config;
use posthorn_config::access::principals::{HubKey, PrincipalSettings};
use posthorn_config::api::{
    AccessLogSettings, Api, BinaryMessages, ClientKind, IntegrationSettings, StageSettings,
    TopicRules,
};
use posthorn_config::deployed::Catalog;
use posthorn_config::node::aws::AwsSettings;
use posthorn_config::output::definitions::address_in_stage;
use posthorn_integration::key_sets::KeySets;
use posthorn_integration::network::egress::EgressPolicy;
use posthorn_integration::{BackendClients, Integration};
use posthorn_telemetry::{
    Destination, LazyRouteMetrics, Metrics, SeriesOwner, StageMetrics, ThrottleMetrics,
    api_history_bytes,
};
use posthorn_types::connection_info::{ConnectionInfo, StageEndpoint};
use posthorn_types::ids::ConnectionId;
use posthorn_types::limits::budget::Allowance;
use serde_json::Value;

use crate::request_record::StageLog;

/// All stages of all APIs, built from one version of the configuration and of the deployments.
pub struct Stages {
    /// The deployed stages, including those that this node cannot serve.
    pub deployed: Arc<Catalog>,
    /// Whether the configuration has *grants*, with which the operator allows APIs to be deployed.
    /// Without any, this node does not expect deployed stages.
    has_grants: bool,
    pub addresses: Arc<Addresses>,
    pub hub_names: HubNames,
    /// Whether the node must ask the other nodes before it knows which names are whose. A file that
    /// it has left out may own any name, or a deployment may own a name in a new file.
    is_provisional: bool,
    /// The account limit, if there is one.
    account: Option<RateLimiter>,
    by_api: BTreeMap<Arc<str>, BTreeMap<Arc<str>, Arc<Stage>>>,
    /// The memory that is set aside for the message histories of an API, by the API's ID.
    pub history_shares: BTreeMap<Arc<str>, u64>,
    pub hub_keys: HubKeys,
    /// The latest failed requests of all stages.
    pub failures: Arc<Mutex<FailureLog>>,
}

/// State that survives a reload of the configuration: connections to backends, issuers' keys, and
/// the usage of rate limits and quotas.
pub struct ReloadState {
    backend_clients: Mutex<BackendClients>,
    integrations: Mutex<BTreeMap<IntegrationKey, CachedIntegration>>,
    /// The number of connections, by API and stage.
    connection_counts: Mutex<BTreeMap<[Arc<str>; 2], CountLimit>>,
    throttles: Throttles,
    usage: Arc<Mutex<PlanUsage>>,
    failures: Arc<Mutex<FailureLog>>,
}

/// The API, the stage and the name of an integration.
type IntegrationKey = [Arc<str>; 3];

/// An integration and the settings it was built from. The integration is dropped once no stage uses
/// it.
struct CachedIntegration {
    settings: IntegrationSettings,
    allowance: Allowance,
    integration: Weak<Integration>,
}

/// One stage of an API, ready to serve clients.
pub struct Stage {
    pub identity: Arc<StageIdentity>,
    pub routes: RouteTable<Route>,
    /// Runs the route selections that are too expensive for a connection's task.
    pub selections: Workload,
    /// Limits the computation for one message, such as its route selection.
    pub allowance: Allowance,
    /// Decides which clients may connect.
    pub clients: ClientPolicy,
    pub accepts_plain_clients: bool,
    pub accepts_hub_clients: bool,
    pub accepts_sse_clients: bool,
    /// The rules for the stage's groups and users: which keep a history of messages, which show who
    /// is online, and whether they span several clusters.
    pub topics: TopicRules,
    /// The account limit, which all stages share.
    pub account: Option<RateLimiter>,
    /// Rate limit for the group requests of hub clients, such as joins.
    pub group_limiter: Option<RateLimiter>,
    /// Rate limit for the messages of each connection.
    pub connection_throttle: Option<Throttle>,
    /// Rate limit for the messages of each user.
    pub user_limiter: Option<UserLimiter>,
    pub throttled: ThrottleMetrics,
    /// Connections to this stage at this node, including those that are opening.
    pub connections: CountLimit,
    pub connections_max: Option<u64>,
    /// The limit for the open connections of one user, at all nodes.
    pub connections_per_user_max: Option<NonZeroU64>,
    /// The number of nodes that keep a copy of each resumable connection, including its own node.
    pub connection_copies: u8,
    pub binary_messages: BinaryMessages,
    pub metrics: Arc<StageMetrics>,
    pub access_log: Option<StageLog>,
    /// The address of each integration by its ID, with masked secrets. Mocks have none.
    integration_addresses: BTreeMap<Arc<str>, String>,
    failures: Arc<Mutex<FailureLog>>,
    /// The definition that the stage was built from. A new [`Stages`] with the same configuration
    /// reuses the stage if its definition is the same.
    definition: Arc<Api>,
    /// The endpoint at which the last client connected.
    last_endpoint: Mutex<Option<Arc<StageEndpoint>>>,
}

/// One route of a stage: its integration, and the rules for its messages.
#[derive(Clone)]
pub struct Route {
    pub integration: Arc<Integration>,
    pub metrics: Arc<LazyRouteMetrics>,
    /// Whether the integration's response is sent to the client.
    pub is_two_way: bool,
    /// Messages must match their model before the integration is called.
    pub request_models: Option<RequestModels>,
    /// Rate limit for messages.
    pub limiter: Option<RateLimiter>,
    /// Whether messages of one client are handled concurrently.
    pub is_concurrent: bool,
    /// Keeps the route's series of metrics alive.
    _series: SeriesOwner,
}

impl ReloadState {
    pub fn new(aws: Arc<AwsSettings>, egress: EgressPolicy) -> ReloadState {
        ReloadState {
            backend_clients: Mutex::new(BackendClients::new(aws, egress)),
            integrations: Mutex::default(),
            connection_counts: Mutex::default(),
            throttles: Throttles::default(),
            usage: Arc::default(),
            failures: Arc::default(),
        }
    }

    pub fn key_sets(&self) -> KeySets {
        self.backend_clients.lock().key_sets().clone()
    }

    /// Returns the clients for backends. Changed AWS settings replace all clients and integrations.
    fn backend_clients(&self, aws: &Arc<AwsSettings>) -> BackendClients {
        let mut clients = self.backend_clients.lock();
        if *clients.aws() != **aws {
            *clients = clients.with_aws(aws.clone());
            self.integrations.lock().clear();
        }
        clients.clone()
    }

    /// Returns the counter of a stage's connections.
    fn connection_count(&self, api: &Arc<str>, stage: &Arc<str>) -> CountLimit {
        let mut counts = self.connection_counts.lock();
        counts.entry([api.clone(), stage.clone()]).or_default().clone()
    }

    /// Returns the integration for `reload_key`. If its settings are unchanged, the previous one is
    /// reused, with its connections and its concurrency limit. Otherwise `make` builds a new one.
    fn integration(
        &self,
        reload_key: IntegrationKey,
        settings: &IntegrationSettings,
        allowance: Allowance,
        make: impl FnOnce() -> Integration,
    ) -> Arc<Integration> {
        let mut integrations = self.integrations.lock();
        if let Some(cached) = integrations.get(&reload_key)
            && cached.settings == *settings
            && cached.allowance == allowance
            && let Some(integration) = cached.integration.upgrade()
        {
            return integration;
        }

        let integration = Arc::new(make());
        let cached = CachedIntegration {
            settings: settings.clone(),
            allowance,
            integration: Arc::downgrade(&integration),
        };
        integrations.insert(reload_key, cached);
        integration
    }
}

impl Stages {
    pub fn new(config: &Config, reload_state: &ReloadState, metrics: &Arc<Metrics>) -> Stages {
        let deployed = Arc::default();
        let previous = None;
        Stages::with_deployed(config, deployed, previous, reload_state, metrics)
    }

    /// Builds the stages of the files and of the deployments. Takes the unchanged stages from
    /// `previous`, which must have the same configuration.
    pub fn with_deployed(
        config: &Config,
        deployed: Arc<Catalog>,
        previous: Option<&Stages>,
        reload_state: &ReloadState,
        metrics: &Arc<Metrics>,
    ) -> Stages {
        let ReloadState { throttles, usage, .. } = reload_state;
        let account = config.account_throttle;
        let account = account.map(|throttle| throttles.limiter(BucketKey::Account, throttle));
        let plans = Arc::new(config.usage_plans.clone());
        usage.lock().retain(&plans);
        let clients = &reload_state.backend_clients(&config.aws);
        let builder = StageBuilder {
            reload_state,
            backend_clients: clients,
            metrics,
            account: &account,
            plans: &plans,
            principals: &config.principals,
            previous,
            deployed: &deployed,
            step_limit_factor_max: config.edge.step_limit_factor_max,
        };

        let from_files = config.apis.iter().map(|api| (api, config.definitions.api(&api.id)));
        let from_deployments = deployed
            .slots()
            .filter_map(|slot| slot.compiled.as_deref())
            .map(|compiled| (&compiled.api, &*compiled.masked));
        let mut by_api = BTreeMap::<Arc<str>, BTreeMap<Arc<str>, _>>::new();
        let mut history_shares = BTreeMap::new();
        for (api, masked) in from_files.chain(from_deployments) {
            by_api.entry(api.id.clone()).or_default().extend(builder.build_stages(api, masked));
            if let Some(bytes) = api.history_bytes_max {
                history_shares.insert(api.id.clone(), bytes);
            }
            // This creates the metric's series before the first history.
            api_history_bytes(&api.id).increment(0);
        }

        // Forget the state that no stage uses any more.
        throttles.forget_unused(|api, stage| {
            by_api.get(api).is_some_and(|stages| stages.contains_key(stage))
        });
        reload_state.integrations.lock().retain(|_, cached| cached.integration.strong_count() > 0);
        reload_state.connection_counts.lock().retain(|_, count| count.is_shared());

        let hub_keys = HubKeys::new(&config.principals);
        let mut hub_names = HubNames::of(&config.apis);
        hub_names.add_deployed(&deployed);
        Stages {
            addresses: Arc::new(all_addresses(config, &deployed)),
            deployed,
            has_grants: !config.grants.is_empty(),
            is_provisional: config.verdicts.is_provisional,
            hub_names,
            account,
            by_api,
            history_shares,
            hub_keys,
            failures: reload_state.failures.clone(),
        }
    }

    /// Returns the account limit, if there is one.
    pub fn account(&self) -> Option<&RateLimiter> {
        self.account.as_ref()
    }

    /// Finds the stage for a host and a path. Also returns the rest of the path, which is empty or
    /// starts with a slash.
    pub fn resolve<'p>(&self, host: &str, path: &'p str) -> Option<(&Arc<Stage>, &'p str)> {
        let (Target { api, stage }, rest) = self.addresses.resolve(host, path)?;
        Some((self.by_api.get(&api)?.get(&stage)?, rest))
    }

    /// Returns the stages that an ambiguous path could mean: it lacks the API, and several APIs
    /// have a stage of its name. For other paths, the list is empty.
    pub fn sharing(&self, host: &str, path: &str) -> Vec<&Arc<Stage>> {
        let targets = self.addresses.ambiguous_targets(host, path);
        targets.iter().filter_map(|Target { api, stage }| self.named(api, stage)).collect()
    }

    /// Finds the stage for a client at a stage's URL.
    pub fn for_plain_client(&self, host: &str, path: &str, is_sse: bool) -> Option<&Arc<Stage>> {
        let (stage, rest) = self.resolve(host, path)?;
        let accepts = if is_sse { stage.accepts_sse_clients } else { stage.accepts_plain_clients };
        // API Gateway, too, accepts one slash after the stage.
        if accepts && matches!(rest, "" | "/") { Some(stage) } else { None }
    }

    /// Finds the stage for a client at a hub's URL.
    pub fn for_hub_client(&self, hub: &str) -> Option<&Arc<Stage>> {
        self.hub(hub).filter(|stage| stage.accepts_hub_clients)
    }

    /// Finds the stage of a hub. `None` also if this node has no valid file for the API in the
    /// hub's name.
    pub fn hub(&self, name: &str) -> Option<&Arc<Stage>> {
        let Target { api, stage } = self.hub_names.stage(name)?;
        let stage = self.named(api, stage)?;
        if self.is_missing_hub(name) { None } else { Some(stage) }
    }

    /// Shows in the metrics that these stages are served, and that the rest of `previous` is not.
    pub fn show_served(&self, previous: &Stages) {
        for stage in previous.all().chain(self.all()) {
            let api = &stage.identity.api_id;
            let name = &stage.identity.name;
            let is_served = self.named(api, name).is_some() && !self.is_closing(api, name);
            stage.metrics.is_served.set(u8::from(is_served));
        }
    }

    pub fn all(&self) -> impl Iterator<Item = &Arc<Stage>> {
        self.by_api.values().flat_map(BTreeMap::values)
    }

    /// Whether a stage has `cells: all`, so that its groups and users span all linked clusters.
    /// This is known even if this node cannot serve the stage.
    pub fn spans_cells(&self, api: &str, stage: &str) -> bool {
        match self.named(api, stage) {
            Some(stage) => stage.topics.spans_cells,
            None => self.deployed.slot(api, stage).is_some_and(|slot| slot.spans_cells),
        }
    }

    /// Whether this node cannot compile the deployment of a stage.
    pub fn is_unserved(&self, api: &str, stage: &str) -> bool {
        self.deployed.slot(api, stage).is_some_and(|slot| slot.compiled.is_none())
    }

    /// Whether a deployed stage is being removed, and so takes no new clients.
    pub fn is_closing(&self, api: &str, stage: &str) -> bool {
        self.deployed.slot(api, stage).is_some_and(|slot| slot.stored.is_closing)
    }

    pub fn has_api(&self, api: &str) -> bool {
        self.by_api.contains_key(api)
    }

    /// Whether a `Host` header names this machine or a configured domain.
    pub fn is_own_host(&self, host: &str) -> bool {
        self.addresses.is_own_host(host)
    }

    /// Returns the current version of an open connection's stage. `None` if this node no longer
    /// serves it.
    pub fn of(&self, info: &ConnectionInfo) -> Option<&Arc<Stage>> {
        self.named(&info.endpoint.api_id, &info.endpoint.stage)
    }

    pub fn named(&self, api: &str, stage: &str) -> Option<&Arc<Stage>> {
        self.by_api.get(api)?.get(stage)
    }

    /// Records that the `$disconnect` of a connection has failed, and is not called again.
    pub fn on_given_up(&self, [api, stage]: &[Arc<str>; 2], connection: ConnectionId) {
        let route = Some(RouteKey::DISCONNECT);
        let kind = FailureKind::in_stage(api.clone(), stage.clone(), route, FailureReason::GivenUp);
        let at_ms = clock::epoch_ms();
        let request =
            FailedRequest { at_ms, connection: Some(connection), ..FailedRequest::default() };
        self.failures.lock().record(kind, request);
    }
}

/// Builds stages from the configuration.
struct StageBuilder<'a> {
    reload_state: &'a ReloadState,
    backend_clients: &'a BackendClients,
    metrics: &'a Arc<Metrics>,
    account: &'a Option<RateLimiter>,
    plans: &'a Arc<UsagePlans>,
    principals: &'a Arc<PrincipalSettings>,
    previous: Option<&'a Stages>,
    deployed: &'a Catalog,
    step_limit_factor_max: NonZeroU16,
}

impl StageBuilder<'_> {
    /// Builds the stages of an API, or reuses those whose definition is unchanged. `masked` is the
    /// API's definition with masked secrets.
    fn build_stages(&self, api: &Arc<Api>, masked: &Value) -> BTreeMap<Arc<str>, Arc<Stage>> {
        let mut stages = BTreeMap::new();
        for (name, settings) in &api.stages {
            let stage = match self.previous.and_then(|previous| previous.named(&api.id, name)) {
                Some(previous) if Arc::ptr_eq(&previous.definition, api) => previous.clone(),
                _ => self.build_stage(api, masked, name, settings),
            };
            stages.insert(name.clone(), stage);
        }
        stages
    }

    /// The access keys of the principals whose clients may connect to a stage.
    fn hub_keys_of(&self, api: &str, stage: &str) -> Vec<HubAccessKey> {
        let may_connect = |key: &&HubKey| {
            self.principals.known.iter().any(|principal| {
                principal.name == key.principal && principal.may(Verb::Connect, api, stage)
            })
        };
        let keys = self.principals.hub_keys.iter().filter(may_connect);
        keys.filter_map(|key| HubAccessKey::new(&key.secret).ok()).collect()
    }

    /// Returns the rate limiter of the route `key`. `None` if the route has no throttle.
    fn route_limiter(
        &self,
        (api, stage): (&Arc<str>, &Arc<str>),
        settings: &StageSettings,
        key: &str,
    ) -> Option<RateLimiter> {
        let bucket_key =
            BucketKey::Route { api: api.clone(), stage: stage.clone(), key: key.into() };
        Some(self.reload_state.throttles.limiter(bucket_key, *settings.throttles.get(key)?))
    }

    /// Builds the rules that decide which clients may connect to a stage.
    fn client_policy(
        &self,
        api: &Api,
        stage: Arc<StageIdentity>,
        settings: &StageSettings,
    ) -> ClientPolicy {
        let plans = self.plans.clone();
        let usage = self.reload_state.usage.clone();
        let connect = api.routes.iter().find(|(key, _)| key.as_str() == RouteKey::CONNECT);
        ClientPolicy {
            allows_anonymous: settings.accepts(ClientKind::Anonymous),
            hub_authorization: settings.hub_authorization,
            api: sender_id(&api.id),
            account: self.account.clone(),
            handshakes: self.route_limiter((&api.id, &stage.name), settings, RouteKey::CONNECT),
            allowed_origins: settings.allowed_origins.clone(),
            api_keys: settings
                .api_key
                .map(|source| ApiKeys::new(source, plans, usage, &api.id, &stage.name)),
            required_parameters: connect.and_then(|(_, route)| route.required_parameters.clone()),
            authorizer: ConnectAuthorizer::new(
                &settings.authorization,
                self.principals,
                self.backend_clients,
            ),
            stage,
        }
    }

    /// Returns the stage's limit of computation for one message, capped by the node's maximum.
    fn allowance(&self, settings: &StageSettings) -> Allowance {
        Allowance::Full(settings.step_limit_factor.min(self.step_limit_factor_max))
    }

    /// Builds or reuses the integrations of the stage `name`, by their IDs.
    fn integrations(
        &self,
        api: &Api,
        name: &Arc<str>,
        settings: &StageSettings,
    ) -> BTreeMap<Arc<str>, Arc<Integration>> {
        let allowance = self.allowance(settings);
        let integrations = settings.integrations.iter().map(|(id, unsigned)| {
            let reload_key = [api.id.clone(), name.clone(), id.clone()];
            // An integration that sends CloudEvents signs them with the stage's access keys.
            let settings = &unsigned.with_keys(|| self.hub_keys_of(&api.id, name));
            let make = || {
                Integration::new(id.clone(), settings, self.backend_clients, self.metrics.clone())
                    .with_allowance(allowance)
            };
            (id.clone(), self.reload_state.integration(reload_key, settings, allowance, make))
        });
        integrations.collect()
    }

    /// Returns the address of each integration that has one. `api` is the definition with masked
    /// secrets.
    fn integration_addresses(api: &Value, stage: &StageSettings) -> BTreeMap<Arc<str>, String> {
        let integrations = &api["integrations"];
        let addresses = stage.integrations.keys().map(|id| {
            let uri = &integrations[&**id]["integration_uri"];
            (id.clone(), address_in_stage(uri, &stage.variables))
        });
        addresses.filter(|(_, address)| !address.is_empty()).collect()
    }

    /// Builds the stage `name` of an API. `masked` is the API's definition with masked secrets.
    fn build_stage(
        &self,
        api: &Arc<Api>,
        masked: &Value,
        name: &Arc<str>,
        settings: &StageSettings,
    ) -> Arc<Stage> {
        let backend_clients = self.backend_clients;
        let integrations = self.integrations(api, name, settings);
        let is_deployed = self.deployed.apis.contains_key(&api.id);
        // The metric series of a deployed stage or route last as long as their `SeriesOwner`. The
        // empty route key stands for the stage itself.
        let series = SeriesOwner::of([&api.id, name, ""], is_deployed);
        let stage_metrics = series.register(|| StageMetrics::new(&api.id, name)).keeping(&series);

        let routes = api.routes.iter().filter_map(|(key, route)| {
            let series = SeriesOwner::of([&api.id, name, key.as_str()], is_deployed);
            let metrics = stage_metrics.route(key.as_str(), series.clone());
            // A route from a file gets its metric series at once, and a deployed route at its first
            // use. Deployments can add so many routes that the unused ones must have no series.
            if !is_deployed {
                LazyLock::force(&metrics);
            }
            let route = Route {
                integration: integrations.get(&route.integration)?.clone(),
                metrics: Arc::new(metrics),
                _series: series,
                is_two_way: route.is_two_way,
                request_models: route.request_models.clone(),
                limiter: self.route_limiter((&api.id, name), settings, key.as_str()),
                is_concurrent: route.is_concurrent,
            };
            Some((key.clone(), route))
        });
        let routes: BTreeMap<RouteKey, Route> = routes.collect();

        let identity = Arc::new(StageIdentity {
            api_id: api.id.clone(),
            name: name.clone(),
            region: backend_clients.aws().region.clone(),
            account_id: backend_clients.aws().account_id.clone(),
            variables: settings.variables.clone(),
        });

        Arc::new(Stage {
            identity: identity.clone(),
            routes: RouteTable::new(api.route_selection_expression.clone(), routes),
            selections: Workload::default(),
            allowance: self.allowance(settings),
            clients: self.client_policy(api, identity, settings),
            accepts_plain_clients: settings.accepts(ClientKind::Plain),
            accepts_hub_clients: settings.accepts(ClientKind::Hub),
            accepts_sse_clients: settings.accepts(ClientKind::Sse),
            topics: settings.topics.clone(),
            account: self.account.clone(),
            group_limiter: settings.group_throttle.map(|throttle| {
                self.reload_state.throttles.limiter(
                    BucketKey::Groups { api: api.id.clone(), stage: name.clone() },
                    throttle,
                )
            }),
            connection_throttle: settings.connection_throttle,
            user_limiter: settings
                .user_throttle
                .map(|throttle| self.reload_state.throttles.user_limiter(&api.id, name, throttle)),
            throttled: series.register(|| ThrottleMetrics::new(&api.id, name)),
            connections: self.reload_state.connection_count(&api.id, name),
            connections_max: settings.connections_max,
            connections_per_user_max: settings.connections_per_user_max,
            connection_copies: settings.connection_copies,
            binary_messages: settings.binary_messages,
            metrics: Arc::new(stage_metrics),
            access_log: settings.access_log.as_ref().map(|log_settings| StageLog {
                log: self.metrics.access_logs.open(&log_destination(log_settings)),
                format: log_settings.format.clone(),
            }),
            integration_addresses: Self::integration_addresses(masked, settings),
            definition: api.clone(),
            failures: self.reload_state.failures.clone(),
            last_endpoint: Mutex::default(),
        })
    }
}

impl Stage {
    /// Returns the endpoint for a new connection. Most clients of a stage use the same host, so
    /// their connections share the result.
    pub fn endpoint(&self, host: &str, domain_name: &str) -> Arc<StageEndpoint> {
        let mut last = self.last_endpoint.lock();
        if let Some(endpoint) = &*last
            && *endpoint.host == *host
            && *endpoint.domain_name == *domain_name
        {
            return endpoint.clone();
        }

        let endpoint = Arc::new(StageEndpoint {
            api_id: self.identity.api_id.clone(),
            stage: self.identity.name.clone(),
            domain_name: domain_name.into(),
            host: host.into(),
        });
        *last = Some(endpoint.clone());
        endpoint
    }
}

/// Returns the addresses of all stages. They include the deployed stages that this node cannot
/// serve, so that the clients of those stages do not end up at another stage.
fn all_addresses(config: &Config, deployed: &Catalog) -> Addresses {
    let mut addresses = Addresses::clone(&config.addresses);
    for (api, stages) in &deployed.apis {
        let grant = config.grants.of(api);
        let api_addresses = ApiAddresses {
            stages: stages.keys().cloned().collect(),
            is_execute_api_endpoint_disabled: grant
                .is_some_and(|grant| grant.disable_execute_api_endpoint),
        };
        addresses.add_deployed(api.clone(), api_addresses);
    }
    addresses
}

fn log_destination(settings: &AccessLogSettings) -> Destination {
    settings.file.clone().map_or(Destination::Stdout, Destination::File)
}
