//! Describes this node's APIs and their *stages* (instances, such as `chat/prod`) to operators,
//! without secrets.
//!
//! The descriptions include the recent requests of each route, and the traffic and health of each
//! stage. For these, this node collects the counts of all nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use posthorn_api_gateway::route::table::RouteKey;
use posthorn_auth::scope::Scope;
use posthorn_config::Config;
use posthorn_config::api::{Api, Authorization, ClientKind, StageSettings};
use posthorn_config::deployed::{Catalog, CatalogStage};
use posthorn_config::output::definitions::address_in_stage;
use posthorn_fabric::Peer;
use posthorn_proto::cluster::v1::{
    Method, RouteCount, RouteCounts, RouteCountsQuery, StageCount, StageCounts,
};
use posthorn_proto::v1::{
    ApiSummary, Cluster, GetTrafficResponse, ListApisResponse, RouteSummary, StageSummary,
    StageTraffic, TrafficPoint,
};
use posthorn_telemetry::DURATION_BOUNDS_S;
use prost::Message as _;
use serde_json::Value;

use crate::operator::packed::{pack, unpack};
use crate::operator::{Operator, activity, census, health, traffic};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The recent requests that all nodes have reported.
#[derive(Default)]
struct ClusterCounts {
    /// The sum, by API, stage and route.
    routes: BTreeMap<[String; 3], RouteCount>,
    /// One entry for each node that has traffic, by API and stage.
    stages: BTreeMap<[String; 2], Vec<StageCount>>,
    /// The points that the nodes have sent from their census, by the stage's name.
    census: BTreeMap<String, Vec<TrafficPoint>>,
    /// The nodes that have not responded.
    silent_nodes: Vec<u32>,
}

/// The definition of one stage, from a file or a deployment.
struct StageDefinition<'a> {
    config: &'a Config,
    api: &'a Api,
    /// The API's definition as JSON, as it was written but with masked secrets.
    written: &'a Value,
    /// The stage that is reached through the hub name `API`, without `.STAGE`. A *hub* is a stage's
    /// endpoint for Web PubSub's client libraries.
    short_hub: Option<&'a str>,
    name: &'a str,
    settings: &'a StageSettings,
}

impl Operator {
    /// Describes the APIs and stages in `scope`.
    pub async fn apis(&self, scope: &Scope) -> ListApisResponse {
        let counts = self.cluster_counts(&RouteCountsQuery::default()).await;
        let config = self.loaded_files.config();
        let mut apis = Vec::new();
        let deployed = self.engine.stages().deployed.clone();
        for (stage, digest) in served_stages(&config, &deployed) {
            if scope.covers_stage(&stage.api.id, stage.name) {
                stage.add_to(&mut apis, digest, &counts);
            }
        }
        apis.sort_by(|left, right| left.api_id.cmp(&right.api_id));
        ListApisResponse { apis, missing_node_ids: counts.silent_nodes }
    }

    /// Returns the recent traffic of an API's stages over time. The caller must have the permission
    /// for these stages.
    pub async fn traffic(&self, api: &str, stages: Vec<String>) -> GetTrafficResponse {
        let counts =
            self.cluster_counts(&RouteCountsQuery { charted_api_id: api.to_owned() }).await;
        let stages = stages.into_iter().map(|name| {
            let nodes = counts.for_stage(api, &name);
            let counted = counts.census.get(&name).map_or(&[][..], Vec::as_slice);
            let points = census::restore_connections(traffic::sum_of_points(nodes), counted);
            let details = traffic::sum_of_details(nodes);
            StageTraffic { name, points, details }
        });
        GetTrafficResponse {
            stages: stages.collect(),
            missing_node_ids: counts.silent_nodes,
            interval_s: traffic::INTERVAL_S,
            duration_bounds_s: DURATION_BOUNDS_S.to_vec(),
        }
    }

