//! Performs the requests of the clients of hubs.
//!
//! A client with a subprotocol sends requests: it joins groups, sends messages to them, *streams* a
//! long message to them in pieces, or sets its state in them. It also sends *events*, which are
//! named messages for the backend. An *invocation* is an event whose client waits for the backend's
//! reply. A client without a subprotocol sends *raw* messages, which all go to one group.
//!
//! Each request has an [`InFlight`] guard, which counts it against the client's limit until it is
//! done. It also has an `ack`, a `PendingReply`, which follows these rules:
//!
//! * It sends something only if the request has an ack ID, or is an invocation. For other requests,
//!   such as pings and the parts of streams, sending or dropping it has no effect.
//! * Only the first result is sent. A second `send` has no effect.
//! * If it is dropped before it has sent a result, it sends the error `Interrupted`.

use std::sync::Arc;
use std::time::Instant;

use posthorn_api_gateway::failures::FailureReason;
use posthorn_api_gateway::outcome::message::MessageEnd;
use posthorn_api_gateway::route::error_frame::ErrorFrame;
use posthorn_base::clock::epoch_ms;
use posthorn_base::ids::request;
use posthorn_delivery::client_joins::ClientJoin;
use posthorn_delivery::host::Responder;
use posthorn_delivery::topic_members::GroupStateError;
use posthorn_session::encodings::web_pubsub::downstream::refresh::RefreshError;
use posthorn_session::encodings::web_pubsub::downstream::{AckError, ServerFrame};
use posthorn_session::encodings::web_pubsub::upstream::{
    ClientFrame, FrameError, IgnoredFrameField, ParsedFrame, StateRequest, StreamRequest,
};
use posthorn_stages::{Stage, Stages};
use posthorn_types::close::{CloseCause, CloseFrame};
use posthorn_types::message::content::Content;
use posthorn_types::message::history::HistoryError;
use posthorn_types::message::outcome::{DeliverError, Reached};
use posthorn_types::message::permissions::Permission::SendToGroup;
use posthorn_types::message::post::PostBody;
use posthorn_types::message::topic::Audience;

use crate::backends::in_flight::InFlight;
use crate::backends::inbound::{Inbound, reply_error, show_received};
use crate::backends::throttling::RateLimits;
use crate::delivery::publishers::{GroupMessage, Publishers};
use crate::delivery::{ConnectionHandle, Delivery};
use crate::web_pubsub::client::{
    HubState, PendingReply, has_permission, hub_state, is_invocation_open, resume, scoped_key,
    send_frame,
};
use crate::web_pubsub::group_states::GroupStates;
use crate::web_pubsub::joins::Joins;
use crate::web_pubsub::refresh::{refresh, send_result};
use crate::web_pubsub::streams::GroupStreams;

/// Parses the requests of hubs' clients, and passes each to the component that performs it.
pub(super) struct HubRequests {
    pub(super) delivery: Arc<Delivery>,
    pub(super) publishers: Arc<Publishers>,
    pub(super) inbound: Arc<Inbound>,
    pub(super) joins: Joins,
    pub(super) states: Arc<GroupStates>,
    pub(super) streams: GroupStreams,
}

impl HubRequests {
    /// Performs a request. The client's next request is read at once, up to the limit of messages
    /// in flight.
    pub(super) fn on_message(&self, stages: &Stages, hub: &HubState, in_flight: InFlight) {
        let handle = &in_flight.handle;
        let ParsedFrame { frame, ignored_field } =
            match ParsedFrame::parse(hub.subprotocol.encoding(), &in_flight.message) {
                Ok(parsed) => parsed,
                Err(error) => {
                    on_invalid_frame(stages, handle, error);
                    return;
                }
            };

        // Show the request to the operators who observe the connection. An event is shown later,
        // when its route is known. A refresh is shown by `refresh`, which leaves the token out.
        if !matches!(
            frame,
            ClientFrame::Event { .. } | ClientFrame::Invoke { .. } | ClientFrame::RefreshToken(_)
        ) {
            show_received(handle, &in_flight.message, None);
        }

        // `begin` returns `None` for a repeated ack ID. Such a request is not performed again.
        let Some(mut ack) = PendingReply::begin(handle, hub, ack_id_of(&frame)) else { return };
        if is_for_group(&frame) && !matches!(frame, ClientFrame::Stream { .. }) {
            ack.count_result();
        }

        let rejection = if is_for_group(&frame) && !is_within_rate(stages, handle, frame.kind()) {
            Some(AckError::TooManyRequests)
        } else {
            ignored_field.and_then(|field| on_ignored_field(stages, handle, &frame, field))
        };
        if let Some(error) = rejection {
            match frame {
                // A stream's requests have no ack ID, so the error is reported by closing the
                // stream.
                ClientFrame::Stream { stream_id, .. } => {
                    self.streams.reject(in_flight, &stream_id, error);
                }
                _ => ack.send(Err(error)),
            }
            return;
        }
        self.perform(stages, ack, in_flight, frame);
    }

