//! Errors in API definitions name the line, the key and the rule.

use tempfile::TempDir;

use crate::Config;
use crate::api::Authorization;

/// The node's settings, which precede the definitions.
const NODE: &str = "\
node: { id: 0, data_dir: data }
cluster: { name: test, initial_voters: [{ id: 0, address: '127.0.0.1:1' }] }
fabric: { advertise: '127.0.0.1:1', ca_file: a, cert_file: b, key_file: c }
edge: { listen: '127.0.0.1:0' }
api: { listen: '127.0.0.1:0' }
apis:
  chat:
    route_selection_expression: $request.body.action
";
const SERVER: &str = "integration_type: HTTP, integration_uri: 'http://h/x'";
const FUNCTION: &str = "integration_type: AWS, integration_uri: chat";
const SERVICE: &str =
    "integration_type: AWS, integration_uri: 'arn:aws:apigateway:us-east-1:sqs:path/1";
const MOCK: &str =
    "integration_type: MOCK, request_templates: { $default: '{\"statusCode\":200}' }";

/// Integrations with one error each: the definition, the error's key, and a part of its text.
const INTEGRATIONS: &[(&str, &str, &str)] = &[
    ("@SERVER, request_templates: { $default: '#if(' }", ".request_templates.$default", "line 1"),
    (
        "@SERVER, request_templates: { a: x }, template_selection_expression: '$a'",
        ".template_selection_expression",
        "unknown variable",
    ),
    (
        "@SERVER, integration_responses: { '/(/': {} }",
        ".integration_responses./(/",
        "unsupported regular expression",
    ),
    (
        "@SERVER, integration_responses: { '$x': {} }",
        ".integration_responses.$x",
        "except $default",
    ),
    (
        "@SERVER, integration_responses: { a: { response_templates: { $default: '#set(' } } }",
        ".integration_responses.a.response_templates.$default",
        "line 1",
    ),
    (
        "@SERVER, integration_responses: { a: { response_parameters: { x: y } } }",
        ".integration_responses.a.response_parameters.x",
        "route.response.header.NAME",
    ),
    (
        "@SERVER, integration_responses: { a: { x: y } }",
        ".integration_responses.a.x",
        "unknown field",
    ),
    ("@SERVER, passthrough_behavior: SOMETIMES", ".passthrough_behavior", "unknown variant"),
    ("@SERVER, content_handling_strategy: X", ".content_handling_strategy", "unknown variant"),
    ("@SERVER, timeout_in_millis: 49", ".timeout_in_millis", "at least 50, or none"),
    ("@SERVER, timeout_in_millis: never", ".timeout_in_millis", "the word none"),
    ("@SERVER, mock_response: {}", ".mock_response", "not valid for an integration of type Http"),
    (
        "@SERVER, request_parameters: { integration.request.header.Host: \"'x'\" }",
        ".request_parameters.integration.request.header.Host",
        "cannot be set",
    ),
    (
        "@SERVER, request_parameters: { integration.request.header.A: \"'a\\r\\nB: c'\" }",
        ".request_parameters.integration.request.header.A",
        "must not contain control characters",
    ),
    ("@SERVER, payload_format_version: 2.0", ".payload_format_version", "must be 1.0"),
    ("@SERVER, connection_type: VPN", ".connection_type", "unknown variant"),
    (
        "@FUNCTION, credentials_arn: 'arn:aws:iam::*:user/*'",
        ".credentials_arn",
        "cannot be the client's credentials",
    ),
    (
        "@SERVER, request_parameters: { integration.request.path.id: \"'x'\" }",
        ".integration_uri",
        "the URI has no `{id}`",
    ),
    (
        "integration_type: HTTP, integration_uri: 'http://h/{id}'",
        ".integration_uri",
        "`{id}` has no value",
    ),
    (
        "integration_type: HTTP, integration_uri: 'http://h/x?{id}'",
        ".integration_uri",
        "in the path",
    ),
    ("integration_type: HTTP, integration_uri: 'http://{h}/x'", ".integration_uri", ""),
    (
        "integration_type: HTTP, integration_uri: 'file:///etc/passwd'",
        ".integration_uri",
        "must be an http or https URL",
    ),
    (
        "integration_type: HTTP, integration_uri: 'gopher://h/x'",
        ".integration_uri",
        "must be an http or https URL",
    ),
    (
        "integration_type: HTTP, integration_uri: 'http://user:hunter2@h/x'",
        ".integration_uri",
        "contains a user name or a password",
    ),
    ("integration_type: HTTP", ".integration_uri", "is required"),
    (
        "integration_type: AWS, integration_uri: 'http://h'",
        ".integration_uri",
        "a Lambda function's name or ARN",
    ),
    (
        "integration_type: AWS, integration_uri: 'arn:aws:apigateway:us-east-1:sqs:SendMessage'",
        ".integration_uri",
        "not an ARN of the form arn:aws:apigateway:REGION:SERVICE:action/ACTION",
    ),
    (
        "integration_type: AWS, integration_uri: 'arn:aws:apigateway:us-east-1:s3:path/{key}'",
        ".integration_uri",
        "the service `s3` is not supported; use one of lambda, dynamodb, events",
    ),
    ("@SERVICE/{queue}'", ".integration_uri", "`{queue}` has no value"),
    (
        "@SERVICE', request_parameters: { integration.request.header.Authorization: \"'x'\" }",
        ".request_parameters.integration.request.header.Authorization",
        "the node signs the call",
    ),
    (
        "@FUNCTION, request_parameters: { integration.request.header.Authorization: \"'x'\" }",
        ".request_parameters.integration.request.header.Authorization",
        "only these headers",
    ),
    (
        "@FUNCTION, request_parameters: { integration.request.querystring.a: \"'x'\" }",
        ".request_parameters.integration.request.querystring.a",
        "only these headers",
    ),
    (
        "integration_type: GRPC, integration_uri: 'http://h', request_parameters: { a: b }",
        ".request_parameters",
        "not valid for an integration of type Grpc",
    ),
    ("@MOCK, mock_response: { echo: true }", ".mock_response", "not both"),
    (
        "integration_type: MOCK, integration_responses: { $default: {} }",
        ".request_templates",
        "statusCode",
    ),
    (
        "integration_type: MOCK, passthrough_behavior: NEVER",
        ".passthrough_behavior",
        "without templates",
    ),
];

