//! A bounded log of the latest failed requests, for operators.
//!
//! Failures of one *kind* (the same API, stage, route, integration and reason) share an entry,
//! which counts them and keeps the latest requests. If there are too many entries, the one whose
//! last failure is oldest is dropped.
//!
//! A client that fails all the time cannot displace the failures of others. Its failures fill only
//! a few entries, and within an entry, each connection may have only some of the latest requests.
//!
//! *Minor* entries, such as a backend's own rejections, are dropped first, and never displace other
//! entries.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use posthorn_types::ids::ConnectionId;

use crate::event::ids::RequestId;

/// The maximum number of kinds in the log. With [`LATEST_MAX`] requests each, they take about a
/// megabyte.
pub const KINDS_MAX: usize = 500;
/// How many requests of one kind are kept.
pub const LATEST_MAX: usize = 16;
/// How many requests of one kind are kept for one connection.
const PER_CONNECTION_MAX: usize = 4;
/// How many of the latest requests of one kind keep their error text.
pub const ERRORS_MAX: usize = 4;
const ERROR_BYTES_MAX: usize = 300;
/// The maximum number of kinds for stages that do not exist. A caller can make up any number of
/// their names.
const UNKNOWN_STAGES_MAX: usize = 32;
/// How long a failure counts as recent.
const RECENT_S: usize = 60;

/// The failures on this node, grouped by kind.
#[derive(Debug, Default)]
pub struct FailureLog {
    kinds: BTreeMap<FailureKind, Failures>,
}

/// The key of an entry. Failures with the same key are counted together.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FailureKind {
    pub api: Arc<str>,
    pub stage: Arc<str>,
    /// The key of the route, if one matches.
    pub route: Option<Box<str>>,
    /// The ID of the integration, if one was to be called.
    pub integration: Option<Arc<str>>,
    pub reason: FailureReason,
}

/// Why a request has failed, as operators see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureReason {
    /// The backend responded with this status.
    Status(u16),
    TimedOut,
    /// Not called: no connection to the backend has taken the request, or the call was rejected.
    Unreachable,
    /// The call failed after it may have reached the backend.
    Interrupted,
    FunctionError,
    InvalidResponse,
    /// Not called: the integration's concurrency limit and its queue are full.
    QueueFull,
    /// Not called: the request's mapping failed.
    NotMapped,
    /// The authorizer failed, or the keys for tokens are unavailable.
    Authorizer,
    /// `$disconnect` has failed, and is not called again.
    GivenUp,
    NoRoute,
    /// The message does not match the route's model or templates.
    InvalidMessage,
    Throttled,
    /// A client or a backend named an API or a stage that does not exist, or a client named a stage
    /// that is being removed.
    UnknownStage,
    /// A client's token, signature, API key or origin was rejected.
    Credentials,
    /// A client's handshake or join has an invalid parameter, such as a position.
    InvalidParameter,
    /// The request has succeeded, but a part of it or of its reply had no effect.
    Warning,
    /// The backend responded with this 4xx status, and the client got it. That may be the backend's
    /// decision.
    Rejected(u16),
    /// The backend responded, but slowly.
    Slow,
    /// A backend's call was rejected for its credentials.
    CallerCredentials,
    /// A backend's call was rejected for a missing permission.
    CallerPermission,
    /// A ban has kept a client out.
    Banned,
    /// A new ban was rejected, because its API has reached the limit for bans.
    TooManyBans,
    /// There is no link to another cell (a linked cluster), or a call to it was not sent or got no
    /// response.
    CellUnreachable,
    /// A client's message reached no backend, because its connection or this node has ended.
    Dropped,
    /// A request for a stage is meant as a WebSocket handshake, but is invalid or too large.
    InvalidHandshake,
    /// The node could not accept a client: it is not ready, is overloaded, or has reached a limit.
    Unavailable,
    /// The node has closed a connection because of an error.
    Closed,
    /// The node has closed a connection, because its user has too many.
    UserLimit,
    /// A backend's post was invalid, or has not reached its connection.
    PostFailed,
    /// The node has ended a connection before it had sent all accepted messages.
    Discarded,
    /// A TLS handshake has failed because of a certificate.
    TlsCertificate,
    /// A TLS handshake has failed in a way that is also typical of scanners and health checks.
    TlsHandshake,
}

/// The count and the latest requests of one kind of failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failures {
    pub count: u64,
    pub first_at_ms: u64,
    /// The latest requests, oldest first.
    pub latest: VecDeque<FailedRequest>,
    /// The counts of the last minute, in a ring buffer with one slot for each second.
    recent: [SecondCount; RECENT_S],
}

/// The number of failures in one second.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct SecondCount {
    at_s: u64,
    count: u64,
}

