//! Divides this node's memory for *histories* (stored messages of topics) between APIs.
//!
//! The settings can give an API a *share* of that memory, which is then a budget of its own. All
//! other APIs have one common budget, which is the rest.
//!
//! This module only counts. Other modules act on the counts as a budget fills:
//!
//! * Above 75 %, they drop unused empty histories. A history is *empty* if it has only its last
//!   position left, and *unused* while its topic has no members.
//! * Above 90 %, they *trim* the budget: they drop old messages until it is down to 80 %.
//! * Above 100 %, they reject new messages. *Values* (the latest message for each key) can still be
//!   replaced and removed. The idempotency keys of these calls use a *reserve* of a further 25 %.
//! * Above 125 %, the reserve is used up. The only write that they accept removes an existing
//!   value.
//!
//! A trim cannot drop values. So once values alone use over 50 %, no value with a new key is
//! accepted. That leaves half of the budget for messages.
//!
//! Invariants:
//!
//! * The budgets add up to the node's limit, and the common one is at least a tenth of it.
//! * Each byte is charged to its API, and to the API's current budget.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use parking_lot::RwLock;

use crate::histories::partitions::calls::BudgetPressure;
use crate::histories::partitions::histories::{HistoryMemory, MemoryGrowth};

/// A number of bytes for each API.
pub(super) type BytesByApi = BTreeMap<Arc<str>, u64>;

/// The budgets of all APIs at this node.
pub(super) struct HistoryBudgets {
    bytes_max: u64,
    common: Arc<HistoryBudget>,
    /// The account of each API. A call needs only the read lock, unless it is the first of its API.
    accounts: RwLock<BTreeMap<Arc<str>, ApiAccount>>,
}

/// A limit for the memory of histories, and how much of it is used.
#[derive(Default)]
pub(super) struct HistoryBudget {
    /// The API whose share this is. `None` for the common budget.
    pub(super) api: Option<Arc<str>>,
    bytes_max: AtomicU64,
    used: UsedMemory,
    /// Whether a trim of this budget is in progress.
    pub(super) is_trimming: AtomicBool,
}

/// The memory that one API uses, and the budget to which it is charged.
struct ApiAccount {
    used: UsedMemory,
    budget: Arc<HistoryBudget>,
}

/// The atomic form of `HistoryMemory`. Besides its messages, a history can keep the latest *value*
/// of each key. `values` is the part of `all` bytes that these use.
#[derive(Default)]
struct UsedMemory {
    all: AtomicU64,
    values: AtomicU64,
}

impl HistoryBudgets {
    pub(super) fn new(bytes_max: u64) -> HistoryBudgets {
        let common = Arc::new(HistoryBudget {
            bytes_max: AtomicU64::new(bytes_max),
            ..HistoryBudget::default()
        });
        HistoryBudgets { bytes_max, common, accounts: RwLock::default() }
    }

    /// Gives each API in `shares` a budget of its own, and moves all others to the common one. If
    /// the shares would leave the common budget less than a tenth of the node's limit, they are
    /// reduced in proportion.
    pub(super) fn set_shares(&self, shares: &BytesByApi) {
        let wanted: u128 = shares.values().copied().map(u128::from).sum();
        let granted = wanted.min(u128::from(self.bytes_max / 10 * 9));

        let mut accounts = self.accounts.write();
        for (api, account) in accounts.iter_mut() {
            if account.budget.api.is_some() && !shares.contains_key(api) {
                account.move_to(self.common.clone());
            }
        }

        for (api, share) in shares {
            let account = accounts.entry(api.clone()).or_insert_with(|| self.new_account());
            if account.budget.api.is_none() {
                account.move_to(Arc::new(HistoryBudget {
                    api: Some(api.clone()),
                    ..HistoryBudget::default()
                }));
            }
            let bytes_max = u128::from(*share) * granted / wanted.max(1);
            account.budget.bytes_max.store(bytes_max as u64, Relaxed);
        }
        self.common.bytes_max.store(self.bytes_max - granted as u64, Relaxed);
        self.debug_assert_balanced(&accounts);
    }

    /// Charges a change of memory to its API. Despite its name, a `MemoryGrowth` can be negative.
    /// Returns the API's budget if the memory has increased, and the budget is now over 90 % full.
    pub(super) fn charge(&self, growth: &MemoryGrowth) -> Option<Arc<HistoryBudget>> {
        if let Some(account) = self.accounts.read().get(&growth.api) {
            return account.charge(growth.memory);
        }
        let mut accounts = self.accounts.write();
        accounts
            .entry(growth.api.clone())
            .or_insert_with(|| self.new_account())
            .charge(growth.memory)
    }

    /// Reads the budget of an API.
    pub(super) fn with_budget<T>(&self, api: &str, read: impl FnOnce(&HistoryBudget) -> T) -> T {
        read(self.accounts.read().get(api).map_or(&self.common, |account| &account.budget))
    }

    /// Returns the budgets of all shares, and the common one.
    pub(super) fn all(&self) -> Vec<Arc<HistoryBudget>> {
        let accounts = self.accounts.read();
        let budgets = accounts.values().map(|account| &account.budget);
        budgets.filter(|budget| budget.api.is_some()).chain([&self.common]).cloned().collect()
    }

    /// Returns the memory of each API. Afterwards, forgets the APIs that have neither histories nor
    /// a share.
    pub(super) fn report(&self) -> BytesByApi {
        let mut report = BytesByApi::new();
        let mut accounts = self.accounts.write();
        accounts.retain(|api, account| {
            let bytes = account.used.all.load(Relaxed);
            report.insert(api.clone(), bytes);
            bytes > 0 || account.budget.api.is_some()
        });
        self.debug_assert_balanced(&accounts);
        report
    }

