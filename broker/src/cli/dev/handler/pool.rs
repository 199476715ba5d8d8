//! The processes of one local Lambda function. As at Lambda, each runs one call at a time.
//!
//! Calls prefer the first process. So calls that do not overlap all run in that process and share
//! its global variables, even after a burst of calls has started further processes.

use std::time::Duration;

use futures_util::future::select_all;
use tokio::sync::{Mutex, MutexGuard, Semaphore, SemaphorePermit, oneshot};
use tokio::time::timeout;

use super::HandlerError;
use super::outcome::FunctionOutcome;
use super::process::FunctionProcess;
use super::program::FunctionProgram;
use crate::cli::print;

const PROCESSES_MAX: usize = 8;
/// The maximum number of calls that wait for a process. Further calls are throttled.
const WAITING_MAX: usize = 256;
/// A synchronous call that finds no free process within this time is throttled.
const WAIT_TIMEOUT: Duration = Duration::from_secs(29);
/// How long a call waits for the first process. Starting another takes about as long.
const FIRST_PROCESS_WAIT: Duration = Duration::from_millis(250);

/// Runs the calls of one program in up to [`PROCESSES_MAX`] processes.
pub(super) struct ProcessPool {
    program: FunctionProgram,
    /// A call locks one of these while it runs. An empty slot gets a process when it is needed.
    slots: Box<[Mutex<Option<FunctionProcess>>; PROCESSES_MAX]>,
    /// Limits the calls that run or wait.
    permits: Semaphore,
}

/// A call that the pool has accepted, but not run yet.
pub(super) struct FunctionCall<'a> {
    pool: &'a ProcessPool,
    function: String,
    event: String,
    /// It is `None` for an asynchronous call, whose caller does not wait for the outcome.
    reply: Option<oneshot::Sender<FunctionOutcome>>,
    _permit: SemaphorePermit<'a>,
}

impl ProcessPool {
    /// Starts the first process, so that errors in the code are printed before the first call.
    pub(super) async fn start(program: FunctionProgram) -> Result<ProcessPool, HandlerError> {
        let mut slots: Box<[Mutex<Option<FunctionProcess>>; PROCESSES_MAX]> = Box::default();
        *slots[0].get_mut() = Some(FunctionProcess::start(&program).await?);
        Ok(ProcessPool { program, slots, permits: Semaphore::new(PROCESSES_MAX + WAITING_MAX) })
    }

    /// Accepts a call, which the caller must run. Returns `None` if too many calls are waiting.
    pub(super) fn accept(&self, function: &str, event: String) -> Option<FunctionCall<'_>> {
        let permit = self.permits.try_acquire().ok()?;
        let function = function.to_owned();
        Some(FunctionCall { pool: self, function, event, reply: None, _permit: permit })
    }

    /// Locks a slot. Waits briefly for the first one, and then takes any that is free.
    async fn free_slot(&self) -> MutexGuard<'_, Option<FunctionProcess>> {
        if let Ok(first) = timeout(FIRST_PROCESS_WAIT, self.slots[0].lock()).await {
            return first;
        }
        select_all(self.slots.iter().map(|slot| Box::pin(slot.lock()))).await.0
    }
}

impl FunctionCall<'_> {
    /// Makes the call synchronous, and returns the receiver of its outcome.
    pub(super) fn subscribe(&mut self) -> oneshot::Receiver<FunctionOutcome> {
        let (reply, outcome) = oneshot::channel();
        self.reply = Some(reply);
        outcome
    }

    /// Runs the call, and reports its outcome.
    pub(super) async fn run(mut self) {
        let Some(reply) = self.reply.take() else {
            // As at Lambda, an asynchronous call waits for its turn. Its caller cannot retry it.
            let outcome = self.run_with_retry(self.pool.free_slot().await).await;
            if let FunctionOutcome::Crashed(error) | FunctionOutcome::NotRun(error) = outcome {
                let name = &self.function;
                let text = format!("{name}: an asynchronous invocation failed: {error:.300}");
                print::warning(&print::plain(&text));
            }
            return;
        };

        let outcome = match timeout(WAIT_TIMEOUT, self.pool.free_slot()).await {
            Ok(slot) => self.run_with_retry(slot).await,
            Err(_) => FunctionOutcome::Throttled,
        };
        // The receiver may be gone, because the node has timed out.
        let _ = reply.send(outcome);
    }

    /// Runs the call. If the process could not run the function, tries once more with a new one.
    async fn run_with_retry(
        &self,
        mut slot: MutexGuard<'_, Option<FunctionProcess>>,
    ) -> FunctionOutcome {
        match self.run_in(&mut slot).await {
            FunctionOutcome::NotRun(_) => self.run_in(&mut slot).await,
            outcome => outcome,
        }
    }

    /// Runs the call in the slot's process. Starts a new process if there is none, if it has
    /// exited, or if the code has changed. Leaves the slot empty after a crash or a timeout.
    async fn run_in(&self, slot: &mut Option<FunctionProcess>) -> FunctionOutcome {
        let program = &self.pool.program;
        if slot.as_mut().is_some_and(|process| !process.is_current(program)) {
            // Dropping the process kills it.
            *slot = None;
        }
        let process = match slot.take() {
            Some(process) => Ok(process),
            None => FunctionProcess::start(program).await,
        };
        let mut process = match process {
            Ok(process) => process,
            Err(error) => {
                return FunctionOutcome::crash("Runtime.InvalidEntrypoint", &error.to_string());
            }
        };

        let invocation = program.invocation(&self.function, &self.event);
        let outcome = process.invoke(&self.function, invocation).await;
        if !matches!(outcome, FunctionOutcome::Crashed(_) | FunctionOutcome::NotRun(_)) {
            *slot = Some(process);
        }
        outcome
    }
}
