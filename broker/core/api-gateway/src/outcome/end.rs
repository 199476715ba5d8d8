//! The outcome of the end of an open connection.

use posthorn_types::close::{CloseCause, CloseFrame};

use crate::outcome::Outcome;

/// The outcome of a connection's end, with the explanation of a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionEnd {
    /// Either side has closed the connection normally, or the node has closed it as planned.
    Normal,
    /// The client has gone or was inactive, or the application has closed with an error code. Or
    /// the client has left before it had all its messages.
    Abnormal,
    /// The node has closed the connection, and has discarded accepted messages.
    Incomplete,
    /// The node has closed the connection because of an error. The text is for operators.
    Failed(&'static str),
}

impl ConnectionEnd {
    /// Returns the outcome of an end that has discarded accepted messages. It is never a success.
    pub fn with_discarded_messages(cause: &CloseCause) -> ConnectionEnd {
        let has_client_gone =
            matches!(cause, CloseCause::ByClient(_) | CloseCause::Lost | CloseCause::Unresponsive);
        match ConnectionEnd::from_cause(cause) {
            failed @ ConnectionEnd::Failed(_) => failed,
            _ if has_client_gone => ConnectionEnd::Abnormal,
            _ => ConnectionEnd::Incomplete,
        }
    }

    pub fn from_cause(cause: &CloseCause) -> ConnectionEnd {
        use ConnectionEnd::{Abnormal, Failed, Normal};
        match cause {
            CloseCause::ByClient(None)
            | CloseCause::Lifetime
            | CloseCause::Drained(_)
            | CloseCause::Shed(_)
            | CloseCause::Moved => Normal,
            CloseCause::ByBackend(_) if cause.is_for_missed_messages() => {
                Failed("a client has missed messages that its group's history no longer has")
            }
            CloseCause::ByClient(Some(frame)) | CloseCause::ByBackend(frame) => {
                if is_normal(frame) { Normal } else { Abnormal }
            }
            CloseCause::Lost
            | CloseCause::Unresponsive
            | CloseCause::Idle
            | CloseCause::Expired => Abnormal,
            CloseCause::MessageTooBig => Failed(
                "a client has sent more than `edge.message_bytes_max` or `edge.frame_bytes_max` allows",
            ),
            CloseCause::TooManyFragments => {
                Failed("a client has split a message into more frames than `edge.fragments_max`")
            }
            CloseCause::Unfinished => {
                Failed("a client has not completed a message within `edge.message_timeout_ms`")
            }
            CloseCause::TooManyControlFrames => {
                Failed("a client has sent more Pings or Pongs than `edge.control_frames_per_s_max`")
            }
            CloseCause::ProtocolError => Failed("a client or a proxy has sent an invalid frame"),
            CloseCause::NotUtf8 => Failed("a client has sent other bytes in a text message"),
            CloseCause::BinaryRefused => Failed("the stage has `binary_messages: refuse`"),
            CloseCause::InvalidFrame(_) => {
                Failed("a client has sent a message that its hub does not allow")
            }
            CloseCause::Throttled => Failed("a client has kept sending beyond its rate limit"),
            CloseCause::TooSlow => {
                Failed("more messages were waiting for a client than its queue holds")
            }
            CloseCause::Unacknowledged => Failed("a client has stopped acknowledging its messages"),
            CloseCause::CutOff | CloseCause::Fenced => {
                Failed("the node has lost contact with the cluster, or could not finish its drain")
            }
        }
    }

    pub fn outcome(self) -> Outcome {
        match self {
            ConnectionEnd::Normal => Outcome::Served,
            ConnectionEnd::Abnormal => Outcome::ClientsChoice,
            ConnectionEnd::Incomplete | ConnectionEnd::Failed(_) => Outcome::Failed,
        }
    }
}

/// Whether a frame means "normal closure" (1000) or "going away" (1001).
fn is_normal(frame: &CloseFrame) -> bool {
    matches!(frame.code, 1000 | 1001)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_that_discards_messages_is_never_served() {
        let normal = || CloseFrame { code: 1000, reason: "".into() }.into();
        for (cause, expected) in [
            (CloseCause::ByBackend(normal()), Outcome::Failed),
            (CloseCause::Drained(normal()), Outcome::Failed),
            (CloseCause::Shed(normal()), Outcome::Failed),
            (CloseCause::Lifetime, Outcome::Failed),
            (CloseCause::TooSlow, Outcome::Failed),
            (CloseCause::ByClient(Some(normal())), Outcome::ClientsChoice),
            (CloseCause::Unresponsive, Outcome::ClientsChoice),
        ] {
            let outcome = ConnectionEnd::with_discarded_messages(&cause).outcome();
            assert_eq!(outcome, expected, "{cause:?}");
        }
    }
}
