//! Performs the requests of clients whose subprotocol has groups.

use std::sync::Arc;

use posthorn_core::connection::{CloseCause, CloseFrame};
use posthorn_core::gateway::route::error_frame::ErrorFrame;
use posthorn_core::gateway::route::table::RouteKey;
use posthorn_core::message::permissions::Permission;
use posthorn_core::protocol::web_pubsub::downstream::{AckError, ServerFrame};
use posthorn_core::protocol::web_pubsub::upstream::{ClientFrame, StateRequest, StreamRequest};

use crate::exchange::frames::{HubState, RawSender, content_of};
use crate::exchange::group_states::GroupStates;
use crate::exchange::group_streams::GroupStreams;
use crate::exchange::in_flight::InFlight;
use crate::exchange::inbound::{Inbound, is_granted, reply_error};
use crate::exchange::members::Members;
use crate::exchange::outcome::DeliverError;
use crate::exchange::publishers::Publishers;
use crate::exchange::registry::ConnectionHandle;
use crate::ids::request;
use crate::stages::Stages;

pub(super) struct HubRequests {
    pub(super) members: Arc<Members>,
    pub(super) publishers: Arc<Publishers>,
    pub(super) inbound: Arc<Inbound>,
    pub(super) states: Arc<GroupStates>,
    pub(super) streams: GroupStreams,
}

impl HubRequests {
    /// Performs a request. The client's next request is read at once, up to the limit of unanswered messages.
    pub(super) fn on_message(&self, stages: &Stages, hub: &HubState, mut in_flight: InFlight) {
        let handle = in_flight.handle.clone();
        let frame = match ClientFrame::parse(hub.protocol.encoding(), &in_flight.message) {
            Ok(frame) => frame,
            Err(error) => {
                let frame =
                    CloseFrame { code: error.close_code(), reason: error.to_string().into() };
                // An error means that the connection is already closing.
                let _ = handle.close(CloseCause::InvalidFrame(frame.into()));
                return;
            }
        };
        if ack_id_of(&frame).is_some_and(|ack_id| !in_flight.begin_request(hub, ack_id)) {
            return;
        }
        if is_for_group(&frame) && !is_within_rate(stages, &handle) {
            return match frame {
                ClientFrame::Stream { stream_id, .. } => {
                    self.streams.refuse(in_flight, &stream_id, AckError::TooManyRequests);
                }
                _ => in_flight.acknowledge(Err(AckError::TooManyRequests)),
            };
        }
        self.perform(stages, in_flight, frame);
    }

    fn perform(&self, stages: &Stages, mut in_flight: InFlight, frame: ClientFrame) {
        let handle = in_flight.handle.clone();
        match frame {
            ClientFrame::Ping => handle.send_frame(ServerFrame::Pong),
            ClientFrame::SequenceAck { sequence_id } => handle.on_acknowledged(sequence_id),
            ClientFrame::JoinGroup { group, .. } => {
                if !handle.may(Permission::JoinLeaveGroup, &group) {
                    return in_flight.acknowledge(Err(AckError::Forbidden));
                }
                let joined = self.members.join_groups(&handle, &[group.into()]);
                acknowledge_change(stages, in_flight, joined);
            }
            ClientFrame::LeaveGroup { group, .. } => {
                if !handle.may(Permission::JoinLeaveGroup, &group) {
                    return in_flight.acknowledge(Err(AckError::Forbidden));
                }
                let left = self.members.leave_groups(&handle, &[group.into()]);
                acknowledge_change(stages, in_flight, left);
            }
            ClientFrame::SendToGroup { group, content, no_echo, .. } => {
                if !handle.may(Permission::SendToGroup, &group) {
                    return in_flight.acknowledge(Err(AckError::Forbidden));
                }
                self.publishers.publish_from(
                    &handle,
                    group.into(),
                    content,
                    no_echo,
                    move |reached| {
                        in_flight.acknowledge(result_of(reached.map(drop)));
                    },
                );
            }
            ClientFrame::Invoke { invocation_id, event, content } => {
                in_flight.message = content.plain();
                in_flight.event = Some(Box::new((event, content)));
                in_flight.invocation_id = Some(invocation_id);
                self.inbound.dispatch(stages, in_flight);
            }
            // The client ignores the reply.
            ClientFrame::CancelInvocation => (),
            ClientFrame::Stream { stream_id, request } => {
                self.on_stream(in_flight, stream_id, request);
            }
            ClientFrame::GroupState { group, request, .. } => {
                self.on_group_state(in_flight, &group, request);
            }
            ClientFrame::Event { event, content, .. } => {
                in_flight.message = content.plain();
                in_flight.event = Some(Box::new((event, content)));
                self.inbound.dispatch(stages, in_flight);
            }
        }
    }

