//! WebSocket frames (RFC 6455 section 5): reads and checks those of a client, and writes those of a
//! node.
//!
//! Invariants:
//!
//! * A frame is rejected at the first byte that shows that it is unacceptable. Earlier frames are
//!   still read.
//! * A payload takes memory for the bytes that have arrived, not for the length that its header
//!   announces.
//! * Between two messages, a reader has no buffers.
//!
//! The library tungstenite only parses and writes the headers. Its stream is not used, because that
//! keeps its buffers, allocates what a header announces, has no compression, and does not limit
//! fragments. `fuzz/frames` compares this reader with that stream.

use std::io::Cursor;
use std::time::Instant;

use posthorn_types::close::CloseFrame;
use posthorn_types::message::websocket::{Message, MessageKind};
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{Control, Data, OpCode};

/// Limits for a client's frames and messages. `None` means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FrameLimits {
    pub message_bytes_max: Option<u64>,
    pub frame_bytes_max: Option<u64>,
    /// Frames per message, including empty ones.
    pub fragments_max: Option<u64>,
}

/// Why a client's frames are rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameFault {
    /// The protocol has no such frame, or does not allow it here.
    Protocol,
    TooBig,
    TooManyFragments,
    NotUtf8,
}

/// A whole message or control frame of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IncomingFrame {
    Message(Message),
    Ping(Vec<u8>),
    Pong(Vec<u8>),
    Close(Option<CloseFrame>),
}

/// A function that turns a compressed payload into a message. `None` if the client may not compress
/// messages (RFC 7692).
pub type Decompress<'a> =
    Option<&'a mut dyn FnMut(MessageKind, &[u8]) -> Result<Message, FrameFault>>;

/// Reads the frames of one client.
#[derive(Debug, Default)]
pub struct FrameReader {
    unfinished: Option<Box<PartialInput>>,
}

/// The part of a message or control frame that has arrived.
#[derive(Debug, Default)]
struct PartialInput {
    /// The start of an incomplete header, of which `header_bytes` bytes have arrived.
    header: [u8; HEADER_BYTES_MAX],
    header_bytes: usize,
    /// The frame whose header is complete, but whose payload is not.
    frame: Option<FrameInProgress>,
    /// The message that has begun, but not ended.
    message: Option<Fragments>,
    /// The payload of a control frame, which may arrive between the fragments of a message.
    control: Vec<u8>,
    /// Since when the reader has waited for the client to send the rest.
    waiting_since: Option<Instant>,
}

/// A parsed frame header, and the progress of reading its payload.
#[derive(Debug, Clone, Copy)]
struct FrameInProgress {
    opcode: OpCode,
    is_final: bool,
    is_compressed: bool,
    /// The masking key, rotated so that its first byte applies to the next byte of the payload.
    mask: [u8; 4],
    /// Payload bytes that have not arrived yet.
    remaining_bytes: u64,
}

/// The fragments of one message that have arrived so far.
#[derive(Debug)]
struct Fragments {
    kind: MessageKind,
    is_compressed: bool,
    payload: Vec<u8>,
    /// The number of bytes at the start of `payload` that are known to be valid UTF-8.
    valid_utf8_bytes: usize,
    /// The number of frames whose header has arrived.
    count: u64,
}

/// The limit for a frame if none is configured. One is needed, because a frame is buffered as a
/// whole.
const FRAME_BYTES_MAX: u64 = 1 << 30;
/// The size of a client's header if the payload has at most 125 bytes, which is the limit for
/// control frames.
const SHORT_HEADER_BYTES: usize = 6;
const HEADER_BYTES_MAX: usize = 14;
const MASK_BYTES: usize = 4;

const CLOSE: OpCode = OpCode::Control(Control::Close);
const PING: OpCode = OpCode::Control(Control::Ping);
const PONG: OpCode = OpCode::Control(Control::Pong);

impl FrameReader {
    /// Whether nothing is partly read, so that a new reader could continue with the socket.
    pub fn is_between_messages(&self) -> bool {
        self.unfinished.is_none()
    }

