//! The input of a connection whose client gets no new messages: the node has decided to send its
//! Close frame, a write has failed, or the client has left.

use std::time::Instant;

use crate::connection::open::earlier;
use crate::connection::{CloseCause, Limits};

#[derive(Debug)]
pub(super) struct Closing {
    pub(super) cause: CloseCause,
    input: Input,
    /// When to stop waiting for the end of the input.
    deadline: Instant,
}

/// What happens to the client's next message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Input {
    /// The client may have sent it before it saw our Close frame. It could also go on forever.
    Crossing {
        until: Instant,
    },
    /// The socket is broken, so the input is limited to what has arrived.
    Remaining,
    Discarded,
    /// There is no next message.
    Ended,
}

impl Closing {
    /// `limits.closing_max` begins now.
    pub(super) fn new(now: Instant, cause: CloseCause, limits: &Limits) -> Closing {
        let input = Input::Crossing { until: now + limits.finishing_max };
        Closing { cause, input, deadline: now + limits.closing_max }
    }

    pub(super) fn on_output_failed(&mut self) {
        if self.accepts_messages() {
            self.input = Input::Remaining;
        }
    }

    pub(super) fn on_input_ended(&mut self, cause: CloseCause) {
        self.input = Input::Ended;
        // The cause of our Close frame is more useful than how the socket ended afterwards.
        if self.cause == CloseCause::Lost {
            self.cause = cause;
        }
    }

    pub(super) fn on_message(&mut self, now: Instant, limits: &Limits) {
        if self.input == Input::Remaining {
            self.restart_timeout(now, limits);
        }
    }

    /// The node has not read all input so far, so the client is not late.
    pub(super) fn restart_timeout(&mut self, now: Instant, limits: &Limits) {
        self.deadline = now + limits.closing_max;
    }

    pub(super) fn discard_input(&mut self) {
        if self.accepts_messages() {
            self.input = Input::Discarded;
        }
    }

    pub(super) fn accepts_messages(&self) -> bool {
        matches!(self.input, Input::Crossing { .. } | Input::Remaining)
    }

    pub(super) fn has_input_ended(&self) -> bool {
        self.input == Input::Ended
    }

    /// Whether the client's time for further messages is over.
    pub(super) fn is_input_late(&self, now: Instant) -> bool {
        matches!(self.input, Input::Crossing { until } if until <= now)
    }

    pub(super) fn next_timeout(&self, is_read: bool) -> Option<Instant> {
        let deadline = is_read.then_some(self.deadline);
        match self.input {
            Input::Crossing { until } => earlier(deadline, Some(until)),
            Input::Remaining | Input::Discarded | Input::Ended => deadline,
        }
    }
}
