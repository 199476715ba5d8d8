//! Finds settings that are written without a value. A template with an unset variable leaves these.
//!
//! The types that parse a configuration take null for a missing key, so this looks at the file as it is written. Such a
//! setting is an error if it would have kept someone out, and otherwise a warning.

use posthorn_api_gateway::route::table::RouteKey;
use serde_json::Value;

use crate::error::Fault;
use crate::findings::Scope;
use crate::schema::resolve;
use crate::source::variable_for;

/// Settings that keep someone out, by the end of their path, and what happens without them.
const GUARDS: &[(&str, &str)] = &[
    (".allowed_origins", "every web page could connect"),
    (".stages.*.clients", "plain clients could connect"),
    (".$connect.target", "no backend could reject a client"),
    (".$connect.api_key_required", "clients would need no API key"),
    (".close_when_token_expires", "connections would outlive their tokens"),
    (".user_claim", "tokens without a user would be accepted"),
    (".algorithms", "every algorithm would be accepted"),
    (".principals.*.policy", "the principal's permissions would apply instead"),
    (".tls.clients", "no one would need a certificate"),
    (".cell", "the clients of other cells would be reported as gone"),
    (".crl_file", "nodes with revoked certificates would be accepted"),
];

/// Settings for which nothing is an ordinary value, by the end of their path.
const MAY_BE_BLANK: &[&str] = &[
    ".description",
    ".name",
    ".operation_name",
    ".version",
    ".tags.*",
    ".attributes.*",
    ".stage_variables.*",
    ".request_templates.*",
    ".response_templates.*",
    ".mock_response.body",
    ".api_mapping_key",
    ".close_reason",
    // It is checked together with `optional_claims`.
    ".issuer",
    // In Kubernetes, it comes from a label that may be missing.
    ".zone",
];

/// The check of one file.
pub(super) struct Blanks<'a> {
    /// The schema of the whole file.
    pub(super) schema: &'a Value,
    /// The variables that were applied to the file.
    pub(super) environment: &'a [(String, String)],
    pub(super) findings: Scope<'a>,
}

/// The place of a value.
#[derive(Default)]
struct Place {
    /// As in errors: `apis.chat.stages.prod`.
    key: String,
    /// Without the user's names: `.apis.*.routes.$connect`.
    path: String,
}

impl Blanks<'_> {
    /// `written` is the whole file, without defaults.
    pub(super) fn check(&self, written: &Value) {
        for (id, api) in written["apis"].as_object().into_iter().flatten() {
            self.check_connect(id, api);
        }
        self.check_below(&Place::default(), self.schema, written);
    }

    /// An API that has authorizers must not be open because the route's reference to them is blank.
    fn check_connect(&self, id: &str, api: &Value) {
        let route = &api["routes"][RouteKey::CONNECT];
        let is_blank =
            |value: &Value| value.is_null() || value.as_array().is_some_and(Vec::is_empty);
        let keys = ["authorizer_id", "authorizer_ids", "authorization_type"];
        let has_authorizers = api["authorizers"].as_object().is_some_and(|all| !all.is_empty());
        if has_authorizers
            && keys.iter().all(|key| is_blank(&route[key]))
            && let Some(key) = keys.iter().find(|key| route.get(key).is_some())
        {
            let rule = "has no value, so every client could connect: name an authorizer, or set `authorization_type: NONE`";
            self.findings.error(Fault::new(format!("apis.{id}.routes.$connect.{key}"), rule));
        }
    }

    fn check_below(&self, place: &Place, part: &Value, value: &Value) {
        let part = resolve(self.schema, part);
        // Policies and models have a syntax of their own.
        let is_section = part["type"] == "object";
        match value {
            _ if part["x-ignored"] == true => (),
            Value::Null => self.on_null(place),
            Value::String(text) if text.trim().is_empty() && !place.may_be_blank() => {
                self.findings
                    .warn(Fault::new(&*place.key, "is empty: give it a value, or remove it"));
            }
            Value::Object(members) if is_section => {
                for (name, member) in members {
                    match part["properties"].get(name) {
                        Some(inner) => self.check_below(&place.member(name, name), inner, member),
                        None if part["additionalProperties"].is_object() => {
                            let step =
                                if name == RouteKey::CONNECT { RouteKey::CONNECT } else { "*" };
                            self.check_below(
                                &place.member(name, step),
                                &part["additionalProperties"],
                                member,
                            );
                        }
                        None => (),
                    }
                }
            }
            // serde takes the items of a list for the section's values, in their order.
            Value::Array(_) if is_section => {
                self.findings.warn(Fault::new(&*place.key, "is a list: write a section with keys"));
            }
            Value::Array(items) if part["items"].is_object() => {
                for (index, item) in items.iter().enumerate() {
                    self.check_below(&place.item(index), &part["items"], item);
                }
            }
            Value::Bool(_)
            | Value::Number(_)
            | Value::String(_)
            | Value::Array(_)
            | Value::Object(_) => (),
        }
    }

    fn on_null(&self, place: &Place) {
        let variable = variable_for(self.environment, &place.key);
        // A variable has no other way to remove a setting than the word `null`.
        if place.may_be_blank() || variable.is_some_and(|text| !text.trim().is_empty()) {
            return;
        }
        let blank =
            if variable.is_some() { "has an empty environment variable" } else { "has no value" };
        let fault = |result: &str| {
            Fault::new(&*place.key, format!("{blank}, so {result}: give it a value, or remove it"))
        };
        match GUARDS.iter().find(|(end, _)| place.path.ends_with(end)) {
            Some((_, result)) => self.findings.error(fault(result)),
            None => self.findings.warn(fault("it counts as missing")),
        }
    }
}

impl Place {
    /// `step` stands for the name in the path.
    fn member(&self, name: &str, step: &str) -> Place {
        let separator = if self.key.is_empty() { "" } else { "." };
        Place {
            key: format!("{}{separator}{name}", self.key),
            path: format!("{}.{step}", self.path),
        }
    }

    fn item(&self, index: usize) -> Place {
        Place { key: format!("{}[{index}]", self.key), path: format!("{}[]", self.path) }
    }

    fn may_be_blank(&self) -> bool {
        MAY_BE_BLANK.iter().any(|end| self.path.ends_with(end))
    }
}