#[test]
fn errors_in_integrations_name_the_key_and_the_rule() {
    for (integration, key, rule) in INTEGRATIONS {
        let integration = integration.replace("@SERVER", SERVER).replace("@SERVICE", SERVICE);
        let integration = integration.replace("@FUNCTION", FUNCTION).replace("@MOCK", MOCK);
        let definition = format!(
            "    integrations:\n      x: {{ {integration} }}\n    stages: {{ dev: {{}} }}\n"
        );
        assert_fault(&definition, &format!("apis.chat.integrations.x{key}"), rule);
    }
}

#[test]
fn keys_that_api_gateway_ignores_are_accepted_with_a_warning() {
    for (integration, key) in [
        ("@SERVER, template_selection_expression: a", "template_selection_expression"),
        (
            "integration_type: AWS_PROXY, integration_uri: chat, request_templates: { a: b }",
            "request_templates",
        ),
        (
            "integration_type: AWS_PROXY, integration_uri: chat, integration_responses: { $default: {} }",
            "integration_responses",
        ),
        (
            "integration_type: HTTP_PROXY, integration_uri: 'http://h', passthrough_behavior: NEVER",
            "passthrough_behavior",
        ),
        ("@MOCK, integration_method: POST", "integration_method"),
    ] {
        let integration = integration.replace("@SERVER", SERVER).replace("@MOCK", MOCK);
        let definition = format!(
            "    integrations:\n      x: {{ {integration} }}\n    stages: {{ dev: {{}} }}\n"
        );
        let warnings = load(&definition).unwrap();
        let [warning] = &warnings[..] else { panic!("{integration}: {warnings:?}") };
        let expected = format!(": apis.chat.integrations.x.{key}: has no effect");
        assert!(warning.starts_with("node.yaml:") && warning.contains(&expected), "{warning}");
    }
}

