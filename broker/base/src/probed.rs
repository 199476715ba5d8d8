//! Reports each poll of a future to the observer of a benchmark, if there is one.

use std::panic::Location;
use std::pin::Pin;
use std::task::{Context, Poll};

use posthorn_types::probe::{Probe, Section, Site};

pin_project_lite::pin_project! {
    /// One word larger than its future. An `async` block would store the future twice.
    pub struct Probed<F> {
        #[pin]
        future: F,
        site: Site,
    }
}

/// The polls are reported with the caller's location.
#[track_caller]
pub fn probed<F: Future>(future: F) -> Probed<F> {
    Probed { future, site: Location::caller() }
}

impl<F: Future> Future for Probed<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let _probe = Probe::begin(Section::Poll, self.site);
        self.project().future.poll(context)
    }
}
