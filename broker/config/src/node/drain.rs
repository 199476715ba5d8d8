//! The section `drain`, which times the graceful shutdown of a node. The node closes its clients
//! gradually, over a period called the *window*.

use std::sync::Arc;
use std::time::Duration;

use posthorn_types::close::CloseFrame;
use schemars::JsonSchema;
use serde::de::{Deserializer, Error, Unexpected};
use serde::{Deserialize, Serialize, Serializer};

use crate::parsing::blanks::Blank;
use crate::parsing::values::Pause;

/// The default of `window_s` for a node with few connections.
const WINDOW_S_MIN: u64 = 30;

/// Graceful shutdown, after SIGTERM or an operator's command. It takes at most the sum of
/// `grace_s`, `window_s`, `edge.close_timeout_ms`, `disconnect_timeout_s` and ten seconds, unless
/// it waits for other nodes that are slow to take its connections. Clients with unfinished calls
/// or unread messages add up to three times `edge.finish_timeout_s`, and backends' calls up to 70
/// seconds. So [give it enough time](upgrading.md#shutdown-of-a-node) in your service manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct DrainSettings {
    /// Time between the first failing `/readyz` and the first rejected client, so that load
    /// balancers can stop sending clients. The node serves everything as before during this time.
    pub grace_s: Pause,
    /// Minimum time over which clients are closed, so that they do not all reconnect to other nodes
    /// at the same time. Each second, the node closes at most an equal share of them, or ten if
    /// that is more. Default: one second for each 5,000 connections or standby copies that the node
    /// has, at least 30 and at most 200.
    #[serde(serialize_with = "shortest_window")]
    pub window_s: Option<Pause>,
    /// Status code of the Close frames: 1000 to 1003, 1007 to 1014, or 3000 to 4999. If the code
    /// would stop Posthorn's client libraries from reconnecting, they get 1012 instead.
    #[serde(deserialize_with = "close_code")]
    #[schemars(range(min = 1000, max = 4999))]
    pub close_code: u16,
    /// Reason in the Close frames, at most 123 bytes.
    #[serde(deserialize_with = "close_reason")]
    #[schemars(length(max = 123))]
    #[schemars(extend("x-blank" = Blank::Allowed))]
    pub close_reason: Arc<str>,
    /// How long to wait for `$disconnect` calls after the last client has disconnected. Other nodes
    /// make the remaining calls.
    pub disconnect_timeout_s: Pause,
}

impl DrainSettings {
    /// Returns the time over which a node with this many connections closes them. The default has
    /// an upper bound, so that service managers know how long to wait.
    pub fn window(&self, connections: usize) -> Duration {
        let default = Duration::from_secs((connections as u64 / 5000).clamp(WINDOW_S_MIN, 200));
        self.window_s.map_or(default, |window| window.0)
    }

    pub fn close_frame(&self) -> CloseFrame {
        CloseFrame { code: self.close_code, reason: self.close_reason.clone() }
    }
}

impl Default for DrainSettings {
    fn default() -> DrainSettings {
        DrainSettings {
            grace_s: Pause::new(5),
            window_s: None,
            close_code: 1012,
            close_reason: "Service restart".into(),
            disconnect_timeout_s: Pause::new(10),
        }
    }
}

/// Serializes `window_s`. If it is not set, a printed configuration shows the default of a node
/// with few connections.
fn shortest_window<S: Serializer>(
    window: &Option<Pause>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    window.unwrap_or(Pause::new(WINDOW_S_MIN)).serialize(serializer)
}

fn close_code<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u16, D::Error> {
    let code = u64::deserialize(deserializer)?;
    let expected = "a code that a server may send: 1000 to 1003, 1007 to 1014, 3000 to 4999";
    match u16::try_from(code) {
        Ok(code) if CloseFrame::is_code_allowed(code) => Ok(code),
        Ok(_) | Err(_) => Err(D::Error::invalid_value(Unexpected::Unsigned(code), &expected)),
    }
}

fn close_reason<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<str>, D::Error> {
    let reason = String::deserialize(deserializer)?;
    if reason.len() > CloseFrame::REASON_BYTES_MAX {
        let expected = "at most 123 bytes";
        return Err(D::Error::invalid_value(Unexpected::Str(&reason), &expected));
    }
    Ok(reason.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_window_grows_with_the_connections() {
        for (window_s, expected) in [(None, [30, 100, 200]), (Some(Pause::new(30)), [30; 3])] {
            let drain = DrainSettings { window_s, ..DrainSettings::default() };
            assert_eq!(
                [9, 500_000, 9_000_000].map(|count| drain.window(count).as_secs()),
                expected
            );
        }
    }
}
