//! Lets a connection read only a limited amount before it must handle what it has read.
//!
//! The HTTP/2 library reads all waiting frames before it accepts a stream, and closes the connection if too many of
//! these streams are already reset. After a stall of the node, a socket has one such stream for each call whose deadline
//! has passed. With turns, their number does not depend on the length of the stall.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

const TURN_BYTES: usize = 64 * 1024;
/// More than the expired calls that fit into one turn: the headers and the reset of a call take over 32 bytes.
pub(super) const RESETS_MAX: usize = TURN_BYTES / 32;

/// The bytes that a connection may still read in its current turn.
#[derive(Clone, Default)]
pub(super) struct Turns(Arc<AtomicUsize>);

/// A stream that can be read only within [`Turns::run`].
pub(super) struct InTurns<S, F> {
    stream: S,
    on_read: F,
    left: Arc<AtomicUsize>,
}

/// A connection that gets one turn each time that it is polled.
pub(super) struct Running<'a, F> {
    connection: Pin<&'a mut F>,
    left: &'a AtomicUsize,
}

impl Turns {
    /// `on_read` gets all bytes before the connection does.
    pub(super) fn limit<S, F>(&self, stream: S, on_read: F) -> InTurns<S, F> {
        InTurns { stream, on_read, left: self.0.clone() }
    }

    /// Runs the connection that has the stream.
    pub(super) fn run<'a, F>(&'a self, connection: Pin<&'a mut F>) -> Running<'a, F> {
        Running { connection, left: &self.0 }
    }
}

impl<F: Future> Future for Running<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        self.left.store(TURN_BYTES, Ordering::Relaxed);
        self.connection.as_mut().poll(context)
    }
}

impl<S: AsyncRead + Unpin, F: FnMut(&mut [u8]) + Unpin> AsyncRead for InTurns<S, F> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let left = self.left.load(Ordering::Relaxed);
        if left == 0 {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let mut part = (&mut self.stream).take(left as u64);
        let read = Pin::new(&mut part).poll_read(context, buffer);
        let left = part.limit() as usize;
        self.left.store(left, Ordering::Relaxed);
        (self.on_read)(&mut buffer.filled_mut()[before..]);
        read
    }
}

impl<S: AsyncWrite + Unpin, F: Unpin> AsyncWrite for InTurns<S, F> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
