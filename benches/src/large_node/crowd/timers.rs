//! A coarse clock that wakes streams. A timer of Tokio would be larger than a client.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const TICK: Duration = Duration::from_millis(10);
/// As many as Tokio takes from the kernel at once.
const WAKES_MAX: usize = 1024;

#[derive(Default)]
pub struct Timers {
    now_ms: AtomicU32,
    /// By the time at which they are due.
    waiting: Mutex<BTreeMap<u32, Vec<Waker>>>,
}

impl Timers {
    pub fn now_ms(&self) -> u32 {
        self.now_ms.load(Ordering::Relaxed)
    }

    pub fn wake_at(&self, due_ms: u32, waker: &Waker) {
        self.waiting.lock().entry(due_ms).or_default().push(waker.clone());
    }

    pub async fn run(&self) {
        let started = Instant::now();
        loop {
            tokio::time::sleep(TICK).await;
            for (count, waker) in
                (1_usize..).zip(self.advance(started.elapsed().as_millis() as u32))
            {
                waker.wake();
                if count.is_multiple_of(WAKES_MAX) {
                    tokio::task::yield_now().await;
                }
            }
        }
    }

    /// Returns the wakers that are due.
    pub fn advance(&self, now_ms: u32) -> impl Iterator<Item = Waker> + use<> {
        self.now_ms.store(now_ms, Ordering::Relaxed);
        let mut waiting = self.waiting.lock();
        let later = waiting.split_off(&(now_ms + 1));
        std::mem::replace(&mut *waiting, later).into_values().flatten()
    }
}
