//! Shows operators the invalid calls other than *posts* (messages for one connection). A backend
//! may ignore the error, and its clients would then miss messages without a trace.
//!
//! Invariant: a gRPC or JSON publish that fails as invalid is recorded by [`on_response`], unless
//! its method has marked the status as `recorded`. So a new check cannot forget to count.

use std::sync::Arc;

use axum::response::Response;
use posthorn_api_gateway::failures::FailureReason;
use posthorn_auth::principal::Verb;
use posthorn_authorization::callers::Caller;
use posthorn_engine::entry_points::Engine;
use posthorn_proto::v1::Audience;
use posthorn_stages::Stage;
use posthorn_telemetry::RejectionCause;
use tonic::{Code, Status};

use crate::checks::bodies::BodyError;
use crate::checks::callers::rejections::{self, FailedCall};
use crate::checks::posts::grpc::{is_body_fault, unrecorded_error};
use crate::checks::posts::record::only_stage_of;

/// A call that is rejected while its body is read.
pub(crate) struct RejectedBody<'a> {
    /// `None` if the call is signed, because only the body can verify a signature.
    pub(crate) caller: Option<&'a Caller>,
    /// The stage that the call's address selects.
    pub(crate) stage: Option<&'a Arc<Stage>>,
    pub(crate) is_publish: bool,
    /// The gRPC method, or the pattern of the HTTP path.
    pub(crate) call: &'a str,
}

impl RejectedBody<'_> {
    /// Counts and lists an HTTP call, unless the check of the memory has done that.
    pub(crate) fn record_http(self, engine: &Engine, error: BodyError) {
        if error != BodyError::Busy {
            self.record(engine, &error.to_string());
        }
    }

    fn record(self, engine: &Engine, error: &str) {
        let RejectedBody { caller, stage, is_publish, call } = self;
        let stage = match caller {
            Some(caller) => listed_stage(engine, caller, Verb::Post, stage.map(Arc::as_ref)),
            None => stage.cloned(),
        };
        if is_publish {
            engine.metrics().publishes.on_invalid();
        } else {
            rejections::count(engine, stage.as_ref(), RejectionCause::Body);
        }
        let error = format!("cannot read the caller's request for {call}: {error}");
        list(engine, caller, stage.as_deref(), &error);
    }
}

/// Returns the stage that an audience names, if it exists.
pub(crate) fn stage_of(engine: &Engine, audience: Option<&Audience>) -> Option<Arc<Stage>> {
    let audience = audience?;
    engine.stages().named(&audience.api_id, &audience.stage).cloned()
}

/// Counts and lists an invalid call that needs the permission `verb`.
pub(crate) fn record(
    engine: &Engine,
    caller: &Caller,
    verb: Verb,
    stage: Option<&Stage>,
    error: &str,
) {
    engine.metrics().publishes.on_invalid();
    list(engine, Some(caller), listed_stage(engine, caller, verb, stage).as_deref(), error);
}

/// Records a gRPC or JSON call of the method at `path` whose request cannot be read, or a publish
/// whose whole request is invalid.
pub(crate) fn on_response(engine: &Engine, caller: &Caller, path: &str, response: &Response) {
    if let Some(status) = response.extensions().get::<Status>()
        && let Some(error) = unrecorded_error(status)
    {
        // `Publish`, `PublishBatch` or `PublishMany`.
        let is_publish = path.starts_with("/posthorn.v1.GroupService/Publish");
        if is_body_fault(status) {
            let body = RejectedBody { caller: Some(caller), stage: None, is_publish, call: path };
            body.record(engine, error);
        } else if is_publish && matches!(status.code(), Code::InvalidArgument | Code::OutOfRange) {
            record(engine, caller, Verb::Post, None, error);
        }
    }
}

/// Returns `stage` only if the caller has the permission `verb` there, so that it cannot fill the
/// list of another team. Otherwise the call belongs to the caller's only stage, or to none.
fn listed_stage(
    engine: &Engine,
    caller: &Caller,
    verb: Verb,
    stage: Option<&Stage>,
) -> Option<Arc<Stage>> {
    match stage.map(|stage| &stage.identity) {
        Some(named) if caller.may(verb, &named.api_id, &named.name) => {
            engine.stages().named(&named.api_id, &named.name).cloned()
        }
        _ => only_stage_of(engine, caller),
    }
}

fn list(engine: &Engine, caller: Option<&Caller>, stage: Option<&Stage>, error: &str) {
    let failure = FailedCall {
        stage,
        reason: FailureReason::PostFailed,
        address: None,
        principal: caller.map(Caller::name),
        connection: None,
        error,
    };
    failure.list(engine);
}
