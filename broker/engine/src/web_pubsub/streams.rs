//! Streams: long messages that clients send to groups in pieces, such as the output of a language
//! model. Only clients that speak one of Web PubSub's subprotocols can stream.
//!
//! A client opens a stream under an ID, sends numbered *pieces*, and ends it. Each piece is
//! published to the group and then acknowledged. An acknowledgement has the number of the next
//! piece that is expected. The members also get the end, with an error if the stream is incomplete.
//!
//! The pieces and the end are the stream's *parts*. They share the stream's *progress*, which
//! records whether a piece may have missed some members (a *hole*).

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use posthorn_delivery::groups::admission::stream_parts::StreamPart;
use posthorn_session::encodings::web_pubsub::downstream::AckError;
use posthorn_session::encodings::web_pubsub::downstream::requests::{
    self, StreamError, USER_ERROR,
};
use posthorn_session::encodings::web_pubsub::streams::{ClientStream, PieceAction, TooManyStreams};
use posthorn_types::message::content::{Content, DataType};
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::websocket::Message;
use tokio_util::task::AbortOnDropHandle;

use crate::backends::in_flight::InFlight;
use crate::delivery::ConnectionHandle;
use crate::delivery::publishers::{GroupMessage, Publishers};
use crate::web_pubsub::client::hub_state;

/// Publishes the streams of clients to their groups.
#[derive(Clone)]
pub(super) struct GroupStreams {
    pub(super) publishers: Arc<Publishers>,
}

impl GroupStreams {
    /// Rejects a request for a stream. If the stream is open, it ends.
    pub(super) fn reject(&self, request: InFlight, id: &str, error: AckError) {
        let handle = request.handle.clone();
        let error = StreamError::new(error.name(), &error.to_string());
        match hub_state(&handle).and_then(|hub| hub.streams.lock().group(id)) {
            Some(_) => self.end(&handle, id, Some(&error), Some(request)),
            None => send(&handle, requests::stream_closed(id, Some(&error))),
        }
    }

    /// Opens a stream, or continues the one with this ID. `group` has the group's name, and whether
    /// the sender is left out of the recipients. The stream ends if the client pauses for longer
    /// than `pause_max`.
    pub(super) fn open(
        &self,
        handle: &Arc<ConnectionHandle>,
        id: &str,
        group: (Arc<str>, bool),
        pause_max: Duration,
    ) {
        let Some(hub) = hub_state(handle) else { return };
        let mut streams = hub.streams.lock();
        let is_new = streams.group(id).is_none();
        let reply = match streams.open(Instant::now(), id, group, pause_max) {
            Ok(next_number) => {
                if is_new {
                    hub.stream_progress.lock().insert(id.into(), Arc::default());
                    // One task watches all of the client's streams. Replace it, because the new
                    // stream may time out before the one for which it is sleeping.
                    let timer = tokio::spawn(self.clone().end_after_pauses(Arc::downgrade(handle)));
                    *hub.stream_timer.lock() = Some(AbortOnDropHandle::new(timer));
                }
                requests::stream_ack(id, next_number)
            }
            Err(TooManyStreams) => {
                let error = StreamError::new("BadRequest", "the client has too many open streams");
                requests::stream_closed(id, Some(&error))
            }
        };
        send(handle, reply);
    }

    /// Publishes the next piece of a stream. `piece` has its number and its content. A request
    /// without a piece only keeps the stream open. If the number is unexpected, the reply tells the
    /// client which piece is next.
    pub(super) fn on_piece(
        &self,
        in_flight: InFlight,
        id: Box<str>,
        piece: Option<(u64, Content)>,
    ) {
        let handle = in_flight.handle.clone();
        let Some(hub) = hub_state(&handle) else { return };
        let number = piece.as_ref().map(|(number, _)| *number);
        let frame_bytes = in_flight.message.payload.len();
        let mut streams = hub.streams.lock();
        let action = streams.on_piece(Instant::now(), &id, number);
        let part = hub.stream_progress.lock().get(&id).cloned().map(StreamPart::Piece);
        drop(streams);

        match (action, piece) {
            (PieceAction::Publish(stream), Some((number, content))) => {
                let content = content.with_stream(requests::piece(&id, number));
                let ClientStream { serial, group, no_echo, .. } = stream;
                let streams = self.clone();
                let respond = move |reached: Result<_, DeliverError>| {
                    streams.on_published(&in_flight, &id, serial, number, reached.map(drop));
                };
                let message =
                    GroupMessage { group, content, no_echo, key: None, frame_bytes, part };
                self.publishers.publish_from(&handle, message, respond);
            }
            (PieceAction::Missing(next_number), _) => {
                send(&handle, requests::stream_nack(&id, next_number));
            }
            (PieceAction::Repeated(next_number), _) => {
                send(&handle, requests::stream_ack(&id, next_number));
            }
            (PieceAction::Unknown, _) => {
                send(&handle, requests::stream_closed(&id, Some(&not_found())));
            }
            // There is no piece, so nothing is published.
            (PieceAction::KeptOpen | PieceAction::Publish(_), _) => (),
        }
    }

