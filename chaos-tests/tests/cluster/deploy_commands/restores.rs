//! `posthorn apis restore`: a cluster that has lost its disk behaves as before.

use std::fs;
use std::process::Stdio;

use posthorn_auth::hash::Sha256;
use posthorn_chaos::authorized;
use posthorn_chaos::cells::TOKEN;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::commands::CommandOutput;
use posthorn_chaos::deployments::{
    DEPLOYER, Deployer, ask, connect, document, granting, rejected, saying, stored,
};
use posthorn_chaos::hub_key::{HUB_KEY, hub_token};
use posthorn_chaos::management::ManagementClient;
use posthorn_chaos::process::binary;
use posthorn_chaos::within;
use posthorn_proto::v1::deployment_service_client::DeploymentServiceClient;
use posthorn_proto::v1::{DeployRequest, DeployedStage, RestoreBansRequest, RestoredStage};
use serde_json::{Value, json};
use tokio::process::Command;

const OPERATOR: &str = "restorer";

#[tokio::test(flavor = "multi_thread")]
async fn bans_histories_and_numbers_come_back_and_a_repetition_changes_nothing() {
    let mut cluster = start().await;
    let deployer = Deployer::at(&cluster, 0).await;
    // The first deployment is in the history of no remaining stage.
    deployer.send(to_stage("old", "zero")).await.unwrap();
    for (stage, word) in [("prod", "one"), ("dev", "two"), ("prod", "three")] {
        deployer.send(to_stage(stage, word)).await.unwrap();
    }
    for command in [
        "bans block --api-id chat --stage old --user eve",
        "bans block --api-id chat --stage dev --address 127.0.0.0/8 --note abuse",
        "apis remove chat/old",
        "apis export --output all.json",
    ] {
        succeed(&cluster, command).await;
    }
    let before = stored_state(&cluster).await;

    lose_disk(&mut cluster).await;
    let preview = succeed(&cluster, "apis restore all.json --dry-run").await;
    assert!(preview.stdout.contains("generation 0") && preview.stdout.contains("2 bans would"));
    assert_eq!(succeed(&cluster, "bans list --json").await.stdout, "{\"bans\":[]}\n");
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "503");

    assert_eq!(succeed(&cluster, "apis restore all.json").await.stderr, "");
    assert_eq!(stored_state(&cluster).await, before);
    assert_eq!(ask(&cluster, 0, "/chat/dev").await, "403");
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "three");

    let revision = Deployer::at(&cluster, 0).await.api("chat").await.revision;
    succeed(&cluster, "apis restore all.json").await;
    assert_eq!(Deployer::at(&cluster, 0).await.api("chat").await.revision, revision);

    succeed(&cluster, "rollback chat/prod").await;
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "one");
    let kept = succeed(&cluster, "apis restore all.json").await;
    assert!(kept.stderr.contains("run `posthorn apis remove chat/prod`"), "{kept:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_stage_gets_the_short_url_of_a_hub_because_another_is_not_back_yet() {
    // A stage named `hub` has the short URL. Beside `prod`, no stage has it.
    for (other, status) in [("hub", 101), ("prod", 403)] {
        let mut cluster = start_with_hub_key().await;
        deploy_hubs(&cluster, &["dev", other]).await;
        succeed(&cluster, "apis export --output all.json").await;
        let mut export = read_export(&cluster, "all.json");
        assert_eq!(export["stages"][1]["stage"], other);
        export["stages"][1]["document"]["apis"]["chat"]["rotes"] = 1.into();
        fs::write(cluster.folder().join("bad.json"), export.to_string()).unwrap();

        lose_disk(&mut cluster).await;
        let by_team = run(&cluster, DEPLOYER, "apis restore bad.json").await;
        assert!(by_team.stderr.contains("NEEDS_FORCE: chat/dev is skipped"), "{by_team:?}");
        for _ in 0..2 {
            let ended = run(&cluster, OPERATOR, "apis restore bad.json").await;
            assert!(ended.stderr.contains(&format!("not restored: chat/{other}\n")), "{ended:?}");
            assert_eq!(hub_status(&cluster, "chat.dev").await, 101);
            assert_eq!(hub_status(&cluster, "chat").await, 503);
        }

        // A scheduled export knows nothing of the missing stage.
        succeed(&cluster, "apis export --output half.json").await;
        assert!(read_export(&cluster, "half.json")["omissions"][0].is_string());
        succeed(&cluster, "apis restore half.json").await;
        assert_eq!(hub_status(&cluster, "chat").await, 503);

        succeed(&cluster, "apis restore all.json").await;
        assert_eq!(hub_status(&cluster, "chat").await, status);
        assert_eq!(Deployer::at(&cluster, 0).await.api("chat").await.stages.len(), 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_takes_no_short_url_and_brings_back_no_ban_in_service_without_force() {
    let cluster = start_with_hub_key().await;
    deploy_hubs(&cluster, &["dev", "prod"]).await;
    Deployer::at(&cluster, 0).await.deploy("news", &saying("news")).await;
    for command in [
        "bans block --api-id chat --stage prod --user eve",
        "apis export --output all.json",
        "bans lift --api-id chat --stage prod --user eve",
        "apis remove chat/dev",
        "apis remove news/prod",
    ] {
        succeed(&cluster, command).await;
    }

    for command in ["apis restore all.json --dry-run", "apis restore all.json"] {
        let ended = run(&cluster, OPERATOR, command).await;
        assert!(ended.code == 1 && ended.stderr.contains("NEEDS_FORCE"), "{ended:?}");
        assert_eq!(hub_status(&cluster, "chat").await, 101);
    }
    assert_eq!(ask(&cluster, 0, "/news/prod").await, "news");
    assert!(!has_ban(&cluster, "eve").await);

    succeed(&cluster, "apis restore all.json --force").await;
    assert_eq!(hub_status(&cluster, "chat").await, 403);
    assert!(has_ban(&cluster, "eve").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_api_is_restored_alone_from_the_newest_export_that_has_it() {
    let mut cluster = start().await;
    let deployer = Deployer::at(&cluster, 0).await;
    deployer.deploy("chat", &saying("chat")).await;
    deployer.deploy("news", &saying("zero")).await;
    succeed(&cluster, "bans block --api-id chat --stage prod --user eve").await;
    succeed(&cluster, "bans block --api-id news --stage prod --user ann").await;
    for word in ["one", "two"] {
        deployer.deploy("news", &saying(word)).await;
        succeed(&cluster, &format!("apis export --output {word}.json")).await;
    }
    succeed(&cluster, "bans block --api-id news --stage prod --user late").await;
    succeed(&cluster, "apis remove news/prod").await;
    succeed(&cluster, "apis export --output three.json").await;

    lose_disk(&mut cluster).await;
    let mistyped = run(&cluster, OPERATOR, "apis restore two.json --api-id nwes").await;
    assert!(mistyped.code == 2 && mistyped.stderr.contains("--api-id"), "{mistyped:?}");
    let restored =
        succeed(&cluster, "apis restore three.json two.json one.json --api-id news").await;
    assert!(restored.stdout.contains("\n2 bans in effect\n"), "{restored:?}");
    assert_eq!(ask(&cluster, 0, "/news/prod").await, "two");
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "503");
    assert!(has_ban(&cluster, "ann").await && !has_ban(&cluster, "eve").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_newest_of_several_exports_and_disks_is_chosen_by_its_term_first() {
    let mut cluster = start().await;
    Deployer::at(&cluster, 0).await.deploy("chat", &saying("old")).await;
    succeed(&cluster, "apis export --output old.json").await;
    Deployer::at(&cluster, 0).await.deploy("chat", &saying("new")).await;
    succeed(&cluster, "apis export --output new.json").await;
    cluster.take(0).kill().await;
    fs::rename(cluster.data_dir(0), cluster.folder().join("disk")).unwrap();
    fs::create_dir(cluster.folder().join("empty")).unwrap();
    cluster.bring_up([0]).await;
    succeed(&cluster, "apis export --allow-no-stages --output after.json").await;

    // A deposed leader has added entries that were never committed.
    let old = read_export(&cluster, "old.json");
    let earlier_term = old["origin"]["log_term"].as_u64().unwrap() - 1;
    for (file, origin) in [
        ("deposed.json", json!({ "log_term": earlier_term, "log_index": 1_000_000 })),
        ("rival.json", json!({ "log_leader": "0000000000000000", "log_index": 1_000_000 })),
        ("no-term.json", json!({ "log_term": null })),
        ("other.json", json!({ "cluster_name": "other" })),
    ] {
        let mut export = old.clone();
        for (key, value) in origin.as_object().unwrap() {
            export["origin"][key] = value.clone();
        }
        fs::write(cluster.folder().join(file), export.to_string()).unwrap();
    }

    for (newest, others) in [
        ("new.json", "old.json deposed.json rival.json no-term.json after.json"),
        ("disk", "empty deposed.json no-term.json"),
    ] {
        for paths in [format!("{newest} {others}"), format!("{others} {newest}")] {
            let preview = succeed(&cluster, &format!("apis restore {paths} --dry-run")).await;
            assert!(preview.stdout.starts_with(&format!("restoring {newest}, ")), "{preview:?}");
        }
    }
    let mixed = run(&cluster, OPERATOR, "apis restore new.json other.json").await;
    assert!(mixed.code == 2 && mixed.stderr.contains("different clusters"), "{mixed:?}");

    // A team has deployed from git, and a scheduled export has run, before the restore.
    Deployer::at(&cluster, 0).await.deploy("news", &saying("git")).await;
    succeed(&cluster, "apis export --output after.json").await;
    let late = run(&cluster, OPERATOR, "apis restore old.json new.json after.json").await;
    assert!(late.code == 2 && late.stderr.contains("after a loss, name only new.json"), "{late:?}");

    // That cluster is lost too, before anyone has restored the first one.
    lose_disk(&mut cluster).await;
    let last = succeed(&cluster, "apis restore new.json after.json empty").await;
    assert!(last.stderr.contains("lacks parts of new.json: chat/prod"), "{last:?}");
    assert!(last.stderr.contains("empty is skipped"), "{last:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_held_protocol_version_does_not_silently_drop_the_precedence_over_files() {
    let mut cluster = start().await;
    Deployer::at(&cluster, 0).await.deploy("chat", &saying("one")).await;
    succeed(&cluster, "apis export --output all.json").await;
    let config = cluster.config(0);
    let hold = "\ncluster:\n  protocol_version_max: 6\n";
    cluster.write_config(0, &config.replace("\ncluster:\n", hold));
    lose_disk(&mut cluster).await;

    let ended = run(&cluster, OPERATOR, "apis restore all.json").await;
    assert!(ended.code == 1 && ended.stderr.contains("protocol_version_max"), "{ended:?}");
    succeed(&cluster, "apis restore all.json --force").await;
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "one");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_operator_restores_bans_and_the_precedence_over_files() {
    let mut cluster = start().await;
    let deployer = Deployer::at(&cluster, 0).await;
    deployer.deploy("chat", &saying("deployed")).await;
    deployer.deploy("news", &json!({ "stages": { "live": { "clients": ["plain"] } } })).await;
    succeed(&cluster, "bans block --api-id chat --stage prod --user eve").await;
    succeed(&cluster, "apis export --output all.json").await;
    let apis = json!({ "chat": saying("file"), "shop": { "stages": { "live": { "clients": ["plain"] } } } });
    for (id, api) in apis.as_object().unwrap() {
        let file = cluster.folder().join(format!("teams/{id}.yaml"));
        fs::write(file, json!({ "apis": { id: api } }).to_string()).unwrap();
    }
    lose_disk(&mut cluster).await;
    let backend = ManagementClient::new(cluster.node(0).at("api")).with_token(TOKEN);

    let by_team = run(&cluster, DEPLOYER, "apis restore all.json").await;
    assert!(by_team.stderr.contains("leaves out 1 ban"), "{by_team:?}");
    assert!(by_team.code == 1 && by_team.stderr.contains("not restored: chat/prod\n"));
    let restore = Some(RestoredStage { is_first: Some(true), ..RestoredStage::default() });
    let forged = DeployRequest { restore, ..document("chat", &saying("forged")) };
    rejected(Deployer::at(&cluster, 0).await.send(forged).await, "PERMISSION_DENIED");
    let mut service = DeploymentServiceClient::new(cluster.channel(0).await);
    let bans = service.restore_bans(authorized(DEPLOYER, RestoreBansRequest::default())).await;
    rejected(bans, "PERMISSION_DENIED");
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "file");
    assert_eq!(backend.post("/live/@groups/all", b"for news").await.status, 200);

    // This also repairs the precedence of `news`, which the team has restored.
    succeed(&cluster, "apis restore all.json").await;
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "deployed");
    assert_eq!(backend.post("/live/@groups/all", b"for news").await.status, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_restore_serves_and_exports_no_earlier_deployment() {
    let mut cluster = start().await;
    let deployer = Deployer::at(&cluster, 0).await;
    // The cluster drops the first two.
    for number in 1..=27 {
        deployer.deploy("chat", &saying(&number.to_string())).await;
    }
    succeed(&cluster, "apis export --output all.json").await;

    // A restore may finish before the test can interrupt it, so try until one has not.
    for attempt in 0.. {
        assert!(attempt < 10, "no restore was interrupted");
        let deployer = Deployer::at(&cluster, 0).await;
        deployer.remove("chat", "prod").await.unwrap();
        let mut command = command(&cluster, OPERATOR, "apis restore all.json");
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        within("the stage", async { while find_prod(&deployer).await.is_none() {} }).await;
        cluster.take(0).kill().await;
        child.kill().await.unwrap();
        cluster.bring_up([0]).await;
        if find_prod(&Deployer::at(&cluster, 0).await).await.unwrap().is_restoring {
            break;
        }
    }
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "503");
    assert!(succeed(&cluster, "apis list").await.stdout.contains("restoring"));
    for (words, error) in
        [("apis export", "no stage to export"), ("rollback chat/prod", "has not finished")]
    {
        let ended = run(&cluster, OPERATOR, words).await;
        assert!(ended.code == 1 && ended.stderr.contains(error), "{words}: {ended:?}");
    }

    // A node that has just started lists its problems only after its next periodic check.
    within("the unfinished restore in the status", async {
        let unfinished = async || {
            let status = succeed(&cluster, "cluster status --json").await.stdout;
            status.parse::<serde_json::Value>().unwrap()["way_back"]["unfinished_restores"].take()
        };
        // The list may also have the restore's placeholder stage.
        let prod = json!("chat/prod");
        while !unfinished().await.as_array().is_some_and(|stages| stages.contains(&prod)) {}
    })
    .await;
    // The node itself rejects a rollback, a promotion and a new document.
    let deployer = Deployer::at(&cluster, 0).await;
    let outdated = find_prod(&deployer).await.unwrap().deployment;
    for request in
        [stored("chat", 1, "prod"), stored("chat", outdated, "dev"), to_stage("prod", "new")]
    {
        let error = rejected(deployer.send(request).await, "DEPLOYMENT_CONFLICT");
        assert!(error.contains("has not finished"), "{error}");
    }

    let finished = succeed(&cluster, "apis restore all.json").await;
    assert!(finished.stdout.contains("chat: deployment 27 is now 25\n"), "{finished:?}");
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "27");
    let stages = Deployer::at(&cluster, 0).await.api("chat").await.stages;
    assert_eq!((stages.len(), stages[0].history.len()), (1, 25));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edited_stage_wins_and_an_invalid_earlier_deployment_blocks_nothing() {
    let mut cluster = start().await;
    for word in ["one", "two", "three"] {
        Deployer::at(&cluster, 0).await.deploy("chat", &saying(word)).await;
    }
    let mut export: Value = succeed(&cluster, "apis export").await.stdout.parse().unwrap();
    export["stages"][0]["document"]["apis"]["chat"] = saying("edited");
    export["apis"][0]["deployments"][0]["document"]["apis"]["chat"] = json!({ "rotes": 1 });
    export["apis"][0]["deployments"][1]["document"] = Value::Null;
    export["origin"]["cluster_name"] = "other".into();
    fs::write(cluster.folder().join("all.json"), export.to_string()).unwrap();

    lose_disk(&mut cluster).await;
    let restored = succeed(&cluster, "apis restore all.json").await;
    for warning in ["of the cluster `other`", "an unreadable deployment"] {
        assert!(restored.stderr.contains(warning), "{restored:?}");
    }
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "edited");
    assert_eq!(run(&cluster, OPERATOR, "rollback chat/prod --to 1").await.code, 2);
    succeed(&cluster, "rollback chat/prod").await;
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "three");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_gives_its_latest_generation_and_an_older_export_a_warning() {
    let mut cluster = start().await;
    Deployer::at(&cluster, 0).await.deploy("chat", &saying("old")).await;
    succeed(&cluster, "apis export --output old.json").await;
    let from_disk = format!("apis restore {}", cluster.data_dir(0).display());

    begin_generation(&mut cluster, 1).await;
    assert_eq!(succeed(&cluster, &from_disk).await.stderr, "");
    Deployer::at(&cluster, 0).await.deploy("chat", &saying("new")).await;

    begin_generation(&mut cluster, 2).await;
    let preview = succeed(&cluster, "apis restore old.json --dry-run").await;
    assert!(preview.stderr.contains("the export is of generation 0"), "{preview:?}");
    succeed(&cluster, &from_disk).await;
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "new");

    // An empty generation and a skipped number hide nothing.
    begin_generation(&mut cluster, 3).await;
    begin_generation(&mut cluster, 5).await;
    succeed(&cluster, &from_disk).await;
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "new");

    // The cluster forms again in the latest generation of a saved disk.
    Deployer::at(&cluster, 0).await.deploy("chat", &saying("latest")).await;
    cluster.take(0).kill().await;
    fs::rename(cluster.data_dir(0), cluster.folder().join("saved")).unwrap();
    cluster.bring_up([0]).await;
    let missing = run(&cluster, OPERATOR, &from_disk).await;
    assert!(missing.code == 2 && missing.stderr.contains("disk has survived"), "{missing:?}");
    succeed(&cluster, "apis restore saved").await;
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "latest");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_generation_with_only_a_ban_does_not_silently_hide_the_stages_of_an_earlier_one() {
    let mut cluster = start().await;
    Deployer::at(&cluster, 0).await.deploy("chat", &saying("old")).await;
    write_file(&cluster, "teams", "shop", &saying("file"));
    begin_generation(&mut cluster, 1).await;
    succeed(&cluster, "bans block --api-id shop --stage prod --user eve").await;
    begin_generation(&mut cluster, 2).await;

    let data_dir = cluster.data_dir(0).display().to_string();
    let restored = succeed(&cluster, &format!("apis restore {data_dir}")).await;
    let export = format!("apis export --data-dir {data_dir} --generation 0");
    for part in ["generation 0 has stages that generation 1 lacks: chat/prod.", &export] {
        assert!(restored.stderr.contains(part), "{restored:?}");
    }

    // The advice works while the node is running.
    let mut command = Command::new(binary());
    command.args(export.split(' ')).kill_on_drop(true);
    let exported: CommandOutput = within("the export", command.output()).await.unwrap().into();
    assert_eq!(exported.code, 0, "{exported:?}");
    fs::write(cluster.folder().join("old.json"), exported.stdout).unwrap();
    succeed(&cluster, "apis restore old.json").await;
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "old");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_does_not_silently_replace_a_file_that_requires_credentials() {
    let mut cluster = start().await;
    for stage in ["dev", "prod"] {
        Deployer::at(&cluster, 0).await.send(to_stage(stage, "open")).await.unwrap();
    }
    for command in
        ["apis export --output all.json", "apis remove chat/dev", "apis remove chat/prod"]
    {
        succeed(&cluster, command).await;
    }
    write_file(&cluster, "teams", "chat", &requiring_credentials());
    cluster.take(0).kill().await;
    cluster.bring_up([0]).await;

    // In the same cluster, the file has got its ID rightfully.
    let same = run(&cluster, OPERATOR, "apis restore all.json --force").await;
    assert!(same.code == 1 && same.stderr.contains("DEPLOYMENT_CONFLICT"), "{same:?}");
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "403");

    // The file has no stage `dev`, which is restored first.
    lose_disk(&mut cluster).await;
    let unforced = run(&cluster, OPERATOR, "apis restore all.json").await;
    assert!(unforced.stderr.contains("not restored: chat/dev, chat/prod\n"), "{unforced:?}");
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "403");
    succeed(&cluster, "apis restore all.json --force").await;
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "open");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_stage_holds_back_the_others_only_if_they_would_replace_a_file() {
    let mut cluster = start().await;
    export_open_stages(&cluster).await;

    lose_disk(&mut cluster).await;
    let without_file = run(&cluster, OPERATOR, "apis restore bad.json").await;
    assert!(without_file.stderr.contains("not restored: chat/prod\n"), "{without_file:?}");
    assert_eq!(ask(&cluster, 0, "/chat/dev").await, "open");

    write_file(&cluster, "teams", "chat", &requiring_credentials());
    lose_disk(&mut cluster).await;
    // The corrected export is still compared with the file.
    for (export, cause) in
        [("bad.json", "chat/prod cannot be compared"), ("all.json", "NEEDS_FORCE")]
    {
        assert_nothing_is_restored(&cluster, export, cause).await;
        assert_eq!(ask(&cluster, 0, "/chat/prod").await, "403");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_stage_holds_back_the_others_if_a_file_has_the_id_in_another_case() {
    let mut cluster = start().await;
    export_open_stages(&cluster).await;
    write_file(&cluster, "teams", "Chat", &requiring_credentials());
    lose_disk(&mut cluster).await;

    for (export, cause) in
        [("bad.json", "chat/prod cannot be compared"), ("all.json", "loses the authorization")]
    {
        assert_nothing_is_restored(&cluster, export, cause).await;
        assert_eq!(ask(&cluster, 0, "/Chat/prod").await, "403");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_needs_force_to_replace_a_file_that_only_another_node_has() {
    let cluster = start_beside_protected_node(None).await;
    assert_nothing_is_restored(&cluster, "bad.json", "chat/prod cannot be compared").await;
    assert_nothing_is_restored(&cluster, "all.json", "the file that defines it at node 1:").await;
    assert_eq!(ask(&cluster, 1, "/chat/prod").await, "403");

    succeed(&cluster, "apis restore all.json --force").await;
    assert_eq!(ask(&cluster, 1, "/chat/prod").await, "open");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_needs_force_to_replace_a_file_only_while_it_differs_between_nodes() {
    let mut cluster = start_beside_protected_node(Some(saying("file"))).await;
    assert_nothing_is_restored(&cluster, "all.json", "the file that defines it at node 1:").await;
    assert_eq!(ask(&cluster, 1, "/chat/prod").await, "403");

    cluster.stop(1).await;
    write_file(&cluster, "others", "chat", &saying("file"));
    cluster.bring_up([1]).await;
    succeed(&cluster, "apis restore all.json").await;
    assert_eq!(ask(&cluster, 1, "/chat/prod").await, "open");
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_bans_hold_back_their_stages_and_a_missing_history_is_reported() {
    let mut cluster = start().await;
    for word in ["one", "two"] {
        Deployer::at(&cluster, 0).await.deploy("chat", &saying(word)).await;
    }
    succeed(&cluster, "bans block --api-id chat --stage prod --user eve").await;
    succeed(&cluster, "apis export --output all.json").await;
    let mut export: Value = succeed(&cluster, "apis export").await.stdout.parse().unwrap();
    export["bans"][0]["made_by"] = "x".repeat(4097).into();
    fs::write(cluster.folder().join("bad.json"), export.to_string()).unwrap();

    lose_disk(&mut cluster).await;
    let skipped = run(&cluster, OPERATOR, "apis restore bad.json").await;
    assert!(skipped.code == 1 && skipped.stderr.contains("chat/prod is skipped"), "{skipped:?}");
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "503");
    assert_eq!(run(&cluster, OPERATOR, "apis restore bad.json --force").await.code, 1);
    assert_eq!(ask(&cluster, 0, "/chat/prod").await, "two");
    assert_eq!(succeed(&cluster, "apis restore all.json").await.stderr, "");

    succeed(&cluster, "apis remove chat/prod").await;
    let by_team = run(&cluster, DEPLOYER, "apis restore all.json").await;
    assert!(by_team.stderr.contains("a later restore cannot add"), "{by_team:?}");
    let repeated = succeed(&cluster, "apis restore all.json").await;
    assert!(repeated.stderr.contains("lacks the export's earlier deployments"), "{repeated:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_setting_is_restored_unchanged_or_rejects_its_stage() {
    let cluster = start().await;
    write_old_export(&cluster, "old.json", &json!({ "posthorn:legacy": "null_references" }));
    let ended = run(&cluster, OPERATOR, "apis restore old.json").await;
    for expected in ["supported: null_filters", "null_references is not", "restored: chat/prod\n"] {
        assert!(ended.stderr.contains(expected), "{expected}: {ended:?}");
    }
    assert_eq!(ask(&cluster, 0, "/chat/dev").await, "old");
    let outdated = r#"posthorn_deployment_problems{kind="outdated"}"#;
    cluster.await_metric(0, outdated, 1.0).await;

    let old: Value =
        fs::read_to_string(cluster.folder().join("old.json")).unwrap().parse().unwrap();
    let export: Value = succeed(&cluster, "apis export").await.stdout.parse().unwrap();
    assert_eq!(export["stages"][0]["document"], old["stages"][0]["document"]);
    let again = run(&cluster, OPERATOR, "apis restore old.json").await;
    assert!(again.stdout.contains("chat/dev already has this document"), "{again:?}");

    // Neither a promotion nor an upload of the fetched document drops the name.
    let deployer = Deployer::at(&cluster, 0).await;
    let promoted = deployer.send(stored("chat", 1, "prod")).await.unwrap_err();
    assert!(promoted.message().contains("null_references is not"), "{promoted:?}");
    let fetched: Value = deployer.get("chat", 1).await.unwrap().document.parse().unwrap();
    let mut api = fetched["apis"]["chat"].clone();
    let uploaded = deployer.send(document("chat", &api)).await.unwrap_err();
    assert!(uploaded.message().contains("prod.legacy: unknown field"), "{uploaded:?}");

    api["stages"]["prod"] = json!({ "clients": ["plain"] });
    deployer.deploy("chat", &api).await;
    cluster.await_metric(0, outdated, 0.0).await;
    let rolled_back = succeed(&cluster, "rollback chat/dev").await;
    assert!(rolled_back.stderr.contains("supported: null_filters"), "{rolled_back:?}");
    cluster.await_metric(0, outdated, 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_without_admin_drops_an_old_setting_with_a_warning() {
    let cluster = start().await;
    write_old_export(&cluster, "blocked.json", &json!({ "posthorn:legacy": "null_references" }));
    let ended = run(&cluster, DEPLOYER, "apis restore blocked.json").await;
    assert!(ended.stderr.contains("not restored: chat/dev, chat/prod\n"), "{ended:?}");

    write_old_export(&cluster, "old.json", &json!({ "posthorn:step_limit_factor": "2" }));
    let ended = run(&cluster, DEPLOYER, "apis restore old.json").await;
    assert!(ended.stderr.contains("supported: null_filters"), "{ended:?}");
    for path in ["/chat/dev", "/chat/prod"] {
        assert_eq!(ask(&cluster, 0, path).await, "old");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_file_is_served_without_an_old_setting_unless_that_limits_access() {
    let mut cluster = start().await;
    for (name, expected) in [("null_filters", "file"), ("null_references", "503")] {
        cluster.take(0).kill().await;
        let mut api = saying("file");
        api["stages"]["prod"]["legacy"] = json!([name]);
        write_file(&cluster, "teams", "shop", &api);

        let path = cluster.data_dir(0).join("definitions.json");
        let mut saved: Value = fs::read_to_string(&path).unwrap().parse().unwrap();
        let file = cluster.folder().join("teams/shop.yaml");
        saved[file.to_str().unwrap()] = fs::read_to_string(&file).unwrap().into();
        fs::write(path, saved.to_string()).unwrap();

        cluster.bring_up([0]).await;
        assert_eq!(ask(&cluster, 0, "/shop/prod").await, expected, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_file_does_not_replace_one_whose_old_setting_limits_access() {
    let mut cluster = start().await;
    let mut api = saying("file");
    for expected in ["file", "503"] {
        cluster.stop(0).await;
        write_file(&cluster, "teams", "shop", &api);
        cluster.bring_up([0]).await;
        assert_eq!(ask(&cluster, 0, "/shop/prod").await, expected);
        api["stages"]["prod"]["legacy"] = json!(["null_references"]);
    }
}

/// Writes an export without `origin` and `apis`. `chat/dev` has a name in `legacy` that is dropped,
/// and `chat/prod` has these tags.
fn write_old_export(cluster: &Cluster, file: &str, tags: &Value) {
    let mut api = saying("old");
    api["stages"] = json!({
        "dev": { "clients": ["plain"], "legacy": ["null_filters"] },
        "prod": { "clients": ["plain"], "legacy": [], "tags": tags },
    });
    let document = json!({ "apis": { "chat": api } });
    let stages = ["dev", "prod"].map(|stage| {
        json!({ "api_id": "chat", "stage": stage, "deployment": 1, "note": "", "document": document })
    });
    let export = json!({ "posthorn_export": 1, "revision": "0-1", "stages": stages });
    fs::write(cluster.folder().join(file), export.to_string()).unwrap();
}

async fn start() -> Cluster {
    start_first_of(1, "").await
}

async fn start_with_hub_key() -> Cluster {
    let principal = "  signer: { permissions: ['*/*/*'], hub_keys: [{ key_file: hub.key }] }\n";
    start_first_of(1, principal).await
}

/// Starts node 0, which is the only voter.
async fn start_first_of(nodes: usize, more_principals: &str) -> Cluster {
    let hash = Sha256::digest(OPERATOR.as_bytes());
    let settings = format!(
        "  {OPERATOR}: {{ permissions: ['*/*/deploy', '*/*/admin'], token_sha256: ['{hash}'] }}
{more_principals}api_files: [teams]
"
    );
    let mut cluster =
        granting(nodes, "chat: {}, news: {}").settings(settings).one_voter().prepare();
    fs::create_dir(cluster.folder().join("teams")).unwrap();
    fs::write(cluster.folder().join("hub.key"), HUB_KEY).unwrap();
    cluster.bring_up([0]).await;
    cluster
}

/// Starts a new cluster beside the files of [`export_open_stages`]. A file of node 1 defines `chat`
/// and requires credentials. Node 0 has its own folder, in which `chat` is `at_first_node`.
async fn start_beside_protected_node(at_first_node: Option<Value>) -> Cluster {
    let mut cluster = start_first_of(2, "").await;
    export_open_stages(&cluster).await;
    if let Some(api) = at_first_node {
        write_file(&cluster, "teams", "chat", &api);
    }
    lose_disk(&mut cluster).await;

    fs::create_dir(cluster.folder().join("others")).unwrap();
    write_file(&cluster, "others", "chat", &requiring_credentials());
    let config = cluster.config(1).replace("[teams]", "[others]");
    cluster.write_config(1, &config);
    cluster.bring_up([1]).await;
    cluster
}

/// Deploys `chat/dev` and `chat/prod` without authorization, and exports them to `all.json`. Also
/// writes `bad.json`, in which `chat/prod` is invalid.
async fn export_open_stages(cluster: &Cluster) {
    for stage in ["dev", "prod"] {
        Deployer::at(cluster, 0).await.send(to_stage(stage, "open")).await.unwrap();
    }
    succeed(cluster, "apis export --output all.json").await;
    let mut export: Value = succeed(cluster, "apis export").await.stdout.parse().unwrap();
    assert_eq!(export["stages"][1]["stage"], "prod");
    export["stages"][1]["document"]["apis"]["chat"]["rotes"] = 1.into();
    fs::write(cluster.folder().join("bad.json"), export.to_string()).unwrap();
}

/// Deploys these stages of `chat`, each with a hub, and from a file that has no other stage.
async fn deploy_hubs(cluster: &Cluster, stages: &[&str]) {
    for &stage in stages {
        let api = json!({ "stages": { stage: { "clients": ["hub"] } } });
        let request = DeployRequest { force: true, ..document("chat", &api) };
        Deployer::at(cluster, 0).await.send(request).await.unwrap();
    }
}

/// Returns the status of a client's handshake at a hub.
async fn hub_status(cluster: &Cluster, hub: &str) -> u16 {
    let path = format!("/client/hubs/{hub}");
    let path = format!("{path}?access_token={}", hub_token(&path, &json!({})));
    connect(cluster, 0, &path).await.err().unwrap_or(101)
}

async fn has_ban(cluster: &Cluster, user: &str) -> bool {
    succeed(cluster, "bans list --json").await.stdout.contains(&format!("\"{user}\""))
}

fn read_export(cluster: &Cluster, file: &str) -> Value {
    fs::read_to_string(cluster.folder().join(file)).unwrap().parse().unwrap()
}

async fn assert_nothing_is_restored(cluster: &Cluster, export: &str, cause: &str) {
    let ended = run(cluster, OPERATOR, &format!("apis restore {export}")).await;
    assert!(ended.stderr.contains("not restored: chat/dev, chat/prod\n"), "{ended:?}");
    assert!(ended.stderr.contains(cause), "{ended:?}");
}

/// Writes the file `ID.yaml`, which defines one API.
fn write_file(cluster: &Cluster, folder: &str, id: &str, api: &Value) {
    let file = cluster.folder().join(format!("{folder}/{id}.yaml"));
    fs::write(file, json!({ "apis": { id: api } }).to_string()).unwrap();
}

/// An API whose only stage, `prod`, rejects clients without credentials.
fn requiring_credentials() -> Value {
    let mut api = saying("file");
    api["routes"]["$connect"] = json!({ "authorization_type": "AWS_IAM" });
    api
}

async fn lose_disk(cluster: &mut Cluster) {
    cluster.take(0).kill().await;
    fs::remove_dir_all(cluster.data_dir(0)).unwrap();
    cluster.bring_up([0]).await;
}

async fn begin_generation(cluster: &mut Cluster, generation: u32) {
    cluster.take(0).kill().await;
    let section = format!("\ncluster:\n  generation: {generation}\n");
    cluster.write_config(0, &cluster.config(0).replace("\ncluster:\n", &section));
    cluster.bring_up([0]).await;
}

/// A request that deploys `chat`, which replies with `word`, to one stage.
fn to_stage(stage: &str, word: &str) -> DeployRequest {
    let mut api = saying(word);
    api["stages"] = json!({ stage: { "clients": ["plain"] } });
    DeployRequest { note: word.to_owned(), ..document("chat", &api) }
}

async fn find_prod(deployer: &Deployer) -> Option<DeployedStage> {
    let api = deployer.list("chat").await.unwrap().apis.pop()?;
    api.stages.into_iter().find(|stage| stage.name == "prod")
}

/// The bans, and the stages and deployments of `chat`, with all their details.
async fn stored_state(cluster: &Cluster) -> String {
    let api = Deployer::at(cluster, 0).await.api("chat").await;
    let bans = succeed(cluster, "bans list --json").await.stdout;
    format!("{:?}\n{:?}\n{bans}", api.stages, api.deployments)
}

async fn succeed(cluster: &Cluster, words: &str) -> CommandOutput {
    let ended = run(cluster, OPERATOR, words).await;
    assert_eq!(ended.code, 0, "{words}: {ended:?}");
    ended
}

async fn run(cluster: &Cluster, token: &str, words: &str) -> CommandOutput {
    within(words, command(cluster, token, words).output()).await.unwrap().into()
}

fn command(cluster: &Cluster, token: &str, words: &str) -> Command {
    let mut command = Command::new(binary());
    command.args(words.split(' ')).arg("--api").arg(cluster.node(0).at("api").to_string());
    command.current_dir(cluster.folder()).env("POSTHORN_TOKEN", token).kill_on_drop(true);
    command
}
