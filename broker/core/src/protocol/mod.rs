//! The protocols that clients speak in their messages.

pub mod web_pubsub;