    /// Acknowledges the published piece `number`, or ends its stream if the publish has failed.
    /// `serial` distinguishes the stream from later ones with the same ID.
    fn on_published(
        &self,
        request: &InFlight,
        id: &str,
        serial: u64,
        number: u64,
        outcome: Result<(), DeliverError>,
    ) {
        let handle = &request.handle;
        let Some(hub) = hub_state(handle) else { return };
        if let Err(error) = outcome {
            if hub.streams.lock().is_replaced(id, serial) {
                return;
            }
            let error = StreamError::new("InternalServerError", &describe_failure(error));
            self.end(handle, id, Some(&error), None);
            return;
        }

        // Hold the lock while sending, so that acknowledgements keep their order. Clients accept
        // only numbers that grow.
        let mut streams = hub.streams.lock();
        if let Some(next_number) = streams.on_published(id, serial, number) {
            send(handle, requests::stream_ack(id, next_number));
        }
    }

    /// Ends a stream, and notifies the members and the client. If a `request` of the client has
    /// caused this, it stays in flight until the end is published.
    pub(super) fn end(
        &self,
        handle: &Arc<ConnectionHandle>,
        id: &str,
        error: Option<&StreamError>,
        request: Option<InFlight>,
    ) {
        let Some(hub) = hub_state(handle) else { return };
        let mut streams = hub.streams.lock();
        let ended = streams.end(id).zip(hub.stream_progress.lock().remove(id));
        drop(streams);
        let Some((ClientStream { group, no_echo, next, .. }, progress)) = ended else {
            send(handle, requests::stream_closed(id, Some(&not_found())));
            return;
        };

        let hole_error =
            StreamError::new("InternalServerError", "a piece has not reached all members");
        let error = error.or(if progress.has_hole() { Some(&hole_error) } else { None });
        let end = requests::end_of_stream(id, next, error);
        // The results of some pieces may still be missing. So prepare two other ends: `incomplete`
        // replaces `end` if a piece turns out to have missed some members, and `cancelled` if a
        // piece was dropped.
        let incomplete = if error.is_none() {
            Some(requests::end_of_stream(id, next, Some(&hole_error)).into())
        } else {
            None
        };
        let cancelled = requests::end_of_stream(id, next, Some(&sender_left())).into();

        let message = GroupMessage {
            group,
            content: Content::new(DataType::Text, "").with_stream(end),
            no_echo,
            key: None,
            frame_bytes: request.as_ref().map_or(0, |request| request.message.payload.len()),
            part: Some(StreamPart::End { progress, cancelled, incomplete }),
        };
        self.publishers.publish_from(handle, message, |_| drop(request));
        // If the client has ended the stream with an error of its own, that is not reported back to
        // it.
        send(handle, requests::stream_closed(id, error.filter(|error| error.name != USER_ERROR)));
    }

    /// Ends all streams of a connection that has ended.
    pub(super) fn end_all(&self, handle: &Arc<ConnectionHandle>) {
        let ids = hub_state(handle).map_or(Vec::new(), |hub| hub.streams.lock().ids());
        for id in ids {
            self.end(handle, &id, Some(&sender_left()), None);
        }
    }

    /// The task that ends a client's streams when they pause for too long. Opening a new stream
    /// replaces this task with a new one.
    async fn end_after_pauses(self, handle: Weak<ConnectionHandle>) {
        while let Some(handle) = handle.upgrade() {
            let next_to_end = hub_state(&handle).and_then(|hub| hub.streams.lock().next_to_end());
            let Some((ends_at, id)) = next_to_end else { return };
            if ends_at <= Instant::now() {
                let error = StreamError::new("IdleTimeout", "the sender has paused for too long");
                self.end(&handle, &id, Some(&error), None);
            } else {
                drop(handle);
                tokio::time::sleep_until(ends_at.into()).await;
            }
        }
    }
}

/// Describes for the client why a piece was not published. It names only the causes that the client
/// can avoid.
fn describe_failure(error: DeliverError) -> String {
    match error {
        DeliverError::History(cause) => format!("a piece could not be published: {cause}"),
        DeliverError::Gone
        | DeliverError::TooSlow
        | DeliverError::KeyReused
        | DeliverError::TooManyGroups
        | DeliverError::Overloaded
        | DeliverError::Unavailable(_)
        | DeliverError::Unknown => "a piece could not be published".to_owned(),
    }
}

fn sender_left() -> StreamError {
    StreamError::new("Cancelled", "the sender has left")
}

fn not_found() -> StreamError {
    StreamError::new("StreamNotFound", "there is no such stream")
}

fn send(handle: &Arc<ConnectionHandle>, message: Message) {
    // The error is ignored. A client that has lost its socket learns from a later reply where to
    // continue.
    let _ = handle.send_protocol_message(message);
}
