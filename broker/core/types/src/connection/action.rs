//! The actions of a connection's state machine, and the result of `$connect`.

use std::sync::Arc;

use crate::connection::close::{CloseCause, CloseFrame};
use crate::connection::inbox::Undispatched;

/// The next action for the shell.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Add the connection to the directory.
    Register,
    /// Call the `$connect` integration.
    CallConnect,
    /// Answer the handshake with status 101.
    Upgrade,
    /// Reject the handshake with this status.
    Refuse {
        status: u16,
    },
    /// Count and report these messages, which reach no route.
    Discard(Box<Undispatched>),
    Ping,
    /// Write no more messages than those accepted before, then send a Close frame. Unless the client may return, accept no
    /// others.
    SendClose(Arc<CloseFrame>),
    /// Accept and write no more messages. The reply to the client's Close frame waits for `Drop`,
    /// so that it shows the client that all its messages are in flight.
    EndOutput,
    /// Close the socket, and keep the connection until the client returns.
    Suspend,
    /// Accept no more messages for the client. Call `$disconnect` if a cause is given, then remove the connection from
    /// the directory.
    Retire {
        disconnect: Option<CloseCause>,
    },
    /// Another node has the connection. Forget it, without any call or change of the directory.
    Forget,
    /// Close the socket.
    Drop,
}

/// Outcome of the `$connect` call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Accepted,
    Refused {
        status: u16,
    },
    /// The backend did not answer in time, but may have accepted.
    Unknown {
        status: u16,
    },
}

impl Verdict {
    /// The handshake's status in access logs.
    pub fn status(self) -> u16 {
        match self {
            Verdict::Accepted => 200,
            Verdict::Refused { status } | Verdict::Unknown { status } => status,
        }
    }
}
