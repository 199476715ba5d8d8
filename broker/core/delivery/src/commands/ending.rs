//! Delays a backend's removal of a client from groups, or its close of the connection, until the
//! client has got its last messages.
//!
//! A group or user (a *topic*) may store its messages in a *history*, which each member reads at
//! its own pace. So a client may still lack messages that were accepted before the backend's call.
//! The change waits for these messages. The call does not return until the change is made, so that
//! the backend's later messages cannot reach the client. If the client still lacks messages after
//! the wait, its session notifies it.
//!
//! This node may not even know of the newest messages, because a publish succeeds without a node
//! that is not responding. So the change first reads each history's newest position. This too must
//! happen before the call returns, because a later read could include later messages.
//!
//! The steps:
//!
//! 1. For a close, `begin_close` takes the client's rights away, and the connection no longer
//!    follows its client to other nodes. If a shutdown or a takeover moves the connection anyway,
//!    the wait ends, so that the close is repeated at the new owner.
//! 2. `prepare` waits until the histories have fetched the messages that other *cells* (linked
//!    clusters) have accepted. If a cell cannot be asked, the client is later notified of a *gap*:
//!    it may have missed messages.
//! 3. `read_newest` waits for the newest position of each history.
//! 4. `wait_for_client` polls for a short time. A removal waits until the client's queue has taken
//!    the messages. A *final* close, after which the client is not expected to reconnect, waits for
//!    a client that has just lost its socket.

use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_session::Session;
use posthorn_types::backoff::Backoff;
use posthorn_types::message::command::ConnectionChange;
use posthorn_types::message::history::Position;
use posthorn_types::message::topic::{Audience, Topic};

use crate::histories::client::newest::NewestPositions;
use crate::histories::rules::HistoryRules;
use crate::host::{BoxThen, Host, Responder};
use crate::local::handle::Handle;
use crate::settings::REVIEW_INTERVAL;
use crate::tally::{TakeOnce, Tally};

/// How long a removal waits for messages from the history, and a close for a client that has just
/// lost its socket.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// How long step 2 waits for other cells. There must be a limit, because a ban must close its
/// clients however slow the link to a cell is. The limit is long enough for a link to fail over.
const PULL_MAX: Duration = Duration::from_secs(7);
/// The pauses between the polls of step 4.
const BACKOFF: Backoff = Backoff::from_millis(2, 64);

/// A removal from groups or a close that must wait for the client's last messages.
pub(super) struct DeferredChange<H: Host> {
    handle: Arc<Handle<H>>,
    kind: DeferredKind,
    /// The topics whose histories may have messages that the client must still get.
    histories: Vec<Topic>,
    /// The histories that may lack messages of another cell.
    incomplete: Vec<Topic>,
}

#[derive(Clone, Copy)]
enum DeferredKind {
    Removal,
    /// A close after which the client may open a new connection, and continue at its positions.
    Close,
    /// A close after which the client is not expected to reconnect.
    FinalClose,
}

impl<H: Host> DeferredChange<H> {
    /// Returns what a change must wait for, or `None` if it can be made at once.
    pub(super) fn for_change(
        handle: &Arc<Handle<H>>,
        change: &ConnectionChange,
        rules: &HistoryRules<H>,
    ) -> Option<DeferredChange<H>> {
        let no_groups: &[Arc<str>] = &[];
        let (kind, named_groups) = match change {
            ConnectionChange::RemoveFromGroups(groups) => (DeferredKind::Removal, &groups[..]),
            ConnectionChange::Close(frame) if frame.is_final() => {
                (DeferredKind::FinalClose, no_groups)
            }
            ConnectionChange::Close(_) => (DeferredKind::Close, no_groups),
            ConnectionChange::AddToGroups(..)
            | ConnectionChange::SetTags(_)
            | ConnectionChange::Permission(_) => return None,
        };

        let now = handle.host().now();
        handle.read(|session| {
            if session.is_over() {
                return None;
            }

            let left_audiences = kind.audiences_left(session, handle, named_groups).into_iter();
            // Whether the client may be owed messages of a topic. It *follows* a topic if it reads
            // its history.
            let is_owed = |topic: &Topic| match (kind, session.follows(topic.id())) {
                // The join is not complete, so the client has no position yet.
                (_, true) if !session.has_begun(topic.id()) => false,
                (DeferredKind::Close | DeferredKind::FinalClose, true) => true,
                // Some topics keep only the latest value for each key. A client that leaves them
                // forgets the values, so it needs none.
                (DeferredKind::Removal, true) => rules.keeps_messages(topic),
                // The topic may have got a history since the client joined it.
                (_, false) => rules.is_new_history(topic),
            };
            let histories: Vec<_> =
                left_audiences.map(|audience| handle.topic(audience)).filter(is_owed).collect();
            if histories.is_empty() && !kind.awaits_resume(session, now) {
                return None;
            }
            Some(DeferredChange { handle: handle.clone(), kind, histories, incomplete: Vec::new() })
        })
    }

