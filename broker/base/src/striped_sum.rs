//! A sum that changes with every message. If all threads changed one number, they would wait for each other.

use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};

use posthorn_types::sum::Sum;

/// If there are more threads, some share a number.
const STRIPES: usize = 8;

thread_local! {
    static STRIPE: usize = {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        THREADS.fetch_add(1, Ordering::Relaxed) % STRIPES
    };
}

#[derive(Debug, Default)]
pub struct StripedSum([Stripe; STRIPES]);

/// Has its own cache lines.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Stripe(AtomicI64);

impl Sum for StripedSum {
    /// Adds to the number of the current thread.
    fn add(&self, by: i64) {
        let Stripe(stripe) = &self.0[STRIPE.with(|stripe| *stripe)];
        stripe.fetch_add(by, Ordering::Relaxed);
    }

    /// While other threads add and subtract, this may miss some of it. So it may even be negative.
    fn total(&self) -> i64 {
        self.0.iter().map(|Stripe(stripe)| stripe.load(Ordering::Relaxed)).sum()
    }
}
