//! The exit codes of the process.

use std::process::ExitCode;

use posthorn_telemetry::Streams;

/// The exit codes of every subcommand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    Success = 0,
    Failed = 1,
    /// Invalid arguments (the same code as clap's), or an invalid configuration.
    Usage = 2,
    /// No node could be reached, or the process could not listen at an address.
    Unavailable = 3,
    /// The connection is closed.
    Gone = 4,
    /// The outcome is unknown: the request may have succeeded.
    Unknown = 5,
    /// The data directory cannot be used, or failed.
    Store = 6,
    /// The cluster has no leader with a quorum.
    NoLeader = 7,
    /// This release does not work with the cluster's protocol version, or with its other nodes.
    Incompatible = 8,
    /// The node was removed from its cluster.
    Removed = 9,
}

impl Exit {
    /// Ends the process without a shutdown, once its last lines are written.
    pub(super) fn exit_now(self) -> ! {
        if let Some(streams) = Streams::get() {
            streams.flush();
        }
        std::process::exit(i32::from(self as u8))
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit as u8)
    }
}
