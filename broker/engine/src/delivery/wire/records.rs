//! Converts the records for a standby to and from Protocol Buffers.
//!
//! A *standby* is the node that keeps a copy of a connection. The connection's owner sends it a
//! numbered *record* for each change, such as a new message or an acknowledgement.

use std::time::{Duration, Instant};

use bytes::Bytes;
use posthorn_proto::cluster::v1 as wire;
use posthorn_proto::cluster::v1::owner_request::Command as WireCommand;
use posthorn_proto::cluster::v1::standby_record::Record as WireRecord;
use posthorn_session::messages::awaited::AwaitedMessage;
use posthorn_session::protocol::ClientRequest;
use posthorn_session::record::{
    CopyRecord, MessageRecord, NumberedRecord, Record, RejectedRecords, RequestState, SwapRecord,
};
use posthorn_types::ids::NodeRun;
use posthorn_types::message::frame::SharedFrame;
use posthorn_types::message::idempotency::{Fingerprint, IdempotencyKey};
use posthorn_types::message::websocket::{Message, MessageKind};
use prost::Message as _;

use super::packed::{Packer, Unpacker};
use super::{
    decode_id, decode_position, decode_publication, decode_run, encode_command, encode_id,
    encode_position, encode_publication, encode_run, optional,
};

/// Encodes a request with records for a standby. `records` may be empty, if the sender only needs
/// the standby's response.
pub fn encode_records(standby: NodeRun, owner: NodeRun, records: &[NumberedRecord]) -> Bytes {
    let now = Instant::now();
    let mut last_payload = Bytes::new();
    let mut packer = Packer::default();
    let is_packed = |numbered: &NumberedRecord| matches!(numbered.record, Record::Message(_));

    // Consecutive messages form one chunk, which is *packed* into a single compact record. Every
    // other record is a chunk by itself.
    let chunks = records.chunk_by(|first, second| is_packed(first) && is_packed(second));
    let encoded = chunks.map(|chunk| {
        if !is_packed(&chunk[0]) {
            return encode_record(now, &chunk[0], &mut last_payload);
        }
        let packed = packer.pack(chunk, |message| encode_message(now, message, &mut last_payload));
        wire::StandbyRecord { record: Some(WireRecord::Packed(packed)), ..Default::default() }
    });

    let records =
        wire::StandbyRecords { owner: Some(encode_run(owner)), records: encoded.collect() };
    encode_command(standby, WireCommand::Records(records))
}

/// Returns the owner and its records. `None` if they are malformed.
pub fn decode_records(records: wire::StandbyRecords) -> Option<(NodeRun, Vec<NumberedRecord>)> {
    let now = Instant::now();
    let mut last_payload = Bytes::new();
    let mut unpacker = Unpacker::default();
    let mut decoded = Vec::with_capacity(records.records.len());
    for record in records.records {
        match record.record {
            Some(WireRecord::Packed(messages)) => {
                let decode = |message| decode_message(now, message, &mut last_payload);
                unpacker.unpack(messages, decode, &mut decoded)?;
            }
            _ => decoded.push(decode_record(now, record, &mut last_payload)?),
        }
    }
    Some((decode_run(records.owner?), decoded))
}

