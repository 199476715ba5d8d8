//! The server's side of a TLS connection. An idle one has no buffers.
//!
//! tokio-rustls would keep 4 KiB for each connection, as much as everything else that an idle client needs.

use std::cell::Cell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{
    ConnectionState, EncodeError, EncryptError, InsufficientSizeError, UnbufferedStatus,
};
use rustls::{CommonState, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

/// How much is received or sent at a time: 32 KiB of payload, and its framing.
const BATCH_BYTES: usize = 33 * 1024;
/// A part of a batch has three records at most. This is more than they and an update of the keys add.
const OVERHEAD_BYTES: usize = 128;
/// A record is smaller, but a handshake message can consist of several.
const UNFINISHED_BYTES_MAX: usize = 64 * 1024;

thread_local! {
    /// The buffers of the connections that are not idle.
    static RECEIVED: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
    static UNSENT: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

pub struct TlsStream<S> {
    io: S,
    tls: UnbufferedServerConnection,
    /// The received part of a record or handshake message.
    unfinished: Vec<u8>,
    /// Decrypted, but not read yet.
    decrypted: BytesMut,
    /// Encrypted, but not sent yet.
    unsent: Vec<u8>,
    /// Whether the client has announced that it sends no more.
    is_ended: bool,
    /// After an error, rustls must not see the same bytes again.
    has_failed: bool,
}

/// The data to encrypt.
#[derive(Clone, Copy)]
enum Output<'a> {
    Nothing,
    Data(&'a [u8]),
    /// The announcement that this side sends no more.
    End,
}

impl<S: AsyncRead + AsyncWrite + Unpin> TlsStream<S> {
    /// The stream below TLS.
    pub fn get_ref(&self) -> &S {
        &self.io
    }

    /// Performs the handshake. If it fails, the client has received an alert, unless its socket is full.
    pub(super) async fn accept(
        io: S,
        config: Arc<ServerConfig>,
    ) -> Result<TlsStream<S>, (io::Error, S)> {
        let tls = match UnbufferedServerConnection::new(config) {
            Ok(tls) => tls,
            Err(error) => return Err((io::Error::other(error), io)),
        };
        let (unfinished, unsent, decrypted) = (Vec::new(), Vec::new(), BytesMut::new());
        let (is_ended, has_failed) = (false, false);
        let mut stream = TlsStream { io, tls, unfinished, decrypted, unsent, is_ended, has_failed };
        let accepted = poll_fn(|cx| {
            while stream.tls.is_handshaking() {
                ready!(stream.poll_receive(cx, &mut ReadBuf::new(&mut [])))?;
            }
            Poll::Ready(Ok(()))
        });
        match accepted.await {
            Ok(()) => Ok(stream),
            Err(error) => Err((error, stream.io)),
        }
    }

    pub fn session(&self) -> &CommonState {
        &self.tls
    }

    /// Receives and decrypts a batch.
    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        read: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut received = RECEIVED.take();
        received.extend_from_slice(&self.unfinished);
        received.reserve(BATCH_BYTES);
        let result = match poll_read_buf(Pin::new(&mut self.io), cx, &mut received) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Ok(0)) => Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
            Poll::Ready(Ok(_)) => Poll::Ready(self.process(&mut received, read, Output::Nothing)),
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
        };
        if result.is_ready() {
            self.unfinished = received.as_slice().into();
        }
        received.clear();
        RECEIVED.set(received);
        // Answers to handshake messages, or an alert. If the client is gone, the records that have
        // arrived must still be read. The next write reports the error.
        let _ = self.poll_send(cx);
        result
    }

    /// Decrypts everything that is complete, and removes it from `received`. Then encrypts the output.
    fn process(
        &mut self,
        received: &mut Vec<u8>,
        read: &mut ReadBuf<'_>,
        output: Output<'_>,
    ) -> io::Result<()> {
        if self.has_failed {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let mut done = 0;
        loop {
            let left = received.len() - done;
            let UnbufferedStatus { discard, state, .. } =
                self.tls.process_tls_records(&mut received[done..]);
            match state {
                Ok(ConnectionState::ReadTraffic(mut records)) => {
                    while let Some(record) = records.next_record() {
                        let record = record.map_err(invalid)?;
                        let fitting = match self.decrypted.is_empty() {
                            true => record.payload.len().min(read.remaining()),
                            false => 0,
                        };
                        let (now, later) = record.payload.split_at(fitting);
                        read.put_slice(now);
                        if self.decrypted.is_empty() && !later.is_empty() {
                            self.decrypted.reserve(left.saturating_sub(fitting));
                        }
                        self.decrypted.extend_from_slice(later);
                        done += record.discard;
                    }
                }
                Ok(ConnectionState::EncodeTlsData(mut message)) => {
                    append(&mut self.unsent, 0, |room| message.encode(room))?;
                }
                Ok(ConnectionState::TransmitTlsData(messages)) => messages.done(),
                Ok(ConnectionState::PeerClosed) => self.is_ended = true,
                Ok(ConnectionState::WriteTraffic(mut traffic)) => {
                    done += discard;
                    match output {
                        Output::Nothing => (),
                        Output::Data(data) => {
                            let room = data.len() + OVERHEAD_BYTES;
                            append(&mut self.unsent, room, |room| traffic.encrypt(data, room))?;
                        }
                        Output::End => {
                            append(&mut self.unsent, 0, |room| traffic.queue_close_notify(room))?;
                        }
                    }
                    break;
                }
                Ok(ConnectionState::BlockedHandshake | ConnectionState::Closed) => {
                    done += discard;
                    break;
                }
                Ok(state) => return Err(invalid(format!("unexpected state: {state:?}"))),
                Err(error) => {
                    self.has_failed = true;
                    self.queue_alert(&mut received[done + discard..], &error)?;
                    return Err(invalid(error));
                }
            }
            done += discard;
        }
        received.drain(..done);
        match received.len() {
            0..=UNFINISHED_BYTES_MAX => Ok(()),
            _ => Err(invalid("a handshake message is too large")),
        }
    }

    /// Queues the alert for the client, and what rustls had to say before the error.
    fn queue_alert(&mut self, rest: &mut [u8], error: &rustls::Error) -> io::Result<()> {
        use rustls::Error::{DecryptError, InvalidMessage, PeerSentOversizedRecord};
        while let Ok(ConnectionState::EncodeTlsData(mut message)) =
            self.tls.process_tls_records(rest).state
        {
            append(&mut self.unsent, 0, |room| message.encode(room))?;
            // There is only the alert. If asked for more, rustls would read the same record again.
            if matches!(error, DecryptError | InvalidMessage(_) | PeerSentOversizedRecord) {
                break;
            }
        }
        Ok(())
    }

    /// Queues the output.
    fn encrypt(&mut self, output: Output<'_>) -> io::Result<()> {
        let mut unfinished = std::mem::take(&mut self.unfinished);
        let result = self.process(&mut unfinished, &mut ReadBuf::new(&mut []), output);
        self.unfinished = unfinished;
        result
    }

    /// Ready when the kernel has taken everything.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => drop(self.unsent.drain(..sent)),
            }
        }
        if self.unsent.capacity() > 0 {
            UNSENT.set(std::mem::take(&mut self.unsent));
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for TlsStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        read: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (before, stream) = (read.filled().len(), &mut *self);
        if !stream.decrypted.is_empty() {
            let fitting = stream.decrypted.len().min(read.remaining());
            read.put_slice(&stream.decrypted[..fitting]);
            stream.decrypted.advance(fitting);
            if stream.decrypted.is_empty() {
                stream.decrypted = BytesMut::new();
            }
            return Poll::Ready(Ok(()));
        }
        while read.filled().len() == before && read.remaining() > 0 && !stream.is_ended {
            ready!(stream.poll_receive(cx, read))?;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TlsStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    /// The parts share a system call, but not their records. So `is_write_vectored` stays false, and
    /// libraries join their small parts.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_send(cx))?;
        self.unsent = UNSENT.take();
        let mut taken = 0;
        for part in parts {
            let part = &part[..part.len().min(BATCH_BYTES - taken)];
            if !part.is_empty() {
                self.encrypt(Output::Data(part))?;
                taken += part.len();
            }
        }
        // The rest is sent by the next call.
        if let Poll::Ready(Err(error)) = self.poll_send(cx) {
            return Poll::Ready(Err(error));
        }
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Does nothing from the second time on, or after an error.
        let _ = self.encrypt(Output::End);
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

/// Why rustls has not written anything.
enum Unwritten {
    NeedsBytes(usize),
    Failed(io::Error),
}

impl From<EncodeError> for Unwritten {
    fn from(error: EncodeError) -> Unwritten {
        match error {
            EncodeError::InsufficientSize(InsufficientSizeError { required_size }) => {
                Unwritten::NeedsBytes(required_size)
            }
            EncodeError::AlreadyEncoded => Unwritten::Failed(io::Error::other(error)),
        }
    }
}

impl From<EncryptError> for Unwritten {
    fn from(error: EncryptError) -> Unwritten {
        match error {
            EncryptError::InsufficientSize(InsufficientSizeError { required_size }) => {
                Unwritten::NeedsBytes(required_size)
            }
            EncryptError::EncryptExhausted => Unwritten::Failed(io::Error::other(error)),
        }
    }
}

/// Appends what `write` writes into the room that it is given. If it needs more, it is called again.
fn append<E: Into<Unwritten>>(
    buffer: &mut Vec<u8>,
    mut room: usize,
    mut write: impl FnMut(&mut [u8]) -> Result<usize, E>,
) -> io::Result<()> {
    let start = buffer.len();
    loop {
        // Doubling would waste memory for each client that does not read.
        buffer.reserve_exact(room);
        buffer.resize(start + room, 0);
        let written = write(&mut buffer[start..]).map_err(E::into);
        buffer.truncate(start + *written.as_ref().unwrap_or(&0));
        match written {
            Ok(_) => return Ok(()),
            Err(Unwritten::NeedsBytes(bytes)) => room = bytes,
            Err(Unwritten::Failed(error)) => return Err(error),
        }
    }
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