#[test]
fn settings_that_only_api_gateway_needs_are_accepted_with_a_warning() {
    let definition = "    protocol_type: WEBSOCKET\n    version: '1'\n    ip_address_type: dualstack\n    \
         routes:\n      $connect: { authorization_type: CUSTOM, authorizer_id: a }\n      \
         $disconnect: {}\n      $default:\n        target: integrations/x\n        route_responses:\n          \
         $default: { response_models: {}, response_parameters: {}, model_selection_expression: a }\n    \
         authorizers:\n      a: { name: a, authorizer_type: REQUEST, authorizer_uri: f, \
         authorizer_credentials_arn: b, identity_validation_expression: c }\n    integrations:\n      \
         x: { integration_type: HTTP_PROXY, integration_uri: 'http://h', connection_type: VPC_LINK, \
         connection_id: d, credentials_arn: 'arn:aws:iam::1:role/e' }\n    stages:\n      dev:\n        \
         access_policy_id: a\n        auto_deploy: true\n        client_certificate_id: b\n        \
         deployment_id: c\n        access_log_settings: { destination_arn: d, format: $context.requestId }\n        \
         default_route_settings: { logging_level: INFO, data_trace_enabled: true, \
         detailed_metrics_enabled: 'true' }\n        \
         route_settings: { $disconnect: { logging_level: INFO } }\n\
         domain_names:\n  a.test:\n    api_mappings: [{ api_id: chat, stage: dev }]\n    tags: { a: b }\n    routing_mode: API_MAPPING_ONLY\n    \
         domain_name_configurations: [{ certificate_arn: a }]\n";
    let warnings = load(definition).unwrap();
    let warned: Vec<_> = warnings
        .iter()
        .map(|warning| {
            let (key, _) = warning.split_once(": has no effect").expect(warning);
            let (_, key) = key.split_once(": ").expect(warning);
            key.trim_start_matches("apis.chat.")
        })
        .collect();
    let expected = [
        "ip_address_type",
        "routes.$default.route_responses.$default.response_models",
        "routes.$default.route_responses.$default.response_parameters",
        "routes.$default.route_responses.$default.model_selection_expression",
        "authorizers.a.authorizer_credentials_arn",
        "authorizers.a.identity_validation_expression",
        "integrations.x.connection_id",
        "integrations.x.credentials_arn",
        "stages.dev.access_policy_id",
        "stages.dev.auto_deploy",
        "stages.dev.client_certificate_id",
        "stages.dev.deployment_id",
        "stages.dev.access_log_settings.destination_arn",
        "stages.dev.default_route_settings.logging_level",
        "stages.dev.default_route_settings.data_trace_enabled",
        "stages.dev.default_route_settings.detailed_metrics_enabled",
        "stages.dev.route_settings.$disconnect.logging_level",
        "domain_names.a.test.routing_mode",
        "domain_names.a.test.domain_name_configurations",
    ];
    assert_eq!(warned, expected);
    let expected = "stages.dev.auto_deploy: has no effect: nodes use definitions as soon as their file changes";
    assert!(warnings.iter().any(|warning| warning.ends_with(expected)), "{warnings:#?}");
}

#[test]
fn mutual_tls_of_a_domain_name_is_not_ignored() {
    let definition = "    stages: { dev: {} }\ndomain_names:\n  a.test:\n    api_mappings: []\n    \
         mutual_tls_authentication: { truststore_uri: 's3://a/b' }\n";
    let error = load(definition).expect_err("clients without a certificate could connect");
    let expected = "13:32: domain_names.a.test.mutual_tls_authentication: is not supported";
    assert!(error.contains(expected), "{error}");
}

#[test]
fn names_descriptions_and_tags_are_accepted() {
    let definition = "    name: Chat\n    description: a\n    tags: { team: b }\n    routes:\n      \
         $connect: { operation_name: Connect, authorization_type: NONE }\n      $disconnect: {}\n    integrations:\n      \
         x: { description: c, integration_type: MOCK }\n    \
         stages: { dev: { description: d, tags: { e: f } } }\n";
    assert_eq!(load(definition), Ok(Vec::new()));
}