    /// Reads up to the end of the next message or control frame, and advances `bytes` past what it
    /// has read.
    ///
    /// Returns `None` if more bytes are needed. Nothing can be read after a fault.
    pub fn read(
        &mut self,
        limits: &FrameLimits,
        bytes: &mut &[u8],
        decompress: Decompress<'_>,
    ) -> Result<Option<IncomingFrame>, FrameFault> {
        if self.unfinished.is_none()
            && let Some(message) = read_single_frame(limits, bytes, decompress.is_some())?
        {
            return Ok(Some(IncomingFrame::Message(message)));
        }

        // A new state stays on the stack, and is boxed only if it must outlive this call.
        let mut fresh_state = PartialInput::default();
        let unfinished = self.unfinished.as_deref_mut().unwrap_or(&mut fresh_state);
        let incoming = unfinished.read(limits, bytes, decompress)?;
        debug_assert!(incoming.is_some() || bytes.is_empty(), "the reader waits with unread bytes");

        if unfinished.is_empty() {
            debug_assert!(unfinished.control.is_empty(), "a part of a control frame is dropped");
            self.unfinished = None;
        } else {
            self.unfinished.get_or_insert_with(|| Box::new(fresh_state));
        }
        Ok(incoming)
    }

    /// Whether a frame or message is incomplete.
    pub fn is_unfinished(&self) -> bool {
        self.unfinished.is_some()
    }

    /// Starts the wait for the rest of an incomplete frame or message, after all available bytes
    /// were read. `now` is called only if such a wait begins.
    pub fn on_all_read(&mut self, now: impl FnOnce() -> Instant) {
        if let Some(unfinished) = &mut self.unfinished {
            unfinished.waiting_since.get_or_insert_with(now);
        }
    }

    /// Cancels the wait, because the node stops reading for a while. That time must not count
    /// against the client.
    pub fn on_pause(&mut self) {
        if let Some(unfinished) = &mut self.unfinished {
            unfinished.waiting_since = None;
        }
    }

    /// Since when the reader has waited for the rest of a frame or message, if one is incomplete.
    pub fn waiting_since(&self) -> Option<Instant> {
        self.unfinished.as_ref()?.waiting_since
    }
}

/// The fast path: reads a message that has arrived whole, in one frame and not compressed, as most
/// do. Returns `None` and consumes nothing for any other input.
fn read_single_frame(
    limits: &FrameLimits,
    bytes: &mut &[u8],
    may_compress: bool,
) -> Result<Option<Message>, FrameFault> {
    let no_open_message = None;
    let Some((frame, header_bytes)) = parse_header(bytes, may_compress, limits, no_open_message)?
    else {
        return Ok(None);
    };
    if !frame.is_final || frame.is_compressed {
        return Ok(None);
    }
    let Some(kind) = frame.kind() else { return Ok(None) };
    let payload_bytes = usize::try_from(frame.remaining_bytes).unwrap_or(usize::MAX);
    let Some((masked, rest)) = bytes[header_bytes..].split_at_checked(payload_bytes) else {
        return Ok(None);
    };

    let mut payload = Vec::new();
    unmask(&mut payload, masked, frame.mask);
    if kind == MessageKind::Text && str::from_utf8(&payload).is_err() {
        return Err(FrameFault::NotUtf8);
    }
    *bytes = rest;
    Ok(Some(Message::new(kind, payload)))
}

/// Whether a frame that begins with these bytes is a Close frame.
pub fn is_close(frame: &[u8]) -> bool {
    frame.first().is_some_and(|first| OpCode::from(first & 0x0f) == CLOSE)
}

/// Writes the header of a message. The caller must append a payload of `bytes` bytes.
pub fn begin_message(buffer: &mut Vec<u8>, kind: MessageKind, is_compressed: bool, bytes: usize) {
    let opcode = match kind {
        MessageKind::Text => Data::Text,
        MessageKind::Binary => Data::Binary,
    };
    write_header(buffer, OpCode::Data(opcode), is_compressed, bytes);
}

/// Writes a Ping frame. The payload may have at most 125 bytes.
pub fn write_ping(buffer: &mut Vec<u8>, payload: &[u8]) {
    write(buffer, PING, payload);
}

/// Writes a Pong frame. The payload must be that of the client's Ping.
pub fn write_pong(buffer: &mut Vec<u8>, payload: &[u8]) {
    write(buffer, PONG, payload);
}

