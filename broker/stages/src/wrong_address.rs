//! Explains to operators why an address has led to no *stage* (one instance of an API, such as
//! `chat/prod`), and which address is right.
//!
//! The explanation consists of a *cause* and, if possible, the right URL. Together they are the
//! *advice*, which is recorded in the node's list of failures. It is listed under the *likely*
//! stages, whose names the address resembles, so that the teams of those stages see it. Its text
//! names no other API, because a team may not be allowed to know of it.

use std::sync::Arc;

use posthorn_api_gateway::address::Target;
use posthorn_api_gateway::failures::{FailedRequest, FailureKind, FailureReason, excerpt};
use posthorn_api_gateway::outcome::handshake::HandshakeEnd;
use posthorn_api_gateway::route::table::RouteKey;
use posthorn_base::clock;
use posthorn_telemetry::Newcomer;
use posthorn_types::spelling::is_near;

use crate::{Stage, Stages};

/// No API or stage has a longer name.
const NAME_BYTES_MAX: usize = 128;
/// The maximum number of parts of an address that are compared with names.
const WORDS_MAX: usize = 4;
/// The maximum number of stages under which one request is listed. At this limit, it is also listed
/// without a stage.
const LIKELY_MAX: usize = 8;

/// A request that has selected no stage.
pub struct WrongAddress<'a> {
    stages: &'a Stages,
    host: &'a str,
    path: &'a str,
    /// The name in the URL, if the client has asked for a *hub* (an endpoint for Web PubSub's
    /// client libraries).
    hub: Option<&'a str>,
}

impl<'a> WrongAddress<'a> {
    pub fn new(stages: &'a Stages, host: &'a str, path: &'a str, hub: Option<&'a str>) -> Self {
        WrongAddress { stages, host, path, hub }
    }

    /// Records the failure of a client's handshake, with the URL that it should use. The client
    /// itself learns nothing about the stages. `is_sse` is set for a request without a WebSocket
    /// upgrade, which looks like one for server-sent events.
    pub fn record_client(&self, client: Newcomer<'_>, is_sse: bool) {
        // The address may lead to a stage that does not accept this kind of client.
        let addressed_stage = match self.hub {
            Some(hub) => self.stages.hub(hub),
            None => match self.stages.resolve(self.host, self.path) {
                Some((stage, "" | "/")) => Some(stage),
                Some(_) | None => None,
            },
        };
        let cause = match (addressed_stage, self.hub, is_sse) {
            (Some(_), Some(_), true) => "a hub has no server-sent events",
            (Some(_), Some(_), false) => "the `clients` of the hub's stage lack `hub`",
            (Some(_), None, true) => "the `clients` of the stage lack `sse`",
            (Some(_), None, false) => "the `clients` of the stage lack `plain`",
            (None, ..) => self.cause(),
        };
        // A request without an upgrade may be a health check, so it does not count as a failed
        // client.
        if !is_sse && let Some(stage) = addressed_stage {
            stage.metrics.on_early_rejection(client, HandshakeEnd::WrongKindOfClient);
        }

        let likely = match addressed_stage {
            Some(stage) => vec![stage],
            None => self.likely(|_| true),
        };
        // If no stage is likely, or too many are, also list the request without a stage. Skip that
        // for a request without an upgrade, which is more likely from a crawler than from a client.
        let is_inconclusive = likely.is_empty() || likely.len() == LIKELY_MAX;
        if is_inconclusive && !is_sse {
            let form =
                if self.hub.is_some() { "/client/hubs/{api}.{stage}" } else { "/{api}/{stage}" };
            self.record_stranger(&format!("{cause}. Use {form}"));
        }
        for stage in likely {
            let advice = match self.client_url(stage, is_sse) {
                Some(url) => format!("{cause}. Use {url}"),
                None => cause.to_owned(),
            };
            self.record(names_of(stage), Some(RouteKey::CONNECT), &advice);
        }
    }

    /// Records the failure of a client under no stage. Anyone can choose the path, so it is not
    /// part of the failure's kind.
    pub fn record_stranger(&self, advice: &str) {
        self.record(["", ""], Some(RouteKey::CONNECT), advice);
    }

    /// Records a backend's call under the names of an API and a stage, which need not exist.
    pub fn record_call(&self, names: [&str; 2], advice: &str) {
        self.record(names, None, advice);
    }

