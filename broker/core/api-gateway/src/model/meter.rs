//! Counts the work of one validation, and ends it at its limit.
//!
//! The library cannot be told to stop. So a meter that runs out unwinds the stack to [`Meter::run`],
//! without a panic's message. The library keeps no state between validations that this could damage.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use crate::model::outline::Outline;
use crate::model::pattern::Searches;

/// A quarter of a thread's stack.
const STACK_BYTES_MAX: usize = 512 * 1024;

/// A step takes about as long as one look at a value.
pub(super) struct Meter<'a> {
    pub(super) outline: &'a Outline,
    pub(super) searches: RefCell<Searches>,
    steps_left: Cell<usize>,
    errors_left: Cell<usize>,
    stack_base: usize,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    pub(super) steps: usize,
    /// The library collects an error for each branch that it has tried.
    pub(super) errors: usize,
}

/// A validation has reached a limit.
#[derive(Debug)]
pub(super) struct Exhausted;

impl Meter<'_> {
    /// Takes the steps that `work` has used from `limits`.
    pub(super) fn run<T>(
        outline: &Outline,
        limits: &mut Limits,
        work: impl FnOnce(&Meter<'_>) -> T,
    ) -> Result<T, Exhausted> {
        let meter = Meter {
            outline,
            searches: RefCell::default(),
            steps_left: Cell::new(limits.steps),
            errors_left: Cell::new(limits.errors),
            stack_base: stack_address(),
        };
        let result = catch_unwind(AssertUnwindSafe(|| work(&meter)));
        limits.steps = meter.steps_left.get();
        result.map_err(|cause| match cause.downcast::<Exhausted>() {
            Ok(exhausted) => *exhausted,
            Err(panic) => resume_unwind(panic),
        })
    }

    /// The library looks at a value of the message.
    pub(super) fn on_look(&self) {
        if stack_address().abs_diff(self.stack_base) > STACK_BYTES_MAX {
            stop();
        }
        self.charge(self.outline.look_steps);
    }

    pub(super) fn on_error(&self) {
        take(&self.errors_left, 1);
    }

    pub(super) fn charge(&self, steps: usize) {
        take(&self.steps_left, steps);
    }
}

fn take(left: &Cell<usize>, count: usize) {
    let Some(rest) = left.get().checked_sub(count) else {
        left.set(0);
        stop();
    };
    left.set(rest);
}

#[cold]
fn stop() -> ! {
    resume_unwind(Box::new(Exhausted))
}

fn stack_address() -> usize {
    let local = 0_u8;
    std::ptr::from_ref(&local).addr()
}