    /// Replies with an error to a request that is not performed, because its connection is closing.
    /// The client may repeat a request after this error, since it may get its rights back or open a
    /// new connection.
    pub(super) fn reject(&self, in_flight: InFlight) {
        let handle = &in_flight.handle;
        let Some(hub) = hub_state(handle) else {
            // A client without a subprotocol gets an ordinary error message.
            let frame = ErrorFrame::InternalServerError(request(None).id);
            reply_error(&in_flight, &handle.attachment.metrics.unrouted, frame);
            return;
        };
        let Ok(parsed) = ParsedFrame::parse(hub.subprotocol.encoding(), &in_flight.message) else {
            return;
        };
        let Some(mut ack) = PendingReply::begin(handle, hub, ack_id_of(&parsed.frame)) else {
            return;
        };

        match parsed.frame {
            // Address the error to the invocation, unless an earlier attempt is still going to
            // respond to it.
            ClientFrame::Invoke { invocation_id, .. }
                if !is_invocation_open(handle, &invocation_id) =>
            {
                ack.set_invocation(invocation_id);
            }
            ClientFrame::RefreshToken(_) => send_result(handle, Err(RefreshError::Unavailable)),
            ClientFrame::Stream { stream_id, .. } => {
                self.streams.reject(in_flight, &stream_id, AckError::Interrupted);
                return;
            }
            // For all other requests, the acknowledgement below is enough.
            _ => (),
        }
        ack.send(Err(AckError::Interrupted));
    }

    /// Performs a request that has passed the rate limits and the check for ignored fields.
    fn perform(
        &self,
        stages: &Stages,
        mut ack: PendingReply,
        in_flight: InFlight,
        frame: ClientFrame,
    ) {
        let handle = in_flight.handle.clone();
        match frame {
            ClientFrame::Ping => send_frame(&handle, ServerFrame::Pong),
            ClientFrame::Resume { ack_id } => resume(&handle, ack_id),
            ClientFrame::SequenceAck { sequence_id } => {
                handle.on_acknowledged(Instant::now(), sequence_id);
            }
            ClientFrame::RefreshToken(token) => refresh(stages, &self.delivery, in_flight, token),
            ClientFrame::JoinGroup { group, replay, .. } => {
                let join = ClientJoin { group: group.into(), replay };
                self.joins.join(stages.of(&handle.info), ack, in_flight, join);
            }
            ClientFrame::LeaveGroup { group, .. } => {
                self.joins.leave(stages.of(&handle.info), ack, in_flight, &group.into());
            }
            ClientFrame::SendToGroup { group, .. }
                if !has_permission(&handle, SendToGroup, &group) =>
            {
                on_missing_role(stages, &handle, &group);
                ack.send(Err(AckError::Forbidden));
            }
            ClientFrame::SendToGroup { group, content, no_echo, key, .. } => {
                let message = GroupMessage {
                    key: key.map(|key| scoped_key(&handle, &group, &key)),
                    group: group.into(),
                    content,
                    no_echo,
                    frame_bytes: in_flight.message.payload.len(),
                    part: None,
                };
                self.publishers.publish_from(&handle, message, acknowledge_later((ack, in_flight)));
            }
            // The client repeats an invocation that is still in progress. The first attempt will
            // respond.
            ClientFrame::Invoke { invocation_id, key: Some(_), .. }
                if is_invocation_open(&handle, &invocation_id) => {}
            ClientFrame::Invoke { invocation_id, event, content, key } => {
                ack.set_invocation(invocation_id);
                self.dispatch(stages, (ack, in_flight), (event, content), key.as_deref());
            }
            // The client has stopped waiting for a reply. The call goes on, and the client ignores
            // its reply.
            ClientFrame::CancelInvocation => (),
            ClientFrame::Stream { stream_id, request } => {
                self.on_stream(stages, in_flight, stream_id, request);
            }
            ClientFrame::GroupState { group, request, .. } => {
                self.on_group_state(ack, in_flight, &group, request);
            }
            ClientFrame::Event { event, content, key, .. } => {
                self.dispatch(stages, (ack, in_flight), (event, content), key.as_deref());
            }
        }
    }

