//! A queue in which senders take turns, and each keeps its order.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeBounds;

/// Serves senders of type `S` in round-robin order, one item of type `T` at a time.
pub(super) struct FairQueue<S, T> {
    /// The items of each sender. A sender stays here until its next turn, even without an item. So
    /// while its last item is still being started, a new one cannot bypass the queue and overtake
    /// it.
    by_sender: BTreeMap<S, VecDeque<T>>,
    /// The senders, in the order of their turns.
    turns: VecDeque<S>,
    len: usize,
}

impl<S: Ord + Clone, T> FairQueue<S, T> {
    pub(super) fn new() -> FairQueue<S, T> {
        FairQueue { by_sender: BTreeMap::new(), turns: VecDeque::new(), len: 0 }
    }

    pub(super) fn push(&mut self, sender: S, item: T) {
        if !self.by_sender.contains_key(&sender) {
            self.turns.push_back(sender.clone());
        }
        self.by_sender.entry(sender).or_default().push_back(item);
        self.len += 1;
    }

    /// Removes the first item, in the order of turns, that `may_go` accepts. A sender whose item
    /// may not go keeps its place. If `has_capacity` is false, this removes no item, and only
    /// forgets senders without items.
    ///
    /// The caller must start the item's work before it calls this again, because the next call may
    /// forget the item's sender.
    pub(super) fn pop_if(&mut self, has_capacity: bool, may_go: impl Fn(&T) -> bool) -> Option<T> {
        let mut index = 0;
        loop {
            let sender = self.turns.get(index)?;
            match self.by_sender.get(sender)?.front() {
                None => {
                    let finished = self.turns.remove(index)?;
                    self.by_sender.remove(&finished);
                }
                Some(_) if !has_capacity => return None,
                Some(item) if may_go(item) => break,
                Some(_) => index += 1,
            }
        }

        // The sender moves to the end of the turns.
        let sender = self.turns.remove(index)?;
        self.turns.push_back(sender);
        self.len -= 1;
        self.by_sender.get_mut(self.turns.back()?)?.pop_front()
    }

    /// Removes and returns the items of these senders that match a predicate.
    pub(super) fn take(
        &mut self,
        senders: impl RangeBounds<S>,
        predicate: impl Fn(&T) -> bool,
    ) -> Vec<T> {
        let mut taken = Vec::new();
        for (_, items) in self.by_sender.range_mut(senders) {
            let mut kept = Vec::from(std::mem::take(items));
            taken.extend(kept.extract_if(.., |item| predicate(item)));
            *items = kept.into();
        }
        self.len -= taken.len();
        taken
    }

    /// Returns the waiting items of a sender. `None` means that all its items have begun.
    pub(super) fn items_of(&self, sender: &S) -> Option<&VecDeque<T>> {
        self.by_sender.get(sender)
    }

    pub(super) fn has_senders(&self) -> bool {
        !self.turns.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }
}
