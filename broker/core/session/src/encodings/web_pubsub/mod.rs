//! The subprotocols and tokens of Azure Web PubSub's clients.

pub mod client_token;
pub mod downstream;
mod protobuf;
pub mod reconnection_token;
pub mod streams;
pub mod subprotocol;
pub mod upstream;