    /// Passes an event, which consists of its name and its content, to its route. The request's
    /// `ack` goes along, to carry the backend's reply. `key` is the client's idempotency key.
    fn dispatch(
        &self,
        stages: &Stages,
        request: (PendingReply, InFlight),
        event: (Box<str>, Content),
        key: Option<&str>,
    ) {
        let (ack, mut in_flight) = request;
        let (name, content) = &event;
        if let Some(key) = key {
            // The backend gets a key that differs between stages, users and event names, in
            // hexadecimal.
            let scoped = u128::from_be_bytes(*scoped_key(&in_flight.handle, name, key).as_bytes());
            in_flight.idempotency_key = Some(format!("{scoped:032x}").into());
        }
        in_flight.message = content.plain();
        in_flight.event = Some(Box::new(event));
        in_flight.ticket = Some(Box::new(ack));
        self.inbound.dispatch(stages, in_flight);
    }

    /// Opens, continues or ends the stream `id`.
    fn on_stream(
        &self,
        stages: &Stages,
        in_flight: InFlight,
        id: Box<str>,
        request: StreamRequest,
    ) {
        let handle = in_flight.handle.clone();
        // The client may have lost its role since it opened the stream.
        let open_group = hub_state(&handle).and_then(|hub| hub.streams.lock().group(&id));
        if let Some(group) = open_group
            && !has_permission(&handle, SendToGroup, &group)
        {
            on_missing_role(stages, &handle, &group);
            self.streams.reject(in_flight, &id, AckError::Forbidden);
            return;
        }
        match request {
            StreamRequest::Open { group, .. } if !has_permission(&handle, SendToGroup, &group) => {
                on_missing_role(stages, &handle, &group);
                self.streams.reject(in_flight, &id, AckError::Forbidden);
            }
            StreamRequest::Open { group, no_echo, pause_max } => {
                self.streams.open(&handle, &id, (group.into(), no_echo), pause_max);
            }
            StreamRequest::Piece(piece) => self.streams.on_piece(in_flight, id, piece),
            StreamRequest::End(error) => {
                self.streams.end(&handle, &id, error.as_ref(), Some(in_flight));
            }
        }
    }

    /// Sets the client's state in a group, or changes its subscription to the members' states.
    fn on_group_state(
        &self,
        ack: PendingReply,
        in_flight: InFlight,
        group: &str,
        request: StateRequest,
    ) {
        let handle = in_flight.handle.clone();
        let changed = match request {
            StateRequest::Set(texts) => {
                let set = self.delivery.members().set_state(&handle, epoch_ms(), group, texts);
                set.map_err(|error| match error {
                    GroupStateError::NotMember => AckError::Forbidden,
                    GroupStateError::TooLong => AckError::InternalServerError,
                })
            }
            // A subscription covers only this cluster, so it is rejected if the group spans
            // several.
            StateRequest::Subscribe if self.states.would_lack_cells(&handle) => {
                Err(AckError::Forbidden)
            }
            StateRequest::Subscribe if !self.states.may_see(&handle, group) => {
                Err(AckError::Forbidden)
            }
            // The acknowledgement must precede the first states, so `subscribe` sends it at once.
            // The second acknowledgement below then has no effect.
            StateRequest::Subscribe => {
                ack_result(self.states.subscribe(&handle, group.into(), || ack.send(Ok(()))))
            }
            StateRequest::Unsubscribe => {
                self.states.unsubscribe(&handle, group);
                Ok(())
            }
        };
        if changed.is_err() {
            ack.send(changed);
            return;
        }

        // Acknowledge a success only once the connection's standby, if any, has the change.
        let on_confirmed: Responder = Box::new(acknowledge_later((ack, in_flight)));
        handle.with(|session, out| session.confirm(on_confirmed, out));
    }

