//! Nodes on separate hosts meet cut links, full disks, overload and long outages.
//!
//! `cargo chaos` has the faults that share one load and its checkers.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod absent_cells;
mod cell_links;
mod cells;
mod cells_apart;
mod crowd;
mod deployments;
mod detours;
mod full_disks;
mod full_links;
mod full_store;
mod histories;
mod links;
mod many_bans;
mod outages;
mod overload;
mod own_listeners;
mod recovery;
mod replaced_cell;
mod rolling_restarts;
mod slow_link;
mod slowness;
mod strangers;
