//! The messages of a client that are being handled, and their order.

use std::sync::Arc;
use std::task::Poll;

use posthorn_core::connection::message::{Message, Volume};
use posthorn_core::message::content::{Content, DataType};
use posthorn_core::protocol::web_pubsub::downstream::{AckError, ServerFrame, requests};
use tokio::sync::oneshot;

use crate::exchange::frames::{HubState, content_with};
use crate::exchange::outcome::Outcome;
use crate::exchange::records::Record;
use crate::exchange::registry::ConnectionHandle;
use crate::telemetry::RouteMetrics;

/// A message of the client that is being handled. It counts as handled when this is dropped, whatever the outcome.
pub(super) struct InFlight {
    pub(super) handle: Arc<ConnectionHandle>,
    pub(super) message: Message,
    /// The acknowledgement that the client expects.
    pub(super) ack_id: Option<u64>,
    /// Set if the client expects the reply in a response to its invocation.
    pub(super) invocation_id: Option<Box<str>>,
    /// The name and the content of the client's event, if its subprotocol has events.
    pub(super) event: Option<Box<(Box<str>, Content)>>,
    /// The client did not send it.
    pub(super) is_notification: bool,
    /// The charge against the client's limit. `message` may be replaced by a part of it.
    volume: Volume,
}

/// A message's place in the order in which the connection's messages are handled. Dropping it lets the next one begin.
pub(super) struct Turn {
    /// Closes when the previous turn ends.
    previous: Option<oneshot::Receiver<()>>,
    _next: oneshot::Sender<()>,
}

impl ConnectionHandle {
    /// The client sent a message.
    pub(super) fn on_message(self: &Arc<ConnectionHandle>, message: Message) -> InFlight {
        self.state.lock().in_flight += 1;
        self.in_flight(message, false)
    }

    /// A backend must be notified.
    pub(super) fn on_notification(self: &Arc<ConnectionHandle>, message: Message) -> InFlight {
        self.state.lock().in_flight += 1;
        self.in_flight(message, true)
    }

    fn in_flight(
        self: &Arc<ConnectionHandle>,
        message: Message,
        is_notification: bool,
    ) -> InFlight {
        InFlight {
            handle: self.clone(),
            volume: if is_notification { Volume::default() } else { Volume::of(&message) },
            message,
            ack_id: None,
            invocation_id: None,
            event: None,
            is_notification,
        }
    }

    /// Queues behind the turns taken before. Call this only while the message is in flight.
    pub(super) fn take_turn(&self) -> Turn {
        let (next, ended) = oneshot::channel();
        let previous = self.state.lock().last_turn.replace(ended);
        Turn { previous, _next: next }
    }

    /// Returns once none of the client's messages is in flight. Only one task may wait, and no message may arrive
    /// meanwhile.
    pub(super) async fn quiet(&self) {
        std::future::poll_fn(|context| {
            let mut state = self.state.lock();
            if state.in_flight == 0 {
                return Poll::Ready(());
            }
            state.quiet = Some(Box::new(context.waker().clone()));
            Poll::Pending
        })
        .await;
    }
}

impl InFlight {
    /// False if the request repeats one that has succeeded or is in progress. It then needs no other answer.
    pub(super) fn begin_request(&mut self, hub: &HubState, ack_id: u64) -> bool {
        if !hub.pending_acks.lock().begin(ack_id) {
            return false;
        }
        self.ack_id = Some(ack_id);
        let has_succeeded = hub.acks.lock().contains(ack_id);
        if has_succeeded {
            self.acknowledge(Err(AckError::Duplicate));
        }
        !has_succeeded
    }

    /// The backend has replied. The client gets the reply before the acknowledgement, or with the response to its
    /// invocation. A client that does not read misses it: this is an error.
    pub(super) fn on_replied(
        &self,
        reply: Option<(Message, Option<DataType>)>,
        metrics: &RouteMetrics,
    ) -> Outcome {
        let Some(id) = &self.invocation_id else {
            let reply = reply.map(|(message, data_type)| self.handle.reply(message, data_type));
            metrics.messages_sent.increment(u64::from(matches!(reply, Some(Ok(())))));
            self.acknowledge(Ok(()));
            return reply.unwrap_or(Ok(()));
        };
        let content = reply.map(|(message, data_type)| content_with(&message, data_type));
        self.handle.send_message(requests::invoke_response(id, Ok(content.as_ref())))
    }

    /// The request was acknowledged, but stays in flight. The client may use its ID again.
    pub(super) fn release_ack_id(&mut self) {
        self.ack_id = None;
    }

    /// Tells the client the result of its request, if it asked for an acknowledgement.
    pub(super) fn acknowledge(&self, result: Result<(), AckError>) {
        if let (Some(id), Err(error)) = (&self.invocation_id, result) {
            // A client that does not read misses it.
            let _ = self.handle.send_message(requests::invoke_response(id, Err(error)));
        }
        let (Some(ack_id), Some(hub)) = (self.ack_id, &self.handle.hub) else { return };
        if result.is_ok() {
            hub.acks.lock().on_succeeded(ack_id);
            self.handle.state.lock().send(|| Record::Succeeded(ack_id));
        }
        let repeats = hub.pending_acks.lock().end(ack_id);
        self.handle.send_frame(ServerFrame::Ack { ack_id, result });
        let result = result.and(Err(AckError::Duplicate));
        (0..repeats).for_each(|_| self.handle.send_frame(ServerFrame::Ack { ack_id, result }));
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if let (Some(ack_id), Some(hub)) = (self.ack_id, &self.handle.hub) {
            hub.pending_acks.lock().end(ack_id);
        }
        let mut state = self.handle.state.lock();
        state.handled.add(self.volume);
        state.in_flight -= 1;
        let mut quiet = None;
        if state.in_flight == 0 {
            // Free the channel, to keep idle connections small.
            state.last_turn = None;
            quiet = state.quiet.take();
        }
        drop(state);
        self.handle.waker.wake();
        quiet.into_iter().for_each(|waker| waker.wake());
    }
}

impl Turn {
    /// Returns once the previous turn has ended.
    pub(super) async fn begin(&mut self) {
        if let Some(previous) = self.previous.take() {
            // Nothing is ever sent: the channel closes when the previous turn is dropped.
            let _ = previous.await;
        }
    }
}
