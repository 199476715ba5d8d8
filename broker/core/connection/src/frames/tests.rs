//! Tests of reading and writing frames.

use proptest::prelude::*;

use super::*;

const LIMITS: FrameLimits = FrameLimits {
    message_bytes_max: Some(1000),
    frame_bytes_max: Some(400),
    fragments_max: Some(4),
};
const MASK: [u8; 4] = [7, 0, 255, 64];

#[test]
fn whole_messages_and_control_frames_are_returned_one_by_one() {
    let bytes = [
        frame(0x81, "für".as_bytes()),
        frame(0x01, &[0xc3]),
        frame(0x89, b"1"),
        frame(0x00, b""),
        frame(0x80, &[0xbc]),
        frame(0x8a, b""),
        frame(0x82, &[255; 400]),
        frame(0x88, b"\x03\xe8bye"),
        frame(0x88, b""),
    ];
    let binary = |payload: &[u8]| IncomingFrame::Message(Message::binary(payload.to_vec()));
    let text = |text| IncomingFrame::Message(Message::text(text));
    let bye = CloseFrame { code: 1000, reason: "bye".into() };
    let expected = [
        text("für"),
        IncomingFrame::Ping(b"1".to_vec()),
        text("ü"),
        IncomingFrame::Pong(Vec::new()),
        binary(&[255; 400]),
        IncomingFrame::Close(Some(bye)),
        IncomingFrame::Close(None),
    ];
    for together in [1, 2, 7, 100, 1000] {
        let mut reader = FrameReader::default();
        let mut incoming = Vec::new();
        for part in bytes.concat().chunks(together) {
            let (frames, end) = read_all(&mut reader, part);
            assert_eq!(end, Ok(0));
            incoming.extend(frames);
        }
        assert_eq!(incoming, expected, "{together} bytes at a time");
        assert!(!reader.is_unfinished());
    }
}

#[test]
fn incomplete_frames_and_messages_are_unfinished() {
    for begun in [
        &frame(0x81, b"12345")[..10],
        &frame(0x81, b"12345")[..1],
        &frame(0x01, b""),
        &frame(0x89, b"1")[..6],
    ] {
        let mut reader = FrameReader::default();
        assert_eq!(read_all(&mut reader, begun), (Vec::new(), Ok(0)));
        assert!(reader.is_unfinished(), "{begun:02x?}");
    }
}

#[test]
fn a_message_that_arrives_in_pieces_never_takes_more_than_its_size() {
    const PAYLOAD_BYTES: usize = 400;
    let bytes = frame(0x82, &[255; PAYLOAD_BYTES]);
    for together in [1, 7, 130, 195, 300] {
        let mut reader = FrameReader::default();
        for part in bytes[..bytes.len() - 1].chunks(together) {
            assert_eq!(read_all(&mut reader, part), (Vec::new(), Ok(0)));
        }
        let message = reader.unfinished.unwrap().message.unwrap();
        assert_eq!(message.payload.capacity(), PAYLOAD_BYTES, "{together} bytes at a time");
    }
}

#[test]
fn a_fault_is_detected_at_the_first_byte_that_shows_it() {
    let long = |length: u64| [vec![0x82, 0xff], length.to_be_bytes().to_vec()].concat();
    let part = frame(0x01, b"");
    for (what, before, bytes, fault_at, fault) in [
        ("unmasked", &[][..], vec![0x81, 1], 1, FrameFault::Protocol),
        ("a reserved bit", &[], frame(0xc1, b"1"), 0, FrameFault::Protocol),
        ("a reserved opcode", &[], frame(0x83, b"1"), 0, FrameFault::Protocol),
        ("a reserved control", &[], frame(0x8b, b"1"), 0, FrameFault::Protocol),
        ("a fragmented Ping", &[], frame(0x09, b"1"), 0, FrameFault::Protocol),
        ("a long Ping", &[], frame(0x89, &[0; 126]), 1, FrameFault::Protocol),
        ("a continuation of no message", &[], frame(0x80, b"1"), 0, FrameFault::Protocol),
        ("a message within another", &part, frame(0x81, b"1"), 0, FrameFault::Protocol),
        ("a length with its highest bit set", &[], long(1 << 63), 2, FrameFault::Protocol),
        ("a frame too big", &[], long(1 << 40), 9, FrameFault::TooBig),
        ("a frame a little too big", &[], frame(0x82, &[0; 401]), 3, FrameFault::TooBig),
        (
            "a message too big",
            &[frame(0x01, &[0; 400]), frame(0x00, &[0; 400])].concat(),
            frame(0x80, &[0; 201]),
            3,
            FrameFault::TooBig,
        ),
        (
            "too many fragments",
            &[&*part, &frame(0, b""), &frame(0, b""), &frame(0, b"")].concat(),
            frame(0x80, b""),
            1,
            FrameFault::TooManyFragments,
        ),
        ("not a character", &[], frame(0x01, &[0xff, 0]), 6, FrameFault::NotUtf8),
        ("half a character", &[], frame(0x81, &[0xc3]), 6, FrameFault::NotUtf8),
        ("half a code", &[], frame(0x88, &[3]), 6, FrameFault::Protocol),
        ("a reserved code", &[], frame(0x88, &[3, 0xed]), 7, FrameFault::Protocol),
    ] {
        let mut reader = FrameReader::default();
        assert_eq!(read_all(&mut reader, before), (Vec::new(), Ok(0)), "{what}");
        let (earlier, at) = bytes.split_at(fault_at);
        assert_eq!(read_all(&mut reader, earlier), (Vec::new(), Ok(0)), "{what}");
        assert_eq!(read_all(&mut reader, &at[..1]), (Vec::new(), Err(fault)), "{what}");
    }
}