#[test]
fn all_errors_are_reported_at_once() {
    let definition = "    colour: red\n    routes:\n      a: { target: integrations/none }\n      \
         b: { request_models: { $default: Other } }\n    integrations:\n      \
         x: { integration_type: HTTP, integration_uri: 'ftp://h', payload_format_version: 2.0 }\n    \
         stages:\n      dev: { size: 3, stage_variables: { a-b: c } }\nlog: { filtre: info }\n";
    let error = load(definition).expect_err("it has errors");
    let found: Vec<_> =
        error.split("; node.yaml:").map(|error| error.trim_start_matches("node.yaml:")).collect();
    let expected = [
        ("9:13", "apis.chat.colour: unknown field"),
        ("11:20", "apis.chat.routes.a.target: unknown integration `integrations/none`"),
        ("12:10", "apis.chat.routes.b.target: is required"),
        ("12:40", "apis.chat.routes.b.request_models.$default: unknown model `Other`"),
        ("14:53", "apis.chat.integrations.x.integration_uri: must be an http or https URL"),
        ("14:88", "apis.chat.integrations.x.payload_format_version: must be 1.0"),
        ("16:20", "apis.chat.stages.dev.size: unknown field"),
        ("16:47", "apis.chat.stages.dev.stage_variables.a-b: invalid name"),
        ("17:16", "log.filtre: unknown field"),
    ];
    assert_eq!(found.len(), expected.len(), "{found:#?}");
    for (found, (place, rule)) in found.iter().zip(expected) {
        assert!(found.starts_with(&format!("{place}: {rule}")), "{place}: {rule}: {found}");
    }
}

#[test]
fn errors_that_only_follow_from_another_are_not_reported() {
    for (definition, expected) in [
        ("    stages: 7\n", "apis.chat.stages: invalid type: integer `7`, expected a map"),
        (
            "    models: { A: { schema: [] } }\n    routes:\n      a: { target: integrations/x, request_models: \
          { $default: A } }\n    integrations: { x: { integration_type: MOCK } }\n    stages: { dev: {} }\n",
            "apis.chat.models.A.schema: ",
        ),
    ] {
        let error = load(definition).expect_err(definition);
        assert!(error.contains(expected) && !error.contains("; "), "{error}");
    }
}

#[test]
fn errors_in_routes_name_the_key_and_the_rule() {
    for (route, key, rule) in [
        ("route_responses: { other: {} }", ".route_responses.other", "only valid key is $default"),
        ("route_responses: { $default: { x: y } }", ".route_responses.$default.x", "unknown field"),
        (
            "route_response_selection_expression: a",
            ".route_response_selection_expression",
            "must be $default",
        ),
        ("route_responses: { $default: {} }", ".target", "no integration_responses"),
        (
            "request_models: { $default: Other }",
            ".request_models.$default",
            "unknown model `Other`",
        ),
        ("request_models: { a: Join }", ".request_models.a", "is never selected"),
        (
            "request_parameters: { route.request.header.a: {} }",
            ".request_parameters.route.request.header.a",
            "only valid on $connect",
        ),
        ("model_selection_expression: a", ".model_selection_expression", "no request_models"),
        (
            "request_models: { a: Join }, model_selection_expression: '${request.body.a'",
            ".model_selection_expression",
            "without `}`",
        ),
    ] {
        let definition = format!(
            "    routes: {{ join: {{ target: integrations/x, {route} }} }}\n    \
             integrations: {{ x: {{ {SERVER} }} }}\n    models: {{ Join: {{ schema: {{}} }} }}\n    \
             stages: {{ dev: {{}} }}\n"
        );
        assert_fault(&definition, &format!("apis.chat.routes.join{key}"), rule);
    }
    let connect = |more: &str| {
        format!(
            "    routes: {{ $connect: {{ target: integrations/x{more} }} }}\n    \
             integrations: {{ x: {{ {SERVER} }} }}\n    models: {{ Join: {{ schema: {{}} }} }}\n    \
             stages: {{ dev: {{}} }}\n"
        )
    };
    assert_fault(&connect(""), "apis.chat.routes.$connect.target", "no integration_responses");
    let with_models = connect(", request_models: { $default: Join }")
        .replace("'http://h/x'", "'http://h/x', integration_responses: { $default: {} }");
    assert_fault(
        &with_models,
        "apis.chat.routes.$connect.request_models.$default",
        "routes for messages",
    );
    let concurrent = connect(", concurrent: true")
        .replace("'http://h/x'", "'http://h/x', integration_responses: { $default: {} }");
    assert_fault(
        &concurrent,
        "apis.chat.routes.$connect.concurrent",
        "only valid on routes for messages",
    );
    for (name, value, below, rule) in [
        ("route.request.body.a", "{}", "", "route.request.querystring.NAME"),
        ("route.request.header.a b", "{}", "", "invalid name"),
        ("route.request.header.a", "{ requird: true }", ".requird", "unknown field"),
    ] {
        let more = format!(", request_parameters: {{ '{name}': {value} }}");
        let declaring = connect(&more)
            .replace("'http://h/x'", "'http://h/x', integration_responses: { $default: {} }");
        let key = format!("apis.chat.routes.$connect.request_parameters.{name}{below}");
        assert_fault(&declaring, &key, rule);
    }
}