/// Encodes one record.
///
/// `PassedOver`, `Permit` and `Request` are each sent as an acknowledgement of 0, which changes
/// nothing, with a further field.
fn encode_record(
    now: Instant,
    numbered: &NumberedRecord,
    last_payload: &mut Bytes,
) -> wire::StandbyRecord {
    let mut encoded = wire::StandbyRecord {
        connection_id: encode_id(numbered.connection),
        number: numbered.number,
        ..Default::default()
    };
    encoded.record = Some(match &numbered.record {
        Record::PassedOver(id) => {
            encoded.passed_over = Some(encode_publication(*id));
            WireRecord::Acknowledged(0)
        }
        Record::Permit(duration) => {
            encoded.permit_ms = Some(duration.as_micros().div_ceil(1000) as u64);
            WireRecord::Acknowledged(0)
        }
        Record::Request(request, state) => {
            encoded.request = Some(encode_request(request, state));
            WireRecord::Acknowledged(0)
        }
        Record::Copy(copy) => WireRecord::Copy(encode_copy(copy)),
        Record::Message(message) => WireRecord::Message(encode_message(now, message, last_payload)),
        Record::Awaited(message) => WireRecord::Awaited(wire::AwaitedMessage {
            number: message.number,
            position: Some(encode_position(message.position)),
        }),
        Record::Acknowledged(number) => WireRecord::Acknowledged(*number),
        Record::Succeeded(ack_id) => WireRecord::Succeeded(*ack_id),
        Record::State(state) => WireRecord::State(state.clone()),
        Record::HandOver => WireRecord::HandOver(wire::Empty {}),
        Record::Swap(swap) => WireRecord::Swap(wire::SwapRecord {
            written: swap.written,
            position: swap.position,
            keeps_copy: swap.keeps_copy,
        }),
        Record::End => WireRecord::End(wire::Empty {}),
    });
    encoded
}

fn decode_record(
    now: Instant,
    record: wire::StandbyRecord,
    last_payload: &mut Bytes,
) -> Option<NumberedRecord> {
    let wire::StandbyRecord { connection_id, number, record, permit_ms, request, passed_over } =
        record;
    let connection = decode_id(&connection_id)?;
    let record = match record? {
        WireRecord::Copy(copy) => Record::Copy(Box::new(decode_copy(copy)?)),
        WireRecord::Message(message) => {
            Record::Message(Box::new(decode_message(now, message, last_payload)?))
        }
        // A further field turns an acknowledgement into another kind of record: see
        // `encode_record`.
        WireRecord::Acknowledged(number) => match (permit_ms, request, passed_over) {
            (Some(ms), ..) => Record::Permit(Duration::from_millis(ms)),
            (None, Some(request), _) => decode_request(request),
            (None, None, Some(id)) => Record::PassedOver(decode_publication(id)?),
            (None, None, None) => Record::Acknowledged(number),
        },
        WireRecord::Awaited(wire::AwaitedMessage { number, position }) => {
            let position = decode_position(position?);
            Record::Awaited(Box::new(AwaitedMessage { number, position }))
        }
        WireRecord::Succeeded(ack_id) => Record::Succeeded(ack_id),
        WireRecord::State(state) => Record::State(state),
        WireRecord::HandOver(wire::Empty {}) => Record::HandOver,
        WireRecord::Swap(wire::SwapRecord { written, position, keeps_copy }) => {
            Record::Swap(SwapRecord { written, position, keeps_copy })
        }
        WireRecord::End(wire::Empty {}) => Record::End,
        // `decode_records` unpacks these itself.
        WireRecord::Packed(_) => return None,
    };
    Some(NumberedRecord { connection, number, record })
}

/// Encodes a standby's response: the connection and number of each record that it has rejected.
pub fn encode_rejected(rejected: &RejectedRecords) -> Bytes {
    let refused = rejected.iter().map(|(connection, number)| wire::RefusedRecord {
        connection_id: encode_id(*connection),
        number: *number,
    });
    wire::StandbyReply { refused: refused.collect() }.encode_to_vec().into()
}

/// Decodes a standby's response. Returns `None` if it is malformed.
pub fn decode_rejected(response: &Bytes) -> Option<RejectedRecords> {
    let response = wire::StandbyReply::decode(&response[..]).ok()?;
    let refused = response.refused.iter();
    refused.map(|record| Some((decode_id(&record.connection_id)?, record.number))).collect()
}

/// Encodes the state of a client's request, with its reply if that is kept.
fn encode_request(request: &ClientRequest, state: &RequestState) -> wire::RequestRecord {
    let (name, number) = match request {
        ClientRequest::Numbered(number) => (None, *number),
        ClientRequest::Named(name) => (Some(name.to_string()), 0),
    };
    let reply = match state {
        RequestState::Kept(reply) => Some(reply),
        RequestState::Open | RequestState::Written => None,
    };
    wire::RequestRecord {
        name,
        number,
        is_written: *state == RequestState::Written,
        answer: reply.map(|reply| reply.payload.clone()),
        is_text: reply.is_some_and(|reply| reply.kind == MessageKind::Text),
    }
}

