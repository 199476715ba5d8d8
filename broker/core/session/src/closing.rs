//! The methods of a session that close its connection, and deliver its last messages first.
//!
//! A message may be accepted for a client before it is in the *outbox*, the queue for the socket.
//! It may still be only in a group's *history* (its stored messages), from which a slow client
//! reads later. Or it may be held until the *standby*, the node with a copy of the connection, has
//! it too. A close must not lose these messages unnoticed.
//!
//! So a closing session *catches up*: it goes on fetching from the histories, up to the newest
//! message that was accepted before the close, and waits for the held messages. Only then follow
//! the protocol's closing message and the Close frame. A client that does not get that far is
//! closed with [`CloseFrame::missed_messages`], or loses its socket without a Close frame.
//!
//! A session is *over* once it accepts no new messages. Its `follows` are its state for the
//! histories that it reads, including how far it has caught up. The `owner` role exists only for a
//! *reliable* client (one that can resume), and has its unacknowledged and held messages.

use std::mem;
use std::sync::Arc;
use std::time::Instant;

use posthorn_types::close::{CloseCause, CloseFrame};
use posthorn_types::message::outcome::Outcome;
use posthorn_types::message::post::{Post, PostBody};
use posthorn_types::message::websocket::Message;

use crate::Session;
use crate::effects::Effects;
use crate::histories::follows::Follows;
use crate::histories::owed::Closing;
use crate::histories::waitlists::Waitlists;
use crate::messages::outgoing::Outgoing;

impl<R> Session<R> {
    /// Asks the connection's task to close the connection. Returns whether `cause` becomes the
    /// cause of the close.
    ///
    /// Usually the first cause wins, with two exceptions:
    ///
    /// * Until the session is over, a cause that does not let the client resume replaces a pending
    ///   one.
    /// * A planned close, such as a drain, gives way to one that discards the client's input.
    pub fn close(&mut self, now: Instant, cause: CloseCause, out: &mut Effects<R>) -> bool {
        let mut closing_message = match (&cause, self.profile.encoding()) {
            (CloseCause::ByBackend(frame), Some(protocol)) => protocol.closing_message(frame),
            _ => None,
        };
        // Catch up only if this cause ends the session at once. A planned close does not, nor one
        // after which the client can resume.
        if self.queues.is_final(&cause) {
            self.begin_catching_up(&cause, &mut closing_message);
        }
        // If the session has nothing to catch up on, the closing message can be queued now.
        if let Some(message) = closing_message
            && !self.is_catching_up()
        {
            // Ignore a failure: a client that does not read its messages misses this one.
            let _ =
                self.queue(now, &Outgoing::for_one(&Post::from(PostBody::Encoded(message))), out);
        }
        // This node can no longer act for the client, so it will never finish the open requests.
        if matches!(cause, CloseCause::Fenced | CloseCause::CutOff) {
            self.responses(out).abandon();
        }
        self.queues.request_close(cause, out)
    }

    /// Passes a further cause to the task of a session that is already over. Depending on the
    /// cause, the task then discards the client's messages that have not reached their backend yet.
    pub fn stop_input(&mut self, cause: CloseCause, out: &mut Effects<R>) {
        if self.is_over() {
            self.queues.request_close(cause, out);
        }
    }

    /// Stops the output, because the client has left for good. Its last messages may still be
    /// dispatched.
    pub fn end_output(&mut self, now: Instant, out: &mut Effects<R>) {
        self.queues.is_shut = true;
        if self.is_reliable() { self.suspend(now, out) } else { self.end(out) }
    }

    /// Closes a client that has missed messages of a history, and cannot get a notice of that.
    pub fn close_for_missed_messages(&mut self, now: Instant, out: &mut Effects<R>) {
        self.profile.follows_mut().closing = Closing::Missed;
        self.close(now, CloseCause::ByBackend(CloseFrame::missed_messages()), out);
    }

    /// Closes the connection if the outbox has just rejected a message that must not be missed.
    pub(super) fn close_if_too_slow(&mut self, out: &mut Effects<R>) {
        if self.queues.take_too_slow() {
            self.begin_catching_up(&CloseCause::TooSlow, &mut None);
            self.queues.request_close(CloseCause::TooSlow, out);
        }
    }

    pub fn is_closed_by_backend(&self) -> bool {
        self.queues.is_closed_by_backend
    }

    /// Responds to `caller` with `outcome` once no other node can continue the connection, or with
    /// `MOVED` if another node has taken it over. The session must be over.
    pub fn when_ended(&mut self, caller: R, outcome: Outcome, out: &mut Effects<R>) {
        if let Some(owner) = self.queues.role.owner()
            && let Some(replication) = &mut owner.replication
        {
            let released = replication.end(&mut self.profile, Some((caller, outcome)), out);
            owner.release(&mut self.queues.outbox, released, out);
        } else {
            out.respond(caller, outcome);
        }
    }

