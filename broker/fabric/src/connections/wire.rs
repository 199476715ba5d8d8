//! The wire format of connections between nodes: their protocol names, their close codes, and the
//! framing of short messages such as introductions.
//!
//! A message is a length of two bytes, followed by a protocol buffer.

use bytes::{BufMut as _, BytesMut};
use posthorn_telemetry::{Label as _, Purpose};
use prost::Message;
use quinn::crypto::rustls::HandshakeData;
use quinn::{
    Connection, ConnectionError, ReadExactError, RecvStream, SendStream, VarInt, WriteError,
};

/// Maximum size of a message. Larger ones are rejected before they are read.
const MESSAGE_BYTES_MAX: usize = 1024;

/// Why we closed a connection or a stream, as sent to the peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CloseCode {
    /// We are shutting down, or no longer need it.
    Done = 0,
    /// We rejected the peer. The close reason has the details.
    Rejected = 1,
    /// Rejected: no common protocol version.
    RejectedVersion = 5,
    /// Rejected: the peer belongs to another cluster.
    RejectedCluster = 6,
    /// The peer violated the protocol.
    Broken = 2,
    /// A later stream or connection has replaced this one.
    Superseded = 3,
    /// Closed on request, by `Fabric::drop_connections`.
    Dropped = 4,
}

/// Returns the protocol name of a purpose in the TLS handshake (ALPN, RFC 7301).
pub(crate) const fn alpn(purpose: Purpose) -> &'static [u8] {
    match purpose {
        Purpose::Control => b"posthorn-control/1",
        Purpose::Posts => b"posthorn-posts/1",
        Purpose::Clients => b"posthorn-clients/1",
    }
}

/// The protocol name of a connection that only asks for the peer's address (see `locate`).
pub(crate) const LOCATE: &[u8] = b"posthorn-locate/1";

/// Returns the protocol name that the TLS handshake has negotiated.
pub(crate) fn protocol_of(connection: &Connection) -> Option<Vec<u8>> {
    connection.handshake_data()?.downcast::<HandshakeData>().ok()?.protocol
}

/// Returns the purpose that the negotiated protocol name stands for.
pub(crate) fn purpose_of(connection: &Connection) -> Option<Purpose> {
    let name = protocol_of(connection)?;
    Purpose::ALL.iter().copied().find(|purpose| alpn(*purpose) == name)
}

/// Why no message was received or sent.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum MessageError {
    /// Reading has failed.
    #[error("the stream was lost: {0}")]
    Lost(#[from] ReadExactError),
    /// Opening the stream or writing has failed.
    #[error("the stream was lost: {0}")]
    Unwritten(#[from] WriteError),
    #[error("message too long: {0} bytes, at most {MESSAGE_BYTES_MAX} are allowed")]
    TooLong(usize),
    #[error("malformed message: {0}")]
    Malformed(#[from] prost::DecodeError),
}

impl From<ConnectionError> for MessageError {
    fn from(error: ConnectionError) -> MessageError {
        MessageError::Unwritten(WriteError::ConnectionLost(error))
    }
}

impl From<CloseCode> for VarInt {
    fn from(code: CloseCode) -> VarInt {
        VarInt::from_u32(code as u32)
    }
}

/// Writes a message with its length. Fails if it exceeds [`MESSAGE_BYTES_MAX`].
pub(crate) async fn write_message(
    send: &mut SendStream,
    message: &impl Message,
) -> Result<(), MessageError> {
    let length = message.encoded_len();
    if length > MESSAGE_BYTES_MAX {
        return Err(MessageError::TooLong(length));
    }

    let mut buffer = BytesMut::new();
    buffer.put_u16(length as u16);
    buffer.extend_from_slice(&message.encode_to_vec());
    Ok(send.write_all(&buffer).await?)
}

/// Reads a message that [`write_message`] has written.
pub(crate) async fn read_message<M: Message + Default>(
    recv: &mut RecvStream,
) -> Result<M, MessageError> {
    let mut prefix = [0; 2];
    recv.read_exact(&mut prefix).await?;
    let length = usize::from(u16::from_be_bytes(prefix));
    if length > MESSAGE_BYTES_MAX {
        return Err(MessageError::TooLong(length));
    }

    let mut message = vec![0; length];
    recv.read_exact(&mut message).await?;
    Ok(M::decode(message.as_slice())?)
}
