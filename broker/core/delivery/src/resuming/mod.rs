//! Keeps the connection of a reliable client while the client has no socket, and when its node
//! fails or shuts down.

pub(crate) mod absences;
pub(crate) mod standby;
