//! The slips in the queries, headers and bodies of `@connections`, `@groups`, `@users` and the hubs' REST API.

use std::collections::BTreeSet;

use posthorn_chaos::hub_key::hub_token;
use serde_json::json;

use super::Slip;
use super::fields::descriptors;
use super::scene::Scene;

/// On each line: a name, a method, a path, and an example of each parameter.
const ROUTES: &str = "\
post POST /dev/@connections/{connection}
close DELETE /dev/@connections/{connection}
publish POST /dev/@groups/chat wait_max_ms=1000 ttl_s=9 ends=false event=move key=a removes=false transient=true value_version=1 value_writer=a
publish POST /dev/@users/ann wait_max_ms=1000 arrival_wait_ms=0 ttl_s=9 ends=false event=move key=a removes=false transient=true
history GET /dev/@groups/log/history after=a last=1 page_size=1
values GET /dev/@groups/board/values page_size=1 page_token=a
delete-history DELETE /dev/@groups/log/history
add PUT /dev/@groups/log/users/ann history_after=a history_last=1
remove DELETE /dev/@groups/log/users/ann
hub-send POST /api/hubs/dev/:send filter=false excluded=a messageTtlSeconds=9
hub-send POST /api/hubs/dev/connections/{connection}/:send filter=false excluded=a messageTtlSeconds=9
hub-close POST /api/hubs/dev/groups/chat/:closeConnections filter=false excluded=a reason=over
hub-leave DELETE /api/hubs/dev/users/ann/groups filter=false excluded=a
hub-list GET /api/hubs/dev/groups/chat/connections maxpagesize=1 top=1 continuationToken=a excluded=a
hub-token POST /api/hubs/dev/:generateToken userId=ann role=a group=a minutesToExpire=1 clientType=Default
hub-revoke DELETE /api/hubs/dev/permissions/sendToGroup/connections/{connection}?targetName=a targetName=a
hub-add POST /api/hubs/dev/:addToGroups excluded=a
json-call POST /posthorn.v1.GroupService/Publish";
/// Tools add these.
const HARMLESS: &str = "api-version=2024-01-01&x-id=Post&version=v2&collection=a&_=1700000000";
const HEADERS: [&str; 3] = ["idempotency-key", "posthorn-attempt", "posthorn-data-type"];
const CONNECT_HEADERS: [&str; 3] =
    ["connect-timeout-ms", "connect-protocol-version", "content-encoding"];
const PUBLISH: &str = r#"{"audience":{"apiId":"dev","stage":"dev","group":"chat"},"text":"a"}"#;
const GROUP_CHANGE: &str = r#"{"groups":["other"],"filter":"false"}"#;

struct Route {
    name: &'static str,
    method: &'static str,
    path: &'static str,
    parameters: Vec<&'static str>,
}

/// The differences between a request with one slip and a valid one.
struct Case {
    slip: Slip,
    query: String,
    header: Option<(String, &'static str)>,
    body: Option<&'static str>,
}

pub async fn accepted_slips(scene: &mut Scene) -> BTreeSet<Slip> {
    let mut accepted = BTreeSet::new();
    for route in ROUTES.lines().map(Route::parse) {
        let valid = Case::new(route.name, "valid", HARMLESS.to_owned());
        assert!(route.accepts(scene, &valid).await, "{} {}", route.method, route.path);
        let cases = route.query_cases().into_iter().chain(route.header_cases());
        for case in cases.chain(route.body_cases()) {
            if route.accepts(scene, &case).await {
                accepted.insert(case.slip);
            }
        }
    }
    accepted
}

impl Case {
    fn new(input: &str, kind: &str, query: String) -> Case {
        Case { slip: Slip::new(input, kind), query, header: None, body: None }
    }
}

impl Route {
    fn parse(line: &'static str) -> Route {
        let mut words = line.split(' ');
        Route {
            name: words.next().unwrap(),
            method: words.next().unwrap(),
            path: words.next().unwrap(),
            parameters: words.collect(),
        }
    }