    /// Removes from the cluster's status what a caller with this scope may not see, such as the
    /// digests of APIs that have no stage in the scope. A node's error about its definitions can
    /// concern any API, so it loses its details.
    pub fn hide_definitions(&self, cluster: &mut Cluster, scope: &Scope) {
        // A scope that covers everything needs nothing hidden. Only the wildcard `*` matches an
        // empty name.
        if scope.covers_stage("", "") {
            return;
        }

        let config = self.loaded_files.config();
        let visible_apis: Vec<_> = config
            .apis
            .iter()
            .filter(|api| api.stages.keys().any(|name| scope.covers_stage(&api.id, name)))
            .map(|api| &*api.id)
            .collect();

        for node in &mut cluster.nodes {
            // The empty stage name tests whether the scope covers all stages of the API.
            node.api_digests.retain(|api, _| {
                visible_apis.contains(&api.as_str()) || scope.covers_stage(api, "")
            });
            node.outdated_api_ids.retain(|api| node.api_digests.contains_key(api));
            node.defining_files.clear();
            node.deployment_problems
                .retain(|problem| scope.covers_stage(&problem.api_id, &problem.stage));
            if !node.definitions_error.is_empty() {
                "its log has the reason".clone_into(&mut node.definitions_error);
            }
        }
    }

    /// Takes the regular readings from which the recent requests are computed. Never returns.
    pub async fn count_requests(self: Arc<Operator>) {
        tokio::join!(
            self.recent_routes.follow(),
            self.recent_traffic.record_forever(),
            self.take_census()
        );
    }

    /// Returns this node's counts for another node. If they are too large, the response is empty,
    /// and the other node lists this one as missing.
    pub(super) fn respond_with_route_counts(&self, request: &[u8]) -> Bytes {
        let Ok(query) = RouteCountsQuery::decode(request) else { return Bytes::new() };
        pack(&self.local_counts(&query)).unwrap_or_default()
    }

    /// Collects the counts of all nodes.
    async fn cluster_counts(&self, query: &RouteCountsQuery) -> ClusterCounts {
        let peers = self.nodes();
        let responses = join_all(peers.values().map(|peer| self.fetch_counts(peer, query))).await;
        let mut counts = ClusterCounts::default();
        for (node, response) in peers.keys().zip(responses) {
            counts.add(node.0, response);
        }
        counts
    }

    fn local_counts(&self, query: &RouteCountsQuery) -> RouteCounts {
        let stages = self.recent_traffic.counts(&query.charted_api_id);
        RouteCounts {
            routes: self.recent_routes.counts(),
            stages: Some(StageCounts { stages }),
            census: self.census_before_departure(&query.charted_api_id),
        }
    }

    /// Returns the counts of one node. `None` if it does not respond, or its counts are too large.
    async fn fetch_counts(&self, peer: &Peer, query: &RouteCountsQuery) -> Option<RouteCounts> {
        if peer.node == self.consensus.node() {
            return Some(self.local_counts(query));
        }
        let method = Method::RouteCounts as u8;
        let response = self
            .fabric
            .call(peer, method, query.encode_to_vec().into(), RESPONSE_TIMEOUT)
            .await
            .ok()?;
        if response.is_empty() {
            return None;
        }
        unpack(&response)
    }
}

impl ClusterCounts {
    /// Adds the response of a node, which is `None` if the node is silent.
    fn add(&mut self, node: u32, response: Option<RouteCounts>) {
        let Some(RouteCounts { routes, stages, census }) = response else {
            self.silent_nodes.push(node);
            return;
        };
        for count in routes {
            let sum = self.routes.entry([count.api_id, count.stage, count.route]).or_default();
            sum.requests += count.requests;
            sum.failures += count.failures;
            sum.calls += count.calls;
            sum.calls_s += count.calls_s;
        }
        for stage in census {
            self.census.entry(stage.name).or_default().extend(stage.points);
        }
        for count in stages.unwrap_or_default().stages {
            self.stages.entry([count.api_id.clone(), count.stage.clone()]).or_default().push(count);
        }
    }

