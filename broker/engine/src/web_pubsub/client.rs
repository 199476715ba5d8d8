//! The state that this node keeps for a hub's client, and the results of the client's requests.
//!
//! A client sends *requests*. One kind is the *event*, a named message for the backend, which may
//! return a *reply*. The client learns the result of a request in one of two ways:
//!
//! * A request with an *ack ID* gets an *acknowledgement* with that ID. The session tracks it as
//!   `ClientRequest::Numbered`.
//! * An *invocation* is an event with an invocation ID. It gets a *response* with that ID, which
//!   contains the backend's reply. The session tracks it as `ClientRequest::Named`.
//!
//! A request is *open* until its result is sent. A client that has reconnected may repeat a
//! request. The ack ID makes sure that a request which has succeeded, or is in progress, is not
//! performed again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use posthorn_api_gateway::outcome::message::MessageEnd;
use posthorn_api_gateway::route::error_frame::ErrorFrame;
use posthorn_delivery::groups::admission::stream_parts::StreamProgress;
use posthorn_session::Queued;
use posthorn_session::encodings::web_pubsub::downstream::{AckError, ServerFrame, requests};
use posthorn_session::encodings::web_pubsub::streams::Streams;
use posthorn_session::encodings::web_pubsub::subprotocol::Subprotocol;
use posthorn_session::messages::outgoing::WhenFull;
use posthorn_session::protocol::ClientRequest;
use posthorn_session::requests::acks::PendingAcks;
use posthorn_telemetry::RouteMetrics;
use posthorn_types::message::idempotency::IdempotencyKey;
use posthorn_types::message::outcome::Outcome;
use posthorn_types::message::permissions::Permission;
use posthorn_types::message::post::PostBody;
use posthorn_types::message::websocket::Message;
use posthorn_types::queues::outbox::Progress;
use tokio_util::task::AbortOnDropHandle;

use crate::backends::in_flight::{ReplyTicket, send_reply};
use crate::delivery::ConnectionHandle;

/// How a client uses groups.
pub(crate) enum ClientMode {
    /// The client has a subprotocol, in which it sends requests.
    Hub(HubState),
    /// The client has no subprotocol, and each of its messages is sent to `group`. With `no_echo`,
    /// the client does not get its own messages back.
    Sender { group: Arc<str>, no_echo: bool },
}

/// The state of a client with a subprotocol.
pub(crate) struct HubState {
    pub(super) subprotocol: Subprotocol,
    /// The open *streams*. In each, the client sends one long message to a group, piece by piece.
    pub(super) streams: Mutex<Streams>,
    /// The progress of each stream's pieces. It has the same keys as `streams`, and changes only
    /// while that is locked.
    pub(super) stream_progress: Mutex<BTreeMap<Box<str>, Arc<StreamProgress>>>,
    /// The task that ends streams which pause for too long.
    pub(super) stream_timer: Mutex<Option<AbortOnDropHandle<()>>>,
    /// The ack IDs of the requests in progress.
    pending_acks: Mutex<PendingAcks>,
}

/// The acknowledgement or response that a client expects for a request. If this is dropped before a
/// result was sent, it sends the error `Interrupted`. If the request has neither an ack ID nor an
/// invocation ID, it never sends a result.
pub(super) struct PendingReply {
    handle: Arc<ConnectionHandle>,
    ack_id: Option<u64>,
    /// Set if the request is an invocation.
    invocation_id: Option<Box<str>>,
    /// Whether the result was sent. The client may then use the ID again, so nothing more is sent.
    is_sent: AtomicBool,
    /// Whether the result is counted as the outcome of a message. Events are not counted here,
    /// because their routes count them.
    is_counted: bool,
}

impl ClientMode {
    /// Returns the mode of a connection. `None` if its client cannot use groups by itself.
    pub(super) fn for_connection(handle: &ConnectionHandle) -> Option<&ClientMode> {
        handle.attachment.protocol_state.get()?.downcast_ref()
    }
}

impl HubState {
    pub(super) fn new(subprotocol: Subprotocol) -> HubState {
        HubState {
            subprotocol,
            streams: Mutex::default(),
            stream_progress: Mutex::default(),
            stream_timer: Mutex::default(),
            pending_acks: Mutex::default(),
        }
    }
}

