//! Tests of CloudFormation functions and of invalid templates. `chaos-tests/tests/cluster/import`
//! converts whole templates.

use serde_json::json;

use super::*;

fn convert(text: &str, given: &Parameters) -> Result<Conversion, ImportError> {
    super::convert(&[InputFile {
        name: String::new(),
        text: text.to_owned(),
        parameters: given.clone(),
    }])
}

/// Converts a template with one stage and these sections, and returns the stage's name. `name` may
/// be a function.
fn stage_name(name: &str, sections: &str, given: &[(&str, &str)]) -> Result<String, String> {
    let template = format!(
        "{sections}\nResources:\n  \
         A: {{ Type: AWS::ApiGatewayV2::Api, Properties: {{ ProtocolType: WEBSOCKET }} }}\n  \
         S: {{ Type: AWS::ApiGatewayV2::Stage, Properties: {{ ApiId: !Ref A, StageName: {name} }} }}\n  \
         Q: {{ Type: AWS::SQS::Queue, Properties: {{ QueueName: !GetAtt P.QueueName }} }}\n  \
         P: {{ Type: AWS::SQS::Queue, Properties: {{ QueueName: !GetAtt Q.QueueName }} }}\n"
    );
    let given = given.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    match convert(&template, &given.collect()) {
        Ok(converted) => {
            let stages = converted.definition["apis"]["A"]["stages"].as_object();
            Ok(stages.and_then(|stages| stages.keys().next()).cloned().unwrap_or_default())
        }
        Err(ImportError::Unresolved(errors)) => {
            Err(errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))
        }
        Err(error) => panic!("{name}: {error}"),
    }
}

const SECTIONS: &str = "
Parameters:
  P: { Type: String, Default: p }
  L: { Type: CommaDelimitedList, Default: 'a, b' }
  N: { Type: String }
Mappings: { M: { p: { x: y } } }
Conditions:
  Yes: !Equals [!Ref P, p]
  No: !Not [{ Condition: Yes }]
  Perhaps: !Equals [!Ref N, n]
  Or: !Or [!Condition Perhaps, !Condition Yes]
  Loop: !Not [!Condition Loop]
";

#[test]
fn the_default_of_api_gateway_does_not_let_clients_avoid_templates() {
    for (written, kept) in [("WHEN_NO_MATCH", json!(null)), ("NEVER", json!("NEVER"))] {
        let template = format!(
            "Resources:
  A: {{ Type: AWS::ApiGatewayV2::Api, Properties: {{ ProtocolType: WEBSOCKET }} }}
  S: {{ Type: AWS::ApiGatewayV2::Stage, Properties: {{ ApiId: !Ref A, StageName: dev }} }}
  R:
    Type: AWS::ApiGatewayV2::Route
    Properties: {{ ApiId: !Ref A, RouteKey: a, Target: !Sub 'integrations/${{I}}' }}
  I:
    Type: AWS::ApiGatewayV2::Integration
    Properties:
      ApiId: !Ref A
      IntegrationType: HTTP
      IntegrationUri: http://backend/
      PassthroughBehavior: {written}
"
        );
        let converted = convert(&template, &Parameters::default()).unwrap();
        let integration = &converted.definition["apis"]["A"]["integrations"]["I"];
        assert_eq!(integration["integration_type"], "HTTP");
        assert_eq!(integration["passthrough_behavior"], kept);
    }
}

#[test]
fn functions_are_evaluated() {
    for (written, expected) in [
        ("!Ref P", "p"),
        ("{ Ref: P }", "p"),
        ("!Sub '${P}-${!P}-${ P }'", "p-${P}-p"),
        ("!Sub ['${P}${X}', { X: !Ref P, P: q }]", "qp"),
        ("!Join ['-', [!Ref P, 7, !Ref AWS::NoValue]]", "p-7"),
        ("!Select [1, !Ref L]", "b"),
        ("!Select ['0', !Split [':', 'x:y']]", "x"),
        ("!FindInMap [M, !Ref P, x]", "y"),
        ("!FindInMap [M, q, x, { DefaultValue: z }]", "z"),
        ("!If [Yes, a, b]", "a"),
        ("!If [No, a, b]", "b"),
        ("!If [Or, a, b]", "a"),
        ("!ImportValue stage", "imported"),
        ("!Ref AWS::Partition", "aws"),
        ("!GetAtt T.Arn", "given"),
    ] {
        let given = [("stage", "imported"), ("T.Arn", "given")];
        assert_eq!(stage_name(written, SECTIONS, &given).as_deref(), Ok(expected), "{written}");
    }
    assert_eq!(stage_name("!Ref P", SECTIONS, &[("P", "q")]).as_deref(), Ok("q"));
}

