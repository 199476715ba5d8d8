//! Counts the outcome of one *post* (a backend's message for one connection), and lists the post
//! among the node's failures if it has failed.
//!
//! A post counts for the *stage* (instance of an API) of its connection. If this node does not know
//! the connection, it counts for the caller's *own stage*: that of the call's address, if the
//! caller may post there, or else the only one to which it may post.
//!
//! Invariants:
//!
//! * A post is recorded exactly once, when its [`PostRecord`] is dropped. The first end that the
//!   record was given applies. Without one, the post has failed.
//! * An unauthenticated caller has no own stage. Its post counts for a stage only if it names an
//!   open connection.
//! * The failures, health and charts of a stage never show whether a connection of another stage
//!   exists, unless the caller may post to that connection. The failures contain neither its ID nor
//!   the name of its stage.

use std::net::IpAddr;
use std::sync::Arc;

use axum::http::Extensions;
use axum::http::request::Parts;
use posthorn_api_gateway::address::Target;
use posthorn_api_gateway::outcome::Outcome as PostOutcome;
use posthorn_api_gateway::outcome::post::PostEnd;
use posthorn_auth::principal::Verb;
use posthorn_auth::scope::Scope;
use posthorn_authorization::callers::Caller;
use posthorn_engine::entry_points::Engine;
use posthorn_stages::Stage;
use posthorn_telemetry::{PostRecipient, RejectionCause};
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::outcome::{DeliverError, Outcome, Unavailable};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use crate::checks::callers::rejections::{self, FailedCall, FromConsole, NO_CREDENTIALS};
use crate::checks::callers::remote::Remote;
use crate::checks::grpc_status::ApiError;

const ABANDONED: &str = "the caller has left before the outcome was known: check its timeout";
const THROTTLED: &str =
    "the post exceeds the principal's `throttling_rate_limit`, or the rate limit in `account`";
const SEEMS_GONE: &str = "the connection is open, but the backend was told that it is gone";

/// A post in progress, which is counted when this is dropped.
pub(crate) struct PostRecord {
    engine: Arc<Engine>,
    origin: PostOrigin,
    /// `None` until the caller has authenticated.
    caller: Option<Caller>,
    connection: Option<ConnectionId>,
    /// The stage of the connection, if this node knows both.
    connection_stage: Option<Arc<Stage>>,
    /// The stage that the address of an HTTP call selects.
    addressed_stage: Option<Arc<Stage>>,
    end: Option<PostEnd>,
    /// The text for the list of failures. `None` if the post is not to be listed.
    error: Option<Box<str>>,
}

/// Where a post comes from.
#[derive(Clone, Copy)]
pub(crate) struct PostOrigin {
    address: Option<IpAddr>,
    is_console: bool,
}

impl PostOrigin {
    pub(crate) fn new(request: &Extensions) -> PostOrigin {
        PostOrigin {
            address: request.get::<Remote>().map(|remote| remote.ip),
            is_console: request.get::<FromConsole>().is_some(),
        }
    }

    /// Only the posts of backends are recorded. An operator's attempts in the console say nothing
    /// about the health of a stage.
    pub(crate) fn is_backend(self) -> bool {
        !self.is_console
    }
}

impl PostRecord {
    pub(crate) fn new(engine: Arc<Engine>, origin: PostOrigin, caller: Option<Caller>) -> Self {
        PostRecord {
            engine,
            origin,
            caller,
            connection: None,
            connection_stage: None,
            addressed_stage: None,
            end: None,
            error: None,
        }
    }

    /// Begins the record of a request whose caller has not authenticated yet. `connection` is the
    /// one that the request names, if any.
    pub(crate) fn begin(
        engine: &Arc<Engine>,
        head: &Parts,
        connection: Option<ConnectionId>,
    ) -> Self {
        let mut post = PostRecord::new(engine.clone(), PostOrigin::new(&head.extensions), None);
        if let Some(id) = connection {
            post.set_connection(id);
        }
        post
    }

    /// Sets the caller, once it has authenticated.
    pub(crate) fn set_caller(&mut self, caller: &Caller) {
        self.caller.get_or_insert_with(|| caller.clone());
    }

    pub(crate) fn set_addressed_stage(&mut self, stage: Option<&Arc<Stage>>) {
        self.addressed_stage = stage.cloned();
    }

    /// Sets the connection, and looks its stage up. Call this before the post is sent, because the
    /// connection may end at any time afterwards.
    pub(crate) fn set_connection(&mut self, id: ConnectionId) {
        self.connection = Some(id);
        self.connection_stage = self.engine.calls.served_stage_of(id);
    }

