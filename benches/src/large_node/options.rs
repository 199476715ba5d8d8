//! The command line of `large-node`.

use clap::{Args, ValueEnum, value_parser};

use super::crowd::Shape;
use super::crowd::stamp::STAMP_BYTES;
use crate::size;

/// Room for clients that connect and close at once.
const VISITORS_MAX: u32 = 4000;

#[derive(Args, Clone, Copy)]
#[command(next_help_heading = "Options of large-node")]
pub struct LargeNode {
    /// The clients of the large node.
    #[arg(long, default_value_t = 15_000, default_value_if("smoke", "true", "40"))]
    #[arg(value_parser = value_parser!(u32).range(1..1 << 24))]
    pub clients: u32,
    /// Clients are reliable and their connections have two copies. Otherwise they have no subprotocol.
    #[arg(long)]
    pub reliable: bool,
    /// Clients use real sockets instead of streams in memory.
    #[arg(long)]
    pub sockets: bool,
    /// Further clients with real sockets, which get posts. Half of them are at the large node.
    #[arg(long, default_value_t = 2000, default_value_if("smoke", "true", "8"))]
    #[arg(value_parser = value_parser!(u32).range(4..))]
    pub bystanders: u32,
    /// The size of a broadcast.
    #[arg(long, default_value_t = 64, value_parser = value_parser!(u32).range(STAMP_BYTES as i64..))]
    pub payload_bytes: u32,
    /// Each publisher waits for the answer to its last broadcast. They use the nodes 1, 2, 0, 1 and so on.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..=256))]
    pub publishers: u32,
    /// How long they broadcast. With 0, each sends one message.
    #[arg(long, default_value_t = 10, default_value_if("smoke", "true", "1"))]
    pub broadcast_s: u64,
    /// Makes at least this many broadcasts instead. The clients acknowledge none of them before they return.
    #[arg(long, requires = "reliable")]
    pub unacknowledged: Option<u64>,
    /// Deploys the clients' API this many times with 300 routes, before the broadcasts. With 0, it is in a file.
    #[arg(long, default_value_t = 0)]
    pub deployments: usize,
    /// How the large node ends, during further broadcasts.
    #[arg(long, value_enum, default_value_t = Ending::None)]
    #[arg(requires_ifs([("kill", "reliable"), ("drain", "reliable")]))]
    pub ending: Ending,
    /// A publisher's pause after each broadcast during the ending.
    #[arg(long, default_value_t = 0, default_value_if("smoke", "true", "20"))]
    pub ending_pause_ms: u64,
    /// Clients that connect or return at once.
    #[arg(long, default_value_t = 1024, value_parser = value_parser!(u32).range(1..))]
    pub handshakes: u32,
    /// The worker threads of each node. By default, one for each core.
    #[arg(long)]
    pub workers: Option<u32>,
    /// Does not measure polls and locks, which takes processor time.
    #[arg(long)]
    pub no_probes: bool,
    /// The run fails after this time without progress.
    #[arg(long, default_value_t = 90)]
    pub stall_s: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Ending {
    None,
    /// SIGKILL.
    Kill,
    /// SIGTERM.
    Drain,
}

impl LargeNode {
    pub(super) fn shape(&self) -> Shape {
        let LargeNode { clients, publishers, payload_bytes, .. } = *self;
        let (is_reliable, has_probes) = (self.reliable, !self.no_probes);
        let acknowledges_late = self.unacknowledged.is_some();
        Shape { clients, publishers, payload_bytes, is_reliable, has_probes, acknowledges_late }
    }

    pub(super) fn copies(&self) -> u8 {
        if self.reliable { 2 } else { 1 }
    }

    /// The sections `edge` and `drain` of each node.
    pub(super) fn settings(&self) -> String {
        let drain = size::pick("", "grace_s: 0, window_s: 1");
        // Without it, the limit of open files would count as the node's size.
        let size = self.clients + self.bystanders + VISITORS_MAX;
        format!("edge: {{ connections_max: {size}, listen: \"{{ip}}:0\" }}\ndrain: {{ {drain} }}\n")
    }
}