#[test]
fn errors_name_the_resource_the_property_and_the_reason() {
    for (written, expected) in [
        ("!Ref N", "`N` is not known: add --parameter 'N=VALUE'"),
        ("!Ref AWS::Region", "`AWS::Region` is not known"),
        ("!Sub 'a-${T.Arn}'", "`T.Arn` is not known"),
        ("!ImportValue stage", "`stage` is not known"),
        ("!If [Perhaps, a, b]", "`N` is not known"),
        ("!If [Loop, a, b]", "`Condition Loop` refers to itself"),
        ("!If [None, a, b]", "unknown condition `None`"),
        ("!GetAtt Q.QueueName", "refers to itself"),
        ("!Select [9, !Ref L]", "`Fn::Select` has no item"),
        ("!Base64 x", "`Fn::Base64` is not supported"),
        ("{ 'Fn::Transform': { Name: x } }", "`Fn::Transform` is not supported"),
        ("!Sub [7]", "`Fn::Sub` takes"),
        ("!Ref AWS::NoValue", "is missing"),
    ] {
        let error = stage_name(written, SECTIONS, &[]).expect_err(written);
        assert!(error.starts_with("S: stage_name: ") && error.contains(expected), "{error}");
    }
}

#[test]
fn the_size_of_texts_is_limited() {
    // Each contains the previous one ten times.
    let names: Vec<_> = ('a'..='k').collect();
    let doubling: String = names
        .windows(2)
        .map(|pair| {
            let [before, name] = [pair[0], pair[1]];
            let ten = format!("${{{before}.QueueName}}").repeat(10);
            format!(
                "\n  {name}: {{ Type: AWS::SQS::Queue, Properties: {{ QueueName: !Sub '{ten}' }} }}"
            )
        })
        .collect();
    let template = format!(
        "Resources:\n  A: {{ Type: AWS::ApiGatewayV2::Api, Properties: {{ ProtocolType: WEBSOCKET }} }}\n  \
         S: {{ Type: AWS::ApiGatewayV2::Stage, Properties: {{ ApiId: !Ref A, StageName: !GetAtt k.QueueName }} }}\n  \
         a: {{ Type: AWS::SQS::Queue, Properties: {{ QueueName: abcdefghij }} }}{doubling}\n"
    );
    let error = convert(&template, &Parameters::default()).expect_err("it is too long");
    let ImportError::Unresolved(errors) = error else { panic!("{error}") };
    assert!(errors[0].text.contains("the string is larger than"), "{errors:?}");
}

#[test]
fn the_output_of_get_template_is_converted_as_it_is_printed() {
    let yaml = "Resources: { A: { Type: AWS::ApiGatewayV2::Api, Properties: { ProtocolType: WEBSOCKET, Name: !Sub a } } }";
    let json = json!({ "Resources": { "A": {
        "Type": "AWS::ApiGatewayV2::Api",
        "Properties": { "ProtocolType": "WEBSOCKET", "Name": { "Fn::Sub": "a" } },
    } } });
    let stages = json!(["Original", "Processed"]);
    for printed in [
        json!({ "TemplateBody": yaml, "StagesAvailable": stages }),
        json!({ "TemplateBody": json, "StagesAvailable": stages }),
        json!(yaml),
        json,
    ] {
        let printed = format!("{printed:#}\n");
        let converted = convert(&printed, &Parameters::default()).expect(&printed);
        assert_eq!(converted.definition["apis"]["A"]["name"], "a", "{printed}");
    }
}

/// The first API of a file, or the errors.
fn api_of(text: &str, given: &[(&str, &str)]) -> Result<Value, String> {
    apis_of(text, given).map(|apis| apis.as_object().unwrap().values().next().unwrap().clone())
}

fn apis_of(text: &str, given: &[(&str, &str)]) -> Result<Value, String> {
    let given = given.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    match convert(text, &given.collect()) {
        Ok(converted) => Ok(converted.definition["apis"].clone()),
        Err(ImportError::Unresolved(errors)) => Err(errors[0].to_string()),
        Err(error) => panic!("{error}"),
    }
}