#[test]
fn errors_in_route_selection_expressions_name_the_rule() {
    for (expression, rule) in [
        ("$request.body", "path is empty"),
        ("${request.body.action", "without `}`"),
        ("$request.header.x", "has no value here"),
        ("$context.routeKey", "unknown variable"),
        ("$request.body.a[?(@.b)]", "filter"),
        ("a\\b", "backslash"),
        ("", "empty"),
    ] {
        let definition = "    stages: { dev: {} }\n";
        let written = NODE.replace("$request.body.action", &format!("'{expression}'"));
        let error = load_as(&format!("{written}{definition}")).expect_err(expression);
        assert!(error.starts_with("node.yaml:8:33: "), "{error}");
        assert!(error.contains(": apis.chat.route_selection_expression: "), "{error}");
        assert!(error.contains(rule), "{rule}: {error}");
    }
}

#[test]
fn errors_in_models_name_the_key_and_the_rule() {
    for (name, model, key, rule) in [
        ("A", "schema: { type: objekt }", ".schema", "at /type"),
        ("A", "schema: { $ref: 'http://h/x' }", ".schema", "draft 4"),
        ("A", "schema: { properties: { a: { pattern: '(?=a)' } } }", ".schema", "pattern"),
        ("A", "schema: []", ".schema", "an object"),
        ("A", "schema: '{'", ".schema", "EOF"),
        ("A", "schema_file: missing.json", ".schema_file", "missing.json"),
        ("A", "schema_file: broken.json", ".schema_file", "broken.json"),
        ("A", "schema_file: list.yaml", ".schema_file", "an object"),
        ("A", "schema: {}, schema_file: list.yaml", "", "not both"),
        ("A", "description: x", "", "either schema or schema_file"),
        ("A", "schema: {}, content_type: text/xml", ".content_type", "application/json"),
        ("A", "schema: {}, x: y", ".x", "unknown field"),
        ("A-B", "schema: {}", "", "A-Z, a-z and 0-9"),
    ] {
        let definition =
            format!("    models: {{ {name}: {{ {model} }} }}\n    stages: {{ dev: {{}} }}\n");
        assert_fault(&definition, &format!("apis.chat.models.{name}{key}"), rule);
    }
    let lenient = "    disable_schema_validation: true\n    models: { A: { schema: { type: objekt } } }\n    \
                   stages: { dev: {} }\n";
    load(lenient).unwrap();
}

#[test]
fn schema_files_are_relative_to_the_definition() {
    let definition = "    models:\n      A: { schema_file: good.json, content_type: application/json }\n      \
                      B: { schema_file: good.yaml, description: the same }\n      \
                      C: { schema: '{ \"type\": \"string\" }' }\n    stages: { dev: {} }\n";
    load(definition).unwrap();
}

