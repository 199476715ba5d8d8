//! The node's pending `$disconnect` calls, which notify a backend that a connection has ended.
//! Decides which to make next, how many at once, and when to give up. Failed calls are retried with
//! exponential backoff.
//!
//! An *entry* is one pending call. Each backend has its own queue of entries:
//!
//! ```text
//!   push --> ready --begin_calls--> in progress --succeeded--> done
//!              ^                         |
//!              | the entry's pause ends  | failed
//!              +-------- failed <--------+
//! ```
//!
//! Invariants:
//!
//! * A backend that does not respond delays no calls to other backends.
//! * The calls take at most half of a backend's concurrency, but one call is always allowed. The
//!   other half is for the clients' messages.
//! * A backend that is down gets one call (a probe) after each pause, however many calls are
//!   pending. It counts as down after [`FAILURES_MAX`] consecutive failures of first attempts, and
//!   as up once any call succeeds, or fails in a way that must not be repeated.
//! * A probe uses the newest entry that has never failed, if there is one. A healthy backend may
//!   keep failing certain entries, and probes with those would never show that it is up.
//! * No entry is retried forever. An entry older than [`BacklogLimits::age_max`] is given up when
//!   its call fails, or when its backend is down. At [`BacklogLimits::entries_max`], the oldest
//!   entry of the longest queue is given up.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use posthorn_types::backoff::Backoff;

/// Maximum number of calls to one backend in progress.
pub const CALLS_MAX: usize = 512;
/// Number of consecutive failures after which a backend counts as down. Only first attempts count:
/// a healthy backend may fail repeatedly for certain clients.
pub const FAILURES_MAX: u32 = 32;
/// The pauses after failures.
const BACKOFF: Backoff = Backoff::from_millis(500, 20_000);
/// The number of ready entries whose age one call of [`Backlog::begin_calls`] checks in a queue.
const AGE_CHECKS_MAX: usize = 1024;

/// The pending `$disconnect` calls of a node, with one queue for each backend.
///
/// `K` identifies a backend; `T` is the data that a call needs.
#[derive(Debug)]
pub struct Backlog<K, T> {
    limits: BacklogLimits,
    queues: BTreeMap<K, BackendQueue<T>>,
    /// The number of entries in all queues, including those in progress.
    len: usize,
    /// Number of failed calls so far. It makes the keys of entries that are due at the same time
    /// unique.
    failure_sequence: u64,
    /// The abandoned entries that [`Backlog::take_given_up`] has not returned yet.
    given_up: Vec<(K, T)>,
}

/// Limits for the age and the number of pending calls.
#[derive(Debug, Clone, Copy)]
pub struct BacklogLimits {
    /// How long a failing call is repeated.
    pub age_max: Duration,
    pub entries_max: usize,
}

/// A call to make. Report its outcome to [`Backlog::on_succeeded`], [`Backlog::on_failed`] or
/// [`Backlog::give_up`].
#[derive(Debug)]
pub struct BacklogCall<K, T> {
    pub backend: K,
    /// The data that the call needs.
    pub pending: T,
    /// How often the call has failed before.
    pub failures: u32,
    /// When the entry was pushed.
    since: Instant,
}

/// The pending calls to one backend.
#[derive(Debug)]
struct BackendQueue<T> {
    /// Entries to call next.
    ready: VecDeque<QueuedCall<T>>,
    /// Entries that failed, by the time of their next attempt and a unique number.
    failed: BTreeMap<(Instant, u64), QueuedCall<T>>,
    in_progress: usize,
    /// The number of ready entries whose age must still be checked before the next probe.
    unchecked: usize,
    state: BackendHealth,
}

/// Whether a backend is assumed to work.
#[derive(Debug, Clone, Copy)]
enum BackendHealth {
    /// Calls are made normally. `failures` counts consecutive failures of first attempts.
    Up { failures: u32 },
    /// Only probes are made. `probes` have failed, and the next is due at `probe_at`.
    Down { probes: u32, probe_at: Instant },
    /// The backend is down, and a probe is in flight.
    Probing { probes: u32 },
}

