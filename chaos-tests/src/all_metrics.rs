//! A cluster whose nodes show all kinds of metrics.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

use crate::client::Client;
use crate::cluster::Cluster;

const APIS: &str = r#"
apis:
  dev:
    route_selection_expression: $request.body.action
    routes:
      $connect: { target: integrations/closed }
      whoami: { target: integrations/whoami, route_response_selection_expression: $default }
      closed: { target: integrations/closed }
    integrations:
      closed: { integration_type: HTTP_EVENT, integration_uri: "http://127.0.0.1:1/" }
      whoami: { integration_type: MOCK, mock_response: { body: '$context.connectionId' } }
    stages:
      dev: {}
  open:
    route_selection_expression: $request.body.action
    routes:
      whoami: { target: integrations/whoami, route_response_selection_expression: $default }
      closed: { target: integrations/closed }
    integrations:
      closed: { integration_type: HTTP_EVENT, integration_uri: "http://127.0.0.1:1/" }
      whoami: { integration_type: MOCK, mock_response: { body: '$context.connectionId' } }
    stages:
      open: {}
"#;

/// Starts a cluster, and makes requests that succeed and that fail.
pub async fn start() -> (Cluster, [Client; 2]) {
    let cluster = Cluster::of(3).apis(APIS).steady().start().await;
    cluster.try_client(0).await.err().unwrap();
    let url = cluster.url(0).replace("/dev", "/open");
    let mut client = Client::connect(&url).await.unwrap();
    client.send(r#"{"action":"whoami"}"#).await;
    let connection_id = client.text().await;
    for message in [r#"{"action":"closed"}"#, "no route"] {
        client.send(message).await;
        client.text().await;
    }
    for node in [0, 1, 2] {
        cluster.post(node, &connection_id, "").await.unwrap();
        client.text().await;
    }
    let mut gone = Client::connect(&url).await.unwrap();
    gone.close().await;
    (cluster, [client, gone])
}
