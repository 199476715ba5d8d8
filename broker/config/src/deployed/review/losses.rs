//! Finds what a change takes from the stages of an API: their URLs, clients, checks and histories.
//!
//! A default counts like a written value, because clients may rely on either. Pipelines rely on
//! the manual's list of changes that need `--force`, so every other loss is a warning.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::api::topics::covers;
use crate::deployed::short_hub::Claim;

/// The names of one kind that a warning lists.
const LISTED_MAX: usize = 100;

#[derive(Default)]
pub(super) struct Losses {
    pub(super) warnings: Vec<String>,
    pub(super) needs_force: Vec<String>,
}

/// One stage before and after the change.
#[derive(Clone, Copy)]
struct Change<'a> {
    id: &'a str,
    name: &'a str,
    old: Stage<'a>,
    new: Stage<'a>,
}

/// A stage with the API that it has.
#[derive(Clone, Copy)]
struct Stage<'a> {
    api: &'a Value,
    settings: &'a Value,
    connect: &'a Value,
}

impl Losses {
    /// Both have the API that each stage uses, by the name of the stage.
    pub(super) fn of(
        id: &str,
        before: &BTreeMap<String, Value>,
        after: &BTreeMap<String, Value>,
    ) -> Losses {
        let mut losses = Losses::default();
        for (name, old) in before {
            let Some(new) = after.get(name) else { continue };
            let change = Change { id, name, old: Stage::of(old, name), new: Stage::of(new, name) };
            let sentence = |loss: String| format!("the stage `{name}` {loss}");
            losses.needs_force.extend(change.forced().into_iter().map(sentence));
            if change.old.has_hub() && !change.new.has_hub() {
                let loss = sentence(format!("loses its hub at /client/hubs/{id}.{name}"));
                losses.of_hub(change.old).push(loss);
            }
            let others = change.clients().into_iter().chain(change.origins());
            let others = others.chain(change.connect_target()).chain(change.histories());
            losses.warnings.extend(others.map(sentence));
        }
        let loss = loss_of_short_hub(id, before, after);
        match short_hub(before) {
            Some(owner) if is_only_gone(owner, after) => {
                losses.of_hub(Stage::of(&before[owner], owner)).extend(loss);
            }
            Some(_) | None => losses.needs_force.extend(loss),
        }
        losses
    }

    /// `import` and a node's own warning replace the default with `clients: [plain]`. A pipeline
    /// that deploys their result must go on.
    fn of_hub(&mut self, old: Stage<'_>) -> &mut Vec<String> {
        if old.settings["clients"].is_array() { &mut self.needs_force } else { &mut self.warnings }
    }
}