    fn query_cases(&self) -> Vec<Case> {
        let mut cases = Vec::new();
        let mut add = |name: &str, kind: &str, query: String| {
            cases.push(Case::new(&format!("{}?{name}", self.name), kind, query));
        };
        for parameter in &self.parameters {
            let (name, example) = parameter.split_once('=').unwrap();
            add(name, "misspelled", format!("{}={example}", &name[..name.len() - 1]));
            add(name, "misspelled", format!("{}={example}", name.to_uppercase()));
            add(name, "empty", format!("{name}="));
            add(name, "unknown", format!("{name}=unknown"));
            add(name, "repeated", format!("{name}=unknown&{parameter}"));
        }
        for name in ["filter", "except", "excludedConnections", "excludeUserId", "filterBy"] {
            if !self.parameters.iter().any(|own| own.starts_with(&format!("{name}="))) {
                add(name, "ignored", format!("{name}=false"));
            }
        }
        if self.name == "publish" {
            // A parameter that is used takes only one value.
            for message in ["posthorn.v1.PublishRequest", "posthorn.v1.Audience"] {
                for field in descriptors().get_message_by_name(message).unwrap().fields() {
                    add(field.name(), "ignored", format!("{0}=1&{0}=0", field.name()));
                }
            }
        }
        cases
    }

    fn header_cases(&self) -> Vec<Case> {
        let mut cases = Vec::new();
        let mut add = |name: &str, kind: &str, sent: String, value: &'static str| {
            let case = Case::new(&format!("header:{name}"), kind, String::new());
            cases.push(Case { header: Some((sent, value)), ..case });
        };
        let own = match self.name {
            "post" | "publish" | "hub-send" => HEADERS.to_vec(),
            "json-call" => [HEADERS, CONNECT_HEADERS].concat(),
            _ => Vec::new(),
        };
        for name in own {
            add(name, "misspelled", name[..name.len() - 1].to_owned(), "1");
            add(name, "empty", name.to_owned(), "");
            add(name, "unknown", name.to_owned(), "unknown");
        }
        cases
    }

    fn body_cases(&self) -> Vec<Case> {
        let case = |name: &str, kind: &str, body: &'static str| Case {
            body: Some(body),
            ..Case::new(&format!("{}.{name}", self.name), kind, String::new())
        };
        if self.name != "hub-add" {
            return Vec::new();
        }
        vec![
            case("filter", "misspelled", r#"{"groups":["a"],"fitler":"false"}"#),
            case("filter", "null", r#"{"groups":["a"],"filter":null}"#),
            case("filter", "empty", r#"{"groups":["a"],"filter":""}"#),
            case("filter", "wrong-type", r#"{"groups":["a"],"filter":false}"#),
            case("filter", "repeated", r#"{"groups":["a"],"filter":"false","filter":""}"#),
            case("userId", "ignored", r#"{"groups":["a"],"userId":"ann"}"#),
            case("groups", "misspelled", r#"{"group":["a"]}"#),
            case("groups", "null", r#"{"groups":null}"#),
            case("groups", "empty", r#"{"groups":[]}"#),
            case("groups", "null-entry", r#"{"groups":[null]}"#),
            case("groups", "empty-entry", r#"{"groups":[""]}"#),
        ]
    }

    async fn accepts(&self, scene: &mut Scene, case: &Case) -> bool {
        let path = scene.with_id(self.path);
        let token = format!("Bearer {}", hub_token(path.split('?').next().unwrap(), &json!({})));
        let mut headers = vec![("content-type", "application/json"), ("authorization", &*token)];
        headers.extend(case.header.as_ref().map(|(name, value)| (&**name, *value)));
        let body = case.body.unwrap_or(match self.name {
            "json-call" => PUBLISH,
            "hub-add" => GROUP_CHANGE,
            _ => "1",
        });
        let separator = if path.contains('?') { '&' } else { '?' };
        let target = format!("{path}{separator}{}", case.query);
        let reply = scene.api.call(self.method, &target, &headers, body.as_bytes()).await;
        assert!(reply.status < 500 || reply.status == 501, "{target}: {reply:?}");
        let is_accepted = reply.status < 300;
        if is_accepted && self.name == "close" {
            scene.replace_client().await;
        }
        is_accepted
    }
}