/// Writes a Close frame, which is empty if `frame` is `None`.
pub fn write_close(buffer: &mut Vec<u8>, frame: Option<&CloseFrame>) {
    let payload =
        frame.map(|CloseFrame { code, reason }| [&code.to_be_bytes(), reason.as_bytes()].concat());
    write(buffer, CLOSE, &payload.unwrap_or_default());
}

fn write(buffer: &mut Vec<u8>, opcode: OpCode, payload: &[u8]) {
    let is_compressed = false;
    write_header(buffer, opcode, is_compressed, payload.len());
    buffer.extend_from_slice(payload);
}

fn write_header(buffer: &mut Vec<u8>, opcode: OpCode, is_compressed: bool, bytes: usize) {
    let header = FrameHeader { opcode, rsv1: is_compressed, ..FrameHeader::default() };
    header.format(bytes as u64, buffer).expect("writing to memory does not fail");
}

impl PartialInput {
    /// Reads frames until a message or control frame is complete. Returns `None` if `bytes` ends
    /// first.
    fn read(
        &mut self,
        limits: &FrameLimits,
        bytes: &mut &[u8],
        mut decompress: Decompress<'_>,
    ) -> Result<Option<IncomingFrame>, FrameFault> {
        loop {
            let frame = match self.frame.take() {
                Some(frame) => frame,
                None => match self.read_header(limits, bytes, decompress.is_some())? {
                    Some(frame) => frame,
                    None => return Ok(None),
                },
            };
            let frame = self.read_payload(frame, bytes)?;
            if frame.remaining_bytes > 0 {
                self.frame = Some(frame);
                return Ok(None);
            }
            if let Some(incoming) = self.finish_frame(frame, &mut decompress)? {
                return Ok(Some(incoming));
            }
        }
    }

    fn is_empty(&self) -> bool {
        self.header_bytes == 0 && self.frame.is_none() && self.message.is_none()
    }

    /// Reads the next header, or its rest. Returns `None` if it is still incomplete.
    fn read_header(
        &mut self,
        limits: &FrameLimits,
        bytes: &mut &[u8],
        may_compress: bool,
    ) -> Result<Option<FrameInProgress>, FrameFault> {
        let earlier_bytes = self.header_bytes;
        let copied_bytes = bytes.len().min(HEADER_BYTES_MAX - earlier_bytes);
        self.header[earlier_bytes..earlier_bytes + copied_bytes]
            .copy_from_slice(&bytes[..copied_bytes]);

        let header = &self.header[..earlier_bytes + copied_bytes];
        let Some((frame, header_length)) =
            parse_header(header, may_compress, limits, self.message.as_ref())?
        else {
            self.header_bytes += copied_bytes;
            *bytes = &bytes[copied_bytes..];
            return Ok(None);
        };

        self.header_bytes = 0;
        // The copied bytes may reach into the payload. Consume only the rest of the header.
        *bytes = &bytes[header_length - earlier_bytes..];
        if !frame.is_control() {
            self.message.get_or_insert_with(|| Fragments::new(frame)).count += 1;
        }
        Ok(Some(frame))
    }

    /// Reads as much of the frame's payload as `bytes` has. Returns the frame with its new
    /// progress.
    fn read_payload(
        &mut self,
        frame: FrameInProgress,
        bytes: &mut &[u8],
    ) -> Result<FrameInProgress, FrameFault> {
        let length = usize::try_from(frame.remaining_bytes).unwrap_or(usize::MAX).min(bytes.len());
        let (part, rest) = bytes.split_at(length);
        *bytes = rest;

        let FrameInProgress { mut mask, remaining_bytes: left, .. } = frame;
        match &mut self.message {
            Some(message) if !frame.is_control() => {
                if frame.is_final {
                    message.reserve_rest(part.len(), left);
                }
                unmask(&mut message.payload, part, mask);
                message.check_text()?;
            }
            _ => unmask(&mut self.control, part, mask),
        }
        let left = left - length as u64;
        if left > 0 {
            mask.rotate_left(length % MASK_BYTES);
        }
        Ok(FrameInProgress { mask, remaining_bytes: left, ..frame })
    }

