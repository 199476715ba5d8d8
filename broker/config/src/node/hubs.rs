//! Limits for hubs. The defaults of some settings are API Gateway's. Hubs have those of Web PubSub instead, unless the
//! setting was changed.

use std::time::Duration;

use crate::node::{ApiSettings, EdgeSettings};
use crate::values::{Limit, Seconds};

const MESSAGE_BYTES_MAX: u32 = 1024 * 1024;
const API_GATEWAY_FRAME_BYTES_MAX: Limit<u64> = Limit(Some(32 * 1024));
const COMMENT_INTERVAL: Duration = Duration::from_secs(15);

impl EdgeSettings {
    pub fn for_hubs(&self) -> EdgeSettings {
        let (mut own, default) = (self.clone(), EdgeSettings::default());
        if own.message_bytes_max == default.message_bytes_max {
            own.message_bytes_max = Limit(Some(MESSAGE_BYTES_MAX.into()));
        }
        if [default.frame_bytes_max, API_GATEWAY_FRAME_BYTES_MAX].contains(&own.frame_bytes_max) {
            own.frame_bytes_max = own.message_bytes_max;
        }
        if own.idle_timeout_s == default.idle_timeout_s && own.ping_interval_s.0.is_some() {
            own.idle_timeout_s = Limit(None);
        }
        if own.lifetime_s == default.lifetime_s {
            own.lifetime_s = Limit(None);
        }
        if own.outbox_bytes_max == default.outbox_bytes_max {
            own.outbox_bytes_max = 8 * MESSAGE_BYTES_MAX;
        }
        // The URL contains the token.
        if own.url_bytes_max == default.url_bytes_max {
            own.url_bytes_max = own.header_bytes_max;
        }
        own
    }

    /// Clients with server-sent events cannot show that they are active, and proxies cut silent streams.
    pub fn for_events(&self) -> EdgeSettings {
        let interval =
            self.ping_interval_s.0.map(|interval| Seconds(interval.0.min(COMMENT_INTERVAL)));
        EdgeSettings { ping_interval_s: Limit(interval), ..self.for_hubs() }
    }
}

impl ApiSettings {
    pub fn hub_payload_bytes_max(&self) -> u32 {
        let is_default = self.payload_bytes_max == ApiSettings::default().payload_bytes_max;
        if is_default { MESSAGE_BYTES_MAX } else { self.payload_bytes_max }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_limits_apply_to_hubs_too() {
        let own = EdgeSettings::default().for_hubs();
        assert_eq!((own.idle_timeout_s, own.lifetime_s), (Limit(None), Limit(None)));
        let (idle_timeout_s, message_bytes_max) = (Limit(Some(Seconds::new(9))), Limit(Some(9)));
        let own = EdgeSettings { idle_timeout_s, message_bytes_max, ..EdgeSettings::default() };
        assert_eq!(own.for_hubs().idle_timeout_s, idle_timeout_s);
        assert_eq!(own.for_hubs().frame_bytes_max, message_bytes_max);
    }
}
