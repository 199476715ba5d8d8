//! Data directories that earlier releases wrote open whole.

use std::collections::BTreeMap;
use std::fs;

use posthorn_chaos::backend::{Backend, backend_api, id_in};
use posthorn_chaos::cluster::{Cluster, Founding, Options};
use posthorn_chaos::eventually;
use posthorn_chaos::process::Launch;
use posthorn_chaos::releases::{Release, V0_1, V0_2};
use posthorn_core::auth::hash::Sha256;
use serde_json::{Value, json};

const API_KEY: &str = "the-api-key-of-the-clients-in-this-test";
const EXIT_STORE: Option<i32> = Some(6);

#[tokio::test(flavor = "multi_thread")]
async fn pending_disconnects_in_snapshot_and_log_keep_their_context() {
    for release in [V0_1, V0_2] {
        let backend = Backend::start(answer).await;
        let mut cluster = start(release, &backend).await;
        let (mut clients, mut expected) = (Vec::new(), BTreeMap::new());
        let mut connect = async |count| {
            for _ in 0..count {
                let agent = format!("Mozilla/5.0 (X11; Linux x86_64) {}", clients.len());
                let headers = [("x-api-key", API_KEY), ("user-agent", &agent)];
                clients.push(cluster.handshake("/dev?token=ada", &headers).await.unwrap());
                let event = connect_event(&backend).await;
                expected.insert(id_in(&event), context_of(&event));
            }
        };
        connect(400).await;
        eventually("a snapshot to replace the first entries", || async {
            (cluster.metric(0, "posthorn_raft_log_first_index").await? > 10.0).then_some(())
        })
        .await;
        connect(5).await;
        let term = cluster.metric(0, "posthorn_raft_term").await.unwrap();
        cluster.take(0).kill().await;

        cluster.equip(0, Launch::default());
        cluster.bring_up([0]).await;
        let mut called = BTreeMap::new();
        while called.len() < expected.len() {
            let event = backend.event_of("DISCONNECT").await;
            called.insert(id_in(&event), context_of(&event));
        }
        assert_eq!(called, expected, "{release:?}");
        cluster.await_metric(0, "posthorn_directory_entries", 0.0).await;
        // The vote was kept.
        assert!(cluster.metric(0, "posthorn_raft_term").await.unwrap() > term);
        assert!(!cluster.node(0).log().contains("sync marker"), "{release:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sync_marker_reveals_a_log_that_has_lost_entries() {
    for release in [V0_1, V0_2] {
        let backend = Backend::start(answer).await;
        let mut cluster = start(release, &backend).await;
        let file = cluster.data_dir(0).join("log/db");
        let earlier = fs::read(&file).unwrap();
        for _ in 0..5 {
            cluster.handshake("/dev?token=ada", &[("x-api-key", API_KEY)]).await.unwrap();
        }
        cluster.take(0).kill().await;
        fs::write(&file, earlier).unwrap();

        cluster.equip(0, Launch::default());
        let (code, log) = cluster.start_in_vain(0).await;
        assert!(code == EXIT_STORE && log.contains("is damaged"), "{release:?}: {log}");
    }
}

async fn start(release: Release, backend: &Backend) -> Cluster {
    let url = backend.url();
    let guards =
        "$connect: { api_key_required: true, authorization_type: CUSTOM, authorizer_id: who,";
    let apis = backend_api(&url).replace("$connect: {", guards);
    let apis = format!(
        "{apis}    authorizers:\n      who: {{ authorizer_type: REQUEST, authorizer_uri: '{url}', \
         identity_source: [route.request.querystring.token] }}\n"
    );
    let settings = format!(
        "api: {{ listen: \"{{ip}}:0\" }}\napi_keys: {{ app: {{ value_sha256: {} }} }}\n\
         usage_plans: {{ all: {{ api_keys: [app], api_stages: [{{ api_id: dev, stage: dev }}] }} }}\n",
        Sha256::of(API_KEY.as_bytes())
    );
    let founding = Founding { voters: 1, keys: "  snapshot_entries: 100\n".to_owned() };
    let mut cluster = Cluster::prepare_founded(Options { nodes: 1, apis, settings }, founding);
    cluster.equip(0, release.launch());
    cluster.bring_up([0]).await;
    cluster
}

/// The backend is the authorizer, too.
fn answer(event: &Value) -> (u16, String) {
    let Some(arn) = event.get("methodArn") else { return (200, String::new()) };
    let allow = json!({ "Effect": "Allow", "Action": "execute-api:Invoke", "Resource": arn });
    let policy = json!({ "Version": "2012-10-17", "Statement": [allow] });
    let context = json!({ "plan": "paid" });
    (200, json!({ "principalId": "ada", "policyDocument": policy, "context": context }).to_string())
}

async fn connect_event(backend: &Backend) -> Value {
    loop {
        let event = backend.event_of("CONNECT").await;
        if event.get("methodArn").is_none() {
            return event;
        }
    }
}

fn context_of(event: &Value) -> [Value; 9] {
    let fields = [
        "/apiId",
        "/stage",
        "/domainName",
        "/connectedAt",
        "/identity/sourceIp",
        "/identity/userAgent",
        "/identity/apiKeyId",
        "/authorizer/principalId",
        "/authorizer/plan",
    ];
    fields.map(|field| event["requestContext"].pointer(field).expect(field).clone())
}