    /// Returns why the address leads to no stage.
    pub fn cause(&self) -> &'static str {
        if let Some(cause) = self.stages.why_unserved(self.host, self.path, self.hub) {
            return cause;
        }
        match self.hub {
            Some(hub) if self.stages.has_api(hub) => {
                "the API has several stages, so the hub's name needs one"
            }
            Some(_) => "there is no such hub",
            None if !self.stages.sharing(self.host, self.path).is_empty() => {
                "several APIs have a stage of this name, and none is the `default_api`"
            }
            None if self.stages.addresses.selects_api(self.host) => {
                "this domain name does not map the path to a stage"
            }
            None if self.stages.addresses.absent_default_stage(self.host, self.path).is_some() => {
                "short paths belong to the `default_api`, which has no such stage"
            }
            None => "no stage has this host and path",
        }
    }

    /// The stages whose names the address resembles most, among the permitted ones.
    pub fn likely(&self, is_permitted: impl Fn(&Stage) -> bool) -> Vec<&'a Arc<Stage>> {
        // Compare the first few parts of the hub's name or of the path with the stages' names.
        let words = shortened(self.hub.unwrap_or(self.path)).split(['/', '.']);
        let words: Vec<_> = words.filter(|word| !word.is_empty()).take(WORDS_MAX).collect();
        // The best score so far. It begins at 1, so that a stage without any resemblance is never
        // likely.
        let mut best_score = 1;
        let mut likely = Vec::new();
        for stage in self.stages.all().filter(|stage| is_permitted(stage)) {
            let api_score = resemblance(&words, &stage.identity.api_id);
            // Many APIs share the names of their stages. So a stage's name alone counts only if the
            // path has nothing else, as in `/prod` or `/prod/@connections`.
            let is_stage_only_path =
                || words.iter().all(|word| *word == words[0] || word.starts_with('@'));
            if api_score == 0 && !is_stage_only_path() {
                continue;
            }
            // The API's ID counts twice as much as the stage's name.
            let score = 2 * api_score + resemblance(&words, &stage.identity.name);
            if score > best_score {
                best_score = score;
                likely.clear();
            }
            if score == best_score && likely.len() < LIKELY_MAX {
                likely.push(stage);
            }
        }
        likely
    }

    /// Returns the address at which backends call a stage from this host. `None` if it has none.
    pub fn endpoint(&self, stage: &Stage) -> Option<String> {
        let [api, name] = names_of(stage);
        let path = format!("/{api}/{name}");
        let target = target_of(stage);
        if self.stages.addresses.for_backend(self.host, &path).contains(&target) {
            return Some(path);
        }
        self.stages.addresses.address_of(&target, self.host)
    }

    /// Returns the URL at which a client reaches a stage, preferably of the kind that the client
    /// has asked for. `None` if the stage has none for this client.
    fn client_url(&self, stage: &Stage, is_sse: bool) -> Option<String> {
        let [api, name] = names_of(stage);
        let accepts_non_hub_client =
            if is_sse { stage.accepts_sse_clients } else { stage.accepts_plain_clients };
        if stage.accepts_hub_clients && !is_sse && (self.hub.is_some() || !accepts_non_hub_client) {
            return Some(format!("/client/hubs/{api}.{name}"));
        }
        if accepts_non_hub_client {
            self.stages.addresses.address_of(&target_of(stage), self.host)
        } else {
            None
        }
    }

    /// Adds a failure with the path and the advice to the list.
    fn record(&self, [api, stage]: [&str; 2], route: Option<&str>, advice: &str) {
        let api = shortened(api).into();
        let stage = shortened(stage).into();
        let kind = FailureKind::in_stage(api, stage, route, FailureReason::UnknownStage);
        // Cut the path short, because a query with a mistyped or encoded `?` may contain a token.
        let path = self.path.split(['&', '=', ';', '%', '?']).next().unwrap_or_default();
        let error = excerpt(&format!("{}: {advice}", shortened(path)));
        let request = FailedRequest { at_ms: clock::epoch_ms(), error, ..FailedRequest::default() };
        self.stages.failures.lock().record(kind, request);
    }
}

/// Returns 2 if `name` is among the words, 1 if a word is `name` with a typo, and otherwise 0.
fn resemblance(words: &[&str], name: &str) -> usize {
    if words.contains(&name) {
        return 2;
    }
    let has_typo =
        words.iter().any(|word| word.len().abs_diff(name.len()) <= 1 && is_near(word, name));
    usize::from(has_typo)
}

/// Returns the ID of the stage's API, and the stage's name.
fn names_of(stage: &Stage) -> [&str; 2] {
    [&stage.identity.api_id, &stage.identity.name]
}

fn target_of(stage: &Stage) -> Target {
    Target { api: stage.identity.api_id.clone(), stage: stage.identity.name.clone() }
}

/// Cuts a text to the length of the longest name.
fn shortened(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES_MAX)]
}
