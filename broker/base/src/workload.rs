//! Keeps expensive computations, such as a template for a large message, from delaying other clients.
//!
//! Nearly all of them take microseconds, and run in their task like any other code. But a worker
//! looks at sockets only after dozens of tasks. So after an expensive computation, its kind is
//! *heavy* for a while. Then each waits for a turn, and its thread first passes its other tasks on.
//!
//! Invariants:
//!
//! * At most one heavy computation runs for each worker, which also limits their memory.
//! * A kind has at most that many in the queue for turns, so it cannot crowd out another kind.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

use crate::clock::boot_now;

/// In CPU time, so that a busy machine makes no computation expensive.
const CHEAP_MAX: Duration = Duration::from_millis(1);
const HEAVY_FOR: Duration = Duration::from_secs(10);

static TURNS: OnceLock<Semaphore> = OnceLock::new();

/// One kind of computation. Its callers limit how many can wait.
#[derive(Default)]
pub struct Workload {
    /// In milliseconds since the boot, or zero.
    heavy_until_ms: AtomicU64,
    places: OnceLock<Semaphore>,
    deferrals: Arc<()>,
}

/// Exists until work that could not be done at once is complete.
pub struct Deferral {
    _count: Arc<()>,
}

impl Workload {
    /// Returns `None` if the caller may use [`Workload::run_now`]. Such work overtakes no deferred work.
    pub fn defer(&self) -> Option<Deferral> {
        let must_wait = self.is_heavy() || Arc::strong_count(&self.deferrals) > 1;
        must_wait.then(|| Deferral { _count: self.deferrals.clone() })
    }

    /// Other tasks of the caller's [batch](crate::batch) wait for the work, so prefer a task of Tokio.
    pub async fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        if !self.is_heavy() {
            return self.run_now(work);
        }
        let runtime = Handle::current();
        let one_for_each_worker = || Semaphore::new(runtime.metrics().num_workers());
        let _place = self.places.get_or_init(one_for_each_worker).acquire().await;
        let _turn = TURNS.get_or_init(one_for_each_worker).acquire().await;
        if runtime.runtime_flavor() == RuntimeFlavor::CurrentThread {
            return self.run_now(work);
        }
        tokio::task::block_in_place(|| self.run_now(work))
    }

    pub fn run_now<T>(&self, work: impl FnOnce() -> T) -> T {
        let began = thread_time();
        let result = work();
        if thread_time().saturating_sub(began) > CHEAP_MAX {
            let until = boot_now().0 + HEAVY_FOR;
            self.heavy_until_ms.store(until.as_millis() as u64, Ordering::Relaxed);
        }
        result
    }

    fn is_heavy(&self) -> bool {
        let until_ms = self.heavy_until_ms.load(Ordering::Relaxed);
        until_ms > 0 && boot_now().0 < Duration::from_millis(until_ms)
    }
}

fn thread_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn heavy() -> Arc<Workload> {
        let workload = Arc::new(Workload::default());
        workload.run_now(|| {
            let began = thread_time();
            while thread_time() <= began + CHEAP_MAX {}
        });
        workload
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_heavy_work() {
        let workload = heavy();
        let (sender, received) = mpsc::channel();
        let work = move || {
            tokio::spawn(async move { sender.send(()) });
            received.recv_timeout(Duration::from_secs(10))
        };
        assert_eq!(tokio::spawn(async move { workload.run(work).await }).await.unwrap(), Ok(()));
    }

    #[test]
    fn work_is_deferred_until_all_deferred_work_is_complete() {
        assert!(Workload::default().defer().is_none());
        let workload = heavy();
        let first = workload.defer().unwrap();
        workload.heavy_until_ms.store(1, Ordering::Relaxed);
        assert!(workload.defer().is_some());
        drop(first);
        assert!(workload.defer().is_none());
    }
}
