//! The limits of open connections. All connections of one kind of client share them.

use std::sync::Arc;
use std::time::Duration;

use posthorn_config::node::EdgeSettings;
use posthorn_connection::Limits;
use posthorn_connection::frames::FrameLimits;
use posthorn_types::message::websocket::MessageVolume;

use crate::transport::websocket::ClientLimits;

pub(super) struct LimitsByKind {
    pub(super) plain: ClientKindLimits,
    pub(super) hub: ClientKindLimits,
    pub(super) event_stream: ClientKindLimits,
}

/// The limits of one kind of client.
pub(super) struct ClientKindLimits {
    /// The timeouts and limits of the connection's state machine.
    pub(super) connection: Arc<Limits>,
    /// The limits for the frames that the client sends.
    pub(super) socket: Arc<ClientLimits>,
    lifetime_max: Option<Duration>,
    lifetime_jitter_percent: u8,
}

impl LimitsByKind {
    pub(super) fn new(settings: &EdgeSettings) -> LimitsByKind {
        LimitsByKind {
            plain: ClientKindLimits::new(settings),
            hub: ClientKindLimits::new(&settings.for_hubs()),
            event_stream: ClientKindLimits::new(&settings.for_events()),
        }
    }
}

impl ClientKindLimits {
    fn new(settings: &EdgeSettings) -> ClientKindLimits {
        ClientKindLimits {
            connection: Arc::new(Limits {
                idle_max: settings.idle_timeout_s.0.map(|idle| idle.0),
                ping_interval: settings.ping_interval_s.0.map(|interval| interval.0),
                pong_max: settings.pong_timeout_s.0,
                finishing_max: settings.finish_timeout_s.0,
                closing_max: settings.close_timeout_ms.0,
                absence_max: settings.recovery_timeout_s.0,
                in_flight_max: MessageVolume {
                    messages: settings.messages_in_flight_max,
                    bytes: settings.messages_in_flight_bytes_max as usize,
                },
            }),
            socket: Arc::new(ClientLimits {
                frames: FrameLimits {
                    message_bytes_max: settings.message_bytes_max.0,
                    frame_bytes_max: settings.frame_bytes_max.0,
                    fragments_max: settings.fragments_max.0,
                },
                message_timeout: settings.message_timeout_ms.0.map(|timeout| timeout.0),
                control_frames_per_s_max: settings.control_frames_per_s_max.0,
            }),
            lifetime_max: settings.lifetime_s.0.map(|lifetime| lifetime.0),
            lifetime_jitter_percent: settings.lifetime_jitter_percent,
        }
    }

    /// The maximum lifetime of a connection, shortened at random so that clients do not all
    /// reconnect together.
    pub(super) fn random_lifetime(&self) -> Option<Duration> {
        let lifetime = self.lifetime_max?;
        // The jitter is counted in 100,000ths of the lifetime.
        let jitter_max = u64::from(self.lifetime_jitter_percent) * 1000;
        let jitter = getrandom::u64().unwrap_or_default() % (jitter_max + 1);
        Some(lifetime - lifetime * jitter as u32 / 100_000)
    }
}
