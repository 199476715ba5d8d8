//! Reads and writes WebSocket frames over any byte stream. Makes no decisions.
//!
//! One task reads and writes, so the two directions need no wakers of their own. Buffers belong to
//! the thread, and a connection has none while it is idle.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use posthorn_connection::frames::{
    self, Decompress, FrameFault, FrameLimits, FrameReader, IncomingFrame,
};
use posthorn_session::messages::budget::Budget;
use posthorn_types::close::{CloseCause, CloseFrame};
use posthorn_types::message::websocket::{Message, Splice};
use posthorn_types::queues::outbox::OutboxPosition;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::transport::compression::Compression;
use crate::transport::tcp::ByteStream;
use crate::transport::write_queue::{WriteQueue, payload_bytes};
use crate::transport::{Input, Output, Transport};

const READ_BUFFER_BYTES: usize = 16 * 1024;
/// The maximum number of Pongs that the kernel has not taken yet. Further Pings get none, so that a
/// client that sends Pings without reading cannot fill the memory.
const UNWRITTEN_PONGS_MAX: u8 = 32;

thread_local! {
    static READ_BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_BUFFER_BYTES].into());
}

/// Limits for what a client sends.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientLimits {
    pub(crate) frames: FrameLimits,
    /// Maximum time for the rest of a message, from when the node starts to wait for it.
    pub(crate) message_timeout: Option<Duration>,
    /// Limit for Pings, and for Pongs that answer none of this node's Pings.
    pub(crate) control_frames_per_s_max: Option<u64>,
}

/// The transport of a WebSocket client.
pub(crate) struct WebSocket<S> {
    stream: S,
    limits: Arc<ClientLimits>,
    reader: FrameReader,
    compression: Compression,
    /// Frames that arrived together with the last one. Boxed, because an idle connection has none.
    unread: Option<Box<Bytes>>,
    /// Frames that the kernel has not taken yet.
    unwritten: WriteQueue,
    unwritten_pongs: u8,
    is_flushed: bool,
    /// Whether a Close frame was queued, or the output has ended. Nothing more is queued then.
    has_sent_close: bool,
    /// Whether a part of a frame or message has arrived since [`Transport::take_progress`].
    has_progress: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> WebSocket<S> {
    /// Creates the transport. `early` contains the bytes that the client sent after its handshake.
    pub(crate) fn new(
        stream: S,
        early: Vec<u8>,
        limits: Arc<ClientLimits>,
        compression: Compression,
    ) -> WebSocket<S> {
        let unread = if early.is_empty() { None } else { Some(Box::new(early.into())) };
        WebSocket {
            stream,
            limits,
            reader: FrameReader::default(),
            compression,
            unread,
            unwritten: WriteQueue::default(),
            unwritten_pongs: 0,
            is_flushed: true,
            has_sent_close: false,
            has_progress: false,
        }
    }

    /// Whether another node could continue with the bytes that follow, in both directions.
    pub(crate) fn is_between_messages(&self) -> bool {
        self.is_flushed && self.unread.is_none() && self.reader.is_between_messages()
    }

    pub(crate) fn into_parts(self) -> (S, Compression) {
        (self.stream, self.compression)
    }

    /// Parses the next input from the bytes that have already arrived. `None` if they contain no
    /// complete one.
    fn parse_unread(&mut self) -> Option<Result<IncomingFrame, CloseCause>> {
        let mut unread = self.unread.take()?;
        let mut rest = &**unread;
        let incoming = self.read(&mut rest).transpose();
        unread.advance(unread.len() - rest.len());
        if !unread.is_empty() {
            self.unread = Some(unread);
        }
        incoming
    }

    /// Parses `bytes` up to the end of the next message or control frame, and queues the response
    /// to a Ping or a Close frame. Returns `None` if more bytes are needed.
    fn read(&mut self, bytes: &mut &[u8]) -> Result<Option<IncomingFrame>, CloseCause> {
        let WebSocket { reader, compression, .. } = self;
        let limits = &self.limits.frames;
        let may_compress = !matches!(compression, Compression::None);
        let mut decompress =
            |kind, payload: &_| compression.decompress(kind, payload, limits.message_bytes_max);
        let decompress: Decompress<'_> = if may_compress { Some(&mut decompress) } else { None };
        let incoming = reader.read(limits, bytes, decompress).map_err(close_cause_for)?;

        match &incoming {
            Some(IncomingFrame::Ping(payload)) if self.unwritten_pongs < UNWRITTEN_PONGS_MAX => {
                self.queue_with(|buffer| frames::write_pong(buffer, payload));
                // After a Close frame, `queue_with` has dropped the Pong.
                if !self.has_sent_close {
                    self.unwritten_pongs += 1;
                }
            }
            Some(IncomingFrame::Close(frame)) => self.queue_close(frame.as_ref()),
            Some(IncomingFrame::Message(_) | IncomingFrame::Ping(_) | IncomingFrame::Pong(_))
            | None => (),
        }
        Ok(incoming)
    }

    /// Queues a message, compressed if that was negotiated. `splice` replaces a part of a shared
    /// payload with bytes for this client.
    fn queue_message(&mut self, message: &Message, splice: Option<&Splice>) {
        // The compressor needs the whole payload, so the splice is applied first.
        if let Some(splice) = splice
            && !matches!(self.compression, Compression::None)
        {
            self.queue_message(&splice.apply(message), None);
            return;
        }
        let compressed = self.compression.compress(message).map(|payload| {
            // `is_charged` says that the node's memory budget already covers a payload. With
            // `Compression::Message`, all recipients share the compressed payload, and it is
            // smaller than the original. So the charge for the original covers it.
            let is_charged = message.is_charged && matches!(self.compression, Compression::Message);
            Message { is_charged, ..Message::new(message.kind, payload) }
        });
        let message = compressed.as_ref().unwrap_or(message);

        self.queue_with(|buffer| {
            frames::begin_message(
                buffer,
                message.kind,
                compressed.is_some(),
                payload_bytes(message, splice),
            );
        });
        self.unwritten.append_payload(message, splice);
    }

    fn queue_close(&mut self, frame: Option<&CloseFrame>) {
        self.queue_with(|buffer| frames::write_close(buffer, frame));
        self.has_sent_close = true;
    }

    /// Queues the bytes that `write` appends, unless a Close frame was queued. Nothing may follow
    /// that (RFC 6455 section 5.5.1).
    fn queue_with(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        if self.has_sent_close {
            return;
        }
        self.unwritten.append(write);
        self.is_flushed = false;
    }

    /// Reads and drops what the client still sends. Ready when the client closes its side.
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut scrap = [0; 512];
        loop {
            let mut buffer = ReadBuf::new(&mut scrap);
            match ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer)) {
                Ok(()) if !buffer.filled().is_empty() => (),
                Ok(()) | Err(_) => return Poll::Ready(()),
            }
        }
    }
}

