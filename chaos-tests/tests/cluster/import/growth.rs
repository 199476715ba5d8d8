//! The cost of `posthorn import` grows no faster than its input. Each route has its own function.

use std::fs;
use std::process::Command;

use posthorn_chaos::process::binary;
use serde_json::{Map, Value, json};
use tempfile::TempDir;

use super::text;

const ROUTES: usize = 200;
/// The highest ratio of CPU times for ten times the routes. It leaves room for a busy machine.
const FACTOR_MAX: f64 = 25.0;

#[test]
fn templates_that_import_their_functions_have_a_linear_cost() {
    assert_linear(|routes| {
        let resource = |kind: &str, mut properties: Value| {
            properties["ApiId"] = json!({ "Ref": "Chat" });
            json!({ "Type": format!("AWS::ApiGatewayV2::{kind}"), "Properties": properties })
        };
        let mut api = json!({ "Chat": resource("Api", json!({ "ProtocolType": "WEBSOCKET" })) });
        let mut backend = json!({});
        for n in 0..routes {
            let function = format!("f{n}");
            let uri = json!({ "Fn::ImportValue": function });
            let route = json!({ "RouteKey": function, "Target": format!("integrations/I{n}") });
            api[format!("I{n}")] = resource(
                "Integration",
                json!({ "IntegrationType": "AWS_PROXY", "IntegrationUri": uri }),
            );
            api[format!("R{n}")] = resource("Route", route);
            api[format!("B{n}")] = resource("RouteResponse", json!({ "RouteId": format!("R{n}") }));
            backend["Resources"][&function] = function_of_sam(&function);
            backend["Outputs"][&function] =
                json!({ "Value": { "Ref": function }, "Export": { "Name": function } });
        }
        vec![json!({ "Resources": api }), backend]
    });
}

#[test]
fn an_api_of_sam_has_a_linear_cost() {
    assert_linear(|routes| {
        let mut resources = json!({ "Chat": { "Type": "AWS::Serverless::WebSocketApi" } });
        for function in (0..routes).map(|n| format!("f{n}")) {
            let route = json!({ "FunctionArn": { "Ref": function } });
            resources["Chat"]["Properties"]["Routes"][&function] = route;
            resources[&function] = function_of_sam(&function);
        }
        vec![json!({ "Resources": resources })]
    });
}

#[test]
fn a_plan_of_terraform_has_a_linear_cost() {
    assert_linear(|routes| {
        let mut resources = Vec::new();
        let mut blocks = Vec::new();
        let mut changes = Vec::new();
        let mut add = |kind: &str, name: &str, values: Value, references: &[(&str, String)]| {
            let address = format!("{kind}.{name}");
            let mut expressions = Map::new();
            let mut unknown = Map::new();
            for (property, reference) in references {
                expressions.insert((*property).to_owned(), json!({ "references": [reference] }));
                unknown.insert((*property).to_owned(), true.into());
            }
            resources
                .push(json!({ "address": address, "type": kind, "name": name, "values": values }));
            blocks.push(json!({ "type": kind, "name": name, "expressions": expressions }));
            changes.push(json!({ "address": address, "change": { "after_unknown": unknown } }));
        };
        add("aws_apigatewayv2_api", "chat", json!({ "protocol_type": "WEBSOCKET" }), &[]);
        for name in (0..routes).map(|n| format!("f{n}")) {
            let api = ("api_id", "aws_apigatewayv2_api.chat.id".to_owned());
            let uri = ("integration_uri", format!("aws_lambda_function.{name}.invoke_arn"));
            let target = ("target", format!("aws_apigatewayv2_integration.{name}.id"));
            let zip = format!("{name}.zip");
            let function = json!({ "function_name": name, "runtime": "python3.14", "handler": "app.run", "filename": zip });
            add("archive_file", &name, json!({ "output_path": zip, "source_dir": "." }), &[]);
            add("aws_lambda_function", &name, function, &[]);
            let integration = json!({ "integration_type": "AWS_PROXY" });
            add("aws_apigatewayv2_integration", &name, integration, &[api.clone(), uri]);
            add("aws_apigatewayv2_route", &name, json!({ "route_key": name }), &[api, target]);
        }
        vec![json!({
            "planned_values": { "root_module": { "resources": resources } },
            "configuration": { "root_module": { "resources": blocks } },
            "resource_changes": changes,
        })]
    });
}

#[test]
fn an_export_of_pulumi_has_a_linear_cost() {
    assert_linear(|routes| {
        let resource = |kind: &str, id: &str, inputs: Value| json!({ "urn": id, "id": id, "type": format!("aws:{kind}"), "inputs": inputs });
        let api = json!({ "protocolType": "WEBSOCKET" });
        let mut resources = vec![resource("apigatewayv2/api:Api", "chat", api)];
        for name in (0..routes).map(|n| format!("f{n}")) {
            let function = json!({
                "name": name, "runtime": "python3.14", "handler": "app.run",
                "code": { "path": "." }, "layers": ["arn:layer"],
            });
            let integration =
                json!({ "apiId": "chat", "integrationType": "AWS_PROXY", "integrationUri": name });
            let route = json!({ "apiId": "chat", "routeKey": name, "target": format!("integrations/{name}") });
            resources.push(resource("lambda/function:Function", &name, function));
            resources.push(resource("apigatewayv2/integration:Integration", &name, integration));
            resources.push(resource("apigatewayv2/route:Route", &name, route));
        }
        vec![json!({ "deployment": { "resources": resources } })]
    });
}

fn function_of_sam(name: &str) -> Value {
    let properties = json!({ "FunctionName": name, "Runtime": "python3.14", "Handler": "app.run" });
    json!({ "Type": "AWS::Serverless::Function", "Properties": properties })
}

/// `files` returns the input for a number of routes.
fn assert_linear(files: impl Fn(usize) -> Vec<Value>) {
    let [small, large] = [ROUTES, 10 * ROUTES].map(|routes| cpu_seconds(&files(routes), routes));
    println!("{small} s, then {large} s");
    assert!(large < small * FACTOR_MAX);
}

/// Imports the files, and checks that the printed command has a function for each route.
fn cpu_seconds(files: &[Value], routes: usize) -> f64 {
    let folder = TempDir::with_prefix("posthorn-").unwrap();
    fs::write(folder.path().join("app.py"), "").unwrap();
    for (index, file) in files.iter().enumerate() {
        fs::write(folder.path().join(format!("{index}.json")), file.to_string()).unwrap();
    }
    let mut shell = Command::new("bash");
    shell.args(["-c", "TIMEFORMAT='%3U %3S'; time \"$0\" import *.json"]).arg(binary());
    let output = shell.env("LC_ALL", "C").current_dir(folder.path()).output().unwrap();
    let notes = text(&output.stderr);
    assert_eq!(notes.matches("\n  --function ").count(), routes, "{notes:.2000}");
    notes.lines().last().unwrap().split(' ').map(|seconds| seconds.parse::<f64>().unwrap()).sum()
}
