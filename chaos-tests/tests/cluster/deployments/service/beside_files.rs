//! Deployed APIs share a cluster with those in files.

use nix::sys::signal::Signal;
use posthorn_chaos::client::Client;
use posthorn_chaos::deployments::{
    Deployer, ask, connect, document, granting, rejected, reply, saying,
};
use posthorn_proto::v1::DeployRequest;
use serde_json::json;

use super::{WITH_HISTORY, api, await_answer, await_problems, news, post, status, write};
use crate::deployments::reload;

#[tokio::test]
async fn an_api_moves_out_of_its_file_and_back_with_its_connections_and_histories() {
    let file = json!({ "apis": { "chat": api("file", WITH_HISTORY) } }).to_string();
    let builder = granting(2, "'*': {}").one_voter().settings("api_files: [teams]\n");
    let mut cluster = builder.prepare();
    write(&cluster, "teams/chat.yaml", &file);
    cluster.bring_up(0..2).await;
    let deployer = Deployer::at(&cluster, 0).await;
    let mut client = connect(&cluster, 1, "/chat/prod").await.unwrap();
    post(&cluster, "/chat/prod/@groups/news", "first").await;
    let history = news(&cluster).await;
    assert_eq!(history.len(), 1);

    for api_id in ["chat", "CHAT"] {
        rejected(deployer.send(document(api_id, &saying("a"))).await, "DEPLOYMENT_CONFLICT");
    }
    let of_file = deployer.get("chat", 0).await.unwrap();
    assert!(of_file.document.is_empty() && of_file.file.ends_with("chat.yaml"), "{of_file:?}");
    let request = document("chat", &api("deployed", WITH_HISTORY));
    deployer.send(DeployRequest { behind_file: true, ..request }).await.unwrap();
    assert!(deployer.api("chat").await.is_hidden_by_file);
    await_problems(&cluster, 1, "hidden", &["chat"]).await;
    assert_eq!(reply(&mut client).await, "file");

    let mut assert_switch_to = async |word: &str, hidden: &[&str]| {
        for node in 0..2 {
            cluster.node(node).signal(Signal::SIGHUP);
            await_answer(&cluster, node, "/chat/prod", word).await;
            await_problems(&cluster, node, "hidden", hidden).await;
        }
        assert_eq!(reply(&mut client).await, word);
        assert_eq!(news(&cluster).await, history);
    };
    std::fs::remove_file(cluster.folder().join("teams/chat.yaml")).unwrap();
    assert_switch_to("deployed", &[]).await;
    rejected(deployer.send(document("Chat", &saying("a"))).await, "DEPLOYMENT_CONFLICT");
    write(&cluster, "teams/chat.yaml", &file);
    assert_switch_to("file", &["chat"]).await;
    // Removing a hidden deployment does not touch the file's clients or histories.
    assert_eq!(deployer.remove("chat", "prod").await.unwrap().closed, 0);
    assert_switch_to("file", &[]).await;
}

#[tokio::test]
async fn files_keep_their_short_paths_and_may_name_a_stage_before_it_is_deployed() {
    const KEY: &str = "a-key-with-twenty-characters";
    let settings = format!(
        "apis: {{ old: {} }}
domain_names: {{ shop.localhost: {{ api_mappings: [{{ api_id: shop, stage: prod }}] }} }}
api_keys: {{ one: {{ value_file: api.key }} }}
usage_plans: {{ all: {{ api_keys: [one], api_stages: [{{ api_id: chat, stage: prod }}] }} }}\n",
        saying("file")
    );
    let grants = "chat: {}, shop: { disable_execute_api_endpoint: true }";
    let cluster = granting(1, grants).settings(settings).file("api.key", KEY).start().await;
    let deployer = Deployer::at(&cluster, 0).await;
    let before = status(&cluster, 0).await;
    let chat = api("chat", "routes: { $connect: { api_key_required: true } }");
    deployer.deploy("chat", &chat).await;
    deployer.deploy("shop", &saying("shop")).await;

    for (path, expected) in [("/prod", "file"), ("/chat/prod", "403"), ("/shop/prod", "403")] {
        assert_eq!(ask(&cluster, 0, path).await, expected, "{path}");
    }
    let mapped = Client::connect_at(cluster.node(0).at("edge"), "ws://shop.localhost/").await;
    assert_eq!(reply(&mut mapped.unwrap()).await, "shop");
    for path in ["/chat/prod", "/prod"] {
        let (mut client, _) = cluster.handshake(path, &[("x-api-key", KEY)]).await.unwrap();
        post(&cluster, &format!("/prod/@connections/{}", client.id().await), path).await;
        assert_eq!(client.text().await, path);
    }

    post(&cluster, "/prod/@groups/news", "for the file's stage").await;

    let after = status(&cluster, 0).await;
    assert_eq!(after.definitions_digest, before.definitions_digest);
    assert!(before.deployments_digest.is_empty() && !after.deployments_digest.is_empty());
    reload(&cluster, 0, &cluster.config(0).replace("chat: {}", "chat: { functions: [a] }")).await;
    assert_ne!(status(&cluster, 0).await.definitions_digest, before.definitions_digest);
}
