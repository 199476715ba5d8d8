//! Several APIs have a stage of the same name, and callers build their URLs from events.

use posthorn_auth::hash::Sha256;
use posthorn_auth::sigv4::{self, Credentials, Scope};
use posthorn_chaos::aws_signer;
use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::{Cluster, ECHO_API};
use posthorn_chaos::eventually;
use posthorn_chaos::management::{ManagementClient, now_ms};
use posthorn_chaos::process::binary;

const UNKNOWN: &str = "AAAAAAAAAAAAAAAAAAAAAA";
const KEY: Credentials<'_> =
    Credentials { access_key_id: "AKIDALL", secret_access_key: "secret", session_token: None };

#[tokio::test(flavor = "multi_thread")]
async fn the_connection_selects_the_api_at_a_shared_name() {
    let cluster = start(3).await;
    for (api, other) in [("chat", "orders"), ("orders", "chat")] {
        for (node, listener, token) in
            [(0, "edge", api), (1, "edge", "all"), (0, "api", "all"), (1, "api", api)]
        {
            let mut client = connect(&cluster, &format!("/{api}/prod")).await;
            let path = format!("/prod/@connections/{}", client.id().await);
            let at = ManagementClient::new(cluster.node(node).at(listener));
            let stranger = at.clone().with_token(other);
            for method in ["POST", "GET", "DELETE"] {
                let hidden = stranger.call(method, &path, &[], b"").await;
                assert_eq!(hidden.parts(), (410, "GoneException", ""), "{method}");
            }
            let caller = at.with_token(token);
            assert_eq!(caller.post(&path, b"hello").await.status, 200);
            assert_eq!(client.text().await, "hello");
            assert_eq!(caller.get(&path).await.status, 200);
            assert_eq!(caller.delete(&path).await.status, 204);
            assert_eq!(client.closed().await.0, 1000);
        }
        let logged = ["POST", "GET", "DELETE"].map(|method| format!("{method} /@connections"));
        eventually("the calls in the API's access log", || async {
            let log = std::fs::read_to_string(cluster.folder().join(format!("{api}.log"))).ok()?;
            let successes = log.lines().filter(|line| line.starts_with("20"));
            let calls = successes.filter(|line| logged.iter().any(|call| line.contains(call)));
            (calls.count() == 12).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_connection_selects_the_stage_if_the_path_has_none() {
    let cluster = start(3).await;
    let at = ManagementClient::new(cluster.node(1).at("edge"));
    for token in ["chat", "all"] {
        let mut client = connect(&cluster, "/chat/prod").await;
        let path = format!("/@connections/{}", client.id().await);
        assert_eq!(at.post(&path, b"stranger").await.status, 403);
        assert_eq!(at.clone().with_token("orders").post(&path, b"other team").await.status, 410);
        let caller = at.clone().with_token(token);
        let other_host = caller.clone().as_host("solo.execute-api.eu-west-1.amazonaws.com");
        assert_eq!(other_host.post(&path, b"other host").await.status, 403);
        assert_eq!(caller.post("/@groups/room", b"no stage").await.status, 404);

        assert_eq!(caller.post(&path, b"hello").await.status, 200);
        assert_eq!(client.text().await, "hello");
        assert_eq!(caller.get(&path).await.status, 200);
        assert_eq!(caller.delete(&path).await.status, 204);
        assert_eq!(client.closed().await.0, 1000);
    }
    eventually("the calls in the stage's access log", || async {
        let log = std::fs::read_to_string(cluster.folder().join("chat.log")).ok()?;
        (log.matches("200 POST /@connections").count() == 2).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_name_reaches_only_the_apis_that_have_it() {
    let cluster = start(1).await;
    let at = ManagementClient::new(cluster.node(0).at("api"));
    let all = at.clone().with_token("all");
    for (stage, status) in [("/chat/chat-only", 200), ("/solo/solo-only", 410)] {
        let mut client = connect(&cluster, stage).await;
        let path = format!("/prod/@connections/{}", client.id().await);
        assert_eq!(all.post(&path, b"hello").await.status, status, "{stage}");
    }
    let path = format!("/prod/@connections/{UNKNOWN}");
    assert_eq!(all.get(&path).await.parts(), (410, "GoneException", ""));
    assert_eq!(all.get("/prod/@connections/short").await.status, 400);
    let denied = at.with_token("solo").get(&path).await;
    assert_eq!((denied.status, denied.parts().1), (403, "AccessDeniedException"));
    assert!(denied.body.contains(":*/prod/GET/"), "{denied:?}");
    let elsewhere = all.as_host("solo.execute-api.eu-west-1.amazonaws.com").get(&path).await;
    assert_eq!(elsewhere.parts().1, "ForbiddenException");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_callers_permissions_select_the_api_of_a_group_at_a_shared_name() {
    let cluster = start(1).await;
    let at = ManagementClient::new(cluster.node(0).at("api"));
    for (api, other) in [("chat", "orders"), ("orders", "chat")] {
        let mut client = connect(&cluster, &format!("/{api}/prod")).await;
        let member = format!("/prod/@groups/{api}-room/connections/{}", client.id().await);
        let publish = async |token: &str| {
            let path = format!("/prod/@groups/{api}-room");
            at.clone().with_token(token).post(&path, token.as_bytes()).await.status
        };
        assert_eq!(at.clone().with_token(api).call("PUT", &member, &[], b"").await.status, 200);
        for (token, status) in
            [(other, 200), ("all", 404), ("mixed", 404), ("solo", 404), (api, 200)]
        {
            assert_eq!(publish(token).await, status, "{token}");
        }
        assert_eq!(client.text().await, api, "no other caller has reached the client");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_and_a_warning_name_the_path_with_the_api() {
    let cluster = start(1).await;
    let refused = cluster.handshake("/prod", &[]).await.err().unwrap();
    assert_eq!(refused.status, 403);
    let mut errors = vec![refused.body.to_string()];
    let edge = ManagementClient::new(cluster.node(0).at("edge"));
    for accepted in ["text/event-stream", "*/*"] {
        errors.push(edge.call("GET", "/prod/", &[("accept", accepted)], b"").await.body);
    }
    let caller = edge.with_token("all");
    for (method, path) in [
        ("POST", "/prod/@groups/room"),
        ("POST", "/prod/@users/ann"),
        ("GET", "/prod/@groups/room/history"),
        ("PUT", "/prod/@groups/room/users/ann"),
    ] {
        let reply = caller.call(method, path, &[], b"").await;
        assert_eq!(reply.status, 404, "{path}");
        errors.push(reply.body);
    }
    let mut check = std::process::Command::new(binary());
    let checked = check.arg("check").arg(cluster.config_path(0)).output().unwrap();
    assert!(checked.status.success());
    let warning = String::from_utf8(checked.stderr).unwrap();
    assert!(warning.contains("apis.orders.stages: `chat` also has a stage `prod`"), "{warning}");
    assert!(!warning.contains("solo"), "{warning}");
    errors.push(warning);
    for error in errors {
        assert!(error.contains("/{api}/{stage}"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signature_may_lack_the_name_of_the_service() {
    let cluster = start(1).await;
    for (service, status) in [("execute-api", 410), ("", 410), ("lambda", 403)] {
        assert_eq!(signed_statuses(&cluster, &KEY, service).await, [status; 2], "{service}");
    }
    let wrong = Credentials { secret_access_key: "other", ..KEY };
    assert_eq!(signed_statuses(&cluster, &wrong, "").await, [403; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_has_the_remedy_for_temporary_credentials() {
    let cluster = start(1).await;
    let role = Credentials { access_key_id: "ASIAROLE", session_token: Some("session"), ..KEY };
    assert_eq!(signed_statuses(&cluster, &role, "execute-api").await, [403; 2]);
    let log = cluster.await_log(0, "only AWS can verify the temporary credentials of a role").await;
    assert!(log.contains("step 5 of moving-from-aws.md"), "{log}");
}

/// The statuses of calls for an unknown connection that are signed in the headers, and in the query.
async fn signed_statuses(cluster: &Cluster, key: &Credentials<'_>, service: &str) -> [u16; 2] {
    let address = cluster.node(0).at("edge");
    let host = address.to_string();
    let path = format!("/chat/prod/@connections/{UNKNOWN}");
    let headers = [("host", host.as_bytes())];
    let request =
        sigv4::Request { method: "GET", path: &path, query: "", headers: &headers, body: b"" };
    let scope = Scope { region: "us-east-1", service };
    let signature = aws_signer::sign(&request, key, &scope, now_ms());
    let signature: Vec<_> = signature.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let query = aws_signer::presign(&request, key, &scope, now_ms(), 60);
    let caller = ManagementClient::new(address);
    let in_headers = caller.call("GET", &path, &signature, b"").await;
    let in_query = caller.get(&format!("{path}?{query}")).await;
    [in_headers.status, in_query.status]
}

/// `chat` and `orders` have the stage `prod`. The name of each principal is its token.
async fn start(nodes: usize) -> Cluster {
    let mut apis = "apis:\n".to_owned();
    let mut settings = "aws: { region: eu-west-1 }\nprincipals:\n".to_owned();
    for api in ["chat", "orders", "solo"] {
        let prod = format!(
            "\n      prod:\n        clients: [plain, sse]\n        access_log_settings: \
             {{ destination: {api}.log, format: $context.status $context.routeKey $context.requestId }}"
        );
        let stages = format!("{api}-only: {{}}{}", if api == "solo" { "" } else { &prod });
        let own = ECHO_API.replace("dev: {}", &stages);
        apis += &own.replace("\napis:\n  dev:", &format!("  {api}:"));
        let hash = Sha256::digest(api.as_bytes());
        settings += &format!("  {api}: {{ permissions: ['{api}/*/*'], token_sha256: [{hash}] }}\n");
    }
    settings += &format!(
        "  all:\n    permissions: ['*/*/*']\n    token_sha256: [{}]\n    \
         access_keys: [{{ access_key_id: AKIDALL, secret_access_key_file: secret }}]\n",
        Sha256::digest(b"all")
    );
    settings += &format!(
        "  mixed: {{ permissions: [chat/prod/post, orders/prod/get], token_sha256: [{}] }}\n",
        Sha256::digest(b"mixed")
    );
    Cluster::of(nodes).apis(apis).settings(settings).file("secret", "secret").steady().start().await
}

async fn connect(cluster: &Cluster, path: &str) -> Client {
    cluster.handshake(path, &[]).await.unwrap().0
}
