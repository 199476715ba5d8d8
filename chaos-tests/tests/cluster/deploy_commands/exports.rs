//! `posthorn apis export` and the automatic export: every source gives the same, complete backup.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use posthorn_auth::hash::Sha256;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::commands::run;
use posthorn_chaos::eventually;
use serde_json::{Value, json};

use super::{GRANTS, TOKEN, Team, chat};

const BLOCK: &str = "bans block --api-id chat --stage prod";

#[tokio::test(flavor = "multi_thread")]
async fn all_sources_have_the_last_acknowledged_changes() {
    // A snapshot has the first changes, and only the log has the last.
    let cluster = Cluster::of(3).steady().cluster_keys("  snapshot_entries: 10\n");
    let mut cluster = cluster.settings(settings()).start().await;
    let team = Team::at(&cluster);
    for number in 1..=12 {
        team.write("api.yaml", &chat(&format!("reply {number}")));
        team.succeed(&format!("deploy api.yaml --stage prod --note n{number}")).await;
        let saved = read(&cluster.data_dir(number % 3).join("deployments.json"));
        assert_eq!(saved["stages"][0]["deployment"], number);
    }
    team.succeed("rollback chat/prod --to 2 --note back").await;
    team.succeed(&format!("{BLOCK} --user lifted")).await;
    team.succeed(&format!("{BLOCK} --address 192.0.2.0/24 --note spam")).await;
    let file = cluster.data_dir(0).join("deployments.json");
    let await_bans = |count| {
        let file = &file;
        eventually("the file has the bans", move || async move {
            let saved = read(file);
            (saved["bans"].as_array()?.len() == count).then_some(saved)
        })
    };
    await_bans(2).await;
    team.succeed("bans lift --api-id chat --stage prod --user lifted").await;
    let automatic = await_bans(1).await;
    assert_eq!(contents(automatic), contents(export(&team, "").await));
    team.succeed(&format!("{BLOCK} --user last")).await;

    let complete = export(&team, "").await;
    let api = &complete["apis"][0];
    assert_eq!(api["deployments"].as_array().unwrap().len(), 12);
    assert_eq!(api["deployments"][0]["author"], "team");
    assert_eq!(api["precedence"], json!({ "is_behind_file": false, "first_stages": ["prod"] }));
    let history = &api["stages"][0]["history"];
    assert_eq!([&history[0]["deployment"], &history[1]["deployment"]], [2, 12]);
    assert_eq!(complete["stages"][0]["note"], "back");
    let bans = &complete["bans"];
    assert_eq!([&bans[0]["subject"], &bans[1]["subject"]], ["last", "192.0.2.0/24"]);
    let complete = contents(complete);

    let data_dir = cluster.data_dir(0);
    let from_disk = format!("--data-dir {}", data_dir.display());
    team.fail(&format!("apis export {from_disk}"), 1, "its node is running").await;
    for node in 0..3 {
        cluster.take(node).kill().await;
    }
    let before = files_in(&data_dir);
    assert!(before.keys().any(|file| file.extension().is_some_and(|end| end == "snapshot")));
    assert_eq!(contents(export(&team, &from_disk).await), complete);
    assert!(files_in(&data_dir) == before, "the data directory has changed");
    // No cluster has formed in the next generation.
    fs::create_dir(data_dir.join("generation-1")).unwrap();
    assert_eq!(contents(export(&team, &from_disk).await), complete);
    team.fail(&format!("apis export {from_disk} --generation 1"), 1, "no data of a cluster").await;
    fs::remove_dir(data_dir.join("generation-1")).unwrap();

    // The restarted survivor never hears from a leader what is committed.
    cluster.spawn(0).await;
    let team = Team::at(&cluster);
    assert_eq!(contents(export(&team, "--stale").await), complete);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_has_only_what_its_caller_may_read_and_says_so() {
    let cluster = Cluster::of(1).steady().settings(settings()).start().await;
    let team = Team::at(&cluster);
    team.write("api.yaml", &(chat("one") + "  shop:\n    stages: { prod: {} }\n"));
    team.succeed("deploy api.yaml --stage prod").await;
    team.succeed(&format!("{BLOCK} --user ann")).await;
    team.succeed("bans block --api-id shop --stage prod --user ben").await;

    for command in [&["apis", "export"][..], &["apis", "export", "--stale"]] {
        let pipeline = run(&team.api, "pipeline", command).await;
        assert_eq!(pipeline.code, 0, "{pipeline:?}");
        assert!(pipeline.stderr.contains("bans are left out"), "{pipeline:?}");
        let export: Value = pipeline.stdout.parse().unwrap();
        assert_eq!(export["stages"].as_array().unwrap().len(), 2);
        assert_eq!(export.get("bans"), None);

        let shop = run(&team.api, "shop", command).await;
        assert_eq!(shop.code, 0, "{shop:?}");
        assert!(shop.stderr.contains("other APIs are left out"), "{shop:?}");
        assert!(shop.stdout.contains("\"ben\""), "{shop:?}");
        for hidden in ["\"ann\"", "\"api_id\": \"chat\"", "integrations/reply"] {
            assert!(!shop.stdout.contains(hidden), "{shop:?}");
        }
        assert!(!shop.stderr.contains("chat"), "{shop:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_incomplete_export_overwrites_nothing_that_it_has_left_out() {
    let cluster = Cluster::of(1).steady().settings(settings()).start().await;
    let team = Team::at(&cluster);
    let shop = "  shop:\n    stages: { prod: {} }\n";
    team.write("api.yaml", &(chat("one") + shop));
    team.succeed("deploy api.yaml --stage prod").await;
    team.succeed(&format!("{BLOCK} --user ann")).await;
    team.succeed("apis export --output backup.json").await;
    let file = team.folder.path().join("backup.json");

    // The first token loses the bans, and the second `chat`. A repetition loses nothing.
    let mut expected = vec![read(&file)];
    for token in ["pipeline", "shop", "shop"] {
        let command = ["apis", "export", "--json", "--output", file.to_str().unwrap()];
        let ended = run(&team.api, token, &command).await;
        assert_eq!(ended.code, 0, "{ended:?}");
        assert!(ended.stdout.parse::<Value>().unwrap()["omissions"][0].is_string(), "{ended:?}");
        expected.push(read(&file));
    }
    expected.remove(2);
    let mut files = files_in(team.folder.path());
    files.remove(&team.folder.path().join("api.yaml"));
    let found: Vec<_> = files.keys().map(|file| read(file)).collect();
    assert_eq!(found.len(), expected.len(), "{:?}", files.keys());
    assert!(expected.iter().all(|export| found.contains(export)), "{:?}", files.keys());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_of_a_lost_cluster_is_kept_beside_that_of_its_successor() {
    let start = || Cluster::of(1).steady().settings(settings()).start();
    let (lost, successor) = tokio::join!(start(), start());
    let mut team = Team::at(&lost);
    team.write("api.yaml", &chat("one"));
    team.succeed("deploy api.yaml --stage prod").await;
    team.succeed("apis export --output backup.json").await;
    let file = team.folder.path().join("backup.json");
    let backup = read(&file);

    // The successor has nothing at first, and then only a ban, for an API from its files.
    team.api = successor.node(0).at("api").to_string();
    team.fail("apis export", 1, "add --allow-no-stages").await;
    team.succeed("apis export --allow-no-stages --output backup.json").await;
    team.succeed("bans block --api-id dev --stage dev --user ann").await;
    team.fail("apis export", 1, "add --allow-no-stages").await;
    for _ in 0..2 {
        let printed = team.succeed("apis export --allow-no-stages --output backup.json").await;
        assert_eq!(printed, "exported 0 stages and 1 ban to backup.json\n");
    }
    let kept = kept_name("backup.json", &backup);
    assert_eq!(read(&team.folder.path().join(&kept)), backup);
    assert_eq!(fs::read_dir(&team.folder).unwrap().count(), 3);

    let checked = team.run(&format!("check {kept}")).await.stdout;
    assert!(checked.contains(", generation 0, term "), "{checked}");
    assert!(checked.contains("Z: 1 stage, 1 deployment, 0 bans"), "{checked}");
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_an_older_export_nor_a_new_cluster_overwrites_a_backup() {
    let mut cluster = Cluster::of(1).steady().settings(settings()).start().await;
    let mut team = Team::at(&cluster);
    team.write("api.yaml", &chat("one"));
    team.succeed("deploy api.yaml --stage prod").await;
    let mut backup = export(&team, "").await;
    // A later term makes an export newer, even with a lower index.
    let term = backup["origin"]["log_term"].as_u64().unwrap();
    for (term, index) in [(term, 1_000_000), (term + 1, 1)] {
        backup["origin"]["log_term"] = json!(term);
        backup["origin"]["log_index"] = json!(index);
        team.write("backup.json", &backup.to_string());
        team.succeed("apis export --output backup.json").await;
        assert_eq!(read(&team.folder.path().join(kept_name("backup.json", &backup))), backup);
    }

    // The operator empties the data directory, and puts the backup there.
    cluster.take(0).kill().await;
    let data_dir = cluster.data_dir(0);
    fs::remove_dir_all(&data_dir).unwrap();
    fs::create_dir(&data_dir).unwrap();
    let file = data_dir.join("deployments.json");
    fs::write(&file, backup.to_string()).unwrap();
    cluster.bring_up([0]).await;
    team.api = cluster.node(0).at("api").to_string();
    team.succeed(&format!("apis restore {}", file.display())).await;
    assert_eq!(read(&data_dir.join(kept_name("deployments.json", &backup))), backup);
    assert_eq!(read(&file)["stages"], backup["stages"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mistake_in_an_edited_ban_is_named() {
    let cluster = Cluster::of(1).steady().settings(settings()).start().await;
    let team = Team::at(&cluster);
    team.succeed("bans block --api-id dev --stage dev --address 192.0.2.1").await;
    let backup = export(&team, "--allow-no-stages").await.to_string();

    for (right, wrong, error) in [
        ("192.0.2.1", "192.0.2.300", "bans[0]: subject: must be an address"),
        ("\"address\"", "\"tokens\"", "bans[0]: issued_before_s: "),
        ("until_s", "until", "missing field `until_s`"),
    ] {
        team.write("edited.json", &backup.replace(right, wrong));
        team.fail("apis restore edited.json", 2, error).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_may_exceed_the_size_of_a_grpc_message() {
    let cluster = Cluster::of(1).steady().settings(settings()).start().await;
    let team = Team::at(&cluster);
    let reply = "x".repeat(240_000);
    let stages = ["a", "b", "c", "d", "e", "f", "g", "h", "dev"];
    let document = chat(&reply).replace("dev:", &format!("{}:", stages.join(": {}, ")));
    let options = format!("--stage prod --stage {}", stages.join(" --stage "));
    for api in ["chat", "shop"] {
        team.write("api.yaml", &document.replace("chat:", &format!("{api}:")));
        team.succeed(&format!("deploy api.yaml {options}")).await;
    }
    let text = team.succeed("apis export --json").await;
    assert!(text.len() > 4 * 1024 * 1024);
    assert_eq!(text.parse::<Value>().unwrap()["stages"].as_array().unwrap().len(), 20);
}

/// The principal `team` may read everything. The tokens of the others are their names.
fn settings() -> String {
    let [team, pipeline, shop] =
        [TOKEN, "pipeline", "shop"].map(|token| Sha256::digest(token.as_bytes()));
    format!(
        "principals:
  team: {{ permissions: ['*/*/deploy', '*/*/*'], token_sha256: ['{team}'] }}
  pipeline: {{ permissions: ['*/*/deploy'], token_sha256: ['{pipeline}'] }}
  shop: {{ permissions: ['shop/*/deploy', 'shop/*/list'], token_sha256: ['{shop}'] }}
{GRANTS}"
    )
}

async fn export(team: &Team, options: &str) -> Value {
    team.succeed(format!("apis export {options}").trim_end()).await.parse().unwrap()
}

/// Returns the name under which a file with this export is kept instead of being overwritten.
fn kept_name(file: &str, export: &Value) -> String {
    let origin = &export["origin"];
    format!("{file}.{}-{}", origin["cluster_id"].as_str().unwrap(), origin["log_index"])
}

fn read(file: &Path) -> Value {
    fs::read_to_string(file).unwrap().parse().unwrap()
}

/// Returns an export without the fields that change with time.
fn contents(mut export: Value) -> Value {
    for field in ["taken_at_ms", "log_index"] {
        assert!(export["origin"][field].take().as_u64() > Some(0), "{field}");
    }
    assert!(export["origin"]["log_term"].take().is_u64());
    assert!(export["origin"]["log_leader"].take().is_string());
    export
}

fn files_in(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_in(&path));
        } else {
            files.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    files
}
