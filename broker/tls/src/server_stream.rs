//! The server's side of a TLS connection, built on rustls's unbuffered API, so that an idle
//! connection has no buffers.
//!
//! tokio-rustls would keep 4 KiB for each connection, as much as everything else that an idle
//! client needs. Here, a connection borrows its thread's buffers only while it reads or writes.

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

/// The size of a *batch*, which is received or sent at a time: 32 KiB of payload, and its framing.
const BATCH_BYTES: usize = 33 * 1024;
/// An upper bound for the bytes that encryption adds to one slice of a vectored write. A slice is
/// at most a batch, so it needs at most three TLS records, and may come with an update of the keys.
const OVERHEAD_BYTES: usize = 128;
/// The limit for received bytes that cannot be processed yet. A record is smaller, but a handshake
/// message can consist of several.
const UNFINISHED_BYTES_MAX: usize = 64 * 1024;

thread_local! {
    /// The receive buffer that the connections of this thread share.
    static RECEIVED: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
    /// The send buffer of this thread. A connection takes it for a write, and returns it once
    /// everything is sent.
    static UNSENT: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A TLS connection to a client, on top of the stream `S`.
pub struct TlsStream<S> {
    io: S,
    tls: UnbufferedServerConnection,
    /// The received part of a record or handshake message that is not complete yet.
    unfinished: Vec<u8>,
    /// The bytes that are decrypted, but were not read yet.
    decrypted: BytesMut,
    /// The bytes that are encrypted, but were not sent yet.
    unsent: Vec<u8>,
    /// Whether the client has announced that it sends no more (`close_notify`).
    is_ended: bool,
    /// Whether rustls has reported an error. It must not see the same bytes again.
    has_failed: bool,
}

/// The data that [`TlsStream::process`] must encrypt.
#[derive(Clone, Copy)]
enum Plaintext<'a> {
    Nothing,
    Data(&'a [u8]),
    /// The announcement that this side sends no more (`close_notify`).
    End,
}

impl<S: AsyncRead + AsyncWrite + Unpin> TlsStream<S> {
    /// Returns the stream below TLS.
    pub fn get_ref(&self) -> &S {
        &self.io
    }

    /// Performs the handshake, which begins with the bytes `received` that were read from `io`. If
    /// it fails, the client has received an alert, unless its socket is full.
    pub(super) async fn accept(
        io: S,
        mut received: Vec<u8>,
        config: Arc<ServerConfig>,
    ) -> Result<TlsStream<S>, (io::Error, S)> {
        let tls = match UnbufferedServerConnection::new(config) {
            Ok(tls) => tls,
            Err(error) => return Err((io::Error::other(error), io)),
        };
        let mut stream = TlsStream {
            io,
            tls,
            unfinished: Vec::new(),
            decrypted: BytesMut::new(),
            unsent: Vec::new(),
            is_ended: false,
            has_failed: false,
        };

        let processed =
            stream.process(&mut received, &mut ReadBuf::new(&mut []), Plaintext::Nothing);
        // Send the response or the alert, without waiting for a full socket.
        let _ = poll_fn(|cx| Poll::Ready(stream.poll_send(cx))).await;
        if let Err(error) = processed {
            return Err((error, stream.io));
        }
        stream.unfinished = received.as_slice().into();
        drop(received);

        let accepted = poll_fn(|cx| {
            while stream.tls.is_handshaking() {
                // There is no reader yet, so early application data is kept in `decrypted`.
                ready!(stream.poll_receive(cx, &mut ReadBuf::new(&mut [])))?;
            }
            Poll::Ready(Ok(()))
        });
        match accepted.await {
            Ok(()) => Ok(stream),
            Err(error) => Err((error, stream.io)),
        }
    }

    /// Returns the state of the TLS session, such as its protocol and the client's certificates.
    pub fn session(&self) -> &CommonState {
        &self.tls
    }

    /// Receives a batch, and decrypts it into `read`. What does not fit there is kept in
    /// `decrypted`.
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
            Poll::Ready(Ok(_)) => {
                Poll::Ready(self.process(&mut received, read, Plaintext::Nothing))
            }
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
        };

        // `process` has left only the incomplete rest in `received`. Keep a copy of that, and
        // return the large buffer to the thread.
        if result.is_ready() {
            self.unfinished = received.as_slice().into();
        }
        received.clear();
        RECEIVED.set(received);

        // Send any responses to handshake messages, or an alert. Ignore an error: if the client is
        // gone, the records that have arrived must still be read. The next write reports it.
        let _ = self.poll_send(cx);
        result
    }

    /// Decrypts all complete records into `read` or `decrypted`, and removes them from `received`.
    /// Then encrypts `output` into `unsent`.
    fn process(
        &mut self,
        received: &mut Vec<u8>,
        read: &mut ReadBuf<'_>,
        output: Plaintext<'_>,
    ) -> io::Result<()> {
        if self.has_failed {
            return Err(io::ErrorKind::BrokenPipe.into());
        }

        // rustls returns one state at a time, and says how many bytes of input to discard.
        let mut consumed = 0;
        loop {
            let unprocessed_bytes = received.len() - consumed;
            let UnbufferedStatus { discard, state, .. } =
                self.tls.process_tls_records(&mut received[consumed..]);
            match state {
                Ok(ConnectionState::ReadTraffic(mut records)) => {
                    while let Some(record) = records.next_record() {
                        let record = record.map_err(invalid)?;
                        // Earlier bytes that wait in `decrypted` must be read first.
                        let fitting = if self.decrypted.is_empty() {
                            record.payload.len().min(read.remaining())
                        } else {
                            0
                        };
                        let (for_reader, excess) = record.payload.split_at(fitting);
                        read.put_slice(for_reader);
                        if self.decrypted.is_empty() && !excess.is_empty() {
                            // Allocate once, for all remaining records of this batch.
                            self.decrypted.reserve(unprocessed_bytes.saturating_sub(fitting));
                        }
                        self.decrypted.extend_from_slice(excess);
                        consumed += record.discard;
                    }
                }
                Ok(ConnectionState::EncodeTlsData(mut message)) => {
                    // With a capacity of 0, the first attempt only asks rustls for the size.
                    append(&mut self.unsent, 0, |space| message.encode(space))?;
                }
                // The encoded messages are in `unsent`, which `poll_send` writes later.
                Ok(ConnectionState::TransmitTlsData(messages)) => messages.done(),
                Ok(ConnectionState::PeerClosed) => self.is_ended = true,
                // The handshake is complete and no whole record is left, so data can be encrypted.
                Ok(ConnectionState::WriteTraffic(mut traffic)) => {
                    consumed += discard;
                    match output {
                        Plaintext::Nothing => (),
                        Plaintext::Data(data) => {
                            let capacity = data.len() + OVERHEAD_BYTES;
                            append(&mut self.unsent, capacity, |space| {
                                traffic.encrypt(data, space)
                            })?;
                        }
                        Plaintext::End => {
                            append(&mut self.unsent, 0, |space| traffic.queue_close_notify(space))?;
                        }
                    }
                    break;
                }
                Ok(ConnectionState::BlockedHandshake | ConnectionState::Closed) => {
                    consumed += discard;
                    break;
                }
                Ok(state) => return Err(invalid(format!("unexpected state: {state:?}"))),
                Err(error) => {
                    self.has_failed = true;
                    self.queue_alert(&mut received[consumed + discard..], &error)?;
                    return Err(invalid(error));
                }
            }
            consumed += discard;
        }

        received.drain(..consumed);
        if received.len() > UNFINISHED_BYTES_MAX {
            return Err(invalid("a handshake message is too large"));
        }
        Ok(())
    }

    /// Queues the alert for the client, and any messages that rustls had prepared before the error.
    fn queue_alert(&mut self, rest: &mut [u8], error: &rustls::Error) -> io::Result<()> {
        use rustls::Error::{DecryptError, InvalidMessage, PeerSentOversizedRecord};
        while let Ok(ConnectionState::EncodeTlsData(mut message)) =
            self.tls.process_tls_records(rest).state
        {
            append(&mut self.unsent, 0, |space| message.encode(space))?;
            // After these errors, there is only the alert. If asked for more, rustls would read the
            // same record again.
            if matches!(error, DecryptError | InvalidMessage(_) | PeerSentOversizedRecord) {
                break;
            }
        }
        Ok(())
    }

    /// Encrypts `output` into `unsent`. rustls allows that only in a state that `process` reaches.
    fn encrypt(&mut self, output: Plaintext<'_>) -> io::Result<()> {
        let mut unfinished = std::mem::take(&mut self.unfinished);
        let result = self.process(&mut unfinished, &mut ReadBuf::new(&mut []), output);
        self.unfinished = unfinished;
        result
    }

    /// Writes `unsent` to the stream. Returns `Ready` once the stream has taken everything, and
    /// gives the buffer back to the thread.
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
        let stream = &mut *self;
        let filled_before = read.filled().len();
        if !stream.decrypted.is_empty() {
            let fitting = stream.decrypted.len().min(read.remaining());
            read.put_slice(&stream.decrypted[..fitting]);
            stream.decrypted.advance(fitting);
            if stream.decrypted.is_empty() {
                // Free the buffer, so that an idle connection has none.
                stream.decrypted = BytesMut::new();
            }
            return Poll::Ready(Ok(()));
        }

        while read.filled().len() == filled_before && read.remaining() > 0 && !stream.is_ended {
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

    /// Encrypts up to one batch of the parts, and starts to send it.
    ///
    /// The parts share a system call, but each gets TLS records of its own. So `is_write_vectored`
    /// stays false, which makes libraries join their small parts before they write.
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
                self.encrypt(Plaintext::Data(part))?;
                taken += part.len();
            }
        }

        // If the stream does not take everything now, the next call sends the rest.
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
        // This does nothing from the second time on, or after an error.
        let _ = self.encrypt(Plaintext::End);
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