/// A call that waits in a queue. Its fields are those of [`BacklogCall`].
#[derive(Debug)]
struct QueuedCall<T> {
    pending: T,
    since: Instant,
    failures: u32,
}

impl<K: Ord + Clone, T> Backlog<K, T> {
    pub fn new(limits: BacklogLimits) -> Backlog<K, T> {
        Backlog {
            limits,
            queues: BTreeMap::new(),
            len: 0,
            failure_sequence: 0,
            given_up: Vec::new(),
        }
    }

    /// Number of pending calls, including those in progress.
    pub fn pending(&self) -> usize {
        self.len
    }

    /// How many entries can be pushed before older ones are given up.
    pub fn capacity(&self) -> usize {
        self.limits.entries_max.saturating_sub(self.len)
    }

    /// Adds a call. If the backlog is full, an older one is given up.
    pub fn push(&mut self, now: Instant, backend: K, pending: T) {
        if self.capacity() == 0 {
            self.give_up_oldest();
        }
        let queue = self.queues.entry(backend).or_default();
        queue.ready.push_back(QueuedCall { pending, since: now, failures: 0 });
        self.len += 1;
    }

    /// Takes the calls to make now. `concurrency` returns how many calls a backend accepts at once.
    pub fn begin_calls(
        &mut self,
        now: Instant,
        concurrency: impl Fn(&K) -> usize,
    ) -> Vec<BacklogCall<K, T>> {
        let mut calls = Vec::new();
        for (backend, queue) in &mut self.queues {
            queue.repeat_due(now);
            if queue.is_probe_due(now) {
                // The backend is down, so give up the entries that are too old.
                let old = queue.take_older_than(now, self.limits.age_max);
                self.len -= old.len();
                self.given_up.extend(old.into_iter().map(|entry| (backend.clone(), entry.pending)));
            }

            let calls_max = (concurrency(backend) / 2).clamp(1, CALLS_MAX);
            while let Some(QueuedCall { pending, since, failures }) =
                queue.begin_call(now, calls_max)
            {
                calls.push(BacklogCall { backend: backend.clone(), pending, since, failures });
            }
            debug_assert!(
                queue.is_empty() || queue.in_progress > 0 || queue.poll_timeout().is_some(),
                "entries wait for neither an answer nor a timer"
            );
        }

        self.queues.retain(|_, queue| !queue.is_empty());
        debug_assert_eq!(
            self.queues.values().map(|queue| queue.waiting() + queue.in_progress).sum::<usize>(),
            self.len,
            "an entry is lost or counted twice"
        );
        calls
    }

    /// When to call [`Backlog::begin_calls`] next, if nothing else happens.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.queues.values().filter_map(BackendQueue::poll_timeout).min()
    }

    /// Reports that a call to this backend has succeeded.
    pub fn on_succeeded(&mut self, backend: &K) {
        self.end_call(backend, |queue| queue.state = BackendHealth::Up { failures: 0 });
    }

    /// Reports that a call has failed. It is retried after a pause, or given up if it is too old.
    ///
    /// `jitter` is a random number that varies the pause, so that calls that failed together are
    /// not repeated together.
    pub fn on_failed(&mut self, now: Instant, jitter: u8, call: BacklogCall<K, T>) {
        let BacklogCall { backend, pending, since, failures } = call;
        let is_first_attempt = failures == 0;
        self.end_call(&backend, |queue| queue.on_failed(now, jitter, is_first_attempt));
        if since + self.limits.age_max <= now {
            self.given_up.push((backend, pending));
            return;
        }

        self.failure_sequence += 1;
        let due = (now + BACKOFF.pause_with_jitter(failures, jitter), self.failure_sequence);
        let entry = QueuedCall { pending, since, failures: failures + 1 };
        self.queues.entry(backend).or_default().failed.insert(due, entry);
        self.len += 1;
    }

    /// Reports that a call has failed and must not be repeated. The backend's other calls continue.
    pub fn give_up(&mut self, call: BacklogCall<K, T>) {
        // Treat the backend as up, as after a success.
        self.on_succeeded(&call.backend);
        self.given_up.push((call.backend, call.pending));
    }

    /// Takes the entries given up since the last call.
    pub fn take_given_up(&mut self) -> Vec<(K, T)> {
        std::mem::take(&mut self.given_up)
    }

    /// Stops counting a call that was in progress, and applies `change` to its queue.
    fn end_call(&mut self, backend: &K, change: impl FnOnce(&mut BackendQueue<T>)) {
        debug_assert!(self.queues.contains_key(backend), "a call in progress has no queue");
        if let Some(queue) = self.queues.get_mut(backend) {
            queue.in_progress -= 1;
            self.len -= 1;
            change(queue);
        }
    }

    /// Gives up one entry of the longest queue: the failed entry that is due first, or else the
    /// first ready one.
    fn give_up_oldest(&mut self) {
        let longest = self.queues.iter_mut().max_by_key(|(_, queue)| queue.waiting());
        let Some((backend, queue)) = longest else { return };
        let failed = queue.failed.pop_first().map(|(_, entry)| entry);
        if let Some(entry) = failed.or_else(|| queue.ready.pop_front()) {
            self.len -= 1;
            self.given_up.push((backend.clone(), entry.pending));
        }
    }
}

