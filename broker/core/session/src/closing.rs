//! The last messages of a connection that this node closes.
//!
//! A message of a history counts as accepted even if it has to wait there. So the readers of a closing session go on, up to the
//! newest message that was accepted before the close. Messages that wait for the standby count, too. The closing message and the
//! Close frame follow them. A client that does not get that far is closed with [`CloseFrame::missed_messages`], or loses its socket
//! without a Close frame.

use std::mem;
use std::sync::Arc;

use posthorn_types::connection::message::Message;
use posthorn_types::connection::{CloseCause, CloseFrame};

use crate::follows::Follows;
use crate::{Role, Session};

#[derive(Default)]
pub(super) enum Closing {
    /// The connection is open, or has all its last messages in its outbox.
    #[default]
    Idle,
    CatchingUp {
        closing_message: Option<Message>,
    },
    /// The client has missed messages, and cannot get a notice.
    Missed,
}

impl<R> Session<R> {
    /// Accepts no more messages. Those accepted before are still sent. `cause` is that of the Close frame, if one follows.
    pub fn shut(&mut self, cause: Option<&CloseCause>) {
        if let Some(cause) = cause {
            self.catch_up(cause, &mut None);
        }
        self.is_shut = true;
    }

    /// The Close frame to send instead of `frame`. `None` until the connection's task has taken all accepted messages.
    pub fn close_frame(&self, frame: &Arc<CloseFrame>) -> Option<Arc<CloseFrame>> {
        if !self.outbox.is_empty() || self.is_catching_up() {
            return None;
        }
        Some(match self.closing() {
            // The close came too late. The client gets the rest at the other node.
            _ if self.has_moved() => CloseCause::Moved.frame(),
            Some(Closing::Missed) => CloseFrame::missed_messages(),
            _ => frame.clone(),
        })
    }

    /// Whether the connection is closing, and accepted messages are not in its outbox yet.
    pub fn is_catching_up(&self) -> bool {
        matches!(self.closing(), Some(Closing::CatchingUp { .. }))
            && !self.is_suspended()
            && !self.has_moved()
    }

    /// Call this just before the session is over. Takes the closing message if it must wait.
    pub(super) fn catch_up(&mut self, cause: &CloseCause, closing_message: &mut Option<Message>) {
        let is_due = cause.is_orderly() && !self.is_over() && !self.is_suspended();
        let is_behind = self.profile.follows().is_some_and(Follows::is_behind)
            || self.owner().is_some_and(|owner| owner.first_held().is_some());
        if is_due && is_behind && matches!(self.closing(), None | Some(Closing::Idle)) {
            let closing_message = closing_message.take();
            self.profile.follows_mut().closing = Closing::CatchingUp { closing_message };
        }
    }

    /// Makes room for the readers, or queues the closing message if they are done.
    pub(super) fn continue_closing(&mut self) {
        if !self.is_catching_up() {
            return;
        }
        if let Role::Owner(owner) = &mut self.role {
            let held = owner.first_held();
            // The client cannot return, and its acknowledgements are no longer read.
            if self.outbox.is_empty() {
                owner.messages.on_acknowledged(held.map_or(u64::MAX, |first| first - 1));
            }
            if held.is_some() {
                return;
            }
        }
        let follows = self.profile.follows_mut();
        if !follows.is_behind()
            && let Closing::CatchingUp { closing_message: Some(last) } =
                mem::take(&mut follows.closing)
        {
            self.outbox.push_always(last, None);
        }
    }

    fn closing(&self) -> Option<&Closing> {
        self.profile.follows().map(|follows| &follows.closing)
    }
}
