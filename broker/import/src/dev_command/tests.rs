//! Tests of the command for each tool's files.

use serde_json::json;

use super::*;
use crate::nesting::normalized;
use crate::{InputFile, convert};

/// An API that invokes the function `Send`, without the function.
const API: &str = "
Resources:
  Chat: { Type: AWS::ApiGatewayV2::Api, Properties: { ProtocolType: WEBSOCKET } }
  Live: { Type: AWS::ApiGatewayV2::Stage, Properties: { ApiId: !Ref Chat, StageName: live } }
  Invoke:
    Type: AWS::ApiGatewayV2::Integration
    Properties: { ApiId: !Ref Chat, IntegrationType: AWS_PROXY, IntegrationUri: !GetAtt Send.Arn }
";
const SEND: &str = "--function Send=app/src:lib/send.handler";
const SCRIPT: &str = "app/src/lib/send.js";

#[derive(Debug)]
struct Printed {
    /// The lines of the command after the first.
    options: Vec<String>,
    warnings: Vec<String>,
}

/// Imports the file `name`. Only the file `code` exists.
/// `code` lists the paths that exist, with spaces between them.
fn import(name: &str, text: &str, code: &str, given: &[(&str, &str)]) -> Printed {
    let given = given.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let file =
        InputFile { name: name.to_owned(), text: text.to_owned(), parameters: given.collect() };
    let converted = convert(&[file]).unwrap();
    let exists =
        |path: &Path| code.split(' ').any(|file| normalized(path) == normalized(Path::new(file)));
    let command = DevCommand::new(&converted.application, &converted.definition, &exists);
    let text = command.text(Path::new("api.yaml")).unwrap_or_default();
    let options = text.split(" \\\n  ").skip(1).map(str::to_owned).collect();
    Printed { options, warnings: command.warnings().collect() }
}

/// The option or the warning for one variable. `more` continues the section `Resources`.
fn variable(key: &str, value: &str, more: &str) -> String {
    let template = format!(
        "{API}  Send:
    Type: AWS::Serverless::Function
    Properties:
      CodeUri: src
      Handler: lib/send.handler
      Runtime: nodejs24.x
      Environment: {{ Variables: {{ {key}: {value} }} }}\n{more}"
    );
    let Printed { options, warnings } = import("app/template.yaml", &template, SCRIPT, &[]);
    let (function, options) = options.split_last().unwrap();
    assert_eq!(function, SEND);
    [options, &warnings].concat().join(" ")
}

#[test]
fn the_code_is_found_where_each_tool_keeps_it() {
    let asset = "Metadata: { 'aws:asset:path': asset.5f }";
    for (name, kind, code, more, folder) in [
        ("app/sam.yaml", "Serverless", "CodeUri: ./src/", "", "app/src"),
        ("sam.yaml", "Serverless", "", "", "."),
        ("app/plain.yaml", "Lambda", "Code: src", "", "app/src"),
        ("app/.serverless/a.json", "Lambda", "Code: { S3Key: serverless/a/b.zip }", "", "app"),
        ("cdk.out/a.json", "Lambda", "Code: { S3Key: 9c.zip }", asset, "cdk.out/asset.5f"),
        ("saved.yaml", "Lambda", "Code: { S3Key: 9c.zip }", asset, "cdk.out/asset.5f"),
        ("cdk.out/a.json", "Lambda", "Code: { S3Key: 9c.zip }", "", "cdk.out/asset.9c"),
    ] {
        let properties = format!("{{ Handler: lib.send.handle, Runtime: python3.13, {code} }}");
        let function =
            format!("{{ Type: AWS::{kind}::Function, Properties: {properties}, {more} }}");
        let file = format!("{folder}/lib/send.py");
        let printed = import(name, &format!("{API}  Send: {function}"), &file, &[]);
        let expected = format!("--function Send={folder}:lib.send.handle");
        assert_eq!((printed.options, printed.warnings), (vec![expected], vec![]), "{name}");
    }
}