    /// Ends the post with the outcome of its delivery to a connection within `scope`.
    pub(crate) fn on_outcome(&mut self, outcome: Outcome, scope: &Scope) {
        // This node may have learned of a new connection only during the delivery.
        if self.connection_stage.is_none()
            && let Some(id) = self.connection
        {
            self.set_connection(id);
        }

        match outcome {
            Ok(()) => self.end_unlisted(PostEnd::Accepted),
            Err(DeliverError::Gone) => match self.find_hidden_stage(scope) {
                Some(target) => self.on_hidden(&target),
                None => self.on_undelivered(DeliverError::Gone),
            },
            Err(error) => self.on_undelivered(error),
        }
    }

    pub(crate) fn on_undelivered(&mut self, error: DeliverError) {
        let end = PostEnd::Undelivered(error);
        // The link to another cell (a linked cluster) lists its own failures.
        if matches!(error, DeliverError::Gone | DeliverError::Unavailable(Unavailable::Cell(..))) {
            self.end_unlisted(end);
        } else {
            self.fail(end, &error.to_string());
        }
    }

    /// Ends the post of a caller that could not be authenticated. `fault` says why its credential
    /// is invalid, and is `None` if it had none.
    pub(crate) fn on_unauthenticated(&mut self, fault: Option<&str>) {
        let (end, cause, error) = match fault {
            Some(fault) => (PostEnd::InvalidCredentials, RejectionCause::InvalidCredentials, fault),
            None => (PostEnd::NoCredentials, RejectionCause::NoCredentials, NO_CREDENTIALS),
        };
        self.count_rejection(self.addressed_stage.as_ref(), cause);
        self.fail(end, error);
    }

    pub(crate) fn on_throttled(&mut self) {
        self.fail(PostEnd::Throttled, THROTTLED);
    }

    /// Ends a post that was rejected with `error` before its delivery.
    pub(crate) fn on_error(&mut self, error: &ApiError) {
        self.on_rejected(error.code, error.reason, &error.message);
    }

    /// Like [`PostRecord::on_error`], for an error that has become a status.
    pub(crate) fn on_status(&mut self, status: &Status) {
        if self.end.is_some() {
            return;
        }
        let reason = status.get_details_error_info().map(|info| info.reason).unwrap_or_default();
        self.on_rejected(status.code(), &reason, status.message());
    }

    /// Ends the post as a failure, which is listed with the text `error`.
    pub(crate) fn fail(&mut self, end: PostEnd, error: &str) {
        if self.end.is_none() {
            self.end = Some(end);
            self.error = Some(error.into());
        }
    }

    /// Ends a post that has not failed, or that the check which rejected it has already listed.
    pub(crate) fn end_unlisted(&mut self, end: PostEnd) {
        self.end.get_or_insert(end);
    }

    fn on_rejected(&mut self, code: Code, reason: &str, message: &str) {
        match (code, reason) {
            (_, "BUSY") => self.end_unlisted(PostEnd::Busy),
            (_, "THROTTLED") => self.on_throttled(),
            (Code::OutOfRange, _) | (_, "PAYLOAD_TOO_LARGE") => {
                self.fail(PostEnd::TooLarge, message);
            }
            (Code::Unauthenticated, _) | (_, "ISSUER_UNREACHABLE") => {
                self.fail(PostEnd::InvalidCredentials, message);
            }
            (Code::PermissionDenied, _) => self.fail(PostEnd::Denied, message),
            _ => self.fail(PostEnd::Invalid, message),
        }
    }

    /// Returns the stage of a connection that only seems gone, because it is outside `scope`.
    fn find_hidden_stage(&self, scope: &Scope) -> Option<Target> {
        let id = self.connection?;
        let calls = &self.engine.calls;
        if calls.is_outside(id, scope) && calls.is_open(id) { calls.stage_of(id) } else { None }
    }

    /// Ends a post for an open connection of `stage`, which its caller cannot reach.
    fn on_hidden(&mut self, Target { api, stage }: &Target) {
        let (end, cause, advice) = if self.may_post_to(api, stage) {
            let advice = format!("The call's address is that of another API: use /{api}/{stage}");
            (PostEnd::OutsideAddress, RejectionCause::Address, advice)
        } else {
            let advice = format!(
                "The principal lacks the permission `{api}/{stage}/post`: give the backend the \
                 credentials of this stage, or grant the permission"
            );
            (PostEnd::OutsidePermissions, RejectionCause::Permission, advice)
        };
        self.count_rejection(self.connection_stage.as_ref(), cause);
        self.fail(end, &format!("{SEEMS_GONE}. {advice}"));
    }