impl<S: ByteStream> Transport for WebSocket<S> {
    fn tcp(&self) -> Option<&TcpStream> {
        self.stream.tcp()
    }

    fn queue(&mut self, output: Output<'_>) {
        match output {
            Output::Message(..) if self.has_sent_close => (),
            Output::Message(message, splice) => self.queue_message(message, splice),
            Output::Ping(number) => {
                let payload = number.map(OutboxPosition::to_be_bytes);
                let payload = payload.as_ref().map_or(&[][..], |payload| payload);
                self.queue_with(|buffer| frames::write_ping(buffer, payload));
            }
            Output::Close(frame) => self.queue_close(Some(frame)),
        }
    }

    fn on_blocked(&mut self, budget: &Arc<Budget>) {
        self.unwritten.on_blocked(budget);
    }

    fn is_flushed(&self) -> bool {
        self.is_flushed
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), CloseCause>> {
        ready!(self.unwritten.poll_flush(cx, &mut self.stream))?;
        self.unwritten_pongs = 0;
        self.is_flushed = true;
        Poll::Ready(Ok(()))
    }

    fn end_output(&mut self) {
        self.has_sent_close = true;
    }

    /// Reads the next message or control frame, and queues the response to a Ping or a Close frame.
    fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<Input> {
        if let Some(incoming) = self.parse_unread() {
            return Poll::Ready(incoming);
        }

        READ_BUFFER.with_borrow_mut(|buffer| {
            loop {
                let mut buffer = ReadBuf::new(buffer);
                let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(cx, &mut buffer)
                else {
                    self.reader.on_all_read(Instant::now);
                    return Poll::Pending;
                };
                let mut bytes = buffer.filled();
                if read.is_err() || bytes.is_empty() {
                    return Poll::Ready(Err(CloseCause::Lost));
                }
                if let Some(incoming) = self.read(&mut bytes).transpose() {
                    if !bytes.is_empty() {
                        self.unread = Some(Box::new(Bytes::copy_from_slice(bytes)));
                    }
                    return Poll::Ready(incoming);
                }
                self.has_progress = true;
            }
        })
    }

    fn buffered_input(&mut self) -> Option<Input> {
        // Leave a Close frame unread. Parsing it queues the response, and nothing could be written
        // after that.
        if self.unread.as_ref().is_some_and(|unread| frames::is_close(unread)) {
            return None;
        }
        self.parse_unread()
    }

    fn take_progress(&mut self) -> bool {
        std::mem::take(&mut self.has_progress)
    }

    fn pause_input(&mut self) {
        self.reader.on_pause();
    }

    fn input_due(&self) -> Option<Instant> {
        Some(self.reader.waiting_since()? + self.limits.message_timeout?)
    }

    fn control_frames_per_s_max(&self) -> Option<u64> {
        self.limits.control_frames_per_s_max
    }

    /// Sends the rest, and drops the client's remaining bytes. If the socket were closed with
    /// unread bytes, the kernel would reset the connection and discard the Close frame.
    async fn finish(&mut self) {
        let _ = poll_fn(|cx| self.poll_flush(cx)).await;
        let _ = poll_fn(|cx| Pin::new(&mut self.stream).poll_shutdown(cx)).await;
        poll_fn(|cx| self.poll_drain(cx)).await;
    }
}

/// Returns the cause with which a connection is closed after an invalid frame.
fn close_cause_for(fault: FrameFault) -> CloseCause {
    match fault {
        FrameFault::Protocol => CloseCause::ProtocolError,
        FrameFault::TooBig => CloseCause::MessageTooBig,
        FrameFault::TooManyFragments => CloseCause::TooManyFragments,
        FrameFault::NotUtf8 => CloseCause::NotUtf8,
    }
}
