//! Reads the API definitions that earlier releases have stored.
//!
//! Releases up to 0.9.0 had the settings `legacy` and `legacy_events` for a *stage* (one instance
//! of an API). Release 0.9.0 also stored two settings as tags of their stage. The module [`models`]
//! corrects invalid JSON Schemas. Where a definition must state what an earlier release has
//! assumed, one of the [`RULES`] writes that into it.
//!
//! Invariants:
//!
//! * Only a copy in memory is migrated. The cluster stores, exports and restores the original text
//!   with its digest, so that nodes of release 0.9.0 agree, and keep the old behaviour.
//! * Only the names in [`DROPPED_NAMES`] are removed from `legacy`. Any other name stays, so its
//!   stage is invalid until a person removes the name.
//! * New documents and files are not migrated. There, these settings are unknown keys.

mod group_values;
mod models;

use std::num::NonZeroU16;

use posthorn_api_gateway::route::table::RouteKey;
use serde_json::{Map, Value, json};

use crate::api::resembles_connect;
use crate::parsing::error::Fault;

const LEGACY: &str = "legacy";
const LEGACY_EVENTS: &str = "legacy_events";
const NULL_REFERENCES: &str = "null_references";
/// The tag that stands for [`NULL_REFERENCES`] in `legacy`.
const LEGACY_TAG: &str = "posthorn:legacy";
const FACTOR: &str = "step_limit_factor";
const FACTOR_TAG: &str = "posthorn:step_limit_factor";

/// The names in `legacy` without which a stage is served.
const DROPPED_NAMES: [&str; 15] = [
    "connect_redirects",
    "groups_despite_denials",
    "guessed_reply_types",
    "ignored_message_headers",
    "ignored_parameters",
    "joins_outlive_removals",
    "leave_ends_grants",
    "null_filters",
    "publishes_as_text",
    "repeated_changes",
    "replies_to_send",
    "unchecked_replies",
    "unfiltered_connections",
    "unpaced_histories",
    "webhook_ids_per_attempt",
];

/// The names in `legacy` without which a stage could give more access, each with its remedy.
const BLOCKING_NAMES: [(&str, &str); 2] = [
    (
        NULL_REFERENCES,
        "check the conditions in its templates, then remove the setting (in an export, the tag \
         posthorn:legacy)",
    ),
    (
        "no_groups_from_objects",
        "check the objects in the group claims of its tokens, then remove the setting",
    ),
];

/// A change that makes a stored API state what it does.
struct Rule {
    /// Changes the API if it needs this rule, and returns whether it does.
    apply: fn(&mut Value) -> bool,
    /// Says what the rule has written. It follows the words "is served with".
    effect: &'static str,
}

const RULES: [Rule; 4] = [
    Rule {
        apply: models::remove_ignored_keywords,
        effect: "its models, but not their misspelled keywords and other rules without an effect",
    },
    Rule {
        apply: group_values::from_tag,
        effect: "`group_values` in its JWT authorizers, instead of the tag posthorn:group_values",
    },
    Rule { apply: state_open_connect, effect: "`authorization_type: NONE` on $connect" },
    Rule {
        apply: move_scopes_to_authorizers,
        effect: "`authorization_scopes` only in JWT authorizers, because no others check them",
    },
];

/// Migrates the stored definition of a deployed API. Returns the definition as it was, or `None` if
/// it needs no migration.
pub(super) fn migrate(api: &mut Value) -> Option<Value> {
    let original = api.clone();
    from_tags(api);
    migrate_settings(api);
    // A name that blocks its stage is still there.
    let is_blocked = stages_of(api).any(|stage| stage.contains_key(LEGACY));
    (is_blocked || *api != original).then_some(original)
}

/// Migrates the tree of a configuration file that a node has saved. Returns whether it has changed.
/// Tags had no meaning in files, so they stay.
pub(crate) fn migrate_saved_file(file: &mut Value) -> bool {
    let original = file.clone();
    let apis = file.get_mut("apis").and_then(Value::as_object_mut);
    apis.into_iter().flat_map(Map::values_mut).for_each(migrate_settings);
    *file != original
}

/// Whether a stage in the tree of a configuration file has a name that keeps it from being served.
pub(crate) fn has_blocking_name(file: &Value) -> bool {
    let apis = file["apis"].as_object().into_iter().flat_map(Map::values);
    let mut stages = apis.filter_map(|api| api["stages"].as_object()).flat_map(Map::values);
    stages.any(|stage| BLOCKING_NAMES.iter().any(|(name, _)| lists(stage, name)))
}

