//! Backends authenticate with the tokens of Kubernetes service accounts.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use posthorn_chaos::certificates::Authority;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::eventually;
use posthorn_chaos::issuer::{Issuer, SigningKey, key_set};
use posthorn_chaos::management::{ManagementClient, now_ms};
use posthorn_tls::{provider, read_chain, read_key};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

const NODE_TOKEN: &str = "token-of-the-node";

#[tokio::test(flavor = "multi_thread")]
async fn only_a_listed_account_of_the_nodes_own_kubernetes_is_accepted() {
    let key = SigningKey::new("kubernetes");
    let cluster = start(&key, NODE_TOKEN).await;
    assert_eq!(publish(&cluster, &key.token(&claims())).await, 200);

    let expired = now_ms() / 1000 - 600;
    for (claim, value, error) in [
        ("sub", json!("system:serviceaccount:shop:backend"), "no principal has `shop/backend`"),
        ("aud", json!(["https://kubernetes.default.svc"]), "another audience"),
        ("exp", json!(expired), "has expired"),
    ] {
        let mut claims = claims();
        claims[claim] = value;
        assert_eq!(publish(&cluster, &key.token(&claims)).await, 403, "{claim}");
        await_failure(&cluster, &key, error).await;
    }
    let other_cluster = SigningKey::new("kubernetes");
    assert_eq!(publish(&cluster, &other_cluster.token(&claims())).await, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_reads_its_own_token_for_each_request_to_the_api_server() {
    let key = SigningKey::new("kubernetes");
    let cluster = start(&key, "outdated").await;
    assert_eq!(publish(&cluster, &key.token(&claims())).await, 503);
    cluster.await_log(0, "status 401").await;
    // A token that is not a service account's does not depend on the API server.
    let mut of_user = claims();
    of_user["sub"] = json!("ann");
    assert_eq!(publish(&cluster, &key.token(&of_user)).await, 403);

    std::fs::write(cluster.folder().join("token"), NODE_TOKEN).unwrap();
    eventually("an accepted call", async || {
        (publish(&cluster, &key.token(&claims())).await == 200).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_of_another_cluster_does_not_cause_a_request_to_the_api_server() {
    let key = SigningKey::new("kubernetes");
    let far_key = SigningKey::new("far");
    let far_issuer = Issuer::start(&[&far_key]).await;
    // By its name, this principal comes after `backend`.
    let principal = format!(
        r#"far:
    permissions: ["*/*/post"]
    json_web_tokens:
      - claims: {{ sub: "system:serviceaccount:chat:backend" }}
        jwt_configuration: {{ issuer: far, audience: [posthorn], jwks_uri: "{}" }}"#,
        far_issuer.url()
    );
    let (cluster, requests) = start_with(&key, NODE_TOKEN, &principal).await;
    assert_eq!(publish(&cluster, &key.token(&claims())).await, 200);
    let requests_before = requests.load(Ordering::SeqCst);

    let mut far_claims = claims();
    far_claims["iss"] = json!("far");
    assert_eq!(publish(&cluster, &far_key.token(&far_claims)).await, 200);
    assert_eq!(requests.load(Ordering::SeqCst), requests_before);

    // Two clusters can have the same issuer's name.
    assert_eq!(publish(&cluster, &key.token(&far_claims)).await, 200);

    far_claims["exp"] = json!(now_ms() / 1000 - 600);
    assert_eq!(publish(&cluster, &far_key.token(&far_claims)).await, 403);
    await_failure(&cluster, &key, "has expired").await;
}

/// The claims of a valid token of the account `chat/backend`.
fn claims() -> Value {
    json!({
        "iss": "https://oidc.example.com/clusters/7",
        "sub": "system:serviceaccount:chat:backend",
        "aud": ["posthorn"],
        "exp": now_ms() / 1000 + 600,
    })
}

/// Starts a node that has this token, and an API server that publishes this key.
async fn start(key: &SigningKey, node_token: &str) -> Cluster {
    start_with(key, node_token, "").await.0
}

/// Like [`start`], with a further principal. Also returns the number of the API server's requests.
async fn start_with(
    key: &SigningKey,
    node_token: &str,
    principal: &str,
) -> (Cluster, Arc<AtomicU32>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let settings = format!(
        r#"
api:
  listen: "{{ip}}:0"
  kubernetes: {{ jwks_uri: "https://{address}/keys", ca_file: kubernetes.pem, token_file: token }}
principals:
  backend: {{ permissions: ["*/*/post", "*/*/admin"], service_accounts: [chat/backend] }}
  {principal}
"#
    );
    let mut cluster = Cluster::of(1).settings(settings).prepare();
    let authority = Authority::new();
    authority.issue(&["127.0.0.1"]).write(cluster.folder(), "api-server");
    std::fs::write(cluster.folder().join("kubernetes.pem"), authority.pem()).unwrap();
    std::fs::write(cluster.folder().join("token"), node_token).unwrap();
    let requests = Arc::new(AtomicU32::new(0));
    let keys = key_set(&[key]).to_string();
    tokio::spawn(serve_keys(listener, acceptor(cluster.folder()), keys, requests.clone()));
    cluster.bring_up([0]).await;
    (cluster, requests)
}

fn acceptor(folder: &Path) -> TlsAcceptor {
    let chain = read_chain(&folder.join("api-server.pem")).unwrap();
    let key = read_key(&folder.join("api-server.key")).unwrap();
    let builder = rustls::ServerConfig::builder_with_provider(provider());
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    TlsAcceptor::from(Arc::new(builder.with_single_cert(chain, key).unwrap()))
}

/// Like the API server of Kubernetes, gives its keys only to a caller with a valid token.
async fn serve_keys(
    listener: TcpListener,
    tls: TlsAcceptor,
    keys: String,
    requests: Arc<AtomicU32>,
) {
    while let Ok((socket, _)) = listener.accept().await {
        requests.fetch_add(1, Ordering::SeqCst);
        let mut stream = BufReader::new(tls.accept(socket).await.unwrap());
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap() > 0 {}

        let is_authorized = head.contains(&format!("authorization: Bearer {NODE_TOKEN}\r\n"));
        let (status, body) = if is_authorized { (200, keys.as_str()) } else { (401, "") };
        let response =
            format!("HTTP/1.1 {status} \r\ncontent-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(response.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
    }
}

/// Returns the HTTP status of a publish with this token.
async fn publish(cluster: &Cluster, token: &str) -> u16 {
    let client = ManagementClient::new(cluster.node(0).at("api")).with_token(token);
    client.post("/dev/@groups/room", b"hello").await.status
}

async fn await_failure(cluster: &Cluster, key: &SigningKey, error: &str) {
    let api = cluster.node(0).at("api").to_string();
    eventually(error, async || {
        let listed =
            posthorn_chaos::commands::run(&api, &key.token(&claims()), &["failures"]).await;
        listed.stdout.contains(error).then_some(())
    })
    .await;
}
