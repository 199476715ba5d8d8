//! Writes server-sent events to any byte stream. Their client sends nothing, so the kernel stands in for its answers.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use posthorn_core::connection::frames::Incoming;
use posthorn_core::connection::outbox::Position;
use posthorn_core::connection::{CloseCause, CloseFrame};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};

use crate::edge::transport::{Input, Output, Transport};

pub(in crate::edge) struct Events<S> {
    stream: S,
    unwritten: Vec<u8>,
    is_flushed: bool,
    /// A Ping that counts as answered once it is written, and the last position that one had.
    is_pinged: bool,
    position: Position,
    is_closed: bool,
}

impl<S> Events<S> {
    pub(in crate::edge) fn new(stream: S) -> Events<S> {
        Events {
            stream,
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
            Output::Message(message) => self.unwritten.extend_from_slice(&message.payload),
            Output::Ping(position) => {
                // A comment, so that proxies see traffic.
                self.unwritten.extend_from_slice(b":\n\n");
                (self.is_pinged, self.position) = (true, position.unwrap_or(self.position));
            }
            Output::Close(_) => self.is_closed = true,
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
