//! The steps with which a client connects to Posthorn or Centrifugo. They are prepared first, so that a measurement does not
//! include signing tokens.

use std::io;
use std::net::SocketAddr;

use bytes::Bytes;
use posthorn_chaos::raw::frame;
use tokio_rustls::TlsConnector;

use crate::client::Client;
use crate::frames::TEXT;
use crate::stream::Stream;

pub struct Handshake {
    pub edge: SocketAddr,
    pub tls: Option<TlsConnector>,
    pub path: String,
    /// Each ends with a line break.
    pub headers: String,
    /// Centrifugo's commands after the upgrade. Their IDs count from 1.
    pub commands: Vec<String>,
}

impl Handshake {
    /// Returns the accepted client, and the frame with the reply to its last command.
    pub async fn perform(&self) -> io::Result<(Client, Bytes)> {
        let Handshake { edge, tls, path, headers, commands } = self;
        let stream = Stream::connect(*edge, tls.as_ref()).await?;
        let mut client = Client::shake_hands(stream, *edge, path, headers).await?;
        if commands.is_empty() {
            return Ok((client, Bytes::new()));
        }
        client.send(&frame(0x80 | TEXT, commands.join("\n").as_bytes())).await?;
        let last = format!(r#""id":{}"#, commands.len());
        loop {
            let replies = client.next().await?;
            let text = String::from_utf8_lossy(&replies);
            if text.contains(r#""error":"#) {
                return Err(io::Error::other(text));
            }
            if text.contains(&last) {
                return Ok((client, replies));
            }
        }
    }
}
