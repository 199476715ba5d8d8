//! One process of a local Lambda function. It fetches its invocations from a server of its own,
//! which implements Lambda's Runtime API.
//!
//! Invariant: the process and its children end with `posthorn dev`, even if that is killed.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use posthorn_telemetry::Streams;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::outcome::FunctionOutcome;
use super::program::FunctionProgram;
use super::runtime_api::{Invocation, ProcessReport, RuntimeApi};
use crate::cli::print;

/// Longer lines of output are split.
const LINE_BYTES_MAX: u64 = 64 << 10;
/// How long a process may take to load its code. As at Lambda, this does not count towards a call's
/// timeout.
const LOAD_TIMEOUT: Duration = Duration::from_secs(29);
/// How long a process that has failed to load its code may take to print its error.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a result may take to arrive after its process has exited.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_millis(250);

/// A running function. Dropping it kills the process.
pub(super) struct FunctionProcess {
    child: Child,
    /// The process group. It outlives the child if the function has started other programs.
    group: Option<Pid>,
    /// A shell in the same group, which kills the group if `posthorn dev` ends.
    _watchdog: Option<Child>,
    api: RuntimeApi,
    /// The version of the code that the process was started with.
    version: u64,
    /// Whether the process has taken an invocation.
    has_run: bool,
}

impl FunctionProcess {
    /// Starts the program with its current code, in a process group of its own.
    pub(super) async fn start(program: &FunctionProgram) -> io::Result<FunctionProcess> {
        program.code.unpack().await?;
        let version = program.code.version();
        let api = RuntimeApi::start().await?;
        let (writer, output) = pipe::pipe()?;
        let writer = writer.into_blocking_fd()?;

        let mut command = program.command();
        command.env("AWS_LAMBDA_RUNTIME_API", api.address.to_string());
        command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer);
        // Ctrl-C must not reach it, because the nodes still call `$disconnect`.
        command.process_group(0);

        let child = command.spawn().map_err(|error| explain_start_failure(&command, &error))?;
        tokio::spawn(print_output(output, program.code.name.clone()));
        let group = child.id().map(|id| Pid::from_raw(id.cast_signed()));
        let watchdog = group.and_then(start_watchdog);
        Ok(FunctionProcess { child, group, _watchdog: watchdog, api, version, has_run: false })
    }

    /// Whether the process is alive, and has the program's current code.
    pub(super) fn is_current(&mut self, program: &FunctionProgram) -> bool {
        matches!(self.child.try_wait(), Ok(None)) && self.version == program.code.version()
    }

    /// Passes an invocation to the process, and waits for its outcome.
    pub(super) async fn invoke(
        &mut self,
        function: &str,
        invocation: Invocation,
    ) -> FunctionOutcome {
        let limit = invocation.timeout;
        match timeout(LOAD_TIMEOUT, self.deliver(invocation)).await {
            Ok(Ok(())) => self.has_run = true,
            // Some runtimes exit after they have reported a function's panic. So if this process
            // has worked before, the caller may retry with a new one.
            Ok(Err(FunctionOutcome::Crashed(error))) if self.has_run => {
                return FunctionOutcome::NotRun(error);
            }
            Ok(Err(failure)) => return failure,
            Err(_) => {
                let message = "the code did not load in time, or does not use Lambda's Runtime API";
                return timed_out(function, message);
            }
        }

        match timeout(limit, self.next_report()).await {
            Ok(ProcessReport::Finished(outcome)) => outcome,
            Ok(ProcessReport::Ready(_)) => {
                let message = "the runtime asked for another invocation without posting a result";
                FunctionOutcome::crash("Runtime.InvalidResponse", message)
            }
            Err(_) => {
                let remedy = "the limit is set by --env AWS_LAMBDA_FUNCTION_TIMEOUT=SECONDS";
                let seconds = limit.as_secs();
                timed_out(function, &format!("Task timed out after {seconds}.00 seconds: {remedy}"))
            }
        }
    }

    /// Waits until the process asks for an invocation, and passes it this one. Fails if the process
    /// reports an error or exits instead.
    async fn deliver(&mut self, mut invocation: Invocation) -> Result<(), FunctionOutcome> {
        loop {
            let request = match self.next_report().await {
                ProcessReport::Ready(request) => request,
                ProcessReport::Finished(failure) => {
                    let _ = timeout(EXIT_TIMEOUT, self.child.wait()).await;
                    return Err(failure);
                }
            };
            match request.send(invocation) {
                Ok(()) => return Ok(()),
                // The request's connection has closed. The process may ask again.
                Err(undelivered) => invocation = undelivered,
            }
        }
    }

    /// Waits for the next request of the process. Its exit counts as a crash.
    async fn next_report(&mut self) -> ProcessReport {
        let status = tokio::select! {
            Some(report) = self.api.reports.recv() => return report,
            status = self.child.wait() => status,
        };
        let last_report = timeout(LAST_REPORT_TIMEOUT, self.api.reports.recv()).await;
        if let Ok(Some(report @ ProcessReport::Finished(_))) = last_report {
            return report;
        }
        let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
        let message = format!("the handler stopped ({status}): see the output of `posthorn dev`");
        ProcessReport::Finished(FunctionOutcome::crash("Runtime.ExitError", &message))
    }
}

/// Kills the process, the programs that it has started, and the watchdog.
impl Drop for FunctionProcess {
    fn drop(&mut self) {
        if let Some(group) = self.group {
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}

/// Adds advice to the error of a program that could not be started.
fn explain_start_failure(command: &Command, error: &io::Error) -> io::Error {
    let name = command.as_std().get_program().display().to_string();
    if !name.contains('/') {
        let message = format!("cannot start `{name}`, which must be in the PATH: {error}");
        return io::Error::other(message);
    }
    let remedy = if error.raw_os_error() == Some(Errno::ENOEXEC as i32) {
        "build it for this machine's system and processor, or begin a script with `#!`"
    } else if error.kind() == io::ErrorKind::PermissionDenied {
        "make it executable with `chmod +x`"
    } else {
        "check that it and its interpreter exist"
    };
    io::Error::other(format!("cannot start `{name}`: {error}: {remedy}"))
}

/// Starts a shell that kills a process group when `posthorn dev` ends. The shell notices that
/// because its standard input is then closed.
///
/// Returns `None` on a system without a shell. A function then outlives a killed `posthorn dev`
/// until it next calls the Runtime API.
fn start_watchdog(group: Pid) -> Option<Child> {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", "read -r line; kill -s KILL 0"]).process_group(group.as_raw());
    shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    shell.spawn().ok()
}

/// Returns the outcome of a timeout. Also prints the message, because the calling node has usually
/// given up earlier, and logs only its own timeout.
fn timed_out(function: &str, message: &str) -> FunctionOutcome {
    print::warning(&format!("{function}: {message}"));
    FunctionOutcome::crash("Sandbox.Timedout", message)
}

/// Prints a function's output, with its name before each line. It goes to standard error, because
/// standard output may be JSON.
async fn print_output(output: pipe::Receiver, name: String) {
    let Some(streams) = Streams::get() else { return };
    let mut output = BufReader::new(output);
    let mut line = Vec::new();
    while let Ok(1..) = (&mut output).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await {
        let text = format!("{name} | {}", String::from_utf8_lossy(&line)).replace('\t', "    ");
        streams.print_error(&(print::plain(text.trim_end()) + "\n"));
        line.clear();
    }
}