    fn for_stage(&self, api: &str, stage: &str) -> &[StageCount] {
        self.stages.get(&[api, stage].map(str::to_owned)).map_or(&[], Vec::as_slice)
    }

    fn for_route(&self, id: [&str; 3]) -> Option<&RouteCount> {
        self.routes.get(&id.map(str::to_owned))
    }
}

/// Returns all served stages, each with the digest of its definition. The stages of one API follow
/// each other.
fn served_stages<'a>(
    config: &'a Config,
    deployed: &'a Catalog,
) -> Vec<(StageDefinition<'a>, &'a str)> {
    let mut stages = Vec::new();
    let mut add_stages_of = |api: &'a Api, written, short_hub, digest| {
        for (name, settings) in &api.stages {
            stages.push((
                StageDefinition { config, api, written, short_hub, name, settings },
                digest,
            ));
        }
    };
    for api in &config.apis {
        let digest = config.definitions.api_digests.get(&*api.id).map_or("", String::as_str);
        let short_hub = api.hub_stage().map(|(name, _)| &**name);
        add_stages_of(api, config.definitions.api(&api.id), short_hub, digest);
    }
    for CatalogStage { stored, compiled, .. } in deployed.slots() {
        if let Some(compiled) = compiled {
            let short_hub = deployed.short_hub(&stored.api);
            add_stages_of(&compiled.api, &*compiled.masked, short_hub, &stored.digest);
        }
    }
    stages
}

