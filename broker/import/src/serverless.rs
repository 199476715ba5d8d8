//! Expands the shorthand of AWS SAM (the Serverless Application Model) in a CloudFormation
//! template. Each `AWS::Serverless::WebSocketApi` is replaced with the resources that SAM creates
//! for it, and the section `Globals` is applied to functions.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use crate::gaps::gap;

const STAGE_PROPERTIES: &[&str] =
    &["AccessLogSettings", "DefaultRouteSettings", "RouteSettings", "StageName", "StageVariables"];

/// Applies `Globals` to the template's functions, and expands its SAM APIs in place.
pub(super) fn expand(template: &mut Value) {
    let api_globals = template["Globals"]["WebSocketApi"].as_object().cloned().unwrap_or_default();
    let function_globals = template["Globals"]["Function"].clone();
    let Some(Value::Object(resources)) = template.get_mut("Resources") else { return };

    let functions =
        resources.values_mut().filter(|resource| resource["Type"] == "AWS::Serverless::Function");
    for function in functions {
        let mut properties = function_globals.clone();
        if let Some(own) = function.get("Properties") {
            merge(&mut properties, own);
        }
        function["Properties"] = properties;
    }

    for (id, resource) in resources.clone() {
        if resource["Type"] != "AWS::Serverless::WebSocketApi" {
            continue;
        }
        let mut properties = Value::Object(api_globals.clone());
        merge(&mut properties, &resource["Properties"]);
        for (id_suffix, kind, mut properties) in resources_of(&id, &properties) {
            properties["ApiId"] = if kind == "Api" { Value::Null } else { json!({ "Ref": id }) };
            let kind = format!("AWS::ApiGatewayV2::{kind}");
            let condition = &resource["Condition"];
            resources.insert(
                format!("{id}{id_suffix}"),
                json!({ "Type": kind, "Condition": condition, "Properties": properties }),
            );
        }
    }
}

/// Merges `value` into `base`, as SAM merges a resource's properties into the section `Globals`:
/// maps are merged, lists are appended, and anything else replaces the base.
fn merge(base: &mut Value, value: &Value) {
    match (base, value) {
        (Value::Object(base), Value::Object(members))
            if !is_intrinsic_call(base) && !is_intrinsic_call(members) =>
        {
            for (key, member) in members {
                merge(base.entry(key).or_insert(Value::Null), member);
            }
        }
        (Value::Array(base), Value::Array(items)) => base.extend(items.iter().cloned()),
        (base, value) => *base = value.clone(),
    }
}

/// Whether an object is a call of one of CloudFormation's intrinsic functions, such as `Fn::Join`.
fn is_intrinsic_call(members: &Map<String, Value>) -> bool {
    members.keys().any(|key| key == "Ref" || key.starts_with("Fn::"))
}

/// Returns the resources that SAM creates for the API with the logical ID `id`. Each consists of
/// the suffix that is appended to `id`, its type, and its properties.
fn resources_of(id: &str, api_properties: &Value) -> Vec<(String, &'static str, Value)> {
    let mut api = Value::Object(api_properties.as_object().cloned().unwrap_or_default());
    api["ProtocolType"] = "WEBSOCKET".into();
    let mut stage = json!({ "StageName": "default" });
    for name in STAGE_PROPERTIES.iter().filter(|name| !api_properties[**name].is_null()) {
        stage[*name] = api_properties[*name].clone();
    }
    // The API has no suffix, so it replaces SAM's resource under the same logical ID.
    let mut resources = vec![(String::new(), "Api", api)];

    // Map each base path of the custom domain to the stage. A domain without `BasePath` gets one
    // mapping, without a key.
    let domain = &api_properties["Domain"];
    let paths = match &domain["BasePath"] {
        _ if domain.is_null() => Vec::new(),
        Value::Array(paths) => paths.clone(),
        path => vec![path.clone()],
    };
    for (index, path) in paths.iter().enumerate() {
        let trimmed = path.as_str().map_or(path.clone(), |path| path.trim_matches('/').into());
        let path = if trimmed == "" { Value::Null } else { trimmed };
        let mapping = json!({ "DomainName": domain["DomainName"], "Stage": stage["StageName"], "ApiMappingKey": path });
        resources.push((format!("-ApiMapping{index}"), "ApiMapping", mapping));
    }
    resources.push(("-Stage".to_owned(), "Stage", stage));

    let auth = &api_properties["Auth"];
    let mut routes = api_properties["Routes"].as_object().cloned().unwrap_or_default();
    // `Auth` is applied to the route `$connect`, so that route is needed even without an
    // integration. Null stands for such a route.
    if !auth.is_null() {
        routes.entry("$connect").or_insert(Value::Null);
    }
    if !auth["AuthArn"].is_null() {
        let authorizer = json!({ "AuthorizerType": "REQUEST", "AuthorizerUri": auth["AuthArn"], "IdentitySource": auth["IdentitySource"] });
        resources.push(("ConnectAuthorizer".to_owned(), "Authorizer", authorizer));
    }
    // A gap is a placeholder for an unknown value. It becomes an error only if the imported API
    // needs the value.
    let missing = || gap("is missing, or inside a function: write it out");

    let mut names = BTreeSet::new();
    for (key, route_properties) in routes {
        let mut route = Value::Object(route_properties.as_object().cloned().unwrap_or_default());
        // Other resources may refer to the logical IDs that SAM chooses, so choose the same:
        // `$connect` becomes `Connect`.
        let mut name = key.replace('$', "").to_lowercase();
        if let Some(first) = name.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        // Different keys can give the same name, such as `$connect` and `connect`.
        while !names.insert(name.clone()) {
            name.push('2');
        }
        if !route_properties.is_null() {
            let function = route_properties.get("FunctionArn").cloned().unwrap_or_else(missing);
            let integration = json!({ "IntegrationType": "AWS_PROXY", "IntegrationUri": function, "TimeoutInMillis": route_properties["IntegrationTimeout"] });
            resources.push((format!("{name}Integration"), "Integration", integration));
            route["Target"] = json!({ "Fn::Join": ["/", ["integrations", { "Ref": format!("{id}{name}Integration") }]] });
        }
        if key == "$connect" && !auth.is_null() {
            let kind = auth["AuthType"].as_str().map(str::to_uppercase);
            route["AuthorizationType"] = kind.map_or_else(missing, Value::from);
            route["AuthorizerId"] = json!({ "Ref": format!("{id}ConnectAuthorizer") });
        }
        route["RouteKey"] = key.into();
        resources.push((format!("{name}Route"), "Route", route));
    }
    resources
}
