//! A reliable client for loads that record no history.
//!
//! It acknowledges each message, skips those that a node repeats, and keeps the token for resuming
//! its connection. The load decides when and where it reconnects.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::Value;
use tokio::time::timeout;
use tokio_tungstenite::connect_async;
use tungstenite::Message;
use tungstenite::client::IntoClientRequest as _;

use crate::client::Socket;
use crate::hub_client::{NOT_RECOVERABLE, RELIABLE, resume_path, sequence_ack};

pub struct ReliableClient {
    hub: &'static str,
    connection: Option<Connection>,
}

struct Connection {
    id: String,
    reconnection_token: String,
    /// The sequence number of the last message.
    last: u64,
}

/// Something new that the client has received.
pub enum ClientEvent<'a> {
    /// The ID of a new connection.
    Connected(&'a str),
    Message(&'a str),
}

impl ReliableClient {
    pub fn new(hub: &'static str) -> ReliableClient {
        ReliableClient { hub, connection: None }
    }

    /// Returns the path for resuming the connection, or `None` if the client needs a new one.
    pub fn resume_path(&self) -> Option<String> {
        let connection = self.connection.as_ref()?;
        Some(resume_path(self.hub, &connection.id, &connection.reconnection_token))
    }

    /// Reads until the socket ends or is silent for too long. Returns the code of the node's Close
    /// frame.
    pub async fn read(
        &mut self,
        mut socket: Socket,
        silence_max: Duration,
        mut on_event: impl FnMut(ClientEvent<'_>),
    ) -> Option<u16> {
        let mut code = None;
        while let Ok(Some(Ok(message))) = timeout(silence_max, socket.next()).await {
            match message {
                Message::Text(text) => {
                    let frame = serde_json::from_str(&text).expect("a frame is JSON");
                    if let Some(number) = self.on_frame(&frame, &mut on_event) {
                        // If sending fails, reading reports the error.
                        let _ = socket.send(Message::text(sequence_ack(number))).await;
                    }
                }
                Message::Close(frame) => code = frame.map(|frame| frame.code.into()),
                _ => (),
            }
        }
        if code == Some(NOT_RECOVERABLE) {
            self.connection = None;
        }
        code
    }

    /// Handles one frame, and returns the sequence number to acknowledge.
    pub fn on_frame(
        &mut self,
        frame: &Value,
        mut on_event: impl FnMut(ClientEvent<'_>),
    ) -> Option<u64> {
        if let Some(token) = frame["reconnectionToken"].as_str() {
            let id = frame["connectionId"].as_str().expect("a token comes with its connection");
            let known = self.connection.take().filter(|connection| connection.id == id);
            if known.is_none() {
                on_event(ClientEvent::Connected(id));
            }
            self.connection = Some(Connection {
                id: id.to_owned(),
                reconnection_token: token.to_owned(),
                last: known.map_or(0, |connection| connection.last),
            });
        }
        let number = frame["sequenceId"].as_u64()?;
        let connection = self.connection.as_mut().expect("the first frame names the connection");
        // The node repeats what it does not know to be received.
        if number > connection.last {
            connection.last = number;
            on_event(ClientEvent::Message(frame["data"].as_str().expect("loads send texts")));
        }
        Some(connection.last)
    }
}

/// Opens a socket with the reliable subprotocol.
pub async fn open(edge: SocketAddr, path: &str, time_max: Duration) -> Option<Socket> {
    let mut request = format!("ws://{edge}{path}").into_client_request().expect("a URL");
    let protocol = RELIABLE.parse().expect("a header's value");
    request.headers_mut().insert("sec-websocket-protocol", protocol);
    let (socket, _) = timeout(time_max, Box::pin(connect_async(request))).await.ok()?.ok()?;
    Some(socket)
}
