//! The clients that get the broadcasts. Each is a state machine that looks like the node's end of a socket.

pub mod client;
pub mod ledger;
mod reader;
pub mod stamp;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;
mod timers;

use std::sync::mpsc::Sender;

use serde::{Deserialize, Serialize};

use self::ledger::Ledger;
use self::timers::Timers;
use super::link::Event;

/// The state that the clients of one process share.
pub struct Crowd {
    shape: Shape,
    pub ledger: Ledger,
    pub timers: Timers,
    events: Sender<Event>,
}

/// The options that all processes need.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Shape {
    pub clients: u32,
    pub publishers: u32,
    pub payload_bytes: u32,
    pub is_reliable: bool,
    pub has_probes: bool,
    /// A client acknowledges nothing at its first socket.
    pub acknowledges_late: bool,
}

impl Crowd {
    /// It lives as long as the process, so the ledger's address stays valid.
    pub fn new(shape: Shape, events: Sender<Event>) -> &'static Crowd {
        let ledger = Ledger::new(shape);
        Box::leak(Box::new(Crowd { shape, ledger, timers: Timers::default(), events }))
    }

    pub fn report(&self, event: Event) {
        // It fails only if the generator has ended.
        drop(self.events.send(event));
    }
}
