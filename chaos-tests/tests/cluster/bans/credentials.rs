//! A revocation covers each kind of credential.

use posthorn_auth::sigv4::{self, Credentials, Scope};
use posthorn_chaos::aws_signer;
use posthorn_chaos::backend::{Backend, backend_api};
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::lambda::allowed;
use posthorn_chaos::management::now_ms;
use posthorn_chaos::signers::SECRET;
use serde_json::json;

use super::{bans, operate, principals};

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_rejects_the_urls_that_were_signed_before() {
    let backend = Backend::start(|_| (200, String::new())).await;
    let apis = backend_api(&backend.url())
        .replace("$connect: {", "$connect: { authorization_type: AWS_IAM,");
    let keys = "[{ access_key_id: AKIDADA, secret_access_key_file: secret }]";
    let settings = format!(
        "{}  ada: {{ permissions: [dev/dev/connect], access_keys: {keys} }}\n",
        principals()
    );
    let cluster = Cluster::of(1).apis(apis).settings(settings).file("secret", SECRET).start().await;
    let host = cluster.node(0).at("edge").to_string();
    let headers = [("host", host.as_bytes())];
    let request =
        sigv4::Request { method: "GET", path: "/dev", query: "", headers: &headers, body: b"" };
    let key =
        Credentials { access_key_id: "AKIDADA", secret_access_key: SECRET, session_token: None };
    let scope = Scope { region: "us-east-1", service: "execute-api" };
    let sign = || format!("/dev?{}", aws_signer::presign(&request, &key, &scope, now_ms(), 600));

    assert_revoked(&cluster, &sign()).await;
    cluster.handshake(&sign(), &[]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_of_issue_in_milliseconds_counts_as_none_and_gives_a_warning() {
    let answer = allowed(&json!({ "context": { "iat": now_ms() } })).to_string();
    let authorizer = Backend::start(move |_| (200, answer.clone())).await;
    let apis = format!(
        "apis:\n  dev:\n    authorizers: {{ own: {{ authorizer_uri: '{}' }} }}\n    \
         routes: {{ $connect: {{ authorizer_id: own }} }}\n    stages: {{ dev: {{}} }}\n",
        authorizer.url()
    );
    let cluster = Cluster::of(1).apis(apis).settings(principals()).start().await;

    assert_revoked(&cluster, "/dev").await;
    let failures = operate(&cluster, "operator", "failures --json").await;
    assert!(failures.contains("`iat` is in the future"), "{failures}");
}

async fn assert_revoked(cluster: &Cluster, path: &str) {
    let (mut client, _) = cluster.handshake(path, &[]).await.unwrap();
    bans(cluster, "app", "revoke --user ada --for 1h").await.unwrap();
    assert_eq!(client.closed().await.0, 4401);
    assert_eq!(cluster.handshake(path, &[]).await.err().map(|refused| refused.status), Some(401));
}
