//! Messages of a *history*, which stores the messages of a topic such as a group. Each has a *mark*
//! with its position there. They wait in *waitlists* until the client's *read window*, a limit for
//! its unread bytes, lets them through.

use std::time::Instant;

use posthorn_types::message::outcome::DeliverError;
use posthorn_types::queues::outbox::OutboxPosition;

use crate::effects::Effects;
use crate::histories::pacing::Pacer;
use crate::histories::window::ReadWindow;
use crate::messages::outgoing::Outgoing;
use crate::{Queued, Session};

impl<R> Session<R> {
    /// Queues a message if the read window allows that, and otherwise adds it to its waitlist.
    pub(crate) fn push_from_history(
        &mut self,
        now: Instant,
        outgoing: &Outgoing<'_>,
        out: &mut Effects<R>,
    ) -> Result<Queued, DeliverError> {
        self.pacer(now).ok_or(DeliverError::Gone)?.push(outgoing, out)
    }

    /// The bytes of the backlog, plus those of the messages in the waitlists.
    pub fn waiting_bytes(&self) -> u64 {
        self.backlog().bytes()
            + self.profile.follows().map_or(0, |follows| follows.waitlists.bytes())
    }

    /// The position in the last Ping of the read window, if that has no Pong yet. Any further Ping
    /// must name this position, because the client may respond only to the newest.
    pub fn pending_ping(&self) -> Option<OutboxPosition> {
        self.profile.follows()?.window.pending_ping()
    }

    /// Notes whether the task reads all that the client sends. If it does not, Pongs wait unread in
    /// the socket, and the read window cannot rely on them.
    pub fn set_listening(&mut self, now: Instant, is_listening: bool) {
        if let Some(window) = self.window() {
            window.set_listening(now, is_listening);
        }
    }

    /// The part that passes messages of histories to the queues, or `None` if the connection
    /// follows no history or takes no more of these messages.
    pub(crate) fn pacer(&mut self, now: Instant) -> Option<Pacer<'_, R>> {
        self.profile.follows()?;
        let encoding = self.profile.encoding();
        Pacer::new(now, self.profile.follows_if_any()?, &mut self.queues, encoding)
    }

    /// Moves waiting messages of histories to the queues, as far as the client's window allows.
    pub(crate) fn serve_waitlists(&mut self, now: Instant, out: &mut Effects<R>) {
        if let Some(mut pacer) = self.pacer(now) {
            pacer.fill_window(out);
        }
    }

    pub(crate) fn window(&mut self) -> Option<&mut ReadWindow> {
        Some(&mut self.profile.follows_if_any()?.window)
    }
}
