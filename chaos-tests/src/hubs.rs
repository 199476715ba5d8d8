//! Clusters that serve a hub, for tests in which no node fails.

use crate::cluster::{Cluster, Options};

const APIS: &str = "
apis:
  chat:
    route_selection_expression: $request.body.action
    routes:
      echo: { target: integrations/echo, route_response_selection_expression: $default }
    integrations:
      echo: { integration_type: MOCK, mock_response: { echo: true } }
    stages: { live: {} }
";

/// The access key belongs to a principal that may use the hub `chat`.
pub async fn start(nodes: u32) -> Cluster {
    start_as("chat", nodes).await
}

pub async fn start_as(hub: &str, nodes: u32) -> Cluster {
    start_with(hub, nodes, APIS.replace("chat:", &format!("{hub}:"))).await
}

pub async fn start_with(hub: &str, nodes: u32, apis: String) -> Cluster {
    let settings = format!(
        "edge: {{ listen: \"{{ip}}:0\", compression: connection }}\n\
         principals:\n  app:\n    permissions: ['{hub}/*/*']\n    \
         hub_keys: [{{ key_file: hub.key }}]\n"
    );
    let options = Options { nodes, apis, settings };
    Cluster::start_steady(options).await
}
