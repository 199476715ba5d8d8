//! Finds mistakes in a reply with which a backend accepts a client or a join.
//!
//! A mistake that would give the client more than the backend meant is an error. Others are warnings, and the reply is used.

use std::sync::Arc;

use posthorn_config::api::{Legacy, LegacyBehaviour};
use posthorn_integration::{Answer, Integration};
use posthorn_types::json::{self, Kind, Value};
use posthorn_types::message::names;
use posthorn_types::message::permissions::Permissions;
use posthorn_types::spelling::is_near;

const USER: &str = "Posthorn-User-Id";
const ROLE: &str = "Posthorn-Role";
const PRESENCE: &str = "Posthorn-Presence";
/// These also have a form that ends in `*`.
const WITH_NAMES: [&str; 5] = [USER, "Posthorn-Groups", "Posthorn-Group", ROLE, "Posthorn-Tags"];
const HISTORY: [&str; 2] = ["Posthorn-History-After", "Posthorn-History-Last"];
const CONSENT: [&str; 2] = ["Posthorn-May-Send", PRESENCE];
/// The members of a webhook's reply to `$connect`.
const WEBHOOK: [&str; 4] = ["userId", "groups", "roles", "subprotocol"];
/// The texts that common languages write for a missing value.
const MISSING: [&str; 5] = ["undefined", "null", "None", "<nil>", "[object Object]"];

/// The user and rights that a client has before the reply to `$connect`, which may replace it.
pub(super) struct Credentials<'a> {
    pub(super) user: Option<&'a str>,
    pub(super) has_roles: bool,
    pub(super) has_groups: bool,
}

/// The mistakes of one reply.
#[derive(Default)]
pub(super) struct Slips {
    error: Option<String>,
    warnings: Vec<String>,
}

/// A header or a member whose name is nearly that of a known one.
struct Misspelled {
    written: String,
    meant: &'static str,
    value: String,
}

impl Slips {
    pub(super) fn of_connect(
        answer: &Answer,
        from: &Integration,
        credentials: &Credentials<'_>,
    ) -> Slips {
        let mut slips = Slips::of_body(answer);
        // API Gateway reads only their status.
        if from.is_function() || from.is_mock() {
            slips.warnings.extend(slips.error.take());
        }
        for header in misspelled_headers(answer, &[&WITH_NAMES[..], &HISTORY[..]].concat()) {
            slips.add_misspelled(&header, credentials.would_outlast(&header));
        }
        slips.add_misplaced(answer, &CONSENT, "$connect");
        if has_different_values(answer, USER) {
            slips.warnings.push(format!("{USER} has different values: the first is used"));
        }
        slips
    }

    /// Such a backend replies with the members of its body, instead of headers.
    pub(super) fn of_webhook(answer: &Answer, credentials: &Credentials<'_>) -> Slips {
        let mut slips = Slips::of_body(answer);
        for member in json_of(answer).into_iter().flat_map(misspelled_members) {
            slips.add_misspelled(&member, credentials.would_outlast(&member));
        }
        slips
    }

    pub(super) fn of_consent(answer: &Answer, has_presence: bool) -> Slips {
        let mut slips = Slips::of_body(answer);
        for header in misspelled_headers(answer, &CONSENT) {
            // The default role might show more.
            slips.add_misspelled(&header, has_presence && header.meant == PRESENCE);
        }
        slips.add_misplaced(answer, &[ROLE, HISTORY[0], HISTORY[1]], "$mayJoin");
        if let Some(name) = CONSENT.into_iter().find(|name| has_different_values(answer, name)) {
            slips.error = Some(format!("{name} has different values"));
        }
        slips
    }

    /// Returns the warnings, or the error that rejects the reply.
    pub(super) fn into_warnings(self, legacy: Legacy) -> Result<Vec<String>, String> {
        let Slips { error, mut warnings } = self;
        match error {
            Some(error) if !legacy.has(LegacyBehaviour::UncheckedReplies) => return Err(error),
            tolerated => warnings.extend(tolerated),
        }
        Ok(warnings)
    }

    fn of_body(answer: &Answer) -> Slips {
        if !json_of(answer).is_some_and(is_refusal) {
            return Slips::default();
        }
        let status = answer.status;
        let text = format!(
            "the body refuses the client, but the status is {status}: reply with the status 403"
        );
        // The API's definition has chosen this status.
        if answer.is_mapped {
            return Slips { error: None, warnings: vec![text] };
        }
        Slips { error: Some(text), warnings: Vec::new() }
    }

    fn add_misspelled(&mut self, Misspelled { written, meant, .. }: &Misspelled, is_error: bool) {
        let text = format!("the reply has the unknown name {written}: write {meant}");
        if is_error {
            self.error = Some(text);
        } else {
            self.warnings.push(text);
        }
    }

    fn add_misplaced(&mut self, answer: &Answer, names: &[&str], route: &str) {
        for name in names.iter().filter(|name| has_header(answer, name)) {
            self.warnings.push(format!("{name} has no effect in a reply to {route}"));
        }
    }
}

