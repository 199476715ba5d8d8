//! Limits the memory of the calls that backends have in progress at a node.
//!
//! Each connection has a small allowance. Beyond it, connections draw on a shared budget, and each
//! may hold only a multiple of what is still free. So some is left for a newcomer, however hard
//! the others call.
//!
//! Invariant: the shared budget is never exceeded.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::sync::Mutex;

/// Enough for one connection with 1,024 posts of the default maximum size.
const SHARED_BYTES_MAX: usize = 192 * 1024 * 1024;
const ALLOWANCE_BYTES: usize = 64 * 1024;
/// A connection may hold this many times what is free.
const FREE_MULTIPLE: usize = 4;

/// The budget of a node.
#[derive(Default)]
pub struct CallMemory {
    shared: AtomicUsize,
}

/// The part of one connection.
pub struct Account {
    memory: Arc<CallMemory>,
    bytes: Mutex<usize>,
}

/// Bytes of an account, which are returned when this is dropped.
pub struct Charge {
    account: Arc<Account>,
    bytes: usize,
}

impl CallMemory {
    pub fn account(self: &Arc<Self>) -> Arc<Account> {
        Arc::new(Account { memory: self.clone(), bytes: Mutex::new(0) })
    }

    /// The bytes beyond the connections' allowances.
    pub fn bytes(&self) -> usize {
        self.shared.load(Ordering::Relaxed)
    }

    /// Whether the rest is needed for calls that do not have to wait.
    pub fn is_short(&self) -> bool {
        self.bytes() > SHARED_BYTES_MAX / 8 * 7
    }
}

impl Account {
    pub fn charge(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        self.charge_within(bytes, SHARED_BYTES_MAX)
    }

    /// For memory that only makes a call faster. It leaves most of the budget to others.
    pub fn charge_optional(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        self.charge_within(bytes, SHARED_BYTES_MAX / 4)
    }

    /// Takes nothing from the shared budget.
    pub fn charge_allowance(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        self.charge_within(bytes, 0)
    }

    fn charge_within(self: &Arc<Self>, bytes: usize, shared_max: usize) -> Option<Charge> {
        let mut own = self.bytes.lock();
        let wanted = beyond_allowance(*own + bytes);
        let more = wanted - beyond_allowance(*own);
        if more > 0 {
            let take = |shared: usize| {
                let free = shared_max.checked_sub(shared + more)?;
                (wanted <= FREE_MULTIPLE * free).then_some(shared + more)
            };
            self.memory.shared.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).ok()?;
        }
        debug_assert!(self.memory.bytes() <= SHARED_BYTES_MAX);
        *own += bytes;
        Some(Charge { account: self.clone(), bytes })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let mut own = self.account.bytes.lock();
        let freed = beyond_allowance(*own) - beyond_allowance(*own - self.bytes);
        *own -= self.bytes;
        if freed > 0 {
            self.account.memory.shared.fetch_sub(freed, Ordering::Relaxed);
        }
    }
}

fn beyond_allowance(bytes: usize) -> usize {
    bytes.saturating_sub(ALLOWANCE_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CALL: usize = 145 * 1024;

    #[test]
    fn connections_that_take_all_they_can_leave_room_for_another() {
        for count in [1, 8, 100] {
            let memory = Arc::new(CallMemory::default());
            let accounts: Vec<_> = (0..count).map(|_| memory.account()).collect();
            let turns = accounts.iter().cycle().take(5000);
            let held: Vec<_> = turns.filter_map(|account| account.charge(CALL)).collect();
            assert!((1024..1500).contains(&held.len()), "{}", held.len());
            assert!(memory.account().charge(CALL).is_some());
            assert!(memory.account().charge_optional(CALL).is_none());
            drop(held);
            assert_eq!(memory.bytes(), 0);
        }
    }

    #[test]
    fn the_allowance_is_there_when_the_budget_is_used_up() {
        let memory = Arc::new(CallMemory::default());
        let _held: Vec<_> = std::iter::from_fn(|| memory.account().charge(CALL)).collect();
        assert!(memory.is_short());
        assert!(memory.account().charge(ALLOWANCE_BYTES).is_some());
    }
}