    /// Checks the module's invariants. The caller must hold the write lock, so that no charge is in
    /// progress.
    fn debug_assert_balanced(&self, accounts: &BTreeMap<Arc<str>, ApiAccount>) {
        if !cfg!(debug_assertions) {
            return;
        }
        let mut granted = self.common.bytes_max.load(Relaxed);
        debug_assert!(granted >= self.bytes_max / 10, "the common budget is too small");
        let mut common_bytes = 0_u64;
        for ApiAccount { used, budget } in accounts.values() {
            let bytes = used.all.load(Relaxed);
            if budget.api.is_some() {
                granted += budget.bytes_max.load(Relaxed);
                debug_assert_eq!(budget.used.all.load(Relaxed), bytes, "a share is miscounted");
            } else {
                common_bytes = common_bytes.wrapping_add(bytes);
            }
        }
        debug_assert!(granted <= self.bytes_max, "the budgets exceed the node's limit");
        debug_assert_eq!(
            self.common.used.all.load(Relaxed),
            common_bytes,
            "the common budget is miscounted"
        );
    }

    fn new_account(&self) -> ApiAccount {
        ApiAccount { used: UsedMemory::default(), budget: self.common.clone() }
    }
}

impl HistoryBudget {
    /// Returns how full this budget is.
    pub(super) fn pressure(&self) -> BudgetPressure {
        let bytes = self.used.all.load(Relaxed);
        let bytes_max = self.bytes_max.load(Relaxed);
        let reserve = bytes_max / 4;
        if bytes > bytes_max.saturating_add(reserve) {
            BudgetPressure::Exhausted
        } else if bytes > bytes_max {
            BudgetPressure::Full
        } else if self.used.values.load(Relaxed) > bytes_max / 2 {
            BudgetPressure::FullOfValues
        } else {
            BudgetPressure::None
        }
    }

    /// The used bytes above four fifths of the budget, which a trim tries to free.
    pub(super) fn bytes_to_trim(&self) -> u64 {
        self.used.all.load(Relaxed).saturating_sub(self.bytes_max.load(Relaxed) / 5 * 4)
    }

    /// The used bytes above three quarters of the budget. Unused histories are dropped to free
    /// these bytes, before a trim has to drop messages.
    pub(super) fn unused_bytes_to_drop(&self) -> u64 {
        self.used.all.load(Relaxed).saturating_sub(self.bytes_max.load(Relaxed) / 4 * 3)
    }

    /// The limit for those empty histories of one API whose *primary* (the node in charge) is this
    /// node. It is a third of the budget. This node needs another third for the copies of empty
    /// histories that it keeps for other primaries. Together they stay below the 75 % at which
    /// unused ones are dropped.
    pub(super) fn empty_bytes_max(&self) -> u64 {
        self.bytes_max.load(Relaxed) / 3
    }

    fn is_nearly_full(&self) -> bool {
        self.used.all.load(Relaxed) > self.bytes_max.load(Relaxed) / 10 * 9
    }
}

impl ApiAccount {
    /// Adds a change of memory. Returns the budget if this is a growth, and the budget is now
    /// nearly full.
    fn charge(&self, change: HistoryMemory) -> Option<Arc<HistoryBudget>> {
        self.used.add(change);
        self.budget.used.add(change);
        // A decrease is stored as a negative number in two's complement.
        let has_grown = change.all.cast_signed() > 0;
        if has_grown && self.budget.is_nearly_full() { Some(self.budget.clone()) } else { None }
    }

    /// Moves this API's memory from its current budget to another.
    fn move_to(&mut self, budget: Arc<HistoryBudget>) {
        let UsedMemory { all, values } = &self.used;
        let used = HistoryMemory { all: all.load(Relaxed), values: values.load(Relaxed) };
        // Subtract `used`, by adding the change from `used` to zero.
        self.budget.used.add(HistoryMemory::default().since(used));
        budget.used.add(used);
        self.budget = budget;
    }
}

impl UsedMemory {
    fn add(&self, change: HistoryMemory) {
        self.all.fetch_add(change.all, Relaxed);
        self.values.fetch_add(change.values, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(pairs: &[(&str, u64)]) -> BytesByApi {
        pairs.iter().map(|(api, bytes)| (Arc::from(*api), *bytes)).collect()
    }

    #[test]
    fn the_memory_of_an_api_follows_its_share() {
        let budgets = HistoryBudgets::new(1000);
        let pressures = || ["a", "b"].map(|api| budgets.with_budget(api, HistoryBudget::pressure));
        budgets.charge(&MemoryGrowth {
            api: "a".into(),
            memory: HistoryMemory { all: 700, values: 600 },
        });
        assert_eq!(pressures(), [BudgetPressure::FullOfValues; 2]);
        budgets.set_shares(&shares(&[("a", 600)]));
        assert_eq!(pressures(), [BudgetPressure::Full, BudgetPressure::None]);
        budgets.set_shares(&shares(&[("b", 500)]));
        assert_eq!(pressures(), [BudgetPressure::Exhausted, BudgetPressure::None]);
        budgets.set_shares(&shares(&[]));
        assert_eq!(pressures(), [BudgetPressure::FullOfValues; 2]);
        assert_eq!(budgets.report(), shares(&[("a", 700), ("b", 0)]));
        assert_eq!(budgets.report(), shares(&[("a", 700)]));
    }

    #[test]
    fn shares_leave_a_tenth_for_other_apis() {
        let budgets = HistoryBudgets::new(1000);
        budgets.set_shares(&shares(&[("a", u64::MAX), ("b", u64::MAX)]));
        let limits = ["a", "b", "c"]
            .map(|api| budgets.with_budget(api, |budget| budget.bytes_max.load(Relaxed)));
        assert_eq!(limits, [450, 450, 100]);
    }
}
