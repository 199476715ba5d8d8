//! Selects the size of all scenarios. The smoke size only shows that a scenario still works.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_SMOKE: AtomicBool = AtomicBool::new(false);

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
