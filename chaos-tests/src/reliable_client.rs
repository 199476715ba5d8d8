//! The reliable client of all loads. It acknowledges each message, skips those that a node repeats, and knows the way back to its
//! connection. The load decides when and where it returns.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::Value;
use tokio::time::timeout;
use tokio_tungstenite::connect_async;
use tungstenite::client::IntoClientRequest as _;
use tungstenite::{Error, Message};

use crate::hub_client::{NOT_RECOVERABLE, return_path, sequence_ack};
use crate::load::Socket;

pub(crate) struct ReliableClient {
    hub: &'static str,
    connection: Option<Connection>,
}

struct Connection {
    id: String,
    reconnection_token: String,
    /// The sequence number of the last message.
    last: u64,
}

/// When a client drops a socket that is still open.
#[derive(Clone, Copy)]
pub(crate) enum Leave {
    Never,
    After(Duration),
    WhenSilentFor(Duration),
}

pub(crate) enum Heard<'a> {
    /// The ID of a new connection.
    Connected(&'a str),
    Message(&'a str),
}

/// How a handshake has failed.
pub(crate) enum Failure {
    Refused,
    /// The node may have opened a connection.
    Unknown,
}

impl ReliableClient {
    pub(crate) fn new(hub: &'static str) -> ReliableClient {
        ReliableClient { hub, connection: None }
    }

    /// `None` if the client needs a new connection.
    pub(crate) fn return_path(&self) -> Option<String> {
        let connection = self.connection.as_ref()?;
        Some(return_path(self.hub, &connection.id, &connection.reconnection_token))
    }

    /// Reads until the socket ends or the client leaves it. Returns the code of the node's Close frame.
    pub(crate) async fn read(
        &mut self,
        mut socket: Socket,
        leave: Leave,
        mut on_heard: impl FnMut(Heard<'_>),
    ) -> Option<u16> {
        let began = Instant::now();
        let mut code = None;
        while let Ok(Some(Ok(message))) = timeout(leave.wait_max(began), socket.next()).await {
            match message {
                Message::Text(text) => {
                    let frame = serde_json::from_str(&text).expect("a frame is JSON");
                    if let Some(number) = self.on_frame(&frame, &mut on_heard) {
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

    /// Returns the sequence number to acknowledge.
    pub(crate) fn on_frame(
        &mut self,
        frame: &Value,
        mut on_heard: impl FnMut(Heard<'_>),
    ) -> Option<u64> {
        if let Some(token) = frame["reconnectionToken"].as_str() {
            let id = frame["connectionId"].as_str().expect("a token comes with its connection");
            let known = self.connection.take().filter(|connection| connection.id == id);
            if known.is_none() {
                on_heard(Heard::Connected(id));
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
            on_heard(Heard::Message(frame["data"].as_str().expect("loads send texts")));
        }
        Some(connection.last)
    }
}

impl Leave {
    fn wait_max(self, began: Instant) -> Duration {
        match self {
            Leave::Never => Duration::MAX,
            Leave::After(stay) => stay.saturating_sub(began.elapsed()),
            Leave::WhenSilentFor(silence) => silence,
        }
    }
}

/// Opens a socket with a subprotocol.
pub(crate) async fn open(
    edge: SocketAddr,
    path: &str,
    protocol: &str,
    time_max: Duration,
) -> Result<Socket, Failure> {
    let mut request = format!("ws://{edge}{path}").into_client_request().expect("a URL");
    let protocol = protocol.parse().expect("a header's value");
    request.headers_mut().insert("sec-websocket-protocol", protocol);
    match timeout(time_max, Box::pin(connect_async(request))).await {
        Ok(Ok((socket, _))) => Ok(socket),
        Ok(Err(Error::Http(_))) => Err(Failure::Refused),
        Ok(Err(Error::Io(error))) if error.kind() == ErrorKind::ConnectionRefused => {
            Err(Failure::Refused)
        }
        Ok(Err(_)) | Err(_) => Err(Failure::Unknown),
    }
}