const RESOURCES: &str = "
Resources:
  A: { Type: AWS::ApiGatewayV2::Api, Properties: { ProtocolType: WEBSOCKET } }
  I: { Type: AWS::ApiGatewayV2::Integration, Properties: { ApiId: !Ref A, IntegrationType: MOCK } }
  R: { Type: AWS::ApiGatewayV2::Route, Properties: { ApiId: !Ref A, RouteKey: go, Target: integrations/I } }
";

#[test]
fn no_reply_and_no_authorization_is_dropped() {
    let with = |resource: &str| api_of(&format!("{SECTIONS}{RESOURCES}  {resource}"), &[]);
    let response =
        "B: { Type: AWS::ApiGatewayV2::RouteResponse, Properties: { ApiId: !Ref A, RouteId: R } }";
    let route = &with(response).unwrap()["routes"]["go"];
    assert_eq!(route["route_response_selection_expression"], "$default");
    let error = with(&response.replace("RouteId: R", "RouteId: X")).unwrap_err();
    assert_eq!(error, "B: route_id: is not in this file");
    let connect = "C: { Type: AWS::ApiGatewayV2::Route, Condition: Perhaps }";
    assert!(with(connect).unwrap_err().starts_with("C: condition: `N` is not known"));
    assert!(with("Fn::ForEach::X: [a, [b], { c: { Type: AWS::ApiGatewayV2::Route } }]").is_err());
}

#[test]
fn only_routes_for_messages_are_concurrent() {
    let connect = "  C: { Type: AWS::ApiGatewayV2::Route, Properties: { ApiId: !Ref A, RouteKey: $connect } }";
    let routes = &api_of(&format!("{RESOURCES}{connect}"), &[]).unwrap()["routes"];
    assert_eq!(routes["go"]["concurrent"], true);
    assert_eq!(routes["$connect"].as_object().map(serde_json::Map::len), Some(0));
}