    /// Sends a message of a client without a subprotocol to its group.
    pub(super) fn on_raw_message(
        &self,
        stages: &Stages,
        group: &Arc<str>,
        no_echo: bool,
        in_flight: InFlight,
    ) {
        let handle = in_flight.handle.clone();
        let outcomes = &handle.attachment.metrics.outcomes;
        if !has_permission(&handle, SendToGroup, group) {
            outcomes.on_message(&handle.info, MessageEnd::NotPermitted);
            on_missing_role(stages, &handle, group);
            let policy_violation = 1008;
            close(&handle, policy_violation, "the client has no permission to send to the group");
            return;
        }
        if !is_within_rate(stages, &handle, "sendToGroup") {
            outcomes.on_message(&handle.info, MessageEnd::Rejected);
            let frame = ErrorFrame::TooManyRequests(request(None).id);
            reply_error(&in_flight, &handle.attachment.metrics.unrouted, frame);
            return;
        }

        let message = GroupMessage {
            group: group.clone(),
            content: PostBody::Unchecked(in_flight.message.clone(), None).content().into_owned(),
            no_echo,
            key: None,
            frame_bytes: in_flight.message.payload.len(),
            part: None,
        };
        let stage = stages.of(&handle.info).cloned();
        let respond = move |reached: Result<Reached, DeliverError>| {
            let end = match reached {
                Ok(_) => MessageEnd::Handled,
                Err(DeliverError::History(error)) => {
                    reject_raw_message(stage.as_deref(), &in_flight, error);
                    MessageEnd::Rejected
                }
                Err(_) => MessageEnd::Dropped,
            };
            let sender = &in_flight.handle;
            sender.attachment.metrics.outcomes.on_message(&sender.info, end);
            drop(in_flight);
        };
        self.publishers.publish_from(&handle, message, respond);
    }
}

/// Shows operators that a client has no role to send to a group.
fn on_missing_role(stages: &Stages, handle: &ConnectionHandle, group: &str) {
    if let Some(stage) = stages.of(&handle.info) {
        let error = format!("the client has no role to send to the group: {group}");
        stage.on_rejected(&handle.info, "sendToGroup", FailureReason::Credentials, &error);
    }
}

/// Handles a field that the client has set in a request, but that has no effect.
///
/// Returns an error if ignoring the field would send the message to more clients than its sender
/// meant. The same goes for a field about the group's history, if the group has one. In other
/// cases, this only warns the operator.
fn on_ignored_field(
    stages: &Stages,
    handle: &ConnectionHandle,
    frame: &ClientFrame,
    field: IgnoredFrameField,
) -> Option<AckError> {
    let stage = stages.of(&handle.info).map(Arc::as_ref);
    let has_history = stage.zip(frame.recipients()).is_some_and(|(stage, group)| {
        stage.topics.history(&Audience::Group(group.into())).is_some()
    });
    if field.adds_recipients() || (field.is_about_history() && has_history) {
        count_rejection(stage, handle, &field.to_string());
        return Some(AckError::IgnoredField(field));
    }
    if let Some(stage) = stage {
        stage.warn(&handle.info, frame.kind(), &field.to_string());
    }
    None
}

/// Notifies a client without a subprotocol that a history has rejected its message. Such a client
/// has no acknowledgements, so it gets an error message or a Close frame.
fn reject_raw_message(stage: Option<&Stage>, in_flight: &InFlight, error: HistoryError) {
    let handle = &in_flight.handle;
    count_rejection(stage, handle, &error.to_string());
    if error == HistoryError::TooLarge {
        let message_too_big = 1009;
        close(handle, message_too_big, &error.to_string());
        return;
    }
    let frame = ErrorFrame::InternalServerError(request(None).id);
    reply_error(in_flight, &handle.attachment.metrics.unrouted, frame);
}

