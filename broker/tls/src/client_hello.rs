//! Reads a client's first message (the *ClientHello*) ahead of the handshake, to select the key
//! exchanges that the server uses with that client.
//!
//! rustls ignores the order of both sides. It selects X25519MLKEM768 if it can, then P-384, and
//! only then the client's first choice. Most clients list P-384, but send a key for X25519. They
//! would need a second round trip, and a much slower key exchange. So a server enables P-384 only
//! for the clients that prefer it.

use std::io;

use rustls::NamedGroup;
use rustls::server::{Accepted, Acceptor, ClientHello};
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// The initial size of the buffer. The ClientHello of a browser fits into it.
const BUFFER_BYTES: usize = 2560;

/// The start of a handshake.
pub(super) struct ReceivedHello {
    /// All bytes that were read from the client.
    pub(super) bytes: Vec<u8>,
    /// Whether the server must enable P-384 for this client.
    pub(super) needs_p384: bool,
    /// The name that the client requests (SNI).
    pub(super) server_name: Option<String>,
}

/// The client's first bytes are not a ClientHello.
struct InvalidHello;

/// Whether the client lists P-384 before X25519 and P-256, or lists only P-384 of the three.
pub fn prefers_p384(hello: &ClientHello<'_>) -> bool {
    use NamedGroup::{X25519, secp256r1, secp384r1};
    let groups = hello.named_groups().unwrap_or_default();
    groups.iter().find(|group| matches!(group, X25519 | secp256r1 | secp384r1)) == Some(&secp384r1)
}

/// Reads until the ClientHello is complete or invalid. rustls limits its size to 64 KiB.
pub(super) async fn read(io: &mut (impl AsyncRead + Unpin)) -> io::Result<ReceivedHello> {
    let mut acceptor = Acceptor::default();
    let mut bytes = Vec::with_capacity(BUFFER_BYTES);
    loop {
        let parsed_bytes = bytes.len();
        if io.read_buf(&mut bytes).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        match parse(&mut acceptor, &bytes[parsed_bytes..]) {
            Ok(None) => (),
            Ok(Some(accepted)) => {
                let hello = accepted.client_hello();
                let server_name = hello.server_name().map(str::to_owned);
                return Ok(ReceivedHello { bytes, needs_p384: prefers_p384(&hello), server_name });
            }
            // All key exchanges stay enabled. The handshake then finds the same error, and sends
            // the alert.
            Err(InvalidHello) => {
                return Ok(ReceivedHello { bytes, needs_p384: true, server_name: None });
            }
        }
    }
}

/// Passes `bytes` to `acceptor`. Returns `None` while the ClientHello is incomplete.
fn parse(acceptor: &mut Acceptor, mut bytes: &[u8]) -> Result<Option<Accepted>, InvalidHello> {
    while !bytes.is_empty() {
        let Ok(1..) = acceptor.read_tls(&mut bytes) else { return Err(InvalidHello) };
        if let Some(accepted) = acceptor.accept().map_err(|_| InvalidHello)? {
            return Ok(Some(accepted));
        }
    }
    Ok(None)
}
