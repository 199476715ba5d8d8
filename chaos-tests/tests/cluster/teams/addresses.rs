//! The full and the short addresses of stages and hubs, and what operators see of wrong ones.

use posthorn_chaos::commands::{check, failure_rows};
use posthorn_chaos::hub_client::{HubClient, RELIABLE, connect_path};
use posthorn_chaos::hub_key::{hub_send, hub_token};
use posthorn_chaos::management::ManagementClient;
use serde_json::json;

use super::{Teams, api, domain, prod};

#[tokio::test(flavor = "multi_thread")]
async fn each_stage_has_a_hub_and_one_keeps_the_short_name() {
    let chat = |stages| {
        let stages = format!("prod: {{ clients: [hub] }}, {stages}");
        let chat = api("chat", "hi", &stages.replace(": {", ": { hub_authorization: hub_key,"));
        chat.replace("routes:", "routes:\n      $connect: { authorization_type: AWS_IAM }")
    };
    let teams =
        Teams::start(1, "", &[("chat.yaml", &chat("dev: {}, Dev: {}, $default: {}"))]).await;
    let backend = ManagementClient::new(teams.cluster.node(0).at("api"));
    let open = async |path: &str| {
        teams.cluster.handshake(path, &[("sec-websocket-protocol", RELIABLE)]).await
    };
    let mut clients = Vec::new();
    for hub in ["chat", "Chat.prod", "chat.dev", "chat.%24default"] {
        clients.push(HubClient::new(open(&connect_path(hub, &json!({}))).await.unwrap().0).await);
    }
    for hub in ["chat.dev", "chat.$default", "chat.prod"] {
        assert_eq!(hub_send(&backend, &format!("/api/hubs/{hub}/:send"), hub).await.status, 202);
    }
    for (client, hub) in
        clients.iter_mut().zip(["chat.prod", "chat.prod", "chat.dev", "chat.$default"])
    {
        assert_eq!(client.data().await, hub);
    }
    for (audience, hub, status) in [
        ("chat", "chat.prod", 101),
        ("chat.prod", "chat", 101),
        ("chat", "chat.dev", 401),
        ("chat.dev", "chat", 401),
        ("chat.dev", "chat.prod", 401),
        ("chat.dev", "chat.Dev", 401),
        ("Chat.PROD", "chat.prod", 101),
    ] {
        let token = hub_token(&format!("/client/hubs/{audience}"), &json!({}));
        let opened = open(&format!("/client/hubs/{hub}?access_token={token}")).await;
        assert_eq!(
            opened.map_or_else(|refused| refused.status, |_| 101),
            status,
            "{audience} at {hub}"
        );
    }

    teams.write("chat.yaml", &chat("dev: { clients: [hub] }"));
    teams.reload().await;
    teams.cluster.await_log(0, "whose hub clients need /client/hubs/chat.prod").await;
    let (mut resumed, _) = open(&clients[1].resume_path("chat.prod")).await.unwrap();
    assert_eq!(resumed.json().await["data"], "chat.prod", "it was not acknowledged");
    assert_eq!(teams.ask(0, &connect_path("chat", &json!({}))).await, "403");
    assert_eq!(hub_send(&backend, "/api/hubs/chat/:send", "lost").await.status, 404);
    let failures = failure_rows(&teams.run("chat", "failures").await.stdout);
    for advice in ["needs one. Use /client/hubs/chat.prod", "needs one. Use /api/hubs/chat.{stage}"]
    {
        assert!(failures.contains(advice), "{failures}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_api_owns_the_short_path_of_clients_but_not_that_of_backends() {
    let teams =
        Teams::start(1, "", &[("a.yaml", &prod("shop", "sale")), ("b.yaml", &prod("chat", "hi"))])
            .await;
    for address in ["/prod", "/payroll/prod"] {
        assert_eq!(teams.ask(0, address).await, "403");
    }
    let failures = failure_rows(&teams.run("chat", "failures").await.stdout);
    assert!(failures.contains("none is the `default_api`. Use /chat/prod"), "{failures}");
    assert!(!failures.contains("shop") && !failures.contains("payroll"), "{failures}");

    teams.edit_main("api_files:", "default_api: chta\napi_files:");
    assert!(check(&teams.cluster.config_path(0)).stderr.contains("there is no API `chta`"));
    teams.edit_main("api_files:", "default_api: chat\napi_files:");
    teams.reload().await;
    assert!(!check(&teams.cluster.config_path(0)).stderr.contains("also has a stage"));
    assert_eq!(teams.ask(0, "/prod").await, "hi");
    for (path, token) in [("/shop/prod", "shop"), ("/prod", "chat"), ("/prod", "operator")] {
        let backend = ManagementClient::new(teams.cluster.node(0).at("api")).with_token(token);
        let mut client = teams.connect(0, path).await.unwrap();
        let id = client.id().await;
        backend.call("PUT", &format!("/prod/@groups/room/connections/{id}"), &[], b"").await;
        for path in [&format!("/prod/@connections/{id}"), "/prod/@groups/room"] {
            assert_eq!(backend.post(path, path.as_bytes()).await.status, 200);
            assert_eq!(client.text().await, path);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_path_leads_to_no_other_api_while_the_default_api_lacks_its_stage() {
    let shop = prod("shop", "sale");
    let chat = api("chat", "hi", "dev: { clients: [plain] }");
    let files = [("shop.yaml", &*shop), ("chat.yaml", &*chat)];
    let teams = Teams::start(1, "default_api: chat\n", &files).await;
    let backend = ManagementClient::new(teams.cluster.node(0).at("api"));
    for has_file in [true, false] {
        if !has_file {
            teams.remove("chat.yaml");
            teams.reload().await;
        }
        assert_eq!(teams.ask(0, "/prod").await, "403");
        for (token, status) in [("operator", 404), ("shop", 200)] {
            let reply = backend.clone().with_token(token).post("/prod/@groups/news", b"x").await;
            assert_eq!(reply.status, status, "{token}: {reply:?}");
        }
    }
    let failures = failure_rows(&teams.run("shop", "failures").await.stdout);
    assert!(failures.contains("which has no such stage. Use /shop/prod"), "{failures}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_leaves_a_hub_open_by_omission_is_rejected_and_its_saved_version_is_served() {
    let open = api("chat", "hi", "prod: {}");
    let mut teams = Teams::start(1, "", &[("shop.yaml", &prod("shop", "sale"))]).await;
    teams.write("chat.yaml", &open);
    teams.reload().await;
    assert!(teams.error().await.contains("prod: must list its clients"));
    assert_ne!(teams.ask(0, "/chat/prod").await, "hi");

    // Without a key for its hub, the file is valid.
    teams.edit_main("'chat/*/*'", "'chat/*/post'");
    teams.reload().await;
    assert_eq!(teams.error().await, "");
    teams.cluster.stop(0).await;
    teams.cluster.write_config(0, &teams.cluster.config(0));
    teams.cluster.bring_up([0]).await;
    assert!(teams.error().await.contains("prod: must list its clients"));
    assert_eq!(
        [teams.ask(0, "/chat/prod").await, teams.ask(0, "/shop/prod").await],
        ["hi", "sale"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn backends_keep_their_paths_at_a_domain_name() {
    let chat = prod("chat", "hi") + &domain("chat.test", "chat");
    let shop = prod("shop", "sale") + "    disable_execute_api_endpoint: true\n";
    let keyless = domain("shop.test", "shop").replace("api_mapping_key: live, ", "");
    let teams = Teams::start(1, &keyless, &[("chat.yaml", &chat), ("shop.yaml", &shop)]).await;
    let mut client = teams.connect(0, "chat.test/live").await.unwrap();
    let id = client.id().await;
    for (host, prefix, status) in [
        ("chat.test", "/live", 200),
        ("chat.test", "/prod", 200),
        ("chat.test", "/chat/prod", 200),
        ("shop.test", "/chat/prod", 200),
        ("shop.test", "", 403),
        ("shop.test", "/prod", 403),
        ("shop.test", "/shop/prod", 403),
    ] {
        for listener in ["edge", "api"] {
            let backend =
                ManagementClient::new(teams.cluster.node(0).at(listener)).with_token("operator");
            let reply =
                backend.as_host(host).post(&format!("{prefix}/@connections/{id}"), b"x").await;
            assert_eq!(reply.status, status, "{host}{prefix}");
        }
    }
    for (address, advice) in
        [("chat.test/chat/prod", "Use /live"), ("/shop/prod", "Use shop.test/")]
    {
        assert_eq!(teams.ask(0, address).await, "403");
        let failures = failure_rows(&teams.run("operator", "failures").await.stdout);
        assert!(failures.contains(advice), "{failures}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_post_to_a_wrong_path_is_explained_counted_and_listed() {
    const ADVICE: &str = "Use /chat/prod/@connections/{connectionId}";
    let teams =
        Teams::start(1, "", &[("a.yaml", &prod("shop", "sale")), ("b.yaml", &prod("chat", "hi"))])
            .await;
    let prefixes = ["/prod/prod", "/chat", "/chat/prod/@connections", "/shop/prd"];
    for listener in ["edge", "api"] {
        let stranger = ManagementClient::new(teams.cluster.node(0).at(listener));
        for prefix in prefixes {
            let path = format!("{prefix}/%40connections/AAAAAAAAAAAAAAAAAAAAAA");
            let hidden = stranger.post(&path, b"x").await;
            assert!(hidden.status == 403 && !hidden.body.contains("chat"), "{hidden:?}");
            let reply = stranger.clone().with_token("chat").post(&path, b"x").await;
            assert!(reply.status == 403 && reply.body.contains(ADVICE), "{reply:?}");
            let failures = failure_rows(&teams.run("chat", "failures").await.stdout);
            assert!(
                failures.lines().any(|line| line.contains(prefix) && line.contains(ADVICE)),
                "{failures}"
            );
        }
    }
    let series = r#"posthorn_api_calls_rejected_total{api="chat",stage="prod",cause="address"}"#;
    teams.cluster.await_metric(0, series, 8.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_warns_of_a_short_name_that_a_stage_loses_by_default() {
    let hub_key = "hub_authorization: hub_key";
    let chat =
        api("chat", "hi", &format!("prod: {{ {hub_key} }}, dev: {{ clients: [hub], {hub_key} }}"));
    let chat = chat.replace("routes:", "routes:\n      $connect: { authorization_type: AWS_IAM }");
    let teams = Teams::start(1, "", &[("chat.yaml", &chat)]).await;
    let warnings = check(&teams.cluster.config_path(0)).stderr;
    assert!(warnings.contains("leads to the stage `dev`"), "{warnings}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_names_the_permission_that_opens_a_plain_stage_to_an_access_key() {
    let chat = api("chat", "hi", "prod: { clients: [plain] }, hub: { clients: [hub] }");
    let teams = Teams::start(1, "", &[("chat.yaml", &chat)]).await;
    let path = teams.cluster.config_path(0);
    let warnings = check(&path).stderr;
    let warning = "principals.chat.permissions[0]: `chat/*/*` lets the principal's hub_keys call /api/hubs/chat.prod";
    assert!(warnings.contains(warning), "{warnings}");

    teams.cluster.write_config(0, &teams.cluster.config(0).replace("chat/*/*", "chat/hub/*"));
    let warnings = check(&path).stderr;
    assert!(!warnings.contains("/api/hubs"), "{warnings}");
}
