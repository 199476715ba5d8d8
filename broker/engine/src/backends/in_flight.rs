//! Guards for the messages of a client that are being handled (*in flight*), and for their order.
//!
//! * [`InFlight`] counts a message until it is handled, and knows how to reply to it.
//! * [`MessageTurn`] makes a message wait until the connection's earlier messages are handled.
//! * `Deferral` holds back the client's next messages during expensive work on one message.

use std::sync::Arc;

use posthorn_api_gateway::route::error_frame::ErrorFrame;
use posthorn_session::messages::outgoing::WhenFull;
use posthorn_telemetry::RouteMetrics;
use posthorn_types::message::content::Content;
use posthorn_types::message::outcome::Outcome;
use posthorn_types::message::post::PostBody;
use posthorn_types::message::websocket::{Message, MessageVolume};
use tokio::sync::oneshot;

use crate::delivery::ConnectionHandle;

/// A message of the client that is being handled. It counts as handled when this is dropped,
/// whatever the outcome.
pub struct InFlight {
    pub handle: Arc<ConnectionHandle>,
    pub message: Message,
    /// The name and the content of the message, if the client's protocol sends named *events*.
    pub event: Option<Box<(Box<str>, Content)>>,
    /// Identifies the event if the client may repeat it.
    pub idempotency_key: Option<Box<str>>,
    /// Sends the reply, if the client's protocol has its own form of replies. Otherwise a reply is
    /// an ordinary message.
    pub ticket: Option<Box<dyn ReplyTicket>>,
    /// Whether the connection was already closing when the message arrived here. Such a message is
    /// dropped, unless it only keeps the client's protocol going.
    pub is_after_close: bool,
    /// Whether the node has made this message to notify a backend. The client did not send it.
    pub(super) is_notification: bool,
    /// The amount that counts against the client's limit of messages in flight. It is stored,
    /// because `message` may later be replaced by a part of itself.
    volume: MessageVolume,
}

/// Replies to one request in the client's protocol. If it is dropped before that, it replies with
/// an error.
pub trait ReplyTicket: Send + Sync {
    /// Sends the backend's reply, which consists of its status and its body. Fails if the reply
    /// cannot be queued for the client.
    fn on_replied(&self, reply: (u16, Option<PostBody>), metrics: &RouteMetrics) -> Outcome;

    /// Replies with an error.
    fn on_failed(&self, error: ErrorFrame);
}

/// A message's turn in the order in which the connection's messages are handled. Dropping it lets
/// the next one begin.
pub struct MessageTurn {
    handle: Arc<ConnectionHandle>,
    /// Signals the beginning of the turn. `None` if there is no earlier message to wait for.
    begun: Option<oneshot::Receiver<()>>,
}

/// Holds back the client's next messages while another task routes or validates the last one.
pub(super) struct Deferral {
    handle: Arc<ConnectionHandle>,
}

impl InFlight {
    /// Starts to handle a message that the client has sent.
    pub fn new(handle: &Arc<ConnectionHandle>, message: Message) -> InFlight {
        let is_after_close = handle.with(|session, _| {
            session.calls.begin();
            session.calls.is_closing()
        });
        let volume = MessageVolume::from_message(&message);
        InFlight {
            handle: handle.clone(),
            message,
            event: None,
            idempotency_key: None,
            ticket: None,
            is_after_close,
            is_notification: false,
            volume,
        }
    }

    /// Starts to handle a notification for a backend, such as `$joined`. It does not count against
    /// the client's limit.
    pub(super) fn notification(handle: &Arc<ConnectionHandle>, message: Message) -> InFlight {
        let mut in_flight = InFlight::new(handle, message);
        in_flight.is_notification = true;
        in_flight.volume = MessageVolume::default();
        in_flight
    }

    /// Reserves a turn for this message, after all that were reserved before.
    pub fn take_place(&self) -> MessageTurn {
        let mut turn_receiver = None;
        self.handle.with(|session, _| {
            session.calls.acquire_turn(|| {
                let (turn_sender, receiver) = oneshot::channel();
                turn_receiver = Some(receiver);
                // The session calls this when the turn comes. Sending fails if the node has
                // stopped.
                Box::new(|_| _ = turn_sender.send(()))
            });
        });
        MessageTurn { handle: self.handle.clone(), begun: turn_receiver }
    }

    /// Holds back the client's next messages until the result is dropped. Call this while they
    /// cannot begin yet: before the connection's task has finished dispatching this message, or
    /// during an earlier deferral.
    pub(super) fn defer(&self) -> Deferral {
        self.handle.with(|session, _| session.calls.begin_deferral());
        Deferral { handle: self.handle.clone() }
    }

    /// Sends the backend's reply (its status and its body) to the client. Fails if the reply cannot
    /// be queued.
    pub(super) fn on_replied(
        &self,
        reply: (u16, Option<PostBody>),
        metrics: &RouteMetrics,
    ) -> Outcome {
        match &self.ticket {
            Some(ticket) => ticket.on_replied(reply, metrics),
            // If the reply does not fit, the client gets an error frame instead.
            None => send_reply(&self.handle, reply.1, WhenFull::Keep, metrics),
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        // Drop the ticket first: if it has not replied, it must send its error before the message
        // counts as handled.
        self.ticket = None;
        self.handle.with(|session, out| session.calls.end(self.volume, out));
    }
}

impl Drop for Deferral {
    fn drop(&mut self) {
        self.handle.with(|session, out| session.calls.end_deferral(out));
    }
}

impl MessageTurn {
    /// Returns once the previous message has ended its turn.
    pub async fn begin(&mut self) {
        if let Some(begun) = self.begun.take() {
            let _ = begun.await;
        }
    }
}

impl Drop for MessageTurn {
    fn drop(&mut self) {
        self.handle.with(|session, out| session.calls.release_turn(out));
    }
}

/// Sends a reply as an ordinary message. Fails if it cannot be queued, for example because the
/// client does not read.
pub fn send_reply(
    handle: &Arc<ConnectionHandle>,
    reply: Option<PostBody>,
    when_full: WhenFull,
    metrics: &RouteMetrics,
) -> Outcome {
    let Some(body) = reply else { return Ok(()) };
    handle.reply(body, when_full).inspect(|()| metrics.messages_sent.increment(1))
}