    /// Runs all steps of the module's list. Calls `then` with the newest position of each history,
    /// once it is time to make the change.
    pub(super) fn prepare(self, newest: &Arc<NewestPositions<H>>, then: BoxThen<Vec<Position>>) {
        let then = match self.kind {
            DeferredKind::Removal => then,
            DeferredKind::Close | DeferredKind::FinalClose => self.begin_close(then),
        };

        let histories = self.histories.clone();
        let deadline = self.handle.host().now() + PULL_MAX;
        let reader = newest.clone();
        let pulled = Tally::new(self, move |deferred: Self| deferred.read_newest(&reader, then));
        // Step 2. The tally goes on to step 3 once all histories have finished fetching.
        for topic in histories {
            let pulled = pulled.split();
            newest.history.catch_up.pull(&topic.clone(), deadline, move |unreachable_cells| {
                pulled.add(|deferred| {
                    if !unreachable_cells.is_empty() {
                        deferred.incomplete.push(topic);
                    }
                });
            });
        }
        pulled.finish();
    }

    /// Marks the connection as closing, and returns a replacement for `then`.
    ///
    /// If the connection ends or moves during the wait, `then` is called at that moment, without
    /// positions. The replacement then does nothing.
    fn begin_close(&self, then: BoxThen<Vec<Position>>) -> BoxThen<Vec<Position>> {
        let then = TakeOnce::new(then);
        let then_if_ended = then.share();
        let on_ended = move |_| {
            if let Some(then) = then_if_ended.take() {
                then(Vec::new());
            }
        };
        self.handle.with(|session, _| session.calls.begin_close(Box::new(on_ended)));
        Box::new(move |positions| {
            if let Some(then) = then.take() {
                then(positions);
            }
        })
    }

    /// Finds the newest position of each history, and then waits for the client.
    fn read_newest(mut self, newest: &Arc<NewestPositions<H>>, then: BoxThen<Vec<Position>>) {
        let histories = std::mem::take(&mut self.histories);
        newest.find(&self.handle.clone(), histories, move |positions| {
            let deadline = self.handle.host().now() + WAIT_MAX;
            self.wait_for_client(positions, deadline, 0, then);
        });
    }

    /// Polls with growing pauses until there is nothing to wait for, or `deadline` has passed.
    fn wait_for_client(
        self,
        positions: Vec<Position>,
        deadline: Instant,
        retries: u32,
        then: BoxThen<Vec<Position>>,
    ) {
        let host = self.handle.host().clone();
        let now = host.now();
        let must_wait = self.handle.with(|session, out| match self.kind {
            DeferredKind::Removal => {
                let mut is_any_behind = false;
                for position in &positions {
                    is_any_behind |= session.flush_waitlist(now, *position, out);
                }
                is_any_behind
            }
            kind => kind.awaits_resume(session, now),
        });
        if !must_wait || now >= deadline {
            self.warn_of_gaps(now);
            then(positions);
            return;
        }
        host.after(BACKOFF.pause(retries), move || {
            self.wait_for_client(positions, deadline, retries + 1, then);
        });
    }

    /// Notifies the client of the histories that may lack messages. If a removed client cannot be
    /// notified, it is closed.
    fn warn_of_gaps(&self, now: Instant) {
        for topic in &self.incomplete {
            self.handle.with(|session, out| match self.kind {
                DeferredKind::Removal => {
                    let is_notified = session.warn_of_gap(now, topic, out);
                    if !is_notified {
                        session.close_for_missed_messages(now, out);
                    }
                }
                DeferredKind::FinalClose => {
                    session.warn_of_gap(now, topic, out);
                }
                // The client can continue at its positions on a new connection.
                DeferredKind::Close => (),
            });
        }
    }
}

/// Gives a client its rights back after a close that was not made. If the client is banned, this
/// waits until the ban is lifted.
pub(super) fn cancel_close<H: Host>(handle: Arc<Handle<H>>) {
    if handle.is_over() {
        return;
    }
    if handle.is_banned() {
        handle.host().clone().after(REVIEW_INTERVAL, move || cancel_close(handle));
        return;
    }
    handle.with(|session, _| session.calls.cancel_close());
}

impl DeferredKind {
    /// The audiences that the connection leaves by this change. A removal that names no group is
    /// for all groups.
    fn audiences_left<H: Host>(
        self,
        Session { profile, .. }: &Session<Responder>,
        handle: &Handle<H>,
        named_groups: &[Arc<str>],
    ) -> Vec<Audience> {
        let joined = profile.groups();
        match self {
            DeferredKind::Close | DeferredKind::FinalClose => profile.audiences(&handle.info),
            DeferredKind::Removal if named_groups.is_empty() => {
                joined.iter().cloned().map(Audience::Group).collect()
            }
            DeferredKind::Removal => {
                let groups = named_groups.iter().filter(|group| joined.contains(*group));
                groups.cloned().map(Audience::Group).collect()
            }
        }
    }

    /// Whether a final close must wait for a client that has just lost its socket, and lacks
    /// messages. That is common: each client is between two sockets for a moment when its node
    /// restarts. It only applies to clients that use Posthorn's extensions of their protocol.
    fn awaits_resume(self, session: &Session<Responder>, now: Instant) -> bool {
        matches!(self, DeferredKind::FinalClose)
            && session.profile.is_extended()
            && session.away_since().is_some_and(|since| now < since + WAIT_MAX)
            && session.last_owed(now).is_some()
    }
}
