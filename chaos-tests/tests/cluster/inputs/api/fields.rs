//! The slips in the fields of all methods, by gRPC, as JSON calls and from the console. The descriptors name the fields.

use std::collections::BTreeSet;

use posthorn_proto::FILE_DESCRIPTOR_SET;
use prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

use super::Slip;
use super::scene::{CONNECTION, Scene, Transport};

const SERVICES: [&str; 3] = ["ConnectionService", "GroupService", "AdminService"];
const TRANSPORTS: [Transport; 3] = [Transport::Grpc, Transport::Json, Transport::Console];
/// More entries than a request may have.
const FLOOD: usize = 20_000;
/// The errors of the checks that precede decoding.
const FLOOD_ERRORS: [&str; 3] = ["too many entries", "1 to 1,000 entries", "has more than"];

/// A request with one slip.
struct Case {
    slip: Slip,
    request: Value,
}

/// A value for a field.
struct Odd {
    kind: &'static str,
    value: Value,
}

pub fn descriptors() -> DescriptorPool {
    DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap()
}

pub async fn accepted_slips(scene: &mut Scene) -> BTreeSet<Slip> {
    let mut accepted = BTreeSet::new();
    let mut flooded = BTreeSet::new();
    let pool = descriptors();
    let services =
        SERVICES.map(|name| pool.get_service_by_name(&format!("posthorn.v1.{name}")).unwrap());
    for method in services.iter().flat_map(|service| service.methods()) {
        let valid = valid_request(method.name());
        let cases = cases_of(&method.input(), &valid, &mut flooded);
        for transport in TRANSPORTS.into_iter().filter(|own| own.offers(&method)) {
            let place = format!("{} by {transport:?}", method.name());
            if let Err(error) = scene.call(transport, &method, &valid).await.unwrap() {
                assert!(error.contains("there is no node 7"), "{place}: {error}");
            }
            for Case { slip, request } in &cases {
                match scene.call(transport, &method, request).await {
                    Some(Ok(())) => drop(accepted.insert(slip.clone())),
                    Some(Err(error)) if slip.kind == "flood" => {
                        let is_early = FLOOD_ERRORS.iter().any(|text| error.contains(text));
                        assert!(is_early, "{place}, {slip:?}: {error}");
                    }
                    Some(Err(_)) | None => (),
                }
            }
        }
    }
    accepted
}

/// Each audience is as narrow as its method allows, so that a slip can widen it.
fn valid_request(method: &str) -> Value {
    let group = |name| json!({ "apiId": "dev", "stage": "dev", "group": name });
    let mut audience = group("chat");
    audience["filter"] = json!("userId ne 'ben'");
    audience["exceptConnectionIds"] = json!([CONNECTION]);
    let post = json!({ "connectionId": CONNECTION, "text": "hello" });
    let publish = json!({ "audience": audience, "text": "hello" });
    match method {
        "PostToConnection" => post,
        "PostToConnections" => json!({ "post": post }),
        "GetConnection" | "DeleteConnection" | "Tail" => json!({ "connectionId": CONNECTION }),
        "Publish" => publish,
        "PublishMany" => json!({ "publish": publish }),
        "PublishBatch" => json!({ "publishes": [publish] }),
        "AddToGroups" | "RemoveFromGroups" => json!({ "audience": audience, "groups": ["other"] }),
        "SetTags" => json!({ "audience": audience, "tags": { "plan": "pro" } }),
        "CloseConnections" | "CountConnections" | "ListMembers" => json!({ "audience": audience }),
        "WatchMembers" | "ReadHistory" | "DeleteHistory" => json!({ "audience": group("log") }),
        "ReadValues" => json!({ "audience": group("board") }),
        "ListConnections" | "ListFailures" | "GetCluster" => json!({}),
        "ListApis" | "ListBusiest" => json!({}),
        "GetDiagnostics" => json!({ "nodeId": 7 }),
        "ListGroups" | "ListBans" => json!({ "apiId": "dev", "stage": "dev" }),
        "BlockClients" => json!({ "apiId": "dev", "stage": "dev", "userId": "nobody" }),
        "RevokeTokens" => {
            json!({ "apiId": "dev", "stage": "dev", "userId": "nobody", "durationS": 1, "issuedBeforeS": 1 })
        }
        "LiftBan" => json!({ "apiId": "dev", "stage": "dev", "blockedUserId": "nobody" }),
        "CreateClientToken" | "GetTraffic" => json!({ "apiId": "dev" }),
        // The only node must stay.
        "DrainNode" | "RemoveNode" => json!({ "nodeId": 7 }),
        _ => panic!("add a valid request for {method}"),
    }
}