impl<T> Default for BackendQueue<T> {
    fn default() -> BackendQueue<T> {
        BackendQueue {
            ready: VecDeque::new(),
            failed: BTreeMap::new(),
            in_progress: 0,
            unchecked: 0,
            state: BackendHealth::Up { failures: 0 },
        }
    }
}

impl<T> BackendQueue<T> {
    fn waiting(&self) -> usize {
        self.ready.len() + self.failed.len()
    }

    fn is_empty(&self) -> bool {
        self.waiting() + self.in_progress == 0
    }

    /// Returns when the next probe or retry is due.
    fn poll_timeout(&self) -> Option<Instant> {
        let probe_at = match self.state {
            BackendHealth::Down { probe_at, .. } if !self.ready.is_empty() => Some(probe_at),
            BackendHealth::Up { .. }
            | BackendHealth::Down { .. }
            | BackendHealth::Probing { .. } => None,
        };
        let repeat_at = self.failed.first_key_value().map(|((due, _), _)| *due);
        probe_at.into_iter().chain(repeat_at).min()
    }

    /// Moves failed entries whose pause is over to the end of the ready queue.
    fn repeat_due(&mut self, now: Instant) {
        while let Some(first) = self.failed.first_entry()
            && first.key().0 <= now
        {
            self.ready.push_back(first.remove());
        }
    }

    fn is_probe_due(&self, now: Instant) -> bool {
        matches!(self.state, BackendHealth::Down { probe_at, .. } if probe_at <= now)
    }

    /// Checks the next batch of ready entries, and removes and returns those that are too old.
    ///
    /// One pass over the queue may take several calls, and `unchecked` counts the entries that the
    /// pass has left. Younger entries go to the end of the queue, so they are in order again after
    /// the last batch.
    fn take_older_than(&mut self, now: Instant, age_max: Duration) -> Vec<QueuedCall<T>> {
        if self.unchecked == 0 || self.unchecked > self.ready.len() {
            self.unchecked = self.ready.len();
        }
        let count = self.unchecked.min(AGE_CHECKS_MAX);
        self.unchecked -= count;
        let (old, kept) = self.ready.drain(..count).partition(|entry| entry.since + age_max <= now);
        self.ready.extend(kept);
        old
    }

    /// Takes the next entry to call, if the backend's health and `calls_max` allow a call now.
    fn begin_call(&mut self, now: Instant, calls_max: usize) -> Option<QueuedCall<T>> {
        let index = match self.state {
            BackendHealth::Up { .. } if self.in_progress < calls_max => 0,
            // The probe waits until `take_older_than` has finished its pass.
            BackendHealth::Down { .. } if self.unchecked > 0 => return None,
            BackendHealth::Down { probes, probe_at }
                if probe_at <= now && !self.ready.is_empty() =>
            {
                self.state = BackendHealth::Probing { probes };
                // Probe with the newest entry that has never failed, or else with the first entry.
                self.ready.iter().rposition(|entry| entry.failures == 0).unwrap_or(0)
            }
            BackendHealth::Up { .. }
            | BackendHealth::Down { .. }
            | BackendHealth::Probing { .. } => return None,
        };
        let entry = self.ready.remove(index)?;
        self.in_progress += 1;
        Some(entry)
    }

