//! Divides a node's bytes into the response to the handshake and frames. It skips all but the beginning of a payload.

use crate::frames;

/// Enough for the response to a handshake, and for every frame that is not a broadcast.
const KEPT_BYTES_MAX: usize = 512;

#[derive(Default)]
pub struct Reader {
    has_response: bool,
    /// None unless a write has ended inside a piece.
    partial: Option<Box<Partial>>,
}

pub enum Piece<'a> {
    Response(&'a [u8]),
    Frame { opcode: u8, beginning: &'a [u8], payload_bytes: usize },
}

#[derive(Default)]
struct Partial {
    kept: Vec<u8>,
    /// Includes the bytes that were skipped.
    received_bytes: usize,
}

impl Reader {
    /// Reports each piece when its last byte has arrived.
    pub fn read(&mut self, mut bytes: &[u8], mut on_piece: impl FnMut(Piece<'_>)) {
        while !bytes.is_empty() {
            if self.partial.is_none()
                && let Some((piece, length)) = self.parse(bytes)
                && length <= bytes.len()
            {
                on_piece(piece);
                (bytes, self.has_response) = (&bytes[length..], true);
                continue;
            }
            let mut partial = self.partial.take().unwrap_or_default();
            let Partial { kept, received_bytes } = &mut *partial;
            kept.extend_from_slice(&bytes[..bytes.len().min(KEPT_BYTES_MAX - kept.len())]);
            let whole =
                self.parse(kept).filter(|(_, length)| *length <= *received_bytes + bytes.len());
            let Some((piece, length)) = whole else {
                *received_bytes += bytes.len();
                self.partial = Some(partial);
                return;
            };
            on_piece(piece);
            (bytes, self.has_response) = (&bytes[length - *received_bytes..], true);
        }
    }

    /// The piece that begins with these bytes, and its whole length.
    fn parse<'a>(&self, bytes: &'a [u8]) -> Option<(Piece<'a>, usize)> {
        if !self.has_response {
            let end = bytes.windows(4).position(|four| four == b"\r\n\r\n")?;
            return Some((Piece::Response(bytes), end + 4));
        }
        let frames::Head { opcode, head_bytes, payload_bytes } = frames::head(bytes)?;
        let length = head_bytes + payload_bytes;
        let beginning = bytes.get(head_bytes..length.min(KEPT_BYTES_MAX))?;
        Some((Piece::Frame { opcode, beginning, payload_bytes }, length))
    }
}