/// Returns the state of a connection whose client has a subprotocol.
pub(super) fn hub_state(handle: &ConnectionHandle) -> Option<&HubState> {
    let ClientMode::Hub(hub) = ClientMode::for_connection(handle)? else { return None };
    Some(hub)
}

/// Whether the client's roles give it a permission for a group.
pub(super) fn has_permission(
    handle: &ConnectionHandle,
    permission: Permission,
    group: &str,
) -> bool {
    handle.read(|session| session.profile.may(permission, group))
}

/// Sends a frame in the client's subprotocol.
pub(super) fn send_frame(handle: &Arc<ConnectionHandle>, frame: ServerFrame<'_>) {
    if let Some(hub) = hub_state(handle) {
        // The error is ignored: a client that does not read misses the frame.
        let _ = handle.send_protocol_message(frame.encode(hub.subprotocol.encoding()));
    }
}

/// Handles the request `resume` of a client that has reconnected. The result lists the client's
/// requests that are still open. The client gets all earlier results before this one.
pub(super) fn resume(handle: &Arc<ConnectionHandle>, ack_id: u64) {
    handle.with(|session, out| {
        // Once the connection has ended, this result would get no sequence number, and could
        // overtake earlier ones.
        if !session.is_over() {
            let reply = requests::resumed(ack_id, session.open_requests(), session.failovers());
            let _ = session.respond(Instant::now(), &ClientRequest::Numbered(ack_id), reply, out);
        }
    });
}

/// Whether an invocation with this ID is still without its response.
pub(super) fn is_invocation_open(handle: &ConnectionHandle, invocation_id: &str) -> bool {
    handle.read(|session| {
        session.open_requests().contains(&ClientRequest::Named(invocation_id.into()))
    })
}

/// Returns the idempotency key for a client's `key`. It differs between stages, users, and the
/// names of events or groups. So no client can get the stored reply of another user.
pub(super) fn scoped_key(handle: &ConnectionHandle, name: &str, key: &str) -> IdempotencyKey {
    let endpoint = &handle.info.endpoint;
    let scope = serde_json::json!([&*endpoint.api_id, &*endpoint.stage, handle.user_id(), name]);
    IdempotencyKey::new(&scope.to_string(), key)
}

impl PendingReply {
    /// Begins a request. Returns `None` if its ack ID repeats that of a request which has succeeded
    /// or is in progress. The caller must then ignore the request. Such a repetition is
    /// acknowledged at once if the original has succeeded, and otherwise when the original ends.
    pub(super) fn begin(
        handle: &Arc<ConnectionHandle>,
        hub: &HubState,
        ack_id: Option<u64>,
    ) -> Option<PendingReply> {
        if let Some(ack_id) = ack_id {
            let is_new = hub.pending_acks.lock().begin(ack_id);
            if !is_new {
                return None;
            }
        }

        let pending = PendingReply {
            handle: handle.clone(),
            ack_id,
            invocation_id: None,
            is_sent: AtomicBool::new(false),
            is_counted: false,
        };
        let Some(ack_id) = ack_id else { return Some(pending) };
        let has_succeeded = handle.read(|session| {
            session.profile.client().is_some_and(|client| client.acks.contains(ack_id))
        });
        if has_succeeded {
            pending.send(Err(AckError::Duplicate));
            return None;
        }

        handle.with(|session, out| session.on_request(&ClientRequest::Numbered(ack_id), out));
        Some(pending)
    }

    /// Makes the request's result count as the outcome of a message, even if the client has not
    /// asked for it.
    pub(super) fn count_result(&mut self) {
        self.is_counted = true;
    }

    /// Makes the request an invocation, whose client expects the reply in a response with this ID.
    pub(super) fn set_invocation(&mut self, id: Box<str>) {
        self.handle.with(|session, out| session.on_request(&ClientRequest::Named(id.clone()), out));
        self.invocation_id = Some(id);
    }

    /// Sends the response to the invocation `id`.
    fn respond(&self, id: &str, response: Message) -> Outcome {
        self.handle.with(|session, out| {
            session.respond(Instant::now(), &ClientRequest::Named(id.into()), response, out)
        })
    }

