//! The fuzz target for the requests, responses and records between nodes.

use bytes::Bytes;
use posthorn_session::encodings::web_pubsub::downstream::{encode_shared, numbered};
use posthorn_session::encodings::web_pubsub::subprotocol::Encoding;
use posthorn_session::profile::CopiedProfile;
use posthorn_session::record::{MessageRecord, NumberedRecord, Record};
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::{ConnectionId, NodeId, NodeRun};
use posthorn_types::message::command::{AudienceRequest, Command};
use posthorn_types::message::frame::SharedFrame;
use posthorn_types::message::post::{MessageSource, Post};
use posthorn_types::message::topic::{Audience, Topic};
use posthorn_types::message::websocket::Message;

use super::answers::{decode_outcome, decode_reached, decode_response};
use super::{PeerRequest, decode_request, encode_audience_request, encode_flush, records};

const RUN: NodeRun = NodeRun { node: NodeId(1), incarnation: 1 };
const ID: ConnectionId = ConnectionId::from_random([1; 16]);

/// Decodes the input in every format, and does the first things that a node does with the result.
pub fn message(input: &[u8]) {
    let input = Bytes::copy_from_slice(input);
    drop((decode_response(ID, input.clone()), decode_outcome(&input), decode_reached(RUN, &input)));
    drop((records::decode_rejected(&input), CopiedProfile::decode(&input)));
    ConnectionInfo::peek_stage(&input);
    if let Ok(info) = ConnectionInfo::decode(ID, &input) {
        assert_eq!(ConnectionInfo::decode(ID, &info.encode()), Ok(info));
    }
    match decode_request(input) {
        Some((_, PeerRequest::Broadcast(broadcast))) => {
            if let Some(post) = broadcast.request.command.post() {
                for encoding in [Encoding::Json, Encoding::Protobuf] {
                    numbered(
                        &encode_shared(encoding, MessageSource::Server, &post.body.content()),
                        1,
                    );
                }
            }
        }
        Some((standby, PeerRequest::Records(owner, batch))) => {
            for NumberedRecord { record, .. } in batch.iter() {
                if let Record::Message(message) = record {
                    numbered(&message.frame, message.number);
                }
            }
            assert!(decode_request(records::encode_records(standby, owner, &batch)).is_some());
        }
        Some(_) | None => (),
    }
}

/// Returns valid requests, from which the fuzzer starts.
pub fn seeds() -> Vec<Vec<u8>> {
    let frame = SharedFrame::new(Message::text("{\"a\":1}"), 1).expect("it is that long");
    let message = MessageRecord {
        number: 1,
        frame,
        expires_at: None,
        publication: None,
        key: None,
        position: None,
        acknowledged: 0,
        frame_name: 0,
    };
    let batch = [Record::Message(Box::new(message)), Record::State("{}".into()), Record::HandOver];
    let batch = batch.map(|record| NumberedRecord { connection: ID, number: 1, record });
    let publish = AudienceRequest {
        topic: Topic {
            api: "api".into(),
            stage: "dev".into(),
            audience: Audience::Group("room".into()),
        },
        except: [ID].into(),
        filter: "userId eq 'ann'".parse().ok(),
        command: Command::Post(
            Post { from_user: Some("ann".into()), ..Post::new(Message::text("hi")) }.into(),
        ),
        taken_over_after: None,
        only: None,
    };
    // Protocol buffers may be concatenated, and the later command counts.
    let publish = [encode_flush(RUN, RUN), encode_audience_request(&publish)].concat().into();
    [records::encode_records(RUN, RUN, &batch), encode_flush(RUN, RUN), publish]
        .map(Vec::from)
        .into()
}
