//! Parses the frames of a server, as far as a load generator needs it.
//!
//! Cheaper than a library: the generator and the nodes share the machine.

use bytes::{Buf as _, Bytes, BytesMut};

pub const TEXT: u8 = 1;
pub const BINARY: u8 = 2;
pub const CLOSE: u8 = 8;
pub const PING: u8 = 9;
pub const PONG: u8 = 10;

/// A complete, unmasked frame from a server (RFC 6455, 5.1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    pub opcode: u8,
    pub payload: Bytes,
}

/// The bytes of a frame before its payload.
pub struct Head {
    pub opcode: u8,
    pub head_bytes: usize,
    pub payload_bytes: usize,
}

/// Takes the next frame from the received bytes, if it is complete.
pub fn take(received: &mut BytesMut) -> Option<Frame> {
    let Head { opcode, head_bytes, payload_bytes } = head(received)?;
    if received.len() < head_bytes + payload_bytes {
        return None;
    }
    received.advance(head_bytes);
    Some(Frame { opcode, payload: received.split_to(payload_bytes).freeze() })
}

pub fn head(received: &[u8]) -> Option<Head> {
    let [first, second, ..] = received[..] else { return None };
    let (head_bytes, payload_bytes) = match second & 0x7f {
        126 => (4, u16::from_be_bytes(received.get(2..4)?.try_into().ok()?).into()),
        127 => {
            let length = u64::from_be_bytes(received.get(2..10)?.try_into().ok()?);
            (10, usize::try_from(length).ok()?)
        }
        length => (2, length.into()),
    };
    Some(Head { opcode: first & 0x0f, head_bytes, payload_bytes })
}

#[cfg(test)]
mod tests {
    use bytes::BufMut as _;

    use super::*;

    #[test]
    fn frames_of_each_length_are_parsed_once_complete() {
        for length in [0, 1, 125, 126, 127, 65_535, 65_536] {
            let payload = Bytes::from(vec![b'x'; length]);
            let bytes = server_frame(&payload);
            let mut received = BytesMut::new();
            for cut in [0, 1, bytes.len() / 2, bytes.len() - 1] {
                received.clear();
                received.extend_from_slice(&bytes[..cut]);
                assert_eq!(take(&mut received), None, "{cut} of {length}");
                assert_eq!(received.len(), cut, "an incomplete frame stays in the buffer");
            }
            received.clear();
            received.extend_from_slice(&bytes);
            received.extend_from_slice(b"\x89");
            assert_eq!(take(&mut received), Some(Frame { opcode: TEXT, payload }));
            assert_eq!(received, &b"\x89"[..]);
        }
    }

    fn server_frame(payload: &[u8]) -> BytesMut {
        let mut frame = BytesMut::new();
        frame.put_u8(0x80 | TEXT);
        match payload.len() {
            length @ ..126 => frame.put_u8(length as u8),
            length @ 126..65_536 => {
                frame.put_u8(126);
                frame.put_u16(length as u16);
            }
            length => {
                frame.put_u8(127);
                frame.put_u64(length as u64);
            }
        }
        frame.put_slice(payload);
        frame
    }
}