    /// Finishes a frame whose bytes have all arrived. Returns `None` if its message has more
    /// fragments.
    fn finish_frame(
        &mut self,
        frame: FrameInProgress,
        decompress: &mut Decompress<'_>,
    ) -> Result<Option<IncomingFrame>, FrameFault> {
        match frame.opcode {
            CLOSE => {
                let close = parse_close_frame(&std::mem::take(&mut self.control))?;
                Ok(Some(IncomingFrame::Close(close)))
            }
            PING => Ok(Some(IncomingFrame::Ping(std::mem::take(&mut self.control)))),
            PONG => Ok(Some(IncomingFrame::Pong(std::mem::take(&mut self.control)))),
            _ if !frame.is_final => Ok(None),
            _ => {
                let Some(fragments) = self.message.take() else { return Ok(None) };
                Ok(Some(IncomingFrame::Message(fragments.into_message(decompress)?)))
            }
        }
    }
}

impl FrameInProgress {
    fn is_control(&self) -> bool {
        matches!(self.opcode, OpCode::Control(_))
    }

    /// Returns the kind of the message that begins with this frame. `None` for continuation and
    /// control frames.
    fn kind(&self) -> Option<MessageKind> {
        match self.opcode {
            OpCode::Data(Data::Text) => Some(MessageKind::Text),
            OpCode::Data(Data::Binary) => Some(MessageKind::Binary),
            OpCode::Data(_) | OpCode::Control(_) => None,
        }
    }
}

impl Fragments {
    fn new(frame: FrameInProgress) -> Fragments {
        let kind = frame.kind().unwrap_or(MessageKind::Binary);
        let is_compressed = frame.is_compressed;
        Fragments { kind, is_compressed, payload: Vec::new(), valid_utf8_bytes: 0, count: 0 }
    }

    /// Gives the payload its final capacity once half of it has arrived. Doubling the capacity
    /// would exceed that, and shrinking it afterwards would copy the message again. Reserving
    /// earlier would let a header alone take memory.
    ///
    /// `rest_bytes` are missing from the payload, and `arriving_bytes` of them are about to be
    /// appended.
    fn reserve_rest(&mut self, arriving_bytes: usize, rest_bytes: u64) {
        let Ok(rest_bytes) = usize::try_from(rest_bytes) else { return };
        let arrived_bytes = self.payload.len() + arriving_bytes;
        if rest_bytes - arriving_bytes <= arrived_bytes {
            self.payload.reserve_exact(rest_bytes);
        }
    }

    /// Whether the payload is uncompressed text, which can be validated while it arrives.
    fn is_uncompressed_text(&self) -> bool {
        self.kind == MessageKind::Text && !self.is_compressed
    }

    /// Validates the newly arrived bytes of a text as UTF-8. The last character may be incomplete.
    fn check_text(&mut self) -> Result<(), FrameFault> {
        if !self.is_uncompressed_text() {
            return Ok(());
        }
        match str::from_utf8(&self.payload[self.valid_utf8_bytes..]) {
            Ok(text) => self.valid_utf8_bytes += text.len(),
            // The text ends in the middle of a character, whose rest may still come.
            Err(error) if error.error_len().is_none() => {
                self.valid_utf8_bytes += error.valid_up_to();
            }
            Err(_) => return Err(FrameFault::NotUtf8),
        }
        Ok(())
    }

    /// Builds the message after its last fragment has arrived.
    fn into_message(mut self, decompress: &mut Decompress<'_>) -> Result<Message, FrameFault> {
        if self.is_compressed {
            let decompress = decompress.as_mut().ok_or(FrameFault::Protocol)?;
            return decompress(self.kind, &self.payload);
        }
        if self.is_uncompressed_text() && self.valid_utf8_bytes < self.payload.len() {
            return Err(FrameFault::NotUtf8);
        }
        // Free the spare capacity, because the limits for queues count only the payload.
        self.payload.shrink_to_fit();
        Ok(Message::new(self.kind, self.payload))
    }
}