fn decode_request(record: wire::RequestRecord) -> Record {
    let wire::RequestRecord { name, number, is_written, answer: reply, is_text } = record;
    let request = match name {
        Some(name) => ClientRequest::Named(name.into()),
        None => ClientRequest::Numbered(number),
    };
    let kind = if is_text { MessageKind::Text } else { MessageKind::Binary };
    let state = match reply {
        _ if is_written => RequestState::Written,
        // Copy the reply. A slice of the received buffer would keep all of that buffer in memory.
        Some(reply) => RequestState::Kept(Message::new(kind, Bytes::copy_from_slice(&reply))),
        None => RequestState::Open,
    };
    Record::Request(request, state)
}

fn encode_copy(copy: &CopyRecord) -> wire::CopyRecord {
    let CopyRecord { context, state, last, received, published_keys, keys } = copy;
    let published_keys = published_keys
        .iter()
        .map(|(key, age)| wire::PublishedKey { key: *key, age_ms: age.as_millis() as u64 });
    let keys = keys.iter().map(|(key, fingerprint, age)| encode_key(key, *fingerprint, *age));
    wire::CopyRecord {
        context: context.clone(),
        state: state.clone(),
        last: *last,
        received: received.iter().copied().map(encode_publication).collect(),
        keys: keys.collect(),
        published_keys: published_keys.collect(),
    }
}

fn decode_copy(copy: wire::CopyRecord) -> Option<CopyRecord> {
    let wire::CopyRecord { context, state, last, received, keys, published_keys } = copy;
    let published_keys =
        published_keys.iter().map(|key| (key.key, Duration::from_millis(key.age_ms))).collect();
    let keys = keys.iter().map(decode_key).collect::<Option<_>>()?;
    let received = received.into_iter().map(decode_publication).collect::<Option<_>>()?;
    Some(CopyRecord { context, state, last, received, published_keys, keys })
}

fn encode_key(key: &IdempotencyKey, fingerprint: Fingerprint, age: Duration) -> wire::UsedKey {
    wire::UsedKey {
        key: Bytes::copy_from_slice(key.as_bytes()),
        fingerprint: fingerprint.message,
        age_ms: age.as_millis() as u64,
        details: fingerprint.details,
    }
}

fn decode_key(used: &wire::UsedKey) -> Option<(IdempotencyKey, Fingerprint, Duration)> {
    let key = IdempotencyKey::try_from(&*used.key).ok()?;
    let fingerprint = Fingerprint { message: used.fingerprint, details: used.details };
    Some((key, fingerprint, Duration::from_millis(used.age_ms)))
}

/// Encodes a message. If it shares its payload with the previous one, which is `last_payload`, the
/// payload is left out. So a message to many connections is sent once.
fn encode_message(
    now: Instant,
    message: &MessageRecord,
    last_payload: &mut Bytes,
) -> wire::MessageRecord {
    let MessageRecord {
        number,
        frame,
        expires_at,
        publication,
        key,
        position,
        frame_name,
        acknowledged: _,
    } = message;
    let Message { kind, payload, .. } = frame.message();
    // Compare addresses instead of contents: only a payload in the same memory counts as shared.
    let repeats_payload = !payload.is_empty()
        && payload.as_ptr() == last_payload.as_ptr()
        && payload.len() == last_payload.len();
    last_payload.clone_from(payload);

    let expires_in = expires_at.map(|expires_at| expires_at.saturating_duration_since(now));
    wire::MessageRecord {
        number: *number,
        payload: if repeats_payload { Bytes::new() } else { payload.clone() },
        repeats_payload,
        frame_name: *frame_name,
        is_text: *kind == MessageKind::Text,
        fields_at: frame.fields_at() as u32,
        expires_in_ms: expires_in.map(|expires_in| expires_in.as_millis() as u64),
        publication: publication.map(encode_publication),
        position: position.map(encode_position),
        key: key.map(|(key, fingerprint)| encode_key(&key, fingerprint, Duration::ZERO)),
    }
}

