//! The part of the surface that descriptors, schemas and registries declare.

use posthorn_config::output::schema;
use posthorn_proto::FILE_DESCRIPTOR_SET;
use posthorn_telemetry::Values;
use prost::Message as _;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};
use serde_json::Value;

use super::{Lines, inventory};

const CHART_SCHEMA: &str = include_str!("../../../../deploy/helm/posthorn/values.schema.json");
const ALERTS: &str = include_str!("../../../../deploy/prometheus/alerts.yaml");
const RECORDING: &str = include_str!("../../../../deploy/prometheus/recording.yaml");
const LOG_VARIABLES: &str =
    include_str!("../../../../broker/core/api-gateway/src/access_log/variable.rs");

pub(super) fn lines() -> Lines {
    let mut lines = Lines::new();
    for add in [settings, deployment, proto, metrics, log_variables] {
        add(&mut lines);
    }
    lines.extend(inventory::error_reasons().iter().map(|reason| format!("error {reason}")));
    lines
}

fn settings(lines: &mut Lines) {
    let whole = schema::of_node();
    schema_part(lines, "setting ", &whole, &whole);
}

fn deployment(lines: &mut Lines) {
    let whole = serde_json::from_str(CHART_SCHEMA).unwrap();
    schema_part(lines, "chart ", &whole, &whole);
    for line in ALERTS.lines().chain(RECORDING.lines()) {
        if let Some(("- alert" | "- record", name)) = line.trim().split_once(": ") {
            lines.insert(format!("rule {name}"));
        }
    }
}

/// One line for each type and each named value that a part of a JSON Schema accepts.
fn schema_part(lines: &mut Lines, path: &str, whole: &Value, part: &Value) {
    if part.is_null() || *part == false {
        return;
    }
    let part = schema::resolve(whole, part);
    let all = |key: &str| match &part[key] {
        Value::Null => &[],
        Value::Array(values) => &values[..],
        value => std::slice::from_ref(value),
    };
    let types = all("type").iter().filter_map(Value::as_str).filter(|name| *name != "null");
    lines.extend(types.map(|name| format!("{path}: {name}")));
    lines.extend(all("enum").iter().chain(all("const")).map(|value| format!("{path} = {value}")));
    if ["type", "enum", "const", "anyOf", "oneOf"].iter().all(|key| all(key).is_empty()) {
        lines.insert(format!("{path}: any"));
    }
    for choice in all("anyOf").iter().chain(all("oneOf")) {
        schema_part(lines, path, whole, choice);
    }
    for (name, inner) in part["properties"].as_object().into_iter().flatten() {
        schema_part(lines, &format!("{path}.{name}"), whole, inner);
    }
    schema_part(lines, &format!("{path}.*"), whole, &part["additionalProperties"]);
    schema_part(lines, &format!("{path}[]"), whole, &part["items"]);
}

/// Includes the messages between nodes and on disk, because upgrades depend on them.
fn proto(lines: &mut Lines) {
    for file in FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).unwrap().file {
        let package = format!("proto {}", file.package());
        proto_types(lines, &package, &file.message_type, &file.enum_type);
        let stream = |is_stream| if is_stream { "stream " } else { "" };
        for service in &file.service {
            for method in &service.method {
                let input = format!("{}{}", stream(method.client_streaming()), method.input_type());
                let output =
                    format!("{}{}", stream(method.server_streaming()), method.output_type());
                lines.insert(format!(
                    "{package}.{}/{}({input}): {output}",
                    service.name(),
                    method.name()
                ));
            }
        }
    }
}

fn proto_types(
    lines: &mut Lines,
    scope: &str,
    messages: &[DescriptorProto],
    enums: &[EnumDescriptorProto],
) {
    for kind in enums {
        for value in &kind.value {
            lines.insert(format!("{scope}.{}.{} = {}", kind.name(), value.name(), value.number()));
        }
    }
    for message in messages {
        let scope = format!("{scope}.{}", message.name());
        for field in &message.field {
            let kind = field.type_name.clone().unwrap_or_else(|| format!("{:?}", field.r#type()));
            let oneof = field.oneof_index.map(|index| message.oneof_decl[index as usize].name());
            let oneof = oneof.map(|name| format!(" in {name}")).unwrap_or_default();
            let (name, number, label) = (field.name(), field.number(), field.label());
            lines.insert(format!("{scope}.{name} = {number}: {label:?} {kind}{oneof}"));
        }
        proto_types(lines, &scope, &message.nested_type, &message.enum_type);
    }
}

fn metrics(lines: &mut Lines) {
    for (name, (kind, labels)) in inventory::known_metrics() {
        lines.insert(format!("metric {name}: {kind}"));
        lines.extend(labels.iter().map(|label| format!("metric {name}{{{label}}}")));
    }
    for series in &inventory::registry().series {
        let name = series.name;
        for (label, values) in &series.labels {
            let Values::Closed(values) = values else { continue };
            lines.extend(values.iter().map(|value| format!("metric {name}{{{label}={value}}}")));
        }
    }
}

/// The names are the texts with which lines of the parser begin.
fn log_variables(lines: &mut Lines) {
    for line in LOG_VARIABLES.lines().filter(|line| line.trim().starts_with('"')) {
        lines.extend(
            line.split('"').skip(1).step_by(2).map(|name| format!("access-log $context.{name}")),
        );
    }
}
