//! The encoding of the *records* that the two sides of a *lane* (an ordered channel between two
//! nodes) write to its stream, one after the other. The sender writes *frames* (opaque messages),
//! and the receiver responds to each with an *answer*. `seen` acknowledges answers, and `received`
//! acknowledges frames. `abandoned` says that a frame was delivered, but will get no response.
//!
//! ```text
//!   frame     1 | sequence u64 | length u32 | body           sender to receiver
//!   seen      2 | answers u64
//!   answer    3 | sequence u64 | length u32 | body           receiver to sender
//!   abandoned 4 | sequence u64
//!   received  5 | sequence u64
//! ```
//!
//! Invariants:
//!
//! * A length is checked before any byte of the body is stored.
//! * A body owns exactly its memory, so that keeping it does not keep a larger buffer alive.

use std::collections::VecDeque;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::{FrameAnswer, LaneBroken};

// The first byte of each kind of record.
const FRAME: u8 = 1;
const SEEN: u8 = 2;
const ANSWER: u8 = 3;
const ABANDONED: u8 = 4;
const RECEIVED: u8 = 5;

/// The size of the header of a record without a body.
const SHORT_HEADER_BYTES: usize = 1 + 8;
/// The size of the header of a record with a body.
const LONG_HEADER_BYTES: usize = 1 + 8 + 4;

/// One unit on a lane's stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LaneRecord {
    /// A message of the sender. Frames are numbered from 1 within a session.
    Frame { sequence: u64, body: Bytes },
    /// The sender has received this many answers in total.
    Seen(u64),
    /// The receiver's response to the frame with this sequence number.
    Answer { sequence: u64, answer: FrameAnswer },
    /// The receiver has all frames up to this one.
    Received(u64),
}

/// Splits received bytes into records. It copies each body once, into its final buffer.
#[derive(Debug, Default)]
pub(crate) struct RecordDecoder {
    /// The part of the next record's header that has arrived.
    header: Vec<u8>,
    /// The part of the next record's body that has arrived.
    body: Vec<u8>,
    /// The received bytes that are not decoded yet. Bounded: holds the bytes pushed since the last
    /// record was taken.
    pieces: VecDeque<Bytes>,
    body_bytes_max: usize,
}

impl LaneRecord {
    /// Appends the whole record to `buffer`.
    pub(crate) fn encode(&self, buffer: &mut BytesMut) {
        if let Some(body) = self.encode_header(buffer) {
            buffer.extend_from_slice(body);
        }
    }

    /// Appends the record's header to `buffer`. Returns the body that must follow, if it has one.
    pub(crate) fn encode_header(&self, buffer: &mut BytesMut) -> Option<&Bytes> {
        let (kind, number, body) = match self {
            LaneRecord::Frame { sequence, body } => (FRAME, sequence, Some(body)),
            LaneRecord::Seen(answers) => (SEEN, answers, None),
            LaneRecord::Answer { sequence, answer: FrameAnswer::Given(body) } => {
                (ANSWER, sequence, Some(body))
            }
            LaneRecord::Answer { sequence, answer: FrameAnswer::Abandoned } => {
                (ABANDONED, sequence, None)
            }
            LaneRecord::Received(sequence) => (RECEIVED, sequence, None),
        };

        buffer.put_u8(kind);
        buffer.put_u64(*number);
        if let Some(body) = body {
            // Bodies over the limit are rejected before they get here. The limit fits into four
            // bytes.
            buffer.put_u32(u32::try_from(body.len()).unwrap_or(u32::MAX));
        }
        body
    }
}

impl RecordDecoder {
    pub(crate) fn new(body_bytes_max: usize) -> RecordDecoder {
        RecordDecoder { body_bytes_max, ..RecordDecoder::default() }
    }

    /// Adds received bytes.
    pub(crate) fn push(&mut self, piece: Bytes) {
        if !piece.is_empty() {
            self.pieces.push_back(piece);
        }
    }

