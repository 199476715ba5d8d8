//! Lets the publishes of clients wait for their API's [`LinkShare`], if their stage spans cells.

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;
use std::time::Instant;

use posthorn_cluster::link_share::LinkShare;
use posthorn_types::ids::ConnectionId;
use posthorn_types::sync::Mutex;

/// Begins a publish, which keeps the room until it has ended.
type Begin = Box<dyn FnOnce(Room) + Send>;

/// Has an entry for each API whose clients have published to other cells.
#[derive(Default)]
pub(super) struct LinkShares(Mutex<HashMap<Arc<str>, Arc<Share>>>);

struct Share(Mutex<State>);

struct State {
    publishes: LinkShare<Begin>,
    /// Only one thread begins publishes, so that those of a client keep their order.
    is_served: bool,
}

/// The part of a share that one publish takes. Dropping it lets others begin.
pub(super) struct Room {
    share: Arc<Share>,
    bytes: usize,
    has_reached_all: bool,
}

impl LinkShares {
    pub(super) fn begin(&self, api: &Arc<str>, client: ConnectionId, bytes: usize, begin: Begin) {
        let new = || {
            let publishes = LinkShare::new(Instant::now());
            Arc::new(Share(Mutex::new(State { publishes, is_served: false })))
        };
        let share = self.0.lock().entry(api.clone()).or_insert_with(new).clone();
        share.0.lock().publishes.push(client, bytes, begin);
        share.serve();
    }
}

impl Share {
    fn serve(self: &Arc<Share>) {
        let mut state = self.0.lock();
        if mem::replace(&mut state.is_served, true) {
            return;
        }
        while let Some((bytes, begin)) = state.publishes.take(Instant::now()) {
            drop(state);
            begin(Room { share: self.clone(), bytes, has_reached_all: false });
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
