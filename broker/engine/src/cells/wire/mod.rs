//! The encoding of *links*, the gRPC streams between *cells* (clusters): their versions, their
//! limits, and their messages.

mod calls;
mod responses;

use posthorn_proto::cluster::v1::CellHello;

pub(super) use self::calls::{CallContent, CallEncoder, encode_scope, stage_scope};
pub use self::calls::{awaited_publish, decode_scope};
pub(super) use self::responses::{
    decode_counts, decode_failure, decode_reached, encode_error, is_temporary_error,
};
pub use self::responses::{encode_failure, encode_response};

/// The versions of `cell.proto` that this release supports.
pub const VERSION_MIN: u32 = 2;
pub const VERSION_MAX: u32 = 2;
/// The ALPN name of a link. The protocol is plain HTTP/2, but this name makes the API listener use
/// a larger flow control window.
pub const LINK_PROTOCOL: &str = "h2-posthorn-cell";
/// The flow control window of a link, and so the most that it carries in one round trip.
pub const WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// The maximum size of one call, which equals the limit between nodes.
pub(super) const CALL_BYTES_MAX: usize = 7 * 1024 * 1024;
/// The maximum size of a gRPC message. It fits the largest call and the rest of its batch.
pub const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Whether this node and the sender of `hello` support a common version of `cell.proto`.
pub fn has_common_version(hello: &CellHello) -> bool {
    hello.version_min.max(VERSION_MIN) <= hello.version_max.min(VERSION_MAX)
}