/// Decodes a message. `last_payload` is the payload of the previous one, which it may repeat.
fn decode_message(
    now: Instant,
    message: wire::MessageRecord,
    last_payload: &mut Bytes,
) -> Option<MessageRecord> {
    if !message.repeats_payload {
        *last_payload = message.payload;
    }
    let kind = if message.is_text { MessageKind::Text } else { MessageKind::Binary };
    let frame = Message::new(kind, last_payload.clone());
    let publication = optional(message.publication, decode_publication)?;
    let key = optional(message.key.as_ref(), decode_key)?;
    Some(MessageRecord {
        number: message.number,
        frame: SharedFrame::new(frame, message.fields_at as usize)?,
        expires_at: message.expires_in_ms.map(|expires_in| now + Duration::from_millis(expires_in)),
        publication,
        key: key.map(|(key, fingerprint, _age)| (key, fingerprint)),
        position: message.position.map(decode_position),
        // Only the packed form carries this number, and `Unpacker` fills it in.
        acknowledged: 0,
        frame_name: message.frame_name,
    })
}

#[cfg(test)]
mod tests {
    use posthorn_types::ids::{ConnectionId, NodeId};
    use posthorn_types::message::publication::PublicationId;
    use posthorn_types::message::topic::TopicId;

    use super::*;

    const RUN: NodeRun = NodeRun { node: NodeId(1), incarnation: 2 };

    #[test]
    fn a_message_to_many_connections_is_sent_once() {
        let frame = frame("x");
        let records: Vec<_> = (0..10).map(|id| record(id, &frame, 0)).collect();
        assert!(size_of_encoded(&records) < 2000);
    }

    #[test]
    fn the_messages_of_a_round_are_packed_and_keep_their_place_among_other_records() {
        let frames = [frame("x"), frame("y")];
        let of_member = |id| [record(id, &frames[0], id.into()), record(id, &frames[1], 0)];
        let mut records: Vec<_> = (0..100).flat_map(of_member).collect();
        assert!(size_of_encoded(&records) < 2200 + 200 * 21);
        records
            .iter_mut()
            .step_by(3)
            .for_each(|numbered| numbered.record = Record::Acknowledged(3));
        assert!(size_of_encoded(&records) < 2200 + 200 * 30);
    }

    fn frame(letter: &str) -> SharedFrame {
        let text = format!(r#"{{"data":"{}"}}"#, letter.repeat(1000));
        SharedFrame::new(Message::text(text), 1).expect("it is a JSON object")
    }

    fn record(id: u8, frame: &SharedFrame, acknowledged: u64) -> NumberedRecord {
        let publication =
            PublicationId { publisher: RUN, topic: TopicId(3), number: 4, key: Some(5) };
        let message = MessageRecord {
            number: u64::from(id) + 7,
            frame: frame.clone(),
            expires_at: None,
            publication: Some(publication),
            key: None,
            position: None,
            acknowledged,
            frame_name: 0,
        };
        let record = Record::Message(Box::new(message));
        NumberedRecord {
            connection: ConnectionId::from_random([id; 16]),
            number: id.into(),
            record,
        }
    }

    /// Returns the size of the encoded records, and checks that they are decoded as they were.
    fn size_of_encoded(records: &[NumberedRecord]) -> usize {
        let encoded = encode_records(RUN, RUN, records);
        let request = wire::OwnerRequest::decode(encoded.clone()).expect("it is valid");
        let Some(WireCommand::Records(batch)) = request.command else { panic!("no records") };
        let (owner, decoded) = decode_records(batch).expect("it is valid");
        assert_eq!((owner, format!("{decoded:?}")), (RUN, format!("{records:?}")));
        encoded.len()
    }
}