    fn count_rejection(&self, stage: Option<&Arc<Stage>>, cause: RejectionCause) {
        if self.origin.is_backend() {
            rejections::count(&self.engine, stage, cause);
        }
    }

    /// Whether the caller is authenticated, and may post to the connections of a stage.
    fn may_post_to(&self, api: &str, stage: &str) -> bool {
        // Ask the principal, because `Caller::may` would note that the call relies on the
        // permission.
        self.caller.as_ref().is_some_and(|caller| {
            caller.principal().is_none_or(|principal| principal.may(Verb::Post, api, stage))
        })
    }

    fn may_post_in(&self, stage: &Stage) -> bool {
        self.may_post_to(&stage.identity.api_id, &stage.identity.name)
    }

    /// Returns the caller's own stage, as the module's comment defines it.
    fn own_stage(&self) -> Option<Arc<Stage>> {
        let caller = self.caller.as_ref()?;
        if let Some(stage) = &self.addressed_stage
            && self.may_post_in(stage)
        {
            return Some(stage.clone());
        }
        only_stage_of(&self.engine, caller)
    }

    /// Returns the stage under which a failed post is listed.
    fn listed_stage(&self, end: PostEnd) -> Option<Arc<Stage>> {
        let connection_stage = self.connection_stage.clone();
        if matches!(end, PostEnd::NoCredentials | PostEnd::InvalidCredentials) {
            return self.addressed_stage.clone().or(connection_stage);
        }
        let is_about_access =
            matches!(end, PostEnd::OutsidePermissions | PostEnd::OutsideAddress | PostEnd::Denied);
        if is_about_access || self.caller.is_none() {
            return connection_stage;
        }
        // Treat a connection that the caller may not reach like an unknown one. Otherwise the
        // failure's absence from the caller's own stage would show that the connection exists.
        connection_stage.filter(|stage| self.may_post_in(stage)).or_else(|| self.own_stage())
    }

    fn count(&self, end: PostEnd) {
        let outcome = end.outcome();
        let unknown = PostRecipient::Unknown(self.connection);
        let Some(stage) = &self.connection_stage else {
            match self.own_stage() {
                Some(stage) => stage.metrics.outcomes.on_post(unknown, outcome),
                None => self.engine.metrics().callers.on_post(outcome),
            }
            return;
        };
        if outcome == PostOutcome::Served {
            stage.metrics.outcomes.on_post(unknown, outcome);
            return;
        }

        let info = self.connection.and_then(|id| self.engine.calls.info_of(id));
        stage
            .metrics
            .outcomes
            .on_post(info.as_ref().map_or(unknown, PostRecipient::Known), outcome);

        // The caller's own stage must look as it would after a post for an unknown connection.
        if !self.may_post_in(stage)
            && let Some(own_stage) = self.own_stage()
        {
            let seems_gone = end == PostEnd::OutsidePermissions;
            let seen = if seems_gone { PostOutcome::ClientsChoice } else { outcome };
            own_stage.metrics.outcomes.on_post_elsewhere(self.connection, seen);
        }
    }

    fn list(&self, end: PostEnd) {
        let (Some(reason), Some(error)) = (end.failure_reason(), &self.error) else { return };
        let stage = self.listed_stage(end);
        let is_connections_stage = match (&stage, &self.connection_stage) {
            (Some(listed), Some(actual)) => Arc::ptr_eq(listed, actual),
            _ => false,
        };
        let failure = FailedCall {
            stage: stage.as_deref(),
            reason,
            address: self.origin.address,
            principal: self.caller.as_ref().map(Caller::name),
            connection: if is_connections_stage { self.connection } else { None },
            error,
        };
        failure.list(&self.engine);
    }
}

impl Drop for PostRecord {
    fn drop(&mut self) {
        if !self.origin.is_backend() {
            return;
        }
        self.fail(PostEnd::Abandoned, ABANDONED);
        let Some(end) = self.end else { return };

        if self.caller.is_none() && self.connection.is_some_and(|id| !self.engine.calls.is_open(id))
        {
            self.connection_stage = None;
        }
        self.count(end);
        self.list(end);
    }
}

/// Returns the stage to which a caller may post, if there is exactly one.
pub(crate) fn only_stage_of(engine: &Engine, caller: &Caller) -> Option<Arc<Stage>> {
    let principal = caller.principal()?;
    if principal.may_everywhere(Verb::Post) {
        return None;
    }
    let patterns = Scope::permitted(principal, Verb::Post).parts().permitted?;
    let (first, others) = patterns.split_first()?;
    if others.iter().any(|other| other != first) {
        return None;
    }
    // A pattern with a wildcard is the name of no stage.
    let (api, stage) = first.split_once('/')?;
    engine.stages().named(api, stage).cloned()
}
