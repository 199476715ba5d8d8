//! Passes the requests of other nodes to the parts that handle them.

use bytes::Bytes;
use posthorn_core::message::outcome::{CommandResult, DeliverError, Outcome};

use crate::delivery::wire::answers::{encode_answer, encode_reached, malformed_answer};
use crate::delivery::wire::records::encode_refused;
use crate::delivery::wire::{PeerRequest, decode_request};
use crate::fabric::{PeerIdentity, PeerStream, PostService, Reply};
use crate::gateway::Gateway;

impl PostService for Gateway {
    fn on_frame(&self, _from: &PeerIdentity, frame: Bytes, reply: Reply) {
        let Ok((run, request)) = decode_request(frame) else {
            return reply.send(malformed_answer());
        };
        match request {
            PeerRequest::Connection(request) => {
                let responder = Box::new(|answered| reply.send(encode_answer(&answered)));
                self.delivery.on_request(run, &request, responder);
            }
            PeerRequest::Audience(spread) => {
                let then = |reached| match reached {
                    Ok(reached) => reply.send(encode_reached(&reached)),
                    Err(error) => send(reply, Err(error)),
                };
                self.delivery.on_spread(run, &spread, Box::new(then));
            }
            PeerRequest::Presence(request) => {
                send(reply, self.presence.watches.on_request(run, request));
            }
            PeerRequest::Records(owner, records) => {
                let then = |refused| reply.send(encode_refused(&refused));
                self.delivery.on_records(owner, records, then);
            }
            PeerRequest::Question(question) => {
                self.delivery.on_question(run, question, |own| reply.send(own));
            }
            PeerRequest::Flush(to) => self.delivery.on_flush(to, |is_done: bool| {
                send(reply, is_done.then_some(()).ok_or(DeliverError::Unknown));
            }),
        }
    }

    fn on_client(&self, _from: &PeerIdentity, stream: PeerStream) {
        // If the queue is full, the client tries again.
        let _ = self.relayed.0.try_send(stream);
    }
}

fn send(reply: Reply, outcome: Outcome) {
    reply.send(encode_answer(&outcome.map(|()| CommandResult::Done)));
}
