//! Estimates the memory that a node needs to serve a deployed *stage* (one instance of an API),
//! without its clients.
//!
//! The estimate depends only on the *document* (the API's definition as JSON), so all nodes of one
//! release get the same number. It is meant to be too high: it assumes that every route is in use,
//! and that all caches are full.
//!
//! Checked by `no_shape_of_api_needs_more_memory_than_the_node_has_estimated`.

use std::collections::BTreeMap;

use posthorn_api_gateway::model::Model;
use serde_json::Value;

use crate::deployed::document::{Document, members};

/// The policies, rate limits and metrics of a stage.
const STAGE_BYTES: u64 = 64 * 1024;
/// The metrics of a route that is in use.
const ROUTE_BYTES: u64 = 24 * 1024;
/// The number of times that a stage's names (its own and its API's) are in memory during a scrape
/// of the metrics.
const STAGE_NAME_COPIES: u64 = 320;
/// The same for each route, whose names also include its key.
const ROUTE_NAME_COPIES: u64 = 128;
const INTEGRATION_BYTES: u64 = 3 * 1024;
/// A key of `integration_responses` that is a regular expression, with its caches.
const RESPONSE_PATTERN_BYTES: u64 = 512 * 1024;
/// The memory of a parsed template for each byte of its text. Two bytes, such as `$a`, can become a
/// node of its tree.
const PARSED_BYTES_PER_BYTE: u64 = 112;
/// A value in a tree of JSON, or an entry of a map.
const ENTRY_BYTES: u64 = 160;
/// The number of copies of a stage's settings: one in the node's catalog of deployments, one in the
/// stage's routes, and two in their integrations.
const SETTING_COPIES: u64 = 4;
/// One part of a URL, an expression or a pattern.
const PART_BYTES: u64 = 48;

/// The keys of an integration that are compiled once for all stages.
const MAPPING_KEYS: [&str; 4] = [
    "request_parameters",
    "request_templates",
    "template_selection_expression",
    "integration_responses",
];

/// The estimated memory of one stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Footprint {
    /// The memory that all stages of the document share.
    shared_bytes: u64,
    /// The memory that only this stage needs.
    stage_bytes: u64,
}

impl Footprint {
    /// Estimates the memory of a stage. `models` are the compiled models of the document.
    pub(super) fn estimate<'m>(
        document: &Document,
        stage: &str,
        models: impl Iterator<Item = &'m Model>,
    ) -> Footprint {
        let model_bytes: u64 = models.map(|model| model.bytes() as u64).sum();
        let shared_bytes = model_bytes + shared_bytes(document.api());
        Footprint { shared_bytes, stage_bytes: stage_bytes(document, stage) }
    }

    /// Adds up the memory of the stages of one API. Each element is the text of a stage's document
    /// and the stage's footprint. Stages with the same text share parts, which count only once.
    pub fn total<'d>(stages: impl Iterator<Item = (&'d str, Footprint)>) -> u64 {
        let mut documents = BTreeMap::new();
        let mut bytes = 0;
        for (text, footprint) in stages {
            documents.insert(text, footprint.shared_bytes);
            bytes += footprint.stage_bytes;
        }
        bytes + documents.values().sum::<u64>()
    }
}

/// Estimates the memory of the integrations' mappings, and of the copy of the document that the
/// node keeps for display, with secrets masked. That copy has no models and stages.
fn shared_bytes(api: &Value) -> u64 {
    let sections = members(api).filter(|(key, _)| *key != "models" && *key != "stages");
    let mut bytes: u64 = sections.map(|(_, section)| tree_bytes(section, &length)).sum();
    for (_, integration) in members(&api["integrations"]) {
        for mapping in MAPPING_KEYS.iter().filter_map(|key| integration.get(key)) {
            bytes += tree_bytes(mapping, &|text| PARSED_BYTES_PER_BYTE * length(text));
        }
        let responses = members(&integration["integration_responses"]);
        // A key that begins with `/` is a regular expression.
        let patterns = responses.filter(|(key, _)| key.starts_with('/')).count();
        bytes += patterns as u64 * RESPONSE_PATTERN_BYTES;
    }
    bytes
}

/// Estimates the memory that the stage `name` does not share with other stages.
fn stage_bytes(document: &Document, name: &str) -> u64 {
    let api = document.api();
    let stage = &api["stages"][name];
    let variables = members(&stage["stage_variables"]).filter_map(|(_, value)| value.as_str());
    // Assume that each reference is to the longest variable.
    let variable_bytes = variables.map(length).max().unwrap_or_default();
    let text_bytes = |text: &str| {
        // Each of these characters can begin a new part of an expression or a pattern.
        let parts = text.matches(['$', '{', '[', '.', '*']).count() as u64;
        let variables = text.matches("${stageVariables.").count() as u64;
        SETTING_COPIES * (length(text) + parts * PART_BYTES + variables * variable_bytes)
    };
    // The settings of a stage, route or integration, except the keys in `shared`, which
    // `shared_bytes` counts.
    let settings_bytes = |item: &Value, shared: &[&str]| -> u64 {
        let is_kept = |key: &str| key != "description" && key != "tags" && !shared.contains(&key);
        let kept = members(item).filter(|(key, _)| is_kept(key));
        kept.map(|(_, value)| tree_bytes(value, &text_bytes)).sum()
    };

    let name_bytes = length(document.api_id()) + length(name);
    let mut bytes = STAGE_BYTES + STAGE_NAME_COPIES * name_bytes + settings_bytes(stage, &[]);
    bytes += tree_bytes(&api["route_selection_expression"], &text_bytes);
    bytes += tree_bytes(&api["authorizers"], &text_bytes);
    for (key, route) in members(&api["routes"]) {
        bytes += ROUTE_BYTES + ROUTE_NAME_COPIES * (name_bytes + length(key));
        bytes += settings_bytes(route, &[]);
    }
    for (id, integration) in members(&api["integrations"]) {
        bytes += INTEGRATION_BYTES + text_bytes(id) + settings_bytes(integration, &MAPPING_KEYS);
    }
    bytes
}

/// Estimates the memory of a JSON tree. `text_bytes` gives the memory of a key or a string.
fn tree_bytes(value: &Value, text_bytes: &dyn Fn(&str) -> u64) -> u64 {
    let inner = match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
        Value::String(text) => text_bytes(text),
        Value::Array(items) => items.iter().map(|item| tree_bytes(item, text_bytes)).sum(),
        Value::Object(entries) => {
            let entry_bytes: u64 = entries
                .iter()
                .map(|(key, value)| text_bytes(key) + tree_bytes(value, text_bytes))
                .sum();
            ENTRY_BYTES + entry_bytes
        }
    };
    ENTRY_BYTES + inner
}

fn length(text: &str) -> u64 {
    text.len() as u64
}
