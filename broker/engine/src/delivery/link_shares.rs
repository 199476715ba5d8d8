//! Lets the publishes of clients wait for their API's [`LinkShare`], if their stage spans cells.

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;
use std::time::Instant;

use posthorn_cluster::link_share::LinkShare;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::sync::Mutex;

use crate::delivery::ConnectionHandle;

/// Has an entry for each API whose clients have published to other cells.
#[derive(Default)]
pub(super) struct LinkShares(Mutex<HashMap<Arc<str>, Arc<Share>>>);

pub(super) struct Waiting {
    pub(super) sender: Arc<ConnectionHandle>,
    /// The members must learn of the end of a stream, whatever has become of its sender.
    pub(super) ends_stream: bool,
    /// Begins the publish, which keeps the room until it has ended. Or fails it.
    pub(super) begin: Box<dyn FnOnce(Result<Room, DeliverError>) + Send>,
}

struct Share(Mutex<State>);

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
    pub(super) fn begin(&self, api: &Arc<str>, bytes: usize, publish: Waiting) {
        let new = || {
            let publishes = LinkShare::new(Instant::now());
            Arc::new(Share(Mutex::new(State { publishes, is_served: false })))
        };
        let share = self.0.lock().entry(api.clone()).or_insert_with(new).clone();
        let anonymous = Sender::Anonymous(publish.sender.info.connection);
        let sender = publish.sender.user_id().map_or(anonymous, Sender::User);
        let mut state = share.0.lock();
        state.publishes.push(sender, bytes, publish);
        let abandoned = state.publishes.sweep(Waiting::is_abandoned);
        drop(state);
        for publish in abandoned {
            (publish.begin)(Err(DeliverError::Overloaded));
        }
        share.serve();
    }
}

impl Waiting {
    fn is_abandoned(&self) -> bool {
        !self.ends_stream && self.sender.read(|session| session.is_over())
    }

    /// A ban or a close must silence a client, also if the link is far behind.
    fn is_silenced(&self) -> bool {
        !self.ends_stream && self.sender.read(|session| session.is_closed_by_backend())
    }
}

impl Share {
    fn serve(self: &Arc<Share>) {
        let mut state = self.0.lock();
        if mem::replace(&mut state.is_served, true) {
            return;
        }
        while let Some((bytes, publish)) = state.publishes.take(Instant::now()) {
            drop(state);
            let room = Room { share: self.clone(), bytes, has_reached_all: false };
            if publish.is_silenced() {
                drop(room);
                (publish.begin)(Err(DeliverError::Gone));
            } else {
                (publish.begin)(Ok(room));
            }
            state = self.0.lock();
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
        self.share.0.lock().publishes.on_ended(Instant::now(), self.bytes, self.has_reached_all);
        self.share.serve();
    }
}
