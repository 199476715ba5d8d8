//! A client with a reliable subprotocol may lose its socket and resume on another: see
//! [`Connection::allow_recovery`]. Until then, the connection is suspended:
//!
//! ```text
//!         socket ended              timed out, close
//!  Open ----------------> Suspended ---------------> Closed
//!    ^                        |  ^
//!    +------------------------+  | taken over from another node
//!             resumed
//! ```

use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_types::close::CloseCause;
use smallvec::SmallVec;

use crate::{Connection, ConnectionPhase, Limits};

impl Connection {
    /// Lets the client resume. The connection is then kept for some time after its socket has
    /// ended, unless the client or the server has closed it for good.
    pub fn allow_recovery(&mut self) {
        self.is_recoverable = true;
    }

    /// Creates a connection that this node has taken over. It is suspended until its client
    /// resumes.
    pub fn taken_over(
        now: Instant,
        limits: Arc<Limits>,
        lifetime_max: Option<Duration>,
    ) -> Connection {
        let until = now + limits.absence_max;
        Connection {
            state: ConnectionPhase::Suspended { until, cause: CloseCause::Lost },
            is_recoverable: true,
            actions: SmallVec::new(),
            ..Connection::new(limits, lifetime_max)
        }
    }

    /// Moves the connection out, and leaves a closed one in its place.
    pub fn take(&mut self) -> Connection {
        let new = Connection::new(self.limits.clone(), None);
        let ended = Connection { state: ConnectionPhase::Closed, actions: SmallVec::new(), ..new };
        std::mem::replace(self, ended)
    }

    /// Reopens a suspended connection, because its client has a socket again.
    pub fn on_resumed(&mut self, now: Instant) {
        if let ConnectionPhase::Suspended { .. } = self.state {
            self.state = self.opened(now);
        }
    }

    /// Restarts the time that a suspended connection waits for its client (`absence_max`) at
    /// `from`, because the client may have been unable to resume until then. Never shortens the
    /// wait.
    pub fn count_absence_from(&mut self, from: Instant) {
        if let ConnectionPhase::Suspended { until, .. } = &mut self.state {
            *until = (from + self.limits.absence_max).max(*until);
        }
    }

    /// Ends a suspended connection, because its client cannot resume any more.
    pub fn end_absence(&mut self) {
        if let ConnectionPhase::Suspended { cause, .. } = &self.state {
            let cause = cause.clone();
            self.retire(Some(cause));
        }
    }

    /// Whether the connection is closing or suspended, and its client may resume it.
    pub fn may_resume(&self) -> bool {
        self.is_recoverable && self.end_cause().is_some_and(CloseCause::is_resumable)
    }

    /// Returns why a closing or suspended connection loses its socket.
    pub fn end_cause(&self) -> Option<&CloseCause> {
        match &self.state {
            ConnectionPhase::Suspended { cause, .. } => Some(cause),
            _ => self.close_cause(),
        }
    }

    /// Whether another node could continue with the socket: the connection is open, no close is
    /// planned, and no message has to wait.
    pub fn is_movable(&self) -> bool {
        matches!(&self.state, ConnectionPhase::Open(open) if open.planned_close().is_none())
            && self.has_capacity()
    }

    /// Stops the input if this node is shutting down, the client can resume, and messages wait for
    /// dispatch.
    ///
    /// Such a connection moves to another node after its last call to a backend, and its client
    /// cannot resume before that. Waiting messages would prolong that time, so they are discarded.
    /// The client repeats the requests that got no response.
    pub(crate) fn discard_backlog_if_moving(&mut self, now: Instant) {
        if self.inbox.has_waiting()
            && self.is_recoverable
            && matches!(self.close_cause(), Some(CloseCause::Drained(_)))
        {
            self.stop_input(now);
        }
    }
}
