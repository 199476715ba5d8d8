//! Parses the fields and headers that the requests of several services share.

use std::time::{Duration, Instant};

use posthorn_proto::v1::WaitFor;
use posthorn_types::close::CloseFrame;
use posthorn_types::ids::ConnectionId;
use posthorn_types::queues::outbox::Progress;
use tonic::Request;

use crate::checks::grpc_status::BadRequest;

pub(crate) const IDEMPOTENCY_KEY_BYTES_MAX: usize = 128;
/// Upper bound for deadlines set by callers.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Returns the deadline from the caller's `grpc-timeout`, or else `default` from now. It is at most
/// [`TIMEOUT_MAX`] away.
pub(crate) fn request_deadline<T>(request: &Request<T>, default: Duration) -> Instant {
    let header = request.metadata().get("grpc-timeout").and_then(|value| value.to_str().ok());
    let timeout = header.and_then(parse_timeout).unwrap_or(default);
    Instant::now() + timeout.min(TIMEOUT_MAX)
}

/// Converts the number of a [`WaitFor`] to the progress of delivery that the caller waits for.
pub(crate) fn parse_wait_for(wait_for: i32) -> Result<Progress, BadRequest> {
    match WaitFor::try_from(wait_for) {
        Ok(WaitFor::Unspecified | WaitFor::Accepted) => Ok(Progress::Accepted),
        Ok(WaitFor::Written) => Ok(Progress::Written),
        Ok(WaitFor::Answered) => Ok(Progress::Answered),
        Err(_) => Err(BadRequest::Invalid("wait_for: is not a value of `WaitFor`")),
    }
}

pub(crate) fn parse_connection_id(text: &str) -> Result<ConnectionId, BadRequest> {
    text.parse().map_err(|_| BadRequest::ConnectionId)
}

/// Validates a request's `close_code` and `close_reason`. The code 0 means 1000.
pub(crate) fn parse_close_frame(code: u32, reason: &str) -> Result<CloseFrame, BadRequest> {
    let code = match code {
        0 => 1000,
        code => match u16::try_from(code) {
            Ok(code) if CloseFrame::is_code_allowed(code) => code,
            Ok(_) | Err(_) => {
                return Err(BadRequest::Invalid(
                    "close_code: must be 1000 to 1003, 1007 to 1014 or 3000 to 4999",
                ));
            }
        },
    };
    if reason.len() > CloseFrame::REASON_BYTES_MAX {
        return Err(BadRequest::Invalid("close_reason: must have at most 123 bytes"));
    }
    Ok(CloseFrame { code, reason: reason.into() })
}

/// Parses `grpc-timeout`: at most 8 digits and a unit. Malformed values are ignored, as the gRPC
/// specification says.
fn parse_timeout(text: &str) -> Option<Duration> {
    let unit = text.chars().last()?;
    let digits = text.strip_suffix(unit)?;
    if digits.is_empty() || digits.len() > 8 {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    match unit {
        'H' => Some(Duration::from_secs(number * 3600)),
        'M' => Some(Duration::from_secs(number * 60)),
        'S' => Some(Duration::from_secs(number)),
        'm' => Some(Duration::from_millis(number)),
        'u' => Some(Duration::from_micros(number)),
        'n' => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeouts_are_parsed() {
        assert_eq!(parse_timeout("100m"), Some(Duration::from_millis(100)));
        assert_eq!(parse_timeout("99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        for malformed in ["", "m", "1", "123456789S", "-1S", "1x", "1\u{fffd}"] {
            assert_eq!(parse_timeout(malformed), None, "{malformed}");
        }
    }

    #[test]
    fn close_codes_that_servers_may_not_send_are_rejected() {
        for code in [1, 999, 1004, 1005, 1006, 1015, 2999, 5000, 70_000] {
            assert!(parse_close_frame(code, "").is_err(), "{code}");
        }
        let frame = CloseFrame { code: 1000, reason: "bye".into() };
        assert_eq!(parse_close_frame(0, "bye"), Ok(frame));
        assert!(parse_close_frame(4999, &"x".repeat(124)).is_err());
    }
}
