//! A client's TCP connection, with or without TLS.

use std::io;
use std::net::SocketAddr;

use bytes::BytesMut;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The name in the certificate of every server.
pub const SERVER_NAME: &str = "localhost";

pub enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl Stream {
    pub async fn connect(address: SocketAddr, tls: Option<&TlsConnector>) -> io::Result<Stream> {
        Stream::over(TcpStream::connect(address).await?, tls).await
    }

    pub async fn over(socket: TcpStream, tls: Option<&TlsConnector>) -> io::Result<Stream> {
        socket.set_nodelay(true)?;
        // Otherwise, thousands of short connections would use up all ports.
        socket.set_zero_linger()?;
        let Some(tls) = tls else { return Ok(Stream::Plain(socket)) };
        let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
        // Boxed, so that the tasks of clients without TLS stay small.
        Ok(Stream::Tls(Box::new(Box::pin(tls.connect(name, socket)).await?)))
    }

    pub async fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Stream::Plain(socket) => socket.write_all(bytes).await,
            Stream::Tls(stream) => {
                stream.write_all(bytes).await?;
                stream.flush().await
            }
        }
    }

    /// Appends at least one byte. The end of the stream is an error.
    pub async fn read(&mut self, received: &mut BytesMut) -> io::Result<()> {
        let bytes = match self {
            Stream::Plain(socket) => socket.read_buf(received).await?,
            Stream::Tls(stream) => stream.read_buf(received).await?,
        };
        if bytes == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }
}
