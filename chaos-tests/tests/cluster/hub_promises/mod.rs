//! The promises of hubs under stress: with foreign keys, full queues, large members and connections that move.

mod entrances;
mod harness;
mod members;
mod moves;
mod queues;
