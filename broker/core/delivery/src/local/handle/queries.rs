//! The methods of a [`Handle`] that describe its connection: its user, topics, bans and details.

use std::time::Duration;

use posthorn_cluster::bans::BanKey;
use posthorn_session::histories::follows::Follows;
use posthorn_session::profile::GroupClientState;
use posthorn_types::close::CloseFrame;
use posthorn_types::connection_info::StageEndpoint;
use posthorn_types::message::outcome::ConnectionDetails;
use posthorn_types::message::topic::{Audience, Topic};

use crate::host::Host;
use crate::local::handle::Handle;

/// The most groups, and the most roles, that the details of a connection show.
const GROUPS_SHOWN_MAX: usize = 100;
/// The details show that a client is behind in reading a topic's stored messages only after this
/// long. Fast clients are also behind for a moment.
const BEHIND_MIN: Duration = Duration::from_secs(1);

impl<H: Host> Handle<H> {
    pub fn user_id(&self) -> Option<Box<str>> {
        self.read(|session| session.profile.user(&self.info).map(Box::from))
    }

    /// The topic that an audience has in this connection's API and stage.
    pub fn topic(&self, audience: Audience) -> Topic {
        let StageEndpoint { api_id, stage, .. } = &*self.info.endpoint;
        Topic { api: api_id.clone(), stage: stage.clone(), audience }
    }

    pub(crate) fn has_history(&self, topic: &Topic) -> bool {
        self.local.rules.rule_for(topic).is_some()
    }

    /// Whether a ban closes the connection, or would if it were still open.
    pub fn is_banned(&self) -> bool {
        self.ban().is_some()
    }

    /// The key and the Close frame of a ban that matches the connection, if there is one.
    pub(crate) fn ban(&self) -> Option<(BanKey, CloseFrame)> {
        let now_s = self.host().epoch_s();
        self.read(|session| {
            let client = session.profile.identity(&self.info);
            self.host().directory(|directory| directory.bans().close_for(&client, now_s))
        })
    }

    /// Describes the connection for a backend or an operator.
    pub(crate) fn details(&self) -> ConnectionDetails {
        // The clock for activity may be a little behind, so never report a time before the
        // connection began.
        let last_active_at_ms = self.activity.last_message_at_ms().max(self.info.connected_at_ms);
        let now = self.local.host.now();
        self.read(|session| {
            let groups = session.profile.groups().iter().take(GROUPS_SHOWN_MAX);
            ConnectionDetails {
                last_active_at_ms,
                user_id: session.profile.user(&self.info).map(str::to_owned),
                groups: groups.map(ToString::to_string).collect(),
                session: session.details(now),
                is_opening_or_closing: !session.profile.is_visible || session.calls.is_closing(),
                roles: session
                    .profile
                    .client()
                    .into_iter()
                    .flat_map(GroupClientState::roles)
                    .take(GROUPS_SHOWN_MAX)
                    .collect(),
                behind: session
                    .profile
                    .follows()
                    .and_then(Follows::behind_since)
                    .map(|since| now.saturating_duration_since(since))
                    .filter(|time| *time >= BEHIND_MIN),
            }
        })
    }
}
