//! Calls backends for the events of clients. All retries of such calls happen here.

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
mod reply_slips;
mod reply_types;
pub mod throttling;
