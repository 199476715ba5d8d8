//! The groups and users of a stage that have a history, and the groups whose members see who is online.

use posthorn_types::message::history::{Retention, Rule};
use posthorn_types::message::pattern::Pattern;
use posthorn_types::message::presence_role::PresenceRole;
use posthorn_types::message::topic::Audience;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::RawStage;
use crate::error::{Fault, parse_all};

const AGE_MAX_S: u32 = 7 * 24 * 3600;
const BYTES_MAX: u32 = 1 << 30;

#[derive(Debug, Clone, Default)]
pub struct TopicRules {
    groups: Vec<(Pattern, Rule)>,
    users: Vec<(Pattern, Rule)>,
    /// With the role of members for which no backend names one. The first that matches applies.
    presence: Vec<(Pattern, PresenceRole)>,
}

/// Keeps the recent messages of some groups or users. Each has a history of its own, with these limits.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RawHistory {
    /// A pattern for names of groups. `*` stands for any characters but a dot, and `**` for any at all.
    groups: Option<String>,
    /// A pattern for IDs of users, instead of `groups`.
    users: Option<String>,
    /// How long a message is kept, at most a week. Default: 300.
    age_max_s: Option<u32>,
    /// The number of messages. Default: 10000.
    messages_max: Option<u32>,
    /// The bytes of all messages, at most 1 GiB. Default: 1048576.
    bytes_max: Option<u32>,
    /// How many of the newest messages a connection gets when it joins, unless it or a backend asks for others.
    #[serde(default)]
    replay: u32,
}

impl TopicRules {
    pub fn history(&self, audience: &Audience) -> Option<Rule> {
        let (rules, name) = match audience {
            Audience::Group(group) => (&self.groups, group),
            Audience::User(user) => (&self.users, user),
            Audience::Everyone => return None,
        };
        rules.iter().find(|(pattern, _)| pattern.matches(name)).map(|(_, rule)| *rule)
    }

    /// The default role of its members, if the group has a list of who is online.
    pub fn presence(&self, group: &str) -> Option<PresenceRole> {
        self.presence.iter().find(|(pattern, _)| pattern.matches(group)).map(|(_, role)| *role)
    }

    pub fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.users.is_empty() && self.presence.is_empty()
    }
}

impl RawStage {
    pub(super) fn topic_rules(&self, place: &str) -> Result<TopicRules, Fault> {
        let mut presence = Vec::new();
        for (key, written, role) in [
            ("observed_presence", &self.observed_presence, PresenceRole::Observed),
            ("presence", &self.presence, PresenceRole::Member),
        ] {
            let patterns: Vec<Pattern> = parse_all(&format!("{place}.{key}"), written)?;
            presence.extend(patterns.into_iter().map(|pattern| (pattern, role)));
        }
        let mut rules = TopicRules { presence, ..TopicRules::default() };
        for (index, written) in self.history.iter().enumerate() {
            let place = format!("{place}.history[{index}]");
            let (key, pattern, rules) = match (&written.groups, &written.users) {
                (Some(pattern), None) => ("groups", pattern, &mut rules.groups),
                (None, Some(pattern)) => ("users", pattern, &mut rules.users),
                _ => return Err(Fault::new(place, "needs either `groups` or `users`")),
            };
            let pattern = pattern.parse::<Pattern>();
            let pattern =
                pattern.map_err(|error| Fault::new(format!("{place}.{key}"), error.to_string()))?;
            rules.push((pattern, written.rule(&place)?));
        }
        Ok(rules)
    }
}

impl RawHistory {
    /// Whether this entry certainly matches every name that a later one matches.
    pub(super) fn hides(&self, later: &RawHistory) -> bool {
        [(&self.groups, &later.groups), (&self.users, &later.users)].into_iter().any(
            |patterns| matches!(patterns, (Some(own), Some(other)) if own == "**" || own == other),
        )
    }

    fn rule(&self, place: &str) -> Result<Rule, Fault> {
        let limit = |key, written: Option<u32>, default, max| match written.unwrap_or(default) {
            value if (1..=max).contains(&value) => Ok(value),
            _ => Err(Fault::new(format!("{place}.{key}"), format!("must be 1 to {max}"))),
        };
        let retention = Retention {
            age_max_s: limit("age_max_s", self.age_max_s, 300, AGE_MAX_S)?,
            messages_max: limit("messages_max", self.messages_max, 10_000, u32::MAX)?,
            bytes_max: limit("bytes_max", self.bytes_max, 1 << 20, BYTES_MAX)?,
        };
        Ok(Rule { retention, replay: self.replay })
    }
}
