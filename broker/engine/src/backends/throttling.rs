//! Applies the rate limits to a client's message. Each limit is a token bucket.
//!
//! The limits of the connection and its user come first. Then come the limits of the account and
//! the route, which all clients share. So a client that exceeds its own limit takes no token that
//! other clients could use.

use std::sync::Arc;
use std::time::Instant;

use posthorn_api_gateway::failures::FailureReason;
use posthorn_auth::throttle::{Sender, SenderId, Throttle};
use posthorn_authorization::throttles::{RateLimiter, UserLimiter, sender_id};
use posthorn_session::Session;
use posthorn_session::requests::pending_messages::PendingMessages;
use posthorn_stages::{Route, Stage};
use posthorn_telemetry::RateLimit;
use posthorn_types::close::CloseCause;

use crate::delivery::ConnectionHandle;

/// Number of consecutive messages rejected by a rate limit after which the client is disconnected.
const REJECTED_IN_A_ROW_MAX: u16 = 1000;

/// The rate limits that apply to one message.
#[derive(Default)]
pub struct RateLimits<'a> {
    /// The connection's stage (one instance of an API). `None` if it was removed from the
    /// configuration.
    stage: Option<&'a Stage>,
    connection: Option<Throttle>,
    user: Option<&'a UserLimiter>,
    account: Option<&'a RateLimiter>,
    route: Option<&'a RateLimiter>,
}

impl<'a> RateLimits<'a> {
    /// Returns only the limits of the connection and its user.
    pub fn of_client(stage: &'a Stage) -> RateLimits<'a> {
        RateLimits {
            stage: Some(stage),
            connection: stage.connection_throttle,
            user: stage.user_limiter.as_ref(),
            ..RateLimits::default()
        }
    }

    /// Returns all limits for a message that has a route.
    pub fn of_route(stage: &'a Stage, route: &'a Route) -> RateLimits<'a> {
        RateLimits {
            route: route.limiter.as_ref(),
            ..RateLimits::of_unrouted(Some(stage), stage.account.as_ref())
        }
    }

    /// Returns the limits for a message without a route: those of the client and the account.
    pub fn of_unrouted(
        stage: Option<&'a Stage>,
        account: Option<&'a RateLimiter>,
    ) -> RateLimits<'a> {
        RateLimits { account, ..stage.map(RateLimits::of_client).unwrap_or_default() }
    }

    /// Returns the limits for a request that the broker handles itself, such as joining a group in
    /// one of Web PubSub's subprotocols. It has no route, so the stage's limit for group requests
    /// replaces the route's limit.
    pub fn of_request(
        stage: Option<&'a Stage>,
        account: Option<&'a RateLimiter>,
    ) -> RateLimits<'a> {
        let route = stage.and_then(|stage| stage.group_limiter.as_ref());
        RateLimits { route, ..RateLimits::of_unrouted(stage, account) }
    }

    /// Returns only the route's limit, for a call of `$mayJoin`, which asks the backend whether a
    /// client may join a group. The client's request to join has already passed the other limits.
    pub fn of_question(stage: &'a Stage, route: &'a Route) -> RateLimits<'a> {
        RateLimits { stage: Some(stage), route: route.limiter.as_ref(), ..RateLimits::default() }
    }

    /// Takes the tokens for a request, and returns whether that succeeded. A rejection is recorded
    /// for operators. `kind` is the request's type in the client's protocol.
    pub fn is_granted(&self, handle: &Arc<ConnectionHandle>, kind: &str) -> bool {
        let Err(error) = self.take(handle) else { return true };
        if let Some(stage) = self.stage {
            stage.on_rejected(&handle.info, kind, FailureReason::Throttled, &error);
        }
        false
    }

    /// Takes the tokens for a message. The error is a text for operators. Disconnects a client
    /// whose messages are rejected too many times in a row.
    pub fn take(&self, handle: &Arc<ConnectionHandle>) -> Result<(), String> {
        let is_limited = self.connection.is_some()
            || self.user.is_some()
            || self.account.is_some()
            || self.route.is_some();
        if !is_limited {
            return Ok(());
        }

        let now = Instant::now();
        let mut rejected_in_a_row = 0;
        let taken = handle.with(|Session { calls, profile, .. }, _| {
            let user = profile.user(&handle.info);
            // All connections of a user count as one sender. A connection without a user is its own
            // sender, and has no user's bucket to take a token from.
            let sender = match user {
                Some(user) => sender_id(&(&handle.info.endpoint.api_id, user)),
                None => sender_id(&handle.info.connection),
            };
            let user_sender = if user.is_some() { Some(sender) } else { None };
            let taken = self
                .take_for_client(now, calls, user_sender)
                .and_then(|()| self.take_shared(now, sender));
            rejected_in_a_row =
                if taken.is_ok() { 0 } else { calls.throttled_in_a_row.saturating_add(1) };
            calls.throttled_in_a_row = rejected_in_a_row;
            taken.map_err(|limit| self.on_rejected(limit, user))
        });

        if rejected_in_a_row >= REJECTED_IN_A_ROW_MAX {
            handle.close(CloseCause::Throttled);
        }
        taken
    }

    /// Takes a token of the connection, and one of its user.
    fn take_for_client<R>(
        &self,
        now: Instant,
        calls: &mut PendingMessages<R>,
        user: Option<SenderId>,
    ) -> Result<(), RateLimit> {
        if let Some(throttle) = self.connection {
            calls.bucket(now).take(now, throttle).map_err(|_| RateLimit::Connection)?;
        }
        if let Some(limiter) = self.user
            && let Some(user) = user
        {
            limiter.take(now, user).map_err(|_| RateLimit::User)?;
        }
        Ok(())
    }

    /// Takes a token of the account, and one of the route.
    fn take_shared(&self, now: Instant, client: SenderId) -> Result<(), RateLimit> {
        let sender =
            Sender { client: Some(client), api: self.stage.map(|stage| stage.clients.api) };
        RateLimiter::take_both(self.account, self.route, now, sender)
            .map_err(|exceeded| exceeded.limit)
    }

    /// Counts a rejection, and describes it.
    fn on_rejected(&self, limit: RateLimit, user: Option<&str>) -> String {
        if let Some(stage) = self.stage {
            stage.throttled.on_rejected(limit);
        }
        let limit = match limit {
            RateLimit::Connection => "`connection_throttle`",
            RateLimit::User => "`user_throttle`",
            RateLimit::Route => "the route's rate limit",
            RateLimit::Account => "the account's rate limit",
        };
        match user {
            Some(user) => format!("{limit} has rejected a message of the user {user:?}"),
            None => format!("{limit} has rejected a message"),
        }
    }
}
