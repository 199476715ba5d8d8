//! The data directory of a node of an earlier release that was killed while it had connections.
//!
//! Most connections are in a snapshot, and the last ones only in the log or its journal. An archive contains the directory,
//! an earlier state of its log, and what the backend knew of each connection.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use posthorn_core::auth::hash::Sha256;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::backend::{Backend, backend_api, id_in};
use crate::cluster::{Cluster, Founding, Options};
use crate::releases::{Release, run};
use crate::{eventually, within};

const API_KEY: &str = "the-api-key-of-the-clients-in-this-test";
const EXIT_STORE: Option<i32> = Some(6);
const DATA: &str = "data-0";
const LOG: &str = "data-0/log/db";
const JOURNAL: &str = "data-0/journal";
/// More entries than wait in the journal, so that some reach the log.
const BEYOND_JOURNAL: usize = 70;
const EARLIER_LOG: &str = "earlier-db";
const FACTS: &str = "facts.json";

#[derive(Serialize, Deserialize)]
struct Facts {
    term: f64,
    /// The context of `$connect`, by connection ID.
    contexts: BTreeMap<String, [Value; 9]>,
}

/// The archive of this release in the repository.
pub fn archive(release: Release) -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/upgrade/data");
    folder.join(format!("{}.tar.xz", release.version))
}

/// Runs the binary of the release, and packs its data.
pub async fn record(release: Release, archive: &Path) {
    let (launch, backend) = (release.launch(), Backend::start(answer).await);
    let mut cluster = prepare(&backend);
    cluster.equip(0, launch);
    cluster.bring_up([0]).await;
    let folder = cluster.folder().to_owned();
    let (mut clients, mut contexts) = (Vec::new(), BTreeMap::new());
    let mut connect = async |count| {
        for _ in 0..count {
            let agent = format!("Mozilla/5.0 (X11; Linux x86_64) {}", clients.len());
            let headers = [("x-api-key", API_KEY), ("user-agent", &agent)];
            clients.push(cluster.handshake("/dev?token=ada", &headers).await.unwrap());
            let event = connect_event(&backend).await;
            contexts.insert(id_in(&event), context_of(&event));
        }
    };
    connect(400).await;
    eventually("a snapshot to replace the first entries", || async {
        (cluster.metric(0, "posthorn_raft_log_first_index").await? > 10.0).then_some(())
    })
    .await;
    fs::copy(folder.join(LOG), folder.join(EARLIER_LOG)).unwrap();
    connect(if release.has_journal() { BEYOND_JOURNAL } else { 5 }).await;
    let term = cluster.metric(0, "posthorn_raft_term").await.unwrap();
    if release.has_journal() {
        // The last connection must be only in the journal.
        within("a connection that leaves the log unchanged", async {
            let mut log = Vec::new();
            while log != fs::read(folder.join(LOG)).unwrap() {
                log = fs::read(folder.join(LOG)).unwrap();
                Box::pin(connect(1)).await;
            }
        })
        .await;
    }
    cluster.take(0).kill().await;

    fs::write(folder.join(FACTS), serde_json::to_vec(&Facts { term, contexts }).unwrap()).unwrap();
    let mut tar = Command::new("tar");
    tar.current_dir(folder).args(["--owner=0", "--group=0", "-cJf"]).arg(archive);
    run(tar.args([DATA, EARLIER_LOG, FACTS]), "cannot pack: this needs tar and xz");
}

/// Today's binary must call `$disconnect` for each connection, with the context of its `$connect`.
pub async fn assert_opens_whole(archive: &Path) {
    let backend = Backend::start(answer).await;
    let mut cluster = unpack(archive, &backend);
    let facts = fs::read(cluster.folder().join(FACTS)).unwrap();
    let Facts { term, contexts } = serde_json::from_slice(&facts).unwrap();
    cluster.bring_up([0]).await;
    let mut called = BTreeMap::new();
    while called.len() < contexts.len() {
        let event = backend.event_of("DISCONNECT").await;
        called.insert(id_in(&event), context_of(&event));
    }
    assert_eq!(called, contexts, "{archive:?}");
    cluster.await_metric(0, "posthorn_directory_entries", 0.0).await;
    // The vote was kept.
    assert!(cluster.metric(0, "posthorn_raft_term").await.unwrap() > term);
    assert!(!cluster.node(0).log().contains("sync marker"), "{archive:?}");
}

/// Today's binary must reject the directory if its log lacks the last entries.
pub async fn assert_loss_is_noticed(archive: &Path) {
    let backend = Backend::start(answer).await;
    let cluster = unpack(archive, &backend);
    fs::copy(cluster.folder().join(EARLIER_LOG), cluster.folder().join(LOG)).unwrap();
    assert_is_damaged(&cluster, archive).await;
}

/// Today's binary must reject the directory without its journal. This also shows that only the journal has the last entries.
pub async fn assert_journal_is_needed(archive: &Path) {
    let backend = Backend::start(answer).await;
    let cluster = unpack(archive, &backend);
    fs::remove_file(cluster.folder().join(JOURNAL)).unwrap();
    assert_is_damaged(&cluster, archive).await;
}

async fn assert_is_damaged(cluster: &Cluster, archive: &Path) {
    let (code, log) = cluster.start_in_vain(0).await;
    assert!(code == EXIT_STORE && log.contains("is damaged"), "{archive:?}: {log}");
}

fn unpack(archive: &Path, backend: &Backend) -> Cluster {
    let cluster = prepare(backend);
    let mut tar = Command::new("tar");
    tar.current_dir(cluster.folder()).arg("-xJf").arg(archive);
    run(&mut tar, "cannot unpack: this needs tar and xz");
    cluster
}

/// One node, whose clients need an API key and pass an authorizer.
fn prepare(backend: &Backend) -> Cluster {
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
    Cluster::prepare_founded(Options { nodes: 1, apis, settings }, founding)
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