impl Change<'_> {
    fn forced(self) -> Vec<String> {
        let Change { old, new, .. } = self;
        let mut losses = Vec::new();
        if old.has_authorizer() && !new.has_authorizer() {
            losses.push("loses the authorization of $connect".to_owned());
        }
        if old.needs_key() && !new.needs_key() {
            losses.push("no longer requires an API key".to_owned());
        }
        if losses.is_empty() && !old.is_open() && new.is_open() {
            losses.push("begins to accept clients without credentials".to_owned());
        }
        losses
    }

    fn clients(self) -> Vec<String> {
        let Change { id, name, old, new } = self;
        let mut losses = Vec::new();
        for kind in ["plain", "sse", "anonymous"] {
            if old.accepts(kind) && !new.accepts(kind) {
                let path = match kind {
                    "anonymous" => format!("/client/hubs/{id}.{name}"),
                    _ => format!("/{id}/{name}"),
                };
                losses.push(format!("no longer accepts `{kind}` clients at {path}"));
            }
        }
        let is_keyed = new.has_hub() && !new.accepts("anonymous") && !new.authorizes_hub();
        if old.authorizes_hub() && is_keyed {
            losses.push(format!(
                "loses `hub_authorization: stage`, so clients at /client/hubs/{id}.{name} need a token of an access key"
            ));
        }
        losses
    }

    fn origins(self) -> Option<String> {
        let old = self.old.origins()?;
        let Some(new) = self.new.origins() else {
            return Some(
                "loses its check of `allowed_origins`, so any web page can connect".into(),
            );
        };
        let lost = old.iter().filter(|origin| !new.contains(origin)).filter_map(Value::as_str);
        let lost = list(lost.map(|origin| format!("`{origin}`")))?;
        Some(format!("no longer has {lost} in `allowed_origins`"))
    }

    /// The backend of `$connect` may be all that rejects strangers.
    fn connect_target(self) -> Option<String> {
        let (name, old) = self.old.connect_target()?;
        let is_kept = self.new.connect_target().is_some_and(|(new_name, new)| {
            let is_same = |key: &str| old[key] == new[key];
            let is_mock = new["integration_type"] == "MOCK";
            let is_renamed = if is_mock { old == new } else { is_same("integration_uri") };
            (new_name == name || is_renamed) && (!is_mock || is_same("integration_type"))
        });
        (!is_kept).then(|| {
            format!(
                "no longer calls the backend of `integrations/{name}` for $connect, so it may accept clients that this backend rejects"
            )
        })
    }

    fn histories(self) -> Option<String> {
        let mut lost = Vec::new();
        for old in self.old.histories() {
            let keeps_values = |entry: &Value| entry["keep"] == "latest";
            for key in ["groups", "users"] {
                let Some(pattern) = old[key].as_str() else { continue };
                let successors =
                    self.new.histories().filter(|new| keeps_values(new) == keeps_values(old));
                let mut patterns = successors.filter_map(|new| new[key].as_str());
                if !patterns.any(|new| covers(new, pattern)) {
                    lost.push(format!("`{key}: {pattern}`"));
                }
            }
        }
        let lost = list(lost.into_iter())?;
        Some(format!("loses the history of {lost}, so clients that reconnect may miss messages"))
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

    fn has_hub(self) -> bool {
        self.accepts("hub") || self.accepts("anonymous")
    }

    fn authorizes_hub(self) -> bool {
        self.settings["hub_authorization"] == "stage"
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
        let asks_route = self.accepts("plain") || self.accepts("sse") || self.authorizes_hub();
        self.accepts("anonymous") || asks_route && !self.has_authorizer() && !self.needs_key()
    }

    fn authorization(self) -> ([&'a Value; 4], &'a Value) {
        let keys =
            ["authorization_type", "authorization_scopes", "authorizer_id", "authorizer_ids"];
        (keys.map(|key| &self.connect[key]), &self.api["authorizers"])
    }

    /// `None` if any web page can connect.
    fn origins(self) -> Option<&'a Vec<Value>> {
        self.settings["allowed_origins"].as_array().filter(|all| !all.iter().any(|own| own == "*"))
    }

    /// The name and the settings of the integration.
    fn connect_target(self) -> Option<(&'a str, &'a Value)> {
        let target = self.connect["target"].as_str()?;
        let name = target.strip_prefix("integrations/").unwrap_or(target);
        Some((name, &self.api["integrations"][name]))
    }

    fn histories(self) -> impl Iterator<Item = &'a Value> {
        self.settings["history"].as_array().into_iter().flatten()
    }
}

pub(super) fn has_other_authorizer(stage: &str, old: &Value, new: &Value) -> bool {
    let new = Stage::of(new, stage);
    new.has_authorizer() && Stage::of(old, stage).authorization() != new.authorization()
}

fn loss_of_short_hub(
    id: &str,
    before: &BTreeMap<String, Value>,
    after: &BTreeMap<String, Value>,
) -> Option<String> {
    let owner = short_hub(before)?;
    let lost = format!("the hub `{id}` no longer leads to the stage `{owner}`");
    let has_hub = after.get(owner).is_some_and(|api| Stage::of(api, owner).has_hub());
    match short_hub(after) {
        Some(successor) if successor == owner => None,
        Some(successor) => {
            Some(format!("{lost}: the clients of /client/hubs/{id} get the stage `{successor}`"))
        }
        None if has_hub => {
            Some(format!("{lost}, whose hub clients need /client/hubs/{id}.{owner}"))
        }
        None => Some(format!("{lost}, so /client/hubs/{id} accepts no clients")),
    }
}

/// Whether the stage has no hub any more, and no other gets its short URL.
fn is_only_gone(owner: &str, after: &BTreeMap<String, Value>) -> bool {
    let has_hub = after.get(owner).is_some_and(|api| Stage::of(api, owner).has_hub());
    !has_hub && short_hub(after).is_none()
}

/// The stage whose hub accepts clients at `/client/hubs/API`.
fn short_hub(stages: &BTreeMap<String, Value>) -> Option<&str> {
    let owner = Claim::owner(stages.iter().map(|(name, api)| (&**name, Claim::of(api, name))))?;
    Stage::of(&stages[owner], owner).has_hub().then_some(owner)
}

/// `None` without any.
fn list(mut names: impl Iterator<Item = String>) -> Option<String> {
    let listed: Vec<_> = names.by_ref().take(LISTED_MAX).collect();
    let rest = match names.count() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    (!listed.is_empty()).then(|| listed.join(", ") + &rest)
}
