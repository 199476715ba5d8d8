//! Compares the stages of an API before and after a change.
//!
//! It reads the documents as written, because an earlier one may no longer compile.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::deployed::document::members;
use crate::deployed::short_hub::{Claim, lists_hub};

const DIFFERENCES_MAX: usize = 500;
const VALUE_BYTES_MAX: usize = 2048;

#[derive(Debug, Default)]
pub struct Review {
    pub differences: Vec<Difference>,
    pub warnings: Vec<String>,
    /// The changes that could let strangers in, or lock clients out.
    pub needs_force: Vec<String>,
}

#[derive(Debug)]
pub struct Difference {
    pub stage: String,
    pub key: String,
    /// JSON, or empty if the setting is absent.
    pub before: String,
    pub after: String,
}

/// A stage with the API that it has.
#[derive(Clone, Copy)]
struct Stage<'a> {
    api: &'a Value,
    settings: &'a Value,
    connect: &'a Value,
}

impl Review {
    /// Both have the API that each stage uses, by the name of the stage.
    pub fn of(
        id: &str,
        before: &BTreeMap<String, Value>,
        after: &BTreeMap<String, Value>,
    ) -> Review {
        let mut review = Review::default();
        for (name, new) in after {
            review.compare(name, &mut Vec::new(), before.get(name), Some(new));
            if let Some(old) = before.get(name) {
                review.check_access(name, Stage::of(old, name), Stage::of(new, name));
            }
        }
        if review.differences.len() > DIFFERENCES_MAX {
            review.differences.truncate(DIFFERENCES_MAX);
            review
                .warnings
                .push(format!("only the first {DIFFERENCES_MAX} differences are listed"));
        }
        if let Some(owner) = short_hub(before).filter(|owner| Some(*owner) != short_hub(after)) {
            let text = format!(
                "the hub `{id}` no longer leads to the stage `{owner}`, whose hub clients need /client/hubs/{id}.{owner}"
            );
            let stage = Stage::of(&before[owner], owner);
            if stage.is_for_hub() {
                review.needs_force.push(text);
            } else if stage.accepts("hub") {
                review.warnings.push(text);
            }
        }
        review
    }

    /// A whole route or integration that is added or removed is one difference.
    fn compare<'v>(
        &mut self,
        stage: &str,
        path: &mut Vec<&'v str>,
        before: Option<&'v Value>,
        after: Option<&'v Value>,
    ) {
        let is_of_other = matches!(path[..], ["stages", name] if name != stage);
        if is_of_other || before == after || self.differences.len() > DIFFERENCES_MAX {
            return;
        }
        let is_section = |value: Option<&Value>| value.map_or(path.len() < 2, Value::is_object);
        if !is_section(before) || !is_section(after) {
            let [before, after] =
                [before, after].map(|value| value.map(excerpt).unwrap_or_default());
            let key = path.join(".");
            return self.differences.push(Difference {
                stage: stage.to_owned(),
                key,
                before,
                after,
            });
        }
        let names = before.into_iter().chain(after).flat_map(members).map(|(name, _)| name);
        for name in names.collect::<BTreeSet<_>>() {
            path.push(name);
            let [before, after] = [before, after].map(|value| value?.get(name));
            self.compare(stage, path, before, after);
            path.pop();
        }
    }

    fn check_access(&mut self, name: &str, old: Stage<'_>, new: Stage<'_>) {
        let losses = [
            (old.has_authorizer() && !new.has_authorizer(), "loses the authorization of $connect"),
            (old.needs_key() && !new.needs_key(), "no longer requires an API key"),
            (!old.is_open() && new.is_open(), "begins to accept clients without credentials"),
        ];
        if let Some((_, loss)) = losses.iter().find(|(is_lost, _)| *is_lost) {
            self.needs_force.push(format!("the stage `{name}` {loss}"));
        }
        if old.is_for_hub() && !new.accepts("hub") && !new.accepts("anonymous") {
            self.needs_force.push(format!("the stage `{name}` loses its hub"));
        }
        if new.has_authorizer() && old.authorization() != new.authorization() {
            let text = "applies to new connections, and does not check open ones again";
            self.warnings.push(format!("the changed authorizer of the stage `{name}` {text}"));
        }
    }
}

impl<'a> Stage<'a> {
    fn of(api: &'a Value, name: &str) -> Stage<'a> {
        Stage { api, settings: &api["stages"][name], connect: &api["routes"]["$connect"] }
    }

    fn accepts(self, kind: &str) -> bool {
        let listed = self.settings["clients"].as_array();
        listed.map_or(matches!(kind, "plain" | "hub"), |all| all.iter().any(|own| own == kind))
    }

    /// Whether it has a hub by choice, and not only by default.
    fn is_for_hub(self) -> bool {
        let is_implied = self.settings["hub_authorization"].is_string()
            || self.api["routes"].get("$mayJoin").is_some();
        lists_hub(self.settings) || is_implied && self.accepts("hub")
    }

    fn has_authorizer(self) -> bool {
        let names_one = self.connect["authorizer_id"].is_string()
            || self.connect["authorizer_ids"][0].is_string();
        self.connect["authorization_type"].as_str().map_or(names_one, |kind| kind != "NONE")
    }

    fn needs_key(self) -> bool {
        self.connect["api_key_required"] == true
    }

    /// Whether some client needs no credential.
    fn is_open(self) -> bool {
        let asks_route = self.accepts("plain")
            || self.accepts("sse")
            || self.settings["hub_authorization"] == "stage";
        self.accepts("anonymous") || asks_route && !self.has_authorizer() && !self.needs_key()
    }

    fn authorization(self) -> ([&'a Value; 4], &'a Value) {
        let keys =
            ["authorization_type", "authorization_scopes", "authorizer_id", "authorizer_ids"];
        (keys.map(|key| &self.connect[key]), &self.api["authorizers"])
    }
}

fn short_hub(stages: &BTreeMap<String, Value>) -> Option<&str> {
    Claim::owner(stages.iter().map(|(name, api)| (&**name, Claim::of(api, name))))
}

fn excerpt(value: &Value) -> String {
    let mut text = value.to_string();
    text.truncate(text.floor_char_boundary(VALUE_BYTES_MAX));
    text
}
