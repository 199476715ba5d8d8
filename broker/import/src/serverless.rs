//! Replaces each `AWS::Serverless::WebSocketApi` of a template with the resources that SAM creates for it, and applies
//! the section `Globals` to functions.

use serde_json::{Map, Value, json};

use crate::gaps::gap;

const STAGE_PROPERTIES: &[&str] =
    &["AccessLogSettings", "DefaultRouteSettings", "RouteSettings", "StageName", "StageVariables"];

pub(super) fn expand(template: &mut Value) {
    let globals = template["Globals"]["WebSocketApi"].as_object().cloned().unwrap_or_default();
    let of_functions = template["Globals"]["Function"].clone();
    let Some(Value::Object(resources)) = template.get_mut("Resources") else { return };
    for written in resources.values_mut().filter(|one| one["Type"] == "AWS::Serverless::Function") {
        let mut properties = of_functions.clone();
        merge(&mut properties, &written["Properties"]);
        written["Properties"] = properties;
    }
    for (id, written) in resources.clone() {
        if written["Type"] != "AWS::Serverless::WebSocketApi" {
            continue;
        }
        let mut properties = Value::Object(globals.clone());
        merge(&mut properties, &written["Properties"]);
        for (name, kind, mut properties) in resources_of(&id, &properties) {
            properties["ApiId"] = if kind == "Api" { Value::Null } else { json!({ "Ref": id }) };
            let kind = format!("AWS::ApiGatewayV2::{kind}");
            let condition = &written["Condition"];
            resources.insert(
                format!("{id}{name}"),
                json!({ "Type": kind, "Condition": condition, "Properties": properties }),
            );
        }
    }
}

/// Merges maps and lists as SAM merges the section `Globals`.
fn merge(base: &mut Value, own: &Value) {
    let is_function = |members: &Map<_, _>| {
        members.keys().any(|key: &String| key == "Ref" || key.starts_with("Fn::"))
    };
    match (base, own) {
        (Value::Object(base), Value::Object(own)) if !is_function(base) && !is_function(own) => {
            own.iter()
                .for_each(|(key, value)| merge(base.entry(key).or_insert(Value::Null), value));
        }
        (Value::Array(base), Value::Array(own)) => base.extend(own.iter().cloned()),
        (base, own) => *base = own.clone(),
    }
}

/// The end of each resource's logical ID, its type, and its properties.
fn resources_of(id: &str, written: &Value) -> Vec<(String, &'static str, Value)> {
    let mut api = Value::Object(written.as_object().cloned().unwrap_or_default());
    api["ProtocolType"] = "WEBSOCKET".into();
    let mut stage = json!({ "StageName": "default" });
    for name in STAGE_PROPERTIES.iter().filter(|name| !written[**name].is_null()) {
        stage[*name] = written[*name].clone();
    }
    let mut resources = vec![(String::new(), "Api", api)];
    let domain = &written["Domain"];
    let paths = match &domain["BasePath"] {
        Value::Array(paths) => paths.clone(),
        path => vec![path.clone()],
    };
    for (index, path) in paths.iter().enumerate().filter(|_| !domain.is_null()) {
        let path = path.as_str().map_or(path.clone(), |path| path.trim_matches('/').into());
        let path = if path == "" { Value::Null } else { path };
        let mapping = json!({ "DomainName": domain["DomainName"], "Stage": stage["StageName"], "ApiMappingKey": path });
        resources.push((format!("-ApiMapping{index}"), "ApiMapping", mapping));
    }
    resources.push(("-Stage".to_owned(), "Stage", stage));
    let (auth, mut routes) =
        (&written["Auth"], written["Routes"].as_object().cloned().unwrap_or_default());
    if !auth.is_null() {
        routes.entry("$connect").or_insert(Value::Null);
    }
    if !auth["AuthArn"].is_null() {
        let authorizer = json!({ "AuthorizerType": "REQUEST", "AuthorizerUri": auth["AuthArn"], "IdentitySource": auth["IdentitySource"] });
        resources.push(("ConnectAuthorizer".to_owned(), "Authorizer", authorizer));
    }
    let computed = || gap("is missing, or inside a function: write it out");
    for (key, written) in routes {
        let mut route = Value::Object(written.as_object().cloned().unwrap_or_default());
        // Other resources may refer to the logical IDs that SAM chooses.
        let mut name = key.replace('$', "").to_lowercase();
        if let Some(first) = name.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        while resources.iter().any(|(other, ..)| *other == format!("{name}Route")) {
            name.push('2');
        }
        if !written.is_null() {
            let function = written.get("FunctionArn").cloned().unwrap_or_else(computed);
            let integration = json!({ "IntegrationType": "AWS_PROXY", "IntegrationUri": function, "TimeoutInMillis": written["IntegrationTimeout"] });
            resources.push((format!("{name}Integration"), "Integration", integration));
            route["Target"] = json!({ "Fn::Join": ["/", ["integrations", { "Ref": format!("{id}{name}Integration") }]] });
        }
        if key == "$connect" && !auth.is_null() {
            let kind = auth["AuthType"].as_str().map(str::to_uppercase);
            route["AuthorizationType"] = kind.map_or_else(computed, Value::from);
            route["AuthorizerId"] = json!({ "Ref": format!("{id}ConnectAuthorizer") });
        }
        route["RouteKey"] = key.into();
        resources.push((format!("{name}Route"), "Route", route));
    }
    resources
}
