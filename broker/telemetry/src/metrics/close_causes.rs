//! The label that says why a connection has ended.

use posthorn_types::close::CloseCause;

use crate::registry::metric_registry::label;

label! {
    /// How a connection ended.
    Closed {
        ByClient => "by_client",
        ByBackend => "by_backend",
        Idle => "idle",
        Lifetime => "lifetime",
        Unresponsive => "unresponsive",
        TooSlow => "too_slow",
        Lost => "lost",
        ProtocolError => "protocol_error",
        NotUtf8 => "not_utf8",
        MessageTooBig => "message_too_big",
        TooManyFragments => "too_many_fragments",
        Unfinished => "unfinished",
        TooManyControlFrames => "too_many_control_frames",
        BinaryRefused => "binary_refused",
        InvalidFrame => "invalid_frame",
        Throttled => "throttled",
        Expired => "expired",
        Unacknowledged => "unacknowledged",
        Drained => "drained",
        Balance => "balance",
        Fenced => "fenced",
        Moved => "moved",
        MissedMessages => "missed_messages",
        UserLimit => "user_limit",
    }
}

impl From<&CloseCause> for Closed {
    fn from(cause: &CloseCause) -> Closed {
        match cause {
            CloseCause::ByClient(_) => Closed::ByClient,
            CloseCause::ByBackend(_) if cause.is_for_missed_messages() => Closed::MissedMessages,
            CloseCause::ByBackend(_) if cause.is_for_too_many_connections() => Closed::UserLimit,
            CloseCause::ByBackend(_) => Closed::ByBackend,
            CloseCause::Idle => Closed::Idle,
            CloseCause::Lifetime => Closed::Lifetime,
            CloseCause::Unresponsive => Closed::Unresponsive,
            CloseCause::TooSlow => Closed::TooSlow,
            CloseCause::Lost => Closed::Lost,
            CloseCause::ProtocolError => Closed::ProtocolError,
            CloseCause::NotUtf8 => Closed::NotUtf8,
            CloseCause::MessageTooBig => Closed::MessageTooBig,
            CloseCause::TooManyFragments => Closed::TooManyFragments,
            CloseCause::Unfinished => Closed::Unfinished,
            CloseCause::TooManyControlFrames => Closed::TooManyControlFrames,
            CloseCause::BinaryRefused => Closed::BinaryRefused,
            CloseCause::InvalidFrame(_) => Closed::InvalidFrame,
            CloseCause::Throttled => Closed::Throttled,
            CloseCause::Expired => Closed::Expired,
            CloseCause::Unacknowledged => Closed::Unacknowledged,
            CloseCause::Drained(_) => Closed::Drained,
            CloseCause::Shed(_) => Closed::Balance,
            CloseCause::CutOff | CloseCause::Fenced => Closed::Fenced,
            CloseCause::Moved => Closed::Moved,
        }
    }
}
