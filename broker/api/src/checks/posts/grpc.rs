//! Records the gRPC and JSON *posts* (messages for one connection) that fail before their method
//! runs, for example for their credentials or their size.
//!
//! Invariant: every error response to a post is recorded here, unless its method has marked it with
//! [`recorded`]. So a new check cannot forget to count. A stream that is rejected as a whole counts
//! as one post.

use std::error::Error;
use std::iter;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use parking_lot::Mutex;
use posthorn_api_gateway::outcome::post::PostEnd;
use posthorn_authorization::callers::Caller;
use posthorn_engine::entry_points::Engine;
use posthorn_telemetry::RejectionCause;
use posthorn_types::ids::ConnectionId;
use tonic::{Code, Status};

use crate::checks::bodies::Transcoded;
use crate::checks::callers::rejections;
use crate::checks::grpc_status::{ApiError, BadRequest};
use crate::checks::posts::named_connection;
use crate::checks::posts::record::{PostOrigin, PostRecord};

pub(crate) const POST_TO_CONNECTION: &str = "posthorn.v1.ConnectionService/PostToConnection";
pub(crate) const POST_TO_CONNECTIONS: &str = "posthorn.v1.ConnectionService/PostToConnections";

/// A gRPC or JSON call of one of the methods that post.
#[derive(Clone, Copy)]
pub(crate) struct PostCall {
    origin: PostOrigin,
    is_transcoded: bool,
    /// The connection, if it was found in the body of a rejected call.
    connection: Option<ConnectionId>,
}

/// The record of a rejected JSON post, in the extensions of its gRPC response. Only the handler of
/// the original request has the body that names the connection.
#[derive(Clone)]
pub(crate) struct RejectedPost(Arc<Mutex<PostRecord>>);

/// A note about a failed post. It travels as the source of the post's status, which is not sent to
/// the caller.
#[derive(Debug, thiserror::Error)]
#[error("a post has failed")]
enum StatusNote {
    /// The method has recorded the post.
    Recorded,
    /// The request was not decoded, but it names this connection.
    Names(Option<ConnectionId>),
    /// Like `Names`. The status may quote the payload, which operators must not see.
    QuotesPayload(Option<ConnectionId>),
}

/// Marks the status of a post or a publish that its method has recorded.
pub(crate) fn recorded(status: Status) -> Status {
    with_note(status, StatusNote::Recorded)
}

/// Notes which connection the rejected request names.
pub(crate) fn naming(status: Status, connection: Option<ConnectionId>) -> Status {
    with_note(status, StatusNote::Names(connection))
}

/// Returns the status for a request with a fault, and notes which connection the request names.
pub(crate) fn faulty_request(fault: BadRequest, connection: Option<ConnectionId>) -> Status {
    let note = if let BadRequest::Malformed(_) = fault {
        StatusNote::QuotesPayload(connection)
    } else {
        StatusNote::Names(connection)
    };
    with_note(ApiError::from(fault).into(), note)
}

/// Returns the text of a status for the list of failures, which never quotes a payload. Returns
/// `None` if the status is marked as [`recorded`].
pub(crate) fn unrecorded_error(status: &Status) -> Option<&str> {
    match find_note(status) {
        Some(StatusNote::Recorded) => None,
        Some(StatusNote::QuotesPayload(_)) => {
            Some("the JSON is not a valid request: the response says why")
        }
        Some(StatusNote::Names(_)) | None => Some(status.message()),
    }
}

/// Whether a status rejects a request that was not decoded.
pub(crate) fn is_body_fault(status: &Status) -> bool {
    matches!(find_note(status), Some(StatusNote::Names(_) | StatusNote::QuotesPayload(_)))
}

/// Whether a path is that of a method that posts.
pub(crate) fn is_post(path: &str) -> bool {
    matches!(path.strip_prefix('/'), Some(POST_TO_CONNECTION | POST_TO_CONNECTIONS))
}

impl PostCall {
    /// Returns `None` for a call of any other method.
    pub(crate) fn from_request(request: &Request) -> Option<PostCall> {
        if !is_post(request.uri().path()) {
            return None;
        }
        Some(PostCall {
            origin: PostOrigin::new(request.extensions()),
            is_transcoded: request.extensions().get::<Transcoded>().is_some(),
            connection: None,
        })
    }

    /// Looks for the connection in the body of a call that is being rejected. A transcoded body is
    /// not read, because that would convert it.
    pub(crate) async fn find_connection(&mut self, body: &mut Body) {
        if !self.is_transcoded {
            self.connection = named_connection::in_body(body).await;
        }
    }

    /// Records a call whose caller could not be authenticated. `fault` says why its credential is
    /// invalid, and is `None` if it had none.
    pub(crate) fn on_unauthenticated(
        self,
        engine: &Arc<Engine>,
        fault: Option<&str>,
        response: &mut Response,
    ) {
        let mut post = PostRecord::new(engine.clone(), self.origin, None);
        post.on_unauthenticated(fault);
        self.finish(post, response);
    }

    /// Records a gRPC call that has not used HTTP/2.
    pub(crate) fn on_wrong_version(self, engine: &Arc<Engine>, response: &mut Response) {
        let mut post = PostRecord::new(engine.clone(), self.origin, None);
        post.fail(PostEnd::Invalid, "gRPC needs HTTP/2: check the proxy in front of `api.listen`");
        self.finish(post, response);
    }

    /// Records an authenticated call if it has failed, unless its method has done that.
    pub(crate) fn on_response(
        mut self,
        engine: &Arc<Engine>,
        caller: &Caller,
        response: &mut Response,
    ) {
        // tonic adds the status to each error response.
        let Some(status) = response.extensions().get::<Status>() else { return };
        if status.code() == Code::PermissionDenied && self.origin.is_backend() {
            rejections::count(engine, None, RejectionCause::Permission);
        }
        let (named, quotes_payload) = match find_note(status) {
            Some(StatusNote::Recorded) => return,
            Some(StatusNote::Names(connection)) => (*connection, false),
            Some(StatusNote::QuotesPayload(connection)) => (*connection, true),
            None => (None, false),
        };
        self.connection = self.connection.or(named);

        let mut post = PostRecord::new(engine.clone(), self.origin, Some(caller.clone()));
        if quotes_payload {
            let error = "the JSON is not a valid `PostToConnectionRequest`: the response says why";
            post.fail(PostEnd::Invalid, error);
        } else {
            post.on_status(status);
        }
        self.finish(post, response);
    }

    fn finish(self, mut post: PostRecord, response: &mut Response) {
        if let Some(id) = self.connection {
            post.set_connection(id);
        } else if self.is_transcoded {
            response.extensions_mut().insert(RejectedPost::new(post));
        }
    }
}

impl RejectedPost {
    pub(crate) fn new(post: PostRecord) -> RejectedPost {
        RejectedPost(Arc::new(Mutex::new(post)))
    }

    /// Looks for the connection in the request's original body, and records the post.
    pub(crate) async fn finish(self, body: &mut Body) {
        if let Some(id) = named_connection::in_body(body).await {
            self.0.lock().set_connection(id);
        }
    }
}

fn with_note(mut status: Status, note: StatusNote) -> Status {
    status.set_source(Arc::new(note));
    status
}

/// Searches all sources, because tonic wraps a status that it finds in an error of the body.
fn find_note(status: &Status) -> Option<&StatusNote> {
    iter::successors(status.source(), |&error| error.source())
        .find_map(<dyn Error>::downcast_ref::<StatusNote>)
}
