//! Limits the open connections to backends, for all integrations, authorizers and token issuers
//! together.
//!
//! A connection holds its permit from before the DNS lookup until its socket is closed.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use hyper_util::client::legacy::connect::{Connected, Connection};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// How long a call waits for another connection to close.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(5);

/// Pairs of a number of calls and an age. An HTTP/1.1 connection is replaced once it has reached
/// both values of a pair. The replacement lets calls reach a backend's new server instances, and
/// the thresholds keep most calls from waiting for a handshake.
const RETIREMENT_THRESHOLDS: [(u32, Duration); 2] =
    [(100, Duration::from_secs(2)), (10, Duration::from_secs(15))];

/// The age of a connection and its number of calls. hyper attaches it to each response, as an
/// extension.
#[derive(Clone)]
pub(crate) struct ConnectionUsage {
    opened_at: Instant,
    calls: Arc<Mutex<Calls>>,
}

#[derive(Default)]
struct Calls {
    count: u32,
    /// When the last call got its response. `None` once the next call has begun.
    idle_since: Option<Instant>,
    /// Whether a task is in [`ConnectionUsage::stays_idle_for`].
    is_watched: bool,
}

/// The limit of open sockets, which issues their permits.
pub(crate) struct SocketLimit {
    max: usize,
    permits: Arc<Semaphore>,
}

/// A connection that releases its permit when it is closed.
pub struct Socket {
    stream: TcpStream,
    /// A timer for the TLS handshake. If it ends before the server's first byte arrives, reading
    /// fails.
    deadline: Option<BoxFuture<'static, ()>>,
    usage: ConnectionUsage,
    _permit: OwnedSemaphorePermit,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "cannot connect to `{host}`: all {max} connections to backends are in use. \
     Raise the limit of open files, or make the backends faster"
)]
pub(crate) struct TooManySockets {
    host: Box<str>,
    max: usize,
}

impl SocketLimit {
    pub(crate) fn new(max: usize) -> SocketLimit {
        let max = max.min(Semaphore::MAX_PERMITS);
        SocketLimit { max, permits: Arc::new(Semaphore::new(max)) }
    }

    /// Maximum number of idle connections to keep for one host.
    pub(crate) fn idle_max(&self) -> usize {
        self.max / 16
    }

    /// Returns a permit to open a socket. Waits for at most [`WAIT_MAX`].
    pub(crate) async fn acquire(&self, host: &str) -> Result<OwnedSemaphorePermit, TooManySockets> {
        match tokio::time::timeout(WAIT_MAX, self.permits.clone().acquire_owned()).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) | Err(_) => Err(TooManySockets { host: host.into(), max: self.max }),
        }
    }
}

impl Socket {
    pub(crate) fn new(
        stream: TcpStream,
        deadline: Option<BoxFuture<'static, ()>>,
        permit: OwnedSemaphorePermit,
    ) -> Socket {
        let usage = ConnectionUsage { opened_at: Instant::now(), calls: Arc::default() };
        Socket { stream, deadline, usage, _permit: permit }
    }
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.stream.fmt(f)
    }
}

impl ConnectionUsage {
    /// Counts a call that has got its response. Returns whether it should be the connection's last.
    pub(crate) fn count_call(&self) -> bool {
        let now = Instant::now();
        let mut calls = self.calls.lock();
        calls.count += 1;
        calls.idle_since = Some(now);
        RETIREMENT_THRESHOLDS.iter().any(|(calls_min, age_min)| {
            calls.count >= *calls_min && now >= self.opened_at + *age_min
        })
    }

    /// Returns a future that ends with `true` when the connection has been idle for this long, and
    /// with `false` if it finds a call in progress. Returns `None` while an earlier one is pending,
    /// so that a busy connection does not cost a timer for each call.
    pub(crate) fn stays_idle_for(
        &self,
        time: Duration,
    ) -> Option<impl Future<Output = bool> + use<>> {
        if std::mem::replace(&mut self.calls.lock().is_watched, true) {
            return None;
        }
        let calls = self.calls.clone();
        Some(async move {
            loop {
                let due = {
                    let mut calls = calls.lock();
                    calls.is_watched = calls.idle_since.is_some();
                    let Some(idle_since) = calls.idle_since else { return false };
                    idle_since + time
                };
                if Instant::now() >= due {
                    return true;
                }
                tokio::time::sleep_until(due.into()).await;
            }
        })
    }

    fn on_write(&self) {
        self.calls.lock().idle_since = None;
    }
}

impl Connection for Socket {
    fn connected(&self) -> Connected {
        Connected::new().extra(self.usage.clone())
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if let Some(deadline) = &mut self.deadline {
            if read.is_pending() {
                read = deadline.as_mut().poll(context).map(|()| {
                    Err(io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake timed out"))
                });
            }
            // The server's first bytes, an error or the timeout ends the wait for the handshake.
            if read.is_ready() {
                self.deadline = None;
            }
        }
        read
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.usage.on_write();
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.usage.on_write();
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