/// Validates a header, which may be incomplete. Returns its frame and the header's length if it is
/// complete.
///
/// `message` is the message that has begun but not ended, if there is one.
fn parse_header(
    header: &[u8],
    may_compress: bool,
    limits: &FrameLimits,
    message: Option<&Fragments>,
) -> Result<Option<(FrameInProgress, usize)>, FrameFault> {
    if header.is_empty() {
        return Ok(None);
    }

    // The library waits for a whole header. Pad it with harmless bytes, so that a fault is found at
    // once. The padding has the bit that says that the frame is masked.
    let mut padded = [0; HEADER_BYTES_MAX];
    padded[1] = 0x80;
    let arrived = header.len().min(HEADER_BYTES_MAX);
    padded[..arrived].copy_from_slice(&header[..arrived]);
    let mut cursor = Cursor::new(padded);
    let (parsed, left) =
        FrameHeader::parse(&mut cursor).ok().flatten().ok_or(FrameFault::Protocol)?;
    let header_length = cursor.position() as usize;

    // RFC 6455 section 5.1: a client must mask every frame.
    let FrameHeader { opcode, is_final, rsv1, rsv2: false, rsv3: false, mask: Some(mask) } = parsed
    else {
        return Err(FrameFault::Protocol);
    };
    let frame =
        FrameInProgress { opcode, is_final, is_compressed: rsv1, mask, remaining_bytes: left };
    let is_allowed_here = match frame.kind() {
        // The first frame of a message.
        Some(_) => message.is_none() && (may_compress || !rsv1),
        // A control frame is not fragmented or compressed, and has at most 125 bytes.
        None if frame.is_control() => is_final && !rsv1 && header_length == SHORT_HEADER_BYTES,
        // A continuation frame.
        None => message.is_some() && !rsv1,
    };
    // RFC 6455 section 5.2: the highest bit of a long length is 0.
    if !is_allowed_here || left >> 63 != 0 {
        return Err(FrameFault::Protocol);
    }

    // The payload's length is known once only the mask is missing.
    if !frame.is_control() && arrived + MASK_BYTES >= header_length {
        check_length(limits, left, message)?;
    }
    if arrived < header_length {
        return Ok(None);
    }
    Ok(Some((frame, header_length)))
}

/// Checks the length of the next fragment of a message.
fn check_length(
    limits: &FrameLimits,
    length: u64,
    message: Option<&Fragments>,
) -> Result<(), FrameFault> {
    let message_bytes = message.map_or(0, |message| message.payload.len() as u64) + length;
    if length > limits.frame_bytes_max.unwrap_or(FRAME_BYTES_MAX)
        || limits.message_bytes_max.is_some_and(|max| message_bytes > max)
    {
        return Err(FrameFault::TooBig);
    }

    let earlier_fragments = message.map_or(0, |message| message.count);
    if limits.fragments_max.is_some_and(|max| earlier_fragments >= max) {
        return Err(FrameFault::TooManyFragments);
    }
    Ok(())
}

/// Appends `part` to `payload`, and removes the mask from the appended bytes.
fn unmask(payload: &mut Vec<u8>, part: &[u8], mask: [u8; 4]) {
    let start = payload.len();
    payload.extend_from_slice(part);
    debug_assert!(payload.capacity() <= 2 * payload.len() + 8, "memory is reserved in advance");

    let (words, rest) = payload[start..].as_chunks_mut::<4>();
    for word in words {
        *word = (u32::from_ne_bytes(*word) ^ u32::from_ne_bytes(mask)).to_ne_bytes();
    }
    for (byte, mask) in rest.iter_mut().zip(mask) {
        *byte ^= mask;
    }
}

/// Parses the payload of a Close frame (RFC 6455 section 5.5.1). Returns `None` if it is empty.
fn parse_close_frame(payload: &[u8]) -> Result<Option<CloseFrame>, FrameFault> {
    let Some((code, reason)) = payload.split_first_chunk() else {
        return if payload.is_empty() { Ok(None) } else { Err(FrameFault::Protocol) };
    };
    let code = u16::from_be_bytes(*code);
    if !CloseFrame::is_code_allowed(code) {
        return Err(FrameFault::Protocol);
    }
    let reason = str::from_utf8(reason).map_err(|_| FrameFault::NotUtf8)?.into();
    Ok(Some(CloseFrame { code, reason }))
}

#[cfg(test)]
mod tests;
