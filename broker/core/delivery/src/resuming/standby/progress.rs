//! Waits for a client on behalf of its connection's former owner, which has a publisher waiting.
//! `local/moved_members` sends the request.

use std::sync::Arc;

use posthorn_types::ids::ConnectionId;
use posthorn_types::message::outcome::{CommandOutcome, DeliverError};
use posthorn_types::queues::outbox::Progress;

use crate::host::{BoxThen, Host};
use crate::local::LocalConnections;
use crate::peers::rpc::{ProgressWait, Reply, Verdict};
use crate::resuming::standby::copies::Copies;

/// Replies with `Done` once all messages for the client so far have reached the requested progress.
pub(crate) fn on_request<H: Host>(
    copies: &Arc<Copies<H>>,
    local: Arc<LocalConnections<H>>,
    request: &ProgressWait,
    then: BoxThen<Reply>,
) {
    let Ok(id) = ConnectionId::try_from(&request.connection[..]) else {
        return then(Verdict::Refused.into());
    };
    let progress = if request.needs_answer { Progress::Answered } else { Progress::Written };
    let wait = move || {
        let moved_members = local.moved_members.clone();
        let reply = |has_reached: bool| {
            let verdict = if has_reached { Verdict::Done } else { Verdict::Unknown };
            then(verdict.into());
        };
        // The connection may have moved again.
        let Some(handle) = local.registry.get(id) else {
            return moved_members.wait(id, progress, reply);
        };
        let responder = Box::new(move |outcome: CommandOutcome| match outcome {
            Err(DeliverError::MOVED) => moved_members.wait(id, progress, reply),
            outcome => reply(outcome.is_ok()),
        });
        handle.with(|session, out| session.wait_for_all(progress, responder, out));
    };

    // The former owner may learn of the takeover before this node has finished it.
    if copies.is_arriving(id) {
        copies.take_over(id, Box::new(|_| wait()));
    } else {
        wait();
    }
}