    /// Updates the backend's health after a failed call. `is_first` is whether it was a first
    /// attempt.
    fn on_failed(&mut self, now: Instant, jitter: u8, is_first: bool) {
        let probes = match &mut self.state {
            BackendHealth::Up { failures } => {
                if is_first {
                    *failures += 1;
                }
                if *failures < FAILURES_MAX {
                    return;
                }
                // The backend now counts as down, and no probe has failed yet.
                0
            }
            // This may be an earlier call that fails only now. It, too, shows that the backend is
            // still down.
            BackendHealth::Probing { probes } => *probes + 1,
            BackendHealth::Down { .. } => return,
        };
        self.state = BackendHealth::Down {
            probes,
            probe_at: now + BACKOFF.pause_with_jitter(probes, jitter),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: BacklogLimits =
        BacklogLimits { age_max: Duration::from_secs(600), entries_max: 1000 };

    #[test]
    fn the_calls_of_a_backend_that_is_down_are_given_up_in_slices() {
        let start = Instant::now();
        let mut backlog = Backlog::new(BacklogLimits { entries_max: usize::MAX, ..LIMITS });
        (0..=AGE_CHECKS_MAX).for_each(|number| backlog.push(start, "chat", number));
        for call in backlog.begin_calls(start, unlimited) {
            backlog.on_failed(start, 0, call);
        }
        let now = start + LIMITS.age_max;
        for count in [AGE_CHECKS_MAX, 1] {
            assert!(backlog.poll_timeout().is_some_and(|due| due <= now));
            assert_eq!(
                (backlog.begin_calls(now, unlimited).len(), backlog.take_given_up().len()),
                (0, count)
            );
        }
    }

    #[test]
    fn a_failing_call_is_retried_with_growing_pauses_until_it_expires() {
        let start = Instant::now();
        let mut backlog = Backlog::new(LIMITS);
        backlog.push(start, "chat", 1);
        let mut now = start;
        let mut pauses = Vec::new();
        while let Some(call) = backlog.begin_calls(now, unlimited).pop() {
            backlog.on_failed(now, 0, call);
            let Some(due) = backlog.poll_timeout() else { break };
            assert!(backlog.begin_calls(now, unlimited).is_empty(), "the pause is not over");
            pauses.push((due - now).as_millis());
            now = due;
        }
        assert_eq!(pauses[..8], [250, 500, 1000, 2000, 4000, 8000, 10_000, 10_000]);
        assert!(now >= start + LIMITS.age_max && now < start + LIMITS.age_max + BACKOFF.max);
        assert_eq!((backlog.take_given_up(), backlog.capacity()), (vec![("chat", 1)], 1000));
    }

    #[test]
    fn a_backend_that_is_down_gets_only_probes() {
        let mut now = Instant::now();
        let mut backlog = Backlog::new(LIMITS);
        (0..900).for_each(|number| backlog.push(now, "down", number));
        let first = backlog.begin_calls(now, unlimited);
        assert_eq!(first.len(), CALLS_MAX);
        first.into_iter().for_each(|call| backlog.on_failed(now, 0, call));
        backlog.push(now, "up", 900);
        assert_eq!(numbers(&backlog.begin_calls(now, unlimited)), [900]);
        backlog.on_succeeded(&"up");

        let mut calls = 0;
        let began = now;
        while now < began + Duration::from_secs(60) {
            now = backlog.poll_timeout().expect("a call is pending");
            for call in backlog.begin_calls(now, unlimited) {
                calls += 1;
                backlog.on_failed(now, 0, call);
            }
        }
        assert_eq!(calls, 11, "only probes");

        // Once the backend responds, all other calls follow.
        while backlog.capacity() < LIMITS.entries_max {
            let calls = backlog.begin_calls(now, unlimited);
            calls.iter().for_each(|call| backlog.on_succeeded(&call.backend));
            now = backlog.poll_timeout().unwrap_or(now);
        }
        assert!(now < began + Duration::from_secs(60) + 2 * BACKOFF.max);
        assert_eq!(backlog.take_given_up(), []);
    }

    #[test]
    fn failing_calls_of_some_clients_do_not_delay_others() {
        let now = Instant::now();
        let mut backlog = Backlog::new(LIMITS);
        for number in 0..500 {
            backlog.push(now, "chat", number);
            for call in backlog.begin_calls(now, unlimited) {
                match call.pending % 2 {
                    0 => backlog.on_succeeded(&call.backend),
                    _ => backlog.on_failed(now, 0, call),
                }
            }
        }
        // Only clients with odd numbers are left, and all their calls fail again.
        let later = now + BACKOFF.first;
        let repeated = backlog.begin_calls(later, unlimited);
        assert_eq!(repeated.len(), 250);
        repeated.into_iter().for_each(|call| backlog.on_failed(later, 0, call));
        backlog.push(later, "chat", 500);
        assert_eq!(numbers(&backlog.begin_calls(later, unlimited)), [500]);
    }

    #[test]
    fn the_next_probe_is_for_a_new_client_however_many_calls_keep_failing() {
        for (failing, delay_s) in [40, 100, 900].into_iter().zip([0, 100, 300]) {
            let mut now = Instant::now();
            let mut backlog = Backlog::new(LIMITS);
            (0..failing).for_each(|number| backlog.push(now, "chat", number));
            let ended_at = now + Duration::from_secs(delay_s);
            let mut healthy = Some(failing);
            loop {
                let calls = backlog.begin_calls(now, unlimited);
                if numbers(&calls).contains(&failing) {
                    break;
                }
                calls.into_iter().for_each(|call| backlog.on_failed(now, 0, call));
                if let Some(number) = healthy.take_if(|_| now >= ended_at) {
                    backlog.push(now, "chat", number);
                }
                now = backlog.poll_timeout().expect("a call is pending");
            }
            assert!(now <= ended_at + BACKOFF.max, "{failing}: {:?}", now - ended_at);
        }
    }

    #[test]
    fn calls_beyond_the_age_or_size_limit_are_given_up() {
        let now = Instant::now();
        let mut backlog = Backlog::new(LIMITS);
        backlog.push(now, "small", 0);
        (1..=LIMITS.entries_max).for_each(|number| backlog.push(now, "large", number));
        assert_eq!((backlog.take_given_up(), backlog.capacity()), (vec![("large", 1)], 0));

        for call in backlog.begin_calls(now, unlimited) {
            backlog.on_failed(now, 0, call);
        }
        let late = now + LIMITS.age_max;
        let calls = backlog.begin_calls(late, unlimited);
        assert_eq!(numbers(&calls), [0], "the other backend is down");
        assert_eq!(backlog.take_given_up().len(), LIMITS.entries_max - 1);
        calls.into_iter().for_each(|call| backlog.on_failed(late, 0, call));
        assert_eq!(backlog.take_given_up(), [("small", 0)]);
        assert_eq!((backlog.capacity(), backlog.poll_timeout()), (LIMITS.entries_max, None));
    }

    #[test]
    fn calls_take_half_of_a_backends_concurrency() {
        for (concurrency, expected) in [(1, 1), (3, 1), (50, 25), (4096, CALLS_MAX)] {
            let now = Instant::now();
            let mut backlog = Backlog::new(LIMITS);
            (0..900).for_each(|number| backlog.push(now, "chat", number));
            assert_eq!(backlog.begin_calls(now, |_| concurrency).len(), expected);
            backlog.on_succeeded(&"chat");
            assert_eq!(backlog.begin_calls(now, |_| concurrency).len(), 1);
        }
    }

    fn unlimited(_: &&str) -> usize {
        usize::MAX
    }

    fn numbers<T: Copy>(calls: &[BacklogCall<&str, T>]) -> Vec<T> {
        calls.iter().map(|call| call.pending).collect()
    }
}
