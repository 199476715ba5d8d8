//! Selects the size of all scenarios. The smoke size only shows that a scenario still works.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const SMOKE_TIME: Duration = Duration::from_millis(200);

static IS_SMOKE: AtomicBool = AtomicBool::new(false);

/// A count or a time, in both sizes.
pub struct Size<T> {
    pub full: T,
    pub smoke: T,
}

impl<T> Size<T> {
    pub fn get(self) -> T {
        pick(self.full, self.smoke)
    }
}

/// A time that is short in the smoke size.
pub const fn seconds(full: u64) -> Size<Duration> {
    Size { full: Duration::from_secs(full), smoke: SMOKE_TIME }
}

/// Must be called before a scenario begins.
pub fn select_smoke() {
    IS_SMOKE.store(true, Ordering::Relaxed);
}

pub fn is_smoke() -> bool {
    IS_SMOKE.load(Ordering::Relaxed)
}

pub fn pick<T>(full: T, smoke: T) -> T {
    if is_smoke() { smoke } else { full }
}
