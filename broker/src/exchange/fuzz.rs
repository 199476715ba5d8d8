//! The check of requests, answers and records between nodes, for `fuzz`.

use bytes::Bytes;
use posthorn_core::connection::message::Message;
use posthorn_core::connection::outbox::Progress;
use posthorn_core::gateway::event::connection_info::ConnectionInfo;
use posthorn_core::ids::{ConnectionId, NodeId, NodeRun};
use posthorn_core::message::content::{Content, DataType};
use posthorn_core::message::topic::{Audience, Topic};
use posthorn_core::protocol::web_pubsub::downstream::{SharedFrame, Source};
use posthorn_core::protocol::web_pubsub::subprotocol::Encoding;

use crate::exchange::answers::{decode_answer, decode_outcome, decode_reached};
use crate::exchange::copying::CopiedState;
use crate::exchange::records::{self, MessageRecord, Numbered, Record};
use crate::exchange::request::{AudienceCommand, AudienceRequest, PeerRequest};
use crate::exchange::wire::{self, decode_request};

const RUN: NodeRun = NodeRun { node: NodeId(1), incarnation: 1 };
const ID: ConnectionId = ConnectionId::from_random([1; 16]);

/// Also does the first things that a node does with the result.
pub(crate) fn message(input: &[u8]) {
    let input = Bytes::copy_from_slice(input);
    drop((decode_answer(ID, input.clone()), decode_outcome(&input), decode_reached(RUN, &input)));
    drop((records::decode_refused(&input), serde_json::from_slice::<CopiedState>(&input)));
    ConnectionInfo::peek_stage(&input);
    if let Ok(info) = ConnectionInfo::decode(ID, &input) {
        assert_eq!(ConnectionInfo::decode(ID, &info.encode()), Ok(info));
    }
    match decode_request(input) {
        Ok((_, PeerRequest::Audience(request, _))) => {
            if let AudienceCommand::Publish { content, .. } = &request.command {
                for encoding in [Encoding::Json, Encoding::Protobuf] {
                    SharedFrame::new(encoding, Source::Server, content).numbered(1);
                }
            }
        }
        Ok((standby, PeerRequest::Records(owner, all))) => {
            for numbered in &all {
                if let Record::Message(message) = &numbered.record {
                    message.frame.numbered(message.number);
                }
            }
            assert!(decode_request(records::encode_records(standby, owner, all.iter())).is_ok());
        }
        Ok(_) | Err(_) => (),
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let frame = SharedFrame::from_parts(Message::text("{\"a\":1}"), 1).expect("it is that long");
    let message =
        MessageRecord { number: 1, frame, expires_at: None, publication: None, key: None };
    let all = [Record::Message(Box::new(message)), Record::State("{}".into()), Record::HandOver];
    let all = all.map(|record| Numbered { connection: ID, number: 1, record });
    let publish = AudienceRequest {
        topic: Topic {
            api: "api".into(),
            stage: "dev".into(),
            audience: Audience::Group("room".into()),
        },
        except: [ID].into(),
        filter: "userId eq 'ann'".parse().ok(),
        command: AudienceCommand::Publish {
            content: Content::new(DataType::Text, "hi"),
            from_user: Some("ann".into()),
            progress: Progress::Accepted,
            trace: None,
        },
        taken_over_after: None,
    };
    // Protocol buffers may be concatenated, and the later command counts.
    let publish =
        [wire::encode_flush(RUN, RUN), wire::encode_audience_request(&publish)].concat().into();
    [records::encode_records(RUN, RUN, all.iter()), wire::encode_flush(RUN, RUN), publish]
        .map(Vec::from)
        .into()
}