/// Counts a message for a group that was not sent, and shows operators why. That may be the only
/// trace, because the client may have asked for no acknowledgement.
fn count_rejection(stage: Option<&Stage>, handle: &ConnectionHandle, error: &str) {
    handle.attachment.metrics.unrouted.client_errors.increment(1);
    if let Some(stage) = stage {
        stage.on_rejected(&handle.info, "sendToGroup", FailureReason::InvalidParameter, error);
    }
}

/// Returns a callback that acknowledges a request with its outcome. The callback holds the
/// request's guard `F`, so that the request stays in flight until then.
fn acknowledge_later<T, F>(
    request: (PendingReply, F),
) -> impl FnOnce(Result<T, DeliverError>) + use<T, F> {
    move |outcome| {
        let (ack, _) = &request;
        ack.send(ack_result(outcome.map(drop)));
        drop(request);
    }
}

/// Closes the connection of a client whose frame cannot be parsed.
fn on_invalid_frame(stages: &Stages, handle: &Arc<ConnectionHandle>, error: FrameError) {
    let text = error.to_string();
    // An invalid history position is also listed for operators.
    if error == FrameError::Position
        && let Some(stage) = stages.of(&handle.info)
    {
        stage.on_rejected(&handle.info, "joinGroup", FailureReason::InvalidParameter, &text);
    }
    close(handle, error.close_code(), &text);
}

fn close(handle: &Arc<ConnectionHandle>, code: u16, reason: &str) {
    handle.close(CloseCause::InvalidFrame(Arc::new(CloseFrame { code, reason: reason.into() })));
}

/// Applies the rate limits to a request that has no route. Returns whether the request may go on.
/// `kind` is its type in the protocol.
fn is_within_rate(stages: &Stages, handle: &Arc<ConnectionHandle>, kind: &str) -> bool {
    let stage = stages.of(&handle.info).map(Arc::as_ref);
    RateLimits::of_request(stage, stages.account()).is_granted(handle, kind)
}

/// Whether a request counts towards the stage's rate limit for groups.
fn is_for_group(frame: &ClientFrame) -> bool {
    match frame {
        ClientFrame::JoinGroup { .. }
        | ClientFrame::LeaveGroup { .. }
        | ClientFrame::SendToGroup { .. }
        | ClientFrame::GroupState { .. }
        | ClientFrame::Stream { .. } => true,
        // Events have the limits of their routes.
        ClientFrame::Event { .. }
        | ClientFrame::Invoke { .. }
        | ClientFrame::CancelInvocation
        | ClientFrame::SequenceAck { .. }
        | ClientFrame::RefreshToken(_)
        | ClientFrame::Resume { .. }
        | ClientFrame::Ping => false,
    }
}

/// Returns the ID with which the client wants a request to be acknowledged, if any.
fn ack_id_of(frame: &ClientFrame) -> Option<u64> {
    match frame {
        ClientFrame::JoinGroup { ack_id, .. }
        | ClientFrame::LeaveGroup { ack_id, .. }
        | ClientFrame::SendToGroup { ack_id, .. }
        | ClientFrame::GroupState { ack_id, .. }
        | ClientFrame::Event { ack_id, .. } => *ack_id,
        ClientFrame::SequenceAck { .. }
        | ClientFrame::Ping
        | ClientFrame::RefreshToken(_)
        | ClientFrame::Invoke { .. }
        | ClientFrame::CancelInvocation
        | ClientFrame::Resume { .. }
        | ClientFrame::Stream { .. } => None,
    }
}

/// Converts the outcome of a command into the result that the client gets.
fn ack_result(outcome: Result<(), DeliverError>) -> Result<(), AckError> {
    outcome.map_err(|error| match error {
        // A history's rejection is permanent. These two errors reach the client as `Forbidden`,
        // because the client libraries repeat a request after other errors.
        DeliverError::History(HistoryError::TooLarge) => AckError::TooLargeForHistory,
        DeliverError::History(_) => AckError::NotForHistory,
        DeliverError::Unknown | DeliverError::Unavailable(_) => AckError::Interrupted,
        _ => AckError::InternalServerError,
    })
}
