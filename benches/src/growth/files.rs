//! Generates the files that commands and nodes read. JSON is also YAML.

use posthorn_chaos::deployments::{saying, with_routes};
use serde_json::{Map, Value, json};

/// The path and the content of each file.
pub type Files = Vec<(String, Value)>;

pub fn none(_: usize) -> Files {
    Vec::new()
}

/// Variants of the API `shop` with this many routes, and a template of CloudFormation.
pub fn routes(size: usize) -> Files {
    let variant = |name: &str, change: fn(&mut Value, &str, usize)| {
        let mut api = with_routes("hello", size);
        let routes = api["routes"].as_object().into_iter().flatten();
        let keys: Vec<_> = routes.map(|(key, _)| key.clone()).collect();
        for (number, key) in keys.iter().enumerate() {
            change(&mut api, key, number);
        }
        (name.to_owned(), json!({ "apis": { "shop": api } }))
    };
    vec![
        variant("plain.yaml", |_, _, _| ()),
        variant("warnings.yaml", |api, key, _| add_warning(&mut api["routes"][key])),
        variant("errors.yaml", |api, key, _| api["routes"][key]["target"] = "nowhere".into()),
        variant("quotes.yaml", |api, key, _| api["routes"][key]["concurrent"] = "false".into()),
        variant("models.yaml", |api, key, number| {
            let name = format!("Model{number}");
            let schema = json!({ "type": "object", "properties": { key: { "type": "string" } } });
            api["models"][&name] = json!({ "schema": schema });
            api["routes"][key]["request_models"] = json!({ "$default": name });
        }),
        ("template.json".to_owned(), template(size)),
    ]
}

/// This many small APIs with a warning each: in one file, and in a folder with a file for each.
pub fn apis(size: usize) -> Files {
    let mut api = saying("hello");
    add_warning(&mut api["routes"]["whoami"]);
    let apis: Map<_, _> = (0..size).map(|number| (format!("shop{number}"), api.clone())).collect();
    let file_of = |id: &String| (format!("folder/{id}.yaml"), json!({ "apis": { id: api } }));
    let mut files: Files = apis.keys().map(file_of).collect();
    files.push(("apis.yaml".to_owned(), json!({ "apis": apis })));
    files
}

/// Adds a setting that has no effect.
fn add_warning(route: &mut Value) {
    route["route_responses"] = json!({ "$default": { "model_selection_expression": "any" } });
}

fn template(routes: usize) -> Value {
    let resource = |kind: &str, mut properties: Value| {
        if kind != "Api" {
            properties["ApiId"] = json!({ "Ref": "Shop" });
        }
        json!({ "Type": format!("AWS::ApiGatewayV2::{kind}"), "Properties": properties })
    };
    let api = json!({
        "Name": "shop",
        "ProtocolType": "WEBSOCKET",
        "RouteSelectionExpression": "$request.body.action",
    });
    let stage = json!({ "StageName": "prod", "AutoDeploy": true });
    let mut resources = json!({ "Shop": resource("Api", api), "Prod": resource("Stage", stage) });
    for number in 0..routes {
        let integration = json!({
            "IntegrationType": "HTTP_PROXY",
            "IntegrationMethod": "POST",
            "IntegrationUri": format!("https://shop.example/{number}"),
        });
        let target = json!({ "Fn::Sub": format!("integrations/${{Backend{number}}}") });
        let route = json!({ "RouteKey": format!("route{number}"), "Target": target });
        resources[format!("Backend{number}")] = resource("Integration", integration);
        resources[format!("Route{number}")] = resource("Route", route);
    }
    json!({ "Resources": resources })
}