/// Why rustls has not written anything.
enum EncodeFailure {
    /// rustls needs a buffer of this size.
    NeedsBytes(usize),
    Failed(io::Error),
}

impl From<EncodeError> for EncodeFailure {
    fn from(error: EncodeError) -> EncodeFailure {
        match error {
            EncodeError::InsufficientSize(InsufficientSizeError { required_size }) => {
                EncodeFailure::NeedsBytes(required_size)
            }
            EncodeError::AlreadyEncoded => EncodeFailure::Failed(io::Error::other(error)),
        }
    }
}

impl From<EncryptError> for EncodeFailure {
    fn from(error: EncryptError) -> EncodeFailure {
        match error {
            EncryptError::InsufficientSize(InsufficientSizeError { required_size }) => {
                EncodeFailure::NeedsBytes(required_size)
            }
            EncryptError::EncryptExhausted => EncodeFailure::Failed(io::Error::other(error)),
        }
    }
}

/// Appends to `buffer` what `write` writes into a slice of `capacity` bytes. If `write` needs more,
/// it is called again with a larger slice.
fn append<E: Into<EncodeFailure>>(
    buffer: &mut Vec<u8>,
    mut capacity: usize,
    mut write: impl FnMut(&mut [u8]) -> Result<usize, E>,
) -> io::Result<()> {
    let start = buffer.len();
    loop {
        // Doubling would waste memory for each client that does not read.
        buffer.reserve_exact(capacity);
        buffer.resize(start + capacity, 0);
        let written = write(&mut buffer[start..]).map_err(E::into);
        buffer.truncate(start + *written.as_ref().unwrap_or(&0));
        match written {
            Ok(_) => return Ok(()),
            Err(EncodeFailure::NeedsBytes(bytes)) => capacity = bytes,
            Err(EncodeFailure::Failed(error)) => return Err(error),
        }
    }
}

/// Returns an I/O error of the kind `InvalidData`.
fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
