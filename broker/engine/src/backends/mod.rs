//! Calls backends for the events of clients: `$connect`, messages and `$disconnect`. All retries of
//! such calls happen here.
//!
//! This module keeps the calls in order. Other crates do the rest:
//!
//! * `core/delivery/local/owner_check` decides whether this node may make a call.
//! * `integration` makes the calls. Its modules `dns_cache`, `channel_pool` and `addresses` spread
//!   them, and `socket_share` divides the sockets.
//! * `core/api-gateway/call` classifies their failures.

mod call;
mod connect;
pub mod connect_answer;
mod disconnect_call;
pub mod disconnects;
pub mod dropped;
mod facts;
mod gate;
pub mod in_flight;
pub mod inbound;
pub mod may_join;
mod notifications;
pub mod replies;
mod response_mistakes;
pub mod throttling;