/// Turns the tags that release 0.9.0 has stored into their settings. A setting takes precedence
/// over its tag, and a tag with another value stays a tag.
///
/// The digest of a stored document is that of this function's result, so it must not change.
pub(super) fn from_tags(api: &mut Value) {
    for stage in stages_of(api) {
        let factor = tag(stage, FACTOR_TAG).and_then(|text| text.parse::<NonZeroU16>().ok());
        if let Some(factor) = factor {
            remove_tag(stage, FACTOR_TAG);
            stage.entry(FACTOR).or_insert(factor.get().into());
        }
        if tag(stage, LEGACY_TAG) == Some(NULL_REFERENCES) {
            remove_tag(stage, LEGACY_TAG);
            let names = stage.entry(LEGACY).or_insert(Value::Null);
            match names {
                Value::Array(names) => names.push(NULL_REFERENCES.into()),
                Value::Null => *names = vec![NULL_REFERENCES].into(),
                // A value of another type is never dropped, so the stage stays invalid.
                _ => (),
            }
        }
    }
}

/// Returns a migrated API without the names that still block its stages, so that the rest of it can
/// be checked. The result must not be served.
pub(super) fn without_blocking_names(mut api: Value) -> Value {
    for stage in stages_of(&mut api) {
        stage.shift_remove(LEGACY);
    }
    api
}

/// Returns the error for a migrated stage that must not be served. Its key is relative to the API.
///
/// The message has no quotation marks, because a node's status omits what follows them.
pub(super) fn blocking_fault(api: &Value, stage: &str) -> Option<Fault> {
    let settings = &api["stages"][stage];
    let (name, remedy) = BLOCKING_NAMES.into_iter().find(|(name, _)| lists(settings, name))?;
    let message = format!(
        "{name} is not supported, and without it the stage could give more access: {remedy} and \
         deploy again"
    );
    Some(Fault::new(format!("stages.{stage}.{LEGACY}"), message))
}

/// Returns the warning for a stage of an unmigrated API, if it loses settings that had an effect,
/// or if a rule applies.
pub(super) fn warning(original: &Value, stage: &str) -> Option<String> {
    let settings = &original["stages"][stage];
    let mut names: Vec<_> =
        DROPPED_NAMES.into_iter().filter(|name| lists(settings, name)).collect();
    if settings[LEGACY_EVENTS] == true {
        names.push(LEGACY_EVENTS);
    }

    let mut changes = Vec::new();
    if !names.is_empty() {
        let names = names.join(", ");
        changes.push(format!("without these settings, which are not supported: {names}"));
    }
    let mut api = original.clone();
    for Rule { apply, effect } in RULES {
        if apply(&mut api) {
            changes.push(format!("with {effect}"));
        }
    }
    if changes.is_empty() {
        return None;
    }
    Some(format!("is served {}. Check its programs, and deploy again", changes.join("; and ")))
}

/// Makes the changes that deployments and files have in common.
fn migrate_settings(api: &mut Value) {
    if let Some(models) = models::corrected_section(api) {
        api["models"] = models;
    }
    for rule in RULES {
        (rule.apply)(api);
    }
    stages_of(api).for_each(drop_settings);
}

/// Writes `authorization_type: NONE` if the API seems meant to check its clients' credentials, but
/// does not. These are the cases that `RawApi::check_open_connect` rejects.
fn state_open_connect(api: &mut Value) -> bool {
    let connect = &api["routes"][RouteKey::CONNECT];
    let is_explicit =
        ["authorization_type", "authorizer_id"].iter().any(|key| !connect[key].is_null())
            || !connect["authorizer_ids"][0].is_null();
    let has_authorizers = api["authorizers"].as_object().is_some_and(|all| !all.is_empty());
    let has_check = !connect["target"].is_null() || connect["api_key_required"] == true;
    let mut route_keys = api["routes"].as_object().into_iter().flat_map(Map::keys);
    let mut stages = api["stages"].as_object().into_iter().flat_map(Map::values);
    let needs_check = route_keys.any(|key| resembles_connect(key))
        || stages.any(|stage| stage["hub_authorization"] == "stage")
        || (api["routes"].get(RouteKey::CONNECT).is_some()
            && connect["request_parameters"].as_object().is_none_or(Map::is_empty));
    if is_explicit || !(has_authorizers || (needs_check && !has_check)) {
        return false;
    }

    let route = section(api, "routes").and_then(|routes| section(routes, RouteKey::CONNECT));
    let Some(Value::Object(route)) = route else { return false };
    route.insert("authorization_type".to_owned(), "NONE".into());
    true
}

