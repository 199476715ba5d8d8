//! A cluster with a grant, a folder of API files, and an operator who runs commands with a token.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use futures_util::future::join_all;
use nix::sys::signal::Signal;
use posthorn_auth::hash::Sha256;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::commands::{CommandOutput, run};
use posthorn_chaos::eventually;
use posthorn_chaos::hub_key::HUB_KEY;

/// The token of the operator, who has all permissions.
pub const TOKEN: &str = "operator";
/// The IDs of all APIs. Files define any of them, and deployments all but the last.
pub const APIS: [&str; 3] = ["chat", "shop", "news"];
/// The names that the stages of all APIs share.
pub const STAGES: [&str; 3] = ["dev", "beta", "prod"];

/// With these timeouts, a busy machine neither pauses nor evicts a node.
const CLUSTER_KEYS: &str =
    "  generation: 0\n  heartbeat_ms: 200\n  lease_ms: 20000\n  node_timeout_ms: 30000\n";

/// One of the two clusters of a test.
pub struct Site {
    pub cluster: Cluster,
    /// The value of `cluster.generation`.
    pub generation: u64,
}

impl Site {
    pub async fn start(nodes: usize, more_settings: &str) -> Site {
        let hash = Sha256::digest(TOKEN.as_bytes());
        let settings = format!(
            "principals:
  operator: {{ token_sha256: [{hash}], permissions: ['*/*/*', '*/*/admin', '*/*/deploy'] }}
deployed_apis:
  chat: {{ secrets_folder: teams }}
  shop: {{ secrets_folder: teams }}
{more_settings}"
        );
        let builder = Cluster::of(nodes).steady().cluster_keys(CLUSTER_KEYS);
        let cluster = builder.settings(settings).apis("api_files: [teams]\n").prepare();
        let mut site = Site { cluster, generation: 0 };
        fs::create_dir(site.path("teams")).unwrap();
        fs::write(site.path("teams/login.key"), HUB_KEY).unwrap();
        site.cluster.bring_up(0..nodes).await;
        site
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.cluster.folder().join(name)
    }

    /// Runs a command at a node. Spaces separate the words.
    pub async fn run(&self, node: usize, words: &str) -> CommandOutput {
        let api = self.cluster.node(node).at("api").to_string();
        run(&api, TOKEN, &words.split_whitespace().collect::<Vec<_>>()).await
    }

    /// Runs a command that must succeed, and returns its output.
    pub async fn output_of(&self, node: usize, words: &str) -> String {
        let output = self.run(node, words).await;
        assert_eq!(output.code, 0, "{words}: {output:?}");
        output.stdout
    }

    /// Replaces the API files, given by the ID of their API, and waits until all nodes have read
    /// them.
    pub async fn set_files(&self, files: &BTreeMap<&str, String>) {
        for api in APIS {
            let path = self.path(&format!("teams/{api}.yaml"));
            if let Some(text) = files.get(api) {
                fs::write(self.path("draft"), text).unwrap();
                fs::rename(self.path("draft"), path).unwrap();
            } else if path.exists() {
                fs::remove_file(path).unwrap();
            }
        }
        join_all(self.cluster.running().into_iter().map(|node| self.reload(node))).await;
    }

    async fn reload(&self, node: usize) {
        // The first reload that ends may have begun before the files changed.
        for _ in 0..2 {
            let before = self.reload_count(node).await;
            self.cluster.node(node).signal(Signal::SIGHUP);
            eventually("a reload", || async {
                (self.reload_count(node).await > before).then_some(())
            })
            .await;
        }
    }

    async fn reload_count(&self, node: usize) -> f64 {
        let (_, metrics) = self.cluster.get(node, "/metrics").await.unwrap();
        let series =
            metrics.lines().filter(|line| line.starts_with("posthorn_config_reloads_total"));
        series.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    }
}

/// Returns an API file. Its clients need a token, and get `ID.REPLY` for each message.
pub fn api_file(id: &str, reply: &str, stages: &[&str]) -> String {
    let stages: Vec<_> =
        stages.iter().map(|stage| format!("{stage}: {{ clients: [plain] }}")).collect();
    format!(
        "apis:
  {id}:
    authorizers:
      login:
        identity_source: [route.request.querystring.token]
        jwt_configuration: {{ secret_file: login.key, audience: [app], optional_claims: [iss] }}
    routes:
      $connect: {{ authorizer_id: login }}
      $default: {{ target: integrations/say, route_response_selection_expression: $default }}
    integrations:
      say: {{ integration_type: MOCK, mock_response: {{ body: {id}.{reply} }} }}
    stages: {{ {} }}
",
        stages.join(", ")
    )
}
