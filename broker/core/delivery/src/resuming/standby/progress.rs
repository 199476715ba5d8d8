//! Waits for a client on behalf of its connection's former owner, which has a publisher waiting.
//! `local/moved_members` sends the request.

use std::sync::Arc;

use posthorn_types::ids::ConnectionId;
use posthorn_types::message::outcome::CommandOutcome;
use posthorn_types::queues::outbox::Progress;

use crate::host::{BoxThen, Host};
use crate::local::registry::ConnectionRegistry;
use crate::peers::rpc::{ProgressWait, Reply, Verdict};
use crate::resuming::standby::copies::Copies;

/// Replies with `Done` once all messages for the client so far have reached the requested progress.
pub(crate) fn on_request<H: Host>(
    copies: &Arc<Copies<H>>,
    registry: Arc<ConnectionRegistry<H>>,
    request: &ProgressWait,
    then: BoxThen<Reply>,
) {
    let Ok(id) = ConnectionId::try_from(&request.connection[..]) else {
        return then(Verdict::Refused.into());
    };
    let progress = if request.needs_answer { Progress::Answered } else { Progress::Written };
    let wait = move || {
        let Some(handle) = registry.get(id) else { return then(Verdict::Unknown.into()) };
        let responder = Box::new(move |outcome: CommandOutcome| {
            let verdict = if outcome.is_ok() { Verdict::Done } else { Verdict::Unknown };
            then(verdict.into());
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
