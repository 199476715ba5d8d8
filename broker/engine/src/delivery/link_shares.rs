//! Lets the publishes of clients wait for their API's [`LinkShare`], if their stage spans cells.

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use posthorn_base::clock::epoch_ms;
use posthorn_cluster::bans::{Applicant, Token};
use posthorn_cluster::link_share::LinkShare;
use posthorn_consensus::Replica;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::sync::Mutex;

use crate::delivery::ConnectionHandle;

pub(super) struct LinkShares {
    replica: Replica,
    /// Has an entry for each API whose clients have published to other cells.
    shares: Mutex<HashMap<Arc<str>, Arc<Share>>>,
}

pub(super) struct Waiting {
    pub(super) sender: Arc<ConnectionHandle>,
    pub(super) part: Option<StreamPart>,
    /// Begins the publish, which keeps the room until it has ended. Or fails it.
    pub(super) begin: Box<dyn FnOnce(Result<Room, DeliverError>) + Send>,
}

/// The place of a client's message in one of its streams.
#[derive(Clone)]
pub enum StreamPart {
    Piece(Arc<StreamProgress>),
    /// Members that have got a piece must learn of the end, whatever has become of its sender.
    End {
        progress: Arc<StreamProgress>,
        /// For `Content::stream`, if a part was dropped.
        cancelled: Arc<str>,
    },
}

#[derive(Default)]
pub struct StreamProgress {
    has_begun: AtomicBool,
    is_cut_short: AtomicBool,
}

struct Share {
    replica: Replica,
    state: Mutex<State>,
}

struct State {
    publishes: LinkShare<Sender, Waiting>,
    /// Only one thread begins publishes, so that those of a client keep their order.
    is_served: bool,
}

/// A user has one turn, with any number of connections.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Sender {
    User(Box<str>),
    Anonymous(ConnectionId),
}

/// The part of a share that one publish takes. Dropping it lets others begin.
pub(super) struct Room {
    share: Arc<Share>,
    bytes: usize,
    has_reached_all: bool,
}

impl LinkShares {
    pub(super) fn new(replica: Replica) -> LinkShares {
        LinkShares { replica, shares: Mutex::default() }
    }

    pub(super) fn begin(&self, api: &Arc<str>, bytes: usize, publish: Waiting) {
        let new = || {
            let publishes = LinkShare::new(Instant::now());
            let state = Mutex::new(State { publishes, is_served: false });
            Arc::new(Share { replica: self.replica.clone(), state })
        };
        let share = self.shares.lock().entry(api.clone()).or_insert_with(new).clone();
        let anonymous = Sender::Anonymous(publish.sender.info.connection);
        let sender = publish.sender.user_id().map_or(anonymous, Sender::User);
        let mut state = share.state.lock();
        state.publishes.push(sender, bytes, publish);
        let abandoned = state.publishes.sweep(Waiting::is_abandoned);
        // Before another thread can take the end of the same stream.
        abandoned.iter().flat_map(|publish| &publish.part).for_each(StreamPart::cut_short);
        drop(state);
        for publish in abandoned {
            (publish.begin)(Err(DeliverError::Overloaded));
        }
        share.serve();
    }
}

impl StreamPart {
    /// Members may get this part.
    pub(super) fn begin(&self) {
        if let StreamPart::Piece(progress) = self {
            progress.has_begun.store(true, Ordering::Relaxed);
        }
    }

    /// The end that replaces this one, so that members do not take an incomplete stream for a whole one.
    pub(super) fn replacement(&self) -> Option<Arc<str>> {
        let StreamPart::End { progress, cancelled } = self else { return None };
        progress.is_cut_short.load(Ordering::Relaxed).then(|| cancelled.clone())
    }

    fn cut_short(&self) {
        let (StreamPart::Piece(progress) | StreamPart::End { progress, .. }) = self;
        progress.is_cut_short.store(true, Ordering::Relaxed);
    }
}

impl Waiting {
    fn is_owed(&self) -> bool {
        let Some(StreamPart::End { progress, .. }) = &self.part else { return false };
        progress.has_begun.load(Ordering::Relaxed)
    }

    fn is_abandoned(&self) -> bool {
        !self.is_owed() && self.sender.read(|session| session.is_over())
    }

    /// A ban or a close must silence a client, also if the link is far behind. A ban cannot close one that has left.
    fn is_silenced(&self, replica: &Replica) -> bool {
        self.sender.read(|session| session.is_closed_by_backend())
            || self.sender.read(|session| session.is_over()) && self.is_blocked(replica)
    }

    fn is_blocked(&self, replica: &Replica) -> bool {
        let info = &self.sender.info;
        let user = self.sender.user_id();
        let client = Applicant {
            api: &info.endpoint.api_id,
            stage: &info.endpoint.stage,
            address: info.source_ip,
            user: user.as_deref(),
            token: Token::Absent,
        };
        replica.read(|directory| directory.bans().check(client, epoch_ms() / 1000)).is_err()
    }
}

impl Share {
    fn serve(self: &Arc<Share>) {
        let mut state = self.state.lock();
        if mem::replace(&mut state.is_served, true) {
            return;
        }
        while let Some((bytes, publish)) = state.publishes.take(Instant::now()) {
            // Before another thread can sweep the end of the same stream.
            publish.part.iter().for_each(StreamPart::begin);
            drop(state);
            let room = Room { share: self.clone(), bytes, has_reached_all: false };
            let is_silenced = publish.is_silenced(&self.replica);
            if is_silenced {
                publish.part.iter().for_each(StreamPart::cut_short);
            }
            if is_silenced && !publish.is_owed() {
                drop(room);
                (publish.begin)(Err(DeliverError::Gone));
            } else {
                (publish.begin)(Ok(room));
            }
            state = self.state.lock();
        }
        state.is_served = false;
    }
}

impl Room {
    pub(super) fn end(mut self, has_reached_all: bool) {
        self.has_reached_all = has_reached_all;
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        let now = Instant::now();
        self.share.state.lock().publishes.on_ended(now, self.bytes, self.has_reached_all);
        self.share.serve();
    }
}
