//! Wrappers around the locks of `parking_lot`.
//!
//! [`Mutex`] and [`RwLock`] let a benchmark measure how long each lock is held (see [`Probe`]). Use
//! them for state that many connections share. [`Ranked`] checks the order of locks.

use std::ops::{Deref, DerefMut};
use std::panic::Location;
use std::ptr;

use parking_lot::{ReentrantMutex, ReentrantMutexGuard};

use crate::probe::{Probe, Section};

/// The locks of `posthorn_delivery` that are held together, in the order in which a thread must
/// take them. A thread holds at most one lock of each rank, except of `PublishTurn`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockRank {
    /// The pending requests of a topic.
    TopicRequests,
    /// A partition of histories.
    Partition,
    /// A topic's turn to publish. It is reentrant, because a publish can run callbacks.
    PublishTurn,
    /// The copies that a node keeps as a standby.
    Copies,
    /// A shard of the topics' members.
    Members,
    /// The session of a connection.
    Session,
    /// The log of broadcasts.
    BroadcastLog,
    /// A lane of the records that are queued for standbys.
    Records,
}

/// A lock with a [`LockRank`]. In a debug build, it panics if it is taken out of order, even if no
/// deadlock follows. In a release build, it is only the lock.
pub struct Ranked<L> {
    lock: L,
    #[cfg(debug_assertions)]
    rank: LockRank,
}

/// A `parking_lot::Mutex` whose hold times can be measured.
#[derive(Debug, Default)]
pub struct Mutex<T>(parking_lot::Mutex<T>);

/// A `parking_lot::RwLock` whose hold times can be measured.
#[derive(Debug, Default)]
pub struct RwLock<T>(parking_lot::RwLock<T>);

pub type MutexGuard<'a, T> = Guard<parking_lot::MutexGuard<'a, T>, Probe>;
pub type RwLockReadGuard<'a, T> = Guard<parking_lot::RwLockReadGuard<'a, T>, Probe>;
pub type RwLockWriteGuard<'a, T> = Guard<parking_lot::RwLockWriteGuard<'a, T>, Probe>;

/// A lock's guard, together with the [`Probe`] or the [`HeldRank`] that tracks it.
#[must_use]
pub struct Guard<G, T> {
    /// Declared first, so that the lock is released before a probe reports to the observer.
    guard: G,
    _tracker: T,
}

/// Marks a rank as held by this thread, until it is dropped.
pub struct HeldRank {
    /// The rank's bit in `HELD_RANKS`, or 0 if the thread held the rank already.
    #[cfg(debug_assertions)]
    bit: u8,
}

#[cfg(debug_assertions)]
thread_local!(static HELD_RANKS: std::cell::Cell<u8> = const { std::cell::Cell::new(0) });

impl<L> Ranked<L> {
    #[cfg_attr(not(debug_assertions), expect(unused_variables))]
    pub fn new(rank: LockRank, lock: L) -> Ranked<L> {
        Ranked {
            lock,
            #[cfg(debug_assertions)]
            rank,
        }
    }

    /// Checks the order. Call this before waiting for the lock, which may never end otherwise.
    #[cfg(debug_assertions)]
    #[track_caller]
    fn hold(&self) -> HeldRank {
        let rank = self.rank;
        let held = HELD_RANKS.get();
        let first_forbidden = rank as u8 + u8::from(rank == LockRank::PublishTurn);
        assert!(
            held >> first_forbidden == 0,
            "{rank:?} is locked out of order: the thread holds the ranks {held:#010b}"
        );
        let bit = (1 << rank as u8) & !held;
        HELD_RANKS.set(held | bit);
        HeldRank { bit }
    }

    #[cfg(not(debug_assertions))]
    #[expect(clippy::unused_self)]
    fn hold(&self) -> HeldRank {
        HeldRank {}
    }
}

impl<T> Ranked<Mutex<T>> {
    #[inline]
    #[track_caller]
    pub fn lock(&self) -> Guard<MutexGuard<'_, T>, HeldRank> {
        Guard { _tracker: self.hold(), guard: self.lock.lock() }
    }
}

