//! Counters for the core, which knows no threads itself.

/// A number that many threads change.
pub trait Sum: Send + Sync {
    fn add(&self, by: i64);
    fn total(&self) -> i64;
}
