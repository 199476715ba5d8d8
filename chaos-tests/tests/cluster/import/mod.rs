//! `posthorn import` converts files like those that tools for API Gateway write.

mod functions;
mod growth;
mod stacks;
mod statuses;

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use posthorn_chaos::backend::id_in;
use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::lambda::Lambda;
use posthorn_chaos::process::binary;
use serde_json::{Value, json};
use tempfile::TempDir;

#[test]
fn a_template_of_the_cdk_is_converted() {
    let (definition, notes) = import("cdk.yaml", &[]);
    let integration = "RelayconnectRouteJoinIntegration4C11F2D6";
    let mock = "RelaydefaultRouteMockIntegration7B2E4D58";
    let expected = json!({ "apis": { "RelayB5A3F7C1": {
        "name": "Relay",
        "route_selection_expression": "$request.body.action",
        "routes": {
            "$connect": {
                "authorization_type": "AWS_IAM",
                "target": format!("integrations/{integration}"),
            },
            "$default": {
                "concurrent": true,
                "route_response_selection_expression": "$default",
                "target": format!("integrations/{mock}"),
            },
        },
        "integrations": {
            integration: {
                "integration_type": "AWS_PROXY",
                "integration_uri": "relay-join",
                "accept_without_status_code": true,
            },
            mock: {
                "integration_type": "MOCK",
                "request_templates": { "application/json": "{\"statusCode\":200}" },
                "template_selection_expression": "\\$default",
                "integration_responses": { "$default": {} },
            },
        },
        "stages": { "live": { "clients": ["plain"] } },
    } } });
    assert_eq!(definition, expected);
    assert_eq!(notes.len(), 4, "{notes:#?}");
    assert!(
        notes[0].starts_with(
            "warning: RelayconnectRoute8D7E2A90: authorization_type: add `principals`"
        )
    );
    assert!(notes[1].starts_with(&format!("warning: {mock}: integration_responses: ")));
    assert!(notes[2].contains("request_templates.application/json: is never selected"));
    assert!(notes[3].starts_with("warning: relay-join: cannot run locally: "));
}

#[test]
fn the_last_value_of_a_repeated_key_counts_with_a_warning() {
    let in_yaml = [
        "Metadata.Numbers[0].1",
        "Metadata.Shared.Description",
        "Resources.Api.Properties.StageName",
        "Resources.Stage",
    ];
    let in_json = ["Resources.Stage", "Resources.Stage.Properties.StageName"];
    let plain = json!({ "clients": ["plain"] });
    let described = json!({ "clients": ["plain"], "description": "last" });
    for (file, stages, keys) in [
        ("repeated.yaml", json!({ "last": plain, "other": described }), &in_yaml[..]),
        ("repeated.json", json!({ "last": plain }), &in_json[..]),
    ] {
        let (definition, notes) = import(file, &[]);
        assert_eq!(definition["apis"]["Api-ws"]["stages"], stages, "{file}");
        let rule = ": this key is repeated, and only its last value is used";
        let named =
            notes.iter().filter_map(|note| note.strip_prefix("warning: ")?.strip_suffix(rule));
        assert_eq!(named.collect::<Vec<_>>(), keys, "{notes:#?}");
    }
}

#[test]
fn a_definition_with_a_repeated_key_is_rejected() {
    let folder = TempDir::with_prefix("posthorn-").unwrap();
    let file = folder.path().join("apis.yaml");
    std::fs::write(&file, "apis: { chat: { stages: { dev: {}, dev: {} } } }").unwrap();
    let checked = posthorn(&["check", file.to_str().unwrap()]);
    assert!(
        !checked.status.success() && text(&checked.stderr).contains("duplicate"),
        "{checked:?}"
    );
}

#[test]
fn a_template_of_the_serverless_framework_is_converted() {
    let (definition, notes) = import("serverless.json", &[]);
    let expected = json!({ "apis": { "WebsocketsApi": {
        "name": "dev-board-websockets",
        "description": "Serverless Websockets",
        "route_selection_expression": "$request.body.action",
        "authorizers": { "AuthWebsocketsAuthorizer": {
            "authorizer_type": "REQUEST",
            "authorizer_uri": "board-dev-auth",
            "identity_source": ["route.request.querystring.token"],
        } },
        "routes": {
            "$connect": {
                "authorization_type": "CUSTOM",
                "authorizer_id": "AuthWebsocketsAuthorizer",
                "target": "integrations/ConnectWebsocketsIntegration",
            },
            "$default": {
                "concurrent": true,
                "route_response_selection_expression": "$default",
                "target": "integrations/ConnectWebsocketsIntegration",
            },
        },
        "integrations": { "ConnectWebsocketsIntegration": {
            "integration_type": "AWS_PROXY",
            "integration_uri": "board-dev-connect",
            "accept_without_status_code": true,
        } },
        "stages": { "dev": {
            "clients": ["plain"],
            "description": "Serverless Websockets",
            "default_route_settings": { "throttling_rate_limit": 50, "throttling_burst_limit": 5000 },
        } },
    } } });
    assert_eq!(definition, expected);
    assert_eq!(notes.len(), 2, "{notes:#?}");
    assert!(notes[0].contains("rename the API"));
    assert!(notes[1].starts_with("warning: board-dev-auth, board-dev-connect: cannot run locally"));
}

