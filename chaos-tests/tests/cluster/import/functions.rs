//! `posthorn import` finds each function that an API invokes, and names each that it cannot run. It
//! also names each `--parameter` that has no effect.

use std::fs;
use std::process::Command;

use posthorn_chaos::process::binary;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::text;

const GREET: &str = "{ FunctionName: greet, Runtime: nodejs24.x, Handler: app.run, CodeUri: src, \
                     AutoPublishAlias: live }";
const RUNS_GREET: &str = "--function greet=src:app.run";

#[test]
fn an_alias_leads_to_its_function() {
    for alias in ["Greet.Alias", "Greet.Alias.AliasArn", "Live", "Live.AliasArn"] {
        let (uri, notes) = import(&template(&format!("${{{alias}}}"), GREET), &[]);
        assert_eq!(uri, "greet:live", "{alias}");
        assert!(notes.contains(RUNS_GREET) && !notes.contains("warning"), "{notes}");
    }
}

#[test]
fn an_alias_in_a_plan_of_terraform_leads_to_its_function() {
    let resource = |kind: &str, values| json!({ "address": format!("{kind}.a"), "type": kind, "name": "a", "values": values });
    let block =
        |kind: &str, expressions| json!({ "type": kind, "name": "a", "expressions": expressions });
    let to = |reference: &str| json!({ "references": [reference] });
    for alias in [json!({ "name": "live", "function_name": "greet" }), json!({ "name": "live" })] {
        let resources = [
            resource("aws_apigatewayv2_api", json!({ "protocol_type": "WEBSOCKET" })),
            resource("aws_apigatewayv2_integration", json!({ "integration_type": "AWS_PROXY" })),
            resource(
                "aws_lambda_function",
                json!({ "function_name": "greet", "package_type": "Image" }),
            ),
            resource("aws_lambda_alias", alias),
        ];
        let integration = json!({
            "api_id": to("aws_apigatewayv2_api.a.id"),
            "integration_uri": to("aws_lambda_alias.a.invoke_arn"),
        });
        let blocks = [
            block("aws_apigatewayv2_integration", integration),
            block("aws_lambda_alias", json!({ "function_name": to("aws_lambda_function.a.arn") })),
        ];
        let plan = json!({
            "planned_values": { "root_module": { "resources": resources } },
            "configuration": { "root_module": { "resources": blocks } },
        });
        let (uri, notes) = import(&plan.to_string(), &[]);
        assert_eq!(uri, "greet:live");
        assert!(notes.contains("greet: cannot run locally: it is a container image"), "{notes}");
    }
}

#[test]
fn each_stage_invokes_the_function_that_its_variable_names() {
    let arn = "arn:aws:lambda:${AWS::Region}:${AWS::AccountId}:function:${!stageVariables.target}";
    let (uri, notes) = import(&template(arn, GREET), &[]);
    assert_eq!(uri, "${stageVariables.target}");
    assert!(notes.contains(RUNS_GREET), "{notes}");
    let expected = "warning: other: cannot run locally: the files do not define it";
    assert_eq!(warnings(&notes), [expected]);
}

#[test]
fn a_container_image_is_named() {
    let image = "{ FunctionName: greet, PackageType: Image }";
    let (_, notes) = import(&template("${Greet.Arn}", image), &[]);
    let expected = "warning: greet: cannot run locally: it is a container image";
    assert!(notes.starts_with(expected), "{notes}");
}

#[test]
fn only_a_function_for_an_older_runtime_keeps_its_callbacks() {
    for (runtime, has_callbacks) in [("nodejs22.x", true), ("nodejs24.x", false)] {
        let function = GREET.replace("nodejs24.x", runtime);
        let (_, notes) = import(&template("${Greet.Arn}", &function), &[]);
        let option = format!("--env AWS_EXECUTION_ENV=AWS_Lambda_{runtime}");
        assert_eq!(notes.contains(&option), has_callbacks, "{notes}");
    }
}

