//! The state of one connection that outlives its socket.

pub mod acks;
pub mod copied_messages;
pub mod protection;
pub mod resend;
pub mod unwritten;