#[test]
fn parts_that_nothing_selects_get_a_warning() {
    let templates = |expression: &str, keys: &str| {
        format!("template_selection_expression: '{expression}', request_templates: {{ {keys} }}")
    };
    for (more, expected) in [
        (templates("\\$default", "\\$default: x"), ""),
        (templates("\\$default", "$default: x, \\$default: x"), "request_templates.\\$default"),
        (templates("\\$default", "application/json: x"), "request_templates.application/json"),
        (templates("a", "a: x, $default: x"), "request_templates.$default"),
        (templates("v${request.body.a}-${request.body.b}!", "v1-2!: x, v-!: x, $default: x"), ""),
        (templates("v${request.body.a}-${request.body.b}!", "v12!: x"), "request_templates.v12!"),
        ("request_templates: { application/json: x }".to_owned(), ""),
        ("request_templates: { a: x }".to_owned(), "request_templates.a"),
        ("integration_responses: { '200': {}, /2../: {}, \\$default: {} }".to_owned(), ""),
        ("integration_responses: { 2xx: {} }".to_owned(), "integration_responses.2xx"),
        (
            "integration_responses: { /.*/: {}, /4../: {} }".to_owned(),
            "integration_responses./4../",
        ),
        (
            "integration_responses: { $default: { response_templates: { $default: x } } }"
                .to_owned(),
            "integration_responses.$default.response_templates",
        ),
        (
            "request_parameters: { integration.request.header.A: route.request.header.A }"
                .to_owned(),
            "request_parameters.integration.request.header.A",
        ),
        (
            "request_parameters: { integration.request.header.A: stageVariables.absent }"
                .to_owned(),
            "request_parameters.integration.request.header.A",
        ),
    ] {
        let definition = format!(
            "    routes: {{ go: {{ target: integrations/x }} }}\n    \
             integrations: {{ x: {{ {SERVER}, {more} }} }}\n    stages: {{ dev: {{}} }}\n"
        );
        let warnings = load(&definition).unwrap();
        let keys = warnings.iter().filter_map(|warning| warning.split(": ").nth(1));
        let keys: Vec<_> =
            keys.map(|key| key.trim_start_matches("apis.chat.integrations.x.")).collect();
        assert_eq!(keys.join(" "), expected, "{more}: {warnings:?}");
    }
}

#[test]
fn what_needs_a_body_or_another_status_gets_a_warning() {
    let warnings_of = |route: &str, more: &str| {
        let definition = format!(
            "    routes: {{ {route}: {{ target: integrations/x }} }}\n    \
             integrations: {{ x: {{ {SERVER}, {more} }} }}\n    stages: {{ dev: {{}} }}\n"
        );
        load(&definition).unwrap()
    };
    for more in [
        "request_parameters: { integration.request.header.A: route.request.body.a }",
        "template_selection_expression: $request.body.a, request_templates: { a: x, $default: x }",
    ] {
        let more = &format!("{more}, integration_responses: {{ $default: {{}} }}");
        assert_eq!(warnings_of("go", more), [""; 0]);
        for route in ["$connect", "$disconnect"] {
            let warnings = warnings_of(route, more);
            assert!(matches!(&warnings[..], [one] if one.contains("no body")), "{warnings:?}");
        }
    }
    let warnings = warnings_of(
        "$connect",
        "integration_responses: { /2../: { response_templates: { '200': x, '404': x }, \
         template_selection_expression: '${integration.response.statuscode}' } }",
    );
    assert!(matches!(&warnings[..], [one] if one.contains(".404: is never")), "{warnings:?}");
}

#[test]
fn a_service_that_needs_a_template_gets_a_warning_without_one() {
    for (service, more, warning_count) in [
        ("dynamodb", "", 1),
        ("states", ", passthrough_behavior: WHEN_NO_MATCH", 1),
        ("dynamodb", ", request_templates: { $default: '{}' }", 0),
        ("sqs", "", 0),
    ] {
        let uri = format!("arn:aws:apigateway:us-east-1:{service}:action/Put");
        let definition = format!(
            "    routes: {{ go: {{ target: integrations/x }} }}\n    \
             integrations: {{ x: {{ integration_type: AWS, integration_uri: '{uri}'{more} }} }}\n    \
             stages: {{ dev: {{}} }}\n"
        );
        let warnings = load(&definition).unwrap();
        assert_eq!(warnings.len(), warning_count, "{service}{more}: {warnings:?}");
        assert!(warnings.iter().all(|warning| warning.contains("fails for every message")));
    }
}

#[test]
fn a_history_behind_a_wider_one_gets_a_warning() {
    let history = "[{ groups: a }, { groups: '**' }, { users: b }, { groups: 'room-*' }]";
    let warnings = load(&format!("    stages: {{ dev: {{ history: {history} }} }}\n")).unwrap();
    assert!(matches!(&warnings[..], [one] if one.contains("history[3]: is never")), "{warnings:?}");
}