/// Moves the scopes of `$connect` to its JWT authorizers, if its `authorizer_ids` name others.
fn move_scopes_to_authorizers(api: &mut Value) -> bool {
    const SCOPES: &str = "authorization_scopes";
    let connect = &api["routes"][RouteKey::CONNECT];
    let scopes = connect[SCOPES].clone();
    let ids = connect["authorizer_ids"].as_array().cloned().unwrap_or_default();
    let (jwt_ids, other_ids): (Vec<_>, Vec<_>) = ids
        .iter()
        .filter_map(Value::as_str)
        .partition(|id| api["authorizers"][id]["jwt_configuration"].is_object());
    if scopes[0].is_null() || other_ids.is_empty() {
        return false;
    }

    for id in jwt_ids {
        api["authorizers"][id][SCOPES] = scopes.clone();
    }
    let route = api["routes"][RouteKey::CONNECT].as_object_mut();
    route.and_then(|route| route.shift_remove(SCOPES)).is_some()
}

/// Returns a member of an object, and adds it as an empty section if it is missing.
fn section<'a>(parent: &'a mut Value, name: &str) -> Option<&'a mut Value> {
    let member = parent.as_object_mut()?.entry(name).or_insert(Value::Null);
    if member.is_null() {
        *member = json!({});
    }
    Some(member)
}

/// Removes `legacy_events` and the [`DROPPED_NAMES`], and also `legacy` if that is then empty.
fn drop_settings(stage: &mut Map<String, Value>) {
    stage.shift_remove(LEGACY_EVENTS);
    let is_empty = match stage.get_mut(LEGACY) {
        Some(Value::Array(names)) => {
            names.retain(|name| DROPPED_NAMES.iter().all(|dropped| name != dropped));
            names.is_empty()
        }
        Some(other) => other.is_null(),
        None => false,
    };
    if is_empty {
        stage.shift_remove(LEGACY);
    }
}

/// Whether a stage has the name in its `legacy`.
fn lists(stage: &Value, name: &str) -> bool {
    stage[LEGACY].as_array().is_some_and(|names| names.iter().any(|listed| listed == name))
}

fn stages_of(api: &mut Value) -> impl Iterator<Item = &mut Map<String, Value>> {
    let stages = api.get_mut("stages").and_then(Value::as_object_mut);
    stages.into_iter().flat_map(Map::values_mut).filter_map(Value::as_object_mut)
}

fn tag<'a>(stage: &'a Map<String, Value>, name: &str) -> Option<&'a str> {
    stage.get("tags")?.get(name)?.as_str()
}

/// Removes a tag of a stage, and also `tags` if that is then empty.
fn remove_tag(stage: &mut Map<String, Value>, name: &str) {
    let Some(Value::Object(tags)) = stage.get_mut("tags") else { return };
    tags.shift_remove(name);
    if tags.is_empty() {
        stage.shift_remove("tags");
    }
}

#[cfg(test)]
mod tests {
    use crate::deployed::Export;
    use std::path::Path;

    use super::*;
    use crate::check_definitions;
    use crate::deployed::{Document, ExportedStage};
    use crate::output::definitions::digest_of;

    /// Returns a document whose stage `prod` has these settings, beside a stage `dev` without any.
    fn tree(prod: &Value) -> Value {
        json!({ "apis": { "chat": { "stages": { "prod": prod, "dev": {} } } } })
    }

    fn stored(prod: &Value) -> Document {
        Document::stored("chat", Document::FORMAT, &tree(prod).to_string()).unwrap()
    }

    /// Checks an export of one stage. Returns the warnings of the migration, or the first error.
    fn check(prod: &Value, stage: &str) -> Result<Vec<String>, String> {
        let stage = ExportedStage {
            api_id: "chat".to_owned(),
            stage: stage.to_owned(),
            deployment: 1,
            note: String::new(),
            document: tree(prod),
        };
        let export = json!({ "posthorn_export": 1, "revision": "", "stages": [stage] });
        let export: Export = serde_json::from_value(export).unwrap();
        let mut warnings = export.check(Path::new("")).map_err(|errors| errors.summary())?;
        warnings.retain(|warning| warning.rule.contains("not supported"));
        Ok(warnings.into_iter().map(|warning| warning.rule).collect())
    }

