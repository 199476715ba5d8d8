//! Decides when a test may start its nodes.
//!
//! The limit is fixed: three tests for every two processors, because most tests wait much of their time. A heavy test
//! takes a whole processor. A test keeps its permit until its thread ends.

use std::cell::OnceCell;
use std::fs::File;
use std::io::Write as _;
use std::sync::LazyLock;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};
use tokio::sync::MutexGuard;

const SHARES_PER_PROCESSOR: usize = 3;
const SHARES_PER_LIGHT_TEST: usize = 2;

/// Held by the test that starts next, so that light tests do not keep overtaking a heavy one.
static NEXT: Mutex<()> = Mutex::new(());
static FREE_SHARES: LazyLock<Mutex<usize>> = LazyLock::new(|| {
    Mutex::new(std::thread::available_parallelism().map_or(1, usize::from) * SHARES_PER_PROCESSOR)
});
static RELEASED: Condvar = Condvar::new();

thread_local! {
    static PERMIT: OnceCell<Permit> = const { OnceCell::new() };
}

/// A lock for heavy tests that must not run beside each other.
#[derive(Default)]
pub struct Exclusive(tokio::sync::Mutex<()>);

struct Permit {
    shares: usize,
}

/// Waits until this test may start nodes. Returns at once if it has waited before.
pub(crate) fn share() {
    acquire(SHARES_PER_LIGHT_TEST);
}

/// The first call of a test that makes much load, or measures times. It waits for a whole processor.
pub fn reserve() {
    acquire(SHARES_PER_PROCESSOR);
}

fn acquire(shares: usize) {
    // Tasks and unnamed threads belong to a test that has a permit.
    if tokio::task::try_id().is_none() && std::thread::current().name().is_some() {
        PERMIT.with(|permit| _ = permit.get_or_init(|| Permit::wait(shares)));
    }
}

/// Lets `.ci/run-test` subtract the wait from the time of the test, whose name the thread has.
fn record_wait(began: Instant) {
    let Some(path) = std::env::var_os("TEST_WAITS") else { return };
    let thread = std::thread::current();
    let line = format!("{} {:.3}\n", thread.name().unwrap_or("-"), began.elapsed().as_secs_f64());
    let file = File::options().append(true).open(path);
    file.and_then(|mut file| file.write_all(line.as_bytes())).expect("the file can be written");
}

impl Exclusive {
    pub const fn new() -> Exclusive {
        Exclusive(tokio::sync::Mutex::const_new(()))
    }

    pub async fn lock(&self) -> MutexGuard<'_, ()> {
        let began = Instant::now();
        let guard = self.0.lock().await;
        record_wait(began);
        reserve();
        guard
    }

    pub fn blocking_lock(&self) -> MutexGuard<'_, ()> {
        let began = Instant::now();
        let guard = self.0.blocking_lock();
        record_wait(began);
        reserve();
        guard
    }
}

impl Permit {
    fn wait(shares: usize) -> Permit {
        let began = Instant::now();
        let _next = NEXT.lock();
        let mut free = FREE_SHARES.lock();
        RELEASED.wait_while(&mut free, |free| *free < shares);
        *free -= shares;
        record_wait(began);
        Permit { shares }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *FREE_SHARES.lock() += self.shares;
        RELEASED.notify_one();
    }
}
