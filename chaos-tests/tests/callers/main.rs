//! The libraries that backends really use put `PostToConnection` under load. However hard a backend
//! calls, it waits or gets a status that says what happened, and other backends keep working.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod broadcast;
mod caller;
mod memory;
mod oracle;
mod recipients;
mod scenario;
mod second_backend;
mod site;
mod table;