    /// Ends the connection at this node: drops its messages, and responds to their senders.
    pub fn end(&mut self, out: &mut Effects<R>) {
        if let Some(follows) = self.profile.follows_if_any() {
            follows.closing = Closing::Idle;
            follows.waitlists = Waitlists::default();
        }
        self.profile.forget_pending_requests();
        self.queues.end(&mut self.profile, out);
        self.calls.on_connection_ended(out);
    }

    /// Stops accepting messages. The messages accepted before are still sent. `cause` is the cause
    /// of the close, if a Close frame follows.
    pub fn shut(&mut self, cause: Option<&CloseCause>) {
        if let Some(cause) = cause {
            self.begin_catching_up(cause, &mut None);
        }
        self.queues.is_shut = true;
    }

    /// Counts the accepted messages that are lost if the connection ends now with `cause`.
    /// `unwritten` is the number of messages that the task has taken, but not written completely.
    ///
    /// Messages that wait in a history do not count, because they stay there.
    pub fn count_discarded(&self, cause: Option<&CloseCause>, unwritten: usize) -> usize {
        let for_socket = unwritten + self.queues.outbox.len();
        let Some(owner) = self.queues.owner() else { return for_socket };
        // The standby has the messages, and continues the connection.
        if self.has_moved() || (cause == Some(&CloseCause::Fenced) && self.is_protected()) {
            return 0;
        }
        // Without a socket, only an acknowledgement shows that a message has arrived.
        if self.is_suspended() {
            return owner.messages.unconfirmed();
        }
        let held = owner.first_held().map_or(0, |first| owner.messages.last() + 1 - first);
        for_socket + held as usize
    }

    /// Returns the Close frame to send, which is usually `frame`. Returns `None` until the
    /// connection's task has taken all accepted messages, and no other node can accept more.
    pub fn close_frame(&self, frame: &Arc<CloseFrame>) -> Option<Arc<CloseFrame>> {
        if !self.queues.outbox.is_empty()
            || self.is_catching_up()
            || self.delays_departure()
            || self.may_undo_close()
        {
            return None;
        }
        Some(match self.closing_state() {
            // Another node has taken over before the close took effect. The client gets the
            // remaining messages there.
            _ if self.has_moved() => CloseCause::Moved.frame(),
            Some(Closing::Missed) => CloseFrame::missed_messages(),
            _ => frame.clone(),
        })
    }

    /// Whether the connection is closing, and accepted messages are not in its outbox yet.
    pub fn is_catching_up(&self) -> bool {
        self.profile.follows().is_some_and(|follows| follows.is_catching_up(&self.queues))
    }

    /// Begins to catch up if the close is orderly (both the client and this node still work), and
    /// accepted messages are not in the outbox yet. Call this just before the session is over.
    ///
    /// If catching up begins, this takes the message out of `closing_message`, to queue it after
    /// the accepted messages.
    fn begin_catching_up(&mut self, cause: &CloseCause, closing_message: &mut Option<Message>) {
        let is_orderly_close = cause.is_orderly() && !self.is_over();
        let is_behind = self.profile.follows().is_some_and(Follows::is_behind)
            || self.queues.owner().is_some_and(|owner| owner.first_held().is_some());
        if is_orderly_close
            && is_behind
            && matches!(self.closing_state(), None | Some(Closing::Idle))
        {
            self.profile.follows_mut().closing = if self.is_suspended() {
                // The client has no socket, so it cannot catch up. It may be resuming right now,
                // and must then learn that it has missed messages.
                Closing::Missed
            } else {
                Closing::CatchingUp { closing_message: closing_message.take() }
            };
        }
    }

    /// Continues to catch up: frees capacity for further messages of histories. Once all accepted
    /// messages are in the outbox, ends the catching up and queues the closing message.
    pub(super) fn continue_closing(&mut self) {
        if !self.is_catching_up() {
            return;
        }

        if let Some(owner) = self.queues.role.owner() {
            let first_held = owner.first_held();
            // The client cannot resume, and its acknowledgements are no longer read. So once the
            // outbox is written, all messages before the first held one count as acknowledged.
            if self.queues.outbox.is_empty() {
                owner.messages.on_acknowledged(first_held.map_or(u64::MAX, |first| first - 1));
            }
            if first_held.is_some() {
                return;
            }
        }

        let follows = self.profile.follows_mut();
        // `take` resets the state to `Idle`, also if there is no closing message.
        if !follows.is_behind()
            && let Closing::CatchingUp { closing_message: Some(last) } =
                mem::take(&mut follows.closing)
        {
            self.queues.outbox.push_always(last, None);
        }
    }

    /// Whether a backend has closed the connection, but the standby may still take it over.
    fn may_undo_close(&self) -> bool {
        let replication = self.queues.owner().and_then(|owner| owner.replication.as_ref());
        self.is_closed_by_backend() && replication.is_some_and(|state| !state.is_end_decided())
    }

    fn closing_state(&self) -> Option<&Closing> {
        self.profile.follows().map(|follows| &follows.closing)
    }
}
