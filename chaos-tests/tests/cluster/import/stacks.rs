//! APIs that are spread over nested stacks and several files keep their routes and their authorization.

use std::process::Command;

use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::process::binary;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::text;

const API: &str = "
Parameters: { Name: { Type: String, Default: test } }
Conditions: { IsLive: !Equals [!Ref Name, live] }
Resources:
  Shop: { Type: AWS::ApiGatewayV2::Api, Properties: { ProtocolType: WEBSOCKET } }
";
const ROUTE: &str = "
Parameters:
  Owner: { Type: String }
  Action: { Type: String, Default: $connect }
  Login: { Type: String, Default: AWS_IAM }
  Name: { Type: String, Default: door }
Resources:
  Handler: { Type: AWS::Lambda::Function, Properties: { FunctionName: !Ref Name } }
  Invoke:
    Type: AWS::ApiGatewayV2::Integration
    Properties: { ApiId: !Ref Owner, IntegrationType: AWS_PROXY, IntegrationUri: !GetAtt Handler.Arn }
  Route:
    Type: AWS::ApiGatewayV2::Route
    Properties:
      { ApiId: !Ref Owner, RouteKey: !Ref Action, AuthorizationType: !Ref Login, Target: !Sub 'integrations/${Invoke}' }
";
const OWNER: &str = "Owner: !Ref Shop";
const LOST: &str = "`$connect` and its authorization would be omitted";

#[derive(Debug)]
struct Imported {
    code: i32,
    definition: Value,
    notes: String,
}

#[test]
fn one_template_serves_several_nested_stacks() {
    let parent = two_stacks();
    let files = [("parts/route.yaml", ROUTE), ("main.yaml", &parent)];
    assert_eq!(import(&files, "").routes(), ["$connect AWS_IAM door", "buy - test-buy"]);
    let given = "--parameter main.yaml:Name=live --parameter Door/Handler=gate";
    assert_eq!(import(&files, given).routes(), ["$connect AWS_IAM gate", "buy - live-buy"]);
    assert_eq!(import(&files, "--parameter Name=live").routes()[1], "buy - live-buy");
}