    fn on_stream(&self, in_flight: InFlight, id: Box<str>, request: StreamRequest) {
        let handle = in_flight.handle.clone();
        let open = handle.hub.as_ref().and_then(|hub| hub.streams.lock().group(&id));
        if open.is_some_and(|group| !handle.may(Permission::SendToGroup, &group)) {
            return self.streams.refuse(in_flight, &id, AckError::Forbidden);
        }
        match request {
            StreamRequest::Open { group, .. } if !handle.may(Permission::SendToGroup, &group) => {
                self.streams.refuse(in_flight, &id, AckError::Forbidden);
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

    fn on_group_state(&self, mut in_flight: InFlight, group: &str, request: StateRequest) {
        let handle = in_flight.handle.clone();
        match request {
            StateRequest::Set(texts) => {
                if let Err(error) = self.members.set_state(&handle, group, texts) {
                    return in_flight.acknowledge(Err(error));
                }
            }
            StateRequest::Subscribe => {
                let is_member = handle.groups.lock().names().contains(group);
                if !is_member && !handle.may(Permission::JoinLeaveGroup, group) {
                    return in_flight.acknowledge(Err(AckError::Forbidden));
                }
                // The acknowledgement must precede the states, so it cannot wait for the standby.
                let acknowledge = || in_flight.acknowledge(Ok(()));
                if self.states.subscribe(&handle, group.into(), acknowledge).is_err() {
                    return in_flight.acknowledge(Err(AckError::InternalServerError));
                }
                in_flight.release_ack_id();
            }
            StateRequest::Unsubscribe => self.states.unsubscribe(&handle, group),
        }
        let replicated = handle.replicate();
        tokio::spawn(async move { in_flight.acknowledge(result_of(replicated.await)) });
    }

    /// Sends a message of a client without a subprotocol to its group.
    pub(super) fn on_raw_message(&self, stages: &Stages, sender: &RawSender, in_flight: InFlight) {
        let handle = in_flight.handle.clone();
        if !handle.may(Permission::SendToGroup, &sender.group) {
            let reason = "the client has no permission to send to the group".into();
            let frame = CloseFrame { code: 1008, reason };
            // An error means that the connection is already closing.
            let _ = handle.close(CloseCause::InvalidFrame(frame.into()));
            return;
        }
        if !is_within_rate(stages, &handle) {
            let frame = ErrorFrame::TooManyRequests(request(None).id);
            return reply_error(&in_flight, &handle.metrics.unrouted, frame);
        }
        let (group, content) = (sender.group.clone(), content_of(&in_flight.message));
        self.publishers
            .publish_from(&handle, group, content, sender.no_echo, move |_| drop(in_flight));
    }
}

/// Answers a request to join or leave a group. It stays in flight until the backend has been told, so that a client cannot
/// cause calls faster than they are made.
fn acknowledge_change(
    stages: &Stages,
    mut in_flight: InFlight,
    changed: impl Future<Output = Result<(), DeliverError>> + Send + 'static,
) {
    let notifies = stages.of(&in_flight.handle.info).is_some_and(|stage| {
        [RouteKey::JOINED, RouteKey::LEFT]
            .iter()
            .any(|key| stage.routes.notification(key).is_some())
    });
    let turn = notifies.then(|| in_flight.handle.take_turn());
    tokio::spawn(async move {
        in_flight.acknowledge(result_of(changed.await));
        in_flight.release_ack_id();
        if let Some(mut turn) = turn {
            turn.begin().await;
        }
    });
}

/// Takes a token for a request that has no route.
fn is_within_rate(stages: &Stages, handle: &ConnectionHandle) -> bool {
    let limiter = stages.of(&handle.info).and_then(|stage| stage.group_limiter.as_ref());
    is_granted(handle, stages.account(), limiter)
}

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
        | ClientFrame::Ping => false,
    }
}

fn ack_id_of(frame: &ClientFrame) -> Option<u64> {
    match frame {
        ClientFrame::JoinGroup { ack_id, .. }
        | ClientFrame::LeaveGroup { ack_id, .. }
        | ClientFrame::SendToGroup { ack_id, .. }
        | ClientFrame::GroupState { ack_id, .. }
        | ClientFrame::Event { ack_id, .. } => *ack_id,
        ClientFrame::SequenceAck { .. }
        | ClientFrame::Ping
        | ClientFrame::Invoke { .. }
        | ClientFrame::CancelInvocation
        | ClientFrame::Stream { .. } => None,
    }
}

fn result_of(outcome: Result<(), DeliverError>) -> Result<(), AckError> {
    outcome.map_err(|_| AckError::InternalServerError)
}