    fn blocked_stages() -> [(Value, &'static str); 4] {
        let tags = json!({ LEGACY_TAG: "null_references" });
        [
            (json!({ "legacy": [], "tags": tags }), "null_references"),
            (json!({ "legacy": null, "tags": tags }), "null_references"),
            (json!({ "legacy": ["null_references"] }), "null_references"),
            (
                json!({ "legacy": ["null_filters", "no_groups_from_objects"] }),
                "no_groups_from_objects",
            ),
        ]
    }

    #[test]
    fn a_dropped_setting_leaves_a_valid_stage_and_a_warning() {
        let names = DROPPED_NAMES.map(|name| (json!({ "legacy": [name] }), name));
        let events = (json!({ "legacy_events": true }), "legacy_events");
        for (prod, name) in names.into_iter().chain([events]) {
            assert_eq!(stored(&prod).to_json(), tree(&json!({})).to_string());
            let warnings = check(&prod, "prod").unwrap();
            assert!(matches!(&warnings[..], [warning] if warning.contains(name)), "{warnings:?}");
            assert_eq!(check(&prod, "dev"), Ok(Vec::new()));
        }
    }

    #[test]
    fn settings_without_an_effect_and_the_tag_of_the_factor_cause_no_warning() {
        for (prod, migrated) in [
            (json!({ "legacy": [], "legacy_events": false }), json!({})),
            (json!({ "legacy": null }), json!({})),
            (json!({ "tags": { FACTOR_TAG: "3" } }), json!({ FACTOR: 3 })),
            (json!({ FACTOR: 2, "tags": { FACTOR_TAG: "3" } }), json!({ FACTOR: 2 })),
            (json!({ "tags": { FACTOR_TAG: "many" } }), json!({ "tags": { FACTOR_TAG: "many" } })),
        ] {
            assert_eq!(stored(&prod).api()["stages"]["prod"], migrated);
            assert_eq!(check(&prod, "prod"), Ok(Vec::new()));
        }
    }

    #[test]
    fn a_name_that_limits_access_blocks_only_its_own_stage() {
        for (prod, name) in blocked_stages() {
            let error = check(&prod, "prod").unwrap_err();
            assert!(error.contains(&format!("prod.legacy: {name} is not supported")), "{error}");
            assert!(error.ends_with("deploy again"), "{error}");
            assert_eq!(check(&prod, "dev"), Ok(Vec::new()));
        }
    }

    #[test]
    fn a_blocked_stage_cannot_be_fetched_and_deployed_again() {
        for (prod, name) in blocked_stages() {
            let document = stored(&prod);
            assert_eq!(document.api()["stages"]["prod"], json!({ "legacy": [name] }));
            assert!(Document::parse("chat", &document.to_json()).is_err());
        }
    }

    #[test]
    fn an_unknown_value_is_not_dropped() {
        for legacy in [json!(["null_reference"]), json!("null_references")] {
            assert!(check(&json!({ "legacy": legacy }), "prod").is_err(), "{legacy}");
        }
    }

    #[test]
    fn a_new_document_is_not_migrated() {
        for prod in [json!({ "legacy": [] }), json!({ "legacy_events": false })] {
            let errors = Document::parse("chat", &tree(&prod).to_string()).unwrap_err();
            assert!(errors.to_string().contains("unknown field `legacy"), "{errors}");
        }
        let text = tree(&json!({ FACTOR: 3 })).to_string();
        assert_eq!(Document::parse("chat", &text).unwrap().0.to_stored_json(), text);
    }

    /// Release 0.9.0 computes the digest from the settings, before it turns them into tags.
    #[test]
    fn a_restored_document_keeps_its_text_and_its_digest() {
        let tags = json!({ FACTOR_TAG: "3", LEGACY_TAG: "null_references" });
        let prod = json!({ "legacy": ["null_filters"], "legacy_events": true, "tags": tags });
        let uploaded = json!({
            "legacy": ["null_filters", "null_references"], "legacy_events": true, FACTOR: 3,
        });
        let text = tree(&prod).to_string();
        for document in [stored(&prod), Document::parse_exported("chat", &text).unwrap().0] {
            assert_eq!(document.to_stored_json(), text);
            assert_eq!(document.digest(), digest_of(&tree(&uploaded)["apis"]["chat"]));
        }
    }

    #[test]
    fn an_invalid_model_is_corrected_only_where_it_was_stored() {
        let with_enum = |values: Value| {
            let mut file = tree(&json!({}));
            file["apis"]["chat"]["models"] = json!({ "M": { "schema": { "enum": values } } });
            file
        };
        let mut file = with_enum(json!([1, 1]));
        let corrected = with_enum(json!([1]));
        let text = file.to_string();

        let stored = Document::stored("chat", Document::FORMAT, &text).unwrap();
        for document in [stored, Document::parse_exported("chat", &text).unwrap().0] {
            assert_eq!(*document.api(), corrected["apis"]["chat"]);
            assert_eq!(document.to_stored_json(), text);
        }
        assert_eq!(*Document::parse("chat", &text).unwrap().0.api(), file["apis"]["chat"]);
        assert!(migrate_saved_file(&mut file));
        assert_eq!(file, corrected);
    }

    #[test]
    fn a_stored_api_that_is_open_by_omission_says_so() {
        let authorizers = json!({ "a": { "authorizer_uri": "http://127.0.0.1:1/" } });
        let route = json!({ "target": "integrations/m" });
        let (none, hub) = (json!({}), json!({ "hub_authorization": "stage" }));
        let parameters = json!({ "request_parameters": { "route.request.header.a": {} } });
        for (routes, authorizers, prod, is_changed) in [
            (json!({}), &authorizers, &none, true),
            (json!({ "$connect": route }), &authorizers, &none, true),
            (json!({ "onConnect": route }), &none, &none, true),
            (json!({ "$connect": {} }), &none, &none, true),
            (json!({ "$connect": parameters, "connect": route }), &none, &none, true),
            (json!({}), &none, &hub, true),
            (json!({ "$connect": parameters }), &none, &hub, true),
            (json!({ "$connect": parameters }), &none, &none, false),
            (json!({ "$connect": route, "connect": route }), &none, &hub, false),
            (json!({ "$connect": { "api_key_required": true } }), &none, &hub, false),
            (json!({ "$connect": { "authorizer_id": "a" } }), &authorizers, &none, false),
            (json!({ "$connect": { "authorizer_ids": ["a"] } }), &authorizers, &none, false),
        ] {
            let mut file = json!({ "apis": { "chat": {
                "routes": routes, "authorizers": authorizers, "stages": { "prod": prod },
                "integrations": { "m": { "integration_type": "MOCK", "mock_response": {} } },
            } } });
            let text = file.to_string();
            let (document, _) = Document::parse_exported("chat", &text).unwrap();
            let kind = &document.api()["routes"]["$connect"]["authorization_type"];
            assert_eq!(kind == "NONE", is_changed, "{text}");
            assert_eq!(document.migration_warning("prod").is_some(), is_changed);
            assert_eq!(document.to_stored_json(), text);
            assert_eq!(migrate_saved_file(&mut file), is_changed);
            check_definitions(Path::new("saved.yaml"), &file.to_string()).unwrap();
            assert_eq!(check_definitions(Path::new("new.yaml"), &text).is_err(), is_changed);
        }
    }

    #[test]
    fn a_stored_api_keeps_its_scopes_where_they_are_checked() {
        let jwt = json!({ "issuer": "i", "audience": ["a"], "jwks_uri": "https://a.test/" });
        for (ids, is_valid, is_moved) in [
            (json!(["jwt"]), true, false),
            (json!(["own"]), false, false),
            (json!(["own", "jwt"]), false, true),
        ] {
            let mut file = tree(&json!({}));
            let api = &mut file["apis"]["chat"];
            api["authorizers"] = json!({
                "own": { "authorizer_uri": "http://127.0.0.1:1/" },
                "jwt": { "jwt_configuration": jwt },
            });
            api["routes"]["$connect"] =
                json!({ "authorizer_ids": ids, "authorization_scopes": ["s"] });
            let check = |file: &Value| check_definitions(Path::new("a.yaml"), &file.to_string());
            assert_eq!(check(&file).is_ok(), is_valid, "{ids}");
            let (stored, _) = Document::parse_exported("chat", &file.to_string()).unwrap();
            assert_eq!(stored.migration_warning("prod").is_none(), is_valid, "{ids}");

            assert_eq!(migrate_saved_file(&mut file), !is_valid, "{ids}");
            check(&file).unwrap();
            assert_eq!(*stored.api(), file["apis"]["chat"]);
            let scopes = &stored.api()["authorizers"]["jwt"]["authorization_scopes"];
            assert_eq!(*scopes == json!(["s"]), is_moved, "{ids}");
        }
    }

    #[test]
    fn a_saved_file_keeps_its_tags_and_the_names_that_limit_access() {
        let tags = json!({ FACTOR_TAG: "3" });
        let mut file = tree(&json!({
            "legacy": ["null_filters", "null_references"], "legacy_events": true, "tags": tags,
        }));
        assert!(migrate_saved_file(&mut file));
        assert_eq!(file, tree(&json!({ "legacy": ["null_references"], "tags": tags })));
        assert!(!migrate_saved_file(&mut file));
    }
}