#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct FailedRequest {
    pub at_ms: u64,
    /// The client's connection, if the failure concerns one.
    pub connection: Option<ConnectionId>,
    /// The request's ID. Calls that were given up have none.
    pub request: Option<RequestId>,
    /// How long the call to the backend took. `None` if no backend was called.
    pub duration_ms: Option<u64>,
    /// The error text. It is empty if the reason needs no details, or if the request is not among
    /// the latest [`ERRORS_MAX`].
    pub error: Box<str>,
}

/// Truncates an error text to the length that the log keeps.
pub fn excerpt(error: &str) -> Box<str> {
    error[..error.floor_char_boundary(ERROR_BYTES_MAX)].into()
}

impl FailureKind {
    /// Returns the key for a failure in a stage that concerns no integration.
    pub fn in_stage(
        api: Arc<str>,
        stage: Arc<str>,
        route: Option<&str>,
        reason: FailureReason,
    ) -> FailureKind {
        FailureKind { api, stage, route: route.map(Box::from), integration: None, reason }
    }

    /// Returns the key for a failure that belongs to no stage.
    pub fn without_stage(integration: Option<Arc<str>>, reason: FailureReason) -> FailureKind {
        FailureKind { api: Arc::default(), stage: Arc::default(), route: None, integration, reason }
    }
}

impl FailureReason {
    /// Whether a healthy application has such failures, too.
    fn is_minor(self) -> bool {
        matches!(
            self,
            FailureReason::Rejected(_)
                | FailureReason::Slow
                | FailureReason::TlsHandshake
                | FailureReason::UserLimit
        )
    }
}

impl FailureLog {
    /// Records a failure. A minor failure of a new kind is ignored if the log is full of others.
    pub fn record(&mut self, kind: FailureKind, request: FailedRequest) {
        if !self.kinds.contains_key(&kind) && !self.make_space_for(&kind) {
            return;
        }

        let failures = self.kinds.entry(kind).or_insert_with(|| Failures {
            count: 0,
            first_at_ms: request.at_ms,
            latest: VecDeque::new(),
            recent: [SecondCount::default(); RECENT_S],
        });
        failures.push(request);
    }

    /// All kinds of failures, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (&FailureKind, &Failures)> {
        self.kinds.iter()
    }

    /// Drops an entry if a limit requires it. Returns whether `new_kind` may be added.
    fn make_space_for(&mut self, new_kind: &FailureKind) -> bool {
        let is_unknown = |kind: &FailureKind| kind.reason == FailureReason::UnknownStage;
        if is_unknown(new_kind)
            && self.kinds.keys().filter(|kind| is_unknown(kind)).count() >= UNKNOWN_STAGES_MAX
        {
            self.drop_oldest(is_unknown);
            return true;
        }
        if self.kinds.len() < KINDS_MAX {
            return true;
        }

        let is_minor = |kind: &FailureKind| kind.reason.is_minor();
        if self.kinds.keys().any(is_minor) {
            self.drop_oldest(is_minor);
        } else if is_minor(new_kind) {
            return false;
        } else {
            self.drop_oldest(|_| true);
        }
        true
    }

    /// Drops the candidate whose last failure is oldest.
    fn drop_oldest(&mut self, is_candidate: impl Fn(&FailureKind) -> bool) {
        let oldest = self
            .kinds
            .iter()
            .filter(|(kind, _)| is_candidate(kind))
            .min_by_key(|(_, failures)| failures.last_at_ms());
        if let Some(kind) = oldest.map(|(kind, _)| kind.clone()) {
            self.kinds.remove(&kind);
        }
    }
}

impl Failures {
    pub fn last_at_ms(&self) -> u64 {
        self.latest.back().map_or(self.first_at_ms, |request| request.at_ms)
    }

    /// The number of failures in the last minute.
    pub fn recent_count(&self, now_ms: u64) -> u64 {
        let is_recent = |second: &&SecondCount| second.at_s + RECENT_S as u64 > now_ms / 1000;
        self.recent.iter().filter(is_recent).map(|second| second.count).sum()
    }

    /// Counts a failure in the second in which its request has ended.
    fn count_recent(&mut self, request: &FailedRequest) {
        let at_s = request.at_ms.saturating_add(request.duration_ms.unwrap_or(0)) / 1000;
        let second = &mut self.recent[(at_s % RECENT_S as u64) as usize];
        // The slot still has the count of an earlier minute.
        if second.at_s < at_s {
            *second = SecondCount { at_s, count: 0 };
        }
        second.count += 1;
    }

