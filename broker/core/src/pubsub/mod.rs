//! Groups and users: what is published, to which connections, and the subprotocols of their clients.

pub mod acks;
pub mod client_token;
pub mod content;
pub mod copied_messages;
pub mod downstream;
pub mod filter;
pub mod group_state;
pub mod member_page;
pub mod member_view;
pub mod names;
pub mod pattern;
pub mod permissions;
pub mod protection;
mod protobuf;
pub mod protocol;
pub mod publication;
pub mod reconnection_token;
pub mod resend;
pub mod streams;
pub mod tags;
pub mod topic;
pub mod unwritten;
pub mod upstream;
