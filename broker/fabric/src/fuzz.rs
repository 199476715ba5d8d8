//! The check of a lane's records, for `fuzz`.

use bytes::{Bytes, BytesMut};

use super::lane::{Answer, Record, RecordDecoder};

/// The records that were read encode to the bytes that they were read from.
pub fn lane(input: &[u8]) {
    let (mut decoder, mut encoded) = (RecordDecoder::new(1000), BytesMut::new());
    for piece in input.chunks(11) {
        decoder.push(piece);
        while let Ok(Some(record)) = decoder.next_record() {
            record.encode(&mut encoded);
        }
    }
    assert!(input.starts_with(&encoded));
}

pub fn seeds() -> Vec<Vec<u8>> {
    let (body, mut encoded) = (Bytes::from("body"), BytesMut::new());
    let answer = Record::Answer { sequence: 1, answer: Answer::Given(body.clone()) };
    for record in [Record::Frame { sequence: 1, body }, Record::Seen(1), answer] {
        record.encode(&mut encoded);
    }
    vec![encoded.into()]
}