#[test]
fn copies_of_a_nested_template_can_have_their_own_parameters() {
    let parent = two_stacks();
    let files = [("main.yaml", &*parent), ("parts/route.yaml", ROUTE), ("copy.yaml", ROUTE)];
    let given = "--parameter Owner=Shop --parameter parts/route.yaml:Action=buy";
    assert_eq!(import(&files, given).routes(), ["buy - door", "$connect AWS_IAM door"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn outputs_lead_through_applications_of_sam_to_a_route_that_rejects_strangers() {
    let api = format!("{API}Outputs: {{ Id: {{ Value: !Ref Shop }} }}");
    let main = [
        "Resources:\n",
        &stack("Core", "core/template.yaml", ""),
        &stack("Routes", "./routes/template.yaml", "Ids: !Sub 'x,${Core.Outputs.Id}'"),
        &stack("Tables", "tables/template.yaml", ""),
    ];
    let main = main.concat().replace("CloudFormation::Stack", "Serverless::Application");
    let door =
        stack("Door", "../route.yaml", "Owner: !Select [1, !Ref Ids], Login: !Ref AWS::NoValue");
    let routes =
        format!("Parameters: {{ Ids: {{ Type: CommaDelimitedList }} }}\nResources:\n{door}");
    let files = [
        ("template.yaml", &*main.replace("TemplateURL", "Location")),
        ("core/template.yaml", &api),
        ("routes/template.yaml", &routes),
        ("route.yaml", ROUTE),
    ];
    let imported = import(&files, "");
    assert_eq!(imported.routes(), ["$connect AWS_IAM door"]);
    assert!(imported.notes.contains("Tables: this nested stack is not read"), "{imported:?}");

    let apis = format!("apis: {}\n", imported.definition["apis"]);
    let settings = "aws: { lambda_endpoint: 'http://127.0.0.1:1' }";
    let cluster = Cluster::of(1).apis(apis).settings(settings).start().await;
    let url = format!("ws://{}/Shop/prod", cluster.node(0).at("edge"));
    let refused = Client::handshake(&url, &[]).await.err().unwrap();
    assert_eq!(refused.status, 403);
    assert_eq!(refused.body["message"], "Missing Authentication Token");
}

#[test]
fn the_default_of_a_parameter_does_not_remove_the_login_in_silence() {
    let conditional = two_stacks().replace("  Door:\n", "  Door:\n    Condition: IsLive\n");
    let imported = import(&[("main.yaml", &conditional), ("parts/route.yaml", ROUTE)], "");
    assert!(imported.notes.contains(LOST), "{imported:?}");

    let door = stack("Door", "'https://example.com/3f9a.json'", "Owner: !Ref Shop, Login: AWS_IAM");
    let files = [
        ("main.yaml", &*format!("{API}{door}")),
        ("route.yaml", &ROUTE.replace("AWS_IAM", "NONE")),
    ];
    import(&files, "--parameter Owner=Shop").assert_fails("decides who may connect");
    assert_eq!(
        import(&files, "--parameter Door.Template=route.yaml").routes(),
        ["$connect AWS_IAM door"]
    );
}

#[test]
fn a_relative_and_an_absolute_path_find_each_other() {
    let folder = TempDir::new().unwrap();
    let name = folder.path().file_name().unwrap().display();
    let route = format!("{}/route.yaml", folder.path().canonicalize().unwrap().display());
    let main = format!("{API}{}", stack("Door", &format!("../{name}/route.yaml"), OWNER));
    assert_eq!(
        import(&[("main.yaml", &main), (&route, ROUTE)], "").routes(),
        ["$connect AWS_IAM door"]
    );
}

#[test]
fn an_uploaded_template_is_found() {
    let hashed = stack("Door", "'https://example.com/3f9a.json'", OWNER);
    let deployed = "--parameter Door=arn:aws:cloudformation:eu-west-1:1:stack/shop-Door-7/1 \
                    --parameter route.yaml:AWS::StackName=shop-Door-7";
    for (door, given) in [
        (stack("Door", "!Sub 'https://${Bucket}/v1/route.yaml'", OWNER), ""),
        (stack("Door", "!Join [/, [!Ref Bucket, route.yaml]]", OWNER), ""),
        (format!("{hashed}    Metadata: {{ 'aws:asset:path': route.yaml }}"), ""),
        (hashed.clone(), "--parameter Door.Template=./route.yaml"),
        (hashed.clone(), deployed),
    ] {
        assert_eq!(with_route(&door, given).routes(), ["$connect AWS_IAM door"], "{door}");
    }
    with_route(&hashed, "").assert_fails("--parameter 'Door.Template=FILE'");
    with_route(&hashed, "--parameter Door.Template=other.yaml").assert_fails("name `other.yaml`");
}

#[test]
fn a_nested_stack_has_its_condition_and_no_default_for_an_unknown_value() {
    let door = stack("Door", "route.yaml", OWNER) + "    Condition: IsLive";
    with_route(&door, "").assert_fails(LOST);
    assert_eq!(
        with_route(&door, "--parameter main.yaml:Name=live").routes(),
        ["$connect AWS_IAM door"]
    );
    let door = stack("Door", "route.yaml", "Owner: !Ref Shop, Login: !ImportValue login");
    with_route(&door, "").assert_fails("Door/Route: authorization_type: `login` is not known");
}

#[test]
fn cycles_between_stacks_are_errors() {
    let nests = |file: &str| format!("{API}{}", stack("Inner", file, ""));
    let files = [("main", &*nests("a")), ("a", &nests("b")), ("b", &nests("a"))];
    import(&files, "").assert_fails("templates nest each other");
    import(&files[1..], "").assert_fails("templates nest each other");
    let main = format!("{API}{}", stack("Door", "a", "Owner: !GetAtt Door.Outputs.Id"));
    let route = format!("{ROUTE}Outputs: {{ Id: {{ Value: !Ref Owner }} }}");
    import(&[("main", &main), ("a", &route)], "").assert_fails("refers to itself");
}

#[test]
fn no_template_loses_its_authorization() {
    with_route("", "--parameter Owner=x7").assert_fails(LOST);
    let advised = with_route("", "--parameter Owner=x7 --parameter Shop=x7");
    assert_eq!(advised.routes(), ["$connect AWS_IAM door"]);
    let open = with_route("", "--parameter Owner=x7 --parameter Login=NONE");
    assert!(open.routes().is_empty() && open.notes.contains("`$connect` is omitted"), "{open:?}");
    let nameless = ROUTE.replace("ApiId: !Ref Owner,", "");
    import(&[("main", API), ("route", &nameless)], "").assert_fails(LOST);
    let misspelled = ROUTE.replace("V2::Route", "v2::Route");
    import(&[("main", API), ("route", &misspelled)], "--parameter Owner=Shop").assert_fails(LOST);
    let unread = format!("{API}{}", stack("Door", "route.yaml", "Action: $connect"));
    import(&[("main", &unread)], "").assert_fails("everyone can connect");
    // The omitted route cannot belong to an API that has its own.
    let files = [("main", API), ("own", ROUTE), ("other", ROUTE)];
    let given = "--parameter own:Owner=Shop --parameter other:Owner=x7";
    assert_eq!(import(&files, given).routes(), ["$connect AWS_IAM door"]);
}

#[test]
fn no_export_of_terraform_or_pulumi_loses_its_authorization() {
    let terraform = |part: &str, kind: &str| {
        let values = json!({ "api_id": "x7", "route_key": "$connect", "api_key_required": true });
        json!({ part: { "root_module": { "resources": [{ "address": "door", "type": kind, "values": values }] } } })
    };
    let pulumi = |kind: &str, flag: &str| {
        let values =
            json!({ "apiId": "x7", "routeKey": "$connect", "authorizationType": "CUSTOM" });
        json!({ "deployment": { "resources": [{ "urn": "door", "type": kind, flag: true, "outputs": values }] } })
    };
    for export in [
        terraform("values", "aws_apigatewayv2_route"),
        terraform("planned_values", "aws_apigatewayv2_route"),
        terraform("values", "awscc_apigatewayv2_route"),
        pulumi("aws:apigatewayv2/route:Route", "custom"),
        pulumi("aws:apigatewayv2/route:Route", "external"),
        pulumi("aws-native:apigatewayv2:Route", "custom"),
    ] {
        import(&[("main", API), ("export", &export.to_string())], "").assert_fails(LOST);
    }
}

impl Imported {
    /// The key, the authorization and the function of each route.
    fn routes(&self) -> Vec<String> {
        assert_eq!(self.code, 0, "{}", self.notes);
        let api = &self.definition["apis"]["Shop"];
        let describe = |(key, route): (&String, &Value)| {
            let target = format!("/{}/integration_uri", route["target"].as_str().unwrap());
            let function = api.pointer(&target).unwrap().as_str().unwrap();
            format!("{key} {} {function}", route["authorization_type"].as_str().unwrap_or("-"))
        };
        api["routes"].as_object().into_iter().flatten().map(describe).collect()
    }

    fn assert_fails(&self, expected: &str) {
        assert!(self.code == 2 && self.definition.is_null(), "{self:?}");
        assert!(self.notes.contains(expected), "{}", self.notes);
    }
}

fn two_stacks() -> String {
    let buy = "Owner: !Ref Shop, Action: buy, Login: NONE, Name: !Sub '${Name}-buy'";
    [API, &stack("Door", "parts/route.yaml", OWNER), &stack("Buy", "parts/route.yaml", buy)]
        .concat()
}

fn stack(id: &str, url: &str, parameters: &str) -> String {
    format!(
        "  {id}:\n    Type: AWS::CloudFormation::Stack\n    \
         Properties: {{ TemplateURL: {url}, Parameters: {{ {parameters} }} }}\n"
    )
}

/// Imports the API with further resources, and the template of a route.
fn with_route(resources: &str, options: &str) -> Imported {
    import(&[("main.yaml", &format!("{API}{resources}")), ("route.yaml", ROUTE)], options)
}

fn import(files: &[(&str, &str)], options: &str) -> Imported {
    let folder = TempDir::new().unwrap();
    let mut command = Command::new(binary());
    command.current_dir(&folder).args(["import", "--json"]).args(options.split_whitespace());
    for (name, content) in files {
        let path = folder.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
        command.arg(name);
    }
    let output = command.output().unwrap();
    Imported {
        code: output.status.code().unwrap(),
        definition: serde_json::from_slice(&output.stdout).unwrap_or_default(),
        notes: text(&output.stderr),
    }
}