/// Floods are slow, so `flooded` has the fields that have had one.
fn cases_of(
    message: &MessageDescriptor,
    valid: &Value,
    flooded: &mut BTreeSet<String>,
) -> Vec<Case> {
    let mut cases = Vec::new();
    for field in message.fields() {
        let input = format!("{}.{}", message.name(), field.name());
        let rest = without(valid, &field);
        let mut add = |kind: &str, name: &str, value: Value| {
            let mut request = rest.clone();
            request[name] = value;
            cases.push(Case { slip: Slip::new(&input, kind), request });
        };
        let name = field.json_name();
        add("misspelled", &name[1..], valid[name].clone());
        for Odd { kind, value } in odd_values(&field) {
            let is_unset = rest == *valid && ["null", "empty"].contains(&kind);
            add(if is_unset { "unset" } else { kind }, name, value);
        }
        if (field.is_list() || field.is_map()) && flooded.insert(input.clone()) {
            add("flood", name, flood_of(&field));
        }
        if let Kind::Message(inner) = field.kind()
            && !field.is_map()
        {
            let part = if field.is_list() { &valid[name][0] } else { &valid[name] };
            assert!(part.is_object(), "add {input} to the valid request");
            for Case { slip, request: part } in cases_of(&inner, part, flooded) {
                let mut request = rest.clone();
                request[name] = if field.is_list() { json!([part]) } else { part };
                cases.push(Case { slip, request });
            }
        }
    }
    cases
}

/// The request without a field, and without the other fields of its `oneof`.
fn without(valid: &Value, field: &FieldDescriptor) -> Value {
    let mut members = valid.as_object().unwrap().clone();
    members.remove(field.json_name());
    if let Some(oneof) = field.containing_oneof() {
        members.retain(|name, _| oneof.fields().all(|other| other.json_name() != name));
    }
    Value::Object(members)
}

fn odd_values(field: &FieldDescriptor) -> Vec<Odd> {
    let odd = |kind, value| Odd { kind, value };
    let mut values = vec![odd("null", Value::Null), odd("wrong-type", json!(1.5))];
    if field.is_map() {
        values.push(odd("empty", json!({})));
        values.push(odd("null-entry", json!({ "name": null })));
        values.push(odd("empty-entry", json!({ "name": "" })));
        values.push(odd("empty-name", json!({ "": "value" })));
    } else if field.is_list() {
        values.push(odd("empty", json!([])));
        values.push(odd("null-entry", json!([null])));
        values.push(odd("empty-entry", json!([empty_of(&field.kind())])));
        values.push(odd("unknown", json!(["unknown"])));
    } else {
        values.push(odd("empty", empty_of(&field.kind())));
        values.push(odd("unknown", json!("unknown")));
        values.push(odd("negative", json!(-1)));
        // For an enum, this is an unknown value.
        values.push(odd("huge", json!(i32::MAX)));
    }
    values
}

fn empty_of(kind: &Kind) -> Value {
    if kind.as_message().is_some() { json!({}) } else { json!("") }
}

fn flood_of(field: &FieldDescriptor) -> Value {
    if field.is_map() {
        let entries: Map<String, Value> =
            (0..FLOOD).map(|name| (name.to_string(), json!(""))).collect();
        return Value::Object(entries);
    }
    Value::Array(vec![empty_of(&field.kind()); FLOOD])
}
