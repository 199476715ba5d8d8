//! `posthorn check --for-release` names exactly what the binary of that release rejects.

use std::fs;
use std::path::Path;
use std::process::Command;

use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::commands::CommandOutput;
use posthorn_chaos::libraries::current_source;
use posthorn_chaos::process::binary;
use posthorn_chaos::releases::{self, Release, V0_7, V0_8};
use serde_json::{Value, json};

const NEW_SETTINGS: &str = "
api: { listen: '127.0.0.1:0', streams_max: 100 }
api_files: [teams]
principals:
  app:
    permissions: ['*/*/*']
    json_web_tokens:
      - scopes: [post]
        jwt_configuration: { issuer: app, audience: [posthorn], secret_file: hub.key }
";

#[test]
fn the_stored_schemas_are_those_of_the_releases() {
    for release in releases::ALL.into_iter().filter(|release| release.protocol >= V0_7.protocol) {
        let name = format!("broker/config/src/releases/{}.json", release.version);
        let stored = fs::read_to_string(current_source().join(&name)).unwrap_or_default();
        let printed = run(Command::new(old_binary(release)).args(["config", "schema"])).stdout;
        assert!(stored == printed, "write that release's `posthorn config schema` to {name}");
    }
}

#[test]
fn new_settings_are_named_in_a_configuration_its_variables_and_its_api_files() {
    let cluster = Cluster::of(1).settings(NEW_SETTINGS).prepare();
    let config = cluster.config_path(0);
    let teams = cluster.folder().join("teams");
    fs::create_dir(&teams).expect("the folder can be created");
    let stage = json!({ "step_limit_factor": 2, "legacy": ["null_filters", "null_references"] });
    write(
        &teams.join("chat.yaml"),
        &json!({ "apis": { "chat": { "stages": { "prod": stage } } } }),
    );
    let in_api_file =
        ["apis.chat.stages.prod.legacy[1]", "apis.chat.stages.prod.step_limit_factor"];

    let mut command = check(&config, V0_8);
    let report = report_of(command.env("POSTHORN_CLUSTER__PROTOCOL_VERSION_MAX", "7"), 2);
    let in_config = [
        "api.streams_max",
        "cluster.protocol_version_max",
        "principals.app.json_web_tokens[0].claims",
        "principals.app.json_web_tokens[0].scopes",
    ];
    let mut expected = [&in_config[..], &in_api_file].concat();
    expected.sort_unstable();
    assert_eq!(keys(&report["errors"]), expected, "{report}");
    assert!(report.to_string().contains("only when that node goes back"), "{report}");

    // The old binary rejects the same settings of the API file.
    let file = teams.join("chat.yaml");
    let old = report_of(Command::new(old_binary(V0_8)).args(["check", "--json"]).arg(&file), 2);
    assert_eq!(keys(&old["errors"]), in_api_file, "{old}");
    for path in [&teams, &file] {
        let report = report_of(&mut check(path, V0_8), 2);
        assert_eq!(keys(&report["errors"]), in_api_file, "{report}");
        assert_eq!(report["errors"][0]["line"], 1, "{report}");
    }
}

#[test]
fn a_configuration_passes_for_the_releases_that_accept_it() {
    let edge = "edge: { listen: '127.0.0.1:0', finish_timeout_s: 9 }";
    let cluster = Cluster::of(1).settings(edge).prepare();
    let config = cluster.config_path(0);
    for (release, code) in [(V0_7, 2), (V0_8, 0)] {
        let report = report_of(&mut check(&config, release), code);
        let mut old = Command::new(old_binary(release));
        let old = report_of(old.args(["check", "--json"]).arg(&config), code);
        assert_eq!(keys(&report["errors"]), keys(&old["errors"]));
    }

    let unknown = run(Command::new(binary()).args(["check", "--for-release", "0.8"]).arg(&config));
    assert_eq!(unknown.code, 2);
    assert!(unknown.stderr.contains("0.7.0, 0.8.0"), "{unknown:?}");
}

#[test]
fn an_export_has_errors_for_unserved_stages_and_warnings_for_ignored_settings() {
    let folder = tempfile::tempdir().expect("the folder can be created");
    let file = folder.path().join("apis.json");
    let ignoring =
        json!({ "stages": { "prod": { "tags": { "posthorn:step_limit_factor": "2" } } } });
    let unserved = json!({
        "stages": { "prod": {} },
        "integrations": { "say": {
            "integration_type": "HTTP_PROXY",
            "integration_uri": "http://127.0.0.1:1",
            "secret_header_files": { "Authorization": "backend.header" },
            "request_templates": { "$default": "$input.body" },
        } },
    });
    let stages = [("chat", ignoring), ("shop", unserved)].map(|(id, api)| {
        let document = json!({ "apis": { id: api } });
        json!({ "api_id": id, "stage": "prod", "deployment": 1, "note": "", "document": document })
    });
    write(&file, &json!({ "posthorn_export": 1, "revision": "", "stages": stages }));

    let report = report_of(&mut check(&file, V0_8), 2);
    assert_eq!(keys(&report["errors"]), ["apis.shop.integrations.say.secret_header_files"]);
    assert!(report["errors"][0]["rule"].to_string().contains("503 for shop/prod"), "{report}");
    let warnings = keys(&report["warnings"]);
    assert!(warnings.contains(&"apis.chat.stages.prod.step_limit_factor"), "{report}");
    assert!(warnings.contains(&"apis.shop") && !warnings.contains(&"apis.chat"), "{report}");
}

fn check(path: &Path, release: Release) -> Command {
    let mut command = Command::new(binary());
    command.args(["check", "--json", "--for-release", release.version]).arg(path);
    command
}

fn old_binary(release: Release) -> std::path::PathBuf {
    release.launch().release.expect("a release has a binary")
}

fn run(command: &mut Command) -> CommandOutput {
    command.output().expect("the binary starts").into()
}

/// Runs a check that must exit with `code`, and returns its JSON.
fn report_of(command: &mut Command, code: i32) -> Value {
    let output = run(command);
    assert_eq!(output.code, code, "{output:?}");
    output.stdout.parse().expect("the output is JSON")
}

/// The sorted keys of a list of errors or warnings.
fn keys(findings: &Value) -> Vec<&str> {
    let findings = findings.as_array().into_iter().flatten();
    let mut keys: Vec<_> = findings.filter_map(|finding| finding["key"].as_str()).collect();
    keys.sort_unstable();
    keys
}

fn write(file: &Path, content: &Value) {
    fs::write(file, content.to_string()).expect("the file can be written");
}