#[test]
fn a_parameter_applies_or_a_warning_names_it() {
    let template = template("${Greet.Arn}", GREET);
    for (parameters, printed, unused) in [
        ("Greet.Code=dist", "greet=dist:", ""),
        ("greet.Code=dist", "greet=dist:", ""),
        ("input:*.Code=dist", "greet=dist:", ""),
        ("AWS::Region=eu-west-1", "--region eu-west-1", ""),
        ("Greet=hello", "hello=src:", ""),
        ("AWS::region=eu-west-1", RUNS_GREET, "AWS::region"),
        ("Gret.Code=dist", RUNS_GREET, "Gret.Code"),
        ("Greet.arn=hello", RUNS_GREET, "Greet.arn"),
        ("other:Greet=hello", RUNS_GREET, "other:Greet"),
        ("Desk=a1b2c3", RUNS_GREET, "Desk"),
        ("Handler=app.other", RUNS_GREET, "Handler"),
        ("*.Code=src Greet.Code=dist", "greet=dist:", "*.Code"),
        ("Greet=first Greet=hello", "hello=src:", "Greet"),
    ] {
        let (_, notes) = import(&template, &parameters.split(' ').collect::<Vec<_>>());
        assert!(notes.contains(printed), "{parameters}: {notes}");
        let named: String =
            warnings(&notes).iter().map(|line| line.split('`').nth(1).unwrap()).collect();
        assert_eq!(named, unused, "{parameters}: {notes}");
    }
}

/// Returns a template whose API invokes `arn`, and whose function `Greet` has these properties.
fn template(arn: &str, function: &str) -> String {
    let uri = format!(
        "arn:aws:apigateway:${{AWS::Region}}:lambda:path/2015-03-31/functions/{arn}/invocations"
    );
    format!(
        "Resources:
  Desk: {{ Type: AWS::ApiGatewayV2::Api, Properties: {{ ProtocolType: WEBSOCKET }} }}
  Prod:
    Type: AWS::ApiGatewayV2::Stage
    Properties: {{ ApiId: !Ref Desk, StageName: prod, StageVariables: {{ target: !Ref Greet }} }}
  Test:
    Type: AWS::ApiGatewayV2::Stage
    Properties: {{ ApiId: !Ref Desk, StageName: test, StageVariables: {{ target: 'other:7' }} }}
  Default:
    Type: AWS::ApiGatewayV2::Route
    Properties: {{ ApiId: !Ref Desk, RouteKey: $default, Target: integrations/Invoke }}
  Invoke:
    Type: AWS::ApiGatewayV2::Integration
    Properties: {{ ApiId: !Ref Desk, IntegrationType: AWS_PROXY, IntegrationUri: !Sub '{uri}' }}
  Live: {{ Type: AWS::Lambda::Alias, Properties: {{ FunctionName: !Ref Greet, Name: live }} }}
  Greet: {{ Type: AWS::Serverless::Function, Properties: {function} }}"
    )
}

/// Imports a file beside two folders with code. Returns the first integration's URI, and the notes.
fn import(input: &str, parameters: &[&str]) -> (String, String) {
    let folder = TempDir::with_prefix("posthorn-").unwrap();
    fs::write(folder.path().join("input"), input).unwrap();
    for code in ["src", "dist"] {
        fs::create_dir(folder.path().join(code)).unwrap();
        fs::write(folder.path().join(code).join("app.js"), "").unwrap();
    }
    let mut command = Command::new(binary());
    command.args(["import", "--json", "input"]).current_dir(folder.path());
    command.args(parameters.iter().flat_map(|parameter| ["--parameter", parameter]));
    let output = command.output().unwrap();
    let notes = text(&output.stderr);
    assert!(output.status.success(), "{notes}");

    let definition: Value = serde_json::from_slice(&output.stdout).unwrap();
    let first = |section: &Value| section.as_object().unwrap().values().next().unwrap().clone();
    let integration = first(&first(&definition["apis"])["integrations"]);
    (integration["integration_uri"].as_str().unwrap().to_owned(), notes)
}

fn warnings(notes: &str) -> Vec<&str> {
    notes.lines().filter(|line| line.starts_with("warning: ")).collect()
}
