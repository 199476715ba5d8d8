//! The [`Handle`] of a connection, which the connection's task and all other tasks share.
//!
//! It keeps the connection's state, a `Session`, behind a lock. A session does no I/O, and only
//! returns the *effects* of each call. `Handle::with` is the one place that performs them. One such
//! effect is to call a *responder*: the callback of a caller that waits for an outcome.

mod queries;
mod replication;

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use posthorn_session::effects::Effects;
use posthorn_session::messages::budget::Budget;
use posthorn_session::messages::outgoing::{Outgoing, WhenFull};
use posthorn_session::{Queued, Session};
use posthorn_types::close::CloseCause;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::NodeRun;
use posthorn_types::message::outcome::{DeliverError, Outcome};
use posthorn_types::message::post::{Post, PostBody};
use posthorn_types::message::websocket::Message;
use posthorn_types::queues::outbox::Progress;
use posthorn_types::sync::{LockRank, Ranked};
use tracing::debug;

use crate::busiest::meter::TrafficMeter;
use crate::busiest::traffic::{Traffic, share_between};
use crate::host::{Host, Responder};
use crate::local::LocalConnections;
use crate::local::activity::Activity;
use crate::local::handle::replication::Protection;

/// A connection at this node.
pub struct Handle<H: Host> {
    pub info: ConnectionInfo,
    /// The run that has the connection. A later run of the same process may not act for it.
    pub owner: NodeRun,
    /// The host's data for the connection.
    pub attachment: H::Attachment,
    /// The connection's recent traffic. Only the connection's task may change it, after
    /// [`Handle::on_active`].
    pub meter: TrafficMeter,
    activity: Activity,
    session: Ranked<Mutex<Session<Responder>>>,
    local: Arc<LocalConnections<H>>,
}

impl<H: Host> Handle<H> {
    pub(crate) fn new(
        local: &Arc<LocalConnections<H>>,
        info: ConnectionInfo,
        owner: NodeRun,
        session: Session<Responder>,
        attachment: H::Attachment,
    ) -> Arc<Handle<H>> {
        Arc::new(Handle {
            info,
            owner,
            attachment,
            meter: TrafficMeter::default(),
            activity: Activity::new(session.copied_from()),
            session: Ranked::new(LockRank::Session, Mutex::new(session)),
            local: local.clone(),
        })
    }

    pub(crate) fn host(&self) -> &Arc<H> {
        &self.local.host
    }

    pub fn budget(&self) -> &Arc<Budget> {
        &self.local.budget
    }

    /// Locks the session, and calls `read` with it.
    pub fn read<T>(&self, read: impl FnOnce(&Session<Responder>) -> T) -> T {
        read(&self.session.lock())
    }

    /// Locks the session, calls `call` with it, and performs the effects. Responders are called
    /// after the lock is released.
    pub fn with<T>(
        self: &Arc<Self>,
        call: impl FnOnce(&mut Session<Responder>, &mut Effects<Responder>) -> T,
    ) -> T {
        let mut effects = Effects::default();
        let mut session = self.session.lock();
        // Only a connection that can move to another node is replicated.
        let protection = if session.can_move() { Some(Protection::of(&session)) } else { None };

        let result = call(&mut session, &mut effects);

        // Update the node's memory budgets with the session's new size.
        session.charge();
        session.charge_keys(&self.local.keys.budget, &self.info.endpoint.api_id);
        if let Some(before) = protection {
            self.replicate(&session, before, &mut effects);
        }
        drop(session);

        if effects.wakes {
            self.local.host.wake(self);
        }
        for (responder, outcome) in effects.responses {
            responder(outcome);
        }
        result
    }

    /// Queues a backend's message in a locked session. `responder` is called once the message has
    /// come as far as its `progress` demands, or has failed.
    pub(crate) fn queue(
        &self,
        session: &mut Session<Responder>,
        out: &mut Effects<Responder>,
        now: Instant,
        outgoing: &Outgoing<'_>,
        responder: Option<Responder>,
    ) -> Outcome {
        let accepted = session.queue(now, outgoing, out);
        // The host may want to know when the message is written to the socket.
        let observer = self.local.host.on_queued(self, outgoing, accepted);
        if let Some(observer) = observer
            && let Ok(queued @ Queued::At(_)) = accepted.map(|accepted| accepted.queued)
        {
            session.wait(queued, Progress::Written, observer, out);
        }

        match (responder, accepted) {
            // The caller does not wait for the outcome.
            (None, _) => (),
            (Some(responder), Ok(accepted)) => {
                session.wait(accepted.queued, outgoing.post.progress, responder, out);
            }
            (Some(responder), Err(error)) => {
                if outgoing.topic.is_none() {
                    debug!(connection = %self.info.connection, reason = %error, "rejecting a post");
                }
                if error == DeliverError::Gone {
                    // Report that only once no other node can continue the connection.
                    session.when_ended(responder, Err(error), out);
                } else {
                    out.respond(responder, Err(error));
                }
            }
        }
        accepted.map(drop)
    }

    /// Queues the reply to a message of the client.
    pub fn reply(self: &Arc<Self>, body: PostBody, when_full: WhenFull) -> Outcome {
        let now = self.local.host.now();
        self.with(|session, out| {
            let post = Post::from(match (session.profile.encoding(), body) {
                // A client without an encoding gets the payload as it is, so there is nothing to
                // check.
                (None, PostBody::Unchecked(message, _)) => PostBody::Encoded(message),
                (_, body) => body,
            });
            session.queue(now, &Outgoing::reply(&post).when_full(when_full), out).map(drop)
        })
    }

    /// Queues a message of the client's protocol. A client that does not read, or is away, misses
    /// it.
    pub fn send_protocol_message(self: &Arc<Self>, message: Message) -> Outcome {
        let now = self.local.host.now();
        let post = Post::from(PostBody::Encoded(message));
        self.with(|session, out| session.queue(now, &Outgoing::for_one(&post), out).map(drop))
    }

    /// Asks the connection's task to close the connection. Returns `false` if it is closing
    /// already.
    pub fn close(self: &Arc<Self>, cause: CloseCause) -> bool {
        let now = self.local.host.now();
        self.with(|session, out| session.close(now, cause, out))
    }

    /// Whether the connection accepts no more messages at this node.
    pub fn is_over(&self) -> bool {
        self.read(Session::is_over)
    }

    /// Notes that a message was sent or received. The meter's counts decay with time, so this first
    /// fades them by the time since the previous message.
    pub fn on_active(&self, now_ms: u64) {
        let before_ms = self.activity.last_message_at_ms();
        if now_ms != before_ms {
            // Fade the meter before the time changes, so that no reader takes old traffic for new.
            self.meter.fade(share_between(before_ms, now_ms));
            self.activity.on_message(now_ms);
        }
    }

    /// The connection's recent traffic, faded to `now_ms`. It takes no lock.
    pub fn recent_traffic(&self, now_ms: u64) -> Traffic {
        let remaining_share = share_between(self.activity.last_message_at_ms(), now_ms);
        self.meter.read().scaled(remaining_share)
    }
}