#[test]
fn routes_and_identity_sources_that_never_match_get_a_warning() {
    let definition = format!(
        "{}    routes: {{ $connect: {{ authorizer_id: a }}, v1: {{ target: integrations/x }}, go: {{ target: integrations/x }} }}\n    \
         authorizers: {{ a: {{ authorizer_type: REQUEST, authorizer_uri: 'http://h/', identity_source: [context.user] }} }}\n    \
         integrations: {{ x: {{ {SERVER} }} }}\n    stages: {{ dev: {{}} }}\n",
        NODE.replace("$request", "v$request")
    );
    let warnings = load_as(&definition).unwrap();
    let [route, source] = &warnings[..] else { panic!("{warnings:?}") };
    assert!(route.contains("routes.go: is never selected"), "{route}");
    assert!(source.contains("identity_source[0]: never has a value"), "{source}");
    assert_eq!(
        load_as(
            &definition.replace("dev: {}", "dev: { clients: [hub], hub_authorization: stage }")
        )
        .unwrap()
        .len(),
        1
    );
}

#[test]
fn an_empty_file_is_named() {
    for empty in ["", "# later\n"] {
        assert!(load_as(empty).unwrap_err().ends_with("the file is empty, or has only comments"));
    }
}

#[test]
fn a_stage_with_a_hub_key_and_an_open_url_must_list_its_clients() {
    let key = |permission| {
        format!(
            "principals: {{ p: {{ permissions: [{permission}], hub_keys: [{{ key_file: key }}] }} }}\n"
        )
    };
    let open = "    stages: { dev: {} }\n";
    assert_fault(&format!("{open}{}", key("chat/*/*")), "apis.chat.stages.dev", "list its clients");
    let signed = "    routes: { $connect: { authorization_type: AWS_IAM } }\n";
    for (definition, permission) in [
        (open.to_owned(), "chat/*/post"),
        (format!("{}{signed}", open.replace("{}", "{ hub_authorization: hub_key }")), "chat/*/*"),
        (open.replace("{}", "{ clients: [plain, hub] }"), "chat/*/*"),
    ] {
        load(&(definition + &key(permission))).unwrap();
    }
}

#[test]
fn a_stage_variable_is_never_taken_as_text() {
    let with = |text: &str| {
        let stage = if text.contains("stages") { "" } else { "    stages: { dev: {} }\n" };
        format!("{stage}{text}\n").replace('@', "${stageVariables.v}")
    };
    for (text, key) in [
        ("    stages: { dev: { presence: ['@'] } }", "apis.chat.stages.dev.presence[0]"),
        (
            "    integrations: { m: { integration_type: MOCK, mock_response: { body: '@' } } }",
            "apis.chat.integrations.m.mock_response.body",
        ),
        (
            "    integrations: { h: { integration_type: HTTP_PROXY, integration_uri: 'http://h', \
             request_parameters: { integration.request.header.A: \"'@'\" } } }",
            "apis.chat.integrations.h.request_parameters.integration.request.header.A",
        ),
        (
            "principals: { p: { permissions: ['*/*/*'], json_web_tokens: [{ claims: { c: '@' }, \
             jwt_configuration: { issuer: 'https://i', audience: [a] } }] } }",
            "principals.p.json_web_tokens[0].claims.c",
        ),
    ] {
        assert_fault(&with(text), key, "cannot have a stage variable");
    }
    let valid = "    integrations: { m: { integration_type: MOCK, description: '@', \
        credentials_arn: '@', request_templates: { $default: '@' } } }";
    load(&with(valid)).unwrap();
}