#[test]
fn the_first_frame_shows_whether_a_message_is_compressed() {
    let bytes = [frame(0x41, b"\xff"), frame(0x89, b""), frame(0x80, b"1"), frame(0x81, b"1")];
    let bytes = [bytes.concat(), frame(0xc2, b"")].concat();
    let (incoming, _) = read_compressed(&mut FrameReader::default(), &bytes);
    let expected = [
        IncomingFrame::Ping(Vec::new()),
        IncomingFrame::Message(Message::text("Text of 2 bytes")),
        IncomingFrame::Message(Message::text("1")),
        IncomingFrame::Message(Message::text("Binary of 0 bytes")),
    ];
    assert_eq!(incoming, expected);
    for reserved in
        [frame(0xa1, b"1"), frame(0xc9, b"1"), [frame(1, b"1"), frame(0xc0, b"1")].concat()]
    {
        let (_, end) = read_compressed(&mut FrameReader::default(), &reserved);
        assert_eq!(end, Err(FrameFault::Protocol), "{reserved:02x?}");
    }
}

#[test]
fn huge_frames_are_rejected_even_without_limits() {
    let none = FrameLimits::default();
    let mut announced = &[0x82, 0xff, 0, 0, 1, 0, 0, 0, 0, 0][..];
    let read = FrameReader::default().read(&none, &mut announced, None);
    assert_eq!(read, Err(FrameFault::TooBig));
    let mut reader = FrameReader::default();
    for _ in 0..10_000 {
        let fragment = frame(if reader.is_unfinished() { 0 } else { 1 }, b"");
        assert_eq!(reader.read(&none, &mut &*fragment, None), Ok(None));
    }
}

#[test]
fn written_frames_can_be_read() {
    for length in [0, 125, 126, 65_535, 65_536] {
        let payload = vec![b'x'; length];
        let mut buffer = Vec::new();
        begin_message(&mut buffer, MessageKind::Binary, false, payload.len());
        buffer.extend(&payload);
        let header = buffer.len() - length;
        // A client would send it masked.
        buffer[1] |= 0x80;
        buffer.splice(header..header, [0; 4]);
        let limits = FrameLimits::default();
        let read = FrameReader::default().read(&limits, &mut &*buffer, None);
        let message = IncomingFrame::Message(Message::binary(payload));
        assert_eq!(read, Ok(Some(message)), "{length}");
    }
}

proptest! {
    #[test]
    fn the_result_does_not_depend_on_how_bytes_are_split(
        bytes in prop::collection::vec(prop_oneof![
            Just(0x81_u8), Just(0x01), Just(0x00), Just(0x80), Just(0x89), Just(0xfe), any::<u8>()
        ], 0..200),
        pieces in prop::collection::vec(1..20_usize, 200),
    ) {
        let mut reader = FrameReader::default();
        let (expected, end) = read_all(&mut reader, &bytes);
        let mut split_reader = FrameReader::default();
        let mut rest = &*bytes;
        let mut incoming = Vec::new();
        let mut split_end = Ok(0);
        for piece in pieces {
            let (part, after) = rest.split_at(piece.min(rest.len()));
            let (frames, end) = read_all(&mut split_reader, part);
            incoming.extend(frames);
            rest = after;
            split_end = end;
            if end.is_err() {
                break;
            }
        }
        prop_assert_eq!(incoming, expected);
        prop_assert_eq!(split_end, end);
        prop_assert!(end.is_err() || split_reader.is_unfinished() == reader.is_unfinished());
    }
}

/// Stands in for decompression: returns a text that describes the payload.
fn decompress(kind: MessageKind, payload: &[u8]) -> Result<Message, FrameFault> {
    Ok(Message::text(format!("{kind:?} of {} bytes", payload.len())))
}

/// The frames that were read, and either how many bytes are left or why there are no more frames.
type ReadOutcome = (Vec<IncomingFrame>, Result<usize, FrameFault>);

fn read_all(reader: &mut FrameReader, bytes: &[u8]) -> ReadOutcome {
    read_with(reader, bytes, false)
}

fn read_compressed(reader: &mut FrameReader, bytes: &[u8]) -> ReadOutcome {
    read_with(reader, bytes, true)
}

fn read_with(reader: &mut FrameReader, mut bytes: &[u8], may_compress: bool) -> ReadOutcome {
    let mut incoming = Vec::new();
    loop {
        match reader.read(&LIMITS, &mut bytes, may_compress.then_some(&mut decompress)) {
            Ok(Some(next)) => incoming.push(next),
            Ok(None) => return (incoming, Ok(bytes.len())),
            Err(fault) => return (incoming, Err(fault)),
        }
    }
}

/// Encodes a client's masked frame. `first` is its first byte, with the flags and the opcode.
fn frame(first: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = vec![first];
    match payload.len() {
        length @ 0..126 => frame.push(0x80 | length as u8),
        length => {
            frame.push(0x80 | 126);
            frame.extend((length as u16).to_be_bytes());
        }
    }
    frame.extend(MASK);
    frame.extend(payload.iter().zip(MASK.iter().cycle()).map(|(byte, mask)| byte ^ mask));
    frame
}
