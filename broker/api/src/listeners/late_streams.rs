//! Keeps a call that crosses a GOAWAY from breaking the other calls of its connection.
//!
//! A graceful shutdown of HTTP/2 sends a Ping, and ignores all streams that begin after the answer. gRPC's C library can
//! send a new call behind that answer, together with a `WINDOW_UPDATE`. The HTTP/2 library ignores the call, but takes
//! that frame for a protocol error. So the frame gets an unknown type here, and is ignored as well.

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEADER_BYTES: usize = 9;
const TYPE_OFFSET: usize = 3;
const HEADERS: u8 = 1;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const UNKNOWN: u8 = 0xff;
const ACK: u8 = 1;
/// The payload of the library's Ping. A cluster test fails if the library changes it.
const SHUTDOWN: [u8; 8] = 0x0b7b_a2f0_8b9b_fe54_u64.to_be_bytes();

/// Follows the frames that one caller sends.
#[derive(Default)]
pub(super) struct LateStreams {
    has_preface: bool,
    /// The part that has arrived of the preface, of a frame's header, or of a whole Ping.
    head: Vec<u8>,
    /// The bytes before the next head.
    skipped: usize,
    /// The last stream that the library has not ignored.
    last_stream: u32,
    is_shut: bool,
}

impl LateStreams {
    pub(super) fn on_read(&mut self, bytes: &mut [u8]) {
        let mut at = 0;
        while self.skipped < bytes.len() - at {
            at += std::mem::take(&mut self.skipped);
            let end = bytes.len().min(at + self.head_bytes() - self.head.len());
            self.head.extend_from_slice(&bytes[at..end]);
            at = end;
            if self.head.len() < self.head_bytes() {
                continue;
            }
            // A type that came with an earlier read cannot be changed any more.
            if self.on_head()
                && let Some(index) = at.checked_sub(HEADER_BYTES - TYPE_OFFSET)
            {
                bytes[index] = UNKNOWN;
            }
            self.head.clear();
        }
        self.skipped -= bytes.len() - at;
    }

    fn head_bytes(&self) -> usize {
        match self.head.get(TYPE_OFFSET) {
            _ if !self.has_preface => PREFACE.len(),
            Some(&PING) => HEADER_BYTES + SHUTDOWN.len(),
            _ => HEADER_BYTES,
        }
    }

    /// True if the library must not see this frame.
    fn on_head(&mut self) -> bool {
        let head = &self.head[..];
        if !self.has_preface {
            self.has_preface = head == PREFACE;
            self.skipped = if self.has_preface { 0 } else { usize::MAX };
            return false;
        }
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        let stream = u32::from_be_bytes([head[5] & 0x7f, head[6], head[7], head[8]]);
        let payload = &head[HEADER_BYTES..];
        self.skipped = length.saturating_sub(payload.len());
        match head[TYPE_OFFSET] {
            HEADERS if !self.is_shut => self.last_stream = self.last_stream.max(stream),
            PING => self.is_shut |= head[4] & ACK != 0 && payload == SHUTDOWN,
            WINDOW_UPDATE => return self.is_shut && stream > self.last_stream,
            _ => (),
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
    }

    #[test]
    fn only_the_update_of_an_ignored_stream_changes_however_earlier_bytes_arrive() {
        let update = |kind, stream| frame(kind, 0, stream, &[0, 0, 0, 5]);
        let frames = [
            frame(PING, ACK, 0, b"12345678"),
            frame(HEADERS, 0, 1, b"call"),
            update(WINDOW_UPDATE, 3),
            frame(PING, ACK, 0, &SHUTDOWN),
            frame(HEADERS, 0, 3, &update(WINDOW_UPDATE, 3)),
            update(WINDOW_UPDATE, 0),
            update(WINDOW_UPDATE, 1),
        ];
        for (start, kind) in [(PREFACE, UNKNOWN), (&[b'x'; 24], WINDOW_UPDATE)] {
            let sent = [start, &frames.concat()].concat();
            for size in 1..=sent.len() {
                let mut late = LateStreams::default();
                let mut read = sent.clone();
                read.chunks_mut(size).for_each(|part| late.on_read(part));
                assert_eq!(read, sent);
                let mut last = update(WINDOW_UPDATE, 3);
                late.on_read(&mut last);
                assert_eq!(last, update(kind, 3));
            }
        }
    }
}