#[test]
fn stage_variables_are_replaced_in_a_login() {
    let text = format!(
        "{NODE}    routes: {{ $connect: {{ authorizer_id: a }} }}
    authorizers: {{ a: {{ jwt_configuration: {{
      issuer: 'i-@', audience: ['a-@'], required_claims: {{ 'k-@': 'c-@' }}, jwks_uri: 'http://h/@',
      user_claim: 'u-@' }}, groups_claim: 'g-@' }} }}
    stages: {{ dev: {{ stage_variables: {{ v: one }} }}, prod: {{ stage_variables: {{ v: two }} }} }}\n"
    );
    let text = text.replace('@', "${stageVariables.v}");
    let config = config_of(&text).unwrap();
    for (stage, value) in [("dev", "one"), ("prod", "two")] {
        let Authorization::Jwt(login) = &config.apis[0].stages[stage].authorization else {
            panic!("{stage} has no JWT authorizer");
        };
        let rules = &login.jwt.rules;
        let (claim, wanted) = rules.required_claims.first_key_value().unwrap();
        let [user, groups] =
            [&rules.user_claim, &login.groups.claim].map(|set| set.as_ref().unwrap());
        let texts = [&*rules.issuer, &rules.audiences[0], claim, wanted, user, groups];
        assert_eq!(texts, ["i", "a", "k", "c", "u", "g"].map(|name| format!("{name}-{value}")));
        assert_eq!(login.jwt.keys.to_string(), format!("http://h/{value}"));
    }
    let error = load_as(&text.replace("v: two", "w: two")).unwrap_err();
    assert!(error.contains("audience[0]: the stage `prod` has no variable `v`"), "{error}");
    let with_file = text.replace("jwks_uri: 'http://h/", "secret_file: '${stageVariables.w}");
    let error = load_as(&with_file).unwrap_err();
    assert!(error.contains("secret_file: a stage has no variable `w`"), "{error}");
    let error = load_as(&text.replace("required_claims: {", "required_claims: { k-two: d,"));
    assert!(error.unwrap_err().contains("required_claims: names `k-two` twice"));
}

#[test]
fn a_written_limit_applies_to_hubs_even_if_it_equals_the_default() {
    let omitted = format!("{NODE}    stages: {{ dev: {{}} }}\n");
    let config = config_of(&omitted).unwrap();
    let hubs = config.edge.for_hubs();
    assert_eq!((hubs.message_bytes_max.0, hubs.lifetime_s.0), (Some(1 << 20), None));
    assert_eq!(config.api.hub_payload_bytes_max(), 1 << 20);

    let limits = "message_bytes_max: 131072, frame_bytes_max: 32768, idle_timeout_s: 600, \
        lifetime_s: 7200, outbox_bytes_max: 1048576, messages_in_flight_bytes_max: 262144, \
        url_bytes_max: 4096";
    let written = omitted.replace("edge: {", &format!("edge: {{ {limits},"));
    let config =
        config_of(&written.replace("api: {", "api: { payload_bytes_max: 131072,")).unwrap();
    assert_eq!(config.edge.for_hubs(), config.edge);
    assert_eq!(config.api.hub_payload_bytes_max(), 131_072);
}

/// Asserts that loading the definition fails at `key`, with an error that contains `rule`.
fn assert_fault(definition: &str, key: &str, rule: &str) {
    let error = load(definition).expect_err(definition);
    let place = error.split_once(": ").map_or("", |(place, _)| place);
    assert!(error.contains(&format!(": {key}: ")), "{key}: {error}");
    assert!(error.contains(rule), "{rule}: {error}");
    assert!(place.starts_with("node.yaml"), "{error}");
    assert!(!error.contains("hunter2"), "errors must not contain secrets: {error}");
}

/// Loads a configuration with this definition of the API `chat`, and returns the warnings.
fn load(definition: &str) -> Result<Vec<String>, String> {
    load_as(&format!("{NODE}{definition}"))
}

/// Loads a whole configuration, and returns the warnings or the errors.
fn load_as(text: &str) -> Result<Vec<String>, String> {
    Ok(config_of(text)?.warnings.iter().map(ToString::to_string).collect())
}

/// Loads a whole configuration, beside some schema files and a key. Errors and warnings name files
/// without their folder.
fn config_of(text: &str) -> Result<Config, String> {
    let folder = TempDir::new().expect("cannot create a folder");
    for (name, text) in [
        ("node.yaml", text),
        ("broken.json", "{ \"type\": }"),
        ("good.json", "{\n\t\"type\": \"string\"\n}"),
        ("good.yaml", "type: string\n"),
        ("list.yaml", "- a\n"),
        ("key", "a secret of thirty-two bytes or more"),
    ] {
        std::fs::write(folder.path().join(name), text).expect("cannot write a file");
    }
    let environment = [("AWS_REGION".to_owned(), "us-east-1".to_owned())];
    let loaded = Config::load_with(&folder.path().join("node.yaml"), &environment);
    let folder = format!("{}/", folder.path().display());
    let mut config = loaded.map_err(|error| error.to_string().replace(&folder, ""))?;
    for warning in &mut config.warnings {
        warning.file = "node.yaml".into();
        warning.rule = warning.rule.replace(&folder, "");
    }
    Ok(config)
}
