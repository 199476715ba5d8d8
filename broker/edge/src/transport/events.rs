//! Writes server-sent events to any byte stream. Their client sends nothing, so the kernel stands in for its answers.

use std::future::poll_fn;
use std::io::Write as _;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use posthorn_runtime::tls::TlsStream;
use posthorn_types::connection::frames::Incoming;
use posthorn_types::connection::outbox::Position;
use posthorn_types::connection::{CloseCause, CloseFrame};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;

use crate::transport::{Input, Output, Transport};

pub(crate) struct Events<S> {
    stream: S,
    framing: Framing,
    unwritten: Vec<u8>,
    is_flushed: bool,
    /// A Ping that counts as answered once it is written, and the last position that one had.
    is_pinged: bool,
    position: Position,
    is_closed: bool,
}

/// How the body of the response is delimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Framing {
    /// Without chunks, some HTTP libraries hold events back until their buffer is full.
    Chunks,
    /// For HTTP/1.0.
    UntilClosed,
}

/// A byte stream over TCP.
pub(crate) trait OverTcp {
    /// None for a stream in memory.
    fn tcp(&self) -> Option<&TcpStream>;
}

impl OverTcp for TcpStream {
    fn tcp(&self) -> Option<&TcpStream> {
        Some(self)
    }
}

impl OverTcp for TlsStream<TcpStream> {
    fn tcp(&self) -> Option<&TcpStream> {
        Some(self.get_ref())
    }
}

impl Framing {
    pub(crate) fn header(self) -> Option<(&'static str, &'static str)> {
        (self == Framing::Chunks).then_some(("Transfer-Encoding", "chunked"))
    }

    /// An empty part ends the body.
    pub(crate) fn append(self, part: &[u8], body: &mut Vec<u8>) {
        if self == Framing::UntilClosed {
            return body.extend_from_slice(part);
        }
        // A vector has room.
        let _ = write!(body, "{:x}\r\n", part.len());
        body.extend_from_slice(part);
        body.extend_from_slice(b"\r\n");
    }
}

impl<S: OverTcp> Events<S> {
    /// The socket fails if the client's kernel acknowledges nothing for `silence_max`. By default, that takes a quarter of an hour.
    pub(crate) fn new(stream: S, framing: Framing, silence_max: Duration) -> Events<S> {
        #[cfg(target_os = "linux")]
        if let Some(tcp) = stream.tcp() {
            let _ = socket2::SockRef::from(tcp).set_tcp_user_timeout(Some(silence_max));
        }
        #[cfg(not(target_os = "linux"))]
        let _ = (stream.tcp(), silence_max);
        Events {
            stream,
            framing,
            unwritten: Vec::new(),
            is_flushed: true,
            is_pinged: false,
            position: 0,
            is_closed: false,
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Transport for Events<S> {
    fn queue(&mut self, output: Output<'_>) {
        match output {
            _ if self.is_closed => (),
            Output::Message(message) if message.payload.is_empty() => (),
            Output::Message(message) => self.framing.append(&message.payload, &mut self.unwritten),
            Output::Ping(position) => {
                // A comment, so that proxies see traffic.
                self.framing.append(b":\n", &mut self.unwritten);
                (self.is_pinged, self.position) = (true, position.unwrap_or(self.position));
            }
            Output::Close(_) => {
                self.framing.append(b"", &mut self.unwritten);
                self.is_closed = true;
            }
        }
        self.is_flushed = false;
    }

    fn is_flushed(&self) -> bool {
        self.is_flushed
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), CloseCause>> {
        while !self.unwritten.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.unwritten)) {
                Ok(0) | Err(_) => return Poll::Ready(Err(CloseCause::Lost)),
                Ok(written) => drop(self.unwritten.drain(..written)),
            }
        }
        ready!(Pin::new(&mut self.stream).poll_flush(cx)).map_err(|_| CloseCause::Lost)?;
        (self.unwritten, self.is_flushed) = (Vec::new(), true);
        Poll::Ready(Ok(()))
    }

    fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<Input> {
        if self.is_flushed && self.is_closed {
            return Poll::Ready(Err(CloseCause::Lost));
        }
        if self.is_flushed && std::mem::take(&mut self.is_pinged) {
            return Poll::Ready(Ok(Incoming::Pong(self.position.to_be_bytes().to_vec())));
        }
        let mut scrap = [0; 64];
        let mut buffer = ReadBuf::new(&mut scrap);
        Poll::Ready(match ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer)) {
            // That is all that `EventSource.close()` does.
            Ok(()) if buffer.filled().is_empty() => {
                Ok(Incoming::Close(Some(CloseFrame { code: 1001, reason: "Going away".into() })))
            }
            Ok(()) => Err(CloseCause::ProtocolError),
            Err(_) => Err(CloseCause::Lost),
        })
    }

    fn buffered_input(&mut self) -> Option<Input> {
        None
    }

    fn pause_input(&mut self) {}

    fn input_due(&self) -> Option<Instant> {
        None
    }

    fn control_frames_per_s_max(&self) -> Option<u64> {
        None
    }

    async fn finish(&mut self) {
        let _ = poll_fn(|cx| self.poll_flush(cx)).await;
        let _ = self.stream.shutdown().await;
    }
}