    /// Counts a failure and keeps its request, at the cost of an older one if a limit is reached.
    fn push(&mut self, request: FailedRequest) {
        self.count_recent(&request);

        let is_same_connection = |other: &FailedRequest| other.connection == request.connection;
        let connection_count = self.latest.iter().filter(|other| is_same_connection(other)).count();
        if connection_count >= PER_CONNECTION_MAX
            && let Some(oldest) = self.latest.iter().position(is_same_connection)
        {
            self.latest.remove(oldest);
        } else if self.latest.len() >= LATEST_MAX {
            self.latest.pop_front();
        }

        self.latest.push_back(request);
        // Only the newest `ERRORS_MAX` requests keep their text.
        if let Some(older) = self.latest.iter_mut().nth_back(ERRORS_MAX) {
            older.error = Box::default();
        }
        self.count += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_that_fails_all_the_time_displaces_no_other() {
        let mut log = FailureLog::default();
        log.record(kind("say"), request(1, 1));
        log.record(kind("join"), request(2, 1));
        for at_ms in 3..10_000 {
            log.record(kind("say"), request(at_ms, 2));
        }
        let failures: Vec<_> = log.iter().map(|(_, failures)| failures.clone()).collect();
        let [join, say] = &failures[..] else { panic!("{failures:?}") };
        assert_eq!((join.count, join.first_at_ms, join.last_at_ms()), (1, 2, 2));
        assert_eq!((say.count, say.first_at_ms, say.last_at_ms()), (9998, 1, 9999));
        let latest: Vec<_> = say.latest.iter().map(|request| request.at_ms).collect();
        assert_eq!(latest, [1, 9996, 9997, 9998, 9999]);
    }

    #[test]
    fn the_kind_that_has_not_failed_for_the_longest_time_is_dropped() {
        let mut log = FailureLog::default();
        for at_ms in 0..KINDS_MAX as u64 {
            log.record(kind(&at_ms.to_string()), request(at_ms, 1));
        }
        log.record(kind("0"), request(1000, 1));
        log.record(kind("new"), request(1001, 1));
        let routes: Vec<_> = log.iter().filter_map(|(kind, _)| kind.route.as_deref()).collect();
        assert_eq!(routes.len(), KINDS_MAX);
        assert!(routes.contains(&"0") && routes.contains(&"new") && !routes.contains(&"1"));
    }

    #[test]
    fn only_the_latest_requests_are_kept() {
        let mut log = FailureLog::default();
        for client in 0..100 {
            log.record(kind("say"), request(client, client as u8));
        }
        let (_, failures) = log.iter().next().expect("a kind");
        assert_eq!((failures.count, failures.latest.len()), (100, LATEST_MAX));
        assert_eq!(failures.latest.front().map(|request| request.at_ms), Some(84));
        let bytes: usize = failures.latest.iter().map(|request| request.error.len()).sum();
        assert_eq!(bytes, ERRORS_MAX * ERROR_BYTES_MAX);
    }

    #[test]
    fn minor_kinds_displace_only_each_other() {
        let minor = |status| FailureKind { reason: FailureReason::Rejected(status), ..kind("say") };
        let minor_reasons = |log: &FailureLog| {
            let reasons = log.iter().map(|(kind, _)| kind.reason);
            reasons.filter(|reason| reason.is_minor()).collect::<Vec<_>>()
        };
        let mut log = FailureLog::default();
        for at_ms in 1..KINDS_MAX as u64 {
            log.record(kind(&at_ms.to_string()), request(at_ms, 1));
        }
        log.record(minor(401), request(1000, 1));
        log.record(minor(404), request(1001, 1));
        assert_eq!(minor_reasons(&log), [FailureReason::Rejected(404)]);
        log.record(kind("new"), request(1002, 1));
        log.record(minor(403), request(1003, 1));
        assert_eq!(minor_reasons(&log), []);
        assert_eq!(log.iter().count(), KINDS_MAX);
    }

    #[test]
    fn the_recent_count_covers_the_last_minute() {
        let mut log = FailureLog::default();
        for at_ms in (0..200_000).step_by(500) {
            log.record(kind("say"), request(at_ms, 1));
        }
        let (_, failures) = log.iter().next().expect("a kind");
        let counts = [199_999, 229_999, 259_999].map(|now_ms| failures.recent_count(now_ms));
        assert_eq!(counts, [120, 60, 0]);
    }

    fn kind(route: &str) -> FailureKind {
        FailureKind {
            api: "chat".into(),
            stage: "prod".into(),
            route: Some(route.into()),
            integration: Some("backend".into()),
            reason: FailureReason::TimedOut,
        }
    }

    fn request(at_ms: u64, client: u8) -> FailedRequest {
        FailedRequest {
            at_ms,
            connection: Some(ConnectionId::from_random([client; ConnectionId::BYTES])),
            request: Some(RequestId::from_random([7; 11])),
            duration_ms: Some(5),
            error: excerpt(&"€".repeat(1000)),
        }
    }
}
