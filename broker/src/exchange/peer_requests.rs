//! Passes the requests of other nodes to the parts that handle them.

use bytes::Bytes;

use crate::exchange::Gateway;
use crate::exchange::answers::{encode_answer, encode_reached, malformed_answer};
use crate::exchange::outcome::{CommandResult, DeliverError, Responder, Unavailable};
use crate::exchange::request::PeerRequest;
use crate::exchange::wire::decode_request;
use crate::fabric::{PeerIdentity, PeerStream, PostService, Reply};

impl PostService for Gateway {
    fn on_frame(&self, _from: &PeerIdentity, frame: Bytes, reply: Reply) {
        match decode_request(frame) {
            Ok((owner, PeerRequest::Connection(request))) => {
                let responder: Responder =
                    Box::new(move |answered| reply.send(encode_answer(&answered)));
                self.outbound.on_request(owner, request, responder);
            }
            Ok((owner, PeerRequest::Audience(request, publication))) => {
                match self.audiences.run_for(&request) {
                    Some(run) if run == owner => {
                        let respond = move |reached| reply.send(encode_reached(&reached));
                        self.fan_out.apply(run, &request, publication, respond);
                    }
                    Some(_) | None => {
                        let error = DeliverError::Unavailable(Unavailable::Fenced);
                        reply.send(encode_answer(&Err(error)));
                    }
                }
            }
            Ok((owner, PeerRequest::Presence(request))) => {
                let done = self.presence.on_request(owner, request);
                reply.send(encode_answer(&done.map(|()| CommandResult::Done)));
            }
            Ok((_, PeerRequest::Records(owner, records))) => self.on_records(owner, records, reply),
            Ok((_, PeerRequest::Flush(to))) => {
                let protector = self.protector.clone();
                tokio::spawn(async move {
                    let done = protector.on_flush(to).await;
                    let done =
                        if done { Ok(CommandResult::Done) } else { Err(DeliverError::Unknown) };
                    reply.send(encode_answer(&done));
                });
            }
            Err(_) => reply.send(malformed_answer()),
        }
    }

    fn on_client(&self, _from: &PeerIdentity, stream: PeerStream) {
        // If the queue is full, the client tries again.
        let _ = self.relayed.0.try_send(stream);
    }
}