#[test]
fn a_template_with_most_of_api_gateways_features_is_converted() {
    let given = ["AWS::Region=eu-west-1", "AWS::AccountId=123456789012", "Zone=example.com"];
    let given = [&given[..], &["search-host=search.internal"]].concat();
    let (definition, notes) = import("support.yaml", &given);
    let expected: Value = serde_json::from_str(include_str!("support-definition.json")).unwrap();
    assert_eq!(definition, expected);
    let about: Vec<_> = notes.iter().filter_map(|note| note.split(": ").nth(1)).collect();
    let expected = ["Pages", "Connect", "Tickets", "Search", "Live", "Mapping"];
    assert!(expected.iter().all(|name| about.contains(name)), "{notes:#?}");
    assert_eq!(about.len(), expected.len(), "{notes:#?}");
}

#[test]
fn a_state_and_a_plan_of_terraform_are_converted() {
    let (definition, notes) = import("terraform-state.json", &[]);
    let expected = json!({ "apis": { "feed-this": {
        "name": "feed",
        "route_selection_expression": "$request.body.action",
        "api_key_selection_expression": "$request.header.x-api-key",
        "disable_execute_api_endpoint": false,
        "routes": {
            "$connect": {
                "api_key_required": false,
                "authorization_type": "NONE",
                "request_parameters": { "route.request.querystring.room": { "required": true } },
                "target": "integrations/feed-this",
            },
            "$default": { "concurrent": true, "target": "integrations/feed-this" },
        },
        "integrations": { "feed-this": {
            "integration_type": "AWS_PROXY",
            "integration_uri": "arn:aws:lambda:eu-west-1:123456789012:function:feed",
            "timeout_in_millis": 29000,
            "accept_without_status_code": true,
        } },
        "stages": { "live": { "clients": ["plain"], "route_settings": { "$default": {
            "throttling_rate_limit": 10,
            "throttling_burst_limit": 20,
        } } } },
    } } });
    assert_eq!(definition, expected);
    let cookies = "warning: feed-this: allowed_origins: if clients log in with a cookie";
    assert!(notes.len() == 1 && notes[0].starts_with(cookies), "{notes:#?}");

    let (definition, notes) = import("terraform-plan.json", &[]);
    let expected = json!({ "apis": { "feed": {
        "name": "feed",
        "route_selection_expression": "$request.body.action",
        "routes": { "$default": { "concurrent": true, "target": "integrations/feed" } },
        "integrations": { "feed": {
            "integration_type": "AWS_PROXY",
            "integration_uri": "feed",
        } },
        "stages": { "live": { "clients": ["plain"] } },
    } } });
    assert_eq!((definition, notes), (expected, Vec::new()));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_imported_sam_application_calls_its_functions() {
    let folder = TempDir::with_prefix("posthorn-").unwrap();
    let resource = |id: &str, name: &str| {
        let stack = "arn:aws:cloudformation:eu-west-1:123456789012:stack/chat/5f0f-11ee";
        json!({ "StackId": stack, "LogicalResourceId": id, "PhysicalResourceId": name })
    };
    let resources = json!({ "StackResources": [
        resource("Chat", "a1b2c3d4e5"),
        resource("ConnectFunction", "chat-ConnectFunction-9QZ"),
        resource("SendFunction", "chat-SendFunction-4KX"),
    ] });
    let names = folder.path().join("resources.json");
    std::fs::write(&names, resources.to_string()).unwrap();
    let template = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples/template.yaml");
    let output = posthorn(&["import", template, "--resources", names.to_str().unwrap()]);
    let notes = text(&output.stderr);
    let (warning, command) = notes.split_once('\n').unwrap();
    assert!(warning.contains("allowed_origins"), "{notes}");
    assert!(command.starts_with("Save the output as api.yaml."), "{notes}");
    assert!(notes.contains("--function-env chat-SendFunction-4KX:ROOM=lobby"), "{notes}");
    assert!(output.status.success());

    let lambda = Lambda::start(|_, _| Ok(json!({ "statusCode": 200 }))).await;
    let settings = format!("aws: {{ lambda_endpoint: \"{}\" }}", lambda.endpoint());
    let apis = text(&output.stdout);
    let cluster = Cluster::of(1).apis(apis).settings(settings).start().await;
    let url = format!("ws://{}/prod", cluster.node(0).at("edge"));
    let mut client = Client::connect(&url).await.unwrap();
    client.send(r#"{"action":"send","text":"hello"}"#).await;
    let (connect, send) = (lambda.invocation().await, lambda.invocation().await);
    let function = |name| format!("arn:aws:lambda:eu-west-1:123456789012:function:chat-{name}");
    assert_eq!(connect.function, function("ConnectFunction-9QZ"));
    assert_eq!(send.function, function("SendFunction-4KX"));
    assert_eq!(send.event["requestContext"]["stage"], "prod");
    assert_eq!(send.event["body"], r#"{"action":"send","text":"hello"}"#);
    cluster.post(0, &id_in(&send.event), "hello back").await.unwrap();
    assert_eq!(client.text().await, "hello back");
}

#[test]
fn errors_name_the_missing_value_and_the_option_to_add() {
    let output = posthorn(&["import", &fixture("support.yaml"), "--parameter", "Zone="]);
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(2), String::new()));
    let expected = "posthorn: Search: integration_uri: `search-host` is not known: add the template that \
                    exports it, or --parameter 'search-host=VALUE'";
    assert_eq!(text(&output.stderr).lines().last(), Some(expected));
    let folder = TempDir::with_prefix("posthorn-").unwrap();
    for (content, expected) in [
        ("Resources: {}", "has no WebSocket API"),
        ("services: {}", "is neither a CloudFormation template nor"),
        ("{ service: a, provider: {} }", "is a file of the Serverless Framework: run"),
        ("a: [", "is neither JSON nor YAML"),
        ("{\"values\": {}}", "has no WebSocket API"),
        ("", "is empty"),
    ] {
        let file = folder.path().join("template");
        std::fs::write(&file, content).unwrap();
        let output = posthorn(&["import", file.to_str().unwrap()]);
        let error = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{content}: {error}");
        assert!(error.starts_with(&format!("posthorn: {}: {expected}", file.display())), "{error}");
    }
}

#[test]
fn an_api_in_two_stacks_keeps_its_one_way_route() {
    let (first, second) = (fixture("gate.yaml"), fixture("gate-routes.yaml"));
    let name = format!("{first}:AWS::StackName=gate");
    let output = posthorn(&["import", "--json", &second, &first, "--parameter", &name]);
    let notes = text(&output.stderr);
    assert!(output.status.success(), "{notes}");
    let api = &serde_json::from_slice::<Value>(&output.stdout).unwrap()["apis"]["Gate"];
    assert_eq!(
        api["routes"],
        json!({ "vote": { "concurrent": true, "target": "integrations/Count" } })
    );
    assert_eq!(api["stages"], json!({ "$default": { "clients": ["plain"] } }));
    let expected =
        format!("warning: {second}: Vote: route_response_selection_expression: is omitted");
    assert!(notes.starts_with(&expected) && notes.lines().count() == 1, "{notes}");
}

#[test]
fn the_command_for_the_serverless_framework_has_its_region() {
    let folder = TempDir::with_prefix("posthorn-").unwrap();
    let template = folder.path().join("stack.json");
    std::fs::copy(fixture("serverless.json"), &template).unwrap();
    let state = json!({ "service": { "provider": { "region": "eu-west-2" } } });
    std::fs::write(folder.path().join("serverless-state.json"), state.to_string()).unwrap();
    let archive = folder.path().join("code.zip");
    std::fs::write(&archive, "").unwrap();
    let code = format!("--parameter=*.Code={}", archive.display());
    let notes = text(&posthorn(&["import", template.to_str().unwrap(), &code]).stderr);
    assert!(notes.contains("\n  --region eu-west-2 \\\n"), "{notes}");
}

/// Converts a file, and checks the result with `posthorn check`. Returns the result and the notes.
fn import(file: &str, parameters: &[&str]) -> (Value, Vec<String>) {
    let file = fixture(file);
    let parameters = parameters.iter().flat_map(|parameter| ["--parameter", parameter]);
    let arguments: Vec<_> = ["import", &file].into_iter().chain(parameters).collect();
    let output = posthorn(&arguments);
    let notes = text(&output.stderr);
    assert!(output.status.success(), "{file}: {notes}{}", text(&output.stdout));
    let folder = TempDir::with_prefix("posthorn-").unwrap();
    let result: PathBuf = folder.path().join("apis.yaml");
    std::fs::write(&result, &output.stdout).unwrap();
    let checked = posthorn(&["check", result.to_str().unwrap()]);
    for warning in text(&checked.stderr).lines() {
        let (_, warning) = warning.split_once(": apis.").unwrap();
        assert!(notes.contains(warning), "import has not warned of {warning}");
    }
    assert!(checked.status.success());
    let definition = serde_saphyr::from_slice(&output.stdout).unwrap();
    let as_json = posthorn(&[&arguments[..], &["--json"]].concat()).stdout;
    assert_eq!(serde_json::from_slice::<Value>(&as_json).unwrap(), definition);
    (definition, notes.lines().map(str::to_owned).collect())
}

fn fixture(name: &str) -> String {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/import");
    folder.join(name).display().to_string()
}

fn posthorn(arguments: &[&str]) -> Output {
    Command::new(binary()).args(arguments).output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}