#[test]
fn functions_inherit_globals_and_share_equal_variables() {
    let template = format!(
        "{API}  Send:
    Type: AWS::Serverless::Function
    Properties: {{ Handler: lib/send.handler, Environment: {{ Variables: {{ LEVEL: 2 }} }} }}
  Guard:
    Type: AWS::Serverless::Function
    Properties: {{ FunctionName: guard, Handler: lib/send.guard, AutoPublishAlias: live }}
  Unused: {{ Type: AWS::Serverless::Function, Properties: {{ Handler: lib/send.other }} }}
  Door:
    Type: AWS::ApiGatewayV2::Authorizer
    Properties: {{ ApiId: !Ref Chat, AuthorizerType: REQUEST, AuthorizerUri: !Ref Guard.Alias }}
Globals:
  Function:
    CodeUri: src
    Runtime: nodejs24.x
    Environment: {{ Variables: {{ LEVEL: 1, ROOM: it's $HOME }} }}"
    );
    let given = [("AWS::Region", "eu-west-1"), ("AWS::AccountId", "123456789012")];
    let expected = [
        "--region eu-west-1",
        "--account-id 123456789012",
        r"--env 'ROOM=it'\''s $HOME'",
        SEND,
        "--function-env Send:LEVEL=2",
        "--function guard=app/src:lib/send.guard",
        "--function-env guard:LEVEL=1",
    ];
    let printed = import("app/template.yaml", &template, SCRIPT, &given);
    assert_eq!(printed.options, expected);
    assert!(printed.warnings.is_empty(), "{printed:?}");
}

#[test]
fn resources_get_their_stated_names_or_their_logical_ids() {
    let more = "  Rooms: { Type: AWS::DynamoDB::Table }
  Users: { Type: AWS::DynamoDB::Table, Properties: { TableName: !Sub '${AWS::StackName}-users' } }
  Jobs: { Type: AWS::SQS::Queue, Properties: { QueueName: jobs } }
  News: { Type: AWS::SNS::Topic }";
    for (value, expected) in
        [("!Ref Rooms", "Rooms"), ("!Ref Users", "local-users"), ("!GetAtt Jobs.QueueUrl", "jobs")]
    {
        assert_eq!(variable("A", value, more), format!("--env A={expected}"));
    }
    let topic = "--env A=arn:aws:sns:us-east-1:123456789012:News";
    let expected = format!("--region us-east-1 --account-id 123456789012 {topic}");
    assert_eq!(variable("A", "!Ref News", more), expected);
}

#[test]
fn only_the_addresses_of_the_api_become_local() {
    let more = "  Mapping:
    Type: AWS::ApiGatewayV2::ApiMapping
    Properties: { ApiId: !Ref Chat, DomainName: ws.example.com, Stage: live, ApiMappingKey: v1 }";
    for (value, expected) in [
        (
            "!Sub 'https://${Chat}.execute-api.${AWS::Region}.${AWS::URLSuffix}/${Live}'",
            "https://127.0.0.1:8080/live",
        ),
        ("!Sub '${Chat}.execute-api.eu-west-1.amazonaws.com'", "127.0.0.1:8080"),
        ("!Sub '${Chat.ApiEndpoint}/live'", "wss://127.0.0.1:8080/live"),
        ("https://ws.example.com/v1/@connections", "https://127.0.0.1:8080/live/@connections"),
        ("ws.example.com", "127.0.0.1:8080"),
    ] {
        assert_eq!(variable("A", value, more), format!("--base-port 8080 --env A={expected}"));
    }
    for other in ["https://other.execute-api.eu-west-1.amazonaws.com/live", "ws.example.com.au"] {
        assert_eq!(variable("A", other, more), format!("--env A={other}"));
    }
    assert!(variable("A", "!Ref Chat", "").starts_with("--env A=Chat Send: A is the API's ID"));
}

#[test]
fn secrets_and_unknown_values_are_named_but_not_printed() {
    let more = "Parameters:
  Hidden: { Type: String, NoEcho: true, Default: made-up }
  Open: { Type: String }";
    for (key, value, why) in [
        ("A", "!Sub 'Bearer ${Hidden}'", "it is a secret"),
        ("A", "!Select [0, !Split ['-', !Ref Hidden]]", "it is a secret"),
        ("A", "'postgres://me:made-up@db/chat'", "it may be a secret"),
        ("JWT_SECRET", "made-up", "it may be a secret"),
        ("DB_PASS", "made-up", "it may be a secret"),
        ("PAYMENTS_KEY", "made-up", "it may be a secret"),
        ("A", "'Server=db;Password=made-up'", "it may be a secret"),
        ("A", "'{{resolve:ssm:level}}'", "only AWS can resolve it"),
        ("A", "!Ref Open", "`Open` is not known: add --parameter 'Open=VALUE'"),
        ("A", r#""a\nb""#, "it has a line break or a control character"),
    ] {
        let expected = format!("Send: needs --env {key}=VALUE to run locally, because {why}");
        assert_eq!(variable(key, value, more), expected);
    }
    assert_eq!(variable("TOKEN_TABLE", "tokens", more).trim(), "--env TOKEN_TABLE=tokens");
}

#[test]
fn a_function_that_cannot_run_is_named_with_the_remedy() {
    let template = |properties: &str| {
        let properties = format!("{{ Handler: lib/send.handler, {properties} }}");
        format!("{API}  Send: {{ Type: AWS::Serverless::Function, Properties: {properties} }}")
    };
    for (properties, why) in [
        ("Runtime: dotnet8", "`posthorn dev` has no runtime for dotnet8"),
        ("Runtime: java21", ". has no compiled handler. Run `sam build`"),
        ("Runtime: go1.x, CodeUri: 's3://a/b'", "the files do not say where its code is"),
        ("Runtime: nodejs24.x", "it is written in TypeScript"),
        ("Runtime: python3.13, InlineCode: pass", "its code is inside the template"),
        ("Runtime: nodejs24.x, CodeUri: 's3://a/b'", "the handler's file was not found"),
    ] {
        let printed = import("template.yaml", &template(properties), "lib/send.ts", &[]);
        let expected = format!("Send: cannot run locally: {why}");
        assert!(printed.options.is_empty(), "{printed:?}");
        assert!(
            matches!(&printed.warnings[..], [one] if one.starts_with(&expected)),
            "{printed:?}"
        );
    }
    for name in ["Send.Code", "*.Code"] {
        let template = template("Runtime: nodejs24.x");
        let printed = import("template.yaml", &template, SCRIPT, &[(name, "app/src")]);
        assert_eq!(printed.options, [SEND]);
    }
}

/// Imports `Send` with these properties. `more` continues the section `Resources`.
fn with_properties(properties: &str, more: &str, code: &str) -> Printed {
    let function = format!("{{ Type: AWS::Serverless::Function, Properties: {{ {properties} }} }}");
    import("template.yaml", &format!("{API}  Send: {function}\n{more}"), code, &[])
}

#[test]
fn an_executable_is_in_the_command_even_before_it_is_built() {
    let go = "Runtime: go1.x, CodeUri: send, Handler: main";
    for (properties, code, options, step) in [
        (go, "send/main", "--function Send=send:main", ""),
        (go, "send/main.go", "--function Send=send:main", "go build -C send -o main"),
        (go, "", "--function Send=send:main", "go build -o send/main ./PACKAGE"),
        ("Runtime: provided.al2, CodeUri: a.zip", "a.zip", "--function Send=a.zip:bootstrap", ""),
        (
            "Runtime: provided.al2023, CodeUri: send, Handler: chat.send",
            "send/bootstrap",
            "--env _HANDLER=chat.send --function Send=send:bootstrap",
            "",
        ),
    ] {
        let printed = with_properties(properties, "", code);
        assert_eq!(printed.options.join(" "), options);
        assert_eq!(printed.warnings.len(), usize::from(!step.is_empty()), "{printed:?}");
        assert!(printed.warnings.concat().ends_with(step), "{printed:?}");
    }
}

#[test]
fn a_java_function_runs_from_an_archive_or_from_its_classes() {
    for (place, code, options, step) in [
        ("app.jar", "app.jar", "--function Send=app.jar", None),
        ("app.jar", "", "--function Send=app.jar", Some("build app.jar first")),
        ("built", "built/chat/Send.class", "--function Send=built", None),
        (
            "send",
            "send/pom.xml",
            "--env 'CLASSPATH=send/target/dependency/*' --function Send=send/target/classes",
            Some("mvn -f send/pom.xml compile dependency:copy-dependencies"),
        ),
    ] {
        let properties = format!("Runtime: java21, CodeUri: {place}, Handler: 'chat.Send::run'");
        let printed = with_properties(&properties, "", code);
        assert_eq!(printed.options.join(" "), format!("{options}:chat.Send::run"));
        assert!(printed.warnings[0].ends_with(&crate::java_client_command()), "{printed:?}");
        assert_eq!(printed.warnings.len(), 1 + usize::from(step.is_some()), "{printed:?}");
        assert!(printed.warnings.concat().contains(step.unwrap_or_default()), "{printed:?}");
    }
}

#[test]
fn the_archive_of_the_serverless_framework_replaces_code_that_cannot_run() {
    for (runtime, archive, handler) in [
        ("nodejs24.x", ".serverless/chat.zip", "src/send.main"),
        ("java21", "target/chat.zip", "src/send.main"),
        ("provided.al2023", "bin/chat.zip", "bootstrap"),
    ] {
        let properties = format!(
            "{{ Runtime: {runtime}, Handler: src/send.main, Code: {{ S3Key: serverless/1/chat.zip }} }}"
        );
        let template =
            format!("{API}  Send: {{ Type: AWS::Lambda::Function, Properties: {properties} }}");
        let printed = import(".serverless/stack.json", &template, archive, &[]);
        let expected = format!("--function Send={archive}:{handler}");
        assert_eq!(printed.options.last(), Some(&expected), "{printed:?}");
    }
}

#[test]
fn local_layers_are_in_the_command_and_others_in_a_warning() {
    let more =
        "  Shared: { Type: AWS::Serverless::LayerVersion, Properties: { ContentUri: common } }
  Unbuilt: { Type: AWS::Serverless::LayerVersion, Properties: { ContentUri: layer.zip } }
  Asset:
    Type: AWS::Lambda::LayerVersion
    Properties: { Content: { S3Key: 9c.zip } }
    Metadata: { 'aws:asset:path': asset.9c }";
    for (layers, options, warnings) in [
        (
            "!Ref Shared, !Ref Asset",
            &["--layer Send=common", "--layer Send=cdk.out/asset.9c"][..],
            0,
        ),
        ("!Ref Unbuilt", &[], 1),
        ("'arn:aws:lambda:us-east-1:123456789012:layer:tools:3'", &[], 1),
        ("!Ref AWS::NoValue", &[], 0),
    ] {
        let properties = format!("Runtime: python3.13, Handler: app.send, Layers: [{layers}]");
        let printed = with_properties(&properties, more, "app.py common cdk.out/asset.9c");
        assert_eq!(printed.options[1..], *options);
        assert_eq!(printed.warnings.len(), warnings, "{printed:?}");
    }
}

#[test]
fn nodes_get_the_region_and_the_account_of_an_arn_in_a_variable() {
    let printed = variable("POLICY", "'arn:aws:execute-api:eu-west-1:210987654321:*'", "");
    assert!(printed.starts_with("--region eu-west-1 --account-id 210987654321 "), "{printed}");
}

#[test]
fn a_state_of_terraform_gives_nodes_and_functions_the_same_arns() {
    let variables =
        json!({ "ID": "x1", "POLICY": "arn:aws:execute-api:eu-west-1:210987654321:x1/*" });
    let mut resources = terraform_resources(&json!({ "variables": variables }));
    resources[0]["values"]["arn"] = json!("arn:aws:lambda:eu-west-1:210987654321:function:Send");
    resources[0]["values"]["layers"] = json!(["arn:layer"]);
    let layer = json!({ "arn": "arn:layer", "filename": "layer.zip" });
    resources.extend([archive(), of_terraform("aws_lambda_layer_version", &layer)]);
    let state = json!({ "values": { "root_module": { "resources": resources } } });
    let printed =
        import("app/state.json", &state.to_string(), &format!("{SCRIPT} app/layer.zip"), &[]);
    let expected = [
        "--region eu-west-1",
        "--account-id 210987654321",
        "--env ID=a",
        "--env 'POLICY=arn:aws:execute-api:eu-west-1:210987654321:a/*'",
        SEND,
        "--layer Send=app/layer.zip",
    ];
    assert_eq!(printed.options, expected);
}

fn of_terraform(kind: &str, values: &Value) -> Value {
    json!({ "address": format!("{kind}.a"), "type": kind, "name": "a", "values": values })
}

/// The API `x1`, and its function with these variables.
fn terraform_resources(environment: &Value) -> Vec<Value> {
    let api = json!({ "id": "x1", "protocol_type": "WEBSOCKET" });
    let invoke =
        json!({ "api_id": "x1", "integration_type": "AWS_PROXY", "integration_uri": "Send" });
    let function = json!({
        "function_name": "Send", "handler": "lib/send.handler", "runtime": "nodejs24.x",
        "filename": "./send.zip", "environment": [environment],
    });
    vec![
        of_terraform("aws_lambda_function", &function),
        of_terraform("aws_apigatewayv2_api", &api),
        of_terraform("aws_apigatewayv2_integration", &invoke),
    ]
}

fn archive() -> Value {
    of_terraform("archive_file", &json!({ "output_path": "./send.zip", "source_dir": "./src" }))
}

#[test]
fn a_state_of_terraform_has_the_code_and_the_variables() {
    let url = "https://x1.execute-api.eu-west-1.amazonaws.com/live";
    let mut resources = terraform_resources(&json!({ "variables": { "URL": url, "PIN": "7" } }));
    resources[0]["sensitive_values"] = json!({ "environment": [{ "variables": { "PIN": true } }] });
    resources.push(archive());
    let state = json!({ "values": { "root_module": { "resources": resources } } });
    let printed = import("app/state.json", &state.to_string(), SCRIPT, &[]);
    let expected = ["--base-port 8080", "--env URL=https://127.0.0.1:8080/live", SEND];
    assert_eq!(printed.options, expected);
    let expected = "Send: needs --env PIN=VALUE to run locally, because it is a secret";
    assert_eq!(printed.warnings, [expected]);
}

#[test]
fn a_plan_of_terraform_may_lack_all_variables() {
    let change = json!({ "after_unknown": { "environment": [{ "variables": true }] } });
    let plan = json!({
        "planned_values": { "root_module": { "resources": terraform_resources(&json!({})) } },
        "prior_state": { "values": { "root_module": { "resources": [archive()] } } },
        "resource_changes": [{ "address": "aws_lambda_function.a", "change": change }],
    });
    let printed = import("app/plan.json", &plan.to_string(), SCRIPT, &[]);
    assert_eq!(printed.options, [SEND]);
    let expected = "Send: needs --env KEY=VALUE for each of its variables, because only the state \
                    after `terraform apply` has the value";
    assert_eq!(printed.warnings, [expected]);
}

#[test]
fn a_secret_of_pulumi_stays_hidden_even_if_the_export_shows_it() {
    let secret = json!({ "4dabf18193072939515e22adb298388d": "1b47", "plaintext": "\"7\"" });
    let export = json!({ "deployment": { "resources": [
        { "urn": "a", "id": "x1", "type": "aws:apigatewayv2/api:Api",
          "inputs": { "protocolType": "WEBSOCKET" } },
        { "urn": "i", "type": "aws:apigatewayv2/integration:Integration",
          "inputs": { "apiId": "x1", "integrationType": "AWS_PROXY", "integrationUri": "Send" } },
        { "urn": "f", "type": "aws:lambda/function:Function", "outputs": { "name": "Send" },
          "inputs": {
            "handler": "lib/send.handler", "runtime": "nodejs24.x", "code": { "path": "./src" },
            "environment": { "variables": { "__defaults": [], "A": "b", "PIN": secret } },
        } },
    ] } });
    let printed = import("app/state.json", &export.to_string(), SCRIPT, &[]);
    assert_eq!(printed.options, ["--env A=b", SEND]);
    let expected = "Send: needs --env PIN=VALUE to run locally, because it is a secret";
    assert_eq!(printed.warnings, [expected]);
}
