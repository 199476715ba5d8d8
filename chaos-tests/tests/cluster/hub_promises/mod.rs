//! The promises of hubs under stress: with foreign keys, full queues, large members and connections that move.

mod defaults;
mod entrances;
mod harness;
mod keys;
mod limits;
mod members;
mod moves;
mod owners;
mod queues;
mod returns;
mod texts;