impl Credentials<'_> {
    /// Whether the client would keep what the backend has tried to replace.
    fn would_outlast(&self, Misspelled { meant, value, .. }: &Misspelled) -> bool {
        match *meant {
            USER | "userId" => self.user.is_some_and(|user| user != value),
            ROLE | "roles" => self.has_roles,
            "groups" => self.has_groups && value != "[]",
            _ => false,
        }
    }
}

/// Warnings about the user, the groups and the roles that a reply has given.
pub(super) fn doubtful_names(
    user: Option<&str>,
    groups: &[Arc<str>],
    roles: &[String],
) -> impl Iterator<Item = String> {
    let user = user.filter(|user| MISSING.contains(user));
    let is_doubtful = |group: &str| {
        let is_list = group.starts_with("[\"") || group.starts_with("['") || group == "[]";
        is_list || MISSING.contains(&group) || !names::is_group(group)
    };
    let group = groups.iter().find(|group| is_doubtful(group));
    let role = roles.iter().find(|role| is_misspelled_role(role));
    let warnings = [
        user.map(|user| format!("the reply's user looks like a missing value: {user}")),
        group.map(|group| {
            format!(
                "a group of the reply is too long, or looks like a list or a missing value: {group}"
            )
        }),
        role.map(|role| format!("a role of the reply allows nothing: {role}")),
    ];
    warnings.into_iter().flatten()
}

/// The roles of other systems allow nothing either.
fn is_misspelled_role(role: &str) -> bool {
    let lowered = role.to_ascii_lowercase();
    ["webpubsub", "sendtogroup", "joinleavegroup"].iter().any(|word| lowered.contains(word))
        && Permissions::from_roles([role]).is_ok_and(|allowed| allowed.roles().next().is_none())
}

fn misspelled_headers(answer: &Answer, known: &[&'static str]) -> Vec<Misspelled> {
    let misspelled = |(written, value): &(String, String)| {
        if known.iter().any(|name| is_header(written, name)) {
            return None;
        }
        let name =
            written.strip_prefix("X-").or_else(|| written.strip_prefix("x-")).unwrap_or(written);
        let meant = nearest(name, known).filter(|meant| !has_header(answer, meant))?;
        Some(Misspelled { written: written.clone(), meant, value: value.clone() })
    };
    answer.headers.iter().filter_map(misspelled).collect()
}

fn misspelled_members(body: Value<'_>) -> Vec<Misspelled> {
    let is_present = |known: &str| body.members().any(|(name, _)| name.decode() == known);
    let missing: Vec<_> = WEBHOOK.into_iter().filter(|known| !is_present(known)).collect();
    let set = body.members().filter(|(_, value)| value.kind() != Kind::Null);
    let misspelled = set.filter_map(|(name, value)| {
        let written = name.decode().into_owned();
        let meant = nearest(&written, &missing)?;
        let value = value.as_string().map_or_else(|| value.normalized(), String::from);
        Some(Misspelled { written, meant, value })
    });
    misspelled.collect()
}

fn nearest(written: &str, known: &[&'static str]) -> Option<&'static str> {
    let is_meant = |name: &&str| {
        is_near(written, name)
            || name.strip_suffix("Id").is_some_and(|short| is_near(written, short))
    };
    known.iter().copied().find(is_meant)
}

fn has_header(answer: &Answer, name: &str) -> bool {
    answer.headers.iter().any(|(written, _)| is_header(written, name))
}

fn is_header(written: &str, name: &str) -> bool {
    let plain = written.strip_suffix('*').filter(|_| WITH_NAMES.contains(&name));
    plain.unwrap_or(written).eq_ignore_ascii_case(name)
}

fn has_different_values(answer: &Answer, name: &str) -> bool {
    let headers = answer.headers.iter().filter(|(written, _)| written.eq_ignore_ascii_case(name));
    let mut values = headers.map(|(_, value)| value);
    values.next().is_some_and(|first| values.any(|value| value != first))
}

fn json_of(answer: &Answer) -> Option<Value<'_>> {
    json::parse(str::from_utf8(&answer.body.as_ref()?.payload).ok()?).ok()
}

/// Frameworks send such a result of a handler as the body, with the status 200.
fn is_refusal(body: Value<'_>) -> bool {
    let is_error_status =
        |value: Value<'_>| matches!(value.raw().trim_matches('"').parse::<u16>(), Ok(400..600));
    match body.kind() {
        Kind::Boolean => body.raw() == "false",
        Kind::Object => body.members().any(|(name, value)| match &*name.decode() {
            "statusCode" | "status" => is_error_status(value),
            "allow" | "allowed" | "authorized" | "isAuthorized" => value.raw() == "false",
            _ => false,
        }),
        // A pair of a body and a status.
        Kind::Array => match body.elements().take(3).collect::<Vec<_>>()[..] {
            [first, second] => {
                first.kind() != Kind::Number
                    && second.kind() == Kind::Number
                    && is_error_status(second)
            }
            _ => false,
        },
        Kind::Null | Kind::Number | Kind::String => false,
    }
}