impl<T> Ranked<RwLock<T>> {
    #[inline]
    #[track_caller]
    pub fn read(&self) -> Guard<RwLockReadGuard<'_, T>, HeldRank> {
        Guard { _tracker: self.hold(), guard: self.lock.read() }
    }

    #[inline]
    #[track_caller]
    pub fn write(&self) -> Guard<RwLockWriteGuard<'_, T>, HeldRank> {
        Guard { _tracker: self.hold(), guard: self.lock.write() }
    }
}

impl<T> Ranked<parking_lot::Mutex<T>> {
    #[inline]
    #[cfg_attr(debug_assertions, track_caller)]
    pub fn lock(&self) -> Guard<parking_lot::MutexGuard<'_, T>, HeldRank> {
        Guard { _tracker: self.hold(), guard: self.lock.lock() }
    }
}

impl<T> Ranked<ReentrantMutex<T>> {
    #[inline]
    #[cfg_attr(debug_assertions, track_caller)]
    pub fn lock(&self) -> Guard<ReentrantMutexGuard<'_, T>, HeldRank> {
        Guard { _tracker: self.hold(), guard: self.lock.lock() }
    }

    pub fn is_locked(&self) -> bool {
        self.lock.is_locked()
    }
}

#[cfg(debug_assertions)]
impl Drop for HeldRank {
    fn drop(&mut self) {
        HELD_RANKS.set(HELD_RANKS.get() & !self.bit);
    }
}

impl<T> Mutex<T> {
    pub const fn new(value: T) -> Mutex<T> {
        Mutex(parking_lot::Mutex::new(value))
    }

    #[inline]
    #[track_caller]
    pub fn lock(&self) -> MutexGuard<'_, T> {
        Guard::probed(self.0.lock(), Section::Lock(ptr::from_ref(self).addr()))
    }

    pub fn get_mut(&mut self) -> &mut T {
        self.0.get_mut()
    }

    pub fn into_inner(self) -> T {
        self.0.into_inner()
    }
}

impl<T> RwLock<T> {
    pub const fn new(value: T) -> RwLock<T> {
        RwLock(parking_lot::RwLock::new(value))
    }

    #[inline]
    #[track_caller]
    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        Guard::probed(self.0.read(), Section::SharedLock)
    }

    #[inline]
    #[track_caller]
    pub fn write(&self) -> RwLockWriteGuard<'_, T> {
        Guard::probed(self.0.write(), Section::Lock(ptr::from_ref(self).addr()))
    }
}

impl<G> Guard<G, Probe> {
    #[inline]
    #[track_caller]
    fn probed(guard: G, section: Section) -> Guard<G, Probe> {
        Guard { guard, _tracker: Probe::begin(section, Location::caller()) }
    }
}

impl<G: Deref, T> Deref for Guard<G, T> {
    type Target = G::Target;

    #[inline]
    fn deref(&self) -> &G::Target {
        &self.guard
    }
}

impl<G: DerefMut, T> DerefMut for Guard<G, T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.guard
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use super::*;

    #[test]
    fn a_debug_build_rejects_locks_that_are_taken_out_of_order() {
        let ranked = |rank| Ranked::new(rank, ReentrantMutex::new(()));
        let may_lock = |rank| catch_unwind(AssertUnwindSafe(|| drop(ranked(rank).lock()))).is_ok();
        let ranks = [LockRank::PublishTurn, LockRank::Session, LockRank::Records];
        let is_unchecked = !cfg!(debug_assertions);
        let [turn, session] = [LockRank::PublishTurn, LockRank::Session].map(ranked);

        let turn = turn.lock();
        assert_eq!(ranks.map(may_lock), [true; 3]);
        assert_eq!(may_lock(LockRank::Partition), is_unchecked);

        // Locks may be released in any order.
        let session = session.lock();
        drop(turn);
        assert_eq!(ranks.map(may_lock), [is_unchecked, is_unchecked, true]);
        drop(session);
        assert!(may_lock(LockRank::TopicRequests));
    }
}
