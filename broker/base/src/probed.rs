//! Reports each poll of a future to the observer of a benchmark, if there is one.

use std::panic::Location;
use std::pin::Pin;
use std::ptr;
use std::task::{Context, Poll};

use posthorn_types::probe::{self, Probe, Section, Site};

pin_project_lite::pin_project! {
    /// One word larger than its future. An `async` block would store the future twice.
    pub struct Probed<F> {
        #[pin]
        future: F,
        task: Task,
    }
}

/// It is pinned with the future, so its address identifies the task.
struct Task(Site);

/// The polls are reported with the caller's location.
#[track_caller]
pub fn probed<F: Future>(future: F) -> Probed<F> {
    Probed { future, task: Task(Location::caller()) }
}

impl<F: Future> Future for Probed<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let _probe = Probe::begin(Section::Task(self.task.address()), self.task.0);
        self.project().future.poll(context)
    }
}

impl Task {
    #[inline]
    fn address(&self) -> usize {
        ptr::from_ref(self).addr()
    }
}

impl Drop for Task {
    #[inline]
    fn drop(&mut self) {
        if let Some(observer) = probe::observer() {
            observer.on_task_ended(self.address());
        }
    }
}