#[test]
fn a_route_fails_if_a_part_of_it_is_unknown() {
    for (properties, expected) in [
        ("ApiId: !If [Perhaps, !Ref A, other]", "C: api_id: `N` is not known"),
        ("ApiId: !Ref A, Target: integrations/other", "C: target: is not an integration"),
        ("ApiId: !Ref A, Fn::Transform: { Name: AWS::Include }", "C: `Fn::Transform`"),
        ("ApiId: !Ref A, AuthorizationType: '{{resolve:ssm:x}}'", "C: authorization_type: `{{"),
    ] {
        let template = format!(
            "{SECTIONS}{RESOURCES}  C: {{ Type: AWS::ApiGatewayV2::Route, Properties: {{ RouteKey: $connect, {properties} }} }}"
        );
        let error = api_of(&template, &[]).unwrap_err();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn a_function_keeps_the_account_that_is_written() {
    let uri =
        "AWS_PROXY, IntegrationUri: !Sub 'arn:aws:lambda:${AWS::Region}:999999999999:function:f'";
    let error = api_of(&RESOURCES.replace("MOCK", uri), &[]).unwrap_err();
    assert!(error.contains("`AWS::Region` is not known"), "{error}");
}

#[test]
fn an_access_log_keeps_its_other_variables() {
    for (format, expected) in [
        ("$context.requestId $context.httpMethod $context.protocol", "$context.requestId - -"),
        (
            r#"{"a":"$context.requestId","b":$context.none}"#,
            r#"{"a":"$context.requestId","b":null}"#,
        ),
    ] {
        let stage = format!(
            "{RESOURCES}  S: {{ Type: AWS::ApiGatewayV2::Stage, \
             Properties: {{ ApiId: !Ref A, StageName: s, AccessLogSettings: {{ Format: '{format}' }} }} }}"
        );
        let api = api_of(&stage, &[]).unwrap();
        assert_eq!(api["stages"]["s"]["access_log_settings"]["format"], expected);
    }
}

#[test]
fn the_name_of_a_queue_is_in_its_url() {
    let name = stage_name("!GetAtt Q.QueueName", "", &[("Q", "https://sqs.example/1/jobs-7Q")]);
    assert_eq!(name.as_deref(), Ok("jobs-7Q"));
}

#[test]
fn each_condition_is_evaluated_once() {
    let nested = (0..12)
        .map(|n| format!("  c{n}: !And [{}]\n", format!("!Condition c{}, ", n + 1).repeat(10)));
    let sections = format!("Conditions:\n{}  c12: !Equals [1, 1]", nested.collect::<String>());
    assert_eq!(stage_name("!If [c0, a, b]", &sections, &[]).as_deref(), Ok("a"));
}

#[test]
fn an_api_of_sam_is_converted_with_its_authorizer() {
    let template = "
Globals: { WebSocketApi: { RouteSelectionExpression: $request.body.op } }
Resources:
  A:
    Type: AWS::Serverless::WebSocketApi
    Properties:
      Auth: { AuthType: CUSTOM, AuthArn: door, IdentitySource: [route.request.header.Key] }
      Routes:
        $connect: { FunctionArn: hello }
        go: { FunctionArn: work, RouteResponseSelectionExpression: $default }
";
    let api = api_of(template, &[]).unwrap();
    assert_eq!(api["route_selection_expression"], "$request.body.op");
    assert_eq!(api["stages"], json!({ "default": { "clients": ["plain"] } }));
    assert_eq!(api["routes"]["$connect"]["authorizer_id"], "AConnectAuthorizer");
    assert_eq!(api["authorizers"]["AConnectAuthorizer"]["authorizer_uri"], "door");
    let route = json!({ "concurrent": true, "target": "integrations/AGoIntegration" });
    assert_eq!(api["routes"]["go"], route, "SAM creates no route response");
    assert_eq!(api["integrations"]["AGoIntegration"]["integration_uri"], "work");
    let error = api_of(&template.replace("AuthType: CUSTOM, ", ""), &[]).unwrap_err();
    assert!(error.contains("authorization_type"), "{error}");
}

/// A plan with two instances of a module. Each has two functions, and an integration with these
/// expressions.
fn plan(expressions: &Value, unknown: &Value) -> String {
    const INTEGRATION: &str = "aws_apigatewayv2_integration";
    let instance = |key: &str| {
        let shown = |kind: &str, index: &str, values| {
            let address = format!(r#"module.m["{key}"].{kind}.x{index}"#);
            json!({ "address": address, "type": kind, "name": "x", "values": values })
        };
        let function = |name: &str| {
            let values = json!({ "function_name": format!("{key}-{name}") });
            shown("aws_lambda_function", &format!(r#"["{name}"]"#), values)
        };
        json!({ "address": format!(r#"module.m["{key}"]"#), "resources": [
            shown("aws_apigatewayv2_api", "", json!({ "protocol_type": "WEBSOCKET" })),
            function("a"),
            function("b.c"),
            shown(INTEGRATION, r#"["b.c"]"#, json!({ "integration_type": "AWS" })),
        ] })
    };
    let (mut expressions, mut unknown) = (expressions.clone(), unknown.clone());
    expressions["api_id"] =
        json!({ "references": ["aws_apigatewayv2_api.x.id", "aws_apigatewayv2_api.x"] });
    unknown["api_id"] = true.into();
    let change = |key| {
        let address = format!(r#"module.m["{key}"].{INTEGRATION}.x["b.c"]"#);
        json!({ "address": address, "change": { "after_unknown": unknown } })
    };
    let module =
        json!({ "resources": [{ "type": INTEGRATION, "name": "x", "expressions": expressions }] });
    json!({
        "planned_values": { "root_module": { "child_modules": [instance("p"), instance("q")] } },
        "resource_changes": [change("p"), change("q")],
        "configuration": { "root_module": { "module_calls": { "m": { "module": module } } } },
    })
    .to_string()
}

#[test]
fn a_reference_of_a_plan_leads_to_its_own_instance_or_fails() {
    let function = |references: &[&str]| {
        let expressions = json!({ "integration_uri": { "references": references } });
        let apis = apis_of(&plan(&expressions, &json!({ "integration_uri": true })), &[])?;
        Ok::<_, String>(apis["m-q-x"]["integrations"]["m-q-x-b-c"]["integration_uri"].clone())
    };
    let [all, a, b] =
        ["", r#"["a"]"#, r#"["b.c"]"#].map(|key| format!("aws_lambda_function.x{key}"));
    assert_eq!(function(&[&format!("{b}.arn"), &b, &all]).unwrap(), "q-b.c");
    assert_eq!(function(&[&a, &all]).unwrap(), "q-a");
    assert_eq!(function(&[&all, "each.key"]).unwrap(), "q-b.c");
    for unclear in [
        &[&*all, "var.which"][..],
        &[&a, &all, &b, &all],
        &["each.value.uri"],
        &["local.other", &a],
        &[&format!("{a}.qualified_arn")],
    ] {
        let error = function(unclear).unwrap_err();
        assert!(error.contains(r#"x["b.c"].integration_uri=VALUE"#), "{error}");
    }
}

#[test]
fn a_template_that_is_unknown_until_apply_must_be_given() {
    let expressions = json!({ "request_templates": { "references": ["aws_sns_topic.x.arn"] } });
    for unknown in [json!(true), json!({ "$default": true })] {
        let plan = plan(&expressions, &json!({ "request_templates": unknown }));
        assert!(apis_of(&plan, &[]).unwrap_err().contains(": request_templates: "));
        let name = |key| {
            format!(r#"module.m["{key}"].aws_apigatewayv2_integration.x["b.c"].request_templates"#)
        };
        let (p, q) = (name("p"), name("q"));
        let given = [(&*p, r#"{"$default":"p"}"#), (&*q, r#"{"$default":"q"}"#)];
        let api = api_of(&plan, &given).unwrap();
        assert_eq!(api["integrations"]["m-p-x-b-c"]["request_templates"]["$default"], "p");
    }
}

#[test]
fn stacks_may_import_from_each_other_and_repeat_logical_ids() {
    let first = format!(
        "{RESOURCES}Outputs:\n  \
         Id: {{ Value: !Ref A, Export: {{ Name: !Sub '${{AWS::StackName}}-id' }} }}\n  \
         Loop: {{ Value: !ImportValue loop, Export: {{ Name: loop }} }}\n"
    );
    let api_with = |id: &str, given: &[(&str, &str)]| {
        let second = RESOURCES
            .lines()
            .filter(|line| !line.starts_with("  A:"))
            .collect::<Vec<_>>()
            .join("\n");
        let second = second
            .replace("!Ref A", id)
            .replace("go", "stop")
            .replace("integrations/I", "!Sub 'integrations/${I}'");
        let given = given.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let files = [
            InputFile { name: "one".to_owned(), text: first.clone(), parameters: given.collect() },
            InputFile { name: "two".to_owned(), text: second, parameters: Parameters::default() },
        ];
        match super::convert(&files) {
            Ok(converted) => Ok(converted.definition["apis"]["A"]["routes"].clone()),
            Err(ImportError::Unresolved(errors)) => {
                Err(errors.iter().map(ToString::to_string).collect::<Vec<_>>())
            }
            Err(error) => panic!("{error}"),
        }
    };
    let routes = json!({ "go": { "concurrent": true, "target": "integrations/I" }, "stop": { "concurrent": true, "target": "integrations/I-2" } });
    assert_eq!(api_with("!ImportValue shop-id", &[("AWS::StackName", "shop")]), Ok(routes.clone()));
    assert_eq!(api_with("x7k2p9", &[("A", "x7k2p9")]), Ok(routes));
    let errors = api_with("!ImportValue shop-id", &[]).unwrap_err();
    assert!(errors[0].starts_with("two: I: api_id: `shop-id` is not known"), "{errors:?}");
    assert!(errors.last().unwrap().starts_with("one: Id: export: `AWS::StackName`"), "{errors:?}");
    assert!(api_with("!ImportValue loop", &[]).unwrap_err()[0].ends_with("refers to itself"));
}

#[test]
fn an_export_of_pulumi_is_converted_with_its_blocks_and_secrets() {
    let resource = |kind: &str, name: &str, mut outputs: Value| {
        outputs["apiId"] = "x7".into();
        let (kind, id) = (format!("aws:apigatewayv2/any:{kind}"), name.replace("live", "x7"));
        json!({ "urn": format!("urn:pulumi:test::shop::{kind}::{name}"), "type": kind, "id": id, "outputs": outputs })
    };
    let export = |secret: &str| {
        let secret = json!({ "4dabf18193072939515e22adb298388d": "", secret: "\"s\"" });
        let limits =
            json!({ "routeKey": "$connect", "throttlingRateLimit": 5, "throttlingBurstLimit": 9 });
        let required =
            json!({ "requestParameterKey": "route.request.header.Key", "required": true });
        let mut replaced = resource("Stage", "old", json!({ "name": "old" }));
        replaced["delete"] = true.into();
        let resources = [
            resource("Api", "live", json!({ "protocolType": "WEBSOCKET" })),
            resource(
                "Integration",
                "greet",
                json!({ "integrationType": "MOCK", "timeoutMilliseconds": 900 }),
            ),
            resource(
                "Route",
                "in",
                json!({ "routeKey": "$connect", "requestParameters": [required] }),
            ),
            resource("Route", "hi", json!({ "routeKey": "hi", "target": "integrations/greet" })),
            resource("RouteResponse", "back", json!({ "routeId": "hi" })),
            resource(
                "Stage",
                "main",
                json!({
                    "name": "$default",
                    "defaultRouteSettings": { "throttlingRateLimit": 0, "throttlingBurstLimit": 0 },
                    "routeSettings": [limits],
                    "stageVariables": { "myKey": secret, "__defaults": [] },
                }),
            ),
            replaced,
        ];
        json!({ "deployment": { "resources": resources } }).to_string()
    };
    let expected = json!({
        "integrations": { "greet": { "integration_type": "MOCK", "timeout_in_millis": 900 } },
        "routes": {
            "$connect": { "request_parameters": { "route.request.header.Key": { "required": true } } },
            "hi": { "concurrent": true, "target": "integrations/greet", "route_response_selection_expression": "$default" },
        },
        "stages": { "$default": {
            "clients": ["plain"],
            "stage_variables": { "myKey": "s" },
            "route_settings": { "$connect": { "throttling_rate_limit": 5, "throttling_burst_limit": 9 } },
        } },
    });
    assert_eq!(api_of(&export("plaintext"), &[]), Ok(expected));
    assert!(api_of(&export("ciphertext"), &[]).unwrap_err().ends_with("--show-secrets"));
}

#[test]
fn an_export_of_two_templates_and_a_no_break_space_in_a_type_are_errors() {
    let file = |text: String| InputFile {
        name: "file".to_owned(),
        text,
        parameters: Parameters::default(),
    };
    let errors = |texts: Vec<String>| {
        let files: Vec<_> = texts.into_iter().map(file).collect();
        format!("{:?}", super::convert(&files).err())
    };
    let exporter =
        format!("{RESOURCES}Outputs: {{ Id: {{ Value: !Ref A, Export: {{ Name: id }} }} }}\n");
    let importer = "Resources: { B: { Type: AWS::ApiGatewayV2::Route, \
                    Properties: { ApiId: !ImportValue id, RouteKey: b } } }";
    let twice = errors(vec![exporter.clone(), exporter, importer.to_owned()]);
    assert!(twice.contains("two templates export `id`"), "{twice}");
    let spaced = errors(vec![RESOURCES.replace("::Route", "::Route\u{a0}")]);
    assert!(spaced.contains("no-break space"), "{spaced}");
}

#[test]
fn a_reserved_id_is_replaced_by_the_name_if_that_is_free() {
    for (name, expected) in
        [("board", "board"), ("a board", "Api-ws"), ("client", "Api-ws"), ("Shop", "Shop-2")]
    {
        let template = format!(
            "Resources:\n  \
             Api: {{ Type: AWS::ApiGatewayV2::Api, Properties: {{ ProtocolType: WEBSOCKET, Name: {name} }} }}\n  \
             Shop: {{ Type: AWS::ApiGatewayV2::Api, Properties: {{ ProtocolType: WEBSOCKET }} }}\n  \
             M: {{ Type: AWS::ApiGatewayV2::ApiMapping, Properties: {{ ApiId: !Ref Api, Stage: prod, DomainName: a.test }} }}\n"
        );
        let Conversion { definition, notes, .. } =
            convert(&template, &Parameters::default()).unwrap();
        assert_eq!(definition["apis"][expected]["name"], name);
        assert!(definition["apis"]["Shop"]["name"].is_null());
        assert_eq!(definition["domain_names"]["a.test"]["api_mappings"][0]["api_id"], expected);
        assert!(notes[0].text.ends_with(&format!("has the ID `{expected}`")), "{notes:?}");
    }
}