    /// Sends the client the result of its request, if it asked for one. Only the first call has an
    /// effect.
    pub(super) fn send(&self, result: Result<(), AckError>) {
        let follows_reply = false;
        self.send_in_order(result, follows_reply);
    }

    /// Implements `send`. `follows_reply` says that the backend's reply was just queued, which the
    /// acknowledgement must not overtake.
    fn send_in_order(&self, result: Result<(), AckError>, follows_reply: bool) {
        let handle = &self.handle;
        let was_sent = self.is_sent.swap(true, Ordering::AcqRel);
        if was_sent {
            return;
        }
        if self.is_counted {
            handle.attachment.metrics.outcomes.on_message(&handle.info, message_end(result));
        }
        if let (Some(id), Err(error)) = (&self.invocation_id, result) {
            // If the client does not read and cannot resume, it misses this response.
            let _ = self.respond(id, requests::invoke_response(id, Err(error)));
        }

        let (Some(ack_id), Some(hub)) = (self.ack_id, hub_state(handle)) else { return };
        if result.is_ok() {
            handle.with(|session, out| session.on_succeeded(ack_id, out));
        }
        let repeats = hub.pending_acks.lock().end(ack_id);
        let frame = ServerFrame::Ack { ack_id, result }.encode(hub.subprotocol.encoding());
        let acknowledge = move |handle: &Arc<ConnectionHandle>| {
            let _ = handle.with(|session, out| {
                session.respond(Instant::now(), &ClientRequest::Numbered(ack_id), frame, out)
            });
            // Acknowledge the repetitions that arrived meanwhile. They get the same error, or
            // `Duplicate` if the request has succeeded.
            let result = result.and(Err(AckError::Duplicate));
            for _ in 0..repeats {
                send_frame(handle, ServerFrame::Ack { ack_id, result });
            }
        };

        // If the connection has a standby, the backend's reply is held back until that has it.
        if !follows_reply || !handle.read(|session| session.had_standby()) {
            acknowledge(handle);
            return;
        }
        // Acknowledge once the held messages are released.
        let receiver = handle.clone();
        handle.with(|session, out| {
            session.wait(
                Queued::Held,
                Progress::Accepted,
                Box::new(move |_| acknowledge(&receiver)),
                out,
            );
        });
    }
}

/// Returns how a request for a group has ended.
fn message_end(result: Result<(), AckError>) -> MessageEnd {
    match result {
        Ok(()) | Err(AckError::Duplicate) => MessageEnd::Handled,
        Err(AckError::Forbidden | AckError::JoinRefused | AckError::JoinCancelled) => {
            MessageEnd::NotPermitted
        }
        Err(
            AckError::NotForHistory
            | AckError::TooLargeForHistory
            | AckError::IgnoredField(_)
            | AckError::TooManyGroups
            | AckError::ForeignPosition
            | AckError::TooManyRequests,
        ) => MessageEnd::Rejected,
        Err(AckError::InternalServerError | AckError::Interrupted) => MessageEnd::Dropped,
        Err(AckError::Status(status)) => MessageEnd::ErrorStatus(status),
    }
}

impl ReplyTicket for PendingReply {
    /// Sends the backend's reply. For an invocation, it is part of the response. Otherwise it is a
    /// message of its own, followed by the acknowledgement.
    fn on_replied(
        &self,
        (status, reply): (u16, Option<PostBody>),
        metrics: &RouteMetrics,
    ) -> Outcome {
        let Some(id) = &self.invocation_id else {
            let has_reply = reply.is_some();
            // The acknowledgement would not show that the reply is missing.
            let replied = send_reply(&self.handle, reply, WhenFull::Close, metrics);
            let result = if status < 400 { Ok(()) } else { Err(AckError::Status(status)) };
            self.send_in_order(result, has_reply);
            return replied;
        };

        let content = reply.as_ref().map(PostBody::content);
        self.is_sent.store(true, Ordering::Release);
        self.respond(id, requests::invoke_response(id, Ok((status, content.as_deref()))))
    }

    fn on_failed(&self, error: ErrorFrame) {
        self.send(Err(match error {
            ErrorFrame::TooManyRequests(_) => AckError::TooManyRequests,
            _ => AckError::InternalServerError,
        }));
    }
}

impl Drop for PendingReply {
    fn drop(&mut self) {
        self.send(Err(AckError::Interrupted));
    }
}
