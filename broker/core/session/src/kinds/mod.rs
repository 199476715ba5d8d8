//! The kinds of message that do not go straight to the outbox. `Session::push` decides the kind.
//!
//! | module | the message is | it waits |
//! |---|---|---|
//! | `numbered` | for a client that can resume | until the client acknowledges it |
//! | `copy` | published to the copy of another node's connection | for a takeover |
//! | `history` | stored in a history | until the client has read enough |

mod copy;
mod history;
mod numbered;

use std::time::Instant;

use posthorn_types::message::post::PostBody;

use crate::Session;
use crate::effects::Effects;
use crate::messages::outgoing::Outgoing;

impl<R> Session<R> {
    /// Whether a session that is over still takes a message. A copy always counts as over.
    /// Otherwise only two things may precede the Close frame: responses to the client, and messages
    /// of histories that were accepted before the close.
    pub(crate) fn accepts_after_close(&self, outgoing: &Outgoing<'_>) -> bool {
        let body = &outgoing.post.body;
        self.is_copy()
            || matches!(body, PostBody::Encoded(_))
            || (body.mark().is_some() && self.is_catching_up())
    }

    /// Continues a move or a close that has waited, and lets messages of histories into the outbox.
    /// Only the connection's task calls this.
    pub(crate) fn release_held_messages(&mut self, now: Instant, out: &mut Effects<R>) {
        self.continue_move(now, out);
        self.continue_closing();
        // The task is already awake, so the messages that leave the waitlists need not wake it.
        let wakes = out.wakes;
        self.serve_waitlists(now, out);
        out.wakes = wakes;
    }
}
