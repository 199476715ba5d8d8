//! Writes server-sent events to any byte stream, as the body of an HTTP response.
//!
//! A connection's task expects WebSocket frames, but clients of server-sent events send nothing. So
//! this transport simulates their frames: it reports a Pong once the kernel has taken a Ping, and a
//! Close frame when the client ends the stream.

use std::future::poll_fn;
use std::io::Write as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use posthorn_connection::frames::IncomingFrame;
use posthorn_session::messages::budget::Budget;
use posthorn_types::close::{CloseCause, CloseFrame};
use posthorn_types::queues::outbox::OutboxPosition;
use tokio::io::{AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;

use crate::transport::tcp::{ByteStream, OverTcp};
use crate::transport::write_queue::{WriteQueue, payload_bytes};
use crate::transport::{Input, Output, Transport};

/// The transport of a client that receives server-sent events.
pub(crate) struct EventStream<S> {
    stream: S,
    framing: Framing,
    unwritten: WriteQueue,
    is_flushed: bool,
    /// Whether a Ping was queued whose Pong has not been reported yet.
    is_pong_due: bool,
    /// The last position in the connection's outgoing queue that a Ping has carried. The simulated
    /// Pong returns it, so the messages up to there count as read.
    ping_position: OutboxPosition,
    /// Whether the end of the body was queued, or the output has ended. Nothing more is queued
    /// then.
    is_closed: bool,
}

/// How the body of the response is delimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Framing {
    /// Chunked transfer encoding. Without it, some HTTP libraries hold events back until their
    /// buffer is full.
    Chunks,
    /// The body ends when the socket is closed. This is for HTTP/1.0.
    UntilClosed,
}

impl Framing {
    /// Returns the response header that announces this framing, if it needs one.
    pub(crate) fn header(self) -> Option<(&'static str, &'static str)> {
        match self {
            Framing::Chunks => Some(("Transfer-Encoding", "chunked")),
            Framing::UntilClosed => None,
        }
    }

    /// Appends `part` to the body, as a chunk if chunks are used. An empty chunk ends the body.
    pub(crate) fn append(self, part: &[u8], body: &mut Vec<u8>) {
        self.begin_part(part.len(), body);
        body.extend_from_slice(part);
        self.end_part(body);
    }

    fn begin_part(self, bytes: usize, body: &mut Vec<u8>) {
        if self == Framing::Chunks {
            // Writing to a vector cannot fail.
            let _ = write!(body, "{bytes:x}\r\n");
        }
    }

    fn end_part(self, body: &mut Vec<u8>) {
        if self == Framing::Chunks {
            body.extend_from_slice(b"\r\n");
        }
    }
}

impl<S: OverTcp> EventStream<S> {
    /// Creates the transport. On Linux, the socket fails if the client's kernel acknowledges
    /// nothing for `silence_max`. With the kernel's default, that would take a quarter of an hour.
    pub(crate) fn new(stream: S, framing: Framing, silence_max: Duration) -> EventStream<S> {
        #[cfg(target_os = "linux")]
        if let Some(tcp) = stream.tcp() {
            let _ = socket2::SockRef::from(tcp).set_tcp_user_timeout(Some(silence_max));
        }
        #[cfg(not(target_os = "linux"))]
        let _ = (stream.tcp(), silence_max);
        EventStream {
            stream,
            framing,
            unwritten: WriteQueue::default(),
            is_flushed: true,
            is_pong_due: false,
            ping_position: 0,
            is_closed: false,
        }
    }
}

impl<S: ByteStream> Transport for EventStream<S> {
    fn tcp(&self) -> Option<&TcpStream> {
        self.stream.tcp()
    }

    fn queue(&mut self, output: Output<'_>) {
        match output {
            _ if self.is_closed => (),
            // An empty chunk would end the body.
            Output::Message(message, _) if message.payload.is_empty() => (),
            Output::Message(message, splice) => {
                self.unwritten
                    .append(|body| self.framing.begin_part(payload_bytes(message, splice), body));
                self.unwritten.append_payload(message, splice);
                self.unwritten.append(|body| self.framing.end_part(body));
            }
            Output::Ping(position) => {
                // A line that begins with a colon is a comment. Clients ignore it, but proxies see
                // traffic.
                self.unwritten.append(|body| self.framing.append(b":\n", body));
                self.is_pong_due = true;
                self.ping_position = position.unwrap_or(self.ping_position);
            }
            Output::Close(_) => {
                self.unwritten.append(|body| self.framing.append(b"", body));
                self.is_closed = true;
            }
        }
        self.is_flushed = false;
    }

    fn on_blocked(&mut self, budget: &Arc<Budget>) {
        self.unwritten.on_blocked(budget);
    }

    fn is_flushed(&self) -> bool {
        self.is_flushed
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), CloseCause>> {
        ready!(self.unwritten.poll_flush(cx, &mut self.stream))?;
        self.is_flushed = true;
        Poll::Ready(Ok(()))
    }

    fn end_output(&mut self) {
        self.is_closed = true;
        self.is_flushed = true;
    }

    fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<Input> {
        // The output has ended, and the client sends no Close frame to wait for, so end the input
        // too. `Lost` does not replace the cause of a close that has already begun.
        if self.is_flushed && self.is_closed {
            return Poll::Ready(Err(CloseCause::Lost));
        }
        if self.is_flushed && self.is_pong_due {
            self.is_pong_due = false;
            return Poll::Ready(Ok(IncomingFrame::Pong(self.ping_position.to_be_bytes().to_vec())));
        }

        let mut scrap = [0; 64];
        let mut buffer = ReadBuf::new(&mut scrap);
        Poll::Ready(match ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer)) {
            // The end of the stream is an orderly close, because `EventSource.close()` sends
            // nothing.
            Ok(()) if buffer.filled().is_empty() => Ok(IncomingFrame::Close(Some(CloseFrame {
                code: 1001,
                reason: "Going away".into(),
            }))),
            // The client must not send anything.
            Ok(()) => Err(CloseCause::ProtocolError),
            Err(_) => Err(CloseCause::Lost),
        })
    }

    // The client sends no frames, so there is no input to buffer, time or limit.
    fn buffered_input(&mut self) -> Option<Input> {
        None
    }

    fn take_progress(&mut self) -> bool {
        false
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