    /// Returns the next record if it has arrived completely.
    pub(crate) fn next_record(&mut self) -> Result<Option<LaneRecord>, LaneBroken> {
        let RecordDecoder { header, body, pieces, .. } = self;
        // The kind is the first byte of the record, which an earlier call may have moved to
        // `header`.
        let Some(&kind) = header.first().or_else(|| pieces.front()?.first()) else {
            return Ok(None);
        };
        let header_bytes = match kind {
            FRAME | ANSWER => LONG_HEADER_BYTES,
            SEEN | ABANDONED | RECEIVED => SHORT_HEADER_BYTES,
            _ => return Err(LaneBroken("unknown record type")),
        };
        if !fill(header, header_bytes, pieces) {
            return Ok(None);
        }

        let mut fields = &header[1..];
        // A sequence number, or in `SEEN` the number of answers.
        let sequence = fields.get_u64();
        // A short header has no length.
        let length = fields.try_get_u32().unwrap_or(0) as usize;
        if length > self.body_bytes_max {
            return Err(LaneBroken("the body exceeds the size limit"));
        }
        if !fill(body, length, pieces) {
            return Ok(None);
        }

        header.clear();
        let body = Bytes::from(std::mem::take(body));
        Ok(Some(match kind {
            FRAME => LaneRecord::Frame { sequence, body },
            ANSWER => LaneRecord::Answer { sequence, answer: FrameAnswer::Given(body) },
            ABANDONED => LaneRecord::Answer { sequence, answer: FrameAnswer::Abandoned },
            SEEN => LaneRecord::Seen(sequence),
            // Only `RECEIVED` is left: other kinds were rejected above.
            _ => LaneRecord::Received(sequence),
        }))
    }
}

/// Moves bytes from `pieces` to `part` until it has this length. Returns whether there were enough.
fn fill(part: &mut Vec<u8>, length: usize, pieces: &mut VecDeque<Bytes>) -> bool {
    part.reserve_exact(length - part.len());
    while part.len() < length {
        let Some(piece) = pieces.front_mut() else { return false };
        let taken = piece.len().min(length - part.len());
        part.extend_from_slice(&piece[..taken]);
        piece.advance(taken);
        pieces.pop_front_if(|piece| piece.is_empty());
    }
    true
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn records() -> impl Strategy<Value = Vec<LaneRecord>> {
        let body = || proptest::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from);
        let record = prop_oneof![
            (any::<u64>(), body())
                .prop_map(|(sequence, body)| LaneRecord::Frame { sequence, body }),
            any::<u64>().prop_map(LaneRecord::Seen),
            (any::<u64>(), body()).prop_map(|(sequence, body)| LaneRecord::Answer {
                sequence,
                answer: FrameAnswer::Given(body)
            }),
            any::<u64>().prop_map(|sequence| LaneRecord::Answer {
                sequence,
                answer: FrameAnswer::Abandoned
            }),
            any::<u64>().prop_map(LaneRecord::Received),
        ];
        proptest::collection::vec(record, 0..20)
    }

    proptest! {
        #[test]
        fn records_are_decoded_from_chunks_of_any_size(records in records(), cut in 1_usize..50) {
            let mut wire = BytesMut::new();
            for record in &records {
                record.encode(&mut wire);
            }
            let mut decoder = RecordDecoder::new(40);
            let mut decoded = Vec::new();
            for piece in wire.chunks(cut) {
                decoder.push(Bytes::copy_from_slice(piece));
                while let Some(record) = decoder.next_record().unwrap() {
                    decoded.push(record);
                }
            }
            prop_assert_eq!(decoded, records);
        }

        #[test]
        fn random_bytes_never_cause_a_panic(bytes: Vec<u8>) {
            let mut decoder = RecordDecoder::new(40);
            decoder.push(bytes.into());
            while let Ok(Some(_)) = decoder.next_record() {}
        }
    }

    #[test]
    fn a_length_over_the_limit_is_rejected_before_the_body_arrives() {
        let mut decoder = RecordDecoder::new(40);
        decoder.push(vec![FRAME, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 41].into());
        assert_eq!(decoder.next_record(), Err(LaneBroken("the body exceeds the size limit")));
    }

    #[test]
    fn an_unknown_record_type_is_rejected() {
        let mut decoder = RecordDecoder::new(40);
        decoder.push(vec![9].into());
        assert_eq!(decoder.next_record(), Err(LaneBroken("unknown record type")));
    }
}