impl StageDefinition<'_> {
    /// Adds the stage's summary to its API, which is the last of `apis` or a new one. The stages of
    /// a deployed API can have different definitions. The API shows the digest and the route
    /// selection expression of its first stage.
    fn add_to(&self, apis: &mut Vec<ApiSummary>, digest: &str, counts: &ClusterCounts) {
        let summary = self.summary(counts);
        let expression = self.written["route_selection_expression"].as_str();
        match apis.last_mut().filter(|api| *api.api_id == *self.api.id) {
            Some(api) => api.stages.push(summary),
            None => apis.push(ApiSummary {
                api_id: self.api.id.to_string(),
                digest: digest.to_owned(),
                route_selection_expression: expression.unwrap_or("$request.body.action").to_owned(),
                stages: vec![summary],
            }),
        }
    }

    /// Describes the stage, with its recent requests and its health.
    fn summary(&self, counts: &ClusterCounts) -> StageSummary {
        let kinds = [
            (ClientKind::Plain, "plain"),
            (ClientKind::Sse, "sse"),
            (ClientKind::Hub, "hub"),
            (ClientKind::Anonymous, "anonymous"),
        ];
        let clients = kinds.into_iter().filter(|(kind, _)| self.settings.accepts(*kind));
        let nodes = counts.for_stage(&self.api.id, self.name);
        // Messages without a route are counted under the empty route key.
        let unrouted = counts.for_route([&self.api.id, self.name, ""]);

        StageSummary {
            name: self.name.to_owned(),
            urls: self.urls(),
            clients: clients.map(|(_, name)| name.to_owned()).collect(),
            authorizers: self.authorizers(),
            routes: self.routes(counts),
            connections: nodes.iter().map(|node| node.connections).sum(),
            handshakes: Some(health::check_handshakes(nodes)),
            messages: Some(health::check_messages(nodes)),
            unrouted_messages: unrouted.map_or(0, |count| count.requests),
            posts: Some(health::check_posts(nodes)),
            ends: Some(health::check_ends(nodes)),
            stopped: activity::stopped(nodes).into_iter().map(i32::from).collect(),
        }
    }

    /// Returns the addresses at which clients connect to the stage.
    fn urls(&self) -> Vec<String> {
        let id = &*self.api.id;
        let mut urls = Vec::new();
        if self.settings.accepts(ClientKind::Plain) || self.settings.accepts(ClientKind::Sse) {
            if !self.api.disable_execute_api_endpoint {
                urls.push(format!("/{id}/{}", self.name));
            }
            let domain_names = self.config.definitions.domain_names();
            for (host, domain) in domain_names.as_object().into_iter().flatten() {
                for mapping in array_items(&domain["api_mappings"]) {
                    if mapping["api_id"] == id && mapping["stage"] == self.name {
                        urls.push(format!("{host}/{}", str_or_empty(&mapping["api_mapping_key"])));
                    }
                }
            }
        }
        if self.settings.accepts(ClientKind::Hub) {
            if self.short_hub == Some(self.name) {
                urls.push(format!("/client/hubs/{id}"));
            } else {
                urls.push(format!("/client/hubs/{id}.{}", self.name));
            }
        }
        urls
    }

    /// Describes each check of a client's credentials.
    fn authorizers(&self) -> Vec<String> {
        let written = self.written;
        let connect_route = &written["routes"]["$connect"];
        let authorizer_ids =
            array_items(&connect_route["authorizer_ids"]).chain([&connect_route["authorizer_id"]]);
        let describe = |id: &str| {
            let authorizer = &written["authorizers"][id];
            match &authorizer["jwt_configuration"] {
                Value::Null => {
                    format!("{id}: REQUEST {}", self.address(&authorizer["authorizer_uri"]))
                }
                jwt => format!("{id}: JWT {}", str_or_empty(&jwt["issuer"])).trim_end().to_owned(),
            }
        };

        let mut authorizers = match self.settings.authorization {
            Authorization::None => Vec::new(),
            Authorization::Iam => vec!["AWS_IAM".to_owned()],
            Authorization::Custom(_) | Authorization::Jwt(_) | Authorization::Any(_) => {
                authorizer_ids.filter_map(Value::as_str).map(describe).collect()
            }
        };
        if self.settings.api_key.is_some() {
            authorizers.push("API key".to_owned());
        }
        authorizers
    }

    /// Describes the stage's routes, with their recent requests.
    fn routes(&self, counts: &ClusterCounts) -> Vec<RouteSummary> {
        let integrations = &self.written["integrations"];
        let mut routes = Vec::new();
        for (key, route) in &self.api.routes {
            let id = [&*self.api.id, self.name, key.as_str()];
            let count = counts.for_route(id).cloned().unwrap_or_default();
            // Null for a `$connect` without a target.
            let integration = &integrations[&*route.integration];
            routes.push(RouteSummary {
                key: key.to_string(),
                integration_id: if integration.is_null() {
                    String::new()
                } else {
                    route.integration.to_string()
                },
                integration_type: str_or_empty(&integration["integration_type"]).to_owned(),
                integration_uri: self.address(&integration["integration_uri"]),
                is_two_way: route.is_two_way,
                requests: count.requests,
                failures: count.failures,
                latency_ms: if count.calls > 0 {
                    Some(count.calls_s * 1000.0 / count.calls as f64)
                } else {
                    None
                },
            });
        }

        // Handshakes are also counted if the API has no `$connect` route.
        let connect = [&*self.api.id, self.name, RouteKey::CONNECT];
        if routes.iter().all(|route| route.key != RouteKey::CONNECT)
            && let Some(&RouteCount { requests, failures, .. }) = counts.for_route(connect)
        {
            let key = RouteKey::CONNECT.to_owned();
            routes.insert(0, RouteSummary { key, requests, failures, ..RouteSummary::default() });
        }
        routes
    }

    /// Returns a backend's address as it applies in this stage, whose variables it may use.
    fn address(&self, written: &Value) -> String {
        address_in_stage(written, &self.settings.variables)
    }
}

/// Returns the elements of a JSON array, or nothing for another value.
fn array_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
