//! The methods of a session that respond to the client's requests, such as one to join a group. A
//! plain client sends no requests. The module `requests` does the work.

use std::time::Instant;

use posthorn_types::message::outcome::Outcome;
use posthorn_types::message::websocket::Message;

use crate::Session;
use crate::effects::Effects;
use crate::protocol::ClientRequest;
use crate::record::Record;
use crate::requests::responses::ClientResponses;

impl<R> Session<R> {
    /// Notes a request of the client. From now on, a client that can resume gets a response to it,
    /// at any socket and any node.
    pub fn on_request(&mut self, request: &ClientRequest, out: &mut Effects<R>) {
        self.responses(out).on_request(request);
    }

    /// Queues the response to a request. If that fails, a client that can resume gets a short
    /// response instead, which only says whether the request has succeeded. Another is closed.
    pub fn respond(
        &mut self,
        now: Instant,
        request: &ClientRequest,
        response: Message,
        out: &mut Effects<R>,
    ) -> Outcome {
        let queued = self.responses(out).respond(now, request, response);
        self.close_if_too_slow(out);
        queued
    }

    /// Notes that a request of the client has succeeded, and must not be performed again.
    pub fn on_succeeded(&mut self, ack_id: u64, out: &mut Effects<R>) {
        self.profile.on_succeeded(ack_id);
        self.queues.replicate(|| Record::Succeeded(ack_id), out);
    }

    /// The requests of a reliable client that will still get a response.
    pub fn open_requests(&self) -> Vec<ClientRequest> {
        match self.profile.pending_requests() {
            Some(pending) if self.is_reliable() => pending.open_requests(),
            Some(_) | None => Vec::new(),
        }
    }

    /// Whether a request of a reliable client has no response yet, or an unwritten one. That can
    /// outlast the request's call, because a response may wait for the standby.
    pub fn owes_responses(&self) -> bool {
        self.profile.pending_requests().is_some_and(|pending| !pending.is_empty())
    }

    pub(crate) fn responses<'s>(&'s mut self, out: &'s mut Effects<R>) -> ClientResponses<'s, R> {
        ClientResponses { queues: &mut self.queues, requester: self.profile.as_requester(), out }
    }
}
